//! Steps down a leader that is cut off by an asymmetric partition.
//!
//! If the leader can send but not receive connections, followers still get its heartbeats and start no election, while
//! no request reaches it. Followers report this in their probe responses. If a majority cannot reach the leader, it
//! mutes its Raft messages for a while, so that they elect another.

use std::sync::Arc;
use std::time::Duration;

use coffer_proto::internal as pb;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Probes are sent every second. A process that answers none for this long is unreachable.
pub(crate) const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// Consecutive probe rounds that must report the leader as unreachable.
const ROUNDS_MIN: u32 = 2;

/// The deadline until which this member sends no Raft messages. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RaftMute(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    rounds: u32,
    until: Option<Instant>,
}

impl RaftMute {
    /// Evaluates a round of the leader's probe responses. Returns whether the leader has been muted for `duration`.
    pub(crate) fn record_probes(
        &self,
        responses: &[Option<pb::GreetResponse>],
        duration: Duration,
    ) -> bool {
        let unreached = responses.iter().flatten().filter(|answer| answer.unreached).count();
        let mut state = self.0.lock();
        // Only a majority can elect another leader.
        state.rounds = if unreached * 2 > responses.len() + 1 { state.rounds + 1 } else { 0 };
        if state.rounds < ROUNDS_MIN {
            return false;
        }
        *state = State { rounds: 0, until: Some(Instant::now() + duration) };
        true
    }

    pub(crate) fn is_muted(&self) -> bool {
        let state = self.0.lock();
        state.until.is_some_and(|until| Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_mutes_only_if_majority_cannot_reach_it() {
        let response = |unreached| Some(pb::GreetResponse { unreached, ..Default::default() });
        let second = Duration::from_secs(1);
        for (responses, is_muted) in [
            (vec![response(true), response(true)], true),
            (vec![response(true), response(false)], false),
            (vec![response(true), None], false),
            (vec![response(true)], false),
            (vec![response(true), response(true), response(true), None], true),
            (vec![response(true), response(true), response(false), None], false),
        ] {
            let mute = RaftMute::default();
            assert!(!mute.record_probes(&responses, second), "one round is not enough");
            assert_eq!(mute.record_probes(&responses, second), is_muted, "{responses:?}");
            assert_eq!(mute.is_muted(), is_muted);
            tokio::time::sleep(second).await;
            assert!(!mute.is_muted());
        }
    }
}
