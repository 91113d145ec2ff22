//! The cluster descriptor: the signed list of servers and administrators. Clients pin it at first contact. Each
//! successor is signed by its predecessor's administrators, or replaces a lost volume under their signed policy. The
//! cluster ID is the hash of the first descriptor.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::{Malformed, decode, encode};
use crate::hash::Hash;
use crate::id::{ClusterId, MemberId, NodeId};
use crate::layout::{Layout, LayoutError};
use crate::recovery::Recovery;
use crate::signing::{Domain, PublicKey, Signature, Signer};

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Member {
    pub id: MemberId,
    /// The member's signing key.
    pub key: PublicKey,
    /// `host:port` of the member's cluster-internal endpoint.
    pub address: String,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct StorageNode {
    pub id: NodeId,
    /// The node's signing key.
    pub key: PublicKey,
    /// The node's failure domain; empty if zones are not used.
    pub zone: String,
    /// The node's relative share of the data.
    pub weight: u32,
}

/// When a lost volume may be replaced without an administrator. `None` in the descriptor means never.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ReplacementPolicy {
    /// How long the lost server must have been unreachable.
    pub silent_ms_min: u64,
    /// Hash of the join token's public key, which signs the new server's request (see [`join_token_hash`]).
    pub join_token: Hash,
}

/// The hash that identifies a join token in a policy.
pub fn join_token_hash(key: &PublicKey) -> Hash {
    Hash::of("coffer/v1/join-token", key.as_bytes())
}

/// A lost server and its replacement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replaced {
    Member { lost: MemberId, new: MemberId },
    Node { lost: NodeId, new: NodeId },
}

/// What authorises a descriptor as the successor of the previous one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Link {
    /// Signed by a quorum of the previous descriptor's administrators.
    Administrators,
    /// Signed by the join token and a majority of the members, under the replacement policy.
    Replacement(Replaced),
}

/// The cluster's servers, administrators and policies.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Descriptor {
    /// The cipher suite of the descriptor's signatures.
    pub suite: u16,
    /// The position in the chain, starting at 0.
    pub number: u64,
    /// The hash of the previous descriptor; `None` for the first.
    pub previous: Option<Hash>,
    /// A random value that makes the first descriptor, and so the cluster id, unique. Only a [`Recovery`] changes it.
    pub nonce: [u8; 16],
    /// The CA certificate of the servers, in DER.
    pub authority: Vec<u8>,
    /// The keys that may sign the next descriptor.
    pub administrators: Vec<PublicKey>,
    /// The number of administrator signatures required.
    pub quorum: u8,
    pub members: Vec<Member>,
    pub nodes: Vec<StorageNode>,
    /// The keys that cosign checkpoints.
    pub cosigners: Vec<PublicKey>,
    /// The policy for replacing lost volumes automatically.
    pub replacement: Option<ReplacementPolicy>,
    /// Whether users may register without an invite.
    pub open_registration: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DescriptorError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the cluster descriptor is not signed by its administrators")]
    Signature,
    #[error("this is cluster {found}, not the pinned cluster {pinned}")]
    OtherCluster {
        pinned: ClusterId,
        /// The cluster that answered.
        found: ClusterId,
    },
    #[error("the cluster uses cipher suite {0}, which this release does not support")]
    Suite(u16),
    #[error("the descriptor is not a valid successor of the previous one: {0}")]
    NotNext(&'static str),
    #[error("the descriptor is not a valid automatic replacement: {0}")]
    NotReplacement(&'static str),
}

/// A descriptor's exact bytes and their signatures.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedDescriptor {
    /// The encoding of a [`Descriptor`].
    pub bytes: Vec<u8>,
    /// Signatures of administrators or, for a replacement, of the join token and members.
    pub signatures: Vec<(PublicKey, Signature)>,
}

impl Descriptor {
    /// The descriptor's hash. That of the first descriptor is the cluster ID.
    pub fn hash(&self) -> Hash {
        Hash::of("coffer/v1/descriptor", &encode(self))
    }
}

impl SignedDescriptor {
    /// Signs the first descriptor of a new cluster.
    pub fn first(descriptor: &Descriptor, administrators: &[&dyn Signer]) -> Self {
        let cluster = ClusterId::from_bytes(*descriptor.hash().as_bytes());
        let bytes = encode(descriptor);
        let signatures = administrators
            .iter()
            .map(|admin| (admin.public_key(), admin.sign(Domain::Descriptor, &cluster, &bytes)))
            .collect();
        Self { bytes, signatures }
    }

