//! Raft log compaction.
//!
//! Each member compacts independently. When its log is too long it takes a snapshot, which is only a view of the store,
//! and has openraft purge the covered entries except for a tail. A member that was briefly down catches up from the
//! tail; otherwise it is sent the snapshot. The operation log is a table in the state and is not affected.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coffer_model::id::MemberId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::config::LogLimits;
use crate::storage::log::LogStore;
use crate::storage::types::{LogId, Raft};

/// While a snapshot is being sent, the log may grow to this multiple of its limits to keep the entries after it. A busy
/// group would otherwise have to send one snapshot after another.
const SENDING_GROWTH_FACTOR: u64 = 4;
/// How long the entries after a sent snapshot are kept for its receiver.
const CATCH_UP_GRACE: Duration = Duration::from_secs(60);
/// How often the log size is checked. It grows by at most some tens of megabytes in that time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum age of a snapshot, which pins everything changed or purged since.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(600);
/// Building a snapshot takes milliseconds. After this timeout, the next check retries.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum entries per span.
const SPAN_ENTRIES: u64 = 256;
/// Size at which a span is closed.
const SPAN_BYTES: u64 = 1 << 20;

/// When the log is truncated, and how much is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogPolicy {
    pub(crate) entries_max: u64,
    pub(crate) bytes_max: u64,
    pub(crate) kept_entries: u64,
    pub(crate) kept_bytes: u64,
    pub(crate) check_interval: Duration,
}

impl LogPolicy {
    #[cfg(test)]
    pub(crate) const STANDARD: Self = Self::of(LogLimits::STANDARD);

    /// Keeps half of the limit: enough for a member that is down for some minutes, such as during a host upgrade.
    pub(crate) const fn of(limits: LogLimits) -> Self {
        Self {
            entries_max: limits.entries_max,
            bytes_max: limits.bytes_max,
            kept_entries: limits.entries_max / 2,
            kept_bytes: limits.bytes_max / 2,
            check_interval: CHECK_INTERVAL,
        }
    }
}

/// A run of consecutive entries and their total size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Span {
    first: u64,
    last: u64,
    bytes: u64,
}

/// Sizes of ranges of the log. Rounds up when spans are partly removed.
#[derive(Debug, Default)]
pub(crate) struct LogSizes {
    spans: VecDeque<Span>,
}

impl LogSizes {
    /// Estimates an existing log, assuming that its entries are of equal size.
    pub(crate) fn estimated(first: u64, last: u64, bytes: u64) -> Self {
        let count = last.saturating_sub(first).saturating_add(1);
        let mut spans = VecDeque::new();
        let mut next = first;
        while next <= last {
            let end = last.min(next.saturating_add(SPAN_ENTRIES - 1));
            let share = u128::from(bytes) * u128::from(end - next + 1) / u128::from(count);
            let bytes = u64::try_from(share).unwrap_or(u64::MAX);
            spans.push_back(Span { first: next, last: end, bytes });
            let Some(after) = end.checked_add(1) else { break };
            next = after;
        }
        Self { spans }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.spans.iter().map(|span| span.bytes).sum()
    }

    pub(crate) fn appended(&mut self, index: u64, bytes: u64) {
        match self.spans.back_mut() {
            Some(span)
                if span.last.checked_add(1) == Some(index)
                    && index - span.first < SPAN_ENTRIES
                    && span.bytes < SPAN_BYTES =>
            {
                span.last = index;
                span.bytes = span.bytes.saturating_add(bytes);
            }
            _ => self.spans.push_back(Span { first: index, last: index, bytes }),
        }
    }

    /// Records the removal of the entries from `index` onwards.
    pub(crate) fn truncated(&mut self, index: u64) {
        while self.spans.back().is_some_and(|span| span.first >= index) {
            self.spans.pop_back();
        }
        if let Some(span) = self.spans.back_mut() {
            span.last = span.last.min(index.saturating_sub(1));
        }
    }

    /// Records the removal of the entries up to `index`.
    pub(crate) fn purged(&mut self, index: u64) {
        while self.spans.front().is_some_and(|span| span.last <= index) {
            self.spans.pop_front();
        }
        if let Some(span) = self.spans.front_mut() {
            span.first = span.first.max(index.saturating_add(1));
        }
    }

