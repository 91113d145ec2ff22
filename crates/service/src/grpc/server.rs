//! The gRPC server: accepts connections, performs the TLS handshake and passes them to tonic.
//!
//! The handshake is done here because tonic's TLS cannot reload certificates. There is no plaintext mode, except for
//! health and metrics ([`crate::process::health::Health::serve_plain`]).

mod accept;
mod limits;
mod pages;
mod stream;
mod web;

use std::fmt;
use std::future::{Ready, pending, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures_util::future::Either;
use http::header::CONTENT_TYPE;
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::Server;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic_web::GrpcWebLayer;
use tower::{Service, ServiceBuilder};

use self::accept::{AddressCounts, ConnectionAcceptor};
pub use self::limits::ServerLimits;
pub use self::pages::Pages;
use self::pages::WithPages;
pub use self::web::{InvalidOrigin, Origin};
use crate::grpc::deadline::DeadlineService;
use crate::grpc::pace::{Paced, Traffic};
use crate::observe::metrics::{Metrics, MetricsError, Sample};
use crate::tls::LiveTls;
use crate::tls::process_id::ProcessId;

/// Maximum HTTP/2 frame size for clients and servers. Large frames make large messages cheapest.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;
/// The HTTP/2 flow control window per stream, for clients and servers.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The HTTP/2 flow control window per connection, for clients and servers.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum total size of a request's headers. The largest one in use is the session proof.
const HEADER_BYTES_MAX: u32 = 32 << 10;

/// Connection counters for metrics.
#[derive(Debug, Default)]
pub struct ServerStats {
    /// Connections that completed the handshake.
    pub connections_ready: AtomicU64,
    /// Connections rejected by a connection limit.
    pub connections_refused: AtomicU64,
    /// Handshakes that failed or timed out.
    pub handshakes_failed: AtomicU64,
    /// Connections closed as idle.
    pub connections_idle: AtomicU64,
    /// Connections closed because the client stalled, stopped reading or sent a flood of frames.
    pub connections_stuck: AtomicU64,
    /// The connection semaphore and its capacity, for each server that shares these counters.
    semaphores: Mutex<Vec<(Arc<Semaphore>, usize)>>,
}

impl ServerStats {
    /// Creates counters for [`GrpcServer::with_stats`] and registers them in `metrics`.
    pub fn shown_in(metrics: &Metrics) -> Result<Arc<Self>, MetricsError> {
        let stats = Arc::<Self>::default();
        let shared = Arc::clone(&stats);
        let help = "Connections, by outcome";
        metrics.counted("coffer_connections_total", help, &["outcome"], move || {
            let outcomes = [
                ("ready", &shared.connections_ready),
                ("refused", &shared.connections_refused),
                ("handshake_failed", &shared.handshakes_failed),
                ("idle", &shared.connections_idle),
                ("stuck", &shared.connections_stuck),
            ];
            let sample = |(outcome, count): (&str, &AtomicU64)| {
                let count = u32::try_from(count.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
                Sample { labels: vec![outcome.to_owned()], value: count.into() }
            };
            outcomes.into_iter().map(sample).collect()
        })?;
        let shared = Arc::clone(&stats);
        metrics.limit("connections", move || {
            let semaphores = shared.semaphores.lock();
            let total_permits: usize =
                semaphores.iter().map(|(_, total_permits)| total_permits).sum();
            let free: usize =
                semaphores.iter().map(|(semaphores, _)| semaphores.available_permits()).sum();
            (total_permits.saturating_sub(free), total_permits)
        });
        Ok(stats)
    }
}

/// Details of a request's connection, available in its extensions.
#[derive(Clone)]
pub struct ConnectionInfo {
    tls: TlsConnectInfo<TcpConnectInfo>,
    peer: Option<ProcessId>,
    traffic: Arc<Traffic>,
}

impl ConnectionInfo {
    pub fn remote_addr(&self) -> Option<SocketAddr> {
        self.tls.get_ref().remote_addr()
    }

    /// The identity in the peer's certificate.
    pub const fn peer(&self) -> Option<&ProcessId> {
        self.peer.as_ref()
    }

    pub(crate) const fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }
}

impl fmt::Debug for ConnectionInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionInfo")
            .field("remote", &self.tls.get_ref().remote_addr())
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

/// The identity in the certificate of the process that sent `request`. Parsed once per connection.
pub fn calling_process<T>(request: &tonic::Request<T>) -> Option<&ProcessId> {
    request.extensions().get::<ConnectionInfo>()?.peer()
}

/// Whether a request arrived over the network instead of from within the process.
pub fn is_remote<T>(request: &tonic::Request<T>) -> bool {
    request.extensions().get::<ConnectionInfo>().is_some()
}

#[derive(Debug)]
pub struct GrpcServer {
    tls: Arc<LiveTls>,
    limits: ServerLimits,
    stats: Arc<ServerStats>,
    web_origins: Vec<Origin>,
    pages: Option<Pages>,
}

impl GrpcServer {
    pub fn new(tls: Arc<LiveTls>, limits: ServerLimits) -> Self {
        Self { tls, limits, stats: Arc::default(), web_origins: Vec::new(), pages: None }
    }

    /// Also serves gRPC-Web over HTTP/2 and HTTP/1.1 for these origins. An empty list disables it.
    #[must_use]
    pub fn with_web(self, web_origins: Vec<Origin>) -> Self {
        Self { web_origins, ..self }
    }

    /// Passes GET and HEAD requests to `pages`, and serves gRPC-Web for them.
    #[must_use]
    pub fn with_pages(self, pages: Option<Pages>) -> Self {
        Self { pages, ..self }
    }

    /// Uses `stats`, which other servers in the process may share.
    #[must_use]
    pub fn with_stats(self, stats: Arc<ServerStats>) -> Self {
        Self { stats, ..self }
    }

    pub fn stats(&self) -> Arc<ServerStats> {
        Arc::clone(&self.stats)
    }

    /// Serves `service` (tonic `Routes`, optionally layered) on `listener` until `shutdown`. It then stops listening,
    /// drains requests in flight for up to the drain timeout, and closes all connections.
    ///
    /// Requests carry [`ConnectionInfo`] and support `peer_certs()` and `remote_addr()`. Dropping the future closes all
    /// connections.
    pub async fn serve<S>(
        self,
        listener: TcpListener,
        service: S,
        shutdown: CancellationToken,
    ) -> Result<(), tonic::transport::Error>
    where
        S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
        S::Future: Send,
        S::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
    {
        let limits = self.limits;
        let closing = CancellationToken::new();
        let _close_on_drop = closing.clone().drop_guard();
        // A capacity of one suffices: tonic takes each connection immediately.
        let (ready, incoming) = mpsc::channel(1);
        let is_cross_origin = !self.web_origins.is_empty();
        let serves_web = is_cross_origin || self.pages.is_some();
        let service = ServiceBuilder::new()
            .map_request(with_connect_info)
            // CORS wraps every layer that can reject a call, because browsers hide responses without its headers.
            .option_layer(is_cross_origin.then(|| web::cors_layer(&self.web_origins)))
            .layer_fn(|inner| DeadlineService::new(inner, limits.request_timeout))
            .layer_fn(Paced::new)
            .layer_fn(|calls| WithPages { calls, pages: self.pages.clone() })
            .option_layer(serves_web.then(GrpcWebLayer::new))
            .layer_fn(GrpcOnly)
            .service(service);
        let serving = tonic_server(&limits).accept_http1(serves_web).serve_with_incoming_shutdown(
            service,
            ReceiverStream::new(incoming),
            shutdown.clone().cancelled_owned(),
        );
        let capacity = connections_max(&limits);
        let connections = Arc::new(Semaphore::new(capacity));
        let counted = (Arc::clone(&connections), capacity);
        self.stats.semaphores.lock().push(counted);
        let acceptor = ConnectionAcceptor {
            tls: self.tls,
            serves_web,
            limits,
            stats: self.stats,
            connections,
            addresses: Arc::new(AddressCounts::default()),
            unfinished: Arc::default(),
            handshakes: Arc::new(Semaphore::new(limits.handshakes_max)),
            closing: closing.clone(),
            ready,
        };
        let accept_and_serve = async {
            let ((), served) = tokio::join!(acceptor.accept_until(listener, &shutdown), serving);
            served
        };
        let drain_deadline = async {
            shutdown.cancelled().await;
            sleep(limits.drain_timeout).await;
            tracing::info!("cancelling requests still in flight");
            closing.cancel();
            pending().await
        };
        tokio::select! {
            served = accept_and_serve => served,
            () = drain_deadline => unreachable!("the future never completes"),
        }
    }
}

/// The connection limit, capped at a quarter of the file descriptor limit because some processes run two servers.
fn connections_max(limits: &ServerLimits) -> usize {
    let descriptors = getrlimit(Resource::Nofile).current;
    let descriptor_budget = descriptors.map(|it| usize::try_from(it / 4).unwrap_or(usize::MAX));
    limits.connections_max.min(descriptor_budget.unwrap_or(usize::MAX))
}

fn tonic_server(limits: &ServerLimits) -> Server {
    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(limits.keepalive_interval))
        .http2_keepalive_timeout(Some(limits.keepalive_timeout))
        .max_concurrent_streams(limits.requests_per_connection_max)
        .concurrency_limit_per_connection(
            usize::try_from(limits.requests_per_connection_max).unwrap_or(usize::MAX),
        )
        .trace_fn(|request| tracing::info_span!("rpc", path = logged_path(request)));
    match limits.connection_age_max {
        // No grace period is set: without one, tonic closes gracefully at this age; with one, it only aborts the
        // connection later.
        Some(age) => server.max_connection_age(age),
        None => server,
    }
}

