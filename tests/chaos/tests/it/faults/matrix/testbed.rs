//! The cluster under test. Each process is a child of the test, with its own fault control file (`faults.c`) and proxy.
//! The cluster is bootstrapped once, and reset to that state before each run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::faults::{FaultControl, Machine, Settings};
use coffer_chaos::{Build, Cluster, password, wait_for};
use coffer_client::{ChunkRoute, Session, SessionFile, StateDir};
use coffer_proto::v1::GetStatusResponse;
use rustix::process::geteuid;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::custody::{self, FilesApiClient};
use super::damage::Damage;
use super::fault::EXIT_VOLUME;
use super::ledger::Ledger;
use super::net::{Net, PROXY};
use crate::api::encrypted::channel;

/// Short intervals, so that background tasks run constantly.
const SETTINGS: [(&str, &str); 6] = [
    ("COFFER_STORAGE__SETTLE", "500ms"),
    ("COFFER_STORAGE__POLL_EVERY", "100ms"),
    ("COFFER_STORAGE__REPORT_EVERY", "200ms"),
    ("COFFER_STORAGE__COMPARE_EVERY", "1s"),
    ("COFFER_STORAGE__SCRUB_BYTES_PER_SECOND", "1GiB"),
    ("COFFER_STORAGE__SEGMENT_BYTES", "4MiB"),
];
/// tmpfs options for volumes that a test fills.
const SMALL_VOLUME: &str = "size=1g,mode=0700";
/// Deadline for recovery, allowing for a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time until the members have a fresh report from a restarted process.
const REPORT_DELAY: Duration = Duration::from_secs(8);
/// Timeout of a status call.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limit on restarts. A start can fail if another socket briefly holds the port.
const STARTS_MAX: usize = 20;
/// Part of the fault message of a storage node that rejects writes until it is restarted.
const NEEDS_RESTART: &str = "until it is restarted";

#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) name: String,
    /// The process's index in [`Net`], from 1.
    pub(crate) number: usize,
    pub(crate) id: String,
    pub(crate) port: u16,
}

pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) processes: Vec<Process>,
    machine: Machine,
    initial_state: TempDir,
    session: (TempDir, SessionFile),
    /// The session token of bob, who is in gateway custody.
    token: String,
    mounted: Vec<PathBuf>,
    /// Corruptions in the volumes of processes that started despite them.
    damaged: RefCell<Vec<(String, Damage)>>,
    /// When each storage node was last restarted because its status said that it needed a restart.
    restarted: RefCell<BTreeMap<String, Instant>>,
}

