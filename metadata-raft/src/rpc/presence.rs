//! Tracks which peers are online and which files they hold. These are only hints, kept in the leader's memory; peers
//! resend them after a change of leader.
//!
//! [`Presence`] is the table, and takes the current time as an argument. [`serve`] implements the RPCs and access
//! control.

mod serve;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::session::CertificateHash;
use coffer_proto::FILES_PER_PEER;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{broadcast, watch};

pub(crate) use self::serve::PeerCalls;

/// Heartbeat interval while there are few peers.
const HEARTBEAT_MIN: Duration = Duration::from_secs(5);
/// Target heartbeat rate of all peers together.
const HEARTBEATS_PER_SECOND: u32 = 200;
/// Missed heartbeats after which a peer is offline.
const MISSED_HEARTBEATS_MAX: u32 = 3;
/// Maximum peers per cluster and per user.
const PEERS_MAX: usize = 10_000;
const PEERS_PER_USER: usize = 16;
/// Maximum files tracked across all peers.
const FILES_MAX: usize = 1_000_000;
/// A peer counts as fetching a file for this long after asking for it.
const FETCH_TTL: Duration = Duration::from_secs(10);
/// Maximum concurrent fetches tracked per peer.
const FETCHES_PER_PEER: usize = 64;
/// Rate limit on message notifications per sender. Further messages are delivered without one.
const NOTIFICATIONS_MAX: u32 = 20;
const NOTIFICATION_WINDOW: Duration = Duration::from_secs(10);
/// Maximum watch streams per user.
const WATCHERS_PER_USER: usize = 32;
/// Peers that fetch the same file are grouped into blocks of this size, and learn only of their own block.
const BLOCK_PEERS: usize = 32;
/// Maximum complete sources considered per request, before access checks.
const COMPLETE_SOURCES_SCANNED: usize = 64;
/// Notifications buffered before a slow watcher lags.
const NOTIFICATION_BUFFER: usize = 256;

/// An inode ID and a version number.
pub(crate) type FileVersion = (InodeId, u64);

/// The details that a peer reports in its heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PeerInfo {
    pub(crate) name: String,
    /// The public key of its session.
    pub(crate) session_key: [u8; 32],
    pub(crate) device: String,
    /// The peer's DER-encoded TLS certificate.
    pub(crate) certificate: Vec<u8>,
    pub(crate) addresses: Vec<String>,
    pub(crate) visible: bool,
    pub(crate) hidden: bool,
    pub(crate) free_bytes: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) session: CertificateHash,
    pub(crate) user: PrincipalId,
    pub(crate) since_ms: u64,
    pub(crate) info: PeerInfo,
    last_heartbeat: Instant,
    /// Whether the peer has sent its file list.
    knows_files: bool,
}

impl Peer {
    /// The hash of the peer's certificate.
    pub(crate) fn id(&self) -> Hash {
        peer_id(&self.info.certificate)
    }
}

/// The ID of the peer with this certificate (docs/formats/sessions.md).
pub(crate) fn peer_id(certificate: &[u8]) -> Hash {
    Hash::of("coffer/v1/peer", certificate)
}

/// Peers that may have a file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    /// Peers with the complete file.
    pub(crate) whole: Vec<Peer>,
    /// Peers that are fetching it, in order of arrival.
    pub(crate) fetching: Vec<Peer>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TooManyPeers;

/// The leader's term and the time of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) term: u64,
    pub(crate) now: Instant,
}

#[derive(Default)]
struct State {
    /// The term in which this state was collected, and when that began.
    term: u64,
    began: Option<Instant>,
    peers: BTreeMap<CertificateHash, Peer>,
    /// Complete copies, indexed by file.
    whole: BTreeSet<(FileVersion, CertificateHash)>,
    /// Complete copies, indexed by peer.
    files: BTreeSet<(CertificateHash, FileVersion)>,
    /// The peers fetching each file, in order of arrival.
    fetching: BTreeMap<FileVersion, Vec<(CertificateHash, Instant)>>,
    /// The files that each peer is fetching.
    fetched: BTreeMap<CertificateHash, BTreeSet<FileVersion>>,
}

/// The table of online peers.
pub(crate) struct Presence {
    state: Mutex<State>,
    /// Incremented whenever the set of peers changes.
    changes: watch::Sender<u64>,
    /// Message notifications: sender and recipient.
    messages: broadcast::Sender<(PrincipalId, PrincipalId)>,
    /// Each sender's rate limit window: its start and count.
    senders: Mutex<BTreeMap<PrincipalId, (Instant, u32)>>,
    /// Open watch streams per user.
    watchers: Mutex<BTreeMap<PrincipalId, usize>>,
}

