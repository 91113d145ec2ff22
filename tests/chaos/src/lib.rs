//! Test harness for clusters of real processes.
//!
//! A [`Cluster`] is `coffer dev` in a temporary directory: three metadata members, three storage nodes and a gateway,
//! each a process on loopback. A test can stop single processes and restart them with another [`Build`] or environment.
//! Dropping the cluster kills all its processes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

mod engine;
pub mod faults;
pub mod garage;
pub mod mount;
pub mod networks;

/// Timeout of [`wait_for`].
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Long waits for an expensive condition, such as one that starts a process, back off to this interval.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The `coffer` binary in the test's target directory.
pub fn coffer_binary() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let target =
        test.parent().and_then(Path::parent).context("tests are in target/<profile>/deps")?;
    let binary = target.join("coffer");
    ensure!(binary.exists(), "{} is missing: run `cargo build -p coffer` first", binary.display());
    Ok(binary)
}

/// Records that a check cannot run on this machine. See `scripts/lib/skip`.
pub fn skip(name: &str, reason: &str) -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/lib/skip");
    ensure!(Command::new(script).args([name, reason]).status()?.success(), "cannot record a skip");
    Ok(())
}

/// Log lines that mark a server as ready.
const READY_LINES: [&str; 3] = ["the member runs", "storage node serving", "gateway serving"];

/// The build of `coffer` to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// The build under test.
    This,
    /// The commit in `tests/chaos/previous`, built by `scripts/build/previous-build`.
    Previous,
    /// The commit in `tests/chaos/unsigned`, a release whose members do not sign their answers.
    Unsigned,
}

impl Build {
    /// The commit of an earlier release.
    pub const fn commit(self) -> Option<&'static str> {
        match self {
            Self::This => None,
            Self::Previous => Some(include_str!("../previous").trim_ascii()),
            Self::Unsigned => Some(include_str!("../unsigned").trim_ascii()),
        }
    }

    /// The path of the build's binary.
    pub fn binary(self) -> Result<PathBuf> {
        let this = coffer_binary()?;
        let Some(commit) = self.commit() else { return Ok(this) };
        let target = this.ancestors().nth(2).context("binaries are in target/<profile>")?;
        let binary = target.join("previous").join(commit).join("coffer");
        ensure!(
            binary.exists(),
            "{} is missing: run `scripts/build/previous-build {commit}` first",
            binary.display()
        );
        ensure!(binary.canonicalize()? != this, "{} links to this build", binary.display());
        Ok(binary)
    }
}

pub struct Cluster {
    dir: TempDir,
    runtime: TempDir,
    dev: Option<Child>,
    /// Processes that are children of the test, not of `coffer dev`.
    children: Mutex<BTreeMap<String, Child>>,
    /// For each child process, the number of ready lines in its log at its last start.
    ready_counts: Mutex<BTreeMap<String, usize>>,
    build: Build,
    restart_after: u32,
    settings: Vec<(String, String)>,
    processes: bool,
    /// `host:port` of the gateway.
    pub address: String,
}

impl Cluster {
    /// Starts a new cluster and waits until it serves.
    pub fn start() -> Result<Self> {
        Self::start_with(0)
    }

    /// As [`Self::start`], but dead processes are restarted after `restart_after` seconds (0: never).
    pub fn start_with(restart_after: u32) -> Result<Self> {
        Self::start_with_env(restart_after, &[])
    }

    /// As [`Self::start_with`], with environment variables for every process.
    pub fn start_with_env(restart_after: u32, settings: &[(&str, &str)]) -> Result<Self> {
        Self::bootstrap(Build::This, true, restart_after, settings)
    }

    /// As [`Self::start`], with all servers in one process, so none can be killed or signalled alone.
    pub fn start_in_one_process() -> Result<Self> {
        Self::bootstrap(Build::This, false, 0, &[])
    }

    /// As [`Self::start`], with the given build.
    pub fn start_with_build(build: Build) -> Result<Self> {
        Self::bootstrap(build, true, 0, &[])
    }

