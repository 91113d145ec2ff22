//! Tracks gateways that are too old to relay every signed response. A client that has seen a signed answer rejects unsigned
//! ones, so members must not start signing while such gateways run.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// An old gateway counts as gone after this long without a call. Gateways poll a member every two seconds, and fail
/// over after five.
const GONE_AFTER: Duration = Duration::from_secs(8);

/// When an old gateway last called.
#[derive(Debug, Default)]
pub(crate) struct OldGateways(Mutex<Option<Instant>>);

impl OldGateways {
    /// Records that an old gateway called or may be running.
    pub(crate) fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn are_gone(&self) -> bool {
        let last = *self.0.lock();
        last.is_none_or(|last| last.elapsed() >= GONE_AFTER)
    }
}
