//! Verifies directory entries: checks that each has the requested directory and name, and decrypts its keys.

use std::sync::Arc;

use coffer_crypto::keys::ChildSecret;
use coffer_crypto::wrap::PreviousContext;
use coffer_model::id::{InodeId, NameTag};
use coffer_model::name::FileName;
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Kind, Leaf, Object};
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;

use super::proofs::Proven;
use super::query::{walk_query, walked};
use super::vault::Reached;
use super::{Vault, ensure, id_bytes, wrong_answer};
use crate::metadata::Metadata;
use crate::metadata::connection::Connection;
use crate::metadata::inode::{
    DecryptedKeys, Directory, FIRST_KEY, Found, Keys, Secret, attrs_and_head, child_secret,
    keys_of, nothing,
};
use crate::types::error::ClientError;

/// Sanity limit on version counts, so that sums of version numbers cannot overflow.
const VERSIONS_MAX: u64 = 1 << 60;

/// The request parameters and the proofs against which an entry is verified.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) proven: &'a Proven,
    pub(super) revision: u64,
    /// The expected name tag, or `None` in a listing.
    pub(super) tag: Option<NameTag>,
    pub(super) want: pb::Want,
    /// The revision read, unless it is the latest. The inode may have moved since. `Some(0)` means the history of a
    /// name, which includes purged inodes.
    pub(super) past: Option<u64>,
}

impl Metadata {
    pub(crate) async fn look_up(
        &self,
        parent: &Arc<Directory>,
        name: &FileName,
    ) -> Result<Option<Found>, ClientError> {
        let tags = [parent.secret.name_tag(name)];
        Ok(self
            .follow_tags(parent, &tags, &[], attrs_and_head())
            .await?
            .pop()
            .map(|(_, found)| found))
    }

    /// Looks up at most 64 names in a directory, with their attributes and current versions.
    pub(crate) async fn look_up_all(
        &self,
        parent: &Arc<Directory>,
        names: &[FileName],
    ) -> Result<Vec<Option<Found>>, ClientError> {
        let tags: Vec<_> = names.iter().map(|name| parent.secret.name_tag(name)).collect();
        self.look_up_tags(parent, &tags).await
    }

    /// Like [`Self::look_up_all`], by name tags.
    pub(crate) async fn look_up_tags(
        &self,
        parent: &Arc<Directory>,
        tags: &[NameTag],
    ) -> Result<Vec<Option<Found>>, ClientError> {
        if tags.is_empty() {
            return Ok(Vec::new());
        }
        let (mut parent, want) = (Arc::clone(parent), attrs_and_head());
        let queries =
            tags.iter().map(|tag| walk_query(parent.inode, &[*tag], want, self.at())).collect();
        let response = self.connection().read(queries).await?;
        let context = self.context(&response.proven, response.revision, want);
        let mut found = Vec::with_capacity(tags.len());
        for (tag, answer) in tags.iter().zip(response.answers) {
            found.push(match walked(answer, self.at())?.pop() {
                Some(step) => Some(
                    self.open_entry(&mut parent, &step, Context { tag: Some(*tag), ..context })
                        .await?,
                ),
                None => None,
            });
        }
        Ok(found)
    }

    /// Resolves a sequence of name tags, stopping where a directory differs from the `guessed` inode. Returns each
    /// entry with its parent directory.
    pub(crate) async fn follow_tags(
        &self,
        from: &Arc<Directory>,
        tags: &[NameTag],
        guessed: &[InodeId],
        want: pb::Want,
    ) -> Result<Vec<(Arc<Directory>, Found)>, ClientError> {
        let mut response =
            self.queries().ask(walk_query(from.inode, tags, want, self.at())).await?;
        let steps = walked(response.answers.pop().ok_or_else(wrong_answer)?, self.at())?;
        if steps.len() > tags.len() {
            return Err(wrong_answer());
        }
        let (mut directory, mut entries) = (Arc::clone(from), Vec::new());
        for (number, (tag, step)) in tags.iter().zip(&steps).enumerate() {
            let want = if number + 1 == tags.len() { want } else { nothing() };
            let context = Context {
                tag: Some(*tag),
                ..self.context(&response.proven, response.revision, want)
            };
            let found = self.open_entry(&mut directory, step, context).await?;
            let next = found
                .directory()
                .filter(|next| found.is_live() && guessed.get(number) == Some(&next.inode))
                .cloned();
            entries.push((directory, found));
            let Some(next) = next else { break };
            directory = next;
        }
        Ok(entries)
    }

