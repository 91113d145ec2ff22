//! Places for what is done at a time, and the queue before them. How many there are stands beside what they are for.
//!
//! Who finds none waits for a turn: the one who has the fewest gets the next place, and of those the one who came first.
//! So somebody with hundreds of calls waits behind own ones, and nobody else does. The queue is bounded, in length, in
//! bytes and in time; what does not fit into it is refused at once, with a hint when to come back.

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

/// How long somebody waits for a place: less than most programs allow for a call, so that they hear why.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// How many places of one kind there are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// What they are for, in the words of a refusal.
    pub(crate) what: &'static str,
    /// In all.
    pub(crate) all: usize,
    /// The most one may have.
    pub(crate) one: usize,
    /// Nobody gets one more who has this part of those that are free: a half, a quarter. With 0 somebody may have them all.
    pub(crate) share: usize,
    /// What a caller is told to wait.
    pub(crate) pause: Duration,
    /// Who may wait for a place.
    pub(crate) queue: Queue,
}

/// How many may wait, and how many bytes their messages may have. One may take half of each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Queue {
    pub(crate) length: usize,
    pub(crate) bytes: usize,
}

impl Queue {
    /// Nobody waits.
    pub(crate) const NONE: Self = Self { length: 0, bytes: 0 };
}

impl Bounds {
    /// Whether who has `own` places gets another, where `free` are left.
    fn allow(&self, own: usize, free: usize) -> bool {
        let part = free.checked_div(self.share).unwrap_or(self.one);
        free > 0 && own < part.clamp(1, self.one)
    }
}

/// Places of one kind, and who has how many.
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

/// A place; given back when it is dropped, or earlier.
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

    /// Forgets those who have stopped waiting.
    fn forget_gone(&mut self) {
        self.waiting.retain(|waiting| !waiting.turn.is_closed());
    }
}

impl<K: Copy + Eq + Hash> Places<K> {
    pub(crate) fn new(bounds: Bounds) -> Arc<Self> {
        let taken = Taken { all: 0, by: HashMap::new(), waiting: VecDeque::new() };
        Arc::new(Self { bounds, taken: Mutex::new(taken) })
    }

    /// A place, unless there are none left for this one.
    pub(crate) fn enter(self: &Arc<Self>, by: K) -> Result<Place<K>, Status> {
        let mut taken = self.taken();
        if !self.has_room(&taken, by) {
            let is_own = taken.of(by) > 0;
            return Err(self.refusal(is_own));
        }
        taken.add(by);
        Ok(self.place(by))
    }

    /// A place, as soon as it is this one's turn. The message that waits with it has so many bytes.
    pub(crate) async fn wait(self: &Arc<Self>, by: K, bytes: usize) -> Result<Place<K>, Status> {
        let turn = {
            let mut taken = self.taken();
            taken.forget_gone();
            // Nobody overtakes own calls that came before.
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

    /// How many places are taken, of how many.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.taken().all, self.bounds.all)
    }

    /// How many the busiest one has, of how many.
    pub(crate) fn usage_of_one(&self) -> (usize, usize) {
        (self.taken().by.values().copied().max().unwrap_or(0), self.bounds.one)
    }

    /// How many wait, of how many.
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

    /// Counts places that are free for those whose turn it is. They are told of it without the lock: who has gone
    /// meanwhile gives the place back at once.
    fn next_turns(
        self: &Arc<Self>,
        taken: &mut Taken<K>,
    ) -> Vec<(oneshot::Sender<Place<K>>, Place<K>)> {
        taken.forget_gone();
        let mut next_turns = Vec::new();
        loop {
            let turns = taken.waiting.iter().enumerate();
            let turns = turns.filter(|(_, waiting)| self.has_room(taken, waiting.by));
            // Of several with as few places this is the first.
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
        // Nothing panics while it holds the lock.
        self.taken.lock()
    }
}

impl<K: Copy + Eq + Hash> Place<K> {
    /// Gives it back now.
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
            // A place that nobody takes any more is dropped, and so given back.
            let _ = turn.send(place);
        }
    }

    /// Whether it was not given back yet.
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

    /// Goal: whoever sends many calls at once has all of them served, a few at a time.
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

    /// Goal: nobody waits behind the many calls of somebody else.
    #[tokio::test(start_paused = true)]
    async fn a_queue_of_one_user_holds_up_no_other() {
        let places = Places::new(BOUNDS);
        let of_alice: Vec<_> = (0..4).map(|_| places.enter("alice").unwrap()).collect();
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(places.wait("alice", 0))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        let first_of_bob = places.wait("bob", 0).now_or_never().unwrap().unwrap();

        // Where all places are taken, the next one is for who has the fewest.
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
        assert!(is_refused(places.wait("alice", 501).now_or_never().unwrap()), "bytes of one");

        let mut waiting: Vec<_> = (0..200).map(|_| Box::pin(places.wait("alice", 0))).collect();
        assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
        assert!(is_refused(places.wait("alice", 0).now_or_never().unwrap()), "length of one");
        assert_eq!(places.queue_usage(), (200, 400));
        // Who gives up leaves the queue.
        waiting.truncate(1);
        assert_eq!(places.queue_usage(), (1, 400));

        let began = tokio::time::Instant::now();
        assert!(is_refused(waiting.remove(0).await));
        assert_eq!(began.elapsed(), WAIT_MAX);
        drop(held);
        assert!(places.wait("alice", 0).now_or_never().unwrap().is_ok());
    }
}
