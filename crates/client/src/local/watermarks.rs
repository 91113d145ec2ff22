//! Rollback protection: high-water marks of the cluster state that this user has seen.
//!
//! There are two kinds: the highest log revision, which every query includes, and each file's highest version with the
//! revision at which it was seen (an older snapshot may show an older version). Marks are persisted, and concurrent
//! processes merge theirs on saving.
//!
//! A revision is trusted only if a member has signed it. Otherwise a malicious gateway could report a revision that the
//! cluster never reaches, and every honest answer would then look stale. Unsigned revisions are accepted only if
//! members, being of an earlier release, have never signed one. Signed answers supersede signed positions.
//!
//! ```text
//! seen     = borsh { format: u8 = 1, revision: u64, heads: Vec<{ inode: [u8; 16], version: u64, revision: u64 }> }
//! position = borsh { format: u8 = 1, position }, if any; its revision overrides that in `seen`
//! ```

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::InodeId;
use coffer_model::position::Position;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use parking_lot::Mutex;

use crate::local::state_dir::{Stamp, open_lock, read_if_exists};
use crate::types::error::ClientError;

/// Maximum files tracked. The least recently seen are evicted first.
const HEADS_MAX: usize = 16 * 1024;
/// Minimum interval between saves, except for the final one.
const SAVE_EVERY: Duration = Duration::from_secs(2);
const EPOCH_MARK: &str = "coffer/v1/client/vault";
pub(crate) const FILE: &str = "seen";
const FORMAT: u8 = 1;

/// The watermarks of one user in one cluster.
pub(crate) struct Watermarks {
    path: Option<PathBuf>,
    marks: Mutex<Marks>,
    loaded: Mutex<Stamp>,
}

#[derive(Clone, Copy)]
struct VersionWatermark {
    version: u64,
    revision: u64,
    last_used_tick: u64,
}

struct Marks {
    revision: u64,
    /// A member's signature of the revision.
    position: Option<Position>,
    /// Whether revisions come from signed answers.
    is_signed: bool,
    /// Watermarks above this revision were found to be invalid, and must not be reloaded from the file.
    disproved_above: Option<u64>,
    heads: HashMap<InodeId, VersionWatermark>,
    lru_tick: u64,
    changed: bool,
    saved: Instant,
}

#[derive(BorshSerialize, BorshDeserialize)]
struct Stored {
    format: u8,
    revision: u64,
    heads: Vec<(InodeId, u64, u64)>,
}

impl Marks {
    fn of(position: Option<Position>, stored: Option<Stored>) -> Self {
        let mut marks = Self {
            revision: position.as_ref().map_or(0, |position| position.revision),
            position,
            is_signed: false,
            disproved_above: None,
            heads: HashMap::new(),
            lru_tick: 0,
            changed: false,
            saved: Instant::now(),
        };
        if let Some(stored) = stored {
            marks.merge(stored);
        }
        marks.changed = false;
        marks
    }

    fn merge(&mut self, stored: Stored) {
        self.raise(stored.revision);
        for (inode, version, revision) in stored.heads {
            self.note(inode, version, revision);
        }
    }

    /// Raises the revision to an unsigned value, unless a signed position is known.
    fn raise(&mut self, revision: u64) {
        if self.position.is_none() {
            self.changed |= revision > self.revision;
            self.revision = self.revision.max(revision);
        }
    }

    /// Raises the revision to a signed position.
    fn raise_signed(&mut self, position: Position) {
        if self.is_signed {
            return self.raise(position.revision);
        }
        let known = self.position.as_ref().map(|position| position.revision);
        if known.is_none_or(|known| position.revision > known) {
            self.changed = true;
            self.revision = position.revision;
            self.position = Some(position);
        }
    }

    fn set_back(&mut self, revision: u64) {
        self.revision = self.revision.min(revision);
        self.heads.retain(|_, head| head.revision <= revision);
        (self.position, self.is_signed, self.changed) = (None, true, true);
    }

