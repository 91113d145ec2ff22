//! `coffer cluster init`, `renew-certs` and `add-machine`: generates the directories of a multi-machine cluster on the
//! administrator's machine.
//!
//! ```text
//! <dir>/descriptor  layout  ca.pem    the cluster's signed records, and the CA that clients trust
//! <dir>/founded.json                  the bootstrap settings, and the machines added since
//! <dir>/secret/                       the administrator key, CA key and OPAQUE setup; stays here
//! <dir>/certificates/<machine>/       a machine's current certificates, laid out like its directory
//! <dir>/<machine>/                    copied to that machine once, at any path
//!     descriptor  layout  ca.pem
//!     metadata/  storage/  gateway/   each server's config.toml, tls/ and volume in data/
//! ```

pub(crate) mod certificates;
mod folder;
mod newcomer;
pub(crate) mod record;
#[cfg(feature = "server")]
pub(crate) mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use clap::builder::RangedI64ValueParser;
use coffer_join::volume::{init_member, init_node};
use coffer_model::descriptor::{Member, StorageNode};
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::provision::bootstrap::{
    Bootstrapper, CLUSTER_FILE, LAYOUT_FILE, MACHINES_FILE, OPAQUE_FILE, Role, authority_file,
    descriptor_file,
};
use crate::provision::machines::folder::{MachineSetup, port_of, volume};
use crate::provision::machines::record::{PORT, Record};
use crate::ui::args::Global;
use crate::ui::output;

/// Maximum machines at bootstrap; more can be added with `coffer node add`.
const MACHINES_MAX: usize = 256;
/// Number of metadata members, if there are at least this many machines.
const MEMBERS: usize = 3;
/// Consecutive ports per machine: gateway, metadata member and storage node, then the health port of each.
const PORTS: u16 = 6;
/// The progress of `coffer cluster restore`.
const RESTORE_FILE: &str = "restore.json";
/// Names in the cluster directory that a machine cannot use.
const RESERVED_NAMES: [&str; 7] = [
    "secret",
    certificates::FOLDER,
    "descriptor",
    LAYOUT_FILE,
    "ca.pem",
    MACHINES_FILE,
    RESTORE_FILE,
];

const DEFAULT_CLUSTER_DIR: &str = "coffer-cluster";

fn first_port() -> RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=i64::from(u16::MAX - PORTS))
}

/// `coffer cluster init`
#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// The output directory
    #[arg(long, default_value = DEFAULT_CLUSTER_DIR)]
    dir: PathBuf,
    /// A machine's name and its host name or IP address; repeat for each machine
    ///
    /// Each machine is its own zone. A cluster of three or more machines tolerates the loss of any one.
    #[arg(long = "machine", value_name = "NAME=HOST", required = true, value_parser = parse_machine)]
    machines: Vec<Machine>,
    /// An additional host name or IP address for the gateway certificates
    #[arg(long = "san", alias = "also", value_name = "HOST")]
    also: Vec<String>,
    /// The first of six consecutive ports: gateway, metadata, storage, then the health port of each [default: 7420]
    #[arg(long, value_parser = first_port())]
    port: Option<u16>,
    /// Require an invite to register (see `coffer user invite`)
    #[arg(long = "invite-only", alias = "by-invite")]
    by_invite: bool,
}

/// `coffer cluster renew-certs`
#[derive(Debug, clap::Args)]
pub(crate) struct RenewArgs {
    /// The directory created by `coffer cluster init`
    #[arg(long, default_value = DEFAULT_CLUSTER_DIR)]
    dir: PathBuf,
    /// A machine's new host name or IP address; the previous one stays valid
    #[arg(long, value_name = "NAME=HOST", value_parser = parse_machine)]
    moved: Vec<Machine>,
    /// An additional host name or IP address for the gateway certificates
    #[arg(long = "san", alias = "also", value_name = "HOST")]
    also: Vec<String>,
}

/// `coffer cluster add-machine`
#[derive(Debug, clap::Args)]
pub(crate) struct AddMachineArgs {
    /// The machine's name and its host name or IP address
    #[arg(value_name = "NAME=HOST", value_parser = parse_machine)]
    machine: Machine,
    /// The directory created by `coffer cluster init`
    #[arg(long, default_value = DEFAULT_CLUSTER_DIR)]
    dir: PathBuf,
    /// An additional host name or IP address for the gateway certificate
    #[arg(long = "san", alias = "also", value_name = "HOST")]
    also: Vec<String>,
    /// The first of the machine's six ports [default: as on the other machines]
    #[arg(long, value_parser = first_port())]
    port: Option<u16>,
    /// Also prepare a metadata member, for `coffer member add` or `coffer member replace`
    #[arg(long)]
    member: bool,
    /// Prepare the machine for a restore, without contacting the cluster; the restored member will have this address
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    restored_member: Option<String>,
}

