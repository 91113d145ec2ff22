//! The local write steps of a tree download. Finished files are made durable in batches (group commit) while the next
//! files are transferred. A directory gets its mode and time after its content, so that a read-only one can be filled.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::mem::take;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use coffer_model::object::Kind;
use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::{Instant, sleep_until};

use crate::file::reader::Content;
use crate::file::upload::blocking;
use crate::local::arrival::{Destination, StagedEntry, publish_all};
use crate::local::dir::{EntryState, LocalDir};
use crate::local::disk::DiskProfile;
use crate::local::unfinished::remove_expired_downloads;
use crate::metadata::inode::Found;
use crate::session::Session;
use crate::tree::in_flight::{InFlight, Permit};
use crate::types::error::ClientError;
use crate::types::progress::Progress;

/// Pause between flush batches, per allowed open file. The total is at most 0.1 s, too short to exhaust the open file
/// budget.
const PAUSE_PER_OPEN_FILE: Duration = Duration::from_micros(25);
/// This many entries are flushed without a pause between batches, so that a small download does not wait.
const UNPAUSED_MAX: usize = 64;
/// A file of this size is flushed by its own task, so that it does not delay a batch.
const FLUSHED_ALONE_BYTES_MIN: u64 = 8 << 20;

/// A local directory that is being filled. Every step in it holds a reference.
pub(super) struct TargetDir {
    pub(super) dir: Arc<LocalDir>,
    pub(super) disk: DiskProfile,
    /// The mode and mtime to set once the directory is filled.
    attributes: Option<(u32, i64)>,
    parent: Option<Arc<Self>>,
}

impl TargetDir {
    /// Prepares a directory for writing. Performs blocking I/O.
    pub(super) fn begin(
        dir: LocalDir,
        attributes: Option<(u32, i64)>,
        parent: Option<Arc<Self>>,
    ) -> Result<Arc<Self>, ClientError> {
        if let Some((mode, _)) = attributes {
            dir.make_writable(mode)?;
            remove_expired_downloads(&dir);
        }
        Ok(Arc::new(Self { disk: dir.disk(), dir: Arc::new(dir), attributes, parent }))
    }

    /// Begins to fill a subdirectory, which is created if `is_new` and must exist otherwise.
    pub(super) async fn subdirectory(
        self: Arc<Self>,
        name: OsString,
        is_new: bool,
        attributes: Option<(u32, i64)>,
    ) -> Result<Arc<Self>, ClientError> {
        blocking(move || {
            let dir = match is_new.then(|| self.dir.subdirectory(&name)).transpose()? {
                Some((dir, true)) => dir,
                Some((dir, false)) => {
                    return Err(ClientError::Exists { what: dir.path().display().to_string() });
                }
                None => self.dir.enter(&name)?,
            };
            Self::begin(dir, attributes, Some(self))
        })
        .await
    }

    /// Releases a reference. The last one sets the directory's mode and time, and releases its parent.
    pub(super) async fn close(self: Arc<Self>) -> Result<(), ClientError> {
        let Some(first) = Arc::into_inner(self) else { return Ok(()) };
        blocking(move || {
            let (mut last, mut closed) = (Some(first), Ok(()));
            while let Some(target) = last {
                if let Some((mode, mtime_ns)) = target.attributes {
                    closed = closed.and(target.dir.set_attributes(mode, mtime_ns));
                }
                last = target.parent.and_then(Arc::into_inner);
            }
            closed
        })
        .await
    }
}

type PendingFlush = (StagedEntry, oneshot::Sender<Result<(), ClientError>>);

/// State shared by the downloads of one tree.
pub(super) struct Fetcher {
    session: Session,
    progress: Arc<dyn Progress>,
    /// Entries waiting for the next flush, by device. Each holds an open-file permit.
    waiting: Mutex<BTreeMap<u64, Vec<PendingFlush>>>,
    /// The task that holds this lock publishes the next batch.
    batch_state: tokio::sync::Mutex<BatchState>,
    pause: Duration,
}

struct BatchState {
    previous_end: Instant,
    published: usize,
}

impl Fetcher {
    pub(super) fn new(
        session: &Session,
        progress: Arc<dyn Progress>,
        in_flight: &InFlight,
    ) -> Self {
        Self {
            session: session.clone(),
            progress,
            waiting: Mutex::default(),
            batch_state: BatchState { previous_end: Instant::now(), published: 0 }.into(),
            pause: PAUSE_PER_OPEN_FILE * u32::try_from(in_flight.open_max).unwrap_or(0),
        }
    }

    /// Downloads a file or symlink, and returns its length once it is durable. Replaces a local entry only if it is
    /// still in the state `compared`.
    pub(super) async fn fetch(
        &self,
        (found, display_path): (&Found, &str),
        (target_dir, name): (&TargetDir, OsString),
        compared: Option<EntryState>,
        mut permit: Permit,
    ) -> Result<u64, ClientError> {
        let content = Content::current(&self.session, found, display_path)?;
        let length = content.length;
        self.progress.found(1, length);
        let destination = Destination { dir: Arc::clone(&target_dir.dir), name, compared };
        let mut staged = match found.kind() {
            Kind::File => {
                self.session.fetch_to(found, content, destination, &*self.progress).await?
            }
            Kind::Symlink => {
                let target = content.inline.as_ref().map(|target| target.to_vec());
                let target = target.filter(|target| !target.is_empty() && !target.contains(&0));
                let target =
                    target.ok_or_else(|| ClientError::tampered("a symlink has no target"))?;
                let mtime_ns = content.mtime_ns;
                blocking(move || {
                    StagedEntry::symlink(destination, OsStr::from_bytes(&target), mtime_ns)
                })
                .await?
            }
            _ => return Err(ClientError::Unsupported { what: "a pipe or device".to_owned() }),
        };
        if length >= FLUSHED_ALONE_BYTES_MIN || !target_dir.disk.supports_syncfs {
            staged = blocking(move || staged.flush().map(|()| staged)).await?;
        }
        permit.end_transfer();
        self.publish(target_dir, staged).await.map(|()| length)
    }

    /// Makes a new subdirectory durable.
    pub(super) async fn flush_directory(
        &self,
        (target_dir, name): (&TargetDir, OsString),
        mut permit: Permit,
    ) -> Result<(), ClientError> {
        permit.end_transfer();
        self.publish(target_dir, StagedEntry::directory(Arc::clone(&target_dir.dir), name)).await
    }

    async fn publish(
        &self,
        target_dir: &TargetDir,
        staged: StagedEntry,
    ) -> Result<(), ClientError> {
        let (reply, mut result) = oneshot::channel();
        let waiting = || self.waiting.lock();
        waiting().entry(target_dir.dir.device()).or_default().push((staged, reply));
        let mut state = self.batch_state.lock().await;
        match result.try_recv() {
            Err(TryRecvError::Empty) => {}
            published => return published.unwrap_or(Err(ClientError::Stopped)),
        }
        if state.published > UNPAUSED_MAX {
            sleep_until(state.previous_end + self.pause).await;
        }
        let batches = take(&mut *waiting());
        state.published += batches.values().map(Vec::len).sum::<usize>();
        blocking(move || {
            for batch in batches.into_values() {
                let (staged_entries, replies): (_, Vec<_>) = batch.into_iter().unzip();
                for (reply, published) in replies.into_iter().zip(publish_all(staged_entries)) {
                    let _ = reply.send(published);
                }
            }
            Ok(())
        })
        .await?;
        state.previous_end = Instant::now();
        drop(state);
        result.await.unwrap_or(Err(ClientError::Stopped))
    }
}
