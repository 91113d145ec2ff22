//! A simulated pod: one process, isolated like a container and probed like a kubelet would.
//!
//! The process has its own network, mount, PID, UTS and cgroup namespaces, a root with only the image and its volumes,
//! and the user, capabilities and limits of its [`Plan`].

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::{coffer_binary, wait_for};
use coffer_service::process::health::{ALIVE, READY};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{Gid, Uid};
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinHandle;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::node::{DOMAIN, Entry, HOST, Node};
use super::plan::{Mount, Plan, ProbeSpec, ProjectedFile, VolumeSource};
use super::rendered::NAMESPACE;

/// The image's entry point.
const PROGRAM: &str = "/usr/local/bin/coffer";
/// The directory in the image for `setpriv` and its libraries, which drop privileges before `coffer` starts.
const LAUNCHER_DIR: &str = ".start";
/// Polling interval for measuring the time until a process is ready.
const MEASURE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum consecutive probe failures while the process's own health check passes. One such failure can occur when the
/// process hands over its health port after startup.
const CONTRADICTIONS_MAX: u32 = 3;
/// The container's termination message file.
const TERMINATION_LOG: &str = "/dev/termination-log";
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The combined CPU weight of all pods, as a multiple of one thread's. A cgroup gets one thread's weight by default, so
/// ten pods would starve on a busy machine.
const CPU_WEIGHT_THREADS: u32 = 16;

/// Runs in the node's namespace: creates a veth pair on the bridge, then the pod's namespaces.
const NODE_SCRIPT: &str = r#"
ip link add name "$LINK" type veth peer name "$LINK-p"
ip link set "$LINK" master bridge up
exec unshare --net --uts --ipc --mount --propagation private sh -euc "$INSIDE" sh "$@"
"#;

/// Runs in the pod's namespaces: sets up the interface, root and volumes, then creates the container's namespaces.
const POD_SCRIPT: &str = r#"
nsenter --net="/proc/$NODE/ns/net" ip link set "$LINK-p" netns $$
ip link set lo up
ip link set "$LINK-p" name eth0
ip address add "$ADDRESS/16" dev eth0
ip link set eth0 up
ip route add default via "$GATEWAY"
echo "$POD" > /proc/sys/kernel/hostname
for group in $JOIN; do echo $$ > "$group/cgroup.procs"; done
eval "$MOUNTS"
exec unshare --cgroup --pid --fork --kill-child sh -euc "$CONTAINER" sh "$@"
"#;

/// Runs in the container's namespaces: mounts `/proc`, which needs the new PID namespace.
const CONTAINER_SCRIPT: &str = r#"
mount -t proc -o nosuid,nodev,noexec proc "$ROOT/proc"
mount -o "remount,$ROOT_MODE" "$ROOT"
exec "$@"
"#;

/// The unpacked container image.
pub(crate) struct Image {
    dir: PathBuf,
    /// The file name of the dynamic linker in [`LAUNCHER_DIR`].
    linker: String,
}

impl Image {
    /// Copies the program and its shared libraries, as deploy/docker/make-image does.
    pub(crate) fn pack(dir: &Path) -> Result<Self> {
        let program = coffer_binary()?;
        let to = dir.join(PROGRAM.trim_start_matches('/'));
        fs::create_dir_all(to.parent().context("the path has a parent")?)?;
        fs::copy(&program, &to)?;
        for library in libraries(&program)? {
            let to = dir.join(library.trim_start_matches('/'));
            fs::create_dir_all(to.parent().context("the path has a parent")?)?;
            fs::copy(&library, to)?;
        }
        let start = dir.join(LAUNCHER_DIR);
        fs::create_dir(&start)?;
        let setpriv = found("setpriv")?;
        let needed = libraries(&setpriv)?;
        for path in needed.iter().map(Path::new).chain([setpriv.as_path()]) {
            fs::copy(path, start.join(path.file_name().context("it has a name")?))?;
        }
        let linker = needed.iter().filter_map(|path| path.rsplit('/').next());
        let linker = linker.into_iter().find(|name| name.starts_with("ld-")).context("a linker")?;
        Ok(Self { dir: dir.to_owned(), linker: linker.to_owned() })
    }
}

