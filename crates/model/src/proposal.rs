//! Proposals: files in which a descriptor or order collects administrators' signatures until it has a quorum. The file
//! itself has no authority: members check only the record and its signatures.
//!
//! Format version 1 (see `docs/formats/proposals.md`):
//!
//! ```text
//!     0  magic    8  "COFFERPR"
//!     8  version  2  1, little-endian
//!    10  the encoding of the rest: cluster, record, user, signatures
//! ```

use borsh::{BorshDeserialize, BorshSerialize};

use crate::descriptor::{Descriptor, SignedDescriptor};
use crate::encoding::{Malformed, decode, encode};
use crate::id::ClusterId;
use crate::name::UserName;
use crate::order::{Decision, Order};
use crate::signing::{Domain, PublicKey, Signature, Signer};

const MAGIC: &[u8; 8] = b"COFFERPR";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = MAGIC.len() + 2;
/// Maximum file size: enough for a fully signed descriptor of several thousand nodes.
pub const PROPOSAL_BYTES_MAX: usize = 1 << 20;
/// Maximum number of signatures. Members enforce the same limit.
pub const SIGNATURES_MAX: usize = 64;

/// The record that is proposed, as the exact bytes that are signed.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
enum Record {
    /// The encoding of a [`Descriptor`].
    Descriptor(Vec<u8>),
    /// The encoding of an [`Order`].
    Order(Vec<u8>),
}

impl Record {
    const fn domain(&self) -> Domain {
        match self {
            Self::Descriptor(_) => Domain::Descriptor,
            Self::Order(_) => Domain::Order,
        }
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::Descriptor(bytes) | Self::Order(bytes) => bytes,
        }
    }
}

/// A proposed change and the administrator signatures collected so far.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Proposal {
    cluster: ClusterId,
    record: Record,
    /// The user that an order refers to. Unsigned: readers must confirm it with the cluster.
    user: Option<String>,
    signatures: Vec<(PublicKey, Signature)>,
}

/// What a proposal would change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Proposed {
    Descriptor(Box<Descriptor>),
    /// The next order, and the unverified name of the user it refers to.
    Order {
        order: Order,
        user: Option<UserName>,
    },
}

/// The current cluster state, against which a proposal is validated.
#[derive(Clone, Copy, Debug)]
pub struct ClusterState<'a> {
    pub cluster: ClusterId,
    pub descriptor: &'a Descriptor,
    /// The number of the last order.
    pub order_number: u64,
}

/// The result of validating a proposal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Review {
    pub proposed: Proposed,
    /// The administrators who have signed the proposal.
    pub signed_by: Vec<PublicKey>,
    /// Signers who are not current administrators. Their signatures are ignored.
    pub not_counted: Vec<PublicKey>,
    /// The number of administrator signatures required.
    pub quorum: u8,
}

impl Review {
    /// The number of signatures still needed.
    pub fn missing_signatures(&self) -> usize {
        usize::from(self.quorum).saturating_sub(self.signed_by.len())
    }
}

/// Why a proposal cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposalError {
    #[error("invalid proposal: {0}")]
    NotAProposal(&'static str),
    #[error(
        "the proposal has format version {0}, but this release supports only version {VERSION}"
    )]
    UnknownVersion(u16),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the proposal is for cluster {found}, not for {expected}")]
    OtherCluster {
        /// The current cluster.
        expected: ClusterId,
        /// The proposal's cluster.
        found: ClusterId,
    },
    #[error("the proposal has already been applied")]
    Current,
    #[error(
        "the proposal is stale: it would create {what} {number}, but the current one is {now}; create a new proposal"
    )]
    Stale {
        /// `descriptor` or `order`.
        what: &'static str,
        /// The proposed number.
        number: u64,
        /// The current number.
        now: u64,
    },
    #[error("the cluster would reject this proposal: {0}")]
    Refused(&'static str),
    #[error("administrator {key} has already signed; a different administrator must sign")]
    AlreadySigned { key: PublicKey },
    #[error("{key} is not an administrator key of this cluster")]
    NotAnAdministrator { key: PublicKey },
    #[error("the signature of {key} does not match this proposal")]
    SignatureMismatch { key: PublicKey },
    #[error(
        "{signed} of {quorum} administrators have signed; collect the remaining signatures first"
    )]
    TooFew { signed: usize, quorum: u8 },
    #[error("a proposal can have at most {SIGNATURES_MAX} signatures")]
    TooManySignatures,
}

impl Proposal {
    pub const fn is_order(&self) -> bool {
        matches!(self.record, Record::Order(_))
    }

    pub fn of_descriptor(cluster: ClusterId, next: &Descriptor) -> Self {
        let record = Record::Descriptor(encode(next));
        Self { cluster, record, user: None, signatures: Vec::new() }
    }

