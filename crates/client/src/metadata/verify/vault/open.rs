//! Verifies the position of a share in the tree, and decrypts its keys.

use std::sync::Arc;

use coffer_crypto::hpke::{HpkeSecret, VaultKeyContext, open_root_key};
use coffer_crypto::keys::ChildSecret;
use coffer_model::access::{EVERYBODY, Member};
use coffer_model::bundle::NOT_AFTER_MS_MAX;
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{LeafHash, Object, Role};
use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::{Content, Record, Vault};
use crate::metadata::connection::Connection;
use crate::metadata::inode::DecryptedKeys;
use crate::metadata::verify::proofs::Proven;
use crate::metadata::verify::record::role_of;
use crate::metadata::verify::{KnownRecord, ensure, id_bytes, inode_id, wrong_answer};
use crate::types::error::ClientError;

/// How a share was reached.
pub(in crate::metadata::verify) enum Reached<'a> {
    /// Through a verified entry inside the given share.
    Within(&'a Arc<Vault>),
    /// Through its own access list. The enclosing share is reported by the server, and unverified.
    Directly(Option<Arc<Vault>>),
}

impl Connection {
    /// The user's role in a share, from its access list and its signed parents. Other clients can verify this role.
    pub(crate) fn role_in(&self, vault: &Vault) -> Option<Role> {
        if vault.owner() == Some(self.principal) {
            return Some(Role::Admin);
        }
        let groups: Vec<_> =
            self.group_homes().iter().filter_map(|home| home.shared().cloned()).collect();
        let lists = std::iter::successors(Some(vault), |vault| vault.signed_parent());
        role_of(
            self.principal,
            &groups,
            &lists.filter_map(Vault::shared).collect::<Vec<_>>(),
            self.clock.now(),
        )
    }

