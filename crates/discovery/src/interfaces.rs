//! This machine's network interfaces, classified by name.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

/// Poll interval for address changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterfaceKind {
    /// A physical network, or loopback.
    Network,
    /// A bridge to local containers or virtual machines.
    Containers,
    /// A VPN or other tunnel.
    Tunnel,
}

const CONTAINER_PREFIXES: [&str; 6] = ["docker", "br-", "podman", "virbr", "lxc", "cni"];
const TUNNEL_PREFIXES: [&str; 5] = ["tun", "tap", "wg", "tailscale", "zt"];

/// An IP address of this machine, and the kind of interface that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub address: IpAddr,
    pub kind: InterfaceKind,
}

impl Interface {
    /// Classifies an address by the name of its interface, such as `docker0` or `wg0`.
    pub fn new(name: &str, address: IpAddr) -> Self {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let kind = match () {
            () if has_prefix(&CONTAINER_PREFIXES) => InterfaceKind::Containers,
            () if has_prefix(&TUNNEL_PREFIXES) => InterfaceKind::Tunnel,
            () => InterfaceKind::Network,
        };
        Self { address, kind }
    }
}

/// All addresses of this machine; empty if they cannot be listed.
pub fn interfaces() -> Vec<Interface> {
    let system_interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    system_interfaces.into_iter().map(|it| Interface::new(&it.name, it.ip())).collect()
}

/// Waits until this machine's addresses differ from `before`. IPv6 link-local addresses are ignored, since every
/// container adds one.
pub async fn network_changed(before: &[Interface]) {
    let is_relevant =
        |it: &&Interface| !matches!(it.address, IpAddr::V6(ip) if ip.is_unicast_link_local());
    while interfaces().iter().filter(is_relevant).eq(before.iter().filter(is_relevant)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The source address that this machine would use to reach `address`. Sends no packets.
pub fn source_address_for(address: SocketAddr) -> Option<IpAddr> {
    let wildcard_address = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(wildcard_address).ok()?;
    socket.connect(address).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
