//! Key rotation. A new key for a directory makes all keys below it stale; each is replaced lazily, before its next use.
//! Nested shares are rotated immediately, because their guests cannot rotate the enclosing keys.

use std::sync::Arc;

use coffer_crypto::wrap::PreviousContext;
use coffer_model::access::FormerKey;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::object::Role;
use coffer_model::op::{Change, Op, Rejection, Rule};

use crate::metadata::commit::{OpOutcome, PlannedOp};
use crate::metadata::inode::{
    Directory, Found, Secret, Wrapped, child_secret, join, nothing, seal_entry,
};
use crate::metadata::verify::{SharedRoot, Vault};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    /// The paths that got a new key.
    pub rotated: Vec<RemotePath>,
    /// Nested shares that were skipped because the user does not administer them.
    pub skipped: Vec<RemotePath>,
}

impl Session {
    /// Rotates the keys at and below a path, so that no later write there uses a key that exists now.
    #[boxed]
    pub async fn rotate_keys(&self, path: &RemotePath) -> Result<Rotation, ClientError> {
        let _guard = self.connection().members.guard();
        self.metadata.invalidate_shares();
        self.rotate_groups().await?;
        self.adopt_moved_share(path).await?;
        let (secret, vault) = self.place(path, nothing()).await?.opened(path)?;
        let mut paths = Vec::new();
        let mut rotation = Rotation::default();
        if *path == self.metadata.home_path()? {
            // The key of a user's home changes only with the user's own keys.
            for entry in self.list(path, false).await? {
                paths.push(join(path, &entry.name)?);
            }
        } else {
            self.rotate_one(path).await?;
            rotation.rotated.push(path.clone());
        }
        if let Secret::Directory(directory) = &secret {
            paths.extend(
                self.metadata
                    .shares_below(directory.inode)
                    .await?
                    .into_iter()
                    .map(|share| share.path),
            );
            if self.administers_home(&vault) && vault.home() != self.home() {
                let administered = self.shared_by_me().await?.into_iter().map(|(share, _)| share);
                paths.extend(administered.filter(|share| path.contains(share) && share != path));
            }
        }
        // Parents come before their children.
        paths.sort_by(|one, other| one.names().cmp(other.names()));
        paths.dedup();
        for path in paths {
            match self.rotate_one(&path).await {
                Ok(()) => rotation.rotated.push(path),
                Err(ClientError::Denied { .. }) => rotation.skipped.push(path),
                Err(error) => return Err(error),
            }
        }
        self.save_watermarks().await?;
        Ok(rotation)
    }

