//! Readiness: a gateway is ready while a metadata leader responds. Without a leader, no gateway can serve users.
//!
//! Load balancers skip unready gateways, so if all became unready at once, clients would not even get a retry hint. A
//! gateway therefore waits longer than any election before it reports unready, keeps serving meanwhile, and recovers on
//! the first response. Liveness is unaffected, since a restart would not help.

use std::sync::Arc;
use std::time::Duration;

use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long the leader may be unreachable. The gateway polls every two seconds, and finding a dead leader's successor
/// takes two five-second timeouts.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

/// Signalled on each response from the leader.
#[derive(Default)]
pub(crate) struct Readiness(Notify);

impl Readiness {
    /// Records that a leader responded and the cluster view is complete.
    pub(crate) fn leader_answered(&self) {
        self.0.notify_one();
    }

    /// Publishes readiness to `health` until shutdown.
    pub(crate) async fn follow(self: Arc<Self>, health: Health, shutdown: Shutdown) {
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.wait_for_state(true) => {}
            }
            tracing::info!("metadata leader reachable; gateway is ready");
            health.set_serving().await;
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.wait_for_state(false) => {}
            }
            tracing::warn!("no metadata leader reachable; gateway is not ready");
            health.set_not_serving().await;
        }
        health.set_not_serving().await;
    }

    /// Waits until a leader responds (`true`), or until none has for `LEADER_TIMEOUT` (`false`).
    async fn wait_for_state(&self, is_ready: bool) {
        while timeout(LEADER_TIMEOUT, self.0.notified()).await.is_ok() != is_ready {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// An election does not make the gateway unready, a long outage does, and the next response restores it.
    #[tokio::test(start_paused = true)]
    async fn gateway_is_ready_while_leader_responds() {
        let readiness = Readiness::default();
        let began = Instant::now();
        let answers = async {
            for gap in [0, 2, 14, 2, 19, 60, 2] {
                sleep(Duration::from_secs(gap)).await;
                readiness.leader_answered();
            }
            std::future::pending::<()>().await;
        };
        let transitions = async {
            let mut transitions = Vec::new();
            for answers in [true, false, true, false] {
                readiness.wait_for_state(answers).await;
                transitions.push(began.elapsed().as_secs());
            }
            transitions
        };
        let transitions =
            tokio::select! { transitions = transitions => transitions, () = answers => Vec::new() };
        assert_eq!(transitions, [0, 37 + 20, 37 + 60, 37 + 60 + 2 + 20]);
    }
}
