//! The restore plan: the state that a restore produces, the chunks that it can read, and what it gives up.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use coffer_crypto::backup::BackupKey;
use coffer_model::backup::BackupPoint;
use coffer_model::log::ChunkRow;
use serde::Serialize;

use crate::catalog::Span;
use crate::error::BackupError;
use crate::file::Header;
use crate::inspect::{Depth, Inspector};
use crate::select::{Selection, Until, seconds};
use crate::wanted::Wanted;

/// Rows of the feed that are matched at once. A pack at the end of a page is read twice.
const ROWS_PER_PAGE: usize = 1 << 16;

#[derive(Clone, Debug, Serialize)]
pub struct RestorePlan {
    /// The ID of the set that is restored.
    pub set: u64,
    pub state: State,
    pub chunks: ChunkPlan,
    /// What the restore gives up. Empty if it restores everything that was backed up.
    pub losses: Vec<Loss>,
}

/// A state of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct State {
    pub revision: u64,
    /// Its log time.
    pub time_ms: u64,
}

impl From<BackupPoint> for State {
    fn from(point: BackupPoint) -> Self {
        Self { revision: point.revision, time_ms: point.time.unix_ms() }
    }
}

/// The chunks that the restored state refers to.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ChunkPlan {
    pub needed_chunks: u64,
    pub needed_bytes: u64,
    /// The needed chunks that cannot be read from the backup with this key.
    pub missing_chunks: u64,
    /// The missing chunks that the backup never copied, because they are newer than its last pack.
    pub uncopied_chunks: u64,
    /// Whether the backup was made with `--chunks`. If not, every chunk is missing, and no [`Loss`] says so.
    pub has_packs: bool,
    /// Whether every chunk was decrypted and hashed. If not, complete packs were trusted to have theirs.
    pub is_verified: bool,
    /// Why packs that may have missing chunks cannot be read.
    pub unreadable_packs: Vec<String>,
}

/// Something that a restore gives up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Loss {
    /// The backup has changes after the restored state, up to `last`.
    LaterChanges { set: u64, last: State },
    /// An earlier set has a history that the restored state does not continue, up to `last`.
    OtherHistory { set: u64, last: State },
    /// Changes after the restored state were backed up, but cannot be read.
    UnreadableChanges { set: u64, problem: String },
    /// The set ends before the requested time.
    EndsEarly { requested_ms: u64 },
    /// Versions of these files are unreadable unless a storage node still has their chunks.
    MissingChunks { chunks: u64, bytes: u64, files: u64 },
}

