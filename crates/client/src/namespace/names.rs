//! Namespace operations: stat, list, mkdir, rename, remove and undelete.

use std::collections::BTreeSet;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_crypto::keys::ChildSecret;
use coffer_crypto::random::write_id;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::{EntryKey, EntryLeaf, EntryState, Kind, LeafHash};
use coffer_model::op::{Change, Op, Rejection};
use coffer_proto::v1 as pb;

use crate::metadata::commit::{OpOutcome, PlannedOp};
use crate::metadata::inode::{
    Directory, FIRST_KEY, Found, Keys, Located, Wrapped, attrs_and_head, nothing, open_attributes,
    plain_attrs, seal_attributes, seal_entry,
};
use crate::metadata::verify::{Current, ListError, Listing, Position};
use crate::namespace::effects::{AccessEffect, Effects};
use crate::namespace::entries::entries_in;
use crate::namespace::relink::Target;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::types::options::Guards;
use crate::types::stat::{EntryInfo, Stat};
use crate::util::boxed;

/// Default permission bits of a new directory.
const DIRECTORY_MODE: u32 = 0o755;
/// First byte of a page token, which distinguishes it from the tokens of other kinds of listing.
const LIST_TOKEN: u8 = 1;

impl Session {
    #[boxed]
    pub async fn stat(&self, path: &RemotePath) -> Result<Stat, ClientError> {
        match self.place(path, attrs_and_head()).await? {
            Place::Top => Ok(virtual_directory_stat()),
            Place::ShareAncestor(_) => Ok(virtual_directory_stat()),
            Place::Home(root) => self.stat_root(&root).await,
            Place::Name(located) => {
                let found = located.live(path)?;
                self.save_watermarks_if_due().await?;
                self.metadata.describe(&found)
            }
        }
    }

    /// Renames `from` to `to`, replacing a file or an empty directory as rename(2) does. Both must be in the same home.
    #[boxed]
    pub async fn rename(
        &self,
        from: &RemotePath,
        to: &RemotePath,
    ) -> Result<Vec<AccessEffect>, ClientError> {
        self.rename_if(from, to, &Guards::none()).await
    }

    /// Removes a file or symlink, or with `recursive` a directory tree. It can be restored during the retention period.
    #[boxed]
    pub async fn remove(&self, path: &RemotePath, recursive: bool) -> Result<(), ClientError> {
        remove(self, path, recursive, None).await
    }

    /// Like [`Self::remove`], but only if the etag matches.
    #[boxed]
    pub async fn remove_if(
        &self,
        path: &RemotePath,
        recursive: bool,
        if_etag: &str,
    ) -> Result<(), ClientError> {
        remove(self, path, recursive, Some(if_etag)).await
    }

    /// Lists a directory, sorted by name. `deleted` includes removed entries. `/` lists the homes that the user can
    /// see.
    #[boxed]
    pub async fn list(
        &self,
        path: &RemotePath,
        deleted: bool,
    ) -> Result<Vec<EntryInfo>, ClientError> {
        if path.home().is_none() {
            return self.list_homes().await;
        }
        if let (Place::ShareAncestor(names), _) = self.start(path).await? {
            return self.list_share_ancestor(path, names).await;
        }
        let directory = self.directory(path).await?;
        let entries = match self.list_directory(directory, deleted).await {
            // The cached share keys have been rotated: reload them and retry.
            Err(ClientError::Conflict { .. }) => {
                self.metadata.invalidate_shares();
                let directory = self.directory(path).await?;
                self.list_directory(directory, deleted).await?
            }
            entries => entries?,
        };
        self.save_watermarks_if_due().await?;
        Ok(entries)
    }

