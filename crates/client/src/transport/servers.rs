//! Several gateways, of which any one will do. The one that answered last is asked again; one that does not answer, or
//! has a wrong clock, is left for the next.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use coffer_model::session::{PROOF_EXPIRED, SERVER_TIME};
use coffer_service::grpc::channel::{Channel, ChannelError, ChannelOptions, connect_lazy, host_of};
use coffer_service::grpc::status::{is_retryable, reason_of, status};
use rustls::ClientConfig;
use tonic::{Code, Status};

/// Connections for chunks: encryption of one connection is the work of one core.
const CHUNK_CONNECTIONS: usize = 2;
/// How many connections are tried, at least, before a clock is blamed: behind one address may stand several gateways.
const CLOCKS_ASKED_MIN: usize = 4;
const MINUTE_MS: u64 = 60_000;

/// The gateways of one transport.
pub(super) struct Servers {
    servers: Vec<Server>,
    /// The one that is asked.
    at: AtomicUsize,
    tls: Arc<ClientConfig>,
}

struct Server {
    address: String,
    /// What its certificate has to be good for.
    name: String,
    connections: RwLock<Connections>,
}

/// The connections to one server.
#[derive(Clone)]
pub(super) struct Connections {
    pub(super) directory: Channel,
    pub(super) chunks: [Channel; CHUNK_CONNECTIONS],
}

impl Connections {
    fn to(address: &str, name: &str, tls: &Arc<ClientConfig>) -> Result<Self, ChannelError> {
        let channel = || connect_lazy(address, name, Arc::clone(tls), &ChannelOptions::standard());
        Ok(Self { directory: channel()?, chunks: [channel()?, channel()?] })
    }
}

impl Server {
    fn reconnect(&self, tls: &Arc<ClientConfig>) {
        if let Ok(anew) = Connections::to(&self.address, &self.name, tls) {
            *self.connections.write().unwrap_or_else(PoisonError::into_inner) = anew;
        }
    }
}

impl Servers {
    /// `addresses` has `host:port`s with commas between. Nothing is connected yet.
    pub(super) fn new(
        addresses: &str,
        server_name: &str,
        tls: Arc<ClientConfig>,
    ) -> Result<Self, ChannelError> {
        let server = |address: &str| {
            let name = if server_name.is_empty() { host_of(address) } else { server_name };
            let connections = RwLock::new(Connections::to(address, name, &tls)?);
            Ok(Server { address: address.to_owned(), name: name.to_owned(), connections })
        };
        let servers: Vec<Server> = addresses.split(',').map(server).collect::<Result<_, _>>()?;
        // So that many clients with one list do not all use its first server.
        let first = RandomState::new().hash_one(0) % servers.len() as u64;
        let at = AtomicUsize::new(usize::try_from(first).unwrap_or(0));
        Ok(Self { servers, at, tls })
    }

