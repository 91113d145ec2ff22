//! Protects extra directories that were written to after the state being rolled back. The comparison does not look
//! inside them, because a directory is moved to the trash as a whole.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use coffer_model::id::InodeId;
use futures_util::future::{FutureExt, join_all};

use super::apply::is_unchanged;
use super::compare::PAGE;
use super::{IN_FLIGHT, Plan};
use crate::metadata::inode::{Directory, Found, attrs_and_head};
use crate::metadata::verify::Listing;
use crate::session::Session;
use crate::types::error::ClientError;

/// Sets `has_newer` on the extra entries. `compared` reads the state that the plan starts from.
pub(super) async fn mark_newer(
    session: &Session,
    compared: &Session,
    plan: &mut Plan,
) -> Result<(), ClientError> {
    let moving: HashSet<InodeId> = plan.missing.iter().map(|item| item.then.inode()).collect();
    for batch in plan.extra.chunks_mut(IN_FLIGHT) {
        let work = batch.iter().map(|it| has_newer(session, compared, &it.found, &moving).boxed());
        let results = join_all(work).await;
        for (item, result) in batch.iter_mut().zip(results) {
            item.has_newer = match result {
                // The directory became inaccessible, or changed during the listing.
                Err(
                    ClientError::Denied { .. }
                    | ClientError::NotFound { .. }
                    | ClientError::Conflict { .. },
                ) => true,
                result => result?,
            };
        }
    }
    Ok(())
}

/// Whether anything in a directory is new or changed, except in what the rollback moves out of it.
async fn has_newer(
    session: &Session,
    compared: &Session,
    found: &Found,
    moving: &HashSet<InodeId>,
) -> Result<bool, ClientError> {
    let Some(then) = found.directory().filter(|_| !moving.contains(&found.inode())) else {
        return Ok(false);
    };
    let keys = found.secret.keys().ok();
    let traced = session.metadata.retrace(found.inode(), &found.vault, keys).await?;
    let now = traced.entry.filter(|_| traced.is_live).and_then(|(_, it)| it.directory().cloned());
    let mut pending = Vec::from_iter(now.map(|now| (Arc::clone(then), now)));
    while let Some((then, now)) = pending.pop() {
        let earlier = entries(compared, then).await?;
        for (inode, entry) in entries(session, now).await? {
            if moving.contains(&inode) {
                continue;
            }
            let Some(earlier) = earlier.get(&inode).filter(|it| is_unchanged(it, &entry)) else {
                return Ok(true);
            };
            pending.extend(earlier.directory().cloned().zip(entry.directory().cloned()));
        }
    }
    Ok(false)
}

async fn entries(
    session: &Session,
    directory: Arc<Directory>,
) -> Result<HashMap<InodeId, Found>, ClientError> {
    let mut listing = Listing::of(directory, attrs_and_head(), false, PAGE);
    let mut entries = HashMap::new();
    while let Some(page) = listing.next_page_restarting(&session.metadata).await? {
        entries.extend(page.into_iter().map(|found| (found.inode(), found)));
    }
    Ok(entries)
}
