//! Storage node startup, task wiring and shutdown.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use coffer_join::token::{JoinToken, TokenError};
use coffer_join::{JoinError, JoinParams, Newcomer};
use coffer_model::descriptor::{Descriptor, DescriptorError, SignedDescriptor};
use coffer_model::encoding::{Malformed, decode, encode};
use coffer_model::id::{ClusterId, NodeId};
use coffer_model::signing::Signer;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::internal::AppendEventsRequest;
use coffer_proto::internal::sibling_service_server::SiblingServiceServer;
use coffer_proto::v1::chunk_service_server::ChunkServiceServer;
use coffer_service::grpc::pieces::InPieces;
use coffer_service::grpc::server::{GrpcServer, ServerLimits, ServerStats};
use coffer_service::grpc::status::Reason;
use coffer_service::grpc::watch::{Observer, ObserverError, ObserverOptions};
use coffer_service::observe::audit::{Batch, Collect, Outbox};
use coffer_service::process::background::Background;
use coffer_service::process::health::{Health, alive_while};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::identity::{IdentityError, ProcessIdentity};
use coffer_service::tls::{ClientAuth, LiveTls, TlsError};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tonic::service::Routes;
use tower::Layer;

use crate::callers::{Callers, client_limits};
use crate::catch_up::CaughtUp;
use crate::clock::{LogClock, now_unix_ms};
use crate::cluster::{self, Cluster};
use crate::compact::{self, Compactor};
use crate::config::Config;
use crate::disk::SegmentDir;
use crate::history::History;
use crate::index::Index;
use crate::members::Members;
use crate::reconcile::{self, Reconciler, Schedule};
use crate::repair::{self, Gauges, RepairWorker, as_ms};
use crate::revocations::Revocations;
use crate::scrub::{Meters, Pace, Scrubber};
use crate::serve::{Service, ServiceState};
use crate::store::{Owner, Sizes, Store, StoreError};
use coffer_tickets::Sessions;

/// The role in a storage node's certificate and on its volume.
pub const ROLE: &str = coffer_join::volume::STORAGE;

