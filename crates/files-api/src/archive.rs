//! Streams trees as an uncompressed zip archive. Items that cannot be included are listed in a text file at its end; any other
//! failure ends the stream with an error.

use std::io::{self, Write};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use coffer_client::{ClientError, FileReader, Session, Visit};
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use coffer_service::grpc::caller::with_current_caller;
use coffer_service::grpc::status::{Reason, status};
use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rawzip::ZipArchiveWriter;
use rawzip::time::UtcDateTime;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use crate::READ_AHEAD_BYTES;
use crate::convert::{error_status, report};
use crate::download::{Content, SLOW_AFTER};

/// Memory limit of the zip central directory, which is held until the end. Allows about 500,000 entries.
const DIRECTORY_BYTES_MAX: usize = 96 << 20;
/// Memory per entry, excluding its name.
const ENTRY_BYTES: usize = 128;
/// How many files are opened ahead, and the size up to which their content is also prefetched.
const FILES_AHEAD: usize = 32;
const SMALL_BYTES: u64 = 128 << 10;
/// Output is buffered up to this size, so that small entries are sent together.
const FLUSH_BYTES: usize = 64 << 10;

type Piece = Result<Option<Bytes>, Status>;

pub(crate) struct Archive(mpsc::Receiver<Piece>);

impl Content for Archive {
    async fn next(&mut self) -> Piece {
        self.0.recv().await.unwrap_or_else(|| Err(error_status(&ClientError::Stopped)))
    }

    /// A no-op: the writer task pauses its own read-ahead under backpressure.
    fn pause(&mut self) {}
}

pub(crate) fn start(session: Session, paths: Vec<RemotePath>) -> Archive {
    let (to, pieces) = mpsc::channel(1);
    tokio::spawn(with_current_caller(async move {
        let output = Output { buffer: Arc::default(), to };
        let written = tokio::select! {
            written = write(&session, paths, &output) => written,
            () = output.to.closed() => return,
        };
        output.to.send(written.map(|()| None)).await.ok();
    }));
    Archive(pieces)
}

