//! Peer selection for the chunks of one file. The cluster lists the peers that hold or are downloading the file. A peer
//! that fails or is slow is dropped for this file.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::{ChunkId, InodeId};
use coffer_proto::v1 as pb;
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};

use super::division::{ChunkAssignment, highest_ranked};
use super::{Peer, PeerId, PeerPool, PeerReply};
use crate::local::cache::ChunkCache;
use crate::metadata::verify::id_bytes;

/// Smaller files come from the servers, because peer discovery takes as long as the download.
pub(crate) const FILE_BYTES_MIN: u64 = 1 << 20;
/// Downloads of at least this size wait briefly for other peers that start the same download.
const RENDEZVOUS_BYTES_MIN: u64 = 64 << 20;
const RENDEZVOUS_WAIT: Duration = Duration::from_millis(250);
/// Maximum interval between source refreshes. Early refreshes are more frequent, to find peers that start at the same
/// time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before polling a peer that does not have its chunk yet.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for a peer that has paused serving. Exceeds a leader election or a disk flush.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Lower bound on the estimated time for a peer to fetch a chunk from the servers. Peers are awaited for twice the
/// estimate.
const FETCH_ESTIMATE_MIN: Duration = Duration::from_secs(1);
/// A peer counts as slow if a chunk request queues this long, which corresponds to under 10 MiB/s.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// If the servers deliver a chunk within this time, prefer them to a slow peer.
const FAST_SERVER_LATENCY: Duration = Duration::from_secs(1);
/// How long to wait for a busy peer if the servers are slow too, or have lost the chunk.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum peer connections for one file.
const SOURCES_MAX: usize = 64;

impl PeerPool {
    /// Finds peers that hold a version of a file. `None` if the file is too small or peers are disabled. Set `waits`
    /// for an unordered download of the whole file, which can wait for peers that are still downloading.
    pub(crate) async fn of_file(
        self: &Arc<Self>,
        (inode, version): (InodeId, u64),
        length: u64,
        waits: bool,
    ) -> Option<Arc<FileSources>> {
        if length < FILE_BYTES_MIN || !self.connection.transport.takes_from_peers() {
            return None;
        }
        let cache = {
            let sources = Arc::clone(self);
            tokio::task::spawn_blocking(move || sources.cache()).await.ok()?
        };
        let (sources, state) = (Arc::clone(self), Mutex::default());
        let file_sources = Arc::new(FileSources { sources, inode, version, cache, waits, state });
        file_sources.refresh().await;
        if waits && length >= RENDEZVOUS_BYTES_MIN && file_sources.state().assignment.own.is_some()
        {
            sleep(RENDEZVOUS_WAIT).await;
            file_sources.refresh().await;
        }
        Some(file_sources)
    }
}

/// The peers that can supply one version of a file.
pub(crate) struct FileSources {
    sources: Arc<PeerPool>,
    inode: InodeId,
    version: u64,
    cache: Option<Arc<ChunkCache>>,
    /// Whether to wait for a peer that does not have its chunk yet.
    waits: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    assignment: ChunkAssignment,
    /// Incremented whenever `assignment` changes.
    changes: u64,
    peers: BTreeMap<PeerId, Peer>,
    /// Peers that hold the complete file.
    whole: BTreeSet<PeerId>,
    /// Peers that were dropped from the assignment.
    dropped: BTreeSet<PeerId>,
    /// The subset of `dropped` that is only slow. These peers are still used when they have a free call permit.
    slow: BTreeSet<PeerId>,
    marked_slow_at: Option<Instant>,
    /// Chunks in flight from the servers, with their start times.
    server_fetches: HashMap<ChunkId, Instant>,
    /// The latency of the last chunk from the servers, and whether any chunk arrived quickly.
    server_latency: Duration,
    servers_are_fast: bool,
    /// When fetching started, and when the sources were last refreshed.
    began: Option<Instant>,
    refreshed_at: Option<Instant>,
    chunks: Vec<ChunkId>,
}

