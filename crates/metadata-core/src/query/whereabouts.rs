//! Finds an inode's current name and ancestors, regardless of renames.

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{EntryKey, EntryLeaf};

use super::past::load_inode_state;
use super::{FoundLeaf, QueryError, found, readable};
use crate::state::{Row, entry_key, load};
use crate::tables::{Table, Tables};

/// An inode's current name and ancestors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Whereabouts {
    /// The inode's entry; `None` for an unlinked inode or a home's root.
    pub name: Option<(EntryKey, FoundLeaf)>,
    /// The inode's ancestors, nearest first.
    pub above: Vec<InodeId>,
    /// Whether the inode and all its ancestors are linked.
    pub is_live: bool,
}

pub fn whereabouts(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<Whereabouts, QueryError> {
    readable(tables, principal, inode)?;
    let state = load_inode_state(tables, inode)?.ok_or(QueryError::NotFound)?;
    let mut result = Whereabouts { name: None, above: Vec::new(), is_live: state.linked };
    let Some(name) = state.parent.filter(|_| state.linked) else { return Ok(result) };
    let row: Option<Row<EntryLeaf>> = load(tables, Table::Entries, &entry_key(&name))?;
    result.name = row.map(|row| (name, found(row)));
    let mut next = Some(name);
    while let Some(name) = next.filter(|_| result.above.len() < PATH_DEPTH_MAX) {
        let state = load_inode_state(tables, &name.directory)?.ok_or(QueryError::NotFound)?;
        result.above.push(name.directory);
        result.is_live &= state.linked;
        next = state.parent;
    }
    Ok(result)
}
