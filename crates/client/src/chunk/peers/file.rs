//! Which machine is asked for which chunk of one file. The cluster says who has the file or fetches it; a machine that fails
//! or is slow is given up for this file.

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

use super::division::{Division, highest};
use super::{Given, Peer, PeerId, Sources};
use crate::local::cache::ChunkCache;
use crate::metadata::verify::id_bytes;

/// Smaller files come from the servers: to ask who has one takes as long as to fetch it.
pub(crate) const FILE_BYTES_MIN: u64 = 1 << 20;
/// Before a file of this size begins, others that fetch it are waited for a moment.
const TOGETHER_BYTES_MIN: u64 = 64 << 20;
const TOGETHER_WAIT: Duration = Duration::from_millis(250);
/// How often the cluster is asked who has the file: at first more often, for those who begin together.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// How long it may take to say so.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// A machine that does not have its chunk yet is asked again after this time.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// How long a machine may pause: longer than it takes to elect a leader, or to flush a disk.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The least time that others may need for a chunk from the servers. They are waited for twice as long.
const PATIENCE: Duration = Duration::from_secs(1);
/// A machine that keeps a chunk waiting for so long is slow. With the bytes that a session has under way, that is less than
/// 10 MiB a second.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Servers that give a chunk within this time are worth more than waiting for a slow machine.
const SERVERS_QUICK_WITHIN: Duration = Duration::from_secs(1);
/// How long a chunk waits for a busy machine where the servers are slow too, or have lost it.
const PATIENCE_MAX: Duration = Duration::from_secs(30);
/// The most machines that are connected to for one file.
const SOURCES_MAX: usize = 64;

impl Sources {
    /// Looks who has a version of a file. None where it is not worth it. `waits` says that all of it is fetched, in any order.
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
        let found = Arc::new(FileSources { sources, inode, version, cache, waits, state });
        found.ask().await;
        if waits && length >= TOGETHER_BYTES_MIN && found.state().division.own.is_some() {
            sleep(TOGETHER_WAIT).await;
            found.ask().await;
        }
        Some(found)
    }
}

/// Where one version of a file comes from.
pub(crate) struct FileSources {
    sources: Arc<Sources>,
    inode: InodeId,
    version: u64,
    cache: Option<Arc<ChunkCache>>,
    /// Whether a machine that does not have its chunk yet is waited for.
    waits: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    division: Division,
    /// Counts its changes.
    changes: u64,
    peers: BTreeMap<PeerId, Peer>,
    /// Those of them that have the whole file.
    whole: BTreeSet<PeerId>,
    /// Those that take part no more.
    left: BTreeSet<PeerId>,
    /// Those of them that are only slow. No chunk waits for them; they give what they can beside the servers.
    slow: BTreeSet<PeerId>,
    /// When the last one was found slow.
    slowed: Option<Instant>,
    /// Chunks that were left to the servers and have not come yet, and since when.
    at_servers: HashMap<ChunkId, Instant>,
    /// How long the last chunk from there took, and whether any came quickly.
    servers_took: Duration,
    servers_are_quick: bool,
    /// When the cluster was first asked, and last.
    began: Option<Instant>,
    asked: Option<Instant>,
    /// Chunks that were fetched.
    chunks: Vec<ChunkId>,
}

impl State {
    /// The machine that a chunk waits for.
    fn source_of(&self, chunk: &ChunkId) -> Option<(PeerId, Peer)> {
        let whole = || highest(self.whole.difference(&self.left), chunk);
        let id = self.division.home(chunk).or_else(whole)?;
        Some((id, self.peers.get(&id)?.clone()))
    }

    /// The machines that have the whole file.
    fn holders(&self) -> impl Iterator<Item = (PeerId, Peer)> {
        self.whole.iter().filter_map(|id| Some((*id, self.peers.get(id)?.clone())))
    }

    /// A machine takes part no more. Its chunks get other homes.
    fn leave(&mut self, id: PeerId) {
        self.left.insert(id);
        self.slow.remove(&id);
        if self.division.others.remove(&id) {
            self.changes += 1;
        }
    }

    /// A machine has kept a chunk waiting. One is given up at a time: the others may only have waited for this one.
    fn note_slow(&mut self, id: PeerId) {
        if !self.left.contains(&id) && self.slowed.is_none_or(|at| at.elapsed() > PATIENCE) {
            self.leave(id);
            self.slow.insert(id);
            self.slowed = Some(Instant::now());
        }
    }

