//! Storage usage and quota of a home. The figures are unsigned server reports, for information only.

use coffer_model::id::InodeId;
use coffer_model::name::UserName;
use coffer_proto::v1 as pb;

use crate::session::Session;
use crate::transport::{Credentials, Transport};
use crate::types::error::ClientError;
use crate::util::boxed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HomeUsage {
    pub home: InodeId,
    /// Encrypted size of all versions, including deleted ones until they are purged.
    pub used_bytes: u64,
    /// The quota, or `None` if unlimited.
    pub quota_bytes: Option<u64>,
    /// Files, directories and symlinks, deleted ones included until they are purged.
    pub used_inodes: u64,
    /// Chunk references in all versions.
    pub used_rows: u64,
}

impl Session {
    /// The usage and quota of the user's own home, or of a group that the user is a member of.
    #[boxed]
    pub async fn usage_of(&self, name: &UserName) -> Result<HomeUsage, ClientError> {
        let connection = self.connection();
        let response =
            find(&*connection.transport, Some(&connection.login().credentials), name.to_string())
                .await?;
        let (home, is_own) = (home_in(&response)?, name == self.name());
        // Every home contains its root, so zero means that the figures were withheld. For the user's own home, only a
        // gateway that does not forward the session causes that.
        if response.used_inodes == 0 {
            let what = format!(
                "the quota of {name} (you can view only your own quota and those of your groups)"
            );
            return Err(if is_own {
                ClientError::ReleaseMismatch
            } else {
                ClientError::Denied { what }
            });
        }
        if is_own && home != self.metadata.own_home().inode {
            return Err(ClientError::tampered("the usage is for the wrong home directory"));
        }
        Ok(HomeUsage {
            home,
            used_bytes: response.used_bytes,
            quota_bytes: response.quota_bytes,
            used_inodes: response.used_inodes,
            used_rows: response.used_rows,
        })
    }

    #[boxed]
    pub async fn usage(&self) -> Result<HomeUsage, ClientError> {
        self.usage_of(self.name()).await
    }
}

/// Whether the server reports that a user's keys are in local custody. Not verified.
pub(crate) async fn has_local_custody(
    transport: &dyn Transport,
    name: &UserName,
) -> Result<bool, ClientError> {
    Ok(find(transport, None, name.to_string()).await?.local_custody)
}

pub(crate) async fn find(
    transport: &dyn Transport,
    session: Option<&Credentials>,
    name: String,
) -> Result<pb::FindHomeResponse, ClientError> {
    let request = pb::FindHomeRequest { name };
    let response = transport.find_home(session, request).await;
    response.map_err(|status| ClientError::of_status(&status))
}

fn home_in(response: &pb::FindHomeResponse) -> Result<InodeId, ClientError> {
    InodeId::try_from(response.home.as_ref())
        .map_err(|_| ClientError::tampered("invalid home directory ID"))
}