    fn bootstrap(
        build: Build,
        processes: bool,
        restart_after: u32,
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("coffer-chaos").tempdir()?;
        // Use tmpfs, because the client stores session files only in memory.
        let runtime = tempfile::Builder::new().prefix("coffer-chaos").tempdir_in("/dev/shm")?;
        let settings =
            settings.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let mut cluster = Self {
            dir,
            runtime,
            dev: None,
            children: Mutex::default(),
            ready_counts: Mutex::default(),
            build,
            restart_after,
            settings,
            processes,
            address: String::new(),
        };
        cluster.start_again()?;
        Ok(cluster)
    }

    /// Sets whether each server gets its own process at the next start.
    pub fn set_separate_processes(&mut self, processes: bool) {
        self.processes = processes;
    }

    /// Starts all processes on the existing directories.
    pub fn start_again(&mut self) -> Result<()> {
        ensure!(self.dev.is_none(), "the cluster is already running");
        let mut dev = Command::new(self.build.binary()?)
            .arg("dev")
            .args(self.processes.then_some("--processes"))
            .args(["--listen", "127.0.0.1:0", "--restart-after"])
            .arg(self.restart_after.to_string())
            .arg("--dir")
            .arg(self.cluster_dir())
            .envs(self.settings.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .context("cannot start `coffer dev`")?;
        let lines = BufReader::new(dev.stdout.take().context("its output is piped")?).lines();
        self.dev = Some(dev);
        let mut ready = false;
        let mut rest = lines;
        for line in rest.by_ref() {
            let line = line?;
            ready |= line.starts_with("ready after");
            if let Some(address) = line.trim().strip_prefix("address") {
                self.address = address.trim().to_owned();
            }
            if line.starts_with("Ctrl-C") {
                break;
            }
        }
        ensure!(ready, "the cluster did not become ready");
        // Keep draining the pipe, or `coffer dev` would block when it is full.
        thread::spawn(move || rest.for_each(drop));
        Ok(())
    }

    /// Sets the build of the client, and of the servers from their next start.
    pub fn set_build(&mut self, build: Build) {
        self.build = build;
    }

    /// The directory with all servers' configuration and data.
    pub fn cluster_dir(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// A directory for the test's own files.
    pub fn work_dir(&self) -> Result<PathBuf> {
        let work = self.dir.path().join("work");
        fs::create_dir_all(&work)?;
        Ok(work)
    }

    /// The path of the CA certificate.
    pub fn authority(&self) -> PathBuf {
        self.cluster_dir().join("ca.pem")
    }

    pub fn processes(&self) -> Result<Vec<String>> {
        let text = fs::read(self.cluster_dir().join("cluster.json"))?;
        let cluster_json: Value = serde_json::from_slice(&text)?;
        let processes =
            cluster_json["processes"].as_array().context("cluster.json lists processes")?;
        Ok(processes.iter().filter_map(|it| it["name"].as_str().map(str::to_owned)).collect())
    }

    /// Names of the metadata members, in the order of their ids.
    pub fn members(&self) -> Result<Vec<String>> {
        let text = fs::read(self.cluster_dir().join("cluster.json"))?;
        let cluster_json: Value = serde_json::from_slice(&text)?;
        let processes =
            cluster_json["processes"].as_array().context("cluster.json lists processes")?;
        // IDs are fixed-length hexadecimal, so they sort correctly as text.
        let text =
            |process: &Value, key: &str| process[key].as_str().unwrap_or_default().to_owned();
        let mut members: Vec<(String, String)> =
            processes.iter().map(|process| (text(process, "id"), text(process, "name"))).collect();
        members.retain(|(_, name)| name.starts_with("metadata"));
        members.sort();
        Ok(members.into_iter().map(|(_, name)| name).collect())
    }

    pub fn pid(&self, name: &str) -> Result<Pid> {
        let text = fs::read_to_string(self.cluster_dir().join(name).join("pid"))?;
        Pid::from_raw(text.trim().parse()?).context("a process id is not zero")
    }

    pub fn signal(&self, name: &str, signal: Signal) -> Result<()> {
        kill_process(self.pid(name)?, signal).with_context(|| format!("cannot signal {name}"))
    }

    /// Sends SIGKILL to one process.
    pub fn kill(&self, name: &str) -> Result<()> {
        self.signal(name, Signal::KILL)
    }

    /// Sends SIGTERM to one process and waits for it to exit. Automatic restart must be off; use
    /// [`Self::start_process`].
    pub fn stop_process(&self, name: &str) -> Result<()> {
        ensure!(self.restart_after == 0, "`coffer dev` would start {name} again");
        let pid = self.pid(name)?;
        kill_process(pid, Signal::TERM).with_context(|| format!("cannot stop {name}"))?;
        let children = self.children().remove(name);
        match children {
            Some(mut child) => {
                let status = wait_for(&format!("{name} to stop"), || Ok(child.try_wait()?));
                let status = status.inspect_err(|_| drop(child.kill()))?;
                ensure!(status.success(), "{name} ended with {status}");
                Ok(())
            }
            None => wait_for(&format!("{name} to stop"), || Ok(is_gone(pid).then_some(()))),
        }
    }

    /// Starts a stopped process with this build. It dies with the calling thread.
    pub fn start_process(&self, name: &str, build: Build) -> Result<()> {
        self.start_process_with_env(name, build, &[])
    }

    /// As [`Self::start_process`], with extra environment variables.
    pub fn start_process_with_env(
        &self,
        name: &str,
        build: Build,
        settings: &[(String, String)],
    ) -> Result<()> {
        let (role, _) = name.split_once('-').unwrap_or((name, ""));
        let folder = self.cluster_dir().join(name);
        self.lock_ready_counts().insert(name.to_owned(), self.ready_count(name));
        let log = fs::File::options().create(true).append(true).open(folder.join("log"))?;
        let child = Command::new(build.binary()?)
            .arg(role)
            .arg("--config")
            .arg(folder.join("config.toml"))
            .env("COFFER_DIE_WITH_PARENT", std::process::id().to_string())
            .envs(self.settings.iter().map(|(key, value)| (key, value)))
            .envs(settings.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        fs::write(folder.join("pid"), child.id().to_string())?;
        if let Some(mut previous) = self.children().insert(name.to_owned(), child) {
            previous.kill()?;
            previous.wait()?;
            bail!("{name} was already running");
        }
        Ok(())
    }

    /// Waits for a process that the test started to exit.
    pub fn wait_process(&self, name: &str) -> Result<ExitStatus> {
        let mut child =
            self.children().remove(name).context("the test did not start this process")?;
        let status = wait_for(&format!("{name} to end"), || Ok(child.try_wait()?));
        status.inspect_err(|_| drop(child.kill()))
    }

    /// The exit status of a process that the test started, if it has exited.
    pub fn ended(&self, name: &str) -> Result<Option<ExitStatus>> {
        let mut children = self.children();
        let child = children.get_mut(name).context("the test did not start this process")?;
        let status = child.try_wait()?;
        if status.is_some() {
            children.remove(name);
        }
        Ok(status)
    }

    /// Whether the test started this process and has not yet reaped it.
    pub fn is_child(&self, name: &str) -> bool {
        self.children().contains_key(name)
    }

    /// Sends SIGKILL to a process that the test started, and reaps it.
    pub fn kill_child(&self, name: &str) -> Result<()> {
        let mut child =
            self.children().remove(name).context("the test did not start this process")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// A process's log, across all its restarts.
    pub fn log(&self, name: &str) -> Result<String> {
        Ok(fs::read_to_string(self.cluster_dir().join(name).join("log"))?)
    }

    /// The number of ready lines in a process's log.
    pub fn ready_count(&self, name: &str) -> usize {
        let log = self.log(name).unwrap_or_default();
        log.lines().filter(|line| READY_LINES.iter().any(|marker| line.contains(marker))).count()
    }

    /// Whether a process has logged a ready line since the test started it. True if the test did not start it.
    pub fn is_serving(&self, name: &str) -> bool {
        let before = self.lock_ready_counts().get(name).copied();
        before.is_none_or(|before| self.ready_count(name) > before)
    }

    fn lock_ready_counts(&self) -> MutexGuard<'_, BTreeMap<String, usize>> {
        self.ready_counts.lock()
    }

    fn children(&self) -> MutexGuard<'_, BTreeMap<String, Child>> {
        self.children.lock()
    }

    /// Sends SIGKILL to every process, including `coffer dev`.
    pub fn kill_everything(&mut self) -> Result<()> {
        // The PID of a dead process may have been reused, so check its command line.
        let folder = self.dir.path().file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_ours = |pid: &Pid| {
            let command = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero()));
            command.is_ok_and(|it| lossy(&it).contains(&folder))
        };
        let names = self.processes().unwrap_or_default().into_iter();
        let pids = names.filter_map(|name| self.pid(&name).ok());
        let pids: Vec<Pid> = pids.filter(is_ours).collect();
        for (_, mut child) in std::mem::take(&mut *self.children()) {
            child.kill()?;
            child.wait()?;
        }
        if let Some(mut dev) = self.dev.take() {
            dev.kill()?;
            dev.wait()?;
        }
        for pid in &pids {
            // Some may already be dead, or die with their parent.
            let _ = kill_process(*pid, Signal::KILL);
        }
        wait_for("all processes to be gone", || Ok(pids.iter().copied().all(is_gone).then_some(())))
    }

