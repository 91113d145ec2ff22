//! Reconciliation (anti-entropy): compares the stored chunks with the committed chunks that the layouts assign to this
//! node.
//!
//! The feed covers new commits. Reconciliation finds the rest: chunks assigned by a new layout, chunks lost to a crash
//! or a damaged segment, and surplus chunks. It runs at startup, on layout changes and periodically, more often on a
//! nearly full node, because nothing else reports purged chunks. The members' rows and the index are both ordered by
//! chunk ID and are merged in batches.
//!
//! If the layout is unchanged and every missing chunk has been fetched and read back, the node submits a `ShareProof`:
//! a signed claim that it holds every assigned chunk committed up to a feed position.
//!
//! After a metadata rollback, the feed cursor is reset and reconciliation restarts (`history.rs`).
//!
//! Surplus chunks are garbage collected (`gc.rs`), but never during a sweep, so chunks that a sweep has seen are still
//! present when it ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_model::encoding::encode;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::share::ShareProof;
use coffer_model::signing::{Domain, Signer};
use coffer_model::time::LogTime;
use coffer_proto::internal as wire;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::identity::ProcessIdentity;
use tokio::time::Instant;
use tonic::Status;

use crate::catch_up::CaughtUp;
use crate::clock::{LogClock, now_unix_ms};
use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::gc::GarbageCollector;
use crate::history::History;
use crate::index::Proven;
use crate::members::{Failure, Members};
use crate::store::{Store, StoreError, run_blocking};

/// Rows per `ReadRows` call.
const ROWS_PER_CALL: u32 = 4096;
/// Index entries compared per batch.
const BATCH_CHUNKS: usize = if cfg!(test) { 4 } else { 4096 };
/// The maximum number of missing chunks tracked by a sweep. If there are more, they are fetched first and the sweep is
/// repeated.
const AWAITED_MAX: usize = if cfg!(test) { 64 } else { 65_536 };

/// A nearly full node reconciles again after this many polling intervals (30 s by default).
const POLLS_WHEN_FULL: u32 = 60;
/// A nearly full node pauses for at least this multiple of a sweep's duration before the next sweep.
const PAUSE_FACTOR_WHEN_FULL: u32 = 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    pub(crate) compare_every: Duration,
    pub(crate) poll_every: Duration,
    pub(crate) keep_purged: Duration,
}

/// A validated page of rows from a member.
#[derive(Debug, PartialEq, Eq)]
struct Page {
    /// Committed chunk IDs in ascending order.
    rows: Vec<ChunkId>,
    /// The page is complete up to this chunk ID; `None` on the last page.
    end: Option<ChunkId>,
    position: u64,
    layout: u64,
}

impl Page {
    /// Returns `None` unless the response contains ascending rows after `after`.
    fn parse(response: &wire::ReadRowsResponse, after: Option<&ChunkId>) -> Option<Self> {
        let end = match response.next_chunk.as_ref() {
            [] => None,
            chunk => Some(ChunkId::try_from(chunk).ok()?),
        };
        let mut rows = Vec::with_capacity(response.rows.len());
        for row in &response.rows {
            let chunk = ChunkId::try_from(row.chunk_id.as_ref()).ok()?;
            if rows.last().or(after).is_some_and(|before| *before >= chunk) {
                return None;
            }
            rows.push(chunk);
        }
        let advances = end.is_none_or(|end| {
            after.is_none_or(|after| *after < end) && rows.last().is_none_or(|last| *last <= end)
        });
        let (position, layout) = (response.feed_position, response.layout_version);
        advances.then_some(Self { rows, end, position, layout })
    }
}

/// A reconciliation pass in progress.
#[derive(Debug, Default)]
struct Sweep {
    /// The layout version and feed position of the first page.
    began: Option<Proven>,
    /// The last chunk ID covered so far.
    after: Option<ChunkId>,
    missing: Vec<ChunkId>,
    too_many_missing: bool,
}