    fn note(&mut self, inode: InodeId, version: u64, revision: u64) {
        // Clamp to the highest trusted revision.
        let revision = revision.min(self.revision);
        self.lru_tick += 1;
        let last_used_tick = self.lru_tick;
        let head = self.heads.entry(inode).or_insert(VersionWatermark {
            version: 0,
            revision,
            last_used_tick,
        });
        head.last_used_tick = last_used_tick;
        if version > head.version {
            (head.version, head.revision) = (version, revision);
            self.changed = true;
        }
        if self.heads.len() > 2 * HEADS_MAX {
            let oldest_kept = self.lru_tick - u64::try_from(HEADS_MAX).unwrap_or(u64::MAX);
            self.heads.retain(|_, head| head.last_used_tick > oldest_kept);
        }
    }

    fn stored(&self) -> Stored {
        let mut heads: Vec<_> = self.heads.iter().collect();
        // Oldest first, so that reading it back keeps their order.
        heads.sort_by_key(|(_, head)| head.last_used_tick);
        let from = heads.len().saturating_sub(HEADS_MAX);
        let heads =
            heads[from..].iter().map(|(inode, head)| (**inode, head.version, head.revision));
        Stored { format: FORMAT, revision: self.revision, heads: heads.collect() }
    }
}

impl Watermarks {
    /// Loads a user's watermarks, which are empty for a new user. Without a path, they are kept in memory only.
    pub(crate) fn load(path: Option<PathBuf>) -> Result<Self, ClientError> {
        let stored = match &path {
            Some(path) => read_if_exists(path)?.map(|bytes| parse(path, &bytes)).transpose()?,
            None => None,
        };
        let position = path.as_deref().map(read_position).transpose()?.flatten();
        Ok(Self { path, marks: Mutex::new(Marks::of(position, stored)), loaded: Mutex::default() })
    }

    /// The highest revision seen.
    pub(crate) fn revision(&self) -> u64 {
        self.lock().revision
    }

    /// Records the revision of a signed answer.
    pub(crate) fn admit_signed(&self, revision: u64) {
        let mut marks = self.lock();
        (marks.position, marks.is_signed) = (None, true);
        marks.raise(revision);
    }

    /// Discards all watermarks above `revision`.
    pub(crate) fn set_back(&self, revision: u64) {
        let mut marks = self.lock();
        marks.set_back(revision);
        marks.disproved_above = Some(revision);
    }

    /// Writes the watermarks up to `revision` to another file. Blocks.
    pub(crate) fn save_until(self, revision: u64, path: PathBuf) -> Result<(), ClientError> {
        self.set_back(revision);
        Self { path: Some(path), ..self }.save()
    }

    /// Checks that an answer's revision is at least `at_least`, and records it. The caller has verified the signature
    /// of `position`.
    pub(crate) fn check_revision(
        &self,
        revision: u64,
        at_least: u64,
        position: Option<Position>,
    ) -> Result<(), ClientError> {
        if revision < at_least {
            return Err(ClientError::RolledBack {
                what: format!("got revision {revision}, expected at least {at_least}"),
            });
        }
        match position {
            Some(position) => self.lock().raise_signed(position),
            None => self.lock().raise(revision),
        }
        Ok(())
    }

    /// Checks that a file's current version, in an answer at `revision`, is not older than one seen earlier.
    pub(crate) fn check_head(
        &self,
        inode: InodeId,
        version: u64,
        revision: u64,
    ) -> Result<(), ClientError> {
        let mut marks = self.lock();
        if let Some(head) = marks.heads.get(&inode)
            && version < head.version
            && revision >= head.revision
        {
            return Err(ClientError::RolledBack {
                what: format!(
                    "got version {version} of a file already seen at version {}",
                    head.version
                ),
            });
        }
        marks.note(inode, version, revision);
        Ok(())
    }

    /// Like [`Self::check_head`], for a share's key epoch. Within an epoch, a revocation ranks after every other access
    /// record.
    pub(crate) fn check_epoch(
        &self,
        vault: InodeId,
        (epoch, is_revocation): (u32, bool),
        revision: u64,
    ) -> Result<(), ClientError> {
        let check = |domain, value| {
            self.check_head(share_watermark_key(domain, vault), value, revision).map_err(|_| {
                ClientError::RolledBack {
                    what: format!("got a superseded access list (epoch {epoch})"),
                }
            })
        };
        check(EPOCH_MARK, u64::from(epoch))?;
        check("coffer/v1/client/revocation", 2 * u64::from(epoch) + u64::from(is_revocation))
    }