impl State {
    fn source_of(&self, chunk: &ChunkId) -> Option<(PeerId, Peer)> {
        let complete = || highest_ranked(self.whole.difference(&self.dropped), chunk);
        let id = self.assignment.remote_owner(chunk).or_else(complete)?;
        Some((id, self.peers.get(&id)?.clone()))
    }

    fn holders(&self) -> impl Iterator<Item = (PeerId, Peer)> {
        self.whole.iter().filter_map(|id| Some((*id, self.peers.get(id)?.clone())))
    }

    /// Drops a peer, which reassigns its chunks.
    fn drop_peer(&mut self, id: PeerId) {
        self.dropped.insert(id);
        self.slow.remove(&id);
        if self.assignment.others.remove(&id) {
            self.changes += 1;
        }
    }

    /// Marks a peer as slow. Only one is dropped at a time, because the others may merely be waiting for it.
    fn mark_slow(&mut self, id: PeerId) {
        if !self.dropped.contains(&id)
            && self.marked_slow_at.is_none_or(|at| at.elapsed() > FETCH_ESTIMATE_MIN)
        {
            self.drop_peer(id);
            self.slow.insert(id);
            self.marked_slow_at = Some(Instant::now());
        }
    }

    fn record_arrival(&mut self, chunk: &ChunkId) {
        if let Some(since) = self.server_fetches.remove(chunk) {
            self.server_latency = since.elapsed();
            self.servers_are_fast |= self.server_latency < FAST_SERVER_LATENCY;
        }
    }

    /// Estimates how long a peer needs to fetch a chunk from the servers, assuming that it shares this machine's link.
    fn fetch_estimate(&self) -> Duration {
        self.server_fetches
            .values()
            .map(Instant::elapsed)
            .fold(self.server_latency.max(FETCH_ESTIMATE_MIN), Duration::max)
    }

    /// Whether the peer owns the chunk only because this machine dropped the original owner. If so, the peer may never
    /// fetch it.
    fn is_fallback_owner(&self, id: &PeerId, chunk: &ChunkId) -> bool {
        highest_ranked(self.dropped.iter().chain([id]), chunk) != Some(*id)
    }
}