    /// Checks that a moved share's key may be encrypted to the share in which it was found. Any writer there could have
    /// forged an entry for it, so the `authors` of the entries in between must already be writers of the moved share.
    pub(crate) async fn check_new_parent(
        &self,
        vault: &Vault,
        authors: &[PrincipalId],
    ) -> Result<(), ClientError> {
        let (Some(record), Some(above), true) =
            (vault.shared(), vault.above(), vault.has_new_parent())
        else {
            return Ok(());
        };
        let mut lists = vec![Arc::clone(record)];
        if let Some(parent) = &record.leaf.parent {
            match self.lists_at(parent.vault, vault.home()).await {
                Ok(parent) => lists.extend(
                    std::iter::successors(Some(&*parent), |it| it.signed_parent())
                        .filter_map(Vault::shared)
                        .cloned(),
                ),
                Err(ClientError::Denied { .. } | ClientError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let mut groups = Vec::new();
        for list in &lists {
            groups.extend(
                self.members(&list.members).await?.into_iter().filter_map(|member| member.group),
            );
        }
        let (lists, now) = (Vec::from_iter(&lists), self.clock.now().max(record.signed_after));
        let has_access = |author: &PrincipalId| {
            *author == self.principal
                || role_of(*author, &groups, &lists, now) >= Some(Role::Writer)
        };
        // Honest servers can cause this too, if the user who moved the share has since been revoked.
        ensure(authors.iter().all(has_access), "a share placed by a user who may not move it")
            .and(ensure(record.set <= above.since, "a share in a place that it has left"))
            .map_err(|_| ClientError::moved_share())
    }

    /// The time against which grants are checked for expiry. A server can report an earlier log time, so this is at
    /// least the local clock minus the permitted skew.
    pub(crate) fn expiry_time(&self) -> LogTime {
        let local = self.transport.local_ms().saturating_sub(CLOCK_SKEW_MS_MAX);
        self.clock.now().max(LogTime::from_unix_ms(local))
    }

    /// The homes of the user's groups, as last listed.
    pub(crate) fn group_homes(&self) -> Vec<Arc<Vault>> {
        self.groups.lock().values().cloned().collect()
    }

    /// Records the cluster's report that no grant on this share has expired since its key was rotated.
    pub(crate) fn note_rotated_after_expiry(&self, vault: &Vault) {
        self.verifier.rotated_after_expiry.insert(vault.hash(), ());
    }

    /// Verifies the current record of the vault `inode` in `home`.
    pub(in crate::metadata::verify) fn current_record(
        &self,
        proven: &Proven,
        answer: &pb::Vault,
        (inode, home): (InodeId, InodeId),
        revision: u64,
    ) -> Result<Arc<KnownRecord>, ClientError> {
        let leaf = answer
            .record
            .as_ref()
            .ok_or_else(|| ClientError::tampered("a vault without its record"))?;
        self.verifier.admit_renewals(proven, &answer.renewals)?;
        let record = self.verifier.access_record(proven, leaf, inode_id(&answer.inode)?)?;
        ensure(record.vault == inode, "the access record of a different file")?;
        ensure(record.leaf.home == home, "an access record from a different home")?;
        self.seen.check_epoch(inode, (record.leaf.epoch, record.is_revocation), revision)?;
        Ok(record)
    }

    /// The hashes of the access records that the server expects an op at `inode` to reference. They need no
    /// verification here: they select no key, and every reader verifies them.
    pub(crate) async fn records_to_cite(
        &self,
        inode: InodeId,
    ) -> Result<Vec<LeafHash>, ClientError> {
        let (proven, vaults, _) = self.query_vaults(inode).await?;
        let mut cited = Vec::new();
        for vault in &vaults {
            let op = proven.op(vault.record.as_ref().ok_or_else(wrong_answer)?)?;
            cited.push(op.leaf(&Object::Vault(inode_id(&vault.inode)?))?.hash);
            cited.extend(cited_group(vault)?);
        }
        Ok(cited)
    }

    /// Fetches the access lists, without keys, of the share `inode` in `home` and of the enclosing shares that apply to
    /// it.
    pub(crate) async fn lists_at(
        &self,
        inode: InodeId,
        home: InodeId,
    ) -> Result<Arc<Vault>, ClientError> {
        let (proven, answers, revision) = self.query_vaults(inode).await?;
        let mut chain = Vec::new();
        for answer in answers.iter().take(PATH_DEPTH_MAX) {
            let inode = if chain.is_empty() { inode } else { inode_id(&answer.inode)? };
            let record = self.current_record(&proven, answer, (inode, home), revision)?;
            let is_last = record.leaf.restricted;
            chain.push((record, answer));
            if is_last {
                break;
            }
        }
        let mut above: Option<Arc<Vault>> = None;
        for (record, answer) in chain.into_iter().rev() {
            let signed = record.leaf.parent.as_ref();
            let named = above.as_ref().and_then(|above| above.shared());
            let is_attached = signed.map(|it| it.vault) == named.map(|it| it.vault);
            ensure(
                is_attached || answer.must_renew,
                "a different parent vault than the signed one",
            )?;
            let is_behind =
                signed.zip(named).is_some_and(|(signed, named)| named.leaf.epoch < signed.epoch);
            ensure(
                !(is_attached && is_behind),
                "an older key of the parent vault than the signed one",
            )?;
            above = Some(self.vault_of(record, answer, Reached::Directly(above), None)?);
        }
        above.ok_or_else(|| ClientError::tampered("an access list is withheld"))
    }

    async fn query_vaults(
        &self,
        inode: InodeId,
    ) -> Result<(Arc<Proven>, Vec<pb::Vault>, u64), ClientError> {
        let query = pb::VaultsQuery { inode: id_bytes(inode), without_keys: true };
        let mut response = self.read(vec![Query::Vaults(query)]).await?;
        let Some(Answer::Vaults(answer)) = response.answers.pop() else {
            return Err(wrong_answer());
        };
        Ok((response.proven, answer.vaults, response.revision))
    }

    /// Decrypts a vault's root keys, if the user has access to them.
    pub(in crate::metadata::verify) async fn open_vault(
        &self,
        record: Arc<KnownRecord>,
        answer: &pb::Vault,
        reached: Reached<'_>,
    ) -> Result<(Arc<Vault>, Option<DecryptedKeys>), ClientError> {
        let parent = match &reached {
            Reached::Within(above) => above.named_parent(&record),
            Reached::Directly(_) => None,
        };
        let known = parent.and_then(Vault::shared).zip(record.leaf.parent.as_ref());
        if known.is_some_and(|(known, signed)| known.leaf.epoch < signed.epoch) {
            return Err(ClientError::Conflict { what: "a key".to_owned() });
        }
        let opened = match self.open_root(record.vault, &record, answer, parent)? {
            Some(root) => Some(
                self.with_previous_keys(
                    record.vault,
                    (record.leaf.epoch, root),
                    &answer.former_keys,
                )
                .await?,
            ),
            None => None,
        };
        let is_listed = record.member(self.principal).is_some_and(|member| member.until.is_none());
        ensure(opened.is_some() || !is_listed, "the key of a share is withheld")?;
        Ok((self.vault_of(record, answer, reached, opened.as_ref())?, opened))
    }

    fn vault_of(
        &self,
        record: Arc<KnownRecord>,
        answer: &pb::Vault,
        reached: Reached<'_>,
        opened: Option<&DecryptedKeys>,
    ) -> Result<Arc<Vault>, ClientError> {
        let (above, is_direct) = match reached {
            Reached::Within(above) => (Some(Arc::clone(above)), false),
            Reached::Directly(above) => (above, true),
        };
        let signed_parent = record.leaf.parent.as_ref().map(|parent| (parent.vault, parent.epoch));
        let actual_parent =
            above.as_ref().and_then(|above| above.shared()).filter(|_| !record.leaf.restricted);
        let actual_parent = actual_parent.map(|above| (above.vault, above.leaf.epoch));
        let is_detached = is_direct && signed_parent.unzip().0 != actual_parent.unzip().0;
        let (since, moved) = above.as_ref().map_or((0, 0), |above| (above.since, above.moved));
        let since = if is_detached { u64::MAX } else { since.max(answer.since) };
        // A guest cannot see the entries above a share, and so cannot verify its moves.
        let moved = if is_direct && !record.is_group { since.saturating_add(1) } else { moved };
        let key =
            |(epoch, key): (u32, &ChildSecret)| (epoch, HpkeSecret::of_vault(key.object_key()));
        let content = Content {
            inode: record.vault,
            hash: record.hash,
            above,
            keys: opened.into_iter().flat_map(DecryptedKeys::all).map(key).collect(),
            is_current: !answer.must_renew
                && signed_parent == actual_parent
                && !self.has_lost_member(&record, answer),
            is_detached,
            group: cited_group(answer)?,
            record: Record::Shared(record),
        };
        Ok(Arc::new(Vault { content: Arc::new(content), since, moved }))
    }

    /// Whether a user who knows the key has been revoked, has expired, or has left the group that the key is encrypted
    /// to.
    fn has_lost_member(&self, record: &KnownRecord, answer: &pb::Vault) -> bool {
        // Only the server knows whether an expiry close to the record's signature came before or after it.
        let is_rotated = self.verifier.rotated_after_expiry.get(&record.hash).is_some();
        let key_time = record.signed_after.plus_ms(if is_rotated { NOT_AFTER_MS_MAX } else { 0 });
        let now = self.expiry_time();
        let has_expired = |member: &Member| member.is_active(key_time) && !member.is_active(now);
        let group = self.group_key(answer).ok().flatten();
        record.is_revocation
            || group.is_some_and(|(_, home)| {
                home.shared().is_some_and(|it| it.leaf.epoch > answer.group_epoch)
            })
            || record.members.iter().any(has_expired)
    }

    /// The user's group whose key decrypts a vault, with that group's home.
    fn group_key(
        &self,
        vault: &pb::Vault,
    ) -> Result<Option<(PrincipalId, Arc<Vault>)>, ClientError> {
        if vault.group.is_empty() {
            return Ok(None);
        }
        let group = PrincipalId::try_from(&vault.group[..])
            .map_err(|_| ClientError::tampered("the id of a group of another length"))?;
        let groups = self.groups.lock();
        let home = groups.get(&group).filter(|home| home.key(vault.group_epoch).is_some());
        // The user joined the group, or its key was rotated, after the groups were fetched.
        let home = home.ok_or_else(|| ClientError::Conflict { what: "a group".to_owned() })?;
        Ok(Some((group, Arc::clone(home))))
    }

    /// Decrypts a vault's root key, which is encrypted to this user, a group or the parent vault.
    fn open_root(
        &self,
        vault: InodeId,
        record: &KnownRecord,
        answer: &pb::Vault,
        above: Option<&Vault>,
    ) -> Result<Option<ChildSecret>, ClientError> {
        let (cluster, leaf) = (self.cluster, &record.leaf);
        let (epoch, commitment) = (leaf.epoch, &leaf.key_commitment);
        let sealed = &answer.sealed_key;
        if !sealed.is_empty() {
            let is_for_all = answer.group[..] == EVERYBODY.as_bytes()[..];
            let everybody = is_for_all.then(|| HpkeSecret::of_everybody(&cluster));
            let group = if is_for_all { None } else { self.group_key(answer)? };
            let group = group.as_ref().map(|(group, home)| (*group, home.key(answer.group_epoch)));
            let (principal, key) = match (group, &everybody) {
                (_, Some(key)) => (EVERYBODY, key),
                (Some((group, Some(key))), None) => (group, key),
                _ => (self.principal, &self.hpke),
            };
            let context = VaultKeyContext { cluster, vault, epoch, principal };
            let opened = open_root_key(key, &context, commitment, sealed);
            if principal != self.principal || opened.is_ok() {
                return Ok(Some(opened?));
            }
            let mut previous = self.previous_hpke.iter().rev();
            let by_previous =
                previous.find_map(|key| open_root_key(key, &context, commitment, sealed).ok());
            return by_previous.map_or(opened, Ok).map(Some).map_err(ClientError::from);
        }
        let Some(parent) = leaf.parent.as_ref().filter(|_| !leaf.restricted) else {
            return Ok(None);
        };

        let Some(key) = above.and_then(|above| above.key(parent.epoch)) else { return Ok(None) };
        let context = VaultKeyContext::of_parent(cluster, vault, epoch, parent.vault);
        Ok(Some(open_root_key(key, &context, commitment, &parent.sealed)?))
    }
}

/// The hash of the access record of the group that gives the user their role. Ops must reference it.
fn cited_group(vault: &pb::Vault) -> Result<Option<LeafHash>, ClientError> {
    if vault.cited_group.is_empty() {
        return Ok(None);
    }
    let hash = vault.cited_group.as_ref().try_into().map(Hash::from_bytes);
    Ok(Some(LeafHash::from_hash(hash.map_err(|_| ClientError::tampered("a malformed leaf hash"))?)))
}