/// The paths of a program's shared libraries.
fn libraries(program: &Path) -> Result<Vec<String>> {
    let output = Command::new("ldd").arg(program).output().context("cannot run ldd")?;
    ensure!(output.status.success(), "ldd {} fails", program.display());
    let text = String::from_utf8(output.stdout)?;
    let paths = text.lines().filter_map(|line| {
        let line = line.trim();
        let path = line.split_once("=> ").map_or(line, |(_, path)| path);
        path.starts_with('/').then(|| path.split(' ').next().unwrap_or(path).to_owned())
    });
    Ok(paths.collect())
}

/// Finds a program in `PATH`.
pub(crate) fn found(program: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut all = std::env::split_paths(&path).map(|folder| folder.join(program));
    all.find(|it| it.is_file()).with_context(|| format!("there is no {program}"))
}

pub(crate) struct PodContext<'a> {
    pub(crate) node: &'a Node,
    pub(crate) image: &'a Image,
    /// The directory for roots, volumes and logs.
    pub(crate) dir: &'a Path,
    /// The pod's unique serial number.
    pub(crate) number: u32,
}

/// The IP address for a pod's serial number.
pub(crate) fn address_of(number: u32) -> Result<Ipv4Addr> {
    let (high, low) = (number / 250, number % 250);
    Ok(Ipv4Addr::new(10, 77, u8::try_from(high + 1)?, u8::try_from(low + 1)?))
}

pub(crate) struct Pod {
    pub(crate) name: String,
    pub(crate) number: u32,
    /// The StatefulSet, Deployment or Job that owns the pod.
    pub(crate) owner: String,
    /// The revision of the pod's template.
    pub(crate) revision: String,
    /// `None` once the process has exited.
    child: Option<Child>,
    health: Arc<Mutex<Health>>,
    prober: JoinHandle<()>,
    stopping: Option<Stopping>,
    groups: Vec<PathBuf>,
    log: PathBuf,
    /// Writes the log, until the pod's last process exits.
    writer: Option<thread::JoinHandle<()>>,
    entry: Entry,
    plan: Arc<Plan>,
    /// The command prefix that runs a program in the container.
    inside: Vec<String>,
}

#[derive(Clone, Copy)]
struct Stopping {
    since: Instant,
    is_signalled: bool,
}

#[derive(Default)]
struct Health {
    /// When the pod became ready.
    ready: Option<Instant>,
    /// Time from the start until the readiness probe first succeeded.
    first: Option<Duration>,
    /// Time from the start until the process was actually ready.
    ready_after: Option<Duration>,
    /// Why a kubelet would kill the pod.
    fault: Option<String>,
}

