//! `coffer cluster init`: a cluster on several machines, each simulated by a loopback address.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use coffer_chaos::{coffer_binary, wait_for};
use tempfile::TempDir;

/// Three loopback addresses, derived from the PID so that concurrent tests do not collide.
fn addresses() -> [Ipv4Addr; 3] {
    let [.., high, low] = std::process::id().to_be_bytes();
    let addresses = [1, 2, 3].map(|host| Ipv4Addr::new(127, 128 | high >> 1, low, host));
    for address in addresses {
        TcpListener::bind((address, 7420)).expect("the address must be free");
    }
    addresses
}

/// A bootstrapped cluster, with each machine's directory moved to its own location.
pub(crate) struct Machines {
    pub(crate) work: TempDir,
    runtime: TempDir,
    pub(crate) addresses: [Ipv4Addr; 3],
    /// Environment variables for all commands, and for servers started later.
    pub(crate) settings: Vec<(String, String)>,
    /// Processes, named `machine-role`.
    running: Vec<(String, Child)>,
}

impl Machines {
    pub(crate) fn bootstrap() -> Self {
        let work = tempfile::tempdir().unwrap();
        let runtime = tempfile::tempdir_in("/dev/shm").unwrap();
        let machines = Self {
            work,
            runtime,
            addresses: addresses(),
            settings: Vec::new(),
            running: Vec::new(),
        };
        let mut command = Command::new(coffer_binary().unwrap());
        command.arg("found").arg("--dir").arg(machines.dir());
        for (name, address) in NAMES.iter().zip(machines.addresses) {
            command.arg("--machine").arg(format!("{name}={address}"));
        }
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        for name in NAMES {
            fs::rename(machines.dir().join(name), machines.home(name)).unwrap();
        }
        machines
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.work.path().join("cluster")
    }

    /// A machine's data directory.
    pub(crate) fn home(&self, machine: &str) -> PathBuf {
        self.work.path().join(format!("var-lib-{machine}"))
    }

    pub(crate) fn start(&mut self, machine: &str) {
        for role in ["metadata", "storage", "gateway"] {
            self.start_server(machine, role);
        }
    }

    pub(crate) fn start_server(&mut self, machine: &str, role: &str) {
        let config = self.home(machine).join(role).join("config.toml");
        self.spawn(&format!("{machine}-{role}"), &[role, "--config", config.to_str().unwrap()]);
    }

