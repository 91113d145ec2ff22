//! Counters of the content that a service receives and sends.

use std::sync::atomic::{AtomicU64, Ordering};

/// Content bytes received and sent by one API.
#[derive(Default)]
pub struct TrafficCounters {
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

impl TrafficCounters {
    /// Counts received bytes.
    pub fn take(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn add_sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
