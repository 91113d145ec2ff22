//! The chunk store: append-only segments, written by one thread with group commit.
//!
//! The writer takes the queued jobs, appends them, syncs once, indexes them, signs one Merkle root and returns a
//! receipt to each caller. **A shard is stored once the sync has returned.** Every start, clean or not, replays each
//! segment from its indexed offset and continues after the last good record.
//!
//! A failed write or sync poisons the store: the disk's state is unknown, so writes are rejected until a restart. Reads
//! continue. A full disk or a lack of file descriptors does not poison it; those writes are rejected until the shortage
//! ends.
//!
//! New chunks beyond the capacity are rejected likewise. Stored chunks, good or quarantined, already count towards it.
//!
//! The writer deletes garbage between flushes, so it honours all earlier leases, and a later put stores the chunk
//! afresh.
//!
//! A shard that fails verification is quarantined. It keeps its row and lease, but counts as absent and missing until a
//! new record has been written and read back. **The writer changes rows and readers quarantine them, both under the
//! `quarantines` lock, so neither undoes the other.**

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::{io, thread};

use bytes::Bytes;
use coffer_model::chunk::{SEALED_BYTES_MAX, SealedChunk, ShardKey};
use coffer_model::id::{ChunkId, ClusterId, NodeId};
use coffer_model::signing::Signer;
use coffer_model::time::LogTime;
use coffer_service::observe::telemetry::spawn_thread;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::disk::{Disk, Segment, Shortage, is_damage};
use crate::index::{Index, IndexError, Location, Totals};
use crate::record::{Record, SEGMENT_HEADER_BYTES};

mod chain;
mod missing;
mod read;
mod recover;
mod segments;
mod writer;

pub(crate) use chain::ExtendedShards;
use recover::{recover, valid_segments};
use segments::Segments;
pub(crate) use writer::WriteOrigin;
use writer::{ActiveSegment, Item, Job, Receipts, Task, Writer, WriterCommand};

/// Limit on bytes queued for the writer.
const QUEUE_BYTES: usize = 32 << 20;
/// Limit on queued jobs, however small.
const QUEUE_JOBS: usize = 4096;
/// Queue overhead charged per item.
const JOB_BYTES: usize = 256;

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("this storage node's disk failed and it takes no writes until it is restarted: {0}")]
    Poisoned(Arc<str>),
    #[error("this storage node's disk is full")]
    Full,
    #[error("this storage node's capacity is used up")]
    CapacityFull,
    #[error("this storage node cannot open any more files for now")]
    TooManyFiles,
    #[error("this storage node's disk did not give back what was written to it")]
    NotReadBack,
    #[error("this storage node is stopping")]
    Stopping,
    #[error("the disk failed: {0}")]
    Disk(Arc<str>),
    #[error("the chunk store is damaged: {0}")]
    Damaged(Arc<str>),
}

fn disk_error(error: impl std::fmt::Display) -> StoreError {
    StoreError::Disk(error.to_string().into())
}

impl From<Shortage> for StoreError {
    fn from(shortage: Shortage) -> Self {
        match shortage {
            Shortage::DiskSpace => Self::Full,
            Shortage::Files => Self::TooManyFiles,
        }
    }
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        Shortage::of(&error).map_or_else(|| disk_error(error), Self::from)
    }
}

impl From<IndexError> for StoreError {
    fn from(error: IndexError) -> Self {
        disk_error(error)
    }
}

/// A handle to the store. Clones share it.
pub(crate) struct Store<D: Disk> {
    shared: Arc<Shared<D>>,
    commands: mpsc::Sender<WriterCommand>,
    space: Arc<Semaphore>,
}

impl<D: Disk> Clone for Store<D> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            commands: self.commands.clone(),
            space: Arc::clone(&self.space),
        }
    }
}

