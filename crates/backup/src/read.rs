//! Reads a backup, for a point-in-time restore or for verification.

use std::collections::VecDeque;
use std::sync::Arc;

use coffer_crypto::backup::BackupKey;
use coffer_crypto::plaintext::Plaintext;
use coffer_login::BackupSecret;
use coffer_model::backup::BackupPoint;
use coffer_model::id::ClusterId;
use coffer_model::time::LogTime;
use object_store::ObjectMeta;

use crate::catalog::{Catalog, Set, chain, coverage};
use crate::destination::Destination;
use crate::error::BackupError;
use crate::file::{Content, Header, Reader};

/// The restore target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Until {
    /// The latest state.
    End,
    /// The last state at or before this log time.
    Time(LogTime),
    /// The latest state whose chunks are all in the backup.
    Chunks,
}

pub struct Backup {
    destination: Destination,
    pub(crate) catalog: Catalog,
    secret: Option<Arc<BackupSecret>>,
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

/// The ordered stream of records up to a restore target.
pub struct Records<'a> {
    pub cluster: ClusterId,
    /// The feed position up to which the backup has the chunks.
    pub chunks_until: u64,
    backup: &'a Backup,
    key: &'a BackupKey,
    until: Until,
    reader: Option<Reader>,
    files: VecDeque<&'a ObjectMeta>,
    /// The set's ID, if a change file is missing after the last of `files`.
    gap: Option<u64>,
    last: Option<BackupPoint>,
}

/// What one set can restore.
#[derive(Clone, Copy, Debug)]
pub struct SetSummary {
    /// The earliest restorable state.
    pub first: BackupPoint,
    /// The latest restorable state.
    pub last: BackupPoint,
    /// The last state whose chunks are in the backup.
    pub with_chunks: Option<BackupPoint>,
}

/// The result of verifying a backup.
#[derive(Debug, Default)]
pub struct Contents {
    /// The cluster, if any file could be read.
    pub cluster: Option<ClusterId>,
    /// The usable sets, oldest first.
    pub sets: Vec<SetSummary>,
    pub files: u64,
    /// Total size of the files verified.
    pub bytes: u64,
    /// Whether there are any packs.
    pub has_chunks: bool,
    /// Number of chunks that no node had at backup time.
    pub missing_chunks: u64,
    /// Damaged files and gaps.
    pub problems: Vec<BackupError>,
}

fn gap_in(folder: &str, id: u64) -> BackupError {
    BackupError::Damaged { file: format!("{folder}/{id:013}"), why: "a file in it is missing" }
}

impl Backup {
    /// Lists a backup. With the `secret`, every file that is read is authenticated.
    pub async fn open(
        destination: Destination,
        secret: Option<Arc<BackupSecret>>,
    ) -> Result<Self, BackupError> {
        let catalog = Catalog::list(&destination).await?;
        if catalog.sets.is_empty() {
            return Err(BackupError::NotFound(format!(
                "there is no backup in {}",
                destination.name
            )));
        }
        Ok(Self { destination, catalog, secret })
    }

    pub(crate) async fn reader(
        &self,
        file: &ObjectMeta,
        key: Option<&BackupKey>,
    ) -> Result<Reader, BackupError> {
        let mut reader = Reader::open(&self.destination, file, self.secret.as_ref()).await?;
        key.map(|key| reader.unlock(key)).transpose()?;
        Ok(reader)
    }

    async fn header(&self, id: u64, set: &Set) -> Result<Header, BackupError> {
        let state = set.state.as_ref().ok_or_else(|| gap_in(crate::catalog::SETS, id))?;
        Reader::header(&self.destination, &state.file, self.secret.as_ref()).await
    }

    /// Selects the newest set that begins no later than the restore target.
    async fn select(&self, until: Until) -> Result<(u64, &Set), BackupError> {
        let oldest = self.catalog.sets.keys().next().copied();
        for (&id, set) in self.catalog.sets.iter().rev() {
            let fits = match until {
                Until::End => true,
                // Check the ID first, to skip a set without reading its possibly damaged header.
                Until::Time(time) => {
                    (id <= time.unix_ms() || Some(id) == oldest)
                        && self.header(id, set).await?.point.time <= time
                }
                Until::Chunks => {
                    self.header(id, set).await?.point.feed <= self.catalog.coverage_of(id)
                }
            };
            if fits {
                return Ok((id, set));
            }
        }
        Err(BackupError::NotFound(match until {
            Until::Chunks => "the backup has no state with all its chunks; was it made with --chunks?".to_owned(),
            _ => "the backup does not reach back to that time; `coffer backup verify` shows what it covers".to_owned(),
        }))
    }

