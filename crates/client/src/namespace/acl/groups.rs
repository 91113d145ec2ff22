//! Creates groups and manages their members. A group has a home, whose access list is its member list.

use coffer_crypto::content::{Attrs, Mode, Xattrs};
use coffer_crypto::keys::{DirectorySecret, ObjectKey};
use coffer_crypto::padding::Padding;
use coffer_crypto::random::{inode_id, principal_id};
use coffer_model::access::{Member, Revocation};
use coffer_model::hash::payload_hash;
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::{GroupLeaf, Role};
use coffer_model::op::{Change, Op};

use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{FIRST_KEY, HOME_MODE, Keys, nothing, seal_attributes};
use crate::namespace::acl::rotate::deferred;
use crate::namespace::acl::sharing::{AccessChange, Draft, SharedItem, StoredPath};
use crate::session::Session;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::util::boxed;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMember {
    pub user: UserName,
    /// Whether the member can change the group's membership.
    pub is_admin: bool,
    /// Whether the member is in gateway custody, so that a gateway sees what they read.
    pub at_gateway: bool,
}

/// A group that the user belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupItem {
    pub name: UserName,
    /// Whether the user can change the group's membership.
    pub is_admin: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupChange {
    /// Adds a member, or changes whether they are an admin.
    Add {
        user: UserName,
        /// Whether the member can change the group's membership.
        is_admin: bool,
    },
    Remove {
        user: UserName,
    },
}

impl Session {
    /// Creates a group with the user as its admin. Needs an invite unless registration is open.
    #[boxed]
    pub async fn create_group(
        &self,
        name: &UserName,
        invite: Option<Vec<u8>>,
    ) -> Result<(), ClientError> {
        let founder = self.metadata.principal_by_id(self.principal()).await?;
        let (group, home, secret) = (principal_id(), inode_id(), DirectorySecret::generate());
        let key = ObjectKey::Directory(&secret);
        let member = Member {
            principal: founder.id,
            identity: founder.identity,
            role: Role::Admin,
            until: None,
        };
        let (path, members) = (RemotePath::of_home(name.clone()), &[member]);
        let draft = Draft {
            previous: None,
            vault: home,
            home,
            owner: group,
            key: (FIRST_KEY, key),
            rotates: false,
            members,
            restricted: false,
            enclosing: None,
            path: StoredPath::New(&path),
        };
        let (vault, mut blobs) = self.encrypt_record(draft).await?;
        let attrs = Attrs {
            mode: Mode::from_bits(HOME_MODE),
            mtime_ns: now_ns(),
            xattrs: Xattrs::default(),
        };
        let cluster = self.connection().cluster;
        let (attrs, sealed_attrs) =
            seal_attributes(&cluster, home, Keys::New(key), &attrs, Padding::Bucket);
        let leaf = GroupLeaf {
            principal: group,
            home,
            founder: founder.id,
            founder_identity: founder.identity,
            invite: invite.as_deref().map(payload_hash),
        };
        let op = Op::CreateGroup {
            group: Change { key: name.clone(), expected: None, leaf },
            vault: Change { key: home, expected: None, leaf: vault },
            attrs: Change { key: home, expected: None, leaf: attrs },
        };
        blobs.push(sealed_attrs);
        blobs.extend(invite);
        let outcome = self.metadata.changes()?.apply(PlannedOp::new(op, blobs)).await?;
        outcome.map_err(|rejection| ClientError::rejected(rejection, name.as_str()))?;
        self.metadata.invalidate_shares();
        Ok(())
    }

