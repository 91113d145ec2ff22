//! An open local directory. Every change is relative to its descriptor and follows no symlink, so a name from a server
//! cannot escape it. An entry is replaced or changed only if it is unmodified since the caller last examined it.
//!
//! All functions block.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_crypto::random::random_bytes;
use coffer_model::object::Kind;
use parking_lot::Mutex;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, RenameFlags, Timespec, Timestamps, fchmod, fstat,
    futimens, linkat, mkdirat, openat, readlinkat, renameat, renameat_with, statat, unlinkat,
};
use rustix::io::Errno;

use crate::local::disk::{DiskProfile, device_of};
use crate::types::error::ClientError;
use crate::types::filter::TEMP_PREFIX;
use crate::types::stat::Stat;

/// Permission bits that downloads restore. Setuid and setgid are excluded, or whoever ran the file would get the
/// downloader's privileges.
pub(crate) const MODE_MASK: u32 = 0o1777;
/// The setuid and setgid bits, which are preserved on existing directories.
const SET_ID: u32 = 0o6000;
/// The mode of a new directory until its final mode is set.
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
/// The mode, before the umask, of a directory that has no mode of its own.
const DEFAULT_DIRECTORY_MODE: u32 = 0o777;

/// Maximum numeric suffix used to move a file to a name that is taken.
const NAME_SUFFIX_MAX: u32 = 1000;

pub(crate) struct LocalDir {
    fd: OwnedFd,
    path: PathBuf,
    device: u64,
    /// File system capabilities by device, cached for the whole directory tree.
    disks: Arc<Mutex<BTreeMap<u64, DiskProfile>>>,
}

#[derive(Clone)]
pub(crate) struct LocalStat {
    pub(crate) stat: Stat,
    pub(crate) device: u64,
    pub(crate) state: EntryState,
}

/// The fields that change when an entry is modified or replaced. Omits the inode number, which is not stable on FAT and
/// FUSE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryState {
    kind: Kind,
    length: u64,
    mtime_ns: i64,
    /// `None` for a file with several hard links, whose ctime also changes when another link does.
    ctime_ns: Option<i64>,
}

impl EntryState {
    /// Whether the entry was neither replaced nor modified between the two states. A directory's contents are ignored.
    fn is_unchanged_in(self, current: Self) -> bool {
        let is_unchanged = (self.length, self.mtime_ns) == (current.length, current.mtime_ns)
            && self
                .ctime_ns
                .zip(current.ctime_ns)
                .is_none_or(|(earlier, current)| earlier == current);
        self.kind == current.kind && (self.kind == Kind::Directory || is_unchanged)
    }
}

