//! Announces this machine's gateway over mDNS, only on networks from which that gateway responds.

use std::time::Duration;

use coffer_client::Session;
use coffer_client::transport::is_private_network;
use coffer_discovery::{
    Announcement, AnnouncementGuard, InterfaceKind, Reach, announce, browse, interfaces,
    network_changed, source_address_for,
};
use coffer_service::process::shutdown::Shutdown;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

/// Maximum machines that announce the same gateway.
const ANNOUNCERS_MAX: usize = 3;
/// Duration and interval of the scan for other announcers.
const LISTEN_FOR: Duration = Duration::from_secs(2);
const LISTEN_EVERY: Duration = Duration::from_secs(60);
/// Timeout of the gateway probe, and the delay before a retry.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// Announces the session's gateway until `shutdown`, if it has a private address. Restarts when the network changes.
pub async fn announce_gateway(session: Session, shutdown: Shutdown) {
    loop {
        let network = interfaces();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = network_changed(&network) => session.reconnect(),
            () = announce_on_current_network(&session) => {}
        }
    }
}

async fn announce_on_current_network(session: &Session) {
    while !matches!(timeout(RESPONSE_TIMEOUT, session.status()).await, Ok(Ok(_))) {
        sleep(RESPONSE_TIMEOUT).await;
    }
    let mut active: Option<(Announcement, AnnouncementGuard)> = None;
    loop {
        if let Some((announcement, reach)) = build_announcement(session).await {
            // The session may have failed over to another gateway.
            active.take_if(|(announced, _)| *announced != announcement);
            let name = active.as_ref().map(|(_, active)| active.instance.as_str());
            if has_enough_announcers(&announcement, name).await {
                active = None;
            } else if active.is_none() {
                match announce(&announcement, &reach) {
                    Ok(announcing) => active = Some((announcement, announcing)),
                    Err(error) => tracing::debug!(%error, "the cluster is not announced"),
                }
            }
        }
        sleep(LISTEN_EVERY).await;
    }
}

/// Whether enough other machines announce the same gateway. If there are too many, those with the lowest instance names
/// continue.
async fn has_enough_announcers(announcement: &Announcement, own_name: Option<&str>) -> bool {
    let announcements =
        browse(LISTEN_FOR, |id| *id == announcement.cluster).await.unwrap_or_default();
    let preferred_announcers = announcements.iter().filter(|it| {
        it.announcement == *announcement && own_name.is_none_or(|own| it.instance.as_str() < own)
    });
    preferred_announcers.count() >= ANNOUNCERS_MAX
}

async fn build_announcement(session: &Session) -> Option<(Announcement, Reach)> {
    let (server, server_name) = session.gateway();
    // Resolve the name only to check that it is on this network; receivers resolve it themselves.
    let address = lookup_host(&server).await.ok()?.next()?;
    let source_address =
        source_address_for(address).filter(|_| is_private_network(address.ip()))?;
    let containers = interfaces().into_iter().filter(|it| it.kind == InterfaceKind::Containers);
    let reach = containers.map(|it| it.address).chain([source_address]).collect();
    let announcement = Announcement { cluster: session.cluster(), at: server, server_name };
    Some((announcement, Reach::Only(reach)))
}
