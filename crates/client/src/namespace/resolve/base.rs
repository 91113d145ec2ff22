//! Path resolution relative to the session's base directory. The base is looked up at its last known path, and traced
//! by inode if it has moved.

use coffer_model::name::RemotePath;
use coffer_proto::v1 as pb;

use super::Place;
use crate::metadata::inode::{Directory, Found, Keys, Located, nothing};
use crate::session::Session;
use crate::session::base::{Base, rebased};
use crate::types::error::ClientError;

/// Maximum attempts to follow a base directory that keeps moving.
const FOLLOW_ATTEMPTS: u32 = 8;

impl Session {
    pub(super) async fn place_within(
        &self,
        base: &Base,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Place, ClientError> {
        let depth = path.names().len() - base.path.names().len();
        // Fast path: a direct child of the base directory takes one query.
        if depth == 1
            && let Some(Place::Name(located)) = self.probe(&self.real_path(path)?, want).await?
            && self.is_base(base, &located.parent)
        {
            return Ok(Place::Name(located));
        }
        for _ in 0..FOLLOW_ATTEMPTS {
            let base_path = base.current();
            let place = self.probe(&base_path, if depth == 0 { want } else { nothing() }).await?;
            let directory = match &place {
                Some(Place::Home(root)) => Some(root),
                Some(Place::Name(located)) => located.current().and_then(Found::directory),
                _ => None,
            };
            let directory = directory.filter(|it| self.is_base(base, it)).cloned();
            match (place.zip(directory), path.names().last()) {
                (Some((_, directory)), Some(name)) if depth > 0 => {
                    let (resolved_count, real_path) =
                        (base_path.names().len(), rebased(path, &base.path, base_path)?);
                    match self.walk(directory, &real_path, resolved_count, want).await {
                        // The directory's key was rotated after it was opened.
                        Err(ClientError::Conflict { .. }) => self.metadata.invalidate_shares(),
                        walked => {
                            let ((parent, found), name) = (walked?, name.clone());
                            return Ok(Place::Name(Box::new(Located { parent, name, found })));
                        }
                    }
                }
                (Some((place, _)), _) => return Ok(place),
                // Inodes cannot be traced in a past state.
                (None, _) if self.metadata.is_past() => {
                    return self.place_by_path(path, want).await;
                }
                (None, _) => base.moved_to(self.trace_base(base).await?),
            }
        }
        self.place_by_path(&base.current(), nothing()).await?;
        Err(ClientError::Conflict { what: base.path.to_string() })
    }

    /// Resolves a path. Returns `None` if an ancestor is missing or inaccessible.
    async fn probe(&self, path: &RemotePath, want: pb::Want) -> Result<Option<Place>, ClientError> {
        match self.place_by_path(path, want).await {
            Err(
                ClientError::NotFound { .. }
                | ClientError::NotADirectory { .. }
                | ClientError::Denied { .. },
            ) => Ok(None),
            place => place.map(Some),
        }
    }

    /// Whether `directory` is the base. At a past revision, which is read-only and has older keys, only the inode is
    /// compared.
    fn is_base(&self, base: &Base, directory: &Directory) -> bool {
        match self.metadata.is_past() {
            true => directory.inode == base.inode,
            false => base.admits(&self.connection().cluster, directory),
        }
    }

    /// The current path of the base directory.
    async fn trace_base(&self, base: &Base) -> Result<RemotePath, ClientError> {
        let gone = || ClientError::not_found(&base.path);
        self.metadata.invalidate_shares();
        let traced = match self.metadata.trace(base.inode).await {
            Err(ClientError::NotFound { .. } | ClientError::ReleaseMismatch) => return Err(gone()),
            Err(ClientError::Denied { .. }) => {
                return Err(ClientError::Denied { what: base.path.to_string() });
            }
            traced => traced?,
        };
        // Items cannot move between homes, so a different home means that the base is gone.
        if !traced.is_live || traced.path.home() != base.path.home() {
            return Err(gone());
        }
        match traced.secret.keys()? {
            Keys::Directory(_) => Ok(traced.path),
            _ => Err(ClientError::NotADirectory { what: base.path.to_string() }),
        }
    }
}