/// `coffer found`, the previous spelling of the three commands above.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct FoundArgs {
    /// The cluster directory
    #[arg(long, default_value = DEFAULT_CLUSTER_DIR)]
    dir: PathBuf,
    /// A machine's name and its host name or IP address; repeat for each machine
    #[arg(
        long = "machine",
        value_name = "NAME=HOST",
        required_unless_present_any = ["renew", "add"],
        value_parser = parse_machine
    )]
    machines: Vec<Machine>,
    /// An additional host name or IP address for the gateway certificates
    #[arg(long = "san", alias = "also", value_name = "HOST")]
    also: Vec<String>,
    /// The first of each machine's six ports
    #[arg(long, value_parser = first_port())]
    port: Option<u16>,
    /// Require an invite to register
    #[arg(long = "invite-only", alias = "by-invite")]
    by_invite: bool,
    /// Same as `coffer cluster renew-certs`
    #[arg(long, conflicts_with_all = ["machines", "port", "by_invite", "add"])]
    renew: bool,
    /// With --renew: a machine's new host name or IP address
    #[arg(long, value_name = "NAME=HOST", requires = "renew", value_parser = parse_machine)]
    moved: Vec<Machine>,
    /// Same as `coffer cluster add-machine`
    #[arg(
        long,
        value_name = "NAME=HOST",
        conflicts_with_all = ["machines", "by_invite"],
        value_parser = parse_machine
    )]
    add: Option<Machine>,
    /// With --add: also prepare a metadata member
    #[arg(long, requires = "add")]
    member: bool,
    #[arg(skip)]
    restored_member: Option<String>,
}

impl From<InitArgs> for FoundArgs {
    fn from(InitArgs { dir, machines, also, port, by_invite }: InitArgs) -> Self {
        Self { dir, machines, also, port, by_invite, ..Self::default() }
    }
}

impl From<RenewArgs> for FoundArgs {
    fn from(RenewArgs { dir, moved, also }: RenewArgs) -> Self {
        Self { dir, moved, also, renew: true, ..Self::default() }
    }
}

