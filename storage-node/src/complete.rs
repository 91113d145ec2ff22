//! The completing loop: what commits have named and this node should hold, it gets.
//!
//! The node reports where it is and learns log time, descriptors, layouts and its siblings. It follows
//! the feed of committed chunks from a durable cursor, notes what is not here, and fetches that from
//! siblings that hold it. A chunk that was just committed may still be on its way from a gateway, so a
//! missing one is left alone for a while. One that came counts as missing until it was read back from
//! the disk.
//!
//! [`plan()`] decides what to ask whom, from values; the rest carries it out.

mod lost;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::encoding::encode;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::log::NodeReport;
use coffer_model::signing::{Domain, Signer};
use coffer_model::time::LogTime;
use coffer_proto::internal::sibling_service_client::SiblingServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, internal as wire};
use coffer_service::grpc::call::contained;
use coffer_service::grpc::status::{Reason, reason_of};
use coffer_service::observe::audit::{AuditLog, Event};
use coffer_service::observe::metrics::{IntCounter, IntGauge, Metrics, MetricsError};
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::{ProcessStatus, ProcessWatch};
use coffer_service::tls::LiveTls;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::ProcessId;
use futures_util::future::join_all;
use tokio::time::Instant;
use tonic::Status;

use self::lost::Lost;
use self::plan::{Plan, live_holders, plan};
use crate::catch_up::{CaughtUp, Wait};
use crate::clock::{LogClock, now_unix_ms};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::disk::Disk;
use crate::forget::Keep;
use crate::history::History;
use crate::index::QUARANTINED;
use crate::members::{Connections, Failure, Members};
use crate::run::ROLE;
use crate::store::{Store, StoreError, off_the_async_threads};

/// While nobody has answered yet.
const FIRST_REPORT_EVERY: Duration = Duration::from_millis(200);
/// Rows asked for at a time.
const ROWS_PER_CALL: u32 = 4096;
/// Chunks asked of one sibling in one round; with 4 MiB an answer, large ones take several calls.
const PULLS_PER_CALL: usize = 64;
/// Calls to one sibling at a time: one answer is on its way while another is written.
const STREAMS_PER_SIBLING: usize = 2;
/// Missing chunks asked for in one round.
const ROUND_CHUNKS: usize = 512;
/// How many times so many of them are looked through in one round for those whose turn it is.
const ROUND_LOOKS: usize = 64;
/// More than this is reported as this.
const COUNTED_MAX: usize = 1_000_000;
/// Chunks of partitions with so many live holders or more are fetched last.
const HOLDERS_COUNTED_MAX: usize = 3;

/// A sibling as the members told of it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sibling {
    address: String,
    reachable: bool,
}

/// What the loop works with.
pub(crate) struct Completer<D: Disk> {
    parts: Parts<D>,
    members: Members,
    connections: Connections,
    siblings: BTreeMap<NodeId, Sibling>,
    turn: Turn,
    /// Chunks that came from siblings since the start.
    fetched: u64,
    lost: Lost,
    /// The number of the last report, or of a later one that members know.
    reported: u64,
    /// The latest descriptor of a restored member, if one has refused the last report.
    restored_knows: Option<u64>,
    /// For copies that the node lacked when it was started; none before a member has answered.
    wait: Option<Wait>,
}

/// Where the next round of pulls begins.
#[derive(Clone, Copy, Debug, Default)]
struct Turn {
    /// How often all that is missing was gone through.
    pass: usize,
    /// Now it is the turn of chunks of partitions with so many live holders.
    holders: usize,
    from: Option<ChunkId>,
}

/// What the loop needs from its node.
pub(crate) struct Parts<D: Disk> {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) node: NodeId,
    pub(crate) identity: Arc<ProcessIdentity>,
    pub(crate) store: Store<D>,
    pub(crate) clock: Arc<LogClock>,
    pub(crate) config: Config,
    pub(crate) gauges: Gauges,
    pub(crate) history: Arc<History>,
    pub(crate) caught_up: Arc<CaughtUp>,
    pub(crate) process: ProcessWatch,
    /// None in simulations.
    pub(crate) audit: Option<AuditLog>,
}

