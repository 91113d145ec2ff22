//! Writes chunks into packs. The feed lists chunks in commit order, so a series resumes from one position. Repacking
//! and repair never read a pack: they fetch the range from the cluster again, without the chunks purged since.

use bytes::Bytes;
use coffer_model::backup::BackupPoint;
use coffer_service::clock::now_ms;
use object_store::path::Path;
use tokio::time::Instant;

use crate::catalog::{Catalog, Span, chain, gaps, pack_name};
use crate::cluster::Source;
use crate::error::BackupError;
use crate::file::{Content, Reader};
use crate::inventory::{Check, Inventory};
use crate::nodes::{BATCH, ChunkStore as _, id_of};
use crate::sets::Tip;
use crate::status::{LISTED_MAX, LostChunks};

/// Size at which a pack is closed. Packs are built in memory.
const PACK_BYTES: u64 = 32 << 20;
/// Minimum number of consecutive small packs to merge. `--follow` writes small packs.
const MERGED_MIN: usize = 32;
/// Minimum size of a pack that is rewritten to drop its purged chunks.
const SPARSE_BYTES_MIN: u64 = 1 << 20;

pub(crate) struct Packs<'a, S> {
    cluster: &'a S,
    inventory: &'a Inventory,
    /// `None` until the destination's newest series has been compared with the cluster.
    series: Option<Series>,
    repair: Repair,
    /// Totals written: (chunks, bytes).
    pub(crate) copied: (u64, u64),
}

/// The series that is being written.
#[derive(Clone, Copy)]
struct Series {
    id: u64,
    /// The feed position that it reaches.
    end: u64,
    /// A point of the history that it follows, unless it has no intact pack.
    point: Option<BackupPoint>,
    /// The set that was current when `point` was last found in the cluster's log.
    checked_in: u64,
}

/// The work that a check has found in the series.
#[derive(Default)]
struct Repair {
    gaps: Vec<(u64, u64)>,
    /// The packs to remove once the gaps are filled.
    damaged_packs: Vec<Path>,
    /// When this work last changed. A check that began earlier is out of date.
    updated: Option<Instant>,
}

/// The chunks fetched for a range of the feed.
struct Fetched {
    until: u64,
    chunks: Vec<Bytes>,
    missing: u64,
}

impl Series {
    const fn starting_with(tip: &Tip) -> Self {
        Self { id: tip.set, end: 0, point: None, checked_in: tip.set }
    }
}

impl<'a, S: Source> Packs<'a, S> {
    pub(crate) fn new(cluster: &'a S, inventory: &'a Inventory) -> Self {
        Self { cluster, inventory, series: None, repair: Repair::default(), copied: (0, 0) }
    }

    /// Copies the chunks that the metadata up to `tip` refers to, including those that `check` found to be lost.
    pub(crate) async fn catch_up(&mut self, tip: &Tip, check: &Check) -> Result<(), BackupError> {
        let mut series = match self.series {
            Some(series) => series,
            None => self.newest_series(tip, &check.catalog).await?,
        };
        // A diverged history always starts a new set, so one comparison per set suffices.
        if let Some(point) = series.point.filter(|_| series.checked_in != tip.set)
            && series.id < tip.set
            && !self.cluster.has_point(point).await?
        {
            tracing::warn!("the cluster's history has changed; copying all chunks again");
            (series, self.repair) = (Series::starting_with(tip), Repair::default());
        }
        series.checked_in = tip.set;
        self.series = Some(series);
        if self.repair.gaps.is_empty() && self.repair.updated < Some(check.began) {
            self.repair = self.plan_repair(series, tip, &check.catalog).await?;
        }
        while let Some(&(after, until)) = self.repair.gaps.last() {
            let reached = self.copy(series.id, (after, until), tip.point).await?;
            self.repair.gaps.pop();
            self.repair.gaps.extend((reached < until).then_some((reached, until)));
            self.repair.updated = Some(Instant::now());
        }
        while let Some(name) = self.repair.damaged_packs.pop() {
            self.inventory.remove(&name).await?;
        }
        while series.end < tip.point.feed {
            series.end = self.copy(series.id, (series.end, tip.point.feed), tip.point).await?;
            series.point = Some(tip.point);
            self.series = Some(series);
        }
        Ok(())
    }

