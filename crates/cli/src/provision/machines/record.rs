//! `founded.json`: the administrator's record of a multi-machine cluster. The servers do not need it.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::channel::host_of;
use serde::{Deserialize, Serialize};

use crate::provision::bootstrap::{CLUSTER_FILE, MACHINES_FILE};
use crate::provision::machines::Machine;

/// The default first port of each machine.
pub(super) const PORT: u16 = 7420;

/// The bootstrap settings, and the machines added since.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(super) cluster: String,
    /// Number of initial machines.
    pub(super) machines: usize,
    /// Number of initial metadata members.
    pub(super) members: usize,
    #[serde(default = "standard_port")]
    pub(super) port: u16,
    /// Gateway addresses, as `host:port`.
    #[serde(default)]
    pub(super) gateways: Vec<String>,
    /// Additional host names for every gateway certificate.
    #[serde(default)]
    pub(super) also: Vec<String>,
    /// Machines added after bootstrap, by name.
    #[serde(default)]
    pub(crate) added: BTreeMap<String, Added>,
}

const fn standard_port() -> u16 {
    PORT
}

/// The servers of an added machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Added {
    pub(crate) node: ServerEntry,
    pub(crate) member: Option<ServerEntry>,
}

/// The identity and address that a server needs in the descriptor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ServerEntry {
    pub(crate) id: String,
    pub(crate) public_key: String,
    /// Advertised `host:port`.
    pub(crate) address: String,
}

impl Record {
    /// Whether `dir` holds a multi-machine cluster.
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

    /// Changes the host of every gateway that matches the predicate to the machine's new host.
    pub(super) fn move_gateway(&mut self, is_old_host: impl Fn(&str) -> bool, machine: &Machine) {
        for gateway in &mut self.gateways {
            let port = gateway.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            if let Some(port) = port.filter(|_| is_old_host(host_of(gateway))) {
                *gateway = machine.host_port(port);
            }
        }
    }

    /// All gateways in the format of `--server`; `None` if an older release created the cluster.
    pub(crate) fn server(&self) -> Option<String> {
        (!self.gateways.is_empty()).then(|| self.gateways.join(","))
    }

    /// Looks up a machine created by `coffer cluster add-machine`.
    pub(crate) fn added(&self, name: &str) -> Result<&Added> {
        self.added.get(name).with_context(|| {
            format!("unknown machine {name}; prepare it with `coffer cluster add-machine`")
        })
    }
}