/// Guard that counts one of a user's watch streams.
pub(crate) struct WatchGuard {
    presence: Arc<Presence>,
    user: PrincipalId,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let mut watchers = self.presence.watchers.lock();
        if let Some(count) = watchers.get_mut(&self.user) {
            *count = count.saturating_sub(1);
        }
        watchers.retain(|_, count| *count > 0);
    }
}

impl Default for Presence {
    fn default() -> Self {
        let messages = broadcast::Sender::new(NOTIFICATION_BUFFER);
        Self {
            state: Mutex::default(),
            changes: watch::Sender::new(0),
            messages,
            senders: Mutex::default(),
            watchers: Mutex::default(),
        }
    }
}

impl Presence {
    /// Locks the state, resetting it in a new term and expiring offline peers.
    fn state(&self, at: Moment) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.term != at.term {
            *state = State { term: at.term, began: Some(at.now), ..State::default() };
            self.changed();
        }
        let timeout = interval(state.peers.len()) * MISSED_HEARTBEATS_MAX;
        let is_gone =
            |peer: &&Peer| at.now.saturating_duration_since(peer.last_heartbeat) >= timeout;
        let gone: Vec<CertificateHash> =
            state.peers.values().filter(is_gone).map(|peer| peer.session).collect();
        for session in &gone {
            state.remove(session);
        }
        if !gone.is_empty() {
            self.changed();
        }
        state
    }

    fn changed(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Called periodically on the leader to start the term's state and expire peers.
    pub(crate) fn lead(&self, at: Moment) {
        drop(self.state(at));
    }

    /// Records a heartbeat; `files` replaces the peer's file list. Returns whether that list is known, and the next
    /// heartbeat interval.
    pub(crate) fn heartbeat(
        &self,
        at: Moment,
        now_ms: u64,
        (session, user): (CertificateHash, PrincipalId),
        info: PeerInfo,
        files: Option<Vec<FileVersion>>,
    ) -> Result<(bool, Duration), TooManyPeers> {
        let mut state = self.state(at);
        let known = state.peers.get(&session);
        // A restarted peer has a new certificate.
        let same_instance = known.filter(|known| known.info.certificate == info.certificate);
        if known.is_none() {
            let user_peers = state.peers.values().filter(|peer| peer.user == user).count();
            if state.peers.len() >= PEERS_MAX || user_peers >= PEERS_PER_USER {
                return Err(TooManyPeers);
            }
        }
        let has_changed = known.is_none_or(|known| {
            // Ignore free space, which changes constantly.
            PeerInfo { free_bytes: known.info.free_bytes, ..info.clone() } != known.info
        });
        let since_ms = same_instance.map_or(now_ms, |same_instance| same_instance.since_ms);
        let knows_files =
            files.is_some() || same_instance.is_some_and(|same_instance| same_instance.knows_files);
        if files.is_some() || same_instance.is_none() {
            state.forget_files(&session);
            state.add_files(session, files.unwrap_or_default());
        }
        let peer = Peer { session, user, since_ms, info, last_heartbeat: at.now, knows_files };
        state.peers.insert(session, peer);
        let next = interval(state.peers.len());
        drop(state);
        if has_changed {
            self.changed();
        }
        Ok((knows_files, next))
    }

    pub(crate) fn leave(&self, at: Moment, session: &CertificateHash) {
        if self.state(at).remove(session) {
            self.changed();
        }
    }

    /// All online peers, and whether the list may be incomplete because the leader is new.
    pub(crate) fn all(&self, at: Moment) -> (Vec<Peer>, bool) {
        let state = self.state(at);
        let began = state.began.unwrap_or(at.now);
        let is_new = at.now.saturating_duration_since(began) < HEARTBEAT_MIN;
        (state.peers.values().cloned().collect(), is_new)
    }

    pub(crate) fn of(&self, at: Moment, session: &CertificateHash) -> Option<Peer> {
        self.state(at).peers.get(session).cloned()
    }

    /// The other peers that have or are fetching a file. With `fetches`, registers the caller's peer as fetching it.
    pub(crate) fn sources(
        &self,
        at: Moment,
        caller: &CertificateHash,
        file: FileVersion,
        fetches: bool,
    ) -> Sources {
        let mut state = self.state(at);
        if fetches && state.peers.contains_key(caller) {
            state.note_fetching(file, caller, at.now);
        }
        let known = |session: &CertificateHash| {
            Some(session).filter(|it| *it != caller).and_then(|it| state.peers.get(it)).cloned()
        };
        let fetching = state.fetching.get(&file).map_or(&[][..], Vec::as_slice);
        let caller_index = fetching.iter().position(|(session, _)| session == caller);
        // A caller without a peer gets the newest block.
        let index = caller_index.unwrap_or(fetching.len().saturating_sub(1));
        let block =
            fetching.chunks(BLOCK_PEERS).nth(index / BLOCK_PEERS).unwrap_or_default().iter();
        let block = block.filter(|(_, since)| is_recent(*since, at.now));
        let fetching = block.filter_map(|(session, _)| known(session)).collect();
        let all = (file, HASH_MIN)..=(file, HASH_MAX);
        let whole = state.whole.range(all).filter_map(|(_, session)| known(session));
        Sources { whole: whole.take(COMPLETE_SOURCES_SCANNED).collect(), fetching }
    }

    /// Applies a sender's notification rate limit.
    pub(crate) fn may_notify(&self, from: PrincipalId, now: Instant) -> bool {
        let mut senders = self.senders.lock();
        senders.retain(|_, (since, _)| now.saturating_duration_since(*since) < NOTIFICATION_WINDOW);
        let (_, count) = senders.entry(from).or_insert((now, 0));
        *count += 1;
        *count <= NOTIFICATIONS_MAX
    }

    pub(crate) fn tell(&self, from: PrincipalId, to: PrincipalId) {
        // There may be no watchers.
        let _ = self.messages.send((from, to));
    }

    /// Registers a watch stream; `None` if the user has too many.
    pub(crate) fn watching(self: &Arc<Self>, user: PrincipalId) -> Option<WatchGuard> {
        let mut watchers = self.watchers.lock();
        let count = watchers.entry(user).or_default();
        if *count >= WATCHERS_PER_USER {
            return None;
        }
        *count += 1;
        Some(WatchGuard { presence: Arc::clone(self), user })
    }
}

