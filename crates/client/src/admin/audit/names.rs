//! Names for the ids in the audit log: of users, and of files.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{RemotePath, UserName};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::session::Session;
use crate::types::error::ClientError;

/// Queries in flight; those that wait together share a call.
const QUERIES_IN_FLIGHT: usize = 64;

impl Session {
    /// The names of those users and groups that exist.
    pub async fn names_of(
        &self,
        ids: &BTreeSet<PrincipalId>,
    ) -> Result<BTreeMap<PrincipalId, UserName>, ClientError> {
        let found = self.connection().principals(&Vec::from_iter(ids.iter().copied())).await?;
        Ok(found.into_iter().flatten().map(|found| (found.id, found.name)).collect())
    }

    /// The current or last paths of those files and directories that the user can see.
    pub async fn paths_of(
        &self,
        inodes: &BTreeSet<InodeId>,
    ) -> Result<BTreeMap<InodeId, RemotePath>, ClientError> {
        let traced = stream::iter(inodes.clone()).map(|inode| async move {
            match self.metadata.trace(inode).await {
                Ok(traced) => {
                    Ok((traced.inodes.last() == Some(&inode)).then_some((inode, traced.path)))
                }
                Err(
                    ClientError::NotFound { .. }
                    | ClientError::Denied { .. }
                    | ClientError::OtherRelease,
                ) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let paths: Vec<_> = traced.buffer_unordered(QUERIES_IN_FLIGHT).try_collect().await?;
        Ok(paths.into_iter().flatten().collect())
    }
}