    /// Decodes and verifies a cluster's first descriptor, against `pinned` if given. Also returns the cluster ID.
    pub fn verify_first(
        &self,
        pinned: Option<ClusterId>,
    ) -> Result<(ClusterId, Descriptor), DescriptorError> {
        let descriptor: Descriptor = decode("cluster descriptor", &self.bytes)?;
        if descriptor.suite != crate::SUITE {
            return Err(DescriptorError::Suite(descriptor.suite));
        }
        let found = ClusterId::from_bytes(*descriptor.hash().as_bytes());
        if let Some(pinned) = pinned
            && pinned != found
        {
            return Err(DescriptorError::OtherCluster { pinned, found });
        }
        if !descriptor.approves(Domain::Descriptor, &found, &self.bytes, &self.signatures) {
            return Err(DescriptorError::Signature);
        }
        Ok((found, descriptor))
    }

    /// Signs a successor with the previous descriptor's administrator keys.
    pub fn next(cluster: &ClusterId, next: &Descriptor, administrators: &[&dyn Signer]) -> Self {
        let bytes = encode(next);
        let sign = |admin: &&dyn Signer| {
            (admin.public_key(), admin.sign(Domain::Descriptor, cluster, &bytes))
        };
        let signatures = administrators.iter().map(sign).collect();
        Self { bytes, signatures }
    }

    /// Decodes and verifies the successor of `previous`.
    pub fn verify_next(
        &self,
        cluster: &ClusterId,
        previous: &Descriptor,
    ) -> Result<Descriptor, DescriptorError> {
        self.verify_link(cluster, previous).map(|(next, _)| next)
    }

    /// Like [`Self::verify_next`], and also returns what authorises the successor.
    pub fn verify_link(
        &self,
        cluster: &ClusterId,
        previous: &Descriptor,
    ) -> Result<(Descriptor, Link), DescriptorError> {
        let next: Descriptor = decode("cluster descriptor", &self.bytes)?;
        if next.suite != crate::SUITE {
            return Err(DescriptorError::Suite(next.suite));
        }
        let link = if previous.approves(Domain::Descriptor, cluster, &self.bytes, &self.signatures)
        {
            Link::Administrators
        } else {
            Link::Replacement(self.verify_replacement(cluster, previous, &next)?)
        };
        next.check_follows(previous).map_err(DescriptorError::NotNext)?;
        Ok((next, link))
    }

    fn verify_replacement(
        &self,
        cluster: &ClusterId,
        previous: &Descriptor,
        next: &Descriptor,
    ) -> Result<Replaced, DescriptorError> {
        if !previous.is_signed_by_join_token(cluster, &self.bytes, &self.signatures) {
            return Err(DescriptorError::Signature);
        }
        let replaced = next.check_replacement(previous).map_err(DescriptorError::NotReplacement)?;
        if !previous.has_member_majority(cluster, replaced, &self.bytes, &self.signatures) {
            let reason = "it is not signed by a majority of the members";
            return Err(DescriptorError::NotReplacement(reason));
        }
        Ok(replaced)
    }
}

impl Descriptor {
    /// The successor in which `new` replaces the member `lost`. `None` if there is no such member or the number would
    /// overflow. [`Self::check_replacement`] checks the policy.
    pub fn with_member_replaced(
        &self,
        lost: MemberId,
        new: MemberId,
        key: PublicKey,
    ) -> Option<Self> {
        let mut next = self.successor()?;
        let server = next.members.iter_mut().find(|member| member.id == lost)?;
        (server.id, server.key) = (new, key);
        Some(next)
    }

    /// The successor in which `new` replaces the storage node `lost`.
    pub fn with_node_replaced(&self, lost: NodeId, new: NodeId, key: PublicKey) -> Option<Self> {
        let mut next = self.successor()?;
        let server = next.nodes.iter_mut().find(|node| node.id == lost)?;
        (server.id, server.key) = (new, key);
        Some(next)
    }

    /// A copy of this descriptor with the next number, linked to this one by its hash.
    fn successor(&self) -> Option<Self> {
        let number = self.number.checked_add(1)?;
        Some(Self { number, previous: Some(self.hash()), ..self.clone() })
    }

