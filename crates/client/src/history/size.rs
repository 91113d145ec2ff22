//! Measures the quota that history uses. Like usage, the figures come from the server and are unverified.

use std::collections::{HashMap, HashSet};
use std::ops::AddAssign;
use std::time::Duration;

use bytes::Bytes;
use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::retention::PurgeTarget;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::retention::not_owner;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

const QUERIES_IN_FLIGHT: usize = 32;
/// Maximum directories tracked, which takes about 200 MiB.
const DIRECTORIES_MAX: usize = 2_000_000;

/// Bytes that count towards the quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryBytes {
    /// Previous versions and attributes of existing items.
    pub versions: u64,
    /// Deleted items, with their versions.
    pub trash: u64,
}

impl AddAssign for HistoryBytes {
    fn add_assign(&mut self, other: Self) {
        self.versions = self.versions.saturating_add(other.versions);
        self.trash = self.trash.saturating_add(other.trash);
    }
}

/// The storage used by history at and below a path.
#[derive(Clone, Debug, Default)]
pub struct HistorySize {
    pub total: HistoryBytes,
    /// For each existing directory, the history of its files and of everything deleted from it.
    pub directories: HashMap<InodeId, HistoryBytes>,
    /// False if measuring stopped early, so that the figures are lower bounds.
    pub is_complete: bool,
}

impl Session {
    /// Measures the history at and below a path, for at most about `time_limit`.
    #[boxed]
    pub async fn history_size(
        &self,
        path: &RemotePath,
        time_limit: Duration,
    ) -> Result<HistorySize, ClientError> {
        let (began, target) = (Instant::now(), self.purge_target(path).await?);
        let (mut size, mut seen) = (HistorySize::default(), HashSet::from([target.directory]));
        // Each item is a page to request, and the existing directory that its bytes are attributed to.
        let mut pending = vec![(target, Bytes::new(), target.directory)];
        while !pending.is_empty() && seen.len() < DIRECTORIES_MAX && began.elapsed() < time_limit {
            let batch = pending.split_off(pending.len().saturating_sub(QUERIES_IN_FLIGHT));
            let pages = batch.iter().map(|(target, after, _)| async {
                match self.metadata.history_size(*target, after.clone()).await {
                    Err(ClientError::NotFound { .. }) => Ok(None),
                    Err(ClientError::Denied { .. }) => Err(not_owner(path)),
                    page => page.map(Some),
                }
            });
            for (page, (target, _, owner)) in try_join_all(pages).await?.into_iter().zip(&batch) {
                let Some(page) = page else { continue };
                let bytes = HistoryBytes { versions: page.version_bytes, trash: page.trash_bytes };
                size.total += bytes;
                *size.directories.entry(*owner).or_default() += bytes;
                if !page.next.is_empty() {
                    pending.push((*target, page.next, *owner));
                }
                let existing = page.directories.into_iter().map(|it| (it, it));
                for (directory, owner) in
                    existing.chain(page.deleted_directories.into_iter().map(|it| (it, *owner)))
                {
                    if seen.insert(directory) {
                        pending.push((PurgeTarget { directory, tag: None }, Bytes::new(), owner));
                    }
                }
            }
        }
        size.is_complete = pending.is_empty();
        Ok(size)
    }
}
