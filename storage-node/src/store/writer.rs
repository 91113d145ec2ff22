//! The writer thread: batches queued jobs, appends them, syncs once, updates the index and signs the receipts (group
//! commit).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use coffer_model::chunk::{SealedChunk, ShardKey};
use coffer_model::encoding::encode;
use coffer_model::id::{ChunkId, ClusterId};
use coffer_model::merkle::Tree;
use coffer_model::receipt::{Flush, Held, RECEIPT_LEAVES_MAX, Receipt};
use coffer_model::signing::Signer;
use coffer_model::time::LogTime;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::read::is_whole;
use super::{Owner, Shared, StoreError, disk_error, location_of};
use crate::disk::{Disk, Room, Segment, Shortage};
use crate::gather::Gathered;
use crate::index::{IndexBatch, Location, Totals};
use crate::record::{Kind, RECORD_ALIGNMENT, Record, SEGMENT_HEADER_BYTES, segment_header};

/// Maximum bytes per flush, which bounds the wait of the next one.
const FLUSH_BYTES: usize = 8 << 20;

/// One write in a job.
pub(super) enum Item {
    Put(SealedChunk<Bytes>),
    Extend(ShardKey),
    /// Relocates a shard if it is still at this location. Yields no receipt.
    Move(SealedChunk<Bytes>, Location),
    /// Rewrites a shard's lease record. Yields no receipt.
    Promise(ShardKey),
}

impl Item {
    fn key(&self) -> ShardKey {
        match self {
            Self::Put(chunk) | Self::Move(chunk, _) => ShardKey::replica(chunk.id()),
            Self::Extend(key) | Self::Promise(key) => *key,
        }
    }
}

pub(super) type Receipts = Vec<Option<Vec<u8>>>;

/// The source of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Taker {
    Callers,
    /// May use the reserve, because it frees more than it writes.
    Compaction,
}

pub(super) struct Job {
    pub(super) items: Vec<Item>,
    pub(super) keep_until: LogTime,
    pub(super) taker: Taker,
    pub(super) reply: oneshot::Sender<Result<Receipts, StoreError>>,
    pub(super) room: OwnedSemaphorePermit,
}

/// A request to the writer.
pub(super) enum Order {
    Store(Job),
    /// Deletes chunks that are surplus and whose lease ends before the given time.
    Forget(Vec<(ChunkId, LogTime)>, oneshot::Sender<Result<u64, StoreError>>),
    Do(Task, oneshot::Sender<Result<(), StoreError>>),
}

/// Maintenance that runs between flushes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    /// Removes a segment without live shards.
    GiveBack(u64),
    /// Starts a new segment.
    Seal,
    /// Creates or refills the compaction reserve.
    KeepBack,
}

impl Job {
    /// Releases the job's queue space, then replies if the caller is still waiting.
    fn answer(self, answer: Result<Receipts, StoreError>) {
        let Self { items, reply, room, .. } = self;
        drop((items, room));
        let _ = reply.send(answer);
    }
}

/// Collects queued jobs for one flush, up to `FLUSH_BYTES`. Stops at any other command and returns it.
fn gather(first: Job, waiting: &mut mpsc::Receiver<Order>) -> (Vec<Job>, Option<Order>) {
    let mut jobs = vec![first];
    let mut bytes = 0;
    while bytes < FLUSH_BYTES {
        match waiting.try_recv() {
            Ok(Order::Store(job)) => {
                bytes += job.room.num_permits();
                jobs.push(job);
            }
            Ok(other) => return (jobs, Some(other)),
            Err(_) => break,
        }
    }
    (jobs, None)
}

fn refuse(order: Order, refusal: StoreError) {
    match order {
        Order::Store(job) => job.answer(Err(refusal)),
        Order::Forget(_, reply) => drop(reply.send(Err(refusal))),
        Order::Do(_, reply) => drop(reply.send(Err(refusal))),
    }
}

pub(super) struct Writer<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
    pub(super) owner: Owner,
    pub(super) hold_ms: u64,
    pub(super) end: Option<End<D::Segment>>,
    pub(super) totals: Totals,
    /// Whether compaction has used its reserve, and so owns the remaining free space.
    pub(super) is_lent: bool,
}

/// The active segment, which stays open.
pub(super) struct End<S> {
    pub(super) number: u64,
    /// The offset of the next record.
    pub(super) at: u64,
    pub(super) length: u64,
    pub(super) segment: Arc<S>,
}

impl<S> End<S> {
    pub(super) fn left_bytes(&self) -> u64 {
        self.length.saturating_sub(self.at)
    }
}

