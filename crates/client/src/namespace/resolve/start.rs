//! Chooses the share from which a path in another home is resolved. The actual tree takes precedence: a share's stored
//! path is used only if the user cannot reach the share through an enclosing one.

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_model::name::{FileName, RemotePath};
use coffer_proto::v1 as pb;

use super::Place;
use crate::metadata::inode::{Secret, nothing};
use crate::metadata::shares::{MESSAGES, PUBLIC};
use crate::metadata::verify::{ShareList, SharedRoot};
use crate::session::Session;
use crate::types::error::ClientError;

impl Session {
    pub(super) async fn start_in_share(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<(Place, usize), ClientError> {
        let names = path.names();
        let (roots, failure) = self.roots_along(path).await?;
        if let Some(root) = self.choose_root(&roots, path).await? {
            let depth = root.path.names().len();
            return match (&root.secret, names.last()) {
                (Secret::Directory(directory), _) => {
                    Ok((Place::Home(Arc::clone(directory)), depth))
                }
                (_, Some(name)) if depth == names.len() => Ok((
                    Place::Name(Box::new(self.metadata.shared_file(root, name, want).await?)),
                    depth,
                )),
                _ => Err(ClientError::NotADirectory { what: root.path.to_string() }),
            };
        }
        let child_names: BTreeSet<FileName> =
            roots.iter().filter_map(|root| root.path.names().get(names.len()).cloned()).collect();
        if child_names.is_empty() {
            let what = format!("{path} is not shared with {}, whose home is /{0}", self.name());
            return Err(failure.unwrap_or(ClientError::Denied { what }));
        }
        failure.map_or(Ok(()), |failure| self.metadata.skip(failure))?;
        Ok((Place::ShareAncestor(child_names), names.len()))
    }

    /// Returns the shares above, at and below `path`, outermost first, and any verification error of a share in that
    /// home.
    async fn roots_along(
        &self,
        path: &RemotePath,
    ) -> Result<(Vec<SharedRoot>, Option<ClientError>), ClientError> {
        let wants_messages = path.names().first().is_some_and(|name| name.as_str() == MESSAGES);
        let mut failure = None;
        let mut along = |list: ShareList| -> Vec<SharedRoot> {
            let mut failures = list.failures.into_iter();
            let home_failure =
                failures.find(|(home, _)| home.is_none() || home.as_ref() == path.home());
            failure = failure.take().or(home_failure.map(|(_, error)| error));
            let is_along = |root: &&SharedRoot| {
                root.vault.is_open()
                    && (wants_messages || !root.has_messages())
                    && (root.path.contains(path) || path.contains(&root.path))
            };
            list.roots.iter().filter(is_along).cloned().collect()
        };
        let mut roots = along(self.metadata.own_shares().await?);
        if roots.is_empty() {
            // Refresh the cache: the path may have been shared just now.
            self.metadata.invalidate_shares();
            roots = along(self.metadata.own_shares().await?);
        }
        let is_published = path.names().first().is_some_and(|name| name.as_str() == PUBLIC);
        if is_published || !roots.iter().any(|root| root.path.contains(path)) {
            let mut public = along(self.metadata.public_shares().await?);
            public.retain(|it| roots.iter().all(|root| root.vault.inode() != it.vault.inode()));
            roots.extend(public);
        }
        roots.sort_by_key(|root| root.path.names().len());
        Ok((roots, failure))
    }

    async fn choose_root<'a>(
        &self,
        roots: &'a [SharedRoot],
        path: &RemotePath,
    ) -> Result<Option<&'a SharedRoot>, ClientError> {
        let covering = &roots[..roots.partition_point(|root| root.path.contains(path))];
        let (mut chosen, mut outer): (Vec<&SharedRoot>, Option<&SharedRoot>) = (Vec::new(), None);
        for root in covering {
            let is_deeper = chosen.first().is_some_and(|it| it.path != root.path);
            if is_deeper {
                outer = chosen.first().copied().filter(|_| chosen.len() == 1);
            }
            if let Some(outer) = outer
                && !self.needs_stored_path(outer, root).await?
            {
                continue;
            }
            if is_deeper {
                chosen.clear();
            }
            chosen.push(root);
        }
        if let [first, _, ..] = chosen[..] {
            // Two shares claim the same path, and either may be forged.
            let what = format!(
                "two shares have the path {}; ask {} to share the moved one again",
                first.path, first.owner
            );
            return Err(ClientError::Denied { what });
        }
        Ok(chosen.pop())
    }

    /// Whether `inner` must be opened by its stored path, even though that path is inside `outer`.
    async fn needs_stored_path(
        &self,
        outer: &SharedRoot,
        inner: &SharedRoot,
    ) -> Result<bool, ClientError> {
        let Secret::Directory(directory) = &outer.secret else { return Ok(true) };
        let mut is_restricted = false;
        match self
            .walk(Arc::clone(directory), &inner.path, outer.path.names().len(), nothing())
            .await
        {
            Ok((_, Some(found))) if found.is_live() => return Ok(false),
            // At that past revision, the user had no access through the outer share.
            Err(ClientError::Invalid { .. } | ClientError::Denied { .. })
                if self.metadata.at() > 0 =>
            {
                return Ok(true);
            }
            Ok(_) | Err(ClientError::NotFound { .. } | ClientError::NotADirectory { .. }) => {}
            Err(ClientError::Denied { .. }) => is_restricted = true,
            Err(error) => return Err(error),
        }
        match self.metadata.trace(inner.vault.inode()).await {
            Ok(traced) => Ok(!traced.inodes.contains(&outer.vault.inode())),
            Err(ClientError::ReleaseMismatch) => Ok(is_restricted || !outer.vault.is_group_home()),
            Err(ClientError::Denied { .. } | ClientError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
