//! The local trash keeps files that a sync removes, so that a server that hides entries cannot cause data loss.
//!
//! ```text
//! <the directory that was synced>/.coffer-trash/2026-11-21T06-25-55Z/<path below the directory>
//! ```
//!
//! A file system that is mounted below that directory has its own trash at its root.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coffer_model::time::utc_text;
use parking_lot::Mutex;

use crate::local::dir::{EntryState, LocalDir};
use crate::types::error::ClientError;
use crate::types::filter::TRASH;

/// How long removed files are kept.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The local trash directory of one sync run.
pub(crate) struct LocalTrash {
    root: Arc<LocalDir>,
    /// This sync's subdirectory of the trash, named by its start time.
    run: String,
    used: Mutex<BTreeSet<PathBuf>>,
}

impl LocalTrash {
    /// The trash in `root`. It is created on first use.
    pub(crate) fn of(root: Arc<LocalDir>) -> Self {
        let now = coffer_service::clock::since_epoch();
        Self { root, run: run_name(now), used: Mutex::default() }
    }

    /// The directories that hold this sync's removed files: one per file system, outermost first.
    pub(crate) fn places(&self) -> Vec<PathBuf> {
        let used = self.used.lock();
        used.iter().map(|top| top.join(TRASH).join(&self.run)).collect()
    }

    /// Moves an entry of the directory at the relative path `below` to the trash, if it is still in the `compared`
    /// state. Blocks.
    pub(crate) fn take(
        &self,
        below: &Path,
        name: &OsStr,
        compared: EntryState,
    ) -> Result<(), ClientError> {
        let mut dirs = vec![Arc::clone(&self.root)];
        for part in below {
            dirs.push(Arc::new(dirs[dirs.len() - 1].enter(part)?));
        }
        let dir = &dirs[dirs.len() - 1];
        // A bind mount has its parent's device, so any directory on this device may be the mount's root.
        for (depth, top) in dirs.iter().enumerate().filter(|(_, top)| top.device() == dir.device())
        {
            let trash = self.edit(top, |top| top.private_subdirectory(TRASH))?;
            let run = trash.private_subdirectory(&self.run)?;
            let into = below
                .iter()
                .skip(depth)
                .try_fold(run, |into, part| into.private_subdirectory(part))?;
            let take =
                |dir: &LocalDir| dir.expect(name, compared).and_then(|()| dir.move_to(name, &into));
            if self.edit(dir, take)? {
                let mut used = self.used.lock();
                let is_first = used.insert(top.path().to_owned());
                return if is_first && depth > 0 { expire_in(top) } else { Ok(()) };
            }
        }
        Err(ClientError::Unsupported {
            what: format!("removing the mount point {}", dir.path().join(name).display()),
        })
    }

    /// Runs `edit` on a directory, preserving its mode and mtime. The root is exempt, because the sync sets those at
    /// the end. Blocks.
    pub(crate) fn edit<T>(
        &self,
        dir: &Arc<LocalDir>,
        edit: impl FnOnce(&LocalDir) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if Arc::ptr_eq(dir, &self.root) { edit(dir) } else { dir.edit(edit) }
    }

    /// Permanently deletes the expired trash of earlier syncs. Blocks.
    pub(crate) fn expire(&self) -> Result<(), ClientError> {
        expire_in(&self.root)
    }
}

fn expire_in(dir: &LocalDir) -> Result<(), ClientError> {
    if dir.try_stat(OsStr::new(TRASH))?.is_none() {
        return Ok(());
    }
    let now = coffer_service::clock::since_epoch();
    let oldest = run_name(now.saturating_sub(RETENTION));
    let trash = dir.enter(OsStr::new(TRASH))?;
    for name in trash.names()? {
        let name = name?;
        // Leave entries that no sync created.
        if name.to_str().is_some_and(|run| is_run(run) && run < oldest.as_str()) {
            trash.remove(&name)?;
        }
    }
    Ok(())
}

/// Formats a time as a sortable name that is valid on every file system.
fn run_name(since_epoch: Duration) -> String {
    let nanoseconds = i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX);
    utc_text(nanoseconds).replace(' ', "T").replace(':', "-")
}

fn is_run(name: &str) -> bool {
    let template = run_name(Duration::ZERO);
    name.len() == template.len()
        && name.bytes().zip(template.bytes()).all(|(actual, expected)| {
            if expected.is_ascii_digit() { actual.is_ascii_digit() } else { actual == expected }
        })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

    use super::*;

    #[test]
    fn removed_files_are_kept_for_thirty_days() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = Arc::new(LocalDir::open(temp_dir.path()).unwrap());
        fs::create_dir(temp_dir.path().join("docs")).unwrap();
        fs::write(temp_dir.path().join("docs/letter"), b"mine").unwrap();
        let trash = LocalTrash::of(Arc::clone(&root));
        assert!(trash.places().is_empty());
        let (docs, letter) = (root.enter(OsStr::new("docs")).unwrap(), OsStr::new("letter"));
        let first_state = docs.seen(letter).unwrap().state;
        trash.take(Path::new("docs"), letter, first_state).unwrap();
        // Remove the same name again within one second.
        fs::write(temp_dir.path().join("docs/letter"), b"also mine").unwrap();
        trash.take(Path::new("docs"), letter, first_state).unwrap_err();
        trash.take(Path::new("docs"), letter, docs.seen(letter).unwrap().state).unwrap();
        let run = trash.places().remove(0);
        let mut contents: Vec<_> = fs::read_dir(run.join("docs"))
            .unwrap()
            .map(|entry| fs::read(entry.unwrap().path()).unwrap())
            .collect();
        contents.sort();
        assert_eq!(contents, [b"also mine".to_vec(), b"mine".to_vec()]);

        let trash_root = temp_dir.path().join(TRASH);
        let now = coffer_service::clock::since_epoch();
        let days = |days: u64| run_name(now - Duration::from_secs(days * 86_400));
        for name in [&days(31), &days(29), "notes", "2001"] {
            fs::create_dir_all(trash_root.join(name).join("sub")).unwrap();
        }
        trash.expire().unwrap();
        let left = |name: &str| trash_root.join(name).exists();
        assert!(!left(&days(31)));
        assert!(left(&days(29)) && left("notes") && left("2001") && run.exists());
    }

    #[test]
    fn read_only_directory_is_removed_without_privileges() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(temp_dir.path().join("outer/inner")).unwrap();
        for dir in ["outer/inner", "outer"] {
            fs::set_permissions(temp_dir.path().join(dir), fs::Permissions::from_mode(0o555))
                .unwrap();
        }
        let root = Arc::new(LocalDir::open(temp_dir.path()).unwrap());
        let state =
            root.enter(OsStr::new("outer")).unwrap().seen(OsStr::new("inner")).unwrap().state;
        let trash = LocalTrash::of(Arc::clone(&root));
        let take = || {
            // Capabilities belong to a thread.
            let sets =
                CapabilitySets { effective: CapabilitySet::empty(), ..capabilities(None).unwrap() };
            set_capabilities(None, sets).unwrap();
            trash.take(Path::new("outer"), OsStr::new("inner"), state)
        };
        std::thread::scope(|scope| scope.spawn(take).join().unwrap()).unwrap();
        for dir in [temp_dir.path().join("outer"), trash.places()[0].join("outer/inner")] {
            assert_eq!(fs::metadata(dir).unwrap().permissions().mode() & 0o777, 0o555);
        }
    }
}
