//! Path resolution and retry policy for all writes. Resolving a path rotates the keys that a revoked user may know,
//! before anything is encrypted with them.

use coffer_model::name::RemotePath;
use coffer_model::op::Rejection;
use coffer_proto::v1 as pb;

use crate::metadata::inode::{Directory, Found, Located};
use crate::namespace::resolve::Place;
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;
use crate::util::conflict::ConflictRetry;

/// Maximum key rotation rounds per write while access keeps changing.
const ROTATION_ATTEMPTS: u32 = 32;

impl Session {
    /// Resolves a path whose content, attributes or access list are to change.
    #[boxed]
    pub(crate) async fn place_to_change(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Place, ClientError> {
        let place = self.place_rotated(path, want).await?;
        let is_exposed = match &place {
            Place::Home(root) => root.is_exposed,
            Place::Name(it) => it.current().map_or(it.parent.is_exposed, |found| found.is_exposed),
            Place::Top | Place::ShareAncestor(_) => false,
        };
        // The user may not rotate the key, and so may not write.
        if is_exposed { Err(ClientError::Denied { what: path.to_string() }) } else { Ok(place) }
    }

    /// Like [`Self::place_to_change`], for a directory entry.
    pub(crate) async fn locate_to_change(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Located, ClientError> {
        self.place_to_change(path, want).await?.named(path)
    }

    /// Resolves an entry that is to be created, moved or replaced. The entry's own key is not used.
    pub(crate) async fn locate_to_link(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Located, ClientError> {
        let located = self.place_rotated(path, want).await?.named(path)?;
        if located.parent.is_exposed && located.current().is_none() {
            return Err(ClientError::Denied { what: path.to_string() });
        }
        Ok(located)
    }

    /// Resolves a path after rotating the exposed keys along it, as far as the user may.
    pub(crate) async fn place_rotated(
        &self,
        path: &RemotePath,
        want: pb::Want,
    ) -> Result<Place, ClientError> {
        for _ in 0..ROTATION_ATTEMPTS {
            let place = self.place(path, want).await?;
            let is_due = match &place {
                Place::Home(root) => self.needs_rotation(root, None),
                Place::Name(located) => self.needs_rotation(&located.parent, located.current()),
                Place::Top | Place::ShareAncestor(_) => false,
            };
            if !is_due {
                return Ok(place);
            }
            Box::pin(self.rotate_along(&self.real_path(path)?)).await?;
        }
        Err(ClientError::Conflict { what: path.to_string() })
    }

    /// Whether a write to a directory that was opened earlier must resolve its path first.
    pub(crate) fn must_resolve(&self, parent: &Directory, found: Option<&Found>) -> bool {
        let found = found.filter(|found| found.is_live());
        found.map_or(parent.is_exposed, |found| found.is_exposed)
            || self.needs_rotation(parent, found)
    }

    fn needs_rotation(&self, parent: &Directory, found: Option<&Found>) -> bool {
        self.is_rotation_due(&parent.vault, parent.is_exposed)
            || found.is_some_and(|found| self.is_rotation_due(&found.vault, found.is_exposed))
    }

    /// Backs off before a retry if the op was rejected because of a concurrent change. Any other rejection becomes an
    /// error.
    pub(crate) async fn retry(
        &self,
        attempts: &mut ConflictRetry,
        rejection: Rejection,
        path: &RemotePath,
    ) -> Result<(), ClientError> {
        match rejection {
            Rejection::Conflict { .. } | Rejection::ReceiptsExpired => {}
            Rejection::AccessChanged | Rejection::KeysStale => self.metadata.invalidate_shares(),
            Rejection::NotFound if attempts.allows_missing() => self.metadata.invalidate_shares(),
            rejection => return Err(ClientError::rejected(rejection, &path.to_string())),
        }
        attempts.next_attempt().await
    }
}
