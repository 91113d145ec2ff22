//! Admission control and metrics by caller type: gateways or direct clients. Both pass the same authoriser, but clients
//! have their own limits so that they cannot starve gateways and other nodes.

use std::sync::Arc;
use std::time::Duration;

use coffer_service::grpc::server::ServerLimits;
use coffer_service::grpc::status::{Reason, status_with_retry};
use coffer_service::observe::metrics::{IntCounter, Metrics, MetricsError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Code, Status};

/// Limit on client bytes in flight.
const IN_FLIGHT_BYTES: usize = 64 << 20;
/// Limit on response bytes that clients have not read yet.
const UNREAD_BYTES: usize = 128 << 20;
/// Minimum charge of a call against a limit.
const CALL_BYTES_MIN: usize = 4 << 10;
/// Retry hint when the node is overloaded.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Server limits for the client port, a small fraction of those for the internal port.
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

/// The limits and metrics of one caller type.
#[derive(Clone)]
pub(crate) struct Callers {
    bounds: Option<Bounds>,
    meters: Meters,
}

#[derive(Clone)]
struct Bounds {
    in_flight: Arc<Semaphore>,
    unread: Arc<Semaphore>,
}

#[derive(Clone)]
struct Meters {
    calls: IntCounter,
    stored: IntCounter,
    served: IntCounter,
}

/// A call's share of a byte limit; `None` for callers without limits.
pub(crate) type Permit = Option<OwnedSemaphorePermit>;

impl Callers {
    /// Returns the instances for gateways and for clients.
    pub(crate) fn both(metrics: &Metrics) -> Result<(Self, Self), MetricsError> {
        let counters = |name, help| metrics.counters(name, help, "caller", ["gateway", "client"]);
        let [gateway_calls, client_calls] =
            counters("coffer_storage_calls_total", "Chunk calls admitted, by caller")?;
        let [gateway_stored, client_stored] =
            counters("coffer_storage_put_bytes_total", "Chunk bytes written, by caller")?;
        let [gateway_served, client_served] =
            counters("coffer_storage_get_bytes_total", "Chunk bytes read, by caller")?;
        let bound = |bytes| Arc::new(Semaphore::new(bytes));
        let bounds = Bounds { in_flight: bound(IN_FLIGHT_BYTES), unread: bound(UNREAD_BYTES) };
        let meters = |calls, stored, served| Meters { calls, stored, served };
        let gateways =
            Self { bounds: None, meters: meters(gateway_calls, gateway_stored, gateway_served) };
        let clients = Self {
            bounds: Some(bounds),
            meters: meters(client_calls, client_stored, client_served),
        };
        Ok((gateways, clients))
    }

    /// Reserves `bytes` of the in-flight limit, or fails with a retry hint.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Permit, Status> {
        self.bounds.as_ref().map(|it| try_reserve(&it.in_flight, bytes)).transpose()
    }

    /// Reserves `bytes` for a response until the client has read it.
    pub(crate) fn unread(&self, bytes: usize) -> Result<Permit, Status> {
        self.bounds.as_ref().map(|it| try_reserve(&it.unread, bytes)).transpose()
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

/// Releases the part of a permit that exceeds the response's actual size.
pub(crate) fn shrink(permit: &mut Permit, bytes: usize) {
    if let Some(permit) = permit {
        let excess = permit.num_permits().saturating_sub(bytes.max(CALL_BYTES_MIN));
        drop(permit.split(excess));
    }
}

fn try_reserve(bound: &Arc<Semaphore>, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
    let permits = u32::try_from(bytes.max(CALL_BYTES_MIN)).unwrap_or(u32::MAX);
    Arc::clone(bound).try_acquire_many_owned(permits).map_err(|_| {
        let message = "the storage node is overloaded; try again shortly";
        status_with_retry(
            Code::ResourceExhausted,
            Reason::Overloaded,
            message,
            &[],
            OVERLOAD_RETRY_DELAY,
        )
    })
}

#[cfg(test)]
mod tests {

    use coffer_service::grpc::status::{reason_of, retry_delay};

    use super::*;

    #[test]
    fn only_clients_are_limited() {
        let metrics = Metrics::new("storage", [], []).unwrap();
        let (gateways, clients) = Callers::both(&metrics).unwrap();
        let held: Vec<Permit> = (0..16).map(|_| clients.reserve(4 << 20).unwrap()).collect();
        let error = clients.reserve(1).unwrap_err();
        assert_eq!(reason_of(&error).unwrap().code, "OVERLOADED");
        assert!(retry_delay(&error).is_some());
        gateways.reserve(usize::MAX).unwrap();
        drop(held);
        clients.reserve(1).unwrap();
        // Capacity that a response did not need is released.
        let mut responses: Vec<Permit> =
            (0..32).map(|_| clients.unread(4 << 20).unwrap()).collect();
        assert!(clients.unread(1).is_err());
        responses.iter_mut().for_each(|permit| shrink(permit, 4096));
        clients.unread(100 << 20).unwrap();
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
