//! Revocation checks: polls the metadata members every second for whether the callers' sessions are still open.

use std::sync::Arc;
use std::time::Duration;

use coffer_client::Session;
use coffer_model::id::MemberId;
use coffer_model::signing::PublicKey;
use coffer_proto::internal::VoidTickets;
use coffer_proto::v1 as pb;
use coffer_service::process::shutdown::Shutdown;
use coffer_tickets::{MemberKeys, Sessions};
use tokio::time::{Instant, sleep, timeout};

/// Interval and timeout of the session check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval between descriptor refreshes.
const DESCRIPTOR_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The members' keys, from the session's descriptor.
pub(crate) struct DescriptorKeys(pub(crate) Session);

impl MemberKeys for DescriptorKeys {
    fn member_key(&self, member: MemberId) -> Option<PublicKey> {
        self.0.descriptor().member_key(member)
    }
}

/// Checks the callers' sessions until shutdown.
pub(crate) async fn watch_sessions(
    session: Session,
    caller_sessions: Arc<Sessions>,
    shutdown: Shutdown,
) {
    let mut last_refresh = Instant::now();
    loop {
        if last_refresh.elapsed() >= DESCRIPTOR_REFRESH_INTERVAL {
            last_refresh = Instant::now();
            if let Err(error) = session.follow_descriptor().await {
                tracing::debug!(%error, "cannot refresh the cluster descriptor");
            }
        }
        if check_batch(&session, &caller_sessions).await && !shutdown.is_cancelled() {
            continue;
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = caller_sessions.wanted() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Checks one batch of sessions. Returns whether more remain.
async fn check_batch(session: &Session, caller_sessions: &Sessions) -> bool {
    let (query, has_more) = caller_sessions.next_query(Instant::now());
    let callers: Vec<pb::ServedCaller> = query
        .sessions()
        .into_iter()
        .map(|it| pb::ServedCaller { certificate: it.certificate, key: it.key })
        .collect();
    if callers.is_empty() {
        return false;
    }
    let request = session.check_sessions(pb::CheckSessionsRequest { callers });
    match timeout(RESPONSE_TIMEOUT, request).await {
        Ok(Ok(response)) => {
            let void = response.void.into_iter();
            let void: Vec<VoidTickets> =
                void.map(|it| VoidTickets { session: it.caller, until_ms: it.until_ms }).collect();
            caller_sessions.learn(&query, &response.ended, &void, Instant::now());
            has_more
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot check the callers' sessions");
            false
        }
        Err(_) => false,
    }
}
