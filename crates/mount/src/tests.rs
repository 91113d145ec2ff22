//! Tests mounts against the in-memory cluster, without FUSE. [`Machine`] simulates the kernel's requests.

use std::sync::Arc;
use std::time::Duration;

use coffer_client::testing::TestCluster;
use coffer_client::{AccessChange, ClientError, GroupChange, Session};
use coffer_model::name::{FileName, RemotePath};
use coffer_model::object::Role;
use fuser::{Errno, OpenFlags, Owner};
use nix::libc::{O_APPEND, O_CREAT, O_EXCL, O_RDONLY, O_TRUNC, O_WRONLY};

use crate::MountOptions;
use crate::files::WRITER;
use crate::inode::{Inode, ROOT};
use crate::namespace::NewFile;
use crate::vfs::Vfs;

mod access;
mod losses;
mod model;
mod names;

const APPEND: i32 = O_WRONLY | O_CREAT | O_APPEND;
const REPLACE: i32 = O_WRONLY | O_CREAT | O_TRUNC;
const EXCLUSIVE: i32 = O_WRONLY | O_CREAT | O_EXCL;
const CALLER: Owner = Owner { uid: 0, gid: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Default,
    WriteBack,
}

const MODES: [Mode; 2] = [Mode::Default, Mode::WriteBack];

struct Machine(Vfs);

struct File {
    inode: Arc<Inode>,
    handle: u64,
}

impl Machine {
    async fn mount(session: &Session, root: &str, mode: Mode) -> Self {
        let options = MountOptions {
            root: path(root),
            read_only: false,
            write_back: mode == Mode::WriteBack,
            owners: false,
            allow_other: false,
            parse_moment: |_| Err(ClientError::Stopped),
            notify: |_| {},
        };
        Self(Vfs::new(session.clone(), options).await.unwrap())
    }

    /// Runs a system call, which the kernel repeats once after `ESTALE`.
    async fn call<T>(
        &self,
        call: impl AsyncFn(&Vfs) -> crate::error::Result<T>,
    ) -> Result<T, Errno> {
        match self.request(call(&self.0)).await {
            Err(Errno::ESTALE) => self.request(call(&self.0)).await,
            result => result,
        }
    }

    async fn request<T>(
        &self,
        request: impl Future<Output = crate::error::Result<T>>,
    ) -> Result<T, Errno> {
        match Box::pin(request).await {
            Ok(value) => Ok(value),
            Err(error) => Err(self.0.errno(error).await),
        }
    }

    async fn resolve(&self, location: &str) -> crate::error::Result<u64> {
        let mut number = ROOT;
        for name in location.split('/').filter(|name| !name.is_empty()) {
            number = self.0.lookup(number, &name.parse()?).await?.number;
        }
        Ok(number)
    }

    async fn parent(&self, location: &str) -> crate::error::Result<(u64, FileName)> {
        let (directory, name) = location.rsplit_once('/').unwrap_or(("", location));
        Ok((self.resolve(directory).await?, name.parse()?))
    }

    async fn open(&self, location: &str, flags: i32) -> Result<File, Errno> {
        self.call(async |vfs| {
            let (parent, name) = self.parent(location).await?;
            let exclusive = flags & O_EXCL != 0;
            match vfs.lookup(parent, &name).await {
                Ok(_) if exclusive => Err(Errno::EEXIST.into()),
                Ok(inode) => {
                    let (handle, _) = vfs.open(inode.number, OpenFlags(flags), 1).await?;
                    Ok(File { inode, handle })
                }
                Err(crate::error::Error::Errno(Errno::ENOENT)) if flags & O_CREAT != 0 => {
                    let new = NewFile::Open { exclusive };
                    let inode = vfs.create((parent, &name), new, 0o644, CALLER).await?;
                    Ok(File { inode, handle: WRITER })
                }
                Err(error) => Err(error),
            }
        })
        .await
    }

    async fn append(&self, file: &File, bytes: &[u8]) -> Result<(), Errno> {
        let end = file.inode.info().length;
        self.request(self.0.write(file.inode.number, end, bytes)).await.map(drop)
    }

    async fn fsync(&self, file: &File) -> Result<(), Errno> {
        self.request(self.0.fsync(file.inode.number)).await
    }

    async fn close(&self, file: File) -> Result<(), Errno> {
        let flushed = self.request(self.0.flush(file.inode.number, file.handle)).await;
        self.request(self.0.release(file.inode.number, file.handle)).await.ok();
        flushed
    }

