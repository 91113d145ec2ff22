//! Replica repair: fetches committed chunks that are assigned to this node but missing.
//!
//! Between heartbeats, the worker follows the feed of committed chunks from a durable cursor, marks absent ones as
//! missing and pulls them from other nodes. A new chunk may still be in flight from a gateway, so it gets a grace
//! period. A fetched chunk counts as missing until it has been read back from disk.
//!
//! [`plan()`] is the pure policy that chooses a source for each chunk.

mod heartbeat;
mod lost;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::time::LogTime;
use coffer_proto::internal::sibling_service_client::SiblingServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, internal as wire};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::observe::audit::{AuditLog, Event};
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::LiveTls;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::ProcessId;
use futures_util::future::join_all;
use tokio::time::Instant;
use tonic::Status;

pub(crate) use self::heartbeat::Gauges;
use self::lost::Lost;
use self::plan::{Plan, live_holders, plan};
use crate::catch_up::{CaughtUp, Wait};
use crate::clock::{LogClock, now_unix_ms};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::disk::Disk;
use crate::history::History;
use crate::index::QUARANTINED;
use crate::members::{Connections, Failure, Members};
use crate::run::ROLE;
use crate::store::{Store, StoreError, run_blocking};

/// Minimum retry interval after a failed report.
const REPORT_RETRY_MIN: Duration = Duration::from_millis(200);
/// Rows per `ReadFeed` call.
const ROWS_PER_CALL: u32 = 4096;
/// Chunks requested from each other storage node per round. A response holds 4 MiB, so large chunks take several calls.
const PULLS_PER_CALL: usize = 64;
/// Concurrent calls per sibling, so that one response is in transit while another is written.
const STREAMS_PER_SIBLING: usize = 2;
/// Missing chunks listed per batch.
const ROUND_CHUNKS: usize = 512;
/// Each round scans at most this multiple of `ROUND_CHUNKS`.
const ROUND_BATCHES_MAX: usize = 64;

/// Chunks with at least this many live holders have the lowest priority.
const HOLDERS_COUNTED_MAX: usize = 3;

/// Another storage node, as reported by the members.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sibling {
    address: String,
    reachable: bool,
}

/// The background task that reports to the members and repairs replicas.
pub(crate) struct RepairWorker<D: Disk> {
    parts: Parts<D>,
    members: Members,
    connections: Connections,
    siblings: BTreeMap<NodeId, Sibling>,
    cursor: Cursor,
    /// Chunks fetched since startup.
    fetched: u64,
    lost: Lost,
    /// The sequence number of the last status report, or a higher one that the members have seen.
    reported: u64,
    /// The latest descriptor number of a restored member, if one rejected the last report.
    restored_descriptor: Option<u64>,
    /// The catch-up deadline; `None` until a member has responded.
    wait: Option<Wait>,
}

/// The position in the missing list at which the next round starts.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// Completed passes over the missing list.
    pass: usize,
    /// The current priority class: chunks with this many live holders.
    holders: usize,
    from: Option<ChunkId>,
}

/// The repair worker's dependencies.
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
    pub(crate) process: StatusMonitor,
    /// The audit log; `None` in simulations.
    pub(crate) audit: Option<AuditLog>,
}

impl<D: Disk> RepairWorker<D> {
    pub(crate) fn new(parts: Parts<D>, tls: &Arc<LiveTls>) -> Self {
        Self {
            members: Members::new(Arc::clone(&parts.cluster), tls),
            parts,
            connections: Connections::new(tls),
            siblings: BTreeMap::new(),
            cursor: Cursor::default(),
            fetched: 0,
            lost: Lost::default(),
            reported: 0,
            restored_descriptor: None,
            wait: None,
        }
    }

