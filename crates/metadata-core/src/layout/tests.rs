use std::collections::BTreeSet;

use coffer_model::id::NodeId;
use coffer_model::layout::Partition;
use coffer_model::signing::PublicKey;
use proptest::prelude::*;

use super::*;

fn node(number: u8, zone: &str, weight: u32) -> StorageNode {
    let key = PublicKey::from_bytes([number; 32]);
    StorageNode { id: NodeId::from_bytes([number; 16]), key, zone: zone.to_owned(), weight }
}

#[test]
fn replicas_spread_by_zone_and_weight() {
    let nodes: Vec<StorageNode> = (0..6)
        .map(|number| {
            node(number, ["a", "b", "c"][usize::from(number % 3)], 1 + u32::from(number / 3))
        })
        .collect();
    let layout = first(&nodes).expect("six nodes make a layout");
    let mut counts = [0u64; 6];
    for partition in 0..4096 {
        let holders: Vec<NodeId> = layout.holders(Partition::from_number(partition)).collect();
        assert_eq!(holders.len(), 3);
        let mut zones: Vec<u8> = holders.iter().map(|id| id.as_bytes()[0] % 3).collect();
        zones.sort_unstable();
        assert_eq!(zones, [0, 1, 2], "partition {partition}");
        for holder in holders {
            counts[usize::from(holder.as_bytes()[0])] += 1;
        }
    }
    for index in 0..3 {
        let (light, heavy) = (counts[index], counts[index + 3]);
        assert!(heavy.abs_diff(2 * light) <= 4, "{counts:?}");
    }
}

#[test]
fn layout_requires_at_least_one_node() {
    let layout = first(&[node(1, "", 1)]).expect("one node");
    assert_eq!(layout.holders(Partition::from_number(7)).count(), 1);
    assert!(first(&[]).is_err());
}

/// A layout with 2^10 partitions, to keep the tests fast.
fn small_layout(nodes: &[StorageNode]) -> Layout {
    first_of(10, nodes).expect("there are nodes")
}

fn loads(layout: &Layout, nodes: &[StorageNode]) -> Vec<usize> {
    let holds = |node: &StorageNode| {
        layout.partitions().filter(|partition| layout.holds(node.id, *partition)).count()
    };
    nodes.iter().map(holds).collect()
}

/// Reference implementation of the target loads: water-filling in small increments.
fn expected(nodes: &[StorageNode], partitions: usize) -> Vec<f64> {
    let weighted = nodes.iter().filter(|node| node.weight > 0);
    let mut zones: Vec<&str> = weighted.clone().map(|node| node.zone.as_str()).collect();
    let copies = zones.len().min(3);
    zones.sort_unstable();
    zones.dedup();
    let partitions = partitions as f64;
    let zone_capacity = (1 + copies.saturating_sub(zones.len())) as f64 * partitions;
    let total: f64 = weighted.map(|node| f64::from(node.weight)).sum();
    let mut allocated = vec![0.0; nodes.len()];
    let mut remaining = copies as f64 * partitions;
    while remaining > 0.5 {
        let before = remaining;
        for index in 0..nodes.len() {
            let in_zone: f64 = (0..nodes.len())
                .filter(|other| nodes[*other].zone == nodes[index].zone)
                .map(|other| allocated[other])
                .sum();
            let capacity = (partitions - allocated[index]).min(zone_capacity - in_zone).max(0.0);
            let drop = (f64::from(nodes[index].weight) / total * partitions / 200.0).min(capacity);
            allocated[index] += drop;
            remaining -= drop;
        }
        assert!(remaining < before, "no capacity is left");
    }
    allocated
}

