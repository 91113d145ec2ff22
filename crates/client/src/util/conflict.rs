//! Retry with exponential backoff for operations that conflict on a name. Within a session, retries on the same name
//! are serialised, so that they do not conflict with each other again.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use coffer_service::grpc::retry::{Backoff, Jitter};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout_at};

use crate::types::error::ClientError;

/// Number of queues. Names are hashed to them, so unrelated names may share one.
const QUEUES: usize = 64;
/// How long an operation retries conflicts before it gives up.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// Maximum retries after the file was not found. It may have been replaced under the same name, or purged.
const NOT_FOUND_RETRIES_MAX: u32 = 12;
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(4), max: Duration::from_millis(250), attempts: 1000 };

pub(crate) struct ConflictQueues {
    hasher: RandomState,
    queues: Vec<Arc<Mutex<()>>>,
}

impl Default for ConflictQueues {
    fn default() -> Self {
        Self { hasher: RandomState::new(), queues: (0..QUEUES).map(|_| Arc::default()).collect() }
    }
}

impl ConflictQueues {
    /// Creates the retry state for one operation on `what`. It joins a queue only after its first conflict.
    pub(crate) fn attempts(&self, what: impl Into<String>) -> ConflictRetry {
        let what = what.into();
        let queue_index = self.hasher.hash_one(&what) % QUEUES as u64;
        let queue = &self.queues[usize::try_from(queue_index).unwrap_or_default()];
        let (queue, jitter) = (Arc::clone(queue), Jitter::random());
        ConflictRetry {
            what,
            queue,
            queue_guard: None,
            deadline: None,
            conflicts: 0,
            missing: 0,
            jitter,
        }
    }
}

pub(crate) struct ConflictRetry {
    what: String,
    queue: Arc<Mutex<()>>,
    queue_guard: Option<OwnedMutexGuard<()>>,
    /// Counted from the first conflict, which may have followed a long upload.
    deadline: Option<Instant>,
    conflicts: u32,
    missing: u32,
    jitter: Jitter,
}

impl ConflictRetry {
    /// Counts an attempt that did not find its file; returns whether another is allowed.
    pub(crate) const fn allows_missing(&mut self) -> bool {
        self.missing += 1;
        self.missing <= NOT_FOUND_RETRIES_MAX
    }

    /// Waits before the next attempt. Fails once the deadline or the attempt limit is reached.
    pub(crate) async fn next_attempt(&mut self) -> Result<(), ClientError> {
        let conflict = || ClientError::Conflict { what: self.what.clone() };
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + RETRY_FOR);
        if Instant::now() > deadline {
            return Err(conflict());
        }
        let delay = BACKOFF.delay(self.conflicts, &mut self.jitter).ok_or_else(conflict)?;
        self.conflicts += 1;
        if self.queue_guard.is_none() {
            let guard = timeout_at(deadline, Arc::clone(&self.queue).lock_owned()).await;
            self.queue_guard = Some(guard.map_err(|_| conflict())?);
            return Ok(());
        }
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retries_on_same_name_are_serialised() {
        let queues = ConflictQueues::default();
        let mut first = queues.attempts("name");
        first.next_attempt().await.unwrap();
        let mut second = queues.attempts("name");
        let wait_result = tokio::time::timeout(Duration::from_secs(1), second.next_attempt()).await;
        assert!(wait_result.is_err());
        first.next_attempt().await.unwrap();
        drop(first);
        second.next_attempt().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn retries_are_bounded() {
        let mut attempts = ConflictQueues::default().attempts("name");
        let mut conflicts = 0;
        while attempts.next_attempt().await.is_ok() {
            conflicts += 1;
            assert!(conflicts <= BACKOFF.attempts);
        }
        assert!(
            matches!(attempts.next_attempt().await, Err(ClientError::Conflict { what }) if what == "name")
        );
    }

    /// An operation queued behind a stuck one gives up at its deadline.
    #[tokio::test(start_paused = true)]
    async fn queue_wait_times_out() {
        let queues = ConflictQueues::default();
        let mut first = queues.attempts("name");
        first.next_attempt().await.unwrap();
        let started = Instant::now();
        let waited = queues.attempts("name").next_attempt().await;
        assert!(matches!(waited, Err(ClientError::Conflict { .. })), "{waited:?}");
        assert_eq!(started.elapsed().as_secs(), RETRY_FOR.as_secs());
    }
}