impl Pod {
    pub(crate) fn start(
        plan: Plan,
        context: &PodContext<'_>,
        owner: &str,
        revision: &str,
        subdomain: Option<String>,
    ) -> Result<Self> {
        let pod_dir = context.dir.join("pods").join(format!("{}-{}", plan.name, context.number));
        fs::create_dir_all(pod_dir.join("root"))?;
        let address = address_of(context.number)?;
        let groups = create_cgroups(&plan, context.number)?;
        let log = pod_dir.join("log");
        let (output, writer) = log_pipe(&log, &plan)?;
        let mounts = mounts(&plan, context, &pod_dir, &groups)?;
        let mut inside = vec!["env".to_owned(), "-i".to_owned()];
        inside.extend(plan.env.iter().map(|(name, value)| format!("{name}={value}")));
        inside.push(found("chroot")?.display().to_string());
        inside.push(pod_dir.join("root").display().to_string());
        inside.extend(drop_privileges_command(&plan, &context.image.linker));
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "sh", "-euc", NODE_SCRIPT, "sh"])
            .args(&inside)
            .args(&plan.args)
            .env("INSIDE", POD_SCRIPT)
            .env("CONTAINER", CONTAINER_SCRIPT)
            .env("LINK", format!("pod{}", context.number))
            .env("NODE", context.node.holder().to_string())
            .env("ADDRESS", address.to_string())
            .env("GATEWAY", HOST.to_string())
            .env("POD", &plan.name)
            .env("ROOT", pod_dir.join("root"))
            .env("ROOT_MODE", if plan.read_only_root { "ro" } else { "rw" })
            .env(
                "JOIN",
                groups.iter().map(|it| it.display().to_string()).collect::<Vec<_>>().join(" "),
            )
            .env("MOUNTS", mounts)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        let began = Instant::now();
        let child = command.spawn().with_context(|| format!("cannot start {}", plan.name))?;
        let health = Arc::<Mutex<Health>>::default();
        let entry = Entry {
            address,
            labels: plan.labels.clone(),
            subdomain,
            ports: plan.ports.clone(),
            ready: false,
            stopping: None,
        };
        context.node.set_pod(&plan.name, entry.clone());
        let plan = Arc::new(plan);
        let prober = context.node.runtime.spawn(run_probes(
            Arc::clone(&plan),
            address,
            began,
            Arc::clone(&health),
        ));
        Ok(Self {
            name: plan.name.clone(),
            number: context.number,
            owner: owner.to_owned(),
            revision: revision.to_owned(),
            child: Some(child),
            health,
            prober,
            stopping: None,
            groups,
            log,
            writer: Some(writer),
            entry,
            plan,
            inside,
        })
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.health().ready.is_some() && !self.is_stopping()
    }

    /// Whether the pod has been ready for at least `min_ready`.
    pub(crate) fn is_available(&self, min_ready: Duration) -> bool {
        self.is_ready() && self.health().ready.is_some_and(|since| since.elapsed() >= min_ready)
    }

    /// The time until the process was first ready, and the time until its readiness probe first succeeded.
    pub(crate) fn start_times(&self) -> Option<(Duration, Duration)> {
        let health = self.health();
        Some((health.ready_after?, health.first?))
    }

    /// Runs the program in the container, as `kubectl exec` does.
    pub(crate) fn exec(&self, args: &[&str]) -> Result<Output> {
        let process = self.process()?.with_context(|| format!("{} does not run", self.name))?;
        let target = format!("--target={}", process.as_raw_nonzero());
        Command::new("nsenter")
            .args([&target, "--mount", "--net", "--pid", "--ipc", "--uts", "--cgroup", "--"])
            .args(&self.inside)
            .args(args)
            .stdin(Stdio::null())
            .output()
            .context("cannot run nsenter")
    }

    /// Checks against `/proc` that the arguments, environment, user, capabilities, root and listening ports match the
    /// plan.
    pub(crate) fn check(&self) -> Result<()> {
        let process = self.process()?.with_context(|| format!("{} does not run", self.name))?;
        let proc = PathBuf::from(format!("/proc/{}", process.as_raw_nonzero()));
        let plan = &self.plan;
        let words = |file: &str| {
            let bytes = fs::read(proc.join(file))?;
            let text = String::from_utf8(bytes)?;
            anyhow::Ok(text.split_terminator('\0').map(str::to_owned).collect::<Vec<_>>())
        };
        let args: Vec<String> = [PROGRAM.to_owned()].into_iter().chain(plan.args.clone()).collect();
        ensure!(words("cmdline")? == args, "{}: {:?}", self.name, words("cmdline")?);
        let mut env: Vec<String> =
            plan.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut found = words("environ")?;
        env.sort();
        found.sort();
        ensure!(found == env, "{}: {found:?}", self.name);
        let status = fs::read_to_string(proc.join("status"))?;
        let status_field = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
            line.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
                .unwrap_or_default()
        };
        let all = |id: u32| [id; 4].map(|id| id.to_string()).join(" ");
        let groups = plan.fs_group_id.map(|group| group.to_string()).unwrap_or_default();
        let no_capabilities_mask = "0".repeat(16);
        for (key, expected, is_required) in [
            ("Uid", all(plan.user), true),
            ("Gid", all(plan.group), true),
            ("Groups", groups, true),
            ("NoNewPrivs", "1".to_owned(), plan.no_new_privileges),
            ("CapEff", no_capabilities_mask.clone(), plan.no_capabilities),
            ("CapBnd", no_capabilities_mask, plan.no_capabilities),
        ] {
            let found = status_field(key);
            ensure!(!is_required || found == expected, "{}: {key} is {found}", self.name);
        }
        let written = File::create(proc.join("root/written"));
        let is_read_only = written.is_err_and(|it| it.kind() == io::ErrorKind::ReadOnlyFilesystem);
        ensure!(
            is_read_only == plan.read_only_root,
            "{}: the root is read-only: {is_read_only}",
            self.name
        );
        let mut ports = BTreeSet::new();
        for table in ["net/tcp", "net/tcp6"] {
            let table = fs::read_to_string(proc.join(table))?;
            for line in table.lines() {
                let fields: Vec<&str> = line.split_whitespace().collect();
                // 0A is `TCP_LISTEN`.
                if let [_, local, _, "0A", ..] = fields[..] {
                    let port = local.rsplit(':').next().unwrap_or_default();
                    ports.insert(u16::from_str_radix(port, 16)?);
                }
            }
        }
        let expected: BTreeSet<u16> = plan.ports.values().copied().collect();
        ensure!(
            ports == expected,
            "{} listens at {ports:?}, its template has {expected:?}",
            self.name
        );
        for line in self.log().lines() {
            ensure!(
                serde_json::from_str::<serde_json::Value>(line).is_ok(),
                "{}: the log has a line that is not JSON: {line}",
                self.name
            );
        }
        Ok(())
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Starts graceful deletion: SIGTERM follows the `preStop` delay.
    pub(crate) fn stop(&mut self, node: &Node) {
        if self.stopping.is_none() {
            self.stopping = Some(Stopping { since: Instant::now(), is_signalled: false });
            node.expect_still_served(&self.name, &self.entry);
        }
    }

    /// One kubelet sync of the pod. Returns its exit status once it has exited.
    pub(crate) fn poll(&mut self, node: &Node) -> Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { bail!("{} has ended already", self.name) };
        if let Some(status) = child.try_wait()? {
            self.prober.abort();
            self.child = None;
            // Wait until all its output is in the log.
            let _ = self.writer.take().map(thread::JoinHandle::join);
            node.remove_pod(&self.name);
            self.remove_cgroups();
            return Ok(Some(status));
        }
        if let Some(fault) = self.health().fault.clone() {
            bail!("{}: {fault}\n{}", self.name, self.log_tail());
        }
        if let Some(mut stopping) = self.stopping {
            let since = stopping.since.elapsed();
            if since > self.plan.grace {
                bail!("{} is not done after {since:?}\n{}", self.name, self.log_tail());
            }
            if since >= self.plan.pre_stop_delay && !stopping.is_signalled {
                // A terminating pod is not probed.
                self.prober.abort();
                self.signal(Signal::TERM)?;
                stopping.is_signalled = true;
                self.stopping = Some(stopping);
            }
        }
        let ready = self.health().ready.is_some();
        self.entry.ready = ready;
        self.entry.stopping = self.stopping.map(|it| it.since);
        node.set_pod(&self.name, self.entry.clone());
        Ok(None)
    }

    /// The host PID of the container's process.
    fn process(&self) -> Result<Option<Pid>> {
        let Some(child) = &self.child else { return Ok(None) };
        let id = child.id();
        let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children"))?;
        let [one] = children.split_whitespace().collect::<Vec<_>>()[..] else { return Ok(None) };
        Ok(Pid::from_raw(one.parse()?))
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process()?.with_context(|| format!("{} has no process", self.name))?;
        Ok(kill_process(process, signal)?)
    }

    /// Sends SIGKILL, without graceful deletion.
    pub(crate) fn kill(&mut self, node: &Node) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.prober.abort();
        if let Some(mut child) = self.child.take() {
            wait_for("a killed process to be gone", || Ok(child.try_wait()?))?;
        }
        node.remove_pod(&self.name);
        self.remove_cgroups();
        Ok(())
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Whether the pod has cgroup limits.
    pub(crate) fn is_bounded(&self) -> bool {
        !self.groups.is_empty()
    }

    fn remove_cgroups(&mut self) {
        for group in self.groups.drain(..) {
            // Removing the parent succeeds only for the last cgroup.
            let _ = fs::remove_dir(&group);
            let _ = group.parent().map(fs::remove_dir);
        }
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.prober.abort();
        if let Some(mut child) = self.child.take() {
            // The container's first process dies with its parent, and all others with it.
            let _ = child.kill();
            let _ = child.wait();
        }
        let began = Instant::now();
        while self.groups.iter().any(|group| !is_empty(group))
            && began.elapsed() < Duration::from_secs(5)
        {
            std::thread::yield_now();
        }
        self.remove_cgroups();
    }
}

