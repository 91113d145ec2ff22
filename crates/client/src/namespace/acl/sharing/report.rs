//! Access reports: who can open a path, and what a user can open.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_model::access::Member;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::{Kind, Role};
use coffer_model::time::LogTime;

use super::member;
use crate::metadata::inode::{Secret, nothing};
use crate::metadata::shares::highest_roles;
use crate::metadata::verify::{KnownRecord, Principal, SharedRoot, Vault};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A user or group with access to a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessGrant {
    pub user: UserName,
    pub role: Role,
    pub until: Option<LogTime>,
    /// The ancestor whose access list grants the access. `None` if it is the item's own list.
    pub through: Option<RemotePath>,
    /// Whether the principal owns the home.
    pub is_owner: bool,
    pub is_group: bool,
    /// Whether the principal is in gateway custody, so that a gateway sees what they read.
    pub at_gateway: bool,
}

/// A file or directory that is shared with a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedItem {
    pub path: RemotePath,
    pub kind: Kind,
    /// The owner of the home that contains it.
    pub owner: UserName,
    pub role: Role,
    pub until: Option<LogTime>,
    /// The log time at which it was shared (unverified).
    pub since: LogTime,
    /// The group through which the user has access. `None` if they are listed directly.
    pub group: Option<UserName>,
}

impl AccessGrant {
    pub(super) fn of(who: &Principal, member: &Member, owner: PrincipalId) -> Self {
        Self {
            user: who.name.clone(),
            role: member.role,
            until: member.until,
            through: None,
            is_owner: who.id == owner,
            is_group: who.group.is_some(),
            at_gateway: who.at_gateway,
        }
    }
}

impl Session {
    /// Lists who can open a file or directory, and which access list grants it. The owner of a personal home comes
    /// first.
    #[boxed]
    pub async fn access(&self, path: &RemotePath) -> Result<Vec<AccessGrant>, ClientError> {
        self.metadata.invalidate_shares();
        let place = self.place(path, nothing()).await?;
        let (secret, mut vault) = place.opened(path)?;
        let inode = match place {
            Place::Name(located) => located.live(path)?.inode(),
            _ => vault.inode(),
        };
        if matches!(secret, Secret::Closed) {
            if !self.administers_home(&vault) {
                return Err(ClientError::Denied { what: path.to_string() });
            }
            vault = self.connection().lists_at(inode, vault.home()).await?;
        }
        let owner =
            self.metadata.principal_by_id(vault.owner().ok_or(ClientError::Stopped)?).await?;
        let mut grants = Vec::new();
        // A group may be excluded from a part of its home, so it is shown only where it is listed.
        if owner.group.is_none() {
            grants.push(AccessGrant::of(&owner, &member(&owner, Role::Admin, None), owner.id));
        }
        let mut above = path.clone();
        let records: Vec<Arc<KnownRecord>> =
            vault.effective_chain().filter_map(Vault::shared).cloned().collect();
        for record in records {
            let mut through = None;
            if record.vault != inode {
                // A guest cannot tell which of the directories above a share has the list.
                let parent = above.split().map_or_else(|| above.clone(), |(parent, _)| parent);
                above = self.path_of(&above, record.vault).await?.unwrap_or(parent);
                through = Some(above.clone());
            }
            let listed = self
                .grants(&record)
                .await?
                .into_iter()
                .filter(|grant| grant.is_group || !grant.is_owner);
            grants.extend(listed.map(|grant| AccessGrant { through: through.clone(), ..grant }));
        }
        Ok(grants)
    }

    /// The user's role at a path, and whether the item itself is restricted.
    #[boxed]
    pub async fn role_at(&self, path: &RemotePath) -> Result<(Option<Role>, bool), ClientError> {
        let place = self.place(path, nothing()).await?;
        if matches!(place, Place::Top | Place::ShareAncestor(_)) {
            return Ok((None, false));
        }
        let (_, vault) = place.opened(path)?;
        let inode = match place {
            Place::Name(located) => located.live(path)?.inode(),
            _ => vault.inode(),
        };
        let own_list = vault.shared().filter(|list| list.vault == inode);
        Ok((self.connection().role_in(&vault), own_list.is_some_and(|list| list.leaf.restricted)))
    }

    /// Lists the items that others have shared with the user.
    #[boxed]
    pub async fn shared(&self) -> Result<Vec<SharedItem>, ClientError> {
        self.metadata.invalidate_shares();
        let roots = self.metadata.listed_roots().await?;
        self.items(roots.iter().filter(|root| !root.has_messages()).cloned().collect()).await
    }

    /// The shares administered by this user that another user can access, directly or through a group.
    #[boxed]
    pub async fn shared_with(&self, user: &UserName) -> Result<Vec<SharedItem>, ClientError> {
        self.metadata.invalidate_shares();
        let user = self.metadata.meet(user).await?.id;
        let mut roots = self.metadata.shares_of(user).await?;
        let administered = self.administered().await?;
        let lists = administered.iter().filter_map(|root| root.vault.shared());
        let listed: BTreeSet<PrincipalId> =
            lists.flat_map(|list| &list.members).map(|member| member.principal).collect();
        let now = self.connection().clock.now();
        for group in self.metadata.principals(&Vec::from_iter(listed)).await? {
            let Some(joined) = group.group.as_ref().and_then(|group| group.member(user)) else {
                continue;
            };
            for root in &administered {
                let member = root.vault.shared().and_then(|list| list.member(group.id));
                // The row for the group's home covers everything in it that is not restricted.
                let is_implied =
                    root.vault.owner() == Some(group.id) && !root.vault.is_restricted();
                if let Some(member) = member.filter(|member| member.is_active(now) && !is_implied) {
                    let (role, group) = (member.role.min(joined.role), Some(group.name.clone()));
                    roots.push(SharedRoot { role, until: member.until, group, ..root.clone() });
                }
            }
        }
        self.items(highest_roles(roots)).await
    }

