//! Writes metadata sets: incremental changes while the newest set can be continued, otherwise a new snapshot.

use std::time::Duration;

use coffer_model::backup::BackupPoint;
use coffer_service::clock::now_ms;
use object_store::{ObjectMeta, ObjectStoreExt as _};

use crate::catalog::{Catalog, changes_name, state_name};
use crate::cluster::Cluster;
use crate::error::{BackupError, storage};
use crate::file::{Content, Reader, WriteContext};

/// A new set begins when the changes exceed both this size and the snapshot's, to keep restores short. Each file adds
/// `FILE_WEIGHT_BYTES` for the cost of its request.
const CHANGES_BYTES_MIN: u64 = 1 << 30;
const FILE_WEIGHT_BYTES: u64 = 64 << 10;

/// The end of the newest set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tip {
    pub(crate) set: u64,
    pub(crate) point: BackupPoint,
    /// Bytes of changes, including `FILE_WEIGHT_BYTES` per file, that can be added before a new set begins.
    budget: u64,
}

pub(crate) struct Sets<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) author: &'a WriteContext,
    pub(crate) keep: Duration,
    tip: Option<Tip>,
    /// The ID of the newest set, even if it cannot be continued.
    newest: u64,
}

impl<'a> Sets<'a> {
    /// Finds the end of the last run. Fails if the destination holds another cluster's backup.
    pub(crate) async fn open(
        cluster: &'a Cluster,
        author: &'a WriteContext,
        keep: Duration,
    ) -> Result<Self, BackupError> {
        let catalog = Catalog::list(&author.destination).await?;
        let mut sets = Self { cluster, author, keep, tip: None, newest: 0 };
        let Some((&id, set)) = catalog.sets.last_key_value() else { return Ok(sets) };
        sets.newest = id;
        let files = set.files();
        let (Some(state), Some(last)) = (files.first(), files.last()) else { return Ok(sets) };
        let header =
            match Reader::header(&author.destination, &state.file, Some(&author.secret)).await {
                Err(error @ BackupError::Damaged { .. }) => return Ok(sets.abandon(&error)),
                header => header?,
            };
        // Verify the last file in full: it is the one that a crash or lost write would damage.
        let end = match files.len() {
            1 => Ok(header.point),
            _ => sets.verify(&last.file).await,
        };
        let point = match end {
            Err(error @ (BackupError::Damaged { .. } | BackupError::Foreign(_))) => {
                return Ok(sets.abandon(&error));
            }
            point => point?,
        };
        // Continue the set only if it has no gap and its recipients are unchanged.
        if !set.has_gap() && header.has_recipients(&author.recipients) {
            let weight: u64 =
                files[1..].iter().map(|span| span.file.size + FILE_WEIGHT_BYTES).sum();
            sets.tip = Some(Tip {
                set: id,
                point,
                budget: state.file.size.max(CHANGES_BYTES_MIN).saturating_sub(weight),
            });
        }
        Ok(sets)
    }

    fn abandon(self, error: &BackupError) -> Self {
        tracing::warn!(%error, "the newest set cannot be continued; starting a new one");
        self
    }

    async fn verify(&self, file: &ObjectMeta) -> Result<BackupPoint, BackupError> {
        Ok(Reader::open(&self.author.destination, file, Some(&self.author.secret))
            .await?
            .finish()
            .await?
            .point)
    }

    fn keep_ms(&self) -> u64 {
        u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX)
    }

    /// Stores everything that was committed before this call. Returns the new tip and the bytes written.
    pub(crate) async fn catch_up(&mut self) -> Result<(Tip, u64), BackupError> {
        self.cluster.refresh().await?;
        let tip = self
            .tip
            .filter(|tip| tip.budget > 0 && now_ms().saturating_sub(tip.set) < self.keep_ms());
        let mut metadata = self.cluster.metadata(tip.map(|tip| tip.point)).await?;
        let (point, tip) = (metadata.point, tip.filter(|_| !metadata.is_state));
        let set = tip.map_or_else(|| now_ms().max(self.newest + 1), |tip| tip.set);
        let (name, content) = match tip {
            Some(tip) if tip.point.index >= point.index => return Ok((tip, 0)),
            Some(tip) => (changes_name(set, tip.point.index, point.index), Content::Changes),
            None => (state_name(set, point.index), Content::State),
        };
        let written = self.author.write(&name, (content, point), async |writer| {
            while let Some(record) = metadata.next().await? {
                writer.record(&record).await?;
            }
            Ok(())
        });
        let bytes = written.await?;
        let budget = match tip {
            Some(tip) => tip.budget.saturating_sub(bytes + FILE_WEIGHT_BYTES),
            None => {
                (self.newest, self.tip) = (set, None);
                let stored =
                    self.author.destination.store.head(&name).await.map_err(storage("read"))?;
                if let Err(error) = self.verify(&stored).await {
                    self.author.destination.remove(&name).await?;
                    return Err(error);
                }
                tracing::info!(set, revision = point.revision, bytes, "a new set is stored");
                bytes.max(CHANGES_BYTES_MIN)
            }
        };
        Ok((*self.tip.insert(Tip { set, point, budget }), bytes))
    }
}

/// Removes the sets that are not needed to go back by `keep`, after verifying the snapshot that replaces them. With
/// `with_chunks`, also keeps the newest set whose chunks are stored.
pub(crate) async fn expire(
    author: &WriteContext,
    keep: Duration,
    with_chunks: bool,
) -> Result<(), BackupError> {
    let catalog = Catalog::list(&author.destination).await?;
    let mut since_ms = now_ms().saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
    for (&id, set) in catalog.sets.iter().rev().filter(|_| with_chunks) {
        let Some(state) = &set.state else { continue };
        let header = Reader::header(&author.destination, &state.file, Some(&author.secret)).await;
        if let Err(error @ BackupError::Storage { .. }) = header {
            return Err(error);
        }
        if header.is_ok_and(|header| header.point.feed <= catalog.coverage_of(id)) {
            since_ms = since_ms.min(id);
            break;
        }
    }
    let Some((needed, state)) = catalog.oldest_needed(since_ms) else { return Ok(()) };
    if catalog.sets.range(..needed).next().is_some() {
        Reader::open(&author.destination, &state.file, Some(&author.secret))
            .await?
            .finish()
            .await?;
    }
    for (id, set) in catalog.sets.range(..needed) {
        // Remove the newest file first, so that an interruption leaves a usable set.
        let mut changes: Vec<_> = set.changes.iter().collect();
        changes.sort_by_key(|span| std::cmp::Reverse(span.until));
        for span in changes.into_iter().chain(&set.state) {
            author.destination.remove(&span.file.location).await?;
        }
        tracing::info!(set = id, "an expired set is removed");
    }
    Ok(())
}