    /// Runs until shutdown, or stops the node if it is removed from the cluster. Reports readiness once a member has
    /// responded and the node has caught up (`catch_up.rs`).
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
                self.update_membership(&reported);
                let pause = match reported {
                    Ok(()) => {
                        self.wait.get_or_insert_with(|| Wait::new(Instant::now()));
                        report_every
                    }
                    Err(error) => {
                        tracing::debug!(error = error.message(), "no member accepted the report");
                        REPORT_RETRY_MIN.max(report_every / 10)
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
                    tracing::debug!(error = error.message(), "cannot read the feed; will retry");
                    poll_every
                }
                Err(Failure::Store(error)) => {
                    tracing::warn!(%error, "cannot fetch missing chunks");
                    // A full or faulty disk will not recover at once. Back off to avoid useless transfers.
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
        if !caught_up.is_set() && wait.is_over(self.fetched, Instant::now()) {
            tracing::warn!(
                "reporting ready although some chunks missing at startup have not been fetched"
            );
            caught_up.note();
        }
        caught_up.is_set() && store.poison().is_none() && !cluster.is_unknown()
    }

    /// Follows the feed, then fetches some missing chunks, even if no member responds. Returns whether more work is
    /// ready.
    async fn round(&mut self) -> Result<bool, Failure> {
        if self.parts.cluster.view().layout().is_none() {
            return Ok(false);
        }
        let followed = match self.follow_feed().await {
            Err(Failure::Store(error)) => return Err(error.into()),
            followed => followed,
        };
        if self.parts.store.poison().is_some() {
            // A poisoned store could not store fetched chunks.
            return followed;
        }
        let pulled = self.pull().await?;
        Ok(followed? || pulled)
    }

    /// Reads new feed rows and marks absent chunks as missing.
    async fn follow_feed(&mut self) -> Result<bool, Failure> {
        let cursor = self.parts.store.index().cursor().map_err(StoreError::from)?;
        let request = wire::ReadFeedRequest {
            node_id: Bytes::copy_from_slice(self.parts.node.as_bytes()),
            after: cursor,
            limit: ROWS_PER_CALL,
            sessions: Vec::new(),
        };
        let response = self
            .members
            .ask(|mut member| {
                let request = request.clone();
                async move { Ok(member.read_feed(request).await?.into_inner()) }
            })
            .await?;
        self.parts.clock.learn(LogTime::from_unix_ms(response.log_time_ms));
        if response.next < cursor {
            self.parts.history.handle_rollback(response.next, &self.parts.store)?;
            return Ok(true);
        }
        if response.next == cursor {
            return Ok(false);
        }
        let rows: Vec<ChunkId> = response
            .rows
            .iter()
            .filter_map(|row| ChunkId::try_from(row.chunk_id.as_ref()).ok())
            .collect();
        self.parts.store.record_expected(&rows, &[], now_unix_ms(), Some(response.next))?;
        Ok(response.more)
    }

    /// Fetches a batch of missing chunks, and returns whether any arrived.
    async fn pull(&mut self) -> Result<bool, Failure> {
        let Wanted { unverified, wanted, next } = self.list_wanted()?;
        if !unverified.is_empty() {
            let store = self.parts.store.clone();
            run_blocking(move || store.verify_missing(&unverified)).await??;
        }
        let view = self.parts.cluster.view();
        let Plan { pulls: pulls_by_sibling, rest } =
            plan(view.layouts(), self.parts.node, &self.siblings, &wanted, self.cursor.pass);
        // The next round resumes where this one ends.
        self.cursor = rest.map_or(next, |rest| Cursor { from: Some(rest), ..self.cursor });
        let streams = pulls_by_sibling.iter().flat_map(|(sibling, chunks)| {
            let part = chunks.len().div_ceil(STREAMS_PER_SIBLING).max(1);
            chunks.chunks(part).map(|part| (*sibling, part))
        });
        let pulls =
            streams.map(async |(sibling, chunks)| (sibling, self.pull_from(sibling, chunks).await));
        let (mut verified, mut failure) = (0, None);
        for (sibling, pulled) in join_all(pulls).await {
            match pulled {
                Ok(stream_result) => {
                    verified += stream_result.verified;
                    self.lost.note(sibling, &stream_result.absent);
                }
                Err(Failure::Call(error)) => {
                    tracing::debug!(%sibling, error = error.message(), "cannot fetch chunks from another node");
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

    /// Lists the missing chunks to fetch now. If the current priority class has none, moves on to chunks with more live
    /// holders.
    fn list_wanted(&mut self) -> Result<Wanted, StoreError> {
        let Parts { store, config, cluster, node, .. } = &self.parts;
        let view = cluster.view();
        // Quarantined chunks already count towards the capacity, so they are fetched even when it is used up.
        let is_at_capacity = store.is_at_capacity();
        let (now, settle_ms) = (now_unix_ms(), as_ms(config.settle));
        let (mut unverified, mut wanted) = (Vec::new(), Vec::new());
        let mut next = self.cursor;
        for _ in 0..ROUND_BATCHES_MAX {
            self.cursor = next;
            let listed = store.index().missing(self.cursor.from.as_ref(), ROUND_CHUNKS)?;
            next = self.cursor.after(listed.get(ROUND_CHUNKS - 1).map(|(chunk, _)| *chunk));
            for (chunk, missing_since_ms) in listed {
                if live_holders(view.layouts(), *node, &self.siblings, &chunk)
                    != self.cursor.holders
                {
                    continue;
                }
                if store.has(&chunk)? {
                    unverified.push(chunk);
                } else if is_settled(missing_since_ms, now, settle_ms)
                    && (missing_since_ms == QUARANTINED || !is_at_capacity)
                {
                    wanted.push(chunk);
                }
            }
            if !wanted.is_empty() || !unverified.is_empty() || next.pass != self.cursor.pass {
                break;
            }
        }
        Ok(Wanted { unverified, wanted, next })
    }

    /// Fetches those of `chunks` that one sibling has, in as many calls as needed.
    async fn pull_from(&self, sibling: NodeId, chunks: &[ChunkId]) -> Result<Pulled, Failure> {
        let mut pulled = Pulled::default();
        let Some(Sibling { address, .. }) = self.siblings.get(&sibling) else { return Ok(pulled) };
        let peer = ProcessId::new(ROLE, *sibling.as_bytes()).map_err(to_unavailable)?;
        let channel = self.connections.to_process(address, &peer).map_err(to_unavailable)?;
        let mut client =
            SiblingServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut remaining = chunks;
        while !remaining.is_empty() {
            let chunk_ids =
                remaining.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
            let request = wire::PullChunksRequest { chunk_ids, grant: Bytes::new() };
            let response = catch_decode_panic(client.pull_chunks(request)).await?.into_inner();
            // Empty entries after the last returned chunk may only mean that the response was full.
            let Some(last) = response.chunks.iter().rposition(|bytes| !bytes.is_empty()) else {
                pulled.absent.extend(remaining);
                break;
            };
            let (requested, rest) = remaining.split_at(remaining.len().min(last + 1));
            remaining = rest;
            let absent =
                requested.iter().zip(&response.chunks).filter(|(_, bytes)| bytes.is_empty());
            pulled.absent.extend(absent.map(|(chunk, _)| *chunk));
            pulled.verified += self.store_fetched(sibling, requested, response.chunks).await?;
        }
        Ok(pulled)
    }

    /// Verifies and stores chunks from a sibling, and reads them back.
    async fn store_fetched(
        &self,
        sibling: NodeId,
        requested: &[ChunkId],
        received: Vec<Bytes>,
    ) -> Result<u64, Failure> {
        let mut valid = Vec::new();
        for (id, bytes) in requested.iter().zip(received) {
            if bytes.is_empty() {
                continue;
            }
            match SealedChunk::check(*id, bytes) {
                Ok(chunk) => valid.push(chunk),
                Err(error) => {
                    tracing::warn!(%sibling, %error, "another storage node returned a corrupt chunk");
                    if let Some(audit) = &self.parts.audit {
                        audit.write(Event::against_server(ROLE, "wrong_chunk", sibling.as_bytes()));
                    }
                }
            }
        }
        if valid.is_empty() {
            return Ok(0);
        }
        let ids: Vec<ChunkId> = valid.iter().map(SealedChunk::id).collect();
        let clock = &self.parts.clock;
        let keep_until = clock.now().unwrap_or(LogTime::ZERO).plus_ms(clock.hold_ms());
        self.parts.store.put(valid, keep_until).await?;
        let store = self.parts.store.clone();
        let verified = run_blocking(move || store.verify_missing(&ids)).await??;
        tracing::debug!(%sibling, chunks = verified, "copies fetched");
        Ok(verified)
    }
}

/// The result of pulling from one sibling.
#[derive(Default)]
struct Pulled {
    /// Chunks stored and read back.
    verified: u64,
    /// Chunks that the sibling does not have.
    absent: Vec<ChunkId>,
}

/// The missing chunks selected for one round.
struct Wanted {
    /// Chunks that are already stored, but not yet read back.
    unverified: Vec<ChunkId>,
    wanted: Vec<ChunkId>,
    /// Where the next round starts.
    next: Cursor,
}

impl Cursor {
    /// The cursor after a batch that ended at `end`. `None` means that the priority class is exhausted.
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

/// Whether the grace period since a chunk was found missing has passed. The absolute difference keeps a timestamp from
/// a fast clock from delaying the repair.
fn is_settled(noticed_unix_ms: u64, now_unix_ms: u64, settle_ms: u64) -> bool {
    noticed_unix_ms.abs_diff(now_unix_ms) >= settle_ms
}

fn is_reachable_sibling(
    node: NodeId,
    siblings: &BTreeMap<NodeId, Sibling>,
    other: &NodeId,
) -> bool {
    *other != node && siblings.get(other).is_some_and(|it| it.reachable)
}

fn to_unavailable(error: impl std::fmt::Display) -> Failure {
    Failure::Call(Status::unavailable(error.to_string()))
}

pub(crate) fn as_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