    /// Adds or removes a group member. A removed member cannot decrypt anything that is encrypted for the group
    /// afterwards. After a removal, returns what that user can still access in the group's home.
    #[boxed]
    pub async fn change_group(
        &self,
        name: &UserName,
        change: &GroupChange,
    ) -> Result<Vec<SharedItem>, ClientError> {
        let _guard = self.connection().members.guard();
        // This also checks that `name` is a group.
        let group = self.group_members(name).await?;
        let own_membership = group.iter().find(|member| member.user == *self.name());
        let is_leaving = *change == GroupChange::Remove { user: self.name().clone() };
        if !own_membership.is_some_and(|own_membership| own_membership.is_admin || is_leaving) {
            let what = format!("only the admins of {name} can change its members");
            return Err(ClientError::Denied { what });
        }
        let (GroupChange::Add { user, .. } | GroupChange::Remove { user }) = change;
        let mut admins = group.iter().filter(|member| member.is_admin).map(|member| &member.user);
        let is_only_admin = (admins.next(), admins.next()) == (Some(user), None);
        if is_only_admin && !matches!(change, GroupChange::Add { is_admin: true, .. }) {
            let what = format!("{user} is the only administrator of {name}; add another first");
            return Err(ClientError::Invalid { what });
        }
        let change = match change {
            GroupChange::Add { user, is_admin } => {
                let principal = self.metadata.meet(user).await?;
                if principal.group.is_some() {
                    let what = format!("{user} is a group: only users can be in a group");
                    return Err(ClientError::Invalid { what });
                }
                let role = if *is_admin { Role::Admin } else { Role::Writer };
                AccessChange::Grant { user: user.clone(), role, until: None }
            }
            GroupChange::Remove { user } => AccessChange::Revoke { user: user.clone() },
        };
        let home = RemotePath::of_home(name.clone());
        let mut is_done = false;
        if is_leaving {
            // A departing member must not generate the new key, since they would know it.
            let inode = self.metadata.meet(name).await?.home;
            match self.revoke((inode, inode), Revocation::Revokes(self.principal()), &home).await {
                // A cluster that is not yet upgraded supports only removal by an admin.
                Err(ClientError::Refused { .. })
                    if own_membership.is_some_and(|own_membership| own_membership.is_admin) => {}
                result => is_done = result.map(|_| true)?,
            }
        }
        if !is_done {
            Box::pin(self.change_list(&home, &change)).await?;
        }
        if !matches!(change, AccessChange::Revoke { .. }) {
            return Ok(Vec::new());
        }
        for root in self.metadata.own_shares().await?.roots.iter() {
            if root.group.as_ref() == Some(name) && !root.vault.is_current() {
                deferred(self.place_rotated(&self.current_path(root).await?, nothing()).await)?;
            }
        }
        if !is_leaving {
            // The user decrypts these shares with their own key, so the rotation must be forced.
            let shares = self.metadata.shares_of(self.metadata.meet(name).await?.id).await?;
            for root in shares.iter().filter(|root| root.vault.home() == self.home()) {
                deferred(self.rotate_past(root).await)?;
            }
        }
        let mut remaining =
            if is_leaving { self.shared().await? } else { self.shared_with(user).await? };
        remaining.retain(|item| home.contains(&item.path));
        // Shares inside a restricted folder are all shown under its path.
        remaining.dedup_by(|one, other| (&one.path, &one.group) == (&other.path, &other.group));
        Ok(remaining)
    }

    #[boxed]
    pub async fn group_members(&self, name: &UserName) -> Result<Vec<GroupMember>, ClientError> {
        let missing = || ClientError::not_found(format!("the group {name}"));
        let principal = self.metadata.meet(name).await.map_err(|error| match error {
            ClientError::UnknownUser { .. } => missing(),
            other => other,
        })?;
        let record = principal.group.ok_or_else(missing)?;
        let people = self.connection().members(&record.members).await?;
        people.iter().try_for_each(|person| self.metadata.people().meet(person))?;
        let mut members: Vec<GroupMember> = record
            .members
            .iter()
            .zip(people)
            .filter(|(member, _)| !member.is_revoked())
            .map(|(member, person)| GroupMember {
                user: person.name,
                is_admin: member.role == Role::Admin,
                at_gateway: person.at_gateway,
            })
            .collect();
        members.sort_by(|one, other| one.user.cmp(&other.user));
        Ok(members)
    }

    #[boxed]
    pub async fn groups(&self) -> Result<Vec<GroupItem>, ClientError> {
        self.metadata.invalidate_shares();
        let roots = self.metadata.listed_roots().await?;
        let homes = roots.iter().filter(|root| root.vault.is_group_home());
        Ok(homes
            .map(|home| GroupItem { name: home.owner.clone(), is_admin: home.role == Role::Admin })
            .collect())
    }
}
