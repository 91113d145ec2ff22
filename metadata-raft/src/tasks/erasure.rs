//! Erases purged data from this member's disk once its oldest purge note is `keep_purged` old: truncates the Raft log,
//! waits for older views and for this member's turn, and has the store rewrite its files.
//!
//! One erasure covers all but the most recent purges, so the store is rewritten about once per `keep_purged`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::storage::recent::Recent;
use crate::storage::store::{ErasureError, Store, StoreError};
use crate::storage::truncation::Truncation;
use crate::tasks::probe::{PROBE_TIMEOUT, Prober};
use crate::threads::blocking;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Poll interval while waiting for the Raft log, for views or for another member.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Added to that for each member listed before this one, so that members that claim a turn together do not do so again.
const TURN_STAGGER: Duration = Duration::from_millis(130);
/// Limit of each wait. A backup or a snapshot transfer of a large store takes hours.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
const RETRY_AFTER: Duration = Duration::from_secs(600);
/// The pause after rewriting the store is at least this multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
/// Purges younger than this, or than half of `keep_purged`, are left for the next erasure. The Raft log so keeps the
/// entries that a lagging member or backup needs to avoid a copy of the whole state.
const LOG_TAIL_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Eraser {
    pub(crate) store: Arc<Store>,
    pub(crate) recent: Arc<Recent>,
    pub(crate) truncation: Truncation,
    pub(crate) prober: Prober,
    pub(crate) keep_purged: Duration,
}

impl Eraser {
    pub(crate) async fn watch(self, stop: CancellationToken) {
        let mut pause = CHECK_INTERVAL;
        let erasing = async {
            loop {
                sleep(pause).await;
                pause = self.erase_if_due().await.unwrap_or_else(|error| {
                    tracing::warn!(%error, "cannot erase purged data yet");
                    RETRY_AFTER
                });
            }
        };
        stop.run_until_cancelled(erasing).await;
    }

    /// Returns the pause until the next check.
    async fn erase_if_due(&self) -> Result<Duration, ErasureError> {
        let Some(index) = self.last_due_index().await? else { return Ok(CHECK_INTERVAL) };
        let sequence = timeout(WAIT_MAX, self.truncate_log(index)).await;
        let sequence = sequence.map_err(|_| ErasureError::LogNotCut)??;
        let released = timeout(WAIT_MAX, self.release_views(sequence)).await;
        released.map_err(|_| ErasureError::ViewOpen)??;
        // A member that never finishes must not keep the others from erasing.
        let _ = timeout(WAIT_MAX, self.take_turn()).await;
        tracing::info!(index, "erasing purged data");
        let began = Instant::now();
        let erased = self
            .on_store(move |store| Ok(store.erase(index, sequence, || store.free_bytes())))
            .await;
        self.prober.is_erasing.store(false, Ordering::SeqCst);
        let pause = began.elapsed() * PAUSE_FACTOR;
        match erased? {
            Ok(()) => {
                tracing::info!(index, "purged data is erased");
                Ok(pause.max(CHECK_INTERVAL))
            }
            Err(error) => {
                tracing::warn!(%error, "cannot erase all purged data");
                Ok(pause.max(RETRY_AFTER))
            }
        }
    }

    /// The Raft index up to which to erase, if the oldest note is due.
    async fn last_due_index(&self) -> Result<Option<u64>, StoreError> {
        let (now_ms, keep_purged) = (self.prober.context().group.clock.unix_ms(), self.keep_purged);
        self.on_store(move |store| {
            let (mut last_index, mut age_min) = (None, keep_purged);
            for note in store.purge_notes() {
                let note = note?;
                // The absolute difference keeps a note from a fast clock from delaying the erasure.
                if Duration::from_millis(now_ms.abs_diff(note.unix_ms)) < age_min {
                    break;
                }
                (last_index, age_min) = (Some(note.index), LOG_TAIL_MAX.min(keep_purged / 2));
            }
            Ok(last_index)
        })
        .await
    }

    /// Removes the Raft entries up to `index`. Returns a sequence number of the store from after that.
    async fn truncate_log(&self, index: u64) -> Result<u64, StoreError> {
        loop {
            if let Some(sequence) =
                self.on_store(move |store| store.sequence_after_cut(index)).await?
            {
                return Ok(sequence);
            }
            self.truncation.truncate_through(index).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Renews the long-lived views, and waits for the others from before `sequence` to close.
    async fn release_views(&self, sequence: u64) -> Result<(), StoreError> {
        let began = Instant::now();
        loop {
            // If Raft has stopped, the member exits anyway.
            let _ = self.truncation.raft.trigger().snapshot().await;
            sleep(POLL_INTERVAL).await;
            let recent = Arc::clone(&self.recent);
            let has_view = self.on_store(move |store| {
                let released = recent.release_before(began, store);
                released
                    .map_err(|error| StoreError::Read { what: "the revision", reason: error.0 })?;
                store.has_view_before(sequence)
            });
            if !has_view.await? {
                return Ok(());
            }
        }
    }

    /// Waits until no other reachable member is erasing, so that a majority keeps its full disk bandwidth.
    async fn take_turn(&self) {
        let group = &self.prober.context().group;
        let rank = group.descriptor().members.iter().position(|member| member.id == group.me);
        let pause = POLL_INTERVAL + TURN_STAGGER * u32::try_from(rank.unwrap_or(0)).unwrap_or(0);
        loop {
            // Claim first: of two members that ask together, at least one then sees the other's claim.
            self.prober.is_erasing.store(true, Ordering::SeqCst);
            let answers = self.prober.probe_all(PROBE_TIMEOUT).await;
            if !answers.iter().flatten().any(|answer| answer.is_erasing) {
                return;
            }
            self.prober.is_erasing.store(false, Ordering::SeqCst);
            sleep(pause).await;
        }
    }

    async fn on_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<Store>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = Arc::clone(&self.store);
        let result = blocking(move || work(&store)).await;
        result
            .map_err(|error| StoreError::Read { what: "purged data", reason: error.to_string() })?
    }
}