impl LocalDir {
    /// Opens a directory by a user-supplied path.
    pub(crate) fn open(path: &Path) -> Result<Self, ClientError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self::of(openat(CWD, path, flags, Mode::empty()), path.to_owned(), Arc::default())
    }

    /// Opens a directory of the same tree by its full path.
    pub(crate) fn reopen(&self, path: &Path) -> Result<Self, ClientError> {
        Ok(Self { disks: Arc::clone(&self.disks), ..Self::open(path)? })
    }

    fn of(
        opened: Result<OwnedFd, Errno>,
        path: PathBuf,
        disks: Arc<Mutex<BTreeMap<u64, DiskProfile>>>,
    ) -> Result<Self, ClientError> {
        let failed = |error| ClientError::local("open directory", &path, error);
        let fd = opened.map_err(failed)?;
        let device = device_of(&path, OsStr::new("."), &fstat(&fd).map_err(failed)?);
        Ok(Self { fd, path, device, disks })
    }

    /// Opens the parent directory of a user-supplied path, and returns it with the file name.
    pub(crate) fn of_file(path: &Path) -> Result<(Self, OsString), ClientError> {
        let name = path.file_name().ok_or_else(|| ClientError::Invalid {
            what: format!("{} does not name a file", path.display()),
        })?;
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        Ok((Self::open(parent)?, name.to_owned()))
    }

    /// Opens a directory by a user-supplied path, creating it if needed. With `gets_mode`, it is private until its
    /// final mode is set.
    pub(crate) fn make(path: &Path, gets_mode: bool) -> Result<Self, ClientError> {
        let mode = if gets_mode { PRIVATE_DIRECTORY_MODE } else { DEFAULT_DIRECTORY_MODE };
        match DirBuilder::new().mode(mode).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(ClientError::local("create directory", path, error))
            }
            _ => Self::open(path),
        }
    }

    /// Opens or creates a subdirectory, and returns whether it was created. Fails if the name is anything else, such as
    /// a symlink.
    pub(crate) fn subdirectory(&self, name: &OsStr) -> Result<(Self, bool), ClientError> {
        let is_new = match mkdirat(&self.fd, name, Mode::from_raw_mode(PRIVATE_DIRECTORY_MODE)) {
            Ok(()) => true,
            Err(Errno::EXIST) => false,
            Err(error) => {
                return Err(ClientError::local("create directory", &self.path.join(name), error));
            }
        };
        Ok((self.enter(name)?, is_new))
    }

    /// Like [`Self::subdirectory`], for a directory that Coffer itself owns.
    pub(crate) fn private_subdirectory(
        &self,
        name: impl AsRef<OsStr>,
    ) -> Result<Self, ClientError> {
        self.subdirectory(name.as_ref()).map(|(directory, _)| directory)
    }

    /// Opens a subdirectory. Fails on a symlink.
    pub(crate) fn enter(&self, name: &OsStr) -> Result<Self, ClientError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened = openat(&self.fd, name, flags, Mode::empty());
        Self::of(opened, self.path.join(name), Arc::clone(&self.disks))
    }

    /// Opens the directory at a relative path without following links.
    pub(crate) fn descend(self: &Arc<Self>, path: &Path) -> Result<Arc<Self>, ClientError> {
        path.iter().try_fold(Arc::clone(self), |dir, name| dir.enter(name).map(Arc::new))
    }

    /// Opens a regular file in this directory for reading.
    pub(crate) fn open_file(&self, name: &OsStr) -> Result<File, ClientError> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        openat(&self.fd, name, flags, Mode::empty())
            .map(File::from)
            .map_err(|error| ClientError::local("open", &self.path.join(name), error))
    }

    /// The directory's path, for messages.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) const fn device(&self) -> u64 {
        self.device
    }

    /// The capabilities of this directory's file system.
    pub(crate) fn disk(&self) -> DiskProfile {
        let mut disks = self.disks.lock();
        *disks.entry(self.device).or_insert_with(|| DiskProfile::of(self.fd.as_fd(), &self.path))
    }

    /// The capabilities of an entry's file system; for a mount point, of the mounted one.
    pub(crate) fn disk_of(&self, name: &OsStr, entry: &LocalStat) -> DiskProfile {
        let mounted = self.is_mount_point(entry).then(|| self.enter(name).ok()).flatten();
        mounted.map_or_else(|| self.disk(), |mounted| mounted.disk())
    }

    pub(crate) fn is_mount_point(&self, entry: &LocalStat) -> bool {
        entry.stat.kind == Kind::Directory && entry.device != self.device
    }

    /// Stats an entry without following symlinks. `None` if it does not exist.
    pub(crate) fn try_stat(&self, name: &OsStr) -> Result<Option<LocalStat>, ClientError> {
        let local = |error| ClientError::local("stat", &self.path.join(name), error);
        let raw_stat = match statat(&self.fd, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(raw_stat) => raw_stat,
            Err(Errno::NOENT) => return Ok(None),
            Err(error) => return Err(local(error)),
        };
        let kind = kind_of(FileType::from_raw_mode(raw_stat.st_mode));
        let target = match kind {
            Kind::Symlink => {
                let target = readlinkat(&self.fd, name, Vec::new()).map_err(local)?;
                Some(target.into_bytes())
            }
            _ => None,
        };
        let (mtime_ns, length) =
            (mtime_ns(&raw_stat), u64::try_from(raw_stat.st_size).unwrap_or_default());
        let ctime_ns =
            (kind == Kind::Directory || raw_stat.st_nlink <= 1).then(|| ctime_ns(&raw_stat));
        let stat = Stat {
            inode: None,
            directory: None,
            kind,
            mode: Mode::from_raw_mode(raw_stat.st_mode).bits(),
            mtime_ns,
            length,
            version: 0,
            class: None,
            target,
            etag: None,
            has_access_list: false,
            is_restricted: false,
        };
        let state = EntryState { kind, length, mtime_ns, ctime_ns };
        Ok(Some(LocalStat { stat, device: device_of(&self.path, name, &raw_stat), state }))
    }

    /// Stats an entry that must exist.
    pub(crate) fn seen(&self, name: &OsStr) -> Result<LocalStat, ClientError> {
        let missing = || ClientError::local("stat", &self.path.join(name), Errno::NOENT);
        self.try_stat(name)?.ok_or_else(missing)
    }

    pub(crate) fn stat_self(&self) -> Result<LocalStat, ClientError> {
        self.seen(OsStr::new("."))
    }

    /// Fails with a conflict if the entry has changed since `compared` was recorded.
    pub(crate) fn expect(&self, name: &OsStr, compared: EntryState) -> Result<(), ClientError> {
        match self.try_stat(name)? {
            Some(now) if compared.is_unchanged_in(now.state) => Ok(()),
            _ => Err(ClientError::Conflict { what: self.path.join(name).display().to_string() }),
        }
    }

    fn attributes(&self) -> Result<(u32, i64), ClientError> {
        let raw_stat =
            fstat(&self.fd).map_err(|error| ClientError::local("stat", &self.path, error))?;
        Ok((Mode::from_raw_mode(raw_stat.st_mode).bits(), mtime_ns(&raw_stat)))
    }

    /// The names in this directory, in the order of the file system.
    pub(crate) fn names(
        &self,
    ) -> Result<impl Iterator<Item = Result<OsString, ClientError>> + use<>, ClientError> {
        let path = self.path.clone();
        let local = move |error| ClientError::local("list", &path, error);
        let names = Dir::read_from(&self.fd).map_err(&local)?;
        Ok(names.filter_map(move |entry| match entry {
            Ok(entry) => {
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                (name != "." && name != "..").then(|| Ok(name.to_owned()))
            }
            Err(error) => Some(Err(local(error))),
        }))
    }

    /// Moves an entry to another directory, adding a numeric suffix if its name is taken. Returns false if the
    /// directories are on different file systems.
    pub(crate) fn move_to(&self, name: &OsStr, into: &Self) -> Result<bool, ClientError> {
        let attempt = || {
            let mut candidate_name = name.to_owned();
            for number in 2..=NAME_SUFFIX_MAX {
                match rename_no_replace(&self.fd, name, &into.fd, &candidate_name) {
                    Err(Errno::EXIST) => {
                        candidate_name = name.to_owned();
                        candidate_name.push(format!(" ({number})"));
                    }
                    result => return result,
                }
            }
            Err(Errno::EXIST)
        };
        let mut result = attempt();
        // Moving a directory rewrites its `..` entry, which needs write permission.
        if result == Err(Errno::ACCESS)
            && let Ok(directory) = self.enter(name)
        {
            result = directory.edit(|_| Ok(attempt()))?;
        }
        match result {
            Ok(()) => Ok(true),
            Err(Errno::XDEV) => Ok(false),
            Err(error) => Err(ClientError::local("move", &self.path.join(name), error)),
        }
    }

    /// Renames an entry. An existing target must be unchanged since `compared`; with `None`, the target must not exist.
    pub(crate) fn rename(
        &self,
        from: &OsStr,
        to: &OsStr,
        compared: Option<EntryState>,
    ) -> Result<(), ClientError> {
        let renamed = match compared {
            Some(compared) => {
                self.expect(to, compared)?;
                renameat(&self.fd, from, &self.fd, to)
            }
            None => rename_no_replace(&self.fd, from, &self.fd, to),
        };
        renamed.map_err(|error| match error {
            Errno::EXIST => ClientError::Exists { what: self.path.join(to).display().to_string() },
            _ => ClientError::local("name", &self.path.join(to), error),
        })
    }

    /// Changes the case of a name, and returns the entry's new state. It takes two steps, because a file system that folds
    /// case ignores a direct rename.
    pub(crate) fn change_case(
        &self,
        from: &OsStr,
        to: &OsStr,
        compared: EntryState,
    ) -> Result<EntryState, ClientError> {
        let temp_name =
            OsString::from(format!("{TEMP_PREFIX}{}.new", hex::encode(random_bytes::<8>())));
        self.expect(from, compared)?;
        self.rename(from, &temp_name, None)?;
        if let Err(error) = self.rename(&temp_name, to, None) {
            self.rename(&temp_name, from, None)?;
            return Err(error);
        }
        Ok(self.seen(to)?.state)
    }

    /// Runs `edit` with this directory temporarily writable, then restores its mode and mtime.
    pub(crate) fn edit<T>(
        &self,
        edit: impl FnOnce(&Self) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let (mode, mtime_ns) = self.attributes()?;
        self.make_writable(mode)?;
        let edited = edit(self);
        let restored = self.set_attributes(mode, mtime_ns);
        edited.and_then(|edited| restored.map(|()| edited))
    }

    /// Removes an entry recursively, without following symlinks.
    pub(crate) fn remove(&self, name: &OsStr) -> Result<(), ClientError> {
        let local = |error| ClientError::local("remove", &self.path.join(name), error);
        match unlinkat(&self.fd, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(Errno::ISDIR) => {}
            Err(error) => return Err(local(error)),
        }
        let subdir = self.enter(name)?;
        subdir.make_writable(0)?;
        for name in subdir.names()? {
            subdir.remove(&name?)?;
        }
        unlinkat(&self.fd, name, AtFlags::REMOVEDIR).map_err(local)
    }

    /// Sets the mode and mtime of a file, if it is unchanged since `compared`.
    pub(crate) fn set_file_attributes(
        &self,
        name: &OsStr,
        compared: EntryState,
        (mode, mtime_ns): (u32, i64),
    ) -> Result<(), ClientError> {
        let file = self.open_file(name)?;
        self.expect(name, compared)?;
        let path = self.path.join(name);
        let raw_stat = fstat(&file).map_err(|error| ClientError::local("stat", &path, error))?;
        // Changing the mode clears setuid and setgid, because the new mode could let others run the file.
        let mode = Some(mode & MODE_MASK).filter(|mode| *mode != raw_stat.st_mode & MODE_MASK);
        self.set_mode_and_time(file.as_fd(), &path, mode, mtime_ns)
    }

    /// Sets the attributes of an open file on this directory's file system, as far as it supports them.
    pub(super) fn set_mode_and_time(
        &self,
        file: BorrowedFd<'_>,
        path: &Path,
        mode: Option<u32>,
        mtime_ns: i64,
    ) -> Result<(), ClientError> {
        mode.map_or(Ok(()), |mode| fchmod(file, Mode::from_raw_mode(mode)))
            .or_else(|error| if self.disk().keeps_modes { Err(error) } else { Ok(()) })
            .and_then(|()| futimens(file, &timestamps(mtime_ns)))
            .map_err(|error| {
                ClientError::local("set the mode and modification time of", path, error)
            })
    }

    /// Makes the directory writable by its owner while it is filled. Others get no more access than the final `mode`
    /// allows.
    pub(crate) fn make_writable(&self, mode: u32) -> Result<(), ClientError> {
        let (existing, _) = self.attributes()?;
        let interim_mode = (existing & (mode | SET_ID)) | PRIVATE_DIRECTORY_MODE;
        if interim_mode != existing {
            // If this fails, so does setting the final mode, which reports the error.
            let _ = fchmod(&self.fd, Mode::from_raw_mode(interim_mode));
        }
        Ok(())
    }

    /// Sets the directory's final mode and mtime, once its contents are complete.
    pub(crate) fn set_attributes(&self, mode: u32, mtime_ns: i64) -> Result<(), ClientError> {
        let existing = self.attributes()?;
        let mode = (mode & MODE_MASK) | (existing.0 & SET_ID);
        if existing == (mode, mtime_ns) {
            return Ok(());
        }
        let mode = Some(mode).filter(|mode| *mode != existing.0);
        self.set_mode_and_time(self.fd.as_fd(), &self.path, mode, mtime_ns)
    }
}

