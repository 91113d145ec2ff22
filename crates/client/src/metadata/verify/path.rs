//! Resolves an inode to its path. The entries on the path are verified from a root that the user has opened, but only
//! the server vouches that the path is current.

use std::sync::Arc;

use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, LeafHash};
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::entry::{Context, may_be_outdated, withheld_key};
use super::query::QueryResult;
use super::{Vault, ensure, id_bytes, inode_id, wrong_answer};
use crate::metadata::Metadata;
use crate::metadata::inode::{Directory, Found, Keys, Secret, attrs_and_head, join, nothing};
use crate::types::error::ClientError;

/// Where an inode is now, or was when it was removed, with its current keys.
pub(crate) struct Traced {
    /// The path as the user sees it. It ends early at a restricted folder that the user cannot open.
    pub(crate) path: RemotePath,
    /// The inodes along that path, from the home or share where it starts.
    pub(crate) inodes: Vec<InodeId>,
    /// The last entry and its directory; none for the root of a home or share.
    pub(crate) entry: Option<(Arc<Directory>, Found)>,
    pub(crate) secret: Secret,
    /// The authors of the entries below the root of the enclosing share.
    authors: Vec<PrincipalId>,
    is_linked: bool,
    /// False if the inode is in the trash.
    pub(crate) is_live: bool,
}

/// The current state of a file or directory that is about to be relinked.
pub(crate) struct Current {
    pub(crate) parent: Arc<Directory>,
    pub(crate) found: Found,
    /// The live entry that points to the inode, or `None` if it was removed.
    pub(crate) name: Option<(EntryKey, EntryLeaf, LeafHash)>,
    /// The inode's ancestors, or `None` if it is in the trash.
    pub(crate) live_in: Option<Vec<InodeId>>,
}

impl Metadata {
    /// Finds an inode in the current tree or its trash.
    pub(crate) async fn trace(&self, inode: InodeId) -> Result<Traced, ClientError> {
        let mut response =
            self.queries().ask(Query::Path(pb::PathQuery { inode: id_bytes(inode) })).await?;
        let Some(Answer::Path(answer)) = response.answers.pop() else { return Err(wrong_answer()) };
        let follow = || async {
            let root = inode_id(&answer.root)?;
            let (path, secret) = self.root(root).await?;
            self.follow_steps((root, path, secret), &answer.steps, &response).await
        };
        let traced = match follow().await {
            Err(error) if may_be_outdated(&error) => {
                self.invalidate_shares();
                follow().await.map_err(withheld_key)?
            }
            traced => traced?,
        };
        let is_hidden = matches!(traced.secret, Secret::Closed);
        ensure(
            is_hidden || traced.inodes.last() == Some(&inode),
            "a path that leads to a different file",
        )?;
        Ok(Traced { is_linked: answer.is_linked, is_live: answer.is_live, ..traced })
    }

    /// Like [`Self::trace`], for an inode that the user has opened before. Any writer can sign an entry with any inode
    /// ID, so the result must be in the same home and have the known key.
    pub(crate) async fn retrace(
        &self,
        inode: InodeId,
        vault: &Vault,
        known: Option<Keys<'_>>,
    ) -> Result<Traced, ClientError> {
        let traced = self.trace(inode).await?;
        let home = match (&traced.entry, &traced.secret) {
            (Some((directory, _)), _) | (None, Secret::Directory(directory)) => {
                directory.vault.home()
            }
            (None, _) => vault.home(),
        };
        ensure(home == vault.home(), "a path in a different home")?;
        let known = known.filter(|_| !matches!(traced.secret, Secret::Closed));
        ensure(
            known.is_none_or(|known| {
                traced.secret.continues(known, &self.connection().cluster, inode)
            }),
            "a path to a file with different keys",
        )?;
        Ok(traced)
    }

    /// Verifies a chain of entries from a root, up to the first one that the user cannot open.
    pub(super) async fn follow_steps(
        &self,
        (root, path, secret): (InodeId, RemotePath, Secret),
        steps: &[pb::Entry],
        response: &QueryResult,
    ) -> Result<Traced, ClientError> {
        let mut traced = Traced {
            path,
            inodes: vec![root],
            entry: None,
            secret,
            authors: Vec::new(),
            is_linked: false,
            is_live: false,
        };
        for (number, step) in (1..).zip(steps) {
            let directory = match &traced.secret {
                Secret::Directory(directory) => Arc::clone(directory),
                Secret::File(_) => return Err(ClientError::tampered("a path through a file")),
                Secret::Closed => break,
            };
            let want = if number == steps.len() { attrs_and_head() } else { nothing() };
            let context =
                Context { past: None, ..self.context(&response.proven, response.revision, want) };
            let found = self.connection().open_found(&directory, step, context).await?;
            traced.path = join(&traced.path, &found.name)?;
            if directory.inode == directory.vault.inode() {
                traced.authors.clear();
            }
            traced.authors.push(found.author);
            traced.inodes.push(found.inode());
            traced.secret = found.secret.clone();
            traced.entry = Some((directory, found));
        }
        Ok(traced)
    }

