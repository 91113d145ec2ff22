//! The store's file system interface, abstracted so that tests can inject faults.

use std::io;

use bytes::Bytes;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

mod folder;
mod space;

pub(crate) use folder::SegmentDir;
pub(crate) use space::DiskSpace;
#[cfg(test)]
pub(crate) use space::SPARE_BYTES;

/// Each cache of open files may use the file descriptor limit divided by this. The rest is for connections and other
/// uses.
const FILE_LIMIT_DIVISOR: usize = 4;
/// The minimum number of open files needed to make progress.
const OPEN_FILES_MIN: usize = 4;

/// A directory of segment files.
pub(crate) trait Disk: Send + Sync + 'static {
    type Segment: Segment;
    /// The numbers of all segments, ascending.
    fn segments(&self) -> io::Result<Vec<u64>>;
    /// Durably creates a zero-filled segment of `bytes` bytes that starts with `header`. If space or file descriptors
    /// run out, the segment does not exist.
    fn create(&self, number: u64, bytes: u64, header: &[u8]) -> io::Result<Self::Segment>;
    fn space(&self) -> io::Result<DiskSpace>;
    /// Sets the compaction reserve to `bytes`, allocated so that other processes cannot use it.
    fn reserve(&self, bytes: u64) -> io::Result<()>;
    /// Hands the reserve to the next segment created. It counts as lent until it is reserved again, even across
    /// restarts.
    fn lend_reserve(&self) -> io::Result<()>;
    /// Fails if the process or the system is nearly out of file descriptors.
    fn check_spare_files(&self) -> io::Result<()>;
    /// How many segments may be kept open.
    fn open_max(&self) -> usize;
    fn open(&self, number: u64) -> io::Result<Self::Segment>;
    /// Renames a segment so that it is not listed any more, keeping its content.
    fn set_aside(&self, number: u64) -> io::Result<()>;
    /// Removes a segment and frees its space. Open handles can still read it.
    fn remove(&self, number: u64) -> io::Result<()>;
}

pub(crate) trait Segment: Send + Sync + 'static {
    /// Writes all of `bytes` at `offset`.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Writes `pieces` contiguously from `offset`. Only one thread may write to a segment at a time.
    fn write_pieces(&self, mut offset: u64, pieces: &[Bytes]) -> io::Result<()> {
        for piece in pieces {
            self.write(offset, piece)?;
            offset += piece.len() as u64;
        }
        Ok(())
    }
    /// Reads exactly `length` bytes at `offset`.
    fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Advises the kernel to drop these bytes from the page cache, so that the next read hits the disk. Best effort;
    /// dirty pages stay.
    fn uncache(&self, offset: u64, length: u64);
    /// Makes everything written so far durable.
    fn sync(&self) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
}

/// Whether a read error concerns only the requested bytes rather than the whole disk: a bad sector, a file system
/// checksum mismatch or a truncated file.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    error.kind() == io::ErrorKind::UnexpectedEof
        || matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

/// A temporary resource shortage. Unlike a disk failure, it leaves no data in doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortage {
    /// The volume is out of space.
    DiskSpace,
    /// The process or the system is out of file descriptors.
    Files,
}

impl Shortage {
    /// The shortage that caused `error`, if any.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        match error.raw_os_error().map(Errno::from_raw_os_error) {
            Some(Errno::MFILE | Errno::NFILE) => Some(Self::Files),
            _ => matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
                .then_some(Self::DiskSpace),
        }
    }
}

/// Caps `wanted` open files at one cache's share of the descriptor limit.
pub(crate) fn open_file_budget(wanted: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let share = usize::try_from(limit).unwrap_or(usize::MAX) / FILE_LIMIT_DIVISOR;
    wanted.min(share).max(OPEN_FILES_MIN)
}