    fn note_arrived(&mut self, chunk: &ChunkId) {
        if let Some(since) = self.at_servers.remove(chunk) {
            self.servers_took = since.elapsed();
            self.servers_are_quick |= self.servers_took < SERVERS_QUICK_WITHIN;
        }
    }

    /// How long others may need for a chunk from the servers: they probably share this machine's line.
    fn patience(&self) -> Duration {
        self.at_servers
            .values()
            .map(Instant::elapsed)
            .fold(self.servers_took.max(PATIENCE), Duration::max)
    }

    /// Whether a chunk is asked of a machine only because its first home was given up. That machine may not have given it up.
    fn is_stand_in(&self, id: &PeerId, chunk: &ChunkId) -> bool {
        highest(self.left.iter().chain([id]), chunk) != Some(*id)
    }
}

impl FileSources {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Asks the cluster who has the file, and connects to those that are new.
    async fn ask(&self) {
        self.state().asked = Some(Instant::now());
        let connection = &self.sources.connection;
        let Some(peers) = connection.transport.peers() else { return };
        let file = pb::VersionOfFile { inode: id_bytes(self.inode), version: self.version };
        let request = pb::FindSourcesRequest { files: vec![file], fetching: self.waits };
        let login = connection.login();
        let answer = peers.find_sources(Some(&login.credentials), request);
        let answer = match timeout(ASK_TIMEOUT, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => {
                tracing::debug!(error = error.message(), "nobody says who has the file");
                return;
            }
            Err(_) => return,
        };
        let named = answer.sources.iter().take(SOURCES_MAX).map(|source| (peer_id(source), source));
        let reached = named.map(|(id, source)| async move {
            let is_wanted = !self.sources.liars.lock().contains(&id);
            let peer = if is_wanted { self.sources.reach(id, source).await } else { None };
            peer.map(|peer| (id, peer))
        });
        let mut reached: BTreeMap<PeerId, Peer> =
            join_all(reached).await.into_iter().flatten().collect();
        let whole = answer.files.first().map_or(&[][..], |file| &file.whole[..]);
        let at = |place: &u32| answer.sources.get(usize::try_from(*place).unwrap_or(usize::MAX));
        let mut whole: BTreeSet<PeerId> = whole
            .iter()
            .filter_map(at)
            .map(peer_id)
            .filter(|id| reached.contains_key(id))
            .collect();
        let mut state = self.state();
        // A new leader knows nobody for some seconds. A machine that is really gone fails when it is asked.
        let liars = self.sources.liars.lock().clone();
        let known = state.peers.iter().filter(|(id, _)| !liars.contains(id));
        for (id, peer) in known.take(SOURCES_MAX.saturating_sub(reached.len())) {
            reached.entry(*id).or_insert_with(|| peer.clone());
            whole.extend(state.whole.get(id));
        }
        let is_in = |id: &PeerId| reached.contains_key(id) && !state.left.contains(id);
        let own = <[u8; 32]>::try_from(&answer.own[..]).ok().map(PeerId::from_bytes);
        let own = own.or(state.division.own);
        let others = reached.keys().copied().filter(is_in);
        let others = match own {
            // Who has all of it gives more than who fetches it.
            None if whole.iter().any(is_in) => whole.iter().copied().filter(is_in).collect(),
            _ => others.collect(),
        };
        if (state.division.own, &state.division.others) != (own, &others) {
            state.changes += 1;
        }
        state.division = Division { own, others };
        (state.peers, state.whole) = (reached, whole);
    }

    /// Asks again, behind the caller's back, if that was long ago.
    fn ask_if_due(self: &Arc<Self>) {
        let mut state = self.state();
        let age = state.began.get_or_insert_with(Instant::now).elapsed();
        let pause = ASK_EVERY.min(TOGETHER_WAIT + age / 2);
        if state.asked.is_some_and(|asked| asked.elapsed() < pause) {
            return;
        }
        state.asked = Some(Instant::now());
        drop(state);
        let own = Arc::clone(self);
        tokio::spawn(async move { own.ask().await });
    }

    /// Counts how often it has changed who takes part.
    pub(crate) fn changes(&self) -> u64 {
        self.state().changes
    }

    /// Puts slots into the order in which they are best fetched.
    pub(crate) fn order<T>(
        &self,
        slots: VecDeque<T>,
        chunk: impl Fn(&T) -> Option<ChunkId>,
    ) -> VecDeque<T> {
        let division = self.state().division.clone();
        division.order(slots, chunk)
    }

