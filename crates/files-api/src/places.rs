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

/// The limits of one semaphore.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// The resource's name in error messages.
    pub(crate) what: &'static str,
    /// Total number of permits.
    pub(crate) all: usize,
    /// Maximum permits per key.
    pub(crate) one: usize,
    /// A key that holds `free / share` permits or more gets no more, unless it holds none. 0 disables this rule.
    pub(crate) share: usize,
    /// Retry hint in rejections.
    pub(crate) pause: Duration,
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
    /// Whether a key that holds `own` permits may take another, with `free` left.
    fn allow(&self, own: usize, free: usize) -> bool {
        let part = free.checked_div(self.share).unwrap_or(self.one);
        free > 0 && own < part.clamp(1, self.one)
    }
}

/// A semaphore that shares its permits fairly among keys.
pub(crate) struct Places<K: Copy + Eq + Hash> {
    bounds: Bounds,
    taken: Mutex<Taken<K>>,
}

struct Taken<K: Copy + Eq + Hash> {
    all: usize,
    by: HashMap<K, usize>,
    waiting: VecDeque<Waiting<K>>,
}

struct Waiting<K: Copy + Eq + Hash> {
    by: K,
    bytes: usize,
    turn: oneshot::Sender<Place<K>>,
}

/// Released on drop, or earlier by [`Self::release`].
pub(crate) struct Place<K: Copy + Eq + Hash> {
    places: Arc<Places<K>>,
    by: K,
    is_held: AtomicBool,
}

impl<K: Copy + Eq + Hash> Taken<K> {
    fn of(&self, by: K) -> usize {
        self.by.get(&by).copied().unwrap_or_default()
    }

    fn add(&mut self, by: K) {
        self.all += 1;
        *self.by.entry(by).or_default() += 1;
    }

    fn remove(&mut self, by: K) {
        self.all -= 1;
        if let Some(own) = self.by.get_mut(&by) {
            *own -= 1;
            if *own == 0 {
                self.by.remove(&by);
            }
        }
    }

    /// Removes waiters that have been cancelled.
    fn forget_gone(&mut self) {
        self.waiting.retain(|waiting| !waiting.turn.is_closed());
    }
}

impl<K: Copy + Eq + Hash> Places<K> {
    pub(crate) fn new(bounds: Bounds) -> Arc<Self> {
        let taken = Taken { all: 0, by: HashMap::new(), waiting: VecDeque::new() };
        Arc::new(Self { bounds, taken: Mutex::new(taken) })
    }

    /// Takes a permit without waiting.
    pub(crate) fn enter(self: &Arc<Self>, by: K) -> Result<Place<K>, Status> {
        let mut taken = self.taken();
        if !self.has_room(&taken, by) {
            let is_own = taken.of(by) > 0;
            return Err(self.refusal(is_own));
        }
        taken.add(by);
        Ok(self.place(by))
    }

    /// Waits for a permit. `bytes` is the size of the queued request.
    pub(crate) async fn wait(self: &Arc<Self>, by: K, bytes: usize) -> Result<Place<K>, Status> {
        let turn = {
            let mut taken = self.taken();
            taken.forget_gone();
            // Requests of one key are served in FIFO order.
            let is_first = taken.waiting.iter().all(|waiting| waiting.by != by);
            if is_first && self.has_room(&taken, by) {
                taken.add(by);
                return Ok(self.place(by));
            }
            if !self.may_wait(&taken, by, bytes) {
                return Err(self.refusal(true));
            }
            let (turn, come) = oneshot::channel();
            taken.waiting.push_back(Waiting { by, bytes, turn });
            come
        };
        match timeout(WAIT_MAX, turn).await {
            Ok(Ok(place)) => Ok(place),
            _ => Err(self.refusal(true)),
        }
    }

