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

use super::semaphore::{Bounds, FairPermit, FairSemaphore, Queue};

/// Unary calls. Each holds up to 8 MiB of content, and as much again in chunks in the engine.
const CALLS: Bounds = Bounds {
    what: "calls",
    all: 64,
    per_key: 16,
    share: 2,
    retry_delay: Duration::from_millis(250),
    queue: Queue { length: 2048, bytes: 64 << 20 },
};
/// Uploads, downloads and other long-running calls. A slow one holds a few MiB. There is no queue, because a stream may
/// last for hours.
const STREAMS: Bounds = Bounds {
    what: "streams",
    all: 256,
    per_key: 16,
    share: 4,
    retry_delay: Duration::from_secs(1),
    queue: Queue::NONE,
};
/// Zip archives, which also take a stream permit. Each holds its central directory in memory.
const ARCHIVES: Bounds = Bounds { what: "archives", all: 8, per_key: 3, share: 1, ..STREAMS };
/// Logins and registrations, keyed by source network because the user is not yet known. Each stretches a password,
/// which costs 64 MiB and 0.5 s of CPU.
const LOGINS: Bounds = Bounds {
    what: "logins",
    all: 4,
    per_key: 4,
    share: 0,
    retry_delay: Duration::from_secs(1),
    queue: Queue { length: 256, bytes: 1 << 20 },
};
/// Sessions being loaded from the cluster, also keyed by source network.
const SESSION_LOADS: Bounds = Bounds {
    what: "session openings",
    all: 64,
    per_key: 32,
    share: 2,
    retry_delay: Duration::from_millis(250),
    queue: Queue { length: 2048, bytes: 64 << 20 },
};

/// The concurrency limits of this process, except those of multipart uploads.
pub(crate) struct Limits {
    pub(crate) calls: Arc<FairSemaphore<PrincipalId>>,
    pub(crate) streams: Arc<FairSemaphore<PrincipalId>>,
    pub(crate) archives: Arc<FairSemaphore<PrincipalId>>,
    logins: Arc<FairSemaphore<IpAddr>>,
    session_loads: Arc<FairSemaphore<IpAddr>>,
}

impl Limits {
    pub(crate) fn new() -> Self {
        Self {
            calls: FairSemaphore::new(CALLS),
            streams: FairSemaphore::new(STREAMS),
            archives: FairSemaphore::new(ARCHIVES),
            logins: FairSemaphore::new(LOGINS),
            session_loads: FairSemaphore::new(SESSION_LOADS),
        }
    }

    /// Registers the usage of each limit as a metric.
    pub(crate) fn show_in(&self, metrics: &Metrics) {
        let calls = Arc::clone(&self.calls);
        metrics.limit("calls", move || calls.usage());
        let calls = Arc::clone(&self.calls);
        metrics.limit("calls_of_one_user", move || calls.busiest_key_usage());
        let calls = Arc::clone(&self.calls);
        metrics.limit("waiting_calls", move || calls.queue_usage());
        let streams = Arc::clone(&self.streams);
        metrics.limit("streams", move || streams.usage());
        for (name, semaphore) in
            [("logins", &self.logins), ("session_openings", &self.session_loads)]
        {
            let semaphore = Arc::clone(semaphore);
            metrics.limit(name, move || semaphore.usage());
        }
    }

    /// Waits for a permit to log in or register from this network.
    pub(crate) async fn login(&self, from: IpAddr) -> Result<FairPermit<IpAddr>, Status> {
        // Names and passwords are too short to count against the queue's byte limit.
        self.logins.acquire(from, 0).await
    }

    /// Waits for a permit to load a session from the cluster. `bytes` is the size of the waiting request.
    pub(crate) async fn take_up<T>(
        &self,
        request: &Request<T>,
        bytes: usize,
    ) -> Result<FairPermit<IpAddr>, Status> {
        self.session_loads.acquire(network(request), bytes).await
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
        let semaphore = FairSemaphore::new(bounds);
        let mut held = Vec::new();
        for user in 0.. {
            let before = held.len();
            while let Ok(permit) = semaphore.try_acquire(user) {
                held.push(permit);
            }
            if held.len() == before {
                assert_eq!(held.len(), bounds.all);
                return user;
            }
        }
        unreachable!("permits are finite")
    }

    #[test]
    fn few_users_cannot_exhaust_permits() {
        assert!(users_to_fill(STREAMS) >= 30, "{}", users_to_fill(STREAMS));
        assert!(users_to_fill(CALLS) >= 10, "{}", users_to_fill(CALLS));
    }

    #[test]
    fn single_user_gets_full_limit() {
        for bounds in [CALLS, STREAMS] {
            let semaphore = FairSemaphore::new(bounds);
            let held: Vec<_> =
                (0..bounds.per_key).map(|_| semaphore.try_acquire("alice").unwrap()).collect();
            let rejected = semaphore.try_acquire("alice").err().unwrap();
            assert_eq!(reason_of(&rejected).unwrap().code, "OVERLOADED");
            assert_eq!(retry_delay(&rejected), Some(bounds.retry_delay));
            let bob_permit = semaphore.try_acquire("bob").unwrap();
            bob_permit.release();
            drop((bob_permit, held));
            assert_eq!(semaphore.usage().0, 0);
        }
    }

    /// Concurrent logins all succeed, and a busy network does not starve another.
    #[tokio::test(start_paused = true)]
    async fn logins_queue_fairly() {
        let semaphore = FairSemaphore::new(LOGINS);
        let [busy, other] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse::<IpAddr>().unwrap());
        let held: Vec<_> = (0..LOGINS.all).map(|_| semaphore.try_acquire(busy).unwrap()).collect();
        let mut waiting: Vec<_> = (0..8).map(|_| Box::pin(semaphore.acquire(busy, 0))).collect();
        assert!(waiting.iter_mut().all(|login| login.now_or_never().is_none()));
        let mut other_login = Box::pin(semaphore.acquire(other, 0));
        assert!(other_login.as_mut().now_or_never().is_none());
        held[0].release();
        assert!(other_login.now_or_never().unwrap().is_ok());
        drop(held);
        for login in waiting {
            assert!(login.await.is_ok());
        }
    }
}
