//! A fair semaphore with per-key limits and a bounded queue. Each user of it defines its own [`Bounds`].
//!
//! A free permit goes to the waiter whose key holds the fewest, and among those to the earliest. A caller with hundreds
//! of requests therefore delays only itself. The queue is bounded in length, bytes and time; overflow is rejected
//! immediately, with a retry hint.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coffer_service::grpc::status::{Reason, status_with_retry};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Code, Status};

/// Maximum wait for a permit. Shorter than common client deadlines, so that clients receive the reason.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// The resource's name in error messages.
    pub(crate) what: &'static str,
    /// Total number of permits.
    pub(crate) all: usize,
    /// Maximum permits per key.
    pub(crate) per_key: usize,
    /// Fairness divisor: a key may hold at most `free permits / share`, but always one. 0 disables this rule.
    pub(crate) share: usize,
    /// Retry hint in rejections.
    pub(crate) retry_delay: Duration,
    pub(crate) queue: Queue,
}

/// Limits on the number of waiters and the total size of their requests. One key may use half of each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Queue {
    pub(crate) length: usize,
    pub(crate) bytes: usize,
}

impl Queue {
    /// No queue: reject immediately.
    pub(crate) const NONE: Self = Self { length: 0, bytes: 0 };
}

impl Bounds {
    /// Whether a key that holds `held` permits may take another, with `free` left.
    fn allow(&self, held: usize, free: usize) -> bool {
        let part = free.checked_div(self.share).unwrap_or(self.per_key);
        free > 0 && held < part.clamp(1, self.per_key)
    }
}

/// A semaphore that shares its permits fairly among keys.
pub(crate) struct FairSemaphore<K: Copy + Eq + Hash> {
    bounds: Bounds,
    state: Mutex<SemaphoreState<K>>,
}

struct SemaphoreState<K: Copy + Eq + Hash> {
    all: usize,
    by: HashMap<K, usize>,
    waiting: VecDeque<Waiter<K>>,
}

struct Waiter<K: Copy + Eq + Hash> {
    by: K,
    bytes: usize,
    sender: oneshot::Sender<FairPermit<K>>,
}

/// Released on drop, or earlier by [`Self::release`].
pub(crate) struct FairPermit<K: Copy + Eq + Hash> {
    semaphore: Arc<FairSemaphore<K>>,
    by: K,
    is_held: AtomicBool,
}

impl<K: Copy + Eq + Hash> SemaphoreState<K> {
    fn held_by(&self, by: K) -> usize {
        self.by.get(&by).copied().unwrap_or_default()
    }

    fn add(&mut self, by: K) {
        self.all += 1;
        *self.by.entry(by).or_default() += 1;
    }

    fn remove(&mut self, by: K) {
        self.all -= 1;
        if let Some(held) = self.by.get_mut(&by) {
            *held -= 1;
            if *held == 0 {
                self.by.remove(&by);
            }
        }
    }

    fn remove_cancelled(&mut self) {
        self.waiting.retain(|waiting| !waiting.sender.is_closed());
    }
}

impl<K: Copy + Eq + Hash> FairSemaphore<K> {
    pub(crate) fn new(bounds: Bounds) -> Arc<Self> {
        let state = SemaphoreState { all: 0, by: HashMap::new(), waiting: VecDeque::new() };
        Arc::new(Self { bounds, state: Mutex::new(state) })
    }

    /// Takes a permit without waiting.
    pub(crate) fn try_acquire(self: &Arc<Self>, by: K) -> Result<FairPermit<K>, Status> {
        let mut state = self.state();
        if !self.has_capacity(&state, by) {
            let is_own = state.held_by(by) > 0;
            return Err(self.error_status(is_own));
        }
        state.add(by);
        Ok(self.permit(by))
    }

