//! Serves a remote directory as a FUSE file system. All encryption and verification happens in `coffer-client`; this crate keeps
//! the kernel's inode numbers, decides when open files are committed, and maps errors to `errno` values.
//!
//! Calls to the cluster are boxed. Their futures take kilobytes, which every request would otherwise copy several times.

// Proving that the engine's nested futures are `Send` exceeds the default depth.
#![recursion_limit = "256"]

mod attributes;
mod commits;
mod error;
mod files;
mod fuse;
mod homes;
mod inode;
mod interrupts;
mod listing;
mod mount_point;
mod namespace;
mod open_files;
mod queued_attributes;
mod root;
mod unlink;
mod vfs;

#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coffer_client::{ClientError, Moment, Session};
use coffer_model::name::RemotePath;
use fuser::{Config, MountOption, SessionACL, SessionUnmounter};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

pub use crate::error::MountError;
use crate::fuse::Adapter;
use crate::vfs::Vfs;

/// The source and subtype of the mount in `/proc/mounts`.
const NAME: &str = "coffer";
/// How often open files are checked for changes that are due to be committed.
const COMMIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of threads that read FUSE requests. The kernel wakes them in turn, so more would only evict each other's
/// CPU caches.
const THREADS: usize = 2;
/// The time limit for the final commits, slightly longer than the transport's timeout for an unreachable cluster.
const SHUTDOWN_MAX: Duration = Duration::from_secs(35);

pub struct MountOptions {
    /// The remote directory.
    pub root: RemotePath,
    /// Rejects all changes.
    pub read_only: bool,
    /// Lets `close` return before the file is committed.
    pub write_back: bool,
    /// Stores and shows user and group IDs.
    pub owners: bool,
    /// Allows access by other local users.
    pub allow_other: bool,
    /// Parses a name in `.coffer-at` as a point in time.
    pub parse_moment: fn(&str) -> Result<Moment, ClientError>,
    /// Shows the user a message that an `errno` cannot carry.
    pub notify: fn(&str),
}

pub struct Mount {
    vfs: Arc<Vfs>,
    unmounter: SessionUnmounter,
    served: JoinHandle<std::io::Result<()>>,
}

/// Supplies the free space that the mount reports for homes without a quota.
pub struct FreeSpace(Arc<Vfs>);

impl FreeSpace {
    /// Sets the cluster's free capacity in bytes.
    pub fn set(&self, bytes: u64) {
        self.0.cluster_free_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl Mount {
    /// Mounts at `dir`. Needs a multi-threaded runtime.
    pub async fn start(
        session: Session,
        dir: &Path,
        options: MountOptions,
    ) -> Result<Self, MountError> {
        let dir = mount_point::prepare(dir, options.notify)?;
        let mut config = Config::default();
        config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
        config.n_threads = Some(THREADS);
        config.mount_options = vec![
            MountOption::FSName(NAME.to_owned()),
            MountOption::Subtype(NAME.to_owned()),
            MountOption::DefaultPermissions,
            MountOption::NoDev,
            MountOption::NoSuid,
            MountOption::NoAtime,
            if options.read_only { MountOption::RO } else { MountOption::RW },
        ];
        let vfs = Arc::new(Vfs::new(session, options).await?);
        let adapter = Adapter(Arc::clone(&vfs), Handle::current());
        let mounted = spawn_blocking(move || {
            fuser::Session::new(adapter, &dir, &config)
                .map_err(|why| mount_point::explain(&dir, why))
        });
        let mut fuse = mounted.await.map_err(|_| ClientError::Stopped)??;
        Ok(Self {
            vfs,
            unmounter: fuse.unmount_callable(),
            served: spawn_blocking(move || fuse.run()),
        })
    }

    /// Returns a handle for setting the free space that `df` shows.
    pub fn free_space(&self) -> FreeSpace {
        FreeSpace(Arc::clone(&self.vfs))
    }

    /// Serves until the directory is unmounted or `stop` completes, and then commits what is left.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), MountError> {
        let Self { vfs, mut unmounter, served } = self;
        let background = tokio::spawn({
            let vfs = Arc::clone(&vfs);
            async move {
                let due = async {
                    loop {
                        sleep(COMMIT_CHECK_INTERVAL).await;
                        vfs.commit_due().await;
                    }
                };
                tokio::join!(due, vfs.commit_batches());
            }
        });
        let (is_unmounted, ended) = tokio::select! {
            ended = served => (true, ended),
            () = stop => (false, spawn_blocking(move || unmounter.unmount()).await),
        };
        let _ = timeout(SHUTDOWN_MAX, vfs.shut_down(is_unmounted)).await;
        background.abort();
        let files = vfs.unstored();
        if !files.is_empty() {
            return Err(MountError::Unstored { files });
        }
        ended.map_err(|_| ClientError::Stopped)?.map_err(MountError::Fuse)
    }
}