impl FileSources {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queries the cluster for the file's sources and connects to new ones.
    async fn refresh(&self) {
        self.state().refreshed_at = Some(Instant::now());
        let connection = &self.sources.connection;
        let Some(peers) = connection.transport.peers() else { return };
        let file = pb::VersionOfFile { inode: id_bytes(self.inode), version: self.version };
        let request = pb::FindSourcesRequest { files: vec![file], fetching: self.waits };
        let login = connection.login();
        let response = peers.find_sources(Some(&login.credentials), request);
        let response = match timeout(REFRESH_TIMEOUT, response).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                tracing::debug!(error = error.message(), "cannot look up peers for file");
                return;
            }
            Err(_) => return,
        };
        let listed =
            response.sources.iter().take(SOURCES_MAX).map(|source| (peer_id(source), source));
        let connected = listed.map(|(id, source)| async move {
            let is_wanted = !self.sources.corrupt_peers.lock().contains(&id);
            let peer = if is_wanted { self.sources.connect_peer(id, source).await } else { None };
            peer.map(|peer| (id, peer))
        });
        let mut connected: BTreeMap<PeerId, Peer> =
            join_all(connected).await.into_iter().flatten().collect();
        let complete = response.files.first().map_or(&[][..], |file| &file.whole[..]);
        let at =
            |position: &u32| response.sources.get(usize::try_from(*position).unwrap_or(usize::MAX));
        let mut complete: BTreeSet<PeerId> = complete
            .iter()
            .filter_map(at)
            .map(peer_id)
            .filter(|id| connected.contains_key(id))
            .collect();
        let mut state = self.state();
        // Keep known peers: a new leader lists none for a few seconds. A peer that is really gone fails on its next
        // request.
        let banned = self.sources.corrupt_peers.lock().clone();
        let known = state.peers.iter().filter(|(id, _)| !banned.contains(id));
        for (id, peer) in known.take(SOURCES_MAX.saturating_sub(connected.len())) {
            connected.entry(*id).or_insert_with(|| peer.clone());
            complete.extend(state.whole.get(id));
        }
        let is_active = |id: &PeerId| connected.contains_key(id) && !state.dropped.contains(id);
        let own_peer_id = <[u8; 32]>::try_from(&response.own[..]).ok().map(PeerId::from_bytes);
        let own_peer_id = own_peer_id.or(state.assignment.own);
        let others = connected.keys().copied().filter(is_active);
        let others = match own_peer_id {
            // Prefer peers with the complete file to those still downloading it.
            None if complete.iter().any(is_active) => {
                complete.iter().copied().filter(is_active).collect()
            }
            _ => others.collect(),
        };
        if (state.assignment.own, &state.assignment.others) != (own_peer_id, &others) {
            state.changes += 1;
        }
        state.assignment = ChunkAssignment { own: own_peer_id, others };
        (state.peers, state.whole) = (connected, complete);
    }

    /// Refreshes the sources in the background, if a refresh is due.
    fn refresh_if_due(self: &Arc<Self>) {
        let mut state = self.state();
        let elapsed = state.began.get_or_insert_with(Instant::now).elapsed();
        let pause = REFRESH_INTERVAL.min(RENDEZVOUS_WAIT + elapsed / 2);
        if state.refreshed_at.is_some_and(|at| at.elapsed() < pause) {
            return;
        }
        state.refreshed_at = Some(Instant::now());
        drop(state);
        let sources = Arc::clone(self);
        tokio::spawn(async move { sources.refresh().await });
    }

    /// A counter that increases whenever the set of peers changes.
    pub(crate) fn changes(&self) -> u64 {
        self.state().changes
    }

    /// Moves this machine's own chunks to the front of the fetch order.
    pub(crate) fn order<T>(
        &self,
        slots: VecDeque<T>,
        chunk: impl Fn(&T) -> Option<ChunkId>,
    ) -> VecDeque<T> {
        let assignment = self.state().assignment.clone();
        assignment.order(slots, chunk)
    }

    /// Fetches a chunk from the local cache or a peer, and returns the peer's ID if one supplied it. `None` means that
    /// the caller must use the servers.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        ticket: &Bytes,
        chunk: ChunkId,
    ) -> Option<(Option<PeerId>, Bytes)> {
        if let Some(cache) = self.cache.clone() {
            let cached =
                tokio::task::spawn_blocking(move || cache.get(&chunk)).await.ok().flatten();
            if let Some(cached) = cached {
                return Some((None, cached.into()));
            }
        }
        let reply = self.fetch_from_peers(ticket, chunk).await;
        if reply.is_none() {
            self.state().server_fetches.insert(chunk, Instant::now());
        }
        reply.map(|(id, bytes)| (Some(id), bytes))
    }

    async fn fetch_from_peers(
        self: &Arc<Self>,
        ticket: &Bytes,
        chunk: ChunkId,
    ) -> Option<(PeerId, Bytes)> {
        let began = Instant::now();
        loop {
            self.refresh_if_due();
            let Some(source) = self.state().source_of(&chunk) else { break };
            match self.wait_for(&source, ticket, chunk).await {
                PeerReply::Bytes(bytes) => return Some((source.0, bytes)),
                PeerReply::NotYet if !self.waits => return None,
                PeerReply::NotYet if self.state().is_fallback_owner(&source.0, &chunk) => {
                    return None;
                }
                // Keep waiting: dropping a peer that is also downloading makes the servers send its chunks twice.
                PeerReply::NotYet | PeerReply::Busy
                    if began.elapsed() < PAUSE_MAX && !self.state().whole.contains(&source.0) => {}
                PeerReply::NotYet => self.state().mark_slow(source.0),
                PeerReply::Busy if self.state().servers_are_fast => {
                    self.state().mark_slow(source.0)
                }
                // Probe the servers' speed with one chunk at a time.
                PeerReply::Busy if self.state().server_fetches.is_empty() => return None,
                PeerReply::Busy if began.elapsed() > BUSY_WAIT_MAX => return None,
                PeerReply::Busy => {}
                PeerReply::Paused if began.elapsed() < PAUSE_MAX => sleep(POLL_INTERVAL).await,
                PeerReply::Paused | PeerReply::Failed => self.state().drop_peer(source.0),
            }
        }
        let source = {
            let state = self.state();
            let is_free = |peer: &Peer| peer.calls.available_permits() > 0;
            state.holders().find(|(id, peer)| state.slow.contains(id) && is_free(peer))?
        };
        match self.sources.get(&source, ticket, chunk, Duration::ZERO).await {
            PeerReply::Bytes(bytes) => return Some((source.0, bytes)),
            PeerReply::Busy | PeerReply::Paused => {}
            PeerReply::NotYet | PeerReply::Failed => self.state().drop_peer(source.0),
        }
        None
    }

    /// Polls one peer until it has the chunk or the wait times out.
    async fn wait_for(&self, source: &(PeerId, Peer), ticket: &Bytes, chunk: ChunkId) -> PeerReply {
        let began = Instant::now();
        let is_awaited = || {
            let state = self.state();
            began.elapsed() < state.fetch_estimate() * 2 && !state.dropped.contains(&source.0)
        };
        while is_awaited() {
            match self.sources.get(source, ticket, chunk, SLOW_AFTER).await {
                PeerReply::NotYet if !self.waits => return PeerReply::NotYet,
                PeerReply::NotYet => sleep(POLL_INTERVAL).await,
                reply => return reply,
            }
        }
        PeerReply::NotYet
    }

    /// Fetches and verifies a chunk that the storage nodes have lost, from any peer with the complete file, however
    /// slow.
    pub(crate) async fn fetch_lost(&self, ticket: &Bytes, chunk: ChunkId) -> Option<Bytes> {
        let holders: Vec<_> = self.state().holders().collect();
        for holder in holders {
            let (began, mut reply) = (Instant::now(), PeerReply::Busy);
            while matches!(reply, PeerReply::Busy) && began.elapsed() < BUSY_WAIT_MAX {
                reply = self.sources.get(&holder, ticket, chunk, SLOW_AFTER).await;
            }
            let PeerReply::Bytes(bytes) = reply else { continue };
            match SealedChunk::check(chunk, bytes) {
                Ok(sealed) => return Some(sealed.into_bytes()),
                Err(_) => self.ban_peer(holder.0),
            }
        }
        None
    }

    /// Bans a peer that returned a corrupt chunk, for the rest of the session.
    pub(crate) fn ban_peer(&self, id: PeerId) {
        tracing::warn!(peer = %id, "peer returned a corrupt chunk; skipping this peer");
        self.sources.corrupt_peers.lock().insert(id);
        let mut state = self.state();
        state.drop_peer(id);
        state.whole.remove(&id);
    }

    /// Records the arrival of a verified chunk, and caches it for other peers.
    pub(crate) fn cache_chunk(&self, chunk: ChunkId, sealed: &[u8]) {
        self.state().record_arrival(&chunk);
        if let Some(cache) = &self.cache {
            cache.put(&chunk, sealed);
            self.state().chunks.push(chunk);
        }
    }

    /// Marks the file as complete in the cache.
    pub(crate) fn finish(&self) {
        if let Some(cache) = &self.cache {
            let chunks = std::mem::take(&mut self.state().chunks);
            cache.finish(self.inode, self.version, &chunks);
        }
    }
}

fn peer_id(source: &pb::Source) -> PeerId {
    PeerId::of("coffer/v1/peer", &source.certificate)
}
