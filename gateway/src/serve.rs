//! Gateway startup, service wiring and shutdown.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coffer_discovery::{Announcement, Reach, announce, interfaces, network_changed};
use coffer_files_api::Files;
use coffer_model::descriptor::{DescriptorError, SignedDescriptor};
use coffer_model::encoding::{Malformed, decode};
use coffer_model::id::ClusterId;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::v1::account_service_server::AccountServiceServer;
use coffer_proto::v1::admin_service_server::AdminServiceServer;
use coffer_proto::v1::audit_service_server::AuditServiceServer;
use coffer_proto::v1::chunk_service_server::ChunkServiceServer;
use coffer_proto::v1::cluster_service_server::ClusterServiceServer;
use coffer_proto::v1::directory_service_server::DirectoryServiceServer;
use coffer_proto::v1::files_service_server::FilesServiceServer;
use coffer_proto::v1::login_service_server::LoginServiceServer;
use coffer_proto::v1::peers_service_server::PeersServiceServer;
use coffer_proto::v1::permissions_service_server::PermissionsServiceServer;
use coffer_proto::v1::transfer_service_server::TransferServiceServer;
use coffer_service::grpc::channel::ChannelError;
use coffer_service::grpc::pieces::InPieces;
use coffer_service::grpc::server::{GrpcServer, Pages, ServerLimits, ServerStats};
use coffer_service::grpc::status::Reason;
use coffer_service::grpc::watch::{Observer, ObserverError, ObserverOptions};
use coffer_service::observe::audit::Collect;
use coffer_service::process::health::{self, Health};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::{ClientAuth, LiveTls, TlsError};
use tokio::net::TcpListener;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower::{Layer, ServiceBuilder, ServiceExt};

use crate::audit;
use crate::authenticator::Authenticator;
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::decode_errors::map_decode_error;
use crate::in_process::engine;
use crate::members::Members;
use crate::peers::PeerCalls;
use crate::readiness::Readiness;
use crate::status::ClusterCalls;
use crate::traffic::Traffic;

/// The role of a gateway, in its logs, its audit log and its traces.
pub const ROLE: &str = "gateway";

