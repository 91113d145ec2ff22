//! Revocation cache for recently served sessions. The members are polled for closed sessions and revoked tickets, so a
//! ticket stops working seconds after access is lost instead of at its expiry.
//!
//! The first call of a session waits briefly for a member's response. Without one, a storage node treats the session as
//! open and a peer rejects it. Sessions are identified by their public keys, which tickets name and proofs
//! authenticate. The certificate is only the caller's claim; a caller that later presents another one is rejected.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use coffer_model::session::{CertificateHash, SessionProof};
use coffer_proto::SESSIONS_PER_FEED;
use coffer_proto::internal as wire;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Maximum number of tracked sessions. Each requires a ticket signed by a member.
const SESSIONS_MAX: usize = 65_536;
/// How long a session is tracked after its last call. No ticket lasts longer, even with the maximum clock skew.
const SESSION_TTL: Duration = Duration::from_secs(5 * 60);

/// How long the first call of a session waits for a member's response.
const FIRST_CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The revocation state of recently served sessions.
#[derive(Default)]
pub struct Sessions {
    /// How long a member's confirmation of a session is valid; `None` if it never expires.
    valid_for: Option<Duration>,
    state: Mutex<State>,
    /// Signalled when a call waits for a new session to be checked.
    wanted: Notify,
    /// Signalled when a member has responded.
    answered: Notify,
}

#[derive(Default)]
struct State {
    known: BTreeMap<Key, SessionState>,
    /// Cursor of the round-robin polling: the last session queried.
    asked: Option<Key>,
}

/// A session's public key, as an ordered map key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key([u8; 32]);

struct SessionState {
    certificate: CertificateHash,
    last_used: Instant,
    has_ended: bool,
    /// Tickets that expire at or before this time are revoked.
    void_until_ms: u64,
    /// When the last answered query about this session was sent, or when its first call stopped waiting for one.
    checked_at: Option<Instant>,
}

/// Why a session's call is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The session was closed or has expired.
    Ended,
    /// The ticket is revoked: the user has lost some access since it was issued.
    Void,
    /// No member has confirmed that the session is open.
    Unknown,
    /// The session table is full.
    TooMany,
}

/// A batch of sessions to check with a member.
pub struct SessionQuery {
    sessions: Vec<(Key, CertificateHash)>,
    asked: Instant,
}

impl SessionQuery {
    /// The sessions in wire format.
    pub fn sessions(&self) -> Vec<wire::ServedSession> {
        let sessions = self.sessions.iter().map(|(key, certificate)| wire::ServedSession {
            certificate: Bytes::copy_from_slice(certificate.as_hash().as_bytes()),
            key: Bytes::copy_from_slice(&key.0),
        });
        sessions.collect()
    }
}

impl Sessions {
    /// Creates a cache in which each confirmation expires after `time`.
    pub fn valid_for(time: Duration) -> Self {
        Self { valid_for: Some(time), ..Self::default() }
    }

    /// Records a call and checks its session and ticket. The first call of a session waits for a member's response.
    pub async fn serve(&self, proof: &SessionProof, expires_ms: u64) -> Result<(), Refusal> {
        let key = Key(*proof.key.as_bytes());
        let answered = self.answered.notified();
        tokio::pin!(answered);
        // Register before checking, so that no notification is missed.
        answered.as_mut().enable();
        if self.record_call(proof, expires_ms, Instant::now())? {
            return Ok(());
        }
        self.wanted.notify_one();
        let deadline = Instant::now() + FIRST_CONFIRMATION_TIMEOUT;
        while !self.is_checked(key) {
            if timeout_at(deadline, answered.as_mut()).await.is_err() {
                if self.valid_for.is_some() {
                    return Err(Refusal::Unknown);
                }
                if let Some(known) = self.state().known.get_mut(&key) {
                    known.checked_at = Some(Instant::now());
                }
                break;
            }
            answered.set(self.answered.notified());
            answered.as_mut().enable();
        }
        self.record_call(proof, expires_ms, Instant::now()).map(|_| ())
    }

