//! The system's wall clock. Members and storage nodes read it through their own clocks, which simulations replace.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time since the Unix epoch, or zero if the clock is set before it.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
