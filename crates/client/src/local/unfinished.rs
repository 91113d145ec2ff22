//! Downloads in progress. Each has a reserved temporary name next to its destination, and is removed if it is abandoned.
//!
//! All functions block.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coffer_crypto::random::random_bytes;
use rustix::fs::{
    AtFlags, FileType, FlockOperation, Mode, OFlags, flock, fstat, openat, statat, symlinkat,
    unlinkat, utimensat,
};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::local::dir::{LocalDir, ctime_ns, timestamps};
use crate::types::error::ClientError;
use crate::types::filter::{SPARE_PREFIX, SPARE_SUFFIX, is_spare};

/// The mode of a file until it is complete.
const PRIVATE_FILE: u32 = 0o600;
/// How long an interrupted download can be resumed.
const UNFINISHED_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum directory entries scanned for expired downloads.
const NAMES_SEARCHED_MAX: usize = 100_000;

/// A temporary name, which is unlinked on drop unless it is kept.
pub(super) struct Spare {
    dir: Arc<LocalDir>,
    name: String,
    is_kept: AtomicBool,
}

impl Spare {
    fn new(dir: Arc<LocalDir>, name: String) -> Self {
        Self { dir, name, is_kept: AtomicBool::new(false) }
    }

    /// Creates a symbolic link under a temporary name.
    pub(super) fn symlink(
        dir: Arc<LocalDir>,
        target: &OsStr,
        mtime_ns: i64,
    ) -> Result<Self, Errno> {
        let name = spare_name();
        symlinkat(target, &*dir, &name)?;
        let spare = Self::new(dir, name);
        utimensat(&*spare.dir, &spare.name, &timestamps(mtime_ns), AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(spare)
    }

    pub(super) fn name(&self) -> &OsStr {
        OsStr::new(&self.name)
    }

    pub(super) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed) {
            let _ = unlinkat(&*self.dir, &self.name, AtFlags::empty());
        }
    }
}

/// A file that is being downloaded.
pub(crate) struct Unfinished {
    /// Declared before `file`, so that the name is unlinked while the lock is held.
    pub(super) spare: Spare,
    pub(super) file: File,
    pub(super) opened: Instant,
    is_begun: bool,
}

impl Unfinished {
    /// Creates a new file in `dir`.
    pub(crate) fn create(dir: Arc<LocalDir>) -> Result<Self, ClientError> {
        let name = spare_name();
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = openat(&*dir, &name, flags, Mode::from_raw_mode(PRIVATE_FILE))
            .map_err(|error| ClientError::local("create a file in", dir.path(), error))?;
        Ok(Self::of(Spare::new(dir, name), File::from(fd), false))
    }

    /// Opens and locks the file that an interrupted attempt with the same `mark` left in `dir`, or creates it.
    pub(crate) fn resume(dir: Arc<LocalDir>, mark: [u8; 8]) -> Result<Self, ClientError> {
        let name = format!("{SPARE_PREFIX}{}{SPARE_SUFFIX}", hex::encode(mark));
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = openat(&*dir, &name, flags, Mode::from_raw_mode(PRIVATE_FILE));
        let usable = opened.and_then(|fd| {
            flock(&fd, FlockOperation::NonBlockingLockExclusive)?;
            let (found, named) = (fstat(&fd)?, statat(&*dir, &name, AtFlags::SYMLINK_NOFOLLOW)?);
            let is_own = FileType::from_raw_mode(found.st_mode) == FileType::RegularFile
                && found.st_uid == geteuid().as_raw()
                && found.st_nlink == 1
                && (found.st_dev, found.st_ino) == (named.st_dev, named.st_ino);
            is_own.then_some((fd, found.st_size > 0)).ok_or(Errno::ACCESS)
        });
        match usable {
            Ok((fd, is_begun)) => Ok(Self::of(Spare::new(dir, name), File::from(fd), is_begun)),
            // Another command is using it, or it belongs to another user.
            Err(_) => Self::create(dir),
        }
    }

    fn of(spare: Spare, file: File, is_begun: bool) -> Self {
        Self { spare, file, opened: Instant::now(), is_begun }
    }

    /// Whether an earlier attempt left data in it.
    pub(crate) const fn is_begun(&self) -> bool {
        self.is_begun
    }

    /// What an earlier attempt wrote at an offset, unless that is incomplete or a hole.
    pub(crate) fn read_at(&self, offset: u64, count: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.file.read_exact_at(&mut bytes, offset).ok()?;
        bytes.iter().any(|byte| *byte != 0).then_some(bytes)
    }

    /// Keeps the file for a later attempt to resume.
    pub(crate) fn keep(&self) {
        self.spare.keep();
    }

    /// Writes bytes at an offset. Unwritten ranges are holes.
    pub(crate) fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        self.file.write_all_at(bytes, offset).map_err(|error| {
            ClientError::local("write", &self.spare.dir.path().join(&self.spare.name), error)
        })
    }
}

/// Removes partial downloads that were not resumed for a week. Best effort.
pub(crate) fn forget_unfinished(dir: &LocalDir) {
    let Ok(names) = dir.names() else { return };
    let now = coffer_service::clock::since_epoch();
    let oldest = i64::try_from(now.saturating_sub(UNFINISHED_KEPT).as_nanos()).unwrap_or_default();
    for name in names.take(NAMES_SEARCHED_MAX).flatten().filter(|name| is_spare(name)) {
        // Use ctime, because a file that awaits its flush already has its final mtime.
        let found = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW);
        if found.is_ok_and(|found| ctime_ns(&found) < oldest) {
            let _ = unlinkat(dir, &name, AtFlags::empty());
        }
    }
}

pub(super) fn spare_name() -> String {
    format!("{SPARE_PREFIX}{}{SPARE_SUFFIX}", hex::encode(random_bytes::<8>()))
}
