//! `coffer dev`: a complete cluster on this machine, in one process or one per server.
//!
//! Bootstraps the cluster, starts the servers and supervises them, by default restarting any that exit. All state is in
//! the cluster directory.

mod certificates;
pub(crate) mod folder;
mod monitor;

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use coffer_client::{Authority, Endpoint, Engine, SessionFile, StateDir};
use coffer_discovery::{Announcement, AnnouncementGuard, Reach, announce as announce_cluster};
use coffer_proto::v1::GetStatusRequest;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_service::grpc::channel::{ChannelOptions, connect_lazy};
use coffer_service::observe::telemetry;
use coffer_service::process::health::is_ready;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::{client_config_without_certificate, read_certificates};
use rustix::process::Signal;
use tokio::sync::mpsc;

use crate::context::web::WebConsole;
use crate::provision::bootstrap::{ClusterSpec, Process, Role, authority_file, load};
use crate::server::dev::folder::{Size, load_or_bootstrap};
use crate::server::supervisor::{Kind, Running, Starter, log_of, stop_all};
use crate::ui::logging::LogArgs;
use crate::ui::output::print;
use crate::ui::sizes;

/// Timeout for the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Poll interval for changes to the server list.
const LIST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a signalled server to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// `coffer dev`
#[derive(Debug, clap::Args)]
pub(crate) struct DevArgs {
    /// The directory for the cluster's data, configuration and logs
    #[arg(long, default_value = "coffer-dev")]
    dir: PathBuf,
    /// The gateway address; port 0 picks a free port. Applies only when the cluster is created
    #[arg(long, default_value = "127.0.0.1:7420")]
    listen: SocketAddr,
    /// Run each server as a child process, so that it can be killed or traced separately
    #[arg(long)]
    processes: bool,
    /// Restart a stopped server after this delay, in seconds or with a unit such as 1m; 0 disables restarts
    #[arg(long, default_value_t = 3, value_parser = |text: &str| sizes::seconds_in(text, 0..=3600))]
    restart_after: u64,
    /// Generate Prometheus and Grafana configuration and print the commands to start them
    #[arg(long)]
    monitor: bool,
    #[command(flatten)]
    logging: LogArgs,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(crate) async fn run(args: DevArgs, session: &str) -> Result<()> {
    let shutdown = Shutdown::new();
    shutdown.listen_for_signals().context("cannot listen for signals")?;
    std::fs::create_dir_all(&args.dir)
        .with_context(|| format!("cannot create {}", args.dir.display()))?;
    let dir = args.dir.canonicalize()?;
    let _lock = lock(&dir)?;
    let size = Size { members: 3, nodes: 3, gateway: args.listen };
    let spec = load_or_bootstrap(&dir, size)?;
    let kind = if args.processes { Kind::processes()? } else { Kind::Threads };
    let starter = Starter { kind, dir: dir.clone(), logging: args.logging };
    if !args.processes {
        // Receives the logs that belong to no server, including those from library threads.
        log_to(&dir, &starter.logging.log)?;
    }

    let renew_at = certificates::renew_due(&dir, SystemTime::now())?;
    print(format!("cluster {}", spec.cluster));
    let mut running = start_all(&starter, &spec).await?;
    let served = tokio::select! {
        () = shutdown.cancelled() => None,
        ready = wait_until_ready(&dir, &spec, &mut running) => Some(ready),
    };
    let mut web = None;
    match served {
        Some(Ok(elapsed)) => {
            let started = start_console(&dir, &spec, session, &shutdown).await;
            web = started
                .inspect_err(|error| tracing::warn!(%error, "cannot start the web console"))
                .ok();
            let link = web.as_ref().and_then(|web| web.link().ok());
            let commands = args.monitor.then(|| monitor::write(&dir, &spec)).transpose();
            match commands {
                Ok(commands) => announce(&dir, &spec, elapsed, link, commands),
                Err(error) => {
                    stop_all(running).await;
                    return Err(error);
                }
            }
        }
        Some(Err(error)) => {
            stop_all(running).await;
            return Err(error);
        }
        None => {}
    }
    let _announcing = start_mdns(&spec);
    let links = async {
        // Do not consume a script's standard input.
        match web.as_ref().filter(|_| std::io::stdin().is_terminal()) {
            Some(web) => web.show_links(|link| print(format!("  {link}"))).await,
            None => std::future::pending().await,
        }
    };
    let watched = watch(&starter, running, args.restart_after, renew_at, &shutdown);
    let (running, _) =
        tokio::try_join!(watched, async { Ok(shutdown.token().run_until_cancelled(links).await) })?;
    print("stopping");
    stop_all(running).await;
    print(format!(
        "stopped; your data is kept. Restart with `coffer dev --dir {}`",
        args.dir.display()
    ));
    Ok(())
}

/// Starts the web console. It shares the CLI's session, but keeps its own client state in the cluster directory.
async fn start_console(
    dir: &Path,
    spec: &ClusterSpec,
    session: &str,
    shutdown: &Shutdown,
) -> Result<WebConsole> {
    let server = spec.gateway().context("the cluster has no gateway")?.to_string();
    let endpoint =
        Endpoint { server, server_name: None, authority: Authority::PemFile(authority_file(dir)) };
    let engine = Engine::connect(&endpoint, StateDir::at(dir.join("console"))).await?;
    WebConsole::start(engine, SessionFile::standard(session)?, 0, shutdown).await
}

/// Locks the directory against another `coffer dev` until the file is dropped.
fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("cannot write {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => bail!(
            "another `coffer dev` is already running in {}; use that cluster, stop it with Ctrl-C, or choose \
             another directory with --dir",
            dir.display()
        ),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}

