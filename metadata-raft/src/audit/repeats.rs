//! Which lines of which process have come already: one that did not hear so sends them again.

use std::collections::HashMap;

use coffer_service::observe::audit::{Batch, Series};

/// Runs of processes that are remembered; those that were silent for longest are forgotten.
const RUNS_MAX: usize = 4096;

/// The next number of each run.
#[derive(Default)]
pub(super) struct Repeats {
    next: HashMap<(String, Series, u32), (u64, u64)>,
    /// Counts up, to know who was silent for longest.
    turn: u64,
}

impl Repeats {
    /// How many lines of a batch have come already.
    pub(super) fn known_of(&mut self, instance: &str, batch: &Batch) -> usize {
        self.turn += 1;
        if self.next.len() >= RUNS_MAX {
            let mut turns: Vec<u64> = self.next.values().map(|(_, turn)| *turn).collect();
            let (_, middle, _) = turns.select_nth_unstable(RUNS_MAX / 2);
            let middle = *middle;
            self.next.retain(|_, (_, turn)| *turn > middle);
        }
        let run = (instance.to_owned(), batch.series, batch.run);
        let (next, turn) = self.next.entry(run).or_insert((batch.first, self.turn));
        let known = usize::try_from(next.saturating_sub(batch.first)).unwrap_or(usize::MAX);
        let end = batch.first + u64::try_from(batch.lines.len()).unwrap_or(0);
        (*next, *turn) = ((*next).max(end), self.turn);
        known.min(batch.lines.len())
    }
}
