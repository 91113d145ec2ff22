//! Cross-checks: a client sends one member's signed statements to the members, and each reports its own state at the
//! same log size. See `docs/formats/answers.md`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::answer::{Logged, Request, SignedStatement, Statement};
use crate::hash::Hash;
use crate::merkle::TreeHash;
use crate::signing::Signature;

/// Maximum number of write claims in one check; each costs a member one lookup.
pub const WRITES_PER_CHECK: usize = 1024;
/// Maximum number of head and read claims in one check; each may cost as much as a full read.
pub const READS_PER_CHECK: usize = 16;
/// Margin for clock drift before an answer is considered stale.
const STALE_MARGIN_MS: u64 = 2000;

/// The message of a `Check` request. Its answer is one [`Verdict`] per claim.
#[derive(Clone, PartialEq, Eq, Debug, Default, BorshSerialize, BorshDeserialize)]
pub struct Check {
    pub claims: Vec<Claim>,
}

/// A signed statement, and the part of it that other members are asked to confirm.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Claim {
    pub signed: SignedStatement,
    pub subject: Subject,
}

/// The part of a statement that a claim covers.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Subject {
    /// The statement's log head.
    Head,
    /// The log entry of a submission.
    Write,
    /// The statement's log head and answer. The checking member repeats the request.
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
    /// The member's log is shorter than claimed, although it has everything that was committed before the check.
    Absent,
    /// For [`Subject::Head`].
    Head {
        /// The member's root at that size.
        root: TreeHash,
        /// The member's signature on the checkpoint of that root.
        cosignature: Signature,
    },
    /// For [`Subject::Write`]: the member's log entry at that size; `None` if it is not a bundle.
    Write(Option<Logged>),
    /// For [`Subject::Read`].
    Read {
        /// The member's root at that size.
        root: TreeHash,
        /// A lower bound on how long ago the member's log grew beyond the claimed size.
        superseded_ms: u64,
        /// The hash of the member's own answer; `None` if it has not retained that state.
        answer: Option<Hash>,
    },
}

/// How a member contradicts a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Contradiction {
    /// The member's log has different entries.
    Fork,
    /// The member's log is shorter than claimed.
    Shorter,
    /// The member's log lacks an acknowledged write.
    LostWrite,
    /// The member computes a different answer from the same log.
    Answer,
    /// The member already had a longer log when the request was sent. Only the client knows that time.
    Stale,
}

impl Contradiction {
    /// The name used in JSON output.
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

/// The result of comparing a member's verdict with a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrossCheckResult {
    /// An independent member agrees.
    Confirms,
    /// The verdict proves nothing.
    Abstains,
    /// At least one of the two members is wrong.
    Contradicts(Contradiction),
}

/// Compares a claim with the verdict that a member returned with `verifier_statement`. `sent_ms_ago` is the time since
/// the claim's request was sent, if its answer had to be current.
pub fn judge(
    claim: &Claim,
    verifier_statement: &Statement,
    verdict: &Verdict,
    sent_ms_ago: Option<u64>,
) -> CrossCheckResult {
    use Contradiction as C;
    let claimed = &claim.signed.statement;
    if verifier_statement.unchecked_from.is_some()
        || verifier_statement.head.timeline != claimed.head.timeline
    {
        return CrossCheckResult::Abstains;
    }
    let is_stale =
        |ms: u64| sent_ms_ago.is_some_and(|ago| ms > ago.saturating_add(STALE_MARGIN_MS));
    let contradiction = match (&claim.subject, verdict) {
        (Subject::Write, _) if claimed.logged.is_none() => return CrossCheckResult::Abstains,
        (Subject::Write, Verdict::Absent) => Some(C::LostWrite),
        (_, Verdict::Absent) => Some(C::Shorter),
        (Subject::Write, Verdict::Write(logged)) => {
            (*logged != claimed.logged).then_some(C::LostWrite)
        }
        (Subject::Head, Verdict::Head { root, .. }) => {
            (*root != claimed.head.root).then_some(C::Fork)
        }
        (Subject::Read { .. }, Verdict::Read { root, superseded_ms, answer }) => {
            match answer.filter(|_| verifier_statement.format == claimed.format) {
                _ if *root != claimed.head.root => Some(C::Fork),
                Some(answer) if answer != claimed.answer => Some(C::Answer),
                _ if is_stale(*superseded_ms) => Some(C::Stale),
                Some(_) => None,
                None => return CrossCheckResult::Abstains,
            }
        }
        _ => return CrossCheckResult::Abstains,
    };
    // A member cannot confirm its own claim, or one based on a snapshot that it supplied.
    let is_independent = verifier_statement.member != claimed.member
        && Some(verifier_statement.member) != claimed.unchecked_from;
    match contradiction {
        Some(contradiction) => CrossCheckResult::Contradicts(contradiction),
        None if is_independent => CrossCheckResult::Confirms,
        None => CrossCheckResult::Abstains,
    }
}
