//! Computes who can read an item, and how a move, copy or restore changes that. This module only reads, so dry runs and
//! real operations share it.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_model::access::{EVERYBODY, Member};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{RemotePath, UserName};

use crate::metadata::inode::Found;
use crate::metadata::verify::{Current, Vault};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::types::progress::FAILURES_MAX;

/// The users and groups who lose or gain access to a path through a move, a copy or a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessEffect {
    pub path: RemotePath,
    pub lost: Vec<UserName>,
    pub gained: Vec<UserName>,
}

/// The side effects of a move, copy or restore. Each list is limited to 1,000 paths, but `access` names every user who
/// gains access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    pub access: Vec<AccessEffect>,
    /// The new items that are restricted because their originals are.
    pub restricted: Vec<RemotePath>,
    /// The items that go to the trash.
    pub removed: Vec<RemotePath>,
    /// The source items that are not copied, because the user cannot open them.
    pub skipped: Vec<RemotePath>,
}

/// The other users and groups who can read an item. Groups are not expanded.
#[derive(Clone, Default)]
pub(crate) struct Audience(BTreeSet<PrincipalId>);

impl Audience {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Set difference: the readers that `other` does not include.
    pub(crate) fn difference(&self, other: &Self) -> Self {
        if other.0.contains(&EVERYBODY) { Self::default() } else { Self(&self.0 - &other.0) }
    }

    pub(crate) fn with(&self, other: &Self) -> Self {
        Self(&self.0 | &other.0)
    }

    /// Set intersection: the readers that `other` also includes.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        Self(&self.0 - &self.difference(other).0)
    }
}

/// Whether an item's own list is restricted. A public folder has such a list too, but excludes nobody.
pub(crate) fn is_restricted(inode: InodeId, vault: &Vault) -> bool {
    vault.shared().is_some_and(|list| {
        list.vault == inode
            && list.leaf.restricted
            && !list.members.iter().any(Member::is_everybody)
    })
}

/// Adds a path to a report, unless it is full.
pub(crate) fn record_path(paths: &mut Vec<RemotePath>, path: &RemotePath) {
    if paths.len() < FAILURES_MAX {
        paths.push(path.clone());
    }
}

/// Adds an access change to a report. If the report is full, adds it only if it names a new user who gains access.
pub(crate) fn record_access(effects: &mut Vec<AccessEffect>, effect: AccessEffect) {
    let is_named = |user| effects.iter().any(|it| it.gained.contains(user));
    if effects.len() < FAILURES_MAX || !effect.gained.iter().all(is_named) {
        effects.push(effect);
    }
}

impl Session {
    /// The readers of a share or home.
    pub(crate) fn audience(&self, vault: &Vault) -> Audience {
        self.listed_on(vault.effective_chain())
    }

    /// The other readers of a restricted item that the user creates in `vault`: only the owner of a personal home.
    pub(crate) fn restricted_audience(&self, vault: &Vault) -> Audience {
        let owner = vault.owner().filter(|it| *it != self.principal() && !self.is_group(*it));
        Audience(owner.into_iter().collect())
    }

    /// The readers that an item would have in a directory that `parent_readers` can read. The item keeps its own access
    /// list.
    pub(crate) fn audience_in(&self, found: &Found, parent_readers: &Audience) -> Audience {
        if !found.entry.is_vault_root() {
            return parent_readers.clone();
        }
        let own_readers = self.listed_on(found.vault.effective_chain().take(1));
        let inherits = found.vault.shared().is_some_and(|list| !list.leaf.restricted);
        if inherits { own_readers.with(parent_readers) } else { own_readers }
    }

    /// Whether the item would gain readers in a directory that `parent_readers` can read.
    pub(crate) fn widens(&self, found: &Found, parent_readers: &Audience) -> bool {
        !self.audience_in(found, parent_readers).difference(&self.audience(&found.vault)).is_empty()
    }

    /// The effects of linking `source` at `path`, in a directory that `parent_readers` can read, and in place of `replaced`.
    pub(crate) async fn link_effects(
        &self,
        source: &Current,
        path: &RemotePath,
        parent_readers: &Audience,
        replaced: Option<&Found>,
    ) -> Result<Vec<AccessEffect>, ClientError> {
        let moved =
            Found { vault: self.vault_with_list(&source.found).await?, ..source.found.clone() };
        let after = self.audience_in(&moved, parent_readers);
        let mut before = self.audience(&moved.vault);
        let mut shares = Vec::new();
        if source.live_in.is_none() {
            // Access lists on and inside a trashed item grant no access until it is restored.
            before = after.intersection(&before).intersection(&self.audience(&source.parent.vault));
            shares = self.shares_in(&source.found, path).await?;
        }
        let (mut lost, mut gained) = (before.difference(&after), after.difference(&before));
        if let Some(replaced) = replaced {
            let before = self.audience(&*self.vault_with_list(replaced).await?);
            lost = lost.with(&before.difference(&after));
            gained = gained.with(&after.difference(&before));
        }
        let mut effects = Vec::from_iter(self.effect(path, &lost, &gained).await?);
        for (inner, share) in shares.iter().filter(|(inner, _)| inner != path) {
            let gained = self.listed_on(share.vault.effective_chain().take(1)).difference(&after);
            effects.extend(self.effect(inner, &Audience::default(), &gained).await?);
        }
        Ok(effects)
    }

    /// Describes an access change with user names. `None` if nothing changes.
    pub(crate) async fn effect(
        &self,
        path: &RemotePath,
        lost: &Audience,
        gained: &Audience,
    ) -> Result<Option<AccessEffect>, ClientError> {
        if lost.is_empty() && gained.is_empty() {
            return Ok(None);
        }
        let (lost, gained) = (self.sorted_names(lost).await?, self.sorted_names(gained).await?);
        Ok(Some(AccessEffect { path: path.clone(), lost, gained }))
    }

    /// The item's share with its access list, even if the user is not on it: a group's admin may move a restricted
    /// folder that they cannot open.
    async fn vault_with_list(&self, found: &Found) -> Result<Arc<Vault>, ClientError> {
        if found.is_closed() && self.administers_home(&found.vault) {
            match self.connection().lists_at(found.inode(), found.vault.home()).await {
                // Servers of the previous release deny this query.
                Err(ClientError::Denied { .. }) => {}
                lists => return lists,
            }
        }
        Ok(Arc::clone(&found.vault))
    }

    fn listed_on<'a>(&self, vaults: impl Iterator<Item = &'a Vault>) -> Audience {
        let (mut listed, now) = (BTreeSet::new(), self.connection().clock.now());
        for list in vaults.filter_map(Vault::shared) {
            let members =
                list.members.iter().filter(|member| member.is_active(now) && !list.is_group);
            listed.extend(
                members
                    .map(|member| member.principal)
                    .chain(list.is_group.then_some(list.leaf.owner)),
            );
        }
        listed.remove(&self.principal());
        Audience(listed)
    }

    async fn sorted_names(&self, audience: &Audience) -> Result<Vec<UserName>, ClientError> {
        let people = self.metadata.principals(&Vec::from_iter(audience.0.iter().copied())).await?;
        let mut names: Vec<UserName> = people.into_iter().map(|who| who.name).collect();
        names.sort();
        Ok(names)
    }
}
