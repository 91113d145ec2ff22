//! Backup catalogue: lists a destination by file name and finds expired files. Unknown files are ignored.
//!
//! ```text
//! metadata/<set>/state-<last>
//! metadata/<set>/changes-<after>-<last>                Raft entries in (after, last]
//! chunks/<series>/<after>-<until>-<written>-<missing>  chunks at feed positions (after, until]
//! ```
//!
//! A set's ID is its start time. A **series** of packs follows one history of the feed, and has the ID of its first
//! set.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::destination::Destination;
use crate::error::{BackupError, storage};

pub(crate) const SETS: &str = "metadata";
pub(crate) const PACKS: &str = "chunks";

/// A backup file that covers the Raft indices or feed positions in `(after, until]`.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    pub(crate) after: u64,
    pub(crate) until: u64,
    /// Packs only: the write time, and the number of chunks that no node had.
    pub(crate) written_ms: u64,
    pub(crate) missing: u64,
    pub(crate) file: ObjectMeta,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Set {
    /// The snapshot file; `None` if a removal was interrupted or the file is lost.
    pub(crate) state: Option<Span>,
    pub(crate) changes: Vec<Span>,
}

#[derive(Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) sets: BTreeMap<u64, Set>,
    pub(crate) series: BTreeMap<u64, Vec<Span>>,
}

pub(crate) fn state_name(set: u64, last: u64) -> Path {
    format!("{SETS}/{set:013}/state-{last:012}").into()
}

pub(crate) fn changes_name(set: u64, after: u64, last: u64) -> Path {
    format!("{SETS}/{set:013}/changes-{after:012}-{last:012}").into()
}

pub(crate) fn pack_name(
    series: u64,
    (after, until): (u64, u64),
    written_ms: u64,
    missing: u64,
) -> Path {
    format!("{PACKS}/{series:013}/{after:012}-{until:012}-{written_ms:013}-{missing}").into()
}

/// The contiguous run of spans from position `at`. Among overlapping spans, the newest wins, then the longest.
pub(crate) fn chain(spans: &[Span], mut position: u64) -> Vec<&Span> {
    let mut sorted: Vec<&Span> = spans.iter().collect();
    sorted.sort_by_key(|span| Reverse(span.after));
    let (mut chain, mut candidates) = (Vec::new(), Vec::new());
    loop {
        candidates.extend(std::iter::from_fn(|| sorted.pop_if(|span| span.after <= position)));
        candidates.retain(|span| span.until > position);
        let Some(next) =
            candidates.iter().copied().max_by_key(|span| (span.written_ms, span.until))
        else {
            return chain;
        };
        position = next.until;
        chain.push(next);
    }
}

/// The feed position up to which a series is contiguous.
pub(crate) fn coverage(packs: &[Span]) -> u64 {
    chain(packs, 0).last().map_or(0, |pack| pack.until)
}

impl Set {
    /// The snapshot file, followed by its contiguous change files.
    pub(crate) fn files(&self) -> Vec<&Span> {
        self.state
            .iter()
            .flat_map(|state| [state].into_iter().chain(chain(&self.changes, state.until)))
            .collect()
    }

    /// Whether a change file is missing, which makes later ones unusable.
    pub(crate) fn has_gap(&self) -> bool {
        let end = self.files().last().map(|span| span.until);
        self.changes.iter().any(|span| Some(span.until) > end)
    }
}

impl Catalog {
    pub(crate) async fn list(destination: &Destination) -> Result<Self, BackupError> {
        let mut catalog = Self::default();
        for prefix in [SETS, PACKS] {
            let mut files = destination.store.list(Some(&prefix.into()));
            while let Some(file) = files.try_next().await.map_err(storage("list"))? {
                catalog.add(file);
            }
        }
        Ok(catalog)
    }

    pub(crate) fn add(&mut self, file: ObjectMeta) -> Option<()> {
        let name = file.location.to_string();
        let [kind, id, name] = name.split('/').collect::<Vec<_>>()[..] else { return None };
        let id: u64 = id.parse().ok()?;
        let numbers =
            |text: &str| text.split('-').map(|it| it.parse().ok()).collect::<Option<Vec<u64>>>();
        let span = |after, until| Span { after, until, written_ms: 0, missing: 0, file };
        match (kind, name.split_once('-')?) {
            (SETS, ("state", last)) => {
                let last = last.parse().ok()?;
                self.sets.entry(id).or_default().state = Some(span(0, last));
            }
            (SETS, ("changes", range)) => {
                let [after, last] = numbers(range)?[..] else { return None };
                self.sets.entry(id).or_default().changes.push(span(after, last));
            }
            (PACKS, _) => {
                let [after, until, written_ms, missing] = numbers(name)?[..] else { return None };
                self.series.entry(id).or_default().push(Span {
                    written_ms,
                    missing,
                    ..span(after, until)
                });
            }
            _ => {}
        }
        Some(())
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = &Span> {
        let sets = self.sets.values().flat_map(|set| set.state.iter().chain(&set.changes));
        sets.chain(self.series.values().flatten())
    }

    /// The feed position up to which the backup has the chunks for this set.
    pub(crate) fn coverage_of(&self, set: u64) -> u64 {
        self.series.range(..=set).next_back().map_or(0, |(_, packs)| coverage(packs))
    }

    /// The newest set that began no later than `since_ms`. All earlier sets can be removed.
    pub(crate) fn oldest_needed(&self, since_ms: u64) -> Option<(u64, &Span)> {
        self.sets.range(..=since_ms).rev().find_map(|(id, set)| Some((*id, set.state.as_ref()?)))
    }

    /// The packs that no set needs, because a complete replacement was stored before the oldest set began.
    pub(crate) fn expired_packs(&self, feed: u64) -> Vec<&Span> {
        let (Some((&oldest, _)), Some((_, current))) =
            (self.sets.first_key_value(), self.series.last_key_value())
        else {
            return Vec::new();
        };
        let live = chain(current, 0);
        let is_replaced = |old: &&Span| {
            let replacement = live.get(live.partition_point(|it| it.until < old.until));
            replacement.is_some_and(|replacement| {
                replacement.after <= old.after
                    && replacement.missing == 0
                    && (old.written_ms + 1..=oldest).contains(&replacement.written_ms)
            })
        };
        let mut expired: Vec<&Span> = current.iter().filter(is_replaced).collect();
        let needed = self.series.range(..=oldest).next_back().map_or(0, |(id, _)| *id);
        if coverage(current) >= feed && live.iter().all(|pack| pack.missing == 0) {
            expired.extend(self.series.range(..needed).flat_map(|(_, packs)| packs));
        }
        expired
    }
}
