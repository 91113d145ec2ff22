//! The changes that the cluster has acknowledged to this machine, so that those lost in a recovery can be listed. Records are
//! encrypted with a key of the user. Processes append to the file, and the one that finds it full renames it to `changes.old`.
//!
//! ```text
//! changes = (length: u32 ‖ encrypted borsh { format: u8 = 1, Vec<change> })…
//! ```

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_crypto::local::LocalKey;
use coffer_model::encoding::{decode, encode};
use coffer_model::id::InodeId;
use coffer_service::files::PRIVATE_FILE;
use parking_lot::Mutex;

use crate::local::state_dir::{open_lock, read_if_exists};
use crate::types::error::ClientError;

const FILE: &str = "changes";
const FORMAT: u8 = 1;
/// Size at which the log is rotated: about 40,000 batched changes, or 20,000 single ones.
const FILE_BYTES_MAX: u64 = 3 << 20;
/// Maximum changes buffered until the next save, which is due every two seconds.
const UNSAVED_MAX: usize = 1 << 16;

/// One acknowledged op.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct Change {
    /// The revision after the op.
    pub(crate) revision: u64,
    pub(crate) verb: String,
    pub(crate) inode: InodeId,
    /// The directory into which the inode was linked, and its name unless only IDs are recorded.
    pub(crate) linked: Option<(InodeId, Option<String>)>,
}

/// The changes read from one timeline's files.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) changes: Vec<Change>,
    /// Whether a record is unreadable or missing.
    pub(crate) has_gaps: bool,
    /// Whether the log was rotated, so that earlier changes may be missing.
    pub(crate) is_rotated: bool,
}

/// One user's log of acknowledged changes since the last cluster recovery. Records nothing without a state directory.
pub(crate) struct ChangeLog {
    path: Option<PathBuf>,
    key: LocalKey,
    unsaved: Mutex<Vec<Change>>,
    omits_names: AtomicBool,
    /// Whether changes were dropped since the last save. The next save marks the gap with an empty record.
    has_dropped: AtomicBool,
}

impl ChangeLog {
    pub(crate) fn new(dir: Option<&Path>, key: LocalKey) -> Self {
        Self {
            path: dir.map(|dir| dir.join(FILE)),
            key,
            unsaved: Mutex::default(),
            omits_names: AtomicBool::new(false),
            has_dropped: AtomicBool::new(false),
        }
    }

    pub(crate) fn omit_names(&self) {
        self.omits_names.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note(&self, mut change: Change) {
        if self.omits_names.load(Ordering::Relaxed) {
            change.linked = change.linked.map(|(directory, _)| (directory, None));
        }
        let mut unsaved = self.unsaved.lock();
        if unsaved.len() >= UNSAVED_MAX {
            self.has_dropped.store(true, Ordering::Relaxed);
        } else if self.path.is_some() {
            unsaved.push(change);
        }
    }

    /// Appends the unsaved changes. Blocks.
    pub(crate) fn save(&self) -> Result<(), ClientError> {
        let changes = std::mem::take(&mut *self.unsaved.lock());
        // Create the file even if empty: a missing file means that an earlier release may have made unrecorded changes.
        let Some(path) = self.path.as_ref().filter(|path| !changes.is_empty() || !path.exists())
        else {
            return Ok(());
        };
        let mut record = encode(&self.key.encrypt(&encode(&(FORMAT, changes))));
        if self.has_dropped.swap(false, Ordering::Relaxed) {
            record.extend([0; 4]);
        }
        Self::append(path, &record).inspect_err(|_| self.has_dropped.store(true, Ordering::Relaxed))
    }

    fn append(path: &Path, record: &[u8]) -> Result<(), ClientError> {
        let lock = open_lock(&path.with_extension("lock"))?;
        let appended = lock.lock().and_then(|()| {
            if fs::metadata(path).is_ok_and(|it| it.len() > FILE_BYTES_MAX) {
                fs::rename(path, path.with_extension("old"))?;
            }
            let mut file =
                File::options().create(true).append(true).mode(PRIVATE_FILE).open(path)?;
            let length = file.metadata()?.len();
            // Truncate a partial record, which would make all later ones unreadable.
            file.write_all(record).inspect_err(|_| drop(file.set_len(length)))
        });
        appended.map_err(|error| ClientError::local("write", path, error))
    }

    /// Reads the changes in `dir`, decrypting with the current key or a previous one. Blocks.
    pub(crate) fn read(&self, dir: &Path, previous: &[LocalKey]) -> Result<Recorded, ClientError> {
        let (path, mut recorded) = (dir.join(FILE), Recorded::default());
        let old = read_if_exists(&path.with_extension("old"))?;
        recorded.is_rotated = old.is_some();
        recorded.has_gaps = !path.exists() && dir.join(super::watermarks::FILE).exists();
        for file in old.into_iter().chain(read_if_exists(&path)?) {
            let mut rest = &file[..];
            while let Some((length, tail)) = rest.split_first_chunk() {
                let record;
                (record, rest) =
                    tail.split_at(tail.len().min(u32::from_le_bytes(*length) as usize));
                let plaintext = [&self.key]
                    .into_iter()
                    .chain(previous)
                    .find_map(|key| key.decrypt(record).ok());
                match plaintext.and_then(|it| decode::<(u8, Vec<Change>)>("changes", &it).ok()) {
                    Some((FORMAT, changes)) => recorded.changes.extend(changes),
                    _ => recorded.has_gaps = true,
                }
            }
        }
        recorded.changes.sort_by_key(|change| change.revision);
        Ok(recorded)
    }
}
