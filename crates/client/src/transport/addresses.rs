//! Which addresses that a server names are tried. A gateway on the internet could name one in the user's own network, and
//! have the client knock there.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use tokio::net::lookup_host;

/// Where to connect for a node at `named` (`host:port`), as a gateway at `gateway` says; none where it must not be tried.
pub(super) async fn allowed(gateway: &str, named: &str) -> Option<String> {
    let gateway: Vec<SocketAddr> = lookup_host(gateway).await.ok()?.collect();
    if !gateway.iter().all(|address| is_public(address.ip())) {
        // Who is in the same network as the gateway is where its nodes are.
        return Some(named.to_owned());
    }
    // What is looked at is what is connected to: a name may mean another address the next time.
    let mut addresses = lookup_host(named).await.ok()?;
    addresses.find(|address| is_public(address.ip())).map(|address| address.to_string())
}

/// Whether an address is one of this machine, or of a network that people have of their own.
pub fn own_network(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_shared = first == 100 && (64..128).contains(&second);
            address.is_private() || address.is_loopback() || is_shared
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_loopback(),
    }
}

/// Whether an address is reached through the internet, as far as its number tells.
fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_shared = first == 100 && (64..128).contains(&second);
            let is_special = first == 0 || first >= 224;
            !(address.is_private()
                || address.is_loopback()
                || address.is_link_local()
                || is_shared
                || is_special)
        }
        IpAddr::V6(address) => {
            // An IPv4 address for networks that have IPv6 alone (RFC 6052) leads to that one.
            if let [0x64, 0xff9b, 0, 0, 0, 0, ..] = address.segments() {
                let [.., a, b, c, d] = address.octets();
                return is_public(IpAddr::from([a, b, c, d]));
            }
            !(address.is_loopback()
                || address == Ipv6Addr::UNSPECIFIED
                || address.is_unique_local()
                || address.is_unicast_link_local()
                || address.is_multicast())
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn networks_of_ones_own_are_told_from_the_internet() {
        for (address, expected) in [
            ("203.0.113.7", true),
            ("100.128.0.1", true),
            ("2001:db8::1", true),
            ("64:ff9b::cb00:7107", true),
            ("64:ff9b::a9fe:a9fe", false),
            ("127.0.0.1", false),
            ("10.1.2.3", false),
            ("172.16.0.1", false),
            ("192.168.1.1", false),
            ("169.254.169.254", false),
            ("100.64.0.1", false),
            ("0.0.0.0", false),
            ("255.255.255.255", false),
            ("::1", false),
            ("::", false),
            ("fe80::1", false),
            ("fd00::1", false),
            ("ff02::1", false),
            ("::ffff:192.168.1.1", false),
        ] {
            assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
        }
    }

    /// Goal: whoever names the addresses of a peer sends nobody to the internet, to a metadata service or to many at once.
    #[test]
    fn peers_are_in_networks_of_ones_own() {
        for (address, expected) in [
            ("192.168.1.1", true),
            ("10.1.2.3", true),
            ("172.17.0.1", true),
            ("100.64.0.1", true),
            ("127.0.0.1", true),
            ("fd00::1", true),
            ("203.0.113.7", false),
            ("169.254.169.254", false),
            ("0.0.0.0", false),
            ("255.255.255.255", false),
            ("224.0.0.251", false),
            ("fe80::1", false),
            ("ff02::1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(own_network(address.parse().unwrap()), expected, "{address}");
        }
    }

    /// Goal: a gateway on the internet sends nobody to a host in the user's network. Method: addresses as they are, so
    /// that nobody is asked for names, and nothing is connected.
    #[tokio::test]
    async fn a_gateway_on_the_internet_names_no_private_address() {
        let (outside, inside) = ("203.0.113.7:7443", "192.168.1.4:7443");
        for (gateway, named, expected) in [
            (outside, "203.0.113.8:7444", Some("203.0.113.8:7444")),
            (outside, "127.0.0.1:22", None),
            (outside, "169.254.169.254:80", None),
            (outside, "[fd00::1]:7444", None),
            (outside, "rubbish", None),
            (inside, "192.168.1.5:7444", Some("192.168.1.5:7444")),
            (inside, "203.0.113.8:7444", Some("203.0.113.8:7444")),
            ("127.0.0.1:1", "127.0.0.1:2", Some("127.0.0.1:2")),
        ] {
            assert_eq!(allowed(gateway, named).await.as_deref(), expected, "{gateway} {named}");
        }
    }
}
