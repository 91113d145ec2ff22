//! Retries transient RPC failures with backoff. The retry period covers the failover of a leader or storage node.

use std::time::Duration;

use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::retry::{Backoff, Jitter, Verdict};
use coffer_service::grpc::status::{Reason, known_reason};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::types::error::is_snapshot_gone;

/// Timeout of one attempt of a small call. This is the delay caused by a server that stops responding.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout of one attempt of a chunk transfer.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// Total retry period of a call. A leader election takes a few seconds.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// An attempt that outlasts its timeout by this much was making progress on a slow link.
const PROGRESS_AFTER: Duration = Duration::from_secs(2);
/// How many times a slow but progressing attempt may restart the `RETRY_FOR` period.
const RESTARTS_MAX: u32 = 3;
/// Backoff between attempts. [`RETRY_FOR`] ends the retries long before the attempt limit.
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2), attempts: 256 };
/// Shorter backoff during a leader election, which takes about a second. Longer waits would only add latency, and the
/// members are idle.
const ELECTION_BACKOFF: Backoff = Backoff { max: Duration::from_millis(250), ..BACKOFF };
/// Reason codes that indicate a leader election.
const ELECTION_REASONS: [Reason; 3] = [Reason::NotLeader, Reason::NoQuorum, Reason::Stopping];

pub(super) fn timed_out() -> Status {
    Status::deadline_exceeded("request timed out")
}

fn backoff(status: &Status) -> &'static Backoff {
    match known_reason(status) {
        Some(reason) if ELECTION_REASONS.contains(&reason) => &ELECTION_BACKOFF,
        _ => &BACKOFF,
    }
}

pub struct RetryPolicy(Mutex<Jitter>);

impl Default for RetryPolicy {
    fn default() -> Self {
        Self(Mutex::new(Jitter::random()))
    }
}

impl RetryPolicy {
    /// Retries a small call until it succeeds, fails permanently or runs out of time.
    pub async fn call<R, F>(&self, send: impl Fn() -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        self.call_with_timeout(CALL_TIMEOUT, send).await
    }

    /// Like [`Self::call`], with the longer timeout of chunk transfers.
    pub async fn call_with_chunks<R, F>(&self, send: impl Fn() -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        self.call_with_timeout(CHUNK_TIMEOUT, send).await
    }

    pub(crate) async fn call_with_timeout<R, F>(
        &self,
        timeout: Duration,
        send: impl Fn() -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        let attempt = || async {
            tokio::time::timeout(timeout, send()).await.unwrap_or_else(|_| Err(timed_out()))
        };
        self.call_with_failover(timeout, attempt, |_| false).await
    }

    /// Like [`Self::call_with_timeout`], with failover. `fail_over` receives each failure, and returns whether to retry at once
    /// because `send` has switched to a server that may accept the call. `send` applies its own timeout, and exceeds
    /// `timeout` only while it makes progress.
    pub(crate) async fn call_with_failover<R, F>(
        &self,
        timeout: Duration,
        send: impl Fn() -> F,
        fail_over: impl Fn(&Status) -> bool,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        let (mut started, mut attempt, mut restarts) = (Instant::now(), 0, 0);
        loop {
            let sent = Instant::now();
            let result = match catch_decode_panic(send()).await {
                Ok(result) => return Ok(result),
                Err(status) => status,
            };
            if sent.elapsed() > timeout + PROGRESS_AFTER && restarts < RESTARTS_MAX {
                (started, restarts) = (Instant::now(), restarts + 1);
            }
            if fail_over(&result) && started.elapsed() < RETRY_FOR {
                continue;
            }
            let retry_after = match Verdict::of(&result) {
                _ if is_snapshot_gone(&result) => return Err(result),
                Verdict::GiveUp => return Err(result),
                Verdict::TryAgain => Duration::ZERO,
                Verdict::TryAgainAfter(delay) => delay,
            };
            let delay = {
                let mut jitter = self.0.lock();
                backoff(&result).delay(attempt, &mut jitter)
            };
            let Some(delay) = delay.map(|delay| delay.max(retry_after)) else { return Err(result) };
            if started.elapsed() + delay > RETRY_FOR {
                return Err(result);
            }
            tracing::debug!(code = ?result.code(), attempt, "retrying the call");
            tokio::time::sleep(delay).await;
            attempt += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs a call whose attempts time out after the given seconds. Returns the number of attempts and whether it
    /// succeeded.
    async fn attempts(seconds: &[u64]) -> (usize, bool) {
        let count = Cell::new(0);
        let send = || async {
            let Some(seconds) = seconds.get(count.replace(count.get() + 1)) else { return Ok(()) };
            tokio::time::sleep(Duration::from_secs(*seconds)).await;
            Err(timed_out())
        };
        let result =
            RetryPolicy::default().call_with_failover(CHUNK_TIMEOUT, send, |_| false).await;
        (count.get(), result.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn progress_extends_retry_period_within_limit() {
        assert_eq!(attempts(&[20, 20]).await, (2, false));
        assert_eq!(attempts(&[20, 40, 6, 6, 6]).await, (6, true));
        assert_eq!(attempts(&[40; 9]).await, (4, false));
    }
}
