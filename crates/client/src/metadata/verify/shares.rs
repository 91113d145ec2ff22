//! Fetches and verifies the shares whose access list includes a user or group.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coffer_crypto::path::{PathContext, open_path, path_generation};
use coffer_model::id::PrincipalId;
use coffer_model::name::{RemotePath, UserName};
use coffer_model::object::{Kind, Role};
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::query::QueryResult;
use super::vault::Reached;
use super::{Principal, Vault, ensure, inode_id, wrong_answer};
use crate::metadata::Metadata;
use crate::metadata::inode::{Secret, keys_of};
use crate::types::error::ClientError;

/// Maximum pages, of up to 256 shares each.
const PAGES_MAX: usize = 4096;

/// A file or directory with an access list of its own.
#[derive(Clone)]
pub(crate) struct SharedRoot {
    /// The share's path when its access list last changed; only the home if the user cannot open it.
    pub(crate) path: RemotePath,
    pub(crate) owner: UserName,
    pub(crate) kind: Kind,
    pub(crate) vault: Arc<Vault>,
    pub(crate) secret: Secret,
    pub(crate) since: LogTime,
    /// The role of the listed user, and its expiry.
    pub(crate) role: Role,
    pub(crate) until: Option<LogTime>,
    /// The group through which the user has access; none if they are listed themselves.
    pub(crate) group: Option<UserName>,
}

/// Verified shares, and the errors of those that failed, each with its claimed home if known.
#[derive(Clone, Default)]
pub(crate) struct ShareList {
    pub(crate) roots: Arc<Vec<SharedRoot>>,
    pub(crate) failures: Vec<(Option<UserName>, ClientError)>,
}

impl Metadata {
    /// The shares whose access list includes `listed`. For another user, the server returns only those that this user
    /// administers.
    pub(crate) async fn shares_listing(
        &self,
        listed: PrincipalId,
    ) -> Result<ShareList, ClientError> {
        let (mut roots, mut failures, mut after) = (Vec::new(), Vec::new(), Bytes::new());
        let mut owners = BTreeMap::new();
        for _ in 0..PAGES_MAX {
            let principal = listed.as_bytes().to_vec().into();
            let query =
                Query::Shared(pb::SharedQuery { after: after.clone(), limit: 0, principal });
            let mut response = match self.connection().ask(vec![query]).await {
                // The cluster runs a release without sharing.
                Err(ClientError::ReleaseMismatch) => return Ok(ShareList::default()),
                response => response?,
            };
            let Some(Answer::Shared(answer)) = response.answers.pop() else {
                return Err(wrong_answer());
            };
            for shared in &answer.shared {
                let (home, opened) = match self.owner_of(&response, shared, &mut owners).await {
                    Ok(owner) => (
                        Some(owner.name.clone()),
                        Box::pin(self.open_share(&response, shared, &owner, listed)).await,
                    ),
                    Err(error) => (None, Err(error)),
                };
                match opened {
                    Ok(root) => roots.push(root),
                    // The item was unshared or removed between two queries.
                    Err(ClientError::Denied { .. } | ClientError::NotFound { .. }) => {}
                    Err(error)
                        if error.is_verification_failure()
                            || matches!(
                                error,
                                ClientError::Newer { .. }
                                    | ClientError::Unsupported { .. }
                                    | ClientError::Conflict { .. }
                            ) =>
                    {
                        failures.push((home, error))
                    }
                    Err(error) => return Err(error),
                }
            }
            if answer.next.is_empty() {
                return Ok(ShareList { roots: Arc::new(roots), failures });
            }
            if answer.next <= after {
                return Err(ClientError::tampered("shares out of order"));
            }
            after = answer.next;
        }
        Err(ClientError::Unsupported { what: "listing more than a million shares".to_owned() })
    }

    async fn owner_of(
        &self,
        response: &QueryResult,
        shared: &pb::SharedVault,
        owners: &mut BTreeMap<PrincipalId, Principal>,
    ) -> Result<Principal, ClientError> {
        let (vault, leaf) = vault_and_record(shared)?;
        let id = response.proven.owner(leaf, inode_id(&vault.inode)?)?;
        if let Some(known) = owners.get(&id) {
            return Ok(known.clone());
        }
        let owner = self.pinned_principal_by_id(id).await?;
        owners.insert(id, owner.clone());
        Ok(owner)
    }

    async fn open_share(
        &self,
        response: &QueryResult,
        shared: &pb::SharedVault,
        owner: &Principal,
        listed: PrincipalId,
    ) -> Result<SharedRoot, ClientError> {
        let (connection, proven) = (self.connection(), &response.proven);
        let (answer, leaf) = vault_and_record(shared)?;
        let inode = inode_id(&answer.inode)?;
        connection.admit_authors(std::slice::from_ref(proven.op(leaf)?)).await?;
        let record =
            connection.current_record(proven, answer, (inode, owner.home), response.revision)?;
        let member = record.members.iter().find(|member| member.principal == listed);
        let member = member.ok_or_else(|| ClientError::tampered("a share of a different user"))?;
        let kind = match answer.kind {
            0 => Kind::Directory,
            1 => Kind::File,
            2 => Kind::Symlink,
            kind => return Err(ClientError::Newer { what: format!("a file of kind {kind}") }),
        };
        let mut above = None;
        if record.leaf.parent.is_some() || answer.must_renew {
            above = connection.lists_at(inode, owner.home).await?.above().cloned();
        }
        let (vault, keys) =
            connection.open_vault(Arc::clone(&record), answer, Reached::Directly(above)).await?;
        let (mut path, mut secret) = (RemotePath::of_home(owner.name.clone()), Secret::Closed);
        if let Some(keys) = keys {
            let generation = path_generation(&record.leaf.path);
            let key = keys.all().find(|(it, _)| Some(*it) == generation);
            let (_, key) =
                key.ok_or_else(|| ClientError::tampered("a path under an unknown key"))?;
            let context = PathContext { cluster: connection.cluster, vault: inode };
            path = open_path(key.object_key(), &context, &record.leaf.path)?;
            let is_valid_path = path.home() == Some(&owner.name)
                && path.names().is_empty() == (inode == owner.home);
            ensure(is_valid_path, "a share with a path that it cannot have")?;
            secret = keys_of(inode, kind, keys, &vault, !vault.is_current())?;
        }
        let (owner, since) = (owner.name.clone(), LogTime::from_unix_ms(shared.since_ms));
        Ok(SharedRoot {
            path,
            owner,
            kind,
            vault,
            secret,
            since,
            role: member.role,
            until: member.until,
            group: None,
        })
    }
}

fn vault_and_record(
    shared: &pb::SharedVault,
) -> Result<(&pb::Vault, &pb::ProvenLeaf), ClientError> {
    let parts = shared.vault.as_ref().and_then(|vault| Some((vault, vault.record.as_ref()?)));
    parts.ok_or_else(|| ClientError::tampered("a share without its record"))
}
