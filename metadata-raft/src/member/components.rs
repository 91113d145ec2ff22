//! Builds a member's components, and connects them to its RPC services and background tasks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coffer_login::Opaque;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::internal::MemberStage;
use coffer_proto::internal::audit_sync_service_server::AuditSyncServiceServer;
use coffer_proto::internal::backup_service_server::BackupServiceServer;
use coffer_proto::internal::join_service_server::JoinServiceServer;
use coffer_proto::v1::audit_service_server::AuditServiceServer;
use coffer_proto::v1::peers_service_server::PeersServiceServer;
use coffer_service::grpc::status::Reason;
use coffer_service::grpc::watch::{Observer, ObserverError, ObserverOptions, Watched};
use coffer_service::observe::audit::Collect;
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::LiveTls;
use openraft::SnapshotPolicy;
use openraft::error::{InitializeError, RaftError};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::Layer;

use super::error::MemberError;
use super::leading::LeadershipWatcher;
use super::open::Opened;
use super::upkeep::{collect_garbage, index_log, sweep, sync_mark};
use super::{detection, is_simulated};
use crate::audit::detection::Detection;
use crate::audit::{self, Events};
use crate::cluster::clock::Clock;
use crate::cluster::group::{Group, ROLE};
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
use crate::recovery::acceptance::Acceptance;
use crate::recovery::previous::PreviousMembers;
use crate::rpc::acts;
use crate::rpc::admin::Admin;
use crate::rpc::audit::Audit;
use crate::rpc::backup::Backups;
use crate::rpc::cluster::Cluster;
use crate::rpc::directory::Directory;
use crate::rpc::directory::listing::Listings;
use crate::rpc::directory::positions::Positions;
use crate::rpc::join::{Cosigner, Join};

use crate::rpc::login::throttle::LoginThrottle;
use crate::rpc::login::{Login, LoginCounters};
use crate::rpc::presence::{PeerCalls, Presence};
use crate::rpc::serve::{Internal, Snapshots, routes};
use crate::storage::log::LogStore;
use crate::storage::machine::{Machine, PreparedCache};
use crate::storage::recent::Recent;
use crate::storage::state_hash::StateHashes;
use crate::storage::store::Store;
use crate::storage::truncation::{LogPolicy, SentSnapshots, Truncation};
use crate::storage::types::Raft;
use crate::tasks::audit::{deliver, seal_each_minute};
use crate::tasks::comparison::Comparisons;
use crate::tasks::detection::{assess_weekly, exchange};
use crate::tasks::election;
use crate::tasks::erasure::Eraser;
use crate::tasks::leader_tasks::LeaderTasks;
use crate::tasks::membership::MembershipReconciler;
use crate::tasks::probe::Prober;
use crate::tasks::voting::Candidacy;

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

/// Raft, with the read and write paths on top of it.
pub(super) struct Consensus {
    pub(super) context: MemberContext,
    reads: Reads,
    pub(super) proposer: Proposer,
    store: Arc<Store>,
    recent: Arc<Recent>,
    truncation: Truncation,
}

