//! Bootstraps a single-machine cluster: identities, certificates, the first descriptor and layout, and a configuration
//! file for each server.
//!
//! ```text
//! <dir>/cluster.json            the server list; written last, so a directory without it is bootstrapped again
//! <dir>/descriptor  layout      the cluster's signed records
//! <dir>/ca.pem                  the CA that clients trust at first contact
//! <dir>/secret/                 the administrator key, the CA key and the OPAQUE setup
//! <dir>/<process>/config.toml   with tls/, data/ and log; process.json if added after bootstrap
//! ```

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use coffer_authority::{ADMINISTRATOR, First, Records};
use coffer_join::volume::{init_member, init_node, install_descriptors};
use coffer_login::new_opaque_setup;
use coffer_model::descriptor::{Descriptor, Member, StorageNode};
use coffer_model::encoding::encode;
use coffer_model::id::ClusterId;
use coffer_model::signing::PublicKey;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::ProcessId;
use coffer_service::tls::{TlsFiles, read_certificates};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::provision::ports::reserve;

pub(crate) const CLUSTER_FILE: &str = "cluster.json";
/// The record of a multi-machine cluster; `coffer cluster init` writes it last.
pub(crate) const MACHINES_FILE: &str = "founded.json";
/// The signed first layout.
pub(crate) const LAYOUT_FILE: &str = "layout";
/// The OPAQUE server setup, identical on all members.
pub(crate) const OPAQUE_FILE: &str = "opaque.setup";
/// The serialised [`Process`] of a server that was added after bootstrap.
const PROCESS_FILE: &str = "process.json";
/// Format version of the cluster directory.
pub(crate) const VERSION: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    Metadata,
    Storage,
    Gateway,
}

impl Role {
    pub(crate) const ALL: [Self; 3] = [Self::Metadata, Self::Storage, Self::Gateway];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Metadata => "metadata",
            Self::Storage => "storage",
            Self::Gateway => "gateway",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Process {
    /// Such as `metadata-1`, `storage-3` or `gateway`; also the name of its directory.
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Listen address.
    pub(crate) address: SocketAddr,
    /// Server ID in hex, as shown by `coffer status`.
    pub(crate) id: String,
    /// Address of the health and metrics endpoint.
    #[serde(default)]
    pub(crate) health: Option<SocketAddr>,
    /// A storage node's client port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clients: Option<SocketAddr>,
}

/// The contents of `cluster.json`: the cluster ID and its servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterSpec {
    pub(crate) version: u32,
    pub(crate) cluster: String,
    pub(crate) processes: Vec<Process>,
}

impl ClusterSpec {
    pub(crate) fn gateway(&self) -> Option<SocketAddr> {
        self.processes.iter().find(|it| it.role == Role::Gateway).map(|it| it.address)
    }
}

pub(crate) fn load(dir: &Path) -> Result<ClusterSpec> {
    let path = dir.join(CLUSTER_FILE);
    let text = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let spec: ClusterSpec =
        serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))?;
    if spec.version != VERSION {
        bail!(
            "{} has format version {}, but this release supports version {VERSION}",
            path.display(),
            spec.version
        );
    }
    Ok(spec)
}

pub(crate) fn save(dir: &Path, spec: &ClusterSpec) -> Result<()> {
    let text = serde_json::to_vec_pretty(spec)?;
    Ok(write_atomically(&dir.join(CLUSTER_FILE), &text, PRIVATE_FILE)?)
}

/// A newly created server that [`sync_dev_cluster`] has not yet added to the server list.
pub(crate) struct NewServer {
    pub(crate) process: Process,
    pub(crate) key: PublicKey,
}

