//! Counters of the content that a service receives and sends.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of one API.
#[derive(Default)]
pub struct Served {
    /// Received.
    pub taken: AtomicU64,
    /// Sent.
    pub given: AtomicU64,
}

impl Served {
    /// Content that came.
    pub fn take(&self, bytes: usize) {
        self.taken.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Content that went.
    pub fn give(&self, bytes: usize) {
        self.given.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
