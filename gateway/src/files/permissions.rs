//! Access lists, for users in gateway custody. Like all of the files API this turns messages into calls of the engine and
//! back; who may do what is for the cluster to say.

use coffer_client::{AccessChange, AccessGrant, GroupChange, GroupItem, GroupMember, SharedItem};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::Role;
use coffer_proto::v1 as pb;
use coffer_proto::v1::permissions_service_server::PermissionsService;
use tonic::{Request, Response, Status};

use super::answers::{invalid, invite_of, kind, log_time, remote_path, timestamp_ms, user_name};
use super::{Call, Files, page_size};

fn role(role: pb::AccessRole) -> Result<Role, Status> {
    match role {
        pb::AccessRole::Reader => Ok(Role::Reader),
        pb::AccessRole::Writer => Ok(Role::Writer),
        pb::AccessRole::Admin => Ok(Role::Admin),
        pb::AccessRole::Unspecified => {
            let text = "say what the user may do: `role` is reader, writer or admin";
            Err(invalid("ARGUMENT_INVALID", text))
        }
    }
}

fn role_number(role: Role) -> i32 {
    let role = match role {
        Role::Reader => pb::AccessRole::Reader,
        Role::Writer => pb::AccessRole::Writer,
        Role::Admin => pb::AccessRole::Admin,
    };
    role.into()
}

fn grant(grant: AccessGrant) -> pb::AccessGrant {
    pb::AccessGrant {
        user: grant.user.to_string(),
        role: role_number(grant.role),
        until: grant.until.map(|until| timestamp_ms(until.unix_ms())),
        through: grant.through.map(|path| path.exact()).unwrap_or_default(),
        owner: grant.is_owner,
        at_gateway: grant.at_gateway,
        group: grant.is_group,
    }
}

fn shared_item(item: SharedItem) -> pb::SharedItem {
    pb::SharedItem {
        path: item.path.exact(),
        kind: kind(item.kind).into(),
        owner: item.owner.to_string(),
        role: role_number(item.role),
        until: item.until.map(|until| timestamp_ms(until.unix_ms())),
        since: Some(timestamp_ms(item.since.unix_ms())),
        group: item.group.map(|group| group.to_string()).unwrap_or_default(),
    }
}

fn members(members: Vec<GroupMember>) -> Vec<pb::GroupMember> {
    let member = |GroupMember { user, is_admin: admin, at_gateway }| {
        let user: UserName = user;
        pb::GroupMember { user: user.to_string(), admin, at_gateway }
    };
    members.into_iter().map(member).collect()
}

/// Those after the path that `token` is, at most `size` of them, and the token of the next page.
fn page(mut items: Vec<SharedItem>, size: u32, token: &str) -> (Vec<SharedItem>, String) {
    items.sort_by_cached_key(|item| item.path.exact());
    items.retain(|item| token.is_empty() || item.path.exact().as_str() > token);
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    let is_last = items.len() <= size;
    items.truncate(size);
    let next = items.last().filter(|_| !is_last).map(|item| item.path.exact());
    (items, next.unwrap_or_default())
}

impl Files {
    /// Who has access to a path.
    async fn access_to<M>(
        &self,
        call: &Call<M>,
        path: &RemotePath,
    ) -> Result<Vec<pb::AccessGrant>, Status> {
        let list = call.session.access(path).await;
        let list = list.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(list.into_iter().map(grant).collect())
    }

    /// Changes who is in a group, and says who is then.
    async fn change_group<M>(
        &self,
        call: &Call<M>,
        group: &str,
        change: &GroupChange,
    ) -> Result<Vec<pb::GroupMember>, Status> {
        let group = user_name(group)?;
        let changed = call.session.change_group(&group, change).await;
        changed.map_err(|error| self.refused(&call.hash, &error))?;
        self.members_of(call, &group).await
    }

    async fn members_of<M>(
        &self,
        call: &Call<M>,
        group: &UserName,
    ) -> Result<Vec<pb::GroupMember>, Status> {
        let found = call.session.group_members(group).await;
        Ok(members(found.map_err(|error| self.refused(&call.hash, &error))?))
    }

    /// Changes an access list, and says who has access then.
    async fn change_access<M>(
        &self,
        call: &Call<M>,
        path: &str,
        change: &AccessChange,
    ) -> Result<Vec<pb::AccessGrant>, Status> {
        let path = remote_path(path)?;
        let changed = call.session.change_access(&path, change).await;
        changed.map_err(|error| self.refused(&call.hash, &error))?;
        self.access_to(call, &path).await
    }
}

#[tonic::async_trait]
impl PermissionsService for Files {
    async fn rotate_keys(
        &self,
        _: Request<pb::RotateKeysRequest>,
    ) -> Result<Response<pb::RotateKeysResponse>, Status> {
        Err(Status::unimplemented("RotateKeys"))
    }

    async fn share(
        &self,
        request: Request<pb::ShareRequest>,
    ) -> Result<Response<pb::ShareResponse>, Status> {
        let call = self.admit(request).await?;
        let message = &call.message;
        let user = user_name(&message.user)?;
        let role = role(message.role())?;
        let until = message.until.as_ref().map(|until| log_time("until", until)).transpose()?;
        let change = AccessChange::Give { user, role, until };
        let access = self.change_access(&call, &message.path, &change).await?;
        Ok(Response::new(pb::ShareResponse { access, ..Default::default() }))
    }

