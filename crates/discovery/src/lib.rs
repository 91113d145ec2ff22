//! Cluster discovery on the local network, by DNS-SD over multicast DNS (RFC 6762, RFC 6763). An announcement is an
//! untrusted hint about where to connect.
//!
//! | record | content |
//! |---|---|
//! | service | `_coffer._tcp.local` |
//! | instance and host name | 16 random hexadecimal digits, new at each start |
//! | TXT `txtvers`, `id` | `1`; the cluster ID |
//! | TXT `at` | `host:port` of a gateway |
//! | TXT `name` | the name in the gateway's certificate, if it is not the host in `at` |

mod interfaces;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coffer_model::id::ClusterId;
use mdns_sd::{IfKind, ServiceDaemon, ServiceEvent, ServiceInfo, TxtProperties};
use tokio::time::{Instant, timeout_at};

pub use interfaces::{Interface, InterfaceKind, interfaces, network_changed, source_address_for};

const SERVICE_TYPE: &str = "_coffer._tcp.local.";
const TXT_VERSION: &str = "1";
/// Maximum announcements that `browse` collects. Known and unknown clusters are counted separately.
const ANNOUNCEMENTS_MAX: usize = 64;
/// Maximum length of an announced address or name.
const TXT_VALUE_BYTES_MAX: usize = 253 + 6;

#[derive(Debug, thiserror::Error)]
#[error("multicast DNS is unavailable")]
pub struct DiscoveryError(#[from] mdns_sd::Error);

/// The content of an mDNS announcement: a cluster and one of its gateways.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Announcement {
    /// Not authenticated: any host can announce any cluster ID.
    pub cluster: ClusterId,
    /// The address of a gateway, as `host:port`.
    pub at: String,
    /// The host name in the gateway's TLS certificate, if it differs from the host in the gateway's address.
    pub server_name: Option<String>,
}

/// An announcement received by `browse`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Found {
    /// The sender's random mDNS instance name.
    pub instance: String,
    pub announcement: Announcement,
}

/// Keeps a cluster announced until it is dropped.
pub struct AnnouncementGuard {
    daemon: ServiceDaemon,
    /// The random mDNS instance name of this announcement.
    pub instance: String,
}

impl Drop for AnnouncementGuard {
    fn drop(&mut self) {
        // Shutdown sends the mDNS goodbye. If it fails, the records expire by their TTL.
        let _ = self.daemon.shutdown();
    }
}

/// The interfaces on which to announce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reach {
    /// All interfaces except loopback. A loopback gateway is announced only on loopback.
    Everywhere,
    /// Only the interfaces with these addresses.
    Only(Vec<IpAddr>),
}

/// Announces a cluster over mDNS until the returned guard is dropped.
pub fn announce(
    announcement: &Announcement,
    reach: &Reach,
) -> Result<AnnouncementGuard, DiscoveryError> {
    let port =
        announcement.at.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0);
    let is_loopback = announcement.at.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback());
    let daemon = ServiceDaemon::new()?;
    let selected_interfaces = match reach {
        _ if is_loopback => vec![IfKind::LoopbackV4],
        Reach::Everywhere => {
            let non_loopback = interfaces().into_iter().filter(|it| !it.address.is_loopback());
            non_loopback.map(|it| IfKind::Addr(it.address)).collect()
        }
        Reach::Only(addresses) => addresses.iter().copied().map(IfKind::Addr).collect(),
    };
    daemon.disable_interface(IfKind::All)?;
    daemon.enable_interface(selected_interfaces.clone())?;
    let instance = instance();
    let id = announcement.cluster.to_string();
    let name = announcement.server_name.iter().map(|name| ("name", name.as_str()));
    let txt_properties: Vec<(&str, &str)> =
        [("txtvers", TXT_VERSION), ("id", &id), ("at", &announcement.at)]
            .into_iter()
            .chain(name)
            .collect();
    let host = format!("{instance}.local.");
    let mut service =
        ServiceInfo::new(SERVICE_TYPE, &instance, &host, "", port, &txt_properties[..])?;
    service = service.enable_addr_auto();
    service.set_interfaces(selected_interfaces);
    daemon.register(service)?;
    Ok(AnnouncementGuard { daemon, instance })
}