    /// Checks that this is `previous` with exactly one server's ID and key changed, and that `previous` has a replacement
    /// policy. Does not check signatures.
    pub fn check_replacement(&self, previous: &Self) -> Result<Replaced, &'static str> {
        if previous.replacement.is_none() {
            return Err("the previous descriptor has no replacement policy");
        }
        let member = previous.members.iter().zip(&self.members).find(|(lost, new)| lost != new);
        let node = previous.nodes.iter().zip(&self.nodes).find(|(lost, new)| lost != new);
        let (replaced, expected, key) = match (member, node) {
            (Some((lost, new)), None) => {
                let expected = previous.with_member_replaced(lost.id, new.id, new.key);
                if previous.member_key(new.id).is_some() {
                    return Err("the new server's ID is already in use");
                }
                (Replaced::Member { lost: lost.id, new: new.id }, expected, new.key)
            }
            (None, Some((lost, new))) => {
                let expected = previous.with_node_replaced(lost.id, new.id, new.key);
                if previous.node_key(new.id).is_some() {
                    return Err("the new server's ID is already in use");
                }
                (Replaced::Node { lost: lost.id, new: new.id }, expected, new.key)
            }
            (None, None) => return Err("it replaces no server"),
            (Some(_), Some(_)) => return Err("more than one id and key changed"),
        };
        if previous.uses_key(&key) {
            return Err("the new server's key is already in use");
        }
        // Catches every other difference, including the number and the predecessor's hash.
        if expected.as_ref() != Some(self) {
            return Err("more than one id and key changed");
        }
        Ok(replaced)
    }

    /// Whether the descriptor already uses this key, including as the join token.
    fn uses_key(&self, key: &PublicKey) -> bool {
        self.administrators.contains(key)
            || self.cosigners.contains(key)
            || self.members.iter().any(|member| member.key == *key)
            || self.nodes.iter().any(|node| node.key == *key)
            || self.is_join_token(key)
    }

    pub fn is_join_token(&self, key: &PublicKey) -> bool {
        self.replacement.as_ref().is_some_and(|policy| policy.join_token == join_token_hash(key))
    }

    /// Whether the policy's join token signed the successor `bytes`.
    pub fn is_signed_by_join_token(
        &self,
        cluster: &ClusterId,
        bytes: &[u8],
        signatures: &[(PublicKey, Signature)],
    ) -> bool {
        signatures.iter().any(|(key, signature)| {
            self.is_join_token(key)
                && key.verify(Domain::Replacement, cluster, bytes, signature).is_ok()
        })
    }

    /// Whether a majority of the members signed. A member being replaced counts towards the total, but its signature is
    /// ignored.
    fn has_member_majority(
        &self,
        cluster: &ClusterId,
        replaced: Replaced,
        bytes: &[u8],
        signatures: &[(PublicKey, Signature)],
    ) -> bool {
        let is_valid = |member: &&Member| {
            !matches!(replaced, Replaced::Member { lost, .. } if lost == member.id)
                && signatures.iter().any(|(key, signature)| {
                    *key == member.key
                        && key.verify(Domain::Replacement, cluster, bytes, signature).is_ok()
                })
        };
        // Members that share a key count as one signer.
        let keys: BTreeSet<PublicKey> =
            self.members.iter().filter(is_valid).map(|member| member.key).collect();
        keys.len() > self.members.len() / 2
    }
}

impl Descriptor {
    /// Whether a quorum of distinct administrators signed `bytes`.
    pub fn approves(
        &self,
        domain: Domain,
        cluster: &ClusterId,
        bytes: &[u8],
        signatures: &[(PublicKey, Signature)],
    ) -> bool {
        let mut signed: Vec<PublicKey> = Vec::new();
        for (key, signature) in signatures {
            let is_valid = self.administrators.contains(key)
                && !signed.contains(key)
                && key.verify(domain, cluster, bytes, signature).is_ok();
            if is_valid {
                signed.push(*key);
            }
        }
        !signed.is_empty() && signed.len() >= usize::from(self.quorum)
    }

    /// Verifies a chain of successors and returns the last. Skips descriptors that are not newer.
    pub fn follow<B: AsRef<[u8]>>(
        self,
        cluster: &ClusterId,
        successors: impl IntoIterator<Item = B>,
    ) -> Result<Self, DescriptorError> {
        let mut chain = DescriptorChain::new(self);
        chain.follow(cluster, successors)?;
        Ok(chain.descriptor)
    }

