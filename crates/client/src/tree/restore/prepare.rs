//! Restores an item's content before it moves to a location with more readers. Servers hide an item's history from
//! before a move, so the new readers see none of its intermediate versions and files.
//!
//! Items in the trash cannot be modified, and entries that belong elsewhere must not move with the item. Such items are
//! parked: given a temporary name in a directory that adds no readers.

use std::collections::{HashMap, HashSet};

use coffer_crypto::random::random_bytes;
use coffer_model::id::InodeId;
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use futures_util::future::{FutureExt, join_all};

use super::{Changed, Execution, Extra, IN_FLIGHT, Missing, Plan, TEMP_NAME_PREFIX};
use crate::metadata::inode::{join, nothing};
use crate::metadata::verify::Traced;
use crate::namespace::relink::Target;
use crate::session::Session;
use crate::session::base::rebased;
use crate::types::error::ClientError;

/// The differences inside items that gain readers, each paired with that item.
pub(super) struct EarlyDifferences<'a> {
    changed: Vec<(&'a Changed, &'a Missing)>,
    extra: Vec<(&'a Extra, &'a Missing)>,
    /// The items that gain readers, by path.
    items: HashMap<String, &'a Missing>,
}

impl<'a> EarlyDifferences<'a> {
    /// Splits a plan into the early differences and the remaining changed and extra entries.
    pub(super) fn of(plan: &'a Plan) -> (Self, Vec<&'a Changed>, Vec<&'a Extra>) {
        let missing: HashMap<String, &Missing> =
            plan.missing.iter().map(|item| (item.path.exact(), item)).collect();
        let mut items = HashMap::new();
        let mut carrier = |path: &RemotePath, includes_itself: bool| {
            let above = path.prefixes().filter(|above| includes_itself || above != path);
            let nearest = above.filter_map(|above| missing.get(&above.exact()).copied()).last();
            let item = nearest.filter(|item| item.widens)?;
            items.insert(item.path.exact(), item);
            Some(item)
        };
        let (mut changed, mut late_changed) = (Vec::new(), Vec::new());
        for difference in &plan.changed {
            match carrier(&difference.path, true) {
                Some(item) => changed.push((difference, item)),
                None => late_changed.push(difference),
            }
        }
        let (mut extra, mut late_extra) = (Vec::new(), Vec::new());
        for difference in &plan.extra {
            match carrier(&difference.path, false) {
                Some(item) => extra.push((difference, item)),
                None => late_extra.push(difference),
            }
        }
        (Self { changed, extra, items }, late_changed, late_extra)
    }

    /// Whether a name can be linked only after these differences are resolved.
    pub(super) fn holds_back(&self, path: &RemotePath) -> bool {
        !self.items.is_empty()
            && path.prefixes().any(|prefix| self.items.contains_key(&prefix.exact()))
    }
}

impl Execution<'_> {
    /// Resolves the early differences. An item for which that fails is not linked. `held` lists the entries that wait
    /// for this step.
    pub(super) async fn prepare(
        &mut self,
        early: &EarlyDifferences<'_>,
        held: &[&Missing],
    ) -> Result<(), ClientError> {
        let session = self.session;
        let items: Vec<&Missing> =
            held.iter().copied().filter(|it| early.items.contains_key(&it.path.exact())).collect();
        for batch in self.without_failed(&items).chunks(IN_FLIGHT) {
            let work = batch.iter().map(|item| restore_from_trash(session, item).boxed());
            self.note_parked(batch, join_all(work).await)?;
        }
        let directories = items.iter().filter(|item| item.then.kind() == Kind::Directory);
        let directories: HashSet<InodeId> = directories.map(|item| item.then.inode()).collect();
        if !directories.is_empty() {
            for batch in self.without_failed(held).chunks(IN_FLIGHT) {
                let work =
                    batch.iter().map(|item| move_out_of(session, item, &directories).boxed());
                self.note_parked(batch, join_all(work).await)?;
            }
        }
        let mut current_paths = HashMap::new();
        for batch in self.without_failed(&items).chunks(IN_FLIGHT) {
            let traced = join_all(batch.iter().map(|item| trace(session, item).boxed())).await;
            for (item, traced) in batch.iter().zip(traced) {
                match traced {
                    Ok(traced) => _ = current_paths.insert(item.then.inode(), traced.path),
                    Err(error) => self.fail_item(item, error)?,
                }
            }
        }
        let (mut changed, mut extra) = (Vec::new(), Vec::new());
        let place = |item: &Missing| current_paths.get(&item.then.inode()).cloned();
        for (difference, item) in &early.changed {
            let Some(place) = place(item) else { continue };
            changed.push((*difference, rebased(&difference.path, &item.path, place)?));
        }
        for (difference, item) in &early.extra {
            let Some(place) = place(item) else { continue };
            extra.push((*difference, rebased(&difference.path, &item.path, place)?));
        }
        let mut unresolved = self.revert(&changed).await?;
        unresolved.extend(self.remove(&extra).await?);
        for path in unresolved {
            let above = path.prefixes().filter_map(|above| early.items.get(&above.exact()));
            if let Some(item) = above.last() {
                self.skip(item);
            }
        }
        Ok(())
    }

    /// The items that are not at or below one that has failed.
    fn without_failed<'b>(&self, items: &[&'b Missing]) -> Vec<&'b Missing> {
        items.iter().copied().filter(|item| !self.has_failed(&item.path)).collect()
    }

    fn note_parked(
        &mut self,
        items: &[&Missing],
        results: Vec<Result<Parked, ClientError>>,
    ) -> Result<(), ClientError> {
        for (item, result) in items.iter().zip(results) {
            match result {
                Ok(Parked::Safely) => {}
                Ok(Parked::Nowhere) => {
                    let what = "it was changed in a folder with fewer readers, which is in the trash; restore that \
                                folder first";
                    self.tally
                        .record_failure(&item.path, ClientError::Invalid { what: what.to_owned() });
                    self.skip(item);
                }
                Err(error) => self.fail_item(item, error)?,
            }
        }
        Ok(())
    }

    fn fail_item(&mut self, item: &Missing, error: ClientError) -> Result<(), ClientError> {
        self.skip(item);
        self.tally.fail(&item.path, error)
    }
}

