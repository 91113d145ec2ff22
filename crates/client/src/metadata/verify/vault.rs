//! Vaults whose keys are open. A vault is a place in a tree with one access list for all that lies below it.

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

/// A vault, and those above it as far as the user may know them.
pub(crate) struct Vault {
    content: Arc<Content>,
    /// What is older than this log entry may have been written by members of another vault of the same home.
    since: u64,
    /// Up to this log entry it may have been inside other vaults.
    moved: u64,
}

struct Content {
    inode: InodeId,
    /// What changes below it name, so that they are refused once the list is another.
    hash: LeafHash,
    record: Record,
    above: Option<Arc<Vault>>,
    /// Open the keys of vaults below, by the epoch under which those were sealed.
    keys: Vec<(u32, HpkeSecret)>,
    is_in_force: bool,
    /// Whether only the server says that `above` encloses it.
    is_detached: bool,
    /// The record of the group that gives the user a higher role there than their own place on the list.
    group: Option<LeafHash>,
}

/// Who has access.
enum Record {
    /// Only the owner, of a home that was never shared as a whole.
    Home(VaultLeaf),
    Shared(Arc<KnownRecord>),
}

impl Vault {
    /// A home that was never shared as a whole.
    pub(crate) fn of_home(leaf: VaultLeaf, hash: LeafHash) -> Self {
        let (inode, record) = (leaf.home, Record::Home(leaf));
        let content = Content {
            inode,
            hash,
            record,
            above: None,
            keys: Vec::new(),
            is_in_force: true,
            is_detached: false,
            group: None,
        };
        Self { content: Arc::new(content), since: 0, moved: 0 }
    }

    /// The root of the vault.
    pub(crate) fn inode(&self) -> InodeId {
        self.content.inode
    }

    /// The home that pays for what lies here.
    pub(crate) fn home(&self) -> InodeId {
        match &self.content.record {
            Record::Home(leaf) => leaf.home,
            Record::Shared(record) => record.leaf.home,
        }
    }

    /// Whom the home belongs to.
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

    /// The access record, once it is shared.
    pub(crate) fn shared(&self) -> Option<&Arc<KnownRecord>> {
        match &self.content.record {
            Record::Home(_) => None,
            Record::Shared(record) => Some(record),
        }
    }

    /// What was sealed to its public key of an epoch is opened with this.
    pub(crate) fn key(&self, epoch: u32) -> Option<&HpkeSecret> {
        self.content.keys.iter().find(|(it, _)| *it == epoch).map(|(_, key)| key)
    }

    /// Whether it is the home of a group.
    pub(crate) fn is_group_home(&self) -> bool {
        self.shared().is_some_and(|record| record.is_group)
    }

    pub(crate) fn hash(&self) -> LeafHash {
        self.content.hash
    }

    /// The next vault above, if the user may know it.
    pub(crate) fn above(&self) -> Option<&Arc<Vault>> {
        self.content.above.as_ref()
    }

    /// Whether nobody who has lost access knows the root key, as far as the user can tell.
    pub(crate) fn is_in_force(&self) -> bool {
        self.content.is_in_force
    }

    /// What is older than this log entry may have been written under another list.
    pub(super) fn since(&self) -> u64 {
        self.since
    }

    /// The same vault, for an entry that got its name at a log position and may have come from another vault.
    pub(super) fn adopting(vault: &Arc<Self>, sequence: u64) -> Arc<Self> {
        let (since, moved) = (vault.since.max(sequence), vault.moved.max(sequence));
        Arc::new(Self { content: Arc::clone(&vault.content), since, moved })
    }

    /// Whether it is restricted, or inside a vault that is.
    pub(crate) fn is_restricted(&self) -> bool {
        self.counting().filter_map(Self::shared).any(|record| record.leaf.restricted)
    }

    /// Whether it is in a share other than the one that its record names.
    pub(crate) fn has_new_parent(&self) -> bool {
        let actual = self.next_counting().filter(|above| above.shared().is_some()).map(Self::inode);
        actual.is_some()
            && actual
                != self
                    .shared()
                    .and_then(|record| record.leaf.parent.as_ref())
                    .map(|parent| parent.vault)
    }

    /// Whether signed records lead from it to the home of a group, with no restricted one in between.
    pub(crate) fn is_open_to_group(&self) -> bool {
        self.counting().take_while(|vault| !vault.content.is_detached).any(Self::is_group_home)
    }

    /// Whether the user has opened its key.
    pub(crate) fn is_open(&self) -> bool {
        !self.content.keys.is_empty()
    }

    /// The verified vault around it, to which its key may be encrypted.
    pub(crate) fn enclosing(&self) -> Result<Option<&Arc<Self>>, ClientError> {
        match self.above() {
            Some(_) if self.content.is_detached => Err(ClientError::moved_share()),
            above => Ok(above),
        }
    }

    /// The vault to which its key is encrypted, if that is still above it.
    pub(crate) fn signed_parent(&self) -> Option<&Self> {
        self.above()?.named_parent(self.shared()?)
    }

    /// The parent that a record names, among this vault and those above it.
    fn named_parent(&self, record: &KnownRecord) -> Option<&Self> {
        let parent = record.leaf.parent.as_ref().filter(|_| !record.leaf.restricted)?;
        self.and_above().find(|above| above.inode() == parent.vault)
    }

    fn and_above(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |vault| vault.above().map(|above| &**above))
    }

    /// The verifier has bound each home to one owner.
    pub(super) fn shares_home_with(&self, record: &KnownRecord) -> bool {
        record.leaf.home == self.home()
    }

    /// Whether every vault that a record's authority comes from encloses this one, or may have before a move.
    pub(super) fn explains(&self, record: &KnownRecord) -> bool {
        record.delegations.iter().all(|(vaults, sequence)| {
            *sequence < self.moved || self.and_above().any(|above| vaults.contains(&above.inode()))
        })
    }

    /// This vault and those above whose lists count here.
    pub(crate) fn counting(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |vault| vault.next_counting())
    }

    fn next_counting(&self) -> Option<&Self> {
        let restricted = self.shared().is_some_and(|record| record.leaf.restricted);
        self.above().filter(|_| !restricted).map(|above| &**above)
    }

    /// The access records that a change here relies on.
    pub(crate) fn cited(&self) -> Vec<LeafHash> {
        Self::cite(self.counting())
    }

    /// The records of these vaults and of the user's groups on them, as many as a bundle can cite.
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
