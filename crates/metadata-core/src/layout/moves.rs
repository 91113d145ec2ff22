//! Rebalancing: turns the current replica assignment into the target one with minimal movement.
//!
//! Invalid replicas are dropped, and missing ones go to the most underloaded nodes. Replicas then move from overloaded
//! to underloaded nodes: directly where a partition allows it, otherwise along paths and cycles of nodes that each give
//! and receive one replica. This repeats while a cycle improves the balance or saves a move. It is cycle cancelling for
//! minimum-cost flow (Klein 1967), where returning a replica to its original node is free.

use std::collections::BTreeSet;

use coffer_model::descriptor::StorageNode;

use super::shares::{Demand, shares};

/// A replica assignment being rebalanced. Nodes and zones are identified by index.
struct Plan {
    zones: Vec<usize>,
    zone_copies_max: usize,
    replicas: usize,
    /// The nodes of each partition.
    rows: Vec<Vec<usize>>,
    /// Each node's actual and target replica count.
    loads: Vec<usize>,
    shares: Vec<usize>,
}

/// The move of one replica of a partition between two nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Hop {
    partition: usize,
    old: usize,
    new: usize,
}

/// A partition in which one node can replace another, and the cost of doing so.
type Edge = (usize, i8);

/// The cheapest way to move a replica between each pair of nodes.
///
/// It is updated incrementally, because a cycle of hops only affects the nodes of its partitions.
struct Hops {
    nodes: usize,
    /// The cheapest move for each (source, destination) pair of nodes, in row-major order.
    edges: Vec<Option<Edge>>,
    /// The partitions of each node.
    held: Vec<BTreeSet<usize>>,
    /// Moves that conflicted with others, and are excluded until the next cycle is applied.
    excluded: BTreeSet<Hop>,
    /// Nodes whose edges must be recomputed.
    stale: BTreeSet<usize>,
}

/// The zone index of each node.
pub(super) fn zones(nodes: &[&StorageNode]) -> Vec<usize> {
    let mut names: Vec<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    nodes.iter().map(|node| names.partition_point(|name| *name < node.zone.as_str())).collect()
}