    async fn unshare(
        &self,
        request: Request<pb::UnshareRequest>,
    ) -> Result<Response<pb::UnshareResponse>, Status> {
        let call = self.admit(request).await?;
        let change = AccessChange::Take { user: user_name(&call.message.user)? };
        let access = self.change_access(&call, &call.message.path, &change).await?;
        Ok(Response::new(pb::UnshareResponse { access }))
    }

    async fn restrict(
        &self,
        request: Request<pb::RestrictRequest>,
    ) -> Result<Response<pb::RestrictResponse>, Status> {
        let call = self.admit(request).await?;
        let change = AccessChange::Restrict(call.message.restricted);
        let access = self.change_access(&call, &call.message.path, &change).await?;
        Ok(Response::new(pb::RestrictResponse { access }))
    }

    async fn get_access(
        &self,
        request: Request<pb::GetAccessRequest>,
    ) -> Result<Response<pb::GetAccessResponse>, Status> {
        let call = self.admit(request).await?;
        let path = remote_path(&call.message.path)?;
        let access = self.access_to(&call, &path).await?;
        Ok(Response::new(pb::GetAccessResponse { access }))
    }

    async fn list_shared(
        &self,
        request: Request<pb::ListSharedRequest>,
    ) -> Result<Response<pb::ListSharedResponse>, Status> {
        let Call { hash, session, place: _place, message } = self.admit(request).await?;
        let items = match &message.user[..] {
            "" => session.shared().await,
            user => session.shared_with(&user_name(user)?).await,
        };
        let items = items.map_err(|error| self.refused(&hash, &error))?;
        let (items, next_page_token) =
            page(items, page_size(message.page_size), &message.page_token);
        let items = items.into_iter().map(shared_item).collect();
        Ok(Response::new(pb::ListSharedResponse { items, next_page_token, ..Default::default() }))
    }

    async fn create_group(
        &self,
        request: Request<pb::CreateGroupRequest>,
    ) -> Result<Response<pb::CreateGroupResponse>, Status> {
        let call = self.admit(request).await?;
        let (name, invite) = (user_name(&call.message.name)?, invite_of(&call.message.invite)?);
        let made = call.session.create_group(&name, invite).await;
        made.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(Response::new(pb::CreateGroupResponse { home: RemotePath::of_home(name).to_string() }))
    }

    async fn add_member(
        &self,
        request: Request<pb::AddMemberRequest>,
    ) -> Result<Response<pb::AddMemberResponse>, Status> {
        let call = self.admit(request).await?;
        let message = &call.message;
        let change = GroupChange::Add { user: user_name(&message.user)?, is_admin: message.admin };
        let members = self.change_group(&call, &message.group, &change).await?;
        Ok(Response::new(pb::AddMemberResponse { members }))
    }

    async fn remove_member(
        &self,
        request: Request<pb::RemoveMemberRequest>,
    ) -> Result<Response<pb::RemoveMemberResponse>, Status> {
        let call = self.admit(request).await?;
        let change = GroupChange::Remove { user: user_name(&call.message.user)? };
        let members = self.change_group(&call, &call.message.group, &change).await?;
        Ok(Response::new(pb::RemoveMemberResponse { members, ..Default::default() }))
    }

    async fn list_members(
        &self,
        request: Request<pb::ListMembersRequest>,
    ) -> Result<Response<pb::ListMembersResponse>, Status> {
        let call = self.admit(request).await?;
        let members = self.members_of(&call, &user_name(&call.message.group)?).await?;
        Ok(Response::new(pb::ListMembersResponse { members }))
    }

    async fn list_groups(
        &self,
        request: Request<pb::ListGroupsRequest>,
    ) -> Result<Response<pb::ListGroupsResponse>, Status> {
        let call = self.admit(request).await?;
        let groups = call.session.groups().await;
        let groups = groups.map_err(|error| self.refused(&call.hash, &error))?;
        let group = |GroupItem { name, is_admin: admin }| {
            let name: UserName = name;
            pb::Group { name: name.to_string(), admin }
        };
        let groups = groups.into_iter().map(group).collect();
        Ok(Response::new(pb::ListGroupsResponse { groups, ..Default::default() }))
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use coffer_model::object::Kind;
    use coffer_model::time::LogTime;

    use super::*;

    /// Goal: pages of any size give each thing once, in order.
    #[test]
    fn pages_give_everything_once() {
        let item = |name: &str| SharedItem {
            path: format!("/alice/{name}").parse().unwrap(),
            kind: Kind::Directory,
            owner: "alice".parse().unwrap(),
            role: Role::Reader,
            until: None,
            since: LogTime::from_unix_ms(0),
            group: None,
        };
        let all = ["c", "a b", "a", "b", "a.d"];
        for size in 1..=6 {
            let (mut found, mut token) = (Vec::new(), String::new());
            for _ in 0..all.len() {
                let (items, next) = page(all.map(item).into(), size, &token);
                found.extend(items.iter().map(|item| item.path.exact()));
                token = next;
                if token.is_empty() {
                    break;
                }
            }
            assert_eq!(found, ["/alice/a", "/alice/a b", "/alice/a.d", "/alice/b", "/alice/c"]);
        }
    }
}
