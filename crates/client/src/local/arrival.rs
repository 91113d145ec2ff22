//! Makes finished downloads durable: flush the data, check the destination, rename, flush the directory. After a power cut,
//! a name therefore holds its previous content or the complete new content.
//!
//! A flush costs about the same for one file as for hundreds, so a large batch flushes its file system once before the renames
//! and once after them. A small batch flushes each file, and so does not wait for other programs' data.
//!
//! All functions block.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;

use coffer_crypto::content::Attrs;
use rustix::fs::{fsync, syncfs};
use rustix::io::Errno;

use crate::local::dir::{EntryState, LocalDir, MODE_MASK};
use crate::local::unfinished::{PartialDownload, TempName};
use crate::local::xattrs;
use crate::types::error::ClientError;

/// Up to this many files or directories per batch are flushed individually.
const INDIVIDUAL_FLUSHES_MAX: usize = 16;

/// The final location of a download.
pub(crate) struct Destination {
    pub(crate) dir: Arc<LocalDir>,
    pub(crate) name: OsString,
    /// The state of the existing entry that may be replaced. If `None`, the name must be free.
    pub(crate) compared: Option<EntryState>,
}

impl Destination {
    fn path(&self) -> PathBuf {
        self.dir.path().join(&self.name)
    }
}

/// A completely written entry that is not yet durable under its name.
pub(crate) struct StagedEntry {
    destination: Destination,
    entry: Entry,
}

enum Entry {
    File {
        file: Arc<PartialDownload>,
        is_flushed: bool,
    },
    Symlink(TempName),
    /// Directories are created under their final name.
    Directory,
}

impl StagedEntry {
    /// Sets the length and attributes of a completely written file.
    pub(crate) fn file(
        destination: Destination,
        file: Arc<PartialDownload>,
        length: u64,
        attrs: &Attrs,
    ) -> Result<Self, ClientError> {
        let (path, mode) = (destination.path(), attrs.mode.bits() & MODE_MASK);
        xattrs::write(&file.file, &path, &attrs.xattrs);
        file.file.set_len(length).map_err(|error| ClientError::local("size", &path, error))?;
        destination.dir.set_mode_and_time(file.file.as_fd(), &path, Some(mode), attrs.mtime_ns)?;
        Ok(Self { destination, entry: Entry::File { file, is_flushed: false } })
    }

    /// Creates a symbolic link, which is never followed.
    pub(crate) fn symlink(
        destination: Destination,
        target: &OsStr,
        mtime_ns: i64,
    ) -> Result<Self, ClientError> {
        let temp = TempName::symlink(Arc::clone(&destination.dir), target, mtime_ns)
            .map_err(|error| ClientError::local("create symlink", &destination.path(), error))?;
        Ok(Self { destination, entry: Entry::Symlink(temp) })
    }

    /// A directory that was just created in `dir`.
    pub(crate) const fn directory(dir: Arc<LocalDir>, name: OsString) -> Self {
        Self { destination: Destination { dir, name, compared: None }, entry: Entry::Directory }
    }

    /// Flushes this file's data, unless that has been done.
    pub(crate) fn flush(&mut self) -> Result<(), ClientError> {
        self.flush_with(&flush)
    }

    fn flush_with(&mut self, flush: &impl Flush) -> Result<(), ClientError> {
        if let Entry::File { file, is_flushed } = &mut self.entry
            && !*is_flushed
        {
            flush(Scope::File, file.file.as_fd())
                .map_err(|error| ClientError::local("write", &self.destination.path(), error))?;
            *is_flushed = true;
        }
        Ok(())
    }

    /// Makes this entry durable under its name.
    pub(crate) fn publish(self) -> Result<(), ClientError> {
        publish_all(vec![self]).into_iter().collect()
    }

    fn unflushed(&self) -> Option<&PartialDownload> {
        match &self.entry {
            Entry::File { file, is_flushed: false } => Some(file),
            _ => None,
        }
    }

    /// Renames the entry into place, and returns the directory to flush.
    fn rename_into_place(self) -> Result<Arc<LocalDir>, ClientError> {
        let Destination { dir, name, compared } = self.destination;
        let temp = match &self.entry {
            Entry::File { file, .. } => &file.temp,
            Entry::Symlink(temp) => temp,
            Entry::Directory => return Ok(dir),
        };
        dir.rename(temp.name(), &name, compared)?;
        temp.keep();
        Ok(dir)
    }
}

/// Makes entries of one file system durable under their names, and returns the result of each.
pub(crate) fn publish_all(batch: Vec<StagedEntry>) -> Vec<Result<(), ClientError>> {
    publish_with(batch, &flush)
}

