//! Retains views of the last minute's revisions, so that a cross-check can re-execute another member's read against the
//! same state. Every member keeps one view per Raft entry, taken at the entry boundary.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use coffer_metadata_core::{TableError, query};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::storage::store::{Store, View};

/// Clients check an answer within seconds. Each view pins data against compaction until it expires.
const VIEW_TTL: Duration = Duration::from_secs(60);
/// The same for views that hold up an erasure.
const ERASED_VIEW_TTL: Duration = Duration::from_secs(10);
/// Costs about 20 MiB, and covers more than ten seconds at the highest write rate.
const VIEWS_MAX: usize = 1 << 15;

/// The recent views, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Recent(Mutex<VecDeque<RetainedView>>);

#[derive(Debug)]
struct RetainedView {
    revision: u64,
    since: Instant,
    view: Arc<View>,
}

impl Recent {
    /// Retains a view of the current state. Only the state machine calls this, between entries.
    pub(crate) fn keep(&self, store: &Arc<Store>) -> Result<(), TableError> {
        let revision = query::revision(&**store)?;
        if self.0.lock().back().is_none_or(|last| last.revision < revision) {
            let kept =
                RetainedView { revision, since: Instant::now(), view: Arc::new(View::of(store)) };
            self.0.lock().push_back(kept);
            self.sweep();
        }
        Ok(())
    }

    /// Drops the views that were superseded too long ago.
    pub(crate) fn sweep(&self) {
        self.drop_superseded(VIEW_TTL, Instant::now());
    }

    /// Releases the views that were taken before `instant` as soon as cross-checks can do without them. The latest is
    /// never superseded in an idle cluster, so it is replaced by a new view of the same revision.
    pub(crate) fn release_before(
        &self,
        instant: Instant,
        store: &Arc<Store>,
    ) -> Result<(), TableError> {
        let view = Arc::new(View::of(store));
        let revision = query::revision(&*view)?;
        if let Some(last) = self.0.lock().back_mut().filter(|last| last.revision == revision) {
            last.view = view;
        }
        self.drop_superseded(ERASED_VIEW_TTL, instant);
        Ok(())
    }

    /// Drops the views from up to `taken_until` that were superseded more than `ttl` ago.
    fn drop_superseded(&self, ttl: Duration, taken_until: Instant) {
        let mut views = self.0.lock();
        let superseded = views.partition_point(|it| it.since.elapsed() > ttl).saturating_sub(1);
        let expired = superseded.min(views.partition_point(|it| it.since <= taken_until));
        let count = expired.max(views.len().saturating_sub(VIEWS_MAX));
        let dropped: Vec<RetainedView> = views.drain(..count).collect();
        // Unlock before dropping the views, because releasing one takes the database's lock.
        drop(views);
        drop(dropped);
    }

    /// Drops all views, which would otherwise pin the tables that a snapshot has replaced.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// The latest retained revision.
    pub(crate) fn latest(&self) -> u64 {
        self.0.lock().back().map_or(0, |last| last.revision)
    }

    pub(crate) fn at(&self, revision: u64) -> Option<Arc<View>> {
        let views = self.0.lock();
        let at = views.binary_search_by_key(&revision, |it| it.revision).ok()?;
        Some(Arc::clone(&views[at].view))
    }

    /// A lower bound on how long ago `revision` was superseded.
    pub(crate) fn superseded_for(&self, revision: u64) -> Duration {
        let views = self.0.lock();
        let next = views.get(views.partition_point(|it| it.revision <= revision));
        next.map_or(Duration::ZERO, |next| next.since.elapsed())
    }
}