    /// Stops the cluster as Ctrl-C does.
    pub fn stop(&mut self) -> Result<()> {
        // Stop in the order of `coffer dev`: gateway, storage nodes, members. Names sort that way except for the
        // members.
        let mut children: Vec<String> = self.children().keys().cloned().collect();
        children.sort_by_key(|name| name.starts_with("metadata"));
        for name in children {
            self.stop_process(&name)?;
        }
        let Some(mut dev) = self.dev.take() else { return Ok(()) };
        let pid = Pid::from_raw(i32::try_from(dev.id())?).context("a process id is not zero")?;
        kill_process(pid, Signal::INT)?;
        let status = dev.wait()?;
        ensure!(status.success(), "`coffer dev` ended with {status}");
        Ok(())
    }

    /// Runs `coffer` as `user`, without checking its exit status.
    pub fn run(&self, user: &str, args: &[&str]) -> Result<Output> {
        self.run_with_input(user, args, None)
    }

    /// As [`Self::run`], with extra environment variables.
    pub fn run_with_env(
        &self,
        user: &str,
        args: &[&str],
        settings: &[(String, String)],
    ) -> Result<Output> {
        let mut command = self.command(user, args)?;
        command.envs(settings.iter().map(|(key, value)| (key, value)));
        command.stdin(Stdio::null()).output().context("cannot run `coffer`")
    }

