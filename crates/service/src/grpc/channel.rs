//! gRPC client channels and a channel pool. Channels connect lazily and reconnect automatically, each time with the
//! current certificates.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::body::Body;
use tonic::transport::{self, Endpoint};
use tower::{Service, service_fn};

use crate::cache::BoundedCache;
use crate::grpc::server::{CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, STREAM_WINDOW_BYTES};
use crate::grpc::slow::{self, Metered, Progress};
use crate::grpc::{caller, pieces};
use crate::tcp;
use crate::tls::LiveTls;
use crate::tls::process_id::{ProcessId, process_of_certificate};

const USER_AGENT: &str = concat!("coffer/", env!("CARGO_PKG_VERSION"));
/// Timeout for the TCP connection and TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The keepalive ping interval while a request is in flight.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a ping's acknowledgement.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A channel that propagates the current trace and caller to the server. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    is_slow: bool,
}

impl From<transport::Channel> for Channel {
    fn from(inner: transport::Channel) -> Self {
        Self { inner, is_slow: false }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        caller::propagate(request.headers_mut());
        pieces::replace_request_body(&mut request);
        self.inner.call(if self.is_slow { request.map(slow::in_small_frames) } else { request })
    }
}

/// A client's TLS configuration.
#[derive(Clone, Debug)]
pub enum ClientTls {
    Fixed(Arc<ClientConfig>),
    /// A configuration that is reloaded from files; each new connection uses the latest.
    Live(Arc<LiveTls>),
}

impl ClientTls {
    fn current(&self) -> Arc<ClientConfig> {
        match self {
            Self::Fixed(config) => Arc::clone(config),
            Self::Live(live) => live.client(),
        }
    }
}

impl From<Arc<ClientConfig>> for ClientTls {
    fn from(config: Arc<ClientConfig>) -> Self {
        Self::Fixed(config)
    }
}

impl From<Arc<LiveTls>> for ClientTls {
    fn from(live: Arc<LiveTls>) -> Self {
        Self::Live(live)
    }
}

impl From<&Arc<LiveTls>> for ClientTls {
    fn from(live: &Arc<LiveTls>) -> Self {
        Self::Live(Arc::clone(live))
    }
}

/// Channel settings. Start from [`ChannelOptions::standard`].
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    /// Timeout for the TCP connection and TLS handshake together.
    pub connect_timeout: Duration,
    /// Timeout until the response starts. tonic reports it as `Cancelled`.
    pub request_timeout: Option<Duration>,
    /// The identity required in the server's certificate. If `None`, any certificate from the CA for the host name is
    /// accepted.
    pub expected_process: Option<ProcessId>,
    /// If set, the channel is tuned for a [slow link](slow) and reports its traffic to this tracker.
    pub slow: Option<Progress>,
}

impl ChannelOptions {
    /// Defaults: a three-second connect timeout, no request timeout and no expected server identity.
    pub const fn standard() -> Self {
        Self {
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: None,
            expected_process: None,
            slow: None,
        }
    }
}

/// Why a channel could not be created. Connection failures surface on the first call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    #[error("invalid address {addr:?}: expected host:port")]
    InvalidAddress { addr: String },
    #[error("{server_name:?} is neither a host name nor an IP address")]
    InvalidServerName { server_name: String },
}

/// Why an eager connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error("the connection failed")]
    Failed(#[source] transport::Error),
    #[error("the connection timed out")]
    TooSlow,
}

/// Creates a channel to `addr` (`host:port`) without connecting. The server's certificate must be valid for
/// `server_name`. Requires a tokio runtime.
pub fn connect_lazy(
    addr: &str,
    server_name: &str,
    tls: impl Into<ClientTls>,
    options: &ChannelOptions,
) -> Result<Channel, ChannelError> {
    connect_lazy_any(&[(addr, server_name)], tls, options)
}

/// Like [`connect_lazy`], with failover between equivalent servers, each given as address and certificate name. Starts
/// with a random one, and moves to the next when connecting fails or times out.
pub fn connect_lazy_any(
    servers: &[(&str, &str)],
    tls: impl Into<ClientTls>,
    options: &ChannelOptions,
) -> Result<Channel, ChannelError> {
    let (endpoint, target) = prepare(servers, tls.into(), options)?;
    let channel = endpoint.connect_with_connector_lazy(service_fn(move |_| {
        let target = Arc::clone(&target);
        async move { target.connect().await.map(TokioIo::new) }
    }));
    Ok(Channel { inner: channel, is_slow: options.slow.is_some() })
}

