//! `coffer put`

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use coffer_client::{
    ClientError, PutOptions, PutTreeOptions, Session, Transfer, TreeReport, WriteOptions,
};
use coffer_model::chunk::ChunkClass;
use coffer_model::name::{FileName, RemotePath};
use coffer_service::config::units;
use serde_json::{Value, json};

use crate::context::Console;
use crate::context::login::StayLoggedIn;
use crate::ui::exit::Partial;
use crate::ui::many::each;
use crate::ui::output;
use crate::ui::path::{into_directory, join_name, path};
use crate::ui::progress::Progress;
use crate::ui::selected::Selected;

#[derive(Debug, clap::Args)]
pub(crate) struct Put {
    /// Local files or directories, or `-` for standard input
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// The remote destination
    ///
    /// Files are uploaded into a destination that is an existing directory, is a home or ends in `/`. With -r, the
    /// destination becomes the copy itself, unless it is a home or ends in `/`.
    target: String,
    /// Upload directories recursively
    #[arg(short, long)]
    recursive: bool,
    /// Upload only if the remote file is at this version; 0 means it must not exist
    #[arg(long, value_name = "N", conflicts_with = "recursive")]
    if_version: Option<u64>,
    /// Use 64 KiB chunks instead of 1 MiB, for files with small random writes
    #[arg(long)]
    small_slots: bool,
    /// Overwrite part of an existing file, starting at this offset, such as 4096 or 1M
    #[arg(long, value_name = "SIZE", value_parser = units::size, conflicts_with_all = ["recursive", "append", "small_slots"])]
    offset: Option<u64>,
    /// Append to an existing file
    #[arg(long, conflicts_with_all = ["recursive", "small_slots"])]
    append: bool,
    #[command(flatten)]
    selected: Selected,
    #[command(flatten)]
    login: StayLoggedIn,
}

impl Put {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        if self.sources.len() > 1 && (self.if_version.or(self.offset).is_some() || self.append) {
            let what =
                "--if-version, --offset and --append require a single source file".to_owned();
            return Err(ClientError::Invalid { what }.into());
        }
        let target = into_directory(&self.target, self.sources.len());
        let put = async |session: &Session| {
            // Create the target first, like `mkdir -p`, so that the result does not depend on the order of the sources.
            let mut pinned = None;
            if self.recursive && target.ends_with('/') {
                let directory = path(&target)?;
                if directory.split().is_some() {
                    session.mkdir(&directory, true).await?;
                    // Pin the directory, so that a later source cannot recreate it without its access list.
                    let id = session.stat(&directory).await?.directory;
                    pinned = id.map(|id| session.within(&directory, *id));
                }
            }
            let session = pinned.as_ref().unwrap_or(session);
            let upload_one = async |source: &PathBuf| {
                let upload = Upload { source, target: &target };
                if self.recursive && !upload.is_single() {
                    self.put_tree(console, session, upload).await
                } else if self.offset.is_some() || self.append {
                    self.write_part(console, session, upload).await
                } else {
                    self.put_file(console, session, upload).await
                }
            };
            each(&self.sources, upload_one).await
        };
        console.in_long_session(&self.login, put).await
    }

    fn class(&self) -> Option<ChunkClass> {
        self.small_slots.then_some(ChunkClass::Small)
    }

    async fn put_tree(
        &self,
        console: &Console,
        session: &Session,
        upload: Upload<'_>,
    ) -> Result<()> {
        let progress = Arc::new(Progress::new("put", console.global.json));
        let mut remote = path(upload.target)?;
        // `.` has no name, so its contents go directly into the target.
        let is_home = remote.split().is_none() && upload.source.file_name().is_some();
        if upload.target.ends_with('/') || is_home {
            remote = join_name(&remote, local_name(upload.source)?)?;
        }
        let (class, selection) = (self.class(), self.selected.selection()?);
        let options = PutTreeOptions { class, selection, ..PutTreeOptions::standard() };
        let report = session.put_tree(upload.source, &remote, &options, progress.clone()).await?;
        progress.finish();
        print_tree_report(console, "uploaded", &report)
    }

    /// Overwrites part of an existing file, or appends to it.
    async fn write_part(
        &self,
        console: &Console,
        session: &Session,
        upload: Upload<'_>,
    ) -> Result<()> {
        let remote = path(upload.target)?;
        let options = WriteOptions { if_version: self.if_version, ..WriteOptions::standard() };
        let (source, offset) = (upload.source, self.offset);
        let report = if upload.is_from_stdin() {
            let reader = Box::new(std::io::stdin());
            session.write_from(reader, source, &remote, offset, &options).await?
        } else {
            session.write_from_file(source, &remote, offset, &options).await?
        };
        print_upload_result(console, &remote, report.version, report.length, &report.transfer);
        Ok(())
    }

    async fn put_file(
        &self,
        console: &Console,
        session: &Session,
        upload: Upload<'_>,
    ) -> Result<()> {
        let progress = Progress::new("put", console.global.json);
        let options = PutOptions {
            class: self.class(),
            if_version: self.if_version,
            ..PutOptions::standard()
        };
        let (remote, report) = if upload.is_from_stdin() {
            let remote = path(upload.target)?;
            let reader = Box::new(std::io::stdin());
            let report = session.put(reader, upload.source, &remote, &options, &progress).await?;
            (remote, report)
        } else {
            let source = upload.source;
            let metadata = std::fs::metadata(source).map_err(|error| ClientError::Local {
                doing: "read",
                path: source.into(),
                why: error.into(),
            })?;
            if metadata.is_dir() {
                let what = format!("{} is a directory; use -r", source.display());
                return Err(ClientError::Invalid { what }.into());
            }
            let mut remote = path(upload.target)?;
            if upload.target.ends_with('/') {
                remote = join_name(&remote, local_name(source)?)?;
            }
            let put = match session.put_file(source, &remote, &options, &progress).await {
                Err(ClientError::IsADirectory { .. }) if !upload.target.ends_with('/') => {
                    remote = join_name(&remote, local_name(source)?)?;
                    session.put_file(source, &remote, &options, &progress).await
                }
                put => put,
            };
            (remote, put?)
        };
        progress.finish();
        print_upload_result(console, &remote, report.version, report.length, &report.transfer);
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Upload<'a> {
    source: &'a Path,
    target: &'a str,
}