/// What to do with a page.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The feed position is lower than on the first page: the members were rolled back, so restart.
    Behind,
    /// The layout has changed, so restart.
    LayoutChanged,
    Compare,
}

impl Sweep {
    fn step(&mut self, page: &Page) -> Step {
        let now = Proven { layout: page.layout, position: page.position };
        let began = *self.began.get_or_insert(now);
        if page.layout != began.layout {
            Step::LayoutChanged
        } else if page.position < began.position {
            Step::Behind
        } else {
            Step::Compare
        }
    }

    fn add_missing(&mut self, chunks: &[ChunkId]) {
        self.too_many_missing |= self.missing.len() + chunks.len() > AWAITED_MAX;
        if self.too_many_missing {
            self.missing = Vec::new();
        } else {
            self.missing.extend(chunks);
        }
    }
}

/// A pending claim that the node holds all its assigned chunks. It is submitted once all of `missing` has been fetched
/// and read back.
#[derive(Debug)]
struct Claim {
    share: Proven,
    missing: Vec<ChunkId>,
}

/// The reconciler's dependencies.
pub(crate) struct Parts<D: Disk> {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) node: NodeId,
    pub(crate) identity: Arc<ProcessIdentity>,
    pub(crate) store: Store<D>,
    pub(crate) clock: Arc<LogClock>,
    pub(crate) history: Arc<History>,
    /// Set once all chunks missing at startup have been fetched.
    pub(crate) caught_up: Arc<CaughtUp>,
}

/// The background task that reconciles the store, reports its completeness to the members and collects garbage.
pub(crate) struct Reconciler<D: Disk> {
    parts: Parts<D>,
    schedule: Schedule,
    members: Members,
    gc: GarbageCollector,
    sweep: Option<Sweep>,
    /// When the next sweep is due: immediately after every start, clean or not.
    due: Instant,
    /// When the next sweep is due if the node is nearly full.
    due_when_full: Instant,
    began: Instant,
    /// The layout version when the last sweep began.
    layout_version: u64,
    /// The history epoch when the last sweep began.
    epoch: u64,
    /// The last sweep found too many missing chunks. The next is due once most have been fetched.
    too_many_missing: bool,
    claim: Option<Claim>,
}

impl<D: Disk> Reconciler<D> {
    pub(crate) fn new(parts: Parts<D>, schedule: Schedule, members: Members) -> Self {
        Self {
            parts,
            schedule,
            members,
            gc: GarbageCollector::new(schedule.poll_every, schedule.keep_purged),
            sweep: None,
            due: Instant::now(),
            due_when_full: Instant::now(),
            began: Instant::now(),
            layout_version: 0,
            epoch: 0,
            too_many_missing: false,
            claim: None,
        }
    }

