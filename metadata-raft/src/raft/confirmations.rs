//! Which followers are asked to confirm the leader for a read. openraft asks all of them, though a majority is enough. So those
//! that answered first last time are asked at once, and the others only if the confirmation is late.
//!
//! This only delays or drops messages, as a network may. It never answers for a follower.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coffer_model::id::MemberId;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// What one read loses when the fastest follower has failed.
const LATE_AFTER: Duration = Duration::from_millis(3);

/// The confirmation in progress, for the connections that openraft makes for it. Clones are the same one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirmations(Arc<Mutex<Option<Arc<Round>>>>);

/// One confirmation.
#[derive(Debug)]
pub(crate) struct Round {
    /// The followers to ask at once; all if it is empty.
    first: Vec<MemberId>,
    answered: Mutex<Vec<MemberId>>,
    done: CancellationToken,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
        *lock(&self.0) = Some(Arc::clone(&round));
        let result = confirm.await;
        *lock(&self.0) = None;
        round.done.cancel();
        (result, std::mem::take(&mut *lock(&round.answered)))
    }

    pub(crate) fn current(&self) -> Option<Arc<Round>> {
        lock(&self.0).clone()
    }
}

impl Round {
    /// Waits for a follower's turn. False if the confirmation has ended without it.
    pub(crate) async fn needs(&self, follower: MemberId) -> bool {
        self.first.is_empty()
            || self.first.contains(&follower)
            || timeout(LATE_AFTER, self.done.cancelled()).await.is_err()
    }

    pub(crate) fn answered(&self, follower: MemberId) {
        lock(&self.answered).push(follower);
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn another_follower_is_asked_only_if_the_first_is_late() {
        let ([first, other], confirmations) =
            ([1, 2].map(MemberId::from_u64), Confirmations::default());
        for (takes, is_asked) in [(LATE_AFTER / 3, false), (LATE_AFTER * 3, true)] {
            let confirm = async {
                let round = confirmations.current().unwrap();
                assert!(round.needs(first).await);
                let asked = tokio::spawn(async move { round.needs(other).await });
                sleep(takes).await;
                Some(asked)
            };
            let (asked, _) = confirmations.run(vec![first], confirm).await;
            assert_eq!(asked.unwrap().await.unwrap(), is_asked);
        }
    }
}
