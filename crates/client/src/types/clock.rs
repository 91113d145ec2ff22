//! Log time as this process knows it: what the latest answer said, plus the time since. It has to be close enough for a
//! bundle's not-after, and is corrected when it is not.
//!
//! No time is taken that this machine's clock has not come to yet. A server that got a change signed for next year could
//! keep it, and hand it in when it does harm.

use std::time::Instant;

use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_model::time::LogTime;
use parking_lot::Mutex;

/// How long a bundle is good for: long enough for every retry, half of what is allowed.
const NOT_AFTER_MS: u64 = 60 * 1000;

/// The last known log time, and when it was known.
#[derive(Default)]
pub(crate) struct LogClock(Mutex<Option<(LogTime, Instant)>>);

impl LogClock {
    /// Takes the log time an answer carried, if it can be right. Zero is no time: the answer did not say. Whether it
    /// was taken.
    pub(crate) fn note(&self, ms: u64) -> bool {
        let can_be = (1..=own_ms().saturating_add(CLOCK_SKEW_MS_MAX)).contains(&ms);
        if can_be {
            let mut latest = self.0.lock();
            *latest = Some((LogTime::from_unix_ms(ms), Instant::now()));
        }
        can_be
    }

    /// Log time now, as far as known; by this machine's clock before the first answer.
    pub(crate) fn now(&self) -> LogTime {
        match *self.0.lock() {
            Some((time, at)) => time.plus_ms(millis(at.elapsed())),
            None => LogTime::from_unix_ms(own_ms()),
        }
    }

    /// Until when a bundle that is signed now may be applied.
    pub(crate) fn not_after(&self) -> LogTime {
        self.now().plus_ms(NOT_AFTER_MS)
    }
}

/// How this machine's clock differs from a server's, in words that stand before "the cluster's".
pub(crate) fn differs(server_unix_ms: Option<u64>) -> String {
    let Some(server) = server_unix_ms else { return "far from".to_owned() };
    let own = own_ms();
    let direction = if own > server { "ahead of" } else { "behind" };
    format!("{} minutes {direction}", own.abs_diff(server).div_ceil(60_000))
}

/// What this machine's clock says.
pub(crate) fn own_ms() -> u64 {
    coffer_service::clock::now_ms()
}

fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// This machine's clock, as files have it.
pub(crate) fn now_ns() -> i64 {
    let now = coffer_service::clock::since_epoch();
    i64::try_from(now.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_has_not_come_is_not_taken() {
        let clock = LogClock::default();
        let own = own_ms();
        assert!(clock.note(own - 3_600_000));
        let before = clock.now();
        for ahead in [CLOCK_SKEW_MS_MAX + 60_000, 365 * 86_400_000, u64::MAX - own] {
            assert!(!clock.note(own + ahead));
        }
        assert!(!clock.note(0));
        assert!(clock.now() < before.plus_ms(60_000));
        assert!(clock.note(own + CLOCK_SKEW_MS_MAX / 2));
        assert!(clock.now() >= LogTime::from_unix_ms(own + CLOCK_SKEW_MS_MAX / 2));
    }
}