    /// Waits for a permit. `bytes` is the size of the queued request.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        by: K,
        bytes: usize,
    ) -> Result<FairPermit<K>, Status> {
        let grant = {
            let mut state = self.state();
            state.remove_cancelled();
            // Requests of one key are served in FIFO order.
            let is_first = state.waiting.iter().all(|waiting| waiting.by != by);
            if is_first && self.has_capacity(&state, by) {
                state.add(by);
                return Ok(self.permit(by));
            }
            if !self.may_wait(&state, by, bytes) {
                return Err(self.error_status(true));
            }
            let (grant, receiver) = oneshot::channel();
            state.waiting.push_back(Waiter { by, bytes, sender: grant });
            receiver
        };
        match timeout(WAIT_MAX, grant).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(self.error_status(true)),
        }
    }

    /// Permits in use, and the limit.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.state().all, self.bounds.all)
    }

    /// Permits held by the busiest key, and the per-key limit.
    pub(crate) fn busiest_key_usage(&self) -> (usize, usize) {
        (self.state().by.values().copied().max().unwrap_or(0), self.bounds.per_key)
    }

    /// Queue length, and its limit.
    pub(crate) fn queue_usage(&self) -> (usize, usize) {
        let mut state = self.state();
        state.remove_cancelled();
        (state.waiting.len(), self.bounds.queue.length)
    }

    fn has_capacity(&self, state: &SemaphoreState<K>, by: K) -> bool {
        self.bounds.allow(state.held_by(by), self.bounds.all.saturating_sub(state.all))
    }

    fn may_wait(&self, state: &SemaphoreState<K>, by: K, bytes: usize) -> bool {
        let Queue { length, bytes: bytes_max } = self.bounds.queue;
        let fits = |waiting: &mut dyn Iterator<Item = &Waiter<K>>, part: usize| {
            let (count, held) =
                waiting.fold((0, 0), |(count, held), it| (count + 1, held + it.bytes));
            count < length / part && held + bytes <= bytes_max / part
        };
        fits(&mut state.waiting.iter(), 1)
            && fits(&mut state.waiting.iter().filter(|waiting| waiting.by == by), 2)
    }

    /// Assigns free permits to waiters. The caller must send them after unlocking, because a permit for a cancelled
    /// waiter is dropped, which takes the lock.
    fn assign_permits(
        self: &Arc<Self>,
        state: &mut SemaphoreState<K>,
    ) -> Vec<(oneshot::Sender<FairPermit<K>>, FairPermit<K>)> {
        state.remove_cancelled();
        let mut grants = Vec::new();
        loop {
            let eligible = state.waiting.iter().enumerate();
            let eligible = eligible.filter(|(_, waiting)| self.has_capacity(state, waiting.by));
            // On a tie, `min_by_key` returns the earliest waiter.
            let next =
                eligible.min_by_key(|(_, waiting)| state.held_by(waiting.by)).map(|(at, _)| at);
            let Some(waiting) = next.and_then(|at| state.waiting.remove(at)) else {
                return grants;
            };
            state.add(waiting.by);
            grants.push((waiting.sender, self.permit(waiting.by)));
        }
    }

    fn permit(self: &Arc<Self>, by: K) -> FairPermit<K> {
        FairPermit { semaphore: Arc::clone(self), by, is_held: AtomicBool::new(true) }
    }

    fn error_status(&self, is_own: bool) -> Status {
        let whose = if is_own { " for this user" } else { "" };
        overloaded(
            &format!("too many {} in flight{whose}; try again shortly", self.bounds.what),
            self.bounds.retry_delay,
        )
    }

    fn state(&self) -> MutexGuard<'_, SemaphoreState<K>> {
        self.state.lock()
    }
}

impl<K: Copy + Eq + Hash> FairPermit<K> {
    /// Releases the permit early. Idempotent.
    pub(crate) fn release(&self) {
        if !self.is_held.swap(false, Ordering::Relaxed) {
            return;
        }
        let grants = {
            let mut state = self.semaphore.state();
            state.remove(self.by);
            self.semaphore.assign_permits(&mut state)
        };
        for (sender, permit) in grants {
            // If the waiter is gone, the permit is dropped and thus released.
            let _ = sender.send(permit);
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Relaxed)
    }
}

