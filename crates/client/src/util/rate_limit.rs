//! Bandwidth rate limit. It delays the start of each chunk, which then travels at full speed. Idle time earns no burst
//! credit.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A rate limit shared by several transfers. The default is unlimited.
#[derive(Debug, Default)]
pub struct RateLimit {
    bytes_per_second: AtomicU64,
    next_start: Mutex<Option<Instant>>,
}

impl RateLimit {
    /// Creates a limit. 0 is unlimited.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.into(), next_start: Mutex::default() }
    }

    pub(crate) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until a chunk of `bytes` may start.
    pub(crate) async fn wait(&self, bytes: u32) {
        self.wait_at_most(bytes, Duration::MAX).await;
    }

    /// Like [`Self::wait`], but returns false at once, without using any budget, if the wait would exceed `max_wait`.
    pub async fn wait_at_most(&self, bytes: u32, max_wait: Duration) -> bool {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let Some(nanos) = (u64::from(bytes) * 1_000_000_000).checked_div(rate) else { return true };
        let start = {
            let mut next = self.next_start.lock();
            let now = Instant::now();
            let start = next.map_or(now, |next| next.max(now));
            if start - now > max_wait {
                return false;
            }
            *next = Some(start + Duration::from_nanos(nanos));
            start
        };
        sleep_until(start).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    /// Submits all chunks at once with a maximum wait of one second. Returns each one's start time in milliseconds.
    async fn start_times(limit: &RateLimit, chunks: &[u32]) -> Vec<Option<u128>> {
        let submitted = Instant::now();
        let wait = async |bytes: &u32| {
            let is_admitted = limit.wait_at_most(*bytes, Duration::from_secs(1)).await;
            is_admitted.then(|| submitted.elapsed().as_millis())
        };
        join_all(chunks.iter().map(wait)).await
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_are_paced_by_limit() {
        let limit = RateLimit::new(1000);
        let starts = start_times(&limit, &[500, 250, 1000, 90_000]).await;
        assert_eq!(starts, [Some(0), Some(500), Some(750), None]);
        tokio::time::advance(Duration::from_secs(60)).await;
        let starts = start_times(&limit, &[500, 500]).await;
        assert_eq!(starts, [Some(0), Some(500)], "neither credit nor debt carries over");
        assert_eq!(start_times(&RateLimit::default(), &[u32::MAX, 1]).await, [Some(0), Some(0)]);
    }
}
