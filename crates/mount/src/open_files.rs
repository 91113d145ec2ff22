//! Open files and their drafts (write buffers). All handles of a file share one draft, which outlives them while it has
//! changes that may still be stored.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use coffer_client::{ClientError, Draft};
use coffer_model::name::RemotePath;
use fuser::Errno;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::Instant;

use crate::error::{Result, errno_of};
use crate::inode::{CACHE_TIME, Inode};
use crate::vfs::Vfs;

/// With more dirty files than this, `--write-back` commits on `close`.
const QUEUED_MAX: usize = 1024;
/// The user is warned about a file that gets this many versions within `VERSIONS_PERIOD`.
const VERSIONS_MAX: u32 = 1000;
const VERSIONS_PERIOD: Duration = Duration::from_secs(3600);

type Shared = Arc<tokio::sync::Mutex<OpenFile>>;

#[derive(Default)]
pub(crate) struct OpenFiles {
    files: Mutex<HashMap<u64, Shared>>,
    /// The path of each file with uncommitted changes.
    dirty: Mutex<HashMap<u64, RemotePath>>,
    /// With `--write-back`: wakes the batch committer.
    pub(crate) queued: Notify,
}

impl OpenFiles {
    pub(crate) fn is_dirty(&self, number: u64) -> bool {
        self.dirty.lock().contains_key(&number)
    }

    pub(crate) fn dirty_numbers(&self) -> Vec<u64> {
        self.dirty.lock().keys().copied().collect()
    }

    /// The paths of the files whose written data is not stored.
    pub(crate) fn unstored(&self) -> Vec<RemotePath> {
        let dirty = self.dirty.lock().clone();
        let files = self.files.lock();
        let is_only_opened = |number: &u64| {
            let file = files.get(number).and_then(|file| file.try_lock().ok());
            file.is_some_and(|file| file.handles > 0 && file.written.is_none())
        };
        dirty.into_iter().filter(|(number, _)| !is_only_opened(number)).map(|it| it.1).collect()
    }
}

pub(crate) struct OpenFile {
    pub(crate) inode: Arc<Inode>,
    pub(crate) draft: Option<Draft>,
    pub(crate) handles: u32,
    pub(crate) writers: u32,
    /// When the file was first written to since its last commit. Opening with `O_CREAT` or `O_TRUNC` does not count: a
    /// shell closes a duplicate of the descriptor before the command writes, and that must not store an empty version.
    pub(crate) written: Option<Instant>,
    /// With `--write-back`: whether the file was closed and is waiting for its commit.
    pub(crate) is_queued: bool,
    /// The file's key in `Vfs::uncommitted`, until its first commit.
    pub(crate) new_name: Option<(u64, String)>,
    pub(crate) failed_at: Option<Instant>,
    /// Why the last commit failed, if retrying is unlikely to help. Further writes fail with the same error.
    pub(crate) rejection: Option<Errno>,
    versions: (Instant, u32),
}

/// Exclusive access to a file. Dropping it publishes the draft's attributes, and frees the draft if it is clean and
/// closed.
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

    pub(crate) fn is_in_home_of(&self, path: &RemotePath) -> bool {
        self.draft.as_ref().is_some_and(|draft| draft.path().home() == path.home())
    }

    pub(crate) fn mark_written(&mut self) {
        if self.written.is_none() {
            self.written = Some(Instant::now());
            self.inode.state().has_lost_changes = false;
        }
    }
}

