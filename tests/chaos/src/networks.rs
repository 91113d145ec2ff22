//! Machines with networks of their own: each is a network namespace, and all are on one switch. They end with the value.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;

use crate::wait_for;

/// What the namespace of the switch is called.
const SWITCH: &str = "switch";

/// Machines, by their names.
pub struct Networks {
    /// A process in each namespace, without which it would end.
    holders: BTreeMap<String, Child>,
}

impl Networks {
    /// Machines on one network, in which they have the addresses 10.88.0.1, 10.88.0.2 and so on.
    pub fn of(machines: &[&str]) -> Result<Self> {
        let mut networks = Self { holders: BTreeMap::new() };
        networks.hold(SWITCH)?;
        networks.ip(SWITCH, "link add lan type bridge")?;
        networks.ip(SWITCH, "link set lan up")?;
        for (machine, number) in machines.iter().zip(1..) {
            networks.hold(machine)?;
            networks.connect(SWITCH, "lan", (machine, "eth0"), &format!("10.88.0.{number}/24"))?;
        }
        Ok(networks)
    }

    /// Adds a container on a machine, on a bridge as Docker makes it: 172.30.0.1 is the machine, and 172.30.0.2 the container.
    pub fn add_container(&mut self, machine: &str, name: &str) -> Result<()> {
        self.ip(machine, "link add docker0 type bridge")?;
        self.ip(machine, "address add 172.30.0.1/24 dev docker0")?;
        self.ip(machine, "link set docker0 up")?;
        self.hold(name)?;
        self.connect(machine, "docker0", (name, "eth0"), "172.30.0.2/24")
    }

    /// Runs `ip` on a machine.
    pub fn ip(&self, machine: &str, args: &str) -> Result<()> {
        self.run(machine, "ip", args)
    }

    /// Limits the line of a machine to a rate such as `2mbit`, both ways. What would wait for more than 300 ms is lost.
    pub fn slow_down(&self, machine: &str, rate: &str) -> Result<()> {
        let limit = format!("root tbf rate {rate} burst 32k latency 300ms");
        self.run(machine, "tc", &format!("qdisc add dev eth0 {limit}"))?;
        self.run(SWITCH, "tc", &format!("qdisc add dev to-{machine} {limit}"))
    }

    fn run(&self, machine: &str, program: &str, args: &str) -> Result<()> {
        // Not everybody has the folder of such programs in their path.
        let mut env = self.command(machine, "env")?;
        let path = format!("PATH={}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        let output = env.arg(path).arg(program).args(args.split(' ')).output()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{program} {args} on {machine}: {said}");
        Ok(())
    }

    /// A program that runs on a machine.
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

    /// Makes a namespace.
    fn hold(&mut self, name: &str) -> Result<()> {
        // Who is not root may do this in a user namespace of their own; the first one is for all.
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
        // It does not outlive a test that is killed by much.
        let child = command.args(["--", "sleep", "600"]).stdin(Stdio::null()).spawn()?;
        let former = match self.holders.get(SWITCH) {
            Some(switch) => fs::read_link(namespace(switch))?,
            None => fs::read_link("/proc/self/ns/net")?,
        };
        let (at, own) = (namespace(&child), fs::read_link("/proc/self/ns/net")?);
        self.holders.insert(name.to_owned(), child);
        wait_for("a network namespace", || {
            let now = fs::read_link(&at)?;
            Ok((now != own && now != former).then_some(()))
        })?;
        self.ip(name, "link set lo up")
    }

    /// Connects a machine to a bridge on another one.
    fn connect(
        &self,
        at: &str,
        bridge: &str,
        (machine, interface): (&str, &str),
        address: &str,
    ) -> Result<()> {
        let holder = self.holders.get(machine).with_context(|| format!("no machine {machine}"))?;
        let pid = holder.id();
        self.ip(at, &format!("link add to-{machine} type veth peer name {interface} netns {pid}"))?;
        self.ip(at, &format!("link set to-{machine} master {bridge}"))?;
        self.ip(at, &format!("link set to-{machine} up"))?;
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
            // One that has ended already is no harm.
            let _ = holder.kill();
            let _ = holder.wait();
        }
    }
}
