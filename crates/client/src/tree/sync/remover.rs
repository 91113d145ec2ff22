//! Applies one removal, after checking that the item is still what was examined. Before a remote removal, it also checks that
//! the local source still lacks the item.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::name::{FileName, RemotePath};
use parking_lot::Mutex;

use crate::file::upload::blocking;
use crate::local::dir::LocalDir;
use crate::local::finder::Finder;
use crate::local::trash::LocalTrash;
use crate::metadata::inode::{attrs_and_head, join};
use crate::session::Session;
use crate::tree::sync::subtree::{Item, Location, Removal, examine};
use crate::types::error::ClientError;
use crate::types::filter::Selection;
use crate::types::options::Guards;

pub(super) struct Remover {
    session: Session,
    selection: Selection,
    root: Arc<LocalDir>,
    pub(super) trash: Arc<LocalTrash>,
    finder: Arc<Mutex<Finder>>,
}

impl Remover {
    pub(super) fn new(session: &Session, selection: &Selection, root: &Arc<LocalDir>) -> Self {
        Self {
            session: session.clone(),
            selection: selection.clone(),
            root: Arc::clone(root),
            trash: Arc::new(LocalTrash::of(Arc::clone(root))),
            finder: Arc::new(Mutex::new(Finder::new(Arc::clone(root)))),
        }
    }

    /// Moves an item to the trash, and renames `staged` to its name.
    pub(super) async fn remove(
        &self,
        removal: &Removal,
        staged: Option<FileName>,
    ) -> Result<(), ClientError> {
        match &removal.location {
            Location::Local { directory, name } => {
                self.remove_local(removal, directory, name, staged).await
            }
            Location::Remote { directory, name } => {
                self.remove_remote(removal, directory, name, staged).await
            }
        }
    }

    /// Removes a staged replacement, and keeps the item as it is.
    pub(super) async fn discard(
        &self,
        location: &Location,
        staged: FileName,
    ) -> Result<(), ClientError> {
        match location {
            Location::Remote { directory, .. } => {
                self.session.remove(&join(directory, &staged)?, true).await
            }
            Location::Local { directory, .. } => {
                let (root, trash) = (Arc::clone(&self.root), Arc::clone(&self.trash));
                let (directory, staged) = (directory.clone(), OsString::from(staged.as_str()));
                blocking(move || trash.edit(&root.descend(&directory)?, |dir| dir.remove(&staged)))
                    .await
            }
        }
    }

    async fn remove_local(
        &self,
        removal: &Removal,
        directory: &Path,
        name: &OsStr,
        staged: Option<FileName>,
    ) -> Result<(), ClientError> {
        let owned = || (PathBuf::from(directory), name.to_owned());
        let (root, (directory, name)) = (Arc::clone(&self.root), owned());
        let (item, dir, state) = blocking(move || {
            let dir = root.descend(&directory)?;
            let seen = Box::new(dir.seen(&name)?);
            let state = seen.state;
            Ok((Item::Local { dir: Arc::clone(&dir), directory, name, seen }, dir, state))
        })
        .await?;
        self.expect_unchanged(removal, item).await?;
        let (trash, (directory, name)) = (Arc::clone(&self.trash), owned());
        blocking(move || {
            trash.take(&directory, &name, state)?;
            let Some(staged) = staged else { return Ok(()) };
            trash.edit(&dir, |dir| dir.rename(OsStr::new(staged.as_str()), &name, None))
        })
        .await
    }

    async fn remove_remote(
        &self,
        removal: &Removal,
        directory: &RemotePath,
        name: &FileName,
        staged: Option<FileName>,
    ) -> Result<(), ClientError> {
        let (session, path) = (&self.session, join(directory, name)?);
        let found = Box::new(session.locate(&path, attrs_and_head()).await?.live(&path)?);
        let etag = found.etag();
        let item = Item::Remote { directory: directory.clone(), found, source_has_symlinks: true };
        self.expect_unchanged(removal, item).await?;

        let (finder, relative_path) = (Arc::clone(&self.finder), removal.path.clone());
        let follow = move || finder.lock().follow(&relative_path);
        let source = blocking(follow).await?.kind();
        if source.is_some_and(|kind| staged.is_none() || kind == removal.kind) {
            let what = self.root.path().join(&removal.path).display().to_string();
            return Err(ClientError::Conflict { what });
        }

        session.remove_if(&path, true, &etag).await?;
        let Some(staged) = staged else { return Ok(()) };
        let target_absent = Guards { source: None, target: Some(String::new()) };
        let renamed = session.rename_if(&join(directory, &staged)?, &path, &target_absent).await;
        if renamed.is_err() {
            session.undelete(&path).await?;
        }
        renamed.map(drop)
    }

    async fn expect_unchanged(&self, removal: &Removal, item: Item) -> Result<(), ClientError> {
        let current = examine(&self.session, &self.selection, removal.path.clone(), item).await?;
        match current.complete_removal(&removal.path) {
            Some(current) if current.digest == removal.digest => Ok(()),
            _ => Err(ClientError::Conflict { what: removal.path.clone() }),
        }
    }
}
