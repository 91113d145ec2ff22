//! Plans one cluster change with the real layout planner, and measures data movement and balance.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use coffer_metadata_core::layout;
use coffer_model::descriptor::StorageNode;
use coffer_model::id::NodeId;
use coffer_model::layout::Layout;

use crate::fleet::{Fleet, ideal, loads, zones_by_node};

/// A change to the set of storage nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    Nothing,
    Join,
    Leave,
    /// All nodes of one zone are lost.
    ZoneLoss,
}

impl Event {
    pub(crate) const ALL: [Self; 4] = [Self::Nothing, Self::Join, Self::Leave, Self::ZoneLoss];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Join => "join",
            Self::Leave => "leave",
            Self::ZoneLoss => "zone loss",
        }
    }

    pub(crate) fn nodes_after(self, fleet: &Fleet) -> Vec<StorageNode> {
        match self {
            Self::Nothing => fleet.nodes.clone(),
            Self::Join => fleet.joined(),
            Self::Leave => fleet.left(),
            Self::ZoneLoss => fleet.without_zone(),
        }
    }
}

pub(crate) struct Planned {
    pub(crate) nodes: Vec<StorageNode>,
    pub(crate) layout: Layout,
    pub(crate) took: Duration,
}

impl Planned {
    pub(crate) fn first(fleet: &Fleet, bits: u8) -> Self {
        let started = Instant::now();
        let layout = layout::first_of(bits, &fleet.nodes).expect("a fleet has nodes");
        Self { nodes: fleet.nodes.clone(), layout, took: started.elapsed() }
    }

    pub(crate) fn next(&self, nodes: Vec<StorageNode>) -> Self {
        let started = Instant::now();
        let layout = layout::next(&self.layout, &nodes).expect("a fleet has nodes");
        Self { nodes, layout, took: started.elapsed() }
    }

    pub(crate) fn partitions(&self) -> usize {
        1 << self.layout.partition_bits()
    }

    pub(crate) fn copies(&self) -> u64 {
        loads(&self.layout, &self.nodes).iter().sum()
    }

    /// The highest load per unit of weight, divided by the mean.
    pub(crate) fn max_over_mean(&self) -> f64 {
        let loads = loads(&self.layout, &self.nodes);
        let weight: f64 = self.nodes.iter().map(|node| f64::from(node.weight)).sum();
        let mean = loads.iter().sum::<u64>() as f64 / weight;
        let per_weight = loads.iter().zip(&self.nodes);
        let per_weight = per_weight.map(|(load, node)| *load as f64 / f64::from(node.weight));
        per_weight.fold(0.0, f64::max) / mean
    }

    /// The highest ratio of a node's load to its ideal load.
    pub(crate) fn max_over_ideal(&self) -> f64 {
        let ideal = ideal(&self.nodes, self.partitions() as f64);
        let loads = loads(&self.layout, &self.nodes);
        loads.iter().zip(ideal).map(|(load, ideal)| *load as f64 / ideal).fold(0.0, f64::max)
    }

    /// The number of partitions with two replicas in one zone.
    pub(crate) fn zone_conflicts(&self) -> usize {
        let zones = zones_by_node(&self.nodes);
        let is_crowded = |partition: &_| {
            let mut seen = BTreeSet::new();
            !self.layout.holders(*partition).all(|holder| seen.insert(zones[&holder]))
        };
        self.layout.partitions().filter(is_crowded).count()
    }

    /// A lower bound on the replicas that must move to reach this layout's loads from `before`: the sum of each node's
    /// gain. Zone constraints can require more.
    pub(crate) fn min_moves_from(&self, before: &Self) -> u64 {
        let load_before = loads(&before.layout, &self.nodes);
        let load_after = loads(&self.layout, &self.nodes);
        load_after
            .iter()
            .zip(load_before)
            .map(|(load_after, load_before)| load_after.saturating_sub(load_before))
            .sum()
    }

    pub(crate) fn moves_from(&self, before: &Self) -> u64 {
        u64::from(layout::movement(&before.layout, &self.layout).copies)
    }

    /// The nodes of this layout that are missing from `after`.
    pub(crate) fn lost_to(&self, after: &Self) -> BTreeSet<NodeId> {
        let remaining: BTreeSet<NodeId> = after.nodes.iter().map(|node| node.id).collect();
        self.nodes.iter().map(|node| node.id).filter(|id| !remaining.contains(id)).collect()
    }
}
