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

use super::read::is_intact;
use super::{Owner, Shared, StoreError, disk_error, location_of};
use crate::disk::{Disk, DiskSpace, Segment, Shortage};
use crate::gather::WriteBuffer;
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
    RewriteLease(ShardKey),
}

impl Item {
    fn key(&self) -> ShardKey {
        match self {
            Self::Put(chunk) | Self::Move(chunk, _) => ShardKey::replica(chunk.id()),
            Self::Extend(key) | Self::RewriteLease(key) => *key,
        }
    }
}

pub(super) type Receipts = Vec<Option<Vec<u8>>>;

/// The source of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOrigin {
    Callers,
    /// Compaction may use the reserved disk space, because it frees more than it writes.
    Compaction,
}

pub(super) struct Job {
    pub(super) items: Vec<Item>,
    pub(super) keep_until: LogTime,
    pub(super) origin: WriteOrigin,
    pub(super) reply: oneshot::Sender<Result<Receipts, StoreError>>,
    pub(super) space: OwnedSemaphorePermit,
}

/// A request to the writer.
pub(super) enum WriterCommand {
    Store(Job),
    /// Deletes chunks that are surplus and whose lease ends before the given time.
    Delete(Vec<(ChunkId, LogTime)>, oneshot::Sender<Result<u64, StoreError>>),
    Maintain(Task, oneshot::Sender<Result<(), StoreError>>),
}

/// Maintenance that runs between flushes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    /// Removes a segment without live shards.
    Reclaim(u64),
    /// Starts a new segment.
    Seal,
    /// Creates or refills the compaction reserve.
    Reserve,
}

impl Job {
    /// Releases the job's queue space, then replies if the caller is still waiting.
    fn complete(self, result: Result<Receipts, StoreError>) {
        let Self { items, reply, space: permit, .. } = self;
        drop((items, permit));
        let _ = reply.send(result);
    }
}

/// Collects queued jobs for one flush, up to `FLUSH_BYTES`. Stops at any other command and returns it.
fn collect_batch(
    first: Job,
    queue: &mut mpsc::Receiver<WriterCommand>,
) -> (Vec<Job>, Option<WriterCommand>) {
    let mut jobs = vec![first];
    let mut bytes = 0;
    while bytes < FLUSH_BYTES {
        match queue.try_recv() {
            Ok(WriterCommand::Store(job)) => {
                bytes += job.space.num_permits();
                jobs.push(job);
            }
            Ok(other) => return (jobs, Some(other)),
            Err(_) => break,
        }
    }
    (jobs, None)
}

fn reject_command(command: WriterCommand, error: StoreError) {
    match command {
        WriterCommand::Store(job) => job.complete(Err(error)),
        WriterCommand::Delete(_, reply) => drop(reply.send(Err(error))),
        WriterCommand::Maintain(_, reply) => drop(reply.send(Err(error))),
    }
}

pub(super) struct Writer<D: Disk> {
    pub(super) shared: Arc<Shared<D>>,
    pub(super) owner: Owner,
    pub(super) hold_ms: u64,
    pub(super) end: Option<ActiveSegment<D::Segment>>,
    pub(super) totals: Totals,
    /// Whether compaction has used its reserve. While set, only compaction may use the remaining free space.
    pub(super) is_lent: bool,
}

/// The active segment, which stays open.
pub(super) struct ActiveSegment<S> {
    pub(super) number: u64,
    /// The offset of the next record.
    pub(super) at: u64,
    pub(super) length: u64,
    pub(super) segment: Arc<S>,
}

impl<S> ActiveSegment<S> {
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
    buffer: WriteBuffer,
    start: u64,
    batch: BTreeMap<ShardKey, Location>,
    /// Repaired or relocated shards in the batch. They must be read back before they are indexed.
    needs_read_back: BTreeSet<ShardKey>,
    indexed: Vec<(u64, u64)>,
}

/// The leases for one job's items, in order, or why the job was rejected.
type JobLeases = Result<Vec<Option<Held>>, StoreError>;

