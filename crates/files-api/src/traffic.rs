//! Counters of the content that a service receives and sends.

use std::sync::atomic::{AtomicU64, Ordering};

/// Content bytes received and sent by one API.
#[derive(Default)]
pub struct Served {
    pub taken: AtomicU64,
    pub given: AtomicU64,
}

impl Served {
    /// Counts received bytes.
    pub fn take(&self, bytes: usize) {
        self.taken.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts sent bytes.
    pub fn give(&self, bytes: usize) {
        self.given.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