/// Announces the cluster over mDNS so that `coffer login` finds it. Failure is not fatal.
fn start_mdns(spec: &ClusterSpec) -> Option<AnnouncementGuard> {
    let gateway = spec.gateway().filter(|gateway| gateway.ip().is_loopback())?;
    let cluster = spec.cluster.to_string().parse().ok()?;
    let announcement = Announcement { cluster, at: gateway.to_string(), server_name: None };
    let announcing = announce_cluster(&announcement, &Reach::Everywhere);
    announcing.inspect_err(|error| tracing::debug!(%error, "the cluster is not announced")).ok()
}

/// A multi-process cluster that lasts for one command, without automatic restarts.
pub(crate) struct TempCluster {
    pub(crate) spec: ClusterSpec,
    starter: Starter,
    running: Vec<Running>,
}

impl TempCluster {
    /// Bootstraps and starts a cluster in `dir`, and waits until it is ready.
    pub(crate) async fn start(dir: &Path) -> Result<Self> {
        let gateway = SocketAddr::from(([127, 0, 0, 1], 0));
        let spec = load_or_bootstrap(dir, Size { members: 3, nodes: 3, gateway })?;
        let starter =
            Starter { kind: Kind::processes()?, dir: dir.to_owned(), logging: LogArgs::from_env() };
        let mut running = start_all(&starter, &spec).await?;
        if let Err(error) = wait_until_ready(dir, &spec, &mut running).await {
            stop_all(running).await;
            return Err(error);
        }
        Ok(Self { spec, starter, running })
    }

    /// Sends `signal` to a server and waits for it to exit.
    pub(crate) async fn end(&mut self, name: &str, signal: Signal) -> Result<()> {
        let index = self.running.iter().position(|it| it.process.name == name);
        let mut ending =
            self.running.swap_remove(index.with_context(|| format!("{name} is not running"))?);
        ending.signal(signal);
        let ended = tokio::time::timeout(EXIT_TIMEOUT, ending.ended()).await;
        ended.map(drop).with_context(|| format!("{name} did not exit"))
    }

    /// Restarts a server. On an empty volume, it rejoins under the replacement policy.
    pub(crate) fn restart_server(&mut self, name: &str) -> Result<()> {
        let listed = load(&self.starter.dir)?.processes;
        let process = listed.iter().find(|process| process.name == name);
        let process = process.with_context(|| format!("unknown server {name}"))?;
        self.running.push(self.starter.start(process)?);
        self.spec = load(&self.starter.dir)?;
        Ok(())
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.starter.dir
    }

