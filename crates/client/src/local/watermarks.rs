//! High-water marks: what this user has seen of a cluster, so that no server can take them back.
//!
//! Two marks are kept: the highest revision of the log, which every question sends along, and for each
//! file the highest version, with the revision it was seen at (an answer from an older snapshot may
//! show an older version). The marks outlive the process; several processes merge theirs on saving.
//!
//! A revision counts if a member has signed it. Otherwise one lying gateway could name a revision that the cluster never
//! comes to, and every honest answer after that would seem to be too old. Only where members have never signed one, being
//! of a former release, answers are believed. Once whole answers are signed, they take the place of positions.
//!
//! ```text
//! seen     = borsh { format: u8 = 1, revision: u64, heads: Vec<{ inode: [u8; 16], version: u64, revision: u64 }> }
//! position = borsh { format: u8 = 1, position }, once there is one; its revision counts, not that of the other file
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

use crate::local::state_dir::{Stamp, open_lock, read_if_there};
use crate::types::error::ClientError;

/// How many files are remembered; those seen longest ago are forgotten first.
const HEADS_MAX: usize = 16 * 1024;
/// The marks are not written more often than this, except at the end.
const SAVE_EVERY: Duration = Duration::from_secs(2);
const EPOCH_MARK: &str = "coffer/v1/client/vault";
pub(crate) const FILE: &str = "seen";
const FORMAT: u8 = 1;

/// The marks of one user in one cluster.
pub(crate) struct Seen {
    path: Option<PathBuf>,
    marks: Mutex<Marks>,
    loaded: Mutex<Stamp>,
}

#[derive(Clone, Copy)]
struct Head {
    version: u64,
    revision: u64,
    touched: u64,
}

struct Marks {
    revision: u64,
    /// Who has signed the revision.
    position: Option<Position>,
    /// Whether revisions come from signed answers.
    is_signed: bool,
    /// Marks above this revision were disproved, and must not come back from the file.
    disproved_above: Option<u64>,
    heads: HashMap<InodeId, Head>,
    touches: u64,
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
            touches: 0,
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

    /// Takes a revision that nobody has signed, if none ever was.
    fn raise(&mut self, revision: u64) {
        if self.position.is_none() {
            self.changed |= revision > self.revision;
            self.revision = self.revision.max(revision);
        }
    }

    /// Takes a signed revision.
    fn believe(&mut self, position: Position) {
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
        // A later one has not been.
        let revision = revision.min(self.revision);
        self.touches += 1;
        let touched = self.touches;
        let head = self.heads.entry(inode).or_insert(Head { version: 0, revision, touched });
        head.touched = touched;
        if version > head.version {
            (head.version, head.revision) = (version, revision);
            self.changed = true;
        }
        if self.heads.len() > 2 * HEADS_MAX {
            let oldest_kept = self.touches - u64::try_from(HEADS_MAX).unwrap_or(u64::MAX);
            self.heads.retain(|_, head| head.touched > oldest_kept);
        }
    }

    fn stored(&self) -> Stored {
        let mut heads: Vec<_> = self.heads.iter().collect();
        // Oldest first, so that reading it back keeps their order.
        heads.sort_by_key(|(_, head)| head.touched);
        let from = heads.len().saturating_sub(HEADS_MAX);
        let heads =
            heads[from..].iter().map(|(inode, head)| (**inode, head.version, head.revision));
        Stored { format: FORMAT, revision: self.revision, heads: heads.collect() }
    }
}

impl Seen {
    /// Reads the marks of a user; none where the user is new here. Without a path the marks last as
    /// long as the process.
    pub(crate) fn load(path: Option<PathBuf>) -> Result<Self, ClientError> {
        let stored = match &path {
            Some(path) => read_if_there(path)?.map(|bytes| parse(path, &bytes)).transpose()?,
            None => None,
        };
        let position = path.as_deref().map(read_position).transpose()?.flatten();
        Ok(Self { path, marks: Mutex::new(Marks::of(position, stored)), loaded: Mutex::default() })
    }

