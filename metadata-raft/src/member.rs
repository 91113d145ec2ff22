//! Member startup and shutdown.
//!
//! Startup checks that the volume belongs to this member and cluster, then starts Raft. Shutdown rejects new calls,
//! hands over leadership, stops Raft and syncs the store. A store failure stops the member immediately; the next start
//! recovers from the log.

mod detection;
mod error;
mod leading;
pub(crate) mod metrics;
mod open;
mod upkeep;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_join::token::JoinToken;
use coffer_join::{JoinParams, JoinError, Newcomer};
use coffer_model::encoding::encode;
use coffer_model::id::MemberId;
use coffer_model::signing::Signer;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::internal::MemberStage;
use coffer_proto::internal::audit_sync_service_server::AuditSyncServiceServer;
use coffer_proto::internal::backup_service_server::BackupServiceServer;
use coffer_proto::internal::join_service_server::JoinServiceServer;
use coffer_proto::v1::audit_service_server::AuditServiceServer;
use coffer_proto::v1::peers_service_server::PeersServiceServer;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::server::{GrpcServer, ServerLimits, ServerStats};
use coffer_service::grpc::status::Reason;
use coffer_service::grpc::watch::{Observer, ObserverError, ObserverOptions, Watched};
use coffer_service::observe::audit::Collect;
use coffer_service::process::health::{Health, alive_while};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::{ClientAuth, LiveTls, RELOAD_EVERY};
use openraft::SnapshotPolicy;
use openraft::error::{InitializeError, RaftError};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::Layer;

pub use self::error::MemberError;
use self::leading::LeadershipWatcher;
use self::open::Opened;
use self::upkeep::{collect_garbage, index_log, sweep, sync_mark};
use crate::audit::detection::Detection;
use crate::audit::{self, Events};
use crate::cluster::clock::Clock;
use crate::cluster::group::{Group, ROLE, Records, member_id};
use crate::cluster::member_channels::MemberChannels;
use crate::cluster::nodes::Nodes;
use crate::cluster::silence::RaftMute;
use crate::config::{Config, Timing};
use crate::context::MemberContext;
use crate::member::metrics as figures;
use crate::raft::confirmations::Confirmations;
use crate::raft::leadership::{Heartbeats, Leadership};
use crate::raft::network::{HigherVoteSender, Network};
use crate::raft::proposer::{Batcher, Proposer};
use crate::raft::read_index::Reads;
use crate::raft::voting::Voting;
use crate::recovery::previous::PreviousMembers;
use crate::recovery::waiting::{OpenError, Waiter};
use crate::rpc::acts;
use crate::rpc::admin::Admin;
use crate::rpc::audit::Audit;
use crate::rpc::backup::Backups;
use crate::rpc::cluster::Cluster;
use crate::rpc::directory::Directory;
use crate::rpc::directory::listing::Listings;
use crate::rpc::directory::positions::Positions;
use crate::rpc::join::{Join, Cosigner};
use crate::rpc::login::throttle::LoginThrottle;
use crate::rpc::login::{Login, LoginCounters};
use crate::rpc::presence::{PeerCalls, Presence};
use crate::rpc::serve::{Internal, Snapshots, routes};
use crate::storage::machine::Machine;
use crate::storage::state_hash::StateHashes;
use crate::storage::store::{Store, StoreError};
use crate::storage::truncation::{LogPolicy, SentSnapshots, Truncation};
use crate::storage::types::Raft;
use crate::tasks::comparison::Comparisons;
use crate::tasks::detection::{assess_weekly, exchange};
use crate::tasks::leader_tasks::LeaderTasks;
use crate::tasks::election::{self, HandOver};
use crate::tasks::membership::MembershipReconciler;
use crate::tasks::probe::Prober;
use crate::tasks::voting::Candidacy;
use crate::threads::blocking;

