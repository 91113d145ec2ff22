//! Whether gateways are running that cannot relay signed answers. A client that has seen a signed answer accepts no other, so
//! members must not start to sign before those gateways are gone.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Gateways poll a member every two seconds, and try the next one after five.
const GONE_AFTER: Duration = Duration::from_secs(8);

/// When such a gateway last called.
#[derive(Debug, Default)]
pub(crate) struct OldGateways(Mutex<Option<Instant>>);

impl OldGateways {
    /// Notes a call of one, or that one may be running.
    pub(crate) fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn are_gone(&self) -> bool {
        let last = *self.0.lock();
        last.is_none_or(|last| last.elapsed() >= GONE_AFTER)
    }
}
