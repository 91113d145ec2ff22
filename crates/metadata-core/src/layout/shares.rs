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
        .map(|zone| (0..demand.zones.len()).filter(|index| demand.zones[*index] == zone).collect())
        .collect();
    let capacity: Vec<usize> = zones
        .iter()
        .map(|members| members.len().min(demand.zone_copies_max) * demand.partitions)
        .collect();
    let filled = |members: &[usize], level: u128| -> usize {
        members.iter().map(|index| demand.share_at(*index, level)).sum()
    };
    let total_replicas = demand.replicas * demand.partitions;
    let zone_at = |zone: usize, level| filled(&zones[zone], level).min(capacity[zone]);
    let total = |level| (0..zones.len()).map(|zone| zone_at(zone, level)).sum::<usize>();
    let level = demand.highest_level(|level| total(level) <= total_replicas);
    let mut zone_targets: Vec<usize> = (0..zones.len()).map(|zone| zone_at(zone, level)).collect();
    let held: Vec<usize> =
        zones.iter().map(|members| members.iter().map(|index| demand.held[*index]).sum()).collect();
    distribute_remainder(&mut zone_targets, &capacity, &held, total_replicas);

    let mut shares = vec![0; demand.weights.len()];
    for (members, wanted) in zones.iter().zip(zone_targets) {
        let level = demand.highest_level(|level| filled(members, level) <= wanted);
        let mut node_targets: Vec<usize> =
            members.iter().map(|index| demand.share_at(*index, level)).collect();
        let held: Vec<usize> = members.iter().map(|index| demand.held[*index]).collect();
        distribute_remainder(
            &mut node_targets,
            &vec![demand.partitions; members.len()],
            &held,
            wanted,
        );
        for (index, share) in members.iter().zip(node_targets) {
            shares[*index] = share;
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
    let mut remainder = wanted.saturating_sub(given.iter().sum());
    let mut order: Vec<usize> = (0..given.len()).collect();
    order.sort_by_key(|index| held[*index] <= given[*index]);
    let mut made_progress = true;
    while remainder > 0 && made_progress {
        made_progress = false;
        for index in &order {
            if remainder > 0 && given[*index] < capacity[*index] {
                given[*index] += 1;
                remainder -= 1;
                made_progress = true;
            }
        }
    }
}
