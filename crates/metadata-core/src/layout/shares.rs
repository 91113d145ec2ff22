//! Computes each node's target replica count by water-filling.
//!
//! Targets are proportional to weight, with at most one replica of a partition per node, and each zone capped so that
//! replicas stay spread. The excess of a capped node or zone is shared among the others by weight.

/// The fractional bits of the fill level, a fixed-point number of replicas per unit of weight. One increment adds at
/// most one replica to each node.
const LEVEL_BITS: u32 = 32;

pub(super) struct Demand<'a> {
    pub(super) weights: &'a [u32],
    /// The zone index of each node.
    pub(super) zones: &'a [usize],
    /// Each node's current replica count. Rounding remainders go to nodes that already hold more.
    pub(super) held: &'a [usize],
    /// The most replicas of one partition in a zone.
    pub(super) zone_copies_max: usize,
    pub(super) partitions: usize,
    /// The replication factor.
    pub(super) replicas: usize,
}

/// The target replica count of each node. The counts add up to the total and admit a valid layout.
pub(super) fn shares(demand: &Demand<'_>) -> Vec<usize> {
    let zones: Vec<Vec<usize>> = (0..demand.zones.iter().max().map_or(0, |last| last + 1))
        .map(|zone| (0..demand.zones.len()).filter(|at| demand.zones[*at] == zone).collect())
        .collect();
    let capacity: Vec<usize> = zones
        .iter()
        .map(|members| members.len().min(demand.zone_copies_max) * demand.partitions)
        .collect();
    let filled = |members: &[usize], level: u128| -> usize {
        members.iter().map(|at| demand.share_at(*at, level)).sum()
    };
    let all = demand.replicas * demand.partitions;
    let zone_at = |zone: usize, level| filled(&zones[zone], level).min(capacity[zone]);
    let total = |level| (0..zones.len()).map(|zone| zone_at(zone, level)).sum::<usize>();
    let level = demand.highest_level(|level| total(level) <= all);
    let mut of_zone: Vec<usize> = (0..zones.len()).map(|zone| zone_at(zone, level)).collect();
    let held: Vec<usize> =
        zones.iter().map(|members| members.iter().map(|at| demand.held[*at]).sum()).collect();
    distribute_remainder(&mut of_zone, &capacity, &held, all);

    let mut shares = vec![0; demand.weights.len()];
    for (members, wanted) in zones.iter().zip(of_zone) {
        let level = demand.highest_level(|level| filled(members, level) <= wanted);
        let mut own: Vec<usize> = members.iter().map(|at| demand.share_at(*at, level)).collect();
        let held: Vec<usize> = members.iter().map(|at| demand.held[*at]).collect();
        distribute_remainder(&mut own, &vec![demand.partitions; members.len()], &held, wanted);
        for (at, share) in members.iter().zip(own) {
            shares[*at] = share;
        }
    }
    shares
}

impl Demand<'_> {
    fn share_at(&self, node: usize, level: u128) -> usize {
        let share = (u128::from(self.weights[node]) * level) >> LEVEL_BITS;
        usize::try_from(share).map_or(self.partitions, |share| share.min(self.partitions))
    }

    /// Binary search for the highest level that `fits`. At the upper bound, every node holds every partition.
    fn highest_level(&self, fits: impl Fn(u128) -> bool) -> u128 {
        let (mut low, mut high) = (0, (self.partitions as u128) << LEVEL_BITS);
        while low < high {
            let middle = (low + high).div_ceil(2);
            if fits(middle) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        low
    }
}

/// Raises the `given` counts one at a time until they add up to `wanted`. Nodes or zones that already hold more than
/// their count go first, which avoids moves.
fn distribute_remainder(given: &mut [usize], capacity: &[usize], held: &[usize], wanted: usize) {
    let mut rest = wanted.saturating_sub(given.iter().sum());
    let mut order: Vec<usize> = (0..given.len()).collect();
    order.sort_by_key(|at| held[*at] <= given[*at]);
    let mut made_progress = true;
    while rest > 0 && made_progress {
        made_progress = false;
        for at in &order {
            if rest > 0 && given[*at] < capacity[*at] {
                given[*at] += 1;
                rest -= 1;
                made_progress = true;
            }
        }
    }
}
