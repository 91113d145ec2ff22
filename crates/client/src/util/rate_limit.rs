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
    next: Mutex<Option<Instant>>,
}

impl RateLimit {
    /// Creates a limit. 0 is unlimited.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.into(), next: Mutex::default() }
    }

    pub(crate) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until a chunk of `bytes` may start.
    pub(crate) async fn wait(&self, bytes: u32) {
        self.wait_at_most(bytes, Duration::MAX).await;
    }

    /// Like [`Self::wait`], but returns false at once, without using any budget, if the wait would exceed `max_wait`.
    pub async fn wait_at_most(&self, bytes: u32, patience: Duration) -> bool {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let Some(nanos) = (u64::from(bytes) * 1_000_000_000).checked_div(rate) else { return true };
        let begins = {
            let mut next = self.next.lock();
            let now = Instant::now();
            let begins = next.map_or(now, |next| next.max(now));
            if begins - now > patience {
                return false;
            }
            *next = Some(begins + Duration::from_nanos(nanos));
            begins
        };
        sleep_until(begins).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    /// Submits all chunks at once with a maximum wait of one second. Returns each one's start time in milliseconds.
    async fn begins(limit: &RateLimit, chunks: &[u32]) -> Vec<Option<u128>> {
        let came = Instant::now();
        let wait = async |bytes: &u32| {
            let may = limit.wait_at_most(*bytes, Duration::from_secs(1)).await;
            may.then(|| came.elapsed().as_millis())
        };
        join_all(chunks.iter().map(wait)).await
    }

    #[tokio::test(start_paused = true)]
    async fn chunks_begin_as_late_as_the_limit_says() {
        let limit = RateLimit::new(1000);
        let begun = begins(&limit, &[500, 250, 1000, 90_000]).await;
        assert_eq!(begun, [Some(0), Some(500), Some(750), None]);
        tokio::time::advance(Duration::from_secs(60)).await;
        let begun = begins(&limit, &[500, 500]).await;
        assert_eq!(begun, [Some(0), Some(500)], "neither credit nor debt carries over");
        assert_eq!(begins(&RateLimit::default(), &[u32::MAX, 1]).await, [Some(0), Some(0)]);
    }
}