    /// The server to ask, by its number, and the connections to it.
    pub(super) fn current(&self) -> (usize, Connections) {
        let at = self.at.load(Ordering::Relaxed);
        (at, self.servers[at].connections.read().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// The address of a server, and what its certificate is good for.
    pub(super) fn server(&self, number: usize) -> (&str, &str) {
        let Server { address, name, .. } = &self.servers[number];
        (address, name)
    }

    /// The address of a server.
    pub(super) fn address(&self, number: usize) -> &str {
        &self.servers[number].address
    }

    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.servers.len()
    }

    /// How many times a server may find that a proof is of another time until that is believed.
    pub(super) fn clocks_asked(&self) -> usize {
        self.servers.len().max(CLOCKS_ASKED_MIN)
    }

    /// Has the next calls use new connections. Calls that are under way keep theirs.
    pub(super) fn reconnect(&self) {
        self.servers.iter().for_each(|server| server.reconnect(&self.tls));
    }

    /// Takes the next server after one that failed, if another one may do better.
    pub(super) fn failed(&self, number: usize, failure: &Status) {
        let is_of_time = is_of_another_time(failure);
        if is_of_time {
            // The same address may lead to another gateway.
            self.servers[number].reconnect(&self.tls);
        }
        if is_of_time || is_retryable(failure) {
            self.leave(number);
        }
    }

    /// Takes the next server after this one.
    pub(super) fn leave(&self, number: usize) {
        let next = (number + 1) % self.servers.len();
        // If another call has already failed over, its choice stays.
        let _ = self.at.compare_exchange(number, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// Whether a server found that a proof is of another time: its clock and this machine's differ.
pub(super) fn is_of_another_time(refusal: &Status) -> bool {
    reason_of(refusal).is_some_and(|reason| reason.code == PROOF_EXPIRED)
}

/// What a server's clock said when it refused a proof, in milliseconds since the Unix epoch.
pub(super) fn server_time(refusal: &Status) -> Option<u64> {
    reason_of(refusal)?.metadata.get(SERVER_TIME)?.parse().ok()
}

/// What a refused caller is told where it is the server's clock that is wrong: the one that is farther from the
/// cluster's than the caller's own. All in milliseconds since the Unix epoch.
pub(super) fn wrong_clock(address: &str, server: u64, own: u64, cluster: u64) -> Option<Status> {
    let off = server.abs_diff(cluster);
    if cluster == 0 || off <= own.abs_diff(cluster) {
        return None;
    }
    let (minutes, direction) =
        (off.div_ceil(MINUTE_MS), if server > cluster { "ahead of" } else { "behind" });
    let text = format!(
        "the clock of the gateway at {address} is {minutes} minutes {direction} the cluster's; this machine's \
         clock is correct, so ask the administrator to fix the gateway's"
    );
    Some(status(Code::Unavailable, "GATEWAY_CLOCK", &text, &[]))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coffer_service::tls::client_config_without_certificate;

    use super::*;

    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const NOON_MS: u64 = 1_800_000_000_000;

    fn refusal() -> Status {
        status(Code::Unauthenticated, PROOF_EXPIRED, "of another time", &[])
    }

    /// Goal: another gateway is asked where that may help, and nowhere else. Method: each kind of failure.
    #[tokio::test]
    async fn a_server_that_fails_is_left_for_the_next() {
        let tls = Arc::new(client_config_without_certificate(&[]).unwrap());
        let servers = Servers::new("a:1,b:1,c:1", "", tls).unwrap();
        let (first, _) = servers.current();
        let not_found = status(Code::NotFound, "NOT_FOUND", "no such thing", &[]);
        servers.failed(first, &not_found);
        assert_eq!(servers.current().0, first);
        servers.failed(first, &Status::unavailable("nobody there"));
        // Others that met the same failure do not leave the next one, too.
        servers.failed(first, &Status::unavailable("nobody there"));
        assert_eq!(servers.current().0, (first + 1) % 3);
        servers.failed((first + 1) % 3, &refusal());
        assert_eq!(servers.current().0, (first + 2) % 3);
    }

    /// Goal: whoever reads the message sets the right clock. Method: each of the two is an hour off, either way.
    #[test]
    fn the_clock_that_is_wrong_is_named() {
        for (server, direction) in [(NOON_MS + HOUR_MS, "ahead of"), (NOON_MS - HOUR_MS, "behind")]
        {
            let told = wrong_clock("a:1", server, NOON_MS + 900, NOON_MS).unwrap();
            let expected = format!("the gateway at a:1 is 60 minutes {direction} the cluster's");
            assert!(told.message().contains(&expected), "{told:?}");
            assert!(is_retryable(&told));
            // The same clocks the other way round: it is this machine's.
            assert!(wrong_clock("a:1", NOON_MS + 900, server, NOON_MS).is_none());
        }
        assert!(
            wrong_clock("a:1", NOON_MS + HOUR_MS, NOON_MS, 0).is_none(),
            "nobody told the time"
        );
    }
}
