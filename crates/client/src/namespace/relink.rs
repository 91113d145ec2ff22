//! Links an existing inode under a name, for rename, move and undelete. A move to another vault rotates the keys of the
//! item and of the shares inside it.

use std::sync::Arc;

use coffer_crypto::wrap::PreviousContext;
use coffer_model::access::FormerKey;
use coffer_model::name::RemotePath;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, LeafHash};
use coffer_model::op::{Change, Op, Rejection};

use crate::metadata::commit::PlannedOp;
use crate::metadata::inode::{
    Found, Located, Wrapped, child_secret, join, nothing, seal_entry, tombstone,
};
use crate::metadata::verify::Current;
use crate::namespace::acl::rotate::deferred;
use crate::session::Session;
use crate::types::error::ClientError;

/// Maximum attempts to restore a displaced file while access to its directory keeps changing.
const RESTORE_ATTEMPTS: u32 = 8;

pub(crate) type LinkResult = Result<(), Rejection>;

/// The destination of a link.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) path: &'a RemotePath,
    pub(crate) located: &'a Located,
}

impl Session {
    /// Links `source` at the target, with rename semantics. The precondition ops in `guards` go first in the same
    /// bundle.
    pub(crate) async fn link(
        &self,
        source: &Current,
        target: Target<'_>,
        guards: Vec<PlannedOp>,
    ) -> Result<LinkResult, ClientError> {
        let expected = target.located.found.as_ref().map(|found| found.hash);
        self.link_after(source, target, guards, expected).await
    }

    /// Like [`Self::link`], but moves an existing target to the trash in the same bundle, and restores it if the link
    /// fails.
    pub(crate) async fn link_displacing(
        &self,
        source: &Current,
        target: Target<'_>,
        mut guards: Vec<PlannedOp>,
    ) -> Result<LinkResult, ClientError> {
        let Some(displaced) = target.located.current() else {
            let expected = target.located.found.as_ref().map(|found| found.hash);
            return self.link_restoring(source, target, guards, expected).await;
        };
        let (leaf, removed) = tombstone(&self.connection().cluster, displaced);
        let entry = Change { key: displaced.key, expected: Some(displaced.hash), leaf };
        let parent = &target.located.parent;
        guards.push(PlannedOp::within(
            &parent.vault,
            Op::Remove { entry, only_empty: false },
            Vec::new(),
        ));
        let linked = self.link_restoring(source, target, guards, Some(removed)).await;
        if linked.as_ref().map_or_else(ClientError::is_verification_failure, Result::is_ok) {
            return linked;
        }
        for _ in 0..RESTORE_ATTEMPTS {
            self.metadata.invalidate_shares();
            let located = self.locate_to_link(target.path, nothing()).await?;
            if located.found.as_ref().is_none_or(|found| found.hash != removed) {
                return linked;
            }
            let op = self.link_op(
                &self.metadata.current(parent, displaced).await?,
                &located,
                Some(removed),
            )?;
            self.metadata.changes()?.apply(op).await?.ok();
        }
        Err(ClientError::Refused {
            detail: format!("{} could not be replaced and is in the trash", target.path),
        })
    }

    /// Links `source`, retrying with a key rotation if the keys are stale. Servers require that for an item inside a
    /// removed directory of a share, which `guards` or another part of the same restore may have just removed.
    async fn link_restoring(
        &self,
        source: &Current,
        target: Target<'_>,
        guards: Vec<PlannedOp>,
        expected: Option<LeafHash>,
    ) -> Result<LinkResult, ClientError> {
        match self.link_after(source, target, guards, expected).await? {
            Err(Rejection::KeysStale) if !source.found.is_exposed => {
                let exposed = Current {
                    parent: Arc::clone(&source.parent),
                    found: Found { is_exposed: true, ..source.found.clone() },
                    name: source.name.clone(),
                    live_in: source.live_in.clone(),
                };
                Box::pin(self.link_after(&exposed, target, Vec::new(), expected)).await
            }
            linked => Ok(linked),
        }
    }

