//! Looking up, creating, removing and renaming names.

use std::sync::Arc;
use std::time::Instant;

use coffer_client::{AttrChange, ClientError, Guards, Vacancy};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use fuser::{Errno, Owner};
use nix::libc::S_ISGID;

use crate::error::{Error, Result};
use crate::inode::{HISTORY, Inode, ROOT, hash_of, lock, now_ns};
use crate::open_files::FileGuard;
use crate::vfs::Vfs;

/// The unlisted directory in the root whose entries are past states of the mount.
const HISTORY_NAME: &str = ".coffer-at";

/// What a new inode is.
pub(crate) enum NewFile<'a> {
    /// A regular file that is being opened.
    Open {
        exclusive: bool,
    },
    /// An empty file, which may stand for a FIFO, socket or device.
    Node(Option<(u32, u32)>),
    Symlink(&'a [u8]),
}

impl Vfs {
    /// Finds a name for the kernel, which then holds a reference to it.
    pub(crate) async fn lookup(&self, parent: u64, name: &FileName) -> Result<Arc<Inode>> {
        match parent {
            ROOT if name.as_str() == HISTORY_NAME => self.inodes.get(HISTORY),
            HISTORY => Box::pin(self.look_up_moment(name)).await,
            _ => {
                Ok(self.find(&self.inodes.get(parent)?, name, true).await?.ok_or(Errno::ENOENT)?)
            }
        }
    }