/// Like [`connect_lazy`], but connects and authenticates the server first. Calls reconnect if the connection breaks.
pub async fn connect(
    addr: &str,
    server_name: &str,
    tls: impl Into<ClientTls>,
    options: &ChannelOptions,
) -> Result<Channel, ConnectError> {
    let (endpoint, target) = prepare(&[(addr, server_name)], tls.into(), options)?;
    let connector = service_fn(move |_| {
        let target = Arc::clone(&target);
        async move { target.connect().await.map(TokioIo::new) }
    });
    let connecting = endpoint.connect_with_connector(connector);
    match tokio::time::timeout(options.connect_timeout, connecting).await {
        Ok(connected) => Ok(Channel {
            inner: connected.map_err(ConnectError::Failed)?,
            is_slow: options.slow.is_some(),
        }),
        Err(_) => Err(ConnectError::TooSlow),
    }
}

/// Builds a channel's endpoint and the target of its connector.
fn prepare(
    servers: &[(&str, &str)],
    tls: ClientTls,
    options: &ChannelOptions,
) -> Result<(Endpoint, Arc<ConnectTarget>), ChannelError> {
    let none = || ChannelError::InvalidAddress { addr: String::new() };
    let endpoints: Vec<Endpoint> =
        servers.iter().map(|(addr, _)| endpoint_of(addr)).collect::<Result<_, _>>()?;
    // The endpoint's address only sets the request authority; the connector chooses the server.
    let endpoint = endpoints.into_iter().next().ok_or_else(none)?;
    let servers: Vec<(String, ServerName<'static>)> = servers
        .iter()
        .map(|(addr, name)| {
            let name = ServerName::try_from((*name).to_owned())
                .map_err(|_| ChannelError::InvalidServerName { server_name: (*name).to_owned() })?;
            Ok(((*addr).to_owned(), name))
        })
        .collect::<Result<_, _>>()?;
    let endpoint = endpoint
        .user_agent(USER_AGENT)
        .map_err(|_| none())?
        .connect_timeout(options.connect_timeout);
    let endpoint = if options.slow.is_some() {
        endpoint
            .initial_stream_window_size(slow::WINDOW_BYTES)
            .initial_connection_window_size(slow::WINDOW_BYTES)
            .max_frame_size(slow::FRAME_BYTES)
    } else {
        endpoint
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(false)
    };
    let endpoint = match options.request_timeout {
        Some(limit) => endpoint.timeout(limit),
        None => endpoint,
    };
    // Start at a random server to spread the load of clients that share a list.
    let first = RandomState::new().hash_one(0) % servers.len() as u64;
    let target = Arc::new(ConnectTarget {
        servers,
        next: AtomicUsize::new(usize::try_from(first).unwrap_or(0)),
        tls,
        expected_process: options.expected_process.clone(),
        progress: options.slow.clone(),
    });
    Ok((endpoint, target))
}

fn endpoint_of(addr: &str) -> Result<Endpoint, ChannelError> {
    let invalid_address = || ChannelError::InvalidAddress { addr: addr.to_owned() };
    // Use http because the connector does the TLS; with https, tonic would require its own.
    let endpoint =
        Endpoint::from_shared(format!("http://{addr}")).map_err(|_| invalid_address())?;
    let authority = endpoint.uri().authority().filter(|authority| authority.as_str() == addr);
    if authority.is_none_or(|it| it.host().is_empty() || it.port().is_none()) {
        return Err(invalid_address());
    }
    Ok(endpoint)
}

/// The servers that a channel connects to.
struct ConnectTarget {
    servers: Vec<(String, ServerName<'static>)>,
    /// Index of the server to try next.
    next: AtomicUsize,
    tls: ClientTls,
    expected_process: Option<ProcessId>,
    progress: Option<Progress>,
}

impl ConnectTarget {
    /// Tries one server, and stays with it on success. `next` advances before the attempt, because a timeout drops this
    /// future.
    async fn connect(&self) -> io::Result<TlsStream<Metered>> {
        let index = self.next.fetch_add(1, Ordering::Relaxed) % self.servers.len();
        let (addr, name) = &self.servers[index];
        let stream = self.connect_to(addr, name).await?;
        self.next.store(index, Ordering::Relaxed);
        Ok(stream)
    }

    async fn connect_to(
        &self,
        addr: &str,
        name: &ServerName<'static>,
    ) -> io::Result<TlsStream<Metered>> {
        let stream = Metered(tcp::connect(addr).await?, self.progress.clone());
        let stream = TlsConnector::from(self.tls.current()).connect(name.clone(), stream).await?;
        let Some(expected) = &self.expected_process else { return Ok(stream) };
        let found = stream.get_ref().1.peer_certificates().and_then(process_of_certificate);
        if found.as_ref() != Some(expected) {
            return Err(io::Error::other(WrongPeer { expected: expected.clone(), found }));
        }
        Ok(stream)
    }
}

/// The server at an address has an unexpected identity.
#[derive(Debug, thiserror::Error)]
#[error("expected {expected} at this address, found {}", found.as_ref().map_or("a certificate without a peer id".to_owned(), ProcessId::to_string))]
struct WrongPeer {
    expected: ProcessId,
    found: Option<ProcessId>,
}

/// A bounded pool of channels, with one shared connection per target. An evicted channel stays usable by its holders.
#[derive(Debug)]
pub struct ChannelPool {
    tls: ClientTls,
    options: ChannelOptions,
    channels: BoundedCache<PoolKey, Channel>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PoolKey {
    addr: String,
    server_name: String,
    expected_process: Option<ProcessId>,
}

impl ChannelPool {
    /// A pool of at most `channels_max` channels with the same options.
    pub fn new(tls: impl Into<ClientTls>, options: ChannelOptions, channels_max: usize) -> Self {
        Self { tls: tls.into(), options, channels: BoundedCache::new(channels_max, None) }
    }

    /// Returns or lazily creates the channel to `addr`, with the pool's expected peer.
    pub fn channel(&self, addr: &str, server_name: &str) -> Result<Channel, ChannelError> {
        self.get_or_connect(addr, server_name, self.options.expected_process.clone())
    }

    /// Like [`Self::channel`], but requires the server to have the identity `peer`.
    pub fn channel_to(
        &self,
        addr: &str,
        server_name: &str,
        peer: &ProcessId,
    ) -> Result<Channel, ChannelError> {
        self.get_or_connect(addr, server_name, Some(peer.clone()))
    }

    /// Drops the channels to `addr`, for example after a server has moved.
    pub fn forget(&self, addr: &str) {
        self.channels.retain(|key, _| key.addr != addr);
    }

    fn get_or_connect(
        &self,
        addr: &str,
        server_name: &str,
        peer: Option<ProcessId>,
    ) -> Result<Channel, ChannelError> {
        let key = PoolKey {
            addr: addr.to_owned(),
            server_name: server_name.to_owned(),
            expected_process: peer.clone(),
        };
        self.channels.get_or_insert_with(key, || {
            let options = ChannelOptions { expected_process: peer, ..self.options.clone() };
            connect_lazy(addr, server_name, self.tls.clone(), &options)
        })
    }
}

/// The host of `host:port`, without IPv6 brackets, as used for certificate validation.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::tls::ca::BuiltinCa;
    use crate::tls::client_config_without_certificate;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    fn tls() -> ClientTls {
        let ca = BuiltinCa::ephemeral().unwrap();
        let ca = CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).unwrap();
        Arc::new(client_config_without_certificate(&[ca]).unwrap()).into()
    }

    #[tokio::test]
    async fn address_and_name_are_validated_eagerly() {
        let tls = tls();
        for addr in [
            "",
            "host",
            ":1",
            "host:1/path",
            "host:x",
            "host:65536",
            "user@",
            "http://host:1",
            "host:1 ",
        ] {
            let result = connect_lazy(addr, "host", tls.clone(), &ChannelOptions::standard());
            assert!(matches!(result, Err(ChannelError::InvalidAddress { .. })), "{addr}");
        }
        for addr in ["host:1", "10.0.0.1:65535", "[::1]:443"] {
            connect_lazy(addr, "host", tls.clone(), &ChannelOptions::standard()).unwrap();
        }
        let result = connect_lazy("host:1", "not a name", tls, &ChannelOptions::standard());
        assert!(matches!(result, Err(ChannelError::InvalidServerName { .. })));
    }

    #[tokio::test]
    async fn pool_is_bounded_and_drops_addresses() {
        let pool = ChannelPool::new(tls(), ChannelOptions::standard(), 8);
        let peer = ProcessId::new("worker", [1; 16]).unwrap();
        for port in 1..100 {
            let addr = format!("host:{port}");
            pool.channel(&addr, "host").unwrap();
            pool.channel(&addr, "host").unwrap();
            pool.channel_to(&addr, "host", &peer).unwrap();
            assert!(pool.channels.len() <= 8);
        }
        let before = pool.channels.len();
        pool.forget("host:99");
        assert_eq!(pool.channels.len(), before - 2);
        pool.channel("nowhere", "host").unwrap_err();
    }

    #[test]
    fn host_of_strips_port_and_brackets() {
        for (address, host) in
            [("a.example:1", "a.example"), ("127.0.0.1:80", "127.0.0.1"), ("[::1]:443", "::1")]
        {
            assert_eq!(host_of(address), host);
        }
    }
}