/// Time allowed at shutdown for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP accept backlog.
const BACKLOG: u32 = 1024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Routine background calls, which are not audited when they succeed.
const QUIET_METHODS: [&str; 23] = [
    "/coffer.internal.v1.AuditSyncService/ExchangeRecords",
    "/coffer.internal.v1.AuditSyncService/FlushEvents",
    "/coffer.internal.v1.BackupService/ListChunks",
    "/coffer.internal.v1.BackupService/ReadMetadata",
    "/coffer.internal.v1.MemberService/AppendEvents",
    "/coffer.internal.v1.MemberService/Greet",
    "/coffer.internal.v1.MemberService/Append",
    "/coffer.internal.v1.MemberService/Vote",
    "/coffer.internal.v1.MemberService/ReadClock",
    "/coffer.internal.v1.MemberService/ReadFeed",
    "/coffer.internal.v1.MemberService/ReadRows",
    "/coffer.internal.v1.MemberService/ReportNode",
    "/coffer.internal.v1.MemberService/GetCoreVersion",
    "/coffer.internal.v1.MemberService/GetGuesses",
    "/coffer.internal.v1.MemberService/GetReadIndex",
    "/coffer.internal.v1.JoinService/Announce",
    "/coffer.internal.v1.SnapshotService/HashState",
    "/coffer.v1.ClusterService/GetDescriptor",
    "/coffer.v1.ClusterService/GetStatus",
    "/coffer.v1.PeersService/CheckSessions",
    "/coffer.v1.PeersService/FindSources",
    "/coffer.v1.PeersService/Heartbeat",
    "/coffer.v1.PeersService/Notify",
];
/// Maximum entries per append message. Their size is bounded separately.
const APPEND_ENTRIES_MAX: u64 = 64;

/// Runs a member until `shutdown` or a fatal error.
pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), MemberError> {
    if !wait_if_restored(&config, &shutdown).await? || !join_if_new(&config, &shutdown).await? {
        return Ok(());
    }
    let policy = LogPolicy::of(config.log);
    let socket = ListenSocket::reserve(config.listen);
    let socket = socket.map_err(|source| listen_failed(config.listen, source))?;
    Running::start(config, policy, socket).await?.until(&shutdown).await
}

/// On a restored volume, waits until administrators accept the recovery. Returns whether to continue.
async fn wait_if_restored(config: &Config, shutdown: &Shutdown) -> Result<bool, MemberError> {
    if !config.restored_file().exists() {
        return Ok(true);
    }
    let setup = config.clone();
    let opened = blocking(move || Waiter::open(setup)).await;
    match opened.map_err(|error| MemberError::Task(error.to_string()))? {
        Ok(None) => {}
        Ok(Some(waiter)) => {
            let served = waiter.serve(shutdown).await;
            close(served.map_err(|source| listen_failed(config.listen, source))?).await;
        }
        Err(OpenError::Restore(error)) => return Err(error.into()),
        Err(OpenError::Tls(error)) => return Err(error.into()),
    }
    Ok(!shutdown.is_cancelled())
}

/// On a new volume, replaces a lost member or waits to be added, as configured. Returns `false` if shutdown is
/// requested first.
pub(crate) async fn join_if_new(config: &Config, shutdown: &Shutdown) -> Result<bool, MemberError> {
    let (token, replaces) = match (&config.join_token_file, &config.replaces) {
        (Some(token), Some(replaces)) => (Some(token), replaces.clone()),
        _ if config.wait_until_named => (None, String::new()),
        _ => return Ok(true),
    };
    let records = Records::read(config)?;
    if Store::exists(&config.store_dir()) {
        return Ok(true);
    }
    // Holds the volume lock until the member has joined.
    let identity = ProcessIdentity::load_or_create(&config.data_dir, ROLE, None)?;
    if identity.cluster().is_some() || records.check_listed(&identity).is_ok() {
        // A current or previous member: startup reports any problem.
        return Ok(true);
    }
    let token = token.map(|file| JoinToken::read(file)).transpose()?;
    let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
    let asking = JoinParams {
        cluster: records.cluster,
        tls: &tls,
        newcomer: Newcomer::Member { id: member_id(&identity), replaces },
        key: identity.public_key(),
        token: token.as_ref(),
        members: records
            .descriptor
            .members
            .iter()
            .map(|it| it.address.clone())
            .chain(config.restored_member.clone())
            .collect(),
    };
    let joining = coffer_join::join(asking, records.first, shutdown);
    let joined = alive_while(config.health_listen, joining)
        .await
        .map_err(|source| listen_failed(config.health_listen.unwrap_or(config.listen), source))?;
    let successors = match joined {
        Ok(successors) => successors,
        Err(JoinError::Dismissed) => {
            return Err(MemberError::Dismissed { member: member_id(&identity) });
        }
        Err(JoinError::Stopped) => return Ok(false),
    };
    let path = config.joined_file();
    write_atomically(&path, &encode(&successors), PRIVATE_FILE)
        .map_err(|source| MemberError::WriteDescriptors { path, source })?;
    Ok(true)
}