fn is_empty(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.procs")).is_ok_and(|text| text.is_empty())
}

/// A pipe to a pod's log. As with a container runtime, the pod's user owns it, so that the process can reopen its
/// standard output.
fn log_pipe(log: &Path, plan: &Plan) -> Result<(io::PipeWriter, thread::JoinHandle<()>)> {
    let (mut from, to) = io::pipe()?;
    rustix::fs::fchown(&to, Some(Uid::from_raw(plan.user)), Some(Gid::from_raw(plan.group)))?;
    let mut log = File::create(log)?;
    let writer = thread::spawn(move || drop(io::copy(&mut from, &mut log)));
    Ok((to, writer))
}

/// The command that drops privileges and executes the program.
fn drop_privileges_command(plan: &Plan, linker: &str) -> Vec<String> {
    let mut command = vec![
        format!("/{LAUNCHER_DIR}/{linker}"),
        "--library-path".to_owned(),
        format!("/{LAUNCHER_DIR}"),
        format!("/{LAUNCHER_DIR}/setpriv"),
        format!("--reuid={}", plan.user),
        format!("--regid={}", plan.group),
        "--pdeathsig=KILL".to_owned(),
    ];
    command.push(match plan.fs_group_id {
        Some(group) => format!("--groups={group}"),
        None => "--clear-groups".to_owned(),
    });
    if plan.no_new_privileges {
        command.push("--no-new-privs".to_owned());
    }
    if plan.no_capabilities {
        command.extend(["--bounding-set=-all".to_owned(), "--inh-caps=-all".to_owned()]);
    }
    command.extend(["--".to_owned(), PROGRAM.to_owned()]);
    command
}