impl From<AddMachineArgs> for FoundArgs {
    fn from(
        AddMachineArgs { machine, dir, also, port, member, restored_member }: AddMachineArgs,
    ) -> Self {
        Self { dir, also, port, member, restored_member, add: Some(machine), ..Self::default() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) host: String,
}

fn parse_machine(text: &str) -> Result<Machine, String> {
    let (name, host) = text.split_once('=').ok_or("expected NAME=HOST, such as one=10.0.0.1")?;
    let is_valid = |text: &str| {
        !text.is_empty()
            && !text.starts_with(['-', '.'])
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    if !is_valid(name) || RESERVED_NAMES.contains(&name) || name.len() > 63 {
        return Err(format!(
            "invalid or reserved machine name {name:?}; use up to 63 letters, digits, - and _"
        ));
    }
    if !is_valid(host) && host.parse::<Ipv6Addr>().is_err() {
        return Err(format!("{host:?} is not a valid host name or IP address"));
    }
    Ok(Machine { name: name.to_owned(), host: host.to_owned() })
}

impl Machine {
    /// The advertised `host:port`.
    fn host_port(&self, port: u16) -> String {
        match self.host.parse::<IpAddr>() {
            Ok(address) => SocketAddr::new(address, port).to_string(),
            Err(_) => format!("{}:{port}", self.host),
        }
    }

    /// The listen address: the machine's IP address, or all interfaces if only its host name is known.
    fn listen(&self, port: u16) -> SocketAddr {
        let all = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
        SocketAddr::new(self.host.parse().unwrap_or(all), port)
    }
}

pub(crate) fn address(text: &str) -> Result<String, String> {
    coffer_service::config::host_port(text)
        .ok_or_else(|| "expected host:port, such as one.example.org:7421".to_owned())
}

/// Dispatches `coffer cluster init`, `renew-certs` and `add-machine`.
pub(crate) async fn run(global: &Global, args: &FoundArgs) -> Result<()> {
    match &args.add {
        Some(machine) => newcomer::add(global, args, machine).await,
        None if args.renew => certificates::renew(global, args),
        None => init_cluster(global, args),
    }
}

fn init_cluster(global: &Global, args: &FoundArgs) -> Result<()> {
    check(args)?;
    let (dir, port) = (&args.dir, args.port.unwrap_or(PORT));
    let bootstrapper = Bootstrapper::new(dir)?;
    let members = member_count(args.machines.len());
    let (mut initial_members, mut nodes) = (Vec::new(), Vec::new());
    for (number, machine) in args.machines.iter().enumerate() {
        let home = dir.join(&machine.name);
        create_private_dir(&home)?;
        if number < members {
            let (id, key) = init_member(&volume(&home, Role::Metadata))?;
            initial_members.push(Member {
                id,
                key,
                address: machine.host_port(port_of(Role::Metadata, port)),
            });
        }
        let (id, key) = init_node(&volume(&home, Role::Storage))?;
        nodes.push(StorageNode { id, key, zone: machine.name.clone(), weight: 1 });
    }
    let cluster = bootstrapper.sign(initial_members, nodes, !args.by_invite)?;
    for (number, machine) in args.machines.iter().enumerate() {
        let home = dir.join(&machine.name);
        for file in [descriptor_file(dir), dir.join(LAYOUT_FILE), authority_file(dir)] {
            let name = file.file_name().context("the path has no file name")?;
            write_atomically(&home.join(name), &std::fs::read(&file)?, PRIVATE_FILE)?;
        }
        let mut roles = vec![Role::Storage, Role::Gateway];
        if number < members {
            roles.push(Role::Metadata);
            let setup = home.join("metadata").join(OPAQUE_FILE);
            write_atomically(&setup, &bootstrapper.opaque_setup, PRIVATE_FILE)?;
        }
        let machine_setup = MachineSetup {
            machine,
            home,
            authority: &bootstrapper.authority,
            port,
            also: &args.also,
            is_later: false,
            restored_members: &[],
        };
        for role in roles {
            machine_setup.install(role, number == 0)?;
        }
        certificates::save_all(dir, &machine.name, &machine_setup.home, &bootstrapper.authority)?;
    }
    let gateway = |machine: &Machine| machine.host_port(port_of(Role::Gateway, port));
    let record = Record {
        cluster: cluster.to_string(),
        machines: args.machines.len(),
        members,
        port,
        gateways: args.machines.iter().map(gateway).collect(),
        also: args.also.clone(),
        added: BTreeMap::new(),
    };
    record.save(dir)?;
    if global.json {
        let Record { cluster, machines, members, gateways, .. } = record;
        output::json(&json!({
            "cluster": cluster, "machines": machines, "members": members, "gateways": gateways,
        }));
    } else {
        output::line(&next_steps(args, &record));
    }
    Ok(())
}

/// How many of the first machines run a metadata member.
const fn member_count(machines: usize) -> usize {
    if machines < MEMBERS { 1 } else { MEMBERS }
}

fn check_machines(machines: &[Machine]) -> Result<()> {
    let count = machines.len();
    ensure!(count >= 2, "a cluster needs at least two machines; use `coffer dev` to run on one");
    ensure!(
        count <= MACHINES_MAX,
        "too many machines: {count} given, at most {MACHINES_MAX} allowed"
    );
    let names: BTreeSet<_> = machines.iter().map(|machine| &machine.name).collect();
    let hosts: BTreeSet<_> = machines.iter().map(|machine| &machine.host).collect();
    ensure!(
        names.len() == count && hosts.len() == count,
        "each machine needs a unique name and host"
    );
    Ok(())
}

fn check(args: &FoundArgs) -> Result<()> {
    check_machines(&args.machines)?;
    let has_cluster = args.dir.join(MACHINES_FILE).exists() || args.dir.join(CLUSTER_FILE).exists();
    if has_cluster || args.machines.iter().any(|machine| args.dir.join(&machine.name).exists()) {
        bail!(
            "{} already contains a cluster; choose another directory with --dir",
            args.dir.display()
        );
    }
    Ok(())
}

fn next_steps(args: &FoundArgs, record: &Record) -> String {
    let (dir, cluster) = (args.dir.display(), &record.cluster);
    let member_machines: Vec<_> =
        args.machines[..record.members].iter().map(|it| it.name.as_str()).collect();
    let mut text = format!(
        "cluster {cluster}\n\n\
         Copy {dir}/<machine> to each machine, then delete the local copy: copying it again would overwrite the \
         machine's data.\n\
         On each machine, run in that directory:\n  \
         coffer metadata --config metadata/config.toml     on {}\n  \
         coffer storage --config storage/config.toml\n  \
         coffer gateway --config gateway/config.toml\n\n\
         Then, on any computer that has {dir}/ca.pem:\n  \
         export COFFER_SERVER={} COFFER_CA={dir}/ca.pem\n  \
         coffer status\n\n\
         Back up {dir} and keep it private. Its `secret` directory contains the administrator key, the CA key and \
         the login secret: no server needs that directory, but no backup can be restored without it.\n\
         To protect the data, set up `coffer backup`, and store its key away from the servers.",
        member_machines.join(", "),
        record.gateways.join(","),
    );
    if args.machines.len() < MEMBERS {
        text += "\n\nA two-machine cluster needs both machines. Use three to tolerate a failure.";
    }
    text
}