    async fn look_up_moment(&self, name: &FileName) -> Result<Arc<Inode>> {
        let past = async {
            let past = match self.moments.get(name) {
                Some(past) => past,
                None => {
                    Arc::new(self.session.as_of((self.options.parse_moment)(name.as_str())?).await?)
                }
            };
            Ok((past.lookup(&self.options.root, false).await?.info, past))
        };
        match past.await {
            Ok((Some(info), past)) if info.kind == Kind::Directory => {
                self.moments.insert(name.clone(), Arc::clone(&past));
                Ok(self.inodes.past_root(past, info))
            }
            Ok(_) | Err(ClientError::NotFound { .. }) => Err(Errno::ENOENT.into()),
            Err(error @ ClientError::Invalid { .. }) => {
                self.notify(format!("{HISTORY_NAME}: {error}"));
                Err(Errno::ENOENT.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn find(
        &self,
        parent: &Arc<Inode>,
        name: &FileName,
        is_counted: bool,
    ) -> Result<Option<Arc<Inode>>> {
        let uncommitted = lock(&self.uncommitted).get(&key(parent, name)).cloned();
        if let Some(inode) = uncommitted {
            if is_counted {
                self.inodes.count(&inode);
            }
            return Ok(Some(inode));
        }
        let own = self.own_directories.get(&parent.number);
        if own.is_some_and(|names| !lock(&names).contains(&hash_of(name))) {
            return Ok(None);
        }
        Box::pin(self.ask(parent, name, is_counted)).await
    }

    /// Asks the cluster for a name, and remembers it if it is free.
    async fn ask(
        &self,
        parent: &Arc<Inode>,
        name: &FileName,
        is_counted: bool,
    ) -> Result<Option<Arc<Inode>>> {
        self.check_reachable()?;
        let asked = Instant::now();
        let lookup =
            self.session_of(parent).lookup(&self.path(parent)?.join(name.clone())?, false).await?;
        self.check_directory(parent, lookup.parent())?;
        if let Some(info) = lookup.info {
            return Ok(Some(self.inodes.child((parent, name), info, asked, is_counted)));
        }
        if let Some(vacancy) = lookup.vacancy() {
            self.vacancies.insert(parent.number, Arc::new(vacancy));
        }
        Ok(None)
    }

    /// Fails if the path of a directory has led to another one. The mounted directory itself follows its path.
    pub(crate) fn check_directory(
        &self,
        directory: &Inode,
        found: Option<coffer_model::id::InodeId>,
    ) -> Result<()> {
        let state = directory.state();
        if state.link.is_some()
            && state.info.id.zip(found).is_some_and(|(known, found)| known != found)
        {
            return Err(Errno::ESTALE.into());
        }
        Ok(())
    }

    /// Prepares the creation of a name that the kernel has just found to be free.
    async fn vacancy(&self, parent: &Arc<Inode>, name: &FileName) -> Result<(Vacancy, RemotePath)> {
        self.check_writable(parent)?;
        self.check_accepting()?;
        let path = self.path(parent)?.join(name.clone())?;
        let cached = || self.vacancies.get(&parent.number)?.at(path.clone());
        let mut vacancy = cached();
        if vacancy.is_none() {
            if Box::pin(self.ask(parent, name, false)).await?.is_some() {
                return Err(Errno::ESTALE.into());
            }
            vacancy = self.vacancies.get(&parent.number).map(|it| it.at_any_age(path.clone()));
        }
        self.name_used(parent, name);
        Ok((vacancy.ok_or(Errno::EACCES)?, path))
    }

    fn name_used(&self, parent: &Inode, name: &FileName) {
        if let Some(names) = self.own_directories.get(&parent.number) {
            lock(&names).insert(hash_of(name));
        }
    }

    /// The owner to store for a new inode, and whether its directory has the setgid bit.
    fn new_owner(&self, parent: &Inode, caller: Owner) -> (Option<(u32, u32)>, bool) {
        let info = parent.info();
        let inherits = info.mode & S_ISGID != 0;
        let group = if inherits { info.owner.unwrap_or(self.owner).1 } else { caller.gid };
        (self.options.owners.then_some((caller.uid, group)), inherits)
    }

    pub(crate) async fn create(
        &self,
        (parent, name): (u64, &FileName),
        new: NewFile<'_>,
        mode: u32,
        caller: Owner,
    ) -> Result<Arc<Inode>> {
        let parent = self.inodes.get(parent)?;
        let (vacancy, _) = self.vacancy(&parent, name).await?;
        let (kind, special) = match new {
            NewFile::Open { .. } => (Kind::File, None),
            NewFile::Node(special) => (Kind::File, special),
            NewFile::Symlink(_) => (Kind::Symlink, None),
        };
        let exclusive = !matches!(new, NewFile::Open { exclusive: false });
        let mut draft = self.session.create_draft(vacancy, kind, exclusive, &self.budget)?;
        if let NewFile::Symlink(target) = new {
            Box::pin(draft.write(0, target)).await?;
        }
        let (owner, _) = self.new_owner(&parent, caller);
        draft.change_attributes(AttrChange {
            mode: Some(mode),
            owner,
            special,
            ..AttrChange::default()
        })?;

        let inode = self.inodes.child((&parent, name), draft.info(), Instant::now(), true);
        let mut file = self.lock_file(&inode).await;
        (file.draft, file.new_name) = (Some(draft), Some(key(&parent, name)));
        lock(&self.uncommitted).insert(key(&parent, name), Arc::clone(&inode));
        if exclusive {
            file.mark_written();
        }
        if matches!(new, NewFile::Open { .. }) {
            (file.handles, file.writers) = (1, 1);
        } else if !file.try_queue()
            && let Err(error) = file.commit().await
        {
            file.discard();
            self.inodes.forget(inode.number, 1);
            return Err(error);
        }
        parent.entries_changed();
        drop(file);
        Ok(inode)
    }

    pub(crate) async fn mkdir(
        &self,
        (parent, name): (u64, &FileName),
        mode: u32,
        caller: Owner,
    ) -> Result<Arc<Inode>> {
        let parent = self.inodes.get(parent)?;
        let (vacancy, path) = self.vacancy(&parent, name).await?;
        let (owner, inherits) = self.new_owner(&parent, caller);
        let mode = if inherits { mode | S_ISGID } else { mode };
        let (mut info, inside) = self.session.create_directory(vacancy, mode, now_ns()).await?;
        parent.entries_changed();
        if owner.is_some() {
            self.session
                .change_attributes(&path, &AttrChange { owner, ..AttrChange::default() })
                .await?;
            info.owner = owner;
        }
        let inode = self.inodes.child((&parent, name), info, Instant::now(), true);
        if let Some(inside) = inside {
            self.vacancies.insert(inode.number, Arc::new(inside));
        }
        if self.options.write_back {
            self.own_directories.insert(inode.number, Arc::default());
        }
        Ok(inode)
    }

    pub(crate) async fn unlink(&self, parent: u64, name: &FileName) -> Result<()> {
        let parent = self.inodes.get(parent)?;
        self.check_writable(&parent)?;
        let inode = self.find(&parent, name, false).await?.ok_or(Errno::ENOENT)?;
        // A queued file may be the replacement for this one. Removing the file that blocks the queue is how to unblock it.
        if self.lock_file(&inode).await.failed_at.is_none() {
            self.drain_queue().await?;
        }
        let path = self.path(&parent)?.join(name.clone())?;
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
            _ => true,
        };
        if is_stored {
            self.session.remove(&path, false).await?;
        }
        removed(&mut file);
        parent.entries_changed();
        Ok(())
    }

    pub(crate) async fn rmdir(&self, parent: u64, name: &FileName) -> Result<()> {
        let parent = self.inodes.get(parent)?;
        self.check_writable(&parent)?;
        let inode = self.find(&parent, name, false).await?.ok_or(Errno::ENOENT)?;
        self.commit_attributes().await?;
        let mut directory = self.prepare_removal(&inode).await?;
        self.session.rmdir(&self.path(&parent)?.join(name.clone())?).await?;
        removed(&mut directory);
        parent.entries_changed();
        Ok(())
    }

    /// Locks an inode that is about to lose its name.
    async fn prepare_removal(&self, inode: &Arc<Inode>) -> Result<FileGuard<'_>> {
        self.check_not_shared(inode)?;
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

    /// An editor that saves by renaming would silently drop a file's own access list.
    fn check_not_shared(&self, inode: &Arc<Inode>) -> Result<()> {
        let info = inode.info();
        if info.has_access_list && info.kind != Kind::Directory {
            let path = self.path(inode)?;
            self.notify(format!("{path} has its own access list; write to it in place, or use `coffer mv` or `coffer rm`"));
            return Err(Errno::EBUSY.into());
        }
        Ok(())
    }

    pub(crate) fn uncommitted_in(&self, directory: u64) -> Vec<(String, Arc<Inode>)> {
        let all = lock(&self.uncommitted);
        let inside =
            all.range((directory, String::new())..).take_while(|((at, _), _)| *at == directory);
        inside.map(|((_, name), inode)| (name.clone(), Arc::clone(inode))).collect()
    }

    pub(crate) async fn rename(
        &self,
        from: (u64, &FileName),
        to: (u64, &FileName),
        no_replace: bool,
    ) -> Result<Arc<Inode>> {
        let (old_parent, new_parent) = (self.inodes.get(from.0)?, self.inodes.get(to.0)?);
        self.check_writable(&old_parent)?;
        self.check_writable(&new_parent)?;
        self.drain_queue().await?;
        let shared = self.paths.read().await;
        let (source, target) = tokio::try_join!(
            self.find(&old_parent, from.1, false),
            self.find(&new_parent, to.1, false)
        )?;
        let source = source.ok_or(Errno::ENOENT)?;
        match &target {
            Some(_) if no_replace => return Err(Errno::EEXIST.into()),
            Some(target) if target.number == source.number => return Ok(source),
            _ => self.check_not_shared(&source)?,
        }
        // The old content may go only once the new content is stored.
        let mut file = self.lock_file(&source).await;
        if file.is_dirty() {
            file.commit().await?;
            drop(file);
            // After a conflict, the name may belong to another machine's file.
            if self
                .find(&old_parent, from.1, false)
                .await?
                .is_none_or(|it| it.info().id != source.info().id)
            {
                return Err(Errno::EBUSY.into());
            }
        } else {
            drop(file);
        }
        let (_shared, _exclusive) = if source.info().kind == Kind::Directory {
            drop(shared);
            let exclusive = self.paths.write().await;
            // They are stored by path, and more may have been queued meanwhile.
            self.commit_attributes().await?;
            (None, Some(exclusive))
        } else {
            (Some(shared), None)
        };
        let mut replaced = match &target {
            Some(target) => Some(self.prepare_removal(target).await?),
            None => None,
        };
        let (old, new) = (
            self.path(&old_parent)?.join(from.1.clone())?,
            self.path(&new_parent)?.join(to.1.clone())?,
        );
        self.name_used(&new_parent, to.1);
        let guards = Guards { source: None, target: no_replace.then(String::new) };
        let effects =
            self.session.rename_if(&old, &new, &guards).await.map_err(|error| match error {
                ClientError::Conflict { .. } if no_replace => Errno::EEXIST.into(),
                error => Error::from(error),
            })?;
        replaced.iter_mut().for_each(removed);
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
}

fn key(parent: &Inode, name: &FileName) -> (u64, String) {
    (parent.number, name.as_str().to_owned())
}

fn removed(file: &mut FileGuard<'_>) {
    if let Some(draft) = &mut file.draft {
        draft.unlinked();
    }
    file.inode.moved(None);
}
