//! Signed answers: a member's statement binds its answer to the request and to the head of its log. See
//! `docs/formats/answers.md`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::bundle::Outcomes;
use crate::encoding::encode;
use crate::hash::Hash;
use crate::id::{ClusterId, MemberId, PrincipalId, RequestId};
use crate::merkle::{TreeHash, verify_consistency};
use crate::session::CertificateHash;
use crate::signing::{BadSignature, Domain, PublicKey, Signature, Signer};

/// Members with the same answer format return identical bytes for the same request and state. Raise it whenever those
/// bytes change.
pub const ANSWER_FORMAT: u32 = 2;
/// A member uses this answer format only once all members and gateways support inquiries and acknowledgements.
pub const ANSWER_FORMAT_INQUIRIES: u32 = 2;

/// Identifies a state of the operation log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct LogHead {
    /// The number of the latest recovery descriptor; 0 if there is none.
    pub timeline: u64,
    /// The number of entries, which is the revision.
    pub size: u64,
    /// The Merkle root of the entries.
    pub root: TreeHash,
}

impl LogHead {
    /// The head of a log that was never recovered.
    pub const fn new(size: u64, root: TreeHash) -> Self {
        Self { timeline: 0, size, root }
    }

    /// Whether `proof` shows that this log begins with the entries of `earlier`, which may be of an earlier timeline.
    pub fn extends(&self, earlier: &Self, proof: &[TreeHash]) -> bool {
        self.timeline >= earlier.timeline
            && verify_consistency(earlier.size, self.size, &earlier.root, &self.root, proof).is_ok()
    }
}

/// The RPC that a request calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Method {
    /// `DirectoryService.Read`
    Read,
    /// `DirectoryService.List`
    List,
    /// `DirectoryService.ListVersions`
    ListVersions,
    /// `DirectoryService.Submit`
    Submit,
    /// A [`crate::check::Check`].
    Check,
    /// An `InquiryRequest`.
    Inquire,
}

impl Method {
    /// The name under which servers count and log the call.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "Read",
            Self::List => "List",
            Self::ListVersions => "ListVersions",
            Self::Submit => "Submit",
            Self::Check | Self::Inquire => "Ask",
        }
    }
}

/// The request that a signed answer is bound to.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Request {
    /// Random, to prevent replay of an earlier answer.
    pub nonce: [u8; 16],
    /// The session that must authenticate the call.
    pub session: Option<CertificateHash>,
    /// The log size from which the caller wants a consistency proof; 0 for none.
    pub since: u64,
    pub method: Method,
    /// [`message_hash`] of the method's request message.
    pub message: Hash,
}

impl Request {
    pub fn hash(&self) -> Hash {
        Hash::of("coffer/v1/request", &encode(self))
    }
}

pub fn message_hash(message: &[u8]) -> Hash {
    Hash::of("coffer/v1/request-message", message)
}

/// The hash of a response message, or of an encoded [`Refusal`].
pub fn answer_hash(is_refusal: bool, answer: &[u8]) -> Hash {
    Hash::of(if is_refusal { "coffer/v1/refusal" } else { "coffer/v1/answer" }, answer)
}

/// A final rejection of a request. Its human-readable message is sent unsigned.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Refusal {
    /// The gRPC status code.
    pub code: i32,
    /// The reason code; empty if there is none.
    pub reason: String,
    /// The reason's metadata, sorted by name.
    pub facts: Vec<(String, String)>,
}

/// The log entry of a submission.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Logged {
    /// The size of the log, up to and including the entry.
    pub size: u64,
    /// The hash of the entry's author, request ID and outcomes.
    pub digest: Hash,
}

impl Logged {
    /// Describes the entry that ends a log of `size` entries.
    pub fn new(size: u64, author: PrincipalId, request: RequestId, outcomes: &Outcomes) -> Self {
        Self { size, digest: Hash::of("coffer/v1/logged", &encode(&(author, request, outcomes))) }
    }
}

/// What a member asserts about one answer.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Statement {
    /// The member that answered.
    pub member: MemberId,
    /// The number of the latest descriptor that the member knows.
    pub descriptor: u64,
    /// The member's [`ANSWER_FORMAT`].
    pub format: u32,
    /// Set if the signer installed a snapshot from this member and has not yet compared its state with a third
    /// member's.
    pub unchecked_from: Option<MemberId>,
    /// The log state that the answer was computed from.
    pub head: LogHead,
    /// The [`Request::hash`] of the request.
    pub request: Hash,
    /// The [`answer_hash`] of the response.
    pub answer: Hash,
    /// The log entry, if the request was a submission.
    pub logged: Option<Logged>,
}

impl Statement {
    pub fn sign(self, cluster: &ClusterId, key: &impl Signer) -> SignedStatement {
        let signature = key.sign(Domain::Answer, cluster, &encode(&self));
        SignedStatement { statement: self, signature }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedStatement {
    pub statement: Statement,
    pub signature: Signature,
}

impl SignedStatement {
    pub fn verify(&self, cluster: &ClusterId, key: &PublicKey) -> Result<(), BadSignature> {
        key.verify(Domain::Answer, cluster, &encode(&self.statement), &self.signature)
    }
}

impl std::ops::Deref for SignedStatement {
    type Target = Statement;

    fn deref(&self) -> &Statement {
        &self.statement
    }
}