    pub(super) fn context<'a>(
        &self,
        proven: &'a Proven,
        revision: u64,
        want: pb::Want,
    ) -> Context<'a> {
        Context { proven, revision, tag: None, want, past: Some(self.at()).filter(|at| *at > 0) }
    }

    /// Verifies and decrypts an entry. If `directory` was moved or its key rotated since it was opened, it is refreshed
    /// in place.
    pub(super) async fn open_entry(
        &self,
        directory: &mut Arc<Directory>,
        entry: &pb::Entry,
        context: Context<'_>,
    ) -> Result<Found, ClientError> {
        match self.connection().open_found(directory, entry, context).await {
            Err(error) => {
                *directory = Box::pin(self.reopen(directory, error)).await?;
                self.connection().open_found(directory, entry, context).await.map_err(withheld_key)
            }
            Ok(found) if self.reopen_for_share(directory, &found, context).await? => {
                self.connection().open_found(directory, entry, context).await
            }
            found => found,
        }
    }

    /// In a historical listing, a share's key may be encrypted to an enclosing share that was created later. Reopens
    /// `directory` if `found` cannot be decrypted for that reason, and returns whether it did.
    pub(super) async fn reopen_for_share(
        &self,
        directory: &mut Arc<Directory>,
        found: &Found,
        context: Context<'_>,
    ) -> Result<bool, ClientError> {
        if context.past.is_none()
            || !found.is_closed()
            || found.vault.inode() != found.inode()
            || !found.vault.has_new_parent()
        {
            return Ok(false);
        }
        match Box::pin(self.reopen(directory, ClientError::Conflict { what: "a key".to_owned() }))
            .await
        {
            Ok(current) => *directory = current,
            Err(ClientError::Denied { .. } | ClientError::Conflict { .. }) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Refetches a directory if a move or key rotation could explain `error`, so that the caller can verify the
    /// response again.
    pub(super) async fn reopen(
        &self,
        directory: &Directory,
        error: ClientError,
    ) -> Result<Arc<Directory>, ClientError> {
        if !may_be_outdated(&error) {
            return Err(error);
        }
        if directory.vault.home() != self.home() {
            self.invalidate_shares();
        }
        let current =
            self.retrace(directory.inode, &directory.vault, Some(Keys::Directory(directory))).await;
        let current = current.map(|traced| traced.secret).and_then(|secret| match secret {
            Secret::Directory(mut current) => {
                // The new location is unverified, so force writes to resolve the path again. A share root needs no
                // path.
                if let Some(current) = Arc::get_mut(&mut current) {
                    current.is_exposed = true;
                } else if directory.vault.inode() != directory.inode {
                    return Err(ClientError::Denied {
                        what: "it was moved to another share".to_owned(),
                    });
                }
                Ok(current)
            }
            _ => Err(ClientError::Denied { what: "it is not shared with you".to_owned() }),
        });
        current.map_err(|cause| {
            let keeps_original_error = error.is_verification_failure() && !cause.is_temporary();
            if keeps_original_error || matches!(cause, ClientError::ReleaseMismatch) {
                error
            } else {
                cause
            }
        })
    }
}

/// Whether the error could be caused by outdated cached keys or access lists.
pub(super) fn may_be_outdated(error: &ClientError) -> bool {
    matches!(error, ClientError::Conflict { .. } | ClientError::Tampered { .. })
}

/// Converts a key conflict to tampering: keys fetched after a response cannot be older than that response.
pub(super) fn withheld_key(error: ClientError) -> ClientError {
    match error {
        ClientError::Conflict { .. } => ClientError::tampered("a current key is withheld"),
        error => error,
    }
}

impl Connection {
    /// Verifies and decrypts an entry with the keys and access lists of `directory`.
    pub(super) async fn open_found(
        &self,
        directory: &Directory,
        entry: &pb::Entry,
        context: Context<'_>,
    ) -> Result<Found, ClientError> {
        let Context { proven, revision, tag, want, past } = context;
        let leaf = entry
            .entry
            .as_ref()
            .ok_or_else(|| ClientError::tampered("an entry without its leaf"))?;
        let tag = tag.map_or_else(|| proven.entry_tag(leaf, directory.inode), Ok)?;
        let key = EntryKey { directory: directory.inode, tag };
        let checked =
            self.verifier.entry(proven, leaf, key, &directory.vault).map_err(|error| {
                // A newer key generation means that the cached access list may predate the entry's author: report a
                // conflict.
                match proven
                    .op(leaf)
                    .ok()
                    .and_then(|op| op.leaf(&Object::Entry(key)).ok())
                    .map(|it| it.leaf)
                {
                    Some(Leaf::Entry(it)) if it.generation > directory.generation => {
                        ClientError::Conflict { what: "a key".to_owned() }
                    }
                    _ => error,
                }
            })?;
        let sealed_name = (checked.leaf.generation, &checked.payload[..]);
        let name =
            directory.open_sealed_name(&self.cluster, checked.leaf.inode, &tag, sealed_name)?;
        let (inode, is_live) = (checked.leaf.inode, checked.leaf.state == EntryState::Live);
        ensure(inode != directory.vault.home(), "an entry that leads to its own home")?;
        let enclosing = match checked.leaf.adopted_at {
            0 => Arc::clone(&directory.vault),
            _ => Vault::adopting(&directory.vault, checked.sequence),
        };
        let (vault, secret, is_exposed) =
            self.open_keys(directory, enclosing, &checked.leaf, entry, context).await?;
        let is_open = !matches!(secret, Secret::Closed);
        // For a tombstone, ignore later leaves: the file may have been restored elsewhere and changed there.
        let belongs = |leaf: &&pb::ProvenLeaf| {
            is_open && (is_live || proven.sequence(leaf).is_ok_and(|at| at <= checked.sequence))
        };
        let attrs = entry.attrs.as_ref().filter(|_| want.attrs).filter(belongs);
        let attrs =
            attrs.map(|leaf| self.verifier.attrs(proven, leaf, inode, &vault)).transpose()?;
        let head = entry.head.as_ref().filter(|_| want.head).filter(belongs);
        let head = head.map(|leaf| self.verifier.head(proven, leaf, inode, &vault)).transpose()?;
        let has_content = checked.leaf.kind != Kind::Directory;
        let is_complete =
            attrs.is_some() == want.attrs && head.is_some() == (want.head && has_content);
        ensure(is_complete || !is_live || !is_open, "an entry without its attributes or version")?;
        let version = head.as_ref().map_or(0, |head| head.leaf.version);
        ensure(
            entry.versions_before.max(version) < VERSIONS_MAX,
            "an impossible number of versions",
        )?;
        if head.is_some() {
            self.seen.check_head(inode, version, past.unwrap_or(revision))?;
        }
        Ok(Found {
            key,
            hash: checked.hash,
            author: checked.author,

            entry: checked.leaf,
            name,
            secret,
            vault,
            is_exposed,
            attrs,
            head,
            pages: entry.pages.clone(),
            ticket: match entry.shared_ticket {
                0 => entry.ticket.clone(),
                shared => proven.shared_ticket(shared)?,
            },
            versions_before: entry.versions_before,
        })
    }

    /// Returns a verified entry's enclosing share and keys, and whether a revoked user may know the current key.
    async fn open_keys(
        &self,
        directory: &Directory,
        enclosing: Arc<Vault>,
        leaf: &EntryLeaf,
        entry: &pb::Entry,
        context: Context<'_>,
    ) -> Result<(Arc<Vault>, Secret, bool), ClientError> {
        let EntryLeaf { inode, kind, .. } = *leaf;
        let is_live = leaf.state == EntryState::Live;
        let is_current = is_live && context.past.is_none();
        if !leaf.is_vault_root() {
            // A shared file's entry must not wrap a key: it would be the share's first key, which every revoked member
            // knows.
            ensure(
                !(is_current && self.seen.is_vault(inode, context.revision)),
                "an entry from before its file was shared",
            )?;
            let current = child_secret(&self.cluster, directory, leaf)?;
            let keys = self.with_previous_keys(inode, current, &entry.former_keys).await?;
            let is_exposed = directory.is_exposed || leaf.generation < directory.generation;
            let secret = keys_of(inode, kind, keys, &enclosing, is_exposed)?;
            return Ok((enclosing, secret, is_exposed));
        }
        let Some(answer) = &entry.vault else {
            let is_required =
                is_live && context.past != Some(0) && enclosing.owner() == Some(self.principal);
            ensure(!is_required, "the access list of your own file is withheld")?;
            return Ok((enclosing, Secret::Closed, false));
        };
        let record = self.current_record(
            context.proven,
            answer,
            (inode, enclosing.home()),
            context.revision,
        )?;
        ensure(
            !is_current || enclosing.explains(&record),
            "an access list set by an admin of an unrelated folder",
        )?;
        let (vault, keys) =
            Box::pin(self.open_vault(record, answer, Reached::Within(&enclosing))).await?;
        let is_exposed = !vault.is_current();
        let secret =
            keys.map_or(Ok(Secret::Closed), |keys| keys_of(inode, kind, keys, &vault, is_exposed))?;
        Ok((vault, secret, is_exposed))
    }

    /// Decrypts an inode's previous keys, each with a later one, and fetches any that the answer omitted.
    pub(super) async fn with_previous_keys(
        &self,
        inode: InodeId,
        (generation, latest): (u32, ChildSecret),
        included_keys: &[pb::FormerKey],
    ) -> Result<DecryptedKeys, ClientError> {
        let mut opened = DecryptedKeys { generation, latest, previous: Vec::new() };
        let mut oldest = self.decrypt_previous(inode, &mut opened, included_keys);
        while oldest > FIRST_KEY {
            let page = Box::pin(self.earlier_keys(inode, oldest)).await?;
            match self.decrypt_previous(inode, &mut opened, &page) {
                // No progress: stop. A missing key is reported when it is needed.
                reached if reached >= oldest => break,
                reached => {
                    self.verifier.earlier_keys.insert((inode, oldest), page);
                    oldest = reached;
                }
            }
        }
        Ok(opened)
    }

    /// Decrypts previous keys into `opened`, and returns the oldest generation reached.
    fn decrypt_previous(
        &self,
        inode: InodeId,
        opened: &mut DecryptedKeys,
        keys: &[pb::FormerKey],
    ) -> u32 {
        for pb::FormerKey { generation, sealed_under, sealed } in keys {
            let later = opened.all().rfind(|(it, _)| it == sealed_under && it > generation);
            let context =
                PreviousContext { cluster: self.cluster, inode, generation: *sealed_under };
            if let Some(Ok(key)) = later.map(|(_, later)| later.unwrap_previous(&context, sealed)) {
                opened.previous.push((*generation, key));
            }
        }
        opened.previous.last().map_or(opened.generation, |(generation, _)| *generation)
    }

    async fn earlier_keys(
        &self,
        inode: InodeId,
        before: u32,
    ) -> Result<Arc<[pb::FormerKey]>, ClientError> {
        if let Some(page) = self.verifier.earlier_keys.get(&(inode, before)) {
            return Ok(page);
        }
        let query = Query::EarlierKeys(pb::EarlierKeysQuery { inode: id_bytes(inode), before });
        match self.ask(vec![query]).await.map(|mut response| response.answers.pop()) {
            Ok(Some(Answer::EarlierKeys(answer))) => Ok(answer.keys.into()),
            Ok(_) => Err(wrong_answer()),
            // A past entry may refer to a file that is purged or inaccessible.
            Err(
                ClientError::ReleaseMismatch
                | ClientError::Denied { .. }
                | ClientError::NotFound { .. },
            ) => Ok(Arc::default()),
            Err(error) => Err(error),
        }
    }
}