/// Plans the next layout, and checks every guarantee except minimal movement.
fn check(current: &Layout, nodes: &[StorageNode]) -> Layout {
    let layout = next(current, nodes).expect("there are nodes");
    let mut reversed = nodes.to_vec();
    reversed.reverse();
    assert_eq!(layout, next(current, &reversed).expect("there are nodes"), "in another order");
    assert_eq!(layout.version(), current.version() + 1);
    assert_eq!(layout.partition_bits(), current.partition_bits());
    let weighted: Vec<&StorageNode> = nodes.iter().filter(|node| node.weight > 0).collect();
    let zone = |id: NodeId| {
        let node = weighted.iter().find(|node| node.id == id);
        node.expect("only nodes with a weight hold anything").zone.as_str()
    };
    let mut zones: Vec<&str> = weighted.iter().map(|node| node.zone.as_str()).collect();
    zones.sort_unstable();
    zones.dedup();
    let copies = weighted.len().min(3);
    for partition in layout.partitions() {
        let mut replica_zones: Vec<&str> = layout.holders(partition).map(zone).collect();
        assert_eq!(replica_zones.len(), copies);
        replica_zones.sort_unstable();
        replica_zones.dedup();
        assert_eq!(
            replica_zones.len(),
            copies.min(zones.len()),
            "partition {}",
            partition.number()
        );
    }
    let partitions = layout.partitions().count();
    let loads = loads(&layout, nodes);
    for (index, expected) in expected(nodes, partitions).iter().enumerate() {
        let deviation = (loads[index] as f64 - expected).abs();
        let tolerance = nodes.len() as f64 + partitions as f64 / 100.0;
        assert!(
            deviation <= tolerance,
            "node {index} holds {} of {expected}: {nodes:?}",
            loads[index]
        );
    }
    layout
}

/// Reference lower bound on the moves needed to reach these loads: a minimum-cost flow from nodes through zones to
/// partitions, in which a replica that stays is free.
fn min_moves(current: &Layout, next: &Layout, nodes: &[StorageNode]) -> usize {
    let zones: Vec<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    let mut names = zones.clone();
    names.sort_unstable();
    names.dedup();
    let mut in_use: Vec<&str> =
        nodes.iter().filter(|node| node.weight > 0).map(|node| node.zone.as_str()).collect();
    let copies = in_use.len().min(3);
    in_use.sort_unstable();
    in_use.dedup();
    let in_zone = 1 + copies.saturating_sub(in_use.len());
    let partitions: Vec<Partition> = next.partitions().collect();
    // 0 is the source, 1 the sink; then the nodes, the partitions, and each partition's zones.
    let (first_partition, first_zone) = (2 + nodes.len(), 2 + nodes.len() + partitions.len());
    let mut flow = Flow::new(first_zone + partitions.len() * names.len());
    let loads = loads(next, nodes).into_iter().enumerate();
    let node_edges: Vec<usize> =
        loads.map(|(index, load)| flow.edge(0, 2 + index, load, 0)).collect();
    for (number, partition) in partitions.iter().enumerate() {
        let partition_edge = flow.edge(first_partition + number, 1, copies, 0);
        for zone in 0..names.len() {
            let vertex = first_zone + number * names.len() + zone;
            let zone_edge = flow.edge(vertex, first_partition + number, in_zone, 0);
            for (index, node) in nodes.iter().enumerate() {
                if node.zone == names[zone] {
                    let stays = current.holds(node.id, *partition);
                    let edge = flow.edge(2 + index, vertex, 1, i32::from(!stays));
                    if stays {
                        // Zero-cost flow is already minimal, so start augmenting from it.
                        flow.push(&[node_edges[index], edge, zone_edge, partition_edge]);
                    }
                }
            }
        }
    }
    flow.least_cost()
}

/// A minimum-cost flow solver that uses successive shortest paths.
struct Flow {
    /// The outgoing edges of each vertex.
    out: Vec<Vec<usize>>,
    /// (target, capacity, cost). Each edge is stored next to its reverse edge.
    edges: Vec<(usize, usize, i32)>,
}

impl Flow {
    fn new(vertices: usize) -> Self {
        Self { out: vec![Vec::new(); vertices], edges: Vec::new() }
    }

