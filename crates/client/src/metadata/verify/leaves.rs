//! Verifies the metadata values (leaves) of a directory tree. A leaf is accepted if its op sets the requested object,
//! the op's author had the required role in the share, and the payload matches the leaf's hash.

use bytes::Bytes;
use coffer_model::authorize::required_role;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, HeadLeaf, Leaf, LeafHash, Object, Role, StagedKey, StagedLeaf,
    VaultLeaf,
};
use coffer_model::op::Op;
use coffer_proto::v1 as pb;

use super::proofs::Proven;
use super::record::{cited, role_by};
use super::{Checked, Vault, Verifier, ensure};
use crate::types::error::ClientError;

impl Verifier {
    pub(crate) fn entry(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        key: EntryKey,
        vault: &Vault,
    ) -> Result<Checked<EntryLeaf>, ClientError> {
        self.tree_leaf(proven, leaf, &Object::Entry(key), vault, |leaf| match leaf {
            Leaf::Entry(entry) => Some((entry.name, entry)),
            _ => None,
        })
    }

    /// Verifies an op's change to an entry, without its payload. Returns the replaced leaf's hash and the new leaf.
    pub(crate) fn entry_change(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        key: EntryKey,
        vault: &Vault,
    ) -> Result<(Option<LeafHash>, Checked<EntryLeaf>), ClientError> {
        let (op, object) = (proven.op(leaf)?, Object::Entry(key));
        let (found, hash) = self.authorised_leaf(proven, leaf, &object, vault)?;
        let Leaf::Entry(entry) = found else {
            return Err(ClientError::tampered("another object than was asked for"));
        };
        let change = op.op.changes().into_iter().find(|change| change.object == object);
        let expected = change.and_then(|change| change.expected);
        let (author, sequence) = (op.header.principal, proven.sequence(leaf)?);
        Ok((expected, Checked { leaf: entry, hash, payload: Bytes::new(), author, sequence }))
    }

    pub(crate) fn attrs(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        inode: InodeId,
        vault: &Vault,
    ) -> Result<Checked<AttrsLeaf>, ClientError> {
        self.tree_leaf(proven, leaf, &Object::Attrs(inode), vault, |leaf| match leaf {
            Leaf::Attrs(attrs) => Some((attrs.payload, attrs)),
            _ => None,
        })
    }

    /// Verifies a file version. The caller checks whether it is current.
    pub(crate) fn head(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        inode: InodeId,
        vault: &Vault,
    ) -> Result<Checked<HeadLeaf>, ClientError> {
        self.tree_leaf(proven, leaf, &Object::Head(inode), vault, |leaf| match leaf {
            Leaf::Head(head) => Some((head.payload, head)),
            _ => None,
        })
    }

    /// Verifies the staged (uncommitted) version of a multi-part upload.
    pub(crate) fn staged(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        key: StagedKey,
        vault: &Vault,
    ) -> Result<Checked<StagedLeaf>, ClientError> {
        let (op, sequence) = (proven.op(leaf)?, proven.sequence(leaf)?);
        let (leaf, hash) = self.authorised_leaf(proven, leaf, &Object::Staged(key), vault)?;
        let Leaf::Staged(leaf) = leaf else {
            return Err(ClientError::tampered("another object than was asked for"));
        };
        Ok(Checked { leaf, hash, payload: Bytes::new(), author: op.header.principal, sequence })
    }

    /// Verifies the access list of the user's own home, which their identity set at registration.
    pub(crate) fn own_vault(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        home: InodeId,
        own_principal: PrincipalId,
    ) -> Result<Checked<VaultLeaf>, ClientError> {
        let invalid = |why: &str| ClientError::tampered(format!("the home's access list: {why}"));
        let (op, sequence) = (proven.op(leaf)?, proven.sequence(leaf)?);
        self.check_author(op)?;
        if op.header.principal != own_principal {
            return Err(invalid("not set by its owner"));
        }
        let found = op.leaf(&Object::Vault(home))?;
        let Leaf::Vault(vault) = found.leaf else { return Err(invalid("another object")) };
        if vault.home != home || vault.role_of(own_principal) != Some(Role::Admin) {
            return Err(invalid("its owner is not its administrator"));
        }
        Ok(Checked {
            leaf: vault,
            hash: found.hash,
            payload: Bytes::new(),
            author: own_principal,
            sequence,
        })
    }

    fn tree_leaf<L>(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        object: &Object,
        vault: &Vault,
        of_kind: impl FnOnce(Leaf) -> Option<(Hash, L)>,
    ) -> Result<Checked<L>, ClientError> {
        let (op, sequence) = (proven.op(leaf)?, proven.sequence(leaf)?);
        let (found, hash) = self.authorised_leaf(proven, leaf, object, vault)?;
        let (expected_hash, typed) = of_kind(found)
            .ok_or_else(|| ClientError::tampered("another object than was asked for"))?;
        if payload_hash(&leaf.payload) != expected_hash {
            return Err(ClientError::tampered("a payload is not the one that was signed"));
        }
        let payload = leaf.payload.clone();
        Ok(Checked { leaf: typed, hash, payload, author: op.header.principal, sequence })
    }

    /// The leaf that an op set for `object`, if its author was authorised in `vault`.
    fn authorised_leaf(
        &self,
        proven: &Proven,
        leaf: &pb::ProvenLeaf,
        object: &Object,
        vault: &Vault,
    ) -> Result<(Leaf, LeafHash), ClientError> {
        let (op, sequence) = (proven.op(leaf)?, proven.sequence(leaf)?);
        self.check_author(op)?;
        let found = op.leaf(object)?;
        // A home's first leaves are set by the registration of its owner, who is its admin.
        let required = Some(required_role(&op.op).unwrap_or(Role::Admin));
        let author = op.header.principal;
        let created_group = matches!(op.op, Op::CreateGroup { .. })
            && *object == Object::Attrs(vault.home())
            && vault.owner().and_then(|owner| self.founder(owner)) == Some(author);
        if author != self.own && vault.owner() != Some(author) && !created_group {
            let cited = cited(op, sequence, |hash| self.record(hash));
            let of_home = || cited.iter().filter(|record| vault.shares_home_with(record));
            let is_authorised = if sequence < vault.since() {
                // The leaf predates the file's move into this share, so any access list of the home may authorise it.
                of_home().any(|record| role_by(&cited, &[record], op) >= required)
            } else {
                let list = |vault: &Vault| {
                    of_home().find(|record| record.vault == vault.inode() && vault.explains(record))
                };
                role_by(&cited, &vault.effective_chain().map_while(list).collect::<Vec<_>>(), op)
                    >= required
            };
            ensure(is_authorised, "a change signed by a user who lacks the role for it")?;
        }
        Ok((found.leaf, found.hash))
    }
}