    /// Runs a command in the background, with its output in `name.log`.
    pub(crate) fn spawn(&mut self, name: &str, args: &[&str]) {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.work.path().join(format!("{name}.log")))
            .unwrap();
        let child = Command::new(coffer_binary().unwrap())
            .args(args)
            .envs(self.settings.iter().cloned())
            .env("COFFER_DIE_WITH_PARENT", std::process::id().to_string())
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.running.push((name.to_owned(), child));
    }

    pub(crate) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.work.path().join(format!("{name}.log"))).unwrap()
    }

    pub(crate) fn wait_for_exit(&mut self, name: &str) {
        let (_, child) = self.running.iter_mut().find(|(it, _)| it == name).unwrap();
        wait_for(&format!("{name} to exit"), || Ok(child.try_wait()?)).unwrap();
    }

    /// Sends SIGKILL to a machine, a role or one process; `None` selects all.
    pub(crate) fn kill(&mut self, selector: Option<&str>) {
        self.running.retain_mut(|(name, child)| {
            let is_selected = selector.is_none_or(|selector| {
                name == selector || name.split('-').any(|part| part == selector)
            });
            if is_selected {
                child.kill().unwrap();
                child.wait().unwrap();
            }
            !is_selected
        });
    }

    /// The gateway addresses of all machines, separated by commas.
    fn servers(&self) -> String {
        self.addresses.map(|address| format!("{address}:7420")).join(",")
    }

    /// Runs `coffer` as alice.
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command("alice", args).output().unwrap()
    }

    pub(crate) fn command(&self, user: &str, args: &[&str]) -> Command {
        let sessions = self.runtime.path().join(user);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&sessions).unwrap();
        let mut command = Command::new(coffer_binary().unwrap());
        command
            .args(args)
            .envs(self.settings.iter().cloned())
            .current_dir(self.work.path())
            .env("COFFER_SERVER", self.servers())
            .env("COFFER_CA", self.dir().join("ca.pem"))
            .env("COFFER_PASSWORD", "a password of five words")
            .env("XDG_RUNTIME_DIR", sessions)
            .env("XDG_STATE_HOME", self.work.path().join("state"))
            .stdin(Stdio::null());
        command
    }

    fn coffer(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn wait_until_healthy(&self) {
        wait_for("the cluster to be healthy", || {
            let output = self.run(&["status"]);
            Ok(String::from_utf8_lossy(&output.stdout).starts_with("healthy: ").then_some(()))
        })
        .unwrap();
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.kill(None);
        if std::thread::panicking() {
            let logs = fs::read_dir(self.work.path()).unwrap().flatten().map(|entry| entry.path());
            for log in logs.filter(|path| path.extension().is_some_and(|it| it == "log")) {
                let text = fs::read_to_string(&log).unwrap_or_default();
                let last: Vec<&str> = text.lines().rev().take(12).collect();
                let _ = writeln!(
                    std::io::stderr(),
                    "{}, last line first:\n{}",
                    log.display(),
                    last.join("\n")
                );
            }
        }
    }
}

pub(crate) const NAMES: [&str; 3] = ["one", "two", "three"];

/// Copies the contents of `from` over `to`.
pub(crate) fn copy_over(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-r").arg(from.join(".")).arg(to).output().unwrap();
    assert!(copied.status.success(), "{copied:?}");
}

/// The cluster runs without the administrator's secrets, and serves while the machine that formed the Raft group is
/// down.
#[test]
fn cluster_survives_loss_of_one_machine() {
    let mut machines = Machines::bootstrap();
    let secret = machines.dir().join("secret");
    fs::rename(&secret, machines.work.path().join("in-a-safe")).unwrap();
    for name in NAMES {
        machines.start(name);
    }
    machines.wait_until_healthy();
    machines.coffer(&["register", "alice"]);
    let file = machines.work.path().join("file");
    let content: Vec<u8> = (0..4_000_000_u32).map(|index| (index % 249) as u8).collect();
    fs::write(&file, &content).unwrap();
    let file = file.to_str().unwrap();
    machines.coffer(&["put", file, "/alice/first"]);

    // Each gateway also works on its own.
    for address in machines.addresses {
        machines.coffer(&["--server", &format!("{address}:7420"), "ls", "/alice"]);
    }

    machines.kill(Some("one"));
    let status = machines.coffer(&["status", "--json"]);
    assert!(status.contains("\"one\""), "zones are the machines: {status}");
    machines.coffer(&["put", file, "/alice/second"]);
    let copy = machines.work.path().join("copy");
    for path in ["/alice/first", "/alice/second"] {
        machines.coffer(&["get", "--force", path, copy.to_str().unwrap()]);
        assert!(fs::read(&copy).unwrap() == content, "{path}");
    }
    machines.start("one");
    machines.wait_until_healthy();
}

