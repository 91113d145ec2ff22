//! Bounds the plaintext that all open files hold together.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Above this, writers upload and evict their buffers. Each open file may still keep the slot that it is writing.
/// Removed files, which cannot upload, have a separate budget of the same size.
const WRITTEN_BYTES_MAX: usize = 160 << 20;
/// Above this, readers stop reading ahead, and keep only the slot that they are reading.
const CACHED_BYTES_MAX: usize = 64 << 20;

/// The memory budget of all open files. Clones share it.
#[derive(Clone)]
pub struct MemoryBudget {
    written: Arc<AtomicUsize>,
    removed: Arc<AtomicUsize>,
    cached: Arc<Semaphore>,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self {
            written: Arc::default(),
            removed: Arc::default(),
            cached: Arc::new(Semaphore::new(CACHED_BYTES_MAX)),
        }
    }
}

impl MemoryBudget {
    /// Whether uncommitted writes exceed their memory limit.
    pub fn is_exhausted(&self) -> bool {
        self.written.load(Ordering::Relaxed) > WRITTEN_BYTES_MAX
    }

    pub(crate) fn for_removed_files(&self) -> Self {
        Self { written: Arc::clone(&self.removed), ..self.clone() }
    }

    pub(crate) fn charge(&self, bytes: usize) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn refund(&self, bytes: usize) {
        self.written.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(crate) fn try_cache(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.cached).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }
}