    fn edge(&mut self, from: usize, to: usize, capacity: usize, cost: i32) -> usize {
        self.out[from].push(self.edges.len());
        self.edges.push((to, capacity, cost));
        self.out[to].push(self.edges.len());
        self.edges.push((from, 0, -cost));
        self.edges.len() - 2
    }

    /// Pushes one unit along a path, if it has capacity.
    fn push(&mut self, path: &[usize]) {
        if path.iter().all(|edge| self.edges[*edge].1 > 0) {
            for edge in path {
                self.edges[*edge].1 -= 1;
                self.edges[*edge ^ 1].1 += 1;
            }
        }
    }

    fn least_cost(mut self) -> usize {
        let mut total = 0;
        loop {
            let mut distances = vec![i32::MAX; self.out.len()];
            let mut incoming_edge = vec![usize::MAX; self.out.len()];
            let mut queue = std::collections::VecDeque::from([0]);
            distances[0] = 0;
            while let Some(index) = queue.pop_front() {
                for edge in &self.out[index] {
                    let (to, capacity, cost) = self.edges[*edge];
                    if capacity > 0 && distances[index] + cost < distances[to] {
                        distances[to] = distances[index] + cost;
                        incoming_edge[to] = *edge;
                        // Visit relaxed vertices first, because these paths are short.
                        queue.push_front(to);
                    }
                }
            }
            if distances[1] == i32::MAX {
                return usize::try_from(total).expect("the total cost is non-negative");
            }
            total += distances[1];
            let (mut path, mut index) = (Vec::new(), 1);
            while index != 0 {
                path.push(incoming_edge[index]);
                index = self.edges[incoming_edge[index] ^ 1].0;
            }
            self.push(&path);
        }
    }
}

