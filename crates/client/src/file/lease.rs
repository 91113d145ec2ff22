//! Lease renewal for uploaded chunks that no op references yet. Receipts expire, and content from a pipe or a slow link
//! may take longer than that. They are therefore renewed well before expiry, and again if a commit is too late. Renewal
//! resends no data.
//!
//! A lease on many chunks ends with the earliest receipt. It is extended only if every chunk was renewed, because a
//! commit must never reference a chunk that the nodes have dropped.

use std::time::{Duration, Instant};

use coffer_model::id::InodeId;
use coffer_model::manifest::Slot;
use coffer_model::time::LogTime;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use crate::chunk::transfer::Renewed;
use crate::file::upload::earliest;
use crate::session::Session;
use crate::types::error::ClientError;

/// Maximum concurrent receipt renewals for one upload part. They are batched into calls.
const RENEWALS_IN_FLIGHT: usize = 4096;
/// A lease is renewed when a third of its lifetime remains. Nodes extend a receipt only in the second half of its
/// lifetime.
const RENEWAL_DIVISOR: u64 = 3;
/// A failed renewal is retried after a twelfth of the lease's lifetime.
const RETRY_DIVISOR: u64 = 12;
/// Minimum delay between renewal attempts, however short the lease.
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);

/// Tracks the earliest receipt expiry among the chunks of an upload part.
pub(crate) struct Lease {
    /// The home directory whose quota is charged for the chunks.
    home: InodeId,
    until: Option<LogTime>,
    /// The longest receipt lifetime seen.
    lifetime_ms: u64,
    not_before: Option<Instant>,
}

impl Lease {
    pub(crate) fn of(home: InodeId) -> Self {
        Self { home, until: None, lifetime_ms: 0, not_before: None }
    }

    /// The earliest expiry, or `None` if there are no chunks.
    pub(crate) fn until(&self) -> Option<LogTime> {
        self.until
    }

    /// Adds a chunk whose receipts expire at `until`.
    pub(crate) fn add(&mut self, now: LogTime, until: Option<LogTime>) {
        let Some(until) = until else { return };
        self.until = earliest(self.until, Some(until));
        self.lifetime_ms = self.lifetime_ms.max(until.unix_ms().saturating_sub(now.unix_ms()));
    }

    /// The time until the next renewal, or `None` if there is nothing to renew.
    pub(crate) fn due_in(&self, now: LogTime) -> Option<Duration> {
        let remaining_ms = self.until?.unix_ms().saturating_sub(now.unix_ms());
        let due =
            Duration::from_millis(remaining_ms.saturating_sub(self.lifetime_ms / RENEWAL_DIVISOR));
        let backoff = self.not_before.map(|at| at.saturating_duration_since(Instant::now()));
        Some(due.max(backoff.unwrap_or_default()))
    }
}

/// Sleeps until a renewal is due, or forever if none is.
pub(crate) async fn due(delay: Option<Duration>) {
    match delay {
        Some(delay) => tokio::time::sleep(delay).await,
        None => std::future::pending().await,
    }
}

impl Session {
    /// Renews the receipts of the changed slots at or after `from`. Returns false, leaving the expiry unchanged, if any
    /// chunk is gone. Fails if too few nodes respond to decide.
    pub(crate) async fn renew(
        &self,
        lease: &mut Lease,
        changes: &[(u64, Slot)],
        from: u64,
    ) -> Result<bool, ClientError> {
        let wait = Duration::from_millis(lease.lifetime_ms / RETRY_DIVISOR).max(RETRY_AFTER_MIN);
        lease.not_before = Some(Instant::now() + wait);
        let chunks = changes.iter().filter_map(|(slot, content)| match content {
            Slot::Chunk(chunk) if *slot >= from => Some((chunk.chunk, chunk.length)),
            _ => None,
        });
        let home = lease.home;
        let outcomes: Vec<Renewed> = stream::iter(chunks.collect::<Vec<_>>())
            .map(|(chunk, length)| self.chunks().renew(home, chunk, length))
            .buffer_unordered(RENEWALS_IN_FLIGHT)
            .try_collect()
            .await?;
        if outcomes.contains(&Renewed::Gone) {
            return Ok(false);
        }
        if outcomes.contains(&Renewed::Unknown) {
            let what = "too few storage nodes confirmed that they hold the chunks".to_owned();
            return Err(ClientError::NotDurable { what });
        }
        let expiries = outcomes.into_iter().filter_map(|renewed| match renewed {
            Renewed::Kept(stored) => Some(stored.keep_until),
            Renewed::Gone | Renewed::Unknown => None,
        });
        lease.until = expiries.min().or(lease.until);
        Ok(true)
    }

    /// Calls [`Self::renew`] if a renewal is due. Temporary errors are ignored and retried later, since nothing is lost
    /// before the lease expires.
    pub(crate) async fn renew_if_due(
        &self,
        lease: &mut Lease,
        changes: &[(u64, Slot)],
        from: u64,
    ) -> Result<(), ClientError> {
        if lease.due_in(self.connection().clock.now()) != Some(Duration::ZERO) {
            return Ok(());
        }
        match self.renew(lease, changes, from).await {
            Err(error) if !error.is_temporary() => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also checks that a failed renewal is not retried immediately.
    #[test]
    fn renewal_is_due_with_one_third_left() {
        let at = LogTime::from_unix_ms;
        let mut lease = Lease::of(InodeId::from_bytes([1; 16]));
        assert_eq!(lease.due_in(at(0)), None);
        lease.add(at(0), None);
        assert_eq!(lease.due_in(at(0)), None);
        lease.add(at(0), Some(at(3000)));
        lease.add(at(1000), Some(at(4000)));
        assert_eq!(lease.until(), Some(at(3000)));
        assert_eq!(lease.due_in(at(500)), Some(Duration::from_millis(1500)));
        assert_eq!(lease.due_in(at(2500)), Some(Duration::ZERO));
        assert_eq!(lease.due_in(at(9000)), Some(Duration::ZERO));
        lease.not_before = Some(Instant::now() + Duration::from_secs(3600));
        assert!(lease.due_in(at(9000)) > Some(Duration::from_secs(1800)));
    }
}
