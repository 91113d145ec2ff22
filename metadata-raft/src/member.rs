//! Member startup and shutdown.
//!
//! Startup checks that the volume belongs to this member and cluster, then starts Raft. Shutdown rejects new calls,
//! hands over leadership, stops Raft and syncs the store. A store failure stops the member immediately; the next start
//! recovers from the log.

mod components;
mod detection;
mod error;
mod leading;
pub(crate) mod metrics;
mod open;
mod upkeep;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_join::token::JoinToken;
use coffer_join::{JoinError, JoinParams, Newcomer};
use coffer_model::descriptor::Descriptor;
use coffer_model::encoding::encode;
use coffer_model::id::MemberId;
use coffer_model::recovery::Recovery;
use coffer_model::signing::Signer;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::server::{GrpcServer, ServerLimits, ServerStats};
use coffer_service::grpc::watch::{ObserverError, Watched};
use coffer_service::process::health::{Health, alive_while};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::{ClientAuth, LiveTls, RELOAD_EVERY};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::components::{Components, Consensus};
pub use self::error::MemberError;
use self::open::Opened;
use crate::cluster::group::{Group, ROLE, Records, member_id};
use crate::config::{Config, Timing};
use crate::context::MemberContext;
use crate::raft::proposer::Proposer;
use crate::recovery::waiting::{OpenError, Waiter};
use crate::storage::store::{Store, StoreError};
use crate::storage::truncation::LogPolicy;
use crate::storage::types::Raft;
use crate::tasks::election::{self, HandOver};
use crate::tasks::probe::Prober;
use crate::threads::blocking;

/// Time allowed at shutdown for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP accept backlog.
const BACKLOG: u32 = 1024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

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
        // This volume is or was a member. Normal startup reports any problem.
        return Ok(true);
    }
    let token = token.map(|file| JoinToken::read(file)).transpose()?;
    let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
    let params = JoinParams {
        cluster: records.cluster,
        tls: &tls,
        newcomer: Newcomer::Member { id: member_id(&identity), replaces },
        key: identity.public_key(),
        token: token.as_ref(),
        // The restored member comes first: the listed ones are lost, or belong to the cluster that it replaces.
        members: (config.restored_member.iter())
            .chain(records.descriptor.members.iter().map(|it| &it.address))
            .cloned()
            .collect(),
    };
    let joining = coffer_join::join(params, records.first, shutdown);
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

type Server = JoinHandle<Result<(), tonic::transport::Error>>;

pub(crate) struct Running {
    raft: Raft,
    store: Arc<Store>,
    context: MemberContext,
    prober: Prober,
    health: Health,
    timing: Timing,
    me: MemberId,
    removed: CancellationToken,
    descriptor_at_start: Arc<Descriptor>,
    /// Background tasks. They keep running during graceful shutdown.
    tasks: Shutdown,
    proposer: Proposer,
    stop_serving: CancellationToken,
    #[cfg(test)]
    leader_tasks: crate::tasks::leader_tasks::LeaderTasks,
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
        let Opened { opaque, tls, .. } = &opened;
        let tasks = Shutdown::new();
        let (consensus, prepared) = Consensus::start(&config, &opened, policy, &tasks).await?;
        let parts = Components::new(&config, consensus, tls, opaque).await?;
        let services = parts.services(&config, prepared);

        let stop_serving = CancellationToken::new();
        let stats =
            ServerStats::shown_in(&parts.observer.metrics()).map_err(ObserverError::from)?;
        let server = serve(Arc::clone(tls), stats, services, stop_serving.clone());
        if let Some(listener) = health_listener {
            let (health, stop) = (parts.health.clone(), tasks.token());
            tasks.spawn("plain health", async move {
                if let Err(error) = health.serve_plain(listener, stop).await {
                    tracing::warn!(%error, "the health server stopped");
                }
            });
        }

        let (removed, descriptor_at_start) = (CancellationToken::new(), opened.group.descriptor());
        tasks.spawn("certificates", Arc::clone(tls).watch(RELOAD_EVERY, tasks.token()));
        parts.spawn_maintenance(&config, &tasks);
        if !is_simulated() {
            parts.spawn_audit(&config, tls, &tasks);
        }
        parts.spawn_leader_tasks(&opened.log, &tasks)?;
        parts.spawn_group(&config, &removed, &tasks);

        #[cfg(test)]
        let leader_tasks = parts.leader_tasks();
        let Components { consensus: Consensus { context, proposer, .. }, prober, health, .. } =
            parts;
        let Opened { group, store, .. } = opened;
        tracing::info!(member = %group.me, cluster = %group.cluster(), "the member runs");
        Ok(Self {
            raft: context.leadership.raft.clone(),
            store,
            context,
            prober,
            health,
            timing: config.timing,
            me: group.me,
            removed,
            descriptor_at_start,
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
            () = self.removed.cancelled() => Err(self.removal()),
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

    fn removal(&self) -> MemberError {
        match Recovery::between(&self.descriptor_at_start, &self.context.group.descriptor()) {
            Some(recovery) => {
                MemberError::Superseded { member: self.me, revision: recovery.common }
            }
            None => MemberError::Dismissed { member: self.me },
        }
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

fn is_simulated() -> bool {
    #[cfg(test)]
    return simulation::is_on();
    #[cfg(not(test))]
    false
}

/// Waits for the last reference to the store, then closes it.
async fn close(mut store: Arc<Store>) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    let shared_store = Arc::clone(&store);
    let cancelled = tokio::task::spawn_blocking(move || shared_store.cancel_background_work());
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

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::simulation;