    /// A chunk that is not of the servers: from this machine's own disk, or from another machine, which is named. None where the
    /// servers are to be asked.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        ticket: &Bytes,
        chunk: ChunkId,
    ) -> Option<(Option<PeerId>, Bytes)> {
        if let Some(cache) = self.cache.clone() {
            let own = tokio::task::spawn_blocking(move || cache.get(&chunk)).await.ok().flatten();
            if let Some(own) = own {
                return Some((None, own.into()));
            }
        }
        let given = self.fetch_from_others(ticket, chunk).await;
        if given.is_none() {
            self.state().at_servers.insert(chunk, Instant::now());
        }
        given.map(|(id, bytes)| (Some(id), bytes))
    }

    async fn fetch_from_others(
        self: &Arc<Self>,
        ticket: &Bytes,
        chunk: ChunkId,
    ) -> Option<(PeerId, Bytes)> {
        let began = Instant::now();
        loop {
            self.ask_if_due();
            let Some(source) = self.state().source_of(&chunk) else { break };
            match self.wait_for(&source, ticket, chunk).await {
                Given::Bytes(bytes) => return Some((source.0, bytes)),
                Given::NotYet if !self.waits => return None,
                Given::NotYet if self.state().is_stand_in(&source.0, &chunk) => return None,
                // To give up a machine that fetches too makes the servers send its share again.
                Given::NotYet | Given::Busy
                    if began.elapsed() < PAUSE_MAX && !self.state().whole.contains(&source.0) => {}
                Given::NotYet => self.state().note_slow(source.0),
                Given::Busy if self.state().servers_are_quick => self.state().note_slow(source.0),
                // One chunk at a time finds out whether the servers are any better.
                Given::Busy if self.state().at_servers.is_empty() => return None,
                Given::Busy if began.elapsed() > PATIENCE_MAX => return None,
                Given::Busy => {}
                Given::Paused if began.elapsed() < PAUSE_MAX => sleep(ASK_AGAIN).await,
                Given::Paused | Given::Failed => self.state().leave(source.0),
            }
        }
        let source = {
            let state = self.state();
            let is_free = |peer: &Peer| peer.calls.available_permits() > 0;
            state.holders().find(|(id, peer)| state.slow.contains(id) && is_free(peer))?
        };
        match self.sources.get(&source, ticket, chunk, Duration::ZERO).await {
            Given::Bytes(bytes) => return Some((source.0, bytes)),
            Given::Busy | Given::Paused => {}
            Given::NotYet | Given::Failed => self.state().leave(source.0),
        }
        None
    }

    /// Asks one machine until it has the chunk, or has kept it waiting for too long.
    async fn wait_for(&self, source: &(PeerId, Peer), ticket: &Bytes, chunk: ChunkId) -> Given {
        let began = Instant::now();
        let is_awaited = || {
            let state = self.state();
            began.elapsed() < state.patience() * 2 && !state.left.contains(&source.0)
        };
        while is_awaited() {
            match self.sources.get(source, ticket, chunk, SLOW_AFTER).await {
                Given::NotYet if !self.waits => return Given::NotYet,
                Given::NotYet => sleep(ASK_AGAIN).await,
                given => return given,
            }
        }
        Given::NotYet
    }

    /// A chunk that the storage nodes have lost, checked, from any machine that has the whole file, however slow it is.
    pub(crate) async fn fetch_lost(&self, ticket: &Bytes, chunk: ChunkId) -> Option<Bytes> {
        let holders: Vec<_> = self.state().holders().collect();
        for holder in holders {
            let (began, mut given) = (Instant::now(), Given::Busy);
            while matches!(given, Given::Busy) && began.elapsed() < PATIENCE_MAX {
                given = self.sources.get(&holder, ticket, chunk, SLOW_AFTER).await;
            }
            let Given::Bytes(bytes) = given else { continue };
            match SealedChunk::check(chunk, bytes) {
                Ok(sealed) => return Some(sealed.into_bytes()),
                Err(_) => self.lied(holder.0),
            }
        }
        None
    }

    /// What a machine gave was not the chunk. It is not asked for anything again.
    pub(crate) fn lied(&self, id: PeerId) {
        tracing::warn!(peer = %id, "peer returned a corrupt chunk; skipping this peer");
        self.sources.liars.lock().insert(id);
        let mut state = self.state();
        state.leave(id);
        state.whole.remove(&id);
    }

    /// Keeps a chunk that was checked for other machines.
    pub(crate) fn keep(&self, chunk: ChunkId, sealed: &[u8]) {
        self.state().note_arrived(&chunk);
        if let Some(cache) = &self.cache {
            cache.put(&chunk, sealed);
            self.state().chunks.push(chunk);
        }
    }

    /// The whole file was fetched.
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
