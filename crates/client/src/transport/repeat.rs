//! Repeating a call whose failure may pass. A leader or a storage node that dies is replaced within half
//! a minute, so it does not show.

use std::time::Duration;

use coffer_service::grpc::call::contained;
use coffer_service::grpc::retry::{Backoff, Jitter, Verdict};
use coffer_service::grpc::status::{Reason, known_reason};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::types::error::is_snapshot_gone;

/// How long one attempt of a small call may take. A server that died without a word costs this much.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// How long one attempt of a call with megabytes in it may take.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a call is repeated in all. A new leader is found within a few seconds.
const RETRY_FOR: Duration = Duration::from_secs(30);
/// An attempt that outlasts its timeout by this much was making progress on a slow link.
const PROGRESS_AFTER: Duration = Duration::from_secs(2);
/// How often such an attempt may restart [`RETRY_FOR`].
const RESTARTS_MAX: u32 = 3;
/// The waits between attempts; the number of attempts is bounded by [`RETRY_FOR`] much earlier.
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2), attempts: 256 };
/// The same while the metadata group changes its leader, which takes a second or so: longer waits would only come on
/// top of that, and those who are asked have nothing else to do.
const ELECTION: Backoff = Backoff { max: Duration::from_millis(250), ..BACKOFF };
/// The reasons that tell of it.
const OF_ELECTIONS: [Reason; 3] = [Reason::NotLeader, Reason::NoQuorum, Reason::Stopping];

pub(super) fn timed_out() -> Status {
    Status::deadline_exceeded("request timed out")
}

fn backoff(status: &Status) -> &'static Backoff {
    match known_reason(status) {
        Some(reason) if OF_ELECTIONS.contains(&reason) => &ELECTION,
        _ => &BACKOFF,
    }
}

/// Repeats the calls of one transport.
pub struct Repeats(Mutex<Jitter>);

impl Default for Repeats {
    fn default() -> Self {
        Self(Mutex::new(Jitter::random()))
    }
}

impl Repeats {
    /// Makes a small call until it is answered, its failure is final, or time is up.
    pub async fn call<R, F>(&self, send: impl Fn() -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        self.within(CALL_TIMEOUT, send).await
    }

    /// As [`Self::call`], for calls with megabytes in them.
    pub async fn call_with_chunks<R, F>(&self, send: impl Fn() -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        self.within(CHUNK_TIMEOUT, send).await
    }

    pub(crate) async fn within<R, F>(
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
        self.among(timeout, attempt, |_| false).await
    }

    /// As [`Self::within`], where there are several to ask. `asks_another` hears of each failure, and says whether
    /// `send` has switched to another server, which may accept what the first rejected. `send` bounds each attempt
    /// itself, and exceeds `timeout` only while it makes progress.
    pub(crate) async fn among<R, F>(
        &self,
        timeout: Duration,
        send: impl Fn() -> F,
        asks_another: impl Fn(&Status) -> bool,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<R, Status>>,
    {
        let (mut started, mut attempt, mut restarts) = (Instant::now(), 0, 0);
        loop {
            let sent = Instant::now();
            let answer = match contained(send()).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            if sent.elapsed() > timeout + PROGRESS_AFTER && restarts < RESTARTS_MAX {
                (started, restarts) = (Instant::now(), restarts + 1);
            }
            if asks_another(&answer) && started.elapsed() < RETRY_FOR {
                continue;
            }
            let asked = match Verdict::of(&answer) {
                _ if is_snapshot_gone(&answer) => return Err(answer),
                Verdict::GiveUp => return Err(answer),
                Verdict::TryAgain => Duration::ZERO,
                Verdict::TryAgainAfter(delay) => delay,
            };
            let delay = {
                let mut jitter = self.0.lock();
                backoff(&answer).delay(attempt, &mut jitter)
            };
            let Some(delay) = delay.map(|delay| delay.max(asked)) else { return Err(answer) };
            if started.elapsed() + delay > RETRY_FOR {
                return Err(answer);
            }
            tracing::debug!(code = ?answer.code(), attempt, "a call is repeated");
            tokio::time::sleep(delay).await;
            attempt += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The number of attempts made by a call whose attempts time out after these seconds, and whether it then succeeds.
    async fn attempts(seconds: &[u64]) -> (usize, bool) {
        let made = Cell::new(0);
        let send = || async {
            let Some(seconds) = seconds.get(made.replace(made.get() + 1)) else { return Ok(()) };
            tokio::time::sleep(Duration::from_secs(*seconds)).await;
            Err(timed_out())
        };
        let answer = Repeats::default().among(CHUNK_TIMEOUT, send, |_| false).await;
        (made.get(), answer.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_after_progress_is_retried_a_few_times() {
        assert_eq!(attempts(&[20, 20]).await, (2, false));
        assert_eq!(attempts(&[20, 40, 6, 6, 6]).await, (6, true));
        assert_eq!(attempts(&[40; 9]).await, (4, false));
    }
}