    /// The last index to purge, or `None` if the log is within its limits. Never exceeds `applied`, nor `sent`, the
    /// last entry of a snapshot in flight, unless the log is far over its limits.
    pub(crate) fn purge_point(
        &self,
        applied: u64,
        sent: Option<u64>,
        policy: &LogPolicy,
    ) -> Option<u64> {
        let first = self.spans.front()?.first;
        let entries = applied.checked_sub(first)?.saturating_add(1);
        let bytes = self.spans.iter().fold(0u64, |sum, span| sum.saturating_add(span.bytes));
        let is_within = |times: u64| {
            entries <= policy.entries_max.saturating_mul(times)
                && bytes <= policy.bytes_max.saturating_mul(times)
        };
        if is_within(1) {
            return None;
        }
        let sent = sent.filter(|_| is_within(SENDING_GROWTH_FACTOR)).unwrap_or(u64::MAX);
        let by_entries = applied.checked_sub(policy.kept_entries);
        // Keep as many spans from the end as fit in `kept_bytes`.
        let mut kept = 0u64;
        let too_many = self.spans.iter().rev().find(|span| {
            kept = kept.saturating_add(span.bytes);
            kept > policy.kept_bytes
        });
        let by_bytes = too_many.map(|span| span.last.min(applied));
        by_entries.max(by_bytes).map(|upto| upto.min(sent)).filter(|upto| *upto >= first)
    }
}

/// The last index of each snapshot that is in flight or was sent recently. Clones share it.
#[derive(Clone, Default, Debug)]
pub(crate) struct SentSnapshots(Arc<Mutex<BTreeMap<MemberId, Sending>>>);

#[derive(Debug)]
struct Sending {
    last: u64,
    ended: Option<Instant>,
}

/// Marks a snapshot as in flight until dropped.
#[must_use]
pub(crate) struct SnapshotSendGuard {
    sent: SentSnapshots,
    to: MemberId,
}

impl Drop for SnapshotSendGuard {
    fn drop(&mut self) {
        if let Some(sending) = self.sent.lock().get_mut(&self.to) {
            sending.ended = Some(Instant::now());
        }
    }
}

impl SentSnapshots {
    pub(crate) fn began(&self, to: MemberId, last: u64) -> SnapshotSendGuard {
        self.lock().insert(to, Sending { last, ended: None });
        SnapshotSendGuard { sent: self.clone(), to }
    }

    /// The lowest last index among the snapshots in flight or recently sent.
    fn first(&self) -> Option<u64> {
        let mut all = self.lock();
        all.retain(|_, sending| sending.ended.is_none_or(|ended| ended.elapsed() < CATCH_UP_GRACE));
        all.values().map(|sending| sending.last).min()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Sending>> {
        self.0.lock()
    }
}

/// The log compaction task.
#[derive(Clone)]
pub(crate) struct Truncation {
    pub(crate) sent: SentSnapshots,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) policy: LogPolicy,
}