/// Bounds for range scans.
const HASH_MIN: CertificateHash = CertificateHash::from_hash(Hash::from_bytes([0; 32]));
const HASH_MAX: CertificateHash = CertificateHash::from_hash(Hash::from_bytes([0xff; 32]));

fn is_recent(since: Instant, now: Instant) -> bool {
    now.saturating_duration_since(since) < FETCH_TTL
}

impl State {
    /// Removes a peer. Returns whether it was present.
    fn remove(&mut self, session: &CertificateHash) -> bool {
        self.forget_files(session);
        for file in self.fetched.remove(session).unwrap_or_default() {
            self.forget_fetching(&file, session);
        }
        self.peers.remove(session).is_some()
    }

    fn add_files(&mut self, session: CertificateHash, files: Vec<FileVersion>) {
        let capacity = FILES_MAX.saturating_sub(self.files.len()).min(FILES_PER_PEER);
        for file in files.into_iter().take(capacity) {
            self.files.insert((session, file));
            self.whole.insert((file, session));
        }
    }

    fn forget_files(&mut self, session: &CertificateHash) {
        let least = (InodeId::from_bytes([0; 16]), 0);
        let greatest = (InodeId::from_bytes([0xff; 16]), u64::MAX);
        let peer_files = self.files.range((*session, least)..=(*session, greatest));
        let peer_files: Vec<FileVersion> = peer_files.map(|(_, file)| *file).collect();
        for file in peer_files {
            self.files.remove(&(*session, file));
            self.whole.remove(&(file, *session));
        }
    }

    /// Drops a file's list once no peer is fetching it. Until then positions are kept, so that blocks stay stable.
    fn forget_fetching(&mut self, file: &FileVersion, session: &CertificateHash) {
        let Some(all) = self.fetching.get_mut(file) else { return };
        let is_last = |peer_session: &CertificateHash| {
            peer_session == session
                || !self.fetched.get(peer_session).is_some_and(|files| files.contains(file))
        };
        if all.iter().all(|(peer_session, _)| is_last(peer_session)) {
            self.fetching.remove(file);
        }
    }

    fn note_fetching(&mut self, file: FileVersion, session: &CertificateHash, now: Instant) {
        let fetched = self.fetched.entry(*session).or_default();
        if !fetched.contains(&file) {
            let finished: Vec<FileVersion> = fetched
                .iter()
                .filter(|it| {
                    let all = self.fetching.get(*it).map_or(&[][..], Vec::as_slice);
                    !all.iter().any(|(peer_session, since)| {
                        peer_session == session && is_recent(*since, now)
                    })
                })
                .copied()
                .collect();
            fetched.retain(|file| !finished.contains(file));
            if fetched.len() >= FETCHES_PER_PEER {
                return;
            }
            fetched.insert(file);
            finished.iter().for_each(|file| self.forget_fetching(file, session));
        }
        let all = self.fetching.entry(file).or_default();
        let existing_index = all.iter().position(|(known, _)| known == session);
        match existing_index.or_else(|| all.iter().position(|(_, since)| !is_recent(*since, now))) {
            Some(index) => all[index] = (*session, now),
            None => all.push((*session, now)),
        }
    }
}

/// The heartbeat interval for this number of peers.
fn interval(peers: usize) -> Duration {
    let peers = u32::try_from(peers).unwrap_or(u32::MAX);
    HEARTBEAT_MIN.max(Duration::from_secs((peers / HEARTBEATS_PER_SECOND).into()))
}

#[cfg(test)]
mod tests;