/// Follows docs/machines.md, reusing the lost machine's address. Losing another machine then shows that the new one is
/// part of the quorum.
#[test]
fn lost_machine_can_be_replaced() {
    let mut machines = Machines::bootstrap();
    for name in NAMES {
        machines.start(name);
    }
    machines.wait_until_healthy();
    machines.coffer(&["register", "alice"]);
    let file = machines.work.path().join("file");
    let content: Vec<u8> = (0..4_000_000_u32).map(|index| (index % 251) as u8).collect();
    fs::write(&file, &content).unwrap();
    let file = file.to_str().unwrap();
    machines.coffer(&["put", file, "/alice/before"]);

    machines.kill(Some("two"));
    fs::remove_dir_all(machines.home("two")).unwrap();
    let dir = machines.dir();
    let folder = dir.to_str().unwrap();
    let four = format!("four={}", machines.addresses[1]);
    machines.coffer(&["found", "--add", &four, "--member", "--dir", folder]);
    fs::create_dir(machines.home("four")).unwrap();
    copy_over(&dir.join("four"), &machines.home("four"));
    fs::remove_dir_all(dir.join("four")).unwrap();
    machines.start("four");
    machines.coffer(&["member", "replace", "two", "four", "--dir", folder]);
    machines.coffer(&["node", "add", "four", "--no-layout", "--dir", folder]);
    machines.coffer(&["node", "drain", "two", "--wait", "--dir", folder]);
    machines.coffer(&["node", "remove", "two", "--dir", folder]);
    machines.wait_until_healthy();

    machines.kill(Some("one"));
    machines.coffer(&["put", file, "/alice/after"]);
    let copy = machines.work.path().join("copy");
    for path in ["/alice/before", "/alice/after"] {
        machines.coffer(&["get", "--force", path, copy.to_str().unwrap()]);
        assert!(fs::read(&copy).unwrap() == content, "{path}");
    }
}

/// All machines change address and port while down, and recover by docs/machines.md. They also restart after the new
/// addresses are signed.
#[test]
fn cluster_recovers_after_all_addresses_change() {
    let mut machines = Machines::bootstrap();
    for name in NAMES {
        machines.start(name);
    }
    machines.wait_until_healthy();
    machines.coffer(&["register", "alice"]);
    let file = machines.work.path().join("file");
    fs::write(&file, b"from the former office").unwrap();
    machines.coffer(&["put", file.to_str().unwrap(), "/alice/file"]);
    machines.kill(None);

    let previous = machines.addresses;
    machines.addresses = previous.map(|address| {
        let [a, b, c, host] = address.octets();
        Ipv4Addr::new(a, b, c, host + 10)
    });
    let dir = machines.dir();
    let folder = dir.to_str().unwrap();
    let pairs: Vec<_> = NAMES.iter().zip(machines.addresses).collect();
    let moved = pairs.iter().flat_map(|(name, to)| ["--moved".to_owned(), format!("{name}={to}")]);
    let moved: Vec<String> = moved.collect();
    let renew = [&["found", "--renew", "--dir", folder][..]].concat();
    machines.coffer(&[renew, moved.iter().map(String::as_str).collect()].concat());
    let lines = previous.iter().zip(machines.addresses);
    let lines: Vec<_> = lines.map(|(from, to)| format!("\"{from}:7421={to}:8421\"")).collect();
    let configs: Vec<PathBuf> = NAMES
        .iter()
        .flat_map(|name| ["metadata", "storage", "gateway"].map(|role| (name, role)))
        .map(|(name, role)| machines.home(name).join(role).join("config.toml"))
        .collect();
    for name in NAMES {
        copy_over(&dir.join("certificates").join(name), &machines.home(name));
    }
    for config in &configs {
        let mut text = fs::read_to_string(config).unwrap();
        for (from, to) in previous.iter().zip(machines.addresses) {
            text = text.replace(&format!("{from}:"), &format!("{to}:"));
        }
        let text = text.replace(":7421\"", ":8421\"");
        fs::write(config, format!("moved = [{}]\n{text}", lines.join(", "))).unwrap();
    }
    for name in NAMES {
        machines.start(name);
    }
    machines.wait_until_healthy();
    assert_eq!(machines.coffer(&["cat", "/alice/file"]), "from the former office");

    for (name, to) in &pairs {
        // The cluster directory already has the new gateway addresses.
        let address = format!("{to}:8421");
        machines.coffer(&["member", "set", name, "--address", &address, "--dir", folder]);
    }
    machines.kill(None);
    for name in NAMES {
        machines.start(name);
    }
    machines.wait_until_healthy();
    assert_eq!(machines.coffer(&["cat", "/alice/file"]), "from the former office");
    let members = machines.coffer(&["member", "list"]);
    assert!(pairs.iter().all(|(_, to)| members.contains(&format!("{to}:8421"))), "{members}");
    let rejected =
        machines.run(&["member", "set", "one", "--address", "10.1.0.1", "--dir", folder]);
    let stderr = String::from_utf8(rejected.stderr).unwrap();
    assert!(!rejected.status.success() && stderr.contains("expected host:port"), "{stderr}");
}