struct Shared<D: Disk> {
    disk: D,
    segment_bytes: u64,
    index: Index,
    segments: Segments<D::Segment>,
    poison: Mutex<Option<Arc<str>>>,
    /// The resource shortage that caused the last rejected write, until it ends.
    last_shortage: Mutex<Option<Shortage>>,
    /// The configured limit on shard bytes.
    capacity_bytes: u64,
    /// The volume's capacity as last reported.
    last_capacity: Mutex<Option<u64>>,
    totals: Mutex<Totals>,
    /// The number of shards quarantined. This lock must be held to change a shard's row.
    quarantines: Mutex<u64>,
    /// Foreground reads in flight.
    reading: AtomicUsize,
    /// Segments with a lower number are sealed and fully indexed.
    sealed_before: AtomicU64,
    /// Free bytes in the active segment.
    tail_bytes: AtomicU64,
}

impl<D: Disk> Shared<D> {
    fn last_shortage(&self) -> MutexGuard<'_, Option<Shortage>> {
        self.last_shortage.lock()
    }

    /// Records a shortage, logs it once and returns its error.
    fn report_shortage(&self, shortage: Shortage) -> StoreError {
        let error = StoreError::from(shortage);
        if self.last_shortage().replace(shortage) != Some(shortage) {
            tracing::error!(%error, "rejecting new chunks until this condition clears");
        }
        error
    }

    /// Records that a shortage has ended.
    fn clear_shortage(&self, shortage: Shortage) {
        self.last_shortage().take_if(|last| *last == shortage);
    }

    /// Fails while file descriptors are nearly exhausted. The index may open files at any time, and stops accepting
    /// writes if it cannot.
    fn check_spare_files(&self) -> Result<(), StoreError> {
        let is_short = |spare: io::Result<()>| {
            spare.is_err_and(|error| Shortage::of(&error) == Some(Shortage::Files))
        };
        if is_short(self.disk.check_spare_files()) {
            self.segments.close_all();
            if is_short(self.disk.check_spare_files()) {
                return Err(self.report_shortage(Shortage::Files));
            }
        }
        self.clear_shortage(Shortage::Files);
        Ok(())
    }

    fn quarantines(&self) -> MutexGuard<'_, u64> {
        self.quarantines.lock()
    }
}

/// The node that owns the store and signs its receipts.
pub(crate) struct Owner {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) signer: Arc<dyn Signer + Send + Sync>,
}

/// The space usage of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) segment: u64,
    /// Whether the segment is closed to further writes.
    pub(crate) is_sealed: bool,
    /// Bytes of all records.
    pub(crate) used_bytes: u64,
    /// Bytes of the records of live shards.
    pub(crate) live_bytes: u64,
}

impl Usage {
    pub(crate) fn dead_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.live_bytes)
    }
}

/// The space available to writers and to compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    /// Whether space for ordinary writes will soon run out.
    pub(crate) is_scarce: bool,
    /// Whether the next segment for ordinary writes does not fit.
    pub(crate) is_tight: bool,
    /// The configured segment size.
    pub(crate) segment_bytes: u64,
    /// Whether compaction has used its reserve. New chunks are rejected until it is refilled.
    pub(crate) is_lent: bool,
    /// Bytes available to new segments for any writer.
    pub(crate) for_chunks: u64,
    /// Bytes available to compaction.
    pub(crate) for_compaction: u64,
}

/// The store's limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub(crate) segment_bytes: u64,
    /// The lease duration.
    pub(crate) hold_ms: u64,
    /// Limit on the total size of all chunks.
    pub(crate) capacity_bytes: u64,
}

impl<D: Disk> Store<D> {
    /// Opens the store and recovers what a crash left behind. The writer thread ends when the last
    /// clone is dropped.
    #[cfg(test)]
    pub(crate) fn open(
        disk: D,
        index: Index,
        owner: Owner,
        sizes: Sizes,
    ) -> Result<(Self, thread::JoinHandle<()>), StoreError> {
        Self::open_cancellable(disk, index, owner, sizes, || false)
    }

