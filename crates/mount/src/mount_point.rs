//! Validates the mount point, and turns mount failures into messages that suggest a fix.

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, path};

use nix::mount::{MntFlags, umount2};

use crate::{MountError, NAME};

const DEVICE: &str = "/dev/fuse";

/// Returns the canonical path of an empty directory. A dead mount that Coffer left there is detached first.
pub(crate) fn prepare(dir: &Path, notify: fn(&str)) -> Result<PathBuf, MountError> {
    let fail = |why: String| MountError::MountPoint { dir: dir.to_owned(), why };
    let unmount = |flags: &str| format!("run `fusermount3 {flags} {}`", dir.display());
    let resolved = resolve(dir).map_err(|error| fail(error.to_string()))?;
    if mounted_source(&resolved).is_some_and(|source| source == NAME.as_bytes()) {
        // Unlike `stat`, `statfs` is never answered from the kernel's cache, so it detects a dead mount.
        if nix::sys::statfs::statfs(&resolved).err() != Some(nix::errno::Errno::ENOTCONN) {
            return Err(fail(format!(
                "Coffer is already mounted there; to unmount it, {}",
                unmount("-u")
            )));
        }
        if umount2(&resolved, MntFlags::MNT_DETACH).is_ok()
            || Command::new("fusermount3")
                .arg("-uz")
                .arg(&resolved)
                .status()
                .is_ok_and(|it| it.success())
        {
            notify("detached a dead mount that an earlier `coffer mount` left behind");
        }
    }
    match fs::read_dir(&resolved).map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(resolved),
        Ok(false) => Err(fail("the directory is not empty; use an empty one".to_owned())),
        Err(error) => Err(fail(match error.kind() {
            ErrorKind::NotFound => {
                "the directory does not exist; create it with `mkdir`".to_owned()
            }
            ErrorKind::NotConnected => format!("a dead mount is there; {}", unmount("-uz")),
            _ => error.to_string(),
        })),
    }
}

/// A dead mount cannot be canonicalised, but its parent can.
fn resolve(dir: &Path) -> io::Result<PathBuf> {
    let absolute = path::absolute(dir)?;
    absolute.canonicalize().or_else(|error| {
        let (parent, name) = absolute.parent().zip(absolute.file_name()).ok_or(error)?;
        Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name))
    })
}

/// The source of the topmost mount at a directory.
fn mounted_source(dir: &Path) -> Option<Vec<u8>> {
    let escape = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    let escaped: Vec<u8> = dir.as_os_str().as_bytes().iter().flat_map(escape).collect();
    let mounts = fs::read("/proc/self/mounts").ok()?;
    mounts.rsplit(|byte| *byte == b'\n').find_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let source = fields.next()?;
        (fields.next()? == escaped).then(|| source.to_vec())
    })
}

pub(crate) fn explain(dir: &Path, error: io::Error) -> MountError {
    let text = error.to_string();
    let fix = if !Path::new(DEVICE).exists() {
        "FUSE is unavailable: run `modprobe fuse`, or give the container the device /dev/fuse"
    } else if text.contains("user_allow_other") {
        "add the line `user_allow_other` to /etc/fuse.conf"
    } else if error.kind() == ErrorKind::NotFound {
        "FUSE is unavailable: install the package fuse3, which provides fusermount3"
    } else {
        "you need write access to the directory and to /dev/fuse; a container also needs CAP_SYS_ADMIN"
    };
    MountError::MountPoint { dir: dir.to_owned(), why: format!("{}; {fix}", text.trim_end()) }
}