    /// Runs the `coffer` program as `user` with standard input from a file.
    pub fn run_with_input(
        &self,
        user: &str,
        args: &[&str],
        input: Option<&Path>,
    ) -> Result<Output> {
        let stdin = match input {
            Some(path) => fs::File::open(path)?.into(),
            None => Stdio::null(),
        };
        self.command(user, args)?.stdin(stdin).output().context("cannot run `coffer`")
    }

    /// Starts the `coffer` program as `user` and does not wait for it.
    pub fn spawn(&self, user: &str, args: &[&str]) -> Result<Child> {
        let mut command = self.command(user, args)?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().context("cannot run `coffer`")
    }

    /// As [`Self::spawn`], with standard output and error piped.
    pub fn spawn_piped(&self, user: &str, args: &[&str]) -> Result<Child> {
        let mut command = self.command(user, args)?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().context("cannot run `coffer`")
    }

    /// As [`Self::spawn_piped`], with standard input piped too.
    pub fn spawn_with_stdin(&self, user: &str, args: &[&str]) -> Result<Child> {
        let mut command = self.command(user, args)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().context("cannot run `coffer`")
    }

    /// A `coffer` command with the environment for `user`.
    pub fn command(&self, user: &str, args: &[&str]) -> Result<Command> {
        self.command_with_build(self.build, user, args)
    }

