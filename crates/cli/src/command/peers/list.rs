//! `coffer peers`

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use coffer_client::{ClientError, PeerEvents, Session};
use coffer_proto::v1 as pb;
use coffer_proto::v1::watch_peers_response::Event;
use serde_json::{Value, json};
use tokio::time::sleep;
use tokio_stream::StreamExt;

use crate::context::Console;
use crate::ui::output::{self, log_time_text, size_text};

/// Delay before reopening a stream that has ended.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Peers {
    /// Keep running and report peers that go online or offline
    #[arg(short, long)]
    follow: bool,
}

impl Peers {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let show = async |session: &Session| {
            if self.follow {
                return follow(console, session).await;
            }
            let (peers, incomplete) = session.peers().await?;
            if console.global.json {
                let peers: Vec<Value> = peers.iter().map(peer_json).collect();
                output::json(&json!({ "peers": peers, "incomplete": incomplete }));
                return Ok(());
            }
            peers.iter().map(peer_line).for_each(|line| output::line(&line));
            if incomplete {
                output::remark(
                    "the cluster has just elected a new leader; the list may be incomplete",
                );
            }
            Ok(())
        };
        console.in_session(show).await
    }
}

async fn follow(console: &Console, session: &Session) -> Result<()> {
    let print_event = |what: &str, peer: &pb::Peer| {
        let mut value = peer_json(peer);
        value["event"] = what.into();
        console.show(&value, &format!("{what:<8} {}", peer_line(peer)));
    };
    let mut events = PeerWatch::of(session, false);
    // After a reconnect, the previous stream's peers are kept until the new stream has sent its initial list.
    let (mut known, mut previous) = (BTreeMap::new(), BTreeMap::new());
    loop {
        let Some(event) = events.next().await? else {
            previous.append(&mut known);
            continue;
        };
        match (event.event(), event.peer) {
            (Event::Joined | Event::Changed, Some(peer)) => {
                let before = previous.remove(&peer.id).or_else(|| known.remove(&peer.id));
                match &before {
                    None => print_event("online", &peer),
                    Some(before) if *before != peer => print_event("changed", &peer),
                    Some(_) => {}
                }
                known.insert(peer.id.clone(), peer);
            }
            (Event::Left, Some(peer)) => {
                known.remove(&peer.id);
                print_event("offline", &peer);
            }
            (Event::Unspecified, None) => {
                std::mem::take(&mut previous)
                    .values()
                    .for_each(|peer| print_event("offline", peer));
            }
            _ => {}
        }
    }
}

/// A stream of peer events that reconnects when the gateway or the leader fails.
pub(crate) struct PeerWatch<'a> {
    session: &'a Session,
    messages_only: bool,
    events: Option<PeerEvents>,
    has_connected: bool,
}

impl<'a> PeerWatch<'a> {
    pub(crate) fn of(session: &'a Session, messages_only: bool) -> Self {
        Self { session, messages_only, events: None, has_connected: false }
    }

    /// Returns the next event. `None` means that the stream has started or restarted, so events may have been missed.
    pub(crate) async fn next(&mut self) -> Result<Option<pb::WatchPeersResponse>, ClientError> {
        loop {
            let failure = match &mut self.events {
                Some(events) => match events.next().await {
                    Some(Ok(event)) => return Ok(Some(event)),
                    Some(Err(status)) => Some(ClientError::of_status(&status)),
                    None => None,
                },
                None => match self.session.watch_peers(self.messages_only).await {
                    Ok(events) => {
                        (self.events, self.has_connected) = (Some(events), true);
                        return Ok(None);
                    }
                    Err(error) if !self.has_connected => return Err(error),
                    Err(error) => Some(error),
                },
            };
            if let Some(error) = failure.filter(|error| !error.is_temporary()) {
                return Err(error);
            }
            self.events = None;
            sleep(RECONNECT_DELAY).await;
        }
    }
}

fn since_ms(peer: &pb::Peer) -> u64 {
    let since = peer.since.unwrap_or_default();
    let ms = since.seconds.saturating_mul(1000).saturating_add(i64::from(since.nanos / 1_000_000));
    u64::try_from(ms).unwrap_or_default()
}

fn peer_json(peer: &pb::Peer) -> Value {
    json!({
        "user": peer.user,
        "device": peer.device,
        "since_ms": since_ms(peer),
        "addresses": peer.addresses,
        "free_bytes": peer.free_bytes,
        "id": peer.id,
    })
}

fn peer_line(peer: &pb::Peer) -> String {
    format!(
        "{:<16} {:<20} since {}  {} free  {}",
        peer.user,
        peer.device,
        log_time_text(since_ms(peer)),
        size_text(peer.free_bytes),
        peer.addresses.join(", ")
    )
}
