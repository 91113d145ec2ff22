//! Chooses the files that a restore replays, and streams their records. Damage or an ambiguous history is an error, unless
//! the caller has named the set.

use std::collections::VecDeque;

use coffer_crypto::backup::BackupKey;
use coffer_crypto::plaintext::Plaintext;
use coffer_model::backup::BackupPoint;
use coffer_model::id::ClusterId;
use coffer_model::time::LogTime;
use object_store::ObjectMeta;

use crate::catalog::{Set, Span};
use crate::error::BackupError;
use crate::file::{Content, Header, Reader};
use crate::inspect::Depth;
use crate::read::Backup;

/// Where a restore stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Until {
    /// The latest state.
    End,
    /// The last state at or before this log time.
    Time(LogTime),
    /// The latest state that the copy of the chunks has reached. An earlier pack that is lost costs only its own chunks.
    Chunks,
}

/// What the user asks to restore.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub until: Until,
    /// Restores this set, as far as it can be read.
    pub set: Option<u64>,
}

/// One item of a restore stream.
pub enum Record {
    /// A part of the snapshot.
    State(Plaintext),
    /// Raft entries.
    Changes(Plaintext),
    /// The end of a file that passed verification, with the state that its records produce.
    Verified(BackupPoint),
}

/// The files that lead to a restore target, as a stream of records.
pub struct Selection<'a> {
    pub cluster: ClusterId,
    pub(crate) backup: &'a mut Backup,
    pub(crate) key: &'a BackupKey,
    pub(crate) set: u64,
    pub(crate) until: Until,
    files: VecDeque<ObjectMeta>,
    reader: Option<Reader>,
    last: Option<BackupPoint>,
}

/// Users give times with a precision of one second.
pub(crate) fn seconds(time: LogTime) -> u64 {
    time.unix_ms() / 1000
}

