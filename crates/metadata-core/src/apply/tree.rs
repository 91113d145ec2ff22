//! Tree invariants that span entries: ancestry, depth, cycles and whether every ancestor is linked.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{EntryKey, Kind};
use coffer_model::op::Rejection;

use crate::apply::OpError;
use crate::state::{InodeState, load};
use crate::tables::{Overlay, Table, TableError, Tables};

/// An inode's location in the tree.
pub(crate) struct Location {
    /// The home whose quota the inode counts against.
    pub(crate) home: InodeId,
    /// The inode and its ancestors, up to the home's root.
    pub(crate) levels: Vec<Level>,
    /// The vault roots among `levels`, nearest first. Never empty.
    pub(crate) vaults: Vec<InodeId>,
}

/// An inode on the path from an item up to its home's root.
pub(crate) struct Level {
    pub(crate) inode: InodeId,
    /// The current or last name; `None` for a home's root.
    pub(crate) name: Option<EntryKey>,
    pub(crate) is_linked: bool,
}

impl Location {
    /// The innermost vault that contains the inode.
    pub(crate) fn vault(&self) -> &InodeId {
        &self.vaults[0]
    }

    /// The number of ancestors.
    pub(crate) fn depth(&self) -> usize {
        self.levels.len() - 1
    }
}

/// Walks from `inode` up to the home's root. Fails if any level is unlinked, or is `avoid`, which detects moving a
/// directory into itself.
pub(crate) fn locate_live(
    tables: &impl Tables,
    inode: &InodeId,
    avoid: Option<&InodeId>,
) -> Result<Location, OpError> {
    walk_up(tables, inode, avoid, true)
}

/// Like [`locate_live`], but allows deleted ancestors. Used for permission checks.
pub(crate) fn locate_any(tables: &impl Tables, inode: &InodeId) -> Result<Location, OpError> {
    walk_up(tables, inode, None, false)
}

fn walk_up(
    tables: &impl Tables,
    inode: &InodeId,
    avoid: Option<&InodeId>,
    only_live: bool,
) -> Result<Location, OpError> {
    let mut current = *inode;
    let (mut levels, mut vaults) = (Vec::new(), Vec::new());
    for _ in 0..=PATH_DEPTH_MAX {
        if avoid == Some(&current) {
            return Err(Rejection::IntoItself.into());
        }
        let state = inode_state(tables, &current)?.ok_or(Rejection::NotFound)?;
        if only_live && !state.linked {
            return Err(Rejection::NotFound.into());
        }
        if state.vault {
            vaults.push(current);
        }
        levels.push(Level { inode: current, name: state.parent, is_linked: state.linked });
        match state.parent {
            Some(parent) => current = parent.directory,
            // A child of a purged directory has no parent.
            None if current != state.home || vaults.is_empty() => {
                return Err(Rejection::NotFound.into());
            }
            None => return Ok(Location { home: state.home, levels, vaults }),
        }
    }
    Err(Rejection::TooDeep.into())
}

pub(crate) fn inode_state(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<InodeState>, OpError> {
    Ok(load(tables, Table::Inodes, inode.as_bytes())?)
}

/// Loads an inode's state, and fails unless it is a directory.
pub(crate) fn directory(tables: &impl Tables, inode: &InodeId) -> Result<InodeState, OpError> {
    let state = inode_state(tables, inode)?.ok_or(Rejection::NotFound)?;
    if state.kind != Kind::Directory {
        return Err(Rejection::NotADirectory.into());
    }
    Ok(state)
}

/// Applies `change` to the count of restricted vaults of an inode and of each ancestor, up to the first unlinked one.
pub(crate) fn add_restricted<T: Tables>(
    tables: &mut Overlay<T>,
    location: Option<&Location>,
    change: impl Fn(u64) -> u64,
) -> Result<(), TableError> {
    for level in location.iter().flat_map(|location| &location.levels) {
        let key = level.inode.as_bytes();
        match change(load(tables, Table::Restricted, key)?.unwrap_or(0)) {
            0 => tables.delete(Table::Restricted, key),
            count => tables.put(Table::Restricted, key, encode(&count)),
        }
        if !level.is_linked {
            break;
        }
    }
    Ok(())
}

/// Like [`locate_any`], but returns `None` if the inode does not exist or is below a directory whose purge has begun.
pub(crate) fn try_locate(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<Location>, TableError> {
    match locate_any(tables, inode) {
        Ok(location) => Ok(Some(location)),
        Err(OpError::Refused(_)) => Ok(None),
        Err(OpError::Store(error)) => Err(error),
    }
}
