//! Sessions this node has served lately, and whether they are still open and their users can open all that they could: members
//! are asked again and again (`revocations`), so that a ticket is good for seconds after access was lost, not until its time is
//! over.
//!
//! The first call of a session waits for a member's word, but not for long. Where no member answers, a session counts as open
//! at a storage node, and is not served at a peer. Sessions are known by their keys, which tickets name and proofs prove.
//! Which certificate a key belongs to is only what a caller says; who says another one later is refused.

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

/// The most sessions that are kept in mind. A caller needs a ticket of a member for each.
const SESSIONS_MAX: usize = 65_536;
/// How long after its last call a session is kept in mind: no ticket is good for longer, also with clocks
/// that differ as far as they may.
const KEPT_FOR: Duration = Duration::from_secs(5 * 60);

/// How long the first call of a session waits for a member's word.
const FIRST_WAIT: Duration = Duration::from_millis(500);

/// What is known of the sessions.
#[derive(Default)]
pub struct Sessions {
    /// For how long a member's word counts; none: until there is another one.
    believed_for: Option<Duration>,
    state: Mutex<State>,
    /// Somebody waits for an answer about a new session.
    wanted: Notify,
    /// There is an answer.
    answered: Notify,
}

#[derive(Default)]
struct State {
    known: BTreeMap<Key, Known>,
    /// Up to where the members were asked; the next question goes on from here.
    asked: Option<Key>,
}

/// A session's public key, in an order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key([u8; 32]);

struct Known {
    certificate: CertificateHash,
    used: Instant,
    has_ended: bool,
    /// Tickets that expire then or before do not count.
    void_until_ms: u64,
    /// When a member was asked that has answered, or when none has answered in time.
    checked: Option<Instant>,
}

/// Why a session is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It was closed, or its time is over.
    Ended,
    /// Its user has lost access to something since the ticket was given.
    Void,
    /// No member says whether it is open.
    Unknown,
    /// There are too many.
    TooMany,
}

/// A question about some sessions.
pub struct Question {
    sessions: Vec<(Key, CertificateHash)>,
    asked: Instant,
}

impl Question {
    /// As it is put to a member.
    pub fn sessions(&self) -> Vec<wire::ServedSession> {
        let sessions = self.sessions.iter().map(|(key, certificate)| wire::ServedSession {
            certificate: Bytes::copy_from_slice(certificate.as_hash().as_bytes()),
            key: Bytes::copy_from_slice(&key.0),
        });
        sessions.collect()
    }
}

impl Sessions {
    /// Sessions of which each has to be confirmed again and again: a member's word counts for so long.
    pub fn believed_for(time: Duration) -> Self {
        Self { believed_for: Some(time), ..Self::default() }
    }

    /// Notes a call of the session that a proof and a ticket are of, and waits for a member's word if it is the first one.
    pub async fn serve(&self, proof: &SessionProof, expires_ms: u64) -> Result<(), Refusal> {
        let key = Key(*proof.key.as_bytes());
        let answered = self.answered.notified();
        tokio::pin!(answered);
        // From here on no answer is missed.
        answered.as_mut().enable();
        if self.note(proof, expires_ms, Instant::now())? {
            return Ok(());
        }
        self.wanted.notify_one();
        let until = Instant::now() + FIRST_WAIT;
        while !self.is_checked(key) {
            if timeout_at(until, answered.as_mut()).await.is_err() {
                if self.believed_for.is_some() {
                    return Err(Refusal::Unknown);
                }
                if let Some(known) = self.state().known.get_mut(&key) {
                    known.checked = Some(Instant::now());
                }
                break;
            }
            answered.set(self.answered.notified());
            answered.as_mut().enable();
        }
        self.note(proof, expires_ms, Instant::now()).map(|_| ())
    }

