//! The network interfaces of this machine, and what they are for, as far as their names tell.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

/// How often the addresses are compared with those before.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// What an interface leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// A network, or this machine itself.
    Network,
    /// Containers and virtual machines on this one.
    Containers,
    /// A network through a tunnel.
    Tunnel,
}

const OF_CONTAINERS: [&str; 6] = ["docker", "br-", "podman", "virbr", "lxc", "cni"];
const OF_TUNNELS: [&str; 5] = ["tun", "tap", "wg", "tailscale", "zt"];

/// An address of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The address.
    pub address: IpAddr,
    /// What its interface is for.
    pub used_for: Use,
}

impl Interface {
    /// An address on the interface with this name.
    pub fn new(name: &str, address: IpAddr) -> Self {
        let begins = |with: &[&str]| with.iter().any(|start| name.starts_with(start));
        let used_for = match () {
            () if begins(&OF_CONTAINERS) => Use::Containers,
            () if begins(&OF_TUNNELS) => Use::Tunnel,
            () => Use::Network,
        };
        Self { address, used_for }
    }
}

/// All addresses of this machine; none where the system does not tell.
pub fn interfaces() -> Vec<Interface> {
    let found = if_addrs::get_if_addrs().unwrap_or_default();
    found.into_iter().map(|it| Interface::new(&it.name, it.ip())).collect()
}

/// Waits until this machine has other addresses than `before`. Link-local ones of IPv6 do not count: each container brings one.
pub async fn network_changed(before: &[Interface]) {
    let counts =
        |it: &&Interface| !matches!(it.address, IpAddr::V6(ip) if ip.is_unicast_link_local());
    while interfaces().iter().filter(counts).eq(before.iter().filter(counts)) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The address of this machine from which another one is reached. Nothing is sent.
pub fn leading_to(address: SocketAddr) -> Option<IpAddr> {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(address).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
