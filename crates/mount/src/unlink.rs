//! Removing and renaming names. The client engine decides which of these would affect an access list.

use std::sync::Arc;

use coffer_client::{ClientError, Guards};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use fuser::Errno;

use crate::error::{Error, Result};
use crate::inode::Inode;
use crate::open_files::FileGuard;
use crate::vfs::Vfs;

/// A name in a directory.
type Name<'a> = (&'a Arc<Inode>, &'a FileName);

impl Vfs {
    pub(crate) async fn unlink(&self, parent: u64, name: &FileName) -> Result<()> {
        let parent = self.inodes.get(parent)?;
        self.check_writable(&parent)?;
        let path = self.path(&parent)?.join(name.clone())?;
        self.drain_queue(&path).await;
        let uncommitted = self.uncommitted_at(&parent, name);
        let was_new = uncommitted.is_some();
        let inode = match uncommitted {
            Some(inode) => inode,
            None => self.check_removable((&parent, name)).await?,
        };
        self.check_replacement_stored(&path, Some(&inode))?;
        let mut file = self.prepare_removal(&inode).await?;
        let is_stored = match &file.draft {
            Some(draft) if draft.is_new() => {
                draft.may_exist()
                    && self
                        .session
                        .lookup(&path, false)
                        .await?
                        .info
                        .is_some_and(|it| it.id == draft.info().id)
            }
            // The new file has been committed meanwhile, perhaps as a conflict copy under another name.
            _ if was_new => return Err(Errno::ESTALE.into()),
            _ => true,
        };
        if is_stored {
            self.session.remove(&path, false).await?;
        }
        mark_removed(&mut file);
        parent.entries_changed();
        Ok(())
    }

    pub(crate) async fn rmdir(&self, parent: u64, name: &FileName) -> Result<()> {
        let parent = self.inodes.get(parent)?;
        self.check_writable(&parent)?;
        self.commit_attributes().await?;
        let inode = self.check_removable((&parent, name)).await?;
        let mut directory = self.prepare_removal(&inode).await?;
        self.session.rmdir(&self.path(&parent)?.join(name.clone())?).await?;
        mark_removed(&mut directory);
        parent.entries_changed();
        Ok(())
    }

    pub(crate) async fn rename(
        &self,
        from: (u64, &FileName),
        to: (u64, &FileName),
        no_replace: bool,
    ) -> Result<Arc<Inode>> {
        let (old_parent, new_parent) = (self.inodes.get(from.0)?, self.inodes.get(to.0)?);
        let (from, to) = ((&old_parent, from.1), (&new_parent, to.1));
        self.check_writable(&old_parent)?;
        self.check_writable(&new_parent)?;
        let paths = || -> Result<_> {
            Ok((self.path(from.0)?.join(from.1.clone())?, self.path(to.0)?.join(to.1.clone())?))
        };
        let (old, new) = paths()?;
        if old.home() != new.home() {
            // `EXDEV` makes programs copy the item and remove the original.
            self.check_movable(from, to, no_replace).await?;
            return Err(Errno::EXDEV.into());
        }
        self.drain_queue(&new).await;
        let shared = self.paths.read().await;
        let (source, mut target) = self.check_movable(from, to, no_replace).await?;
        if target.as_ref().is_some_and(|target| target.number == source.number) {
            return Ok(source);
        }
        self.check_replacement_stored(&new, target.as_deref())?;
        // Commit the new content before the rename replaces the old.
        let mut file = self.lock_file(&source).await;
        let was_dirty = file.is_dirty();
        file.commit().await?;
        drop(file);
        if was_dirty {
            let found;
            (found, target) = self.check_movable(from, to, no_replace).await?;
            // After a conflict, the name may belong to another machine's file.
            if found.info().id != source.info().id {
                return Err(Errno::EBUSY.into());
            }
        }
        let (_shared, _exclusive) = if source.info().kind == Kind::Directory {
            drop(shared);
            let exclusive = self.paths.write().await;
            // Queued attributes are stored by path, and more may have been queued meanwhile.
            self.commit_attributes().await?;
            (None, Some(exclusive))
        } else {
            (Some(shared), None)
        };
        let mut replaced = match &target {
            Some(target) => Some(self.prepare_removal(target).await?),
            None => None,
        };
        let (old, new) = paths()?;
        self.record_name(&new_parent, to.1);
        let guards = Guards { source: None, target: no_replace.then(String::new) };
        let effects =
            self.session.rename_if(&old, &new, &guards).await.map_err(|error| match error {
                ClientError::Conflict { .. } if no_replace => Errno::EEXIST.into(),
                error => Error::from(error),
            })?;
        replaced.iter_mut().for_each(mark_removed);
        source.moved(Some((Arc::clone(&new_parent), to.1.clone())));
        old_parent.entries_changed();
        new_parent.entries_changed();
        for effect in effects {
            self.notify(format!(
                "moving {old} changed who can access {}; see `coffer access`",
                effect.path
            ));
        }
        Ok(source)
    }

