//! The drafts of open files, and when they are committed. All handles of a file share one draft. It outlives them for as long as
//! it has changes that may still be stored.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coffer_client::{ClientError, Draft};
use fuser::Errno;
use futures_util::future::join_all;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::sleep;

use crate::error::{Result, errno_of};
use crate::inode::{CACHE_TIME, Inode, lock};
use crate::vfs::Vfs;

/// Changes to a file that stays open are committed after this time.
const DIRTY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How long `--write-back` collects closed files, so that they share bundles and uploads.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// With more files open or queued, `--write-back` commits on `close`.
const QUEUED_MAX: usize = 1024;
/// The user is warned about a file that gets this many versions within the period.
const VERSIONS_MAX: u32 = 1000;
const VERSIONS_PERIOD: Duration = Duration::from_secs(3600);

type Shared = Arc<tokio::sync::Mutex<OpenFile>>;

#[derive(Default)]
pub(crate) struct OpenFiles {
    files: Mutex<HashMap<u64, Shared>>,
    /// The path of each file with uncommitted changes.
    dirty: Mutex<HashMap<u64, String>>,
    /// With `--write-back`: the errors of closed files that are being retried.
    failed: Mutex<BTreeMap<u64, Errno>>,
    /// Closed files that can never be stored, and whether `fsync` has yet to report one.
    lost: Mutex<Vec<String>>,
    has_unreported_loss: AtomicBool,
    queued: Notify,
}

impl OpenFiles {
    pub(crate) fn wake_queue(&self) {
        self.queued.notify_one();
    }

    pub(crate) fn note_lost(&self, path: String) {
        let mut lost = lock(&self.lost);
        if lost.len() < QUEUED_MAX {
            lost.push(path);
        }
        self.has_unreported_loss.store(true, Ordering::Relaxed);
    }
}

pub(crate) struct OpenFile {
    pub(crate) inode: Arc<Inode>,
    pub(crate) draft: Option<Draft>,
    pub(crate) handles: u32,
    pub(crate) writers: u32,
    /// When it was first written to since its last commit. Opening with `O_CREAT` or `O_TRUNC` does not count: a shell closes a
    /// duplicate of the descriptor before the command writes, and that must not store an empty version.
    pub(crate) written: Option<Instant>,
    /// With `--write-back`: it was closed, and is waiting for its commit.
    pub(crate) is_queued: bool,
    /// Its key among the uncommitted new files.
    pub(crate) new_name: Option<(u64, String)>,
    pub(crate) failed_at: Option<Instant>,
    versions: (Instant, u32),
}

/// Exclusive access to a file. Dropping it publishes the draft's attributes, and forgets a draft that nobody needs.
pub(crate) struct FileGuard<'a> {
    vfs: &'a Vfs,
    file: OwnedMutexGuard<OpenFile>,
    was_dirty: bool,
}

impl Deref for FileGuard<'_> {
    type Target = OpenFile;

    fn deref(&self) -> &OpenFile {
        &self.file
    }
}

impl DerefMut for FileGuard<'_> {
    fn deref_mut(&mut self) -> &mut OpenFile {
        &mut self.file
    }
}

impl OpenFile {
    pub(crate) fn draft(&mut self) -> Result<&mut Draft> {
        Ok(self.draft.as_mut().ok_or(Errno::EBADF)?)
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.draft.as_ref().is_some_and(Draft::is_dirty)
    }

    pub(crate) fn mark_written(&mut self) {
        self.written.get_or_insert_with(Instant::now);
    }
}

