//! Durability model: the probability that a partition loses all its replicas.
//!
//! Nodes and zones fail independently at a constant rate, and are repaired after a fixed time. A *cut* is a minimal set
//! of nodes and zones whose simultaneous failure loses every replica of some partition. Cuts come from the actual
//! placement, so a cluster in which few triples of nodes share partitions has few cuts.
//!
//! A component with mean lifetime `life` and repair time `repair` is down for a fraction `repair / (life + repair)` of
//! the time, whatever the lifetime distribution, and fails once per `life + repair`. A cut occurs when one of its
//! components fails while the others are down. The sum over all cuts is slightly too high where cuts overlap. A test
//! checks the model against a Monte Carlo simulation.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::id::NodeId;

use crate::change::Planned;
use crate::fleet::zones_by_node;

/// A component that can fail, by index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Part {
    Node(usize),
    Zone(usize),
}

/// Mean lifetimes and repair times, in hours.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(crate) node_life: f64,
    pub(crate) node_repair: f64,
    pub(crate) zone_life: f64,
    pub(crate) zone_repair: f64,
}

impl Times {
    pub(crate) fn of(&self, part: Part) -> (f64, f64) {
        match part {
            Part::Node(_) => (self.node_life, self.node_repair),
            Part::Zone(_) => (self.zone_life, self.zone_repair),
        }
    }

    /// Failures per hour.
    fn rate(&self, part: Part) -> f64 {
        let (life, repair) = self.of(part);
        1.0 / (life + repair)
    }

    /// The fraction of time for which the component is down.
    fn unavailability(&self, part: Part) -> f64 {
        let (life, repair) = self.of(part);
        repair / (life + repair)
    }
}

/// The nodes and zones that hold each partition's replicas.
pub(crate) struct Placement {
    /// The zone of each node.
    zones: Vec<usize>,
    /// The distinct replica sets.
    pub(crate) sets: BTreeSet<Vec<usize>>,
    /// The number of partitions that each pair of nodes shares.
    shared: BTreeMap<(usize, usize), u32>,
}

impl Placement {
    pub(crate) fn of(planned: &Planned) -> Self {
        let zone_of = zones_by_node(&planned.nodes);
        let ids: Vec<NodeId> = zone_of.keys().copied().collect();
        let mut sets = BTreeSet::new();
        let mut shared = BTreeMap::new();
        for partition in planned.layout.partitions() {
            let number = |id: NodeId| ids.partition_point(|other| *other < id);
            let mut set: Vec<usize> = planned.layout.holders(partition).map(number).collect();
            set.sort_unstable();
            for pair in pairs(&set) {
                *shared.entry(pair).or_default() += 1;
            }
            sets.insert(set);
        }
        Self { zones: zone_of.values().copied().collect(), sets, shared }
    }

    /// The minimal sets of nodes whose simultaneous failure loses a partition.
    pub(crate) fn node_cuts(&self) -> BTreeSet<Vec<Part>> {
        let cut = |set: &Vec<usize>| set.iter().map(|node| Part::Node(*node)).collect();
        self.sets.iter().map(cut).collect()
    }

    /// The minimal sets of failures that lose a partition and include at least one zone.
    pub(crate) fn zone_cuts(&self) -> BTreeSet<Vec<Part>> {
        let mut cuts = BTreeSet::new();
        for set in &self.sets {
            // Each holder fails either alone or with its zone.
            for choice in 1..1u32 << set.len() {
                let part = |(bit, node): (usize, &usize)| match choice >> bit & 1 {
                    0 => Part::Node(*node),
                    _ => Part::Zone(self.zones[*node]),
                };
                let mut cut: Vec<Part> = set.iter().enumerate().map(part).collect();
                cut.sort_unstable();
                cut.dedup();
                cuts.insert(cut);
            }
        }
        cuts
    }

    /// Losses per hour from node failures, if partitions with one remaining replica are repaired first. The third node
    /// must then fail while the partitions shared by the first two are being copied. `window` gives that duration for a
    /// number of partitions; on average it is at most half the repair time.
    pub(crate) fn rate_fewest_first(&self, times: &Times, window: impl Fn(u32) -> f64) -> f64 {
        let (rate, unavailability) =
            (times.rate(Part::Node(0)), times.unavailability(Part::Node(0)));
        let third = |pair| rate * window(self.shared[&pair]).min(times.node_repair / 2.0);
        let of_set = |set: &Vec<usize>| {
            pairs(set).map(|pair| 2.0 * rate * unavailability * third(pair)).sum::<f64>()
        };
        self.sets.iter().map(of_set).sum()
    }
}

fn pairs(set: &[usize]) -> impl Iterator<Item = (usize, usize)> + '_ {
    let later = move |index: usize| set[index + 1..].iter().map(move |other| (set[index], *other));
    (0..set.len()).flat_map(later)
}

/// The hourly rate of data loss, summed over all `cuts`.
pub(crate) fn rate(cuts: &BTreeSet<Vec<Part>>, times: &Times) -> f64 {
    let last = |cut: &Vec<Part>, index: usize| {
        let others = cut.iter().enumerate().filter(|(other, _)| *other != index);
        times.rate(cut[index])
            * others.map(|(_, part)| times.unavailability(*part)).product::<f64>()
    };
    cuts.iter().map(|cut| (0..cut.len()).map(|index| last(cut, index)).sum::<f64>()).sum()
}

/// Converts an hourly rate to the probability of at least one event in a year.
pub(crate) fn annual_probability(rate: f64) -> f64 {
    -(-rate * HOURS_PER_YEAR).exp_m1()
}

pub(crate) const HOURS_PER_YEAR: f64 = 8766.0;