impl AsFd for LocalDir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Renames a file or directory, failing if the new name exists.
fn rename_no_replace(
    from: &OwnedFd,
    name: &OsStr,
    to: &OwnedFd,
    new_name: &OsStr,
) -> Result<(), Errno> {
    match renameat_with(from, name, to, new_name, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOSYS) => {}
        renamed => return renamed,
    }
    // `RENAME_NOREPLACE` is unsupported. A hard link also fails if the target exists, but is unavailable for
    // directories and on FAT.
    if linkat(from, name, to, new_name, AtFlags::empty()).is_ok() {
        return unlinkat(from, name, AtFlags::empty());
    }
    match statat(to, new_name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => Err(Errno::EXIST),
        Err(Errno::NOENT) => renameat(from, name, to, new_name),
        Err(error) => Err(error),
    }
}

fn kind_of(file_type: FileType) -> Kind {
    match file_type {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        FileType::Fifo => Kind::Fifo,
        _ => Kind::Device,
    }
}

pub(super) fn mtime_ns(raw_stat: &rustix::fs::Stat) -> i64 {
    nanoseconds(raw_stat.st_mtime, raw_stat.st_mtime_nsec)
}

pub(super) fn ctime_ns(raw_stat: &rustix::fs::Stat) -> i64 {
    nanoseconds(raw_stat.st_ctime, raw_stat.st_ctime_nsec)
}

fn nanoseconds(seconds: i64, fraction: impl TryInto<i64>) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(fraction.try_into().unwrap_or_default())
}

pub(super) fn timestamps(mtime_ns: i64) -> Timestamps {
    let time = Timespec {
        tv_sec: mtime_ns.div_euclid(1_000_000_000),
        tv_nsec: mtime_ns.rem_euclid(1_000_000_000),
    };
    Timestamps { last_access: time, last_modification: time }
}
