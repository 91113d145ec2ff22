//! Whether this gateway wants work: while a leader of the metadata members answers it. Without one no call of a user
//! can be done, here or at any other gateway.
//!
//! A balancer sends nobody to a gateway that is not ready, so where all of them say so at once nobody is served,
//! not even with a refusal that says when to come back. So a gateway waits for longer than any change of leader takes
//! before it says so, goes on answering whoever comes, and takes it back with the first answer. It stays alive all the
//! while: starting it again would help nobody.

use std::sync::Arc;
use std::time::Duration;

use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long no leader may have answered. The cluster is asked every two seconds; where the leader's machine is gone,
/// that takes two timeouts of five seconds until its successor is found.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// What is known of the leader's answers.
#[derive(Default)]
pub(crate) struct Readiness(Notify);

impl Readiness {
    /// A leader has just answered, and all that is needed to serve is known.
    pub(crate) fn leader_answered(&self) {
        self.0.notify_one();
    }

    /// Says in `health` how things are, until shutdown.
    pub(crate) async fn follow(self: Arc<Self>, health: Health, shutdown: Shutdown) {
        loop {
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.turned(true) => {}
            }
            tracing::info!("metadata leader reachable; gateway is ready");
            health.set_serving().await;
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.turned(false) => {}
            }
            tracing::warn!("no metadata leader reachable; gateway is not ready");
            health.set_not_serving().await;
        }
        health.set_not_serving().await;
    }

    /// Waits until a leader answers, or until none has for too long.
    async fn turned(&self, answers: bool) {
        while timeout(SILENCE_MAX, self.0.notified()).await.is_ok() != answers {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Goal: a change of leader takes no gateway out, a lost leader does, and the next answer brings it back at once.
    /// Method: answers with gaps of all lengths, on a clock of the test's own.
    #[tokio::test(start_paused = true)]
    async fn a_gateway_is_ready_while_a_leader_answers() {
        let readiness = Readiness::default();
        let began = Instant::now();
        let answers = async {
            for gap in [0, 2, 14, 2, 19, 60, 2] {
                sleep(Duration::from_secs(gap)).await;
                readiness.leader_answered();
            }
            std::future::pending::<()>().await;
        };
        let turns = async {
            let mut turns = Vec::new();
            for answers in [true, false, true, false] {
                readiness.turned(answers).await;
                turns.push(began.elapsed().as_secs());
            }
            turns
        };
        let turns = tokio::select! { turns = turns => turns, () = answers => Vec::new() };
        assert_eq!(turns, [0, 37 + 20, 37 + 60, 37 + 60 + 2 + 20]);
    }
}
