//! Limits the rate of each user's rejected ops, which stay in the operation log but cost no quota.
//!
//! An op's outcome is known only once it is applied, so the leader charges afterwards, and holds back the user's later
//! bundles until the debt is paid off. Accepted ops are free. Debts are kept in memory, and a new leader starts without
//! any.

use std::collections::HashMap;
use std::time::Duration;

use coffer_model::bundle::{Author, Bundle, Outcomes};
use coffer_model::id::PrincipalId;
use coffer_service::grpc::status::{Reason, status_with_retry};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

/// Rejected ops that a user can accumulate without delay, such as those of two uploads of the same tree.
const BURST_OPS: u32 = 10_000;
/// The time in which one rejected op is paid off. A bundle of 256 takes 13 seconds, well within a client's retry period.
const INTERVAL: Duration = Duration::from_millis(50);
/// A larger op counts once for each such part.
const OP_BYTES: usize = 1024;
/// Shorter delays are served by waiting, so that contending writers slow down without errors.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// What rejected ops are charged to. A user's identity key has its own allowance, so that a stolen session cannot keep
/// the user from logging in and changing the password.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Allowance {
    pub(super) principal: PrincipalId,
    is_identity: bool,
}

/// What each op of a bundle costs if it is rejected.
pub(super) struct RejectionCosts {
    pub(super) allowance: Allowance,
    costs: Vec<usize>,
}

impl RejectionCosts {
    pub(super) fn new(bundle: &Bundle) -> Self {
        let is_identity = matches!(bundle.header.author, Author::Identity);
        let mut sizes: Vec<usize> = bundle.signed.ops.iter().map(Vec::len).collect();
        if let Some(first) = sizes.first_mut() {
            *first += bundle.signed.header.len();
        }
        Self {
            allowance: Allowance { principal: bundle.header.principal, is_identity },
            costs: sizes.into_iter().map(|bytes| bytes.div_ceil(OP_BYTES)).collect(),
        }
    }

    pub(super) fn of(&self, outcomes: &Outcomes) -> u32 {
        let rejected = self.costs.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_err());
        u32::try_from(rejected.map(|(cost, _)| cost).sum::<usize>()).unwrap_or(u32::MAX)
    }
}

/// When each debt is paid off. Holds at most two entries for each registered user.
#[derive(Debug, Default)]
pub(crate) struct RejectionLimit(Mutex<HashMap<Allowance, Instant>>);

impl RejectionLimit {
    /// Waits until the debt is within the burst, or fails with a retry hint if that takes too long.
    pub(super) async fn admit(&self, allowance: Allowance) -> Result<(), Status> {
        let Some(paid_at) = self.0.lock().get(&allowance).copied() else { return Ok(()) };
        let delay = paid_at.saturating_duration_since(Instant::now() + INTERVAL * BURST_OPS);
        if delay > WAIT_MAX {
            let text = "too many of this user's recent changes were rejected; try again shortly";
            let (code, reason) = (Code::ResourceExhausted, Reason::TooManyRejections);
            return Err(status_with_retry(code, reason, text, &[], delay));
        }
        if !delay.is_zero() {
            sleep(delay).await;
        }
        Ok(())
    }

    pub(super) fn charge(&self, allowance: Allowance, cost: u32) {
        let (mut debts, now) = (self.0.lock(), Instant::now());
        if !debts.contains_key(&allowance) {
            debts.retain(|_, paid_at| *paid_at > now);
        }
        let paid_at = debts.entry(allowance).or_insert(now);
        *paid_at = now.max(*paid_at) + INTERVAL * cost;
    }
}

#[cfg(test)]
mod tests {
    use coffer_service::grpc::status::retry_delay;
    use futures_util::future::join_all;

    use super::*;

    const ALICE: Allowance =
        Allowance { principal: PrincipalId::from_bytes([1; 16]), is_identity: false };

    #[tokio::test(start_paused = true)]
    async fn rate_is_bounded_however_long_user_was_idle() {
        let limit = RejectionLimit::default();
        limit.charge(ALICE, 1);
        sleep(Duration::from_secs(86_400)).await;
        let (began, mut rejected_ops) = (Instant::now(), 0);
        while began.elapsed() < Duration::from_secs(3600) {
            match limit.admit(ALICE).await {
                Ok(()) => {
                    limit.charge(ALICE, 256);
                    rejected_ops += 256;
                }
                Err(error) => sleep(retry_delay(&error).unwrap()).await,
            }
        }
        let allowed_ops = 10_000 + 20 * 3600;
        assert!((allowed_ops..=allowed_ops + 256).contains(&rejected_ops), "{rejected_ops}");
    }

    /// Thirty writers conflict every time, long after the burst is used up.
    #[tokio::test(start_paused = true)]
    async fn contending_writers_get_no_errors() {
        let limit = RejectionLimit::default();
        let writer = || async {
            for _ in 0..1000 {
                limit.admit(ALICE).await.unwrap();
                sleep(Duration::from_millis(5)).await;
                limit.charge(ALICE, 1);
            }
        };
        join_all((0..30).map(|_| writer())).await;
    }
}
