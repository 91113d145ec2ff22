//! Authorisation. Servers call [`access`] before applying an op or answering a query. Clients call it to verify that an
//! op's author had the [`required_role`], and access reports list its grants.

use crate::access::Member;
use crate::id::{InodeId, PrincipalId};
use crate::object::{Role, VaultLeaf};
use crate::op::Op;
use crate::time::LogTime;

/// The role that an op needs in the vault of every object it touches. `None` for ops on the principal's own records.
pub fn required_role(op: &Op) -> Option<Role> {
    match op {
        Op::Register { .. }
        | Op::UpdateUser { .. }
        | Op::OpenSession { .. }
        | Op::CloseSession { .. }
        | Op::SealSession { .. }
        | Op::CreateGroup { .. }
        | Op::EndSessions
        | Op::RenewUser { .. } => None,
        Op::Require { .. } | Op::CountDownload { .. } => Some(Role::Reader),
        Op::Create { .. }
        | Op::Commit { .. }
        | Op::Stage { .. }
        | Op::SetAttrs { .. }
        | Op::Rename { .. }
        | Op::Remove { .. }
        | Op::Undelete { .. }
        | Op::Rekey { .. }
        | Op::Renew { .. }
        | Op::Move { .. } => Some(Role::Writer),
        Op::Share { .. }
        | Op::Revoke { .. }
        | Op::SetRetention { .. }
        | Op::RequestPurge { .. }
        | Op::CancelPurge { .. } => Some(Role::Admin),
    }
}

/// The fields of an access list entry that decide authorisation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AccessEntry {
    pub principal: PrincipalId,
    pub role: Role,
    pub until: Option<LogTime>,
}

impl From<&Member> for AccessEntry {
    fn from(member: &Member) -> Self {
        Self { principal: member.principal, role: member.role, until: member.until }
    }
}

impl AccessEntry {
    /// The entry that a group member derives from the group's entry. Only the group's admins can inherit the admin
    /// role.
    pub fn through_group(self, principal: PrincipalId, role_in_group: Role) -> Self {
        let role_max = if role_in_group == Role::Admin { Role::Admin } else { Role::Writer };
        Self { principal, role: self.role.min(role_max), until: self.until }
    }
}

/// The access list of one vault. It may omit principals that are irrelevant to the query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessList {
    pub vault: InodeId,
    pub listed: Vec<AccessEntry>,
    /// Whether access is not inherited from parent vaults.
    pub restricted: bool,
}

impl AccessList {
    /// The access list of a home that is not itself shared.
    pub fn of_home(vault: InodeId, leaf: &VaultLeaf) -> Self {
        let listed = |member: &crate::object::VaultMember| AccessEntry {
            principal: member.principal,
            role: member.role,
            until: None,
        };
        Self { vault, listed: leaf.members.iter().map(listed).collect(), restricted: false }
    }
}

/// A role, and the vault whose access list grants it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    pub vault: InodeId,
    pub role: Role,
}

/// All grants that `principal` has on an object. `lists` are those of its vault and the enclosing vaults, nearest
/// first. The effective role is the [`highest_role`].
pub fn access(principal: PrincipalId, lists: &[AccessList], now: LogTime) -> Vec<Grant> {
    let mut grants = Vec::new();
    for list in lists {
        let applies = |it: &&AccessEntry| {
            it.principal == principal && it.until.is_none_or(|until| until > now)
        };
        let listed = list.listed.iter().filter(applies);
        grants.extend(listed.map(|it| Grant { vault: list.vault, role: it.role }));
        if list.restricted {
            break;
        }
    }
    grants
}

pub fn highest_role(grants: &[Grant]) -> Option<Role> {
    grants.iter().map(|grant| grant.role).max()
}
