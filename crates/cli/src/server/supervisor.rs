//! Starts and stops the servers of a local cluster, as child processes or as runtimes in this process. Either way, each
//! server has its own directory, configuration and log, and shuts down gracefully.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use coffer_service::observe::telemetry::{LogFormat, ScopedLogger};
use coffer_service::process::shutdown::Shutdown;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::context::BLOCKING_THREADS_MAX;
use crate::provision::bootstrap::{Process, Role, config_file};
use crate::server::dev::folder::recreate_if_lost;
use crate::server::roles::{DIE_WITH_PARENT, Server};
use crate::ui::logging::LogArgs;
use crate::ui::output;

/// Grace period before a server is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Shutdown timeout for a server's runtime after the server has returned.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Worker threads per in-process server.
const WORKER_THREADS: usize = 2;

/// Whether the servers run as child processes or as threads of this process.
#[derive(Clone, Debug)]
pub(crate) enum Kind {
    /// Holds the path of the executable.
    Processes(PathBuf),
    Threads,
}

impl Kind {
    pub(crate) fn processes() -> Result<Self> {
        let binary = std::env::current_exe().context("cannot locate the coffer executable")?;
        Ok(Self::Processes(binary))
    }
}

/// Starts the servers of the cluster in `dir`.
#[derive(Clone, Debug)]
pub(crate) struct Starter {
    pub(crate) kind: Kind,
    pub(crate) dir: PathBuf,
    pub(crate) logging: LogArgs,
}

pub(crate) struct Running {
    pub(crate) process: Process,
    handle: Handle,
}

enum Handle {
    Process(Child),
    Threads { shutdown: Shutdown, ended: oneshot::Receiver<Result<()>>, how: Option<String> },
}

impl Starter {
    /// Starts one server. A later startup failure is reported by [`Running::ended`].
    pub(crate) fn start(&self, process: &Process) -> Result<Running> {
        let process = &recreate_if_lost(&self.dir, process)?;
        let folder = self.dir.join(&process.name);
        let log = log_of(&self.dir, &process.name);
        let log = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("cannot write {}", log.display()))?;
        let pid = folder.join("pid");
        let handle = match &self.kind {
            Kind::Processes(binary) => {
                let child = self.spawn(binary, process, log)?;
                if let Some(id) = child.id() {
                    std::fs::write(pid, id.to_string())?;
                }
                Handle::Process(child)
            }
            Kind::Threads => {
                // Remove a stale PID file: an in-process server cannot be signalled.
                let _ = std::fs::remove_file(pid);
                self.run_in_process(process, log)?
            }
        };
        Ok(Running { process: process.clone(), handle })
    }

    fn spawn(&self, binary: &Path, process: &Process, log: File) -> Result<Child> {
        let mut command = Command::new(binary);
        command.arg(process.role.name()).arg("--config");
        command.arg(config_file(&self.dir, &process.name)).arg("--log").arg(&self.logging.log);
        if let Some(collector) = self.logging.collector() {
            command.arg("--otlp").arg(collector);
        }
        command
            .env(DIE_WITH_PARENT, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // With its own process group, the child misses Ctrl-C, so the parent can stop the servers in order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", process.name))
    }

    fn run_in_process(&self, process: &Process, log: File) -> Result<Handle> {
        let name = &process.name;
        let server = Server::read(process.role, Some(&config_file(&self.dir, name)))?;
        let otlp = server.otlp(&self.logging);
        let (logger, telemetry) =
            ScopedLogger::start(LogFormat::Text, &self.logging.log, log, otlp.as_ref())?;
        let thread_logger = logger.clone();
        let runtime = Builder::new_multi_thread()
            .worker_threads(WORKER_THREADS)
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_name(name)
            .on_thread_start(move || thread_logger.enter())
            .enable_all()
            .build()
            .with_context(|| format!("cannot start the threads of {name}"))?;
        let shutdown = Shutdown::new();
        let (result_sender, ended) = oneshot::channel();
        let stopping = shutdown.clone();
        thread::Builder::new().name(name.clone()).spawn(move || {
            logger.enter();
            let outcome = runtime.block_on(async {
                let outcome = tokio::spawn(server.run(stopping)).await;
                telemetry.stop().await;
                outcome.unwrap_or_else(|panic| Err(anyhow!("panicked: {panic}")))
            });
            if let Err(error) = &outcome {
                tracing::error!("{}", output::chain(error));
            }
            // Shut the runtime down before reporting, so that a restart finds the files released.
            runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            let _ = result_sender.send(outcome);
        })?;
        Ok(Handle::Threads { shutdown, ended, how: None })
    }
}

impl Running {
    pub(crate) fn pid(&self) -> Option<u32> {
        match &self.handle {
            Handle::Process(child) => child.id(),
            Handle::Threads { .. } => None,
        }
    }

    /// Waits for the server to exit and returns its exit status or error as text. May be called repeatedly.
    pub(crate) async fn ended(&mut self) -> String {
        match &mut self.handle {
            Handle::Process(child) => match child.wait().await {
                Ok(status) => status.to_string(),
                Err(error) => error.to_string(),
            },
            Handle::Threads { ended, how, .. } => match how {
                Some(how) => how.clone(),
                None => {
                    let description = match ended.await {
                        Ok(Ok(())) => "stopped".to_owned(),
                        Ok(Err(error)) => output::chain(&error),
                        Err(_) => "panicked".to_owned(),
                    };
                    how.insert(description).clone()
                }
            },
        }
    }

    fn request_stop(&self) {
        match &self.handle {
            Handle::Process(_) => self.signal(Signal::TERM),
            Handle::Threads { shutdown, .. } => shutdown.request("the cluster is stopping"),
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            // The process may already have exited.
            let _ = kill_process(pid, signal);
        }
    }

    async fn stop(mut self) {
        let waited = tokio::time::timeout(STOP_TIMEOUT, self.ended()).await;
        if waited.is_ok() {
            return;
        }
        let name = self.process.name.clone();
        match self.handle {
            Handle::Process(_) => {
                tracing::warn!(name, "did not stop in time; killed");
                self.signal(Signal::KILL);
                self.ended().await;
            }
            // Threads cannot be killed; they end with this process.
            Handle::Threads { .. } => tracing::warn!(name, "did not stop in time"),
        }
    }
}

pub(crate) fn log_of(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("log")
}

/// Stops the gateway, then the storage nodes, then the members, so that each can drain while its dependencies still
/// run.
pub(crate) async fn stop_all(running: Vec<Running>) {
    let order = [Role::Gateway, Role::Storage, Role::Metadata];
    let mut groups: [Vec<Running>; 3] = Default::default();
    for running in running {
        let index = order.iter().position(|role| *role == running.process.role).unwrap_or(0);
        groups[index].push(running);
    }
    for group in groups {
        group.iter().for_each(Running::request_stop);
        for running in group {
            running.stop().await;
        }
    }
}
