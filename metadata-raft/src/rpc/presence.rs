//! Which people's machines are online, and which files they have. It is all hints, kept by whoever leads, in memory: after a
//! change of leader the machines say everything again.
//!
//! [`Presence`] is a table with a clock that is passed in; who may see what stands in [`serve`].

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

/// How often a machine says that it is there, where few do.
const HEARTBEAT_MIN: Duration = Duration::from_secs(5);
/// All of them together say so no more often than this.
const HEARTBEATS_PER_SECOND: u32 = 200;
/// Who has said nothing for so many times as long is gone.
const SILENT_HEARTBEATS: u32 = 3;
/// The most machines of a cluster, and of one user.
const PEERS_MAX: usize = 10_000;
const PEERS_PER_USER: usize = 16;
/// The most files that all of them together have.
const FILES_MAX: usize = 1_000_000;
/// Who has asked for a file so lately is fetching it.
const FETCHING_FOR: Duration = Duration::from_secs(10);
/// Files that one machine fetches at the same time, as far as others are told.
const FETCHED_AT_ONCE: usize = 64;
/// Of how many messages somebody's machines are told in how long a time. The others are there without that.
const MESSAGES_TOLD: u32 = 20;
const MESSAGES_TOLD_IN: Duration = Duration::from_secs(10);
/// Streams of one user.
const WATCHERS_PER_USER: usize = 32;
/// Machines that fetch a file together: each is told of those in its own block.
const BLOCK: usize = 32;
/// Machines with the whole file that are looked at, until enough are found that the caller may know.
const WHOLE_LOOKED_AT: usize = 64;
/// Messages that a slow listener may miss before it hears of them.
const MESSAGES_WAITING: usize = 256;

/// One version of a file.
pub(crate) type FileVersion = (InodeId, u64);

/// What a machine says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct About {
    /// The name of its user.
    pub(crate) name: String,
    /// The public key of its session.
    pub(crate) session_key: [u8; 32],
    pub(crate) device: String,
    /// DER.
    pub(crate) certificate: Vec<u8>,
    pub(crate) addresses: Vec<String>,
    pub(crate) visible: bool,
    pub(crate) hidden: bool,
    pub(crate) free_bytes: u64,
}

/// A machine that is online.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) session: CertificateHash,
    pub(crate) user: PrincipalId,
    pub(crate) since_ms: u64,
    pub(crate) about: About,
    heard: Instant,
    /// Whether it has said which files it has.
    knows_files: bool,
}

impl Peer {
    /// What names it: the hash of the certificate that it shows.
    pub(crate) fn id(&self) -> Hash {
        peer_id(&self.about.certificate)
    }
}

/// What names a machine with this certificate (docs/formats/sessions.md).
pub(crate) fn peer_id(certificate: &[u8]) -> Hash {
    Hash::of("coffer/v1/peer", certificate)
}

/// Who may have one file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    /// Those that have the whole file.
    pub(crate) whole: Vec<Peer>,
    /// Those that fetch it, in the order they came.
    pub(crate) fetching: Vec<Peer>,
}

/// Why a machine is not taken up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TooMany;

/// When something is asked: the term of the leader, and the time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) term: u64,
    pub(crate) now: Instant,
}

#[derive(Default)]
struct State {
    /// The term of the leader that has gathered this, and when it began to.
    term: u64,
    began: Option<Instant>,
    peers: BTreeMap<CertificateHash, Peer>,
    /// Who has which file whole.
    whole: BTreeSet<(FileVersion, CertificateHash)>,
    /// The same by machine.
    files: BTreeSet<(CertificateHash, FileVersion)>,
    /// Who fetches a file, in the order they came.
    fetching: BTreeMap<FileVersion, Vec<(CertificateHash, Instant)>>,
    /// The same by machine.
    fetched: BTreeMap<CertificateHash, BTreeSet<FileVersion>>,
}

/// The table.
pub(crate) struct Presence {
    state: Mutex<State>,
    /// Counts changes of who is there.
    changes: watch::Sender<u64>,
    /// From whom there is a message, and for whom.
    messages: broadcast::Sender<(PrincipalId, PrincipalId)>,
    /// Who has told of how many lately, and since when they are counted.
    senders: Mutex<BTreeMap<PrincipalId, (Instant, u32)>>,
    /// How many streams each user has.
    watchers: Mutex<BTreeMap<PrincipalId, usize>>,
}