/// A pseudo-random tie-breaker (`SplitMix64` mixing) between equally eligible nodes. It differs per partition, so that
/// each node shares partitions with many others, and repairing a lost node involves many sources and targets.
pub(super) fn tie_break(partition: usize, node: usize) -> u64 {
    let mixed = ((partition as u64) << 32 | node as u64).wrapping_add(1);
    let mixed = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Returns the ordered nodes of each partition, starting from the current holders in `current_holders`.
pub(super) fn plan(
    nodes: &[&StorageNode],
    replicas: usize,
    current_holders: Vec<Vec<usize>>,
) -> Vec<Vec<usize>> {
    let zones = zones(nodes);
    let zone_count = zones.iter().max().map_or(0, |last| last + 1);
    // One replica per zone; any surplus may go to any zone.
    let zone_copies_max = 1 + replicas.saturating_sub(zone_count);
    let mut loads = vec![0; nodes.len()];
    for node in current_holders.iter().flatten() {
        loads[*node] += 1;
    }
    let weights: Vec<u32> = nodes.iter().map(|node| node.weight).collect();
    let shares = shares(&Demand {
        weights: &weights,
        zones: &zones,
        held: &loads,
        zone_copies_max,
        partitions: current_holders.len(),
        replicas,
    });
    let before = current_holders.clone();
    let mut plan = Plan { zones, zone_copies_max, replicas, rows: current_holders, loads, shares };
    plan.drop_surplus();
    plan.fill();
    plan.move_directly(|partition, node| !before[partition].contains(&node));
    plan.move_directly(|_, _| true);
    let mut hops = Hops::new(&plan, &before);
    while plan.improve(&before, &mut hops) {}
    plan.order_replicas(&before);
    plan.rows
}

impl Plan {
    /// A node's load minus its target.
    fn surplus(&self, node: usize) -> isize {
        self.loads[node].cast_signed() - self.shares[node].cast_signed()
    }

    fn copies_in_zone(&self, partition: usize, zone: usize) -> usize {
        self.rows[partition].iter().filter(|node| self.zones[**node] == zone).count()
    }

    /// Whether `new` may hold a replica of the partition, replacing the one on `old` if given.
    fn fits(&self, partition: usize, old: Option<usize>, new: usize) -> bool {
        let zone = self.zones[new];
        let freed = usize::from(old.is_some_and(|old| self.zones[old] == zone));
        !self.rows[partition].contains(&new)
            && self.copies_in_zone(partition, zone) - freed < self.zone_copies_max
    }

    fn replace(&mut self, partition: usize, old: usize, new: usize) {
        for node in &mut self.rows[partition] {
            if *node == old {
                *node = new;
            }
        }
        self.loads[old] -= 1;
        self.loads[new] += 1;
    }

    /// Drops replicas that exceed the replication factor or the limit per zone.
    fn drop_surplus(&mut self) {
        for partition in 0..self.rows.len() {
            loop {
                let row = &self.rows[partition];
                let is_over_zone_limit = |node: &usize| {
                    self.copies_in_zone(partition, self.zones[*node]) > self.zone_copies_max
                };
                let most = |nodes: &mut dyn Iterator<Item = &usize>| {
                    nodes.max_by_key(|node| self.surplus(**node)).copied()
                };
                let dropped = most(&mut row.iter().filter(|node| is_over_zone_limit(node)));
                let dropped = match dropped {
                    None if row.len() > self.replicas => most(&mut row.iter()),
                    dropped => dropped,
                };
                let Some(dropped) = dropped else { break };
                self.rows[partition].retain(|node| *node != dropped);
                self.loads[dropped] -= 1;
            }
        }
    }

    /// Assigns missing replicas to the most underloaded eligible nodes.
    fn fill(&mut self) {
        let nodes = self.zones.len();
        for partition in 0..self.rows.len() {
            while self.rows[partition].len() < self.replicas {
                let best = (0..nodes)
                    .filter(|node| self.fits(partition, None, *node))
                    .min_by_key(|node| (self.surplus(*node), tie_break(partition, *node)));
                // Cannot fail: there are always enough zones and nodes.
                let Some(best) = best else { break };
                self.rows[partition].push(best);
                self.loads[best] += 1;
            }
        }
    }

    /// Moves replicas for which `may_move` holds from overloaded to underloaded nodes.
    fn move_directly(&mut self, may_move: impl Fn(usize, usize) -> bool) {
        for partition in 0..self.rows.len() {
            for position in 0..self.rows[partition].len() {
                let old = self.rows[partition][position];
                if self.surplus(old) <= 0 || !may_move(partition, old) {
                    continue;
                }
                let best = (0..self.zones.len())
                    .filter(|new| self.surplus(*new) < 0 && self.fits(partition, Some(old), *new))
                    .min_by_key(|new| self.surplus(*new));
                if let Some(new) = best {
                    self.replace(partition, old, new);
                }
            }
        }
    }

    /// Applies one round of negative-cost cycles. Returns whether any were found.
    fn improve(&mut self, before: &[Vec<usize>], hops: &mut Hops) -> bool {
        let cycles = self.negative_cycles(hops);
        for cycle in &cycles {
            match self.apply_cycle(cycle) {
                Ok(()) => hops.record_cycle(&self.rows, cycle),
                Err(hop) => hops.exclude(hop),
            }
        }
        hops.refresh(self, before);
        !cycles.is_empty()
    }

    /// Applies all hops of a cycle or none. Returns the hop that conflicts, if the cycle visits a partition twice or
    /// overlaps an earlier cycle.
    fn apply_cycle(&mut self, cycle: &[Hop]) -> Result<(), Hop> {
        for (done, hop) in cycle.iter().enumerate() {
            let holds_replica = self.rows[hop.partition].contains(&hop.old);
            if holds_replica && self.fits(hop.partition, Some(hop.old), hop.new) {
                self.replace(hop.partition, hop.old, hop.new);
                continue;
            }
            for hop in cycle[..done].iter().rev() {
                self.replace(hop.partition, hop.new, hop.old);
            }
            return Err(*hop);
        }
        Ok(())
    }

    /// Finds node-disjoint negative-cost cycles with Bellman-Ford. Each improves the balance, or saves a move without
    /// changing any load. A virtual last node closes paths from an overloaded to an underloaded node into cycles.
    fn negative_cycles(&self, hops: &Hops) -> Vec<Vec<Hop>> {
        let nodes = self.zones.len();
        // The reward for improving the balance, which outweighs the cost of any sequence of moves.
        let balance = 2 * i64::try_from(nodes).unwrap_or(i64::MAX / 4) + 2;
        let mut distances = vec![0; nodes + 1];
        let mut predecessors = vec![None; nodes + 1];
        for _ in 0..=nodes {
            let mut changed = false;
            let mut reach = |distances: &mut Vec<i64>, from: usize, to: usize, cost: i64| {
                if distances[from] + cost < distances[to] {
                    distances[to] = distances[from] + cost;
                    predecessors[to] = Some(from);
                    changed = true;
                }
            };
            for from in 0..nodes {
                for (to, hop) in hops.from(from).iter().enumerate() {
                    if let Some((_, cost)) = hop {
                        reach(&mut distances, from, to, i64::from(*cost));
                    }
                }
                if self.surplus(from) < 0 {
                    reach(&mut distances, from, nodes, -balance);
                }
            }
            for to in 0..nodes {
                if self.surplus(to) > 0 {
                    reach(&mut distances, nodes, to, 0);
                }
            }
            if !changed {
                return Vec::new();
            }
            // A cycle in the predecessor graph has negative cost.
            let cycles = find_cycles(&predecessors);
            if !cycles.is_empty() {
                return cycles.iter().map(|cycle| hops.along(cycle)).collect();
            }
        }
        Vec::new()
    }

    /// Orders each partition's nodes, so that every node is first in its share of partitions. The previous first node
    /// keeps that position where possible.
    fn order_replicas(&mut self, before: &[Vec<usize>]) {
        let mut first_counts = vec![0; self.zones.len()];
        let mut unassigned = Vec::new();
        for (partition, row) in self.rows.iter_mut().enumerate() {
            let has_capacity =
                |node: usize| first_counts[node] < self.loads[node] / self.replicas.max(1);
            let previous = before[partition].first().filter(|node| has_capacity(**node));
            match previous.and_then(|node| row.iter().position(|at| at == node)) {
                Some(position) => {
                    first_counts[row[position]] += 1;
                    row[..=position].rotate_right(1);
                }
                None => unassigned.push(partition),
            }
        }
        for partition in unassigned {
            let row = &mut self.rows[partition];
            let most_behind = (0..row.len()).min_by_key(|position| {
                let node = row[*position];
                // How often the node is listed first, relative to its load. Ties go to the earliest node.
                (first_counts[node] << 20) / self.loads[node].max(1)
            });
            if let Some(position) = most_behind {
                first_counts[row[position]] += 1;
                row[..=position].rotate_right(1);
            }
        }
    }
}

impl Hops {
    fn new(plan: &Plan, before: &[Vec<usize>]) -> Self {
        let nodes = plan.zones.len();
        let mut held = vec![BTreeSet::new(); nodes];
        for (partition, row) in plan.rows.iter().enumerate() {
            for node in row {
                held[*node].insert(partition);
            }
        }
        let (edges, stale) = (vec![None; nodes * nodes], (0..nodes).collect());
        let mut hops = Self { nodes, edges, held, excluded: BTreeSet::new(), stale };
        hops.refresh(plan, before);
        hops
    }

    /// The edges from a node, indexed by destination.
    fn from(&self, old: usize) -> &[Option<Edge>] {
        &self.edges[old * self.nodes..][..self.nodes]
    }

    /// The hops of a cycle of nodes, skipping the virtual node.
    fn along(&self, cycle: &[usize]) -> Vec<Hop> {
        let pairs = cycle.iter().zip(cycle.iter().cycle().skip(1));
        pairs
            .filter(|(old, new)| **old < self.nodes && **new < self.nodes)
            .filter_map(|(old, new)| {
                let (partition, _) = self.from(*old)[*new]?;
                Some(Hop { partition, old: *old, new: *new })
            })
            .collect()
    }

    /// Records an applied cycle, and unblocks the hops that had conflicted.
    fn record_cycle(&mut self, rows: &[Vec<usize>], cycle: &[Hop]) {
        for hop in cycle {
            self.held[hop.old].remove(&hop.partition);
            self.held[hop.new].insert(hop.partition);
            self.stale.insert(hop.old);
            self.stale.extend(&rows[hop.partition]);
        }
        let barred = std::mem::take(&mut self.excluded);
        self.stale.extend(barred.iter().map(|hop| hop.old));
    }

    fn exclude(&mut self, hop: Hop) {
        self.excluded.insert(hop);
        self.stale.insert(hop.old);
    }

    /// Recomputes the edges of stale nodes.
    fn refresh(&mut self, plan: &Plan, before: &[Vec<usize>]) {
        for old in std::mem::take(&mut self.stale) {
            let edges = self.edges_from(plan, before, old);
            self.edges[old * self.nodes..][..self.nodes].copy_from_slice(&edges);
        }
    }

    /// The cheapest move from `old` to every other node. A move costs 1, minus 1 if it returns a replica to its
    /// original node, and minus 1 if the replica has already moved. The cases are searched cheapest first.
    fn edges_from(&self, plan: &Plan, before: &[Vec<usize>], old: usize) -> Vec<Option<Edge>> {
        let mut edges: Vec<Option<Edge>> = vec![None; self.nodes];
        let fits = |partition: usize, new: usize| {
            plan.fits(partition, Some(old), new)
                && !self.excluded.contains(&Hop { partition, old, new })
        };
        let (stayed, moved): (Vec<usize>, Vec<usize>) =
            self.held[old].iter().partition(|partition| before[**partition].contains(&old));
        for (partitions, cost) in [(&moved, -1), (&stayed, 0)] {
            for partition in partitions {
                for new in &before[*partition] {
                    if edges[*new].is_none() && fits(*partition, *new) {
                        edges[*new] = Some((*partition, cost));
                    }
                }
            }
            let mut unassigned: Vec<usize> =
                (0..self.nodes).filter(|new| edges[*new].is_none()).collect();
            for partition in partitions {
                if unassigned.is_empty() {
                    break;
                }
                unassigned.retain(|new| {
                    let found = fits(*partition, *new);
                    if found {
                        edges[*new] = Some((*partition, cost + 1));
                    }
                    !found
                });
            }
        }
        edges
    }
}

/// The cycles in a predecessor graph, each in forward order.
fn find_cycles(predecessors: &[Option<usize>]) -> Vec<Vec<usize>> {
    let mut cycles = Vec::new();
    // The start node from which each node was first visited.
    let mut visited_from: Vec<Option<usize>> = vec![None; predecessors.len()];
    for start in 0..predecessors.len() {
        let mut at = start;
        while visited_from[at].is_none() {
            visited_from[at] = Some(start);
            let Some(from) = predecessors[at] else { break };
            if visited_from[from] == Some(start) {
                cycles.push(cycle_through(predecessors, from));
            }
            at = from;
        }
    }
    cycles
}

/// The cycle through `end`, in forward order.
fn cycle_through(predecessors: &[Option<usize>], end: usize) -> Vec<usize> {
    let mut cycle = vec![end];
    let mut at = predecessors[end];
    while let Some(from) = at.filter(|from| *from != end) {
        cycle.push(from);
        at = predecessors[from];
    }
    cycle.reverse();
    cycle
}