    /// Opens the store, unless `should_stop` interrupts it. Rebuilding a lost index reads every segment and can take
    /// many minutes; progress is kept.
    pub(crate) fn open_cancellable(
        disk: D,
        index: Index,
        owner: Owner,
        sizes: Sizes,
        should_stop: impl Fn() -> bool,
    ) -> Result<(Self, thread::JoinHandle<()>), StoreError> {
        match index.owner()? {
            Some(found) if found != *owner.node.as_bytes() => {
                let why = "it belongs to another node; restore this volume's `identity` file";
                return Err(StoreError::Damaged(why.into()));
            }
            Some(_) => {}
            None => index.set_owner(owner.node.as_bytes())?,
        }
        let mut totals = index.totals()?;
        let segments = Segments::new(disk.open_max());
        let mut end = None;
        let numbers = valid_segments(&disk, &index, &owner.node)?;
        for number in index.segments()? {
            if numbers.binary_search(&number).is_err() {
                // No shards are lost if compaction removed the segment before the index recorded the removal.
                let lost = index.mark_lost(number, 0)?;
                if lost > 0 {
                    tracing::error!(segment = number, shards = lost, "a segment is missing");
                }
            }
        }
        for number in &numbers {
            if should_stop() {
                return Err(StoreError::Stopping);
            }
            let number = *number;
            let is_last = numbers.last() == Some(&number);
            let segment = disk.open(number)?;
            let end_offset = recover(&index, &segment, number, is_last, &mut totals)?;
            let length = segment.length()?;
            segments.add(number, length);
            end =
                Some(ActiveSegment { number, at: end_offset, length, segment: Arc::new(segment) });
        }
        let Sizes { segment_bytes, hold_ms, capacity_bytes } = sizes;
        let shared = Arc::new(Shared {
            disk,
            segment_bytes,
            index,
            capacity_bytes,
            segments,
            poison: Mutex::new(None),
            last_shortage: Mutex::new(None),
            last_capacity: Mutex::new(None),
            totals: Mutex::new(totals),
            quarantines: Mutex::new(0),
            reading: AtomicUsize::new(0),
            sealed_before: AtomicU64::new(end.as_ref().map_or(0, |end| end.number)),
            tail_bytes: AtomicU64::new(end.as_ref().map_or(0, ActiveSegment::left_bytes)),
        });
        let (commands, queue) = mpsc::channel(QUEUE_JOBS);
        // Assume that compaction has used its reserve until the first flush has checked.
        let is_lent = true;
        let writer = Writer { shared: Arc::clone(&shared), owner, hold_ms, end, totals, is_lent };
        let thread =
            spawn_thread("segment writer", move || writer.run(queue)).map_err(disk_error)?;
        let queue_space = Arc::new(Semaphore::new(QUEUE_BYTES));
        Ok((Self { shared, commands, space: queue_space }, thread))
    }

    /// Stores chunks and returns their receipts, in order.
    pub(crate) async fn put(
        &self,
        chunks: Vec<SealedChunk<Bytes>>,
        keep_until: LogTime,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        let items = chunks.into_iter().map(Item::Put).collect();
        let receipts = self.submit(items, keep_until, WriteOrigin::Callers).await?;
        Ok(receipts.into_iter().flatten().collect())
    }

    /// Extends the leases of chunks. An absent chunk gets no receipt.
    pub(crate) async fn extend(
        &self,
        chunks: Vec<ChunkId>,
        keep_until: LogTime,
    ) -> Result<Receipts, StoreError> {
        let items = chunks.into_iter().map(|id| Item::Extend(ShardKey::replica(id))).collect();
        self.submit(items, keep_until, WriteOrigin::Callers).await
    }

