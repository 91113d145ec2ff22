//! Writes metadata sets: incremental changes while the newest set can be continued, otherwise a new snapshot. A set that
//! has lost changes is continued from before them, which stores them again if the members still have their log.

use std::time::Duration;

use coffer_model::backup::BackupPoint;
use coffer_service::clock::now_ms;
use object_store::ObjectMeta;
use tokio::time::Instant;

use crate::catalog::{Catalog, Span, changes_name, state_name};
use crate::cluster::Source;
use crate::error::BackupError;
use crate::file::{Content, Reader, WriteContext};
use crate::inventory::{Check, Inventory};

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

pub(crate) struct Sets<'a, S> {
    cluster: &'a S,
    inventory: &'a Inventory,
    keep: Duration,
    tip: Option<Tip>,
    /// The ID of the newest set, even if it cannot be continued.
    newest: u64,
    /// When the set was last resumed or repaired. A check that began earlier is out of date.
    resumed: Option<Instant>,
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

async fn verify(author: &WriteContext, file: &ObjectMeta) -> Result<BackupPoint, BackupError> {
    let reader = Reader::open(&author.destination, file, Some(&author.secret)).await?;
    Ok(reader.finish().await?.point)
}

impl<'a, S: Source> Sets<'a, S> {
    pub(crate) const fn new(cluster: &'a S, inventory: &'a Inventory, keep: Duration) -> Self {
        Self { cluster, inventory, keep, tip: None, newest: 0, resumed: None }
    }

    /// Stores everything that was committed before this call, and what `check` found to be lost from the newest set. Returns
    /// the new tip and the bytes written.
    pub(crate) async fn catch_up(&mut self, check: &Check) -> Result<(Tip, u64), BackupError> {
        let catalog = &check.catalog;
        let newest = catalog.sets.last_key_value().filter(|(id, _)| **id >= self.newest);
        let Some((&id, set)) = newest else { return self.append(0).await };
        let is_broken = || catalog.break_in(id).is_some() || set.spans().any(Span::is_damaged);
        if self.resumed.is_some_and(|resumed| check.began <= resumed || !is_broken()) {
            return self.append(0).await;
        }
        self.newest = id;
        self.tip = match self.find_tip(catalog, id).await {
            Err(error @ (BackupError::Damaged { .. } | BackupError::Foreign(_))) => {
                tracing::warn!(%error, "the newest set cannot be continued; starting a new one");
                None
            }
            tip => tip?,
        };
        let (start, end) = (self.tip.map_or(0, |tip| tip.point.index), catalog.end_of_set(id));
        let (tip, bytes) = self.append(end).await?;
        self.resumed = Some(Instant::now());
        if tip.set == id && tip.point.index < end {
            // The set has a file that this cluster's log does not reach.
            self.tip = None;
        } else if tip.set == id {
            let written = changes_name(id, start, tip.point.index);
            for span in set.changes.iter().filter(|span| span.is_damaged()) {
                if span.file.location != written {
                    self.inventory.remove(&span.file.location).await?;
                }
            }
        }
        Ok((tip, bytes))
    }

    /// The end of a set's intact files; `None` if the set cannot be continued.
    async fn find_tip(&self, catalog: &Catalog, id: u64) -> Result<Option<Tip>, BackupError> {
        let (author, set) = (&self.inventory.author, &catalog.sets[&id]);
        let header = async |span: &Span| {
            Reader::header(&author.destination, &span.file, Some(&author.secret)).await
        };
        let files = set.files();
        let (Some(state), Some(last)) = (files.first(), files.last()) else {
            return catalog.break_in(id).map_or(Ok(None), Err);
        };
        let first = header(state).await?;
        if !first.has_recipients(&author.recipients) {
            return Ok(None);
        }
        // Verify the last file in full: it is the one that a crash or lost write would damage.
        let point = if files.len() == 1 { first.point } else { verify(author, &last.file).await? };
        // Bridge a gap only if the files after it are of this cluster's history.
        let beyond_gap =
            set.changes.iter().filter(|span| span.is_intact() && span.until > last.until);
        if let Some(latest) = beyond_gap.max_by_key(|span| span.until)
            && !self.cluster.has_point(header(latest).await?.point).await?
        {
            return Ok(None);
        }
        let weight: u64 = files[1..].iter().map(|span| span.file.size + FILE_WEIGHT_BYTES).sum();
        let budget = state.file.size.max(CHANGES_BYTES_MIN).saturating_sub(weight);
        Ok(Some(Tip { set: id, point, budget }))
    }