    /// The current state of the inode that a past entry of `parent` referred to.
    pub(crate) async fn current(
        &self,
        parent: &Arc<Directory>,
        past_entry: &Found,
    ) -> Result<Current, ClientError> {
        let Traced { entry, mut inodes, is_linked, is_live, .. } = match self
            .retrace(past_entry.inode(), &past_entry.vault, past_entry.secret.keys().ok())
            .await
        {
            Err(ClientError::ReleaseMismatch) => return self.whereabouts(parent, past_entry).await,
            traced => traced?,
        };
        let Some((parent, found)) = entry.filter(|(_, found)| found.inode() == past_entry.inode())
        else {
            let what = format!("{} is in a folder that is not shared with you", past_entry.name);
            return Err(ClientError::Denied { what });
        };
        inodes.pop();
        let name = is_linked.then(|| (found.key, found.entry.clone(), found.hash));
        Ok(Current { parent, found, name, live_in: is_live.then_some(inodes) })
    }

    /// The fallback of [`Self::current`] for servers without path queries. It yields the current name but not the
    /// current keys.
    async fn whereabouts(
        &self,
        parent: &Arc<Directory>,
        past_entry: &Found,
    ) -> Result<Current, ClientError> {
        let (inode, mut found) = (past_entry.inode(), past_entry.clone());
        let mut response = self
            .queries()
            .ask(Query::Whereabouts(pb::WhereaboutsQuery { inode: id_bytes(inode) }))
            .await?;
        let Some(Answer::Whereabouts(answer)) = response.answers.pop() else {
            return Err(wrong_answer());
        };
        let ancestors =
            answer.above.iter().map(|id| inode_id(id)).collect::<Result<Vec<_>, _>>()?;
        let mut name = None;
        if let Some(leaf) = &answer.entry {
            let key = ancestors.first().copied().zip(NameTag::try_from(&answer.tag[..]).ok());
            let key =
                key.map(|(directory, tag)| EntryKey { directory, tag }).ok_or_else(wrong_answer)?;
            let (_, entry) = self.connection().verifier.entry_change(
                &response.proven,
                leaf,
                key,
                &parent.vault,
            )?;
            if entry.leaf.inode != inode || entry.leaf.state != EntryState::Live {
                return Err(wrong_answer());
            }
            name = Some((key, entry.leaf, entry.hash));
        }
        found.attrs = Some(self.attrs_of(inode, &past_entry.vault).await?);
        found.head = self.head_of(inode, &past_entry.vault, 0, 0).await?.map(|(head, _)| head);
        Ok(Current {
            parent: Arc::clone(parent),
            found,
            name,
            live_in: answer.is_live.then_some(ancestors),
        })
    }

    /// Whether an inode in `home` is `directory` or below it. Behind a restricted folder, the answer is unverified.
    pub(crate) async fn is_within(
        &self,
        inode: InodeId,
        home: InodeId,
        directory: InodeId,
    ) -> Result<bool, ClientError> {
        let inodes = self.trace(inode).await?.inodes;
        if inodes.contains(&directory) || inodes.contains(&home) {
            return Ok(inodes.contains(&directory));
        }
        let query = Query::Whereabouts(pb::WhereaboutsQuery { inode: id_bytes(inode) });
        match self.queries().ask(query).await?.answers.pop() {
            Some(Answer::Whereabouts(answer)) => Ok(answer.above.contains(&id_bytes(directory))),
            _ => Err(wrong_answer()),
        }
    }

    /// Whether the share `found` is verified to belong inside the share where it was found.
    pub(crate) async fn is_in_place(&self, found: &Found) -> Result<bool, ClientError> {
        if !found.vault.has_new_parent() {
            return Ok(true);
        }
        let checked = async {
            let traced = self.trace(found.inode()).await?;
            let above = found.vault.above().map(|above| above.hash());
            self.connection().check_new_parent(&found.vault, &traced.authors).await?;
            Ok(traced.entry.is_some_and(|(parent, entry)| {
                entry.hash == found.hash && Some(parent.vault.hash()) == above
            }))
        };
        match checked.await {
            Err(ClientError::Denied { .. } | ClientError::ReleaseMismatch) => Ok(false),
            checked => checked,
        }
    }

    /// The shares inside a directory that the user can reach from it, outermost first. A server can omit some.
    pub(crate) async fn shares_below(
        &self,
        directory: InodeId,
    ) -> Result<Vec<Traced>, ClientError> {
        let query = Query::VaultsBelow(pb::VaultsBelowQuery { directory: id_bytes(directory) });
        let Some(Answer::VaultsBelow(answer)) = self.queries().ask(query).await?.answers.pop()
        else {
            return Err(wrong_answer());
        };
        let mut shares = Vec::new();
        for vault in &answer.vaults {
            let traced = self.trace(inode_id(vault)?).await?;
            let is_share = traced.entry.as_ref().is_some_and(|(_, found)| {
                found.entry.is_vault_root() && found.inode() != directory
            });
            if is_share && traced.inodes.contains(&directory) {
                shares.push(traced);
            }
        }
        Ok(shares)
    }
}