/// Creates the volume, certificate and configuration of an additional server. It starts once the descriptor lists it.
pub(crate) fn create_server(dir: &Path, role: Role) -> Result<NewServer> {
    let spec = load(dir)?;
    let prefix = role.name();
    // Never reuse a name: a removed server's directory may still exist.
    let name = (1u32..)
        .map(|number| format!("{prefix}-{number}"))
        .find(|name| spec.processes.iter().all(|it| it.name != *name) && !dir.join(name).exists())
        .context("too many servers")?;
    let (id, key) = match role {
        Role::Metadata => {
            let (id, key) = init_member(&data_dir(dir, &name))?;
            (id.to_string(), key)
        }
        Role::Storage => {
            let (id, key) = init_node(&data_dir(dir, &name))?;
            (id.to_string(), key)
        }
        Role::Gateway => bail!("gateways are not listed in the descriptor"),
    };
    let loopback = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    let (first, second, third) = (reserve(loopback)?, reserve(loopback)?, reserve(loopback)?);
    let (address, health) = (first.local_addr()?, Some(second.local_addr()?));
    let clients = (role == Role::Storage).then(|| third.local_addr()).transpose()?;
    let process = Process { name, role, address, id, health, clients };
    let authority = BuiltinCa::load_or_create(&dir.join("secret"))?;
    let peer = process_id_of(dir, &process.name, role)?;
    let tls_dir = dir.join(&process.name).join("tls");
    let tls = authority.issue_into(&tls_dir, &[&process.name], &peer)?;
    let config = config_text(dir, &process, &tls, false, true);
    write_atomically(&config_file(dir, &process.name), config.as_bytes(), PRIVATE_FILE)?;
    let text = serde_json::to_vec_pretty(&process)?;
    write_atomically(&dir.join(&process.name).join(PROCESS_FILE), &text, PRIVATE_FILE)?;
    Ok(NewServer { process, key })
}

/// The path of a `coffer dev` cluster's join token, which exists only with a replacement policy.
pub(crate) fn token_file(dir: &Path) -> PathBuf {
    dir.join("secret/join-token")
}

/// Updates the server list to match `descriptor`, so that `coffer dev` starts the added servers and stops the removed
/// ones.
pub(crate) fn sync_dev_cluster(
    dir: &Path,
    descriptor: &Descriptor,
    successors: &[Vec<u8>],
) -> Result<()> {
    // New servers need the whole descriptor chain.
    write_atomically(&successors_file(dir), &encode(&successors.to_vec()), PRIVATE_FILE)?;
    let is_listed = |process: &Process| match process.role {
        Role::Metadata => descriptor.members.iter().any(|it| it.id.to_string() == process.id),
        Role::Storage => descriptor.nodes.iter().any(|it| it.id.to_string() == process.id),
        Role::Gateway => true,
    };
    let mut spec = load(dir)?;
    let mut added = added_servers(dir)?;
    added.retain(|process| {
        is_listed(process) && spec.processes.iter().all(|listed| listed.id != process.id)
    });
    for process in &added {
        if process.role == Role::Storage {
            install_descriptors(&data_dir(dir, &process.name), successors)?;
        }
    }
    spec.processes.retain(is_listed);
    spec.processes.extend(added);
    save(dir, &spec)
}

/// The servers created after bootstrap, sorted by name.
fn added_servers(dir: &Path) -> Result<Vec<Process>> {
    let mut added = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path().join(PROCESS_FILE);
        match std::fs::read(&path) {
            Ok(text) => {
                let process: Process = serde_json::from_slice(&text)
                    .with_context(|| format!("{} is corrupt", path.display()))?;
                added.push(process);
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        }
    }
    added.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(added)
}

/// The path of the descriptors that follow the first.
pub(crate) fn successors_file(dir: &Path) -> PathBuf {
    dir.join("successors")
}

pub(crate) fn descriptor_file(dir: &Path) -> PathBuf {
    dir.join("descriptor")
}

/// The path of the CA certificate that clients trust at first contact.
pub(crate) fn authority_file(dir: &Path) -> PathBuf {
    dir.join("ca.pem")
}

/// Generates a random gateway ID, since a gateway has no volume.
pub(crate) fn new_gateway() -> Result<ProcessId> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).context("cannot get random bytes from the operating system")?;
    Ok(ProcessId::new("gateway", id)?)
}

/// The secrets needed for bootstrap, stored in `<dir>/secret`: the administrator key, the CA and the OPAQUE setup.
pub(crate) struct Bootstrapper {
    dir: PathBuf,
    administrator: ProcessIdentity,
    pub(crate) authority: BuiltinCa,
    pub(crate) opaque_setup: Zeroizing<Vec<u8>>,
}