impl Truncation {
    /// Runs until cancelled or until Raft stops.
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut ticker = tokio::time::interval(self.policy.check_interval);
        let mut renewed = Instant::now();
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticker.tick() => {}
            }
            if self.raft.metrics().borrow().running_state.is_err() {
                return;
            }
            if renewed.elapsed() >= SNAPSHOT_AGE_MAX {
                renewed = Instant::now();
                self.renew().await;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.truncate_if_needed() => {}
            }
        }
    }

    /// Replaces an outdated snapshot.
    async fn renew(&self) {
        let (applied, snapshot) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.last_applied, metrics.snapshot)
        };
        if snapshot.is_some() && snapshot < applied {
            // Retried in the next period on failure.
            let _ = self.raft.trigger().snapshot().await;
        }
    }

    async fn truncate_if_needed(&self) {
        let Some(applied) = self.raft.metrics().borrow().last_applied else { return };
        let Some(upto) = self.log.purge_point(applied.index, self.sent.first(), &self.policy)
        else {
            return;
        };
        self.truncate(upto, applied).await;
    }

    /// Requests the removal of the entries up to `upto`, unless the receiver of a snapshot still needs some of them.
    pub(crate) async fn truncate_through(&self, upto: u64) {
        let Some(applied) = self.raft.metrics().borrow().last_applied else { return };
        if upto <= applied.index && self.sent.first().is_none_or(|sent| upto <= sent) {
            self.truncate(upto, applied).await;
        }
    }

    async fn truncate(&self, upto: u64, applied: LogId) {
        // Raft purges only entries that a snapshot covers.
        if self.raft.trigger().snapshot().await.is_err() {
            return;
        }
        let snapshot = self.raft.wait(Some(SNAPSHOT_TIMEOUT));
        let snapshot = snapshot.metrics(|metrics| metrics.snapshot >= Some(applied), "a snapshot");
        if let Err(error) = snapshot.await {
            tracing::warn!(%error, "cannot truncate the Raft log yet");
            return;
        }
        // A leader defers the purge while it is replicating these entries.
        if self.raft.trigger().purge_log(upto).await.is_ok() {
            tracing::info!(upto, applied = applied.index, "the Raft log is cut");
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const POLICY: LogPolicy = LogPolicy {
        entries_max: 1000,
        bytes_max: 100 << 20,
        kept_entries: 300,
        kept_bytes: 10 << 20,
        check_interval: CHECK_INTERVAL,
    };

    fn log(entries: std::ops::RangeInclusive<u64>, bytes: u64) -> LogSizes {
        let mut sizes = LogSizes::default();
        for index in entries {
            sizes.appended(index, bytes);
        }
        sizes
    }

    #[test]
    fn truncation_by_count_keeps_tail() {
        for (last, applied, expected) in [
            (999, 999, None),
            (1000, 1000, Some(700)),
            // Unapplied entries neither count towards the limit nor are purged.
            (5000, 999, None),
            (5000, 2000, Some(1700)),
        ] {
            assert_eq!(
                log(0..=last, 10).purge_point(applied, None, &POLICY),
                expected,
                "{last} {applied}"
            );
        }
        assert_eq!(LogSizes::default().purge_point(1 << 40, None, &POLICY), None);
        // Nothing to do right after a purge.
        let mut sizes = log(0..=1000, 10);
        sizes.purged(700);
        assert_eq!(sizes.purge_point(1000, None, &POLICY), None);
        // The log starts after the applied index: a snapshot was installed.
        assert_eq!(log(5000..=5010, 10).purge_point(4999, None, &POLICY), None);
    }

    #[test]
    fn truncation_by_size_keeps_tail() {
        let megabytes = |count| log(1..=count, 1 << 20);
        assert_eq!(megabytes(100).purge_point(100, None, &POLICY), None);
        // Ten entries are kept.
        assert_eq!(megabytes(101).purge_point(101, None, &POLICY), Some(91));
        // Unapplied entries are never purged, however large the log.
        assert_eq!(megabytes(500).purge_point(50, None, &POLICY), Some(50));
        assert_eq!(megabytes(500).purge_point(0, None, &POLICY), None);
        // An entry larger than `kept_bytes` is purged once it is applied.
        let mut sizes = megabytes(1);
        sizes.appended(2, 200 << 20);
        assert_eq!(sizes.purge_point(1, None, &POLICY), Some(1));
        assert_eq!(sizes.purge_point(2, None, &POLICY), Some(2));
    }

    #[test]
    fn entries_after_sent_snapshot_are_kept() {
        for (last, sent, expected) in [
            (1200, 100, Some(100)),
            (1200, 5000, Some(900)),
            // The snapshot's last entry is the log's first.
            (1200, 0, Some(0)),
            (3999, 100, Some(100)),
            // Beyond four times the limit, the log is purged despite the snapshot in flight.
            (4000, 100, Some(3700)),
        ] {
            assert_eq!(
                log(0..=last, 10).purge_point(last, Some(sent), &POLICY),
                expected,
                "{last} {sent}"
            );
        }
        let mut sizes = log(0..=1200, 10);
        sizes.purged(100);
        assert_eq!(sizes.purge_point(1200, Some(100), &POLICY), None);
        let sent = SentSnapshots::default();
        assert_eq!(sent.first(), None);
        let _first = sent.began(MemberId::from_u64(1), 7);
        drop(sent.began(MemberId::from_u64(2), 5));
        assert_eq!(sent.first(), Some(5), "it has not caught up yet");
        let _again = sent.began(MemberId::from_u64(2), 9);
        assert_eq!(sent.first(), Some(7));
    }

    #[test]
    fn existing_log_size_is_estimated() {
        let sizes = LogSizes::estimated(100, 100_099, 1 << 30);
        assert_eq!(sizes.spans.front().unwrap().first, 100);
        assert_eq!(sizes.spans.back().unwrap().last, 100_099);
        let upto = sizes
            .purge_point(100_099, None, &LogPolicy { kept_entries: 1 << 40, ..POLICY })
            .unwrap();
        // A hundredth of the bytes is kept.
        assert!((98_500..100_000).contains(&upto), "{upto}");
        assert_eq!(LogSizes::estimated(5, 5, 7).spans, [Span { first: 5, last: 5, bytes: 7 }]);
    }

    #[test]
    fn spans_track_purges_and_truncations() {
        let mut sizes = log(0..=999, 1);
        sizes.purged(299);
        sizes.truncated(900);
        let ends = (sizes.spans.front().unwrap().first, sizes.spans.back().unwrap().last);
        assert_eq!(ends, (300, 899));
        // A contiguous append extends the last span; any other starts a new one.
        sizes.appended(900, 1);
        assert_eq!(sizes.spans.back().unwrap().last, 900);
        sizes.purged(5000);
        assert!(sizes.spans.is_empty());
        sizes.appended(5001, 1);
        assert_eq!(sizes.spans, [Span { first: 5001, last: 5001, bytes: 1 }]);
        sizes.truncated(0);
        assert!(sizes.spans.is_empty());
    }
}
