//! How much is done at a time: for one user, and in all. What is beyond waits for its turn, as [`super::places`] says.
//!
//! Calls that end by themselves, streams, which last as long as their client likes, and uploads in pieces have places
//! of their own, so that none of them keeps out the others. Of each kind a user gets fewer while few are left: those
//! who hold on to their places always leave some for whoever comes next.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::PrincipalId;
use coffer_service::grpc::caller::{caller_of, network_of};
use coffer_service::observe::metrics::Metrics;
use tonic::{Request, Status};

use super::places::{Bounds, Place, Places, Queue};

/// Calls, but for streams. One holds up to 8 MiB of content, and as much of chunks in the engine.
const CALLS: Bounds = Bounds {
    what: "calls",
    all: 64,
    one: 16,
    share: 2,
    pause: Duration::from_millis(250),
    queue: Queue { length: 2048, bytes: 64 << 20 },
};
/// Streams in both directions, and other work that takes as long as one. One whose client is slow holds a few MiB. Nobody
/// waits for a place: a stream may last for hours.
const STREAMS: Bounds = Bounds {
    what: "streams",
    all: 256,
    one: 16,
    share: 4,
    pause: Duration::from_secs(1),
    queue: Queue::NONE,
};
/// Zip archives, in addition to their place as streams. One holds its central directory in memory.
const ARCHIVES: Bounds = Bounds { what: "archives", all: 8, one: 3, share: 1, ..STREAMS };
/// Logins and registrations under way, by the network they come from, for whose they are is not known before. Each
/// stretches a password: 64 MiB and half a second of a core.
const LOGINS: Bounds = Bounds {
    what: "logins",
    all: 4,
    one: 4,
    share: 0,
    pause: Duration::from_secs(1),
    queue: Queue { length: 256, bytes: 1 << 20 },
};
/// Sessions that are being taken up from the cluster, by network as well.
const TAKE_UPS: Bounds = Bounds {
    what: "session openings",
    all: 64,
    one: 32,
    share: 2,
    pause: Duration::from_millis(250),
    queue: Queue { length: 2048, bytes: 64 << 20 },
};

/// The bounds of this gateway, but for uploads in pieces.
pub(crate) struct Limits {
    /// Of calls that end by themselves.
    pub(crate) calls: Arc<Places<PrincipalId>>,
    /// Of streams.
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

    /// Shows in the metrics how much of each bound is used.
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

    /// Leave for a login or a registration from this network, when it is its turn.
    pub(crate) async fn login(&self, from: IpAddr) -> Result<Place<IpAddr>, Status> {
        // Names and passwords are short.
        self.logins.wait(from, 0).await
    }

    /// Leave to take up a session from the cluster, for a call whose message has so many bytes.
    pub(crate) async fn take_up<T>(
        &self,
        request: &Request<T>,
        bytes: usize,
    ) -> Result<Place<IpAddr>, Status> {
        self.take_ups.wait(network(request), bytes).await
    }
}

/// Where a call comes from. What comes from within the process is of one network.
pub(crate) fn network<T>(request: &Request<T>) -> IpAddr {
    caller_of(request).map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), network_of)
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::{reason_of, retry_delay};
    use futures_util::FutureExt;

    use super::*;

    /// How many users it takes to leave none for another, where each takes all it gets and keeps it.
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
        unreachable!("the places are not endless")
    }

    /// Goal: a few users who take all they can get, and keep it, leave room for others.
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

    /// Goal: people who log in together all get in, and nobody who knocks all the time keeps them out.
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
