//! `PermissionsService`: access lists, groups and key rotation. It only translates to engine calls; the cluster
//! enforces access.

use coffer_client::{
    AccessChange, AccessChanged, AccessGrant, ClientError, GroupChange, GroupItem, GroupMember,
    Session, SharedItem,
};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::Role;
use coffer_model::session::CertificateHash;
use coffer_model::signing::PublicKey;
use coffer_proto::v1::permissions_service_server::PermissionsService;
use coffer_proto::{QUERIES_PER_READ, v1 as pb};
use coffer_service::grpc::status::{Reason, status};
use futures_util::stream::{self, StreamExt};
use tonic::{Code, Request, Response, Status};

use super::convert::{
    exact, invalid, invite_of, kind, log_time, remote_path, timestamp_ms, user_name,
    verification_failures,
};
use super::paging::page_by_path;
use super::{Call, Files, page_size};

fn role(role: pb::AccessRole) -> Result<Role, Status> {
    match role {
        pb::AccessRole::Reader => Ok(Role::Reader),
        pb::AccessRole::Writer => Ok(Role::Writer),
        pb::AccessRole::Admin => Ok(Role::Admin),
        pb::AccessRole::Unspecified => {
            let text = "`role` must be reader, writer or admin";
            Err(invalid(Reason::ArgumentInvalid, text))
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
        access: Vec::new(),
    }
}

fn members(members: Vec<GroupMember>) -> Vec<pb::GroupMember> {
    let member = |GroupMember { user, is_admin: admin, at_gateway }| {
        let user: UserName = user;
        pb::GroupMember { user: user.to_string(), admin, at_gateway }
    };
    members.into_iter().map(member).collect()
}

/// The error message for an invalid access change.
const fn access_rule(change: &AccessChange) -> &'static str {
    match change {
        AccessChange::Grant { .. } | AccessChange::Update { .. } => {
            "`until` must be in the future, `user` must not be the owner, and `path` must be inside a home and keep an admin"
        }
        AccessChange::Revoke { .. } => {
            "`user` must not be the owner, and `path` must be inside a home and keep an admin"
        }
        AccessChange::Restrict(_) => "`path` must be inside a home and keep an admin",
    }
}

/// Fails, after the change was applied, if any share was skipped because it failed verification. A damaged share must
/// not block a revocation, but must be reported.
fn require_verified(session: &Session) -> Result<(), Status> {
    if !session.skipped().iter().any(ClientError::is_verification_failure) {
        return Ok(());
    }
    let text = "the change was applied, but some shares failed verification and were skipped";
    Err(status(Code::DataLoss, Reason::DataTampered, text, &[("applied", "true".to_owned())]))
}

impl Files {
    /// The access list that applies to a path.
    async fn access_to<M>(
        &self,
        call: &Call<M>,
        path: &RemotePath,
    ) -> Result<Vec<pb::AccessGrant>, Status> {
        let list = call.session.access(path).await;
        let list = list.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(list.into_iter().map(grant).collect())
    }

    async fn shared_by_me(
        &self,
        hash: &CertificateHash,
        session: &Session,
        request: &pb::ListSharedRequest,
    ) -> Result<pb::ListSharedResponse, Status> {
        if !request.user.is_empty() {
            return Err(invalid(Reason::ArgumentInvalid, "specify `user` or `by_me`, not both"));
        }
        let shares = session.shared_by_me().await.map_err(|error| self.refused(hash, &error))?;
        let (shares, next_page_token) =
            page_by_path(shares, |it| &it.0, page_size(request.page_size), &request.page_token)?;
        let items = stream::iter(shares).map(|(path, access)| async move {
            // The admins of a home also see the lists of restricted items that they cannot open.
            let kind =
                session.stat(&path).await.map_or(pb::FileKind::Unspecified, |stat| kind(stat.kind));
            pb::SharedItem {
                path: path.exact(),
                kind: kind.into(),
                owner: path.home().map(ToString::to_string).unwrap_or_default(),
                access: access.into_iter().map(grant).collect(),
                ..Default::default()
            }
        });
        let items = items.buffered(QUERIES_PER_READ).collect().await;
        Ok(pb::ListSharedResponse {
            items,
            next_page_token,
            verification_failures: verification_failures(session),
        })
    }