/// Creates the cgroups for the pod's limits, where this machine allows it.
fn create_cgroups(plan: &Plan, number: u32) -> Result<Vec<PathBuf>> {
    let name = format!("coffer-chart-{}", std::process::id());
    let mut limits: Vec<(&str, &str, String)> = Vec::new();
    let unified = Path::new(CGROUP_ROOT).join("cgroup.controllers").exists();
    if let Some(bytes) = plan.memory_bytes {
        let file = if unified { "memory.max" } else { "memory.limit_in_bytes" };
        limits.push(("memory", file, bytes.to_string()));
    }
    if let Some(thousandths) = plan.cpu_thousandths {
        // The quota is per 100 ms, the kernel's default period.
        let quota = thousandths * 100;
        match unified {
            true => limits.push(("cpu", "cpu.max", format!("{quota} 100000"))),
            false => limits.push(("cpu", "cpu.cfs_quota_us", quota.to_string())),
        }
    }
    let mut joined: Vec<PathBuf> = Vec::new();
    for (controller, file, limit) in limits {
        let root = if unified {
            PathBuf::from(CGROUP_ROOT)
        } else {
            Path::new(CGROUP_ROOT).join(controller)
        };
        let parent_group = root.join(&name);
        let group = parent_group.join(number.to_string());
        let result = fs::create_dir_all(&group).and_then(|()| {
            if unified {
                for parent in [&root, &parent_group] {
                    fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"))?;
                }
            }
            if controller == "cpu" {
                let (file, thread) =
                    if unified { ("cpu.weight", 100) } else { ("cpu.shares", 1024) };
                fs::write(parent_group.join(file), (thread * CPU_WEIGHT_THREADS).to_string())?;
            }
            fs::write(group.join(file), limit)
        });
        match result {
            Ok(()) if joined.contains(&group) => {}
            Ok(()) => joined.push(group),
            // In a container this may be forbidden; the limit is then not applied.
            Err(_) => {
                let _ = fs::remove_dir(&group);
                let _ = fs::remove_dir(&parent_group);
            }
        }
    }
    Ok(joined)
}