/// The request path for logs. Download links are redacted, because their path is a secret.
fn logged_path<B>(request: &Request<B>) -> &str {
    Some(request.uri().path()).filter(|path| !path.starts_with("/content/")).unwrap_or("/content")
}

/// Adds the extension that tonic's own connection accessors expect.
fn with_connect_info(mut request: Request<Body>) -> Request<Body> {
    if let Some(info) = request.extensions().get::<ConnectionInfo>() {
        let tls = info.tls.clone();
        request.extensions_mut().insert(tls);
    }
    request
}

/// Rejects requests that are not gRPC. tonic's `Routes` would accept any method and content type.
#[derive(Clone, Debug)]
struct GrpcOnly<S>(S);

impl<S> Service<Request<Body>> for GrpcOnly<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let rejection = match request.headers().get(CONTENT_TYPE) {
            _ if request.method() != Method::POST => StatusCode::METHOD_NOT_ALLOWED,
            Some(content_type) if is_grpc(content_type.as_bytes()) => {
                return Either::Left(self.0.call(request));
            }
            _ => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        };
        let mut response = Response::new(Body::empty());
        *response.status_mut() = rejection;
        Either::Right(ready(Ok(response)))
    }
}

/// Whether a content type is gRPC, with any encoding and parameters.
fn is_grpc(content_type: &[u8]) -> bool {
    let rest = content_type.strip_prefix(b"application/grpc");
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn connections_are_counted_per_network_and_released() {
        let addresses = Arc::new(AddressCounts::default());
        let enter = |text: &str| addresses.try_acquire(text.parse().unwrap(), 2);
        for same_network in [
            ["10.0.0.1", "::ffff:10.0.0.1", "10.0.0.1"],
            ["2001:db8::1", "2001:db8::2:1", "2001:db8::ffff"],
        ] {
            let (first, second) =
                (enter(same_network[0]).unwrap(), enter(same_network[1]).unwrap());
            assert!(enter(same_network[2]).is_none());
            drop(first);
            let third = enter(same_network[2]).unwrap();
            drop((second, third));
        }
        let _others = (enter("10.0.0.1"), enter("10.0.0.2"), enter("2001:db8:0:1::1"));
        assert_eq!(addresses.0.lock().len(), 3, "addresses without connections are removed");
    }

    #[test]
    fn connection_limit_reserves_file_descriptors() {
        let limits = ServerLimits { connections_max: usize::MAX, ..ServerLimits::standard() };
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        assert!(u64::try_from(connections_max(&limits)).unwrap() <= descriptors / 2);
    }
}
