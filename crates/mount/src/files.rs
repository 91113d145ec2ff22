//! Opening, reading, writing and closing files.

use std::sync::Arc;
use std::time::Instant;

use coffer_client::{Draft, LENGTH_MAX, Lookup};
use fuser::{Errno, FopenFlags, OpenAccMode, OpenFlags};
use nix::libc::O_TRUNC;

use crate::error::Result;
use crate::inode::Inode;
use crate::open_files::FileGuard;
use crate::vfs::Vfs;

/// File handle values. All handles share the file's draft, so a handle only records whether it is writable.
pub(crate) const READER: u64 = 0;
pub(crate) const WRITER: u64 = 1;

impl Vfs {
    /// Looks an inode up by its path. Fails with `ESTALE` if the path leads to another inode.
    pub(crate) async fn revalidate_path(
        &self,
        inode: &Arc<Inode>,
        to_read: bool,
    ) -> Result<Lookup> {
        self.check_reachable()?;
        // The kernel may still reference a removed inode under another Unicode spelling of its name.
        let path = self.path(inode).map_err(|_| Errno::ESTALE)?;
        let lookup = self.session_of(inode).lookup(&path, to_read).await?;
        let (cached, is_root) = (inode.info(), inode.state().link.is_none());
        // A virtual directory that only contains shares has no ID, and can become a share itself.
        let accepts_any_id = is_root && cached.id.is_none();
        match lookup.info {
            Some(info) if info.kind == cached.kind && (accepts_any_id || info.id == cached.id) => {
                Ok(lookup)
            }
            _ => Err(Errno::ESTALE.into()),
        }
    }

    /// Opens or refreshes the file's draft from the current version, unless it has local changes.
    pub(crate) async fn open_draft(&self, file: &mut FileGuard<'_>, to_read: bool) -> Result<()> {
        let inode = Arc::clone(&file.inode);
        if file.is_dirty() || file.draft.is_some() && inode.state().is_removed {
            return Ok(());
        }
        let requested_at = Instant::now();
        let lookup = self.revalidate_path(&inode, to_read).await?;
        match &mut file.draft {
            Some(draft) => draft.update(lookup)?,
            None => file.draft = Some(self.session_of(&inode).open_draft(lookup, &self.budget)?),
        }
        file.publish();
        inode.state().verified = requested_at;
        Ok(())
    }

    /// The file's draft, or an error if further changes to it could not be stored.
    pub(crate) fn accepting_draft<'a>(&self, file: &'a mut FileGuard<'_>) -> Result<&'a mut Draft> {
        if let Some(errno) = file.rejection {
            return Err(errno.into());
        }
        let draft = file.draft()?;
        self.check_accepting(draft.path())?;
        Ok(draft)
    }

    /// Every open queries the cluster, which gives close-to-open consistency between machines.
    pub(crate) async fn open(
        &self,
        number: u64,
        flags: OpenFlags,
        thread: u32,
    ) -> Result<(u64, FopenFlags)> {
        let inode = self.inodes.get(number)?;
        let truncates = flags.0 & O_TRUNC != 0;
        let writes = truncates || flags.acc_mode() != OpenAccMode::O_RDONLY;
        if writes {
            self.check_writable(&inode)?;
        }
        let mut file = self.lock_file(&inode).await;
        let cached = inode.info();
        self.open_draft(&mut file, !truncates && flags.acc_mode() != OpenAccMode::O_WRONLY).await?;
        let current = file.draft()?.info();
        // The kernel would append at its cached length, so return `ESTALE` once to make it repeat the lookup.
        let is_retry = self.retrying.get(&thread).is_some();
        self.retrying.remove(&thread);
        if (current.length, current.mtime_ns, current.mode)
            != (cached.length, cached.mtime_ns, cached.mode)
            && !is_retry
        {
            self.retrying.insert(thread, ());
            return Err(Errno::ESTALE.into());
        }
        if writes {
            let draft = self.accepting_draft(&mut file)?;
            draft.check_writable()?;
            self.check_storable(draft).await?;
        }
        if flags.acc_mode() != OpenAccMode::O_WRONLY {
            inode.state().read = Some(tokio::time::Instant::now());
        }
        if truncates {
            // Commit first, or the queue would store the truncated file instead of the content that was closed.
            if file.is_queued {
                file.commit().await?;
                (file.is_queued, file.written) = (false, None);
            }
            file.draft()?.set_length(0).await?;
        }
        (file.handles, file.writers) = (file.handles + 1, file.writers + u32::from(writes));
        let is_cached = std::mem::replace(&mut inode.state().cached_tag, current.version_tag)
            == current.version_tag;
        let mut options = FopenFlags::empty();
        options.set(FopenFlags::FOPEN_KEEP_CACHE, is_cached);
        options.set(FopenFlags::FOPEN_NOFLUSH, !writes);
        Ok((if writes { WRITER } else { READER }, options))
    }

    pub(crate) async fn read(&self, number: u64, offset: u64, count: u32) -> Result<Vec<u8>> {
        self.check_reachable()?;
        let mut file = self.lock_file(&self.inodes.get(number)?).await;
        Ok(file.draft()?.read(offset, count as usize).await?)
    }

    pub(crate) async fn write(&self, number: u64, offset: u64, bytes: &[u8]) -> Result<u32> {
        let count = u32::try_from(bytes.len()).map_err(|_| Errno::EINVAL)?;
        if offset.saturating_add(count.into()) > LENGTH_MAX {
            return Err(Errno::EFBIG.into());
        }
        let mut file = self.lock_file(&self.inodes.get(number)?).await;
        let draft = self.accepting_draft(&mut file)?;
        self.check_quota(draft).await?;
        draft.write(offset, bytes).await?;
        file.mark_written();
        // A small write can rewrite a whole slot, so check the quota again with its real cost.
        self.check_quota(file.draft()?).await?;
        Ok(count)
    }

    /// Called for each `close` system call, which returns this result.
    pub(crate) async fn flush(&self, number: u64, handle: u64) -> Result<()> {
        let mut file = self.lock_file(&self.inodes.get(number)?).await;
        if handle == READER {
            return Ok(());
        }
        file.draft()?.unpin();
        if file.written.is_none() || !file.is_dirty() {
            return Ok(());
        }
        if file.try_queue() { Ok(()) } else { file.commit().await }
    }

    /// Also drains the write-back queue, but reports only this file's result.
    pub(crate) async fn fsync(&self, number: u64) -> Result<()> {
        let inode = self.inodes.get(number)?;
        if let Ok(path) = self.path(&inode) {
            self.drain_queue(&path).await;
        }
        let committed = self.lock_file(&inode).await.commit().await;
        let is_lost = std::mem::take(&mut inode.state().has_lost_changes);
        committed.and(if is_lost { Err(Errno::EIO.into()) } else { Ok(()) })
    }

    /// Called some time after the last `close` and `munmap` of a handle. No program sees the result.
    pub(crate) async fn release(&self, number: u64, handle: u64) -> Result<()> {
        let mut file = self.lock_file(&self.inodes.get(number)?).await;
        file.handles = file.handles.saturating_sub(1);
        file.writers = file.writers.saturating_sub(u32::from(handle == WRITER));
        if file.writers > 0 {
            return Ok(());
        }
        file.draft()?.unpin();
        if file.is_dirty() && file.try_queue() { Ok(()) } else { file.commit().await }
    }
}