impl FileGuard<'_> {
    /// Commits the draft. It is kept after a failure.
    pub(crate) async fn commit(&mut self) -> Result<()> {
        let (vfs, file) = (self.vfs, &mut *self.file);
        let Some(draft) = file.draft.as_mut().filter(|draft| draft.is_dirty()) else {
            return Ok(());
        };
        self.was_dirty = true;
        if let Err(error) = Box::pin(draft.commit()).await {
            file.failed_at = Some(Instant::now());
            vfs.notify(format!("cannot store {}: {error}", draft.path()));
            let is_final = matches!(
                error,
                ClientError::Denied { .. }
                    | ClientError::Exists { .. }
                    | ClientError::NotFound { .. }
            );
            let is_over_quota = matches!(error, ClientError::QuotaExceeded { .. });
            if file.is_queued && !is_final {
                lock(&vfs.files.failed).insert(file.inode.number, errno_of(&error));
            } else if file.handles == 0 && (is_final || is_over_quota) {
                // No `close` has reported the loss of these.
                if file.is_queued || vfs.is_stopping.load(Ordering::Relaxed) {
                    vfs.files.note_lost(draft.path().to_string());
                }
                self.discard();
            }
            return Err(error.into());
        }
        if draft.take_conflict() {
            let path = draft.path();
            vfs.notify(format!(
                "a file was changed or removed elsewhere while it was open; this machine's content is at {path}, and any other \
                 is in `coffer versions`"
            ));
        }
        if file.versions.0.elapsed() > VERSIONS_PERIOD {
            file.versions = (Instant::now(), 0);
        }
        file.versions.1 += 1;
        if file.versions.1 == VERSIONS_MAX {
            let path = draft.path();
            vfs.notify(format!("warning: {path} got {VERSIONS_MAX} versions within an hour; each counts towards the quota"));
        }
        Ok(())
    }

    /// With `--write-back`, leaves the commit to the background, unless too much is waiting there. Returns whether it did.
    pub(crate) fn try_queue(&mut self) -> bool {
        let vfs = self.vfs;
        let has_room = vfs.options.write_back
            && lock(&vfs.files.dirty).len() <= QUEUED_MAX
            && !vfs.budget.is_exhausted();
        if has_room {
            self.file.is_queued = true;
            vfs.files.wake_queue();
        }
        has_room
    }

    /// Drops the draft with its changes.
    pub(crate) fn discard(&mut self) {
        self.file.draft = None;
        let mut state = self.file.inode.state();
        state.cached_tag = 0;
        state.verified = state.verified.checked_sub(CACHE_TIME).unwrap_or(state.verified);
    }

    /// Copies the draft's attributes to the inode.
    pub(crate) fn publish(&mut self) {
        let Some(draft) = &self.file.draft else { return };
        let (info, inode) = (draft.info(), &self.file.inode);
        if let Some(id) = info.id.filter(|id| inode.info().id != Some(*id)) {
            self.vfs.inodes.alias(id, inode.number);
        }
        let mut state = inode.state();
        if self.was_dirty || draft.is_dirty() {
            state.verified = Instant::now();
            // The kernel's cache has this machine's own writes.
            if state.cached_tag == state.info.version_tag {
                state.cached_tag = info.version_tag;
            }
        }
        state.set_info(info);
        state.is_open = true;
    }
}

impl Drop for FileGuard<'_> {
    fn drop(&mut self) {
        self.publish();
        let (vfs, file) = (self.vfs, &mut *self.file);
        let number = file.inode.number;
        match file.draft.as_ref().filter(|draft| draft.is_dirty()) {
            Some(_) if self.was_dirty => {}
            Some(draft) => drop(lock(&vfs.files.dirty).insert(number, draft.path().to_string())),
            None if self.was_dirty => {
                (file.written, file.is_queued, file.failed_at) = (None, false, None);
                lock(&vfs.files.dirty).remove(&number);
                lock(&vfs.files.failed).remove(&number);
            }
            None => {}
        }
        let is_new = file.is_dirty() && file.draft.as_ref().is_some_and(Draft::is_new);
        if let Some(name) = file.new_name.take_if(|_| !is_new) {
            lock(&vfs.uncommitted).remove(&name);
        }
        if file.handles == 0 && !file.is_dirty() {
            file.draft = None;
            file.inode.state().is_open = false;
            vfs.inodes.forget(number, 0);
            let mut files = lock(&vfs.files.files);
            // Any reference besides the table's and this one belongs to a waiter.
            if Arc::strong_count(OwnedMutexGuard::mutex(&self.file)) == 2 {
                files.remove(&number);
            }
        }
    }
}

