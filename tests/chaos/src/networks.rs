//! Simulated hosts: one network namespace each, connected by a bridge. Dropping [`Networks`] removes them.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;

use crate::{skip, wait_for};

/// The name of the namespace that holds the bridge.
const SWITCH: &str = "switch";

pub struct Networks {
    /// One process per namespace, to keep it alive.
    holders: BTreeMap<String, Child>,
}

impl Networks {
    /// Whether this user can create network namespaces. If not, the check is recorded as skipped.
    pub fn is_possible() -> Result<bool> {
        let mut unshare = Command::new("unshare");
        unshare.args((!geteuid().is_root()).then_some("--map-root-user")).args(["--net", "true"]);
        let is_possible = unshare.output().is_ok_and(|output| output.status.success());
        if !is_possible {
            skip("network-namespaces", "they require root or user namespaces")?;
        }
        Ok(is_possible)
    }

    /// Creates hosts on one network, with the addresses 10.88.0.1, 10.88.0.2 and so on.
    pub fn of(machines: &[&str]) -> Result<Self> {
        let mut networks = Self { holders: BTreeMap::new() };
        networks.create_namespace(SWITCH)?;
        networks.ip(SWITCH, "link add lan type bridge")?;
        networks.ip(SWITCH, "link set lan up")?;
        for (machine, number) in machines.iter().zip(1..) {
            networks.create_namespace(machine)?;
            networks.connect(SWITCH, "lan", (machine, "eth0"), &format!("10.88.0.{number}/24"))?;
        }
        Ok(networks)
    }

    /// Adds a container behind a Docker-style bridge: the host is 172.30.0.1, and the container 172.30.0.2.
    pub fn add_container(&mut self, machine: &str, name: &str) -> Result<()> {
        self.ip(machine, "link add docker0 type bridge")?;
        self.ip(machine, "address add 172.30.0.1/24 dev docker0")?;
        self.ip(machine, "link set docker0 up")?;
        self.create_namespace(name)?;
        self.connect(machine, "docker0", (name, "eth0"), "172.30.0.2/24")
    }

    pub fn ip(&self, machine: &str, args: &str) -> Result<()> {
        self.run(machine, "ip", args)
    }

    /// Limits a host's bandwidth in both directions to a rate such as `2mbit`. Packets queued for over 300 ms are
    /// dropped.
    pub fn limit_bandwidth(&self, machine: &str, rate: &str) -> Result<()> {
        let limit = format!("root tbf rate {rate} burst 32k latency 300ms");
        self.run(machine, "tc", &format!("qdisc add dev eth0 {limit}"))?;
        self.run(SWITCH, "tc", &format!("qdisc add dev to-{machine} {limit}"))
    }

    fn run(&self, machine: &str, program: &str, args: &str) -> Result<()> {
        // The `sbin` directories are not in every user's `PATH`.
        let mut env = self.command(machine, "env")?;
        let path = format!("PATH={}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        let output = env.arg(path).arg(program).args(args.split(' ')).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{program} {args} on {machine}: {stderr}");
        Ok(())
    }

    /// A command that runs in a host's namespace.
    pub fn command(&self, machine: &str, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut command = Command::new("nsenter");
        if let Some(first) = self.holders.get(SWITCH).filter(|_| !geteuid().is_root()) {
            command
                .arg("--preserve-credentials")
                .arg(format!("--user=/proc/{}/ns/user", first.id()));
        }
        let holder = self.holders.get(machine).with_context(|| format!("no machine {machine}"))?;
        command.arg(format!("--net={}", namespace(holder).display())).arg("--").arg(program);
        Ok(command)
    }

    fn create_namespace(&mut self, name: &str) -> Result<()> {
        // Without root, this needs a user namespace. The switch's is shared by all hosts.
        let mut command = match self.holders.get(SWITCH) {
            Some(_) => {
                let mut command = self.command(SWITCH, "unshare")?;
                command.arg("--net");
                command
            }
            None => {
                let mut command = Command::new("unshare");
                command.args((!geteuid().is_root()).then_some("--map-root-user")).arg("--net");
                command
            }
        };
        // The sleep bounds how long the namespace outlives a killed test.
        let child = command.args(["--", "sleep", "600"]).stdin(Stdio::null()).spawn()?;
        let previous = match self.holders.get(SWITCH) {
            Some(switch) => fs::read_link(namespace(switch))?,
            None => fs::read_link("/proc/self/ns/net")?,
        };
        let (namespace_path, own_namespace) =
            (namespace(&child), fs::read_link("/proc/self/ns/net")?);
        self.holders.insert(name.to_owned(), child);
        wait_for("a network namespace", || {
            let child_namespace = fs::read_link(&namespace_path)?;
            Ok((child_namespace != own_namespace && child_namespace != previous).then_some(()))
        })?;
        self.ip(name, "link set lo up")
    }

    /// Connects a host to a bridge on `bridge_host`.
    fn connect(
        &self,
        bridge_host: &str,
        bridge: &str,
        (machine, interface): (&str, &str),
        address: &str,
    ) -> Result<()> {
        let holder = self.holders.get(machine).with_context(|| format!("no machine {machine}"))?;
        let pid = holder.id();
        self.ip(
            bridge_host,
            &format!("link add to-{machine} type veth peer name {interface} netns {pid}"),
        )?;
        self.ip(bridge_host, &format!("link set to-{machine} master {bridge}"))?;
        self.ip(bridge_host, &format!("link set to-{machine} up"))?;
        self.ip(machine, &format!("address add {address} dev {interface}"))?;
        self.ip(machine, &format!("link set {interface} up"))
    }
}

fn namespace(holder: &Child) -> PathBuf {
    PathBuf::from(format!("/proc/{}/ns/net", holder.id()))
}

impl Drop for Networks {
    fn drop(&mut self) {
        for holder in self.holders.values_mut() {
            // The process may have exited already.
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}
