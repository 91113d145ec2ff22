//! Creates the folder of a development cluster, and repairs it after a move or a lost volume.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, bail};
use coffer_join::volume::{init_member, init_node};
use coffer_model::descriptor::{Member, StorageNode};
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use coffer_service::tls::ca::BuiltinCa;

use crate::provision::bootstrap::{
    Bootstrapper, CLUSTER_FILE, ClusterSpec, MACHINES_FILE, Process, Role, VERSION, config_file,
    config_text, data_dir, load, new_gateway, process_id_of, quoted, save, successors_file,
    token_file,
};
use crate::provision::ports::reserve;

/// The size and gateway address of a new cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) members: u8,
    pub(crate) nodes: u8,
    /// Where the gateway listens; port 0 picks a free one, which is then kept.
    pub(crate) gateway: SocketAddr,
}

/// Loads the cluster in `dir`, or bootstraps one there.
pub(crate) fn load_or_bootstrap(dir: &Path, size: Size) -> Result<ClusterSpec> {
    if dir.join(CLUSTER_FILE).exists() {
        let spec = load(dir)?;
        make_config_paths_relative(dir, &spec)?;
        return Ok(spec);
    }
    if dir.join(MACHINES_FILE).exists() {
        bail!(
            "{} contains a cluster from `coffer cluster init`; choose another directory with --dir",
            dir.display()
        );
    }
    bootstrap_cluster(dir, size)
}

/// If a server has lost its volume and the cluster has a replacement policy, creates a new volume that will replace the
/// lost one. Returns the server's updated entry.
pub(crate) fn recreate_if_lost(dir: &Path, process: &Process) -> Result<Process> {
    let is_lost = match process.role {
        Role::Gateway => false,
        Role::Metadata | Role::Storage => !data_dir(dir, &process.name).join("identity").exists(),
    };
    if !is_lost || !token_file(dir).exists() {
        return Ok(process.clone());
    }
    let data = data_dir(dir, &process.name);
    let id = match process.role {
        Role::Metadata => init_member(&data)?.0.to_string(),
        _ => init_node(&data)?.0.to_string(),
    };
    let process = Process { id, ..process.clone() };
    let peer = process_id_of(dir, &process.name, process.role)?;
    let authority = BuiltinCa::load_or_create(&dir.join("secret"))?;
    let tls_dir = dir.join(&process.name).join("tls");
    let tls = authority.issue_into(&tls_dir, &[&process.name], &peer)?;
    let joins_later = successors_file(dir).exists();
    let config =
        replacement_config(dir, &process) + &config_text(dir, &process, &tls, false, joins_later);
    write_atomically(&config_file(dir, &process.name), config.as_bytes(), PRIVATE_FILE)?;
    let mut spec = load(dir)?;
    for listed in spec.processes.iter_mut().filter(|listed| listed.name == process.name) {
        *listed = process.clone();
    }
    save(dir, &spec)?;
    Ok(process)
}

/// The configuration lines that make a server replace the lost one at its address.
fn replacement_config(dir: &Path, process: &Process) -> String {
    let token = quoted(dir, &token_file(dir));
    match process.role {
        Role::Metadata => {
            format!("join_token_file = {token}\nreplaces = \"{}\"\n", process.address)
        }
        // The members identify the replaced node by its address.
        _ => format!("join_token_file = {token}\n"),
    }
}

fn bootstrap_cluster(dir: &Path, size: Size) -> Result<ClusterSpec> {
    let bootstrapper = Bootstrapper::new(dir)?;

    // All listeners are held until every port is chosen, so that none is chosen twice.
    let mut held = Vec::new();
    let mut free_address = |wanted: SocketAddr| -> Result<SocketAddr> {
        let listener = reserve(wanted)?;
        let address = listener.local_addr()?;
        held.push(listener);
        Ok(address)
    };
    let loopback = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    let gateway_address = free_address(size.gateway)?;
    let gateway_health = free_address(loopback)?;

    let (mut processes, mut members, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
    for number in 1..=size.members {
        let name = format!("metadata-{number}");
        let (id, key) = init_member(&data_dir(dir, &name))?;
        let address = free_address(loopback)?;
        members.push(Member { id, key, address: address.to_string() });
        let health = Some(free_address(loopback)?);
        let id = id.to_string();
        let role = Role::Metadata;
        processes.push(Process { name, role, address, id, health, clients: None });
    }
    for number in 1..=size.nodes {
        let name = format!("storage-{number}");
        let (id, key) = init_node(&data_dir(dir, &name))?;
        let address = free_address(loopback)?;
        nodes.push(StorageNode { id, key, zone: String::new(), weight: 1 });
        let id = id.to_string();
        let health = Some(free_address(loopback)?);
        let (role, clients) = (Role::Storage, Some(free_address(loopback)?));
        processes.push(Process { name, role, address, id, health, clients });
    }

    let cluster = bootstrapper.sign(members, nodes, true)?;

    let gateway = new_gateway()?;
    processes.push(Process {
        name: "gateway".to_owned(),
        role: Role::Gateway,
        address: gateway_address,
        id: gateway.to_string().rsplit('/').next().unwrap_or_default().to_owned(),
        health: Some(gateway_health),
        clients: None,
    });
    let gateway_host = gateway_address.ip().to_string();
    for (number, process) in processes.iter().enumerate() {
        let peer = match process.role {
            Role::Gateway => gateway.clone(),
            role => process_id_of(dir, &process.name, role)?,
        };
        let tls = bootstrapper.authority.issue_into(
            &dir.join(&process.name).join("tls"),
            &[&process.name, &gateway_host],
            &peer,
        )?;
        let config = config_text(dir, process, &tls, number == 0, false);
        write_atomically(&config_file(dir, &process.name), config.as_bytes(), PRIVATE_FILE)?;
    }
    let spec = ClusterSpec { version: VERSION, cluster: cluster.to_string(), processes };
    // Writing `cluster.json` commits the bootstrap.
    save(dir, &spec)?;
    Ok(spec)
}

/// Makes absolute paths in the configurations relative, after the cluster directory has moved.
fn make_config_paths_relative(dir: &Path, spec: &ClusterSpec) -> Result<()> {
    for process in &spec.processes {
        let path = config_file(dir, &process.name);
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        let configured = text.parse::<toml::Table>().ok();
        let configured = configured.as_ref().and_then(|table| table.get("descriptor")?.as_str());
        let Some(previous) = configured.map(Path::new).filter(|it| it.is_absolute()) else {
            continue;
        };
        let Some(previous) = previous.parent().filter(|previous| *previous != dir) else {
            continue;
        };
        let text = text.replace(&format!("\"{}/", previous.display()), "\"../");
        write_atomically(&path, text.as_bytes(), PRIVATE_FILE)?;
    }
    Ok(())
}
