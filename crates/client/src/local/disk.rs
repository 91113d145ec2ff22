//! Detects what a local file system supports. Common ones are known by their type. Others are probed with a temporary
//! file or, if read-only, judged by the directory's mode.

use std::ffi::OsStr;
use std::os::fd::BorrowedFd;
use std::path::Path;

use rustix::fs::{
    AtFlags, Mode, OFlags, Stat, chmodat, fstat, fstatfs, futimens, ioctl_getflags, openat, statat,
    symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use crate::local::dir::{mtime_ns, timestamps};
use crate::local::unfinished::temp_name;

const SECOND_NS: i64 = 1_000_000_000;
/// Timestamp granularities, coarsest first.
const TIME_UNITS_NS: [i64; 6] = [2 * SECOND_NS, SECOND_NS, 10_000_000, 1_000_000, 1000, 100];
/// A timestamp that is not a multiple of any of `TIME_UNITS_NS`.
const PROBE_TIME_NS: i64 = 1_700_000_001_111_111_111;
/// A mode that no mount option is likely to impose.
const PROBE_MODE: u32 = 0o614;

// File system types, from statfs(2).
const FAT: u32 = 0x4d44;
const EXFAT: u32 = 0x2011_bab0;
const NFS: u32 = 0x6969;
/// ext4, XFS, Btrfs, F2FS, ZFS, bcachefs, tmpfs and OverlayFS.
const NATIVE: [u32; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0xf2f5_2010,
    0x2fc1_2fc1,
    0xca45_1a4e,
    0x0102_1994,
    0x794c_7630,
];
/// `FS_CASEFOLD_FL` of ioctl_iflags(2).
const CASEFOLD_FLAG: u32 = 0x4000_0000;

/// The capabilities of one file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskProfile {
    /// Modification times are rounded to a multiple of this.
    pub(crate) time_unit_ns: i64,
    /// Whether the file system is case-insensitive.
    pub(crate) folds_case: bool,
    pub(crate) keeps_modes: bool,
    pub(crate) has_symlinks: bool,
    /// Whether syncfs(2) makes all files durable. It does not reach the server of a FUSE mount.
    pub(crate) supports_syncfs: bool,
}

impl DiskProfile {
    pub(crate) const POSIX: Self = Self {
        time_unit_ns: 1,
        folds_case: false,
        keeps_modes: true,
        has_symlinks: true,
        supports_syncfs: true,
    };
    pub(crate) const FAT: Self = Self {
        time_unit_ns: 2 * SECOND_NS,
        folds_case: true,
        keeps_modes: false,
        has_symlinks: false,
        supports_syncfs: true,
    };

    /// The profile of the file system that holds `dir`. Blocks.
    pub(super) fn of(dir: BorrowedFd<'_>, path: &Path) -> Self {
        if let Some((_, profile)) = simulated::at(path, OsStr::new(".")) {
            return profile;
        }
        let default_profile = Self { supports_syncfs: false, ..Self::POSIX };
        let (Ok(file_system), Ok(dir_stat)) = (fstatfs(dir), fstat(dir)) else {
            return default_profile;
        };
        match u32::try_from(file_system.f_type).unwrap_or_default() {
            FAT => Self::FAT,
            EXFAT => Self { time_unit_ns: 10_000_000, ..Self::FAT },
            NFS => default_profile,
            fs_type if NATIVE.contains(&fs_type) => Self {
                // Small ext4 inodes keep whole seconds. No program can set the change time, so it shows the unit.
                time_unit_ns: if dir_stat.st_ctime_nsec == 0 { SECOND_NS } else { 1 },
                folds_case: ioctl_getflags(dir)
                    .is_ok_and(|flags| flags.bits() & CASEFOLD_FLAG != 0),
                ..Self::POSIX
            },
            _ => Self::probe(dir, &dir_stat).unwrap_or_else(|_| {
                // Drivers for FAT and NTFS show every entry with all permissions.
                let is_posix = dir_stat.st_mode & 0o1777 != 0o777;
                Self { keeps_modes: is_posix, has_symlinks: is_posix, ..default_profile }
            }),
        }
    }