    /// Changes a group, and returns its members and the access that a removed user keeps.
    async fn change_group<M>(
        &self,
        call: &Call<M>,
        group: &str,
        change: &GroupChange,
    ) -> Result<(Vec<pb::GroupMember>, Vec<pb::SharedItem>), Status> {
        let group = user_name(group)?;
        // Look the group up first, so that an unknown group gets its own reason code.
        self.members_of(call, &group).await?;
        let session = call.session.tolerant();
        let changed = session.change_group(&group, change).await;
        let rule = "`user` must not be a group or the group's last admin; add another admin first";
        let remaining = changed.map_err(|error| self.rejected_by(&call.hash, &error, rule))?;
        require_verified(&session)?;
        Ok((self.members_of(call, &group).await?, remaining.into_iter().map(shared_item).collect()))
    }

    async fn members_of<M>(
        &self,
        call: &Call<M>,
        group: &UserName,
    ) -> Result<Vec<pb::GroupMember>, Status> {
        let found = call.session.group_members(group).await.map_err(|error| match error {
            ClientError::NotFound { .. } => ClientError::UnknownUser { name: group.to_string() },
            error => error,
        });
        Ok(members(found.map_err(|error| self.refused(&call.hash, &error))?))
    }

    /// Changes an access list, and returns the resulting grants.
    async fn change_access<M>(
        &self,
        call: &Call<M>,
        path: &str,
        change: &AccessChange,
    ) -> Result<(Vec<pb::AccessGrant>, AccessChanged), Status> {
        let path = remote_path(path)?;
        let session = call.session.tolerant();
        let changed = session.change_access(&path, change).await;
        let changed =
            changed.map_err(|error| self.rejected_by(&call.hash, &error, access_rule(change)))?;
        require_verified(&session)?;
        match self.access_to(call, &path).await {
            // The change succeeded and revoked the caller's own access.
            Err(status) if status.code() == Code::PermissionDenied => Ok((Vec::new(), changed)),
            access => Ok((access?, changed)),
        }
    }
}

#[tonic::async_trait]
impl PermissionsService for Files {
    async fn rotate_keys(
        &self,
        request: Request<pb::RotateKeysRequest>,
    ) -> Result<Response<pb::RotateKeysResponse>, Status> {
        let call = self.admit(request).await?;
        let session = call.session.tolerant();
        let rotation = session.rotate_keys(&remote_path(&call.message.path)?).await;
        let rotation = rotation.map_err(|error| self.refused(&call.hash, &error))?;
        require_verified(&session)?;
        let (rotated, skipped) = (exact(&rotation.rotated), exact(&rotation.skipped));
        Ok(Response::new(pb::RotateKeysResponse { rotated, skipped }))
    }

    async fn get_fingerprint(
        &self,
        request: Request<pb::GetFingerprintRequest>,
    ) -> Result<Response<pb::GetFingerprintResponse>, Status> {
        let call = self.admit(request).await?;
        let keys = call.session.reported_key(&user_name(&call.message.user)?).await;
        let (reported, trusted) = keys.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(Response::new(pb::GetFingerprintResponse {
            fingerprint: hex::encode(reported.as_bytes()),
            trusted_fingerprint: trusted.map(|key| hex::encode(key.as_bytes())).unwrap_or_default(),
        }))
    }

    async fn accept_key(
        &self,
        request: Request<pb::AcceptKeyRequest>,
    ) -> Result<Response<pb::AcceptKeyResponse>, Status> {
        let call = self.admit(request).await?;
        let (user, mut key) = (user_name(&call.message.user)?, [0; 32]);
        let digits: String = call.message.fingerprint.split_whitespace().collect();
        hex::decode_to_slice(digits, &mut key).map_err(|_| {
            invalid(Reason::ArgumentInvalid, "`fingerprint` must be 64 hexadecimal digits")
        })?;
        let accepted = call.session.accept_key(&user, Some(&PublicKey::from_bytes(key))).await;
        accepted.map_err(|error| match error {
            // A mistyped fingerprint is not a verification failure, so do not report it.
            ClientError::KeyChanged { .. } => {
                let text =
                    "the fingerprint is not that of the user's current key; nothing was changed";
                status(Code::FailedPrecondition, Reason::KeyChanged, text, &[])
            }
            error => self.refused(&call.hash, &error),
        })?;
        Ok(Response::new(pb::AcceptKeyResponse {}))
    }

