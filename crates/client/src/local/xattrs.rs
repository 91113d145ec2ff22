//! Extended attributes of local files. Only `user.*` attributes are preserved; the others are specific to a machine and
//! its kernel.

use std::fmt::Display;
use std::fs::File;
use std::path::Path;

use coffer_crypto::content::Xattrs;
use rustix::fs::{XattrFlags, fgetxattr, flistxattr, flistxattr_query, fsetxattr};
use rustix::io::Errno;

pub(crate) const USER_XATTR_PREFIX: &[u8] = b"user.";
/// The reserved attribute in which a mount stores a user and group ID.
pub(crate) const OWNER: &[u8] = b"coffer.owner";
/// Linux's limit on the size of the name list and of a value.
const BYTES_MAX: usize = 64 << 10;

/// Reads a file's attributes, which are empty if its file system has none. Attributes that cannot be stored are skipped
/// with a warning, so that the file is still uploaded.
pub(crate) fn read(file: &File, path: &Path) -> Xattrs {
    let mut xattrs = Xattrs::default();
    let warn_skipped = |name: &[u8], error: &dyn Display| {
        let (path, name) = (path.display(), String::from_utf8_lossy(name));
        tracing::warn!(%error, %path, %name, "skipping extended attributes");
    };
    // Fast path: most files have no extended attributes, which this call detects without a buffer.
    match flistxattr_query(file) {
        Ok(0) | Err(Errno::NOTSUP) => return xattrs,
        Ok(_) => {}
        Err(error) => {
            warn_skipped(b"all", &error);
            return xattrs;
        }
    }
    let (mut names, mut value) = (vec![0; BYTES_MAX], vec![0; BYTES_MAX]);
    let length = match flistxattr(file, &mut names[..]) {
        Ok(length) => length,
        Err(error) => {
            warn_skipped(b"all", &error);
            return xattrs;
        }
    };
    let names = names[..length].split(|byte| *byte == 0);
    for name in names.filter(|name| name.starts_with(USER_XATTR_PREFIX)) {
        match fgetxattr(file, name, &mut value[..]) {
            Ok(length) => {
                if let Err(error) = xattrs.insert(name, &value[..length]) {
                    warn_skipped(name, &error);
                }
            }
            // The attribute was removed concurrently.
            Err(Errno::NODATA) => {}
            Err(error) => warn_skipped(name, &error),
        }
    }
    xattrs
}

/// Sets a file's attributes, as far as its file system accepts them.
pub(crate) fn write(file: &File, path: &Path, xattrs: &Xattrs) {
    for (name, value) in xattrs.iter().filter(|(name, _)| name.starts_with(USER_XATTR_PREFIX)) {
        if let Err(error) = fsetxattr(file, name, value, XattrFlags::empty()) {
            let (path, name) = (path.display(), String::from_utf8_lossy(name));
            tracing::warn!(%error, %path, %name, "cannot set an extended attribute");
        }
    }
}
