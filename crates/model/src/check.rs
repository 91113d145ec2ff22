//! Cross-checks: a client shows members what one of them has signed, and each reports what it has at the same log size.
//! See `docs/formats/answers.md`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::answer::{Logged, Request, SignedStatement, Statement};
use crate::hash::Hash;
use crate::merkle::TreeHash;
use crate::signing::Signature;

/// The most writes in one check; each costs a member one lookup.
pub const WRITES_PER_CHECK: usize = 1024;
/// The most other claims in one check; each may cost as much as a full read.
pub const READS_PER_CHECK: usize = 16;
/// Allows for clocks that run at slightly different rates.
const STALE_MARGIN_MS: u64 = 2000;

/// The message of a `Check` request. Its answer is one [`Verdict`] per claim.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct Check {
    pub claims: Vec<Claim>,
}

/// One part of a signed statement.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Claim {
    pub signed: SignedStatement,
    /// The part of the statement to check.
    pub subject: Subject,
}

/// The part of a statement that a claim covers.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Subject {
    /// Its log head.
    Head,
    /// The log entry of a submission.
    Write,
    /// Its log head and answer. The member repeats the request.
    Read {
        /// The request that was answered.
        request: Request,
        /// The encoded request message.
        message: Vec<u8>,
    },
}

impl Claim {
    /// The log size at which the claim is checked.
    pub fn size(&self) -> u64 {
        match (&self.subject, self.signed.logged) {
            (Subject::Write, Some(logged)) => logged.size,
            _ => self.signed.head.size,
        }
    }
}

/// A member's own state at the log size of a claim.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Verdict {
    /// The member cannot verify the claim, for example because it is behind.
    Unknown,
    /// The log is shorter, although the member has everything that was committed before the check.
    Absent,
    /// For [`Subject::Head`].
    Head {
        /// The member's root at that size.
        root: TreeHash,
        /// Its signature on the checkpoint of that root.
        cosignature: Signature,
    },
    /// For [`Subject::Write`]: the entry; none if it is not a bundle.
    Write(Option<Logged>),
    /// For [`Subject::Read`].
    Read {
        /// The member's root at that size.
        root: TreeHash,
        /// For at least this long, the member has had a longer log.
        superseded_ms: u64,
        /// The hash of its own answer; none if it has not retained that state.
        answer: Option<Hash>,
    },
}

/// How a member contradicts a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Contradiction {
    /// Its log has other entries.
    Fork,
    /// Its log ends earlier.
    Shorter,
    /// Its log lacks an acknowledged write.
    LostWrite,
    /// It gives another answer from the same log.
    Answer,
    /// It had a longer log before the request was sent. Only the client can know that.
    Stale,
}

impl Contradiction {
    /// The name in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Fork => "fork",
            Self::Shorter => "shorter_log",
            Self::LostWrite => "lost_write",
            Self::Answer => "different_answer",
            Self::Stale => "stale_answer",
        }
    }

    /// A human-readable description.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Fork => "the log has different entries up to that revision",
            Self::Shorter => "the log does not reach that revision",
            Self::LostWrite => "the log does not contain that acknowledged write",
            Self::Answer => "the correct answer at that revision is different",
            Self::Stale => "that revision was outdated before the request was sent",
        }
    }
}

/// What a verdict means for a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Opinion {
    /// An independent member agrees.
    Confirms,
    /// The verdict proves nothing.
    Abstains,
    /// At least one of the two members is wrong.
    Contradicts(Contradiction),
}

/// Judges the verdict that came with the statement `by`. `sent_ms_ago` is the time since the claim's request was sent, if
/// its answer had to be current.
pub fn judge(
    claim: &Claim,
    by: &Statement,
    verdict: &Verdict,
    sent_ms_ago: Option<u64>,
) -> Opinion {
    use Contradiction as C;
    let claimed = &claim.signed.statement;
    if by.unchecked_from.is_some() || by.head.timeline != claimed.head.timeline {
        return Opinion::Abstains;
    }
    let is_stale =
        |ms: u64| sent_ms_ago.is_some_and(|ago| ms > ago.saturating_add(STALE_MARGIN_MS));
    let contradiction = match (&claim.subject, verdict) {
        (Subject::Write, _) if claimed.logged.is_none() => return Opinion::Abstains,
        (Subject::Write, Verdict::Absent) => Some(C::LostWrite),
        (_, Verdict::Absent) => Some(C::Shorter),
        (Subject::Write, Verdict::Write(logged)) => {
            (*logged != claimed.logged).then_some(C::LostWrite)
        }
        (Subject::Head, Verdict::Head { root, .. }) => {
            (*root != claimed.head.root).then_some(C::Fork)
        }
        (Subject::Read { .. }, Verdict::Read { root, superseded_ms, answer }) => {
            match answer.filter(|_| by.format == claimed.format) {
                _ if *root != claimed.head.root => Some(C::Fork),
                Some(answer) if answer != claimed.answer => Some(C::Answer),
                _ if is_stale(*superseded_ms) => Some(C::Stale),
                Some(_) => None,
                None => return Opinion::Abstains,
            }
        }
        _ => return Opinion::Abstains,
    };
    // A member cannot confirm itself, or a state that it has supplied.
    let is_independent = by.member != claimed.member && Some(by.member) != claimed.unchecked_from;
    match contradiction {
        Some(contradiction) => Opinion::Contradicts(contradiction),
        None if is_independent => Opinion::Confirms,
        None => Opinion::Abstains,
    }
}