impl Bootstrapper {
    /// Creates the secrets and the public `ca.pem`.
    pub(crate) fn new(dir: &Path) -> Result<Self> {
        create_private_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let secret = dir.join("secret");
        create_private_dir(&secret)?;
        let administrator = ProcessIdentity::load_or_create(&secret, ADMINISTRATOR, None)?;
        let authority = BuiltinCa::load_or_create(&secret)?;
        std::fs::write(authority_file(dir), authority.certificate_pem())?;
        let opaque_setup = new_opaque_setup();
        write_atomically(&secret.join(OPAQUE_FILE), &opaque_setup, PRIVATE_FILE)?;
        Ok(Self { dir: dir.to_owned(), administrator, authority, opaque_setup })
    }

    /// Signs and writes the first descriptor and layout.
    pub(crate) fn sign(
        &self,
        members: Vec<Member>,
        nodes: Vec<StorageNode>,
        open_registration: bool,
    ) -> Result<ClusterId> {
        let authority = read_certificates(&authority_file(&self.dir))?.swap_remove(0).to_vec();
        let first = First { authority, members, nodes, replacement: None, open_registration };
        let Records { cluster, descriptor, layout, .. } =
            Records::first(first, &self.administrator)?;
        write_atomically(&descriptor_file(&self.dir), &descriptor, PRIVATE_FILE)?;
        write_atomically(&self.dir.join(LAYOUT_FILE), &layout, PRIVATE_FILE)?;
        Ok(cluster)
    }
}

/// The process ID on a server's volume, which its certificate must contain.
pub(crate) fn process_id_of(dir: &Path, name: &str, role: Role) -> Result<ProcessId> {
    let identity = ProcessIdentity::load_or_create(&data_dir(dir, name), role.name(), None)?;
    Ok(identity.process_id().clone())
}

pub(crate) fn config_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("config.toml")
}

pub(crate) fn data_dir(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("data")
}

fn audit_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(name).join("audit.jsonl")
}

/// Formats a path as a TOML string, relative to a server's directory so that the cluster directory can be moved.
pub(crate) fn quoted(dir: &Path, path: &Path) -> String {
    let path = match path.strip_prefix(dir) {
        Ok(relative) => Path::new("..").join(relative),
        Err(_) => path.to_owned(),
    };
    toml::Value::String(path.display().to_string()).to_string()
}

/// Generates a server's configuration. `joins_later` is set if the server is not in the first descriptor.
pub(crate) fn config_text(
    dir: &Path,
    process: &Process,
    tls: &TlsFiles,
    bootstrap: bool,
    joins_later: bool,
) -> String {
    let quoted = |path: &Path| quoted(dir, path);
    let mut text = format!(
        "listen = \"{}\"\ndescriptor = {}\n",
        process.address,
        quoted(&descriptor_file(dir))
    );
    match process.role {
        Role::Metadata => {
            text += &format!(
                "data_dir = {}\nlayout = {}\nopaque_setup = {}\nbootstrap = {bootstrap}\naudit_log = {}\n",
                quoted(&data_dir(dir, &process.name)),
                quoted(&dir.join(LAYOUT_FILE)),
                quoted(&dir.join("secret").join(OPAQUE_FILE)),
                quoted(&audit_file(dir, &process.name)),
            );
            if joins_later {
                text += &format!("successors = {}\n", quoted(&successors_file(dir)));
            }
        }
        Role::Storage => {
            text += &format!(
                "data_dir = {}\nadvertise = \"{}\"\naudit_log = {}\n",
                quoted(&data_dir(dir, &process.name)),
                process.address,
                quoted(&audit_file(dir, &process.name))
            );
        }
        Role::Gateway => {
            text += &format!("audit_log = {}\n", quoted(&audit_file(dir, &process.name)));
        }
    }
    if let Some(health) = process.health {
        text += &format!("health_listen = \"{health}\"\n");
    }
    if let Some(clients) = process.clients {
        text += &format!("\n[clients]\nlisten = \"{clients}\"\nadvertise = \"{clients}\"\n");
    }
    text += &format!(
        "\n[tls]\nca = {}\ncertificate = {}\nkey = {}\n",
        quoted(&tls.ca),
        quoted(&tls.certificate),
        quoted(&tls.key)
    );
    text
}