    async fn submit(
        &self,
        items: Vec<Item>,
        keep_until: LogTime,
        origin: WriteOrigin,
    ) -> Result<Receipts, StoreError> {
        if let Some(why) = self.poison() {
            return Err(StoreError::Poisoned(why));
        }
        let bytes: usize = items
            .iter()
            .map(|item| match item {
                Item::Put(chunk) | Item::Move(chunk, _) => chunk.bytes().len() + JOB_BYTES,
                Item::Extend(_) | Item::RewriteLease(_) => JOB_BYTES,
            })
            .sum();
        let permits = u32::try_from(bytes.min(QUEUE_BYTES)).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.space).acquire_many_owned(permits).await;
        let permit = permit.map_err(|_| StoreError::Stopping)?;
        let (reply, receiver) = oneshot::channel();
        let job = Job { items, keep_until, origin, reply, space: permit };
        self.commands.send(WriterCommand::Store(job)).await.map_err(|_| StoreError::Stopping)?;
        await_reply(receiver).await?
    }

    /// Durably deletes each chunk that is surplus and whose lease ends before the given time. Returns how many.
    pub(crate) async fn delete(&self, chunks: Vec<(ChunkId, LogTime)>) -> Result<u64, StoreError> {
        if let Some(why) = self.poison() {
            return Err(StoreError::Poisoned(why));
        }
        let (reply, receiver) = oneshot::channel();
        let command = WriterCommand::Delete(chunks, reply);
        self.commands.send(command).await.map_err(|_| StoreError::Stopping)?;
        await_reply(receiver).await?
    }

    /// Rewrites shards for compaction if they are still at the given location. Each is read back before the index
    /// points to it.
    pub(crate) async fn relocate(
        &self,
        shards: Vec<(SealedChunk<Bytes>, Location)>,
    ) -> Result<(), StoreError> {
        let items = shards.into_iter().map(|(chunk, found)| Item::Move(chunk, found)).collect();
        self.submit(items, LogTime::ZERO, WriteOrigin::Compaction).await.map(drop)
    }

    /// Rewrites the lease records of shards.
    pub(crate) async fn rewrite_leases(
        &self,
        shards: Vec<ShardKey>,
        origin: WriteOrigin,
    ) -> Result<(), StoreError> {
        let items = shards.into_iter().map(Item::RewriteLease).collect();
        self.submit(items, LogTime::ZERO, origin).await.map(drop)
    }

    /// Removes a segment that has no live shards.
    pub(crate) async fn reclaim(&self, segment: u64) -> Result<(), StoreError> {
        self.run_task(Task::Reclaim(segment)).await
    }

    /// Starts a new segment, so that the active one can be compacted.
    pub(crate) async fn seal(&self) -> Result<(), StoreError> {
        self.run_task(Task::Seal).await
    }

    /// Creates or refills the compaction reserve, if it is needed and fits.
    pub(crate) async fn reserve(&self) -> Result<(), StoreError> {
        self.run_task(Task::Reserve).await
    }

    async fn run_task(&self, task: Task) -> Result<(), StoreError> {
        if let Some(why) = self.poison() {
            return Err(StoreError::Poisoned(why));
        }
        let (reply, receiver) = oneshot::channel();
        self.commands
            .send(WriterCommand::Maintain(task, reply))
            .await
            .map_err(|_| StoreError::Stopping)?;
        await_reply(receiver).await?
    }

    /// The used and live bytes of each segment.
    pub(crate) fn usage(&self) -> Result<Vec<Usage>, StoreError> {
        // Read in this order: shards indexed meanwhile are in later segments or past these offsets.
        let sealed_before = self.shared.sealed_before.load(Ordering::SeqCst);
        let numbers = self.shared.segments.numbers().into_iter();
        let ends = numbers.map(|segment| Ok((segment, self.index().indexed(segment)?)));
        let ends = ends.collect::<Result<Vec<_>, StoreError>>()?;
        let live = self.index().live_bytes()?;
        let usage = |(segment, end): (u64, Option<u64>)| Usage {
            segment,
            is_sealed: segment < sealed_before,
            used_bytes: end.map_or(0, |end| end.saturating_sub(SEGMENT_HEADER_BYTES)),
            live_bytes: live.get(&segment).copied().unwrap_or(0),
        };
        Ok(ends.into_iter().map(usage).collect())
    }

    pub(crate) fn space(&self) -> Result<Space, StoreError> {
        let Shared { disk, segment_bytes, tail_bytes, .. } = &*self.shared;
        let disk_space = disk.space()?;
        let (is_lent, for_chunks) =
            (disk_space.is_lent(*segment_bytes), disk_space.for_chunks(*segment_bytes));
        // While compaction is using its reserve, only compaction writes to the active segment.
        let tail_bytes = if is_lent { tail_bytes.load(Ordering::Relaxed) } else { 0 };
        Ok(Space {
            segment_bytes: *segment_bytes,
            is_scarce: disk_space.is_scarce(*segment_bytes),
            is_tight: is_lent || for_chunks < *segment_bytes,
            is_lent,
            for_chunks,
            for_compaction: disk_space.for_compaction().saturating_add(tail_bytes),
        })
    }

    /// Whether the volume or the configured capacity is nearly used up.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.totals().bytes >= self.shared.capacity_bytes / 10 * 9
            || self.space().is_ok_and(|space| space.is_scarce)
    }

    /// The capacity to report: the smaller of the configured limit and what the volume can hold.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let Shared { disk, segment_bytes, segments, last_capacity, capacity_bytes, .. } =
            &*self.shared;
        let mut last_capacity = last_capacity.lock();
        // Keep the last value if the measurement fails.
        if let Ok(disk_space) = disk.space() {
            *last_capacity = Some(disk_space.reported_capacity(
                segments.bytes(),
                *segment_bytes,
                *last_capacity,
            ));
        }
        last_capacity.unwrap_or(u64::MAX).min(*capacity_bytes)
    }

    /// The number of shards found corrupt since startup.
    pub(crate) fn corrupt(&self) -> u64 {
        *self.shared.quarantines()
    }

    /// Whether reads or writes are in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.shared.reading.load(Ordering::Relaxed) > 0
            || self.space.available_permits() < QUEUE_BYTES
    }

    /// Whether the index has an unquarantined copy of the chunk.
    pub(crate) fn has(&self, id: &ChunkId) -> Result<bool, StoreError> {
        Ok(self.find(&ShardKey::replica(*id))?.is_some())
    }

    pub(crate) fn index(&self) -> &Index {
        &self.shared.index
    }

    pub(crate) fn totals(&self) -> Totals {
        *self.shared.totals.lock()
    }

    /// The last shortage, if it persists. Checks again, since it may have ended without another write.
    fn shortage(&self) -> Option<StoreError> {
        let last = *self.shared.last_shortage();
        let persists = match last? {
            Shortage::DiskSpace => !self.space().is_ok_and(|space| !space.is_tight),
            Shortage::Files => self.shared.disk.check_spare_files().is_err(),
        };
        last.filter(|_| persists).map(StoreError::from)
    }

    /// A human-readable reason why some or all writes are rejected, if any.
    pub(crate) fn fault(&self) -> Option<String> {
        let poison = self.poison().map(|why| StoreError::Poisoned(why).to_string());
        let shortage = || self.shortage().map(|it| it.to_string());
        let is_at_capacity = || self.is_at_capacity().then(|| StoreError::CapacityFull.to_string());
        poison.or_else(shortage).or_else(is_at_capacity)
    }

    /// Whether a chunk of the maximum size would exceed the capacity.
    pub(crate) fn is_at_capacity(&self) -> bool {
        let largest = self.totals().bytes.saturating_add(SEALED_BYTES_MAX as u64);
        largest > self.shared.capacity_bytes
    }

    /// Why all writes are rejected until a restart, if they are.
    pub(crate) fn poison(&self) -> Option<Arc<str>> {
        let poison = self.shared.poison.lock().clone();
        poison.or_else(|| self.index().fault().map(Into::into))
    }
}

/// Waits for the writer's reply.
async fn await_reply<T>(receiver: oneshot::Receiver<T>) -> Result<T, StoreError> {
    // In a simulation, awaiting would advance virtual time while the writer works.
    #[cfg(test)]
    if crate::simulation::is_running() {
        return crate::simulation::await_reply(receiver).ok_or(StoreError::Stopping);
    }
    receiver.await.map_err(|_| StoreError::Stopping)
}

/// Runs blocking I/O on the blocking thread pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    // A simulation is single-threaded, so run the work inline.
    #[cfg(test)]
    if crate::simulation::is_running() {
        return Ok(work());
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| StoreError::Disk("a blocking read task failed".into()))
}

/// Maps a read error caused by corruption to `None`.
fn unless_damaged(read: io::Result<Vec<u8>>) -> Result<Option<Vec<u8>>, StoreError> {
    match read {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if is_damage(&error) => Ok(None),
        Err(error) => Err(disk_error(error)),
    }
}

fn location_of(record: &Record, segment: u64, offset: u64) -> Location {
    Location {
        segment,
        offset,
        length: record.length,
        keep_until: record.keep_until,
        quarantined: false,
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::platter;