    /// Whether this machine has seen that an inode had its own access list by `revision`. An inode never loses its
    /// list.
    pub(crate) fn is_vault(&self, inode: InodeId, revision: u64) -> bool {
        let mark = share_watermark_key(EPOCH_MARK, inode);
        self.lock().heads.get(&mark).is_some_and(|seen| seen.revision <= revision)
    }

    /// Records that a file has at least this version at `revision`.
    pub(crate) fn note_head(&self, inode: InodeId, version: u64, revision: u64) {
        self.lock().note(inode, version, revision);
    }

    /// Whether a save is due. Of several concurrent callers, only one gets true.
    pub(crate) fn is_due(&self) -> bool {
        let mut marks = self.lock();
        let due = marks.changed && marks.saved.elapsed() >= SAVE_EVERY;
        if due {
            marks.saved = Instant::now();
        }
        due
    }

    /// Checks that the watermarks can be saved, without writing them.
    pub(crate) fn can_save(&self) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        open_lock(&path.with_extension("lock")).map(drop)
    }

    /// Merges watermarks that other processes have saved. Blocks.
    pub(crate) fn reload(&self) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        let mut loaded = self.loaded.lock();
        if loaded.has_changed(path) {
            self.merge_from(path).inspect_err(|_| *loaded = Stamp::default())?;
        }
        Ok(())
    }

    fn merge_from(&self, path: &Path) -> Result<(), ClientError> {
        let stored = read_if_exists(path)?.map(|bytes| parse(path, &bytes)).transpose()?;
        let position = read_position(path)?;
        let mut marks = self.lock();
        let changed = marks.changed;
        if let Some(position) = position {
            marks.raise_signed(position);
        }
        if let Some(stored) = stored {
            marks.merge(stored);
        }
        if let Some(revision) = marks.disproved_above {
            marks.set_back(revision);
        }
        marks.changed = changed;
        Ok(())
    }

    /// Saves the watermarks, merged with those of other processes. Blocks.
    pub(crate) fn save(&self) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        if !self.lock().changed {
            return Ok(());
        }
        let lock_path = path.with_extension("lock");
        let lock = open_lock(&lock_path)?;
        lock.lock().map_err(|error| ClientError::local("lock", &lock_path, error))?;
        self.merge_from(path)?;
        let (stored, position, is_signed) = {
            let mut marks = self.lock();
            (marks.changed, marks.disproved_above) = (false, None);
            marks.saved = Instant::now();
            (marks.stored(), marks.position.clone(), marks.is_signed)
        };
        if is_signed {
            // Best effort: a leftover position file only makes the next process start from a lower revision.
            let _ = std::fs::remove_file(position_path(path));
        }
        let position = position.map(|position| (position_path(path), encode(&(FORMAT, position))));
        let files = [(path.clone(), encode(&stored))].into_iter().chain(position);
        for (path, bytes) in files {
            write_atomically(&path, &bytes, PRIVATE_FILE).map_err(|error| {
                self.lock().changed = true;
                ClientError::local("write", &path, error)
            })?;
        }
        Ok(())
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Marks> {
        self.marks.lock()
    }
}

fn position_path(watermarks_path: &Path) -> PathBuf {
    watermarks_path.with_file_name("position")
}