/// Buffers the zip writer's output until it is sent.
#[derive(Clone)]
struct Output {
    buffer: Arc<Mutex<Vec<u8>>>,
    to: mpsc::Sender<Piece>,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output {
    async fn send_at_least(&self, count: usize) {
        let bytes = {
            let mut buffer = self.buffer.lock();
            (buffer.len() >= count).then(|| std::mem::take(&mut *buffer))
        };
        if let Some(bytes) = bytes {
            // If the client is gone, `start` notices.
            self.to.send(Ok(Some(bytes.into()))).await.ok();
        }
    }
}

enum Item {
    Directory,
    /// A file's prefetched content, or a reader if it is too large to prefetch.
    File(Vec<u8>, Option<Box<FileReader>>),
    Skipped(&'static str),
}

async fn open(session: &Session, visit: &Visit) -> Result<Item, ClientError> {
    let opened = match visit.stat.kind {
        Kind::File => session.open(&visit.path, None).await,
        Kind::Directory if visit.is_denied => Err(ClientError::Denied { what: String::new() }),
        Kind::Directory => return Ok(Item::Directory),
        _ => return Ok(Item::Skipped("symbolic link")),
    };
    // An item without its own access list is denied only if access was revoked meanwhile.
    let mut reader = match opened {
        Err(ClientError::Denied { .. }) if visit.stat.has_access_list => {
            return Ok(Item::Skipped("no access"));
        }
        opened => opened?.with_read_ahead(READ_AHEAD_BYTES),
    };
    let mut bytes = Vec::new();
    if reader.length() > SMALL_BYTES {
        return Ok(Item::File(bytes, Some(Box::new(reader))));
    }
    while let Some(piece) = reader.next().await? {
        bytes.extend_from_slice(&piece);
    }
    Ok(Item::File(bytes, None))
}

/// Escapes `\` and `:`, which Windows reads as a separator and a drive or stream. Distinct names stay distinct.
fn escaped(name: &str) -> String {
    let name = name.replace("%25", "%2525").replace("%3A", "%253A").replace("%5C", "%255C");
    name.replace(':', "%3A").replace('\\', "%5C")
}

/// The path in the archive, which begins with the name of the selected item.
fn entry_name(visit: &Visit) -> String {
    let home = visit.path.home().map(|home| home.as_str());
    let names: Vec<&str> =
        home.into_iter().chain(visit.path.names().iter().map(|it| it.as_str())).collect();
    let kept = &names[names.len().saturating_sub(visit.depth + 1)..];
    kept.iter().map(|name| escaped(name)).collect::<Vec<_>>().join("/")
}

fn zip_error(_: impl std::error::Error) -> Status {
    status(
        Code::FailedPrecondition,
        Reason::ArchiveTooLarge,
        "a path is too long for a zip archive",
        &[],
    )
}

async fn write(session: &Session, paths: Vec<RemotePath>, output: &Output) -> Result<(), Status> {
    let to_status = |error: ClientError| {
        report(session, &error);
        error_status(&error)
    };
    let walks = stream::iter(paths).then(|path| async move {
        let (first, walk) = match session.walk_tree(&path, usize::MAX).await {
            // A restricted directory is listed as skipped.
            Err(ClientError::Denied { .. }) => {
                let (first, walk) = session.walk_tree(&path, 0).await?;
                (Visit { is_denied: true, ..first }, walk)
            }
            walk => walk?,
        };
        let rest = stream::try_unfold(walk, |mut walk| async move {
            Ok(walk.next().await?.map(|it| (it, walk)))
        });
        Ok::<_, ClientError>(stream::iter([Ok(first)]).chain(rest))
    });
    // Spawn tasks: plain futures would not be polled while a large file is copied, and would hold their CPU permits.
    let opened = walks.try_flatten().map_ok(|visit: Visit| {
        let session = session.clone();
        let task =
            tokio::spawn(with_current_caller(
                async move { Ok((open(&session, &visit).await?, visit)) },
            ));
        AbortOnDropHandle::new(task).map(|ended| ended.unwrap_or(Err(ClientError::Stopped)))
    });
    let mut items = opened.try_buffered(FILES_AHEAD).boxed();
    let mut zip = ZipArchiveWriter::new(output.clone());
    let (mut skipped, mut skipped_name, mut directory_bytes) =
        (String::new(), "SKIPPED.txt".to_owned(), 0);
    let mut roots = Vec::new();
    while let Some((item, visit)) = items.try_next().await.map_err(to_status)? {
        let (name, mode) = (entry_name(&visit), visit.stat.mode & 0o777);
        let time = UtcDateTime::from_unix(visit.stat.mtime_ns.div_euclid(1_000_000_000));
        directory_bytes += ENTRY_BYTES + name.len();
        if directory_bytes > DIRECTORY_BYTES_MAX {
            let text = "too many items for one archive; download parts, or use `coffer get -r`";
            return Err(status(Code::FailedPrecondition, Reason::ArchiveTooLarge, text, &[]));
        }
        match item {
            Item::Skipped(why) => skipped += &format!("{name:?}: {why}\n"),
            Item::Directory => {
                let name = format!("{name}/");
                zip.new_dir(name.as_str())
                    .last_modified(time)
                    .unix_permissions(0o40_000 | mode)
                    .create()
                    .map_err(zip_error)?;
            }
            Item::File(first, mut rest) => {
                let file = zip
                    .new_file(name.as_str())
                    .last_modified(time)
                    .unix_permissions(0o100_000 | mode);
                let (mut entry, config) = file.start().map_err(zip_error)?;
                let mut data = config.wrap(&mut entry);
                data.write_all(&first).map_err(zip_error)?;
                while let Some(reader) = &mut rest
                    && let Some(piece) = reader.next().await.map_err(to_status)?
                {
                    data.write_all(&piece).map_err(zip_error)?;
                    let mut sent = pin!(output.send_at_least(FLUSH_BYTES));
                    if timeout(SLOW_AFTER, &mut sent).await.is_err() {
                        reader.pause();
                        sent.await;
                    }
                }
                let (_, descriptor) = data.finish().map_err(zip_error)?;
                entry.finish(descriptor).map_err(zip_error)?;
            }
        }
        roots.extend((visit.depth == 0).then_some(name));
        output.send_at_least(FLUSH_BYTES).await;
    }
    if !skipped.is_empty() {
        while roots.contains(&skipped_name) {
            skipped_name.insert(0, '_');
        }
        let (mut entry, config) = zip.new_file(skipped_name.as_str()).start().map_err(zip_error)?;
        let mut data = config.wrap(&mut entry);
        data.write_all(skipped.as_bytes()).map_err(zip_error)?;
        let (_, descriptor) = data.finish().map_err(zip_error)?;
        entry.finish(descriptor).map_err(zip_error)?;
    }
    zip.finish().map_err(zip_error)?;
    output.send_at_least(1).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn escaped_names_are_safe_and_distinct() {
        assert_eq!(escaped("..\\x"), "..%5Cx");
        assert_eq!(escaped("100% done"), "100% done");
        let names = ["a:b", "a%3Ab", "a%253Ab", "a%:b", "a%25:b", "a\\b", "a%5Cb"];
        let all: BTreeSet<String> = names.iter().map(|name| escaped(name)).collect();
        assert_eq!(all.len(), names.len());
        assert!(all.iter().all(|name| !name.contains([':', '\\'])));
    }
}