    /// Opens the record stream for a restore target. Fails immediately for a wrong key or another cluster's backup.
    pub async fn records<'a>(
        &'a self,
        until: Until,
        key: &'a BackupKey,
    ) -> Result<Records<'a>, BackupError> {
        let (id, set) = self.select(until).await?;
        let mut files: VecDeque<_> = set.files().into_iter().map(|span| &span.file).collect();
        let state = files.pop_front().ok_or_else(|| gap_in(crate::catalog::SETS, id))?;
        let reader = self.reader(state, Some(key)).await?;
        let (cluster, chunks_until, gap) =
            (reader.header.cluster, self.catalog.coverage_of(id), set.has_gap().then_some(id));
        Ok(Records {
            cluster,
            chunks_until,
            backup: self,
            key,
            until,
            reader: Some(reader),
            files,
            gap,
            last: None,
        })
    }

    /// Reads every file. With the key, also decrypts those that are encrypted to it.
    pub async fn verify(&self, key: Option<&BackupKey>) -> Result<Contents, BackupError> {
        let mut contents =
            Contents { has_chunks: !self.catalog.series.is_empty(), ..Contents::default() };
        for (&id, set) in &self.catalog.sets {
            let (mut summary, mut is_usable) = (None, true);
            for span in set.files() {
                let point = self.verify_file(&span.file, key, &mut contents).await?;
                is_usable &= point.is_some();
                let Some(point) = point.filter(|_| is_usable) else { continue };
                let summary = summary.get_or_insert(SetSummary {
                    first: point,
                    last: point,
                    with_chunks: None,
                });
                summary.last = point;
                summary.with_chunks = Some(point)
                    .filter(|it| it.feed <= self.catalog.coverage_of(id))
                    .or(summary.with_chunks);
            }
            contents.sets.extend(summary);
            contents.problems.extend(set.has_gap().then(|| gap_in(crate::catalog::SETS, id)));
        }
        for (&id, packs) in &self.catalog.series {
            for pack in packs {
                self.verify_file(&pack.file, key, &mut contents).await?;
            }
            let end = coverage(packs);
            contents.problems.extend(
                packs
                    .iter()
                    .any(|pack| pack.until > end)
                    .then(|| gap_in(crate::catalog::PACKS, id)),
            );
            contents.missing_chunks = chain(packs, 0).iter().map(|pack| pack.missing).sum();
        }
        Ok(contents)
    }

    /// Verifies one file. Returns its backup point, or `None` after adding the problem to `contents`.
    async fn verify_file(
        &self,
        file: &ObjectMeta,
        key: Option<&BackupKey>,
        contents: &mut Contents,
    ) -> Result<Option<BackupPoint>, BackupError> {
        (contents.files, contents.bytes) = (contents.files + 1, contents.bytes + file.size);
        let read = async {
            let mut reader = self.reader(file, None).await?;
            match key.map(|key| reader.unlock(key)) {
                // An earlier set may be encrypted to an earlier key.
                None | Some(Ok(()) | Err(BackupError::WrongKey { .. })) => reader.finish().await,
                Some(Err(error)) => Err(error),
            }
        };
        match read.await {
            Ok(header) if *contents.cluster.get_or_insert(header.cluster) == header.cluster => {
                return Ok(Some(header.point));
            }
            Ok(_) => contents.problems.push(BackupError::Foreign(file.location.to_string())),
            Err(error @ BackupError::Storage { .. }) => return Err(error),
            Err(problem) => contents.problems.push(problem),
        }
        Ok(None)
    }
}

impl Records<'_> {
    /// Returns the next record, or `None` once the restore target is reached.
    pub async fn next(&mut self) -> Result<Option<Record>, BackupError> {
        let record = self.read().await;
        record.map_err(|why| match (&why, self.last) {
            (BackupError::Storage { .. }, _) | (_, None) => why,
            (_, Some(last)) => {
                BackupError::Incomplete { usable_until: last.time, why: Box::new(why) }
            }
        })
    }

    async fn read(&mut self) -> Result<Option<Record>, BackupError> {
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                // Users give times with a precision of one second.
                let second = |time: LogTime| time.unix_ms() / 1000;
                if matches!((self.until, self.last), (Until::Time(time), Some(last)) if second(time) <= second(last.time))
                {
                    return Ok(None);
                }
                let Some(file) = self.files.pop_front() else {
                    return self.gap.map_or(Ok(None), |id| Err(gap_in(crate::catalog::SETS, id)));
                };
                let reader = self.backup.reader(file, Some(self.key)).await?;
                if self.until == Until::Chunks && reader.header.point.feed > self.chunks_until {
                    (self.files, self.gap) = Default::default();
                    return Ok(None);
                }
                reader
            }
        };
        let Some(record) = reader.next().await? else {
            return Ok(Some(Record::Verified(*self.last.insert(reader.header.point))));
        };
        let is_state = self.reader.insert(reader).header.content == Content::State;
        Ok(Some(if is_state { Record::State(record) } else { Record::Changes(record) }))
    }
}