    /// Returns one page of a directory, for stateless callers. All pages come from one snapshot; once it expires, the
    /// call fails with [`ClientError::ListingExpired`].
    #[boxed]
    pub async fn list_page(
        &self,
        path: &RemotePath,
        deleted: bool,
        page_size: u32,
        token: Option<&str>,
    ) -> Result<Page<EntryInfo>, ClientError> {
        if path.home().is_none() || matches!(self.start(path).await?, (Place::ShareAncestor(_), _))
        {
            // These listings have a single page, so no token is valid.
            if token.is_some() {
                return Err(ClientError::WrongPageToken);
            }
            return Ok(Page { items: self.list(path, deleted).await?, next: None });
        }
        let directory = self.directory(path).await?;
        let inode = directory.inode;
        let mut listing = Listing::of(directory, attrs_and_head(), deleted, page_size);
        if let Some(token) = token {
            let token = ListToken::decode(token)
                .filter(|token| token.directory == inode && token.deleted == deleted)
                .ok_or(ClientError::WrongPageToken)?;
            listing.resume(token.position, None);
        }
        let found = match listing.next_page(&self.metadata).await {
            Ok(page) => page.unwrap_or_default(),
            Err(ListError::SnapshotGone) => return Err(ClientError::ListingExpired),
            Err(ListError::Failed(error)) => return Err(error),
        };
        let mut items = Vec::with_capacity(found.len());
        for found in found.into_iter().filter(|found| !found.has_messages()) {
            let (name, deleted) = (found.name.clone(), !found.is_live());
            items.push(EntryInfo { name, deleted, stat: self.metadata.describe(&found)? });
        }
        items.sort_by(|one, other| one.name.cmp(&other.name));
        let next = (!listing.ended).then(|| {
            ListToken { directory: inode, deleted, position: listing.position() }.encode()
        });
        Ok(Page { items, next })
    }

    /// Creates a directory. With `parents`, creates missing parents and succeeds if the directory exists.
    #[boxed]
    pub async fn mkdir(&self, path: &RemotePath, parents: bool) -> Result<(), ClientError> {
        self.mkdir_as(path, parents, new_directory_attributes()).await
    }

    /// Like [`Self::rename`], but only if the etags in `guards` match.
    #[boxed]
    pub async fn rename_if(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        guards: &Guards,
    ) -> Result<Vec<AccessEffect>, ClientError> {
        if from == to {
            return self.locate(from, nothing()).await?.live(from).map(|_| Vec::new());
        }
        check_paths(from, to)?;
        let mut attempts = self.attempts(from.to_string());
        loop {
            let source = self.locate_to_link(from, guards.want(&guards.source)).await?;
            let source = move_source(source, from, guards)?;
            let target = self.locate_to_link(to, guards.want(&guards.target)).await?;
            let effects = self.rename_effects(&source, &target, to, guards).await?;
            let current = target.current();
            let mut ops = Vec::from_iter(guards.target.as_ref().and(current).and_then(head_guard));
            ops.extend(guards.source.as_ref().and_then(|_| head_guard(&source.found)));
            self.begin_change();
            match self.link(&source, Target { path: to, located: &target }, ops).await? {
                Ok(()) => {
                    let is_replaced = current.is_some_and(|found| found.kind() == Kind::File);
                    self.bursts().unlinked(&from.exact(), source.parent.inode, false);
                    self.bursts().unlinked(&to.exact(), target.parent.inode, is_replaced);
                    return self.save_watermarks_if_due().await.map(|()| effects);
                }
                Err(
                    rejection @ (Rejection::NotEmpty
                    | Rejection::IsADirectory
                    | Rejection::NotADirectory),
                ) => return Err(ClientError::rejected(rejection, &to.to_string())),
                Err(rejection) => self.retry(&mut attempts, rejection, from).await?,
            }
        }
    }

