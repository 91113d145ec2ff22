//! Op dispatch and shared helpers. Each op is one function in a submodule, which checks its preconditions and then
//! writes.

mod account;
mod content;
mod continuity;
mod downloads;
mod groups;
pub(crate) mod history;
mod keys;
pub(crate) mod losses;
mod names;
mod renewals;
mod retention;
mod revoke;
mod sharing;

use coffer_model::authorize::{self, AccessList, highest_role};
use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, Kind, Leaf, LeafHash, Object, Role,
    VAULT_MEMBERS_MAX, VaultLeaf, WRAP_BYTES_MAX,
};
use coffer_model::op::{Change, Op, Rejection, Rule};

use self::keys::NewKey;
use crate::access::{self, Lists};
use crate::apply::tree::{Location, directory, inode_state, locate_any, locate_live};
use crate::apply::{Context, OpError, add_usage, charge, pending_purge};
use crate::query;
use crate::state::{
    CORE_VERSION_CHANGES, CORE_VERSION_HISTORY, OpRef, Row, Usage, inode_usage_key, load,
    trash_by_home_key,
};
use crate::tables::{Overlay, Table, Tables};

/// The quota charged per entry, in addition to its payloads.
pub(crate) const ENTRY_BYTES: u64 = 256;
/// The maximum length of an encrypted name: 255 bytes plus encryption overhead.
const SEALED_NAME_BYTES_MAX: usize = 288;

/// Applies one op and returns the bytes charged.
pub(crate) fn apply<T: Tables>(
    tables: &mut Overlay<T>,
    context: &Context<'_>,
    at: OpRef,
    op: &Op,
) -> Result<u64, OpError> {
    let mut step = Step { tables, context, at, charged: 0, allowance: QuotaLimit::of(context, op) };
    match op {
        Op::Register { user, vault, attrs } => step.register(user, vault, attrs)?,
        Op::UpdateUser { user } => step.update_user(user)?,
        Op::OpenSession { session } => step.open_session(session)?,
        Op::CloseSession { session } => step.close_session(session)?,
        Op::Create { entry, attrs, head } => step.create(entry, attrs, head.as_ref())?,
        Op::Commit { head, attrs } => step.commit(head, attrs.as_ref())?,
        Op::Stage { staged, base, receipts_until } => {
            step.stage(staged, *base, *receipts_until)?;
        }
        Op::SetAttrs { attrs } => step.set_attrs(attrs)?,
        Op::Rename { from, to } => step.rename(from, to, NewKey::Same)?,
        Op::Remove { entry, only_empty } => step.remove(entry, *only_empty)?,
        Op::Undelete { entry } => step.undelete(entry, NewKey::Same)?,
        Op::SealSession { sealed } => step.seal_session(sealed)?,
        Op::Require { inode, head } => step.require(inode, *head)?,
        Op::Share { vault, entry } => step.share(vault, entry.as_ref())?,
        Op::Rekey { vault } => step.rekey(vault)?,
        Op::Renew { entry, previous } => step.renew(entry, previous)?,
        Op::Move { from: Some(from), to, previous } => {
            step.rename(from, to, NewKey::Renewed(previous.as_ref()))?;
        }
        Op::Move { from: None, to, previous } => {
            step.undelete(to, NewKey::Renewed(previous.as_ref()))?;
        }
        Op::CreateGroup { group, vault, attrs } => step.create_group(group, vault, attrs)?,
        Op::EndSessions => step.end_sessions()?,
        Op::RenewUser { user, vault, consent } => step.renew_user(user, vault, consent)?,
        Op::CountDownload { inode } => step.count_download(inode)?,
        Op::Revoke { vault } => step.revoke(vault)?,
        Op::SetRetention { directory, rule } => step.set_retention(directory, rule.as_ref())?,
        Op::RequestPurge { target, parts } => step.request_purge(*target, *parts)?,
        Op::CancelPurge { target } => step.cancel_purge(target)?,
    }
    Ok(step.charged)
}

struct Step<'a, 'c, T> {
    tables: &'a mut Overlay<T>,
    context: &'a Context<'c>,
    at: OpRef,
    charged: u64,
    allowance: QuotaLimit,
}

