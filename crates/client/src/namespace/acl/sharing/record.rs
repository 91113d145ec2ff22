//! Builds access records. This is the only place where a vault's key is encrypted to other users, groups and vaults.

use std::sync::Arc;

use coffer_crypto::hpke::{HpkePublicKey, HpkeSecret, VaultKeyContext, seal_root_key};
use coffer_crypto::keys::{ChildSecret, ObjectKey};
use coffer_crypto::path::{PathContext, seal_path};
use coffer_crypto::random::random_bytes;
use coffer_crypto::wrap::PreviousContext;
use coffer_model::access::{AccessLeaf, FormerKey, Member, MemberKey, ParentKey};
use coffer_model::encoding::encode;
use coffer_model::hash::payload_hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::op::{Change, Op};

use crate::metadata::commit::{OpOutcome, PlannedOp};
use crate::metadata::inode::Secret;
use crate::metadata::verify::{KnownRecord, Vault};
use crate::session::Session;
use crate::types::error::ClientError;

/// The inputs for a new access record.
pub(crate) struct Draft<'a> {
    pub(crate) previous: Option<&'a Arc<KnownRecord>>,
    pub(crate) vault: InodeId,
    pub(crate) home: InodeId,
    pub(crate) owner: PrincipalId,
    /// The current key with its generation, and whether a new one replaces it.
    pub(crate) key: (u32, ObjectKey<'a>),
    pub(crate) rotates: bool,
    pub(crate) members: &'a [Member],
    pub(crate) restricted: bool,
    /// The enclosing share on the verified path.
    pub(crate) enclosing: Option<&'a Arc<Vault>>,
    pub(crate) path: StoredPath<'a>,
}

/// The path under which guests find a share.
pub(crate) enum StoredPath<'a> {
    New(&'a RemotePath),
    /// Keeps the path stored in this record.
    Kept(&'a AccessLeaf),
}

impl Session {
    /// Builds an access record and its payloads: the member list and the members' encrypted keys.
    pub(crate) async fn encrypt_record(
        &self,
        draft: Draft<'_>,
    ) -> Result<(AccessLeaf, Vec<Vec<u8>>), ClientError> {
        let Draft { vault, home, owner, key: (generation, current_key), restricted, .. } = draft;
        let cluster = self.connection().cluster;
        let recipients = self.connection().members(draft.members).await?;
        let new_key = draft.rotates.then(|| current_key.renewed());
        let epoch = generation.saturating_add(u32::from(draft.rotates));
        let key = new_key.as_ref().map_or(current_key, ChildSecret::object_key);
        let context = PreviousContext { cluster, inode: vault, generation: epoch };
        let previous = new_key
            .as_ref()
            .map(|new_key| new_key.wrap_previous(&context, current_key))
            .transpose()?;
        // A server that turns the clock back must not cause the key to be encrypted to an expired member.
        let now = self.connection().expiry_time();
        let (mut keys, now) =
            (Vec::new(), draft.previous.map_or(now, |record| record.signed_after.max(now)));
        for (member, recipient) in draft.members.iter().zip(&recipients) {
            let context = VaultKeyContext { cluster, vault, epoch, principal: member.principal };
            let sealed =
                member.is_active(now).then(|| seal_root_key(&recipient.public_key, &context, key));
            keys.push(MemberKey {
                epoch: recipient.epoch,
                sealed: sealed.transpose()?.unwrap_or_default(),
            });
        }
        let mut parent = None;
        if let Some(above) =
            draft.enclosing.and_then(|above| above.shared()).filter(|_| !restricted)
        {
            let context = VaultKeyContext::of_parent(cluster, vault, epoch, above.vault);
            let sealed =
                seal_root_key(&HpkePublicKey::from_bytes(above.leaf.public_key), &context, key)?;
            parent = Some(ParentKey { vault: above.vault, epoch: above.leaf.epoch, sealed });
        }
        let (members, keys) = (encode(&draft.members), encode(&keys));
        let leaf = AccessLeaf {
            home,
            owner,
            epoch,
            key_commitment: key.commitment(&cluster, &vault, epoch),
            public_key: *HpkeSecret::of_vault(key).public_key().as_bytes(),
            members: payload_hash(&members),
            keys: payload_hash(&keys),
            parent,
            restricted,
            former_key: previous.map(|sealed| FormerKey { generation, sealed }),
            path: match draft.path {
                StoredPath::New(path) => {
                    seal_path(key, epoch, &PathContext { cluster, vault }, &random_bytes(), path)
                }
                StoredPath::Kept(leaf) => leaf.path.clone(),
            },
            gateway_custody: recipients.iter().any(|it| it.at_gateway),
            padding: true,
        };
        Ok((leaf, vec![members, keys]))
    }

    /// Rotates a share's key, encrypting the new one to the same members and to `enclosing`.
    pub(crate) async fn rekey(
        &self,
        vault: &Vault,
        secret: &Secret,
        enclosing: Option<&Arc<Vault>>,
    ) -> Result<OpOutcome, ClientError> {
        let record = vault.shared().ok_or(ClientError::Stopped)?;
        let AccessLeaf { home, owner, restricted, gateway_custody, padding, .. } = record.leaf;
        let draft = Draft {
            previous: Some(record),
            vault: record.vault,
            home,
            owner,
            key: secret.keys()?.latest(),
            rotates: true,
            members: &record.members,
            restricted,
            enclosing,
            path: StoredPath::Kept(&record.leaf),
        };
        let (leaf, blobs) = self.encrypt_record(draft).await?;
        let leaf = AccessLeaf { gateway_custody, padding, ..leaf };
        let op =
            Op::Rekey { vault: Change { key: record.vault, expected: Some(record.hash), leaf } };
        // Reference both sets of parents: clients verify the author's role against the old ones, and servers against
        // the new.
        let cited = {
            let old_parents = std::iter::successors(Some(vault), |vault| vault.signed_parent());
            let new_parents = enclosing
                .filter(|_| !restricted)
                .into_iter()
                .flat_map(|above| above.effective_chain());
            Vault::cite(old_parents.chain(new_parents))
        };
        self.metadata.changes()?.apply(PlannedOp::citing(cited, op, blobs)).await
    }
}