    /// Waits until somebody wants to know about a new session.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    fn is_checked(&self, key: Key) -> bool {
        self.state().known.get(&key).is_none_or(|known| self.counts(known, Instant::now()))
    }

    /// Whether what a member said of a session still counts.
    fn counts(&self, known: &Known, now: Instant) -> bool {
        let age = known.checked.map(|checked| now.saturating_duration_since(checked));
        age.is_some_and(|age| self.believed_for.is_none_or(|time| age < time))
    }

    /// Notes a call, and says whether a member was asked about the session before.
    fn note(&self, proof: &SessionProof, expires_ms: u64, now: Instant) -> Result<bool, Refusal> {
        let key = Key(*proof.key.as_bytes());
        let mut state = self.state();
        if let Some(known) = state.known.get_mut(&key) {
            // A session has one certificate. Whoever shows another one wants to be asked about something else.
            if known.has_ended || known.certificate != proof.certificate {
                return Err(Refusal::Ended);
            }
            known.used = now;
            if expires_ms <= known.void_until_ms {
                return Err(Refusal::Void);
            }
            let counts = self.counts(known, now);
            return Ok(counts);
        }
        if state.known.len() >= SESSIONS_MAX {
            state.forget(now);
        }
        if state.known.len() >= SESSIONS_MAX {
            return Err(Refusal::TooMany);
        }
        let known = Known {
            certificate: proof.certificate,
            used: now,
            has_ended: false,
            void_until_ms: 0,
            checked: None,
        };
        state.known.insert(key, known);
        Ok(false)
    }

    /// The sessions to ask about next: those that wait for it, then the others in their turn. Says also whether there are more.
    pub fn question(&self, now: Instant) -> (Question, bool) {
        let mut state = self.state();
        state.forget(now);
        let from = state.asked.map_or(Bound::Unbounded, Bound::Excluded);
        let named = |(key, known): (&Key, &Known)| (*key, known.certificate);
        let open = |(_, known): &(&Key, &Known)| !known.has_ended;
        let new = state.known.iter().filter(open).filter(|(_, known)| known.checked.is_none());
        let mut asked: Vec<(Key, CertificateHash)> =
            new.take(SESSIONS_PER_FEED).map(named).collect();
        let in_turn = state.known.range((from, Bound::Unbounded)).filter(open);
        let in_turn = in_turn.filter(|(_, known)| known.checked.is_some()).map(named);
        asked.extend(in_turn.take(SESSIONS_PER_FEED - asked.len()));
        // A question with room left has come to the end; the next one begins anew.
        let has_more = asked.len() == SESSIONS_PER_FEED;
        state.asked = has_more.then(|| asked.last().map(|it| it.0)).flatten();
        (Question { sessions: asked, asked: now }, has_more)
    }

    /// Takes up what a member said: which have ended, and which tickets of the others do not count any more.
    pub fn learn(
        &self,
        question: &Question,
        ended: &[u32],
        void: &[wire::VoidTickets],
        now: Instant,
    ) {
        let mut state = self.state();
        for (key, _) in &question.sessions {
            if let Some(known) = state.known.get_mut(key) {
                // What was said may be older than the answer, but not than the question.
                known.checked = Some(question.asked);
            }
        }
        let at = |place: u32| question.sessions.get(usize::try_from(place).unwrap_or(usize::MAX));
        for (key, _) in ended.iter().filter_map(|place| at(*place)) {
            if let Some(known) = state.known.get_mut(key) {
                (known.has_ended, known.used) = (true, now);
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
    fn forget(&mut self, now: Instant) {
        self.known.retain(|_, known| now.saturating_duration_since(known.used) < KEPT_FOR);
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
        sessions.note(proof, 1000, now).map(|_| ())
    }

    #[test]
    fn tickets_count_until_their_user_has_lost_access() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        served(&sessions, &proof(1, b"c"), now).unwrap();
        let (question, _) = sessions.question(now);
        sessions.learn(&question, &[], &[wire::VoidTickets { session: 0, until_ms: 1000 }], now);
        assert_eq!(served(&sessions, &proof(1, b"c"), now), Err(Refusal::Void));
        assert_eq!(sessions.note(&proof(1, b"c"), 1001, now), Ok(true), "one that was given since");
    }

    /// Goal: whoever has kept a ticket until access was lost reads nothing with it at a node that does not know the session
    /// yet; where no member answers, the first call is served after a moment.
    #[tokio::test(start_paused = true)]
    async fn the_first_call_waits_for_a_member() {
        let sessions = std::sync::Arc::new(Sessions::default());
        let asked = std::sync::Arc::clone(&sessions);
        let member = tokio::spawn(async move {
            asked.wanted().await;
            let ((question, _), now) = (asked.question(Instant::now()), Instant::now());
            asked.learn(&question, &[], &[wire::VoidTickets { session: 0, until_ms: 1000 }], now);
        });
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Err(Refusal::Void));
        member.await.unwrap();
        let began = Instant::now();
        assert_eq!(sessions.serve(&proof(2, b"c"), 1000).await, Ok(()));
        assert_eq!(began.elapsed(), FIRST_WAIT);
        assert_eq!(sessions.serve(&proof(2, b"c"), 1000).await, Ok(()));
        assert_eq!(began.elapsed(), FIRST_WAIT, "only the first one waits");
    }

    /// Goal: a peer that no member speaks to serves nobody, also whom it has served before. Method: one answer, and then none.
    #[tokio::test(start_paused = true)]
    async fn a_word_that_counts_for_a_while_has_to_come_again() {
        let sessions = Sessions::believed_for(Duration::from_secs(2));
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Err(Refusal::Unknown));
        let (question, _) = sessions.question(Instant::now());
        tokio::time::advance(Duration::from_secs(1)).await;
        sessions.learn(&question, &[], &[], Instant::now());
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Ok(()));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(sessions.serve(&proof(1, b"c"), 1000).await, Err(Refusal::Unknown));
    }

    #[test]
    fn a_session_is_served_until_a_member_says_that_it_has_ended() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        for number in 0..3 {
            served(&sessions, &proof(number, b"c"), now).unwrap();
        }
        let (question, _) = sessions.question(now);
        assert_eq!(question.sessions().len(), 3);
        // Places that are none are left alone.
        sessions.learn(&question, &[1, 3, u32::MAX], &[], now);
        assert_eq!(served(&sessions, &proof(0, b"c"), now), Ok(()));
        assert_eq!(served(&sessions, &proof(1, b"c"), now), Err(Refusal::Ended));
        assert_eq!(served(&sessions, &proof(1, b"another"), now), Err(Refusal::Ended));
        assert_eq!(sessions.question(now).0.sessions().len(), 2, "what has ended stays so");
        // It is forgotten when no ticket of it can be good any more.
        let later = now + KEPT_FOR;
        assert_eq!(served(&sessions, &proof(1, b"c"), later), Err(Refusal::Ended));
        assert!(sessions.question(later).0.sessions().is_empty());
        assert_eq!(served(&sessions, &proof(1, b"c"), later), Ok(()));
    }

    #[test]
    fn a_session_has_one_certificate() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        served(&sessions, &proof(1, b"right"), now).unwrap();
        assert_eq!(served(&sessions, &proof(1, b"another"), now), Err(Refusal::Ended));
        assert_eq!(served(&sessions, &proof(1, b"right"), now), Ok(()));
    }

    #[test]
    fn many_are_asked_about_in_turns_and_too_many_are_refused() {
        let (sessions, now) = (Sessions::default(), Instant::now());
        let count = u32::try_from(SESSIONS_PER_FEED).unwrap() * 2 + 1;
        for number in 0..count {
            served(&sessions, &proof(number, b"c"), now).unwrap();
        }
        // First all are new, and each question is about as many as it can be.
        for _ in 0..3 {
            let (question, _) = sessions.question(now);
            sessions.learn(&question, &[], &[], now);
        }
        sessions.state().asked = None;
        let asked: Vec<usize> = (0..4).map(|_| sessions.question(now).0.sessions().len()).collect();
        assert_eq!(asked, [SESSIONS_PER_FEED, SESSIONS_PER_FEED, 1, SESSIONS_PER_FEED]);
        let most = u32::try_from(SESSIONS_MAX).unwrap();
        for number in count..most {
            served(&sessions, &proof(number, b"c"), now).unwrap();
        }
        assert_eq!(served(&sessions, &proof(most, b"c"), now), Err(Refusal::TooMany));
        assert_eq!(served(&sessions, &proof(0, b"c"), now), Ok(()));
        assert_eq!(served(&sessions, &proof(most, b"c"), now + KEPT_FOR), Ok(()));
    }
}
