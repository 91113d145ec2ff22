//! Hashes all tables at one revision, throttled, for comparison with other members. See `docs/formats/raft-store.md`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coffer_metadata_core::Table;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::storage::store::{StoreError, View};
use crate::threads::blocking;

const DOMAIN: &str = "coffer/v1/member/state";
/// Bytes hashed between two pauses.
const STEP_BYTES: usize = 1 << 20;
/// Each pause is this many times as long as the step before it, so hashing takes a quarter of a core.
const PAUSE_FACTOR: u32 = 3;
/// Maximum running or finished jobs; each member requests one at a time.
const HASHES_MAX: usize = 16;
/// How long a finished hash is kept for its caller. Short, so that a later comparison of the same revision rereads the
/// disk.
const RESULT_TTL: Duration = Duration::from_secs(30);

/// Running and recently finished hash jobs, by revision.
#[derive(Debug, Default)]
pub(crate) struct StateHashes(Mutex<BTreeMap<u64, Job>>);

#[derive(Debug)]
struct Job {
    hash: Arc<OnceLock<Hash>>,
    task: AbortOnDropHandle<()>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hashing {
    Running,
    Done(Hash),
}

impl StateHashes {
    /// Returns the status of the hash job for a revision, starting one if needed. `None` if `view` no longer has that
    /// state or too many jobs exist.
    pub(crate) fn of(
        &self,
        revision: u64,
        view: impl FnOnce() -> Option<Arc<View>>,
    ) -> Option<Hashing> {
        let mut jobs = self.0.lock();
        jobs.retain(|_, job| !job.task.is_finished());
        if let Some(job) = jobs.get(&revision) {
            return Some(job.hash.get().copied().map_or(Hashing::Running, Hashing::Done));
        }
        let view = view().filter(|_| jobs.len() < HASHES_MAX)?;
        let hash = Arc::<OnceLock<Hash>>::default();
        let result = Arc::clone(&hash);
        let task = tokio::spawn(async move {
            if let Some(hash) = hash_slowly(view).await {
                result.get_or_init(|| hash);
                sleep(RESULT_TTL).await;
            }
        });
        jobs.insert(revision, Job { hash, task: AbortOnDropHandle::new(task) });
        Some(Hashing::Running)
    }

    /// Stops all hashing, and releases its views.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Hashes all tables with throttling. `None` if the store has failed.
async fn hash_slowly(view: Arc<View>) -> Option<Hash> {
    let mut cursor =
        Cursor { hasher: blake3::Hasher::new_derive_key(DOMAIN), table: 0, from: Vec::new() };
    while cursor.table < Table::ALL.len() {
        let (began, view) = (Instant::now(), Arc::clone(&view));
        cursor = blocking(move || cursor.advance(&view)).await.ok()?.ok()?;
        sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
    Some(Hash::from_bytes(*cursor.hasher.finalize().as_bytes()))
}

struct Cursor {
    hasher: blake3::Hasher,
    table: usize,
    from: Vec<u8>,
}

impl Cursor {
    fn advance(mut self, view: &View) -> Result<Self, StoreError> {
        let end = self.hasher.count() + STEP_BYTES as u64;
        while let Some(&table) = Table::ALL.get(self.table).filter(|_| self.hasher.count() < end) {
            let rows = view.rows(table, &self.from, STEP_BYTES)?;
            for (key, value) in &rows {
                self.hasher.update(&encode(&(table as u8, key, value)));
            }
            match rows.last() {
                Some((key, _)) => self.from = [key.as_slice(), &[0]].concat(),
                None => (self.table, self.from) = (self.table + 1, Vec::new()),
            }
        }
        Ok(self)
    }
}
