//! The state that all file operations share.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coffer_client::{ClientError, HomeUsage, InodeInfo, MemoryBudget, Session, Suspicion, Vacancy};
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_service::cache::BoundedCache;
use fuser::Errno;
use tokio::sync::RwLock;

use crate::MountOptions;
use crate::error::{Error, Result, errno_of};
use crate::inode::{CACHE_TIME, HISTORY, Inode, Inodes, lock};
use crate::listing::OpenDirectory;
use crate::open_files::OpenFiles;
use crate::queued_attributes::QueuedAttributes;

/// The capacity of each cache below.
const CACHED_MAX: usize = 4096;
/// How long `--write-back` assumes that nobody else adds names to a directory that it created.
const OWN_DIRECTORY_TIME: Duration = Duration::from_secs(60);
/// A relative time such as `3h` keeps its revision until it has been unused for this long.
const MOMENT_IDLE_TIME: Duration = Duration::from_secs(60);
/// A message is not repeated within this time.
const QUIET_TIME: Duration = Duration::from_secs(60);

pub(crate) struct Vfs {
    pub(crate) session: Session,
    pub(crate) options: MountOptions,
    /// The user and group that own every file without a stored owner.
    pub(crate) owner: (u32, u32),
    pub(crate) budget: MemoryBudget,
    pub(crate) inodes: Inodes,
    pub(crate) files: OpenFiles,
    pub(crate) queued_attributes: QueuedAttributes,
    pub(crate) directories: Mutex<HashMap<u64, Arc<tokio::sync::Mutex<OpenDirectory>>>>,
    pub(crate) next_handle: AtomicU64,
    /// New files that only this machine knows, by directory and name.
    pub(crate) uncommitted: Mutex<BTreeMap<(u64, String), Arc<Inode>>>,
    /// The latest free name that was seen in each directory.
    pub(crate) vacancies: BoundedCache<u64, Arc<Vacancy>>,
    /// With `--write-back`: hashes of all names ever used in the directories that this mount created.
    pub(crate) own_directories: BoundedCache<u64, Arc<Mutex<HashSet<u64>>>>,
    /// The names in `.coffer-at` that are in use.
    pub(crate) moments: BoundedCache<FileName, Arc<Session>>,
    /// Threads whose `open` was answered with `ESTALE`, which the kernel retries only once.
    pub(crate) retrying: BoundedCache<u32, ()>,
    /// Shared by operations that use a path, and exclusive while a directory is renamed.
    pub(crate) paths: RwLock<()>,
    /// When the cluster was last unreachable.
    pub(crate) outage: Mutex<Option<Instant>>,
    pub(crate) usage: BoundedCache<UserName, (Instant, HomeUsage)>,
    pub(crate) cluster_free_bytes: AtomicU64,
    pub(crate) is_stopping: AtomicBool,
    notified: BoundedCache<String, ()>,
}

impl Vfs {
    pub(crate) fn new(session: Session, options: MountOptions, root: InodeInfo) -> Self {
        Self {
            session,
            options,
            owner: (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
            budget: MemoryBudget::default(),
            inodes: Inodes::new(root),
            files: OpenFiles::default(),
            queued_attributes: QueuedAttributes::default(),
            directories: Mutex::default(),
            next_handle: AtomicU64::new(1),
            uncommitted: Mutex::default(),
            vacancies: BoundedCache::new(CACHED_MAX, None),
            own_directories: BoundedCache::new(CACHED_MAX, Some(OWN_DIRECTORY_TIME)),
            moments: BoundedCache::new(CACHED_MAX, Some(MOMENT_IDLE_TIME)),
            retrying: BoundedCache::new(CACHED_MAX, Some(CACHE_TIME)),
            paths: RwLock::default(),
            outage: Mutex::default(),
            usage: BoundedCache::new(CACHED_MAX, None),
            cluster_free_bytes: AtomicU64::default(),
            is_stopping: AtomicBool::default(),
            notified: BoundedCache::new(CACHED_MAX, Some(QUIET_TIME)),
        }
    }

    pub(crate) fn session_of<'a>(&'a self, inode: &'a Inode) -> &'a Session {
        inode.past.as_deref().unwrap_or(&self.session)
    }

    pub(crate) fn path(&self, inode: &Arc<Inode>) -> Result<RemotePath> {
        inode.path(&self.options.root)
    }

    pub(crate) fn check_writable(&self, inode: &Inode) -> Result<()> {
        if self.options.read_only || inode.past.is_some() || inode.number == HISTORY {
            return Err(Errno::EROFS.into());
        }
        Ok(())
    }

    /// After a failed lookup the kernel asks again at once. That must not wait for the cluster a second time.
    pub(crate) fn check_reachable(&self) -> Result<()> {
        if lock(&self.outage).is_some_and(|at| at.elapsed() < CACHE_TIME) {
            return Err(Errno::EIO.into());
        }
        Ok(())
    }

    pub(crate) fn notify(&self, message: String) {
        if self.notified.get(&message).is_none() {
            (self.options.notify)(&message);
            self.notified.insert(message, ());
        }
    }

    /// The `errno` for a failure. The user is told what that number cannot say.
    pub(crate) async fn errno(&self, error: Error) -> Errno {
        let error = match error {
            Error::Errno(errno) => return errno,
            Error::Client(error) => error,
        };
        let errno = errno_of(&error);
        if matches!(error, ClientError::Unavailable { .. }) && errno == Errno::EIO {
            *lock(&self.outage) = Some(Instant::now());
        }
        if [Errno::EIO, Errno::ENOSPC].contains(&errno)
            || matches!(error, ClientError::SessionExpired)
        {
            self.notify(error.to_string());
        }
        if let Some(suspicion) = Suspicion::of(&error) {
            Box::pin(self.session.report(suspicion)).await;
        }
        errno
    }
}
