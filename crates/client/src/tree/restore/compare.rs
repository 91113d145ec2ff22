//! Finds the differences between a directory tree at two revisions.

use std::collections::VecDeque;
use std::sync::Arc;

use coffer_crypto::content::Attrs;
use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;
use coffer_model::object::{HeadLeaf, Kind};
use futures_util::future::{FutureExt, join_all};

use super::{
    Changed, Extra, IN_FLIGHT, Missing, Plan, RollbackProgress, concurrent_change, is_movable,
};
use crate::metadata::inode::{Directory, Found, attrs_and_head, join, open_attributes};
use crate::metadata::verify::{Current, Listing};
use crate::namespace::effects::Audience;
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;

pub(super) const PAGE: u32 = 500;
/// Maximum differences held in memory.
const DIFFERENCES_MAX: usize = 500_000;

struct Comparison<'a> {
    then: &'a Session,
    now: &'a Session,
    tally: &'a mut RollbackProgress,
    plan: Plan,
    /// Missing entries whose current location is still to be looked up.
    unlocated: Vec<Missing>,
    /// Directories still to be compared, each in its earlier and its current state.
    pending: Vec<(RemotePath, Parent, Arc<Directory>)>,
}

/// The directory whose entries are being compared.
struct Parent {
    /// The directory that held the entries at the earlier revision.
    old_directory: Arc<Directory>,
    /// The directory that the entries are restored into.
    inode: InodeId,
    /// The readers of that directory after the rollback.
    audience: Arc<Audience>,
}

impl Parent {
    fn new(old_directory: &Arc<Directory>, audience: Audience) -> Self {
        Self {
            old_directory: Arc::clone(old_directory),
            inode: old_directory.inode,
            audience: Arc::new(audience),
        }
    }
}

pub(super) async fn compare(
    then: &Session,
    now: &Session,
    tally: &mut RollbackProgress,
) -> Result<Plan, ClientError> {
    let path = tally.root.clone();
    let mut comparison = Comparison {
        then,
        now,
        tally,
        plan: Plan::default(),
        unlocated: Vec::new(),
        pending: Vec::new(),
    };
    match then.place(&path, attrs_and_head()).await? {
        Place::Top | Place::ShareAncestor(_) => {
            return Err(ClientError::Invalid {
                what: format!("cannot restore {path}; specify a home directory or a shared folder"),
            });
        }
        Place::Home(root) => {
            comparison.plan.roots.push(root.inode);
            comparison.pending.push((path, Parent::new(&root, now.audience(&root.vault)), root));
        }
        Place::Name(located) => {
            let (old_parent_dir, old) = (Arc::clone(&located.parent), located.live(&path)?);
            if old.kind() != Kind::Directory {
                return Err(ClientError::NotADirectory { what: path.to_string() });
            }
            old.secret.keys()?;
            let located = now.locate(&path, attrs_and_head()).await?;
            let current = located.current().cloned();
            comparison.plan.roots.extend([&old].into_iter().chain(&current).map(Found::inode));
            let parent = Parent::new(&old_parent_dir, now.audience(&located.parent.vault));
            let parent = Parent { inode: located.parent.inode, ..parent };
            comparison.name(path, &parent, Some(old), current)?;
        }
    }
    loop {
        comparison.locate_missing().await?;
        let Some((path, old, current_dir)) = comparison.pending.pop() else {
            return Ok(comparison.plan);
        };
        match comparison.directory(&path, &old, current_dir).await {
            // The user has no access to this directory's history.
            Err(error @ (ClientError::Denied { .. } | ClientError::Invalid { .. }))
                if path != comparison.tally.root && !comparison.is_full() =>
            {
                comparison.tally.fail(&path, error)?
            }
            compared => compared?,
        }
    }
}

