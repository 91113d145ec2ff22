//! The state that all file operations share.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use coffer_client::{ClientError, FailureKind, MemoryBudget, Session, Vacancy};
use coffer_model::name::{FileName, RemotePath};
use coffer_service::cache::BoundedCache;
use fuser::Errno;
use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::MountOptions;
use crate::error::{Error, Result, errno_of};
use crate::homes::Homes;
use crate::inode::{CACHE_TIME, HISTORY, Inode, Inodes};
use crate::interrupts::Interrupts;
use crate::listing::OpenDirectory;
use crate::open_files::OpenFiles;
use crate::queued_attributes::QueuedAttributes;
use crate::root::Root;

/// The capacity of each `BoundedCache` in [`Vfs`].
const CACHED_MAX: usize = 4096;
/// How long `--write-back` assumes that no other client adds entries to a directory that this mount created.
const OWN_DIRECTORY_TIME: Duration = Duration::from_secs(60);
/// A relative time in `.coffer-at`, such as `3h`, resolves to the same revision until it has been unused for this long.
const MOMENT_IDLE_TIME: Duration = Duration::from_secs(60);
/// The same notification is not repeated within this time.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Vfs {
    pub(crate) session: Session,
    pub(crate) options: MountOptions,
    pub(crate) root: Root,
    /// The user and group that own every file without a stored owner.
    pub(crate) owner: (u32, u32),
    pub(crate) budget: MemoryBudget,
    pub(crate) inodes: Inodes,
    pub(crate) files: OpenFiles,
    pub(crate) homes: Homes,
    pub(crate) interrupts: Interrupts,
    pub(crate) queued_attributes: QueuedAttributes,
    pub(crate) directories: Mutex<HashMap<u64, Arc<tokio::sync::Mutex<OpenDirectory>>>>,
    pub(crate) next_handle: AtomicU64,
    /// New files that are not committed yet, by directory and name.
    pub(crate) uncommitted: Mutex<BTreeMap<(u64, String), Arc<Inode>>>,
    /// The latest negative lookup in each directory, cached so that creating a file needs no further lookup.
    pub(crate) vacancies: BoundedCache<u64, Arc<Vacancy>>,
    /// With `--write-back`: hashes of all names ever used in the directories that this mount created.
    pub(crate) own_directories: BoundedCache<u64, Arc<Mutex<HashSet<u64>>>>,
    /// The sessions of the `.coffer-at` entries in use.
    pub(crate) moments: BoundedCache<FileName, Session>,
    /// Threads whose `open` failed with `ESTALE`. The kernel retries only once, so the retry must not fail that way
    /// again.
    pub(crate) retrying: BoundedCache<u32, ()>,
    /// Locked for reading by operations that use a path, and for writing while a directory is renamed.
    pub(crate) paths: RwLock<()>,
    /// When the cluster was last unreachable.
    pub(crate) outage: Mutex<Option<Instant>>,
    pub(crate) cluster_free_bytes: AtomicU64,
    pub(crate) is_stopping: AtomicBool,
    notified: BoundedCache<String, ()>,
}

impl Vfs {
    pub(crate) async fn new(
        session: Session,
        options: MountOptions,
    ) -> std::result::Result<Self, ClientError> {
        let (root, info) = Root::open(&session, &options.root).await?;
        Ok(Self {
            session,
            options,
            root,
            owner: (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw()),
            budget: MemoryBudget::default(),
            inodes: Inodes::new(info),
            files: OpenFiles::default(),
            homes: Homes::default(),
            interrupts: Interrupts::default(),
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
            cluster_free_bytes: AtomicU64::default(),
            is_stopping: AtomicBool::default(),
            notified: BoundedCache::new(CACHED_MAX, Some(NOTIFY_INTERVAL)),
        })
    }

    pub(crate) fn session_of<'a>(&'a self, inode: &'a Inode) -> &'a Session {
        inode.past.as_ref().map_or(&self.session, |past| &past.session)
    }

    pub(crate) fn path(&self, inode: &Arc<Inode>) -> Result<RemotePath> {
        inode.path(inode.past.as_ref().map_or_else(|| self.root.path(), |past| past.root.clone()))
    }

    pub(crate) fn check_writable(&self, inode: &Inode) -> Result<()> {
        if self.options.read_only || inode.past.is_some() || inode.number == HISTORY {
            return Err(Errno::EROFS.into());
        }
        Ok(())
    }

    /// Fails fast just after an outage. The kernel retries a failed lookup at once, which must not wait for a second
    /// timeout.
    pub(crate) fn check_reachable(&self) -> Result<()> {
        if self.outage.lock().is_some_and(|at| at.elapsed() < CACHE_TIME) {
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

    /// Maps a failure to an `errno`, and notifies the user of details that the number cannot convey.
    pub(crate) async fn errno(&self, error: Error) -> Errno {
        let errno = match error {
            Error::Errno(errno) => errno,
            Error::Access(risk) => {
                self.notify(risk.to_string());
                Errno::EBUSY
            }
            Error::Client(error) => self.handle_client_error(&error).await,
        };
        // If the mounted share has moved, a guest gets `EACCES` at its old path. Follow the move, and return `ESTALE`
        // so that the kernel retries.
        let has_moved = [Errno::ESTALE, Errno::EACCES].contains(&errno) && self.follow_root().await;
        if has_moved { Errno::ESTALE } else { errno }
    }

    async fn handle_client_error(&self, error: &ClientError) -> Errno {
        let errno = errno_of(error);
        self.homes.record_error(error);
        if matches!(error, ClientError::Unavailable { .. }) && errno == Errno::EIO {
            *self.outage.lock() = Some(Instant::now());
        }
        if [Errno::EIO, Errno::ENOSPC].contains(&errno)
            || matches!(error, ClientError::SessionExpired)
        {
            self.notify(error.to_string());
        }
        if let Some(failure_kind) = FailureKind::of(error) {
            self.session.report(failure_kind).await;
        }
        errno
    }
}
