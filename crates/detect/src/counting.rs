//! Bounded counting structures: a sliding window, an LRU table and a deduplication filter.

use std::collections::HashMap;
use std::hash::Hash;

use crate::subject::high_bits;

/// A window is divided into this many steps, so it covers between 100 % and 110 % of its span.
const STEPS_PER_WINDOW: u64 = 10;
const BUCKETS: usize = 11;
/// Slots of the [`DedupFilter`] filter, of 8 bytes each.
const FILTER_SLOTS: usize = 1 << 19;

/// A sum over a sliding window.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Window {
    /// The index of the latest step, counted from the Unix epoch.
    step: u32,
    /// One sum per step, newest first.
    buckets: [u32; BUCKETS],
}

impl Window {
    /// Adds `amount` and returns the window's sum. An out-of-order event goes into the newest bucket.
    pub(crate) fn add(&mut self, span_ms: u64, time_ms: u64, amount: u32) -> u32 {
        let step = u32::try_from(time_ms / (span_ms / STEPS_PER_WINDOW)).unwrap_or(u32::MAX);
        let elapsed_steps = (step.saturating_sub(self.step) as usize).min(BUCKETS);
        self.buckets.rotate_right(elapsed_steps);
        self.buckets[..elapsed_steps].fill(0);
        self.step = self.step.max(step);
        self.buckets[0] = self.buckets[0].saturating_add(amount);
        self.buckets.iter().fold(0, |sum: u32, bucket| sum.saturating_add(*bucket))
    }

    /// Decrements the newest non-empty bucket.
    pub(crate) fn remove_one(&mut self) {
        if let Some(bucket) = self.buckets.iter_mut().find(|bucket| **bucket > 0) {
            *bucket -= 1;
        }
    }

    /// The start time of the oldest non-empty bucket.
    pub(crate) fn since_ms(&self, span_ms: u64) -> u64 {
        let oldest = self.buckets.iter().rposition(|bucket| *bucket > 0).unwrap_or(0);
        u64::from(self.step).saturating_sub(oldest as u64) * (span_ms / STEPS_PER_WINDOW)
    }
}

/// A map of bounded size. When it is full, the least recently used quarter is evicted.
pub(crate) struct Table<K, V> {
    entries: HashMap<K, (V, u64)>,
    entries_max: usize,
    uses: u64,
}

impl<K: Copy + Eq + Hash, V: Default> Table<K, V> {
    pub(crate) fn new(entries_max: usize) -> Self {
        Self { entries: HashMap::new(), entries_max, uses: 0 }
    }

    pub(crate) fn entry(&mut self, key: K) -> &mut V {
        if self.entries.len() >= self.entries_max && !self.entries.contains_key(&key) {
            self.evict();
        }
        self.uses += 1;
        let (value, last_used) = self.entries.entry(key).or_default();
        *last_used = self.uses;
        value
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|(value, _)| value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.entries.iter().map(|(key, (value, _))| (key, value))
    }

    fn evict(&mut self) {
        let mut uses: Vec<u64> = self.entries.values().map(|(_, last_used)| *last_used).collect();
        let cutoff = *uses.select_nth_unstable(self.entries_max / 4).1;
        // `retain` would leave tombstones, which make the map double its allocation.
        let kept: Vec<_> =
            self.entries.drain().filter(|(_, (_, last_used))| *last_used > cutoff).collect();
        self.entries.extend(kept);
    }
}

/// A lossy deduplication filter, shared by all users, so that a file that is read repeatedly counts once. A key evicted
/// by a collision counts again, so flooding the filter cannot hide events.
#[derive(Default)]
pub(crate) struct DedupFilter {
    /// The upper 32 bits of each key and its insertion time in seconds. Allocated on first use.
    slots: Vec<(u32, u32)>,
}

impl DedupFilter {
    /// Inserts a key, and returns whether it is new, that is, not inserted in the last `span_ms`.
    pub(crate) fn insert(&mut self, key: u64, time_ms: u64, span_ms: u64) -> bool {
        let is_new = !self.contains(key, time_ms, span_ms);
        if is_new {
            *self.slot(key) = (high_bits(key), seconds(time_ms));
        }
        is_new
    }

    /// Removes a key, and returns whether it was inserted in the last `span_ms`.
    pub(crate) fn remove(&mut self, key: u64, time_ms: u64, span_ms: u64) -> bool {
        let is_present = self.contains(key, time_ms, span_ms);
        if is_present {
            *self.slot(key) = (0, 0);
        }
        is_present
    }

    pub(crate) fn contains(&mut self, key: u64, time_ms: u64, span_ms: u64) -> bool {
        let (tag, inserted_at) = *self.slot(key);
        tag == high_bits(key) && seconds(time_ms).saturating_sub(inserted_at) < seconds(span_ms)
    }

    fn slot(&mut self, key: u64) -> &mut (u32, u32) {
        if self.slots.is_empty() {
            self.slots = vec![(0, 0); FILTER_SLOTS];
        }
        &mut self.slots[usize::try_from(key % FILTER_SLOTS as u64).unwrap_or(0)]
    }
}

pub(crate) fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_covers_at_least_its_span() {
        let mut window = Window::default();
        assert_eq!(window.add(10_000, 1_000_999, 5), 5);
        assert_eq!(window.add(10_000, 1_010_999, 1), 6);
        assert_eq!(window.since_ms(10_000), 1_000_000);
        assert_eq!(window.add(10_000, 1_011_000, 1), 2);
        assert_eq!(window.add(10_000, 5, 1), 3, "a late event");
        assert_eq!(window.add(10_000, 9_000_000, u32::MAX), u32::MAX);
        assert_eq!(window.add(10_000, 9_001_000, 7), u32::MAX);
    }

    #[test]
    fn full_table_keeps_recently_used_keys() {
        let mut table = Table::<u32, u32>::new(100);
        for key in 1..10_000 {
            *table.entry(0) += 1;
            table.entry(key);
            assert!(table.iter().count() <= 100);
        }
        assert_eq!(table.get(&0), Some(&9999));
    }
}