/// Invalid arguments and an existing cluster are rejected before anything is written.
#[test]
fn invalid_bootstrap_arguments_are_rejected() {
    let work = tempfile::tempdir().unwrap();
    let dir = work.path().join("cluster");
    let found = |machines: &[&str]| {
        let mut command = Command::new(coffer_binary().unwrap());
        command.arg("found").arg("--dir").arg(&dir);
        for machine in machines {
            command.arg("--machine").arg(machine);
        }
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    for (machines, reason) in [
        (&[][..], "--machine"),
        (&["one"], "NAME=HOST"),
        (&["one=10.0.0.1"], "at least two machines"),
        (&["one=10.0.0.1", "one=10.0.0.2"], "a unique name and host"),
        (&["one=10.0.0.1", "two=10.0.0.1"], "a unique name and host"),
        (&["../one=10.0.0.1", "two=10.0.0.2"], "invalid or reserved machine name"),
        (&["secret=10.0.0.1", "two=10.0.0.2"], "invalid or reserved machine name"),
        (&["one=10.0.0.1/8", "two=10.0.0.2"], "not a valid host name or IP address"),
    ] {
        let (succeeded, stderr) = found(machines);
        assert!(!succeeded && stderr.contains(reason), "{machines:?}: {stderr}");
        assert!(!dir.exists(), "{machines:?}");
    }
    let (succeeded, stderr) = found(&["one=fd00::1", "two=two.example", "three=10.0.0.3"]);
    assert!(succeeded, "{stderr}");
    let (succeeded, stderr) = found(&["four=10.0.0.4", "five=10.0.0.5"]);
    assert!(!succeeded && stderr.contains("already contains a cluster"), "{stderr}");
    // Invalid `--renew` and `--add` calls are rejected too.
    let run_found = |dir: &Path, args: &[&str]| {
        let mut command = Command::new(coffer_binary().unwrap());
        let output = command.arg("found").arg("--dir").arg(dir).args(args).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    for (dir, args, reason) in [
        (work.path(), &["--renew"][..], "was not created by `coffer cluster init`"),
        (work.path(), &["--add", "four=10.0.0.4"], "was not created by `coffer cluster init`"),
        (&dir, &["--renew", "--machine", "one=10.0.0.1"], "cannot be used with"),
        (&dir, &["--member"], "--add"),
        (&dir, &["--add", "layout=10.0.0.4"], "invalid or reserved machine name"),
        (&dir, &["--add", "two=10.0.0.4"], "choose a new name"),
    ] {
        let (done, stderr) = run_found(dir, args);
        assert!(!done && stderr.contains(reason), "{args:?}: {stderr}");
    }
    // `coffer dev` does not overwrite the cluster either.
    let descriptor = fs::read(dir.join("descriptor")).unwrap();
    let mut dev = Command::new(coffer_binary().unwrap());
    let dev = dev.args(["dev", "--listen", "127.0.0.1:0", "--dir"]).arg(&dir).output().unwrap();
    let stderr = String::from_utf8(dev.stderr).unwrap();
    assert!(
        !dev.status.success() && stderr.contains("contains a cluster from `coffer cluster init`"),
        "{stderr}"
    );
    assert!(fs::read(dir.join("descriptor")).unwrap() == descriptor);
}
