//! Verified vaults and their keys. A vault is a subtree, a home or share, that has one access list.

mod open;

use std::sync::Arc;

use coffer_crypto::hpke::HpkeSecret;
use coffer_crypto::padding::Padding;
use coffer_model::bundle::VAULTS_RELIED_MAX;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{LeafHash, VaultLeaf};

pub(super) use self::open::Reached;
use super::KnownRecord;
use crate::types::error::ClientError;

/// A home or share, with the enclosing ones that the user can see.
pub(crate) struct Vault {
    content: Arc<Content>,
    /// Leaves older than this log sequence may have been written by members of another vault of the same home.
    since: u64,
    /// Up to this log sequence, the vault may have been inside other vaults.
    moved: u64,
}

struct Content {
    inode: InodeId,
    /// The hash of the access record. Ops reference it, so that they are rejected once the list changes.
    hash: LeafHash,
    record: Record,
    above: Option<Arc<Vault>>,
    /// Secret keys, by epoch, that decrypt the keys of nested vaults.
    keys: Vec<(u32, HpkeSecret)>,
    is_current: bool,
    /// Whether the link to `above` is only reported by the server, not signed.
    is_detached: bool,
    /// The access record of a group that gives the user a higher role than their own entry does.
    group: Option<LeafHash>,
}

enum Record {
    /// A home that was never shared as a whole, so that only its owner has access.
    Home(VaultLeaf),
    Shared(Arc<KnownRecord>),
}

impl Vault {
    pub(crate) fn of_home(leaf: VaultLeaf, hash: LeafHash) -> Self {
        let (inode, record) = (leaf.home, Record::Home(leaf));
        let content = Content {
            inode,
            hash,
            record,
            above: None,
            keys: Vec::new(),
            is_current: true,
            is_detached: false,
            group: None,
        };
        Self { content: Arc::new(content), since: 0, moved: 0 }
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.content.inode
    }

    /// The home that the vault's contents are charged to.
    pub(crate) fn home(&self) -> InodeId {
        match &self.content.record {
            Record::Home(leaf) => leaf.home,
            Record::Shared(record) => record.leaf.home,
        }
    }

    /// The owner of the home.
    pub(crate) fn owner(&self) -> Option<PrincipalId> {
        match &self.content.record {
            Record::Home(leaf) => leaf.members.first().map(|member| member.principal),
            Record::Shared(record) => Some(record.leaf.owner),
        }
    }

    pub(crate) fn padding(&self) -> Padding {
        let padding = match &self.content.record {
            Record::Home(leaf) => leaf.padding,
            Record::Shared(record) => record.leaf.padding,
        };
        if padding { Padding::Bucket } else { Padding::None }
    }

    /// The access record, if the vault is shared.
    pub(crate) fn shared(&self) -> Option<&Arc<KnownRecord>> {
        match &self.content.record {
            Record::Home(_) => None,
            Record::Shared(record) => Some(record),
        }
    }

    /// The secret key that decrypts what was encrypted to the vault in `epoch`.
    pub(crate) fn key(&self, epoch: u32) -> Option<&HpkeSecret> {
        self.content.keys.iter().find(|(it, _)| *it == epoch).map(|(_, key)| key)
    }

    pub(crate) fn is_group_home(&self) -> bool {
        self.shared().is_some_and(|record| record.is_group)
    }

    pub(crate) fn hash(&self) -> LeafHash {
        self.content.hash
    }

    /// The enclosing vault, if the user can see it.
    pub(crate) fn above(&self) -> Option<&Arc<Vault>> {
        self.content.above.as_ref()
    }

    /// Whether the root key is unknown to all revoked users, as far as this user can tell.
    pub(crate) fn is_current(&self) -> bool {
        self.content.is_current
    }

    /// Leaves older than this log sequence may have been written under another access list.
    pub(super) fn since(&self) -> u64 {
        self.since
    }