async fn listen(address: SocketAddr) -> Result<TcpListener, MemberError> {
    TcpListener::bind(address).await.map_err(|source| listen_failed(address, source))
}

/// The member's server socket.
pub(crate) enum ListenSocket {
    /// Bound but not listening: connections are refused until the store is open.
    Reserved(TcpSocket),
    /// Tests bind in advance to learn the port.
    #[cfg(test)]
    Listening(TcpListener),
}

impl ListenSocket {
    fn reserve(address: SocketAddr) -> std::io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self::Reserved(socket))
    }
}

fn listen_failed(address: SocketAddr, source: std::io::Error) -> MemberError {
    MemberError::Listen { address, source }
}

/// The gRPC server task.
type Server = JoinHandle<Result<(), tonic::transport::Error>>;

/// A running member.
pub(crate) struct Running {
    raft: Raft,
    store: Arc<Store>,
    context: MemberContext,
    prober: Prober,
    health: Health,
    timing: Timing,
    me: MemberId,
    removed: CancellationToken,
    /// Background tasks. They keep running during graceful shutdown.
    tasks: Shutdown,
    proposer: Proposer,
    stop_serving: CancellationToken,
    #[cfg(test)]
    leader_tasks: LeaderTasks,
    server: Server,
    // Holds the volume's lock.
    _group: Arc<Group>,
}

impl Running {
    /// Opens the volume and starts Raft, the services and background tasks.
    pub(crate) async fn start(
        config: Config,
        policy: LogPolicy,
        socket: ListenSocket,
    ) -> Result<Self, MemberError> {
        let opened = Opened::open_blocking(&config).await?;
        // Listen only now: callers that connected while the store was opening would wait instead of trying another
        // member.
        let listener = match socket {
            #[cfg(test)]
            ListenSocket::Listening(listener) => listener,
            ListenSocket::Reserved(socket) => {
                socket.listen(BACKLOG).map_err(|source| listen_failed(config.listen, source))?
            }
        };
        Self::start_with(config, opened, policy, |tls, stats, services, stop| {
            let limits = ServerLimits { drain_timeout: DRAIN_TIMEOUT, ..ServerLimits::standard() };
            tokio::spawn(
                GrpcServer::new(tls, limits).with_stats(stats).serve(listener, services, stop),
            )
        })
        .await
    }

