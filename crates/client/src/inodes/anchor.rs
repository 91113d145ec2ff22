//! Tracks a directory across renames, without confusing it with another directory at the same path.

use std::sync::Arc;

use coffer_model::name::RemotePath;

use crate::metadata::inode::{Directory, Keys};
use crate::session::Session;
use crate::types::error::ClientError;
use crate::util::boxed;

/// A handle to a directory, independent of its path.
pub struct Anchor(Arc<Directory>);

impl Session {
    /// Returns a handle to the directory currently at `path`.
    #[boxed]
    pub async fn anchor(&self, path: &RemotePath) -> Result<Anchor, ClientError> {
        self.directory(path).await.map(Anchor)
    }

    /// The current path of a directory; none if it was removed.
    #[boxed]
    pub async fn find_anchor(&self, anchor: &Anchor) -> Result<Option<RemotePath>, ClientError> {
        let Anchor(directory) = anchor;
        let keys = Some(Keys::Directory(directory));
        let traced = match self.metadata.retrace(directory.inode, &directory.vault, keys).await {
            Err(ClientError::NotFound { .. }) => return Ok(None),
            traced => traced?,
        };
        traced.secret.keys()?;
        Ok(traced.is_live.then_some(traced.path))
    }
}