/// Why an item was not written.
#[derive(Debug)]
enum FlushError {
    /// A temporary rejection that leaves no data in doubt.
    Refused(StoreError),
    /// The disk failed, and its state is unknown.
    Failed(String),
}

fn failed(error: impl std::fmt::Display) -> FlushError {
    FlushError::Failed(error.to_string())
}

/// The unsynced state of a flush.
#[derive(Default)]
struct Pending {
    /// Bytes to write to the active segment at `start`.
    gathered: Gathered,
    start: u64,
    batch: BTreeMap<ShardKey, Location>,
    /// Repaired or relocated shards in the batch. They must be read back before they are indexed.
    mending: BTreeSet<ShardKey>,
    indexed: Vec<(u64, u64)>,
}

/// The leases for one job's items, in order, or why the job was rejected.
type Taken = Result<Vec<Option<Held>>, StoreError>;

impl<D: Disk> Writer<D> {
    pub(super) fn run(mut self, mut waiting: mpsc::Receiver<Order>) {
        let mut next = None;
        while let Some(order) = next.take().or_else(|| waiting.blocking_recv()) {
            if let Err(refusal) = self.shared.spare_files() {
                refuse(order, refusal);
                continue;
            }
            match order {
                Order::Store(first) => {
                    let jobs;
                    (jobs, next) = gather(first, &mut waiting);
                    if let Err(why) = self.store(jobs) {
                        let refusal = || StoreError::Poisoned(Arc::clone(&why));
                        next.into_iter().for_each(|order| refuse(order, refusal()));
                        waiting.close();
                        while let Some(order) = waiting.blocking_recv() {
                            refuse(order, refusal());
                        }
                        break;
                    }
                }
                Order::Forget(chunks, reply) => {
                    // The caller may have gone.
                    let _ = reply.send(self.forget(&chunks));
                }
                Order::Do(task, reply) => {
                    let done = match task {
                        Task::GiveBack(segment) => self.give_back(segment),
                        Task::Seal => self.seal(),
                        Task::KeepBack => self.keep_back().map(drop).map_err(StoreError::from),
                    };
                    let _ = reply.send(done);
                }
            }
        }
        if let Err(error) = self.shared.index.sync() {
            tracing::warn!(%error, "cannot sync the index; the next startup will take longer");
        }
    }

    /// Flushes jobs and replies to them. A failure poisons the store.
    fn store(&mut self, jobs: Vec<Job>) -> Result<(), Arc<str>> {
        match self.flush(&jobs) {
            Ok(receipts) => {
                for (job, receipts) in jobs.into_iter().zip(receipts) {
                    job.answer(receipts);
                }
                Ok(())
            }
            Err(why) => {
                let why: Arc<str> = why.into();
                tracing::error!(%why, "the disk failed; rejecting all writes until restart");
                let mut poison = self.shared.poison.lock();
                *poison = Some(Arc::clone(&why));
                drop(poison);
                for job in jobs {
                    job.answer(Err(StoreError::Poisoned(Arc::clone(&why))));
                }
                Err(why)
            }
        }
    }

    /// Removes a segment whose shards have all been relocated.
    fn give_back(&mut self, number: u64) -> Result<(), StoreError> {
        // Sync first, or the index could point into the segment after a power failure.
        self.shared.index.sync()?;
        self.shared.disk.remove(number)?;
        self.shared.segments.remove(number);
        // A crash before this is harmless: no shard is left to mark as lost.
        self.shared.index.remove_segment(number)?;
        // Refill the reserve before another process takes the space.
        self.keep_back()?;
        if !self.is_lent {
            self.shared.found(Shortage::Room);
        }
        Ok(())
    }

    /// Starts a new segment, into which compaction can move the active one's live shards.
    fn seal(&mut self) -> Result<(), StoreError> {
        match self.next_segment(Taker::Compaction, 0) {
            Ok(()) => {}
            Err(FlushError::Refused(error)) => return Err(error),
            Err(FlushError::Failed(why)) => return Err(disk_error(why)),
        }
        // Between flushes, everything written is indexed.
        self.show_end();
        Ok(())
    }

    /// Publishes the active segment's number and free space. All earlier segments must be fully indexed.
    fn show_end(&self) {
        let Some(end) = &self.end else { return };
        self.shared.sealed_before.store(end.number, Ordering::SeqCst);
        self.shared.tail_bytes.store(end.left_bytes(), Ordering::Relaxed);
    }

