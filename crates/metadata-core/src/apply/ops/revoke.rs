//! Revoking a member without the vault's key. Servers reject the member at once, and reject writes until the key is rotated.

use coffer_model::access::{AccessLeaf, Member, MemberKey, Revocation};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::InodeId;
use coffer_model::object::Object;
use coffer_model::op::{Change, Rejection, Rule};
use coffer_model::time::LogTime;

use super::sharing::Lists;
use super::{QuotaLimit, Step, expect, invalid};
use crate::access::{group, owns, record, shared_vault};
use crate::apply::OpError;
use crate::apply::tree::locate_live;
use crate::state::{AccessRow, ListedGroup, access_key, load, parse};
use crate::tables::{Table, Tables};

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn revoke(&mut self, vault: &Change<InodeId, AccessLeaf>) -> Result<(), OpError> {
        let (inode, author) = (&vault.key, self.context.header.principal);
        let location = locate_live(self.tables, inode, None)?;
        let state = shared_vault(self.tables, inode)?.ok_or(Rejection::Denied)?;
        let is_home = *inode == location.home;
        let may_revoke = is_home || owns(self.tables, author, &location.home)?;
        if !may_revoke || group(self.tables, &state.owner)?.is_none() {
            return Err(Rejection::Denied.into());
        }
        // The bundle must reference the access records of the vault and of the home, because clients verify the op
        // against both.
        if !self.context.cited.contains(inode) || !self.context.cited.contains(&location.home) {
            return Err(Rejection::AccessChanged.into());
        }
        let row = record(self.tables, &state)?.row;
        expect(Object::Vault(*inode), Some(&row), vault.expected)?;
        let before: Vec<Member> = parse(Table::AccessRecords, &row.payload)?;
        let members = self.context.payload(&vault.leaf.members, None)?;
        let members: Vec<Member> =
            decode("list of members", &members).map_err(|_| invalid(Rule::VaultMembers))?;
        let revocation = Revocation::between((&row.leaf, &before), (&vault.leaf, &members));
        let revocation = revocation.ok_or_else(|| invalid(Rule::AccessRecord))?;
        if is_home && revocation != Revocation::Revokes(author) {
            return Err(Rejection::Denied.into());
        }
        if is_home && !members.iter().any(Member::is_permanent_admin) {
            return Err(invalid(Rule::GroupMembers));
        }
        match revocation {
            Revocation::Revokes(_) => self.allowance = QuotaLimit::Unbounded,
            Revocation::Reinstates(reinstated) => {
                let keys: Vec<MemberKey> = parse(Table::AccessRecords, &row.second_payload)?;
                let key_holders =
                    members.iter().zip(&keys).filter(|(_, key)| !key.sealed.is_empty());
                // Only a member with the highest role among those who still have the key can be reinstated.
                let highest = key_holders.clone().map(|(member, _)| member.role).max();
                if !key_holders.into_iter().any(|(member, _)| {
                    member.principal == reinstated && Some(member.role) == highest
                }) {
                    return Err(invalid(Rule::SealedKeyLength));
                }
            }
        }
        let with_expiry = |group: &ListedGroup| {
            let member = members.iter().find(|member| member.principal == group.principal);
            ListedGroup { until: member.and_then(|member| member.until), ..*group }
        };
        let groups = state.groups.iter().map(with_expiry).collect();
        let lists =
            Lists { members, groups, keys: row.second_payload, next_until: Some(LogTime::ZERO) };
        let previous = self.previous(inode, &location)?;
        // A member who is reinstated sees the same history as before.
        let mut rows = Vec::new();
        for Member { principal, until, .. } in lists.members.iter().filter(|_| !is_home) {
            let key = access_key(principal, inode);
            let row: Option<AccessRow> = load(self.tables, Table::Access, &key)?;
            rows.extend(row.map(|row| (key, AccessRow { until: *until, ..row })));
        }
        self.put_access(vault, previous, &location, lists, (state.since, state.inherits_since))?;
        for (key, row) in rows {
            self.tables.put(Table::Access, &key, encode(&row));
        }
        Ok(())
    }
}
