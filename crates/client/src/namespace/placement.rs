//! Placement of copied and re-created items. The destination is resolved once and tracked by inode. A copy of a
//! restricted item is restricted before its content is written, if the user is allowed to restrict it.

use std::sync::Arc;

use coffer_model::name::RemotePath;
use coffer_model::object::Role;

use crate::metadata::inode::{Directory, Found, attrs_and_head, nothing};
use crate::metadata::verify::Vault;
use crate::namespace::acl::sharing::AccessChange;
use crate::namespace::effects::{Audience, is_restricted};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// The readers of items created in a directory, which need not exist yet.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) audience: Audience,
    /// The readers of a restricted item in the directory, or `None` if the user may not restrict items there.
    restricted: Option<Audience>,
}

impl Site {
    /// The readers inside a new copy of an item, and whether the copy must be restricted.
    pub(crate) fn of_new(&self, is_original_restricted: bool) -> (Self, bool) {
        match self.restricted.clone().filter(|_| is_original_restricted) {
            Some(audience) => (Self { audience, ..self.clone() }, true),
            None => (self.clone(), false),
        }
    }
}

/// The resolved destination of a write.
pub(crate) struct Destination {
    /// The session whose base is `directory`.
    pub(crate) session: Session,
    /// The deepest existing directory above the path; for the root of a home or share, that root.
    pub(crate) directory: Arc<Directory>,
    /// Missing directories between `directory` and the path, outermost first.
    pub(crate) missing: Vec<RemotePath>,
    /// The existing entry at the path. `None` for the root of a home or share.
    pub(crate) current: Option<Found>,
    pub(crate) is_root: bool,
}

impl Destination {
    /// The share or home that a write to the path goes to.
    pub(crate) fn vault(&self) -> &Arc<Vault> {
        self.current.as_ref().map_or(&self.directory.vault, |found| &found.vault)
    }
}

/// The etag precondition for overwriting a restricted file. Without it, the write could create a new file that all the
/// directory's readers can open.
pub(crate) fn guard_of(current: Option<&Found>) -> Option<String> {
    current.filter(|found| is_restricted(found.inode(), &found.vault)).map(Found::etag)
}

impl Session {
    /// Returns a session [based](Self::within) at the deepest existing directory above `path`, so that a dry run and
    /// the real operation use the same destination.
    #[boxed]
    pub async fn pin(&self, path: &RemotePath) -> Result<Self, ClientError> {
        Ok(self.destination(path).await?.session)
    }

    pub(crate) async fn destination(&self, path: &RemotePath) -> Result<Destination, ClientError> {
        let (mut current_path, mut missing) = (path.clone(), Vec::new());
        let (directory, current, base) = loop {
            let parent = current_path.split().map(|(parent, _)| parent);
            match (self.place(&current_path, attrs_and_head()).await, parent) {
                (Err(ClientError::NotFound { .. }), Some(parent))
                    if self
                        .base_of(&current_path)
                        .is_none_or(|base| !parent.contains(&base.path)) =>
                {
                    missing.insert(0, parent.clone());
                    current_path = parent;
                }
                (Err(error), _) => return Err(error),
                (Ok(Place::Name(located)), Some(parent)) => {
                    let current = located.current().filter(|_| missing.is_empty()).cloned();
                    break (located.parent, current, parent);
                }
                (Ok(_), _) => break (self.directory(&current_path).await?, None, current_path),
            }
        };
        let is_root = base == *path;
        let session = match self.base_of(path) {
            // The user cannot access the parent of an individually shared file, so it cannot be the base.
            _ if directory.is_inaccessible() => self.clone(),
            Some(session_base) if session_base.path == *path => self.clone(),
            _ => self.within_directory(&base, &directory),
        };
        Ok(Destination { session, directory, missing, current, is_root })
    }

    pub(crate) fn site(&self, vault: &Vault) -> Site {
        let may_restrict = self.connection().role_in(vault) >= Some(Role::Admin);
        let restricted = may_restrict.then(|| self.restricted_audience(vault));
        Site { audience: self.audience(vault), restricted }
    }

    /// Rejects a dry run whose operation the servers would reject for the user's role.
    pub(crate) fn check_writable(
        &self,
        vault: &Vault,
        path: &RemotePath,
    ) -> Result<(), ClientError> {
        if vault.effective_chain().any(|vault| self.may_write(vault)) {
            return Ok(());
        }
        Err(ClientError::Denied { what: path.to_string() })
    }

    /// Creates a directory, or reuses one created concurrently, and returns a session based at it.
    pub(crate) async fn enter_new_directory(
        &self,
        path: &RemotePath,
        attributes: (u32, i64),
        restricts: bool,
    ) -> Result<Self, ClientError> {
        let located = self.locate_to_link(path, nothing()).await?;
        let directory = self.make_directory(located, path, !restricts, attributes).await?;
        if directory.vault.inode() == directory.inode {
            // The existing directory has its own access list, which the caller has not accounted for.
            return Err(ClientError::Conflict { what: path.to_string() });
        }
        let inner_session = self.within_directory(path, &directory);
        if restricts && let Err(error) = inner_session.restrict(path).await {
            // Best-effort cleanup: report the original error.
            let _ = inner_session.rmdir(path).await;
            return Err(error);
        }
        Ok(inner_session)
    }

    /// Restricts a new item to the user.
    pub(crate) async fn restrict(&self, path: &RemotePath) -> Result<(), ClientError> {
        self.change_access(path, &AccessChange::Restrict(true)).await.map(drop)
    }
}
