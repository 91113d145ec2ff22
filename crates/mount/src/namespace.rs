//! Looking up and creating names.

use std::sync::Arc;
use std::time::Instant;

use coffer_client::{AttrChange, ClientError, Lookup, Vacancy};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Kind;
use fuser::{Errno, Owner};
use nix::libc::S_ISGID;

use crate::error::Result;
use crate::inode::{HISTORY, Inode, Past, ROOT, hash_of, now_ns};
use crate::vfs::Vfs;

/// The name of the hidden directory in the mount's root that gives access to past states.
const HISTORY_NAME: &str = ".coffer-at";

pub(crate) enum NewFile<'a> {
    /// A regular file that is being opened.
    Open {
        exclusive: bool,
    },
    /// An empty file that may represent a FIFO, socket or device: its type bits and device number.
    Node(Option<(u32, u32)>),
    Symlink(&'a [u8]),
}

impl Vfs {
    /// Looks up a name, and adds a kernel reference to its inode.
    pub(crate) async fn lookup(&self, parent: u64, name: &FileName) -> Result<Arc<Inode>> {
        match parent {
            ROOT if name.as_str() == HISTORY_NAME => self.inodes.get(HISTORY),
            HISTORY => Box::pin(self.look_up_moment(name)).await,
            _ => Ok(self.find(&self.inodes.get(parent)?, name).await?.ok_or(Errno::ENOENT)?),
        }
    }

