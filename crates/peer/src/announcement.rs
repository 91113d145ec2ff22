//! Tells the local network where the gateway is that this machine uses. A network in which that gateway does not answer is told
//! nothing.

use std::time::Duration;

use coffer_client::Session;
use coffer_client::transport::own_network;
use coffer_discovery::{
    Announcement, Announcing, Reach, Use, announce, browse, interfaces, leading_to, network_changed,
};
use coffer_service::process::shutdown::Shutdown;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

/// Machines that announce one gateway; more would only make noise.
const ANNOUNCERS_MAX: usize = 3;
/// How long the others are listened to, and how often.
const LISTEN_FOR: Duration = Duration::from_secs(2);
const LISTEN_EVERY: Duration = Duration::from_secs(60);
/// How long the gateway may take to answer, and the pause before it is asked again.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// Announces the session's gateway, if it has a private address, in whichever network this machine is, until `shutdown`.
pub async fn announce_gateway(session: Session, shutdown: Shutdown) {
    loop {
        let network = interfaces();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = network_changed(&network) => session.reconnect(),
            () = in_one_network(&session) => {}
        }
    }
}

/// Announces until it is dropped.
async fn in_one_network(session: &Session) {
    while !matches!(timeout(ANSWER_WITHIN, session.status()).await, Ok(Ok(_))) {
        sleep(ANSWER_WITHIN).await;
    }
    let mut own: Option<(Announcement, Announcing)> = None;
    loop {
        if let Some((announcement, reach)) = what_to_announce(session).await {
            // The session may have gone on to another gateway.
            own.take_if(|(announced, _)| *announced != announcement);
            let name = own.as_ref().map(|(_, own)| own.instance.as_str());
            if has_enough_announcers(&announcement, name).await {
                own = None;
            } else if own.is_none() {
                match announce(&announcement, &reach) {
                    Ok(announcing) => own = Some((announcement, announcing)),
                    Err(error) => tracing::debug!(%error, "the cluster is not announced"),
                }
            }
        }
        sleep(LISTEN_EVERY).await;
    }
}

/// Whether enough others say the same. Of too many, those with the lowest names go on.
async fn has_enough_announcers(announcement: &Announcement, own_name: Option<&str>) -> bool {
    let heard = browse(LISTEN_FOR, |id| *id == announcement.cluster).await.unwrap_or_default();
    let before = heard.iter().filter(|it| {
        it.announcement == *announcement && own_name.is_none_or(|own| it.instance.as_str() < own)
    });
    before.count() >= ANNOUNCERS_MAX
}

async fn what_to_announce(session: &Session) -> Option<(Announcement, Reach)> {
    let (server, server_name) = session.gateway();
    // A name is looked up by whoever hears it; what it means here says whether it is one of this network.
    let address = lookup_host(&server).await.ok()?.next()?;
    let own = leading_to(address).filter(|_| own_network(address.ip()))?;
    let containers = interfaces().into_iter().filter(|it| it.used_for == Use::Containers);
    let reach = containers.map(|it| it.address).chain([own]).collect();
    let announcement = Announcement { cluster: session.cluster(), at: server, server_name };
    Some((announcement, Reach::Only(reach)))
}
