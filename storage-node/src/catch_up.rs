//! Startup readiness: a node is ready once it has fetched the replicas that it missed, so that a rolling restart waits
//! for repair. It serves requests before that.
//!
//! The wait is bounded, so unrecoverable chunks cannot keep a cluster from starting.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Maximum time without repair progress. Longer than the grace period for a missing chunk (`settle`).
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum total wait. A node with a new volume may need longer, and continues in the background.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Set once all chunks that reconciliation found missing since startup have been fetched.
#[derive(Default)]
pub(crate) struct CaughtUp(AtomicBool);

impl CaughtUp {
    pub(crate) fn note(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Deadline for catching up, measured from the first response of a member.
pub(crate) struct Wait {
    began: Instant,
    /// When a chunk was last fetched.
    last_progress: Instant,
    fetched: u64,
}

impl Wait {
    pub(crate) fn new(now: Instant) -> Self {
        Self { began: now, last_progress: now, fetched: 0 }
    }

    /// Whether to stop waiting. `fetched` is the number of chunks fetched since startup.
    pub(crate) fn is_over(&mut self, fetched: u64, now: Instant) -> bool {
        if fetched > self.fetched {
            (self.fetched, self.last_progress) = (fetched, now);
        }
        now.duration_since(self.last_progress) >= STALL_TIMEOUT
            || now.duration_since(self.began) >= CATCH_UP_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_up_wait_is_bounded() {
        let began = Instant::now();
        let mut wait = Wait::new(began);
        assert!(!wait.is_over(0, began + STALL_TIMEOUT / 2));
        assert!(!wait.is_over(1, began + STALL_TIMEOUT));
        assert!(!wait.is_over(1, began + STALL_TIMEOUT * 3 / 2));
        assert!(wait.is_over(1, began + STALL_TIMEOUT * 2), "nobody has the rest");

        let mut wait = Wait::new(began);
        let steps =
            u32::try_from(CATCH_UP_TIMEOUT.as_secs() / STALL_TIMEOUT.as_secs()).unwrap_or(0) * 2;
        for step in 1..steps {
            assert!(!wait.is_over(u64::from(step), began + STALL_TIMEOUT / 2 * step));
        }
        assert!(
            wait.is_over(u64::from(steps), began + CATCH_UP_TIMEOUT),
            "a large volume takes longer"
        );
    }
}
