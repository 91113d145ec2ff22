//! Applies one difference of a rollback. Each function reads the current state with current keys, and fails with a
//! conflict if it differs from what was compared.

use std::collections::HashSet;

use coffer_model::id::InodeId;
use coffer_model::name::RemotePath;

use super::compare::{attributes, is_same_content};
use super::{Changed, Extra, Missing, concurrent_change, is_movable};
use crate::file::restore::restore_version_op;
use crate::metadata::inode::{Found, attrs_and_head};
use crate::namespace::names::head_guard;
use crate::namespace::relink::Target;
use crate::session::Session;
use crate::types::error::ClientError;

/// Links a file or directory under its earlier name, replacing `displaced`.
pub(super) async fn link(
    session: &Session,
    item: &Missing,
    displaced: Option<&Found>,
    roots: &[InodeId],
) -> Result<(), ClientError> {
    let path = &item.path;
    let mut attempts = session.attempts(path.to_string());
    loop {
        let located = session.locate_to_link(path, attrs_and_head()).await?;
        if located.current().is_some_and(|found| found.inode() == item.then.inode()) {
            return Ok(());
        }
        let source = session.metadata.current(&item.old_parent, &item.then).await?;
        let is_as_compared = located.parent.inode == item.parent
            && located
                .current()
                .is_none_or(|found| displaced.is_some_and(|it| is_unchanged(it, found)))
            && is_movable(&source, roots);
        if !is_as_compared {
            return Err(concurrent_change(path));
        }
        let guards = located.current().and_then(head_guard).into_iter().collect();
        match session.link_displacing(&source, Target { path, located: &located }, guards).await? {
            Ok(()) => return Ok(()),
            Err(rejection) => session.retry(&mut attempts, rejection, path).await?,
        }
    }
}

/// Gives the file or directory at `path` its earlier content and attributes.
pub(super) async fn revert(
    session: &Session,
    item: &Changed,
    path: &RemotePath,
) -> Result<(), ClientError> {
    let Changed { then, now, .. } = item;
    let mut attempts = session.attempts(path.to_string());
    loop {
        let located = session.locate_to_change(path, attrs_and_head()).await?;
        let found = located
            .current()
            .filter(|found| found.inode() == then.inode())
            .ok_or_else(|| concurrent_change(path))?;
        let mut ops = Vec::new();
        if let (Some(wanted), Some(current)) = (&then.head, &found.head)
            && !is_same_content(&wanted.leaf, &current.leaf)
        {
            if !is_unchanged(now, found) {
                return Err(concurrent_change(path));
            }
            ops.push(restore_version_op(found, wanted, current));
        }
        if let (Some(wanted), Some(current)) = (attributes(session, then)?, &found.attrs)
            && attributes(session, found)?.as_ref() != Some(&wanted)
        {
            if now.attrs.as_ref().is_none_or(|compared| compared.hash != current.hash) {
                return Err(concurrent_change(path));
            }
            ops.push(session.attrs_op(
                &found.vault,
                found.inode(),
                found.secret.keys()?,
                current,
                &|attrs| *attrs = wanted.clone(),
            )?);
        }
        if ops.is_empty() {
            return Ok(());
        }
        match session.apply_guarded(ops).await? {
            Ok(_) => return Ok(()),
            Err(rejection) => session.retry(&mut attempts, rejection, path).await?,
        }
    }
}

/// Removes an extra name, unless linking has already freed or replaced it.
pub(super) async fn remove(
    session: &Session,
    item: &Extra,
    path: &RemotePath,
    linked: &HashSet<InodeId>,
    is_kept: bool,
) -> Result<(), ClientError> {
    let located = session.locate(path, attrs_and_head()).await?;
    match located.current().filter(|found| !linked.contains(&found.inode())) {
        None => Ok(()),
        Some(found) if item.has_newer || !is_unchanged(&item.found, found) => {
            Err(concurrent_change(path))
        }
        Some(_) if is_kept => Err(ClientError::Invalid {
            what: "not removed, because other files could not be restored".to_owned(),
        }),
        Some(found) => session.remove_if(path, true, &found.etag()).await,
    }
}

/// Whether two entries have the same inode and version. Entry hashes are not compared, because a key rotation changes
/// them.
pub(super) fn is_unchanged(compared: &Found, found: &Found) -> bool {
    let state = |it: &Found| (it.inode(), it.head.as_ref().map(|head| head.hash));
    state(compared) == state(found)
}
