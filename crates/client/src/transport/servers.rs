//! Gateway selection and failover. Calls stay with the last gateway that responded, and move to the next if it is
//! unreachable or its clock is wrong.
//!
//! A timeout may mean a slow link rather than a dead gateway. So for a while afterwards, calls use separate connections
//! that time out only when no bytes move. A dead gateway fails their handshake.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coffer_model::session::SERVER_TIME;
use coffer_service::grpc::channel::{Channel, ChannelError, ChannelOptions, connect_lazy, host_of};
use coffer_service::grpc::slow::Progress;
use coffer_service::grpc::status::{Reason, is_retryable, known_reason, reason_of, status};
use parking_lot::{Mutex, RwLock};
use rustls::ClientConfig;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::transport::retry::timed_out;

/// Connections for chunk traffic. TLS on one connection is limited to one core.
const CHUNK_CONNECTIONS: usize = 2;
/// Minimum connections to try before reporting clock skew, as one address may lead to several gateways.
const SKEW_ATTEMPTS_MIN: usize = 4;
const MINUTE_MS: u64 = 60_000;
/// A call that takes this long is close to the timeouts of ordinary connections.
const SLOW_CALL: Duration = Duration::from_secs(7);
/// How long the link counts as slow after a call has taken `SLOW_CALL`.
const SLOW_FOR: Duration = Duration::from_secs(30);
/// Longer than usual, because the handshake shares the link with data still queued from the failed attempt.
const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

pub(super) struct Servers {
    servers: Vec<Server>,
    current_index: AtomicUsize,
    tls: Arc<ClientConfig>,
    /// When a call was last seen to be slow.
    last_slow_call: Mutex<Option<Instant>>,
}

struct Server {
    address: String,
    /// The TLS server name.
    name: String,
    /// The ordinary connections, and those for a slow link. Each is made when it is first used.
    connections: RwLock<[Connections; 2]>,
}

#[derive(Clone)]
pub(super) struct Connections {
    pub(super) directory: Channel,
    /// For streaming calls, which need keep-alive pings even on a slow link.
    pub(super) streams: Channel,
    pub(super) chunks: [Channel; CHUNK_CONNECTIONS],
    /// Tracks traffic on the slow-link connections.
    pub(super) progress: Option<Progress>,
}

impl Connections {
    fn to(address: &str, name: &str, tls: &Arc<ClientConfig>) -> Result<[Self; 2], ChannelError> {
        let with = |options: ChannelOptions| {
            let channel = || connect_lazy(address, name, Arc::clone(tls), &options);
            let directory = channel()?;
            Ok(Self {
                streams: directory.clone(),
                directory,
                chunks: [channel()?, channel()?],
                progress: options.slow,
            })
        };
        let slow = ChannelOptions {
            connect_timeout: SLOW_CONNECT_TIMEOUT,
            slow: Some(Progress::default()),
            ..ChannelOptions::standard()
        };
        let ordinary = with(ChannelOptions::standard())?;
        let slow = Self { streams: ordinary.streams.clone(), ..with(slow)? };
        Ok([ordinary, slow])
    }
}

impl Server {
    fn reconnect(&self, tls: &Arc<ClientConfig>) {
        if let Ok(fresh) = Connections::to(&self.address, &self.name, tls) {
            *self.connections.write() = fresh;
        }
    }
}