impl<D: Disk> Writer<D> {
    pub(super) fn run(mut self, mut queue: mpsc::Receiver<WriterCommand>) {
        let mut next = None;
        while let Some(command) = next.take().or_else(|| queue.blocking_recv()) {
            if let Err(refusal) = self.shared.check_spare_files() {
                reject_command(command, refusal);
                continue;
            }
            match command {
                WriterCommand::Store(first) => {
                    let jobs;
                    (jobs, next) = collect_batch(first, &mut queue);
                    if let Err(cause) = self.store(jobs) {
                        let refusal = || StoreError::Poisoned(Arc::clone(&cause));
                        next.into_iter().for_each(|command| reject_command(command, refusal()));
                        queue.close();
                        while let Some(command) = queue.blocking_recv() {
                            reject_command(command, refusal());
                        }
                        break;
                    }
                }
                WriterCommand::Delete(chunks, reply) => {
                    // The caller may have gone.
                    let _ = reply.send(self.delete(&chunks));
                }
                WriterCommand::Maintain(task, reply) => {
                    let done = match task {
                        Task::Reclaim(segment) => self.reclaim(segment),
                        Task::Seal => self.seal(),
                        Task::Reserve => self.reserve().map(drop).map_err(StoreError::from),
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
                    job.complete(receipts);
                }
                Ok(())
            }
            Err(cause) => {
                let cause: Arc<str> = cause.into();
                tracing::error!(%cause, "the disk failed; rejecting all writes until restart");
                let mut poison = self.shared.poison.lock();
                *poison = Some(Arc::clone(&cause));
                drop(poison);
                for job in jobs {
                    job.complete(Err(StoreError::Poisoned(Arc::clone(&cause))));
                }
                Err(cause)
            }
        }
    }

    /// Removes a segment whose shards have all been relocated.
    fn reclaim(&mut self, number: u64) -> Result<(), StoreError> {
        // Sync first, or the index could point into the segment after a power failure.
        self.shared.index.sync()?;
        self.shared.disk.remove(number)?;
        self.shared.segments.remove(number);
        // A crash before the segment's index row is removed is harmless: it has no shards left to mark as lost.
        self.shared.index.remove_segment(number)?;
        // Refill the reserve before another process takes the space.
        self.reserve()?;
        if !self.is_lent {
            self.shared.clear_shortage(Shortage::DiskSpace);
        }
        Ok(())
    }

    /// Starts a new segment, into which compaction can move the active one's live shards.
    fn seal(&mut self) -> Result<(), StoreError> {
        match self.next_segment(WriteOrigin::Compaction, 0) {
            Ok(()) => {}
            Err(FlushError::Refused(error)) => return Err(error),
            Err(FlushError::Failed(cause)) => return Err(disk_error(cause)),
        }
        // Between flushes, everything written is indexed.
        self.publish_active();
        Ok(())
    }

    /// Publishes the active segment's number and free space. All earlier segments must be fully indexed.
    fn publish_active(&self) {
        let Some(end) = &self.end else { return };
        self.shared.sealed_before.store(end.number, Ordering::SeqCst);
        self.shared.tail_bytes.store(end.left_bytes(), Ordering::Relaxed);
    }

    /// Creates or refills the compaction reserve if it is due and fits. Returns the resulting space.
    fn reserve(&mut self) -> io::Result<DiskSpace> {
        let Shared { disk, segment_bytes, .. } = &*self.shared;
        let mut space = disk.space()?;
        if space.can_reserve(*segment_bytes) {
            if let Err(error) = disk.reserve(space.reserve_wanted(*segment_bytes)) {
                // Another process may have taken the space. A later call retries.
                tracing::debug!(%error, "cannot reserve space for compaction");
            }
            space = disk.space()?;
        }
        self.is_lent = space.is_lent(*segment_bytes);
        Ok(space)
    }

    /// Deletes chunks. Only this thread issues receipts, so none can be issued meanwhile.
    fn delete(&mut self, chunks: &[(ChunkId, LogTime)]) -> Result<u64, StoreError> {
        let index = &self.shared.index;
        // Without the lock, the feed could count a chunk as present just before it is deleted.
        let guard = self.shared.quarantines();
        let mut totals = self.totals;
        let mut deleted = Vec::new();
        for (chunk, release_time) in chunks {
            let key = ShardKey::replica(*chunk);
            let Some(location) = index.location(&key)? else { continue };
            if location.keep_until >= *release_time || !index.is_surplus(chunk)? {
                continue;
            }
            totals.shards = totals.shards.saturating_sub(1);
            totals.bytes = totals.bytes.saturating_sub(u64::from(location.length));
            deleted.push(key);
        }
        let count = deleted.len() as u64;
        index.write(&IndexBatch { deleted, totals: Some(totals), ..IndexBatch::default() })?;
        drop(guard);
        self.totals = totals;
        *self.shared.totals.lock() = totals;
        index.sync()?;
        Ok(count)
    }

    /// Appends, syncs and indexes the jobs, and only then signs receipts. Rejected jobs get none.
    fn flush(&mut self, jobs: &[Job]) -> Result<Vec<Result<Receipts, StoreError>>, String> {
        let quarantines = *self.shared.quarantines();
        if self.is_lent
            && let Err(error) = self.reserve()
        {
            tracing::warn!(%error, "cannot determine free disk space");
        }
        let mut pending = Pending::default();
        let mut results: Vec<JobLeases> = Vec::with_capacity(jobs.len());
        let mut totals = self.totals;
        for job in jobs {
            let items = job.items.iter();
            match items.map(|item| self.take(item, job, &mut pending, &mut totals)).collect() {
                Ok(job_result) => results.push(Ok(job_result)),
                // The job's earlier items are stored but not acknowledged.
                Err(FlushError::Refused(error)) => results.push(Err(error)),
                Err(FlushError::Failed(cause)) => return Err(cause),
            }
        }
        self.write_and_sync(&mut pending)?;
        for (key, error) in self.read_back_failures(&pending) {
            // The shard keeps its old location and quarantine state.
            pending.batch.remove(&key);
            pending.needs_read_back.remove(&key);
            for job_result in &mut results {
                let is_in = |held: &[Option<Held>]| held.iter().flatten().any(|it| it.shard == key);
                if job_result.as_ref().is_ok_and(|held| is_in(held)) {
                    *job_result = Err(error.clone());
                }
            }
        }
        if !pending.indexed.is_empty() {
            self.write_index(pending, quarantines, totals)?;
        }
        self.totals = totals;
        *self.shared.totals.lock() = totals;
        // Only now are the previous segment's last records indexed.
        self.publish_active();
        Ok(self.sign(results))
    }

    /// Reads back the repaired and relocated shards, and returns the failures.
    fn read_back_failures(&self, pending: &Pending) -> Vec<(ShardKey, StoreError)> {
        let mut damaged = Vec::new();
        for key in &pending.needs_read_back {
            let Some(location) = pending.batch.get(key) else { continue };
            let segment = self.shared.segments.open(&self.shared.disk, location.segment);
            let read_back = segment.map_err(StoreError::from).and_then(|segment| {
                segment.map_or(Ok(false), |segment| is_intact(&*segment, key, location))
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

    /// Writes a flush to the index. `quarantines` is the quarantine count from when the flush read its rows.
    fn write_index(
        &self,
        mut pending: Pending,
        quarantines: u64,
        totals: Totals,
    ) -> Result<(), String> {
        let current = self.shared.quarantines();
        if *current != quarantines {
            // A shard quarantined during the flush stays quarantined if the flush only extended its lease.
            for (key, location) in &mut pending.batch {
                let existing =
                    self.shared.index.location(key).map_err(|error| error.to_string())?;
                location.quarantined = !pending.needs_read_back.contains(key)
                    && existing.is_some_and(|it| it.quarantined && it.is_record_of(location));
            }
        }
        let batch = IndexBatch {
            shards: pending.batch.into_iter().collect(),
            repaired: pending.needs_read_back.iter().map(|key| key.chunk).collect(),
            totals: Some(totals),
            indexed: pending.indexed,
            ..IndexBatch::default()
        };
        self.shared.index.write(&batch).map_err(|error| error.to_string())
    }

    /// Adds an item to the pending flush, and returns the lease that the shard will have once it is durable.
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
        let intact_location = existing.filter(|location| !location.quarantined);
        let (record, bytes): (Record, Bytes) = match (intact_location, item) {
            (Some(location), Item::Move(chunk, found)) => {
                if !location.is_record_of(found) {
                    return Ok(None);
                }
                let Location { length, keep_until, .. } = location;
                (Record { kind: Kind::Shard, key, length, keep_until }, chunk.bytes().clone())
            }
            (Some(location), Item::RewriteLease(_)) => {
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
                if self.is_lent && job.origin == WriteOrigin::Callers {
                    return Err(FlushError::Refused(
                        self.shared.report_shortage(Shortage::DiskSpace),
                    ));
                }
                // The quarantined copy may have a longer lease.
                let keep_until = existing.map_or(keep_until, |it| it.keep_until.max(keep_until));
                (Record { kind: Kind::Shard, key, length, keep_until }, chunk.bytes().clone())
            }
            (None, Item::Extend(_) | Item::Move(..) | Item::RewriteLease(_)) => return Ok(None),
        };
        let (segment, offset) = self.append(&record, &bytes, job.origin, pending)?;
        let location = match (intact_location, record.kind) {
            (Some(location), Kind::Extension) => {
                Location { keep_until: record.keep_until, ..location }
            }
            _ => {
                if existing.is_some() {
                    pending.needs_read_back.insert(key);
                } else {
                    totals.shards += 1;
                    totals.bytes += u64::from(record.length);
                }
                location_of(&record, segment, offset)
            }
        };
        pending.batch.insert(key, location);
        if matches!(item, Item::Move(..) | Item::RewriteLease(_)) {
            return Ok(None);
        }
        Ok(Some(Held { shard: key, length: record.length, keep_until: record.keep_until }))
    }

    fn append(
        &mut self,
        record: &Record,
        payload: &Bytes,
        origin: WriteOrigin,
        pending: &mut Pending,
    ) -> Result<(u64, u64), FlushError> {
        if self.end.as_ref().is_none_or(|end| end.left_bytes() < record.size()) {
            self.write_and_sync(pending).map_err(FlushError::Failed)?;
            self.next_segment(origin, record.size())?;
        }
        let end = self.end.as_mut().ok_or_else(|| failed("there is no segment"))?;
        let (segment, offset) = (end.number, end.at);
        if pending.buffer.is_empty() {
            pending.start = offset;
        }
        let header = record.header(segment, offset);
        let size = usize::try_from(record.size()).map_err(failed)?;
        pending.buffer.add(&header);
        pending.buffer.add_shared(payload);
        pending.buffer.add(&[0; RECORD_ALIGNMENT][..size - header.len() - payload.len()]);
        end.at += record.size();
        Ok((segment, offset))
    }

    /// Writes and syncs what is pending for the current segment.
    fn write_and_sync(&mut self, pending: &mut Pending) -> Result<(), String> {
        let Some(ActiveSegment { number, at, segment, .. }) =
            self.end.as_ref().filter(|_| !pending.buffer.is_empty())
        else {
            return Ok(());
        };
        let pieces = std::mem::take(&mut pending.buffer).into_pieces();
        segment.write_pieces(pending.start, &pieces).map_err(|error| error.to_string())?;
        segment.sync().map_err(|error| error.to_string())?;
        pending.indexed.push((*number, *at));
        Ok(())
    }

    /// Starts a new segment with space for a record of at least `record_bytes`.
    fn next_segment(&mut self, origin: WriteOrigin, record_bytes: u64) -> Result<(), FlushError> {
        let space = self.reserve().map_err(|error| self.classify_error(&error))?;
        let Shared { disk, segment_bytes, segments, .. } = &*self.shared;
        let least_bytes = SEGMENT_HEADER_BYTES + record_bytes;
        let mut length = (*segment_bytes).max(least_bytes);
        if space.for_chunks(*segment_bytes) < length {
            length = length.min(space.for_compaction());
            if origin == WriteOrigin::Callers || length < least_bytes {
                return Err(FlushError::Refused(self.shared.report_shortage(Shortage::DiskSpace)));
            }
            self.is_lent = true;
            disk.lend_reserve().map_err(|error| self.classify_error(&error))?;
        }
        let number = self.end.as_ref().map_or(0, |end| end.number + 1);
        let header = segment_header(number, &self.owner.node);
        let created = disk.create(number, length, &header);
        let segment = Arc::new(created.map_err(|error| self.classify_error(&error))?);
        if !self.is_lent {
            self.shared.clear_shortage(Shortage::DiskSpace);
        }
        segments.add(number, length);
        self.end = Some(ActiveSegment { number, at: SEGMENT_HEADER_BYTES, length, segment });
        Ok(())
    }

    /// Classifies an error that occurred before anything was written.
    fn classify_error(&self, error: &io::Error) -> FlushError {
        match Shortage::of(error) {
            Some(shortage) => FlushError::Refused(self.shared.report_shortage(shortage)),
            None => failed(error),
        }
    }

    /// Signs the receipts, with one signature per Merkle tree.
    fn sign(&self, results: Vec<JobLeases>) -> Vec<Result<Receipts, StoreError>> {
        let all: Vec<&Held> = results.iter().flatten().flatten().flatten().collect();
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
        results
            .into_iter()
            .map(|job_result| {
                let receipt = |held: Option<Held>| held.and_then(|_| receipts.next());
                job_result.map(|job_result| job_result.into_iter().map(receipt).collect())
            })
            .collect()
    }
}

/// Wraps a `dyn Signer` for functions that need a sized signer.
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