/// Reads the latest signed position, if any.
fn read_position(watermarks_path: &Path) -> Result<Option<Position>, ClientError> {
    let path = position_path(watermarks_path);
    let Some(bytes) = read_if_exists(&path)? else { return Ok(None) };
    match decode("position", &bytes) {
        Ok((FORMAT, position)) => Ok(Some(position)),
        Ok(_) => Err(damaged(&path, "written by a different version of Coffer")),
        Err(error) => Err(damaged(&path, error)),
    }
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Stored, ClientError> {
    let stored: Stored = decode("marks", bytes).map_err(|error| damaged(path, error))?;
    if stored.format != FORMAT {
        return Err(damaged(path, "written by a different version of Coffer"));
    }
    Ok(stored)
}

/// The error for an unreadable state file. It warns that deleting the file loses its rollback protection.
pub(super) fn damaged(
    path: &Path,
    why: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> ClientError {
    let error = std::io::Error::new(std::io::ErrorKind::InvalidData, why);
    ClientError::local(
        "parse (delete the file to continue without its rollback protection)",
        path,
        error,
    )
}

/// Derives the map key of a share's watermark. It differs from the inode ID, because an individually shared file also
/// has a version watermark.
fn share_watermark_key(domain: &'static str, vault: InodeId) -> InodeId {
    let mark = Hash::of(domain, vault.as_bytes());
    mark.as_bytes().first_chunk().map_or(vault, |id| InodeId::from_bytes(*id))
}

#[cfg(test)]
mod tests {
    use coffer_model::id::MemberId;
    use coffer_model::signing::Signature;

    use super::*;

    fn inode(number: u32) -> InodeId {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&number.to_be_bytes());
        InodeId::from_bytes(bytes)
    }

    #[test]
    fn marks_are_persisted_merged_and_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/marks");
        let first = Watermarks::load(Some(path.clone())).unwrap();
        let second = Watermarks::load(Some(path.clone())).unwrap();
        first.check_revision(7, 0, None).unwrap();
        first.check_head(inode(1), 3, 7).unwrap();
        second.check_revision(5, 0, None).unwrap();
        second.check_head(inode(2), 9, 5).unwrap();
        first.save().unwrap();
        second.save().unwrap();

        let third = Watermarks::load(Some(path)).unwrap();
        assert_eq!(third.revision(), 7);
        let is_rollback = |result| matches!(result, Err(ClientError::RolledBack { .. }));
        assert!(is_rollback(third.check_head(inode(1), 2, 7)));
        assert!(is_rollback(third.check_head(inode(2), 8, 8)));
        assert!(is_rollback(third.check_revision(6, 7, None)));
        // An older snapshot may show an older version.
        third.check_head(inode(1), 2, 6).unwrap();
        third.check_head(inode(1), 3, 8).unwrap();

        third.check_revision(9, 0, None).unwrap();
        for number in 0..200_000 {
            third.check_head(inode(number), 1_000, 9).unwrap();
        }
        assert!(third.lock().heads.len() <= 2 * HEADS_MAX);
        assert!(third.lock().stored().heads.len() <= HEADS_MAX);
        third.save().unwrap();
    }

    #[test]
    fn only_one_concurrent_caller_saves() {
        let dir = tempfile::tempdir().unwrap();
        let watermarks = Watermarks::load(Some(dir.path().join("marks"))).unwrap();
        watermarks.check_revision(7, 0, None).unwrap();
        assert!(!watermarks.is_due());
        watermarks.lock().saved -= SAVE_EVERY;
        assert!(watermarks.is_due());
        // The first caller has not saved yet.
        assert!(!watermarks.is_due());
        watermarks.save().unwrap();
        watermarks.lock().saved -= SAVE_EVERY;
        assert!(!watermarks.is_due(), "the marks are unchanged");
    }

    #[test]
    fn damaged_marks_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("marks");
        std::fs::write(&path, b"?").unwrap();
        assert!(matches!(Watermarks::load(Some(path)), Err(ClientError::Local { .. })));
    }

    /// A forged revision neither locks the user out nor weakens rollback protection.
    #[test]
    fn unsigned_revision_is_not_trusted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seen");
        let signed = |revision| {
            let signature = Signature::from_bytes([0; 64]);
            Some(Position { member: MemberId::from_u64(1), revision, signature })
        };
        let first = Watermarks::load(Some(path.clone())).unwrap();
        first.check_revision(7, 0, signed(7)).unwrap();
        first.check_revision(u64::MAX, 7, None).unwrap();
        first.check_head(inode(1), 3, u64::MAX).unwrap();
        assert_eq!(first.revision(), 7);
        first.save().unwrap();
        // An earlier release accepted and saved the forged revision.
        let forged = Stored { format: FORMAT, revision: u64::MAX, heads: Vec::new() };
        std::fs::write(&path, encode(&forged)).unwrap();

        let second = Watermarks::load(Some(path)).unwrap();
        assert_eq!(second.revision(), 7);
        second.check_revision(8, 7, signed(8)).unwrap();
        assert_eq!(second.revision(), 8);
        let is_rollback = |result| matches!(result, Err(ClientError::RolledBack { .. }));
        assert!(is_rollback(second.check_revision(7, 8, signed(7))));
        assert!(is_rollback(first.check_head(inode(1), 2, 7)));
    }
}