    /// The effects that [`Self::rename_if`] would have. Nothing is changed.
    #[boxed]
    pub async fn preview_rename(
        &self,
        from: &RemotePath,
        to: &RemotePath,
        guards: &Guards,
    ) -> Result<Effects, ClientError> {
        if from == to {
            return self.locate(from, nothing()).await?.live(from).map(|_| Effects::default());
        }
        check_paths(from, to)?;
        let source =
            move_source(self.locate(from, guards.want(&guards.source)).await?, from, guards)?;
        let target = self.locate(to, guards.want(&guards.target)).await?;
        let access = self.rename_effects(&source, &target, to, guards).await?;
        self.check_writable(&source.parent.vault, from)?;
        self.check_writable(&target.parent.vault, to)?;
        let Some(replaced) = target.current() else {
            return Ok(Effects { access, ..Effects::default() });
        };
        let what = to.to_string();
        match (source.found.kind() == Kind::Directory, replaced.kind() == Kind::Directory) {
            (true, false) => return Err(ClientError::NotADirectory { what }),
            (false, true) => return Err(ClientError::IsADirectory { what }),
            _ => {}
        }
        if let Some(directory) = replaced.directory()
            && !entries_in(self, directory, to, 1).await?.is_empty()
        {
            return Err(ClientError::NotEmpty { what });
        }
        Ok(Effects { access, removed: vec![to.clone()], ..Effects::default() })
    }

    /// Checks the target of a move, and returns who loses or gains access.
    async fn rename_effects(
        &self,
        source: &Current,
        target: &Located,
        to: &RemotePath,
        guards: &Guards,
    ) -> Result<Vec<AccessEffect>, ClientError> {
        check_parent_access(&target.parent, to)?;
        check_etag(guards.target.as_deref(), target.current(), to)?;
        self.link_effects(source, to, &self.audience(&target.parent.vault), target.current()).await
    }

    #[boxed]
    pub async fn rmdir(&self, path: &RemotePath) -> Result<(), ClientError> {
        let only_directories = |found: &Found| {
            if found.kind() != Kind::Directory {
                return Err(ClientError::NotADirectory { what: path.to_string() });
            }
            Ok(())
        };
        self.remove_where(path, only_directories, true, None).await
    }

    /// Applies an op together with the guard ops that precede it. Returns the first rejection, or else the last
    /// outcome.
    pub(crate) async fn apply_guarded(
        &self,
        ops: Vec<PlannedOp>,
    ) -> Result<OpOutcome, ClientError> {
        let outcomes = self.metadata.changes()?.apply_together(ops).await?;
        let rejected = outcomes.iter().find(|outcome| outcome.is_err()).cloned();
        rejected.or_else(|| outcomes.last().cloned()).ok_or(ClientError::Stopped)
    }

    /// Like [`Self::mkdir`], with an initial mode and mtime. An existing directory keeps its attributes.
    pub(crate) async fn mkdir_as(
        &self,
        path: &RemotePath,
        parents: bool,
        attributes: (u32, i64),
    ) -> Result<(), ClientError> {
        if !parents {
            let located = match self.locate_to_link(path, nothing()).await {
                Err(ClientError::IsADirectory { what }) => {
                    return Err(ClientError::Exists { what });
                }
                located => located?,
            };
            return self.make_directory(located, path, false, attributes).await.map(|_| ());
        }
        let depth = match self.base_of(path) {
            Some(base) => base.path.names().len(),
            None => self.start(path).await?.1,
        };
        // Fast path: one query finds a directory that already exists.
        match self.directory(path).await {
            Ok(_) => return Ok(()),
            Err(ClientError::NotFound { .. }) if depth < path.names().len() => {}
            Err(error) => return Err(error),
        }
        for prefix in path.prefixes().skip(depth + 1) {
            let located = self.locate_to_link(&prefix, nothing()).await?;
            let attributes = if prefix == *path { attributes } else { new_directory_attributes() };
            self.make_directory(located, &prefix, true, attributes).await?;
        }
        self.save_watermarks_if_due().await
    }