impl Vfs {
    pub(crate) async fn lock_file(&self, inode: &Arc<Inode>) -> FileGuard<'_> {
        let closed = || OpenFile {
            inode: Arc::clone(inode),
            draft: None,
            handles: 0,
            writers: 0,
            written: None,
            is_queued: false,
            new_name: None,
            failed_at: None,
            versions: (Instant::now(), 0),
        };
        let shared = Arc::clone(
            lock(&self.files.files)
                .entry(inode.number)
                .or_insert_with(|| Arc::new(closed().into())),
        );
        self.guard(shared.lock_owned().await)
    }

    fn guard(&self, file: OwnedMutexGuard<OpenFile>) -> FileGuard<'_> {
        FileGuard { vfs: self, was_dirty: file.is_dirty(), file }
    }

    /// Fails while changes that `close` has acknowledged cannot be stored, and during shutdown.
    pub(crate) fn check_accepting(&self) -> Result<()> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(Errno::EIO.into());
        }
        lock(&self.files.failed).values().next().map_or(Ok(()), |errno| Err((*errno).into()))
    }

    /// Commits the dirty files that match, concurrently so that they share bundles.
    async fn commit_where(&self, matches: impl Fn(&OpenFile) -> bool) -> Result<()> {
        let numbers: Vec<u64> = lock(&self.files.dirty).keys().copied().collect();
        let commit = async |number: u64| {
            let shared = lock(&self.files.files).get(&number).cloned();
            let Some(shared) = shared else { return Ok(()) };
            let mut file = self.guard(shared.lock_owned().await);
            if matches(&file) { file.commit().await } else { Ok(()) }
        };
        join_all(numbers.into_iter().map(commit)).await.into_iter().collect()
    }

    /// With `--write-back`, waits until every closed file and queued attribute is stored.
    pub(crate) async fn drain_queue(&self) -> Result<()> {
        if !self.options.write_back {
            return Ok(());
        }
        let (files, attributes) =
            tokio::join!(self.commit_where(|file| file.is_queued), self.commit_attributes());
        files.and(attributes)
    }

    /// The same, but it also fails once for the closed files that were lost.
    pub(crate) async fn sync(&self) -> Result<()> {
        let drained = self.drain_queue().await;
        let has_loss = self.files.has_unreported_loss.swap(false, Ordering::Relaxed);
        drained.and(if has_loss { Err(Errno::EIO.into()) } else { Ok(()) })
    }

    /// Commits the queued files in batches, for ever.
    pub(crate) async fn commit_batches(&self) {
        loop {
            self.files.queued.notified().await;
            sleep(BATCH_TIME).await;
            // Each failure has been shown, and is retried when it is due.
            let files = self.commit_where(|file| file.is_queued && file.failed_at.is_none());
            let _ = tokio::join!(files, self.commit_attributes());
        }
    }

    pub(crate) async fn commit_due(&self) {
        let is_due = |file: &OpenFile| match file.failed_at {
            Some(at) => {
                at.elapsed() >= RETRY_AFTER && (file.handles == 0 || file.written.is_some())
            }
            None => file.written.is_some_and(|at| at.elapsed() >= DIRTY_TIME_MAX),
        };
        // Each failure has been shown, and is retried.
        let _ = tokio::join!(self.commit_where(is_due), self.commit_attributes());
    }

    /// Commits what is left. After an unmount every file is closed, even if the kernel has not said so.
    pub(crate) async fn shut_down(&self, is_unmounted: bool) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let is_wanted =
            |file: &OpenFile| is_unmounted || file.handles == 0 || file.written.is_some();
        let _ = tokio::join!(self.commit_where(is_wanted), self.commit_attributes());
    }

    /// The paths of the files whose written data is not stored.
    pub(crate) fn unstored(&self) -> Vec<String> {
        let dirty = lock(&self.files.dirty).clone();
        let files = lock(&self.files.files);
        let is_only_opened = |number: &u64| {
            let file = files.get(number).and_then(|file| file.try_lock().ok());
            file.is_some_and(|file| file.handles > 0 && file.written.is_none())
        };
        let mut paths: Vec<_> = dirty
            .into_iter()
            .filter(|(number, _)| !is_only_opened(number))
            .map(|(_, path)| path)
            .collect();
        paths.extend(lock(&self.files.lost).iter().cloned());
        paths.extend(self.unstored_attributes());
        paths.sort();
        paths
    }
}
