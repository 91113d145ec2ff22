//! Who brings chunk calls: gateways, or clients by themselves. Both pass the same authorizer; clients have bounds
//! of their own, so that they do not take what gateways and siblings need, and each kind is counted.

use std::sync::Arc;
use std::time::Duration;

use coffer_service::grpc::server::ServerLimits;
use coffer_service::grpc::status::{Reason, status_with_retry};
use coffer_service::observe::metrics::{IntCounter, Metrics, MetricsError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Status};

/// What may be under way of clients at a time, in bytes.
const IN_FLIGHT_BYTES: usize = 64 << 20;
/// What may wait here for clients to take it, in bytes.
const UNTAKEN_BYTES: usize = 128 << 20;
/// A call costs at least this much of what may be under way, however little it carries.
const CALL_BYTES_MIN: usize = 4 << 10;
/// What a client is told to wait when too much is under way.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(200);

/// The bounds of the server for clients: a small share of what the one for processes takes.
pub(crate) fn client_limits() -> ServerLimits {
    ServerLimits {
        connections_max: 1024,
        connections_per_address_max: 256,
        handshakes_max: 16,
        unfinished_bytes_max: 128 << 20,
        unfinished_bytes_per_connection_max: 32 << 20,
        requests_per_connection_max: 128,
        ..ServerLimits::standard()
    }
}

/// A kind of callers.
#[derive(Clone)]
pub(crate) struct Callers {
    bounds: Option<Bounds>,
    meters: Meters,
}

#[derive(Clone)]
struct Bounds {
    in_flight: Arc<Semaphore>,
    untaken: Arc<Semaphore>,
}

/// What is counted of one kind.
#[derive(Clone)]
struct Meters {
    calls: IntCounter,
    stored: IntCounter,
    served: IntCounter,
}

/// Room that a call has while it is under way.
pub(crate) type Room = Option<OwnedSemaphorePermit>;

impl Callers {
    /// Gateways and clients.
    pub(crate) fn both(metrics: &Metrics) -> Result<(Self, Self), MetricsError> {
        let counters = |name, help| metrics.counters(name, help, "caller", ["gateway", "client"]);
        let [gateway_calls, client_calls] =
            counters("coffer_storage_calls_total", "Chunk calls admitted, by caller")?;
        let [gateway_stored, client_stored] =
            counters("coffer_storage_put_bytes_total", "Chunk bytes written, by caller")?;
        let [gateway_served, client_served] =
            counters("coffer_storage_get_bytes_total", "Chunk bytes read, by caller")?;
        let bound = |bytes| Arc::new(Semaphore::new(bytes));
        let bounds = Bounds { in_flight: bound(IN_FLIGHT_BYTES), untaken: bound(UNTAKEN_BYTES) };
        let meters = |calls, stored, served| Meters { calls, stored, served };
        let gateways =
            Self { bounds: None, meters: meters(gateway_calls, gateway_stored, gateway_served) };
        let clients = Self {
            bounds: Some(bounds),
            meters: meters(client_calls, client_stored, client_served),
        };
        Ok((gateways, clients))
    }

    /// Room for a call of so many bytes, or a refusal with a hint.
    pub(crate) fn room(&self, bytes: usize) -> Result<Room, Status> {
        self.bounds.as_ref().map(|it| room_in(&it.in_flight, bytes)).transpose()
    }

    /// Room for an answer of up to so many bytes, until it is taken.
    pub(crate) fn untaken(&self, bytes: usize) -> Result<Room, Status> {
        self.bounds.as_ref().map(|it| room_in(&it.untaken, bytes)).transpose()
    }

    pub(crate) fn count_call(&self) {
        self.meters.calls.inc();
    }

    pub(crate) fn count_stored(&self, bytes: usize) {
        self.meters.stored.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    }

    pub(crate) fn count_served(&self, bytes: usize) {
        self.meters.served.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    }
}

/// Gives back what an answer of so many bytes does not need of its room.
pub(crate) fn shrink(room: &mut Room, bytes: usize) {
    if let Some(room) = room {
        let spare = room.num_permits().saturating_sub(bytes.max(CALL_BYTES_MIN));
        drop(room.split(spare));
    }
}

fn room_in(bound: &Arc<Semaphore>, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
    let permits = u32::try_from(bytes.max(CALL_BYTES_MIN)).unwrap_or(u32::MAX);
    Arc::clone(bound).try_acquire_many_owned(permits).map_err(|_| {
        let message = "the storage node is overloaded; try again shortly";
        status_with_retry(Code::ResourceExhausted, Reason::Overloaded, message, &[], OVERLOAD_PAUSE)
    })
}

#[cfg(test)]
mod tests {

    use coffer_service::grpc::status::{reason_of, retry_delay};

    use super::*;

    #[test]
    fn clients_are_bounded_and_gateways_are_not() {
        let metrics = Metrics::new("storage", [], []).unwrap();
        let (gateways, clients) = Callers::both(&metrics).unwrap();
        let held: Vec<Room> = (0..16).map(|_| clients.room(4 << 20).unwrap()).collect();
        let refused = clients.room(1).unwrap_err();
        assert_eq!(reason_of(&refused).unwrap().code, "OVERLOADED");
        assert!(retry_delay(&refused).is_some());
        gateways.room(usize::MAX).unwrap();
        drop(held);
        clients.room(1).unwrap();
        // What an answer turned out not to need is there for others.
        let mut answers: Vec<Room> = (0..32).map(|_| clients.untaken(4 << 20).unwrap()).collect();
        assert!(clients.untaken(1).is_err());
        answers.iter_mut().for_each(|room| shrink(room, 4096));
        clients.untaken(100 << 20).unwrap();
        clients.count_call();
        clients.count_served(5);
        let text = metrics.text().unwrap();
        for line in [
            "coffer_storage_calls_total{caller=\"client\"} 1",
            "coffer_storage_calls_total{caller=\"gateway\"} 0",
            "coffer_storage_get_bytes_total{caller=\"client\"} 5",
            "coffer_storage_put_bytes_total{caller=\"client\"} 0",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