fn cluster() -> impl Strategy<Value = Vec<StorageNode>> {
    let zone = prop::sample::select(&["a", "b", "c", "d"][..]);
    let weight = prop_oneof![4 => 1u32..4, 1 => Just(0), 1 => 1u32..1000];
    (1u8..5, prop::collection::vec((zone, weight), 1..9)).prop_map(|(zones, nodes)| {
        let mut nodes: Vec<StorageNode> = (1u8..)
            .zip(nodes)
            .map(|(number, (zone, weight))| {
                let zone = if zone.as_bytes()[0] < b'a' + zones { zone } else { "a" };
                node(number, zone, weight)
            })
            .collect();
        if nodes.iter().all(|node| node.weight == 0) {
            nodes[0].weight = 1;
        }
        nodes
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn next_layout_fits_any_node_set(
        before in cluster(),
        changes in prop::collection::vec(cluster(), 1..3),
    ) {
        let mut layout = small_layout(&before);
        assert_eq!(movement(&layout, &check(&layout, &before)), Movement::default());
        for nodes in &changes {
            layout = check(&layout, nodes);
        }
    }

    /// When one node joins, leaves or changes weight, exactly the minimum number of replicas moves.
    #[test]
    fn single_node_change_moves_minimum(
        nodes in cluster(),
        which in any::<prop::sample::Index>(),
        zone in prop::sample::select(&["a", "b", "c", "d", "e"][..]),
        weight in 0u32..4,
    ) {
        let current = check(&small_layout(&nodes), &nodes);
        let mut joined = nodes.clone();
        joined.push(node(100, zone, weight.max(1)));
        let mut left = nodes.clone();
        left.remove(which.index(nodes.len()));
        let mut reweighted = nodes.clone();
        reweighted[which.index(nodes.len())].weight = weight;
        for changed in [joined, left, reweighted] {
            if changed.iter().all(|node| node.weight == 0) {
                continue;
            }
            let next = check(&current, &changed);
            let moved = movement(&current, &next);
            assert!(moved.partitions <= moved.copies);
            assert_eq!(moved.copies as usize, min_moves(&current, &next, &changed), "{changed:?}");
        }
    }
}

#[test]
fn unchanged_nodes_move_nothing() {
    let nodes: Vec<StorageNode> = (1..=5).map(|number| node(number, "", 2)).collect();
    let current = check(&small_layout(&nodes), &nodes);
    assert_eq!(movement(&current, &check(&current, &nodes)), Movement::default());
}

/// Without zones, only the joining or leaving node's replicas move.
#[test]
fn join_or_leave_moves_only_own_share() {
    let nodes: Vec<StorageNode> = (1..=4).map(|number| node(number, "", 1)).collect();
    let three = small_layout(&nodes[..3]);
    let four = check(&three, &nodes);
    assert_eq!(loads(&four, &nodes), [768; 4]);
    assert_eq!(movement(&three, &four), Movement { partitions: 768, copies: 768 });
    let after_leave = check(&four, &nodes[..3]);
    assert_eq!(movement(&four, &after_leave), Movement { partitions: 768, copies: 768 });
    assert_eq!(loads(&after_leave, &nodes), [1024, 1024, 1024, 0]);
}

/// Many nodes in several zones exercise paths and cycles, several per round.
#[test]
fn large_cluster_change_moves_minimum() {
    let zones = ["a", "b", "c", "d", "e"];
    let fleet = |count: u8, weight: fn(u8) -> u32| -> Vec<StorageNode> {
        (0..count).map(|index| node(index, zones[usize::from(index % 5)], weight(index))).collect()
    };
    for nodes in [fleet(10, |_| 1), fleet(40, |_| 1), fleet(40, |index| 1 + u32::from(index % 3))] {
        let current = small_layout(&nodes);
        let mut joined = nodes.clone();
        joined.push(node(100, "a", 1));
        let left = nodes[1..].to_vec();
        for changed in [joined, left] {
            let next = check(&current, &changed);
            let moved = movement(&current, &next).copies as usize;
            assert_eq!(moved, min_moves(&current, &next, &changed), "{} nodes", changed.len());
        }
    }
}

/// Repairing a lost node must involve many sources and many targets.
#[test]
fn node_shares_partitions_with_many_others() {
    let zones = ["a", "b", "c", "d", "e"];
    let nodes: Vec<StorageNode> =
        (0..100).map(|index| node(index, zones[usize::from(index % 5)], 1)).collect();
    let (lost, layout) = (nodes[0].id, small_layout(&nodes));
    let after = next(&layout, &nodes[1..]).expect("there are nodes");
    let of_lost = || layout.partitions().filter(|partition| layout.holds(lost, *partition));
    let siblings: BTreeSet<NodeId> =
        of_lost().flat_map(|partition| layout.holders(partition)).collect();
    let new_holders: BTreeSet<NodeId> = of_lost()
        .flat_map(|partition| after.holders(partition).collect::<Vec<_>>())
        .filter(|node| !siblings.contains(node))
        .collect();
    // The lost node held 31 partitions, each with two other nodes.
    assert!(
        siblings.len() > 30 && new_holders.len() > 10,
        "{} {}",
        siblings.len(),
        new_holders.len()
    );
}

#[test]
fn replica_count_follows_node_count() {
    let nodes: Vec<StorageNode> = (1..=3).map(|number| node(number, "", 1)).collect();
    let mut layout = small_layout(&nodes[..1]);
    for count in [1, 2, 3, 2, 1] {
        layout = check(&layout, &nodes[..count]);
        assert_eq!(loads(&layout, &nodes[..count]), vec![1024; count]);
    }
    assert!(next(&layout, &[]).is_err());
    assert!(next(&layout, &[node(1, "", 0)]).is_err());
}

#[test]
fn first_position_is_balanced() {
    let nodes: Vec<StorageNode> = (1..=4).map(|number| node(number, "", 1)).collect();
    let layout = check(&small_layout(&nodes[..3]), &nodes);
    for node in &nodes {
        let first = |partition| layout.holders(partition).next() == Some(node.id);
        let firsts = layout.partitions().filter(|partition| first(*partition)).count();
        assert!(firsts.abs_diff(256) <= 16, "{firsts}");
    }
}