/// The usage limit that applies to an op that charges bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QuotaLimit {
    Quota,
    /// Twice the quota, so that a user with a full home can still reorganise it.
    TwiceQuota,
    /// No limit: restoring existing data is always allowed.
    Unbounded,
}

impl QuotaLimit {
    fn of(context: &Context<'_>, op: &Op) -> Self {
        if context.core_version < CORE_VERSION_HISTORY {
            return Self::Quota;
        }
        match op {
            Op::Undelete { .. }
            | Op::Rekey { .. }
            | Op::Renew { .. }
            | Op::Move { from: None, .. } => Self::Unbounded,
            // `put_head` withdraws the exemption if the commit includes new content.
            Op::Commit { head, attrs: None } if head.change.leaf.restored > 0 => Self::Unbounded,
            // `Step::share` removes the quota limit if the change revokes access.
            Op::Rename { .. }
            | Op::SetAttrs { .. }
            | Op::Share { .. }
            | Op::Revoke { .. }
            | Op::Move { .. } => Self::TwiceQuota,
            Op::Register { .. }
            | Op::UpdateUser { .. }
            | Op::OpenSession { .. }
            | Op::CloseSession { .. }
            | Op::SealSession { .. }
            | Op::Create { .. }
            | Op::Commit { .. }
            | Op::Stage { .. }
            | Op::Remove { .. }
            | Op::Require { .. }
            | Op::CreateGroup { .. }
            | Op::EndSessions
            | Op::RenewUser { .. }
            | Op::CountDownload { .. }
            | Op::SetRetention { .. }
            | Op::RequestPurge { .. }
            | Op::CancelPurge { .. } => Self::Quota,
        }
    }

    fn permits(self, used: u64, quota: u64) -> bool {
        match self {
            Self::Quota => used <= quota,
            Self::TwiceQuota => used <= quota.saturating_mul(2),
            Self::Unbounded => true,
        }
    }
}

fn invalid(rule: Rule) -> OpError {
    OpError::Refused(Rejection::Invalid(rule))
}

/// Compare-and-swap: the object must hold exactly the expected leaf.
fn expect<L>(
    object: Object,
    current: Option<&Row<L>>,
    expected: Option<LeafHash>,
) -> Result<(), Rejection> {
    let current = current.map(|row| row.hash);
    if current == expected { Ok(()) } else { Err(Rejection::Conflict { object, current }) }
}

impl<T: Tables> Step<'_, '_, T> {
    /// Returns the location if the access records that the bundle references give the author the `needed` role there.
    fn permitted(&self, location: Location, needed: Role) -> Result<Location, OpError> {
        let author = self.context.header.principal;
        let is_cited = |vault: &InodeId| self.context.cited.contains(vault);
        let Lists { lists, is_truncated } =
            access::lists(self.tables, author, &location, is_cited)?;
        let has_role = |lists: &[AccessList]| {
            highest_role(&authorize::access(author, lists, self.context.time)) >= Some(needed)
        };
        if has_role(&lists) {
            return Ok(location);
        }
        // If an access list that the bundle does not reference grants the role, the client must retry with that list.
        if is_truncated && has_role(&access::lists(self.tables, author, &location, |_| true)?.lists)
        {
            return Err(Rejection::AccessChanged.into());
        }
        Err(Rejection::Denied.into())
    }

    /// Locates a live inode and checks that the author may write to it.
    fn writable(&self, inode: &InodeId) -> Result<Location, OpError> {
        self.permitted(locate_live(self.tables, inode, None)?, Role::Writer)
    }

    /// Locates a live directory, and checks write access and that a child would not exceed the depth limit.
    fn writable_directory(
        &self,
        inode: &InodeId,
        avoid: Option<&InodeId>,
    ) -> Result<Location, OpError> {
        directory(self.tables, inode)?;
        let location = self.permitted(locate_live(self.tables, inode, avoid)?, Role::Writer)?;
        if location.depth() + 1 >= PATH_DEPTH_MAX {
            return Err(Rejection::TooDeep.into());
        }
        Ok(location)
    }

    /// Locates a live or deleted directory and checks write access, for ops that remove something from it.
    fn writable_or_deleted(&self, inode: &InodeId) -> Result<Location, OpError> {
        directory(self.tables, inode)?;
        self.permitted(locate_any(self.tables, inode)?, Role::Writer)
    }