    /// Starts a member on an opened volume. `serve` runs the transport until its token is cancelled.
    async fn start_with(
        config: Config,
        opened: Opened,
        policy: LogPolicy,
        serve: impl FnOnce(Arc<LiveTls>, Arc<ServerStats>, Watched<Routes>, CancellationToken) -> Server,
    ) -> Result<Self, MemberError> {
        let health_listener = match config.health_listen {
            Some(address) => Some(listen(address).await?),
            None => None,
        };
        let Opened { group, store, log, opaque, tls, integrity, is_upgraded } = opened;
        let channels = MemberChannels::new(&group, &tls, &config.moved)?;
        let machine = Machine::new(Arc::clone(&store), group.cluster(), Arc::clone(&integrity));
        let (prepared, recent) = (machine.prepared(), machine.recent());
        let sent = SentSnapshots::default();
        let (higher_votes, votes) = HigherVoteSender::new();
        let (silence, confirmations) = (RaftMute::default(), Confirmations::default());
        let raft = Raft::new(
            group.me.as_u64(),
            Arc::new(raft_config(&config.timing, &group)),
            Network {
                group: Arc::clone(&group),
                channels: channels.clone(),
                sent: sent.clone(),
                higher_votes,
                silence: silence.clone(),
                confirmations: confirmations.clone(),
            },
            log.clone(),
            machine,
        )
        .await
        .map_err(|error| match store.poison().error() {
            Some(failure) => failure.into(),
            None => MemberError::Raft(error.to_string()),
        })?;

        let tasks = Shutdown::new();
        let leadership = Leadership {
            raft: raft.clone(),
            me: group.me,
            channels: channels.clone(),
            leader_timeout: config.timing.election_max + config.timing.election_min,
            heartbeat: config.timing.heartbeat,
            lease: config.timing.election_max,
            heartbeats: Heartbeats::default(),
            silence,
            rejected_candidate: Arc::default(),
        };
        let voting = Voting::new(Arc::clone(&store))?;
        let context = MemberContext::new(
            Arc::clone(&group),
            leadership.clone(),
            channels.clone(),
            voting,
            integrity,
        );
        if is_upgraded {
            context.old_gateways.note();
        }
        let reads = Reads::start(
            leadership.clone(),
            channels.clone(),
            Arc::clone(&store),
            confirmations,
            &tasks,
        );
        let clock_channels = channels.clone();
        let batcher = Batcher {
            leadership,
            group: Arc::clone(&group),
            channels,
            tick_every: config.timing.tick,
            installed: store.installed(),
        };
        let proposer = Proposer::start(batcher, &tasks);
        let nodes = Arc::new(Nodes::default());
        let listings = Arc::new(Listings::new(group.me, random_number()));
        let throttle = Arc::new(LoginThrottle::new(opaque.guess_key()));
        // The audit writer thread would run outside simulated time.
        #[cfg(test)]
        let collect = if simulation::is_on() { Collect::Nothing } else { Collect::All };
        #[cfg(not(test))]
        let collect = Collect::All;
        let watch = Observer::start(ObserverOptions {
            methods: coffer_proto::methods(),
            reasons: Reason::COUNTED,
            audit_log: config.audit_log.as_deref(),
            quiet: &QUIET_METHODS,
            collect,
            complete: Some(audit::enricher(&store, config.detection.aged_after)),
            ..ObserverOptions::new(ROLE)
        })?
        .with_actions(acts::actions());
        let metrics = watch.metrics();
        let folder = config.data_dir.join(audit::FOLDER);
        let instance = group.identity.process_id().to_string();
        let lost = metrics.lost_events().clone();
        let detection =
            Arc::new(Detection::open(&config.data_dir, config.detection, watch.audit()));
        detection::show(&metrics, &detection).map_err(ObserverError::from)?;
        let events = Arc::new(Events::open(
            &folder,
            instance,
            config.audit_keep,
            lost,
            Arc::clone(&detection),
        ));
        let health = Health::new().await.with_metrics(Arc::clone(&metrics));
        let volume = Some(config.data_dir.clone());
        let process =
            StatusMonitor::new(&metrics, Arc::clone(&tls), volume).map_err(ObserverError::from)?;
        let prober = Prober::new(context.clone(), reads.clone(), Arc::new(process));
        let candidacy = Candidacy { context: context.clone(), prober: prober.clone() };
        let directory = Directory {
            context: context.clone(),
            reads: reads.clone(),
            proposer: proposer.clone(),
            prepared,
            listings: Arc::clone(&listings),
            positions: Arc::new(Positions::new(Arc::clone(&group))),
            recent: Arc::clone(&recent),
            is_signing: Arc::default(),
        };
        let backups = Backups::new(
            context.clone(),
            reads.clone(),
            Arc::clone(&store),
            opaque.backup_secret(),
        );
        let login = Login {
            context: context.clone(),
            reads: reads.clone(),
            proposer: proposer.clone(),
            opaque,
            attempts: Arc::default(),
            throttle: Arc::clone(&throttle),
            counters: LoginCounters::new(&metrics).map_err(ObserverError::from)?,
        };
        let audit = Audit {
            context: context.clone(),
            reads: reads.clone(),
            throttle: Arc::clone(&throttle),
            folder,
            log: watch.audit(),
            detection: Arc::clone(&detection),
        };
        let cluster = Cluster {
            context: context.clone(),
            reads: reads.clone(),
            nodes: Arc::clone(&nodes),
            waiting: Arc::default(),
            prober: prober.clone(),
        };
        let internal = Internal::new(
            candidacy.clone(),
            reads.clone(),
            proposer.clone(),
            Arc::clone(&nodes),
            Arc::clone(&throttle),
            Arc::clone(&events),
            watch.audit(),
        );
        let hashes = Arc::<StateHashes>::default();
        let snapshots = Snapshots::new(
            prober.clone(),
            Arc::clone(&store),
            Arc::clone(&recent),
            Arc::clone(&hashes),
        );
        let admin =
            Admin { context: context.clone(), reads: reads.clone(), proposer: proposer.clone() };
        let vouching = Cosigner { context: context.clone(), reads: reads.clone() };
        let join = Join::new(vouching, proposer.clone(), Arc::clone(&cluster.waiting));
        let presence = Arc::<Presence>::default();
        let peers = PeerCalls::new(context.clone(), reads.clone(), Arc::clone(&presence));
        let services =
            routes(directory, login.clone(), cluster, internal, snapshots, admin, &health)
                .add_service(JoinServiceServer::new(join))
                .add_service(
                    BackupServiceServer::new(backups).max_encoding_message_size(MESSAGE_BYTES_MAX),
                )
                .add_service(AuditServiceServer::new(audit.clone()))
                .add_service(AuditSyncServiceServer::new(audit))
                .add_service(PeersServiceServer::new(peers));

        let stop_serving = CancellationToken::new();
        let stats = ServerStats::shown_in(&metrics).map_err(ObserverError::from)?;
        let server = serve(Arc::clone(&tls), stats, watch.layer(services), stop_serving.clone());
        if let Some(listener) = health_listener {
            let (health, stop) = (health.clone(), tasks.token());
            tasks.spawn("plain health", async move {
                if let Err(error) = health.serve_plain(listener, stop).await {
                    tracing::warn!(%error, "the health server stopped");
                }
            });
        }
        // This task needs a real network.
        if collect != Collect::Nothing {
            let previous =
                PreviousMembers::new(context.clone(), reads.clone(), &tls, config.moved.clone());
            tasks.spawn("former members", previous.watch(tasks.token()));
        }
        tasks.spawn("certificates", tls.watch(RELOAD_EVERY, tasks.token()));
        let metrics_log = log.clone();
        let truncation = Truncation { sent, raft: raft.clone(), log, policy };
        tasks.spawn("log truncation", truncation.watch(tasks.token()));
        tasks.spawn("higher votes", votes.step_down_for_each(raft.clone(), tasks.token()));
        tasks.spawn("garbage", collect_garbage(Arc::clone(&store), tasks.token()));
        tasks.spawn("durable mark", sync_mark(Arc::clone(&store), tasks.token()));
        tasks.spawn("sweeper", sweep(listings, Arc::clone(&recent), tasks.token()));
        tasks.spawn("log index", index_log(Arc::clone(&store), Arc::clone(&recent), tasks.token()));
        let comparisons =
            Comparisons { context: context.clone(), recent, hashes, audit: watch.audit() };
        tasks.spawn("state comparison", comparisons.watch(tasks.token()));
        tasks.spawn("unfinished logins", login.watch_attempts(watch.audit(), tasks.token()));
        if collect != Collect::Nothing {
            let (outbox, events, context) = (watch.outbox(), Arc::clone(&events), context.clone());
            let delivered = crate::tasks::audit::deliver(outbox, events, context, tasks.token());
            tasks.spawn("audit events", delivered);
        }
        if collect != Collect::Nothing {
            let exchanging = exchange(Arc::clone(&detection), context.clone(), tasks.token());
            tasks.spawn("detection records", exchanging);
            tasks.spawn("assessment", assess_weekly(detection, context.clone(), tasks.token()));
            let sealing =
                crate::tasks::audit::seal_each_minute(events, context.clone(), tasks.token());
            tasks.spawn("seals", sealing);
        }
        let clock_task = Clock::watch(Arc::clone(&group), clock_channels, tasks.token());
        tasks.spawn("clock", clock_task);
        let (throttle_context, stop) = (context.clone(), tasks.token());
        tasks.spawn("guesses", async move { throttle.follow(throttle_context, stop).await });
        let removed = CancellationToken::new();
        let following = MembershipReconciler {
            context: context.clone(),
            reads: reads.clone(),
            removed: removed.clone(),
        };
        tasks.spawn("descriptor", following.watch(tasks.token()));
        tasks.spawn("greetings", prober.clone().run(tasks.token()));
        tasks.spawn("becoming a voter", candidacy.watch(tasks.token()));
        let leader_tasks =
            LeaderTasks { context: context.clone(), reads: reads.clone(), proposer: proposer.clone() };
        tasks.spawn("duties", leader_tasks.clone().watch(tasks.token()));
        tasks.spawn("elections", election::watch(prober.clone(), tasks.token()));
        let leading = LeadershipWatcher {
            context: context.clone(),
            reads,
            proposer: proposer.clone(),
            nodes: Arc::clone(&nodes),
            presence,
            health: health.clone(),
            changes: figures::leader_changes(&metrics).map_err(ObserverError::from)?,
        };
        figures::show(&metrics, &context.leadership, &metrics_log, &store)
            .map_err(ObserverError::from)?;
        figures::register_integrity(&metrics, &context).map_err(ObserverError::from)?;
        figures::register_queues(&metrics, &leading.reads, &proposer);
        let leader_metrics =
            figures::LeaderMetrics::new(&metrics, watch.audit()).map_err(ObserverError::from)?;
        let leader_metrics_task = leader_metrics.watch(
            context.clone(),
            leading.reads.clone(),
            (nodes, Arc::clone(&leading.presence)),
            tasks.token(),
        );
        tasks.spawn("figures of the leader", leader_metrics_task);
        tasks.spawn("leading", leading.watch(tasks.token()));

        // A member that joined later must not bootstrap: the group already exists.
        if config.bootstrap && group.records.first.member_key(group.me).is_some() {
            tasks.spawn("founding", form_group(raft.clone(), prober.clone(), tasks.token()));
        }
        tracing::info!(member = %group.me, cluster = %group.cluster(), "the member runs");
        Ok(Self {
            raft,
            store,
            context,
            prober,
            health,
            timing: config.timing,
            me: group.me,
            removed,
            tasks,
            proposer,
            stop_serving,
            #[cfg(test)]
            leader_tasks,
            server,
            _group: group,
        })
    }

