//! The mount's root directory. The mount follows it across renames, and never confuses it with another directory at its
//! old path.

use coffer_client::{Anchor, ClientError, InodeInfo, Session};
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use parking_lot::Mutex;

use crate::vfs::Vfs;

pub(crate) struct Root {
    path: Mutex<RemotePath>,
    /// Tracks the directory across renames; `None` if it cannot move.
    anchor: Option<Anchor>,
}

impl Root {
    pub(crate) async fn open(
        session: &Session,
        path: &RemotePath,
    ) -> Result<(Self, InodeInfo), ClientError> {
        let what = path.to_string();
        let info = match session.lookup(path, false).await?.info {
            Some(info) if info.kind == Kind::Directory => info,
            Some(_) => return Err(ClientError::NotADirectory { what }),
            None => return Err(ClientError::NotFound { what }),
        };
        let can_move =
            info.id.is_some() && !path.names().is_empty() && session.revision().is_none();
        let anchor = if can_move { Some(session.anchor(path).await?) } else { None };
        Ok((Self { path: Mutex::new(path.clone()), anchor }, info))
    }

    pub(crate) fn path(&self) -> RemotePath {
        self.path.lock().clone()
    }
}

impl Vfs {
    /// Relocates the mounted directory after a path lookup has failed. Returns whether it had moved.
    pub(crate) async fn follow_root(&self) -> bool {
        let Some(anchor) = &self.root.anchor else { return false };
        let old = self.root.path();
        match self.session.find_anchor(anchor).await {
            Ok(Some(new)) if new != old => {
                self.notify(format!("the mounted directory {old} was moved to {new}"));
                *self.root.path.lock() = new;
                true
            }
            Ok(None) => {
                self.notify(format!(
                    "the mounted directory {old} was removed; bring it back with `coffer restore`, or mount again"
                ));
                false
            }
            // Ignore lookup errors: the caller reports its original failure.
            Ok(Some(_)) | Err(_) => false,
        }
    }
}
