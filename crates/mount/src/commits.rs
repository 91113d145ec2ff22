//! Background and bulk commits of dirty files: write-back batches, timeouts, retries, `sync` and shutdown.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coffer_model::name::RemotePath;
use fuser::Errno;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::error::Result;
use crate::inode::ROOT;
use crate::open_files::OpenFile;
use crate::vfs::Vfs;

/// Changes to a file that stays open are committed after this time.
const DIRTY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How long `--write-back` collects closed files, so that they share bundles and uploads.
const BATCH_TIME: Duration = Duration::from_millis(100);

impl Vfs {
    /// Commits the dirty files that match, concurrently so that they share bundles. Fails if one is still dirty afterwards.
    async fn commit_where(&self, matches: impl Fn(&OpenFile) -> bool) -> Result<()> {
        let commit = async |number: u64| {
            let Some(mut file) = self.lock_known_file(number).await.filter(|it| matches(it)) else {
                return Ok(());
            };
            file.commit().await.or_else(|error| if file.is_dirty() { Err(error) } else { Ok(()) })
        };
        join_all(self.files.dirty_numbers().into_iter().map(commit)).await.into_iter().collect()
    }

    /// With `--write-back`, tries to commit the queued files before a change at `path`. Files that failed earlier are
    /// retried only if they are in the same home.
    pub(crate) async fn drain_queue(&self, path: &RemotePath) {
        if self.options.write_back {
            let is_wanted = |file: &OpenFile| {
                file.is_queued && (file.failed_at.is_none() || file.is_in_home_of(path))
            };
            let _ = tokio::join!(self.commit_where(is_wanted), self.commit_attributes());
        }
    }

    /// Commits the closed files in a directory's home. Fails if one cannot be stored, or once if changes in the
    /// directory were discarded.
    pub(crate) async fn sync_directory(&self, number: u64) -> Result<()> {
        let inode = self.inodes.get(number)?;
        let (Ok(()), Ok(path)) = (self.check_writable(&inode), self.path(&inode)) else {
            return Ok(());
        };
        let scope = Some(&path).filter(|_| number != ROOT);
        // A file whose `close` has failed may still have writers, because the kernel releases it later.
        let is_wanted = |file: &OpenFile| {
            (file.is_queued || file.writers == 0 || file.failed_at.is_some())
                && scope.is_none_or(|path| file.is_in_home_of(path))
        };
        let (files, attributes) =
            tokio::join!(self.commit_where(is_wanted), self.commit_attributes());
        let has_loss = self.homes.report_losses(scope);
        files.and(attributes).and(if has_loss { Err(Errno::EIO.into()) } else { Ok(()) })
    }

    /// Commits the queued files in batches. Never returns.
    pub(crate) async fn commit_batches(&self) {
        loop {
            self.files.queued.notified().await;
            sleep(BATCH_TIME).await;
            self.commit_batch().await;
        }
    }

    pub(crate) async fn commit_batch(&self) {
        // Failures were already reported, and `commit_due` retries them.
        let files = self.commit_where(|file| file.is_queued && file.failed_at.is_none());
        let _ = tokio::join!(files, self.commit_attributes());
    }

    pub(crate) async fn commit_due(&self) {
        let is_due = |file: &OpenFile| match file.failed_at {
            Some(at) => {
                at.elapsed() >= RETRY_AFTER && (file.handles == 0 || file.written.is_some())
            }
            None => file.written.is_some_and(|at| at.elapsed() >= DIRTY_TIME_MAX),
        };
        // Failures were already reported, and will be retried.
        let _ = tokio::join!(self.commit_where(is_due), self.commit_attributes());
    }

    /// Commits the remaining changes. After an unmount, every file counts as closed even if the kernel has not released
    /// it.
    pub(crate) async fn shut_down(&self, is_unmounted: bool) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let is_wanted =
            |file: &OpenFile| is_unmounted || file.handles == 0 || file.written.is_some();
        let _ = tokio::join!(self.commit_where(is_wanted), self.commit_attributes());
    }

    /// The paths of all items whose changes are uncommitted or were discarded.
    pub(crate) fn unstored(&self) -> Vec<String> {
        let paths = [self.files.unstored(), self.homes.lost(), self.unstored_attributes()].concat();
        let mut paths: Vec<_> = paths.iter().map(ToString::to_string).collect();
        paths.sort();
        paths.dedup();
        paths
    }
}
