//! Changes access lists: grants, revocations and restrictions.

mod record;
mod report;
mod revoke;

use std::sync::Arc;

use coffer_model::access::Member;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::{EntryKey, EntryLeaf, Role, VAULT_ROOT_WRAP};
use coffer_model::op::{Change, Op, Rejection};
use coffer_model::time::LogTime;

pub(crate) use self::record::{Draft, StoredPath};
pub use self::report::{AccessGrant, SharedItem};
use crate::metadata::commit::{OpOutcome, PlannedOp};
use crate::metadata::inode::{Found, Secret, nothing};
use crate::metadata::verify::{KnownRecord, Principal, Vault};
use crate::namespace::acl::rotate::deferred;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    /// Sets the role and expiry of a user or group.
    Grant {
        user: UserName,
        role: Role,
        /// The expiry; none for permanent access.
        until: Option<LogTime>,
    },
    /// Like `Grant`, but keeps the fields that are `None`. A new member defaults to a reader without expiry.
    Update { user: UserName, role: Option<Role>, until: Option<LogTime> },
    /// Removes a user or group from the list.
    Revoke { user: UserName },
    /// Whether only this list applies, and not those of the directories above.
    Restrict(bool),
}

/// The result of an access list change, for reporting to the user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessChanged {
    /// The member's entry before the change.
    pub previous: Option<AccessGrant>,
    /// The current paths of moved shares that the member still sees under this path.
    pub clashes: Vec<RemotePath>,
    /// Whether the change left a restricted folder without an administrator.
    pub is_orphaned: bool,
}

/// The access list of a file or directory that is being edited.
struct List {
    inode: InodeId,
    owner: PrincipalId,
    secret: Secret,
    /// The item's own share, or the enclosing one if it has no access list yet.
    vault: Arc<Vault>,
    /// If the item is being shared for the first time: the change that removes the wrapped key from its entry.
    first: Option<Change<EntryKey, EntryLeaf>>,
    /// If the item is being shared for the first time: the nested shares whose parent it becomes.
    nested: Vec<(RemotePath, Found)>,
    members: Vec<Member>,
    restricted: bool,
}

impl List {
    fn record(&self) -> Option<&Arc<KnownRecord>> {
        self.vault.shared().filter(|_| self.first.is_none())
    }

    fn get(&self, principal: PrincipalId) -> Option<&Member> {
        self.members.iter().find(|member| member.principal == principal)
    }

    fn remove(&mut self, principal: PrincipalId) {
        self.members.retain(|member| member.principal != principal);
    }

    fn set(&mut self, member: Member) {
        self.remove(member.principal);
        self.members.push(member);
        self.members.sort_unstable_by_key(|member| member.principal);
    }

    /// Whether a user who knows the key loses access.
    fn needs_new_key(&self) -> bool {
        let Some(record) = self.record() else { return self.restricted };
        record.leaf.restricted != self.restricted
            || record
                .members
                .iter()
                .any(|member| !member.is_revoked() && self.get(member.principal).is_none())
    }
}

impl Session {
    /// Changes the access list of a file or directory.
    #[boxed]
    pub async fn change_access(
        &self,
        path: &RemotePath,
        change: &AccessChange,
    ) -> Result<AccessChanged, ClientError> {
        if path.names().is_empty() && path.home().is_some_and(|home| home != self.name()) {
            return Err(invalid(format!(
                "{path} is a home; use `coffer group` to change a group's members"
            )));
        }
        Box::pin(self.change_list(path, change)).await
    }

