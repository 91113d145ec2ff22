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
pub(crate) const UNREACHED_AFTER: Duration = Duration::from_secs(3);
/// Consecutive probe rounds that must report the leader as unreachable.
const LOOKS: u32 = 2;

/// The deadline until which this member sends no Raft messages. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Silence(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    looks: u32,
    until: Option<Instant>,
}

impl Silence {
    /// Evaluates a leader's probe responses. Returns whether it is now muted, for `length`.
    pub(crate) fn heed(&self, answers: &[Option<pb::GreetResponse>], length: Duration) -> bool {
        let unreached = answers.iter().flatten().filter(|answer| answer.unreached).count();
        let mut state = self.0.lock();
        // Only a majority can elect another leader.
        state.looks = if unreached * 2 > answers.len() + 1 { state.looks + 1 } else { 0 };
        if state.looks < LOOKS {
            return false;
        }
        *state = State { looks: 0, until: Some(Instant::now() + length) };
        true
    }

    pub(crate) fn is_kept(&self) -> bool {
        let state = self.0.lock();
        state.until.is_some_and(|until| Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_leader_that_most_cannot_reach_falls_silent() {
        let told = |unreached| Some(pb::GreetResponse { unreached, ..Default::default() });
        let second = Duration::from_secs(1);
        for (answers, falls_silent) in [
            (vec![told(true), told(true)], true),
            (vec![told(true), told(false)], false),
            (vec![told(true), None], false),
            (vec![told(true)], false),
            (vec![told(true), told(true), told(true), None], true),
            (vec![told(true), told(true), told(false), None], false),
        ] {
            let silence = Silence::default();
            assert!(!silence.heed(&answers, second), "one round is not enough");
            assert_eq!(silence.heed(&answers, second), falls_silent, "{answers:?}");
            assert_eq!(silence.is_kept(), falls_silent);
            tokio::time::sleep(second).await;
            assert!(!silence.is_kept());
        }
    }
}