impl<K: Copy + Eq + Hash> Drop for FairPermit<K> {
    fn drop(&mut self) {
        self.release();
    }
}

pub(crate) fn overloaded(message: &str, delay: Duration) -> Status {
    status_with_retry(Code::ResourceExhausted, Reason::Overloaded, message, &[], delay)
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::{reason_of, retry_delay};
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    const BOUNDS: Bounds = Bounds {
        what: "calls",
        all: 8,
        per_key: 4,
        share: 1,
        retry_delay: Duration::from_millis(250),
        queue: Queue { length: 400, bytes: 1000 },
    };

    fn is_overloaded(result: Result<FairPermit<&str>, Status>) -> bool {
        let rejected = result.err().unwrap();
        retry_delay(&rejected) == Some(BOUNDS.retry_delay)
            && reason_of(&rejected).unwrap().code == Reason::Overloaded
    }

    #[tokio::test(start_paused = true)]
    async fn all_queued_calls_complete() {
        let semaphore = FairSemaphore::new(BOUNDS);
        let calls = (0..200).map(|_| async {
            let permit = semaphore.acquire("alice", 1).await.unwrap();
            let in_use = semaphore.usage().0;
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(permit);
            in_use
        });
        let most = join_all(calls).await.into_iter().max();
        assert_eq!(most, Some(BOUNDS.per_key));
        let state = semaphore.state();
        assert!(state.all == 0 && state.by.is_empty() && state.waiting.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn busy_user_does_not_delay_others() {
        let semaphore = FairSemaphore::new(BOUNDS);
        let alice_permits: Vec<_> =
            (0..4).map(|_| semaphore.try_acquire("alice").unwrap()).collect();
        let mut waiting: Vec<_> =
            (0..100).map(|_| Box::pin(semaphore.acquire("alice", 0))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let bob_permit = semaphore.acquire("bob", 0).now_or_never().unwrap().unwrap();

        // When no permit is free, the next one goes to the key that holds the fewest.
        let mut others = Vec::new();
        for user in ["carol", "dave", "erin"] {
            others.push(semaphore.acquire(user, 0).now_or_never().unwrap().unwrap());
        }
        let mut frank_call = Box::pin(semaphore.acquire("frank", 0));
        assert!(frank_call.as_mut().now_or_never().is_none());
        drop(alice_permits);
        assert!(frank_call.now_or_never().unwrap().is_ok());
        drop((bob_permit, others));
    }

    #[tokio::test(start_paused = true)]
    async fn queue_limits_length_bytes_and_time() {
        let semaphore = FairSemaphore::new(BOUNDS);
        let held: Vec<_> = (0..4).map(|_| semaphore.try_acquire("alice").unwrap()).collect();
        assert!(is_overloaded(semaphore.try_acquire("alice")));
        assert!(
            is_overloaded(semaphore.acquire("alice", 501).now_or_never().unwrap()),
            "per-key byte limit"
        );

        let mut waiting: Vec<_> =
            (0..200).map(|_| Box::pin(semaphore.acquire("alice", 0))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(
            is_overloaded(semaphore.acquire("alice", 0).now_or_never().unwrap()),
            "per-key length limit"
        );
        assert_eq!(semaphore.queue_usage(), (200, 400));
        // Cancelled waiters leave the queue.
        waiting.truncate(1);
        assert_eq!(semaphore.queue_usage(), (1, 400));

        let began = tokio::time::Instant::now();
        assert!(is_overloaded(waiting.remove(0).await));
        assert_eq!(began.elapsed(), WAIT_MAX);
        drop(held);
        assert!(semaphore.acquire("alice", 0).now_or_never().unwrap().is_ok());
    }
}
