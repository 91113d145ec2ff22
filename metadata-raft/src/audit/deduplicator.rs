//! Deduplication and gap detection by event number. A process resends lines if it missed the acknowledgement, and never
//! skips any.

use std::collections::HashMap;

use coffer_service::observe::audit::{Batch, Series};

use super::Sender;

/// Maximum process runs tracked; the least recently active are evicted.
const RUNS_MAX: usize = 4096;
/// For this long after a change of leader, the previous one may still accept lines, which leaves a harmless gap here.
const SETTLE_MS: u64 = 60_000;

/// The next expected event number of each process run.
#[derive(Default)]
pub(super) struct Deduplicator {
    runs: HashMap<(String, Series, u32), Run>,
    /// Logical clock for LRU eviction.
    tick: u64,
}

struct Run {
    next: u64,
    tick: u64,
    /// The Raft term of the run's last batch, and when the first batch of that term arrived.
    term: u64,
    since_ms: u64,
}

/// How a batch's event numbers relate to those already received.
pub(super) struct Continuation {
    /// Number of leading lines that are duplicates.
    pub(super) repeated: usize,
    /// Whether lines before this batch are missing although this member was the leader throughout.
    pub(super) has_gap: bool,
}

impl Deduplicator {
    pub(super) fn follow(&mut self, sender: &Sender, batch: &Batch, now_ms: u64) -> Continuation {
        self.tick += 1;
        if self.runs.len() >= RUNS_MAX {
            let mut ticks: Vec<u64> = self.runs.values().map(|run| run.tick).collect();
            let middle = *ticks.select_nth_unstable(RUNS_MAX / 2).1;
            self.runs.retain(|_, run| run.tick > middle);
        }
        let first = Run { next: batch.first, tick: 0, term: sender.term, since_ms: now_ms };
        let run =
            self.runs.entry((sender.instance.clone(), batch.series, batch.run)).or_insert(first);
        if run.term != sender.term {
            (run.term, run.since_ms) = (sender.term, now_ms);
        }
        let has_gap = batch.first > run.next && now_ms > run.since_ms.saturating_add(SETTLE_MS);
        let repeated = usize::try_from(run.next.saturating_sub(batch.first)).unwrap_or(usize::MAX);
        run.next = run.next.max(batch.first.saturating_add(batch.lines.len() as u64));
        run.tick = self.tick;
        Continuation { repeated: repeated.min(batch.lines.len()), has_gap }
    }
}