/// The shell script that mounts the root and the volumes.
fn mounts(
    plan: &Plan,
    context: &PodContext<'_>,
    pod_dir: &Path,
    groups: &[PathBuf],
) -> Result<String> {
    let root = pod_dir.join("root");
    let mut lines = vec![format!("mount -t tmpfs -o mode=0755 pod {}", quoted(&root))];
    let mut bind = |from: &Path, at: &str, read_only: bool| {
        let to = root.join(at.trim_start_matches('/'));
        let (folder, to) = (to.parent().map(quoted).unwrap_or_default(), quoted(&to));
        if !from.is_dir() {
            lines.push(format!("[ -d {folder} ] || mkdir -p {folder}; : > {to}"));
        }
        let mode = if read_only { ",ro" } else { "" };
        lines.push(format!("mount -o X-mount.mkdir,bind{mode} {} {to}", quoted(from)));
    };
    for part in fs::read_dir(&context.image.dir)? {
        let part = part?;
        bind(&part.path(), &part.file_name().to_string_lossy(), true);
    }
    for device in ["null", "zero", "full", "random", "urandom"] {
        let path = format!("/dev/{device}");
        bind(Path::new(&path), &path, false);
    }
    let termination_log = pod_dir.join("last-words");
    File::create(&termination_log)?.set_permissions(fs::Permissions::from_mode(0o666))?;
    bind(&termination_log, TERMINATION_LOG, false);
    for (name, text) in [
        (
            "hosts",
            format!(
                "127.0.0.1 localhost\n::1 localhost\n{} {}\n",
                address_of(context.number)?,
                plan.name
            ),
        ),
        (
            "resolv.conf",
            format!(
                "search {NAMESPACE}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\nnameserver {HOST}\noptions ndots:5\n"
            ),
        ),
        ("hostname", format!("{}\n", plan.name)),
    ] {
        let file = pod_dir.join(name);
        fs::write(&file, text)?;
        bind(&file, &format!("/etc/{name}"), true);
    }
    for group in groups {
        let controller = group.strip_prefix(CGROUP_ROOT)?.components().next();
        match controller.filter(|_| !Path::new(CGROUP_ROOT).join("cgroup.controllers").exists()) {
            Some(controller) => {
                let at = Path::new(CGROUP_ROOT).join(controller);
                bind(group, &at.to_string_lossy(), true);
            }
            None => bind(group, CGROUP_ROOT, true),
        }
    }
    let mut scratch = Vec::new();
    for (number, Mount { at, read_only, volume }) in plan.mounts.iter().enumerate() {
        match volume {
            VolumeSource::Claim(claim) => {
                bind(&prepare_claim(context.dir, claim, plan.fs_group_id)?, at, *read_only)
            }
            VolumeSource::Files(files) => {
                let folder = pod_dir.join(format!("volume-{number}"));
                write_files(&folder, files, plan.fs_group_id)?;
                bind(&folder, at, true);
            }
            VolumeSource::Scratch { bytes_max } => {
                let to = quoted(&root.join(at.trim_start_matches('/')));
                let group = plan.fs_group_id.unwrap_or(0);
                let size = bytes_max.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
                scratch.push(format!("mkdir -p {to}"));
                scratch.push(format!("mount -t tmpfs -o mode=2777,gid={group}{size} scratch {to}"));
            }
        }
    }
    lines.extend(scratch);
    for folder in ["proc", "sys", "dev/shm"] {
        lines.push(format!("mkdir -p {}", quoted(&root.join(folder))));
    }
    for (number, stream) in ["stdin", "stdout", "stderr"].into_iter().enumerate() {
        let link = quoted(&root.join("dev").join(stream));
        lines.push(format!("ln -s /proc/self/fd/{number} {link}"));
    }
    lines.push(format!("ln -s /proc/self/fd {}", quoted(&root.join("dev/fd"))));
    lines.push(format!(
        "mount -t tmpfs -o mode=1777,size=64m shm {}",
        quoted(&root.join("dev/shm"))
    ));
    Ok(lines.join("\n"))
}