/// What the node says of its store in its metrics, as of its last report.
pub(crate) struct Gauges {
    capacity_bytes: IntGauge,
    used_bytes: IntGauge,
    chunks: IntGauge,
    missing: IntGauge,
    quarantined: IntGauge,
    lost: IntGauge,
    surplus: IntGauge,
    corrupt: IntCounter,
    fetched: IntCounter,
    poisoned: IntGauge,
}

impl Gauges {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        let gauge = |name, help| metrics.gauge(name, help);
        Ok(Self {
            capacity_bytes: gauge("coffer_storage_capacity_bytes", "Configured capacity in bytes")?,
            used_bytes: gauge("coffer_storage_used_bytes", "Chunk bytes stored")?,
            chunks: gauge("coffer_storage_chunks", "Chunks stored")?,
            missing: gauge(
                "coffer_storage_missing_chunks",
                "Chunks assigned to this node that it has yet to fetch",
            )?,
            quarantined: gauge(
                "coffer_storage_quarantined_chunks",
                "Corrupt chunks waiting to be fetched again",
            )?,
            lost: gauge(
                "coffer_storage_lost_chunks",
                "Chunks assigned to this node of which no node has an intact copy",
            )?,
            surplus: gauge(
                "coffer_storage_surplus_chunks",
                "Stored chunks not known to be needed on this node",
            )?,
            fetched: metrics.counter(
                "coffer_storage_fetched_total",
                "Chunks fetched from other nodes and verified since startup",
            )?,
            corrupt: metrics
                .counter("coffer_storage_corrupt_total", "Corrupt chunks found since startup")?,
            poisoned: gauge(
                "coffer_storage_poisoned",
                "1 if the store rejects writes after a disk failure",
            )?,
        })
    }
}

impl<D: Disk> Completer<D> {
    pub(crate) fn new(parts: Parts<D>, tls: &Arc<LiveTls>) -> Self {
        Self {
            members: Members::new(Arc::clone(&parts.cluster), tls),
            parts,
            connections: Connections::new(tls),
            siblings: BTreeMap::new(),
            turn: Turn::default(),
            fetched: 0,
            lost: Lost::default(),
            reported: 0,
            restored_knows: None,
            wait: None,
        }
    }