enum Parked {
    /// The item has a temporary name, or did not need to move.
    Safely,
    /// Not parked: every candidate directory would give more users read access.
    Nowhere,
}

async fn trace(session: &Session, item: &Missing) -> Result<Traced, ClientError> {
    let then = &item.then;
    session.metadata.retrace(then.inode(), &then.vault, then.secret.keys().ok()).await
}

/// The directories above an item, with their paths, nearest first.
fn ancestors(traced: &Traced) -> Vec<(InodeId, RemotePath)> {
    let paths: Vec<RemotePath> = traced.path.prefixes().collect();
    traced.inodes.iter().copied().rev().zip(paths.into_iter().rev()).skip(1).collect()
}

/// Takes an item out of the trash, as near as possible to where it was deleted.
async fn restore_from_trash(session: &Session, item: &Missing) -> Result<Parked, ClientError> {
    let traced = trace(session, item).await?;
    if traced.is_live {
        return Ok(Parked::Safely);
    }
    park(session, item, ancestors(&traced)).await
}

/// Moves an item out of any of `directories`, which are about to gain readers. Not needed inside a restricted folder.
async fn move_out_of(
    session: &Session,
    item: &Missing,
    directories: &HashSet<InodeId>,
) -> Result<Parked, ClientError> {
    let traced = trace(session, item).await?;
    let above = ancestors(&traced);
    let pairs = above.iter().zip(above.iter().skip(1)).rev();
    let candidate_parents =
        pairs.filter(|((inode, _), _)| traced.is_live && directories.contains(inode));
    let candidate_parents = candidate_parents.map(|(_, parent)| parent.clone()).collect();
    park(session, item, candidate_parents).await.map(|_| Parked::Safely)
}

/// Gives an item a temporary name in the first of these directories that exists and adds no reader.
async fn park(
    session: &Session,
    item: &Missing,
    directories: Vec<(InodeId, RemotePath)>,
) -> Result<Parked, ClientError> {
    let name = format!("{TEMP_NAME_PREFIX}{}", hex::encode(random_bytes::<8>()));
    let name: FileName = name.parse().map_err(|_| ClientError::Stopped)?;
    for (inode, directory) in directories {
        let (path, bound_session) =
            (join(&directory, &name)?, session.within_inode(&directory, inode));
        let mut attempts = session.attempts(path.to_string());
        loop {
            let located = match bound_session.locate_to_link(&path, nothing()).await {
                Err(ClientError::NotFound { .. }) => break,
                located => located?,
            };
            let source = session.metadata.current(&item.old_parent, &item.then).await?;
            if session.widens(&source.found, &session.audience(&located.parent.vault)) {
                break;
            }
            let target = Target { path: &path, located: &located };
            match bound_session.link_displacing(&source, target, Vec::new()).await? {
                Ok(()) => return Ok(Parked::Safely),
                Err(rejection) => session.retry(&mut attempts, rejection, &item.path).await?,
            }
        }
    }
    Ok(Parked::Nowhere)
}
