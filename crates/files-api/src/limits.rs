//! Concurrency limits, per user and in total. Excess requests queue or are rejected; see [`super::semaphore`].
//!
//! Unary calls, streams and multipart uploads have separate permits, so that one kind cannot starve another. A user's
//! limit shrinks as free permits run out, which leaves some for other users.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::PrincipalId;
use coffer_service::grpc::caller::{caller_of, network_of};
use coffer_service::observe::metrics::Metrics;
use tonic::{Request, Status};

use super::places::{Bounds, Place, Places, Queue};

/// Unary calls. Each holds up to 8 MiB of content, and as much again in chunks in the engine.
const CALLS: Bounds = Bounds {
    what: "calls",
    all: 64,
    one: 16,
    share: 2,
    pause: Duration::from_millis(250),
    queue: Queue { length: 2048, bytes: 64 << 20 },
};
/// Uploads, downloads and other long-running calls. A slow one holds a few MiB. There is no queue, because a stream may
/// last for hours.
const STREAMS: Bounds = Bounds {
    what: "streams",
    all: 256,
    one: 16,
    share: 4,
    pause: Duration::from_secs(1),
    queue: Queue::NONE,
};
/// Zip archives, which also take a stream permit. Each holds its central directory in memory.
const ARCHIVES: Bounds = Bounds { what: "archives", all: 8, one: 3, share: 1, ..STREAMS };
/// Logins and registrations, keyed by source network because the user is not yet known. Each stretches a password,
/// which costs 64 MiB and 0.5 s of CPU.
const LOGINS: Bounds = Bounds {
    what: "logins",
    all: 4,
    one: 4,
    share: 0,
    pause: Duration::from_secs(1),
    queue: Queue { length: 256, bytes: 1 << 20 },
};
/// Sessions being loaded from the cluster, also keyed by source network.
const TAKE_UPS: Bounds = Bounds {
    what: "session openings",
    all: 64,
    one: 32,
    share: 2,
    pause: Duration::from_millis(250),
    queue: Queue { length: 2048, bytes: 64 << 20 },
};

/// The concurrency limits of this process, except those of multipart uploads.
pub(crate) struct Limits {
    /// Unary calls.
    pub(crate) calls: Arc<Places<PrincipalId>>,
    pub(crate) streams: Arc<Places<PrincipalId>>,
    pub(crate) archives: Arc<Places<PrincipalId>>,
    logins: Arc<Places<IpAddr>>,
    take_ups: Arc<Places<IpAddr>>,
}

impl Limits {
    pub(crate) fn new() -> Self {
        Self {
            calls: Places::new(CALLS),
            streams: Places::new(STREAMS),
            archives: Places::new(ARCHIVES),
            logins: Places::new(LOGINS),
            take_ups: Places::new(TAKE_UPS),
        }
    }

    /// Registers the usage of each limit as a metric.
    pub(crate) fn show_in(&self, metrics: &Metrics) {
        let calls = Arc::clone(&self.calls);
        metrics.limit("calls", move || calls.usage());
        let calls = Arc::clone(&self.calls);
        metrics.limit("calls_of_one_user", move || calls.usage_of_one());
        let calls = Arc::clone(&self.calls);
        metrics.limit("waiting_calls", move || calls.queue_usage());
        let streams = Arc::clone(&self.streams);
        metrics.limit("streams", move || streams.usage());
        for (name, places) in [("logins", &self.logins), ("session_openings", &self.take_ups)] {
            let places = Arc::clone(places);
            metrics.limit(name, move || places.usage());
        }
    }

    /// Waits for a permit to log in or register from this network.
    pub(crate) async fn login(&self, from: IpAddr) -> Result<Place<IpAddr>, Status> {
        // Names and passwords are too short to count against the queue's byte limit.
        self.logins.wait(from, 0).await
    }

    /// Waits for a permit to load a session from the cluster. `bytes` is the size of the waiting request.
    pub(crate) async fn take_up<T>(
        &self,
        request: &Request<T>,
        bytes: usize,
    ) -> Result<Place<IpAddr>, Status> {
        self.take_ups.wait(network(request), bytes).await
    }
}

/// The caller's source network. All in-process calls share one.
pub(crate) fn network<T>(request: &Request<T>) -> IpAddr {
    caller_of(request).map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), network_of)
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::{reason_of, retry_delay};
    use futures_util::FutureExt;

    use super::*;

    /// The number of users needed to exhaust the permits, if each takes and holds as many as it can.
    fn users_to_fill(bounds: Bounds) -> usize {
        let places = Places::new(bounds);
        let mut held = Vec::new();
        for user in 0.. {
            let before = held.len();
            while let Ok(place) = places.enter(user) {
                held.push(place);
            }
            if held.len() == before {
                assert_eq!(held.len(), bounds.all);
                return user;
            }
        }
        unreachable!("permits are finite")
    }

    #[test]
    fn it_takes_many_users_to_use_up_what_there_is() {
        assert!(users_to_fill(STREAMS) >= 30, "{}", users_to_fill(STREAMS));
        assert!(users_to_fill(CALLS) >= 10, "{}", users_to_fill(CALLS));
    }

    #[test]
    fn who_is_alone_gets_the_most_there_is_for_one_and_what_is_given_comes_back() {
        for bounds in [CALLS, STREAMS] {
            let places = Places::new(bounds);
            let held: Vec<_> = (0..bounds.one).map(|_| places.enter("alice").unwrap()).collect();
            let refused = places.enter("alice").err().unwrap();
            assert_eq!(reason_of(&refused).unwrap().code, "OVERLOADED");
            assert_eq!(retry_delay(&refused), Some(bounds.pause));
            let of_bob = places.enter("bob").unwrap();
            of_bob.give_back();
            drop((of_bob, held));
            assert_eq!(places.usage().0, 0);
        }
    }

    /// Concurrent logins all succeed, and a busy network does not starve another.
    #[tokio::test(start_paused = true)]
    async fn logins_wait_for_their_turn() {
        let places = Places::new(LOGINS);
        let [busy, other] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse::<IpAddr>().unwrap());
        let held: Vec<_> = (0..LOGINS.all).map(|_| places.enter(busy).unwrap()).collect();
        let mut waiting: Vec<_> = (0..8).map(|_| Box::pin(places.wait(busy, 0))).collect();
        assert!(waiting.iter_mut().all(|login| login.now_or_never().is_none()));
        let mut of_other = Box::pin(places.wait(other, 0));
        assert!(of_other.as_mut().now_or_never().is_none());
        held[0].give_back();
        assert!(of_other.now_or_never().unwrap().is_ok());
        drop(held);
        for login in waiting {
            assert!(login.await.is_ok());
        }
    }
}
