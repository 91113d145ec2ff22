//! The age of log time, as known from the last tick that this member proposed and applied.
//!
//! Every tick stays in the operation log permanently, so the leader proposes one only when a caller needs it.

use std::time::Duration;

use coffer_model::time::LogTime;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum age of log time for a user's read, and so the longest that an expired session or share is honoured.
pub(crate) const USER_AGE_MAX: Duration = Duration::from_secs(5);
/// Maximum age of log time in an idle cluster. A lag of a day would look like a clock jump, and pause retention rules.
const BACKGROUND_AGE_MAX: Duration = Duration::from_secs(3600);

/// How recent a caller needs log time to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Freshness {
    /// The answer depends on which sessions and shares have expired.
    User,
    /// A server's own poll.
    Background,
}

#[derive(Debug, Default)]
pub(super) struct LastTick(Mutex<Option<AppliedTick>>);

#[derive(Clone, Copy, Debug)]
struct AppliedTick {
    time: LogTime,
    applied_at: Instant,
    /// This member's wall clock at that instant.
    clock_ms: u64,
}

impl LastTick {
    pub(super) fn record(&self, time: LogTime, clock_ms: u64) {
        *self.0.lock() = Some(AppliedTick { time, applied_at: Instant::now(), clock_ms });
    }

    /// Whether the tick is recent enough. It never is once the wall clock, which reads `clock_ms`, has been stepped.
    pub(super) fn is_fresh(&self, freshness: Freshness, clock_ms: u64) -> bool {
        let Some(tick) = *self.0.lock() else { return false };
        let age = tick.applied_at.elapsed();
        let step_ms = clock_ms.abs_diff(tick.clock_ms.saturating_add(millis(age)));
        let age_max = match freshness {
            Freshness::User => USER_AGE_MAX,
            Freshness::Background => BACKGROUND_AGE_MAX,
        };
        age < age_max && step_ms < millis(USER_AGE_MAX)
    }

    /// The log time that a tick would set now; zero before the first. It does not depend on this member's wall clock.
    pub(super) fn estimated_time(&self) -> LogTime {
        let tick = *self.0.lock();
        tick.map_or(LogTime::ZERO, |tick| tick.time.plus_ms(millis(tick.applied_at.elapsed())))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[tokio::test(start_paused = true)]
    async fn tick_is_outdated_by_age_or_by_clock_step() {
        let last_tick = LastTick::default();
        let freshness = |clock_ms| {
            [Freshness::User, Freshness::Background].map(|it| last_tick.is_fresh(it, clock_ms))
        };
        assert_eq!(freshness(NOW_MS), [false, false]);
        last_tick.record(LogTime::from_unix_ms(NOW_MS - 7), NOW_MS);
        assert_eq!(freshness(NOW_MS), [true, true]);
        for stepped_ms in [NOW_MS + 60_000, NOW_MS - 60_000] {
            assert_eq!(freshness(stepped_ms), [false, false]);
        }
        tokio::time::advance(USER_AGE_MAX).await;
        assert_eq!(freshness(NOW_MS + 5000), [false, true]);
        assert_eq!(last_tick.estimated_time().unix_ms(), NOW_MS - 7 + 5000);
        tokio::time::advance(BACKGROUND_AGE_MAX).await;
        assert_eq!(freshness(NOW_MS + 3_605_000), [false, false]);
    }
}