/// A stream of a user, as long as it lasts.
pub(crate) struct Watching {
    presence: Arc<Presence>,
    user: PrincipalId,
}

impl Drop for Watching {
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
        let messages = broadcast::Sender::new(MESSAGES_WAITING);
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
    /// What the leader of this term knows: nothing of what another has heard, and of nobody who is silent.
    fn state(&self, at: Moment) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.term != at.term {
            *state = State { term: at.term, began: Some(at.now), ..State::default() };
            self.changed();
        }
        let silent = interval(state.peers.len()) * SILENT_HEARTBEATS;
        let is_gone = |peer: &&Peer| at.now.saturating_duration_since(peer.heard) >= silent;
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

    /// This member leads: it begins to gather, and forgets who is silent.
    pub(crate) fn lead(&self, at: Moment) {
        drop(self.state(at));
    }

    /// Notes that the machine of a session is there; with `files`, that it has these and no others. Says whether it is known
    /// what it has, and when it calls next.
    pub(crate) fn heartbeat(
        &self,
        at: Moment,
        now_ms: u64,
        (session, user): (CertificateHash, PrincipalId),
        about: About,
        files: Option<Vec<FileVersion>>,
    ) -> Result<(bool, Duration), TooMany> {
        let mut state = self.state(at);
        let known = state.peers.get(&session);
        // One that was started again shows another certificate.
        let same = known.filter(|known| known.about.certificate == about.certificate);
        if known.is_none() {
            let own = state.peers.values().filter(|peer| peer.user == user).count();
            if state.peers.len() >= PEERS_MAX || own >= PEERS_PER_USER {
                return Err(TooMany);
            }
        }
        let is_news = known.is_none_or(|known| {
            // Room changes all the time.
            About { free_bytes: known.about.free_bytes, ..about.clone() } != known.about
        });
        let since_ms = same.map_or(now_ms, |same| same.since_ms);
        let knows_files = files.is_some() || same.is_some_and(|same| same.knows_files);
        if files.is_some() || same.is_none() {
            state.forget_files(&session);
            state.add_files(session, files.unwrap_or_default());
        }
        let peer = Peer { session, user, since_ms, about, heard: at.now, knows_files };
        state.peers.insert(session, peer);
        let next = interval(state.peers.len());
        drop(state);
        if is_news {
            self.changed();
        }
        Ok((knows_files, next))
    }

    /// The machine of a session stops.
    pub(crate) fn leave(&self, at: Moment, session: &CertificateHash) {
        if self.state(at).remove(session) {
            self.changed();
        }
    }

    /// All machines that are there; and whether some may not have called yet since this leader began.
    pub(crate) fn all(&self, at: Moment) -> (Vec<Peer>, bool) {
        let state = self.state(at);
        let began = state.began.unwrap_or(at.now);
        let is_new = at.now.saturating_duration_since(began) < HEARTBEAT_MIN;
        (state.peers.values().cloned().collect(), is_new)
    }

    /// The machine of a session.
    pub(crate) fn of(&self, at: Moment, session: &CertificateHash) -> Option<Peer> {
        self.state(at).peers.get(session).cloned()
    }

    /// Who has a file, and who fetches it just now, without the caller. With `fetches` the caller's own machine is one of them
    /// from now on.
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
        let own = fetching.iter().position(|(session, _)| session == caller);
        // Who has no machine of its own is told of the newest.
        let place = own.unwrap_or(fetching.len().saturating_sub(1));
        let block = fetching.chunks(BLOCK).nth(place / BLOCK).unwrap_or_default().iter();
        let block = block.filter(|(_, since)| is_recent(*since, at.now));
        let fetching = block.filter_map(|(session, _)| known(session)).collect();
        let all = (file, FIRST)..=(file, LAST);
        let whole = state.whole.range(all).filter_map(|(_, session)| known(session));
        Sources { whole: whole.take(WHOLE_LOOKED_AT).collect(), fetching }
    }

    /// Whether somebody may have others told of one more message now.
    pub(crate) fn may_tell(&self, from: PrincipalId, now: Instant) -> bool {
        let mut senders = self.senders.lock();
        senders.retain(|_, (since, _)| now.saturating_duration_since(*since) < MESSAGES_TOLD_IN);
        let (_, count) = senders.entry(from).or_insert((now, 0));
        *count += 1;
        *count <= MESSAGES_TOLD
    }

    /// Tells whoever listens that there is a message.
    pub(crate) fn tell(&self, from: PrincipalId, to: PrincipalId) {
        // Nobody may listen.
        let _ = self.messages.send((from, to));
    }

    /// Notes one more stream of a user; none where that has too many.
    pub(crate) fn watching(self: &Arc<Self>, user: PrincipalId) -> Option<Watching> {
        let mut watchers = self.watchers.lock();
        let count = watchers.entry(user).or_default();
        if *count >= WATCHERS_PER_USER {
            return None;
        }
        *count += 1;
        Some(Watching { presence: Arc::clone(self), user })
    }
}