    /// The highest revision so far.
    pub(crate) fn revision(&self) -> u64 {
        self.lock().revision
    }

    /// Takes the revision of a signed answer.
    pub(crate) fn admit_signed(&self, revision: u64) {
        let mut marks = self.lock();
        (marks.position, marks.is_signed) = (None, true);
        marks.raise(revision);
    }

    /// Forgets everything that was seen after `revision`.
    pub(crate) fn set_back(&self, revision: u64) {
        let mut marks = self.lock();
        marks.set_back(revision);
        marks.disproved_above = Some(revision);
    }

    /// Writes what was seen up to `revision` to another file. Blocks.
    pub(crate) fn save_until(self, revision: u64, path: PathBuf) -> Result<(), ClientError> {
        self.set_back(revision);
        Self { path: Some(path), ..self }.save()
    }

    /// Checks the revision of an answer to a question that asked for at least `at_least`. `position` is a member's word on
    /// the revision, whose signature has been checked.
    pub(crate) fn check_revision(
        &self,
        answered: u64,
        at_least: u64,
        position: Option<Position>,
    ) -> Result<(), ClientError> {
        if answered < at_least {
            return Err(ClientError::RolledBack {
                what: format!("got revision {answered}, expected at least {at_least}"),
            });
        }
        match position {
            Some(position) => self.lock().believe(position),
            None => self.lock().raise(answered),
        }
        Ok(())
    }

    /// Checks that the current version of a file, in an answer of `revision`, is not older than one
    /// seen before it.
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

    /// The same for the key epoch of a vault. Within an epoch, a revocation comes after every other record.
    pub(crate) fn check_epoch(
        &self,
        vault: InodeId,
        (epoch, is_revocation): (u32, bool),
        revision: u64,
    ) -> Result<(), ClientError> {
        let check = |domain, value| {
            self.check_head(mark_of(domain, vault), value, revision).map_err(|_| {
                ClientError::RolledBack {
                    what: format!("got a superseded access list (epoch {epoch})"),
                }
            })
        };
        check(EPOCH_MARK, u64::from(epoch))?;
        check("coffer/v1/client/revocation", 2 * u64::from(epoch) + u64::from(is_revocation))
    }

    /// Whether this machine has seen that an inode had its own access list by `revision`. It never loses that list.
    pub(crate) fn is_vault(&self, inode: InodeId, revision: u64) -> bool {
        let mark = mark_of(EPOCH_MARK, inode);
        self.lock().heads.get(&mark).is_some_and(|seen| seen.revision <= revision)
    }

    /// Remembers a version that stands at `revision`, or a later one.
    pub(crate) fn note_head(&self, inode: InodeId, version: u64, revision: u64) {
        self.lock().note(inode, version, revision);
    }

    /// Whether it is time to save. Only one of many that ask at a time is told so, and does it for all.
    pub(crate) fn is_due(&self) -> bool {
        let mut marks = self.lock();
        let due = marks.changed && marks.saved.elapsed() >= SAVE_EVERY;
        if due {
            marks.saved = Instant::now();
        }
        due
    }

    /// Whether what is seen can be written down, without writing anything.
    pub(crate) fn can_save(&self) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        open_lock(&path.with_extension("lock")).map(drop)
    }

    /// Adopts what other processes have written meanwhile. Blocks.
    pub(crate) fn reload(&self) -> Result<(), ClientError> {
        let Some(path) = &self.path else { return Ok(()) };
        let mut loaded = self.loaded.lock();
        if loaded.has_changed(path) {
            self.merge_from(path).inspect_err(|_| *loaded = Stamp::default())?;
        }
        Ok(())
    }

    fn merge_from(&self, path: &Path) -> Result<(), ClientError> {
        let others = read_if_there(path)?.map(|bytes| parse(path, &bytes)).transpose()?;
        let position = read_position(path)?;
        let mut marks = self.lock();
        let changed = marks.changed;
        if let Some(position) = position {
            marks.believe(position);
        }
        if let Some(others) = others {
            marks.merge(others);
        }
        if let Some(revision) = marks.disproved_above {
            marks.set_back(revision);
        }
        marks.changed = changed;
        Ok(())
    }

    /// Writes the marks, merged with what other processes have written meanwhile. Blocks.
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
            // Usually there is none. One that stays only lowers the revision of the next process.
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