    /// Runs until `shutdown` or a fatal error, then stops.
    pub(crate) async fn until(mut self, shutdown: &Shutdown) -> Result<(), MemberError> {
        let result = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            () = self.store.poison().poisoned() => Err(self.poisoned()),
            () = self.removed.cancelled() => Err(MemberError::Dismissed { member: self.me }),
            () = self.prober.outnumbered() => Err(MemberError::OtherLog { member: self.me }),
            () = self.tasks.cancelled() => {
                let cause = self.tasks.cause().map(|cause| cause.to_string());
                Err(MemberError::Task(cause.unwrap_or_default()))
            }
            reason = raft_stopped(&self.raft) => Err(match self.store.poison().reason() {
                Some(_) => self.poisoned(),
                None => MemberError::Raft(self.store.outdated.get().cloned().unwrap_or(reason)),
            }),
            served = &mut self.server => Err(match served {
                Ok(Ok(())) => MemberError::Task("the server ended".to_owned()),
                Ok(Err(error)) => MemberError::Server(error),
                Err(error) => MemberError::Task(error.to_string()),
            }),
        };
        self.health.set_not_serving().await;
        self.context.close();
        self.proposer.close();
        match result {
            Ok(()) => {
                self.step_down().await;
                let synced = self.stop(true).await;
                tracing::info!("the member has stopped");
                synced
            }
            Err(error) => {
                // Let the others elect a leader without waiting for this member to drain.
                let settings = self.raft.runtime_config();
                settings.elect(false);
                settings.heartbeat(false);
                // Report the original error.
                let _ = self.stop(false).await;
                Err(error)
            }
        }
    }

    /// Stops abruptly like a crash, but releases the port and files.
    #[cfg(test)]
    pub(crate) async fn crash(self) {
        self.server.abort();
        let _ = self.stop(false).await;
    }

    fn poisoned(&self) -> MemberError {
        let failure = self.store.poison().error();
        failure.unwrap_or_else(|| StoreError::Poisoned(String::new())).into()
    }

    /// Transfers leadership. If the handover does not complete, stops heartbeats and waits for an election.
    async fn step_down(&self) {
        let leader = self.raft.metrics().borrow().current_leader;
        let alone = self.context.group.others().is_empty();
        if leader != Some(self.me.as_u64()) || alone {
            return;
        }
        let settings = self.raft.runtime_config();
        settings.elect(false);
        match election::hand_over(&self.prober).await {
            HandOver::Done => {
                tracing::info!("another member took the lead");
                return;
            }
            HandOver::NoMajority => {
                tracing::info!("too few members are reachable to elect a successor");
                return;
            }
            HandOver::Pending => {}
        }
        settings.heartbeat(false);
        let me = self.me.as_u64();
        let succeeded = self
            .raft
            .wait(Some(self.timing.step_down))
            .metrics(
                |metrics| metrics.current_leader.is_some_and(|leader| leader != me),
                "step down",
            )
            .await;
        match succeeded {
            Ok(_) => tracing::info!("another member leads"),
            Err(_) => tracing::warn!("timed out handing over leadership"),
        }
    }

    async fn stop(mut self, sync: bool) -> Result<(), MemberError> {
        // Only the next leader could confirm that an uncommitted entry is lost, and it can no longer reach this member.
        // Fail the callers now rather than at the drain timeout.
        self.proposer.abort_pending();
        self.stop_serving.cancel();
        if !self.server.is_finished() {
            // Bounded by the server's drain timeout.
            let _ = (&mut self.server).await;
        }
        // An error means that the Raft task panicked; it has stopped either way.
        let _ = self.raft.shutdown().await;
        self.tasks.cancel();
        if let Err(error) = self.tasks.drain(DRAIN_TIMEOUT).await {
            tracing::warn!(%error, "some tasks did not stop before the shutdown timeout");
        }
        #[cfg(test)]
        drop(self.leader_tasks);
        let Self { raft, store, context, prober, .. } = self;
        drop((raft, context, prober));
        let synced = if sync {
            let store = Arc::clone(&store);
            let synced = tokio::task::spawn_blocking(move || store.sync()).await;
            synced.map_err(|error| MemberError::Task(error.to_string()))?.map_err(MemberError::from)
        } else {
            Ok(())
        };
        close(store).await;
        synced
    }
}

