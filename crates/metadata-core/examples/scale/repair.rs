//! Repair time model: how long until every partition is fully replicated again.
//!
//! A replica is fetched evenly from the remaining holders. Each node has a fixed full-duplex bandwidth and is never
//! idle, so the busiest node determines the duration. This matches replica repair when node bandwidth is the only
//! limit.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::id::NodeId;

use crate::change::Planned;

/// Each node's inbound and outbound repair traffic, in replicas.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    into: BTreeMap<NodeId, f64>,
    out_of: BTreeMap<NodeId, f64>,
}

impl Traffic {
    /// Each lost node is replaced by an empty one, as under the replacement policy.
    pub(crate) fn in_place(before: &Planned, lost: &BTreeSet<NodeId>) -> Self {
        let mut traffic = Self::default();
        for partition in before.layout.partitions() {
            let holders: Vec<NodeId> = before.layout.holders(partition).collect();
            let (failed, surviving): (Vec<NodeId>, Vec<NodeId>) =
                holders.iter().partition(|holder| lost.contains(holder));
            traffic.copy(&surviving, &failed);
        }
        traffic
    }

    /// The remaining nodes share the lost replicas, as after `coffer node remove`.
    pub(crate) fn spread(before: &Planned, after: &Planned) -> Self {
        let lost = before.lost_to(after);
        let mut traffic = Self::default();
        for partition in before.layout.partitions() {
            let holders: Vec<NodeId> = before.layout.holders(partition).collect();
            let new = after.layout.holders(partition).filter(|holder| !holders.contains(holder));
            let surviving: Vec<NodeId> =
                holders.iter().filter(|holder| !lost.contains(holder)).copied().collect();
            traffic.copy(&surviving, &new.collect::<Vec<NodeId>>());
        }
        traffic
    }

    fn copy(&mut self, from: &[NodeId], to: &[NodeId]) {
        if from.is_empty() {
            return;
        }
        for new in to {
            *self.into.entry(*new).or_default() += 1.0;
            for old in from {
                *self.out_of.entry(*old).or_default() += 1.0 / from.len() as f64;
            }
        }
    }

    /// The number of nodes that send data.
    pub(crate) fn sources(&self) -> usize {
        self.out_of.len()
    }

    /// The repair time for a given replica size and node bandwidth.
    pub(crate) fn seconds(&self, copy_bytes: f64, bytes_per_second: f64) -> f64 {
        let busiest = self.into.values().chain(self.out_of.values()).copied().fold(0.0, f64::max);
        busiest * copy_bytes / bytes_per_second
    }
}