impl FileGuard<'_> {
    /// Commits the draft. After a failure it is kept for a retry, or discarded and recorded as lost.
    pub(crate) async fn commit(&mut self) -> Result<()> {
        let Err(error) = self.store().await else { return Ok(()) };
        let (vfs, file) = (self.vfs, &mut *self.file);
        let Some(draft) = file.draft.as_ref().filter(|draft| draft.is_dirty()) else {
            return Err(error.into());
        };
        vfs.notify(format!("cannot store {}: {error}", draft.path()));
        vfs.homes.record_error(&error);
        let is_final = matches!(
            error,
            ClientError::Denied { .. } | ClientError::Exists { .. } | ClientError::NotFound { .. }
        );
        let is_over_quota = matches!(error, ClientError::QuotaExceeded { .. });
        (file.failed_at, file.rejection) =
            (Some(Instant::now()), is_final.then(|| errno_of(&error)));
        if !is_final && (file.is_queued || file.writers == 0 && error.is_temporary()) {
            vfs.homes.record_stuck(file.inode.number, draft.path(), errno_of(&error));
        } else if file.handles == 0 && (is_final || is_over_quota) {
            vfs.homes.record_lost(draft.path(), file.is_queued);
            file.inode.state().has_lost_changes = file.is_queued;
            self.discard();
        } else {
            vfs.homes.clear_stuck(file.inode.number);
        }
        Err(error.into())
    }

    /// Commits a change synchronously. If the draft has no other changes or handles, a failure reverts it.
    pub(crate) async fn commit_or_revert(&mut self) -> Result<()> {
        if self.was_dirty || self.handles > 0 {
            return self.commit().await;
        }
        Ok(self.store().await.inspect_err(|_| self.discard())?)
    }

    async fn store(&mut self) -> std::result::Result<(), ClientError> {
        let (vfs, file) = (self.vfs, &mut *self.file);
        let Some(draft) = file.draft.as_mut().filter(|draft| draft.is_dirty()) else {
            return Ok(());
        };
        self.was_dirty = true;
        let result = draft.commit().await;
        if draft.is_dirty() {
            return result;
        }
        // The draft is clean, so even if `result` is an error, the content is stored in a conflict copy.
        if file.failed_at.take().is_some() {
            vfs.homes.clear_stuck(file.inode.number);
        }
        file.rejection = None;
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
        result
    }

    /// With `--write-back`, queues the commit unless the queue or the quota is full. Returns whether it was queued.
    pub(crate) fn try_queue(&mut self) -> bool {
        let vfs = self.vfs;
        let can_queue = vfs.options.write_back
            && self.draft.as_ref().is_some_and(|draft| vfs.homes.fits_quota(draft))
            && vfs.files.dirty.lock().len() <= QUEUED_MAX
            && !vfs.budget.is_exhausted();
        if can_queue {
            self.file.is_queued = true;
            vfs.files.queued.notify_one();
        }
        can_queue
    }

    fn discard(&mut self) {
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
            state.verified = std::time::Instant::now();
            // The page cache already has this machine's writes, so it stays valid.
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
            Some(draft) => {
                vfs.files.dirty.lock().entry(number).or_insert_with(|| draft.path().clone());
            }
            None if self.was_dirty => {
                if file.failed_at.take().is_some() {
                    vfs.homes.clear_stuck(number);
                }
                (file.written, file.is_queued, file.rejection) = (None, false, None);
                vfs.files.dirty.lock().remove(&number);
            }
            None => {}
        }
        let is_new = file.is_dirty() && file.draft.as_ref().is_some_and(Draft::is_new);
        if let Some(name) = file.new_name.take_if(|_| !is_new) {
            vfs.uncommitted.lock().remove(&name);
        }
        if file.handles == 0 && !file.is_dirty() {
            file.draft = None;
            file.inode.state().is_open = false;
            vfs.inodes.forget(number, 0);
            let mut files = vfs.files.files.lock();
            // Remove the file from the table unless another task is waiting for its lock and holds a third reference.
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
            rejection: None,
            versions: (Instant::now(), 0),
        };
        let shared = Arc::clone(
            self.files
                .files
                .lock()
                .entry(inode.number)
                .or_insert_with(|| Arc::new(closed().into())),
        );
        self.guard(shared.lock_owned().await)
    }

    /// Locks a file by inode number, if it is open or dirty.
    pub(crate) async fn lock_known_file(&self, number: u64) -> Option<FileGuard<'_>> {
        let shared = self.files.files.lock().get(&number).cloned()?;
        Some(self.guard(shared.lock_owned().await))
    }

    fn guard(&self, file: OwnedMutexGuard<OpenFile>) -> FileGuard<'_> {
        FileGuard { vfs: self, was_dirty: file.is_dirty(), file }
    }
}
