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
use crate::types::filter::{TEMP_PREFIX, TEMP_SUFFIX, is_temp_name};

/// The mode of a file until it is complete.
const PRIVATE_FILE: u32 = 0o600;
/// How long an interrupted download can be resumed.
const PARTIAL_DOWNLOAD_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum directory entries scanned for expired downloads.
const NAMES_SEARCHED_MAX: usize = 100_000;

/// A temporary name, which is unlinked on drop unless it is kept.
pub(super) struct TempName {
    dir: Arc<LocalDir>,
    name: String,
    is_kept: AtomicBool,
}

impl TempName {
    fn new(dir: Arc<LocalDir>, name: String) -> Self {
        Self { dir, name, is_kept: AtomicBool::new(false) }
    }

    /// Creates a symbolic link under a temporary name.
    pub(super) fn symlink(
        dir: Arc<LocalDir>,
        target: &OsStr,
        mtime_ns: i64,
    ) -> Result<Self, Errno> {
        let name = temp_name();
        symlinkat(target, &*dir, &name)?;
        let temp = Self::new(dir, name);
        utimensat(&*temp.dir, &temp.name, &timestamps(mtime_ns), AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(temp)
    }

    pub(super) fn name(&self) -> &OsStr {
        OsStr::new(&self.name)
    }

    pub(super) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }
}

impl Drop for TempName {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed) {
            let _ = unlinkat(&*self.dir, &self.name, AtFlags::empty());
        }
    }
}

pub(crate) struct PartialDownload {
    /// Declared before `file`, so that the name is unlinked while the lock is held.
    pub(super) temp: TempName,
    pub(super) file: File,
    pub(super) opened: Instant,
    has_data: bool,
}

impl PartialDownload {
    pub(crate) fn create(dir: Arc<LocalDir>) -> Result<Self, ClientError> {
        let name = temp_name();
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = openat(&*dir, &name, flags, Mode::from_raw_mode(PRIVATE_FILE))
            .map_err(|error| ClientError::local("create a file in", dir.path(), error))?;
        Ok(Self::of(TempName::new(dir, name), File::from(fd), false))
    }

    /// Opens and locks the file that an interrupted attempt with the same `resume_key` left in `dir`, or creates it.
    pub(crate) fn resume(dir: Arc<LocalDir>, resume_key: [u8; 8]) -> Result<Self, ClientError> {
        let name = format!("{TEMP_PREFIX}{}{TEMP_SUFFIX}", hex::encode(resume_key));
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = openat(&*dir, &name, flags, Mode::from_raw_mode(PRIVATE_FILE));
        let usable = opened.and_then(|fd| {
            flock(&fd, FlockOperation::NonBlockingLockExclusive)?;
            let (fd_stat, path_stat) =
                (fstat(&fd)?, statat(&*dir, &name, AtFlags::SYMLINK_NOFOLLOW)?);
            let is_own = FileType::from_raw_mode(fd_stat.st_mode) == FileType::RegularFile
                && fd_stat.st_uid == geteuid().as_raw()
                && fd_stat.st_nlink == 1
                && (fd_stat.st_dev, fd_stat.st_ino) == (path_stat.st_dev, path_stat.st_ino);
            is_own.then_some((fd, fd_stat.st_size > 0)).ok_or(Errno::ACCESS)
        });
        match usable {
            Ok((fd, has_data)) => Ok(Self::of(TempName::new(dir, name), File::from(fd), has_data)),
            // The partial file is locked by another process, or belongs to another user.
            Err(_) => Self::create(dir),
        }
    }

    fn of(temp: TempName, file: File, has_data: bool) -> Self {
        Self { temp, file, opened: Instant::now(), has_data }
    }

    /// Whether an interrupted attempt left data in the file.
    pub(crate) const fn has_data(&self) -> bool {
        self.has_data
    }

    /// Reads what an interrupted attempt wrote. `None` if the range is incomplete or all zeros.
    pub(crate) fn read_at(&self, offset: u64, count: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.file.read_exact_at(&mut bytes, offset).ok()?;
        bytes.iter().any(|byte| *byte != 0).then_some(bytes)
    }

    /// Keeps the file for a later attempt to resume.
    pub(crate) fn keep(&self) {
        self.temp.keep();
    }

    /// Writes bytes at an offset. Unwritten ranges are holes.
    pub(crate) fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        self.file.write_all_at(bytes, offset).map_err(|error| {
            ClientError::local("write", &self.temp.dir.path().join(&self.temp.name), error)
        })
    }
}

/// Removes partial downloads that were not resumed for a week. Best effort.
pub(crate) fn remove_expired_downloads(dir: &LocalDir) {
    let Ok(names) = dir.names() else { return };
    let now = coffer_service::clock::since_epoch();
    let oldest =
        i64::try_from(now.saturating_sub(PARTIAL_DOWNLOAD_TTL).as_nanos()).unwrap_or_default();
    for name in names.take(NAMES_SEARCHED_MAX).flatten().filter(|name| is_temp_name(name)) {
        // Use ctime, because a file that awaits its flush already has its final mtime.
        let found = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW);
        if found.is_ok_and(|found| ctime_ns(&found) < oldest) {
            let _ = unlinkat(dir, &name, AtFlags::empty());
        }
    }
}

pub(super) fn temp_name() -> String {
    format!("{TEMP_PREFIX}{}{TEMP_SUFFIX}", hex::encode(random_bytes::<8>()))
}