    /// Waits until a new session needs checking.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    fn is_checked(&self, key: Key) -> bool {
        self.state().known.get(&key).is_none_or(|known| self.is_confirmed(known, Instant::now()))
    }

    /// Whether the session's last confirmation is still valid.
    fn is_confirmed(&self, known: &SessionState, now: Instant) -> bool {
        let age = known.checked_at.map(|checked| now.saturating_duration_since(checked));
        age.is_some_and(|age| self.valid_for.is_none_or(|time| age < time))
    }

    /// Records a call, and returns whether the session has a valid confirmation.
    fn record_call(
        &self,
        proof: &SessionProof,
        expires_ms: u64,
        now: Instant,
    ) -> Result<bool, Refusal> {
        let key = Key(*proof.key.as_bytes());
        let mut state = self.state();
        if let Some(known) = state.known.get_mut(&key) {
            // A session has one certificate. Presenting another is an attempt to evade the revocation check.
            if known.has_ended || known.certificate != proof.certificate {
                return Err(Refusal::Ended);
            }
            known.last_used = now;
            if expires_ms <= known.void_until_ms {
                return Err(Refusal::Void);
            }
            let is_valid = self.is_confirmed(known, now);
            return Ok(is_valid);
        }
        if state.known.len() >= SESSIONS_MAX {
            state.evict_expired(now);
        }
        if state.known.len() >= SESSIONS_MAX {
            return Err(Refusal::TooMany);
        }
        let known = SessionState {
            certificate: proof.certificate,
            last_used: now,
            has_ended: false,
            void_until_ms: 0,
            checked_at: None,
        };
        state.known.insert(key, known);
        Ok(false)
    }

    /// Returns the next batch to check (unchecked sessions first, then the others round-robin), and whether more
    /// remain.
    pub fn next_query(&self, now: Instant) -> (SessionQuery, bool) {
        let mut state = self.state();
        state.evict_expired(now);
        let from = state.asked.map_or(Bound::Unbounded, Bound::Excluded);
        let named = |(key, known): (&Key, &SessionState)| (*key, known.certificate);
        let open = |(_, known): &(&Key, &SessionState)| !known.has_ended;
        let unchecked =
            state.known.iter().filter(open).filter(|(_, known)| known.checked_at.is_none());
        let mut batch: Vec<(Key, CertificateHash)> =
            unchecked.take(SESSIONS_PER_FEED).map(named).collect();
        let round_robin = state.known.range((from, Bound::Unbounded)).filter(open);
        let round_robin = round_robin.filter(|(_, known)| known.checked_at.is_some()).map(named);
        batch.extend(round_robin.take(SESSIONS_PER_FEED - batch.len()));
        // A partial batch means that the round-robin cursor reached the end, so the next batch starts from the
        // beginning.
        let has_more = batch.len() == SESSIONS_PER_FEED;
        state.asked = has_more.then(|| batch.last().map(|it| it.0)).flatten();
        (SessionQuery { sessions: batch, asked: now }, has_more)
    }

    /// Applies a member's response: the ended sessions, and the revoked tickets of the others.
    pub fn learn(
        &self,
        query: &SessionQuery,
        ended: &[u32],
        void: &[wire::VoidTickets],
        now: Instant,
    ) {
        let mut state = self.state();
        for (key, _) in &query.sessions {
            if let Some(known) = state.known.get_mut(key) {
                // The response reflects a state at least as recent as the query.
                known.checked_at = Some(query.asked);
            }
        }
        let at = |index: u32| query.sessions.get(usize::try_from(index).unwrap_or(usize::MAX));
        for (key, _) in ended.iter().filter_map(|index| at(*index)) {
            if let Some(known) = state.known.get_mut(key) {
                (known.has_ended, known.last_used) = (true, now);
            }
        }
        for void in void {
            if let Some(known) = at(void.session).and_then(|(key, _)| state.known.get_mut(key)) {
                known.void_until_ms = known.void_until_ms.max(void.until_ms);
            }
        }
        drop(state);
        self.answered.notify_waiters();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn evict_expired(&mut self, now: Instant) {
        self.known.retain(|_, known| now.saturating_duration_since(known.last_used) < SESSION_TTL);
    }
}

#[cfg(test)]
mod tests {

    use coffer_model::hash::Hash;
    use coffer_model::id::ClusterId;
    use coffer_model::signing::PublicKey;

    use super::*;

    fn proof(number: u32, certificate: &[u8]) -> SessionProof {
        let mut key = [0; 32];
        key[..4].copy_from_slice(&number.to_be_bytes());
        SessionProof {
            audience: ClusterId::from_bytes([1; 32]),
            certificate: CertificateHash::from_hash(Hash::of("a test", certificate)),
            key: PublicKey::from_bytes(key),
            expires_unix_ms: 0,
        }
    }

    fn served(sessions: &Sessions, proof: &SessionProof, now: Instant) -> Result<(), Refusal> {
        sessions.record_call(proof, 1000, now).map(|_| ())
    }