    /// Creates or refills the compaction reserve if it is due and fits. Returns the resulting space.
    fn keep_back(&mut self) -> io::Result<Room> {
        let Shared { disk, segment_bytes, .. } = &*self.shared;
        let mut room = disk.room()?;
        if room.can_keep_back(*segment_bytes) {
            if let Err(error) = disk.keep_back(room.reserve_wanted(*segment_bytes)) {
                // Another process may have taken the space. A later call retries.
                tracing::debug!(%error, "cannot reserve space for compaction");
            }
            room = disk.room()?;
        }
        self.is_lent = room.is_lent(*segment_bytes);
        Ok(room)
    }

    /// Deletes chunks. Only this thread issues receipts, so none can be issued meanwhile.
    fn forget(&mut self, chunks: &[(ChunkId, LogTime)]) -> Result<u64, StoreError> {
        let index = &self.shared.index;
        // Without the lock, the feed could count a chunk as present just before it is deleted.
        let unchanged = self.shared.quarantines();
        let mut totals = self.totals;
        let mut forgotten = Vec::new();
        for (chunk, released) in chunks {
            let key = ShardKey::replica(*chunk);
            let Some(location) = index.location(&key)? else { continue };
            if location.keep_until >= *released || !index.is_surplus(chunk)? {
                continue;
            }
            totals.shards = totals.shards.saturating_sub(1);
            totals.bytes = totals.bytes.saturating_sub(u64::from(location.length));
            forgotten.push(key);
        }
        let count = forgotten.len() as u64;
        index.write(&IndexBatch { forgotten, totals: Some(totals), ..IndexBatch::default() })?;
        drop(unchanged);
        self.totals = totals;
        *self.shared.totals.lock() = totals;
        index.sync()?;
        Ok(count)
    }

    /// Appends, syncs and indexes the jobs, and only then signs receipts. Rejected jobs get none.
    fn flush(&mut self, jobs: &[Job]) -> Result<Vec<Result<Receipts, StoreError>>, String> {
        let quarantines = *self.shared.quarantines();
        if self.is_lent
            && let Err(error) = self.keep_back()
        {
            tracing::warn!(%error, "cannot determine free disk space");
        }
        let mut pending = Pending::default();
        let mut taken: Vec<Taken> = Vec::with_capacity(jobs.len());
        let mut totals = self.totals;
        for job in jobs {
            let items = job.items.iter();
            match items.map(|item| self.take(item, job, &mut pending, &mut totals)).collect() {
                Ok(of_job) => taken.push(Ok(of_job)),
                // The job's earlier items are stored but not acknowledged.
                Err(FlushError::Refused(error)) => taken.push(Err(error)),
                Err(FlushError::Failed(why)) => return Err(why),
            }
        }
        self.write_and_sync(&mut pending)?;
        for (key, error) in self.not_read_back(&pending) {
            // The shard keeps its old location and quarantine state.
            pending.batch.remove(&key);
            pending.mending.remove(&key);
            for of_job in &mut taken {
                let is_in = |held: &[Option<Held>]| held.iter().flatten().any(|it| it.shard == key);
                if of_job.as_ref().is_ok_and(|held| is_in(held)) {
                    *of_job = Err(error.clone());
                }
            }
        }
        if !pending.indexed.is_empty() {
            self.write_index(pending, quarantines, totals)?;
        }
        self.totals = totals;
        *self.shared.totals.lock() = totals;
        // Only now are the previous segment's last records indexed.
        self.show_end();
        Ok(self.sign(taken))
    }

    /// Reads back the repaired and relocated shards, and returns the failures.
    fn not_read_back(&self, pending: &Pending) -> Vec<(ShardKey, StoreError)> {
        let mut damaged = Vec::new();
        for key in &pending.mending {
            let Some(location) = pending.batch.get(key) else { continue };
            let segment = self.shared.segments.open(&self.shared.disk, location.segment);
            let read_back = segment.map_err(StoreError::from).and_then(|segment| {
                segment.map_or(Ok(false), |segment| is_whole(&*segment, key, location))
            });
            let error = match read_back {
                Ok(true) => continue,
                Ok(false) => StoreError::NotReadBack,
                Err(error) => error,
            };
            tracing::warn!(
                %error,
                chunk = %key.chunk,
                segment = location.segment,
                offset = location.offset,
                "cannot read back a rewritten chunk; keeping the original"
            );
            damaged.push((*key, error));
        }
        damaged
    }