    async fn link_after(
        &self,
        source: &Current,
        target: Target<'_>,
        mut ops: Vec<PlannedOp>,
        expected: Option<LeafHash>,
    ) -> Result<LinkResult, ClientError> {
        let (from, into) = (&source.parent.vault, &target.located.parent.vault);
        let crosses_vaults = from.inode() != into.inode();
        if target.located.parent.is_exposed {
            return Ok(Err(Rejection::Denied));
        }
        // Open nested shares first: the user may have access to them only through the vault that they are leaving.
        let shares = if crosses_vaults || source.live_in.is_none() {
            self.shares_in(&source.found, target.path).await?
        } else {
            Vec::new()
        };
        let mut reparented = Vec::new();
        for (_, share) in &shares {
            if (crosses_vaults || share.vault.has_new_parent())
                && self.metadata.is_in_place(share).await?
            {
                reparented.push(share);
            }
        }
        ops.push(self.link_op(source, target.located, expected)?);
        let applied = self.apply_guarded(ops).await;
        if crosses_vaults {
            self.note_move();
        }
        if let Err(rejection) = applied? {
            return Ok(Err(rejection));
        }
        for share in reparented {
            self.reparent(share, from, into).await?;
        }
        for (path, _) in &shares {
            deferred(self.place_rotated(path, nothing()).await)?;
        }
        if !shares.is_empty() {
            self.metadata.invalidate_shares();
        }
        Ok(Ok(()))
    }

    /// The shares at and below `found` that the user can open, outermost first, with their paths once `found` is at `to`.
    pub(crate) async fn shares_in(
        &self,
        found: &Found,
        to: &RemotePath,
    ) -> Result<Vec<(RemotePath, Found)>, ClientError> {
        let mut shares =
            Vec::from_iter(found.entry.is_vault_root().then(|| (to.clone(), found.clone())));
        if found.directory().is_some() {
            let below = match self.metadata.shares_below(found.inode()).await {
                Err(ClientError::ReleaseMismatch) => Vec::new(),
                below => below?,
            };
            for share in below {
                let depth =
                    share.inodes.iter().rev().take_while(|inode| **inode != found.inode()).count();
                let names = share.path.names();
                let path = names[names.len() - depth..]
                    .iter()
                    .try_fold(to.clone(), |path, name| join(&path, name))?;
                shares.extend(share.entry.map(|(_, found)| (path, found)));
            }
        }
        shares.retain(|(_, share)| !share.is_closed());
        Ok(shares)
    }

    /// Builds the op that links `source` at `target`, whose current entry must have the hash `expected`.
    fn link_op(
        &self,
        source: &Current,
        target: &Located,
        expected: Option<LeafHash>,
    ) -> Result<PlannedOp, ClientError> {
        let (cluster, adopted_at) = (self.connection().cluster, self.connection().seen.revision());
        let (Current { parent: old_parent, found, .. }, Located { parent, name, .. }) =
            (source, target);
        let inode = (found.inode(), found.kind());
        let seal =
            |wrapped: &Wrapped<'_>| seal_entry(&cluster, parent, name, inode, wrapped, adopted_at);
        // A share root's key is in its access record, not in its entry.
        let is_root = found.entry.is_vault_root();
        let rotates =
            found.is_exposed && !is_root || old_parent.vault.inode() != parent.vault.inode();
        let mut previous = None;
        let (leaf, sealed_name) = if is_root {
            seal(&Wrapped::VaultRoot)
        } else {
            let (generation, secret) = child_secret(&cluster, old_parent, &found.entry)?;
            if rotates {
                let (next_generation, new_key) =
                    (generation.saturating_add(1), secret.object_key().renewed());
                let context =
                    PreviousContext { cluster, inode: found.inode(), generation: next_generation };
                let sealed = new_key.wrap_previous(&context, secret.object_key())?;
                previous = Some(FormerKey { generation, sealed });
                seal(&Wrapped::Key(next_generation, &new_key))
            } else {
                seal(&Wrapped::Key(generation, &secret))
            }
        };
        let key = EntryKey { directory: parent.inode, tag: parent.secret.name_tag(name) };
        let to = Change { key, expected, leaf };
        let from = source.name.clone().map(|(from, current, hash)| {
            let leaf = EntryLeaf { state: EntryState::Moved { to: key }, ..current };
            Change { key: from, expected: Some(hash), leaf }
        });
        let op = match from {
            _ if rotates => Op::Move { from, to, previous },
            Some(from) => Op::Rename { from, to },
            None => Op::Undelete { entry: to },
        };
        Ok(PlannedOp::within(&parent.vault, op, vec![sealed_name])
            .and_within(&old_parent.vault)
            .linking(name))
    }
}