    /// The role and PID of each running server.
    pub(crate) fn roles(&self) -> Vec<(Role, u32)> {
        let with_role = |running: &Running| Some((running.process.role, running.pid()?));
        self.running.iter().filter_map(with_role).collect()
    }

    /// The name and PID of each running server.
    pub(crate) fn processes(&self) -> Vec<(String, u32)> {
        let named = |running: &Running| Some((running.process.name.clone(), running.pid()?));
        self.running.iter().filter_map(named).collect()
    }

    pub(crate) async fn stop(self) {
        stop_all(self.running).await;
    }
}

/// Starts all servers; on failure, stops those already started.
async fn start_all(starter: &Starter, spec: &ClusterSpec) -> Result<Vec<Running>> {
    let mut running = Vec::with_capacity(spec.processes.len());
    for process in &spec.processes {
        match starter.start(process) {
            Ok(server) => running.push(server),
            Err(error) => {
                stop_all(running).await;
                return Err(error);
            }
        }
    }
    Ok(running)
}

/// Sends this process's logs to the cluster directory, keeping the terminal for user output.
fn log_to(dir: &Path, filter: &str) -> Result<()> {
    let path = dir.join("log");
    let log = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(telemetry::init_to(log, filter)?)
}

/// Waits until a leader serves and every storage node has reported.
async fn wait_until_ready(
    dir: &Path,
    spec: &ClusterSpec,
    running: &mut [Running],
) -> Result<Duration> {
    let started = Instant::now();
    let gateway = spec.gateway().context("the cluster has no gateway")?;
    let authority = read_certificates(&authority_file(dir))?;
    let tls = std::sync::Arc::new(client_config_without_certificate(&authority)?);
    let options = ChannelOptions {
        request_timeout: Some(Duration::from_secs(5)),
        ..ChannelOptions::standard()
    };
    let channel = connect_lazy(&gateway.to_string(), &gateway.ip().to_string(), tls, &options)?;
    let node_count = spec.processes.iter().filter(|it| it.role == Role::Storage).count();
    loop {
        for running in running.iter_mut() {
            let Ok(exit_status) = tokio::time::timeout(Duration::ZERO, running.ended()).await
            else {
                continue;
            };
            let name = &running.process.name;
            let log = log_of(dir, name);
            let tail = std::fs::read_to_string(&log).unwrap_or_default();
            let last = tail.lines().last().unwrap_or("its log is empty").to_owned();
            bail!("{name} did not start ({exit_status}): {last}\nsee {}", log.display());
        }
        let answer =
            ClusterServiceClient::new(channel.clone()).get_status(GetStatusRequest {}).await;
        let state = match answer {
            Ok(answer) => {
                let status = answer.into_inner();
                let reachable = status.nodes.iter().filter(|node| node.reachable).count();
                let has_leader = status.members.iter().any(|member| member.leader);
                if has_leader
                    && reachable == node_count
                    && is_ready(channel.clone()).await.unwrap_or(false)
                {
                    return Ok(started.elapsed());
                }
                format!("{reachable} of {node_count} storage nodes have reported")
            }
            Err(status) => status.message().to_owned(),
        };
        if started.elapsed() > READY_TIMEOUT {
            bail!(
                "the cluster is not ready after {} s: {state}; see the logs in {}",
                READY_TIMEOUT.as_secs(),
                dir.display()
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn announce(
    dir: &Path,
    spec: &ClusterSpec,
    elapsed: Duration,
    console: Option<String>,
    monitoring: Option<[String; 2]>,
) {
    let Some(gateway) = spec.gateway() else { return };
    let authority = authority_file(dir);
    print(format!("ready after {:.1} s", elapsed.as_secs_f64()));
    print(format!("  address      {gateway}"));
    print(format!("  certificate  {}", authority.display()));
    print(format!("  logs         {}/<server>/log", dir.display()));
    print("");
    if let Some(link) = console {
        let renewal = if std::io::stdin().is_terminal() { "; Enter prints a new one" } else { "" };
        print(format!("open the web console (the link works once, for two minutes{renewal}):"));
        print(format!("  {link}"));
        print("");
    }
    print("try this in another terminal:");
    print(format!("  export COFFER_SERVER={gateway} COFFER_CA={}", authority.display()));
    print("  coffer register alice");
    print("  coffer put README.md /alice/README.md");
    print("");
    if let Some([prometheus, grafana]) = monitoring {
        print("to monitor it, run each command in its own terminal:");
        print(format!("  {prometheus}"));
        print(format!("  {grafana}"));
        print("then open http://127.0.0.1:3000/d/coffer-overview (admin, admin)");
        print("");
    }
    print("Ctrl-C stops the cluster.");
}

/// Supervises the servers until shutdown, restarting those that exit. Returns those still running.
async fn watch(
    starter: &Starter,
    running: Vec<Running>,
    restart_after: u64,
    mut renew_at: SystemTime,
    shutdown: &Shutdown,
) -> Result<Vec<Running>> {
    // One task per server waits for its exit and reports it here.
    let (exited, mut exits) = mpsc::channel::<(Process, String)>(16);
    let mut alive: Vec<SupervisedServer> =
        running.into_iter().map(|running| SupervisedServer::new(running, exited.clone())).collect();
    let mut known: BTreeSet<String> = alive.iter().map(|it| it.process.name.clone()).collect();
    let mut poll = tokio::time::interval(LIST_POLL_INTERVAL);
    loop {
        let (process, exit_status) = tokio::select! {
            () = shutdown.cancelled() => break,
            Some(exits) = exits.recv() => exits,
            _ = poll.tick() => {
                let now = SystemTime::now();
                if renew_at <= now {
                    renew_at = certificates::renew_due(&starter.dir, now)?;
                }
                // `coffer node` and `coffer member` change the list.
                let listed = load(&starter.dir)?.processes;
                for process in listed.iter().filter(|process| !known.contains(&process.name)) {
                    print(format!("{} added", process.name));
                    alive.push(SupervisedServer::new(starter.start(process)?, exited.clone()));
                }
                known.extend(listed.iter().map(|process| process.name.clone()));
                let is_listed = |watched: &SupervisedServer| {
                    listed.iter().any(|process| process.name == watched.process.name)
                };
                let (kept, taken_out): (Vec<_>, Vec<_>) = alive.into_iter().partition(is_listed);
                alive = kept;
                let mut stopping = Vec::new();
                for watched in taken_out {
                    print(format!("{} removed", watched.process.name));
                    stopping.extend(watched.release().await);
                }
                stop_all(stopping).await;
                continue;
            }
        };
        print(format!("{} exited: {exit_status}", process.name));
        alive.retain(|watched| watched.process.name != process.name);
        if restart_after > 0 {
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = tokio::time::sleep(Duration::from_secs(restart_after)) => {}
            }
            let listed = load(&starter.dir)?.processes;
            if listed.iter().any(|listed| listed.name == process.name) {
                print(format!("restarting {}", process.name));
                alive.push(SupervisedServer::new(starter.start(&process)?, exited.clone()));
            }
        }
    }
    let mut still_running = Vec::new();
    for watched in alive {
        still_running.extend(watched.release().await);
    }
    Ok(still_running)
}

/// A running server, with the task that waits for its exit.
struct SupervisedServer {
    process: Process,
    release: tokio::sync::oneshot::Sender<()>,
    waiting: tokio::task::JoinHandle<Option<Running>>,
}

impl SupervisedServer {
    fn new(mut running: Running, exited: mpsc::Sender<(Process, String)>) -> Self {
        let (release, released) = tokio::sync::oneshot::channel();
        let process = running.process.clone();
        let waiting = tokio::spawn(async move {
            let exit_status = tokio::select! {
                _ = released => return Some(running),
                exit_status = running.ended() => exit_status,
            };
            // The receiver is dropped only at shutdown, when the exit is irrelevant.
            let _ = exited.send((running.process, exit_status)).await;
            None
        });
        Self { process, release, waiting }
    }

    async fn release(self) -> Option<Running> {
        // An error means that the server has already exited.
        let _ = self.release.send(());
        self.waiting.await.ok().flatten()
    }
}