    /// The key generation that writes at this location must use. Fails if a revoked user may know the key. Returns
    /// `None` in an unshared home, where only the owner writes and any generation is accepted.
    fn writable_key_generation(&self, location: &Location) -> Result<Option<u32>, OpError> {
        let Some(vault) = access::shared_vault(self.tables, location.vault())? else {
            return Ok(None);
        };
        if !access::is_root_key_current(self.tables, location, &vault, self.context.time)? {
            return Err(Rejection::KeysStale.into());
        }
        let generation = access::generation_at(self.tables, location, vault.epoch)?;
        generation.map(Some).ok_or(OpError::Refused(Rejection::KeysStale))
    }

    /// Reserves the ID of a new inode, and cancels the pending purge of any partial uploads staged under that ID.
    fn claim_inode(&mut self, inode: &InodeId) -> Result<(), OpError> {
        if inode_state(self.tables, inode)?.is_some()
            || pending_purge::purge_has_begun(self.tables, inode)?
        {
            return Err(Rejection::InodeExists.into());
        }
        pending_purge::take(self.tables, inode)?;
        Ok(())
    }

    /// Loads the live entry that `change` replaces, and checks its expected hash.
    fn load_live_entry(
        &self,
        change: &Change<EntryKey, EntryLeaf>,
    ) -> Result<Row<EntryLeaf>, OpError> {
        let row = history::current_entry(self.tables, &change.key)?;
        expect(Object::Entry(change.key), row.as_ref(), change.expected)?;
        row.filter(|row| row.leaf.state == EntryState::Live)
            .ok_or(OpError::Refused(Rejection::NotFound))
    }

    /// Checks that a name is not live, and returns its tombstone, if any.
    fn check_name_unused(
        &self,
        change: &Change<EntryKey, EntryLeaf>,
    ) -> Result<Option<Row<EntryLeaf>>, OpError> {
        let row = history::current_entry(self.tables, &change.key)?;
        let object = Object::Entry(change.key);
        expect(object.clone(), row.as_ref(), change.expected)?;
        if let Some(row) = row.as_ref().filter(|row| row.leaf.state == EntryState::Live) {
            return Err(Rejection::Conflict { object, current: Some(row.hash) }.into());
        }
        Ok(row)
    }

    fn build_entry_row(
        &self,
        entry: &Change<EntryKey, EntryLeaf>,
        existing: Option<&[u8]>,
    ) -> Result<Row<EntryLeaf>, OpError> {
        let name = self.context.payload(&entry.leaf.name, existing)?;
        let object = Object::Entry(entry.key);
        Ok(self.row(object, entry.expected, &entry.leaf, Leaf::Entry, name, Vec::new()))
    }

    /// Unlinks an inode from the directory at `location`, and moves it to the trash. `began` is the op that linked it.
    fn unlink(
        &mut self,
        inode: &InodeId,
        location: &Location,
        began: OpRef,
    ) -> Result<(), OpError> {
        self.count_restricted(inode, Some(location), None)?;
        let mut state = inode_state(self.tables, inode)?.ok_or(Rejection::NotFound)?;
        state.linked = false;
        self.tables.put(Table::Inodes, inode.as_bytes(), encode(&state));
        if self.keeps_history() {
            let key = trash_by_home_key(&state.home, self.context.time, inode);
            self.tables.put(Table::TrashByHome, &key, encode(&began));
        }
        if self.context.core_version >= CORE_VERSION_CHANGES {
            pending_purge::schedule(self.tables, inode, self.context.time)?;
        }
        Ok(())
    }

    fn adjust_child_count(&mut self, inode: &InodeId, delta: i64) -> Result<(), OpError> {
        let mut state = directory(self.tables, inode)?;
        state.children = state.children.saturating_add_signed(delta);
        self.tables.put(Table::Inodes, inode.as_bytes(), encode(&state));
        Ok(())
    }

