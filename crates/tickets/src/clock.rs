//! Expiry checks against both the local clock and log time.

/// The current time for checking tickets and session proofs. They are valid if unexpired by the local clock **or** by
/// log time.
///
/// Neither clock suffices alone. A wrong local clock would reject every client. Log time is the median of the members'
/// clocks, but it never goes back, so after the members' clocks have run ahead it stays ahead of the tickets that they
/// sign. A valid credential is rejected only if both clocks are wrong. An expired one is accepted only if a clock is
/// behind, as it would be with a single clock.
#[derive(Clone, Copy, Debug)]
pub struct Present {
    /// The local wall clock, in milliseconds since the Unix epoch.
    pub own_unix_ms: u64,
    /// Log time; `None` until a member has responded.
    pub log_unix_ms: Option<u64>,
}

impl Present {
    /// Whether `unix_ms` is in the future by either clock.
    pub fn is_before(self, unix_ms: u64) -> bool {
        self.own_unix_ms < unix_ms || self.log_unix_ms.is_some_and(|now| now < unix_ms)
    }

    /// Runs `check` with the local clock and, after a time-related error, again with log time. If both fail, returns
    /// the first error.
    pub fn check<T, E>(
        self,
        check: impl Fn(u64) -> Result<T, E>,
        is_time_error: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let first = check(self.own_unix_ms);
        match (&first, self.log_unix_ms) {
            (Err(error), Some(now)) if is_time_error(error) => check(now).or(first),
            _ => first,
        }
    }
}
