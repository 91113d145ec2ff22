//! Keeps the history visible to users whose access is not interrupted, from core version 11.
//!
//! An item's history is hidden from users who gain access when it is moved, or when its restriction is lifted. Before such a
//! change, [`Continuity`] records how far back each user who keeps access could see.

use std::collections::BTreeSet;

use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::op::Rejection;

use super::{Step, length};
use crate::access::{Readers, members_of, owner, shared_vault};
use crate::apply::OpError;
use crate::apply::tree::{Location, locate_any};
use crate::state::{CORE_VERSION_CONTINUITY, Continuity, ListedGroup, Usage, continuity_key, load};
use crate::tables::{Table, TableError, Tables};

/// The most users whose view of an item's history is preserved by one change: the size of a full group. Other users see
/// history only from the change on.
const READERS_MAX: usize = 1024;
/// The most access list entries read for the state before a change, and again for the state after it.
const ENTRIES_MAX: usize = 8192;
/// The most list entries that one bundle may read. Further ops that need lists are rejected, and clients retry them. A
/// move is a small op, so the bundle size does not bound this work.
const BUNDLE_ENTRIES_MAX: usize = 16_384;

/// The principals on some access lists, and the members of the groups among them.
#[derive(Default)]
pub(super) struct Audience {
    principals: BTreeSet<PrincipalId>,
    entries_read: usize,
}

impl Audience {
    pub(super) fn add_list(
        &mut self,
        tables: &impl Tables,
        listed: impl IntoIterator<Item = PrincipalId>,
        groups: &[ListedGroup],
    ) -> Result<(), TableError> {
        self.add(listed);
        for group in groups {
            if self.entries_read < ENTRIES_MAX
                && let Some(home) = shared_vault(tables, &group.home)?
            {
                self.add(members_of(tables, &home)?.iter().map(|member| member.principal));
            }
        }
        Ok(())
    }

    /// Adds the lists of nested vaults, nearest first, up to a restricted one.
    pub(super) fn add_vaults(
        &mut self,
        tables: &impl Tables,
        vaults: &[InodeId],
    ) -> Result<(), TableError> {
        for vault in vaults {
            let state = shared_vault(tables, vault)?.filter(|_| self.entries_read < ENTRIES_MAX);
            let Some(state) = state else { break };
            let members = members_of(tables, &state)?;
            self.add_list(tables, members.iter().map(|member| member.principal), &state.groups)?;
            if state.restricted {
                break;
            }
        }
        Ok(())
    }

    fn add(&mut self, principals: impl IntoIterator<Item = PrincipalId>) {
        for principal in principals {
            self.principals.insert(principal);
            self.entries_read += 1;
        }
    }
}

impl<T: Tables> Step<'_, '_, T> {
    pub(super) fn keeps_continuity(&self) -> bool {
        self.context.core_version >= CORE_VERSION_CONTINUITY
    }

    /// Records that an inode moves into the directory at `into`, which hides its earlier history from new readers. Call
    /// it before the entry changes.
    pub(super) fn adopt(&mut self, inode: &InodeId, into: &Location) -> Result<(), OpError> {
        if self.keeps_continuity() {
            let mut after = Audience::default();
            after.add_vaults(self.tables, &[*inode])?;
            after.add_vaults(self.tables, &into.vaults)?;
            let usage = self.preserve_history(&locate_any(self.tables, inode)?, &after)?;
            self.charge(&into.home, inode, usage)?;
        }
        self.tables.put(Table::Adopted, inode.as_bytes(), encode(&self.at.sequence));
        Ok(())
    }

    /// Whether a move leaves or enters a directory that was itself moved in, and so hides earlier history from some
    /// readers.
    pub(super) fn crosses_adopted_directory(
        &self,
        from: &Location,
        into: &Location,
    ) -> Result<bool, OpError> {
        let above = |place: &Location| BTreeSet::from_iter(place.levels.iter().map(|it| it.inode));
        for directory in above(from).symmetric_difference(&above(into)) {
            if load::<u64>(self.tables, Table::Adopted, directory.as_bytes())?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records how much of the item's history each current reader who is also in `after` can see. Call it before the
    /// change. Returns the usage to charge for the record.
    pub(super) fn preserve_history(
        &mut self,
        item: &Location,
        after: &Audience,
    ) -> Result<Usage, OpError> {
        let entries_read = self.context.list_entries_read.get();
        if entries_read >= BUNDLE_ENTRIES_MAX {
            return Err(Rejection::AccessChanged.into());
        }
        let mut before = Audience::default();
        before.add_vaults(self.tables, &item.vaults)?;
        self.context.list_entries_read.set(entries_read + before.entries_read + after.entries_read);
        // Skip the owner. A user sees their entire home anyway, and an owning group would pass that visibility on to
        // its members.
        let (owner, at) = (owner(self.tables, &item.home)?, self.at.sequence);
        let continuing_readers = before.principals.intersection(&after.principals);
        let (mut readers, mut item_readers) = (Vec::new(), Readers::at(item));
        for principal in
            continuing_readers.filter(|principal| Some(**principal) != owner).take(READERS_MAX)
        {
            let since =
                item_readers.find(self.tables, *principal, self.context.time)?.map(|it| it.since);
            readers.extend(since.filter(|since| *since < at).map(|since| (*principal, since)));
        }
        let inode = item.levels[0].inode;
        if readers.is_empty() {
            self.tables.delete(Table::Adopted, &continuity_key(&inode));
            return Ok(Usage::default());
        }
        let row = encode(&Continuity { at, readers });
        let bytes = length(&row);
        self.tables.put(Table::Adopted, &continuity_key(&inode), row);
        Ok(Usage { bytes, inodes: 0, rows: 0 })
    }
}