    /// Continues the set or starts a new one. A set that has not reached `lost_until` is continued even if it is full.
    async fn append(&mut self, lost_until: u64) -> Result<(Tip, u64), BackupError> {
        let timeline = self.cluster.refresh().await?;
        let is_same_timeline = self
            .inventory
            .with_status(|status| status.timelines.last().is_none_or(|(it, _)| *it == timeline));
        let is_open =
            |tip: &Tip| tip.budget > 0 && now_ms().saturating_sub(tip.set) < millis(self.keep);
        let tip = self
            .tip
            .filter(|tip| is_same_timeline && (is_open(tip) || tip.point.index < lost_until));
        let mut metadata = self.cluster.metadata(tip.map(|tip| tip.point)).await?;
        let (point, tip) = (metadata.point, tip.filter(|_| !metadata.is_state));
        let set = tip.map_or_else(|| now_ms().max(self.newest + 1), |tip| tip.set);
        let (name, content) = match tip {
            Some(tip) if tip.point.index >= point.index => return Ok((tip, 0)),
            Some(tip) => (changes_name(set, tip.point.index, point.index), Content::Changes),
            None => (state_name(set, point.index), Content::State),
        };
        let written = self.inventory.write(&name, (content, point), async |writer| {
            while let Some(record) = metadata.next().await? {
                writer.record(&record).await?;
            }
            Ok(())
        });
        let file = written.await?;
        let budget = match tip {
            Some(tip) => tip.budget.saturating_sub(file.size + FILE_WEIGHT_BYTES),
            None => {
                (self.newest, self.tip) = (set, None);
                if let Err(error) = verify(&self.inventory.author, &file).await {
                    self.inventory.remove(&name).await?;
                    self.inventory.with_status(|status| status.sets.remove(&set));
                    return Err(error);
                }
                tracing::info!(
                    set,
                    revision = point.revision,
                    bytes = file.size,
                    "a new set is stored"
                );
                self.resumed.get_or_insert_with(Instant::now);
                file.size.max(CHANGES_BYTES_MIN)
            }
        };
        self.inventory.with_status(|status| status.note_timeline(timeline, set));
        Ok((*self.tip.insert(Tip { set, point, budget }), file.size))
    }
}

/// Removes the sets that are not needed to go back by `keep`, after verifying the snapshot that replaces them. With
/// `with_chunks`, also keeps the newest set whose chunks are stored. Returns whether any set has expired.
pub(crate) async fn expire(
    inventory: &Inventory,
    catalog: &Catalog,
    keep: Duration,
    with_chunks: bool,
) -> Result<bool, BackupError> {
    let author = &inventory.author;
    let mut since_ms = now_ms().saturating_sub(millis(keep));
    for (&id, set) in catalog.sets.iter().rev().filter(|_| with_chunks) {
        let Some(state) = set.state.as_ref().filter(|state| state.is_intact()) else { continue };
        let header = Reader::header(&author.destination, &state.file, Some(&author.secret)).await;
        if let Err(error @ BackupError::Storage { .. }) = header {
            return Err(error);
        }
        if header.is_ok_and(|header| header.point.feed <= catalog.coverage_of(id)) {
            since_ms = since_ms.min(id);
            break;
        }
    }
    let Some((needed, state)) = catalog.oldest_needed(since_ms) else { return Ok(false) };
    if catalog.sets.range(..needed).next().is_none() {
        return Ok(false);
    }
    verify(author, &state.file).await?;
    inventory.with_status(|status| {
        status.sets.retain(|id, _| *id >= needed);
        status.losses.retain(|loss| loss.found_ms >= needed);
    });
    inventory.save_unless_full().await?;
    for (id, set) in catalog.sets.range(..needed) {
        // Remove the newest file first, so that an interruption leaves a usable set.
        let mut changes: Vec<_> = set.changes.iter().collect();
        changes.sort_by_key(|span| std::cmp::Reverse(span.until));
        for span in changes.into_iter().chain(&set.state) {
            inventory.remove(&span.file.location).await?;
        }
        tracing::info!(set = id, "an expired set is removed");
    }
    Ok(true)
}