    pub(crate) async fn rotate_one(&self, path: &RemotePath) -> Result<(), ClientError> {
        let mut attempts = self.attempts(path.to_string());
        loop {
            let place = self.place_to_change(path, nothing()).await?;
            let outcome = match &place {
                Place::Name(it)
                    if let Some(found) = it.current()
                        && !found.entry.is_vault_root() =>
                {
                    self.metadata.changes()?.apply(self.rotation_op(&it.parent, found)?).await?
                }
                _ => self.rotate_share(&place, path).await?,
            };
            match outcome {
                Ok(_) => return Ok(()),
                Err(Rejection::Invalid(Rule::NothingToRenew)) => {
                    return Err(ClientError::ReleaseMismatch);
                }
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    /// Forces a key rotation unless the share's key is already newer than in `root`.
    pub(super) async fn rotate_past(&self, root: &SharedRoot) -> Result<(), ClientError> {
        let path = self.current_path(root).await?;
        let (_, vault) = self.place_rotated(&path, nothing()).await?.opened(&path)?;
        let epoch = |vault: &Vault| vault.shared().map(|record| (record.vault, record.leaf.epoch));
        if epoch(&vault) == epoch(&root.vault) {
            self.rotate_one(&path).await?;
        }
        Ok(())
    }

    /// In all shares that the user can write, rotates the keys that a revoked user may know. Returns the number of
    /// failures.
    #[boxed]
    pub async fn renew_shares(&self) -> Result<usize, ClientError> {
        self.metadata.invalidate_shares();
        let mut roots = self.metadata.shares_of(self.principal()).await?;
        roots.extend(
            self.metadata.listed_roots().await?.iter().filter(|root| root.group.is_some()).cloned(),
        );
        // Rotate groups first: a new group key makes the keys of its shares stale.
        roots.sort_by_key(|root| !root.vault.is_group_home());
        let mut failed = 0;
        for root in roots.iter().filter(|root| root.role >= Role::Writer) {
            let rotated =
                async { self.place_rotated(&self.current_path(root).await?, nothing()).await };
            failed += usize::from(deferred(rotated.await)?.is_none());
        }
        Ok(failed)
    }

    /// In the shares below a directory, rotates the keys that a revoked user may know.
    pub(crate) async fn rotate_shares_below(&self, directory: InodeId) -> Result<(), ClientError> {
        for share in deferred(self.metadata.shares_below(directory).await)?.unwrap_or_default() {
            deferred(self.place_rotated(&share.path, nothing()).await)?;
        }
        Ok(())
    }

    /// Whether the user must rotate a key before writing to an item in `vault`. `is_exposed` refers to the item's own
    /// key.
    pub(crate) fn is_rotation_due(&self, vault: &Vault, is_exposed: bool) -> bool {
        is_exposed && self.may_write(vault)
            || vault.effective_chain().any(|vault| self.is_rekey_due(vault))
            || self.group_needing_rotation(vault).is_some()
    }

    fn is_rekey_due(&self, vault: &Vault) -> bool {
        !vault.is_current() && vault.is_open() && self.may_write(vault)
    }

    pub(crate) fn may_write(&self, vault: &Vault) -> bool {
        self.connection().role_in(vault) >= Some(Role::Writer)
    }

    /// The home of one of the user's groups that has access to `vault` and has not been rotated since a member left.
    fn group_needing_rotation(&self, vault: &Vault) -> Option<InodeId> {
        let is_listed = |group| {
            vault
                .effective_chain()
                .filter_map(Vault::shared)
                .any(|list| list.member(group).is_some())
        };
        let mut homes = self.connection().group_homes().into_iter();
        homes
            .find(|home| !home.is_current() && home.owner().is_some_and(is_listed))
            .map(|home| home.inode())
    }

    /// Rotates the keys along a path that a revoked user may know, from the top down. Stops early after a concurrent
    /// change; the caller checks again.
    pub(crate) async fn rotate_along(&self, path: &RemotePath) -> Result<(), ClientError> {
        let (start, depth) = self.start(path).await?;
        let (secret, vault) = start.opened(path)?;
        let root = self.is_rekey_due(&vault).then(|| vault.inode());
        if let Some(root) = self.group_needing_rotation(&vault).or(root) {
            return self.rotate_root(root, path).await;
        }
        let Secret::Directory(mut parent) = secret else { return Ok(()) };
        // The authors of the entries below the nearest share.
        let mut authors = Vec::new();
        for name in &path.names()[depth..] {
            let lookup = || async {
                self.metadata.look_up(&parent, name).await.map(|found| found.filter(Found::is_live))
            };
            let is_due = |found: &Found| {
                found.is_exposed && !found.is_closed() && self.may_write(&found.vault)
            };
            let Some(mut found) = lookup().await? else { return Ok(()) };
            if let Some(group) = self.group_needing_rotation(&found.vault) {
                return self.rotate_root(group, path).await;
            }
            authors.push(found.author);
            if is_due(&found) {
                if found.directory().is_none() {
                    return self.rotate_entry(&parent, &found, &authors, path).await;
                }
                let _rotation_lock = self.rotating().lock().await;
                if let Some(found) = lookup().await?.filter(is_due) {
                    self.rotate_entry(&parent, &found, &authors, path).await?;
                }
                let Some(rotated) = lookup().await?.filter(|it| !it.is_exposed) else {
                    return Ok(());
                };
                found = rotated;
            }
            if found.entry.is_vault_root() {
                authors.clear();
            }
            let Some(directory) = found.directory() else { return Ok(()) };
            parent = Arc::clone(directory);
        }
        Ok(())
    }

    /// Rotates the key of a share or group home on whose access list the user is listed.
    async fn rotate_root(&self, inode: InodeId, path: &RemotePath) -> Result<(), ClientError> {
        let _rotation_lock = self.rotating().lock().await;
        let roots = self.metadata.own_shares().await?.roots;
        let Some(root) =
            roots.iter().find(|root| root.vault.inode() == inode && self.is_rekey_due(&root.vault))
        else {
            return Ok(());
        };
        let outcome = self.rekey(&root.vault, &root.secret, root.vault.enclosing()?).await?;
        self.metadata.invalidate_shares();
        self.handle_rotation_outcome(outcome, &root.vault, path)
    }

    async fn rotate_entry(
        &self,
        directory: &Directory,
        found: &Found,
        authors: &[PrincipalId],
        path: &RemotePath,
    ) -> Result<(), ClientError> {
        let is_root = found.entry.is_vault_root();
        let outcome = if is_root
            && found.vault.above().is_some_and(|above| above.hash() == directory.vault.hash())
        {
            self.connection()
                .check_new_parent(&found.vault, &[authors, &[found.author]].concat())
                .await?;
            self.rekey(&found.vault, &found.secret, Some(&directory.vault)).await?
        } else if !is_root && !directory.is_exposed && found.entry.generation < directory.generation
        {
            self.metadata.changes()?.apply(self.rotation_op(directory, found)?).await?
        } else {
            // The directory has changed since it was opened.
            Err(Rejection::KeysStale)
        };
        self.handle_rotation_outcome(outcome, &found.vault, path)
    }

    /// Rotates a share that the user has just moved from directly inside `from` to inside `into`. The caller has
    /// verified that it belonged in `from`.
    pub(crate) async fn reparent(
        &self,
        share: &Found,
        from: &Vault,
        into: &Arc<Vault>,
    ) -> Result<(), ClientError> {
        let parent = share.vault.effective_chain().nth(1).map(Vault::inode);
        if parent == Some(from.inode()) && self.may_write(&share.vault) {
            deferred(self.rekey(&share.vault, &share.secret, Some(into)).await)?;
        }
        Ok(())
    }

    /// Rotates the keys of the user's groups that a member has left.
    pub(crate) async fn rotate_groups(&self) -> Result<(), ClientError> {
        for root in self.metadata.own_shares().await?.roots.iter() {
            if root.vault.is_group_home() && !root.vault.is_current() {
                self.place_rotated(&root.path, nothing()).await?;
            }
        }
        Ok(())
    }

    /// Re-encrypts a moved share's key to its new parent. By naming the path, the user confirms that the share belongs
    /// there.
    async fn adopt_moved_share(&self, path: &RemotePath) -> Result<(), ClientError> {
        let Place::Name(located) = self.place(path, nothing()).await? else { return Ok(()) };
        let is_moved = |found: &Found| {
            found.entry.is_vault_root()
                && !found.is_closed()
                && found.vault.has_new_parent()
                && self.may_write(&found.vault)
        };
        let Some((above, _)) = path.split().filter(|_| located.current().is_some_and(is_moved))
        else {
            return Ok(());
        };
        let found = located.live(path)?;
        found.vault.enclosing()?;
        let (_, enclosing) = self.place_to_change(&above, nothing()).await?.opened(&above)?;
        let outcome = self.rekey(&found.vault, &found.secret, Some(&enclosing)).await?;
        self.handle_rotation_outcome(outcome, &found.vault, path)
    }

    fn handle_rotation_outcome(
        &self,
        outcome: OpOutcome,
        vault: &Vault,
        path: &RemotePath,
    ) -> Result<(), ClientError> {
        match outcome {
            Ok(_) => return Ok(()),
            Err(Rejection::Invalid(Rule::NothingToRenew)) => {
                self.connection().note_rotated_after_expiry(vault)
            }
            Err(
                Rejection::Conflict { .. }
                | Rejection::AccessChanged
                | Rejection::KeysStale
                | Rejection::NotFound,
            ) => {}
            Err(rejection) => return Err(ClientError::rejected(rejection, &path.to_string())),
        }
        self.metadata.invalidate_shares();
        Ok(())
    }

    /// Builds the op that rotates a file's or directory's key.
    fn rotation_op(&self, directory: &Directory, found: &Found) -> Result<PlannedOp, ClientError> {
        let cluster = self.connection().cluster;
        let (generation, old_key) = child_secret(&cluster, directory, &found.entry)?;
        let new_key = old_key.object_key().renewed();
        let next_generation = generation.saturating_add(1);
        let context =
            PreviousContext { cluster, inode: found.inode(), generation: next_generation };
        let sealed = new_key.wrap_previous(&context, old_key.object_key())?;
        let inode = (found.inode(), found.kind());
        let wrapped = Wrapped::Key(next_generation, &new_key);
        let adopted_at = found.entry.adopted_at;
        let (leaf, sealed_name) =
            seal_entry(&cluster, directory, &found.name, inode, &wrapped, adopted_at);
        let entry = Change { key: found.key, expected: Some(found.hash), leaf };
        let op = Op::Renew { entry, previous: FormerKey { generation, sealed } };
        Ok(PlannedOp::within(&directory.vault, op, vec![sealed_name]))
    }
}

/// Ignores the failure of a rotation that follows an applied change, because the next write there rotates the key.
/// Verification failures are still returned.
pub(crate) fn deferred<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if !error.is_verification_failure() => {
            tracing::debug!("a key rotation is left to the next write");
            Ok(None)
        }
        result => result.map(Some),
    }
}
