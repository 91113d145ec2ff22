//! The client's estimate of log time: the time in the latest response plus the time elapsed since. It sets the expiry
//! of bundles, and is corrected when one is rejected.
//!
//! Times ahead of this machine's clock, beyond the allowed skew, are ignored. Otherwise a server could obtain a bundle
//! that is valid far in the future, and submit it when it does harm.

use std::time::Instant;

use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_model::time::LogTime;
use parking_lot::Mutex;

/// Validity period of a bundle: long enough for all retries, and half of the allowed maximum.
const NOT_AFTER_MS: u64 = 60 * 1000;

/// The last known log time, and when it was received.
#[derive(Default)]
pub(crate) struct LogClock(Mutex<Option<(LogTime, Instant)>>);

impl LogClock {
    /// Records the log time of a response, and returns whether it was plausible. Zero means that the response had none.
    pub(crate) fn note(&self, ms: u64) -> bool {
        let is_plausible = (1..=wall_clock_ms().saturating_add(CLOCK_SKEW_MS_MAX)).contains(&ms);
        if is_plausible {
            let mut latest = self.0.lock();
            *latest = Some((LogTime::from_unix_ms(ms), Instant::now()));
        }
        is_plausible
    }

    /// The estimated log time. Falls back to this machine's clock before the first response.
    pub(crate) fn now(&self) -> LogTime {
        match *self.0.lock() {
            Some((time, at)) => time.plus_ms(millis(at.elapsed())),
            None => LogTime::from_unix_ms(wall_clock_ms()),
        }
    }

    /// The expiry time for a bundle signed now.
    pub(crate) fn not_after(&self) -> LogTime {
        self.now().plus_ms(NOT_AFTER_MS)
    }
}

/// Describes the skew from a server's clock, such as "3 minutes ahead of".
pub(crate) fn differs(server_unix_ms: Option<u64>) -> String {
    let Some(server) = server_unix_ms else { return "far from".to_owned() };
    let local_ms = wall_clock_ms();
    let direction = if local_ms > server { "ahead of" } else { "behind" };
    format!("{} minutes {direction}", local_ms.abs_diff(server).div_ceil(60_000))
}

/// This machine's wall clock, in Unix milliseconds.
pub(crate) fn wall_clock_ms() -> u64 {
    coffer_service::clock::now_ms()
}

fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// This machine's wall clock, in Unix nanoseconds, as used for mtimes.
pub(crate) fn now_ns() -> i64 {
    let now = coffer_service::clock::since_epoch();
    i64::try_from(now.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_future_log_time() {
        let clock = LogClock::default();
        let local_ms = wall_clock_ms();
        assert!(clock.note(local_ms - 3_600_000));
        let before = clock.now();
        for ahead in [CLOCK_SKEW_MS_MAX + 60_000, 365 * 86_400_000, u64::MAX - local_ms] {
            assert!(!clock.note(local_ms + ahead));
        }
        assert!(!clock.note(0));
        assert!(clock.now() < before.plus_ms(60_000));
        assert!(clock.note(local_ms + CLOCK_SKEW_MS_MAX / 2));
        assert!(clock.now() >= LogTime::from_unix_ms(local_ms + CLOCK_SKEW_MS_MAX / 2));
    }
}
