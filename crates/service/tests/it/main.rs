//! Integration tests over loopback: TLS, authentication, certificate reloading, limits and shutdown.
#![allow(clippy::unwrap_used)]

mod builtin_ca;
mod calls;
mod connection_limits;
mod floods;
mod raw;
mod reload;
mod round_trip;
mod slow;
mod stopping;
mod web;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coffer_service::grpc::channel::{Channel, ChannelOptions, ClientTls, connect_lazy};
use coffer_service::grpc::server::{ConnectionInfo, GrpcServer, ServerLimits, ServerStats};
use coffer_service::process::health::Health;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::process_id::ProcessId;
use coffer_service::tls::{ClientAuth, LiveTls, TlsFiles};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower::ServiceBuilder;

/// A timeout that only a hung test reaches.
const LONG: Duration = Duration::from_secs(30);

/// A test CA and the directory for its certificates.
struct Authority {
    ca: BuiltinCa,
    dir: TempDir,
}

impl Authority {
    fn new() -> Self {
        Self { ca: BuiltinCa::ephemeral().unwrap(), dir: tempfile::tempdir().unwrap() }
    }

    fn files(&self, peer: &ProcessId) -> TlsFiles {
        self.files_in(&self.dir.path().join(peer.role()), peer)
    }

    fn files_in(&self, dir: &Path, peer: &ProcessId) -> TlsFiles {
        self.ca.issue_into(dir, &[], peer).unwrap()
    }

    fn tls(&self, peer: &ProcessId, auth: ClientAuth) -> Arc<LiveTls> {
        LiveTls::load(self.files(peer), auth).unwrap()
    }
}

fn peer(role: &str) -> ProcessId {
    ProcessId::new(role, [7; 16]).unwrap()
}

/// Per request: the peer from `ConnectionInfo`, and the number of certificates from tonic's accessor.
type ObservedPeers = mpsc::UnboundedReceiver<(Option<ProcessId>, usize)>;

struct TestServer {
    addr: SocketAddr,
    health: Health,
    stats: Arc<ServerStats>,
    stop: CancellationToken,
    task: JoinHandle<Result<(), tonic::transport::Error>>,
    seen: ObservedPeers,
}

impl TestServer {
    async fn start(tls: Arc<LiveTls>, limits: ServerLimits) -> Self {
        Self::start_with(tls, limits, |routes| routes).await
    }

    async fn start_with(
        tls: Arc<LiveTls>,
        limits: ServerLimits,
        add: impl FnOnce(axum::Router) -> axum::Router,
    ) -> Self {
        Self::start_server(GrpcServer::new(tls, limits), add).await
    }

    async fn start_server(
        server: GrpcServer,
        add: impl FnOnce(axum::Router) -> axum::Router,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let health = Health::new().await;
        health.set_serving().await;
        let (sender, seen) = mpsc::unbounded_channel();
        let service = ServiceBuilder::new()
            .map_request(move |request: http::Request<tonic::body::Body>| {
                let peer_id = request.extensions().get::<ConnectionInfo>().unwrap().peer().cloned();
                let tls_info =
                    request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>().unwrap();
                assert!(tls_info.get_ref().remote_addr().unwrap().ip().is_loopback());
                let _ =
                    sender.send((peer_id, tls_info.peer_certs().map_or(0, |certs| certs.len())));
                request
            })
            .service(Routes::from(add(Routes::new(health.service()).into_axum_router())));
        let stats = server.stats();
        let stop = CancellationToken::new();
        let task = tokio::spawn(server.serve(listener, service, stop.clone()));
        Self { addr, health, stats, stop, task, seen }
    }

    fn channel(&self, tls: impl Into<ClientTls>) -> Channel {
        self.channel_with(tls, &ChannelOptions::standard())
    }

    fn channel_with(&self, tls: impl Into<ClientTls>, options: &ChannelOptions) -> Channel {
        connect_lazy(&self.addr.to_string(), "localhost", tls, options).unwrap()
    }

    fn handshakes_failed(&self) -> u64 {
        self.stats.handshakes_failed.load(Ordering::Relaxed)
    }
}

async fn check(channel: Channel) -> Result<i32, Status> {
    let request = HealthCheckRequest { service: String::new() };
    let response =
        tokio::time::timeout(LONG, HealthClient::new(channel).check(request)).await.unwrap()?;
    Ok(response.into_inner().status)
}

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Expects the call to fail. The code is not checked: tonic's varies when the server closes after the client's
/// handshake has finished.
async fn check_rejected(channel: Channel) -> Status {
    let status = check(channel).await.unwrap_err();
    assert_ne!(status.code(), Code::Ok);
    status
}