impl Comparison<'_> {
    /// Merges the two listings of a directory, which are in the order of their tags.
    async fn directory(
        &mut self,
        path: &RemotePath,
        parent: &Parent,
        current_dir: Arc<Directory>,
    ) -> Result<(), ClientError> {
        let listing = |directory| Listing::of(directory, attrs_and_head(), false, PAGE);
        let mut then = ListingCursor::of(self.then, listing(Arc::clone(&parent.old_directory)));
        let mut now = ListingCursor::of(self.now, listing(current_dir));
        loop {
            let (old_tag, new_tag) = (then.tag().await?, now.tag().await?);
            let next = old_tag.into_iter().chain(new_tag).min();
            let old_entry = if old_tag == next { then.take() } else { None };
            let current = if new_tag == next { now.take() } else { None };
            let Some(found) = old_entry.as_ref().or(current.as_ref()) else {
                // A file whose history was purged looks newly created, so fail to prevent its removal.
                return if then.listing.purged > 0 {
                    self.tally.fail(path, ClientError::Purged)
                } else {
                    Ok(())
                };
            };
            self.name(join(path, &found.name)?, parent, old_entry, current)?;
            if self.unlocated.len() >= IN_FLIGHT {
                self.locate_missing().await?;
            }
            if self.is_full() {
                let what = format!(
                    "more than {DIFFERENCES_MAX} entries differ; restore each subdirectory separately"
                );
                return Err(ClientError::Invalid { what });
            }
        }
    }

    fn name(
        &mut self,
        path: RemotePath,
        parent: &Parent,
        then: Option<Found>,
        now: Option<Found>,
    ) -> Result<(), ClientError> {
        match (then, now) {
            (Some(then), Some(now)) if then.inode() == now.inode() => {
                self.inode(path, then, now, &parent.audience)
            }
            (then, now) => {
                self.plan.extra.extend(now.clone().map(|found| Extra {
                    path: path.clone(),
                    found,
                    has_newer: false,
                }));
                self.unlocated.extend(then.map(|then| Missing {
                    path,
                    parent: parent.inode,
                    then,
                    old_parent: Arc::clone(&parent.old_directory),
                    ancestors_now: Vec::new(),
                    displaced: now,
                    parent_audience: Arc::clone(&parent.audience),
                    widens: false,
                    effects: Vec::new(),
                }));
                Ok(())
            }
        }
    }

    /// Compares two states of one file or directory.
    fn inode(
        &mut self,
        path: RemotePath,
        then: Found,
        now: Found,
        audience: &Audience,
    ) -> Result<(), ClientError> {
        if now.is_closed() {
            return Ok(());
        }
        if then.is_closed() {
            let what = format!("you had no access to {path} at that time");
            return self.tally.fail(&path, ClientError::Denied { what });
        }
        if let (Some(old_dir), Some(current_dir)) = (then.directory(), now.directory()) {
            let parent = Parent::new(old_dir, self.now.audience_in(&now, audience));
            self.pending.push((path.clone(), parent, Arc::clone(current_dir)));
        }
        let heads = then.head.as_ref().zip(now.head.as_ref());
        let payload = |found: &Found| found.attrs.as_ref().map(|attrs| attrs.leaf.payload);
        if heads.is_some_and(|(then, now)| !is_same_content(&then.leaf, &now.leaf))
            || payload(&then) != payload(&now)
                && attributes(self.now, &then)? != attributes(self.now, &now)?
        {
            self.plan.changed.push(Changed { path, then, now });
        }
        Ok(())
    }

    /// Looks up the current location of missing inodes. Skips those that were moved out of the tree, with everything
    /// below them.
    async fn locate_missing(&mut self) -> Result<(), ClientError> {
        let (session, missing) = (self.now, std::mem::take(&mut self.unlocated));
        let found = join_all(
            missing
                .iter()
                .map(|item| session.metadata.current(&item.old_parent, &item.then).boxed()),
        )
        .await;
        let mut located = Vec::new();
        for (mut item, current) in missing.into_iter().zip(found) {
            let is_inside = |current: &Current| {
                // A subdirectory may have taken the place of the directory itself.
                item.path != self.tally.root && self.plan.roots.contains(&current.found.inode())
                    || is_movable(current, &self.plan.roots)
            };
            let current = match current {
                Ok(current) if is_inside(&current) => current,
                Ok(_) | Err(ClientError::Denied { .. }) => {
                    let what = "it was moved out of the directory and was left in its new location"
                        .to_owned();
                    self.tally.record_failure(&item.path, ClientError::Invalid { what });
                    if item.path == self.tally.root {
                        // Nothing is restored, so keep the directory that is currently at the path.
                        self.plan.extra.clear();
                    }
                    continue;
                }
                Err(error) => {
                    self.tally.fail(&item.path, error)?;
                    continue;
                }
            };
            item.ancestors_now = current.live_in.clone().unwrap_or_default();
            let found = &current.found;
            let last_change_sequence = found
                .attrs
                .as_ref()
                .map(|it| it.sequence)
                .max(found.head.as_ref().map(|it| it.sequence));
            if last_change_sequence >= Some(session.metadata.at()) {
                self.tally.keep(&item);
                self.tally.record_failure(&item.path, concurrent_change(&item.path));
                continue;
            }
            located.push((item, current));
        }
        let mut work = Vec::new();
        for (item, current) in &located {
            let displaced = item.displaced.as_ref();
            work.push(
                session.link_effects(current, &item.path, &item.parent_audience, displaced).boxed(),
            );
        }
        let effects = join_all(work).await;
        for ((mut item, current), effects) in located.into_iter().zip(effects) {
            match effects {
                Ok(effects) => item.effects = effects,
                Err(error) => {
                    self.tally.keep(&item);
                    self.tally.fail(&item.path, error)?;
                    continue;
                }
            }
            item.widens = session.widens(&current.found, &item.parent_audience);
            self.inode(item.path.clone(), item.then.clone(), current.found, &item.parent_audience)?;
            self.plan.missing.push(item);
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.plan.missing.len() + self.plan.changed.len() + self.plan.extra.len() > DIFFERENCES_MAX
    }
}