impl Selection<'_> {
    /// Makes the plan, once the records have been replayed to `state`. `feed(after, limit)` returns the next rows of that
    /// state's feed. With [`Depth::Whole`], every pack that the state needs is read.
    pub async fn plan<E: From<BackupError>>(
        mut self,
        state: BackupPoint,
        depth: Depth,
        feed: impl FnMut(u64, usize) -> Result<Vec<(u64, ChunkRow)>, E>,
    ) -> Result<RestorePlan, E> {
        let mut losses = self.lost_changes(state);
        let (chunks, lost_chunks) = self.match_chunks(state, depth, feed).await?;
        losses.extend(lost_chunks);
        Ok(RestorePlan { set: self.set, state: state.into(), chunks, losses })
    }

    fn lost_changes(&self, state: BackupPoint) -> Vec<Loss> {
        let catalog = &self.backup.catalog;
        let last_of = |set: u64| catalog.sets.get(&set)?.last_point();
        let mut losses = Vec::new();
        if let Until::Time(time) = self.until
            && last_of(self.set).is_some_and(|last| seconds(last.time) < seconds(time))
        {
            losses.push(Loss::EndsEarly { requested_ms: time.unix_ms() });
        }
        for &set in catalog.sets.range(self.set..).map(|(id, _)| id) {
            let is_later =
                |last: &BackupPoint| last.root != state.root || last.revision != state.revision;
            let last = last_of(set).filter(is_later);
            losses.extend(last.map(|last| Loss::LaterChanges { set, last: last.into() }));
            let problem = catalog.break_in(set).map(|problem| problem.to_string());
            losses.extend(problem.map(|problem| Loss::UnreadableChanges { set, problem }));
        }
        // After a restore of the cluster, the previous set ends at a higher revision than this one begins with.
        let first = catalog.sets[&self.set].state.as_ref().and_then(Span::point);
        let previous = catalog.sets.range(..self.set).next_back().map(|(id, _)| *id);
        let rolled_back = previous.filter(|previous| {
            last_of(*previous)
                .zip(first)
                .is_some_and(|(last, first)| last.revision > first.revision)
        });
        let other_sets: BTreeSet<u64> =
            catalog.rivals_of(self.set).into_iter().chain(rolled_back).collect();
        for set in other_sets {
            losses.extend(last_of(set).map(|last| Loss::OtherHistory { set, last: last.into() }));
        }
        losses
    }

    async fn match_chunks<E: From<BackupError>>(
        &mut self,
        state: BackupPoint,
        depth: Depth,
        mut feed: impl FnMut(u64, usize) -> Result<Vec<(u64, ChunkRow)>, E>,
    ) -> Result<(ChunkPlan, Option<Loss>), E> {
        let (key, inspector, catalog) =
            (self.key, &self.backup.inspector, &mut self.backup.catalog);
        let own_series = catalog.series_of(self.set);
        let copied_until = own_series.map_or(0, |series| catalog.end_of_series(series));
        let mut plan = ChunkPlan {
            has_packs: !catalog.series.is_empty(),
            is_verified: depth == Depth::Whole,
            ..ChunkPlan::default()
        };
        let mut problems = BTreeSet::new();
        if depth == Depth::Ends {
            // The metadata can be restored although the packs are archived or unreadable.
            let inspected = inspector.inspect(catalog.packs_mut(own_series), depth, None).await;
            problems.extend(inspected.err().map(|error| error.to_string()));
        }
        let mut packs: Vec<(u64, &mut Span)> = Vec::new();
        for (&series, spans) in catalog.series.iter_mut().filter(|_| problems.is_empty()) {
            packs.extend(spans.iter_mut().map(|pack| (series, pack)));
        }
        packs.sort_by_key(|(_, pack)| Reverse(pack.written_ms));
        let (mut after, mut missing_bytes) = (0, 0);
        let mut files = BTreeSet::new();
        loop {
            let rows = feed(after, ROWS_PER_PAGE)?;
            let Some((last, _)) = rows.last() else { break };
            after = *last;
            let mut wanted =
                Wanted::new(rows.iter().map(|(position, row)| (*position, row.chunk)).collect());
            let mut unreadable_packs = Vec::new();
            for (series, pack) in &mut packs {
                if !wanted.may_be_in(pack) {
                    continue;
                }
                if depth == Depth::Ends && Some(*series) == own_series && is_full(pack, state, key)
                {
                    wanted.assume_in(pack);
                    continue;
                }
                let header = search(inspector, pack, key, &mut wanted).await;
                unreadable_packs.extend(header.as_ref().err().map(|it| (pack.clone(), it.clone())));
                let is_tolerated = match &header {
                    Err(BackupError::Storage { .. }) => depth == Depth::Ends,
                    other => matches!(other, Err(BackupError::WrongKey { .. })),
                };
                if !is_tolerated {
                    pack.record(Depth::Whole, header)?;
                }
            }
            unreadable_packs.retain(|(pack, _)| wanted.may_be_in(pack));
            problems.extend(unreadable_packs.iter().map(|(_, problem)| problem.to_string()));
            for (position, row) in &rows {
                plan.needed_chunks += 1;
                plan.needed_bytes += u64::from(row.length);
                if wanted.chunks.contains(&row.chunk) {
                    plan.missing_chunks += 1;
                    plan.uncopied_chunks += u64::from(*position > copied_until);
                    missing_bytes += u64::from(row.length);
                    files.extend(plan.has_packs.then_some(row.inode));
                }
            }
            // Yield, so that a signal can interrupt a backup without packs.
            tokio::task::yield_now().await;
        }
        plan.unreadable_packs = problems.into_iter().collect();
        let loss = (!files.is_empty()).then_some(Loss::MissingChunks {
            chunks: plan.missing_chunks,
            bytes: missing_bytes,
            files: files.len() as u64,
        });
        Ok((plan, loss))
    }
}

/// Whether a pack was written with every chunk of its range that `state` needs. A later pack lacks those purged since.
fn is_full(pack: &Span, state: BackupPoint, key: &BackupKey) -> bool {
    pack.missing == 0
        && pack.opens_with(key)
        && pack.point().is_some_and(|point| point.revision <= state.revision)
}

/// Reads a whole pack, and removes its chunks from `wanted`.
async fn search(
    inspector: &Inspector,
    pack: &Span,
    key: &BackupKey,
    wanted: &mut Wanted,
) -> Result<Header, BackupError> {
    let mut reader = inspector.reader(&pack.file, key).await?;
    while wanted.next_in(&mut reader).await?.is_some() {}
    Ok(reader.header)
}
