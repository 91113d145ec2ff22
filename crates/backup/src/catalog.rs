//! Backup catalogue: the files of a destination by name, what is wrong with them, and which have expired. Unknown files are ignored.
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

use coffer_crypto::backup::BackupKey;
use coffer_model::backup::BackupPoint;
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::error::BackupError;
use crate::file::Header;
use crate::inspect::Depth;
use crate::status::Status;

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
    /// How much of the file has been read, and what that has shown.
    pub(crate) depth: Option<Depth>,
    pub(crate) header: Option<Header>,
    pub(crate) fault: Option<BackupError>,
}

impl Span {
    /// Whether nothing is known to be wrong with the file.
    pub(crate) const fn is_intact(&self) -> bool {
        self.fault.is_none()
    }

    /// Whether the file is broken, as opposed to written by another cluster or a later release.
    pub(crate) const fn is_damaged(&self) -> bool {
        matches!(self.fault, Some(BackupError::Damaged { .. }))
    }

    /// The point of an intact file whose header has been read.
    pub(crate) fn point(&self) -> Option<BackupPoint> {
        self.header.as_ref().filter(|_| self.is_intact()).map(|header| header.point)
    }

    pub(crate) fn opens_with(&self, key: &BackupKey) -> bool {
        self.is_intact() && self.header.as_ref().is_some_and(|header| header.check_key(key).is_ok())
    }