    /// Like [`Self::change_access`], but also accepts a group's home.
    pub(crate) async fn change_list(
        &self,
        path: &RemotePath,
        change: &AccessChange,
    ) -> Result<AccessChanged, ClientError> {
        let _guard = self.connection().members.guard();
        self.metadata.invalidate_shares();
        let user = match change {
            AccessChange::Grant { user, .. } | AccessChange::Update { user, .. } => {
                self.recipient(user).await?
            }
            AccessChange::Revoke { user } => self.metadata.meet(user).await?,
            AccessChange::Restrict(_) => self.metadata.meet(self.name()).await?,
        };
        if let Some(changed) = self.change_as_group_admin(path, change, &user).await? {
            return Ok(changed);
        }
        let (mut attempts, mut rejected) = (self.attempts(path.to_string()), None);
        loop {
            let mut list =
                self.list_at(&self.place_to_change(path, nothing()).await?, path).await?;
            let previous =
                list.get(user.id).map(|member| AccessGrant::of(&user, member, list.owner));
            self.edit_list(&mut list, change, &user, path)?;
            let mut clashes = Vec::new();
            if matches!(change, AccessChange::Grant { .. } | AccessChange::Update { .. }) {
                clashes = self.path_clashes(path, (list.inode, list.owner), &user).await?;
            }
            let rotates = list.needs_new_key();
            match self.store_list(&list, StoredPath::New(&self.real_path(path)?), rotates).await? {
                Ok(_) => {
                    self.rotate_nested(&list, path).await?;
                    self.save_watermarks_if_due().await?;
                    return Ok(AccessChanged { previous, clashes, is_orphaned: false });
                }
                // The visible access lists are unchanged, so the rejection comes from a parent share that the user
                // cannot see.
                Err(Rejection::AccessChanged)
                    if *change == AccessChange::Restrict(false)
                        && rejected.replace(list.vault.cited()) == Some(list.vault.cited()) =>
                {
                    let what = format!(
                        "lifting the restriction of {path} needs access to the folder above it"
                    );
                    return Err(ClientError::Denied { what });
                }
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    /// Applies a change to an access list. `user` is the affected member or, for `Restrict`, the caller.
    fn edit_list(
        &self,
        list: &mut List,
        change: &AccessChange,
        user: &Principal,
        path: &RemotePath,
    ) -> Result<(), ClientError> {
        let (listed, is_owner) = (list.get(user.id).cloned(), list.owner == user.id);
        let mut grant = |role, until| {
            let member = member(user, role, until);
            if is_owner && (listed.is_some() || user.group.is_none()) {
                return Err(invalid(format!("{path} already belongs to {}", user.name)));
            }
            if !member.is_active(self.connection().clock.now()) {
                return Err(invalid("the expiry is in the past".to_owned()));
            }
            list.set(member);
            Ok(())
        };
        match *change {
            AccessChange::Grant { role, until, .. } => grant(role, until)?,
            AccessChange::Update { role, until, .. } => {
                let role = role.or(listed.as_ref().map(|it| it.role)).unwrap_or(Role::Reader);
                grant(role, until.or(listed.as_ref().and_then(|it| it.until)))?;
            }
            AccessChange::Revoke { .. } => {
                // A part of a group's home can be restricted to some of its members.
                let is_restricted = list.restricted || list.vault.is_restricted();
                if is_owner && !(user.group.is_some() && is_restricted) {
                    return Err(invalid(format!(
                        "{path} belongs to {}, who always has access",
                        user.name
                    )));
                }
                listed.ok_or_else(|| not_listed(user, path))?;
                list.remove(user.id);
            }
            AccessChange::Restrict(restricted) => {
                if restricted && !list.restricted && self.is_group(list.owner) {
                    list.remove(list.owner);
                }
                // A user whose access comes from a list above would lock themselves out.
                if restricted
                    && !listed.is_some_and(|it| it.is_active(self.connection().clock.now()))
                {
                    list.set(member(user, Role::Admin, None));
                }
                list.restricted = restricted;
            }
        }
        if !list.members.iter().any(Member::is_permanent_admin) {
            return Err(invalid(format!(
                "{path} needs an admin; add another one to its list first"
            )));
        }
        Ok(())
    }

    /// Creates a directory that all users can read and only its owner can change. Fails if it exists and is shared with
    /// others.
    pub(crate) async fn open_to_everybody(&self, path: &RemotePath) -> Result<(), ClientError> {
        match self.mkdir(path, false).await {
            Ok(()) | Err(ClientError::Exists { .. }) => {}
            Err(error) => return Err(error),
        }
        let _guard = self.connection().members.guard();
        let mut attempts = self.attempts(path.to_string());
        loop {
            let mut list =
                self.list_at(&self.place_to_change(path, nothing()).await?, path).await?;
            if list.members.iter().any(Member::is_everybody) {
                return Ok(());
            }
            if list.members.iter().any(|member| member.principal != list.owner) {
                return Err(invalid(format!(
                    "{path} is shared with other users; rename or unshare it first"
                )));
            }
            list.set(Member::everybody());
            list.restricted = true;
            match self.store_list(&list, StoredPath::New(path), list.needs_new_key()).await? {
                Ok(_) => return self.rotate_nested(&list, path).await,
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    /// Rotates the shares inside a directory whose new list has just been stored.
    async fn rotate_nested(&self, list: &List, path: &RemotePath) -> Result<(), ClientError> {
        if list.first.is_none()
            && list.needs_new_key()
            && matches!(list.secret, Secret::Directory(_))
        {
            return self.rotate_shares_below(list.inode).await;
        }
        if list.nested.is_empty() {
            return Ok(());
        }
        let Some(place) = deferred(self.place(path, nothing()).await)? else { return Ok(()) };
        let Some((_, vault)) = place
            .opened(path)
            .ok()
            .filter(|(_, it)| (it.inode(), it.home()) == (list.inode, list.vault.home()))
        else {
            return Ok(());
        };
        for (path, share) in &list.nested {
            if !share.vault.has_new_parent() {
                self.reparent(share, &list.vault, &vault).await?;
            }
            deferred(self.place_rotated(path, nothing()).await)?;
        }
        Ok(())
    }

    /// Looks up a user or group that is to be granted access. A group that a member has left must rotate its key first.
    async fn recipient(&self, name: &UserName) -> Result<Principal, ClientError> {
        let is_exposed = |principal: &Principal| {
            principal.group.as_ref().is_some_and(|group| group.is_revocation)
        };
        let mut principal = self.metadata.meet(name).await?;
        if is_exposed(&principal) {
            self.rotate_groups().await?;
            principal = self.metadata.meet(name).await?;
        }
        if is_exposed(&principal) {
            let what = format!(
                "a member has left {name}, which needs a new key first; ask one of its admins to run `coffer rotate-keys /{name}`"
            );
            return Err(ClientError::Denied { what });
        }
        Ok(principal)
    }

    /// Rotates a share's key unconditionally.
    pub(crate) async fn rotate_share(
        &self,
        place: &Place,
        path: &RemotePath,
    ) -> Result<OpOutcome, ClientError> {
        let list = self.list_at(place, path).await?;
        let record = list.record().ok_or(ClientError::Stopped)?;
        if self.connection().role_in(&list.vault) < Some(Role::Admin) {
            return Err(ClientError::Denied {
                what: format!("only an admin of {path} can rotate its key"),
            });
        }
        if !list.members.iter().any(Member::is_permanent_admin) {
            return Err(ClientError::Denied {
                what: format!("the last admin of {path} was revoked; add one to its list first"),
            });
        }
        self.store_list(&list, StoredPath::Kept(&record.leaf), true).await
    }

    /// The access list of a file or directory, or its initial list if it is not yet shared.
    async fn list_at(&self, place: &Place, path: &RemotePath) -> Result<List, ClientError> {
        let (secret, vault) = place.opened(path)?;
        secret.keys()?;
        let owner = vault.owner().ok_or(ClientError::Stopped)?;
        if let Place::Name(located) = place
            && let Some(found) = located.current().filter(|found| !found.entry.is_vault_root())
        {
            // Inside a restricted folder, make the user the admin: listing the group would give all its members access.
            let admin = if self.is_group(owner) && !vault.is_open_to_group() {
                self.principal()
            } else {
                owner
            };
            let members = vec![member(
                &self.metadata.pinned_principal_by_id(admin).await?,
                Role::Admin,
                None,
            )];
            let leaf = EntryLeaf { wrap: VAULT_ROOT_WRAP.to_vec(), ..found.entry.clone() };
            let first = Some(Change { key: found.key, expected: Some(found.hash), leaf });
            return Ok(List {
                inode: found.inode(),
                owner,
                secret,
                vault,
                first,
                nested: self.shares_in(found, path).await?,
                members,
                restricted: false,
            });
        }
        let record = vault.shared().ok_or_else(|| {
            invalid("a whole home cannot be shared; share a directory in it".to_owned())
        })?;
        let members =
            record.members.iter().filter(|member| !member.is_revoked()).cloned().collect();
        let (inode, restricted) = (record.vault, record.leaf.restricted);
        Ok(List {
            inode,
            owner,
            secret,
            vault,
            first: None,
            nested: Vec::new(),
            members,
            restricted,
        })
    }

    async fn store_list(
        &self,
        list: &List,
        path: StoredPath<'_>,
        rotates: bool,
    ) -> Result<OpOutcome, ClientError> {
        let List { inode, owner, ref vault, ref members, restricted, .. } = *list;
        // Servers would accept an admin of a new parent, but other clients could not verify that yet.
        if self.connection().role_in(vault) < Some(Role::Admin)
            && !vault.effective_chain().all(Vault::is_current)
        {
            return Ok(Err(Rejection::Denied));
        }
        let enclosing = if list.first.is_some() { Some(vault) } else { vault.enclosing()? };
        let key = list.secret.keys()?.latest();
        let draft = Draft {
            previous: list.record(),
            vault: inode,
            home: vault.home(),
            owner,
            key,
            rotates,
            members,
            restricted,
            enclosing,
            path,
        };
        let (leaf, blobs) = self.encrypt_record(draft).await?;
        let change = Change { key: inode, expected: list.record().map(|record| record.hash), leaf };
        let op = Op::Share { vault: change, entry: list.first.clone() };
        let had_access = |principal: PrincipalId| {
            let mut before = list.record().into_iter().flat_map(|record| record.members.iter());
            [owner, self.principal()].contains(&principal)
                || before.any(|member| member.principal == principal && !member.is_revoked())
        };
        let is_grant = !members.iter().all(|member| had_access(member.principal));
        let op = PlannedOp::citing(vault.cited(), op, blobs).granting(is_grant);
        let outcome = self.metadata.changes()?.apply(op).await;
        self.metadata.invalidate_shares();
        outcome
    }

    pub(crate) fn is_group(&self, principal: PrincipalId) -> bool {
        self.connection().verifier.founder(principal).is_some()
    }

    /// Whether a share is in the user's home, or in the home of a group that they administer.
    pub(crate) fn administers_home(&self, vault: &Vault) -> bool {
        let administers = |home: &Arc<Vault>| {
            home.inode() == vault.home() && self.connection().role_in(home) == Some(Role::Admin)
        };
        vault.home() == self.home() || self.connection().group_homes().iter().any(administers)
    }
}

const fn member(principal: &Principal, role: Role, until: Option<LogTime>) -> Member {
    Member { principal: principal.id, identity: principal.identity, role, until }
}

const fn invalid(what: String) -> ClientError {
    ClientError::Invalid { what }
}

fn not_listed(user: &Principal, path: &RemotePath) -> ClientError {
    ClientError::not_found(format!("{} on the access list of {path}", user.name))
}