    pub(crate) fn check_follows(&self, previous: &Self) -> Result<(), &'static str> {
        if previous.number.checked_add(1) != Some(self.number) {
            return Err("its number is not the next in sequence");
        }
        if self.previous != Some(previous.hash()) {
            return Err("it refers to a different predecessor");
        }
        if self.administrators.is_empty()
            || self.quorum == 0
            || usize::from(self.quorum) > self.administrators.len()
        {
            return Err("it has too few administrators to sign a successor");
        }
        if self.members.is_empty() {
            return Err("it has no members");
        }
        let is_duplicate = |index: usize| {
            let member = &self.members[index];
            self.members[..index]
                .iter()
                .any(|it| it.id == member.id || it.address == member.address)
        };
        if (0..self.members.len()).any(is_duplicate) {
            return Err("two members have the same ID or address");
        }
        let is_duplicate =
            |index: usize| self.nodes[..index].iter().any(|it| it.id == self.nodes[index].id);
        if (0..self.nodes.len()).any(is_duplicate) {
            return Err("two storage nodes have the same ID");
        }
        let key_changed = |current_key: Option<PublicKey>, key| {
            current_key.is_some_and(|current_key| current_key != key)
        };
        if previous.members.iter().any(|it| key_changed(self.member_key(it.id), it.key))
            || previous.nodes.iter().any(|it| key_changed(self.node_key(it.id), it.key))
        {
            return Err("a server's key changed; a new volume must have a new ID");
        }
        Ok(())
    }

    pub fn member_key(&self, id: MemberId) -> Option<PublicKey> {
        self.members.iter().find(|member| member.id == id).map(|member| member.key)
    }

    pub fn node_key(&self, id: NodeId) -> Option<PublicKey> {
        self.nodes.iter().find(|node| node.id == id).map(|node| node.key)
    }
}

/// The result of verifying the descriptor chain: the latest descriptor, and the replacements and recoveries leading to
/// it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DescriptorChain {
    pub descriptor: Descriptor,
    /// Pairs of lost and replacement storage nodes, oldest first.
    replaced: Vec<(NodeId, NodeId)>,
    /// The recoveries, each with its timeline, oldest first.
    pub recoveries: Vec<(u64, Recovery)>,
}

impl DescriptorChain {
    /// Starts at `descriptor`. Layouts that depend on an earlier node replacement are rejected.
    pub const fn new(descriptor: Descriptor) -> Self {
        Self { descriptor, replaced: Vec::new(), recoveries: Vec::new() }
    }

    /// The number of the latest recovery descriptor; 0 if there is none.
    pub fn timeline(&self) -> u64 {
        self.recoveries.last().map_or(0, |(timeline, _)| *timeline)
    }

    /// Verifies and applies successors, skipping those that are not newer. On failure, the successors verified so far
    /// remain applied.
    pub fn follow<B: AsRef<[u8]>>(
        &mut self,
        cluster: &ClusterId,
        successors: impl IntoIterator<Item = B>,
    ) -> Result<(), DescriptorError> {
        for bytes in successors {
            let signed: SignedDescriptor = decode("cluster descriptor", bytes.as_ref())?;
            let next: Descriptor = decode("cluster descriptor", &signed.bytes)?;
            if next.number > self.descriptor.number {
                self.step(cluster, &signed)?;
            }
        }
        Ok(())
    }

    /// Verifies and applies the immediate successor.
    pub fn step(
        &mut self,
        cluster: &ClusterId,
        signed: &SignedDescriptor,
    ) -> Result<(), DescriptorError> {
        let (next, link) = signed.verify_link(cluster, &self.descriptor)?;
        if let Link::Replacement(Replaced::Node { lost, new }) = link {
            self.replaced.push((lost, new));
        }
        self.recoveries
            .extend(Recovery::between(&self.descriptor, &next).map(|it| (next.number, it)));
        self.descriptor = next;
        Ok(())
    }

    /// Decodes a layout and verifies it against the descriptor chain.
    pub fn verify_layout(&self, signed: &[u8], cluster: &ClusterId) -> Result<Layout, LayoutError> {
        let administrators = &self.descriptor.administrators;
        Layout::verify_replaced(signed, cluster, administrators, &self.replaced)
    }
}

#[cfg(test)]
mod tests;
