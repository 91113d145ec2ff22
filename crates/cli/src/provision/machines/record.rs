//! What stays with the administrator of a cluster over several machines, beside its secrets: `founded.json`.
//! The cluster itself does not need it.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::channel::host_of;
use serde::{Deserialize, Serialize};

use crate::provision::bootstrap::{CLUSTER_FILE, MACHINES_FILE};
use crate::provision::machines::Machine;

/// The first port of each machine, unless the founder said otherwise.
pub(super) const PORT: u16 = 7420;

/// Where and how the cluster was founded, and which machines came later.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The cluster's id.
    pub(super) cluster: String,
    /// How many machines it was founded with.
    pub(super) machines: usize,
    /// How many of those have a metadata member.
    pub(super) members: usize,
    #[serde(default = "standard_port")]
    pub(super) port: u16,
    /// The gateways, host:port.
    #[serde(default)]
    pub(super) gateways: Vec<String>,
    /// Other names of every gateway.
    #[serde(default)]
    pub(super) also: Vec<String>,
    /// Machines whose folders were made later, by name.
    #[serde(default)]
    pub(crate) added: BTreeMap<String, Added>,
}

const fn standard_port() -> u16 {
    PORT
}

/// What the descriptor has to say of a machine that was added.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Added {
    /// Its storage node.
    pub(crate) node: Seat,
    /// Its metadata member, if it has one.
    pub(crate) member: Option<Seat>,
}

/// A process that can be taken in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Seat {
    pub(crate) id: String,
    pub(crate) public_key: String,
    /// Where the others reach it, host:port.
    pub(crate) address: String,
}

impl Record {
    /// Whether `dir` is of a cluster over several machines.
    pub(crate) fn is_in(dir: &Path) -> bool {
        dir.join(MACHINES_FILE).exists() && !dir.join(CLUSTER_FILE).exists()
    }

    pub(crate) fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(MACHINES_FILE);
        if dir.join(CLUSTER_FILE).exists() {
            bail!(
                "{} contains a `coffer dev` cluster, which manages its own servers and certificates",
                dir.display()
            );
        }
        if !path.exists() {
            bail!(
                "{} was not created by `coffer cluster init`; pass the cluster directory with --dir",
                dir.display()
            );
        }
        let text =
            std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))
    }

    pub(super) fn save(&self, dir: &Path) -> Result<()> {
        let path = dir.join(MACHINES_FILE);
        write_atomically(&path, &serde_json::to_vec_pretty(self)?, PRIVATE_FILE)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// The gateway of a machine, whose host `is_its` knows, is at the machine's present one.
    pub(super) fn move_gateway(&mut self, is_its: impl Fn(&str) -> bool, machine: &Machine) {
        for gateway in &mut self.gateways {
            let port = gateway.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            if let Some(port) = port.filter(|_| is_its(host_of(gateway))) {
                *gateway = machine.at(port);
            }
        }
    }

    /// All gateways, as `--server` takes them; none where the former release founded the cluster.
    pub(crate) fn server(&self) -> Option<String> {
        (!self.gateways.is_empty()).then(|| self.gateways.join(","))
    }

    /// The machine of this name that was made by `coffer found --add`.
    pub(crate) fn added(&self, name: &str) -> Result<&Added> {
        self.added.get(name).with_context(|| {
            format!("unknown machine {name}; prepare it with `coffer cluster add-machine`")
        })
    }
}