const TLS_RELOAD_EVERY: Duration = Duration::from_secs(10);
/// Refresh interval of the gateway's own process status.
const PROCESS_STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// How long calls in flight may take at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the cluster descriptor {}", path.display())]
    ReadDescriptor {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the descriptor file is damaged")]
    Malformed(#[source] Malformed),
    #[error("the descriptor is not valid")]
    Descriptor(#[source] DescriptorError),
    #[error("cannot set up TLS")]
    Tls(#[source] TlsError),
    #[error("the descriptor contains an invalid address")]
    Address(#[from] ChannelError),
    #[error("cannot listen on {address}")]
    Listen {
        address: std::net::SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Observer(#[from] ObserverError),
    #[error("the embedded API descriptor is damaged")]
    Reflection(#[source] tonic_reflection::server::Error),
    #[error("the server failed")]
    Serve(#[source] tonic::transport::Error),
}

/// The gRPC services. Each name is also a health check target.
const SERVICES: &[&str] = &[
    AccountServiceServer::<Files>::NAME,
    AdminServiceServer::<Members>::NAME,
    AuditServiceServer::<Members>::NAME,
    ChunkServiceServer::<Chunks>::NAME,
    ClusterServiceServer::<ClusterCalls>::NAME,
    DirectoryServiceServer::<Members>::NAME,
    FilesServiceServer::<Files>::NAME,
    LoginServiceServer::<Members>::NAME,
    PeersServiceServer::<PeerCalls>::NAME,
    PermissionsServiceServer::<Files>::NAME,
    TransferServiceServer::<Files>::NAME,
];

/// Periodic keep-alive calls from peers, which are audited as routine and not traced.
const QUIET_METHODS: [&str; 2] =
    ["/coffer.v1.PeersService/CheckSessions", "/coffer.v1.PeersService/Heartbeat"];

/// gRPC reflection for tools like grpcurl, covering the services and error details. Each builder makes one service.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    let builder = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(coffer_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(health::DESCRIPTOR)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .with_service_name(health::SERVICE);
    SERVICES.iter().fold(builder, |builder, name| builder.with_service_name(*name))
}

/// The parent directory of `file`, or `.` for a bare file name.
fn folder_of(file: &Path) -> PathBuf {
    match file.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder.to_owned(),
        _ => PathBuf::from("."),
    }
}

/// Announces the gateway on the local networks until `shutdown`. Failures are not fatal.
async fn keep_announcing(cluster: ClusterId, address: String, shutdown: Shutdown) {
    let announcement = Announcement { cluster, at: address, server_name: None };
    loop {
        let network = interfaces();
        let _announcing = announce(&announcement, &Reach::Everywhere).inspect_err(
            |error| tracing::warn!(%error, "cannot announce the gateway on the local network"),
        );
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = network_changed(&network) => {}
        }
    }
}

/// Runs a gateway until `shutdown`.
pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), Error> {
    let bytes = std::fs::read(&config.descriptor)
        .map_err(|source| Error::ReadDescriptor { path: config.descriptor.clone(), source })?;
    let signed: SignedDescriptor =
        decode("cluster descriptor", &bytes).map_err(Error::Malformed)?;
    let (cluster_id, descriptor) = signed.verify_first(None).map_err(Error::Descriptor)?;
    let mut latest = descriptor.clone();
    if let Some(path) = &config.successors {
        let bytes = std::fs::read(path)
            .map_err(|source| Error::ReadDescriptor { path: path.clone(), source })?;
        let successors: Vec<Vec<u8>> =
            decode("list of descriptors", &bytes).map_err(Error::Malformed)?;
        latest = latest.follow(&cluster_id, &successors).map_err(Error::Descriptor)?;
    }
    let tls = LiveTls::load(config.tls.clone(), ClientAuth::None).map_err(Error::Tls)?;
    let listener = TcpListener::bind(config.listen)
        .await
        .map_err(|source| Error::Listen { address: config.listen, source })?;

    let authenticator = Arc::new(Authenticator::new(cluster_id));
    let members = Arc::new(Members::new(
        &latest.members,
        &tls,
        config.moved,
        config.restored_member,
        &config.fallback_members,
        Arc::clone(&authenticator),
    )?);
    let cluster = Arc::new(Cluster::new(cluster_id, descriptor, Arc::clone(&members), &tls));
    let observer = Observer::start(ObserverOptions {
        methods: coffer_proto::methods(),
        reasons: Reason::COUNTED,
        audit_log: config.audit_log.as_deref(),
        proxies: config.trusted_proxies,
        collect: Collect::Refusals,
        quiet: &QUIET_METHODS,
        ..ObserverOptions::new(ROLE)
    })?;
    let metrics = observer.metrics();
    let served = Traffic::shown_in(&metrics).map_err(ObserverError::Metrics)?;
    let stats = ServerStats::shown_in(&metrics).map_err(ObserverError::Metrics)?;
    let delivered = audit::deliver(observer.outbox(), Arc::clone(&members), shutdown.token());
    shutdown.spawn("audit events", delivered);
    let health =
        Health::new().await.with_metrics(Arc::clone(&metrics)).with_services(SERVICES).await;
    if let Some(address) = config.health_listen {
        let served = health.spawn_plain(address, &shutdown).await;
        served.map_err(|source| Error::Listen { address, source })?;
    }
    let readiness = Arc::new(Readiness::default());
    let following = Arc::clone(&cluster).follow(Arc::clone(&readiness), shutdown.clone());
    shutdown.spawn("follow the cluster", following);
    shutdown.spawn("say whether it is ready", readiness.follow(health.clone(), shutdown.clone()));
    shutdown
        .spawn("reload certificates", Arc::clone(&tls).watch(TLS_RELOAD_EVERY, shutdown.token()));
    // The audit log is the only file that a gateway writes, so monitor its volume.
    let volume = config.audit_log.as_deref().map(folder_of);
    let process = StatusMonitor::new(&metrics, Arc::clone(&tls), volume);
    let process = Arc::new(process.map_err(ObserverError::Metrics)?);
    shutdown.spawn(
        "look at certificate and volume",
        Arc::clone(&process).watch(PROCESS_STATUS_INTERVAL, shutdown.token()),
    );

    let Traffic { sealed, files } = served;
    let in_flight = config.in_flight_bytes;
    let chunks = Chunks::new(cluster, authenticator, in_flight, sealed, shutdown.clone());
    chunks.show_in(&metrics);
    let chunks = Arc::new(chunks);
    let (engine_members, engine_chunks) = (Arc::clone(&members), Arc::clone(&chunks));
    let engine = engine(cluster_id, signed, engine_members, engine_chunks);
    let files = Arc::new(Files::at_gateway(engine, files, config.console));
    files.show_in(&metrics);
    shutdown.spawn("wipe idle sessions", Arc::clone(&files).sweep(shutdown.clone()));
    let directory = DirectoryServiceServer::from_arc(Arc::clone(&members))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let permissions = PermissionsServiceServer::from_arc(Arc::clone(&files));
    let peers = PeerCalls::new(Arc::clone(&members), Arc::clone(&files), shutdown.clone());
    let audit = audit::AuditCalls { members: Arc::clone(&members), files: Arc::clone(&files) };
    let account = AccountServiceServer::from_arc(Arc::clone(&files));
    let transfers = TransferServiceServer::from_arc(Arc::clone(&files));
    let pages = config.console.then(|| {
        let watched = observer.layer(coffer_console::pages(Arc::clone(&files)));
        Pages::new(watched.map_request(coffer_console::hide_link))
    });
    let files = FilesServiceServer::from_arc(files)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let chunks = ChunkServiceServer::from_arc(chunks)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let chunks = InPieces::new(chunks);
    let routes = Routes::new(health.service())
        .add_service(directory)
        .add_service(chunks)
        .add_service(files)
        .add_service(account)
        .add_service(transfers)
        .add_service(permissions)
        .add_service(PeersServiceServer::new(peers))
        .add_service(reflection().build_v1().map_err(Error::Reflection)?)
        .add_service(reflection().build_v1alpha().map_err(Error::Reflection)?)
        .add_service(LoginServiceServer::from_arc(Arc::clone(&members)))
        .add_service(AdminServiceServer::from_arc(Arc::clone(&members)))
        .add_service(AuditServiceServer::new(audit).max_encoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(ClusterServiceServer::new(ClusterCalls::new(members, process)));
    let routes = ServiceBuilder::new().map_response(map_decode_error).service(routes);
    tracing::info!(address = %config.listen, cluster = %cluster_id, "gateway serving");
    if let Some(at) = config.announce {
        shutdown.spawn("announce", keep_announcing(cluster_id, at, shutdown.clone()));
    }
    let limits = ServerLimits { drain_timeout: DRAIN_TIMEOUT, ..ServerLimits::standard() };
    GrpcServer::new(tls, limits)
        .with_stats(stats)
        .with_web(config.web_origins)
        .with_pages(pages)
        .serve(listener, observer.layer(routes), shutdown.token())
        .await
        .map_err(Error::Serve)?;
    if let Err(error) = shutdown.drain(DRAIN_TIMEOUT).await {
        tracing::warn!(%error, "some tasks did not stop before the shutdown timeout");
    }
    Ok(())
}