    /// The destination's newest series, or a new one if the recipients or the timeline have changed.
    async fn newest_series(&self, tip: &Tip, catalog: &Catalog) -> Result<Series, BackupError> {
        let (author, new) = (&self.inventory.author, Series::starting_with(tip));
        let Some((&id, packs)) = catalog.series.last_key_value() else { return Ok(new) };
        let newest = packs.iter().filter(|pack| pack.is_intact()).max_by_key(|it| it.written_ms);
        let header = match newest {
            Some(pack) => {
                Some(Reader::header(&author.destination, &pack.file, Some(&author.secret)).await?)
            }
            None => None,
        };
        let is_same = match &header {
            Some(header) => header.has_recipients(&author.recipients),
            None => self.inventory.with_status(|status| {
                status.timelines.last().is_none_or(|(_, first_set)| *first_set <= id)
            }),
        };
        if !is_same && id < tip.set {
            tracing::warn!(
                "the backup keys or the cluster's history have changed; copying all chunks again"
            );
            return Ok(new);
        }
        let end = catalog.end_of_series(id).min(tip.point.feed);
        Ok(Series { id, end, point: header.map(|header| header.point), checked_in: 0 })
    }

    /// Finds the gaps and damaged packs of the series. What cannot be copied again is recorded before a new pack hides it.
    async fn plan_repair(
        &self,
        series: Series,
        tip: &Tip,
        catalog: &Catalog,
    ) -> Result<Repair, BackupError> {
        let packs = catalog.series.get(&series.id).map_or(&[][..], Vec::as_slice);
        let end = catalog.end_of_series(series.id).min(series.end);
        let gaps = gaps(packs.iter().filter(|pack| pack.is_intact()), 0, end);
        // Only states from before a replacement can need a chunk that it lacks.
        let mut sets = catalog.sets.range(series.id..).filter(|(_, set)| !set.files().is_empty());
        let oldest_set = sets.next().map(|(id, _)| *id);
        for &range in gaps.iter().filter(|_| oldest_set.is_some()) {
            self.record_loss(series.id, range, tip.point).await?;
        }
        let mut damaged_packs = Vec::new();
        for pack in packs.iter().filter(|pack| pack.is_damaged() && pack.until <= end) {
            let has_loss = || {
                self.inventory.with_status(|status| {
                    let mut losses = status.losses.iter().filter(|loss| loss.series == series.id);
                    losses.any(|loss| loss.after < pack.until && pack.after < loss.until)
                })
            };
            // A pack that has been rewritten leaves no gap, but earlier sets still need it.
            let overlaps =
                |it: &&Span| it.is_intact() && it.after < pack.until && pack.after < it.until;
            let mut replacements = packs.iter().filter(overlaps);
            let is_needed =
                replacements.clone().any(|it| oldest_set.is_some_and(|set| set < it.written_ms));
            if is_needed && !has_loss() {
                self.record_loss(series.id, (pack.after, pack.until), tip.point).await?;
            }
            // The readable part of a damaged pack may have the only copy of a purged or lost chunk.
            let is_replaced = !has_loss() && replacements.all(|it| it.missing == 0);
            damaged_packs.extend(is_replaced.then(|| pack.file.location.clone()));
        }
        Ok(Repair { gaps, damaged_packs, updated: Some(Instant::now()) })
    }

    /// Records in the status how many chunks of a lost range have been purged, if any. Every position once had a chunk.
    async fn record_loss(
        &self,
        series: u64,
        (after, until): (u64, u64),
        point: BackupPoint,
    ) -> Result<(), BackupError> {
        let (listed, _) = self.measure(point, after, until).await?;
        let chunks = until.saturating_sub(after).saturating_sub(listed);
        if chunks == 0 {
            return Ok(());
        }
        let (revision, found_ms) = (point.revision, now_ms());
        self.inventory.with_status(|status| {
            let losses = &mut status.losses;
            losses.retain(|it| (it.series, it.after, it.until) != (series, after, until));
            losses.truncate(LISTED_MAX - 1);
            losses.push(LostChunks { series, after, until, chunks, revision, found_ms });
        });
        self.inventory.save().await
    }

    /// Writes one pack from the start of a range. Returns the position that it reaches.
    async fn copy(
        &mut self,
        series: u64,
        (after, until): (u64, u64),
        point: BackupPoint,
    ) -> Result<u64, BackupError> {
        let fetched = self.fetch(point, after, until, PACK_BYTES).await?;
        self.write(series, after, &fetched, point).await?;
        if fetched.missing > 0 {
            // The readable part of a damaged pack may have a chunk that the nodes have lost.
            self.repair.damaged_packs.clear();
        }
        Ok(fetched.until)
    }

