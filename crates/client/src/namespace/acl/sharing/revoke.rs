//! Revoking access without the key: leaving a group, and a group admin's control over the restricted folders in its home.

use coffer_model::access::{AccessLeaf, Member, Revocation};
use coffer_model::encoding::encode;
use coffer_model::hash::payload_hash;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::object::Role;
use coffer_model::op::{Change, Op, Rejection, Rule};
use coffer_model::time::LogTime;

use super::{AccessChange, AccessChanged, not_listed};
use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::nothing;
use crate::metadata::verify::{Principal, Vault};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;

impl Session {
    /// Applies a change to a list that the user controls only as an admin of the group that owns the home. Returns
    /// `None` for any other list.
    pub(super) async fn change_as_group_admin(
        &self,
        path: &RemotePath,
        change: &AccessChange,
        user: &Principal,
    ) -> Result<Option<AccessChanged>, ClientError> {
        if path.home() == Some(self.name()) {
            return Ok(None);
        }
        let Place::Name(located) = self.place(path, nothing()).await? else { return Ok(None) };
        let found = located.live(path)?;
        let is_admin =
            !found.is_closed() && self.connection().role_in(&found.vault) == Some(Role::Admin);
        if is_admin || !found.entry.is_vault_root() || !self.administers_home(&found.vault) {
            return Ok(None);
        }
        let (revocation, vaults) = match change {
            AccessChange::Restrict(_) => return Ok(None),
            AccessChange::Grant { .. } | AccessChange::Update { .. } => {
                let lists = self.connection().lists_at(found.inode(), found.vault.home()).await?;
                check_same_terms(&lists, change, user, path)?;
                (Revocation::Reinstates(user.id), vec![found.inode()])
            }
            AccessChange::Revoke { .. } => (
                Revocation::Revokes(user.id),
                self.lists_within(found.inode(), &found.vault, user.id).await?,
            ),
        };
        if vaults.is_empty() {
            return Err(not_listed(user, path));
        }
        let mut changed = AccessChanged::default();
        for vault in vaults {
            let members = self.revoke((vault, found.vault.home()), revocation, path).await?;
            changed.is_orphaned |=
                vault == found.inode() && !members.iter().any(Member::is_permanent_admin);
        }
        Ok(Some(changed))
    }

    /// The shares at and below `inode` whose access list includes `user`. A group admin cannot browse to those inside a
    /// restricted folder.
    async fn lists_within(
        &self,
        inode: InodeId,
        vault: &Vault,
        user: PrincipalId,
    ) -> Result<Vec<InodeId>, ClientError> {
        let mut vaults = Vec::new();
        for share in self.metadata.shares_of(user).await? {
            let share = &share.vault;
            if share.home() == vault.home()
                && self.metadata.is_within(share.inode(), share.home(), inode).await?
            {
                vaults.push(share.inode());
            }
        }
        Ok(vaults)
    }

    /// Applies a revocation to the list of `vault` in a group's `home`. Returns the new list.
    pub(crate) async fn revoke(
        &self,
        (vault, home): (InodeId, InodeId),
        revocation: Revocation,
        path: &RemotePath,
    ) -> Result<Vec<Member>, ClientError> {
        let (principal, until) = match revocation {
            Revocation::Revokes(principal) => (principal, Some(LogTime::ZERO)),
            Revocation::Reinstates(principal) => (principal, None),
        };
        let denied = || ClientError::Denied {
            what: format!("{path} is restricted; only its own admins can share it"),
        };
        let mut attempts = self.attempts(path.to_string());
        loop {
            let group = self.connection().lists_at(home, home).await?;
            let lists = self.connection().lists_at(vault, home).await?;
            let record = lists.shared().ok_or(ClientError::Stopped)?;
            let mut members = record.members.clone();
            members
                .iter_mut()
                .filter(|member| member.principal == principal)
                .for_each(|member| member.until = until);
            if until.is_some() && members == record.members {
                return Ok(members);
            }
            if until.is_none() && !record.revoked_holders.contains(&principal) {
                return Err(denied());
            }
            let list = encode(&members);
            let leaf = AccessLeaf { members: payload_hash(&list), ..record.leaf.clone() };
            Revocation::between((&record.leaf, &record.members), (&leaf, &members))
                .ok_or_else(denied)?;
            let op = Op::Revoke { vault: Change { key: vault, expected: Some(record.hash), leaf } };
            let outcome = self
                .metadata
                .changes()?
                .apply(PlannedOp::citing(vec![record.hash, group.hash()], op, vec![list]))
                .await?;
            self.metadata.invalidate_shares();
            match outcome {
                Ok(_) => return Ok(members),
                Err(Rejection::Invalid(Rule::SealedKeyLength)) => return Err(denied()),
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }
}

/// Reinstating restores a member's previous role without an expiry, so a request for anything else is rejected.
fn check_same_terms(
    vault: &Vault,
    change: &AccessChange,
    user: &Principal,
    path: &RemotePath,
) -> Result<(), ClientError> {
    let (role, until) = match *change {
        AccessChange::Grant { role, until, .. } => (Some(role), until),
        AccessChange::Update { role, until, .. } => (role, until),
        AccessChange::Revoke { .. } | AccessChange::Restrict(_) => (None, None),
    };
    let mut members = vault.shared().into_iter().flat_map(|record| &record.members);
    let revoked = members.find(|member| member.principal == user.id && member.is_revoked());
    if revoked.is_some_and(|member| until.is_some() || role.is_some_and(|role| role != member.role))
    {
        let what = format!(
            "{path} is restricted; you can only restore the previous role of {}, with `coffer share --keep`",
            user.name
        );
        return Err(ClientError::Denied { what });
    }
    Ok(())
}
