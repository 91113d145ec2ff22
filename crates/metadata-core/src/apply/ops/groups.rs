//! Group creation.

use coffer_model::access::{AccessLeaf, SEALED_PATH_BYTES_MAX};
use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::name::UserName;
use coffer_model::object::{AttrsLeaf, GroupLeaf, Kind, Leaf, Object, UserLeaf};
use coffer_model::op::{Change, Rejection, Rule};

use super::sharing::{Former, check_group};
use super::{ENTRY_BYTES, Step, invalid};
use crate::apply::OpError;
use crate::apply::tree::locate_live;
use crate::state::{InodeState, Row, Usage, load};
use crate::tables::{Table, Tables};

const FIRST_EPOCH: u32 = 1;

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn create_group(
        &mut self,
        group: &Change<UserName, GroupLeaf>,
        vault: &Change<InodeId, AccessLeaf>,
        attrs: &Change<InodeId, AttrsLeaf>,
    ) -> Result<(), OpError> {
        let (leaf, record, founder) = (&group.leaf, &vault.leaf, self.context.header.principal);
        let name = self.tables.get(Table::Principals, founder.as_bytes())?;
        let name = name.ok_or(Rejection::NotFound)?;
        let user: Row<UserLeaf> =
            load(self.tables, Table::Users, &name)?.ok_or(Rejection::NotFound)?;
        if (leaf.founder, leaf.founder_identity) != (founder, user.leaf.identity) {
            return Err(Rejection::Denied.into());
        }
        if !self.consume_invite(leaf.invite.as_ref())? && !self.context.open_registration {
            return Err(Rejection::InviteRequired.into());
        }
        self.check_principal_unused(&group.key, &leaf.principal)?;
        if group.expected.is_some() || vault.expected.is_some() || attrs.expected.is_some() {
            return Err(invalid(Rule::UserIsNew));
        }
        self.claim_inode(&leaf.home)?;
        if record.epoch != FIRST_EPOCH || record.former_key.is_some() {
            return Err(invalid(Rule::FirstEpoch));
        }
        let keys = [vault.key, record.home, attrs.key];
        if keys != [leaf.home; 3] || record.owner != leaf.principal || record.parent.is_some() {
            return Err(invalid(Rule::HomeRoot));
        }
        let lists = self.lists(record, None)?;
        check_group(record, &lists)?;
        self.check_members(record, &Former::empty(FIRST_EPOCH), &lists)?;
        if record.path.len() > SEALED_PATH_BYTES_MAX {
            return Err(invalid(Rule::AccessRecord));
        }
        let is_founder_only = lists
            .members
            .iter()
            .all(|member| member.principal == founder && member.identity == leaf.founder_identity);
        if !is_founder_only {
            return Err(invalid(Rule::HomeMembers));
        }
        let state = InodeState {
            kind: Kind::Directory,
            home: leaf.home,
            parent: None,
            linked: true,
            children: 0,
            vault: true,
        };
        self.tables.put(Table::Inodes, leaf.home.as_bytes(), encode(&state));
        let name = group.key.as_str();
        self.tables.put(Table::Principals, leaf.principal.as_bytes(), name.into());
        let object = Object::Group(group.key.clone());
        let row = self.row(object, None, leaf, Leaf::Group, Vec::new(), Vec::new());
        self.tables.put(Table::Groups, name.as_bytes(), encode(&row));
        let location = locate_live(self.tables, &leaf.home, None)?;
        self.put_access(vault, Former::empty(FIRST_EPOCH), &location, lists, (0, 0))?;
        self.put_attrs(attrs, None)?;
        self.charge(&leaf.home, &leaf.home, Usage { bytes: ENTRY_BYTES, inodes: 1, rows: 0 })
    }
}