    /// The shares that the user administers and that list other users, with their members.
    #[boxed]
    pub async fn shared_by_me(&self) -> Result<Vec<(RemotePath, Vec<AccessGrant>)>, ClientError> {
        self.metadata.invalidate_shares();
        let mut shared = Vec::new();
        for root in self.administered().await? {
            let mut grants = self.grants(root.vault.shared().ok_or(ClientError::Stopped)?).await?;
            grants.retain(|grant| !grant.is_owner);
            if grants.iter().any(|grant| grant.user != *self.name()) {
                shared.push((self.current_path(&root).await?, grants));
            }
        }
        shared.sort_by_cached_key(|(path, _)| path.to_string());
        Ok(shared)
    }

    /// Where a share is now, as far as the user can see.
    pub(crate) async fn current_path(&self, root: &SharedRoot) -> Result<RemotePath, ClientError> {
        match self.metadata.trace(root.vault.inode()).await {
            Err(ClientError::ReleaseMismatch | ClientError::Denied { .. }) => Ok(root.path.clone()),
            traced => Ok(traced?.path),
        }
    }

    /// The current paths of other shares that `user` sees under `path`, which is the path of the share `inode` in the
    /// home of `owner`.
    pub(super) async fn path_clashes(
        &self,
        path: &RemotePath,
        (inode, owner): (InodeId, PrincipalId),
        user: &Principal,
    ) -> Result<Vec<RemotePath>, ClientError> {
        let mut clashes = Vec::new();
        if path.names().is_empty() || user.id == owner {
            return Ok(clashes);
        }
        // A damaged share elsewhere must not keep the user from sharing this one.
        for root in self.metadata.shares_listing(user.id).await?.roots.iter() {
            if root.path == *path && root.vault.inode() != inode {
                clashes.push(self.current_path(root).await?);
            }
        }
        Ok(clashes)
    }

    /// The shares that the user administers. Also queries each group's admins, because a restricted folder in a group's
    /// home lists an admin instead of the group.
    async fn administered(&self) -> Result<Vec<SharedRoot>, ClientError> {
        let mut listed = BTreeSet::from([self.principal()]);
        for root in
            self.metadata.listed_roots().await?.iter().filter(|root| root.role == Role::Admin)
        {
            listed.extend(root.vault.owner());
            let members = root
                .vault
                .shared()
                .filter(|list| list.is_group)
                .into_iter()
                .flat_map(|list| &list.members);
            listed.extend(
                members.filter(|member| member.is_permanent_admin()).map(|member| member.principal),
            );
        }
        let mut roots = Vec::new();
        for listed in listed {
            roots.extend(self.metadata.shares_of(listed).await?);
        }
        roots.retain(|root| {
            self.administers_home(&root.vault)
                || self.connection().role_in(&root.vault) == Some(Role::Admin)
        });
        Ok(highest_roles(roots))
    }

    /// The active members of a list.
    async fn grants(&self, record: &KnownRecord) -> Result<Vec<AccessGrant>, ClientError> {
        let people = self.connection().members(&record.members).await?;
        let now = self.connection().clock.now();
        let active = people.iter().zip(&record.members).filter(|(_, member)| member.is_active(now));
        Ok(active.map(|(who, member)| AccessGrant::of(who, member, record.leaf.owner)).collect())
    }

    async fn items(&self, roots: Vec<SharedRoot>) -> Result<Vec<SharedItem>, ClientError> {
        let mut items = Vec::with_capacity(roots.len());
        for root in roots {
            let path = self.current_path(&root).await?;
            let SharedRoot { kind, owner, role, until, since, group, .. } = root;
            items.push(SharedItem { path, kind, owner, role, until, since, group });
        }
        items.sort_by_cached_key(|item| item.path.to_string());
        Ok(items)
    }

    /// The ancestor of `below` that is the directory `inode`.
    async fn path_of(
        &self,
        descendant: &RemotePath,
        inode: InodeId,
    ) -> Result<Option<RemotePath>, ClientError> {
        let mut path = descendant.clone();
        while let Some((above, _)) = path.split() {
            match self.place(&above, nothing()).await {
                Ok(Place::Home(root)) if root.inode == inode => return Ok(Some(above)),
                Ok(Place::Name(located))
                    if located.found.as_ref().is_some_and(|found| found.inode() == inode) =>
                {
                    return Ok(Some(above));
                }
                // A share's members cannot see the directories above it.
                Ok(Place::Top | Place::ShareAncestor(_)) | Err(ClientError::Denied { .. }) => {
                    return Ok(None);
                }
                // A stored path may contain names that no longer exist.
                Ok(_) | Err(ClientError::NotFound { .. } | ClientError::NotADirectory { .. }) => {
                    path = above
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}
