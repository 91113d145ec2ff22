//! A Monte Carlo simulation of failures and repairs that validates [`crate::loss`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use crate::loss::{Part, Times};

/// Simulates failures until `count` data losses have occurred, and returns their hourly rate.
pub(crate) fn simulate(cuts: &BTreeSet<Vec<Part>>, times: &Times, count: u64, seed: u64) -> f64 {
    let mut cuts_by_part: BTreeMap<Part, Vec<&Vec<Part>>> = BTreeMap::new();
    for cut in cuts {
        for part in cut {
            cuts_by_part.entry(*part).or_default().push(cut);
        }
    }
    let mut rng = SplitMix64(seed);
    // Future failures. Times are integer millionths of an hour, so that they are `Ord`.
    let ticks = |hours: f64| (hours * 1e6) as u64;
    let mut losses: BinaryHeap<Reverse<(u64, Part)>> = cuts_by_part
        .keys()
        .map(|part| Reverse((ticks(rng.life(times.of(*part).0)), *part)))
        .collect();
    let mut repaired_at: BTreeMap<Part, u64> = BTreeMap::new();
    let mut loss_count = 0;
    while let Some(Reverse((now, part))) = losses.pop() {
        let (life, repair) = times.of(part);
        let repaired = now + ticks(repair);
        repaired_at.insert(part, repaired);
        let is_down = |other: &Part| repaired_at.get(other).is_some_and(|repaired| *repaired > now);
        loss_count +=
            cuts_by_part[&part].iter().filter(|cut| cut.iter().all(is_down)).count() as u64;
        if loss_count >= count {
            return loss_count as f64 / (now as f64 / 1e6);
        }
        losses.push(Reverse((repaired + ticks(rng.life(life)), part)));
    }
    0.0
}

struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// An exponentially distributed lifetime.
    fn life(&mut self, mean: f64) -> f64 {
        let share = ((self.next() >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
        -mean * share.ln()
    }
}
