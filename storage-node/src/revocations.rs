//! Asks the members, again and again, whether the sessions that this node serves are still open, and which of their tickets
//! count. Nothing else of the node's work can hold this up.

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

/// How often the members are asked. With a network that works, access ends so long after it was taken away.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// How long a member may take before another one is asked.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// What the task needs of its node.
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
                () = sleep(ASK_EVERY) => {}
            }
        }
    }

    /// Asks about some sessions, and says whether there are more.
    async fn ask(&mut self) -> bool {
        let (question, has_more) = self.sessions.question(Instant::now());
        let sessions = question.sessions();
        if sessions.is_empty() {
            return false;
        }
        let request = wire::ReadFeedRequest {
            node_id: Bytes::copy_from_slice(self.node.as_bytes()),
            // No rows are wanted.
            after: u64::MAX,
            limit: 1,
            sessions,
        };
        let answer = self.members.ask(|mut member| {
            let request = request.clone();
            async move {
                // Another member may be quicker.
                let answer = timeout(ANSWER_WITHIN, member.read_feed(request)).await;
                let late = |_| Status::deadline_exceeded("the member timed out");
                Ok(answer.map_err(late)??.into_inner())
            }
        });
        match answer.await {
            Ok(wire::ReadFeedResponse { ended_sessions, void_tickets, .. }) => {
                self.sessions.learn(&question, &ended_sessions, &void_tickets, Instant::now());
                has_more
            }
            Err(error) => {
                tracing::debug!(error = error.message(), "no member says which sessions are open");
                false
            }
        }
    }
}