impl Consensus {
    /// Starts Raft. Also returns the state machine's cache of validated bundles.
    pub(super) async fn start(
        config: &Config,
        opened: &Opened,
        policy: LogPolicy,
        tasks: &Shutdown,
    ) -> Result<(Self, Arc<PreparedCache>), MemberError> {
        let Opened { group, store, log, tls, integrity, .. } = opened;
        let channels = MemberChannels::new(group, tls, &config.moved)?;
        let machine = Machine::new(Arc::clone(store), group.cluster(), Arc::clone(integrity));
        let (prepared, recent) = (machine.prepared(), machine.recent());
        let sent = SentSnapshots::default();
        let (higher_votes, votes) = HigherVoteSender::new();
        let (silence, confirmations) = (RaftMute::default(), Confirmations::default());
        let network = Network {
            group: Arc::clone(group),
            channels: channels.clone(),
            sent: sent.clone(),
            higher_votes,
            silence: silence.clone(),
            confirmations: confirmations.clone(),
        };
        let settings = Arc::new(raft_config(&config.timing, group));
        let raft = Raft::new(group.me.as_u64(), settings, network, log.clone(), machine).await;
        let raft = raft.map_err(|error| match store.poison().error() {
            Some(failure) => failure.into(),
            None => MemberError::Raft(error.to_string()),
        })?;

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
        let context = MemberContext::new(
            Arc::clone(group),
            leadership.clone(),
            channels.clone(),
            Voting::new(Arc::clone(store))?,
            Arc::clone(integrity),
        );
        if opened.is_upgraded {
            context.old_gateways.note();
        }
        let store = Arc::clone(store);
        let batcher = Batcher {
            leadership: leadership.clone(),
            group: Arc::clone(group),
            channels: channels.clone(),
            tick_every: config.timing.tick,
            installed: store.installed(),
        };
        let proposer = Proposer::start(batcher, tasks);
        let reads = Reads::start(
            leadership,
            channels,
            Arc::clone(&store),
            confirmations,
            proposer.clone(),
            tasks,
        );
        let truncation = Truncation { sent, raft: raft.clone(), log: log.clone(), policy };
        tasks.spawn("log truncation", truncation.clone().watch(tasks.token()));
        tasks.spawn("higher votes", votes.step_down_for_each(raft, tasks.token()));
        Ok((Self { context, reads, proposer, store, recent, truncation }, prepared))
    }
}

/// State shared by the RPC services and background tasks.
pub(super) struct Components {
    pub(super) consensus: Consensus,
    pub(super) observer: Observer,
    pub(super) health: Health,
    pub(super) prober: Prober,
    detection: Arc<Detection>,
    events: Arc<Events>,
    login: Login,
    nodes: Arc<Nodes>,
    listings: Arc<Listings>,
    hashes: Arc<StateHashes>,
    presence: Arc<Presence>,
}

impl Components {
    pub(super) async fn new(
        config: &Config,
        consensus: Consensus,
        tls: &Arc<LiveTls>,
        opaque: &Arc<Opaque>,
    ) -> Result<Self, ObserverError> {
        let Consensus { context, reads, proposer, store, .. } = &consensus;
        let observer = Observer::start(ObserverOptions {
            methods: coffer_proto::methods(),
            reasons: Reason::COUNTED,
            audit_log: config.audit_log.as_deref(),
            quiet: &QUIET_METHODS,
            // The audit writer thread would run outside simulated time.
            collect: if is_simulated() { Collect::Nothing } else { Collect::All },
            complete: Some(audit::enricher(store, config.detection.aged_after)),
            ..ObserverOptions::new(ROLE)
        })?
        .with_actions(acts::actions());
        let metrics = observer.metrics();
        let detection =
            Arc::new(Detection::open(&config.data_dir, config.detection, observer.audit()));
        detection::show(&metrics, &detection)?;
        let events = Arc::new(Events::open(
            &config.data_dir.join(audit::FOLDER),
            context.group.identity.process_id().to_string(),
            config.audit_keep,
            metrics.lost_events().clone(),
            Arc::clone(&detection),
        ));
        let process = StatusMonitor::new(&metrics, Arc::clone(tls), Some(config.data_dir.clone()))?;
        let login = Login {
            context: context.clone(),
            reads: reads.clone(),
            proposer: proposer.clone(),
            opaque: Arc::clone(opaque),
            attempts: Arc::default(),
            throttle: Arc::new(LoginThrottle::new(opaque.guess_key())),
            counters: LoginCounters::new(&metrics)?,
        };
        Ok(Self {
            health: Health::new().await.with_metrics(metrics),
            prober: Prober::new(context.clone(), reads.clone(), Arc::new(process)),
            listings: Arc::new(Listings::new(context.group.me, random_number())),
            consensus,
            observer,
            detection,
            events,
            login,
            nodes: Arc::default(),
            hashes: Arc::default(),
            presence: Arc::default(),
        })
    }