impl Servers {
    /// Parses a comma-separated list of `host:port`. Connects lazily.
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
        // Start at a random server to spread the load of clients that share a list.
        let first = RandomState::new().hash_one(0) % servers.len() as u64;
        let index = AtomicUsize::new(usize::try_from(first).unwrap_or(0));
        Ok(Self { servers, current_index: index, tls, last_slow_call: Mutex::default() })
    }

    /// Returns the current server's index and connections.
    pub(super) fn current(&self) -> (usize, Connections) {
        let index = self.current_index.load(Ordering::Relaxed);
        let connections = self.servers[index].connections.read();
        (index, connections[usize::from(self.is_slow())].clone())
    }

    /// Whether a call was slow within the last `SLOW_FOR`.
    pub(super) fn is_slow(&self) -> bool {
        let last_slow = self.last_slow_call.lock();
        last_slow.is_some_and(|last_slow| last_slow.elapsed() < SLOW_FOR)
    }

    /// Awaits one attempt for at most `limit`, or on a slow link for as long as it makes progress.
    pub(super) async fn attempt<R>(
        &self,
        connections: &Connections,
        limit: Duration,
        call: impl Future<Output = Result<R, Status>>,
    ) -> Result<R, Status> {
        let note_slow = || *self.last_slow_call.lock() = Some(Instant::now());
        let Some(progress) = &connections.progress else {
            let start = Instant::now();
            let result = timeout(limit, call).await.unwrap_or_else(|_| Err(timed_out()));
            // A failure with a reason code came from the gateway, and says nothing about the link.
            if start.elapsed() > SLOW_CALL
                && result.as_ref().is_err_and(|it| reason_of(it).is_none())
            {
                note_slow();
            }
            return result;
        };
        let mut call = pin!(progress.timeout(limit, call));
        loop {
            match timeout(SLOW_CALL, &mut call).await {
                Ok(Some(result)) => return result,
                Ok(None) => {
                    // Slow-link connections have no keep-alive pings, so a dead one must be replaced here.
                    self.reconnect();
                    return Err(timed_out());
                }
                Err(_) => note_slow(),
            }
        }
    }

    /// A server's address and TLS server name.
    pub(super) fn server(&self, index: usize) -> (&str, &str) {
        let Server { address, name, .. } = &self.servers[index];
        (address, name)
    }

    pub(super) fn address(&self, index: usize) -> &str {
        &self.servers[index].address
    }

    pub(super) fn count(&self) -> usize {
        self.servers.len()
    }

    /// How many clock skew rejections a call receives before it gives up.
    pub(super) fn skew_attempts_max(&self) -> usize {
        self.servers.len().max(SKEW_ATTEMPTS_MIN)
    }

    /// Makes subsequent calls use new connections. Calls in flight keep theirs.
    pub(super) fn reconnect(&self) {
        self.servers.iter().for_each(|server| server.reconnect(&self.tls));
    }

    /// Records a failure, and fails over if another server may succeed.
    pub(super) fn failed(&self, index: usize, failure: &Status) {
        let is_skew = is_clock_skew(failure);
        if is_skew {
            // The same address may lead to another gateway.
            self.servers[index].reconnect(&self.tls);
        }
        if is_skew || is_retryable(failure) {
            self.switch_from(index);
        }
    }

    /// Switches from server `index` to the next.
    pub(super) fn switch_from(&self, index: usize) {
        let next = (index + 1) % self.servers.len();
        // If another call has already failed over, its choice stays.
        let _ =
            self.current_index.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// Whether a server rejected a session proof because of clock skew.
pub(super) fn is_clock_skew(rejection: &Status) -> bool {
    known_reason(rejection) == Some(Reason::SessionProofExpired)
}

/// The server's time in a clock skew rejection, in Unix milliseconds.
pub(super) fn server_time(rejection: &Status) -> Option<u64> {
    reason_of(rejection)?.metadata.get(SERVER_TIME)?.parse().ok()
}

/// Returns an error that blames the gateway's clock, if it is further from the cluster's time than this machine's. All
/// times are in Unix milliseconds.
pub(super) fn wrong_clock(
    address: &str,
    server: u64,
    local_ms: u64,
    cluster: u64,
) -> Option<Status> {
    let skew = server.abs_diff(cluster);
    if cluster == 0 || skew <= local_ms.abs_diff(cluster) {
        return None;
    }
    let (minutes, direction) =
        (skew.div_ceil(MINUTE_MS), if server > cluster { "ahead of" } else { "behind" });
    let text = format!(
        "the clock of the gateway at {address} is {minutes} minutes {direction} the cluster's; this machine's \
         clock is correct, so ask the administrator to fix the gateway's"
    );
    Some(status(Code::Unavailable, Reason::GatewayClock, &text, &[]))
}

#[cfg(test)]
mod tests {

    use coffer_service::tls::client_config_without_certificate;

    use super::*;

    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const NOON_MS: u64 = 1_800_000_000_000;

    fn skew_rejection() -> Status {
        status(Code::Unauthenticated, Reason::SessionProofExpired, "of another time", &[])
    }

    /// Only failures that another gateway might not have cause a failover.
    #[tokio::test]
    async fn fails_over_to_next_server() {
        let tls = Arc::new(client_config_without_certificate(&[]).unwrap());
        let servers = Servers::new("a:1,b:1,c:1", "", tls).unwrap();
        let (first, _) = servers.current();
        let not_found = status(Code::NotFound, Reason::NotFound, "no such thing", &[]);
        servers.failed(first, &not_found);
        assert_eq!(servers.current().0, first);
        servers.failed(first, &Status::unavailable("nobody there"));
        // A second call with the same failure must not skip the next server too.
        servers.failed(first, &Status::unavailable("nobody there"));
        assert_eq!(servers.current().0, (first + 1) % 3);
        servers.failed((first + 1) % 3, &skew_rejection());
        assert_eq!(servers.current().0, (first + 2) % 3);
    }

    /// The error must blame the clock that is an hour off, in either direction.
    #[test]
    fn error_names_wrong_clock() {
        for (server, direction) in [(NOON_MS + HOUR_MS, "ahead of"), (NOON_MS - HOUR_MS, "behind")]
        {
            let error = wrong_clock("a:1", server, NOON_MS + 900, NOON_MS).unwrap();
            let expected = format!("the gateway at a:1 is 60 minutes {direction} the cluster's");
            assert!(error.message().contains(&expected), "{error:?}");
            assert!(is_retryable(&error));
            // With the clocks swapped, this machine's is the wrong one.
            assert!(wrong_clock("a:1", NOON_MS + 900, server, NOON_MS).is_none());
        }
        assert!(
            wrong_clock("a:1", NOON_MS + HOUR_MS, NOON_MS, 0).is_none(),
            "the cluster's time is unknown"
        );
    }
}