    fn put_vault(&mut self, vault: &Change<InodeId, VaultLeaf>) -> Result<(), OpError> {
        let row = self.row(
            Object::Vault(vault.key),
            vault.expected,
            &vault.leaf,
            Leaf::Vault,
            Vec::new(),
            Vec::new(),
        );
        self.tables.put(
            Table::VaultHashes,
            row.hash.as_hash().as_bytes(),
            vault.key.as_bytes().to_vec(),
        );
        self.tables.put(Table::Vaults, vault.key.as_bytes(), encode(&row));
        Ok(())
    }

    fn replace_attrs(&mut self, attrs: &Change<InodeId, AttrsLeaf>) -> Result<(), OpError> {
        let current: Option<Row<AttrsLeaf>> =
            load(self.tables, Table::Attrs, attrs.key.as_bytes())?;
        expect(Object::Attrs(attrs.key), current.as_ref(), attrs.expected)?;
        self.put_attrs(attrs, current.as_ref().map(|row| row.payload.as_slice()))?;
        match current.filter(|_| self.keeps_history()) {
            Some(previous) => self.archive_attrs(&attrs.key, &previous),
            None => Ok(()),
        }
    }

    fn put_attrs(
        &mut self,
        attrs: &Change<InodeId, AttrsLeaf>,
        existing: Option<&[u8]>,
    ) -> Result<(), OpError> {
        if existing.is_none() && attrs.expected.is_some() {
            let (object, current) = (Object::Attrs(attrs.key), None);
            return Err(Rejection::Conflict { object, current }.into());
        }
        let payload = self.context.payload(&attrs.leaf.payload, existing)?;
        let row = self.row(
            Object::Attrs(attrs.key),
            attrs.expected,
            &attrs.leaf,
            Leaf::Attrs,
            payload,
            Vec::new(),
        );
        self.tables.put(Table::Attrs, attrs.key.as_bytes(), encode(&row));
        Ok(())
    }

    /// Charges an inode's usage to its home. An op that adds no bytes never exceeds the quota.
    fn charge(&mut self, home: &InodeId, inode: &InodeId, delta: Usage) -> Result<(), OpError> {
        self.charged = self.charged.saturating_add(delta.bytes);
        charge(self.tables, home, delta)?;
        if self.context.core_version < CORE_VERSION_CHANGES {
            return Ok(());
        }
        add_usage(self.tables, Table::InodeUsage, &inode_usage_key(inode, home), delta)?;
        if delta.bytes > 0 {
            let used = query::usage(self.tables, home)?.bytes;
            let quota = query::quota(self.tables, home)?;
            if quota.is_some_and(|quota| !self.allowance.permits(used, quota)) {
                return Err(Rejection::QuotaExceeded.into());
            }
        }
        Ok(())
    }

    fn row<L: Clone>(
        &self,
        object: Object,
        expected: Option<LeafHash>,
        leaf: &L,
        wrap: impl Fn(L) -> Leaf,
        payload: Vec<u8>,
        second_payload: Vec<u8>,
    ) -> Row<L> {
        let hash = LeafHash::of(&self.context.cluster, &object, expected, &wrap(leaf.clone()));
        Row {
            at: self.at,
            hash,
            leaf: leaf.clone(),
            payload,
            second_payload,
            time: self.context.time,
        }
    }
}

fn length(bytes: &[u8]) -> u64 {
    bytes.len() as u64
}

fn check_entry(leaf: &EntryLeaf) -> Result<(), OpError> {
    if leaf.wrap.is_empty() || leaf.wrap.len() > WRAP_BYTES_MAX {
        return Err(invalid(Rule::WrapLength));
    }
    if !matches!(leaf.kind, Kind::Directory | Kind::File | Kind::Symlink) {
        return Err(invalid(Rule::KindKnown));
    }
    Ok(())
}

fn check_vault(leaf: &VaultLeaf) -> Result<(), OpError> {
    let ascending = leaf.members.windows(2).all(|pair| pair[0].principal < pair[1].principal);
    if !ascending || leaf.members.is_empty() || leaf.members.len() > VAULT_MEMBERS_MAX {
        return Err(invalid(Rule::VaultMembers));
    }
    let sealed_keys = leaf.members.iter().map(|member| &member.sealed_key);
    if sealed_keys.chain(&leaf.former_key).any(|key| key.len() > WRAP_BYTES_MAX) {
        return Err(invalid(Rule::SealedKeyLength));
    }
    Ok(())
}