    /// Writes a file, checking the results of `open`, `write` and `close`.
    async fn write(&self, location: &str, flags: i32, bytes: &[u8]) -> Result<(), Errno> {
        let file = self.open(location, flags).await?;
        let written = self.append(&file, bytes).await;
        written.and(self.close(file).await)
    }

    async fn read(&self, location: &str) -> Result<Vec<u8>, Errno> {
        let file = self.open(location, O_RDONLY).await?;
        let bytes = self.request(self.0.read(file.inode.number, 0, u32::MAX)).await;
        self.close(file).await.and(bytes)
    }

    async fn mkdir(&self, location: &str) -> Result<(), Errno> {
        self.call(async |vfs| {
            let (parent, name) = self.parent(location).await?;
            vfs.mkdir((parent, &name), 0o755, CALLER).await.map(drop)
        })
        .await
    }

    async fn unlink(&self, location: &str) -> Result<(), Errno> {
        self.call(async |vfs| {
            let (parent, name) = self.parent(location).await?;
            vfs.unlink(parent, &name).await
        })
        .await
    }

    async fn rmdir(&self, location: &str) -> Result<(), Errno> {
        self.call(async |vfs| {
            let (parent, name) = self.parent(location).await?;
            vfs.rmdir(parent, &name).await
        })
        .await
    }

    async fn rename(&self, from: &str, to: &str) -> Result<(), Errno> {
        self.call(async |vfs| {
            let (from, to) = (self.parent(from).await?, self.parent(to).await?);
            vfs.rename((from.0, &from.1), (to.0, &to.1), false).await.map(drop)
        })
        .await
    }

    /// Simulates `sync DIR`.
    async fn sync(&self, location: &str) -> Result<(), Errno> {
        self.call(async |vfs| vfs.sync_directory(self.resolve(location).await?).await).await
    }

    /// Advances time and runs the mount's background commits.
    async fn wait(&self, seconds: u64) {
        self.0.commit_batch().await;
        tokio::time::advance(Duration::from_secs(seconds)).await;
        self.0.commit_due().await;
    }

    /// Unmounts, and returns the paths whose changes were not stored.
    async fn unmount(&self) -> Vec<String> {
        self.0.shut_down(true).await;
        self.0.unstored()
    }
}

/// A cluster with Ada and Bob, who can both write in `/ada/p`.
struct World {
    cluster: TestCluster,
    ada: Session,
    /// Ada's second session, for changes from outside the mount.
    other: Session,
    bob: Session,
}

impl World {
    async fn new() -> Self {
        let cluster = TestCluster::start();
        let ([ada, other], [bob]) = (cluster.register("ada").await, cluster.register("bob").await);
        let world = Self { cluster, ada, other, bob };
        world.mkdir("/ada/p").await;
        world.share("/ada/p").await;
        world
    }

    async fn mkdir(&self, location: &str) {
        self.other.mkdir(&path(location), true).await.unwrap();
    }

    /// Gives Bob write access to a path.
    async fn share(&self, location: &str) {
        let grant =
            AccessChange::Grant { user: self.bob.name().clone(), role: Role::Writer, until: None };
        self.other.change_access(&path(location), &grant).await.unwrap();
    }

    async fn unshare(&self, location: &str) {
        let revoke = AccessChange::Revoke { user: self.bob.name().clone() };
        self.other.change_access(&path(location), &revoke).await.unwrap();
    }

    async fn restrict(&self, location: &str) {
        self.other.change_access(&path(location), &AccessChange::Restrict(true)).await.unwrap();
    }

    /// Creates the group `team` with Ada and Bob as members.
    async fn team(&self) {
        let team = "team".parse().unwrap();
        self.other.create_group(&team, None).await.unwrap();
        let add = GroupChange::Add { user: self.bob.name().clone(), is_admin: false };
        self.other.change_group(&team, &add).await.unwrap();
    }

    /// Sets Ada's quota so that `bytes` remain free.
    async fn set_free_quota(&self, bytes: u64) {
        let used = self.other.usage().await.unwrap().used_bytes;
        self.cluster.set_quota(&self.ada, Some(used + bytes));
    }

    async fn stored(&self, location: &str) -> Option<Vec<u8>> {
        self.other.read_range(&path(location), None, 0, u64::MAX).await.ok()
    }

    async fn names(&self, location: &str) -> Vec<String> {
        let entries = self.other.list(&path(location), false).await.unwrap();
        entries.into_iter().map(|entry| entry.name.to_string()).collect()
    }
}

fn path(text: &str) -> RemotePath {
    text.parse().unwrap()
}
