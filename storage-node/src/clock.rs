//! The node's estimate of log time: the last value from the metadata group, advanced by the local monotonic clock.

use coffer_model::time::LogTime;
use coffer_tickets::Present;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Default for how long an uncommitted chunk is kept.
pub(crate) const HOLD_MS: u64 = 60 * 60 * 1000;

pub(crate) struct LogClock {
    last_reported: Mutex<Option<(LogTime, Instant)>>,
    hold_ms: u64,
}

impl LogClock {
    pub(crate) const fn new(hold_ms: u64) -> Self {
        Self { last_reported: Mutex::new(None), hold_ms }
    }

    /// How long an uncommitted chunk is kept.
    pub(crate) const fn hold_ms(&self) -> u64 {
        self.hold_ms
    }

    /// Records a log time from the metadata group. The estimate never goes back.
    pub(crate) fn learn(&self, time: LogTime) {
        let mut last_reported = self.last_reported.lock();
        if time > LogTime::ZERO
            && last_reported.is_none_or(|(reported_time, received_at)| {
                time > extrapolate(reported_time, received_at)
            })
        {
            *last_reported = Some((time, Instant::now()));
        }
    }

    /// The estimated log time; `None` until a member has reported one.
    pub(crate) fn now(&self) -> Option<LogTime> {
        let last_reported = *self.last_reported.lock();
        last_reported.map(|(reported_time, received_at)| extrapolate(reported_time, received_at))
    }

    /// The current time by both the wall clock and log time.
    pub(crate) fn present(&self) -> Present {
        Present { own_unix_ms: now_unix_ms(), log_unix_ms: self.now().map(LogTime::unix_ms) }
    }
}

pub(crate) fn now_unix_ms() -> u64 {
    #[cfg(test)]
    if let Some(now) = crate::simulation::unix_ms() {
        return now;
    }
    coffer_service::clock::now_ms()
}

fn extrapolate(reported_time: LogTime, received_at: Instant) -> LogTime {
    reported_time.plus_ms(u64::try_from(received_at.elapsed().as_millis()).unwrap_or(u64::MAX))
}