    pub(crate) async fn run(mut self, shutdown: Shutdown) {
        loop {
            let pause = match self.step().await {
                Ok(true) => Duration::ZERO,
                Ok(false) => self.schedule.poll_every,
                Err(Failure::Call(error)) => {
                    tracing::debug!(error = error.message(), "reconciliation failed; will retry");
                    self.schedule.poll_every
                }
                Err(Failure::Store(error)) => {
                    tracing::warn!(%error, "cannot compare the store with the committed chunk references");
                    self.schedule.poll_every.max(FAILURE_BACKOFF)
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Returns whether more work is ready.
    async fn step(&mut self) -> Result<bool, Failure> {
        let layout_version = self.parts.cluster.view().layout_version();
        if layout_version == 0 {
            return Ok(false);
        }
        let epoch = self.parts.history.epoch();
        if epoch != self.epoch {
            // Earlier results refer to a different log.
            (self.epoch, self.claim, self.sweep) = (epoch, None, Some(Sweep::default()));
            self.began = Instant::now();
        }
        if layout_version != self.layout_version || self.is_due() {
            (self.layout_version, self.began) = (layout_version, Instant::now());
            self.sweep = Some(Sweep::default());
        }
        if let Some(sweep) = self.sweep.take() {
            return self.continue_sweep(sweep).await;
        }
        let proven = self.prove().await;
        // A failed proof must not block garbage collection.
        let Parts { cluster, node, store, clock, history, .. } = &self.parts;
        let collected = self.gc.step(cluster, *node, store, clock, &self.members, history).await?;
        proven?;
        Ok(collected)
    }

    fn is_due(&self) -> bool {
        if self.sweep.is_some() {
            return false;
        }
        let mostly_fetched = || {
            let missing = self.parts.store.index().count_missing(AWAITED_MAX / 2).chunks;
            missing < (AWAITED_MAX / 2) as u64
        };
        let is_full = || Instant::now() >= self.due_when_full && self.parts.store.is_nearly_full();
        Instant::now() >= self.due || is_full() || self.too_many_missing && mostly_fetched()
    }

    /// Compares the next page. After an error, the next step resumes the sweep.
    async fn continue_sweep(&mut self, mut sweep: Sweep) -> Result<bool, Failure> {
        let feed_cursor = self.parts.store.index().cursor().map_err(StoreError::from)?;
        let page = match self.page(sweep.after).await {
            Ok(page) => page,
            Err(error) => {
                self.sweep = Some(sweep);
                return Err(error.into());
            }
        };
        if page.position < feed_cursor {
            // Reads are confirmed by a majority, so a lower position means a rollback, not a lagging member.
            self.parts.history.handle_rollback(page.position, &self.parts.store)?;
            return Ok(true);
        }
        match sweep.step(&page) {
            Step::LayoutChanged => {
                self.sweep = Some(Sweep::default());
                return Ok(true);
            }
            Step::Behind => {
                self.sweep = Some(Sweep::default());
                return Ok(false);
            }
            Step::Compare => {}
        }
        let (store, after) = (self.parts.store.clone(), sweep.after);
        let unreferenced = if self.parts.history.may_delete() {
            Unreferenced::Unneeded
        } else {
            Unreferenced::Unknown
        };
        let compared = run_blocking(move || {
            let missing = compare(&store, after, &page, unreferenced);
            missing.map(|missing| (missing, page.end))
        });
        match compared.await.flatten() {
            Ok((missing, end)) => {
                sweep.add_missing(&missing);
                if end.is_some() {
                    sweep.after = end;
                    self.sweep = Some(sweep);
                } else {
                    self.end(sweep);
                }
                Ok(true)
            }
            Err(error) => {
                self.sweep = Some(sweep);
                Err(error.into())
            }
        }
    }

    async fn page(&mut self, after: Option<ChunkId>) -> Result<Page, Status> {
        let request = wire::ReadRowsRequest {
            node_id: Bytes::copy_from_slice(self.parts.node.as_bytes()),
            after_chunk: after.map_or(Bytes::new(), |it| Bytes::copy_from_slice(it.as_bytes())),
            limit: ROWS_PER_CALL,
        };
        let response = self
            .members
            .ask(|mut member| {
                let request = request.clone();
                async move { Ok(member.read_rows(request).await?.into_inner()) }
            })
            .await?;
        self.parts.clock.learn(LogTime::from_unix_ms(response.log_time_ms));
        let page = Page::parse(&response, after.as_ref());
        page.ok_or_else(|| Status::internal("a member returned rows out of order"))
    }

    fn end(&mut self, sweep: Sweep) {
        self.due = Instant::now() + self.schedule.compare_every;
        let pause = self.schedule.poll_every * POLLS_WHEN_FULL;
        self.due_when_full =
            Instant::now() + pause.max(self.began.elapsed() * PAUSE_FACTOR_WHEN_FULL);
        self.too_many_missing = sweep.too_many_missing;
        let missing = sweep.missing;
        tracing::debug!(lacking = missing.len(), "reconciliation complete");
        self.claim =
            sweep.began.filter(|_| !sweep.too_many_missing).map(|share| Claim { share, missing });
    }

    /// Submits the pending `ShareProof` once all missing chunks are present. Retried until a member accepts it.
    async fn prove(&mut self) -> Result<(), Failure> {
        let Parts { cluster, node, identity, store, .. } = &self.parts;
        let Some(claim) = &mut self.claim else { return Ok(()) };
        if cluster.view().layout().is_some_and(|layout| !layout.all_holders().contains(node)) {
            // A node without partitions has nothing to prove, and its proof would be rejected.
            self.claim = None;
            self.parts.caught_up.note();
            return Ok(());
        }
        while let Some(chunk) = claim.missing.last() {
            if store.index().is_missing(chunk).map_err(StoreError::from)? {
                return Ok(());
            }
            claim.missing.pop();
        }
        self.parts.caught_up.note();
        let share = claim.share;
        let proven = store.index().proven().map_err(StoreError::from)?;
        let is_new = proven.is_none_or(|proven| {
            share.layout > proven.layout
                || share.layout == proven.layout && share.position > proven.position
        });
        if is_new {
            let Proven { layout, position } = share;
            let proof = encode(&ShareProof { node: *node, layout, position });
            let signature = identity.sign(Domain::ShareProof, cluster.id(), &proof);
            let request = wire::ProveShareRequest {
                proof: proof.into(),
                signature: Bytes::copy_from_slice(signature.as_bytes()),
            };
            let submitted = self.members.ask(|mut member| {
                let request = request.clone();
                async move { Ok(member.prove_share(request).await?.into_inner()) }
            });
            submitted.await?;
            tracing::info!(layout, position, "this node has proven its share");
            store.index().set_proven(&share).map_err(StoreError::from)?;
        }
        self.claim = None;
        Ok(())
    }
}

/// Backoff after a disk or index error.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);

/// How to treat missing chunks that no row references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unreferenced {
    /// Stop fetching the chunks.
    Unneeded,
    /// Keep fetching the chunks, because the members may have been rolled back.
    Unknown,
}

/// Merges the index entries after `after` with a page. Marks absent chunks as missing and unreferenced ones as surplus,
/// and returns the missing ones.
fn compare<D: Disk>(
    store: &Store<D>,
    after: Option<ChunkId>,
    page: &Page,
    unreferenced: Unreferenced,
) -> Result<Vec<ChunkId>, StoreError> {
    let mut missing = Vec::new();
    let (mut from, mut rows) = (after, &page.rows[..]);
    loop {
        let mut stored = store.index().chunks_after(from.as_ref(), BATCH_CHUNKS)?;
        let batch_end = stored.get(BATCH_CHUNKS - 1).copied();
        let is_last = batch_end.is_none() || page.end.is_some() && batch_end >= page.end;
        let end = if is_last { page.end } else { batch_end };
        let is_within = |chunk: &ChunkId| end.is_none_or(|end| *chunk <= end);
        stored.truncate(stored.partition_point(is_within));
        let (batch_rows, remaining) = rows.split_at(rows.partition_point(is_within));
        let surplus = missing_from(&stored, batch_rows);
        missing.extend(store.record_expected(batch_rows, &surplus, now_unix_ms(), None)?);
        if unreferenced == Unreferenced::Unneeded {
            store.drop_unneeded_missing(from.as_ref(), end.as_ref(), batch_rows, page.position)?;
        }
        if is_last {
            return Ok(missing);
        }
        (from, rows) = (end, remaining);
    }
}

/// The elements of `stored` that are not in `rows`. Both are sorted.
fn missing_from(stored: &[ChunkId], rows: &[ChunkId]) -> Vec<ChunkId> {
    let mut rows = rows.iter().peekable();
    let is_surplus = |chunk: &&ChunkId| {
        while rows.next_if(|row| row < chunk).is_some() {}
        rows.peek() != Some(chunk)
    };
    stored.iter().filter(is_surplus).copied().collect()
}

#[cfg(test)]
mod tests;
