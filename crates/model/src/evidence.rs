//! Evidence that members have contradicted each other, which anyone can verify offline. See `docs/formats/answers.md`.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use crate::answer::{Method, Request, SignedStatement, answer_hash, message_hash};
use crate::check::{Check, Claim, Contradiction, CrossCheckResult, Verdict, judge};
use crate::descriptor::{DescriptorError, SignedDescriptor};
use crate::encoding::{Malformed, decode, encode};
use crate::id::{ClusterId, MemberId};
use crate::signing::PublicKey;

const MAGIC: &[u8] = b"coffer evidence 1\n";

/// A cross-check request, and the members' signed replies to it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Evidence {
    /// The cluster's first descriptor.
    pub descriptor: SignedDescriptor,
    /// The encoded descriptors that follow the first.
    pub successors: Vec<Vec<u8>>,
    pub check: Check,
    /// The index of the contradicted claim.
    pub claim: u32,
    /// One reply per member that answered.
    pub replies: Vec<CheckReply>,
}

/// One member's answer to a check.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct CheckReply {
    pub request: Request,
    /// One verdict per claim.
    pub verdicts: Vec<Verdict>,
    /// The member's statement, which binds the request to the verdicts.
    pub signed: SignedStatement,
}

/// What valid evidence proves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dispute {
    pub cluster: ClusterId,
    /// The contradicted claim.
    pub claim: Claim,
    /// The members that confirm the claim.
    pub confirming: BTreeSet<MemberId>,
    /// The members that contradict the claim.
    pub contradicting: BTreeMap<MemberId, Contradiction>,
}

/// Why a file is not valid evidence.
#[derive(Debug, thiserror::Error)]
pub enum EvidenceError {
    #[error("it is not an evidence file")]
    NotEvidence,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("invalid descriptor: {0}")]
    Descriptor(#[from] DescriptorError),
    #[error("a statement in it is not signed by a member of the cluster")]
    Unsigned,
    #[error("the statements in it do not contradict each other")]
    NoContradiction,
}

impl Evidence {
    pub fn to_file(&self) -> Vec<u8> {
        [MAGIC, &encode(self)].concat()
    }

    pub fn from_file(bytes: &[u8]) -> Result<Self, EvidenceError> {
        Ok(decode("evidence", bytes.strip_prefix(MAGIC).ok_or(EvidenceError::NotEvidence)?)?)
    }

    /// Verifies every signature, and returns which members confirm and contradict the claim.
    pub fn verify(&self) -> Result<Dispute, EvidenceError> {
        let (cluster, keys) = self.member_keys()?;
        let is_signed = |signed: &SignedStatement| {
            let mut keys = keys.iter().filter(|(member, _)| *member == signed.member);
            keys.any(|(_, key)| signed.verify(&cluster, key).is_ok())
        };
        let index = usize::try_from(self.claim).unwrap_or(usize::MAX);
        let claim = self.check.claims.get(index).ok_or(EvidenceError::NoContradiction)?;
        let message = message_hash(&encode(&self.check));
        let is_bound = |CheckReply { request, verdicts, signed }: &CheckReply| {
            (request.method, request.message) == (Method::Check, message)
                && signed.request == request.hash()
                && signed.answer == answer_hash(false, &encode(verdicts))
                && is_signed(signed)
        };
        if !is_signed(&claim.signed) || !self.replies.iter().all(is_bound) {
            return Err(EvidenceError::Unsigned);
        }
        let (mut confirming, mut contradicting) = (BTreeSet::new(), BTreeMap::new());
        for CheckReply { verdicts, signed, .. } in &self.replies {
            match verdicts.get(index).map(|verdict| judge(claim, signed, verdict, None)) {
                Some(CrossCheckResult::Confirms) => _ = confirming.insert(signed.member),
                Some(CrossCheckResult::Contradicts(kind)) => {
                    _ = contradicting.insert(signed.member, kind)
                }
                Some(CrossCheckResult::Abstains) | None => {}
            }
        }
        if contradicting.is_empty() {
            return Err(EvidenceError::NoContradiction);
        }
        Ok(Dispute { cluster, claim: claim.clone(), confirming, contradicting })
    }

    /// The keys of all current and former members.
    fn member_keys(&self) -> Result<(ClusterId, BTreeSet<(MemberId, PublicKey)>), EvidenceError> {
        let (cluster, mut descriptor) = self.descriptor.verify_first(None)?;
        let mut keys = BTreeSet::new();
        let mut successors = self.successors.iter();
        loop {
            keys.extend(descriptor.members.iter().map(|member| (member.id, member.key)));
            let Some(next) = successors.next() else { return Ok((cluster, keys)) };
            descriptor = descriptor.follow(&cluster, [next])?;
        }
    }
}

impl Dispute {
    /// A set that contains at least one faulty member. With at most one faulty member, an honest one is never the only
    /// suspect.
    pub fn suspects(&self) -> BTreeSet<MemberId> {
        let claimed = &self.claim.signed;
        let signer = [claimed.member].into_iter().chain(claimed.unchecked_from);
        let dissenters = self.contradicting.keys().copied();
        let all = |kind| self.contradicting.values().all(|it| *it == kind);
        // A faulty leader can give honest followers different logs, so disagreeing with the majority about a log head
        // does not prove a member faulty.
        let is_signer_at_fault = all(Contradiction::Answer) || all(Contradiction::LostWrite);
        if is_signer_at_fault && self.contradicting.len() > 1 && self.confirming.is_empty() {
            signer.collect()
        } else if all(Contradiction::Answer) && !self.confirming.is_empty() {
            dissenters.collect()
        } else {
            signer.chain(dissenters).chain(self.confirming.iter().copied()).collect()
        }
    }
}
