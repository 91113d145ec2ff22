//! The store: chunks in append-only segments, written by one thread.
//!
//! Writers queue up; the thread takes what waits, appends it, syncs once, indexes it, signs one
//! Merkle root over all of it, and answers everybody with their receipt. **A shard is here from the
//! moment the sync has returned.** A start reads what segments hold beyond their indexed offset and
//! goes on after the last good record: the first start and the one after a crash do the same.
//!
//! A write or sync that failed poisons the store: nobody knows what the disk kept, so it refuses
//! further writes until it is started again. Reads go on. A disk that is full is no such failure, nor are too
//! many open files: what cannot be taken for now is refused, nothing is in doubt, and it passes.
//!
//! What is beyond the capacity that the node offers is refused in the same way; room for what is known
//! here already, good or damaged, has been counted before.
//!
//! A chunk that nothing needs here is forgotten by the writer, between flushes: what it has promised by
//! then counts, and what comes later is taken as something new.
//!
//! A shard that cannot be read back as it was written is quarantined: its row stays, with the promise
//! that was given for it, but it counts as absent and as missing until it is written anew and the new
//! record has been read back. **Rows are changed by the writer, and quarantined by whoever reads; both
//! under the lock `quarantines`, so that neither undoes what the other did.**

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
use recover::{recover, whole_segments};
use segments::Segments;
pub(crate) use writer::Taker;
use writer::{End, Item, Job, Order, Receipts, Task, Writer};

/// What may wait for the disk.
const QUEUE_BYTES: usize = 32 << 20;
/// Jobs that may wait, however small.
const QUEUE_JOBS: usize = 4096;
/// Room that a job takes up beyond its bytes.
const JOB_BYTES: usize = 256;

/// Why the store did not do what it was asked.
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
            Shortage::Room => Self::Full,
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

/// The store. Clones share it.
pub(crate) struct Store<D: Disk> {
    shared: Arc<Shared<D>>,
    orders: mpsc::Sender<Order>,
    room: Arc<Semaphore>,
}

impl<D: Disk> Clone for Store<D> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            orders: self.orders.clone(),
            room: Arc::clone(&self.room),
        }
    }
}

struct Shared<D: Disk> {
    disk: D,
    segment_bytes: u64,
    index: Index,
    segments: Segments<D::Segment>,
    poison: Mutex<Option<Arc<str>>>,
    /// Why something was refused last, unless it could be taken since.
    lacking: Mutex<Option<Shortage>>,
    /// How many bytes of shards the node may keep.
    capacity_bytes: u64,
    /// How many the volume can hold, as it was said last.
    offered: Mutex<Option<u64>>,
    totals: Mutex<Totals>,
    /// How many shards were found damaged. Whoever changes the row of a shard holds it.
    quarantines: Mutex<u64>,
    /// Reads for others that are under way.
    reading: AtomicUsize,
    /// Segments before this one are not written to any more, and all that stands in them is indexed.
    sealed_before: AtomicU64,
    /// What is left of the segment that is written to.
    tail_bytes: AtomicU64,
}

impl<D: Disk> Shared<D> {
    fn lacking(&self) -> MutexGuard<'_, Option<Shortage>> {
        self.lacking.lock()
    }

    /// Notes why something is refused, and says it once.
    fn refuse_for(&self, shortage: Shortage) -> StoreError {
        let error = StoreError::from(shortage);
        if self.lacking().replace(shortage) != Some(shortage) {
            tracing::error!(%error, "rejecting new chunks until this condition clears");
        }
        error
    }

    /// There is enough of it again.
    fn found(&self, shortage: Shortage) {
        self.lacking().take_if(|lacking| *lacking == shortage);
    }

    /// Fails while hardly any more files can be opened: the index opens some at any time, and takes no writes any
    /// more if it cannot.
    fn spare_files(&self) -> Result<(), StoreError> {
        let is_short = |spare: io::Result<()>| {
            spare.is_err_and(|error| Shortage::of(&error) == Some(Shortage::Files))
        };
        if is_short(self.disk.spare_files()) {
            self.segments.close_all();
            if is_short(self.disk.spare_files()) {
                return Err(self.refuse_for(Shortage::Files));
            }
        }
        self.found(Shortage::Files);
        Ok(())
    }

    fn quarantines(&self) -> MutexGuard<'_, u64> {
        self.quarantines.lock()
    }
}