    /// Runs until shutdown, or until the cluster has taken the node out: then it stops the node. The
    /// node is ready once a member has answered and what it lacked at its start has come (`catch_up.rs`).
    pub(crate) async fn run(mut self, health: Health, node: Shutdown) {
        let (report_every, poll_every) =
            (self.parts.config.report_every, self.parts.config.poll_every);
        let mut next_report = Instant::now();
        let mut was_ready = false;
        loop {
            if Instant::now() >= next_report {
                let reported = self.report().await;
                if !self.parts.cluster.view().names(self.parts.node) {
                    tracing::error!(
                        node = %self.parts.node,
                        "this node was removed from the descriptor; shutting down"
                    );
                    health.set_not_serving().await;
                    return node.cancel();
                }
                self.note_whether_known(&reported);
                let pause = match reported {
                    Ok(()) => {
                        self.wait.get_or_insert_with(|| Wait::new(Instant::now()));
                        report_every
                    }
                    Err(error) => {
                        tracing::debug!(error = error.message(), "no member took the report");
                        FIRST_REPORT_EVERY.max(report_every / 10)
                    }
                };
                next_report = Instant::now() + pause;
            }
            let is_ready = self.is_ready();
            if is_ready != was_ready {
                match is_ready {
                    true => health.set_serving().await,
                    false => health.set_not_serving().await,
                }
                was_ready = is_ready;
            }
            let pause = match self.round().await {
                Ok(true) => Duration::ZERO,
                Ok(false) => poll_every,
                Err(Failure::Call(error)) => {
                    tracing::debug!(error = error.message(), "cannot follow the feed for now");
                    poll_every
                }
                Err(Failure::Store(error)) => {
                    tracing::warn!(%error, "cannot fetch missing chunks");
                    // A full disk, or one that keeps something else, stays so for a while; siblings are not to send in vain.
                    poll_every.max(report_every)
                }
            };
            let pause = pause.min(next_report.saturating_duration_since(Instant::now()));
            tokio::select! {
                () = node.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    fn is_ready(&mut self) -> bool {
        let Parts { store, cluster, caught_up, .. } = &self.parts;
        let Some(wait) = &mut self.wait else { return false };
        if !caught_up.is_so() && wait.is_over(self.fetched, Instant::now()) {
            tracing::warn!(
                "reporting ready although some chunks missing at startup have not been fetched"
            );
            caught_up.note();
        }
        caught_up.is_so() && store.poison().is_none() && !cluster.is_unknown()
    }

    /// A member's bare word takes no node out, but while no other member says otherwise, nobody is
    /// served: a node that was away learns in no other way that its place was given to another.
    fn note_whether_known(&self, reported: &Result<(), Status>) {
        let is_unknown = match reported {
            Ok(()) => false,
            Err(error) => {
                let reason = reason_of(error);
                if reason.is_none_or(|reason| reason.code != Reason::NotInDescriptor) {
                    return;
                }
                true
            }
        };
        if self.parts.cluster.set_unknown(is_unknown) && is_unknown {
            tracing::error!(
                node = %self.parts.node,
                "the metadata members report that this node is not in the descriptor; rejecting all requests"
            );
        }
    }

    /// One step: follow the feed, then fetch some of what is missing, also where no member answers.
    /// Says whether there is more to do at once.
    async fn round(&mut self) -> Result<bool, Failure> {
        if self.parts.cluster.view().layout().is_none() {
            return Ok(false);
        }
        let followed = match self.follow().await {
            Err(Failure::Store(error)) => return Err(error.into()),
            followed => followed,
        };
        if self.parts.store.poison().is_some() {
            // It could not be kept.
            return followed;
        }
        let pulled = self.pull().await?;
        Ok(followed? || pulled)
    }

    async fn report(&mut self) -> Result<(), Status> {
        // Wall time rises over restarts, but for a clock that was ahead and has been set right.
        self.reported = now_unix_ms().max(self.reported.saturating_add(1));
        let number = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let Parts { store, gauges, config, cluster, history, process, .. } = &self.parts;
        let totals = store.totals();
        let missing = store.index().count_missing(COUNTED_MAX);
        let surplus = store.index().count_surplus(COUNTED_MAX);
        let keep = Keep::now(config.keep_purged, cluster, self.parts.node, store);
        let (surplus_bytes, surplus_held_until_ms) =
            store.index().measure_surplus(surplus, |chunk| keep.ms_of(chunk)).unwrap_or_default();
        // What cannot be looked up stays; the next report looks again.
        self.lost.retain(|chunk| store.index().is_missing(chunk).unwrap_or(true));
        let others = self.siblings.keys().copied().filter(|other| *other != self.parts.node);
        let (lost, lost_ids) = self.lost.count(&others.collect());
        if let Some(chunk) = lost_ids.first().filter(|_| number(lost) > gauges.lost.get()) {
            tracing::error!(
                chunks = lost, %chunk,
                "no storage node has an intact copy of some chunks; run `coffer status` for the next steps"
            );
        }
        let capacity_bytes = store.capacity_bytes();
        gauges.capacity_bytes.set(number(capacity_bytes));
        gauges.used_bytes.set(number(totals.bytes));
        gauges.chunks.set(number(totals.shards));
        gauges.missing.set(number(missing.chunks));
        gauges.quarantined.set(number(missing.quarantined));
        gauges.lost.set(number(lost));
        gauges.surplus.set(number(surplus));
        gauges.corrupt.inc_by(store.corrupt().saturating_sub(gauges.corrupt.get()));
        gauges.fetched.inc_by(self.fetched.saturating_sub(gauges.fetched.get()));
        gauges.poisoned.set(i64::from(store.poison().is_some()));
        let report = NodeReport {
            node: self.parts.node,
            number: self.reported,
            address: config.advertise.clone(),
            capacity_bytes,
        };
        let report = encode(&report);
        let signature = self.parts.identity.sign(Domain::NodeReport, cluster.id(), &report);
        let request = wire::ReportNodeRequest {
            report: report.into(),
            signature: Bytes::copy_from_slice(signature.as_bytes()),
            used_bytes: totals.bytes,
            chunks: totals.shards,
            missing_chunks: missing.chunks,
            fault: store.fault().unwrap_or_default(),
            quarantined_chunks: missing.quarantined,
            surplus_chunks: surplus,
            surplus_bytes,
            surplus_held_until_ms,
            fetched_chunks: self.fetched,
            descriptor_number: cluster.view().descriptor.number,
            client_address: config
                .clients
                .as_ref()
                .map_or(String::new(), |it| it.advertise.clone()),
            process: Some(told(process.look())),
            mark: history.mark(),
            other_log: history.is_other(),
            lost_chunks: lost,
            successors: self
                .restored_knows
                .map(|known| cluster.successors(known))
                .unwrap_or_default(),
            lost_chunk_ids: lost_ids
                .iter()
                .map(|chunk| Bytes::copy_from_slice(chunk.as_bytes()))
                .collect(),
        };
        // One member may know a later report where the next one is not there.
        let (later, restored_knows) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
        let answer = self
            .members
            .ask(|mut member| {
                let (request, later, restored_knows) = (request.clone(), &later, &restored_knows);
                async move {
                    let answer = member.report_node(request).await;
                    answer.map(tonic::Response::into_inner).inspect_err(|error| {
                        later.fetch_max(later_report(error).unwrap_or(0), Ordering::Relaxed);
                        restored_knows.fetch_min(
                            number_in(error, Reason::Restored).unwrap_or(u64::MAX),
                            Ordering::Relaxed,
                        );
                    })
                }
            })
            .await;
        self.reported = self.reported.max(later.into_inner());
        self.restored_knows = Some(restored_knows.into_inner()).filter(|number| *number < u64::MAX);
        let answer = answer?;
        let timeline = cluster.timeline_after(&answer.descriptors);
        if answer.timeline < timeline {
            return Err(Status::unavailable("the member is from before the latest recovery"));
        }
        if timeline > cluster.timeline() {
            // Before the descriptor is stored, so that a crash in between repeats this.
            history.follow_recovery(store).map_err(|error| Status::internal(error.to_string()))?;
            tracing::warn!(
                timeline,
                "the cluster was recovered from an older state; comparing all chunks with it"
            );
        }
        self.parts.clock.learn(LogTime::from_unix_ms(answer.log_time_ms));
        // Before the layouts: without one, nothing is compared or forgotten.
        if let Err(error) = history.learn(&answer, store).await {
            tracing::warn!(%error, "cannot save the metadata log position");
        }
        // Descriptors first: layouts are checked by the administrators of the one in force.
        for learnt in [
            cluster.learn_descriptors(&answer.descriptors),
            cluster.learn_layouts(&answer.layout, &answer.former_layouts),
        ] {
            if let Err(error) = learnt {
                tracing::warn!(error = &error as &dyn std::error::Error, "ignoring a response");
            }
        }
        let view = cluster.view();
        self.siblings = answer
            .nodes
            .into_iter()
            .filter_map(|node| {
                let id = NodeId::try_from(node.node_id.as_ref()).ok()?;
                Some((id, Sibling { address: node.address, reachable: node.reachable }))
            })
            .filter(|(id, _)| view.names(*id))
            .collect();
        Ok(())
    }

    /// Takes up new rows of the feed and notes what is not here.
    async fn follow(&mut self) -> Result<bool, Failure> {
        let cursor = self.parts.store.index().cursor().map_err(StoreError::from)?;
        let request = wire::ReadFeedRequest {
            node_id: Bytes::copy_from_slice(self.parts.node.as_bytes()),
            after: cursor,
            limit: ROWS_PER_CALL,
            sessions: Vec::new(),
        };
        let answer = self
            .members
            .ask(|mut member| {
                let request = request.clone();
                async move { Ok(member.read_feed(request).await?.into_inner()) }
            })
            .await?;
        self.parts.clock.learn(LogTime::from_unix_ms(answer.log_time_ms));
        if answer.next < cursor {
            self.parts.history.go_back(answer.next, &self.parts.store)?;
            return Ok(true);
        }
        if answer.next == cursor {
            return Ok(false);
        }
        let rows: Vec<ChunkId> = answer
            .rows
            .iter()
            .filter_map(|row| ChunkId::try_from(row.chunk_id.as_ref()).ok())
            .collect();
        self.parts.store.take_up(&rows, &[], now_unix_ms(), Some(answer.next))?;
        Ok(answer.more)
    }

    /// Fetches some of what is missing. Says whether anything came.
    async fn pull(&mut self) -> Result<bool, Failure> {
        let Wanted { here, wanted, next } = self.list_wanted()?;
        if !here.is_empty() {
            let store = self.parts.store.clone();
            off_the_async_threads(move || store.verify_missing(&here)).await??;
        }
        let view = self.parts.cluster.view();
        let Plan { asked, rest } =
            plan(view.layouts(), self.parts.node, &self.siblings, &wanted, self.turn.pass);
        // The next round goes on where this one ends.
        self.turn = rest.map_or(next, |rest| Turn { from: Some(rest), ..self.turn });
        let streams = asked.iter().flat_map(|(sibling, chunks)| {
            let part = chunks.len().div_ceil(STREAMS_PER_SIBLING).max(1);
            chunks.chunks(part).map(|part| (*sibling, part))
        });
        let pulls =
            streams.map(async |(sibling, chunks)| (sibling, self.pull_from(sibling, chunks).await));
        let (mut verified, mut failure) = (0, None);
        for (sibling, pulled) in join_all(pulls).await {
            match pulled {
                Ok(of_stream) => {
                    verified += of_stream.verified;
                    self.lost.note(sibling, &of_stream.absent);
                }
                Err(Failure::Call(error)) => {
                    tracing::debug!(%sibling, error = error.message(), "a sibling gave no copies");
                }
                Err(error) => failure = Some(error),
            }
        }
        self.fetched += verified;
        match failure {
            Some(failure) => Err(failure),
            None => Ok(verified > 0),
        }
    }

    /// Missing chunks that are to be asked for now, of those whose turn it is. Where there are none,
    /// it is the turn of those with more live holders.
    fn list_wanted(&mut self) -> Result<Wanted, StoreError> {
        let Parts { store, config, cluster, node, .. } = &self.parts;
        let view = cluster.view();
        // Room for what is quarantined has been counted before; that is fetched all the same.
        let is_at_capacity = store.is_at_capacity();
        let (now, settle_ms) = (now_unix_ms(), as_ms(config.settle));
        let (mut here, mut wanted) = (Vec::new(), Vec::new());
        let mut next = self.turn;
        for _ in 0..ROUND_LOOKS {
            self.turn = next;
            let listed = store.index().missing(self.turn.from.as_ref(), ROUND_CHUNKS)?;
            next = self.turn.after(listed.get(ROUND_CHUNKS - 1).map(|(chunk, _)| *chunk));
            for (chunk, noticed) in listed {
                if live_holders(view.layouts(), *node, &self.siblings, &chunk) != self.turn.holders
                {
                    continue;
                }
                if store.has(&chunk)? {
                    here.push(chunk);
                } else if is_settled(noticed, now, settle_ms)
                    && (noticed == QUARANTINED || !is_at_capacity)
                {
                    wanted.push(chunk);
                }
            }
            if !wanted.is_empty() || !here.is_empty() || next.pass != self.turn.pass {
                break;
            }
        }
        Ok(Wanted { here, wanted, next })
    }

    /// Fetches what one sibling has of these chunks, call by call.
    async fn pull_from(&self, sibling: NodeId, chunks: &[ChunkId]) -> Result<Pulled, Failure> {
        let mut pulled = Pulled::default();
        let Some(Sibling { address, .. }) = self.siblings.get(&sibling) else { return Ok(pulled) };
        let peer = ProcessId::new(ROLE, *sibling.as_bytes()).map_err(unusable)?;
        let channel = self.connections.to_process(address, &peer).map_err(unusable)?;
        let mut client =
            SiblingServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut left = chunks;
        while !left.is_empty() {
            let chunk_ids = left.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
            let request = wire::PullChunksRequest { chunk_ids, grant: Bytes::new() };
            let answer = contained(client.pull_chunks(request)).await?.into_inner();
            // Behind the last one that came the answer was full, or there is nothing.
            let Some(last) = answer.chunks.iter().rposition(|bytes| !bytes.is_empty()) else {
                pulled.absent.extend(left);
                break;
            };
            let (asked, rest) = left.split_at(left.len().min(last + 1));
            left = rest;
            let absent = asked.iter().zip(&answer.chunks).filter(|(_, bytes)| bytes.is_empty());
            pulled.absent.extend(absent.map(|(chunk, _)| *chunk));
            pulled.verified += self.keep(sibling, asked, answer.chunks).await?;
        }
        Ok(pulled)
    }

    /// Keeps what a sibling gave for these chunks, and reads it back.
    async fn keep(
        &self,
        sibling: NodeId,
        asked: &[ChunkId],
        given: Vec<Bytes>,
    ) -> Result<u64, Failure> {
        let mut good = Vec::new();
        for (id, bytes) in asked.iter().zip(given) {
            if bytes.is_empty() {
                continue;
            }
            match SealedChunk::check(*id, bytes) {
                Ok(chunk) => good.push(chunk),
                Err(error) => {
                    tracing::warn!(%sibling, %error, "another storage node returned a corrupt chunk");
                    if let Some(audit) = &self.parts.audit {
                        audit.write(Event::against_server(ROLE, "wrong_chunk", sibling.as_bytes()));
                    }
                }
            }
        }
        if good.is_empty() {
            return Ok(0);
        }
        let ids: Vec<ChunkId> = good.iter().map(SealedChunk::id).collect();
        let clock = &self.parts.clock;
        let keep_until = clock.now().unwrap_or(LogTime::ZERO).plus_ms(clock.hold_ms());
        self.parts.store.put(good, keep_until).await?;
        let store = self.parts.store.clone();
        let verified = off_the_async_threads(move || store.verify_missing(&ids)).await??;
        tracing::debug!(%sibling, chunks = verified, "copies fetched");
        Ok(verified)
    }
}

fn told(status: ProcessStatus) -> wire::ProcessStatus {
    wire::ProcessStatus {
        certificate_expiry_ms: status.certificate_expiry_ms,
        certificate_start_ms: status.certificate_start_ms,
        volume_size_bytes: status.volume_size_bytes,
        volume_free_bytes: status.volume_free_bytes,
        clock_ms: status.clock_ms,
    }
}

/// What came of asking one sibling.
#[derive(Default)]
struct Pulled {
    /// How many chunks are here now.
    verified: u64,
    /// What it does not have.
    absent: Vec<ChunkId>,
}

/// What one round found.
struct Wanted {
    /// They came, and are to be read back.
    here: Vec<ChunkId>,
    wanted: Vec<ChunkId>,
    /// Where the round after it begins.
    next: Turn,
}

impl Turn {
    /// The turn after this one, which ended with `end`; with none, all that is missing was looked
    /// through for it.
    fn after(self, end: Option<ChunkId>) -> Self {
        match end {
            Some(_) => Self { from: end, ..self },
            None if self.holders < HOLDERS_COUNTED_MAX => {
                Self { holders: self.holders + 1, from: None, ..self }
            }
            None => Self { pass: self.pass.wrapping_add(1), holders: 0, from: None },
        }
    }
}

/// Whether whoever writes a chunk has had the time to bring it here since it was noticed as missing. What was noticed
/// by a clock that was ahead is not to wait until it is as late as that.
fn is_settled(noticed_unix_ms: u64, now_unix_ms: u64, settle_ms: u64) -> bool {
    noticed_unix_ms.abs_diff(now_unix_ms) >= settle_ms
}

/// The number of the later report for whose sake one was refused. A member may say any; from half of all numbers on
/// there would soon be none left to go on with.
fn later_report(refusal: &Status) -> Option<u64> {
    number_in(refusal, Reason::StaleReport).filter(|number| *number < u64::MAX / 2)
}

/// The fact `number` of a refusal for this reason.
fn number_in(refusal: &Status, code: Reason) -> Option<u64> {
    reason_of(refusal).filter(|reason| reason.code == code)?.metadata.get("number")?.parse().ok()
}

fn is_there(node: NodeId, siblings: &BTreeMap<NodeId, Sibling>, other: &NodeId) -> bool {
    *other != node && siblings.get(other).is_some_and(|it| it.reachable)
}

fn unusable(error: impl std::fmt::Display) -> Failure {
    Failure::Call(Status::unavailable(error.to_string()))
}

pub(crate) fn as_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