    /// Proposes an order. `user` names the user that it refers to.
    pub fn of_order(cluster: ClusterId, order: &Order, user: Option<&UserName>) -> Self {
        let user = user.map(|user| user.as_str().to_owned());
        Self { cluster, record: Record::Order(encode(order)), user, signatures: Vec::new() }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&encode(self));
        bytes
    }

    /// Decodes a proposal file. Call [`Self::review`] to validate it.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ProposalError> {
        if bytes.len() > PROPOSAL_BYTES_MAX {
            return Err(ProposalError::NotAProposal("the file is too large"));
        }
        if !bytes.starts_with(MAGIC) {
            return Err(ProposalError::NotAProposal("unrecognised file header"));
        }
        let version =
            bytes.get(MAGIC.len()..HEADER_BYTES).and_then(|version| version.try_into().ok());
        let version = version.ok_or(ProposalError::NotAProposal("the file is truncated"))?;
        let version = u16::from_le_bytes(version);
        if version != VERSION {
            return Err(ProposalError::UnknownVersion(version));
        }
        let proposal: Self = decode("proposal", &bytes[HEADER_BYTES..])?;
        if proposal.signatures.len() > SIGNATURES_MAX {
            return Err(ProposalError::TooManySignatures);
        }
        Ok(proposal)
    }

    /// Validates the proposal against the current cluster state, and checks every signature.
    pub fn review(&self, state: ClusterState<'_>) -> Result<Review, ProposalError> {
        if self.cluster != state.cluster {
            let (expected, found) = (state.cluster, self.cluster);
            return Err(ProposalError::OtherCluster { expected, found });
        }
        let proposed = self.proposed(state)?;
        let (mut signed_by, mut not_counted) = (Vec::new(), Vec::new());
        for (key, signature) in &self.signatures {
            if signed_by.contains(key) || not_counted.contains(key) {
                return Err(ProposalError::AlreadySigned { key: *key });
            }
            key.verify(self.record.domain(), &self.cluster, self.record.bytes(), signature)
                .map_err(|_| ProposalError::SignatureMismatch { key: *key })?;
            let is_administrator = state.descriptor.administrators.contains(key);
            if is_administrator { &mut signed_by } else { &mut not_counted }.push(*key);
        }
        Ok(Review { proposed, signed_by, not_counted, quorum: state.descriptor.quorum })
    }

    fn proposed(&self, state: ClusterState<'_>) -> Result<Proposed, ProposalError> {
        match &self.record {
            Record::Descriptor(bytes) => {
                let next: Descriptor = decode("descriptor", bytes)?;
                if next == *state.descriptor {
                    return Err(ProposalError::Current);
                }
                let (number, now) = (next.number, state.descriptor.number);
                if now.checked_add(1) != Some(number)
                    || next.previous != Some(state.descriptor.hash())
                {
                    return Err(ProposalError::Stale { what: "descriptor", number, now });
                }
                if next.suite != crate::SUITE {
                    return Err(ProposalError::Refused("unknown cipher suite"));
                }
                next.check_follows(state.descriptor).map_err(ProposalError::Refused)?;
                Ok(Proposed::Descriptor(Box::new(next)))
            }
            Record::Order(bytes) => {
                let order: Order = decode("order", bytes)?;
                let (number, now) = (order.number, state.order_number);
                if now.checked_add(1) != Some(number) {
                    return Err(ProposalError::Stale { what: "order", number, now });
                }
                let user = self.user.as_deref().map(str::parse::<UserName>).transpose();
                let user = user.map_err(|_| ProposalError::Refused("invalid user name"))?;
                let targets_one_user = matches!(
                    order.what,
                    Decision::Quota { home: Some(_), .. } | Decision::Suspend { .. }
                );
                if user.is_some() && !targets_one_user {
                    return Err(ProposalError::Refused("it names a user but applies to all users"));
                }
                Ok(Proposed::Order { order, user })
            }
        }
    }

    /// Adds an administrator's signature and returns the updated review.
    pub fn sign(
        &mut self,
        state: ClusterState<'_>,
        administrator: &dyn Signer,
    ) -> Result<Review, ProposalError> {
        let mut review = self.review(state)?;
        let key = administrator.public_key();
        if review.signed_by.contains(&key) {
            return Err(ProposalError::AlreadySigned { key });
        }
        if !state.descriptor.administrators.contains(&key) {
            return Err(ProposalError::NotAnAdministrator { key });
        }
        if self.signatures.len() >= SIGNATURES_MAX {
            return Err(ProposalError::TooManySignatures);
        }
        let signature =
            administrator.sign(self.record.domain(), &self.cluster, self.record.bytes());
        self.signatures.push((key, signature));
        review.signed_by.push(key);
        Ok(review)
    }

    /// Returns the record and its valid signatures. Fails without a quorum.
    pub fn finalise(&self, state: ClusterState<'_>) -> Result<Signed, ProposalError> {
        let review = self.review(state)?;
        if review.missing_signatures() > 0 || review.signed_by.is_empty() {
            let (signed, quorum) = (review.signed_by.len(), review.quorum);
            return Err(ProposalError::TooFew { signed, quorum });
        }
        let is_counted = |(key, _): &&(PublicKey, Signature)| review.signed_by.contains(key);
        let signatures = self.signatures.iter().filter(is_counted).copied().collect();
        Ok(match &self.record {
            Record::Descriptor(bytes) => {
                Signed::Descriptor(SignedDescriptor { bytes: bytes.clone(), signatures })
            }
            Record::Order(bytes) => Signed::Order { bytes: bytes.clone(), signatures },
        })
    }
}

/// A record with a quorum of signatures, ready to submit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Signed {
    Descriptor(SignedDescriptor),
    Order {
        /// The encoding of an [`Order`].
        bytes: Vec<u8>,
        signatures: Vec<(PublicKey, Signature)>,
    },
}

#[cfg(test)]
mod tests;