    async fn look_up_moment(&self, name: &FileName) -> Result<Arc<Inode>> {
        let past = async {
            let session = match self.moments.get(name) {
                Some(session) => session,
                None => self.session.as_of((self.options.parse_moment)(name.as_str())?).await?,
            };
            let mut root = self.root.path();
            let mut found = session.lookup(&root, false).await.map(|it| it.info);
            // The mounted directory may have been moved since then.
            if !matches!(found, Ok(Some(_))) && root != self.options.root {
                root = self.options.root.clone();
                found = session.lookup(&root, false).await.map(|it| it.info);
            }
            Ok((found?, Past { session, root }))
        };
        match past.await {
            Ok((Some(info), past)) if info.kind == Kind::Directory => {
                self.moments.insert(name.clone(), past.session.clone());
                Ok(self.inodes.past_root(Arc::new(past), info))
            }
            Ok(_) | Err(ClientError::NotFound { .. }) => Err(Errno::ENOENT.into()),
            Err(error @ ClientError::Invalid { .. }) => {
                self.notify(format!("{HISTORY_NAME}: {error}"));
                Err(Errno::ENOENT.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn find(&self, parent: &Arc<Inode>, name: &FileName) -> Result<Option<Arc<Inode>>> {
        if let Some(inode) = self.uncommitted_at(parent, name) {
            self.inodes.count(&inode);
            return Ok(Some(inode));
        }
        let known_names = self.own_directories.get(&parent.number);
        if known_names.is_some_and(|names| !names.lock().contains(&hash_of(name))) {
            return Ok(None);
        }
        Ok(Box::pin(self.remote_lookup(parent, name, true)).await?.0)
    }

    /// Looks a name up in the cluster. If it is unused, caches that result for a following create.
    pub(crate) async fn remote_lookup(
        &self,
        parent: &Arc<Inode>,
        name: &FileName,
        is_counted: bool,
    ) -> Result<(Option<Arc<Inode>>, Lookup)> {
        self.check_reachable()?;
        let requested_at = Instant::now();
        let lookup =
            self.session_of(parent).lookup(&self.path(parent)?.join(name.clone())?, false).await?;
        self.check_directory(parent, lookup.parent())?;
        if let Some(vacancy) = lookup.vacancy() {
            self.vacancies.insert(parent.number, Arc::new(vacancy));
        }
        let inode =
            lookup.info.map(|it| self.inodes.child((parent, name), it, requested_at, is_counted));
        Ok((inode, lookup))
    }

    /// Fails with `ESTALE` if a directory's path resolved to another inode.
    pub(crate) fn check_directory(
        &self,
        directory: &Inode,
        found: Option<coffer_model::id::InodeId>,
    ) -> Result<()> {
        if directory.info().id.zip(found).is_some_and(|(known, found)| known != found) {
            return Err(Errno::ESTALE.into());
        }
        Ok(())
    }

    /// Prepares the creation of a name that the kernel has just found to be free.
    async fn vacancy(&self, parent: &Arc<Inode>, name: &FileName) -> Result<(Vacancy, RemotePath)> {
        self.check_writable(parent)?;
        let path = self.path(parent)?.join(name.clone())?;
        self.check_accepting(&path)?;
        let cached = || self.vacancies.get(&parent.number)?.at(path.clone());
        let mut vacancy = cached();
        if vacancy.is_none() {
            if Box::pin(self.remote_lookup(parent, name, false)).await?.0.is_some() {
                return Err(Errno::ESTALE.into());
            }
            vacancy = self.vacancies.get(&parent.number).map(|it| it.at_any_age(path.clone()));
        }
        self.record_name(parent, name);
        Ok((vacancy.ok_or(Errno::EACCES)?, path))
    }

    pub(crate) fn record_name(&self, parent: &Inode, name: &FileName) {
        if let Some(names) = self.own_directories.get(&parent.number) {
            names.lock().insert(hash_of(name));
        }
    }

    /// The owner to store for a new inode, and whether its directory has the setgid bit.
    fn new_owner(&self, parent: &Inode, caller: Owner) -> (Option<(u32, u32)>, bool) {
        let info = parent.info();
        let has_setgid = info.mode & S_ISGID != 0;
        let group = if has_setgid { info.owner.unwrap_or(self.owner).1 } else { caller.gid };
        (self.options.owners.then_some((caller.uid, group)), has_setgid)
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
            draft.write(0, target).await?;
        }
        let (owner, _) = self.new_owner(&parent, caller);
        draft.change_attributes(AttrChange {
            mode: Some(mode),
            owner,
            special,
            ..AttrChange::default()
        })?;
        self.check_storable(&draft).await?;
        // Programs use `O_EXCL` files as locks, so claim the name in the cluster now. Skip that in a directory that
        // this mount has just created with `--write-back`, where no other client is expected.
        let is_open = matches!(new, NewFile::Open { .. });
        if exclusive && self.own_directories.get(&parent.number).is_none() {
            if is_open { draft.reserve().await? } else { draft.commit().await? }
        }

        let inode = self.inodes.child((&parent, name), draft.info(), Instant::now(), true);
        inode.state().cached_tag = draft.info().version_tag;
        let mut file = self.lock_file(&inode).await;
        (file.draft, file.new_name) = (Some(draft), Some(key(&parent, name)));
        self.uncommitted.lock().insert(key(&parent, name), Arc::clone(&inode));
        if exclusive && file.is_dirty() {
            file.mark_written();
        }
        if is_open {
            (file.handles, file.writers) = (1, 1);
        } else if file.is_dirty()
            && !file.try_queue()
            && let Err(error) = file.commit_or_revert().await
        {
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
        // A desktop trash folder would expose the names of restricted files, and deleted files would stay shared.
        if parent == ROOT && is_desktop_trash(name) {
            self.notify(format!(
                "{name} is not created; delete files permanently, and they go to `coffer trash`"
            ));
            return Err(Errno::EPERM.into());
        }
        let parent = self.inodes.get(parent)?;
        let (vacancy, path) = self.vacancy(&parent, name).await?;
        let (owner, has_setgid) = self.new_owner(&parent, caller);
        let mode = if has_setgid { mode | S_ISGID } else { mode };
        let (mut info, child_vacancy) =
            self.session.create_directory(vacancy, mode, now_ns()).await?;
        parent.entries_changed();
        if owner.is_some() {
            self.session
                .change_attributes(&path, &AttrChange { owner, ..AttrChange::default() })
                .await?;
            info.owner = owner;
        }
        let inode = self.inodes.child((&parent, name), info, Instant::now(), true);
        if let Some(child_vacancy) = child_vacancy {
            self.vacancies.insert(inode.number, Arc::new(child_vacancy));
        }
        if self.options.write_back {
            self.own_directories.insert(inode.number, Arc::default());
        }
        Ok(inode)
    }

    pub(crate) fn uncommitted_at(&self, parent: &Inode, name: &FileName) -> Option<Arc<Inode>> {
        self.uncommitted.lock().get(&key(parent, name)).cloned()
    }

    pub(crate) fn uncommitted_in(&self, directory: u64) -> Vec<(String, Arc<Inode>)> {
        let all = self.uncommitted.lock();
        let inside =
            all.range((directory, String::new())..).take_while(|((at, _), _)| *at == directory);
        inside.map(|((_, name), inode)| (name.clone(), Arc::clone(inode))).collect()
    }
}

fn key(parent: &Inode, name: &FileName) -> (u64, String) {
    (parent.number, name.as_str().to_owned())
}

/// The names that file managers give their trash at the top of a file system.
fn is_desktop_trash(name: &FileName) -> bool {
    let is_user = |id: &str| id.parse::<u32>().is_ok();
    name.as_str() == ".Trash" || name.as_str().strip_prefix(".Trash-").is_some_and(is_user)
}