    pub(super) fn services(
        &self,
        config: &Config,
        prepared: Arc<PreparedCache>,
    ) -> Watched<Routes> {
        let Consensus { context, reads, proposer, store, recent, .. } = &self.consensus;
        let directory = Directory {
            context: context.clone(),
            reads: reads.clone(),
            proposer: proposer.clone(),
            prepared,
            listings: Arc::clone(&self.listings),
            positions: Arc::new(Positions::new(Arc::clone(&context.group))),
            recent: Arc::clone(recent),
            rejections: Arc::default(),
            waiting: Arc::default(),
            is_signing: Arc::default(),
        };
        let secret = self.login.opaque.backup_secret();
        let backups = Backups::new(context.clone(), reads.clone(), Arc::clone(store), secret);
        let audit = Audit {
            context: context.clone(),
            reads: reads.clone(),
            throttle: Arc::clone(&self.login.throttle),
            folder: config.data_dir.join(audit::FOLDER),
            keep: config.audit_keep,
            log: self.observer.audit(),
            detection: Arc::clone(&self.detection),
        };
        let cluster = Cluster {
            context: context.clone(),
            reads: reads.clone(),
            nodes: Arc::clone(&self.nodes),
            waiting: Arc::clone(&directory.waiting),
            prober: self.prober.clone(),
        };
        let internal = Internal::new(
            self.candidacy(),
            reads.clone(),
            proposer.clone(),
            Arc::clone(&self.nodes),
            Arc::clone(&self.login.throttle),
            Arc::clone(&self.events),
            self.observer.audit(),
        );
        let hashes = Arc::clone(&self.hashes);
        let snapshots =
            Snapshots::new(self.prober.clone(), Arc::clone(store), Arc::clone(recent), hashes);
        let admin =
            Admin { context: context.clone(), reads: reads.clone(), proposer: proposer.clone() };
        let cosigner = Cosigner { context: context.clone(), reads: reads.clone() };
        let join = Join::new(cosigner, proposer.clone(), Arc::clone(&cluster.waiting));
        let peers = PeerCalls::new(context.clone(), reads.clone(), Arc::clone(&self.presence));
        let services = routes(
            directory,
            self.login.clone(),
            cluster,
            internal,
            snapshots,
            admin,
            &self.health,
        )
        .add_service(JoinServiceServer::new(join))
        .add_service(BackupServiceServer::new(backups).max_encoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(AuditServiceServer::new(audit.clone()))
        .add_service(AuditSyncServiceServer::new(audit))
        .add_service(PeersServiceServer::new(peers));
        self.observer.layer(services)
    }

    /// Spawns erasure, garbage collection, indexing, integrity checks and the expiry of login state.
    pub(super) fn spawn_maintenance(&self, config: &Config, tasks: &Shutdown) {
        let Consensus { context, store, recent, truncation, .. } = &self.consensus;
        let eraser = Eraser {
            store: Arc::clone(store),
            recent: Arc::clone(recent),
            truncation: truncation.clone(),
            prober: self.prober.clone(),
            keep_purged: config.keep_purged,
        };
        tasks.spawn("erasure", eraser.watch(tasks.token()));
        tasks.spawn("garbage collection", collect_garbage(Arc::clone(store), tasks.token()));
        tasks.spawn("durable mark", sync_mark(Arc::clone(store), tasks.token()));
        tasks
            .spawn("sweeper", sweep(Arc::clone(&self.listings), Arc::clone(recent), tasks.token()));
        tasks.spawn("log index", index_log(Arc::clone(store), Arc::clone(recent), tasks.token()));
        let comparisons = Comparisons {
            context: context.clone(),
            recent: Arc::clone(recent),
            hashes: Arc::clone(&self.hashes),
            audit: self.observer.audit(),
        };
        tasks.spawn("state comparison", comparisons.watch(tasks.token()));
        let attempts = self.login.clone().watch_attempts(self.observer.audit(), tasks.token());
        tasks.spawn("unfinished logins", attempts);
        let (throttle, context, stop) =
            (Arc::clone(&self.login.throttle), context.clone(), tasks.token());
        tasks.spawn("login throttle", async move { throttle.follow(context, stop).await });
    }

    /// Spawns the tasks that need a real network: the audit log, attack detection and probing a restored cluster's
    /// previous members.
    pub(super) fn spawn_audit(&self, config: &Config, tls: &Arc<LiveTls>, tasks: &Shutdown) {
        let Consensus { context, reads, .. } = &self.consensus;
        let (events, detection) = (|| Arc::clone(&self.events), || Arc::clone(&self.detection));
        let previous =
            PreviousMembers::new(context.clone(), reads.clone(), tls, config.moved.clone());
        tasks.spawn("previous members", previous.watch(tasks.token()));
        let acceptance =
            Acceptance::audit(config.data_dir.clone(), self.observer.audit(), tasks.token());
        tasks.spawn("accepted recovery", acceptance);
        let outbox = self.observer.outbox();
        tasks.spawn("audit events", deliver(outbox, events(), context.clone(), tasks.token()));
        tasks.spawn("detection records", exchange(detection(), context.clone(), tasks.token()));
        tasks.spawn("assessment", assess_weekly(detection(), context.clone(), tasks.token()));
        tasks.spawn("seals", seal_each_minute(events(), context.clone(), tasks.token()));
    }

    /// Spawns clock comparison, membership changes, probes, elections and bootstrap.
    pub(super) fn spawn_group(
        &self,
        config: &Config,
        removed: &CancellationToken,
        tasks: &Shutdown,
    ) {
        let Consensus { context, reads, .. } = &self.consensus;
        let group = &context.group;
        tasks.spawn(
            "clock",
            Clock::watch(Arc::clone(group), context.channels.clone(), tasks.token()),
        );
        let membership = MembershipReconciler {
            context: context.clone(),
            reads: reads.clone(),
            removed: removed.clone(),
        };
        tasks.spawn("descriptor", membership.watch(tasks.token()));
        tasks.spawn("probes", self.prober.clone().run(tasks.token()));
        tasks.spawn("becoming a voter", self.candidacy().watch(tasks.token()));
        tasks.spawn("elections", election::watch(self.prober.clone(), tasks.token()));
        // A member that joined later must not bootstrap: the group already exists.
        if config.bootstrap && group.records.first.member_key(group.me).is_some() {
            let raft = context.leadership.raft.clone();
            tasks.spawn("bootstrap", form_group(raft, self.prober.clone(), tasks.token()));
        }
    }

    /// Spawns the leader's tasks and registers the Raft metrics.
    pub(super) fn spawn_leader_tasks(
        &self,
        log: &LogStore,
        tasks: &Shutdown,
    ) -> Result<(), ObserverError> {
        let Consensus { context, reads, proposer, store, .. } = &self.consensus;
        let metrics = self.observer.metrics();
        tasks.spawn("leader tasks", self.leader_tasks().watch(tasks.token()));
        let watcher = LeadershipWatcher {
            context: context.clone(),
            reads: reads.clone(),
            proposer: proposer.clone(),
            nodes: Arc::clone(&self.nodes),
            presence: Arc::clone(&self.presence),
            health: self.health.clone(),
            changes: figures::leader_changes(&metrics)?,
        };
        figures::show(&metrics, &context.leadership, log, store)?;
        figures::register_integrity(&metrics, context)?;
        figures::register_queues(&metrics, reads, proposer);
        let leader_metrics = figures::LeaderMetrics::new(&metrics, self.observer.audit())?;
        let observed = (Arc::clone(&self.nodes), Arc::clone(&self.presence));
        tasks.spawn(
            "leader metrics",
            leader_metrics.watch(context.clone(), reads.clone(), observed, tasks.token()),
        );
        tasks.spawn("leadership", watcher.watch(tasks.token()));
        Ok(())
    }

    pub(super) fn leader_tasks(&self) -> LeaderTasks {
        let Consensus { context, reads, proposer, .. } = &self.consensus;
        LeaderTasks { context: context.clone(), reads: reads.clone(), proposer: proposer.clone() }
    }

    fn candidacy(&self) -> Candidacy {
        Candidacy { context: self.consensus.context.clone(), prober: self.prober.clone() }
    }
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