/// Listens for announcements until the timeout. Known clusters have a separate limit, so that a flood of unknown ones
/// cannot displace them.
pub async fn browse(
    timeout: Duration,
    is_known: impl Fn(&ClusterId) -> bool,
) -> Result<Vec<Found>, DiscoveryError> {
    let deadline = Instant::now() + timeout;
    let daemon = ServiceDaemon::new()?;
    let events = daemon.browse(SERVICE_TYPE)?;
    let mut found = Vec::new();
    while let Ok(Ok(event)) = timeout_at(deadline, events.recv_async()).await {
        let ServiceEvent::ServiceResolved(service) = event else { continue };
        let instance = service.get_fullname().split('.').next().unwrap_or_default().to_owned();
        let Some(announcement) = parse(service.get_properties()) else { continue };
        let received = Found { instance, announcement };
        let known = is_known(&received.announcement.cluster);
        let with_same_known_status =
            found.iter().filter(|it: &&Found| is_known(&it.announcement.cluster) == known);
        if with_same_known_status.count() < ANNOUNCEMENTS_MAX && !found.contains(&received) {
            found.push(received);
        }
    }
    let _ = daemon.shutdown();
    found.sort();
    Ok(found)
}

/// Parses and validates the TXT properties of an announcement.
fn parse(text: &TxtProperties) -> Option<Announcement> {
    let value = |key| text.get_property_val_str(key);
    let is_plain = |text: &&str| {
        (1..=TXT_VALUE_BYTES_MAX).contains(&text.len())
            && text.chars().all(|it| it.is_ascii_graphic() && it != ',' && it != '/')
    };
    value("txtvers").filter(|version| *version == TXT_VERSION)?;
    let at = value("at").filter(is_plain)?;
    let (_, port) = at.rsplit_once(':')?;
    port.parse::<u16>().ok().filter(|port| *port > 0)?;
    let server_name = value("name").filter(is_plain).map(str::to_owned);
    Some(Announcement { cluster: value("id")?.parse().ok()?, at: at.to_owned(), server_name })
}

fn instance() -> String {
    let mut random = [0; 8];
    // If this fails, instance names may collide, which mDNS detects.
    let _ = getrandom::fill(&mut random);
    random.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn text(pairs: &[(&str, &str)]) -> TxtProperties {
        let info = ServiceInfo::new(SERVICE_TYPE, "a", "a.local.", "", 1, pairs).unwrap();
        info.get_properties().clone()
    }

    /// An announcement is untrusted, and must not inject terminal escapes or extra addresses. Each case corrupts one
    /// TXT property.
    #[test]
    fn malformed_announcements_are_ignored() {
        let id = ClusterId::from_bytes([7; 32]).to_string();
        let valid_pairs =
            [("txtvers", "1"), ("id", id.as_str()), ("at", "box.lan:7420"), ("name", "box")];
        let expected = Announcement {
            cluster: ClusterId::from_bytes([7; 32]),
            at: "box.lan:7420".to_owned(),
            server_name: Some("box".to_owned()),
        };
        assert_eq!(parse(&text(&valid_pairs)), Some(expected));
        for (index, invalid_value) in [
            (0, "2"),
            (1, "abcd"),
            (2, "box.lan"),
            (2, "box.lan:0"),
            (2, "box.lan:99999"),
            (2, "one:1,two:2"),
            (2, "https://box:1"),
            (2, "\u{1b}[2Jbox:1"),
        ] {
            let mut pairs = valid_pairs;
            pairs[index].1 = invalid_value;
            assert_eq!(parse(&text(&pairs)), None, "{invalid_value:?}");
        }
    }
}
