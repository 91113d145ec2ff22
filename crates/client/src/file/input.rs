//! Upload sources: local files and memory, which can be read again, and streams, which cannot. All are read
//! sequentially, slot by slot, off the async runtime.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;

use crate::file::reader::FileReader;
use crate::file::upload::mtime_ns;
use crate::types::error::ClientError;

/// Bytes read from a file that reports length zero before it is treated as a stream.
const PROBE_BYTES: u64 = 64 << 10;

#[derive(Clone)]
pub(crate) enum Source {
    /// A regular file, with its length and mtime when it was opened.
    File {
        file: Arc<File>,
        path: PathBuf,
        length: u64,
        mtime_ns: i64,
    },
    Memory(Arc<[u8]>),
    /// A version of a remote file, and its length.
    Remote(Arc<tokio::sync::Mutex<Remote>>, u64),
    /// An async stream of buffers.
    Pieces(Arc<tokio::sync::Mutex<Pieces>>),
    /// A blocking reader.
    Stream {
        reader: Arc<Mutex<Box<dyn Read + Send>>>,
        path: PathBuf,
    },
}

/// A remote file with a read-ahead buffer.
pub(crate) struct Remote {
    reader: FileReader,
    ahead: Vec<u8>,
}

/// An async stream with a read-ahead buffer.
pub(crate) struct Pieces {
    pieces: PieceStream,
    ahead: BytesMut,
}

/// Content as a stream of buffers of any size.
pub type PieceStream = BoxStream<'static, Result<Bytes, ClientError>>;

impl Pieces {
    async fn read(&mut self, count: usize) -> Result<Vec<u8>, ClientError> {
        while self.ahead.len() < count
            && let Some(piece) = self.pieces.next().await
        {
            self.ahead.extend_from_slice(&piece?);
        }
        let taken = self.ahead.split_to(count.min(self.ahead.len()));
        Ok(taken.to_vec())
    }
}

impl Remote {
    async fn read(&mut self, count: usize) -> Result<Vec<u8>, ClientError> {
        while self.ahead.len() < count
            && let Some(piece) = self.reader.next().await?
        {
            self.ahead.extend_from_slice(&piece);
        }
        let rest = self.ahead.split_off(count.min(self.ahead.len()));
        Ok(std::mem::replace(&mut self.ahead, rest))
    }
}

impl Source {
    pub(crate) fn remote(reader: FileReader) -> Self {
        let length = reader.length();
        let remote = Remote { reader, ahead: Vec::new() };
        Self::Remote(Arc::new(tokio::sync::Mutex::new(remote)), length)
    }

    /// Wraps an open file. Files in `/proc` and on some mounts report length zero but have content; these are read as
    /// streams.
    pub(crate) fn file(mut file: File, path: &Path) -> Result<Self, ClientError> {
        let metadata = file.metadata().map_err(|error| ClientError::local("stat", path, error))?;
        let length = metadata.len();
        if length == 0 {
            let mut probe = Vec::new();
            let read = file.by_ref().take(PROBE_BYTES).read_to_end(&mut probe);
            let read = read.map_err(|error| ClientError::local("read", path, error))?;
            return Ok(match u64::try_from(read) == Ok(PROBE_BYTES) {
                true => Self::stream(Box::new(io::Cursor::new(probe).chain(file)), path),
                false => Self::Memory(probe.into()),
            });
        }
        Ok(Self::File {
            file: Arc::new(file),
            path: path.to_owned(),
            length,
            mtime_ns: mtime_ns(&metadata),
        })
    }

    /// Whether a local file's length or mtime has changed since it was opened. Blocks.
    pub(crate) fn has_changed(&self) -> bool {
        let Self::File { file, length, mtime_ns: opened_mtime_ns, .. } = self else { return false };
        let metadata = file.metadata();
        metadata.is_ok_and(|metadata| {
            metadata.len() != *length || mtime_ns(&metadata) != *opened_mtime_ns
        })
    }

    /// Wraps a reader. `name` identifies it in errors.
    pub(crate) fn stream(reader: Box<dyn Read + Send>, name: &Path) -> Self {
        Self::Stream { reader: Arc::new(Mutex::new(reader)), path: name.to_owned() }
    }

    pub(crate) fn pieces(pieces: PieceStream) -> Self {
        let pieces = Pieces { pieces, ahead: BytesMut::new() };
        Self::Pieces(Arc::new(tokio::sync::Mutex::new(pieces)))
    }

    /// The content's length, if known in advance.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Self::File { length, .. } | Self::Remote(_, length) => Some(*length),
            Self::Memory(bytes) => Some(u64::try_from(bytes.len()).unwrap_or(u64::MAX)),
            Self::Stream { .. } | Self::Pieces(_) => None,
        }
    }

    pub(crate) fn is_repeatable(&self) -> bool {
        matches!(self, Self::File { .. } | Self::Memory(_))
    }

    fn read(&self, offset: u64, count: usize) -> Result<Vec<u8>, ClientError> {
        match self {
            Self::File { file, path, length, .. } => {
                let remaining =
                    usize::try_from(length.saturating_sub(offset)).unwrap_or(usize::MAX);
                let mut bytes = vec![0; count.min(remaining)];
                match file.read_exact_at(&mut bytes, offset) {
                    Ok(()) => Ok(bytes),
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        Err(ClientError::SourceChanged { path: path.clone() })
                    }
                    Err(error) => Err(ClientError::local("read", path, error)),
                }
            }
            Self::Memory(content) => {
                let from = usize::try_from(offset).unwrap_or(usize::MAX).min(content.len());
                let to = from.saturating_add(count).min(content.len());
                Ok(content[from..to].to_vec())
            }
            Self::Remote(..) | Self::Pieces(_) => Err(ClientError::Stopped),
            Self::Stream { reader, path } => {
                let mut reader = reader.lock();
                let mut bytes = Vec::with_capacity(count);
                let limit = u64::try_from(count).unwrap_or(u64::MAX);
                reader
                    .by_ref()
                    .take(limit)
                    .read_to_end(&mut bytes)
                    .map_err(|error| ClientError::local("read", path, error))?;
                Ok(bytes)
            }
        }
    }

    /// Reads up to `count` bytes at `offset`, fewer only at the end. Streams and remote files must be read
    /// sequentially.
    pub(crate) async fn read_at_offset(
        &self,
        offset: u64,
        count: usize,
    ) -> Result<Vec<u8>, ClientError> {
        if let Self::Remote(remote, _) = self {
            return remote.lock().await.read(count).await;
        }
        if let Self::Pieces(pieces) = self {
            return pieces.lock().await.read(count).await;
        }
        let source = self.clone();
        tokio::task::spawn_blocking(move || source.read(offset, count))
            .await
            .map_err(|_| ClientError::Stopped)?
    }
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // Compared block by block, which the compiler turns into wide loads.
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|block| *block == ZEROS[..block.len()])
}