    fn command_with_build(&self, build: Build, user: &str, args: &[&str]) -> Result<Command> {
        let runtime = self.runtime.path().join(user);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&runtime)?;
        let mut command = Command::new(build.binary()?);
        command
            .args(args)
            .env("COFFER_SERVER", &self.address)
            .env("COFFER_CA", self.authority())
            .env("COFFER_PASSWORD", password(user))
            .env("XDG_RUNTIME_DIR", runtime)
            .env("XDG_STATE_HOME", self.dir.path().join("state").join(user));
        Ok(command)
    }

    /// Runs `coffer` as `user` and returns its standard output. Fails on a non-zero exit status.
    pub fn coffer(&self, user: &str, args: &[&str]) -> Result<String> {
        self.coffer_with_build(self.build, user, args)
    }

    /// As [`Self::coffer`], with the given build.
    pub fn coffer_with_build(&self, build: Build, user: &str, args: &[&str]) -> Result<String> {
        let mut command = self.command_with_build(build, user, args)?;
        let output = command.stdin(Stdio::null()).output().context("cannot run `coffer`")?;
        if !output.status.success() {
            let (out, err) = (lossy(&output.stdout), lossy(&output.stderr));
            bail!("coffer {} ended with {}\n{out}{err}", args.join(" "), output.status);
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// `coffer status --json`.
    pub fn status(&self, user: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.coffer(user, &["status", "--json"])?)?)
    }

    /// Waits until all members are reachable voters with a leader, all storage nodes are reachable, and no replica is
    /// missing.
    pub fn wait_until_healthy(&self, user: &str) -> Result<()> {
        // The status may not yet reflect a restart, so wait for the ready lines first.
        let started: Vec<String> = self.children().keys().cloned().collect();
        wait_for("restarted processes to be ready", || {
            Ok(started.iter().all(|name| self.is_serving(name)).then_some(()))
        })?;
        wait_for("the cluster to be healthy", || {
            let output = self.run(user, &["status", "--json"])?;
            let Ok(status) = serde_json::from_slice::<Value>(&output.stdout) else {
                return Ok(None);
            };
            let (Some(members), Some(nodes)) =
                (status["members"].as_array(), status["nodes"].as_array())
            else {
                return Ok(None);
            };
            let is_healthy =
                members.iter().all(|it| it["reachable"] == true && it["voter"] == true)
                    && members.iter().any(|it| it["leader"] == true)
                    && nodes.iter().all(|it| it["reachable"] == true && it["missing_chunks"] == 0);
            Ok(is_healthy.then_some(()))
        })
    }

    /// The name of the process that leads the metadata group.
    pub fn leader(&self, user: &str) -> Result<String> {
        let status = self.status(user)?;
        let members = status["members"].as_array().context("status lists members")?;
        let leader = members.iter().find(|member| member["leader"] == true);
        let id = leader.and_then(|member| member["id"].as_str()).context("there is no leader")?;
        let cluster_json: Value =
            serde_json::from_slice(&fs::read(self.cluster_dir().join("cluster.json"))?)?;
        let processes =
            cluster_json["processes"].as_array().context("cluster.json lists processes")?;
        let process = processes.iter().find(|process| process["id"] == id);
        let name = process.and_then(|process| process["name"].as_str());
        Ok(name.context("the leader is one of our processes")?.to_owned())
    }

    /// A process's peak resident set size, in bytes.
    pub fn peak_memory(&self, name: &str) -> Result<u64> {
        peak_memory(self.pid(name)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The directories are deleted anyway, so no graceful shutdown is needed.
        let _ = self.kill_everything();
    }
}

/// Whether a process and all its threads have exited. A zombie counts as exited.
fn is_gone(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()));
    status.map_or(true, |status| {
        let value = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key));
            line.map(|value| value.trim().to_owned()).unwrap_or_default()
        };
        value("State:").starts_with(['Z', 'X']) && value("Threads:") == "1"
    })
}

/// The password of a test user.
pub fn password(user: &str) -> String {
    format!("the password of {user}")
}

/// Deterministic pseudo-random bytes: Xorshift64 (Marsaglia, 2003).
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    // Spread out consecutive seeds.
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// A process's peak resident set size, in bytes.
pub fn peak_memory(pid: Pid) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("VmHWM")?;
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib * 1024)
}

/// Polls `condition` until it returns a value. Fails after [`WAIT_TIMEOUT`].
pub fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let began = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(value) = condition()? {
            return Ok(value);
        }
        ensure!(began.elapsed() < WAIT_TIMEOUT, "waited {} s for {what}", WAIT_TIMEOUT.as_secs());
        let backoff = (began.elapsed() / 5).min(polled.elapsed() * 5);
        thread::sleep(backoff.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
