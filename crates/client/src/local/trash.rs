//! What a sync takes out of a local directory is kept in it for a while: a server that hides names must not cost
//! anybody files.
//!
//! ```text
//! <the directory that was synced>/.coffer-trash/2026-11-21T06-25-55Z/<path below the directory>
//! ```

use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coffer_model::time::utc_text;

use crate::local::dir::LocalDir;
use crate::types::error::ClientError;

/// The name of the trash. Neither `put` nor `sync` takes what is below it for the user's.
pub(crate) const TRASH: &str = ".coffer-trash";
/// How long removed files are kept.
const KEPT: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The trash of one sync.
pub(crate) struct LocalTrash {
    root: Arc<LocalDir>,
    /// The directory below the trash, named by the time of the sync.
    run: String,
    used: AtomicBool,
}

impl LocalTrash {
    /// The trash in `root`. Nothing is made until something is thrown away.
    pub(crate) fn of(root: Arc<LocalDir>) -> Self {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { root, run: run_name(now), used: AtomicBool::new(false) }
    }

    /// The directory that is synced.
    pub(crate) fn root(&self) -> &LocalDir {
        &self.root
    }

    /// Where the files that this sync removed are; none if it removed nothing.
    pub(crate) fn place(&self) -> Option<PathBuf> {
        let used = self.used.load(Ordering::Relaxed);
        used.then(|| self.root.path().join(TRASH).join(&self.run))
    }

    /// Moves `name`, which is in the directory `dir`, to the trash. `below` is the path of `dir` below the root. Blocks.
    pub(crate) fn take(
        &self,
        dir: &LocalDir,
        below: &str,
        name: &OsStr,
    ) -> Result<(), ClientError> {
        self.used.store(true, Ordering::Relaxed);
        let run = self.root.private_subdirectory(TRASH)?.private_subdirectory(&self.run)?;
        let mut into = run;
        for part in below.split('/').filter(|part| !part.is_empty()) {
            into = into.private_subdirectory(part)?;
        }
        if dir.move_to(name, &into)? {
            return Ok(());
        }
        // Another file system is mounted there: it has a trash of its own.
        expire_in(dir)?;
        let near = dir.private_subdirectory(TRASH)?.private_subdirectory(&self.run)?;
        match dir.move_to(name, &near)? {
            true => Ok(()),
            false => Err(ClientError::Unsupported {
                what: format!("removing the mount point {}", dir.path().join(name).display()),
            }),
        }
    }

    /// Removes for good what earlier syncs threw away long ago. Blocks.
    pub(crate) fn expire(&self) -> Result<(), ClientError> {
        expire_in(&self.root)
    }
}

fn expire_in(dir: &LocalDir) -> Result<(), ClientError> {
    if dir.look(OsStr::new(TRASH))?.is_none() {
        return Ok(());
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let oldest = run_name(now.saturating_sub(KEPT));
    let trash = dir.enter(OsStr::new(TRASH))?;
    for name in trash.names()? {
        let name = name?;
        // What has another name was put there by somebody else.
        if name.to_str().is_some_and(|run| is_run(run) && run < oldest.as_str()) {
            trash.remove(&name)?;
        }
    }
    Ok(())
}

/// The time as a name that sorts by time, and that every file system takes.
fn run_name(since_epoch: Duration) -> String {
    let nanoseconds = i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX);
    utc_text(nanoseconds).replace(' ', "T").replace(':', "-")
}

fn is_run(name: &str) -> bool {
    let form = run_name(Duration::ZERO);
    name.len() == form.len()
        && name.bytes().zip(form.bytes()).all(|(given, formal)| {
            if formal.is_ascii_digit() { given.is_ascii_digit() } else { given == formal }
        })
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn what_was_removed_is_kept_for_thirty_days() {
        let place = tempfile::tempdir().unwrap();
        let root = Arc::new(LocalDir::open(place.path()).unwrap());
        fs::create_dir(place.path().join("docs")).unwrap();
        fs::write(place.path().join("docs/letter"), b"mine").unwrap();
        let trash = LocalTrash::of(Arc::clone(&root));
        assert_eq!(trash.place(), None);
        let docs = root.enter(OsStr::new("docs")).unwrap();
        trash.take(&docs, "docs", OsStr::new("letter")).unwrap();
        // The same name once more, in the same second.
        fs::write(place.path().join("docs/letter"), b"also mine").unwrap();
        trash.take(&docs, "docs", OsStr::new("letter")).unwrap();
        let run = trash.place().unwrap();
        let mut kept: Vec<_> = fs::read_dir(run.join("docs"))
            .unwrap()
            .map(|entry| fs::read(entry.unwrap().path()).unwrap())
            .collect();
        kept.sort();
        assert_eq!(kept, [b"also mine".to_vec(), b"mine".to_vec()]);

        let all = place.path().join(TRASH);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let days = |days: u64| run_name(now - Duration::from_secs(days * 86_400));
        for name in [&days(31), &days(29), "notes", "2001"] {
            fs::create_dir_all(all.join(name).join("sub")).unwrap();
        }
        trash.expire().unwrap();
        let left = |name: &str| all.join(name).exists();
        assert!(!left(&days(31)));
        assert!(left(&days(29)) && left("notes") && left("2001") && run.exists());
    }
}