impl Upload<'_> {
    fn is_from_stdin(&self) -> bool {
        self.source == Path::new("-")
    }

    /// Whether the source is a single file, for which `-r` has no effect.
    fn is_single(&self) -> bool {
        self.is_from_stdin() || self.source.is_file()
    }
}

/// The final component of a local path.
fn local_name(path: &Path) -> Result<FileName, ClientError> {
    use std::os::unix::ffi::OsStrExt;
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let name = absolute.file_name().map(OsStrExt::as_bytes).unwrap_or_default();
    FileName::from_bytes(name).map_err(|why| ClientError::InvalidName {
        name: String::from_utf8_lossy(name).into_owned(),
        why,
    })
}

fn print_upload_result(
    console: &Console,
    remote: &RemotePath,
    version: u64,
    length: u64,
    transfer: &Transfer,
) {
    let mut value = transfer_json(transfer);
    if let Value::Object(fields) = &mut value {
        fields.insert("path".to_owned(), remote.exact().into());
        fields.insert("version".to_owned(), version.into());
        fields.insert("size".to_owned(), length.into());
    }
    let mut text = format!("{remote}: version {version}, {length} bytes");
    if console.global.verbose {
        text += &format!(
            "; sent {} chunks ({} bytes) and {} bytes of slot metadata, skipped {} existing chunks",
            transfer.slots_sent,
            transfer.chunk_bytes_sent,
            transfer.slot_change_bytes_sent,
            transfer.chunks_skipped
        );
    }
    console.report_status(&value, &text);
}

pub(crate) fn transfer_json(transfer: &Transfer) -> Value {
    json!({
        "chunks_sent": transfer.slots_sent,
        "chunk_bytes_sent": transfer.chunk_bytes_sent,
        "slot_bytes_sent": transfer.slot_change_bytes_sent,
        "chunks_skipped": transfer.chunks_skipped,
        "holes": transfer.holes,
    })
}

/// Prints the summary of a tree transfer. Returns `Partial` if any file failed.
pub(super) fn print_tree_report(console: &Console, verb: &str, report: &TreeReport) -> Result<()> {
    let mut value = transfer_json(&report.transfer);
    if let Value::Object(fields) = &mut value {
        for (key, number) in [
            ("files", report.files),
            ("directories", report.directories),
            ("symlinks", report.symlinks),
            ("bytes", report.bytes),
            ("failed", report.failed),
            ("passed_over", report.special_files),
        ] {
            fields.insert(key.to_owned(), number.into());
        }
    }
    let text = format!(
        "{verb}: {} files, {} directories, {} symlinks, {}",
        report.files,
        report.directories,
        report.symlinks,
        output::size_text(report.bytes)
    );
    console.report_status(&value, &text);
    if report.failed > 0 { Err(Partial.into()) } else { Ok(()) }
}