    #[test]
    fn tickets_are_revoked_when_access_is_lost() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        served(&sessions, &proof(1, b"c"), now).unwrap();
        let (query, _) = sessions.next_query(now);
        sessions.learn(&query, &[], &[wire::VoidTickets { session: 0, until_ms: 1000 }], now);
        assert_eq!(served(&sessions, &proof(1, b"c"), now), Err(Refusal::Void));
        assert_eq!(
            sessions.record_call(&proof(1, b"c"), 1001, now),
            Ok(true),
            "one that was given since"
        );
    }

    /// A revoked ticket is rejected even by a node that has not seen the session. If no member responds, the first call
    /// is served after a short wait.
    #[tokio::test(start_paused = true)]
    async fn first_call_waits_for_member() {
        let sessions = std::sync::Arc::new(Sessions::default());
        let member_sessions = std::sync::Arc::clone(&sessions);
        let member = tokio::spawn(async move {
            member_sessions.wanted().await;
            let ((query, _), now) = (member_sessions.next_query(Instant::now()), Instant::now());
            member_sessions.learn(
                &query,
                &[],
                &[wire::VoidTickets { session: 0, until_ms: 1000 }],
                now,
            );
        });
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Err(Refusal::Void));
        member.await.unwrap();
        let began = Instant::now();
        assert_eq!(sessions.serve(&proof(2, b"c"), 1000).await, Ok(()));
        assert_eq!(began.elapsed(), FIRST_CONFIRMATION_TIMEOUT);
        assert_eq!(sessions.serve(&proof(2, b"c"), 1000).await, Ok(()));
        assert_eq!(began.elapsed(), FIRST_CONFIRMATION_TIMEOUT, "only the first one waits");
    }

    /// A peer that cannot reach a member stops serving, even sessions that it served before.
    #[tokio::test(start_paused = true)]
    async fn confirmation_expires_without_refresh() {
        let sessions = Sessions::valid_for(Duration::from_secs(2));
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Err(Refusal::Unknown));
        let (query, _) = sessions.next_query(Instant::now());
        tokio::time::advance(Duration::from_secs(1)).await;
        sessions.learn(&query, &[], &[], Instant::now());
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Ok(()));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Err(Refusal::Unknown));
    }

    #[test]
    fn session_is_served_until_reported_ended() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        for number in 0..3 {
            served(&sessions, &proof(number, b"c"), now).unwrap();
        }
        let (query, _) = sessions.next_query(now);
        assert_eq!(query.sessions().len(), 3);
        // Out-of-range indices are ignored.
        sessions.learn(&query, &[1, 3, u32::MAX], &[], now);
        assert_eq!(served(&sessions, &proof(0, b"c"), now), Ok(()));
        assert_eq!(served(&sessions, &proof(1, b"c"), now), Err(Refusal::Ended));
        assert_eq!(served(&sessions, &proof(1, b"another"), now), Err(Refusal::Ended));
        assert_eq!(sessions.next_query(now).0.sessions().len(), 2, "what has ended stays so");
        // The session is dropped once all its tickets must have expired.
        let later = now + SESSION_TTL;
        assert_eq!(served(&sessions, &proof(1, b"c"), later), Err(Refusal::Ended));
        assert!(sessions.next_query(later).0.sessions().is_empty());
        assert_eq!(served(&sessions, &proof(1, b"c"), later), Ok(()));
    }

    #[test]
    fn session_rejects_second_certificate() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        served(&sessions, &proof(1, b"right"), now).unwrap();
        assert_eq!(served(&sessions, &proof(1, b"another"), now), Err(Refusal::Ended));
        assert_eq!(served(&sessions, &proof(1, b"right"), now), Ok(()));
    }

    #[test]
    fn sessions_are_polled_in_batches_and_bounded() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        let count = u32::try_from(SESSIONS_PER_FEED).unwrap() * 2 + 1;
        for number in 0..count {
            served(&sessions, &proof(number, b"c"), now).unwrap();
        }
        // All sessions start unchecked, so each batch is as large as possible.
        for _ in 0..3 {
            let (query, _) = sessions.next_query(now);
            sessions.learn(&query, &[], &[], now);
        }
        sessions.state().asked = None;
        let batch_sizes: Vec<usize> =
            (0..4).map(|_| sessions.next_query(now).0.sessions().len()).collect();
        assert_eq!(batch_sizes, [SESSIONS_PER_FEED, SESSIONS_PER_FEED, 1, SESSIONS_PER_FEED]);
        let max = u32::try_from(SESSIONS_MAX).unwrap();
        for number in count..max {
            served(&sessions, &proof(number, b"c"), now).unwrap();
        }
        assert_eq!(served(&sessions, &proof(max, b"c"), now), Err(Refusal::TooMany));
        assert_eq!(served(&sessions, &proof(0, b"c"), now), Ok(()));
        assert_eq!(served(&sessions, &proof(max, b"c"), now + SESSION_TTL), Ok(()));
    }
}
