//! `coffer discover`, and cluster discovery for commands that are run without `--server`.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::pin::pin;
use std::time::Duration;

use anyhow::Result;
use coffer_client::{
    Authority, ClientError, Endpoint, Engine, Pinned, StateDir, fetch_authority, is_user_of,
    known_clusters,
};
use coffer_discovery::{Announcement, Found, browse};
use coffer_model::id::ClusterId;
use coffer_model::name::UserName;
use futures_util::future::ready;
use futures_util::stream::{self, StreamExt};
use serde_json::json;
use tokio::time::timeout;

use crate::context::Console;
use crate::ui::output;

/// How long to listen for mDNS announcements.
const LISTEN_FOR: Duration = Duration::from_millis(1500);
/// Connection timeout for one gateway address.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Addresses tried concurrently, and the timeout for all of them.
const CONNECT_CONCURRENCY: usize = 8;
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(console: &Console) -> Result<()> {
    let known = known_clusters(&StateDir::standard()?);
    let is_known = |id: &ClusterId| known.iter().any(|it| it.cluster == *id);
    let found = by_cluster(browse(LISTEN_FOR, is_known).await?);
    if console.global.json {
        let clusters = found.iter().map(|(id, announcements)| {
            let servers: Vec<&str> = announcements.iter().map(|it| it.at.as_str()).collect();
            json!({ "cluster": id.to_string(), "servers": servers, "known": is_known(id) })
        });
        output::json(&clusters.collect());
        return Ok(());
    }
    for (id, announcements) in &found {
        output::line(&line(id, announcements, is_known(id)));
    }
    if found.is_empty() {
        output::remark("no clusters found on the local network");
    }
    Ok(())
}

fn line(id: &ClusterId, announcements: &[Announcement], is_known: bool) -> String {
    let servers: Vec<&str> = announcements.iter().map(|it| it.at.as_str()).collect();
    let known = if is_known { "  known" } else { "" };
    format!("{id}  {}{known}", servers.join(", "))
}

fn by_cluster(found: Vec<Found>) -> BTreeMap<ClusterId, Vec<Announcement>> {
    let mut clusters: BTreeMap<ClusterId, Vec<Announcement>> = BTreeMap::new();
    for Found { announcement, .. } in found {
        let announcements = clusters.entry(announcement.cluster).or_default();
        if !announcements.contains(&announcement) {
            announcements.push(announcement);
        }
    }
    clusters
}

/// Which cluster a user means.
#[derive(Debug, clap::Args)]
pub(crate) struct ClusterArgs {
    /// Accept only the cluster with this ID; without --server, look for it on the local network
    #[arg(long, value_name = "ID")]
    pub(crate) cluster: Option<ClusterId>,
}