/// Decrypts an entry's attributes. Ciphertexts cannot be compared, as they differ for equal attributes.
pub(super) fn attributes(session: &Session, found: &Found) -> Result<Option<Attrs>, ClientError> {
    let open = |attrs| {
        open_attributes(&session.connection().cluster, found.inode(), found.secret.keys()?, attrs)
    };
    found.attrs.as_ref().map(open).transpose()
}

/// Whether two versions have the same content, as a restored version and its original do.
pub(super) fn is_same_content(one: &HeadLeaf, other: &HeadLeaf) -> bool {
    let HeadLeaf { version, restored, .. } = *other;
    HeadLeaf { version, restored, ..one.clone() } == *other
}

/// A cursor over a directory listing, in tag order.
struct ListingCursor<'a> {
    session: &'a Session,
    listing: Listing,
    page: VecDeque<Found>,
    ended: bool,
}

impl<'a> ListingCursor<'a> {
    fn of(session: &'a Session, listing: Listing) -> Self {
        Self { session, listing, page: VecDeque::new(), ended: false }
    }

    /// Peeks at the next entry's tag. Returns `None` at the end.
    async fn tag(&mut self) -> Result<Option<coffer_model::id::NameTag>, ClientError> {
        while self.page.is_empty() && !self.ended {
            match self.listing.next_page_restarting(&self.session.metadata).await {
                Ok(Some(page)) => self.page = page.into(),
                Ok(None) => self.ended = true,
                // The directory was purged together with its content.
                Err(ClientError::NotFound { .. }) => self.ended = true,
                Err(error) => return Err(error),
            }
        }
        Ok(self.page.front().map(|found| found.key.tag))
    }

    fn take(&mut self) -> Option<Found> {
        self.page.pop_front()
    }
}
