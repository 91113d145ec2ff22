//! Filters the addresses that servers advertise. Without this, a gateway on the internet could make the client connect
//! to hosts in the user's private network (SSRF).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use tokio::net::lookup_host;

/// Returns the address to dial for a node that `gateway` advertises at `advertised` (`host:port`), or `None` if it is
/// not allowed.
pub(super) async fn allowed(gateway: &str, advertised: &str) -> Option<String> {
    let gateway: Vec<SocketAddr> = lookup_host(gateway).await.ok()?.collect();
    if !gateway.iter().all(|address| is_public(address.ip())) {
        // A gateway with a private address may advertise private nodes.
        return Some(advertised.to_owned());
    }
    // Return the checked IP address instead of the name, to prevent DNS rebinding.
    let mut addresses = lookup_host(advertised).await.ok()?;
    addresses.find(|address| is_public(address.ip())).map(|address| address.to_string())
}

/// Whether an address is loopback, private or carrier-grade NAT.
pub fn is_private_network(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_carrier_nat = first == 100 && (64..128).contains(&second);
            address.is_private() || address.is_loopback() || is_carrier_nat
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_loopback(),
    }
}

/// Whether an address is in a globally routable range.
fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_carrier_nat = first == 100 && (64..128).contains(&second);
            let is_special = first == 0 || first >= 224;
            !(address.is_private()
                || address.is_loopback()
                || address.is_link_local()
                || is_carrier_nat
                || is_special)
        }
        IpAddr::V6(address) => {
            // A NAT64 address (RFC 6052) is classified by its embedded IPv4 address.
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
    fn classifies_public_addresses() {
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

    /// Advertised peer addresses must not lead to the internet, a cloud metadata service or a multicast group.
    #[test]
    fn classifies_private_addresses() {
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
            assert_eq!(is_private_network(address.parse().unwrap()), expected, "{address}");
        }
    }

    /// Uses IP literals, so the test makes no DNS lookup and no connection.
    #[tokio::test]
    async fn public_gateway_cannot_advertise_private_addresses() {
        let (public, private) = ("203.0.113.7:7443", "192.168.1.4:7443");
        for (gateway, advertised, expected) in [
            (public, "203.0.113.8:7444", Some("203.0.113.8:7444")),
            (public, "127.0.0.1:22", None),
            (public, "169.254.169.254:80", None),
            (public, "[fd00::1]:7444", None),
            (public, "rubbish", None),
            (private, "192.168.1.5:7444", Some("192.168.1.5:7444")),
            (private, "203.0.113.8:7444", Some("203.0.113.8:7444")),
            ("127.0.0.1:1", "127.0.0.1:2", Some("127.0.0.1:2")),
        ] {
            assert_eq!(
                allowed(gateway, advertised).await.as_deref(),
                expected,
                "{gateway} {advertised}"
            );
        }
    }
}