fn position_path(seen: &Path) -> PathBuf {
    seen.with_file_name("position")
}

/// The latest signed revision, where there is one.
fn read_position(seen: &Path) -> Result<Option<Position>, ClientError> {
    let path = position_path(seen);
    let Some(bytes) = read_if_there(&path)? else { return Ok(None) };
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

/// Marks that cannot be read protect against nothing; whoever removes them should know.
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

/// The key of a vault's mark. A file that is a vault has a mark for its versions too.
fn mark_of(domain: &'static str, vault: InodeId) -> InodeId {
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
    fn what_was_seen_is_remembered_merged_and_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/marks");
        let first = Seen::load(Some(path.clone())).unwrap();
        let second = Seen::load(Some(path.clone())).unwrap();
        first.check_revision(7, 0, None).unwrap();
        first.check_head(inode(1), 3, 7).unwrap();
        second.check_revision(5, 0, None).unwrap();
        second.check_head(inode(2), 9, 5).unwrap();
        first.save().unwrap();
        second.save().unwrap();

        let third = Seen::load(Some(path)).unwrap();
        assert_eq!(third.revision(), 7);
        let refused = |result| matches!(result, Err(ClientError::RolledBack { .. }));
        assert!(refused(third.check_head(inode(1), 2, 7)));
        assert!(refused(third.check_head(inode(2), 8, 8)));
        assert!(refused(third.check_revision(6, 7, None)));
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
    fn of_many_operations_that_end_together_one_saves() {
        let dir = tempfile::tempdir().unwrap();
        let seen = Seen::load(Some(dir.path().join("marks"))).unwrap();
        seen.check_revision(7, 0, None).unwrap();
        assert!(!seen.is_due());
        seen.lock().saved -= SAVE_EVERY;
        assert!(seen.is_due());
        // It is still at it.
        assert!(!seen.is_due());
        seen.save().unwrap();
        seen.lock().saved -= SAVE_EVERY;
        assert!(!seen.is_due(), "nothing is new");
    }

    #[test]
    fn damaged_marks_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("marks");
        std::fs::write(&path, b"?").unwrap();
        assert!(matches!(Seen::load(Some(path)), Err(ClientError::Local { .. })));
    }

    /// Goal: one lie about the revision shuts nobody out, and takes no protection away.
    #[test]
    fn a_revision_that_nobody_signed_does_not_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seen");
        let signed = |revision| {
            let signature = Signature::from_bytes([0; 64]);
            Some(Position { member: MemberId::from_u64(1), revision, signature })
        };
        let first = Seen::load(Some(path.clone())).unwrap();
        first.check_revision(7, 0, signed(7)).unwrap();
        first.check_revision(u64::MAX, 7, None).unwrap();
        first.check_head(inode(1), 3, u64::MAX).unwrap();
        assert_eq!(first.revision(), 7);
        first.save().unwrap();
        // A program of a former release has believed it.
        let believed = Stored { format: FORMAT, revision: u64::MAX, heads: Vec::new() };
        std::fs::write(&path, encode(&believed)).unwrap();

        let second = Seen::load(Some(path)).unwrap();
        assert_eq!(second.revision(), 7);
        second.check_revision(8, 7, signed(8)).unwrap();
        assert_eq!(second.revision(), 8);
        let refused = |result| matches!(result, Err(ClientError::RolledBack { .. }));
        assert!(refused(second.check_revision(7, 8, signed(7))));
        assert!(refused(first.check_head(inode(1), 2, 7)));
    }
}