    /// Creates a directory at a resolved location. An existing directory is an error unless `allow_existing` is set.
    pub(crate) async fn make_directory(
        &self,
        mut located: Located,
        path: &RemotePath,
        allow_existing: bool,
        (mode, mtime_ns): (u32, i64),
    ) -> Result<Arc<Directory>, ClientError> {
        let what = path.to_string();
        let mut attempts = self.attempts(path.to_string());
        loop {
            let mut previous = None;
            if let Some(found) = &located.found {
                previous = Some(found.hash);
                match (found.is_live(), found.directory()) {
                    (true, Some(directory)) if allow_existing => {
                        return Ok(Arc::clone(directory));
                    }
                    (true, None) if allow_existing => {
                        found.secret.keys()?;
                        return Err(ClientError::NotADirectory { what });
                    }
                    (true, _) => return Err(ClientError::Exists { what }),
                    (false, _) => {}
                }
            }
            let (directory, op) =
                self.new_directory(&located.parent, &located.name, previous, mode, mtime_ns);
            match self.metadata.changes()?.apply(op).await? {
                Ok(_) => return Ok(directory),
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
            located =
                self.within_parent(path, &located.parent).locate_to_link(path, nothing()).await?;
        }
    }

    /// Returns a new directory and the op that creates it.
    pub(crate) fn new_directory(
        &self,
        parent: &Directory,
        name: &FileName,
        previous: Option<LeafHash>,
        mode: u32,
        mtime_ns: i64,
    ) -> (Arc<Directory>, PlannedOp) {
        let (cluster, padding) = (self.connection().cluster, parent.vault.padding());
        let write = write_id();
        let inode = parent.secret.inode_for(&write);
        let secret = ChildSecret::Directory(parent.secret.directory_for(&write));
        let (entry, sealed_name) = seal_entry(
            &cluster,
            parent,
            name,
            (inode, Kind::Directory),
            &Wrapped::Key(FIRST_KEY, &secret),
            0,
        );
        let attrs = plain_attrs(mode, mtime_ns);
        let (attrs, sealed) =
            seal_attributes(&cluster, inode, Keys::New(secret.object_key()), &attrs, padding);
        let key = EntryKey { directory: parent.inode, tag: parent.secret.name_tag(name) };
        let op = Op::Create {
            entry: Change { key, expected: previous, leaf: entry },
            attrs: Change { key: inode, expected: None, leaf: attrs },
            head: None,
        };
        let secret = parent.secret.directory_for(&write);
        let op = PlannedOp::within(&parent.vault, op, vec![sealed_name, sealed]).linking(name);
        (Arc::new(Directory::new(inode, secret, &parent.vault)), op)
    }

    async fn remove_where(
        &self,
        path: &RemotePath,
        check: impl Fn(&Found) -> Result<(), ClientError>,
        only_empty: bool,
        if_etag: Option<&str>,
    ) -> Result<(), ClientError> {
        let want = if if_etag.is_some() { attrs_and_head() } else { nothing() };
        let mut attempts = self.attempts(path.to_string());
        loop {
            let located = self.locate(path, want).await?;
            let parent = Arc::clone(&located.parent);
            let found = located.live(path)?;
            check_parent_access(&parent, path)?;
            check(&found)?;
            check_etag(if_etag, Some(&found), path)?;
            let leaf = EntryLeaf { state: EntryState::Deleted, ..found.entry.clone() };
            let entry = Change { key: found.key, expected: Some(found.hash), leaf };
            let op = PlannedOp::within(&parent.vault, Op::Remove { entry, only_empty }, Vec::new());
            let head_guard = if_etag.and_then(|_| head_guard(&found));
            self.begin_change();
            match self.apply_guarded(head_guard.into_iter().chain([op]).collect()).await? {
                Ok(_) => {
                    self.bursts().unlinked(&path.exact(), parent.inode, found.kind() == Kind::File);
                    return self.save_watermarks_if_due().await;
                }
                Err(rejection) => self.retry(&mut attempts, rejection, path).await?,
            }
        }
    }

    /// Lists the user's home and the homes that share something with the user.
    async fn list_homes(&self) -> Result<Vec<EntryInfo>, ClientError> {
        let file_name = |name: &UserName| {
            let name = name.as_str();
            name.parse().map_err(|why| ClientError::invalid_name(name, why))
        };
        let own_home_stat = self.stat_root(self.metadata.own_home()).await?;
        let mut homes =
            vec![EntryInfo { name: file_name(self.name())?, deleted: false, stat: own_home_stat }];
        self.metadata.invalidate_shares();
        let roots = self.metadata.listed_roots().await?;
        let roots = roots.iter().filter(|root| !root.has_messages());
        let other_owners: BTreeSet<&UserName> = roots.map(|root| &root.owner).collect();
        for owner in other_owners {
            homes.push(EntryInfo {
                name: file_name(owner)?,
                deleted: false,
                stat: virtual_directory_stat(),
            });
        }
        homes.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(homes)
    }

    /// Lists the entries of another user's directory that lead to shares the user can access.
    async fn list_share_ancestor(
        &self,
        path: &RemotePath,
        names: BTreeSet<FileName>,
    ) -> Result<Vec<EntryInfo>, ClientError> {
        let mut entries = Vec::with_capacity(names.len());
        for name in names {
            let child_path = path.join(name.clone());
            let child_path =
                child_path.map_err(|why| ClientError::invalid_name(name.as_str(), why))?;
            let stat = match self.stat(&child_path).await {
                // The path is ambiguous: two shares have it.
                Err(ClientError::Denied { .. }) => virtual_directory_stat(),
                stat => stat?,
            };
            entries.push(EntryInfo { name, deleted: false, stat });
        }
        Ok(entries)
    }

    async fn stat_root(&self, root: &Directory) -> Result<Stat, ClientError> {
        let attrs = self.metadata.attrs_of(root.inode, &root.vault).await?;
        let key = Keys::Directory(root);
        let attrs = open_attributes(&self.connection().cluster, root.inode, key, &attrs)?;
        Ok(Stat {
            inode: Some(root.inode),
            directory: Some(Box::new(root.id(&self.connection().cluster))),
            mode: attrs.mode.bits(),
            mtime_ns: attrs.mtime_ns,
            ..virtual_directory_stat()
        })
    }
}

/// Default mode and mtime of a new directory.
pub(crate) fn new_directory_attributes() -> (u32, i64) {
    (DIRECTORY_MODE, now_ns())
}

pub(crate) async fn remove(
    session: &Session,
    path: &RemotePath,
    recursive: bool,
    if_etag: Option<&str>,
) -> Result<(), ClientError> {
    if path.names().is_empty() {
        return Err(ClientError::IsAHome { what: path.to_string() });
    }
    let only_files = |found: &Found| {
        if found.kind() == Kind::Directory && !recursive {
            return Err(ClientError::IsADirectory { what: path.to_string() });
        }
        Ok(())
    };
    session.remove_where(path, only_files, false, if_etag).await
}

pub(crate) async fn undelete(session: &Session, path: &RemotePath) -> Result<(), ClientError> {
    let mut attempts = session.attempts(path.to_string());
    loop {
        let found = session.locate(path, nothing()).await?.found;
        let found = found.ok_or_else(|| ClientError::not_found(path))?;
        match found.entry.state {
            EntryState::Live => return Err(ClientError::Exists { what: path.to_string() }),
            EntryState::Moved { .. } => return Err(ClientError::not_found(path)),
            EntryState::Deleted => {}
        }
        let leaf = EntryLeaf { state: EntryState::Live, ..found.entry.clone() };
        let entry = Change { key: found.key, expected: Some(found.hash), leaf };
        let op = PlannedOp::within(&found.vault, Op::Undelete { entry }, Vec::new());
        match session.metadata.changes()?.apply(op).await? {
            Ok(_) => return session.save_watermarks_if_due().await,
            Err(rejection) => session.retry(&mut attempts, rejection, path).await?,
        }
    }
}

/// Rejects moves that are always invalid: of a home, into itself, or between homes.
fn check_paths(from: &RemotePath, to: &RemotePath) -> Result<(), ClientError> {
    if from.names().is_empty() {
        return Err(ClientError::IsAHome { what: from.to_string() });
    }
    if from.contains(to) {
        return Err(ClientError::IntoItself { what: from.to_string() });
    }
    if from.home() != to.home() && to.home().is_some() {
        return Err(ClientError::CrossHome { what: from.to_string() });
    }
    Ok(())
}

/// Checks the source of a move.
fn move_source(
    located: Located,
    path: &RemotePath,
    guards: &Guards,
) -> Result<Current, ClientError> {
    let parent = Arc::clone(&located.parent);
    let found = located.live(path)?;
    check_parent_access(&parent, path)?;
    check_etag(guards.source.as_deref(), Some(&found), path)?;
    let name = Some((found.key, found.entry.clone(), found.hash));
    Ok(Current { live_in: Some(vec![parent.inode]), parent, found, name })
}

impl Guards {
    /// Selects the fields that a lookup must return to check `guard`.
    fn want(&self, guard: &Option<String>) -> pb::Want {
        if guard.is_some() { attrs_and_head() } else { nothing() }
    }
}

/// Rejects moving or removing a share root if the user has no access to its parent directory.
pub(crate) fn check_parent_access(
    parent: &Directory,
    path: &RemotePath,
) -> Result<(), ClientError> {
    if parent.is_inaccessible() {
        let what = format!("moving or removing {path} requires access to its parent directory");
        return Err(ClientError::Denied { what });
    }
    Ok(())
}

/// Checks an etag precondition. An empty guard requires that the entry does not exist.
pub(crate) fn check_etag(
    guard: Option<&str>,
    current: Option<&Found>,
    path: &impl ToString,
) -> Result<(), ClientError> {
    let is_match = match (guard, current) {
        (None, _) | (Some(""), None) => true,
        (Some(etag), Some(found)) => found.etag() == etag,
        (Some(_), None) => false,
    };
    if is_match { Ok(()) } else { Err(ClientError::Conflict { what: path.to_string() }) }
}

/// Returns a guard op that fails if the file's head has changed. Directories need none: their entry hash is sufficient.
pub(crate) fn head_guard(found: &Found) -> Option<PlannedOp> {
    let head = found.head.as_ref()?.hash;
    let op = Op::Require { inode: found.inode(), head };
    Some(PlannedOp::within(&found.vault, op, Vec::new()))
}

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Token for the next page, or `None` on the last.
    pub next: Option<String>,
}

/// Continuation token of a directory listing. It holds nothing secret from the user, and tampering with it is detected
/// like tampering by a server.
#[derive(BorshSerialize, BorshDeserialize)]
struct ListToken {
    directory: InodeId,
    deleted: bool,
    position: Position,
}

impl ListToken {
    fn encode(&self) -> String {
        hex::encode(encode(&(LIST_TOKEN, self)))
    }

    fn decode(text: &str) -> Option<Self> {
        let (kind, token): (u8, Self) = decode("page token", &hex::decode(text).ok()?).ok()?;
        Some(token).filter(|_| kind == LIST_TOKEN)
    }
}

/// The stat of the virtual directory `/`.
fn virtual_directory_stat() -> Stat {
    Stat {
        inode: None,
        directory: None,
        kind: Kind::Directory,
        mode: 0o555,
        mtime_ns: 0,
        length: 0,
        version: 0,
        class: None,
        target: None,
        etag: None,
        has_access_list: false,
        is_restricted: false,
    }
}