    /// Tests each capability on a temporary file, and restores the directory's mtime.
    fn probe(dir: BorrowedFd<'_>, dir_stat: &Stat) -> Result<Self, Errno> {
        // Fail before touching the directory if its mtime could not be restored afterwards.
        let time = timestamps(mtime_ns(dir_stat));
        futimens(dir, &time)?;
        let name = temp_name();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        drop(openat(dir, &name, flags, Mode::RUSR | Mode::WUSR)?);
        // Ignore errors: `statat` shows whether the calls took effect.
        let _ = chmodat(dir, &name, Mode::from_raw_mode(PROBE_MODE), AtFlags::empty());
        let _ = utimensat(dir, &name, &timestamps(PROBE_TIME_NS), AtFlags::SYMLINK_NOFOLLOW);
        let probe_stat = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW);
        let folds_case = statat(dir, name.to_uppercase(), AtFlags::SYMLINK_NOFOLLOW).is_ok();
        unlinkat(dir, &name, AtFlags::empty())?;
        let link = temp_name();
        let linked = symlinkat("probe", dir, &link);
        if linked.is_ok() {
            unlinkat(dir, &link, AtFlags::empty())?;
        }
        futimens(dir, &time)?;
        let probe_stat = probe_stat?;
        let is_rounded_to = |unit: &i64| is_rounded(mtime_ns(&probe_stat), PROBE_TIME_NS, *unit);
        Ok(Self {
            time_unit_ns: TIME_UNITS_NS.into_iter().find(is_rounded_to).unwrap_or(1),
            folds_case,
            keeps_modes: probe_stat.st_mode & 0o777 == PROBE_MODE,
            has_symlinks: !matches!(linked, Err(Errno::PERM | Errno::NOSYS | Errno::NOTSUP)),
            supports_syncfs: false,
        })
    }

    /// Whether this file system may have stored the time `exact_ns` as `local_ns`.
    pub(crate) const fn is_same_time(self, local_ns: i64, exact_ns: i64) -> bool {
        local_ns == exact_ns || is_rounded(local_ns, exact_ns, self.time_unit_ns)
    }
}

const fn is_rounded(stored_ns: i64, exact_ns: i64, unit_ns: i64) -> bool {
    stored_ns % unit_ns == 0 && stored_ns.abs_diff(exact_ns) < unit_ns.unsigned_abs()
}

/// The device of the entry `name` in the directory `dir`.
pub(super) fn device_of(dir: &Path, name: &OsStr, stat: &Stat) -> u64 {
    simulated::at(dir, name).map_or(stat.st_dev, |(device, _)| device)
}

/// Lets a test treat a directory as a mounted disk with another profile.
#[cfg(test)]
pub(crate) mod simulated {
    use parking_lot::Mutex;
    use std::path::PathBuf;

    use super::{DiskProfile, OsStr, Path};

    static MOUNTS: Mutex<Vec<(PathBuf, DiskProfile)>> = Mutex::new(Vec::new());

    pub(crate) fn mount(path: &Path, profile: DiskProfile) {
        MOUNTS.lock().push((path.to_owned(), profile));
    }

    pub(super) fn at(dir: &Path, name: &OsStr) -> Option<(u64, DiskProfile)> {
        let (path, mounts) = (dir.join(name), MOUNTS.lock());
        let index = mounts.iter().rposition(|(top, _)| path.starts_with(top))?;
        Some((u64::MAX - index as u64, mounts[index].1))
    }
}

#[cfg(not(test))]
mod simulated {
    use super::{DiskProfile, OsStr, Path};

    pub(super) const fn at(_dir: &Path, _name: &OsStr) -> Option<(u64, DiskProfile)> {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn probe_detects_capabilities_and_cleans_up() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = File::open(temp_dir.path()).unwrap();
        futimens(&dir, &timestamps(5 * SECOND_NS)).unwrap();
        let probed = DiskProfile::probe(dir.as_fd(), &fstat(&dir).unwrap()).unwrap();
        assert_eq!(probed, DiskProfile { supports_syncfs: false, ..DiskProfile::POSIX });
        assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), 0);
        assert_eq!(mtime_ns(&fstat(&dir).unwrap()), 5 * SECOND_NS);
    }
}