    /// Permits in use, and the limit.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.taken().all, self.bounds.all)
    }

    /// Permits held by the busiest key, and the per-key limit.
    pub(crate) fn usage_of_one(&self) -> (usize, usize) {
        (self.taken().by.values().copied().max().unwrap_or(0), self.bounds.one)
    }

    /// Queue length, and its limit.
    pub(crate) fn queue_usage(&self) -> (usize, usize) {
        let mut taken = self.taken();
        taken.forget_gone();
        (taken.waiting.len(), self.bounds.queue.length)
    }

    fn has_room(&self, taken: &Taken<K>, by: K) -> bool {
        self.bounds.allow(taken.of(by), self.bounds.all.saturating_sub(taken.all))
    }

    fn may_wait(&self, taken: &Taken<K>, by: K, bytes: usize) -> bool {
        let Queue { length, bytes: bytes_max } = self.bounds.queue;
        let fits = |waiting: &mut dyn Iterator<Item = &Waiting<K>>, part: usize| {
            let (count, held) =
                waiting.fold((0, 0), |(count, held), it| (count + 1, held + it.bytes));
            count < length / part && held + bytes <= bytes_max / part
        };
        fits(&mut taken.waiting.iter(), 1)
            && fits(&mut taken.waiting.iter().filter(|waiting| waiting.by == by), 2)
    }

    /// Assigns free permits to waiters. The caller must send them after unlocking, because a permit for a cancelled
    /// waiter is dropped, which takes the lock.
    fn next_turns(
        self: &Arc<Self>,
        taken: &mut Taken<K>,
    ) -> Vec<(oneshot::Sender<Place<K>>, Place<K>)> {
        taken.forget_gone();
        let mut next_turns = Vec::new();
        loop {
            let turns = taken.waiting.iter().enumerate();
            let turns = turns.filter(|(_, waiting)| self.has_room(taken, waiting.by));
            // On a tie, `min_by_key` returns the earliest waiter.
            let next = turns.min_by_key(|(_, waiting)| taken.of(waiting.by)).map(|(at, _)| at);
            let Some(waiting) = next.and_then(|at| taken.waiting.remove(at)) else {
                return next_turns;
            };
            taken.add(waiting.by);
            next_turns.push((waiting.turn, self.place(waiting.by)));
        }
    }

    fn place(self: &Arc<Self>, by: K) -> Place<K> {
        Place { places: Arc::clone(self), by, is_held: AtomicBool::new(true) }
    }

    fn refusal(&self, is_own: bool) -> Status {
        let whose = if is_own { " for this user" } else { "" };
        overloaded(
            &format!("too many {} in flight{whose}; try again shortly", self.bounds.what),
            self.bounds.pause,
        )
    }

    fn taken(&self) -> MutexGuard<'_, Taken<K>> {
        // No code panics while holding the lock.
        self.taken.lock()
    }
}

impl<K: Copy + Eq + Hash> Place<K> {
    /// Releases the permit early. Idempotent.
    pub(crate) fn give_back(&self) {
        if !self.is_held.swap(false, Ordering::Relaxed) {
            return;
        }
        let next_turns = {
            let mut taken = self.places.taken();
            taken.remove(self.by);
            self.places.next_turns(&mut taken)
        };
        for (turn, place) in next_turns {
            // If the waiter is gone, the permit is dropped and thus released.
            let _ = turn.send(place);
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_held.load(Ordering::Relaxed)
    }
}

impl<K: Copy + Eq + Hash> Drop for Place<K> {
    fn drop(&mut self) {
        self.give_back();
    }
}

pub(crate) fn overloaded(message: &str, pause: Duration) -> Status {
    status_with_retry(Code::ResourceExhausted, Reason::Overloaded, message, &[], pause)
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
        one: 4,
        share: 1,
        pause: Duration::from_millis(250),
        queue: Queue { length: 400, bytes: 1000 },
    };

    fn is_refused(answer: Result<Place<&str>, Status>) -> bool {
        let refused = answer.err().unwrap();
        retry_delay(&refused) == Some(BOUNDS.pause)
            && reason_of(&refused).unwrap().code == Reason::Overloaded
    }

    #[tokio::test(start_paused = true)]
    async fn two_hundred_calls_at_once_all_have_their_turn() {
        let places = Places::new(BOUNDS);
        let calls = (0..200).map(|_| async {
            let place = places.wait("alice", 1).await.unwrap();
            let at_a_time = places.usage().0;
            tokio::time::sleep(Duration::from_millis(100)).await;
            drop(place);
            at_a_time
        });
        let most = join_all(calls).await.into_iter().max();
        assert_eq!(most, Some(BOUNDS.one));
        let taken = places.taken();
        assert!(taken.all == 0 && taken.by.is_empty() && taken.waiting.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_of_one_user_holds_up_no_other() {
        let places = Places::new(BOUNDS);
        let of_alice: Vec<_> = (0..4).map(|_| places.enter("alice").unwrap()).collect();
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(places.wait("alice", 0))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let first_of_bob = places.wait("bob", 0).now_or_never().unwrap().unwrap();

        // When no permit is free, the next one goes to the key that holds the fewest.
        let mut others = Vec::new();
        for user in ["carol", "dave", "erin"] {
            others.push(places.wait(user, 0).now_or_never().unwrap().unwrap());
        }
        let mut of_frank = Box::pin(places.wait("frank", 0));
        assert!(of_frank.as_mut().now_or_never().is_none());
        drop(of_alice);
        assert!(of_frank.now_or_never().unwrap().is_ok());
        drop((first_of_bob, others));
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_is_bounded_in_length_bytes_and_time() {
        let places = Places::new(BOUNDS);
        let held: Vec<_> = (0..4).map(|_| places.enter("alice").unwrap()).collect();
        assert!(is_refused(places.enter("alice")));
        assert!(is_refused(places.wait("alice", 501).now_or_never().unwrap()), "per-key byte limit");

        let mut waiting: Vec<_> = (0..200).map(|_| Box::pin(places.wait("alice", 0))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(is_refused(places.wait("alice", 0).now_or_never().unwrap()), "per-key length limit");
        assert_eq!(places.queue_usage(), (200, 400));
        // Cancelled waiters leave the queue.
        waiting.truncate(1);
        assert_eq!(places.queue_usage(), (1, 400));

        let began = tokio::time::Instant::now();
        assert!(is_refused(waiting.remove(0).await));
        assert_eq!(began.elapsed(), WAIT_MAX);
        drop(held);
        assert!(places.wait("alice", 0).now_or_never().unwrap().is_ok());
    }
}