fn publish_with(batch: Vec<StagedEntry>, flush: &impl Flush) -> Vec<Result<(), ClientError>> {
    let Some(first_dir) = batch.first().map(|first| Arc::clone(&first.destination.dir)) else {
        return Vec::new();
    };
    let is_worth_syncfs =
        |count| count > INDIVIDUAL_FLUSHES_MAX && first_dir.disk().supports_syncfs;

    // syncfs reports the write errors since its descriptor was opened, so it is called on the oldest. After an error, flushing
    // each file shows which were affected.
    let unflushed = || batch.iter().filter_map(StagedEntry::unflushed);
    let oldest = unflushed().min_by_key(|file| file.opened);
    let is_flushed = is_worth_syncfs(unflushed().count())
        && oldest.is_some_and(|oldest| flush(Scope::FileSystem, oldest.file.as_fd()).is_ok());
    let mut batch: Vec<_> = batch.into_iter().map(|staged| (Ok(()), staged)).collect();
    if !is_flushed {
        batch.iter_mut().for_each(|(flushed, staged)| *flushed = staged.flush_with(flush));
    }

    // The commit point of each entry.
    let renamed: Vec<_> = batch
        .into_iter()
        .map(|(flushed, staged)| flushed.and_then(|()| staged.rename_into_place()))
        .collect();

    let dirs: BTreeMap<_, _> = renamed.iter().flatten().map(|dir| (dir.path(), dir)).collect();
    let is_flushed =
        is_worth_syncfs(dirs.len()) && flush(Scope::FileSystem, first_dir.as_fd()).is_ok();
    let failed: BTreeMap<_, _> = dirs
        .into_iter()
        .filter(|_| !is_flushed)
        .filter_map(|(path, dir)| Some((path, flush(Scope::File, dir.as_fd()).err()?)))
        .collect();
    let outcome = |renamed: &Result<Arc<LocalDir>, ClientError>| {
        let path = renamed.as_ref().map_err(Clone::clone)?.path();
        failed.get(path).map_or(Ok(()), |error| Err(ClientError::local("write", path, *error)))
    };
    renamed.iter().map(outcome).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    File,
    FileSystem,
}

/// A flush function: [`flush`], or a mock in tests.
trait Flush: Fn(Scope, BorrowedFd<'_>) -> Result<(), Errno> {}

impl<F: Fn(Scope, BorrowedFd<'_>) -> Result<(), Errno>> Flush for F {}

fn flush(scope: Scope, file: BorrowedFd<'_>) -> Result<(), Errno> {
    if scope == Scope::FileSystem {
        return syncfs(file);
    }
    match fsync(file) {
        // Some network and FUSE file systems do not support fsync, especially on directories.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => Ok(()),
        flushed => flushed,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::fs;

    use coffer_crypto::content::{Mode, Xattrs};

    use super::*;
    use crate::local::disk::{DiskProfile, simulated};
    use crate::types::filter::is_temp_name;

    /// Publishes files while the first `failures` flushes fail. Returns each flush with the number of files renamed by
    /// then, and the number of successes.
    fn publish(count: usize, disk: DiskProfile, failures: usize) -> (Vec<(Scope, usize)>, usize) {
        let temp_dir = tempfile::tempdir().unwrap();
        simulated::mount(temp_dir.path(), disk);
        let dir = Arc::new(LocalDir::open(temp_dir.path()).unwrap());
        let attrs = Attrs { mode: Mode::from_bits(0o644), mtime_ns: 0, xattrs: Xattrs::default() };
        let staged = |number: usize| {
            let file = Arc::new(PartialDownload::create(Arc::clone(&dir)).unwrap());
            let (dir, name) = (Arc::clone(&dir), number.to_string().into());
            StagedEntry::file(Destination { dir, name, compared: None }, file, 1, &attrs).unwrap()
        };
        let flushes = RefCell::new(Vec::new());
        let flush = |scope: Scope, _: BorrowedFd<'_>| {
            let renamed = dir.names().unwrap().flatten().filter(|name| !is_temp_name(name)).count();
            flushes.borrow_mut().push((scope, renamed));
            if flushes.borrow().len() <= failures { Err(Errno::IO) } else { Ok(()) }
        };
        let published = publish_with((0..count).map(staged).collect(), &flush);
        let succeeded = published.iter().flatten().count();
        assert_eq!(fs::read_dir(temp_dir.path()).unwrap().count(), succeeded);
        (flushes.into_inner(), succeeded)
    }

    /// Proves S10 of docs/semantics.md.
    #[test]
    fn flushes_data_then_renames_then_flushes_directory() {
        let (file, file_system, posix) = (Scope::File, Scope::FileSystem, DiskProfile::POSIX);
        assert_eq!(publish(2, posix, 0), (vec![(file, 0), (file, 0), (file, 2)], 2));
        assert_eq!(publish(20, posix, 0), (vec![(file_system, 0), (file, 20)], 20));
        let singly = |renamed| [vec![(file, 0); 20], vec![(file, renamed)]].concat();
        let fuse = DiskProfile { supports_syncfs: false, ..posix };
        assert_eq!(publish(20, fuse, 0), (singly(20), 20));
        // A file whose flush fails is not renamed.
        assert_eq!(publish(20, posix, 2), ([vec![(file_system, 0)], singly(19)].concat(), 19));
    }
}