fn quoted(path: &Path) -> String {
    format!("'{}'", path.display())
}

/// The directory of a claim's volume. Renaming it simulates the loss of the volume.
pub(crate) fn claim_dir(dir: &Path, claim: &str) -> PathBuf {
    dir.join("claims").join(claim)
}

fn prepare_claim(dir: &Path, claim: &str, group: Option<u32>) -> Result<PathBuf> {
    let volume = claim_dir(dir, claim);
    if !volume.exists() {
        fs::create_dir_all(&volume)?;
        // The ownership and mode that a kubelet gives a new volume with `fsGroup`.
        chown(&volume, Some(0), Some(group.unwrap_or(0)))?;
        let mode = if group.is_some() { 0o2775 } else { 0o755 };
        fs::set_permissions(&volume, fs::Permissions::from_mode(mode))?;
    }
    Ok(volume)
}

/// Writes a projected volume as a kubelet does: a timestamped directory behind a `..data` symlink.
fn write_files(folder: &Path, files: &[ProjectedFile], group: Option<u32>) -> Result<()> {
    let data = folder.join("..2020_01_01");
    fs::create_dir_all(&data)?;
    for file in files {
        let path = data.join(&file.path);
        ensure!(!path.exists(), "{} comes from two sources", file.path);
        fs::create_dir_all(path.parent().context("the path has a parent")?)?;
        fs::write(&path, &file.content)?;
        chown(&path, Some(0), Some(group.unwrap_or(0)))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(file.mode))?;
        let first = file.path.split('/').next().unwrap_or_default();
        if !folder.join(first).is_symlink() {
            symlink(Path::new("..data").join(first), folder.join(first))?;
        }
    }
    Ok(symlink("..2020_01_01", folder.join("..data"))?)
}

async fn run_probes(
    plan: Arc<Plan>,
    address: Ipv4Addr,
    began: Instant,
    health: Arc<Mutex<Health>>,
) {
    // A Job has no ports and no probes.
    if plan.ports.is_empty() {
        return;
    }
    let prober = Prober { plan: &plan, address, began, health: &health };
    tokio::join!(prober.run_kubelet_probes(), prober.measure_readiness());
}

struct Prober<'a> {
    plan: &'a Plan,
    address: Ipv4Addr,
    began: Instant,
    health: &'a Mutex<Health>,
}

