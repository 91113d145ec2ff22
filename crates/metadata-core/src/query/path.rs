//! Finding files and directories by inode: the path to one, and the shares below one.

use std::collections::BTreeSet;

use coffer_model::access::Member;
use coffer_model::id::{InodeId, PrincipalId};

use super::past::load_inode_state;
use super::trash::{last_live_entry, last_name};
use super::{FoundEntry, QueryError, Want, is_denied, readable};
use crate::access::{members_of, owner, owns, shared_vault, vaults_listing};
use crate::apply::OpError;
use crate::apply::tree::locate_any;
use crate::tables::Tables;

/// The most admins per enclosing access list whose shares are searched.
const ADMINS_MAX: usize = 16;

/// The current path to an inode, or its last one if it was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundPath {
    /// The outermost vault from which the caller can follow the path.
    pub root: InodeId,
    /// The entries along the path from `root` to the inode, each in its last live state. The final one includes the
    /// attributes and current version.
    pub steps: Vec<FoundEntry>,
    /// Whether the inode itself is linked.
    pub is_linked: bool,
    /// Whether the inode and all its ancestors are linked.
    pub is_live: bool,
}

/// The path to an inode. A group's administrator who cannot read the inode gets the path to the restricted entry that hides it.
pub fn path(
    tables: &impl Tables,
    principal: PrincipalId,
    inode: &InodeId,
) -> Result<FoundPath, QueryError> {
    let location = locate_any(tables, inode)?;
    let mut root = location.home;
    match readable(tables, principal, inode) {
        Ok(_) => {
            for vault in &location.vaults {
                if is_denied(tables, principal, vault)? {
                    break;
                }
                root = *vault;
            }
        }
        Err(QueryError::Denied) if owns(tables, principal, &location.home)? => {}
        Err(error) => return Err(error),
    }
    let mut steps = Vec::new();
    for level in location.levels.iter().rev().skip_while(|level| level.inode != root).skip(1) {
        let state = load_inode_state(tables, &level.inode)?.ok_or(QueryError::NotFound)?;
        let (key, row) = last_name(tables, &level.inode, &state)?.ok_or(QueryError::NotFound)?;
        let is_hidden = state.vault && is_denied(tables, principal, &level.inode)?;
        let is_wanted = level.inode == *inode && !is_hidden;
        let fields = Want { attrs: is_wanted, head: is_wanted, ..Want::default() };
        let step = last_live_entry(tables, key, row, &fields)?;
        if is_hidden {
            steps.push(FoundEntry { vault: None, ..step });
            break;
        }
        steps.push(step);
    }
    let is_linked = location.levels.first().is_some_and(|level| level.is_linked);
    let is_live = location.levels.iter().all(|level| level.is_linked);
    Ok(FoundPath { root, steps, is_linked, is_live })
}

/// The shared vaults below a live or deleted directory that the caller can read, outermost first.
///
/// Candidates come from the index of access lists by member. A user is on every list in their own home. A group is not
/// on the lists of its restricted folders, so those are found through the admins.
pub fn vaults_below(
    tables: &impl Tables,
    principal: PrincipalId,
    directory: &InodeId,
) -> Result<Vec<InodeId>, QueryError> {
    readable(tables, principal, directory)?;
    let location = locate_any(tables, directory)?;
    let mut listed: BTreeSet<PrincipalId> = owner(tables, &location.home)?.into_iter().collect();
    if shared_vault(tables, &location.home)?.is_some() {
        listed.insert(principal);
        for vault in &location.vaults {
            let Some(state) = shared_vault(tables, vault)? else { continue };
            let admins = members_of(tables, &state)?.into_iter().filter(Member::is_permanent_admin);
            listed.extend(admins.take(ADMINS_MAX).map(|admin| admin.principal));
        }
    }
    let mut below = BTreeSet::new();
    for listed in listed {
        for vault in vaults_listing(tables, &listed)? {
            let location = match locate_any(tables, &vault) {
                Ok(location) => location,
                Err(OpError::Refused(_)) => continue,
                Err(OpError::Store(error)) => return Err(error.into()),
            };
            let depth = location.levels.iter().position(|level| level.inode == *directory);
            if let Some(depth @ 1..) = depth
                && location.levels[..depth].iter().all(|level| level.is_linked)
                && !is_denied(tables, principal, &vault)?
            {
                below.insert((depth, vault));
            }
        }
    }
    Ok(below.into_iter().map(|(_, vault)| vault).collect())
}