/// Waits for the last reference to the store, then closes it.
async fn close(mut store: Arc<Store>) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    let working = Arc::clone(&store);
    let cancelled = tokio::task::spawn_blocking(move || working.cancel_background_work());
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, cancelled).await;
    while Instant::now() < deadline {
        match Arc::try_unwrap(store) {
            Ok(store) => {
                let _ = tokio::task::spawn_blocking(move || drop(store)).await;
                return;
            }
            Err(shared) => store = shared,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tracing::warn!("the metadata store is still in use");
}

async fn raft_stopped(raft: &Raft) -> String {
    // Unlike the full metrics, these do not change with every message. Raft drops them when it ends.
    let mut role = raft.server_metrics();
    while role.changed().await.is_ok() {}
    let error = raft.metrics().borrow().running_state.clone().err();
    error.map_or_else(|| "its task has ended".to_owned(), |error| error.to_string())
}

fn raft_config(timing: &Timing, group: &Group) -> openraft::Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: group.cluster().to_string(),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        max_payload_entries: APPEND_ENTRIES_MAX,
        // `truncation` decides when and where to truncate the log.
        snapshot_policy: SnapshotPolicy::Never,
        // `election` enables elections once it finds no leader.
        enable_elect: false,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
}

/// Initialises the Raft group from the descriptor, if necessary, once this member may vote.
async fn form_group(raft: Raft, prober: Prober, stop: CancellationToken) {
    let context = prober.context();
    let votes = async {
        context.voting.wait_until_voter().await;
        if context.stage() == MemberStage::New {
            prober.until_all_vote().await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => return,
        () = votes => {}
    }
    let members: BTreeSet<u64> =
        context.group.descriptor().members.iter().map(|member| member.id.as_u64()).collect();
    match raft.initialize(members).await {
        Ok(()) => tracing::info!("the group is formed"),
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        // If Raft has stopped, the member exits anyway.
        Err(error) => tracing::error!(%error, "cannot initialise the Raft group"),
    }
}

fn random_number() -> u64 {
    // With the fallback, a page token from an earlier run could match a listing of this one, but listings are checked
    // against the request anyway.
    getrandom::u64().unwrap_or(0)
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::simulation;
