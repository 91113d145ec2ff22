//! Hedged leadership confirmation for reads. openraft contacts all followers although a majority is enough, so the
//! fastest ones from the last round are contacted first, and the others only if the confirmation is late.
//!
//! This only delays or drops messages, as a network may. It never answers for a follower.

use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::MemberId;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Hedging delay: the extra latency of one read when the fastest follower has failed.
const HEDGE_DELAY: Duration = Duration::from_millis(3);

/// The current confirmation round, shared with the connections that openraft creates for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirmations(Arc<Mutex<Option<Arc<Round>>>>);

#[derive(Debug)]
pub(crate) struct Round {
    /// The followers to contact immediately; all if empty.
    first: Vec<MemberId>,
    answered: Mutex<Vec<MemberId>>,
    done: CancellationToken,
}

impl Confirmations {
    /// Runs a confirmation, one at a time. Also returns the followers that have answered, fastest first.
    pub(crate) async fn run<T>(
        &self,
        first: Vec<MemberId>,
        confirm: impl Future<Output = T>,
    ) -> (T, Vec<MemberId>) {
        let round =
            Arc::new(Round { first, answered: Mutex::default(), done: CancellationToken::new() });
        *self.0.lock() = Some(Arc::clone(&round));
        let result = confirm.await;
        *self.0.lock() = None;
        round.done.cancel();
        (result, std::mem::take(&mut *round.answered.lock()))
    }

    pub(crate) fn current(&self) -> Option<Arc<Round>> {
        self.0.lock().clone()
    }
}

impl Round {
    /// Waits until the follower should be contacted. False if the round has ended without it.
    pub(crate) async fn needs(&self, follower: MemberId) -> bool {
        self.first.is_empty()
            || self.first.contains(&follower)
            || timeout(HEDGE_DELAY, self.done.cancelled()).await.is_err()
    }

    pub(crate) fn answered(&self, follower: MemberId) {
        self.answered.lock().push(follower);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn second_follower_is_asked_only_after_delay() {
        let ([first, other], confirmations) =
            ([1, 2].map(MemberId::from_u64), Confirmations::default());
        for (latency, is_asked) in [(HEDGE_DELAY / 3, false), (HEDGE_DELAY * 3, true)] {
            let confirm = async {
                let round = confirmations.current().unwrap();
                assert!(round.needs(first).await);
                let asked = tokio::spawn(async move { round.needs(other).await });
                sleep(latency).await;
                Some(asked)
            };
            let (asked, _) = confirmations.run(vec![first], confirm).await;
            assert_eq!(asked.unwrap().await.unwrap(), is_asked);
        }
    }
}
