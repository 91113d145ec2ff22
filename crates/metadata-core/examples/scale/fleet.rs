//! Synthetic clusters, defined by node count, zone count and weights.

use std::collections::BTreeMap;

use coffer_model::descriptor::StorageNode;
use coffer_model::id::NodeId;
use coffer_model::layout::{Layout, REPLICAS};
use coffer_model::signing::PublicKey;

/// The distribution of weights and zones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Equal weights, with nodes spread evenly over the zones.
    Even,
    /// Weights of 1, 2 and 4, and zones of unequal size.
    Mixed,
}

#[derive(Clone, Debug)]
pub(crate) struct Fleet {
    pub(crate) kind: Kind,
    pub(crate) zones: usize,
    pub(crate) nodes: Vec<StorageNode>,
}

impl Fleet {
    pub(crate) fn new(kind: Kind, count: usize, zones: usize) -> Self {
        let zone_of = |index: usize| match kind {
            Kind::Even => index % zones,
            // Every third node goes to the first half of the zones.
            Kind::Mixed if index.is_multiple_of(3) => (index / 3) % zones.div_ceil(2),
            Kind::Mixed => index % zones,
        };
        let weight_of = |index: usize| match kind {
            Kind::Even => 1,
            Kind::Mixed => [1, 2, 4][index % 3],
        };
        let nodes = (0..count).map(|index| node(index, zone_of(index), weight_of(index))).collect();
        Self { kind, zones, nodes }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self.kind {
            Kind::Even => "even",
            Kind::Mixed => "mixed",
        }
    }

    /// The nodes plus a new one with the first node's weight and zone.
    pub(crate) fn joined(&self) -> Vec<StorageNode> {
        let mut nodes = self.nodes.clone();
        let (zone, weight) = (nodes[0].zone.clone(), nodes[0].weight);
        nodes.push(StorageNode { zone, weight, ..node(nodes.len(), 0, 1) });
        nodes
    }

    /// All nodes but the last.
    pub(crate) fn left(&self) -> Vec<StorageNode> {
        let mut nodes = self.nodes.clone();
        nodes.pop();
        nodes
    }

    /// The nodes outside the first node's zone.
    pub(crate) fn without_zone(&self) -> Vec<StorageNode> {
        let zone = &self.nodes[0].zone;
        self.nodes.iter().filter(|node| node.zone != *zone).cloned().collect()
    }
}

/// The zone index of each node.
pub(crate) fn zones_by_node(nodes: &[StorageNode]) -> BTreeMap<NodeId, usize> {
    let mut names: Vec<&str> = nodes.iter().map(|node| node.zone.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    let number = |node: &StorageNode| names.partition_point(|name| *name < node.zone.as_str());
    nodes.iter().map(|node| (node.id, number(node))).collect()
}

fn node(index: usize, zone: usize, weight: u32) -> StorageNode {
    // Real node IDs are random, so their order must not correlate with zones or weights.
    let mixed = (index as u64).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut id = [0; 16];
    id[..8].copy_from_slice(&mixed.to_be_bytes());
    StorageNode {
        id: NodeId::from_bytes(id),
        key: PublicKey::from_bytes([1; 32]),
        zone: format!("zone-{zone:02}"),
        weight,
    }
}

/// The number of replicas on each node.
pub(crate) fn loads(layout: &Layout, nodes: &[StorageNode]) -> Vec<u64> {
    let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
    for partition in layout.partitions() {
        for holder in layout.holders(partition) {
            *held.entry(holder).or_default() += 1;
        }
    }
    nodes.iter().map(|node| held.get(&node.id).copied().unwrap_or(0)).collect()
}

/// The replicas per node if partitions were infinitely divisible: proportional to weight, with at most one replica of a
/// partition per node, and each zone capped so that replicas stay spread.
pub(crate) fn ideal(nodes: &[StorageNode], partitions: f64) -> Vec<f64> {
    let zones = zones_by_node(nodes);
    let zone_count = zones.values().max().map_or(0, |last| last + 1);
    let copies = nodes.len().min(usize::from(REPLICAS));
    let zone_capacity = (1 + copies.saturating_sub(zone_count)) as f64 * partitions;
    let mut ideal = vec![0.0; nodes.len()];
    let mut uncapped: Vec<usize> = (0..nodes.len()).collect();
    let mut unassigned = copies as f64 * partitions;
    // Cap each zone that would exceed its capacity, and share the remainder among the others.
    loop {
        let weight_of = |nodes_in: &[usize]| -> f64 {
            nodes_in.iter().map(|index| f64::from(nodes[*index].weight)).sum()
        };
        let weight = weight_of(&uncapped);
        let members = |zone: usize| -> Vec<usize> {
            uncapped.iter().copied().filter(|index| zones[&nodes[*index].id] == zone).collect()
        };
        let is_full = |zone: &usize| {
            unassigned * weight_of(&members(*zone)) > zone_capacity * weight * (1.0 + 1e-9)
        };
        let Some(full) = (0..zone_count).find(is_full) else {
            for index in &uncapped {
                ideal[*index] = unassigned * f64::from(nodes[*index].weight) / weight;
            }
            return ideal;
        };
        let members = members(full);
        for index in &members {
            ideal[*index] = zone_capacity * f64::from(nodes[*index].weight) / weight_of(&members);
        }
        uncapped.retain(|index| !members.contains(index));
        unassigned -= zone_capacity;
    }
}
