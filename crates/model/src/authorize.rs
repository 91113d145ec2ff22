//! Who may do what. Servers ask [`access`] before they apply an op or answer a question; clients look up the role that the
//! op of an answer needed ([`required_role`]) and ask the same; reports show all that it gives.

use crate::access::Member;
use crate::id::{InodeId, PrincipalId};
use crate::object::{Role, VaultLeaf};
use crate::op::Op;
use crate::time::LogTime;

/// The role an op needs in the vault of every object it touches; none where the op is about the
/// principal's own record and no vault decides.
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

/// Somebody on an access list, as far as it matters for what they may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Listed {
    /// Who.
    pub principal: PrincipalId,
    /// What they may do.
    pub role: Role,
    /// Until when.
    pub until: Option<LogTime>,
}

impl From<&Member> for Listed {
    fn from(member: &Member) -> Self {
        Self { principal: member.principal, role: member.role, until: member.until }
    }
}

impl Listed {
    /// The same place on a list, for somebody who is in the group that stands there. Only its administrators administer what is
    /// shared with it.
    pub fn through_group(self, who: PrincipalId, role_in_group: Role) -> Self {
        let most = if role_in_group == Role::Admin { Role::Admin } else { Role::Writer };
        Self { principal: who, role: self.role.min(most), until: self.until }
    }
}

/// The access list of one vault. It may leave out people whom nobody asks about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessList {
    /// The vault.
    pub vault: InodeId,
    /// Who is on it.
    pub listed: Vec<Listed>,
    /// Whether the lists of the vaults above do not count here.
    pub restricted: bool,
}

impl AccessList {
    /// The list of a home that nobody has shared as a whole.
    pub fn of_home(vault: InodeId, leaf: &VaultLeaf) -> Self {
        let listed = |member: &crate::object::VaultMember| Listed {
            principal: member.principal,
            role: member.role,
            until: None,
        };
        Self { vault, listed: leaf.members.iter().map(listed).collect(), restricted: false }
    }
}

/// A role, and the vault whose list gives it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The vault.
    pub vault: InodeId,
    /// The role.
    pub role: Role,
}

/// All that gives `who` a role at a place. The lists are those of the vault it lies in and of the vaults above, the
/// nearest first. The highest role counts ([`highest_role`]).
pub fn access(who: PrincipalId, lists: &[AccessList], now: LogTime) -> Vec<Grant> {
    let mut grants = Vec::new();
    for list in lists {
        let counts = |it: &&Listed| it.principal == who && it.until.is_none_or(|until| until > now);
        let listed = list.listed.iter().filter(counts);
        grants.extend(listed.map(|it| Grant { vault: list.vault, role: it.role }));
        if list.restricted {
            break;
        }
    }
    grants
}

/// What somebody with these grants may do.
pub fn highest_role(grants: &[Grant]) -> Option<Role> {
    grants.iter().map(|grant| grant.role).max()
}
