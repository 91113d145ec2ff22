//! Tracks whether this member's state is verified. After installing a snapshot, the member is **unchecked** until its
//! state hash matches that of a member other than the sender.
//!
//! ```text
//! unchecked = the sender's member ID in hexadecimal; the file exists while the member is unchecked
//! compared  = the time of the last matching comparison, in ms since the Unix epoch, in decimal
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use coffer_model::id::MemberId;
use coffer_proto::internal::StateStatus;
use coffer_service::files::{PRIVATE_FILE, sync_directory, write_atomically};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::store_dir;
use crate::storage::store::Store;

const UNCHECKED_FILE: &str = "unchecked";
const COMPARED_FILE: &str = "compared";

/// Makes the member on this volume trust its state without a comparison. Returns whether it was unchecked. The member may be
/// running.
pub fn trust_state(data_dir: &Path) -> io::Result<bool> {
    if !Store::exists(&store_dir(data_dir)) {
        return Err(io::Error::new(io::ErrorKind::NotFound, "it has no metadata store"));
    }
    remove_mark(data_dir)
}

fn remove_mark(data_dir: &Path) -> io::Result<bool> {
    match std::fs::remove_file(data_dir.join(UNCHECKED_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.and_then(|()| sync_directory(data_dir)).map(|()| true),
    }
}

#[derive(Debug)]
pub(crate) struct Integrity {
    dir: PathBuf,
    /// Whether the cluster was created or recovered with one member, so that no third member can confirm its first
    /// snapshots.
    began_alone: bool,
    /// The number of snapshots installed. Locked while the state or the `unchecked` file changes.
    installs: Mutex<u64>,
    state: Mutex<IntegrityState>,
}

#[derive(Debug, Default)]
struct IntegrityState {
    unchecked: Option<(MemberId, Instant)>,
    differs_from: BTreeSet<MemberId>,
    compared_ms: u64,
    reported_by_others: BTreeMap<MemberId, StateStatus>,
}

fn read<T: FromStr>(path: &Path) -> Option<T> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

impl Integrity {
    pub(crate) fn open(dir: &Path, began_alone: bool) -> Self {
        let mark = dir.join(UNCHECKED_FILE);
        // An unreadable `unchecked` file still marks the member as unchecked.
        let sender = mark.exists().then(|| read(&mark).unwrap_or(MemberId::from_u64(0)));
        let state = IntegrityState {
            unchecked: sender.map(|sender| (sender, Instant::now())),
            compared_ms: read(&dir.join(COMPARED_FILE)).unwrap_or(0),
            ..IntegrityState::default()
        };
        Self { dir: dir.to_owned(), began_alone, installs: Mutex::new(0), state: Mutex::new(state) }
    }

    /// Marks the member as unchecked, and then runs `install`. `is_first_of_lone_voter` says that the member has no state
    /// yet and that the sender is the only voter.
    pub(crate) fn install<T>(
        &self,
        sender: MemberId,
        is_first_of_lone_voter: bool,
        install: impl FnOnce() -> T,
    ) -> io::Result<T> {
        let mut installs = self.installs.lock();
        *installs += 1;
        if !(self.began_alone && is_first_of_lone_voter) {
            let mark = self.dir.join(UNCHECKED_FILE);
            write_atomically(&mark, sender.to_string().as_bytes(), PRIVATE_FILE)?;
            self.state.lock().unchecked = Some((sender, Instant::now()));
        }
        Ok(install())
    }

    /// Returns the snapshot install count to pass to [`Self::note_comparison`]. Also clears the unchecked state if
    /// [`trust_state`] has removed its file. Blocks.
    pub(crate) fn begin_comparison(&self) -> u64 {
        let installs = self.installs.lock();
        if !self.dir.join(UNCHECKED_FILE).exists() {
            self.state.lock().unchecked = None;
        }
        *installs
    }

    /// Records a comparison with at least one member, unless a snapshot was installed meanwhile. Blocks.
    pub(crate) fn note_comparison(
        &self,
        installs_at_start: u64,
        differs_from: BTreeSet<MemberId>,
        now_ms: u64,
    ) -> io::Result<()> {
        let installs = self.installs.lock();
        if *installs != installs_at_start {
            return Ok(());
        }
        if differs_from.is_empty() {
            remove_mark(&self.dir)?;
            let compared = self.dir.join(COMPARED_FILE);
            write_atomically(&compared, now_ms.to_string().as_bytes(), PRIVATE_FILE)?;
            let mut state = self.state.lock();
            (state.unchecked, state.compared_ms) = (None, now_ms);
        }
        self.state.lock().differs_from = differs_from;
        Ok(())
    }

    /// The sender of the snapshot, while this member is unchecked.
    pub(crate) fn unchecked_from(&self) -> Option<MemberId> {
        self.state.lock().unchecked.map(|(sender, _)| sender)
    }

    pub(crate) fn status(&self) -> StateStatus {
        let state = self.state.lock();
        StateStatus {
            unchecked_seconds: state.unchecked.map(|(_, since)| since.elapsed().as_secs()),
            differs_from: state.differs_from.iter().map(|member| member.as_u64()).collect(),
            compared_ms: state.compared_ms,
        }
    }

    pub(crate) fn note_status_of(&self, member: MemberId, status: StateStatus) {
        self.state.lock().reported_by_others.insert(member, status);
    }

    pub(crate) fn status_of(&self, member: MemberId) -> StateStatus {
        self.state.lock().reported_by_others.get(&member).cloned().unwrap_or_default()
    }
}
