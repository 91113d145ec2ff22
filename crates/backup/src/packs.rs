//! Writes chunks into packs. The feed lists chunks in commit order, so a series resumes from one position. Repacking
//! never reads a pack: it fetches the range from the cluster again, without the chunks purged since.

use bytes::Bytes;
use coffer_model::backup::BackupPoint;
use coffer_service::clock::now_ms;

use crate::catalog::{Catalog, Span, chain, coverage, pack_name};
use crate::cluster::{Cluster, is_other_log};
use crate::error::BackupError;
use crate::file::{Content, Reader, WriteContext};
use crate::nodes::{BATCH, Nodes, id_of};
use crate::sets::Tip;

/// Size at which a pack is closed. Packs are built in memory.
const PACK_BYTES: u64 = 32 << 20;
/// Minimum number of consecutive small packs to merge. `--follow` writes small packs.
const MERGED_MIN: usize = 32;
/// Minimum size of a pack that is rewritten to drop its purged chunks.
const SPARSE_BYTES_MIN: u64 = 1 << 20;

pub(crate) struct Packs<'a> {
    cluster: &'a Cluster,
    author: &'a WriteContext,
    /// The current series ID and the feed position that it reaches; `None` until checked against the cluster's log.
    end: Option<(u64, u64)>,
    /// The set that was current when `end` was checked.
    checked_in: u64,
    /// Totals written: (chunks, bytes).
    pub(crate) copied: (u64, u64),
    /// Number of chunks in the series that no storage node had.
    pub(crate) missing: u64,
}

/// The chunks fetched for a range of the feed.
struct Fetched {
    until: u64,
    chunks: Vec<Bytes>,
    missing: u64,
}

impl<'a> Packs<'a> {
    pub(crate) const fn new(cluster: &'a Cluster, author: &'a WriteContext) -> Self {
        Self { cluster, author, end: None, checked_in: 0, copied: (0, 0), missing: 0 }
    }

    /// Copies the chunks that the metadata up to `tip` refers to.
    pub(crate) async fn catch_up(&mut self, tip: &Tip) -> Result<(), BackupError> {
        // A diverged history always starts a new set, so one check per set suffices.
        let (series, mut after) = match self.end.filter(|_| self.checked_in == tip.set) {
            Some(end) => end,
            None => self.find_end(tip).await?,
        };
        (self.end, self.checked_in) = (Some((series, after)), tip.set);
        while after < tip.point.feed {
            let fetched = self.fetch(tip.point, after, tip.point.feed, PACK_BYTES).await?;
            self.write(series, after, &fetched, tip.point).await?;
            (after, self.missing) = (fetched.until, self.missing + fetched.missing);
            self.end = Some((series, after));
        }
        Ok(())
    }

    /// Resumes the newest series if the cluster's history and the recipients are unchanged; otherwise starts a new one.
    async fn find_end(&mut self, tip: &Tip) -> Result<(u64, u64), BackupError> {
        let catalog = Catalog::list(&self.author.destination).await?;
        self.missing = 0;
        let Some((&series, packs)) = catalog.series.last_key_value() else {
            return Ok((tip.set, 0));
        };
        let newest = packs.iter().max_by_key(|pack| pack.written_ms).expect("a series has a pack");
        let header =
            Reader::header(&self.author.destination, &newest.file, Some(&self.author.secret))
                .await?;
        let is_same = match self.cluster.chunks(Some(header.point), 0, 0).await {
            Err(status) if is_other_log(&status) && series < tip.set => false,
            answer => answer
                .map(|_| header.has_recipients(&self.author.recipients) || series >= tip.set)?,
        };
        if !is_same {
            tracing::warn!(
                "the cluster's history or the backup keys have changed; copying all chunks again"
            );
            return Ok((tip.set, 0));
        }
        self.missing = chain(packs, 0).iter().map(|pack| pack.missing).sum();
        Ok((series, coverage(packs)))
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
            let mut nodes = Nodes::of(self.cluster, &list)?;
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
        let written = self.author.write(&name, (Content::Chunks, point), async |writer| {
            for chunk in &fetched.chunks {
                writer.record(chunk).await?;
            }
            Ok(())
        });
        self.copied = (self.copied.0 + fetched.chunks.len() as u64, self.copied.1 + written.await?);
        Ok(())
    }

    /// Retries missing chunks, and removes expired packs. With `repack`, also rewrites packs that are small or mostly purged.
    pub(crate) async fn maintain(&mut self, tip: &Tip, repack: bool) -> Result<(), BackupError> {
        let catalog = Catalog::list(&self.author.destination).await?;
        let Some((series, _)) = self.end else { return Ok(()) };
        // Keep the packs from before a cluster restore: they may be the only copies until this series has its own.
        let Some(packs) = catalog.series.get(&series) else { return Ok(()) };
        for pack in catalog.expired_packs(tip.point.feed) {
            self.author.destination.remove(&pack.file.location).await?;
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
                self.missing = self.missing.saturating_sub(missing - fetched.missing);
            }
        }
        Ok(())
    }

    /// Whether more than half of a pack has been purged.
    async fn is_sparse(&self, point: BackupPoint, pack: &Span) -> Result<bool, BackupError> {
        let (mut after, mut bytes) = (pack.after, 0);
        while pack.file.size >= SPARSE_BYTES_MIN && after < pack.until {
            let list = self.cluster.chunks(Some(point), after, pack.until).await?;
            bytes += list.chunks.iter().map(|chunk| u64::from(chunk.length)).sum::<u64>();
            after = list.next;
        }
        Ok(pack.file.size >= SPARSE_BYTES_MIN && bytes < pack.file.size / 2)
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
