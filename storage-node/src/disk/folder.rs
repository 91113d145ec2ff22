//! The file system implementation of `Disk`: segment files and the compaction reserve in one directory.
//!
//! ```text
//! segments/0000000000000007.seg    a segment
//!          unfinished              a segment being created
//!          reserve                 space that only compaction may use
//! ```

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Seek, SeekFrom, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use coffer_service::files::{PRIVATE_FILE, create_private_dir};
use rustix::fs::{Advice, FallocateFlags, StatVfs, fadvise, fallocate, fstatvfs, statvfs};
use rustix::io::{Errno, retry_on_intr};

use super::{Disk, DiskSpace, Segment, open_file_budget};

/// The temporary name of a segment being created. A crash can leave the file behind.
const UNFINISHED_FILE: &str = "unfinished";
/// The file that holds the space reserved for compaction. It is empty while compaction uses that space.
const RESERVE_FILE: &str = "reserve";
/// Maximum damaged files kept per segment number. Each uses space until an operator removes it.
const DAMAGED_COPIES_MAX: u32 = 16;
/// Maximum cached open segments. Others are opened per read, which is cheap compared with the read.
const OPEN_SEGMENTS_MAX: usize = 512;
/// File descriptors that must be available before a write: for a segment and for the index.
const SPARE_FILES: usize = 8;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Maximum buffers per vectored write (`IOV_MAX`).
const PIECES_PER_WRITE: usize = 1024;

/// Writes all of `slices`, retrying partial writes. No slice may be empty.
fn write_all_vectored(file: &mut impl Write, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(crate) struct SegmentDir {
    path: PathBuf,
    /// Kept open so that the directory can be synced when file descriptors run out.
    directory: File,
}

impl SegmentDir {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        create_private_dir(path)?;
        // An unfinished segment left by a crash holds no data and may occupy the last free space.
        match std::fs::remove_file(path.join(UNFINISHED_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        Ok(Self { path: path.to_owned(), directory: File::open(path)? })
    }

    fn path(&self, number: u64) -> PathBuf {
        self.path.join(file_name(number))
    }
}

fn file_name(number: u64) -> String {
    format!("{number:016}.seg")
}

fn number_of(name: &OsStr) -> Option<u64> {
    let number = name.to_str()?.strip_suffix(".seg")?.parse().ok()?;
    (name == file_name(number).as_str()).then_some(number)
}

fn free_bytes(volume: &StatVfs) -> u64 {
    volume.f_bavail.saturating_mul(volume.f_frsize)
}

/// Opens or creates a file and preallocates it to `bytes`, keeping existing content.
fn allocate(path: &Path, bytes: u64) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(PRIVATE_FILE);
    let file = options.open(path)?;
    let previous = file.metadata()?.len();
    if previous >= bytes {
        file.set_len(bytes)?;
    }
    if bytes == 0 {
        return Ok(file);
    }
    // Check first: `fallocate` would consume all free space before failing.
    if bytes.saturating_sub(previous) > free_bytes(&fstatvfs(&file)?) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    match retry_on_intr(|| fallocate(&file, FallocateFlags::empty(), 0, bytes)) {
        Ok(()) => {}
        // Fall back to a sparse file where preallocation is unsupported.
        Err(Errno::OPNOTSUPP) => file.set_len(bytes)?,
        Err(error) => {
            // Best-effort rollback; report the original error.
            let _ = file.set_len(previous.min(bytes));
            return Err(error.into());
        }
    }
    Ok(file)
}

fn create_file(path: &Path, bytes: u64, header: &[u8]) -> io::Result<File> {
    // An existing file is the lent reserve or an unfinished segment, so it has only zeros after the header.
    let file = allocate(path, bytes)?;
    file.write_all_at(header, 0)?;
    file.sync_all()?;
    Ok(file)
}

impl Disk for SegmentDir {
    type Segment = File;

    fn segments(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            numbers.extend(number_of(&entry?.file_name()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn create(&self, number: u64, bytes: u64, header: &[u8]) -> io::Result<File> {
        let (unfinished, path) = (self.path.join(UNFINISHED_FILE), self.path(number));
        if path.try_exists()? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let created = create_file(&unfinished, bytes, header).and_then(|file| {
            // The rename is the commit point: a file with a segment name is complete.
            std::fs::rename(&unfinished, path)?;
            Ok(file)
        });
        if created.is_err() {
            // Best-effort cleanup; report the original error.
            let _ = std::fs::remove_file(&unfinished);
        }
        let file = created?;
        self.directory.sync_all()?;
        Ok(file)
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let volume = statvfs(&self.path)?;
        let reserve = match std::fs::metadata(self.path.join(RESERVE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            other => Some(other?),
        };
        // Without preallocation the reserve is sparse, so subtract it from the free space.
        let sparse_bytes = reserve.as_ref().map_or(0, |reserve| {
            reserve.len().saturating_sub(reserve.blocks().saturating_mul(BLOCK_BYTES))
        });
        Ok(DiskSpace {
            volume_bytes: volume.f_blocks.saturating_mul(volume.f_frsize),
            free_bytes: free_bytes(&volume).saturating_sub(sparse_bytes),
            reserve_bytes: reserve.map(|reserve| reserve.len()),
        })
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        allocate(&self.path.join(RESERVE_FILE), bytes).map(drop)
    }

    fn lend_reserve(&self) -> io::Result<()> {
        let reserve = self.path.join(RESERVE_FILE);
        match std::fs::rename(&reserve, self.path.join(UNFINISHED_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        allocate(&reserve, 0).map(drop)
    }

    fn check_spare_files(&self) -> io::Result<()> {
        let opened: io::Result<Vec<File>> =
            (0..SPARE_FILES).map(|_| File::open(&self.path)).collect();
        opened.map(drop)
    }

    fn open_max(&self) -> usize {
        open_file_budget(OPEN_SEGMENTS_MAX)
    }

    fn open(&self, number: u64) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(self.path(number))
    }

    fn set_aside(&self, number: u64) -> io::Result<()> {
        for copy in 0..DAMAGED_COPIES_MAX {
            let damaged_path = self.path.join(format!("{number:016}.damaged-{copy}"));
            if !damaged_path.try_exists()? {
                std::fs::rename(self.path(number), damaged_path)?;
                return self.directory.sync_all();
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        match std::fs::remove_file(self.path(number)) {
            // An earlier removal succeeded but was reported as failed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        self.directory.sync_all()
    }
}

impl Segment for File {
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn write_pieces(&self, offset: u64, pieces: &[Bytes]) -> io::Result<()> {
        let mut file = self;
        // Nothing else uses the file position: other reads and writes are positional.
        file.seek(SeekFrom::Start(offset))?;
        for pieces in pieces.chunks(PIECES_PER_WRITE) {
            let mut slices: Vec<IoSlice> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            write_all_vectored(&mut file, &mut slices)?;
        }
        Ok(())
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn uncache(&self, offset: u64, length: u64) {
        // Only advice: if it is ignored, the next read is served from the cache.
        let _ = fadvise(self, offset, NonZeroU64::new(length), Advice::DontNeed);
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}
