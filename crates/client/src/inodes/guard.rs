//! Decides whether a program may remove or move an item through the mount. Programs are unaware of access lists: they
//! update items by removing and re-creating them, move them to trash folders, and copy what they cannot rename. The
//! user cannot be prompted, so a change that would drop an access list or expose restricted content is left to the
//! commands that report its effect.

use std::collections::BTreeSet;

use coffer_model::id::PrincipalId;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;

use crate::inodes::lookup::Lookup;
use crate::metadata::inode::Found;
use crate::metadata::verify::Vault;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// The reason why a removal or rename through the mount is blocked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessRisk {
    #[error(
        "{0} has its own access list; use `coffer mv` or `coffer rm`, and edit such a file in place"
    )]
    EndsList(RemotePath),
    #[error("{0} is restricted, and more users could read it at its destination; use `coffer mv`")]
    EndsRestriction(RemotePath),
    #[error(
        "{0} is shared or restricted, and its access list cannot move to another home; use `coffer cp` and `coffer rm`"
    )]
    LeavesHome(RemotePath),
}

impl Session {
    /// The reason to block removing or replacing the item, if any.
    pub fn removal_risk(&self, item: &Lookup) -> Option<AccessRisk> {
        let has_list = match &item.located {
            Some(located) => located.current().is_some_and(|found| self.has_access_list(found)),
            // A home, a share, or a directory that leads to shares.
            None => !item.path.names().is_empty(),
        };
        has_list.then(|| AccessRisk::EndsList(item.path.clone()))
    }

    /// The reason to block moving the item, if any. The item may be an uncommitted new file. A move between homes is
    /// judged as a copy and a removal.
    #[boxed]
    pub async fn move_risk(
        &self,
        from: &Lookup,
        to: &Lookup,
    ) -> Result<Option<AccessRisk>, ClientError> {
        let (Some(source), Some(target)) = (&from.located, &to.located) else {
            if from.path.names().is_empty() {
                return Err(ClientError::IsAHome { what: from.path.to_string() });
            }
            return Ok(self.removal_risk(from).or_else(|| self.removal_risk(to)));
        };
        if let Some(risk) = self.removal_risk(to) {
            return Ok(Some(risk));
        }
        let (item, path) = (source.current(), from.path.clone());
        let leaves_home = from.path.home() != to.path.home();
        match item {
            Some(item) if leaves_home => {
                if let Some(path) = self.list_within(item, &path).await? {
                    return Ok(Some(AccessRisk::LeavesHome(path)));
                }
            }
            // Editors save by renaming the file to a backup and creating a new one, which would lose the access list.
            Some(item) if item.kind() != Kind::Directory && self.has_access_list(item) => {
                return Ok(Some(AccessRisk::EndsList(path)));
            }
            Some(item) if is_restricted_itself(item) => return Ok(None),
            _ => {}
        }
        let vault = item.map_or(&source.parent.vault, |item| &item.vault);
        let adds_readers = vault.is_restricted()
            && !self.other_readers(&target.parent.vault).is_subset(&self.other_readers(vault));
        let risk = if leaves_home { AccessRisk::LeavesHome } else { AccessRisk::EndsRestriction };
        Ok(adds_readers.then(|| risk(path)))
    }

    /// Whether an item has an access list that affects who can access it. A list remains after its last guest is
    /// removed.
    pub(super) fn has_access_list(&self, found: &Found) -> bool {
        let Some(list) = found.vault.shared().filter(|_| found.entry.is_vault_root()) else {
            return found.is_closed();
        };
        let now = self.connection().clock.now();
        let active = list.members.iter().filter(|member| member.is_active(now));
        let grants_nothing = match Vec::from_iter(active.map(|member| member.principal))[..] {
            [] => true,
            // In a restricted part of a group's home, a new list already contains its creator, which grants nothing
            // extra.
            [only] => {
                [list.leaf.owner, self.principal()].contains(&only)
                    || found.vault.above().is_some_and(|it| self.other_readers(it).contains(&only))
            }
            _ => false,
        };
        is_restricted_itself(found) || !grants_nothing
    }

    /// The path of an item at or below `found` that has an access list.
    async fn list_within(
        &self,
        found: &Found,
        path: &RemotePath,
    ) -> Result<Option<RemotePath>, ClientError> {
        if self.has_access_list(found) {
            return Ok(Some(path.clone()));
        }
        if found.kind() != Kind::Directory {
            return Ok(None);
        }
        let mut shares = self.metadata.shares_below(found.inode()).await?.into_iter();
        let share =
            shares.find(|it| it.entry.as_ref().is_some_and(|(_, it)| self.has_access_list(it)));
        Ok(share.map(|share| share.path))
    }

    /// The other users and groups who can read a share or home. Groups are not expanded.
    fn other_readers(&self, vault: &Vault) -> BTreeSet<PrincipalId> {
        let (mut readers, now) = (BTreeSet::new(), self.connection().clock.now());
        for vault in vault.effective_chain() {
            match vault.shared().filter(|list| !list.is_group) {
                Some(list) => readers.extend(
                    list.members.iter().filter(|it| it.is_active(now)).map(|it| it.principal),
                ),
                None => readers.extend(vault.owner()),
            }
        }
        readers.remove(&self.principal());
        readers
    }
}

/// Whether the item's own access list excludes users who can read its directory.
pub(super) fn is_restricted_itself(found: &Found) -> bool {
    found.is_closed()
        || found.entry.is_vault_root()
            && found.vault.shared().is_some_and(|list| list.leaf.restricted)
}