/// The least and the greatest hash there can be.
const FIRST: CertificateHash = CertificateHash::from_hash(Hash::from_bytes([0; 32]));
const LAST: CertificateHash = CertificateHash::from_hash(Hash::from_bytes([0xff; 32]));

fn is_recent(since: Instant, now: Instant) -> bool {
    now.saturating_duration_since(since) < FETCHING_FOR
}

impl State {
    /// Forgets a machine, and says whether it was there.
    fn remove(&mut self, session: &CertificateHash) -> bool {
        self.forget_files(session);
        for file in self.fetched.remove(session).unwrap_or_default() {
            self.forget_fetching(&file, session);
        }
        self.peers.remove(session).is_some()
    }

    fn add_files(&mut self, session: CertificateHash, files: Vec<FileVersion>) {
        let room = FILES_MAX.saturating_sub(self.files.len()).min(FILES_PER_PEER);
        for file in files.into_iter().take(room) {
            self.files.insert((session, file));
            self.whole.insert((file, session));
        }
    }

    fn forget_files(&mut self, session: &CertificateHash) {
        let least = (InodeId::from_bytes([0; 16]), 0);
        let greatest = (InodeId::from_bytes([0xff; 16]), u64::MAX);
        let own = self.files.range((*session, least)..=(*session, greatest));
        let own: Vec<FileVersion> = own.map(|(_, file)| *file).collect();
        for file in own {
            self.files.remove(&(*session, file));
            self.whole.remove(&(file, *session));
        }
    }

    /// Forgets a file that nobody fetches any more. Places are kept, so that everybody is told of the same blocks.
    fn forget_fetching(&mut self, file: &FileVersion, session: &CertificateHash) {
        let Some(all) = self.fetching.get_mut(file) else { return };
        let is_last = |who: &CertificateHash| {
            who == session || !self.fetched.get(who).is_some_and(|files| files.contains(file))
        };
        if all.iter().all(|(who, _)| is_last(who)) {
            self.fetching.remove(file);
        }
    }

    fn note_fetching(&mut self, file: FileVersion, session: &CertificateHash, now: Instant) {
        let fetched = self.fetched.entry(*session).or_default();
        if !fetched.contains(&file) {
            let over: Vec<FileVersion> = fetched
                .iter()
                .filter(|it| {
                    let all = self.fetching.get(*it).map_or(&[][..], Vec::as_slice);
                    !all.iter().any(|(who, since)| who == session && is_recent(*since, now))
                })
                .copied()
                .collect();
            fetched.retain(|file| !over.contains(file));
            if fetched.len() >= FETCHED_AT_ONCE {
                return;
            }
            fetched.insert(file);
            over.iter().for_each(|file| self.forget_fetching(file, session));
        }
        let all = self.fetching.entry(file).or_default();
        let own = all.iter().position(|(known, _)| known == session);
        match own.or_else(|| all.iter().position(|(_, since)| !is_recent(*since, now))) {
            Some(place) => all[place] = (*session, now),
            None => all.push((*session, now)),
        }
    }
}

/// How often each of so many machines calls.
fn interval(peers: usize) -> Duration {
    let peers = u32::try_from(peers).unwrap_or(u32::MAX);
    HEARTBEAT_MIN.max(Duration::from_secs((peers / HEARTBEATS_PER_SECOND).into()))
}

#[cfg(test)]
mod tests;
