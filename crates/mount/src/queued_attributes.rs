//! Write-back queue for the attributes of directories that this mount has just created. `tar`, `cp -a` and `rsync`
//! change them several times per directory, and each change would otherwise wait behind the queued files.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use coffer_client::{AttrChange, ClientError};
use coffer_model::name::RemotePath;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::inode::Inode;
use crate::vfs::Vfs;

/// With more directories queued than this, changes are committed synchronously.
const QUEUED_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct QueuedAttributes {
    /// The pending change of each directory, by inode number, kept until it is stored.
    changes: Mutex<HashMap<u64, (Arc<Inode>, AttrChange)>>,
    /// Held while changes are in flight, so that they are stored in order.
    storing: tokio::sync::Mutex<()>,
}

impl Vfs {
    /// Applies a change locally and queues its commit, if it is eligible. Returns whether it was queued.
    pub(crate) fn try_queue_attributes(&self, directory: &Arc<Inode>, change: &AttrChange) -> bool {
        let mut changes = self.queued_attributes.changes.lock();
        let has_capacity = changes.len() < QUEUED_MAX || changes.contains_key(&directory.number);
        if !has_capacity
            || !change.xattrs.is_empty()
            || self.own_directories.get(&directory.number).is_none()
        {
            return false;
        }
        let queued = changes
            .entry(directory.number)
            .or_insert_with(|| (Arc::clone(directory), AttrChange::default()));
        queued.1.merge(change.clone());
        let mut state = directory.state();
        let mut info = state.info;
        info.mode = change.mode.unwrap_or(info.mode);
        info.mtime_ns = change.mtime_ns.unwrap_or(info.mtime_ns);
        info.owner = change.owner.or(info.owner);
        state.set_info(info);
        (state.verified, state.has_queued_attributes) = (Instant::now(), true);
        self.files.queued.notify_one();
        true
    }

    /// Stores the queued changes. Fails if one stays queued for a retry; any other failure is recorded as a loss.
    pub(crate) async fn commit_attributes(&self) -> Result<()> {
        let _storing = self.queued_attributes.storing.lock().await;
        let queued: Vec<_> = self.queued_attributes.changes.lock().values().cloned().collect();
        let commit = async |(directory, change): (Arc<Inode>, AttrChange)| {
            // A removed directory has no path, so its change is dropped.
            if let Ok(path) = self.path(&directory)
                && let Err(error) = self.session.change_attributes(&path, &change).await
            {
                self.notify(format!("cannot store the attributes of {path}: {error}"));
                if error.is_temporary()
                    || matches!(error, ClientError::SessionExpired)
                    || self.follow_root().await
                {
                    return Err(Error::from(error));
                }
                self.homes.record_lost(&path, false);
            }
            let mut changes = self.queued_attributes.changes.lock();
            if changes.get(&directory.number).is_some_and(|(_, latest)| *latest == change) {
                changes.remove(&directory.number);
                let mut state = directory.state();
                (state.verified, state.has_queued_attributes) = (Instant::now(), false);
            }
            Ok(())
        };
        join_all(queued.into_iter().map(commit)).await.into_iter().collect()
    }

    /// The paths of the directories whose attributes are not stored.
    pub(crate) fn unstored_attributes(&self) -> Vec<RemotePath> {
        let changes = self.queued_attributes.changes.lock();
        changes.values().filter_map(|(directory, _)| self.path(directory).ok()).collect()
    }
}