    /// A view of the share for an entry that was linked at `sequence`, and may have been moved from another share.
    pub(super) fn adopting(vault: &Arc<Self>, sequence: u64) -> Arc<Self> {
        let (since, moved) = (vault.since.max(sequence), vault.moved.max(sequence));
        Arc::new(Self { content: Arc::clone(&vault.content), since, moved })
    }

    /// Whether this share or an enclosing one is restricted.
    pub(crate) fn is_restricted(&self) -> bool {
        self.effective_chain().filter_map(Self::shared).any(|record| record.leaf.restricted)
    }

    /// Whether the share's actual parent differs from the one in its signed record, as after a move.
    pub(crate) fn has_new_parent(&self) -> bool {
        let actual =
            self.next_effective().filter(|above| above.shared().is_some()).map(Self::inode);
        actual.is_some()
            && actual
                != self
                    .shared()
                    .and_then(|record| record.leaf.parent.as_ref())
                    .map(|parent| parent.vault)
    }

    /// Whether a chain of signed, unrestricted parents leads from this share to a group's home.
    pub(crate) fn is_open_to_group(&self) -> bool {
        self.effective_chain()
            .take_while(|vault| !vault.content.is_detached)
            .any(Self::is_group_home)
    }

    /// Whether the user has decrypted the vault's key.
    pub(crate) fn is_open(&self) -> bool {
        !self.content.keys.is_empty()
    }

    /// The enclosing share, to which this share's key may be encrypted. Fails if the link is unverified.
    pub(crate) fn enclosing(&self) -> Result<Option<&Arc<Self>>, ClientError> {
        match self.above() {
            Some(_) if self.content.is_detached => Err(ClientError::moved_share()),
            above => Ok(above),
        }
    }

    /// The parent named in the access record, to which the key is encrypted, if it still encloses this share.
    pub(crate) fn signed_parent(&self) -> Option<&Self> {
        self.above()?.named_parent(self.shared()?)
    }

    /// The parent that a record names, among this vault and those above it.
    fn named_parent(&self, record: &KnownRecord) -> Option<&Self> {
        let parent = record.leaf.parent.as_ref().filter(|_| !record.leaf.restricted)?;
        self.self_and_ancestors().find(|above| above.inode() == parent.vault)
    }

    fn self_and_ancestors(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |vault| vault.above().map(|above| &**above))
    }

    /// Whether a record belongs to the same home. The verifier has bound each home to one owner.
    pub(super) fn shares_home_with(&self, record: &KnownRecord) -> bool {
        record.leaf.home == self.home()
    }

    /// Whether every share whose admins authorised `record` encloses this one, or may have before a move.
    pub(super) fn explains(&self, record: &KnownRecord) -> bool {
        record.delegations.iter().all(|(vaults, sequence)| {
            *sequence < self.moved
                || self.self_and_ancestors().any(|above| vaults.contains(&above.inode()))
        })
    }

    /// This vault and the ancestors whose access lists apply to it.
    pub(crate) fn effective_chain(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |vault| vault.next_effective())
    }

    fn next_effective(&self) -> Option<&Self> {
        let restricted = self.shared().is_some_and(|record| record.leaf.restricted);
        self.above().filter(|_| !restricted).map(|above| &**above)
    }

    /// The hashes of the access records that an op in this share must reference.
    pub(crate) fn cited(&self) -> Vec<LeafHash> {
        Self::cite(self.effective_chain())
    }

    /// The hashes of these shares' access records and of the user's groups on them, up to the limit of a bundle.
    pub(crate) fn cite<'a>(vaults: impl Iterator<Item = &'a Self>) -> Vec<LeafHash> {
        let mut cited = Vec::new();
        for hash in vaults.flat_map(|vault| [vault.hash()].into_iter().chain(vault.content.group)) {
            if cited.len() < VAULTS_RELIED_MAX && !cited.contains(&hash) {
                cited.push(hash);
            }
        }
        cited
    }
}