    /// Indexes a flush. `quarantines` is the count from when its rows were read.
    fn write_index(
        &self,
        mut pending: Pending,
        quarantines: u64,
        totals: Totals,
    ) -> Result<(), String> {
        let current = self.shared.quarantines();
        if *current != quarantines {
            // A shard that was quarantined meanwhile stays so if this flush only extended its lease.
            for (key, location) in &mut pending.batch {
                let existing =
                    self.shared.index.location(key).map_err(|error| error.to_string())?;
                location.quarantined = !pending.mending.contains(key)
                    && existing.is_some_and(|it| it.quarantined && it.is_record_of(location));
            }
        }
        let batch = IndexBatch {
            shards: pending.batch.into_iter().collect(),
            mended: pending.mending.iter().map(|key| key.chunk).collect(),
            totals: Some(totals),
            indexed: pending.indexed,
            ..IndexBatch::default()
        };
        self.shared.index.write(&batch).map_err(|error| error.to_string())
    }

    /// Adds an item to the pending flush, and returns the lease that it has once durable.
    fn take(
        &mut self,
        item: &Item,
        job: &Job,
        pending: &mut Pending,
        totals: &mut Totals,
    ) -> Result<Option<Held>, FlushError> {
        let (key, keep_until) = (item.key(), job.keep_until);
        let existing = match pending.batch.get(&key) {
            Some(location) => Some(*location),
            // Nothing has been written yet, so an error here does not poison the store.
            None => {
                self.shared.index.location(&key).map_err(|it| FlushError::Refused(it.into()))?
            }
        };
        let good = existing.filter(|location| !location.quarantined);
        let (record, bytes): (Record, Bytes) = match (good, item) {
            (Some(location), Item::Move(chunk, found)) => {
                if !location.is_record_of(found) {
                    return Ok(None);
                }
                let Location { length, keep_until, .. } = location;
                (Record { kind: Kind::Shard, key, length, keep_until }, chunk.bytes().clone())
            }
            (Some(location), Item::Promise(_)) => {
                let Location { length, keep_until, .. } = location;
                (Record { kind: Kind::Extension, key, length, keep_until }, Bytes::new())
            }
            (Some(location), Item::Put(_) | Item::Extend(_)) => {
                // Reuse a lease that is within half a hold period of the requested one.
                if location.keep_until.plus_ms(self.hold_ms / 2) >= keep_until {
                    let (length, keep_until) = (location.length, location.keep_until);
                    return Ok(Some(Held { shard: key, length, keep_until }));
                }
                let length = location.length;
                (Record { kind: Kind::Extension, key, length, keep_until }, Bytes::new())
            }
            (None, Item::Put(chunk)) => {
                let length = u32::try_from(chunk.bytes().len()).map_err(failed)?;
                let total = totals.bytes.saturating_add(u64::from(length));
                if existing.is_none() && total > self.shared.capacity_bytes {
                    return Err(FlushError::Refused(StoreError::CapacityFull));
                }
                if self.is_lent && job.taker == Taker::Callers {
                    return Err(FlushError::Refused(self.shared.refuse_for(Shortage::Room)));
                }
                // The quarantined copy may have a longer lease.
                let keep_until = existing.map_or(keep_until, |it| it.keep_until.max(keep_until));
                (Record { kind: Kind::Shard, key, length, keep_until }, chunk.bytes().clone())
            }
            (None, Item::Extend(_) | Item::Move(..) | Item::Promise(_)) => return Ok(None),
        };
        let (segment, offset) = self.append(&record, &bytes, job.taker, pending)?;
        let location = match (good, record.kind) {
            (Some(location), Kind::Extension) => {
                Location { keep_until: record.keep_until, ..location }
            }
            _ => {
                if existing.is_some() {
                    pending.mending.insert(key);
                } else {
                    totals.shards += 1;
                    totals.bytes += u64::from(record.length);
                }
                location_of(&record, segment, offset)
            }
        };
        pending.batch.insert(key, location);
        if matches!(item, Item::Move(..) | Item::Promise(_)) {
            return Ok(None);
        }
        Ok(Some(Held { shard: key, length: record.length, keep_until: record.keep_until }))
    }