impl ClusterArgs {
    /// Connects to `--server` if given, else to a cluster that the user has logged in to from this machine, else to one
    /// announced on the local network.
    pub(crate) async fn engine(&self, console: &Console, name: &UserName) -> Result<Engine> {
        if console.global.server.is_some() {
            return console.engine_of(self.cluster).await;
        }
        let state_dir = StateDir::standard()?;
        let known: Vec<Pinned> = known_clusters(&state_dir)
            .into_iter()
            .filter(|it| self.cluster.is_none_or(|wanted| wanted == it.cluster))
            .collect();
        let has_account = |it: &&Pinned| is_user_of(&state_dir, &it.cluster, name);
        for pinned in known.iter().filter(has_account) {
            let server_name = Some(pinned.server_name.clone()).filter(|name| !name.is_empty());
            let server = pinned.server.clone();
            let endpoint = Endpoint { server, server_name, authority: Authority::Pinned };
            if let Some(engine) = try_connect(console, &endpoint, &state_dir).await {
                return Ok(engine);
            }
        }
        let mut found =
            by_cluster(browse(LISTEN_FOR, |id| known.iter().any(|it| it.cluster == *id)).await?);
        found.retain(|id, _| self.cluster.is_none_or(|wanted| wanted == *id));
        let candidates: Vec<&Pinned> =
            known.iter().filter(|it| found.contains_key(&it.cluster)).collect();
        let id = match (self.cluster, &candidates[..]) {
            (Some(id), _) if found.contains_key(&id) => id,
            // Prefer the most recently used known cluster, if the user has an account there.
            (None, [first, ..]) if has_account(first) || all_same_cluster(&candidates) => {
                first.cluster
            }
            _ => choose(&found)?,
        };
        // Announcements are unauthenticated, so verify the cluster at each address.
        let pinned = known.iter().find(|it| it.cluster == id);
        let attempts = found.remove(&id).unwrap_or_default().into_iter().map(|announced| {
            let state_dir = &state_dir;
            async move {
                let authorities = match pinned {
                    Some(pinned) => pinned.authorities.clone(),
                    None => {
                        let authority =
                            timeout(RESPONSE_TIMEOUT, fetch_authority(&id, &announced.at));
                        vec![authority.await.ok()?.ok()?]
                    }
                };
                let authority = Authority::Cluster { id, authorities };
                let (server, server_name) = (announced.at.clone(), announced.server_name);
                let endpoint = Endpoint { server, server_name, authority };
                Some((announced.at, try_connect(console, &endpoint, state_dir).await?))
            }
        });
        let mut connections =
            pin!(stream::iter(attempts).buffer_unordered(CONNECT_CONCURRENCY).filter_map(ready));
        if let Ok(Some((address, engine))) = timeout(DISCOVERY_TIMEOUT, connections.next()).await {
            output::remark(&format!("cluster {id} at {address}"));
            return Ok(engine);
        }
        let detail =
            format!("cluster {id} is announced on this network, but none of its gateways responds");
        Err(ClientError::Unavailable { detail }.into())
    }
}

fn all_same_cluster(candidates: &[&Pinned]) -> bool {
    candidates.windows(2).all(|pair| pair[0].cluster == pair[1].cluster)
}

async fn try_connect(
    console: &Console,
    endpoint: &Endpoint,
    state_dir: &StateDir,
) -> Option<Engine> {
    let route = console.global.path.into();
    let connecting = Engine::connect_with_route(endpoint, state_dir.clone(), route, None);
    match timeout(RESPONSE_TIMEOUT, connecting).await {
        Ok(Ok(engine)) => Some(engine),
        Ok(Err(error)) => {
            tracing::debug!(%error, server = endpoint.server, "the cluster does not respond at this address");
            None
        }
        Err(_) => None,
    }
}

/// Asks the user to confirm an unknown cluster's ID, since anyone can create and announce a cluster.
fn choose(found: &BTreeMap<ClusterId, Vec<Announcement>>) -> Result<ClusterId> {
    let not_found = "no server specified and no cluster found on the local network; pass --server HOST:PORT or set COFFER_SERVER";
    let Some((first, announcements)) = found.first_key_value() else {
        return Err(ClientError::Invalid { what: not_found.to_owned() }.into());
    };
    let lines: Vec<String> =
        found.iter().map(|(id, announcements)| line(id, announcements, false)).collect();
    output::remark(&format!("clusters on the local network:\n  {}", lines.join("\n  ")));
    if found.len() > 1 || !std::io::stdin().is_terminal() {
        let what =
            "confirm the cluster's ID with its administrator, then select it with --cluster ID"
                .to_owned();
        return Err(ClientError::Invalid { what }.into());
    }
    let question = format!(
        "Does {first} match the ID given to you by the administrator of the cluster at {}?",
        announcements[0].at
    );
    if output::confirm_prompt(&question)? {
        return Ok(*first);
    }
    Err(ClientError::Invalid { what: "cluster not confirmed; nothing was sent to it".to_owned() }
        .into())
}
