//! Selects the private network addresses that this peer advertises, most likely to be reachable first.

use std::net::SocketAddr;

use coffer_client::transport::is_private_network;
use coffer_discovery::{Interface, InterfaceKind, interfaces};
use coffer_proto::ADDRESSES_PER_PEER;

/// The addresses to advertise. Loopback is included only if the gateway is on loopback too.
pub(crate) fn reachable(listen: SocketAddr, with_loopback: bool) -> Vec<String> {
    if !listen.ip().is_unspecified() {
        return vec![listen.to_string()];
    }
    select_addresses(&interfaces(), listen, with_loopback)
}

fn select_addresses(
    interfaces: &[Interface],
    listen: SocketAddr,
    with_loopback: bool,
) -> Vec<String> {
    let is_eligible = |interface: &&Interface| {
        let matches_family = listen.is_ipv6() || interface.address.is_ipv4();
        let is_allowed = with_loopback || !interface.address.is_loopback();
        matches_family && is_allowed && is_private_network(interface.address)
    };
    let mut eligible: Vec<&Interface> = interfaces.iter().filter(is_eligible).collect();
    // Tunnels and container bridges are reachable by few peers, so they go last.
    eligible.sort_by_key(|interface| (interface.kind != InterfaceKind::Network, interface.address));
    let address = |it: &Interface| SocketAddr::new(it.address, listen.port()).to_string();
    eligible.into_iter().take(ADDRESSES_PER_PEER).map(address).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn networks_come_before_tunnels_and_containers() {
        let interface = |name: &str, address: &str| Interface::new(name, address.parse().unwrap());
        let interfaces = [
            interface("docker0", "172.17.0.1"),
            interface("wg0", "10.9.0.2"),
            interface("lo", "127.0.0.1"),
            interface("eth0", "192.168.1.7"),
            interface("eth1", "203.0.113.7"),
            interface("eth0", "fe80::1"),
        ];
        let listen = "0.0.0.0:7427".parse().unwrap();
        let expected = ["192.168.1.7:7427", "10.9.0.2:7427", "172.17.0.1:7427"];
        assert_eq!(select_addresses(&interfaces, listen, false), expected);
        assert_eq!(select_addresses(&interfaces, listen, true).len(), 4);
        assert_eq!(reachable("127.0.0.1:9".parse().unwrap(), false), ["127.0.0.1:9"]);
    }
}