    fn append(
        &mut self,
        record: &Record,
        payload: &Bytes,
        taker: Taker,
        pending: &mut Pending,
    ) -> Result<(u64, u64), FlushError> {
        if self.end.as_ref().is_none_or(|end| end.left_bytes() < record.size()) {
            self.write_and_sync(pending).map_err(FlushError::Failed)?;
            self.next_segment(taker, record.size())?;
        }
        let end = self.end.as_mut().ok_or_else(|| failed("there is no segment"))?;
        let (segment, offset) = (end.number, end.at);
        if pending.gathered.is_empty() {
            pending.start = offset;
        }
        let header = record.header(segment, offset);
        let size = usize::try_from(record.size()).map_err(failed)?;
        pending.gathered.add(&header);
        pending.gathered.add_shared(payload);
        pending.gathered.add(&[0; RECORD_ALIGNMENT][..size - header.len() - payload.len()]);
        end.at += record.size();
        Ok((segment, offset))
    }

    /// Writes and syncs what is pending for the current segment.
    fn write_and_sync(&mut self, pending: &mut Pending) -> Result<(), String> {
        let Some(End { number, at, segment, .. }) =
            self.end.as_ref().filter(|_| !pending.gathered.is_empty())
        else {
            return Ok(());
        };
        let pieces = std::mem::take(&mut pending.gathered).into_pieces();
        segment.write_pieces(pending.start, &pieces).map_err(|error| error.to_string())?;
        segment.sync().map_err(|error| error.to_string())?;
        pending.indexed.push((*number, *at));
        Ok(())
    }

    /// Starts a new segment with space for a record of at least `record_bytes`.
    fn next_segment(&mut self, taker: Taker, record_bytes: u64) -> Result<(), FlushError> {
        let room = self.keep_back().map_err(|error| self.stopped_by(&error))?;
        let Shared { disk, segment_bytes, segments, .. } = &*self.shared;
        let least_bytes = SEGMENT_HEADER_BYTES + record_bytes;
        let mut length = (*segment_bytes).max(least_bytes);
        if room.for_chunks(*segment_bytes) < length {
            length = length.min(room.for_compaction());
            if taker == Taker::Callers || length < least_bytes {
                return Err(FlushError::Refused(self.shared.refuse_for(Shortage::Room)));
            }
            self.is_lent = true;
            disk.lend().map_err(|error| self.stopped_by(&error))?;
        }
        let number = self.end.as_ref().map_or(0, |end| end.number + 1);
        let header = segment_header(number, &self.owner.node);
        let made = disk.create(number, length, &header);
        let segment = Arc::new(made.map_err(|error| self.stopped_by(&error))?);
        if !self.is_lent {
            self.shared.found(Shortage::Room);
        }
        segments.add(number, length);
        self.end = Some(End { number, at: SEGMENT_HEADER_BYTES, length, segment });
        Ok(())
    }

    /// Classifies an error that occurred before anything was written.
    fn stopped_by(&self, error: &io::Error) -> FlushError {
        match Shortage::of(error) {
            Some(shortage) => FlushError::Refused(self.shared.refuse_for(shortage)),
            None => failed(error),
        }
    }

    /// Signs the receipts, with one signature per Merkle tree.
    fn sign(&self, taken: Vec<Taken>) -> Vec<Result<Receipts, StoreError>> {
        let all: Vec<&Held> = taken.iter().flatten().flatten().flatten().collect();
        let mut receipts = Vec::with_capacity(all.len());
        for part in all.chunks(RECEIPT_LEAVES_MAX) {
            let leaves: Vec<_> = part.iter().map(|held| held.leaf()).collect();
            let tree = Tree::new(&leaves);
            let size = leaves.len() as u64;
            let flush = Flush { node: self.owner.node, root: tree.root(), size };
            let signature = flush.sign(&self.owner.cluster, &DynSigner(&*self.owner.signer));
            for (index, held) in part.iter().enumerate() {
                receipts.push(encode(&Receipt {
                    held: (*held).clone(),
                    index: index as u64,
                    path: tree.path(index).unwrap_or_default().to_vec(),
                    flush: flush.clone(),
                    signature,
                }));
            }
        }
        let mut receipts = receipts.into_iter();
        taken
            .into_iter()
            .map(|of_job| {
                let receipt = |held: Option<Held>| held.and_then(|_| receipts.next());
                of_job.map(|of_job| of_job.into_iter().map(receipt).collect())
            })
            .collect()
    }
}

/// A signer behind a reference, for functions that want a sized one.
struct DynSigner<'a>(&'a (dyn Signer + Send + Sync));

impl Signer for DynSigner<'_> {
    fn public_key(&self) -> coffer_model::signing::PublicKey {
        self.0.public_key()
    }

    fn sign(
        &self,
        domain: coffer_model::signing::Domain,
        cluster: &ClusterId,
        bytes: &[u8],
    ) -> coffer_model::signing::Signature {
        self.0.sign(domain, cluster, bytes)
    }
}