    /// Looks up the stored inode under a name. Fails if removing it would affect an access list.
    async fn check_removable(&self, (parent, name): Name<'_>) -> Result<Arc<Inode>> {
        let (inode, lookup) = Box::pin(self.remote_lookup(parent, name, false)).await?;
        if let Some(risk) = self.session.removal_risk(&lookup) {
            return Err(Error::Access(risk));
        }
        Ok(inode.ok_or(Errno::ENOENT)?)
    }

    /// The source and target inodes of a rename. Fails if it would affect an access list.
    async fn check_movable(
        &self,
        from: Name<'_>,
        to: Name<'_>,
        no_replace: bool,
    ) -> Result<(Arc<Inode>, Option<Arc<Inode>>)> {
        let find = async |(parent, name): Name<'_>| {
            let uncommitted = self.uncommitted_at(parent, name);
            let (stored, lookup) = Box::pin(self.remote_lookup(parent, name, false)).await?;
            Ok::<_, Error>((uncommitted.or(stored), lookup))
        };
        let ((source, old), (target, new)) = tokio::try_join!(find(from), find(to))?;
        let source = source.ok_or(Errno::ENOENT)?;
        if no_replace && target.is_some() {
            return Err(Errno::EEXIST.into());
        }
        if target.as_ref().is_none_or(|target| target.number != source.number)
            && let Some(risk) = self.session.move_risk(&old, &new).await?
        {
            return Err(Error::Access(risk));
        }
        Ok((source, target))
    }

    /// Fails if an unstored file may be the only copy of the item being removed. With `--write-back`, `close` succeeds
    /// before a file is stored, and a program may then remove the original.
    fn check_replacement_stored(&self, path: &RemotePath, removed: Option<&Inode>) -> Result<()> {
        let unstored = self.homes.unstored_before(path, removed);
        let Some((unstored, errno)) = unstored.filter(|_| self.options.write_back) else {
            return Ok(());
        };
        self.notify(format!("{path} stays as it is, because {unstored} is not stored"));
        Err(errno.into())
    }

    /// Locks an inode that is about to be unlinked.
    async fn prepare_removal(&self, inode: &Arc<Inode>) -> Result<FileGuard<'_>> {
        if !self.uncommitted_in(inode.number).is_empty() {
            return Err(Errno::ENOTEMPTY.into());
        }
        let mut file = self.lock_file(inode).await;
        if file.handles > 0 {
            // If this fails, open handles may fail too, but the name can still be removed.
            file.draft()?.prepare_unlink().await.ok();
        }
        Ok(file)
    }
}

fn mark_removed(file: &mut FileGuard<'_>) {
    if let Some(draft) = &mut file.draft {
        draft.unlinked();
    }
    file.inode.moved(None);
}
