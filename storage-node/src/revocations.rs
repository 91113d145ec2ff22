//! Polls the members for closed sessions and revoked tickets. It is a separate task, so that no other work can delay
//! revocation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_model::id::NodeId;
use coffer_proto::internal as wire;
use coffer_service::process::shutdown::Shutdown;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::members::Members;
use coffer_tickets::Sessions;

/// The polling interval, and so the revocation delay on a healthy network.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout before failing over to another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The background task that polls for revocations.
pub(crate) struct Revocations {
    pub(crate) node: NodeId,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) members: Members,
}

impl Revocations {
    pub(crate) async fn run(mut self, node: Shutdown) {
        loop {
            if self.ask().await && !node.is_cancelled() {
                continue;
            }
            tokio::select! {
                () = node.cancelled() => return,
                () = self.sessions.wanted() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Checks one batch of sessions, and returns whether more remain.
    async fn ask(&mut self) -> bool {
        let (query, has_more) = self.sessions.next_query(Instant::now());
        let sessions = query.sessions();
        if sessions.is_empty() {
            return false;
        }
        let request = wire::ReadFeedRequest {
            node_id: Bytes::copy_from_slice(self.node.as_bytes()),
            // Request no feed rows.
            after: u64::MAX,
            limit: 1,
            sessions,
        };
        let response = self.members.ask(|mut member| {
            let request = request.clone();
            async move {
                // Use a short timeout, because another member may respond faster.
                let response = timeout(CALL_TIMEOUT, member.read_feed(request)).await;
                let timed_out = |_| Status::deadline_exceeded("the member timed out");
                Ok(response.map_err(timed_out)??.into_inner())
            }
        });
        match response.await {
            Ok(wire::ReadFeedResponse { ended_sessions, void_tickets, .. }) => {
                self.sessions.learn(&query, &ended_sessions, &void_tickets, Instant::now());
                has_more
            }
            Err(error) => {
                tracing::debug!(error = error.message(), "cannot check sessions with any member");
                false
            }
        }
    }
}