impl Prober<'_> {
    async fn run_kubelet_probes(&self) {
        if let Some(startup) = &self.plan.startup
            && let Err(why) = self.startup_loop(startup).await
        {
            return self.record_fault(&format!("it does not start: {why}"));
        }
        tokio::join!(self.liveness_loop(), self.readiness_loop());
    }

    async fn startup_loop(&self, startup: &ProbeSpec) -> Result<()> {
        tokio::time::sleep(startup.delay).await;
        let (mut failures, mut contradictions) = (0, 0);
        while let Err(why) = probe(self.address, startup).await {
            failures += 1;
            ensure!(failures < startup.failures_max, "{why:#}");
            // If the process is alive, its startup probe must pass, even while it waits for other servers.
            contradictions =
                if self.query_health(ALIVE).await.is_ok() { contradictions + 1 } else { 0 };
            ensure!(
                contradictions < CONTRADICTIONS_MAX,
                "it is alive, but its startup probe fails: {why:#}"
            );
            tokio::time::sleep(startup.period).await;
        }
        Ok(())
    }

    async fn liveness_loop(&self) {
        let Some(liveness) = &self.plan.liveness else {
            return self.record_fault("it has no liveness probe");
        };
        tokio::time::sleep(liveness.delay).await;
        let (mut failures, mut contradictions) = (0, 0);
        loop {
            let mut pause = liveness.period;
            match probe(self.address, liveness).await {
                Ok(()) => (failures, contradictions) = (0, 0),
                Err(why) => {
                    failures += 1;
                    contradictions += 1;
                    if self.query_health(ALIVE).await.is_ok() {
                        // Retry sooner than a kubelet would, because few pods stay unready for a whole period.
                        pause = MEASURE_INTERVAL;
                    } else {
                        contradictions = 0;
                    }
                    if failures >= liveness.failures_max || contradictions >= CONTRADICTIONS_MAX {
                        return self.record_fault(&format!("the liveness probe failed: {why:#}"));
                    }
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn readiness_loop(&self) {
        let Some(readiness) = &self.plan.readiness else {
            return self.record_fault("it has no readiness probe");
        };
        tokio::time::sleep(readiness.delay).await;
        let (mut failures, mut first) = (0, true);
        loop {
            match probe(self.address, readiness).await {
                Ok(()) => {
                    if first
                        && self.query_health(READY).await.is_err()
                        && let Err(why) = self.query_health(READY).await
                    {
                        let fault = "its readiness probe says that it is ready, and it is not";
                        return self.record_fault(&format!("{fault}: {why:#}"));
                    }
                    (failures, first) = (0, false);
                    let mut health = lock(self.health);
                    health.ready.get_or_insert(Instant::now());
                    health.first.get_or_insert(self.began.elapsed());
                }
                Err(_) => {
                    failures += 1;
                    if failures >= readiness.failures_max {
                        lock(self.health).ready = None;
                    }
                }
            }
            tokio::time::sleep(readiness.period).await;
        }
    }

    /// Polls faster than a kubelet, to measure when the process becomes ready.
    async fn measure_readiness(&self) {
        while self.query_health(READY).await.is_err() {
            tokio::time::sleep(MEASURE_INTERVAL).await;
        }
        lock(self.health).ready_after = Some(self.began.elapsed());
    }

    /// Queries the health port directly, regardless of the configured probes.
    async fn query_health(&self, service: &str) -> Result<()> {
        let spec = ProbeSpec {
            port: *self.plan.ports.get("health").context("there is no port named health")?,
            service: service.to_owned(),
            delay: Duration::ZERO,
            period: MEASURE_INTERVAL,
            timeout: Duration::from_secs(5),
            failures_max: 1,
        };
        probe(self.address, &spec).await
    }

    fn record_fault(&self, why: &str) {
        lock(self.health).fault = Some(why.to_owned());
    }
}

fn lock(health: &Mutex<Health>) -> MutexGuard<'_, Health> {
    health.lock()
}

/// Runs one probe over a new connection.
async fn probe(address: Ipv4Addr, spec: &ProbeSpec) -> Result<()> {
    let to = SocketAddr::from((address, spec.port));
    let response = tokio::time::timeout(spec.timeout, async {
        let channel = Endpoint::from_shared(format!("http://{to}"))?.connect().await?;
        let request = HealthCheckRequest { service: spec.service.clone() };
        anyhow::Ok(HealthClient::new(channel).check(request).await?.into_inner())
    });
    let response = response.await.context("no answer in time")??;
    ensure!(response.status() == ServingStatus::Serving, "it says {:?}", response.status());
    Ok(())
}