impl Testbed {
    /// Bootstraps the cluster, and leaves it stopped.
    pub(crate) fn bootstrap(scrub_every: &str) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let settings = [&SETTINGS[..], &[("COFFER_STORAGE__SCRUB_EVERY", scrub_every)]].concat();
        let mut cluster = Cluster::start_with_env(0, &settings)?;
        let processes = processes(&cluster)?;
        let session_dir = tempfile::Builder::new().prefix("coffer-chaos").tempdir_in("/dev/shm")?;
        let file = SessionFile::at(session_dir.path().join("sessions").join("alice"));
        cluster.coffer("alice", &["register", "alice"])?;
        runtime.block_on(async {
            let engine = cluster.engine("founder").await?;
            let mut state = engine.login(&"alice".parse()?, &password("alice")).await?;
            let gateway = processes.iter().find(|it| it.name == "gateway");
            let gateway = gateway.context("the cluster has a gateway")?;
            state.reach(&format!("{PROXY}:{}", gateway.port), Some("127.0.0.1"));
            let session = Session::resume(clone_state(&file, &state)?, &StateDir::in_memory())?;
            drop(state);
            session.save_watermarks().await?;
            anyhow::Ok(())
        })?;
        let token = runtime
            .block_on(async { custody::register(channel(&cluster, &cluster.address)).await })?;
        // The workload's directory is part of the initial state.
        cluster.coffer("alice", &["mkdir", "/alice/w"])?;
        cluster.stop()?;
        let initial_state = tempfile::Builder::new().prefix("coffer-founded").tempdir()?;
        copy(&cluster.cluster_dir(), initial_state.path())?;
        let ports: Vec<u16> = processes.iter().map(|it| it.port).collect();
        let net = runtime.block_on(Net::start(&ports))?;
        Ok(Self {
            cluster,
            runtime,
            net,
            processes,
            machine: Machine::new()?,
            initial_state,
            session: (session_dir, file),
            token,
            mounted: Vec::new(),
            damaged: RefCell::default(),
            restarted: RefCell::default(),
        })
    }

    /// Whether this process may mount tmpfs volumes.
    pub(crate) fn can_mount(&self) -> bool {
        geteuid().is_root()
    }

    /// Resets the cluster and starts it. The processes in `small` get volumes that can be filled.
    pub(crate) fn set_up(&mut self, small: &[String]) -> Result<()> {
        self.clear()?;
        copy(self.initial_state.path(), &self.cluster.cluster_dir())?;
        for name in small {
            let volume = self.volume(name);
            let aside = volume.with_extension("aside");
            fs::rename(&volume, &aside)?;
            fs::create_dir(&volume)?;
            run("mount", &["-t", "tmpfs", "-o", SMALL_VOLUME, "coffer-chaos", path_of(&volume)?])?;
            self.mounted.push(volume.clone());
            copy(&aside, &volume)?;
            fs::remove_dir_all(&aside)?;
        }
        for process in self.processes.clone() {
            let control = FaultControl::make(&self.folder(&process.name).join("faults"))?;
            control.set_source_address(u8::try_from(process.number)?)?;
            self.start(&process.name)?;
        }
        self.wait_until_healthy()?;
        Ok(())
    }

    /// Kills all processes and removes their data.
    pub(crate) fn clear(&mut self) -> Result<()> {
        self.net.heal();
        self.damaged.take();
        self.restarted.take();
        for process in &self.processes {
            if self.cluster.is_child(&process.name) {
                self.cluster.kill_child(&process.name)?;
            }
        }
        for volume in self.mounted.drain(..) {
            run("umount", &["-l", path_of(&volume)?])?;
        }
        for folder in [self.cluster.cluster_dir(), self.cluster.work_dir()?] {
            match fs::remove_dir_all(&folder) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    pub(crate) fn process(&self, name: &str) -> &Process {
        let found = self.processes.iter().find(|it| it.name == name);
        found.expect("the name is one of the list")
    }

    pub(crate) fn folder(&self, name: &str) -> PathBuf {
        self.cluster.cluster_dir().join(name)
    }

    pub(crate) fn volume(&self, name: &str) -> PathBuf {
        self.folder(name).join("data")
    }

    pub(crate) fn panel(&self, name: &str) -> Result<FaultControl> {
        FaultControl::at(&self.folder(name).join("faults"))
    }

    fn settings(&self) -> Settings {
        self.machine.server_env()
    }

    pub(crate) fn start(&self, name: &str) -> Result<()> {
        self.cluster.start_process_with_env(name, Build::This, &self.settings())
    }

    /// Remembers a corruption, to undo it if the process later rejects its volume.
    pub(crate) fn remember_damage(&self, name: &str, damage: Damage) {
        self.damaged.borrow_mut().push((name.to_owned(), damage));
    }

    /// Restarts every process that has exited or reports that it needs a restart.
    fn restart_failed(&self, status: Option<&GetStatusResponse>) -> Result<Vec<String>> {
        let mut restarted = Vec::new();
        for process in &self.processes {
            let name = &process.name;
            let node = status.and_then(|it| it.nodes.iter().find(|it| it.id == process.id));
            let needs_restart = node.is_some_and(|it| it.fault.contains(NEEDS_RESTART));
            if needs_restart && !self.was_just_restarted(name) && self.cluster.is_child(name) {
                self.cluster.kill_child(name)?;
                self.restarted.borrow_mut().insert(name.clone(), Instant::now());
            }
            let ended = match self.cluster.is_child(name) {
                true => self.cluster.ended(name)?.map(|status| status.code()),
                false => Some(None),
            };
            let Some(code) = ended else { continue };
            if code == Some(EXIT_VOLUME) {
                for (_, damage) in self.damaged.borrow().iter().filter(|it| it.0 == *name) {
                    println!("  {name} refuses its volume: {} is put back", damage.path.display());
                    damage.undo()?;
                }
            }
            self.start(name)?;
            restarted.push(name.clone());
        }
        Ok(restarted)
    }

    /// Whether the process was restarted so recently that the status may still show its old fault.
    fn was_just_restarted(&self, name: &str) -> bool {
        self.restarted.borrow().get(name).is_some_and(|it| it.elapsed() < REPORT_DELAY)
    }

    /// A session of alice through the proxies, with its own state directory and this chunk route.
    pub(crate) fn session(&self, client: &str, path: ChunkRoute) -> Result<Session> {
        let state = self.session.1.load()?;
        let state_dir = self.cluster.work_dir()?.join(client);
        let _context = self.runtime.enter();
        Ok(Session::resume_with_route(state, &StateDir::at(state_dir), path)?)
    }

    /// A files API client for bob, through the proxies.
    pub(crate) fn custody(&self, client: usize, ledger: &Arc<Ledger>) -> FilesApiClient {
        let _context = self.runtime.enter();
        let address = format!("{PROXY}:{}", self.process("gateway").port);
        let channel = channel(&self.cluster, &address);
        FilesApiClient::new(channel, self.token.clone(), client, ledger)
    }

    /// The cluster's status, with a short timeout.
    fn status(&self, session: &Session) -> Result<GetStatusResponse> {
        let request = async { tokio::time::timeout(STATUS_TIMEOUT, session.status()).await };
        Ok(self.runtime.block_on(request).context("the status call timed out")??)
    }

    /// The process that leads the metadata group.
    pub(crate) fn leader(&self) -> Result<String> {
        let session = self.session("who leads", ChunkRoute::Gateway)?;
        wait_for("a leader", || {
            let Ok(status) = self.status(&session) else { return Ok(None) };
            let leader = status.members.iter().find(|it| it.leader);
            let process = leader.and_then(|it| self.processes.iter().find(|own| own.id == it.id));
            Ok(process.map(|it| it.name.clone()))
        })
    }

    /// Waits until the cluster is healthy, restarting processes that exit. Returns the time taken.
    pub(crate) fn wait_until_healthy(&self) -> Result<Duration> {
        let began = Instant::now();
        let session = self.session("watcher", ChunkRoute::Gateway)?;
        let mut starts = self.restart_failed(None)?.len();
        loop {
            let status = self.status(&session);
            let why = match &status {
                Ok(status) => match health_problem(status) {
                    None => return Ok(began.elapsed()),
                    Some(why) => why,
                },
                Err(error) => format!("{error:#}"),
            };
            if began.elapsed() > RECOVERY_TIMEOUT {
                bail!("not green after {} s: {why}\n{}", RECOVERY_TIMEOUT.as_secs(), self.logs());
            }
            let restarted = self.restart_failed(status.as_ref().ok())?;
            starts += restarted.len();
            ensure!(starts <= STARTS_MAX, "{restarted:?} keep exiting: {why}\n{}", self.logs());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The last lines of every log.
    pub(crate) fn logs(&self) -> String {
        let mut text = String::new();
        for process in &self.processes {
            let log = self.cluster.log(&process.name).unwrap_or_default();
            let lines: Vec<&str> =
                log.lines().filter(|it| !it.contains("openraft")).rev().take(10).collect();
            text += &format!("--- {}\n", process.name);
            for line in lines.iter().rev() {
                text += &format!("{line}\n");
            }
        }
        text
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        // The directories are removed with the cluster, but mounts must be undone.
        let _ = self.clear();
    }
}

/// The reason why the cluster is unhealthy, if it is.
fn health_problem(status: &GetStatusResponse) -> Option<String> {
    if !status.members.iter().any(|it| it.leader) {
        return Some("there is no leader".to_owned());
    }
    if let Some(member) = status.members.iter().find(|it| !it.reachable || !it.voter) {
        return Some(format!("member {} is not there", member.id));
    }
    let node = status.nodes.iter().find(|it| {
        !it.reachable || it.missing_chunks > 0 || it.quarantined_chunks > 0 || !it.fault.is_empty()
    });
    node.map(|node| {
        format!(
            "node {}: reachable {}, missing {}, quarantined {}, fault {:?}",
            node.id, node.reachable, node.missing_chunks, node.quarantined_chunks, node.fault
        )
    })
}

/// Clones a session state by saving and reloading it, because each session consumes one.
fn clone_state(
    file: &SessionFile,
    state: &coffer_client::SessionState,
) -> Result<coffer_client::SessionState> {
    file.save(state)?;
    Ok(file.load()?)
}

fn processes(cluster: &Cluster) -> Result<Vec<Process>> {
    let text = fs::read(cluster.cluster_dir().join("cluster.json"))?;
    let cluster_json: Value = serde_json::from_slice(&text)?;
    let listed = cluster_json["processes"].as_array().context("cluster.json lists processes")?;
    let process = |(number, it): (usize, &Value)| {
        let text = |key: &str| it[key].as_str().unwrap_or_default().to_owned();
        let address: std::net::SocketAddr = text("address").parse()?;
        Ok(Process { name: text("name"), number: number + 1, id: text("id"), port: address.port() })
    };
    listed.iter().enumerate().map(process).collect()
}

fn path_of(path: &Path) -> Result<&str> {
    path.to_str().context("the path is text")
}

/// Copies a directory's contents, preserving times and modes.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    run("cp", &["-a", "--", &format!("{}/.", path_of(from)?), path_of(to)?])
}

fn run(program: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(program).args(args).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {args:?}: {stderr}");
    Ok(())
}
