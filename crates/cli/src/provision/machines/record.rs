//! `founded.json`: the administrator's record of a multi-machine cluster. The servers do not need it.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use coffer_model::descriptor::Descriptor;
use coffer_model::id::ClusterId;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::grpc::channel::host_of;
use coffer_service::tls::ca::BuiltinCa;
use serde::{Deserialize, Serialize};

use crate::provision::bootstrap::{CLUSTER_FILE, MACHINES_FILE, authority_file};
use crate::provision::machines::Machine;
use crate::provision::machines::certificates::PUBLIC_FILE;

/// The default first port of each machine.
pub(super) const PORT: u16 = 7420;

/// The bootstrap settings, and the machines added since.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The cluster ID; empty until a restore from `secret` alone has revealed it.
    pub(crate) cluster: String,
    /// Number of initial machines.
    pub(super) machines: usize,
    /// Number of initial metadata members.
    pub(super) members: usize,
    #[serde(default = "standard_port")]
    pub(super) port: u16,
    /// Gateway addresses, as `host:port`.
    #[serde(default)]
    pub(crate) gateways: Vec<String>,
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
    /// The gateway of a machine that is prepared for a restore. It is not one of the cluster's until that is accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) restore_gateway: Option<String>,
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

    /// Like [`Self::load`], but starts a new record if only `secret` was kept.
    pub(crate) fn load_for_restore(dir: &Path) -> Result<Self> {
        let has_record = dir.join(MACHINES_FILE).exists() || dir.join(CLUSTER_FILE).exists();
        if has_record || !dir.join("secret").is_dir() {
            return Self::load(dir);
        }
        Ok(Self { port: PORT, ..Self::default() })
    }

    /// Like [`Self::save`], and also restores `ca.pem`.
    pub(super) fn save_for_restore(&self, dir: &Path, authority: &BuiltinCa) -> Result<()> {
        let path = authority_file(dir);
        if !path.exists() {
            write_atomically(&path, authority.certificate_pem().as_bytes(), PUBLIC_FILE)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        self.save(dir)
    }

    /// Records the gateways of the machines that were prepared for a restore, once the descriptor lists their servers.
    pub(crate) fn follow(dir: &Path, cluster: ClusterId, descriptor: &Descriptor) -> Result<()> {
        let mut record = Self::load(dir)?;
        let is_listed = |added: &Added| {
            let is_member = |id: String| added.member.as_ref().is_some_and(|it| it.id == id);
            descriptor.nodes.iter().any(|node| node.id.to_string() == added.node.id)
                || descriptor.members.iter().any(|member| is_member(member.id.to_string()))
        };
        let listed = record.added.values_mut().filter(|added| is_listed(added));
        let gateways: Vec<_> = listed.filter_map(|added| added.restore_gateway.take()).collect();
        if gateways.is_empty() {
            return Ok(());
        }
        gateways.into_iter().for_each(|gateway| record.add_gateway(gateway));
        record.cluster = cluster.to_string();
        record.save(dir)
    }

    pub(super) fn add_gateway(&mut self, gateway: String) {
        if !self.gateways.contains(&gateway) {
            self.gateways.push(gateway);
        }
    }

    /// The further gateways that are prepared for a restore, in the format of `--server`.
    pub(crate) fn restore_server(&self) -> Option<String> {
        let prepared = self.added.values().filter_map(|added| added.restore_gateway.clone());
        let gateways: Vec<_> = prepared.filter(|it| !self.gateways.contains(it)).collect();
        (!gateways.is_empty()).then(|| gateways.join(","))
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
