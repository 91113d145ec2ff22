//! Finds damaged files by reading back everything below a path, without writing anything.
//!
//! Chunks are read only from the storage nodes: a copy on a peer says nothing about what the cluster stores.

use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::file::reader::{Content, FileReader};
use crate::metadata::inode::{Directory, Found};
use crate::metadata::verify::Listing;
use crate::namespace::resolve::want_small_file;
use crate::session::Session;
use crate::tree::get::{PAGE, WAITING_MAX};
use crate::types::error::ClientError;
use crate::types::progress::{Progress, TreeReport};
use crate::util::boxed;

/// Files read concurrently. The session's memory budget bounds their chunk bytes.
const FILES_IN_FLIGHT: usize = 32;
/// The check aborts after this many consecutive files for which the cluster was unavailable.
const UNAVAILABLE_MAX: u32 = 64;

/// A directory that is being traversed.
struct Frame {
    display_path: String,
    listing: Listing,
    ended: bool,
    subdirectories: Vec<(Arc<Directory>, String)>,
}

struct ReadResult {
    display_path: String,
    kind: Kind,
    bytes: Result<u64, ClientError>,
}

struct Check {
    session: Session,
    progress: Arc<dyn Progress>,
    files: Arc<Semaphore>,
    tasks: JoinSet<ReadResult>,
    report: TreeReport,
    unavailable: u32,
}

impl Session {
    /// Reads back everything at and below `path` from the storage nodes, without writing anything. Failures go to
    /// `progress` and into the report.
    #[boxed]
    pub async fn check(
        &self,
        path: &RemotePath,
        progress: Arc<dyn Progress>,
    ) -> Result<TreeReport, ClientError> {
        let mut check = Check {
            session: self.clone(),
            progress,
            files: Arc::new(Semaphore::new(FILES_IN_FLIGHT)),
            tasks: JoinSet::new(),
            report: TreeReport::default(),
            unavailable: 0,
        };
        match self.tree(path).await {
            Ok(_) => check.walk(path).await?,
            Err(ClientError::NotADirectory { .. }) => {
                let (found, _) = self.content(path, None).await?;
                check.start_read(found, path.exact()).await?;
            }
            Err(error) => return Err(error),
        }
        while let Some(read) = check.tasks.join_next().await {
            check.record_result(read.map_err(|_| ClientError::Stopped)?)?;
        }
        self.save_watermarks().await?;
        Ok(check.report)
    }
}

impl Check {
    async fn walk(&mut self, path: &RemotePath) -> Result<(), ClientError> {
        // Read from a snapshot, so that concurrent moves do not affect the walk.
        let snapshot = self.session.snapshot(path).await?;
        let (root, _) = snapshot.tree(path).await?;
        self.session = snapshot;
        let mut frames = vec![Frame::new(root, path.exact())];
        while let Some(frame) = frames.last_mut() {
            if !frame.ended && frame.subdirectories.len() < WAITING_MAX {
                self.next_page(frame).await?;
                continue;
            }
            match frame.subdirectories.pop() {
                Some((directory, display_path)) => {
                    self.report.directories += 1;
                    frames.push(Frame::new(directory, display_path));
                }
                None => drop(frames.pop()),
            }
        }
        Ok(())
    }

    async fn next_page(&mut self, frame: &mut Frame) -> Result<(), ClientError> {
        let page = match frame.listing.next_page_restarting(&self.session.metadata).await {
            Ok(Some(page)) => page,
            Ok(None) => {
                frame.ended = true;
                return Ok(());
            }
            Err(error) if error.is_fatal() => return Err(error),
            Err(error) => {
                frame.ended = true;
                self.fail(frame.display_path.clone(), error);
                return Ok(());
            }
        };
        for found in page {
            let display_path = format!("{}/{}", frame.display_path, found.name.as_str());
            match found.directory() {
                Some(directory) => frame.subdirectories.push((Arc::clone(directory), display_path)),
                None => self.start_read(found, display_path).await?,
            }
        }
        Ok(())
    }

    /// Waits for a permit, then starts reading a file in the background.
    async fn start_read(&mut self, found: Found, display_path: String) -> Result<(), ClientError> {
        let permit = Arc::clone(&self.files).acquire_owned().await;
        let permit = permit.map_err(|_| ClientError::Stopped)?;
        while let Some(read) = self.tasks.try_join_next() {
            self.record_result(read.map_err(|_| ClientError::Stopped)?)?;
        }
        let (session, progress) = (self.session.clone(), Arc::clone(&self.progress));
        self.tasks.spawn(async move {
            let bytes = read(&session, &found, &display_path, progress.as_ref()).await;
            drop(permit);
            ReadResult { display_path, kind: found.kind(), bytes }
        });
        Ok(())
    }

    fn record_result(&mut self, read: ReadResult) -> Result<(), ClientError> {
        let ReadResult { display_path, kind, bytes } = read;
        let bytes = match bytes {
            Ok(bytes) => bytes,
            // The outage may affect only the nodes that hold this file.
            Err(error @ ClientError::Unavailable { .. }) => {
                self.unavailable += 1;
                if self.unavailable >= UNAVAILABLE_MAX {
                    return Err(error);
                }
                self.fail(display_path, error);
                return Ok(());
            }
            Err(error) if error.is_fatal() => return Err(error),
            Err(error) => {
                self.fail(display_path, error);
                return Ok(());
            }
        };
        self.unavailable = 0;
        self.report.bytes += bytes;
        match kind {
            Kind::Symlink => self.report.symlinks += 1,
            _ => self.report.files += 1,
        }
        self.progress.done(&display_path);
        Ok(())
    }

    fn fail(&mut self, display_path: String, error: ClientError) {
        self.progress.failed(&display_path, &error);
        self.report.fail(display_path, error);
    }
}

impl Frame {
    fn new(directory: Arc<Directory>, display_path: String) -> Self {
        let listing = Listing::of(directory, want_small_file(), false, PAGE);
        Self { display_path, listing, ended: false, subdirectories: Vec::new() }
    }
}

/// Reads the whole current version of a file, and returns its length.
async fn read(
    session: &Session,
    found: &Found,
    display_path: &str,
    progress: &dyn Progress,
) -> Result<u64, ClientError> {
    let content = Content::current(session, found, display_path)?;
    let length = content.length;
    progress.found(1, length);
    let mut reader = FileReader::new(session, content, 0, length);
    while let Some(piece) = reader.next().await? {
        progress.bytes(piece.len() as u64);
    }
    Ok(length)
}