    /// Records the result of reading the file. Returns a failure of the destination, which says nothing about the file.
    pub(crate) fn record(
        &mut self,
        depth: Depth,
        header: Result<Header, BackupError>,
    ) -> Result<(), BackupError> {
        match header {
            Ok(header) => self.header = Some(header),
            Err(error @ BackupError::Storage { .. }) => return Err(error),
            Err(fault) => self.fault = Some(fault),
        }
        self.depth = Some(depth);
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Set {
    /// The snapshot file; `None` if a removal was interrupted or the file is lost.
    pub(crate) state: Option<Span>,
    pub(crate) changes: Vec<Span>,
}

/// The listed files. Sets and series that only the status names are present, and empty.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) status: Status,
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

/// The contiguous run of intact spans from `position`. Among overlapping spans, the newest wins, then the longest.
pub(crate) fn chain(spans: &[Span], mut position: u64) -> Vec<&Span> {
    let mut sorted: Vec<&Span> = spans.iter().filter(|span| span.is_intact()).collect();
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

/// The ranges in `(position, end]` that none of the spans covers.
pub(crate) fn gaps<'a>(
    spans: impl Iterator<Item = &'a Span>,
    mut position: u64,
    end: u64,
) -> Vec<(u64, u64)> {
    let mut ranges: Vec<_> = spans.map(|span| (span.after.min(end), span.until)).collect();
    ranges.sort_unstable();
    let mut gaps = Vec::new();
    for (after, until) in ranges.into_iter().chain([(end, end)]) {
        gaps.extend((after > position).then_some((position, after)));
        position = position.max(until);
    }
    gaps
}

pub(crate) fn folder_name(kind: &str, id: u64) -> String {
    format!("{kind}/{id:013}")
}

fn missing_file(kind: &str, id: u64) -> BackupError {
    BackupError::Damaged { file: folder_name(kind, id), why: "a file in it is missing" }
}

impl Set {
    /// The snapshot file, followed by its contiguous change files, as far as they are intact.
    pub(crate) fn files(&self) -> Vec<&Span> {
        self.state
            .iter()
            .filter(|state| state.is_intact())
            .flat_map(|state| [state].into_iter().chain(chain(&self.changes, state.until)))
            .collect()
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.state.iter().chain(&self.changes)
    }

    pub(crate) fn spans_mut(&mut self) -> impl Iterator<Item = &mut Span> {
        self.state.iter_mut().chain(&mut self.changes)
    }

    /// The latest point among the headers that have been read, even beyond a gap.
    pub(crate) fn last_point(&self) -> Option<BackupPoint> {
        self.spans().filter_map(Span::point).max_by_key(|point| point.index)
    }
}

impl Catalog {
    pub(crate) fn new(files: impl IntoIterator<Item = ObjectMeta>, status: Status) -> Self {
        let mut catalog = Self {
            sets: status.sets.keys().map(|id| (*id, Set::default())).collect(),
            series: status.series.keys().map(|id| (*id, Vec::new())).collect(),
            status,
        };
        for file in files {
            catalog.add(file);
        }
        catalog
    }

    fn add(&mut self, file: ObjectMeta) -> Option<()> {
        let path = file.location.clone();
        let text = path.to_string();
        let [kind, id, name] = text.split('/').collect::<Vec<_>>()[..] else { return None };
        let id: u64 = id.parse().ok()?;
        let numbers = name.split('-').filter_map(|it| it.parse().ok()).collect::<Vec<u64>>();
        let span = |after, until, written_ms, missing| Span {
            after,
            until,
            written_ms,
            missing,
            file,
            depth: None,
            header: None,
            fault: None,
        };
        match (kind, &numbers[..]) {
            (SETS, &[last]) if path == state_name(id, last) => {
                self.sets.entry(id).or_default().state = Some(span(0, last, 0, 0));
            }
            (SETS, &[after, last]) if path == changes_name(id, after, last) => {
                self.sets.entry(id).or_default().changes.push(span(after, last, 0, 0));
            }
            (PACKS, &[after, until, written_ms, missing])
                if path == pack_name(id, (after, until), written_ms, missing) =>
            {
                self.series.entry(id).or_default().push(span(after, until, written_ms, missing));
            }
            _ => {}
        }
        Some(())
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.sets.values().flat_map(Set::spans).chain(self.series.values().flatten())
    }

    pub(crate) fn spans_mut(&mut self) -> impl Iterator<Item = &mut Span> {
        self.sets.values_mut().flat_map(Set::spans_mut).chain(self.series.values_mut().flatten())
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.spans().map(|span| span.file.size).sum()
    }

    /// The series that has a set's chunks.
    pub(crate) fn series_of(&self, set: u64) -> Option<u64> {
        self.series.range(..=set).next_back().map(|(id, _)| *id)
    }

    /// The series of the oldest set. Earlier ones are only waiting for removal.
    pub(crate) fn oldest_needed_series(&self) -> u64 {
        self.sets.keys().next().and_then(|oldest| self.series_of(*oldest)).unwrap_or(0)
    }

    pub(crate) fn packs_of(&self, set: u64) -> &[Span] {
        self.series_of(set).map_or(&[], |series| &self.series[&series])
    }

    pub(crate) fn packs_mut(&mut self, series: Option<u64>) -> Vec<&mut Span> {
        series.and_then(|series| self.series.get_mut(&series)).into_iter().flatten().collect()
    }

    /// The feed position up to which the backup has the chunks for this set.
    pub(crate) fn coverage_of(&self, set: u64) -> u64 {
        coverage(self.packs_of(set))
    }

    /// The chunks in the newest series that no storage node had.
    pub(crate) fn missing_chunks(&self) -> u64 {
        let live = chain(self.packs_of(u64::MAX), 0);
        live.iter().fold(0, |sum, pack| sum.saturating_add(pack.missing))
    }

    /// The last Raft index that was ever stored in a set.
    pub(crate) fn end_of_set(&self, id: u64) -> u64 {
        let listed = self.sets.get(&id).into_iter().flat_map(Set::spans).map(|span| span.until);
        listed.chain(self.status.sets.get(&id).copied()).max().unwrap_or(0)
    }

    /// The last feed position that was ever stored in a series.
    pub(crate) fn end_of_series(&self, id: u64) -> u64 {
        let listed = self.series.get(&id).into_iter().flatten().map(|pack| pack.until);
        listed.chain(self.status.series.get(&id).copied()).max().unwrap_or(0)
    }

    /// Raises the ends in `status` to those of the intact files.
    pub(crate) fn record_ends(&self, status: &mut Status) {
        let raise = |ends: &mut BTreeMap<u64, u64>, id: u64, span: &Span| {
            if span.is_intact() {
                let end = ends.entry(id).or_default();
                *end = span.until.max(*end);
            }
        };
        for (&id, set) in &self.sets {
            set.spans().for_each(|span| raise(&mut status.sets, id, span));
        }
        for (&id, packs) in self.series.range(self.oldest_needed_series()..) {
            packs.iter().for_each(|pack| raise(&mut status.series, id, pack));
        }
    }

    /// Why a set cannot be restored to its end.
    pub(crate) fn break_in(&self, id: u64) -> Option<BackupError> {
        let set = self.sets.get(&id)?;
        let fault = match set.files().last().map(|span| span.until) {
            Some(end) if end >= self.end_of_set(id) => return None,
            Some(end) => {
                let mut next = set.changes.iter().filter(|it| (it.after..it.until).contains(&end));
                next.find_map(|span| span.fault.clone())
            }
            None => set.state.as_ref().and_then(|state| state.fault.clone()),
        };
        fault.or_else(|| Some(missing_file(SETS, id)))
    }

    /// The earlier sets whose cluster was still running when this set began, and did not write it.
    pub(crate) fn rivals_of(&self, id: u64) -> Vec<u64> {
        let first = self.sets.get(&id).and_then(|set| set.state.as_ref()?.point());
        let began_ms = first.map(|first| first.time.unix_ms().max(id));
        let is_contested = self.status.is_contested(id);
        let earlier = self.sets.range(..id).rev().enumerate().filter(|(distance, (_, set))| {
            let last_ms = set.last_point().map(|last| last.time.unix_ms());
            is_contested && *distance == 0 || began_ms.is_some() && last_ms > began_ms
        });
        earlier.map(|(_, (id, _))| *id).collect()
    }

    pub(crate) fn overlap_of(&self, later: u64) -> Option<BackupError> {
        self.rivals_of(later).first().map(|&earlier| BackupError::Overlap { earlier, later })
    }

    /// Damaged and missing files, lost chunks, and a newest set whose history is ambiguous.
    pub(crate) fn problems(&self) -> Vec<BackupError> {
        let mut problems: Vec<_> = self.spans().filter_map(|span| span.fault.clone()).collect();
        for (&id, set) in &self.sets {
            let is_whole =
                set.state.is_some() && gaps(set.spans(), 0, self.end_of_set(id)).is_empty();
            problems.extend((!is_whole).then(|| missing_file(SETS, id)));
        }
        for (&id, packs) in self.series.range(self.oldest_needed_series()..) {
            let is_whole = gaps(packs.iter(), 0, self.end_of_series(id)).is_empty();
            problems.extend((!is_whole).then(|| missing_file(PACKS, id)));
        }
        problems.extend(self.status.losses.iter().map(|loss| BackupError::LostChunks {
            folder: folder_name(PACKS, loss.series),
            chunks: loss.chunks,
            revision: loss.revision,
        }));
        problems.extend(self.sets.keys().next_back().and_then(|newest| self.overlap_of(*newest)));
        problems
    }

    /// The newest set that began no later than `since_ms`. All earlier sets can be removed.
    pub(crate) fn oldest_needed(&self, since_ms: u64) -> Option<(u64, &Span)> {
        let mut sets = self.sets.range(..=since_ms).rev();
        sets.find_map(|(id, set)| Some((*id, set.state.as_ref().filter(|it| it.is_intact())?)))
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
        let needed = self.oldest_needed_series();
        if coverage(current) >= feed && live.iter().all(|pack| pack.missing == 0) {
            expired.extend(self.series.range(..needed).flat_map(|(_, packs)| packs));
        }
        expired
    }
}
