//! Liveness and readiness: `grpc.health.v1`, and HTTP endpoints on a plaintext port for probes and load balancers.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic_health::ServingStatus;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus as Told;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::health_server::{Health as HealthCalls, HealthServer};
use tonic_health::server::{HealthReporter, HealthService};

use crate::grpc::channel::Channel;
use crate::observe::metrics::Metrics;
use crate::process::shutdown::Shutdown;

/// The health service name for readiness. It is the default name.
pub const READY: &str = "";
/// The health service name for liveness, which is always serving.
pub const ALIVE: &str = "alive";

/// The health service's own name, for reflection.
pub const SERVICE: &str = <HealthServer<HealthService> as NamedService>::NAME;
/// The encoded description of the health service, for reflection.
pub const DESCRIPTOR: &[u8] = tonic_health::pb::FILE_DESCRIPTOR_SET;

/// Maximum concurrent streams per connection on the plaintext port.
const PLAIN_STREAMS_MAX: u32 = 16;
/// Maximum concurrent connections on the plaintext port; further ones are closed immediately.
pub const PLAIN_CONNECTIONS_MAX: usize = 64;
/// Maximum age of a connection on the plaintext port. Probes finish long before, and scrapers reconnect.
pub const PLAIN_CONNECTION_AGE_MAX: Duration = Duration::from_secs(30);

/// Whether the remote process is ready.
pub async fn is_ready(channel: Channel) -> Result<bool, tonic::Status> {
    let request = HealthCheckRequest { service: READY.to_owned() };
    let response = HealthClient::new(channel).check(request).await?;
    Ok(response.into_inner().status() == Told::Serving)
}

/// Runs `work` while the plaintext port, if any, reports live but not ready. Releases the port afterwards.
pub async fn alive_while<T>(
    address: Option<SocketAddr>,
    work: impl Future<Output = T>,
) -> io::Result<T> {
    let Some(address) = address else { return Ok(work.await) };
    let listener = TcpListener::bind(address).await?;
    let stop = CancellationToken::new();
    let serving = tokio::spawn({
        let (health, stop) = (Health::new().await, stop.clone());
        async move { health.serve_plain(listener, stop).await }
    });
    let output = work.await;
    stop.cancel();
    if let Ok(Err(error)) = serving.await {
        tracing::warn!(%error, "the health endpoint failed during startup");
    }
    Ok(output)
}

fn scrape(metrics: &Metrics) -> Response {
    match metrics.text() {
        Ok(text) => ([(CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// The HTTP response for the health service name `name`: 200 if serving, otherwise 503.
async fn probe_response(reporter: HealthReporter, name: &'static str) -> Response {
    let request = tonic::Request::new(HealthCheckRequest { service: name.to_owned() });
    let response = HealthService::from_health_reporter(reporter).check(request).await;
    match response.map(|response| response.into_inner().status()) {
        Ok(Told::Serving) => (StatusCode::OK, "ok\n").into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "not ready\n").into_response(),
    }
}

/// The health state of a process. Clones share it.
#[derive(Clone, Debug)]
pub struct Health {
    reporter: HealthReporter,
    /// The gRPC services that are ready when the process is.
    services: &'static [&'static str],
    metrics: Option<Arc<Metrics>>,
}

impl Health {
    /// A process that is alive and not yet ready.
    pub async fn new() -> Self {
        let reporter = HealthReporter::new();
        // Set readiness explicitly, because tonic defaults to "serving".
        reporter.set_service_status(READY, ServingStatus::NotServing).await;
        reporter.set_service_status(ALIVE, ServingStatus::Serving).await;
        Self { reporter, services: &[], metrics: None }
    }

    /// Also serves metrics on the plaintext port.
    pub fn with_metrics(self, metrics: Arc<Metrics>) -> Self {
        Self { metrics: Some(metrics), ..self }
    }

    /// Also reports these gRPC services by name, with the readiness of the process.
    pub async fn with_services(self, services: &'static [&'static str]) -> Self {
        let health = Self { services, ..self };
        health.set_not_serving().await;
        health
    }

    pub async fn set_serving(&self) {
        self.set_ready(true).await;
    }

    pub async fn set_not_serving(&self) {
        self.set_ready(false).await;
    }

    async fn set_ready(&self, ready: bool) {
        self.set_named_status(READY, ready).await;
        for service in self.services {
            self.set_named_status(service, ready).await;
        }
    }

    pub async fn set_named_status(&self, name: &str, serving: bool) {
        let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        self.reporter.set_service_status(name, status).await;
    }

    /// The gRPC service to add to the routes of a server.
    pub fn service(&self) -> HealthServer<HealthService> {
        HealthServer::new(HealthService::from_health_reporter(self.reporter.clone()))
    }

    /// Spawns a task that serves health and metrics on `address` without TLS, until shutdown.
    pub async fn spawn_plain(&self, address: SocketAddr, shutdown: &Shutdown) -> io::Result<()> {
        let listener = TcpListener::bind(address).await?;
        let (health, stop) = (self.clone(), shutdown.token());
        shutdown.spawn("serve health and metrics", async move {
            if let Err(error) = health.serve_plain(listener, stop).await {
                tracing::warn!(%error, "the health and metrics server stopped");
            }
        });
        Ok(())
    }

    /// Serves health without TLS, for probes and scrapers: gRPC, `GET /livez`, `GET /readyz` (also `/healthz`) and, if
    /// configured, `GET /metrics`. Other paths return 404. Returns when `shutdown` is cancelled, dropping open watches.
    pub async fn serve_plain(
        &self,
        listener: TcpListener,
        shutdown: CancellationToken,
    ) -> Result<(), tonic::transport::Error> {
        self.serve_plain_with(listener, shutdown, PLAIN_CONNECTION_AGE_MAX).await
    }

    /// Like [`Self::serve_plain`], with a custom maximum connection age.
    pub async fn serve_plain_with(
        &self,
        listener: TcpListener,
        shutdown: CancellationToken,
        connection_age_max: Duration,
    ) -> Result<(), tonic::transport::Error> {
        let permits = Arc::new(Semaphore::new(PLAIN_CONNECTIONS_MAX));
        let incoming =
            TcpListenerStream::new(listener).filter_map(move |accepted| match accepted {
                // Dropping the stream rejects the caller immediately.
                Ok(stream) => {
                    let permit = Arc::clone(&permits).try_acquire_owned().ok()?;
                    Some(Ok(PlainStream { stream, _permit: permit }))
                }
                Err(error) => Some(Err(error)),
            });
        let probe = |name| {
            let reporter = self.reporter.clone();
            get(async move || probe_response(reporter, name).await)
        };
        let mut router = Routes::new(self.service())
            .into_axum_router()
            .fallback(async || StatusCode::NOT_FOUND)
            .route("/livez", probe(ALIVE))
            .route("/readyz", probe(READY))
            .route("/healthz", probe(READY));
        if let Some(metrics) = self.metrics.clone() {
            router = router.route("/metrics", get(async move || scrape(&metrics)));
        }
        let serving = Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(PLAIN_STREAMS_MAX)
            .max_connection_age(connection_age_max)
            // Without a grace period, a client could ignore the graceful close indefinitely.
            .max_connection_age_grace(Duration::ZERO)
            .serve_with_incoming(Routes::from(router), incoming);
        tokio::select! {
            result = serving => result,
            () = shutdown.cancelled() => Ok(()),
        }
    }
}

/// A plaintext connection, which holds its permit until dropped.
struct PlainStream {
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
}

impl Connected for PlainStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for PlainStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PlainStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