impl Backup {
    /// Chooses the files for a target. Fails for a wrong key, another cluster's backup, overlapping histories, or a missing
    /// or truncated file before the target.
    pub async fn select<'a>(
        &'a mut self,
        key: &'a BackupKey,
        target: Target,
    ) -> Result<Selection<'a>, BackupError> {
        self.inspect_bounds().await?;
        let (set, cluster) = self.choose_set(key, target).await?;
        if target.set.is_none() {
            self.catalog.overlap_of(set).map_or(Ok(()), Err)?;
        }
        // A named set is restored up to its first damaged file, which must therefore be known beforehand.
        let depth = if target.set.is_some() { Depth::Whole } else { Depth::Ends };
        let spans = self.catalog.sets.get_mut(&set).into_iter().flat_map(Set::spans_mut);
        self.inspector.inspect(spans.collect(), depth, Some(key)).await?;
        self.state_of(set, key)?;
        let chunks_until = self.chunks_until(set, key);
        let (mut files, mut last, mut is_reached) = (VecDeque::new(), None, false);
        for span in self.catalog.sets[&set].files() {
            let Some(point) = span.point() else { break };
            is_reached = target.until == Until::Chunks && point.feed > chunks_until;
            if is_reached {
                break;
            }
            files.push_back(span.file.clone());
            last = Some(point);
            is_reached =
                matches!(target.until, Until::Time(time) if seconds(time) <= seconds(point.time));
            if is_reached {
                break;
            }
        }
        if let Some(why) = self.catalog.break_in(set)
            && !is_reached
            && target.set.is_none()
        {
            return Err(incomplete(set, last, why));
        }
        let until = target.until;
        Ok(Selection { cluster, backup: self, key, set, until, files, reader: None, last: None })
    }

    /// Checks the first and last file of each set, and all files of a set in which one of these is damaged.
    async fn inspect_bounds(&mut self) -> Result<(), BackupError> {
        let bounds = self.catalog.sets.values_mut().flat_map(|set| {
            set.state.iter_mut().chain(set.changes.iter_mut().max_by_key(|span| span.until))
        });
        self.inspector.inspect(bounds.collect(), Depth::Ends, None).await?;
        let damaged_sets =
            self.catalog.sets.values_mut().filter(|set| !set.spans().all(Span::is_intact));
        let spans = damaged_sets.flat_map(Set::spans_mut).collect();
        self.inspector.inspect(spans, Depth::Ends, None).await
    }

    /// The newest set that begins no later than the target.
    async fn choose_set(
        &mut self,
        key: &BackupKey,
        target: Target,
    ) -> Result<(u64, ClusterId), BackupError> {
        let ids = self.catalog.sets.keys().copied();
        let ids: Vec<u64> = ids.filter(|id| target.set.is_none_or(|set| set == *id)).collect();
        let (Some(&oldest), Some(&newest)) = (ids.first(), ids.last()) else {
            let text = "the backup has no such set; `coffer backup verify` lists its sets";
            return Err(BackupError::NotFound(text.to_owned()));
        };
        for &id in ids.iter().rev() {
            // Compare the ID first, so that a damaged set after the target does not matter.
            if matches!(target.until, Until::Time(time) if id > time.unix_ms() && id != oldest) {
                continue;
            }
            let header = self.state_of(id, key)?.clone();
            let fits = match target.until {
                Until::End => true,
                Until::Time(time) => header.point.time <= time,
                Until::Chunks => {
                    let series = self.catalog.series_of(id);
                    let packs = self.catalog.packs_mut(series);
                    self.inspector.inspect(packs, Depth::Ends, None).await?;
                    header.point.feed <= self.chunks_until(id, key)
                }
            };
            if fits {
                header.check_key(key)?;
                return Ok((id, header.cluster));
            }
        }
        let text = if target.until == Until::Chunks {
            self.state_of(newest, key)?.check_key(key)?;
            match self.catalog.series.is_empty() {
                true => "the backup has no chunks; it was made without --chunks",
                false => {
                    "the backup has no state with all its chunks; omit --until to restore the latest state with \
                     the chunks that remain"
                }
            }
        } else {
            "the backup does not reach back to that time; `coffer backup verify` shows what it covers"
        };
        Err(BackupError::NotFound(text.to_owned()))
    }

    /// The header of a set's snapshot. If it is unreadable, the error names the newest earlier set that is usable.
    fn state_of(&self, id: u64, key: &BackupKey) -> Result<&Header, BackupError> {
        let state = self.catalog.sets[&id].state.as_ref().filter(|state| state.is_intact());
        match state.and_then(|state| state.header.as_ref()) {
            Some(header) => Ok(header),
            None => {
                let why = self.catalog.break_in(id).expect("a set without a snapshot is broken");
                Err(self.with_earlier_set(id, key, why))
            }
        }
    }

    fn with_earlier_set(&self, id: u64, key: &BackupKey, why: BackupError) -> BackupError {
        let is_usable = |set: &Set| set.state.as_ref().is_some_and(|state| state.opens_with(key));
        match self.catalog.sets.range(..id).rfind(|(_, set)| is_usable(set)) {
            Some((&earlier, set)) => {
                incomplete(earlier, set.files().into_iter().rev().find_map(Span::point), why)
            }
            None => why,
        }
    }

    /// The end of the last pack of a set's series that `key` can read.
    fn chunks_until(&self, set: u64, key: &BackupKey) -> u64 {
        let packs = self.catalog.packs_of(set).iter().filter(|pack| pack.opens_with(key));
        packs.map(|pack| pack.until).max().unwrap_or(0)
    }
}

fn incomplete(set: u64, last: Option<BackupPoint>, why: BackupError) -> BackupError {
    match last {
        Some(last) => BackupError::Incomplete { set, usable_until: last.time, why: Box::new(why) },
        None => why,
    }
}

impl Selection<'_> {
    /// The log time at which the replay must stop, within the last file.
    pub const fn stop_time(&self) -> Option<LogTime> {
        if let Until::Time(time) = self.until { Some(time) } else { None }
    }

    /// Returns the next record, or `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Record>, BackupError> {
        let record = self.read().await;
        record.map_err(|why| match (&why, self.last) {
            (BackupError::Storage { .. }, _) => why,
            (_, None) => self.backup.with_earlier_set(self.set, self.key, why),
            (_, last) => incomplete(self.set, last, why),
        })
    }

    async fn read(&mut self) -> Result<Option<Record>, BackupError> {
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let Some(file) = self.files.pop_front() else { return Ok(None) };
                self.backup.inspector.reader(&file, self.key).await?
            }
        };
        let Some(record) = reader.next().await? else {
            return Ok(Some(Record::Verified(*self.last.insert(reader.header.point))));
        };
        let is_state = self.reader.insert(reader).header.content == Content::State;
        Ok(Some(if is_state { Record::State(record) } else { Record::Changes(record) }))
    }
}