/// Who the store belongs to, and signs as.
pub(crate) struct Owner {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) signer: Arc<dyn Signer + Send + Sync>,
}

/// What is known of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) segment: u64,
    /// Whether it is not written to any more.
    pub(crate) is_sealed: bool,
    /// Of its records.
    pub(crate) used_bytes: u64,
    /// Of those that hold good shards.
    pub(crate) live_bytes: u64,
}

impl Usage {
    pub(crate) fn dead_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.live_bytes)
    }
}

/// What room there is, and for whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    /// Whether there will soon be no room for chunks of callers.
    pub(crate) is_scarce: bool,
    /// Whether the next segment for them finds none.
    pub(crate) is_tight: bool,
    /// Of a segment, as they are made now.
    pub(crate) segment_bytes: u64,
    /// Whether compaction has taken what was kept back for it. Callers then wait until it is there again.
    pub(crate) is_lent: bool,
    /// What new segments for anybody may take.
    pub(crate) for_chunks: u64,
    /// What compaction may write.
    pub(crate) for_compaction: u64,
}

/// How large things may become.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// Of the files chunks are kept in.
    pub(crate) segment_bytes: u64,
    /// For how long a chunk is promised.
    pub(crate) hold_ms: u64,
    /// All chunks together.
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
        Self::open_unless(disk, index, owner, sizes, || false)
    }

    /// Opens the store, unless it is to stop: where the index was lost, all segments are read, which may take many
    /// minutes. What was read by then need not be read again.
    pub(crate) fn open_unless(
        disk: D,
        index: Index,
        owner: Owner,
        sizes: Sizes,
        is_to_stop: impl Fn() -> bool,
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
        let numbers = whole_segments(&disk, &index, &owner.node)?;
        for number in index.segments()? {
            if numbers.binary_search(&number).is_err() {
                // None if it was given back and the index has not heard of it.
                let lost = index.lose(number, 0)?;
                if lost > 0 {
                    tracing::error!(segment = number, shards = lost, "a segment is missing");
                }
            }
        }
        for number in &numbers {
            if is_to_stop() {
                return Err(StoreError::Stopping);
            }
            let number = *number;
            let is_last = numbers.last() == Some(&number);
            let segment = disk.open(number)?;
            let at = recover(&index, &segment, number, is_last, &mut totals)?;
            let length = segment.length()?;
            segments.add(number, length);
            end = Some(End { number, at, length, segment: Arc::new(segment) });
        }
        let Sizes { segment_bytes, hold_ms, capacity_bytes } = sizes;
        let shared = Arc::new(Shared {
            disk,
            segment_bytes,
            index,
            capacity_bytes,
            segments,
            poison: Mutex::new(None),
            lacking: Mutex::new(None),
            offered: Mutex::new(None),
            totals: Mutex::new(totals),
            quarantines: Mutex::new(0),
            reading: AtomicUsize::new(0),
            sealed_before: AtomicU64::new(end.as_ref().map_or(0, |end| end.number)),
            tail_bytes: AtomicU64::new(end.as_ref().map_or(0, End::left_bytes)),
        });
        let (orders, waiting) = mpsc::channel(QUEUE_JOBS);
        // Assumed until the first flush has looked.
        let is_lent = true;
        let writer = Writer { shared: Arc::clone(&shared), owner, hold_ms, end, totals, is_lent };
        let thread =
            spawn_thread("segment writer", move || writer.run(waiting)).map_err(disk_error)?;
        let room = Arc::new(Semaphore::new(QUEUE_BYTES));
        Ok((Self { shared, orders, room }, thread))
    }

    /// Stores chunks and gives their receipts, in order.
    pub(crate) async fn put(
        &self,
        chunks: Vec<SealedChunk<Bytes>>,
        keep_until: LogTime,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        let items = chunks.into_iter().map(Item::Put).collect();
        let receipts = self.submit(items, keep_until, Taker::Callers).await?;
        Ok(receipts.into_iter().flatten().collect())
    }

    /// Keeps chunks longer; none where a chunk is not here.
    pub(crate) async fn extend(
        &self,
        chunks: Vec<ChunkId>,
        keep_until: LogTime,
    ) -> Result<Receipts, StoreError> {
        let items = chunks.into_iter().map(|id| Item::Extend(ShardKey::replica(id))).collect();
        self.submit(items, keep_until, Taker::Callers).await
    }

    async fn submit(
        &self,
        items: Vec<Item>,
        keep_until: LogTime,
        taker: Taker,
    ) -> Result<Receipts, StoreError> {
        if let Some(why) = self.poison() {
            return Err(StoreError::Poisoned(why));
        }
        let bytes: usize = items
            .iter()
            .map(|item| match item {
                Item::Put(chunk) | Item::Move(chunk, _) => chunk.bytes().len() + JOB_BYTES,
                Item::Extend(_) | Item::Promise(_) => JOB_BYTES,
            })
            .sum();
        let permits = u32::try_from(bytes.min(QUEUE_BYTES)).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).acquire_many_owned(permits).await;
        let room = room.map_err(|_| StoreError::Stopping)?;
        let (reply, answer) = oneshot::channel();
        let job = Job { items, keep_until, taker, reply, room };
        self.orders.send(Order::Store(job)).await.map_err(|_| StoreError::Stopping)?;
        answer_of(answer).await?
    }

    /// Forgets those of the chunks that are surplus and promised until before the time beside each; it
    /// is durable when this returns. Says how many they were.
    pub(crate) async fn forget(&self, chunks: Vec<(ChunkId, LogTime)>) -> Result<u64, StoreError> {
        if let Some(why) = self.poison() {
            return Err(StoreError::Poisoned(why));
        }
        let (reply, answer) = oneshot::channel();
        let order = Order::Forget(chunks, reply);
        self.orders.send(order).await.map_err(|_| StoreError::Stopping)?;
        answer_of(answer).await?
    }

    /// Writes shards anew for compaction that still stand where they were found, and have to be read back before the
    /// index points to them.
    pub(crate) async fn relocate(
        &self,
        shards: Vec<(SealedChunk<Bytes>, Location)>,
    ) -> Result<(), StoreError> {
        let items = shards.into_iter().map(|(chunk, found)| Item::Move(chunk, found)).collect();
        self.submit(items, LogTime::ZERO, Taker::Compaction).await.map(drop)
    }

    /// Writes anew until when shards are promised.
    pub(crate) async fn repeat_promises(
        &self,
        shards: Vec<ShardKey>,
        taker: Taker,
    ) -> Result<(), StoreError> {
        let items = shards.into_iter().map(Item::Promise).collect();
        self.submit(items, LogTime::ZERO, taker).await.map(drop)
    }

    /// Removes a segment in which nothing lies any more that is good.
    pub(crate) async fn give_back(&self, segment: u64) -> Result<(), StoreError> {
        self.have_done(Task::GiveBack(segment)).await
    }

    /// Begins another segment, so that the one that is written to now can be compacted.
    pub(crate) async fn seal(&self) -> Result<(), StoreError> {
        self.have_done(Task::Seal).await
    }

    /// Keeps room back for compaction, if it is time to and there is some.
    pub(crate) async fn keep_back(&self) -> Result<(), StoreError> {
        self.have_done(Task::KeepBack).await
    }

    async fn have_done(&self, task: Task) -> Result<(), StoreError> {
        if let Some(why) = self.poison() {
            return Err(StoreError::Poisoned(why));
        }
        let (reply, answer) = oneshot::channel();
        self.orders.send(Order::Do(task, reply)).await.map_err(|_| StoreError::Stopping)?;
        answer_of(answer).await?
    }

    /// How much of each segment is used, and how much of that holds good shards.
    pub(crate) fn usage(&self) -> Result<Vec<Usage>, StoreError> {
        // In this order: what is indexed later lies in later segments, or behind these ends.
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

    /// What room there is now.
    pub(crate) fn space(&self) -> Result<Space, StoreError> {
        let Shared { disk, segment_bytes, tail_bytes, .. } = &*self.shared;
        let room = disk.room()?;
        let (is_lent, for_chunks) = (room.is_lent(*segment_bytes), room.for_chunks(*segment_bytes));
        // Nobody else writes there meanwhile.
        let tail_bytes = if is_lent { tail_bytes.load(Ordering::Relaxed) } else { 0 };
        Ok(Space {
            segment_bytes: *segment_bytes,
            is_scarce: room.is_scarce(*segment_bytes),
            is_tight: is_lent || for_chunks < *segment_bytes,
            is_lent,
            for_chunks,
            for_compaction: room.for_compaction().saturating_add(tail_bytes),
        })
    }

    /// Whether the volume or the configured capacity is nearly used up.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.totals().bytes >= self.shared.capacity_bytes / 10 * 9
            || self.space().is_ok_and(|space| space.is_scarce)
    }

    /// How many bytes of shards the node offers to keep: what it may, and the volume can hold.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let Shared { disk, segment_bytes, segments, offered, capacity_bytes, .. } = &*self.shared;
        let mut offered = offered.lock();
        // If the disk does not say it, it stays what it was.
        if let Ok(room) = disk.room() {
            *offered = Some(room.offer(segments.bytes(), *segment_bytes, *offered));
        }
        offered.unwrap_or(u64::MAX).min(*capacity_bytes)
    }

    /// Shards that were found damaged since the start.
    pub(crate) fn corrupt(&self) -> u64 {
        *self.shared.quarantines()
    }

    /// Whether somebody waits for the disk.
    pub(crate) fn is_busy(&self) -> bool {
        self.shared.reading.load(Ordering::Relaxed) > 0
            || self.room.available_permits() < QUEUE_BYTES
    }

    /// Whether a good copy of the chunk is here, as far as is known.
    pub(crate) fn has(&self, id: &ChunkId) -> Result<bool, StoreError> {
        Ok(self.find(&ShardKey::replica(*id))?.is_some())
    }

    pub(crate) fn index(&self) -> &Index {
        &self.shared.index
    }

    pub(crate) fn totals(&self) -> Totals {
        *self.shared.totals.lock()
    }

    /// Why something was refused last, if it still would be. Nobody may ask for long, and then it has passed.
    fn shortage(&self) -> Option<StoreError> {
        let lacking = *self.shared.lacking();
        let lacks = match lacking? {
            Shortage::Room => !self.space().is_ok_and(|space| !space.is_tight),
            Shortage::Files => self.shared.disk.spare_files().is_err(),
        };
        lacking.filter(|_| lacks).map(StoreError::from)
    }

    /// Why the store takes no writes, or not all, for people to read; none if it does.
    pub(crate) fn fault(&self) -> Option<String> {
        let poison = self.poison().map(|why| StoreError::Poisoned(why).to_string());
        let shortage = || self.shortage().map(|it| it.to_string());
        let is_at_capacity = || self.is_at_capacity().then(|| StoreError::CapacityFull.to_string());
        poison.or_else(shortage).or_else(is_at_capacity)
    }

    /// Whether a new chunk may be refused for its size alone: the largest would be.
    pub(crate) fn is_at_capacity(&self) -> bool {
        let largest = self.totals().bytes.saturating_add(SEALED_BYTES_MAX as u64);
        largest > self.shared.capacity_bytes
    }

    /// Why the store takes no writes at all until it is started again, if it does not.
    pub(crate) fn poison(&self) -> Option<Arc<str>> {
        let poison = self.shared.poison.lock().clone();
        poison.or_else(|| self.index().fault().map(Into::into))
    }
}

/// What the writer answers.
async fn answer_of<T>(answer: oneshot::Receiver<T>) -> Result<T, StoreError> {
    // A simulation's time would go on while the writer works.
    #[cfg(test)]
    if crate::simulation::is_on() {
        return crate::simulation::answer_of(answer).ok_or(StoreError::Stopping);
    }
    answer.await.map_err(|_| StoreError::Stopping)
}

/// Runs what waits for the disk where nothing else waits for it.
pub(crate) async fn off_the_async_threads<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StoreError> {
    // A simulation has one thread.
    #[cfg(test)]
    if crate::simulation::is_on() {
        return Ok(work());
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| StoreError::Disk("a read did not end".into()))
}

/// What was read; none if it is damaged.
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
