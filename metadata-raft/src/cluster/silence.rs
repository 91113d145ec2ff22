//! A leader that nobody can reach.
//!
//! Where a firewall lets a member's calls out and nobody in, the others hear from it as ever and elect nobody else, while
//! no change and no read gets to it. The others tell it with their answers to greetings. If more than half of all
//! members cannot reach it, it says nothing in Raft's name for a while, and they elect another one.

use std::sync::Arc;
use std::time::Duration;

use coffer_proto::internal as pb;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A process that could not be reached for so long is not reached. It is greeted every second.
pub(crate) const UNREACHED_AFTER: Duration = Duration::from_secs(3);
/// How often in a row the others have to say so.
const LOOKS: u32 = 2;

/// Until when this member says nothing in Raft's name. Clones are of the same member.
#[derive(Clone, Debug, Default)]
pub(crate) struct Silence(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    looks: u32,
    until: Option<Instant>,
}

impl Silence {
    /// Takes up what the others have answered to a leader. Says whether it falls silent now, for so long.
    pub(crate) fn heed(&self, answers: &[Option<pb::GreetResponse>], length: Duration) -> bool {
        let unreached = answers.iter().flatten().filter(|answer| answer.unreached).count();
        let mut state = self.0.lock();
        // Fewer could elect nobody.
        state.looks = if unreached * 2 > answers.len() + 1 { state.looks + 1 } else { 0 };
        if state.looks < LOOKS {
            return false;
        }
        *state = State { looks: 0, until: Some(Instant::now() + length) };
        true
    }

    /// Whether it is silent.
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
            assert!(!silence.heed(&answers, second), "once may be chance");
            assert_eq!(silence.heed(&answers, second), falls_silent, "{answers:?}");
            assert_eq!(silence.is_kept(), falls_silent);
            tokio::time::sleep(second).await;
            assert!(!silence.is_kept());
        }
    }
}
