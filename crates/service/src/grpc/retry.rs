//! Retry classification, and exponential backoff with jitter.

use std::time::Duration;

use tonic::Status;

use crate::grpc::status::{is_retryable, retry_delay};

/// An exponential backoff policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The maximum delay after the first failure. It doubles after each further one.
    pub first: Duration,
    pub max: Duration,
    /// The total number of attempts, including the first.
    pub attempts: u32,
}

impl Backoff {
    /// The delay after the zero-based `attempt` fails, or `None` if it was the last. It is jittered to between half and
    /// all of the nominal delay, to avoid synchronised retries.
    pub fn delay(&self, attempt: u32, jitter: &mut Jitter) -> Option<Duration> {
        if attempt.saturating_add(1) >= self.attempts {
            return None;
        }
        let nominal =
            self.first.saturating_mul(1u32.checked_shl(attempt).unwrap_or(u32::MAX)).min(self.max);
        let half = nominal / 2;
        let spread = u64::try_from((nominal - half).as_nanos()).unwrap_or(u64::MAX);
        Some(half + Duration::from_nanos(jitter.up_to(spread)))
    }
}

/// A seedable random source for jitter. Not cryptographically secure.
#[derive(Clone, Debug)]
pub struct Jitter(fastrand::Rng);

impl Jitter {
    pub const fn seeded(seed: u64) -> Self {
        Self(fastrand::Rng::with_seed(seed))
    }

    /// Seeds from the operating system.
    pub fn random() -> Self {
        // Falling back to a fixed seed is harmless: at worst, clients retry in step.
        Self::seeded(getrandom::u64().unwrap_or(0))
    }

    /// A number in `0..=bound`.
    fn up_to(&mut self, bound: u64) -> u64 {
        self.0.u64(..=bound)
    }
}

/// Whether a failed call should be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Another attempt would fail the same way.
    GiveUp,
    /// Another attempt may succeed.
    TryAgain,
    /// Another attempt may succeed, but not before this much time.
    TryAgainAfter(Duration),
}

impl Verdict {
    /// Classifies a status by its code and retry hint. The caller must ensure that the call is idempotent.
    pub fn of(status: &Status) -> Self {
        match (is_retryable(status), retry_delay(status)) {
            (false, _) => Self::GiveUp,
            (true, None) => Self::TryAgain,
            (true, Some(delay)) => Self::TryAgainAfter(delay),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::grpc::status::Reason;

    use tonic::Code;

    use super::*;
    use crate::grpc::status::{status, status_with_retry};

    const BACKOFF: Backoff =
        Backoff { first: Duration::from_millis(100), max: Duration::from_secs(1), attempts: 8 };

    #[test]
    fn delays_double_to_cap_and_are_deterministic() {
        let waits = |seed| {
            let mut jitter = Jitter::seeded(seed);
            (0..9).map(|attempt| BACKOFF.delay(attempt, &mut jitter)).collect::<Vec<_>>()
        };
        for seed in 0..100 {
            let delays = waits(seed);
            assert_eq!(delays, waits(seed));
            for (attempt, nominal_ms) in
                [100u64, 200, 400, 800, 1000, 1000, 1000].into_iter().enumerate()
            {
                let wait = delays[attempt].unwrap();
                let nominal = Duration::from_millis(nominal_ms);
                assert!(
                    wait >= nominal / 2 && wait <= nominal,
                    "seed {seed}, attempt {attempt}: {wait:?}"
                );
            }
            assert_eq!(delays[7..], [None, None]);
        }
        assert_ne!(waits(1), waits(2));
    }

    #[test]
    fn large_attempt_counts_do_not_overflow() {
        let backoff = Backoff { first: Duration::MAX, max: Duration::MAX, attempts: u32::MAX };
        for attempt in [0, 31, 32, u32::MAX - 2] {
            assert!(backoff.delay(attempt, &mut Jitter::seeded(1)).is_some());
        }
        assert_eq!(backoff.delay(u32::MAX, &mut Jitter::seeded(1)), None);
    }

    #[test]
    fn retry_hint_applies_only_to_transient_errors() {
        let retry_after = Duration::from_secs(3);
        for (status, verdict) in [
            (status(Code::NotFound, Reason::NotFound, "gone", &[]), Verdict::GiveUp),
            (status(Code::ResourceExhausted, Reason::DiskFull, "full", &[]), Verdict::GiveUp),
            (status(Code::Unavailable, Reason::Busy, "busy", &[]), Verdict::TryAgain),
            (
                status_with_retry(Code::ResourceExhausted, Reason::Busy, "busy", &[], retry_after),
                Verdict::TryAgainAfter(retry_after),
            ),
            (
                status_with_retry(
                    Code::InvalidArgument,
                    Reason::Invalid,
                    "wrong",
                    &[],
                    retry_after,
                ),
                Verdict::GiveUp,
            ),
        ] {
            assert_eq!(Verdict::of(&status), verdict, "{status:?}");
        }
    }
}