const TLS_RELOAD_EVERY: Duration = Duration::from_secs(10);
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
    #[error("cannot use the volume")]
    Identity(#[source] IdentityError),
    #[error(
        "this node ({0}) is not in the cluster descriptor: it was never added, was removed, or has the wrong \
         volume; check `data_dir`, or ask an administrator to add it"
    )]
    NotNamed(NodeId),
    #[error("cannot use the descriptors on the volume: {0}")]
    Descriptors(String),
    #[error("cannot set up TLS")]
    Tls(#[source] TlsError),
    #[error("cannot open the chunk store: {0}")]
    Store(String),
    #[error("the chunk store cannot be used: {0}")]
    Damaged(String),
    #[error("cannot listen on {address}")]
    Listen {
        address: std::net::SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    JoinToken(#[from] TokenError),
    #[error(transparent)]
    Observer(#[from] ObserverError),
    #[error("the server failed")]
    Serve(#[source] tonic::transport::Error),
}

/// Runs a storage node until `shutdown`.
pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), Error> {
    if !join_if_new(&config, &shutdown).await? {
        return Ok(());
    }
    let Some(node) = open_with_liveness(config, &shutdown).await? else { return Ok(()) };
    match Listeners::bind(&node.config).await {
        Ok(listeners) => node.serve(listeners, &shutdown).await,
        Err(error) => {
            node.close();
            Err(error)
        }
    }
}

/// Opens the node while the health port reports liveness. Returns `None` if shutdown came first.
async fn open_with_liveness(config: Config, shutdown: &Shutdown) -> Result<Option<Node>, Error> {
    let (health_listen, listen) = (config.health_listen, config.listen);
    let stop = shutdown.token();
    let opening = tokio::task::spawn_blocking(move || Node::open(config, || stop.is_cancelled()));
    let opened = alive_while(health_listen, opening)
        .await
        .map_err(|source| Error::Listen { address: health_listen.unwrap_or(listen), source })?;
    opened.map_err(|error| Error::Store(format!("the open task failed: {error}")))?
}

struct Listeners {
    /// For other servers of the cluster.
    processes: TcpListener,
    /// For direct client transfers, if enabled.
    clients: Option<TcpListener>,
}

impl Listeners {
    async fn bind(config: &Config) -> Result<Self, Error> {
        let bind = async |address| {
            let listener = TcpListener::bind(address).await;
            listener.map_err(|source| Error::Listen { address, source })
        };
        let processes = bind(config.listen).await?;
        let clients = match &config.clients {
            Some(clients) => Some(bind(clients.listen).await?),
            None => None,
        };
        Ok(Self { processes, clients })
    }
}

/// A node whose volume, certificates and store are open and consistent.
struct Node {
    config: Config,
    cluster: Arc<Cluster>,
    id: NodeId,
    identity: Arc<ProcessIdentity>,
    tls: Arc<LiveTls>,
    /// TLS for the client port, without client certificates.
    client_tls: Arc<LiveTls>,
    watch: Observer,
    stats: Arc<ServerStats>,
    process: StatusMonitor,
    callers: (Callers, Callers),
    gauges: Gauges,
    scrubber: Scrubber<SegmentDir>,
    compaction: compact::Meters,
    history: Arc<History>,
    store: Store<SegmentDir>,
    writer: JoinHandle<()>,
}

/// Reads the cluster ID and the first descriptor.
fn first_descriptor(config: &Config) -> Result<(ClusterId, Descriptor), Error> {
    let bytes = std::fs::read(&config.descriptor)
        .map_err(|source| Error::ReadDescriptor { path: config.descriptor.clone(), source })?;
    let signed: SignedDescriptor =
        decode("cluster descriptor", &bytes).map_err(Error::Malformed)?;
    signed.verify_first(None).map_err(Error::Descriptor)
}

/// If no known descriptor lists this node, replaces a lost node or waits to be added, as configured. Returns `false` if
/// shutdown came first.
async fn join_if_new(config: &Config, shutdown: &Shutdown) -> Result<bool, Error> {
    let token = match &config.join_token_file {
        Some(file) => Some(JoinToken::read(file).map_err(Error::JoinToken)?),
        None if config.wait_until_named => None,
        None => return Ok(true),
    };
    let (cluster, first) = first_descriptor(config)?;
    // Holds the volume lock until the node has joined.
    let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, Some(&cluster))
        .map_err(Error::Identity)?;
    let id = NodeId::from_bytes(*identity.id());
    let folder = config.data_dir.join(cluster::FOLDER);
    let known = Cluster::open(cluster, first.clone(), folder);
    let known = known.map_err(|error| Error::Descriptors(error.to_string()))?;
    let latest = known.view().descriptor;
    if latest.node_key(id) == Some(identity.public_key()) {
        return Ok(true);
    }
    let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required).map_err(Error::Tls)?;
    let params = JoinParams {
        cluster,
        tls: &tls,
        newcomer: Newcomer::Node {
            id,
            replaces: config.replaces.clone(),
            zone: config.zone.clone(),
            address: config.advertise.clone(),
            listen: config.listen,
        },
        key: identity.public_key(),
        token: token.as_ref(),
        // The restored member comes first: the listed ones are lost, or belong to the cluster that it replaces.
        members: (config.restored_member.iter())
            .chain(latest.members.iter().map(|it| &it.address))
            .cloned()
            .collect(),
    };
    let joining = coffer_join::join(params, first, shutdown);
    let joined = alive_while(config.health_listen, joining).await.map_err(|source| {
        Error::Listen { address: config.health_listen.unwrap_or(config.listen), source }
    })?;
    match joined {
        Ok(successors) => coffer_join::volume::install_descriptors(&config.data_dir, &successors)
            .map(|()| true)
            .map_err(|error| Error::Descriptors(error.to_string())),
        Err(JoinError::Dismissed) => Err(Error::NotNamed(id)),
        Err(JoinError::Stopped) => Ok(false),
    }
}

impl Node {
    /// Opens the volume. Returns `None` if shutdown came first.
    fn open(config: Config, should_stop: impl Fn() -> bool) -> Result<Option<Self>, Error> {
        let (cluster, first) = first_descriptor(&config)?;
        let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, Some(&cluster))
            .map_err(Error::Identity)?;
        let identity = Arc::new(identity);
        let id = NodeId::from_bytes(*identity.id());
        let cluster = Cluster::open(cluster, first, config.data_dir.join(cluster::FOLDER));
        let cluster = cluster.map_err(|error| Error::Descriptors(error.to_string()))?;
        let cluster =
            Arc::new(cluster.with_addresses(config.moved.clone(), config.restored_member.clone()));
        if cluster.view().descriptor.node_key(id) != Some(identity.public_key()) {
            return Err(Error::NotNamed(id));
        }
        let load = |auth| LiveTls::load(config.tls.clone(), auth).map_err(Error::Tls);
        let (tls, client_tls) = (load(ClientAuth::Required)?, load(ClientAuth::None)?);
        let observer = Observer::start(ObserverOptions {
            methods: coffer_proto::methods(),
            reasons: Reason::COUNTED,
            audit_log: config.audit_log.as_deref(),
            collect: Collect::Refusals,
            ..ObserverOptions::new(ROLE)
        })?;
        let stats = ServerStats::shown_in(&observer.metrics()).map_err(ObserverError::from)?;
        let volume = Some(config.data_dir.clone());
        let process = StatusMonitor::new(&observer.metrics(), Arc::clone(&tls), volume)
            .map_err(ObserverError::from)?;
        let callers = Callers::both(&observer.metrics()).map_err(ObserverError::from)?;
        let gauges = Gauges::new(&observer.metrics()).map_err(ObserverError::from)?;
        let meters = Meters::new(&observer.metrics()).map_err(ObserverError::from)?;
        let compaction = compact::Meters::new(&observer.metrics()).map_err(ObserverError::from)?;

        let disk = SegmentDir::open(&config.data_dir.join("segments"))
            .map_err(|error| Error::Store(error.to_string()))?;
        let index = Index::open(&config.data_dir.join("index"))
            .map_err(|error| Error::Store(error.to_string()))?;
        let signer: Arc<dyn Signer + Send + Sync> = Arc::clone(&identity) as _;
        let sizes = Sizes {
            segment_bytes: config.segment_bytes,
            hold_ms: as_ms(config.hold),
            capacity_bytes: config.capacity_bytes,
        };
        let owner = Owner { cluster: *cluster.id(), node: id, signer };
        let history = History::open(&index).map_err(|error| Error::Store(error.to_string()))?;
        let (store, writer) = match Store::open_cancellable(disk, index, owner, sizes, should_stop)
        {
            Ok(opened) => opened,
            Err(StoreError::Stopping) => return Ok(None),
            Err(StoreError::Damaged(why)) => return Err(Error::Damaged(why.to_string())),
            Err(other) => return Err(Error::Store(other.to_string())),
        };
        let scrubber = Scrubber::new(store.clone(), Pace::of(&config), meters)
            .map_err(|error| Error::Store(error.to_string()))?;
        Ok(Some(Self {
            config,
            cluster,
            id,
            identity,
            tls,
            client_tls,
            watch: observer,
            stats,
            process,
            callers,
            gauges,
            scrubber,
            compaction,
            history: Arc::new(history),
            store,
            writer,
        }))
    }

    /// Closes a node that never served. The process must not exit while the store is still closing.
    fn close(self) {
        drop(self.scrubber);
        drop(self.store);
        let _ = self.writer.join();
    }

    async fn serve(self, listeners: Listeners, shutdown: &Shutdown) -> Result<(), Error> {
        let Self {
            config,
            cluster,
            id,
            identity,
            tls,
            client_tls,
            watch: observer,
            stats,
            process,
            callers,
            gauges,
            scrubber,
            compaction,
            history,
            store,
            writer,
        } = self;
        // A child token, so that a server failure can stop the node's tasks.
        let tasks = shutdown.child();
        let clock = Arc::new(LogClock::new(as_ms(config.hold)));
        let sessions = Arc::new(Sessions::default());
        let caught_up = Arc::new(CaughtUp::default());
        let health = Health::new().await.with_metrics(observer.metrics());
        let (listen, health_listen, totals) = (config.listen, config.health_listen, store.totals());
        let schedule = Schedule {
            compare_every: config.compare_every,
            poll_every: config.poll_every,
            keep_purged: config.keep_purged,
        };
        let reconciler = Reconciler::new(
            reconcile::Parts {
                cluster: Arc::clone(&cluster),
                node: id,
                identity: Arc::clone(&identity),
                store: store.clone(),
                clock: Arc::clone(&clock),
                history: Arc::clone(&history),
                caught_up: Arc::clone(&caught_up),
            },
            schedule,
            Members::new(Arc::clone(&cluster), &tls),
        );
        let report_every = config.report_every;
        let pace = compact::Pace::of(&config);
        let compactor = Compactor::new(store.clone(), Arc::clone(&clock), pace, compaction);
        let repair_worker = RepairWorker::new(
            repair::Parts {
                cluster: Arc::clone(&cluster),
                node: id,
                identity,
                store: store.clone(),
                gauges,
                clock: Arc::clone(&clock),
                history,
                caught_up,
                process,
                config,
                audit: Some(observer.audit()),
            },
            &tls,
        );
        if let Some(address) = health_listen {
            let served = health.spawn_plain(address, &tasks).await;
            served.map_err(|source| Error::Listen { address, source })?;
        }
        let heartbeat_members = Members::new(Arc::clone(&cluster), &tls);
        tasks.spawn("greet the members", greet(heartbeat_members, report_every, tasks.clone()));
        let revocations = Revocations {
            node: id,
            sessions: Arc::clone(&sessions),
            members: Members::new(Arc::clone(&cluster), &tls),
        };
        tasks.spawn("ask for revocations", revocations.run(tasks.clone()));
        let members = Members::new(Arc::clone(&cluster), &tls);
        tasks.spawn("audit events", deliver_events(observer.outbox(), members, tasks.clone()));
        // Maintenance runs on background threads, which yield to requests.
        let background = Background::start("background")
            .map_err(|error| Error::Store(format!("cannot start threads: {error}")))?;
        let runtime = background.handle();
        tasks.spawn_on(
            runtime,
            "complete the store",
            repair_worker.run(health.clone(), tasks.clone()),
        );
        tasks.spawn_on(runtime, "compare the store", reconciler.run(tasks.clone()));
        tasks.spawn_on(runtime, "compact the store", compactor.run(tasks.clone()));
        tasks.spawn_on(runtime, "scrub the store", scrubber.run(Arc::clone(&clock), tasks.clone()));
        for tls in [&tls, &client_tls] {
            let watched = Arc::clone(tls).watch(TLS_RELOAD_EVERY, tasks.token());
            tasks.spawn("reload certificates", watched);
        }

        let served = Arc::new(ServiceState::new(store, clock, Arc::clone(&cluster), sessions, id));
        let (gateways, clients) = callers;
        let service = Service(Arc::clone(&served), gateways);
        let for_clients = Service(served, clients);
        let chunk_service = |service: &Service<SegmentDir>| {
            InPieces::new(
                ChunkServiceServer::new(service.clone())
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            )
        };
        // The client port serves only the chunk calls, each of which needs a ticket.
        let client_routes = Routes::new(chunk_service(&for_clients));
        drop(for_clients);
        let routes = Routes::new(health.service())
            .add_service(chunk_service(&service))
            .add_service(InPieces::new(
                SiblingServiceServer::new(service)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            ));
        tracing::info!(node = %id, address = %listen, chunks = totals.shards, "storage node serving");
        let drained = |limits| ServerLimits { drain_timeout: DRAIN_TIMEOUT, ..limits };
        let Listeners { processes, clients } = listeners;
        let serve_processes = GrpcServer::new(tls, drained(ServerLimits::standard()))
            .with_stats(Arc::clone(&stats))
            .serve(processes, observer.layer(routes), tasks.token());
        let serve_clients = async {
            let Some(listener) = clients else { return Ok(()) };
            tracing::info!(address = ?listener.local_addr().ok(), "clients are served directly");
            GrpcServer::new(client_tls, drained(client_limits()))
                .with_stats(stats)
                .serve(listener, observer.layer(client_routes), tasks.token())
                .await
        };
        // If one server fails, stop the other too.
        let (served, served_clients) =
            tokio::join!(async { serve_processes.await.inspect_err(|_| tasks.cancel()) }, async {
                serve_clients.await.inspect_err(|_| tasks.cancel())
            },);
        tasks.cancel();
        let drained = tasks.drain(DRAIN_TIMEOUT).await;
        drop(background);
        if let Err(error) = drained {
            tracing::warn!(%error, "some tasks did not stop before the shutdown timeout");
        }
        // All store handles are dropped, so the writer finishes and syncs.
        let _ = tokio::task::spawn_blocking(move || writer.join()).await;
        served.and(served_clients).map_err(Error::Serve)?;
        if cluster.view().names(id) { Ok(()) } else { Err(Error::NotNamed(id)) }
    }
}

/// Delivers this node's audit events (rejected requests) to the members until shutdown.
async fn deliver_events(outbox: Outbox, members: Members, tasks: Shutdown) {
    let members = Mutex::new(members);
    let send = |batches: Vec<Batch>| {
        let request = AppendEventsRequest {
            batches: encode(&batches).into(),
            clock_ms: now_unix_ms(),
            ..AppendEventsRequest::default()
        };
        let members = &members;
        async move {
            let mut members = members.lock().await;
            let response = members.ask(|mut client| {
                let request = request.clone();
                async move { client.append_events(request).await }
            });
            response.await.map(|response| response.get_ref().clock_ms)
        }
    };
    outbox.deliver(tasks.token(), send).await;
}

/// Sends periodic heartbeats to every member. A report reaches only one member and the leader, but each must judge
/// reachability independently.
async fn greet(members: Members, every: Duration, tasks: Shutdown) {
    loop {
        tokio::select! {
            () = tasks.cancelled() => return,
            () = members.greet() => {}
        }
        tokio::select! {
            () = tasks.cancelled() => return,
            () = tokio::time::sleep(every) => {}
        }
    }
}

#[cfg(test)]
mod tests;
