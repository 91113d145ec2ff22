//! Atomic, durable file writes and private directories.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mode of a file only its owner may read.
pub const PRIVATE_FILE: u32 = 0o600;
/// The mode of a directory only its owner may enter.
const PRIVATE_DIRECTORY: u32 = 0o700;
/// The suffix of temporary files, which are never read.
const TEMP_SUFFIX: &str = ".unfinished";

/// Atomically and durably replaces the file at `path`.
///
/// Writes a temporary file beside it (created exclusively, with `mode`), syncs it and renames it: **the rename is the
/// commit point**. If only the final directory sync fails, the new content is in place but may not survive a power
/// failure, and the error is returned. A crash can leave the temporary file behind; [`remove_unfinished`] deletes it.
pub fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let parent = parent_of(path);
    let temp = temp_path(path)?;
    let written = write_new(&temp, bytes, mode).and_then(|()| fs::rename(&temp, path));
    if let Err(error) = written {
        // Ignore a failed cleanup, so that the original error is reported.
        let _ = fs::remove_file(&temp);
        return Err(error);
    }
    sync_directory(parent)
}

/// Removes temporary files that a crash during [`write_atomically`] left for `path`. The caller must be the only
/// writer.
pub fn remove_unfinished(path: &Path) -> io::Result<()> {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return Ok(()) };
    let prefix = format!(".{name}.");
    for entry in fs::read_dir(parent_of(path))? {
        let entry = entry?;
        let entry_name = entry.file_name();
        let entry_name = entry_name.to_string_lossy();
        if entry_name.starts_with(&prefix) && entry_name.ends_with(TEMP_SUFFIX) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Creates `path` and its missing parents with mode 0700. An existing directory keeps the mode that an operator or
/// volume plugin chose.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    // Sync the parent of each new directory.
    let missing: Vec<&Path> = path.ancestors().take_while(|it| is_missing(it)).collect();
    DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(path)?;
    missing.into_iter().try_for_each(|created| sync_directory(parent_of(created)))
}

fn is_missing(path: &Path) -> bool {
    !path.as_os_str().is_empty() && !path.is_dir()
}

/// Makes a directory's entries durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn temp_path(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().and_then(|name| name.to_str()).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, "the path does not name a file")
    })?;
    let mut random = [0u8; 8];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let random = u64::from_le_bytes(random);
    Ok(parent_of(path).join(format!(".{name}.{random:016x}{TEMP_SUFFIX}")))
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    // The umask may have cleared requested bits.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn write_replaces_file_and_sets_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        for (bytes, mode) in [(&b"a longer first content"[..], 0o644), (b"short", PRIVATE_FILE)] {
            write_atomically(&path, bytes, mode).unwrap();
            assert_eq!(fs::read(&path).unwrap(), bytes);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
        }
        assert_eq!(names(dir.path()), ["state"]);
    }

    #[test]
    fn failed_write_keeps_old_content_and_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        // A directory at the target path makes the rename fail after the write.
        let path = dir.path().join("state");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("inside"), b"old").unwrap();
        write_atomically(&path, b"new", PRIVATE_FILE).unwrap_err();
        assert_eq!(fs::read(path.join("inside")).unwrap(), b"old");
        assert_eq!(names(dir.path()), ["state"]);

        write_atomically(&dir.path().join("absent/state"), b"new", PRIVATE_FILE).unwrap_err();
        write_atomically(Path::new("/"), b"new", PRIVATE_FILE).unwrap_err();
    }

    #[test]
    fn cleanup_removes_only_matching_temp_files() {
        let dir = tempfile::tempdir().unwrap();
        for name in
            [".state.00000000000000aa.unfinished", ".other.00.unfinished", ".state.keep", "state"]
        {
            fs::write(dir.path().join(name), b"x").unwrap();
        }
        remove_unfinished(&dir.path().join("state")).unwrap();
        assert_eq!(names(dir.path()), [".other.00.unfinished", ".state.keep", "state"]);
    }

    #[test]
    fn only_new_directories_get_private_mode() {
        let dir = tempfile::tempdir().unwrap();
        let created = dir.path().join("a/b");
        create_private_dir(&created).unwrap();
        for path in [dir.path().join("a"), created] {
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
        }
        let existing = dir.path().join("given");
        fs::create_dir(&existing).unwrap();
        fs::set_permissions(&existing, fs::Permissions::from_mode(0o750)).unwrap();
        create_private_dir(&existing).unwrap();
        assert_eq!(fs::metadata(&existing).unwrap().permissions().mode() & 0o777, 0o750);
    }
}