    /// Fetches the chunks in `(after, until]`, stopping once `bytes_max` is reached.
    async fn fetch(
        &self,
        point: BackupPoint,
        after: u64,
        until: u64,
        bytes_max: u64,
    ) -> Result<Fetched, BackupError> {
        let (mut fetched, mut bytes) =
            (Fetched { until: after, chunks: Vec::new(), missing: 0 }, 0);
        while fetched.until < until {
            let list = self.cluster.chunks(Some(point), fetched.until, until).await?;
            let mut nodes = self.cluster.nodes(&list)?;
            for batch in list.chunks.chunks(BATCH) {
                if bytes >= bytes_max {
                    return Ok(fetched);
                }
                let ids = batch.iter().map(id_of).collect::<Result<Vec<_>, _>>()?;
                let found = nodes.fetch(&ids).await?;
                fetched.missing += ids.iter().filter(|id| !found.contains_key(id)).count() as u64;
                bytes += found.values().map(|chunk| chunk.len() as u64).sum::<u64>();
                fetched.chunks.extend(found.into_values());
                fetched.until = batch.last().map_or(fetched.until, |last| last.position);
            }
            fetched.until = list.next;
        }
        Ok(fetched)
    }

    async fn write(
        &mut self,
        series: u64,
        after: u64,
        fetched: &Fetched,
        point: BackupPoint,
    ) -> Result<(), BackupError> {
        if fetched.missing > 0 {
            tracing::warn!(
                chunks = fetched.missing,
                "no storage node has some chunks; the backup lacks them"
            );
        }
        let name = pack_name(series, (after, fetched.until), now_ms(), fetched.missing);
        let written = self.inventory.write(&name, (Content::Chunks, point), async |writer| {
            for chunk in &fetched.chunks {
                writer.record(chunk).await?;
            }
            Ok(())
        });
        self.copied =
            (self.copied.0 + fetched.chunks.len() as u64, self.copied.1 + written.await?.size);
        Ok(())
    }

    /// Retries missing chunks, and removes expired packs. With `repack`, also rewrites packs that are small or mostly purged.
    pub(crate) async fn maintain(
        &mut self,
        tip: &Tip,
        catalog: &Catalog,
        repack: bool,
    ) -> Result<(), BackupError> {
        let Some(Series { id: series, .. }) = self.series else { return Ok(()) };
        // Keep the packs from before a cluster restore: they may be the only copies until this series has its own.
        let Some(packs) = catalog.series.get(&series) else { return Ok(()) };
        let needed = catalog.oldest_needed_series();
        self.inventory.with_status(|status| status.series.retain(|id, _| *id >= needed));
        for pack in catalog.expired_packs(tip.point.feed) {
            self.inventory.remove(&pack.file.location).await?;
        }
        let live = chain(packs, 0);
        let mut rest = &live[..];
        while let Some(first) = rest.first() {
            let small = small_run(rest);
            let group;
            (group, rest) = rest.split_at(if repack && small >= MERGED_MIN { small } else { 1 });
            let (after, until) = (first.after, group[group.len() - 1].until);
            let missing: u64 = group.iter().map(|pack| pack.missing).sum();
            let is_due = group.len() > 1 || repack && self.is_sparse(tip.point, first).await?;
            if !is_due && missing == 0 {
                continue;
            }
            let fetched = self.fetch(tip.point, after, until, 2 * PACK_BYTES).await?;
            if fetched.until == until
                && (fetched.missing < missing || is_due && fetched.missing == 0)
            {
                self.write(series, after, &fetched, tip.point).await?;
            }
        }
        Ok(())
    }

    /// Whether more than half of a pack has been purged.
    async fn is_sparse(&self, point: BackupPoint, pack: &Span) -> Result<bool, BackupError> {
        Ok(pack.file.size >= SPARSE_BYTES_MIN
            && self.measure(point, pack.after, pack.until).await?.1 < pack.file.size / 2)
    }

    /// The number and total length of the chunks that the cluster has in `(after, until]`.
    async fn measure(
        &self,
        point: BackupPoint,
        mut after: u64,
        until: u64,
    ) -> Result<(u64, u64), BackupError> {
        let (mut chunks, mut bytes) = (0, 0);
        while after < until {
            let list = self.cluster.chunks(Some(point), after, until).await?;
            chunks += list.chunks.len() as u64;
            bytes += list.chunks.iter().map(|chunk| u64::from(chunk.length)).sum::<u64>();
            after = list.next;
        }
        Ok((chunks, bytes))
    }
}

/// The number of leading packs that fit into one pack.
fn small_run(packs: &[&Span]) -> usize {
    let mut bytes = 0;
    let fits = |pack: &&&Span| {
        bytes += pack.file.size;
        bytes <= PACK_BYTES
    };
    packs.iter().take_while(fits).count()
}
