//! Resolves IDs in the audit log to user names and paths.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::{RemotePath, UserName};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::AuditEvent;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// Maximum concurrent queries. Queued queries are batched into one call.
const QUERIES_IN_FLIGHT: usize = 64;

impl Session {
    /// Resolves user and group IDs to names, omitting unknown IDs.
    #[boxed]
    pub async fn names_of(
        &self,
        ids: &BTreeSet<PrincipalId>,
    ) -> Result<BTreeMap<PrincipalId, UserName>, ClientError> {
        let found = self.connection().principals(&Vec::from_iter(ids.iter().copied())).await?;
        Ok(found.into_iter().flatten().map(|found| (found.id, found.name)).collect())
    }

    /// The inodes that a path has referred to, as a filter for an audit query. Keeps only the latest if there are more
    /// than servers accept.
    #[boxed]
    pub async fn audited_inodes(
        &self,
        remote_path: &RemotePath,
    ) -> Result<Vec<InodeId>, ClientError> {
        let mut inodes = match remote_path.home() {
            Some(_) if remote_path.names().is_empty() => {
                self.stat(remote_path).await?.inode.into_iter().collect()
            }
            _ => self.inodes_of(remote_path).await?,
        };
        inodes.truncate(coffer_proto::EVENT_FILTERS_MAX);
        // An empty filter would select every event.
        if inodes.is_empty() { Err(ClientError::not_found(remote_path)) } else { Ok(inodes) }
    }

    /// The paths of each event's directory and of its first `per_event` files.
    #[boxed]
    pub async fn paths_in(
        &self,
        events: &[AuditEvent],
        per_event: usize,
    ) -> Result<BTreeMap<InodeId, RemotePath>, ClientError> {
        let (home, own_principal) = (self.home().to_string(), self.principal().to_string());
        // Skip the user's own denied requests outside their home: the path lookup would be denied too.
        let readable = events.iter().filter(|event| {
            let is_own_denial = event.text("principal") == Some(&own_principal)
                && event.text("decision") == Some("denied");
            event.text("home").is_some_and(|it| it == home || !is_own_denial)
        });
        let inodes =
            readable.flat_map(|event| event.inodes().take(per_event).chain(event.directory()));
        self.paths_of(&inodes.collect()).await
    }

    /// Resolves inodes to their current or last paths, omitting those that the user cannot see.
    #[boxed]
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
                    | ClientError::ReleaseMismatch,
                ) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let paths: Vec<_> = traced.buffer_unordered(QUERIES_IN_FLIGHT).try_collect().await?;
        Ok(paths.into_iter().flatten().collect())
    }
}