    async fn share(
        &self,
        request: Request<pb::ShareRequest>,
    ) -> Result<Response<pb::ShareResponse>, Status> {
        let call = self.admit(request).await?;
        let message = &call.message;
        let user = user_name(&message.user)?;
        let until = message.until.as_ref().map(|until| log_time("until", until)).transpose()?;
        let change = if message.keep {
            let role = (message.role != 0).then(|| role(message.role())).transpose()?;
            AccessChange::Update { user, role, until }
        } else {
            AccessChange::Grant { user, role: role(message.role())?, until }
        };
        let (access, changed) = self.change_access(&call, &message.path, &change).await?;
        Ok(Response::new(pb::ShareResponse {
            access,
            previous: changed.previous.map(grant),
            path_clashes: exact(&changed.clashes),
        }))
    }

    async fn unshare(
        &self,
        request: Request<pb::UnshareRequest>,
    ) -> Result<Response<pb::UnshareResponse>, Status> {
        let call = self.admit(request).await?;
        let change = AccessChange::Revoke { user: user_name(&call.message.user)? };
        let (access, changed) = self.change_access(&call, &call.message.path, &change).await?;
        Ok(Response::new(pb::UnshareResponse { access, orphaned: changed.is_orphaned }))
    }

    async fn restrict(
        &self,
        request: Request<pb::RestrictRequest>,
    ) -> Result<Response<pb::RestrictResponse>, Status> {
        let call = self.admit(request).await?;
        let change = AccessChange::Restrict(call.message.restricted);
        let (access, _) = self.change_access(&call, &call.message.path, &change).await?;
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
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let session = session.tolerant();
        if message.by_me {
            return self.shared_by_me(&hash, &session, &message).await.map(Response::new);
        }
        let items = match &message.user[..] {
            "" => session.shared().await,
            user => session.shared_with(&user_name(user)?).await,
        };
        let items = items.map_err(|error| self.refused(&hash, &error))?;
        let (items, next_page_token) = page_by_path(
            items,
            |item| &item.path,
            page_size(message.page_size),
            &message.page_token,
        )?;
        let items = items.into_iter().map(shared_item).collect();
        Ok(Response::new(pb::ListSharedResponse {
            items,
            next_page_token,
            verification_failures: verification_failures(&session),
        }))
    }

    async fn create_group(
        &self,
        request: Request<pb::CreateGroupRequest>,
    ) -> Result<Response<pb::CreateGroupResponse>, Status> {
        let call = self.admit(request).await?;
        let (name, invite) = (user_name(&call.message.name)?, invite_of(&call.message.invite)?);
        let result = call.session.create_group(&name, invite).await;
        result.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(Response::new(pb::CreateGroupResponse { home: RemotePath::of_home(name).to_string() }))
    }

    async fn add_member(
        &self,
        request: Request<pb::AddMemberRequest>,
    ) -> Result<Response<pb::AddMemberResponse>, Status> {
        let call = self.admit(request).await?;
        let message = &call.message;
        let change = GroupChange::Add { user: user_name(&message.user)?, is_admin: message.admin };
        let (members, _) = self.change_group(&call, &message.group, &change).await?;
        Ok(Response::new(pb::AddMemberResponse { members }))
    }

    async fn remove_member(
        &self,
        request: Request<pb::RemoveMemberRequest>,
    ) -> Result<Response<pb::RemoveMemberResponse>, Status> {
        let call = self.admit(request).await?;
        let change = GroupChange::Remove { user: user_name(&call.message.user)? };
        let (members, remaining_access) =
            self.change_group(&call, &call.message.group, &change).await?;
        Ok(Response::new(pb::RemoveMemberResponse { members, remaining_access }))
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
        let session = call.session.tolerant();
        let groups = session.groups().await;
        let groups = groups.map_err(|error| self.refused(&call.hash, &error))?;
        let group = |GroupItem { name, is_admin: admin }| {
            let name: UserName = name;
            pb::Group { name: name.to_string(), admin }
        };
        let groups = groups.into_iter().map(group).collect();
        Ok(Response::new(pb::ListGroupsResponse {
            groups,
            verification_failures: verification_failures(&session),
        }))
    }
}
