//! Delivers audit events to the leader, and seals to all other members.

use std::sync::Arc;
use std::time::Duration;

use coffer_model::encoding::{decode, encode};
use coffer_proto::internal as pb;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::observe::audit::{Batch, Outbox, Series};
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::audit::{Events, Sender};
use crate::cluster::clock::unix_ms;
use crate::context::MemberContext;
use crate::threads::blocking;

const SEAL_INTERVAL: Duration = Duration::from_secs(60);
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct NotDelivered;

/// Delivers this member's audit events to the leader until cancelled.
pub(crate) async fn deliver(
    outbox: Outbox,
    events: Arc<Events>,
    context: MemberContext,
    stop: CancellationToken,
) {
    let send = |batches: Vec<Batch>| {
        let (events, context) = (Arc::clone(&events), context.clone());
        async move {
            if context.leadership.is_mine() {
                let (instance, term) = (events.instance.clone(), context.leadership.term());
                return store_batches(
                    &events,
                    batches,
                    Sender { instance, sent_ms: unix_ms(), term },
                )
                .await;
            }
            let request = pb::AppendEventsRequest {
                batches: encode(&batches).into(),
                clock_ms: unix_ms(),
                ..pb::AppendEventsRequest::default()
            };
            let leader = context.other_leader().ok_or(NotDelivered)?;
            let channel = context.channels.calls(leader).ok_or(NotDelivered)?;
            let mut client = MemberServiceClient::new(channel);
            let answer =
                timeout(APPEND_TIMEOUT, catch_decode_panic(client.append_events(request))).await;
            match answer {
                Ok(Ok(answer)) => Ok(answer.get_ref().clock_ms),
                // Any failure counts, including a leader of an older release that lacks this RPC.
                _ => Err(NotDelivered),
            }
        }
    };
    outbox.deliver(stop, send).await;
}

/// Stores a process's events and returns the local time.
async fn store_batches(
    events: &Arc<Events>,
    batches: Vec<Batch>,
    sender: Sender,
) -> Result<u64, NotDelivered> {
    let (events, now_ms) = (Arc::clone(events), unix_ms());
    let stored =
        blocking(move || batches.iter().for_each(|batch| events.append(batch, &sender, now_ms)));
    stored.await.map(|()| now_ms).map_err(|_| NotDelivered)
}

impl Events {
    /// Stores events or seals sent by another process, and returns the local time.
    pub(crate) async fn take(
        self: &Arc<Self>,
        request: pb::AppendEventsRequest,
        term: u64,
    ) -> Result<u64, NotDelivered> {
        let batches: Vec<Batch> =
            decode("audit events", &request.batches).map_err(|_| NotDelivered)?;
        if !request.is_for_all {
            let sender = Sender { instance: request.instance, sent_ms: request.clock_ms, term };
            return store_batches(self, batches, sender).await;
        }
        let events = Arc::clone(self);
        let stored = blocking(move || {
            let seals = batches.iter().flat_map(|batch| &batch.lines);
            events.append_seals(seals.map(|line| &**line), unix_ms());
        });
        stored.await.map(|()| unix_ms()).map_err(|_| NotDelivered)
    }
}

/// Seals new lines every minute and sends the seals to all other members, until cancelled.
pub(crate) async fn seal_each_minute(
    events: Arc<Events>,
    context: MemberContext,
    stop: CancellationToken,
) {
    let mut ticker = interval(SEAL_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let is_last = tokio::select! {
            () = stop.cancelled() => true,
            _ = ticker.tick() => false,
        };
        let sealing = Arc::clone(&events);
        let Ok(lines) = blocking(move || sealing.seal(unix_ms())).await else { return };
        if is_last {
            return;
        }
        if lines.is_empty() {
            continue;
        }
        let batch = Batch { series: Series::Changes, run: 0, first: 0, lines };
        let request = pb::AppendEventsRequest {
            batches: encode(&vec![batch]).into(),
            clock_ms: unix_ms(),
            is_for_all: true,
            instance: String::new(),
        };
        for member in context.group.others() {
            let Some(channel) = context.channels.calls(member.id) else { continue };
            let mut client = MemberServiceClient::new(channel);
            // An unreachable member misses this seal, but the next one covers the same lines.
            let _ =
                timeout(APPEND_TIMEOUT, catch_decode_panic(client.append_events(request.clone())))
                    .await;
        }
    }
}
