//! The layout planner: pure functions that assign partitions to storage nodes, for a new cluster or after a change.
//! Only the resulting layout is signed, so the algorithm may change between releases.

use coffer_model::descriptor::StorageNode;
use coffer_model::id::NodeId;
use coffer_model::layout::{Layout, LayoutError, PARTITION_BITS, REPLICAS};

mod moves;
mod shares;

/// Plans the first layout. Each node gets partitions in proportion to its weight and at most one replica of each, and
/// replicas span as many zones as possible. With fewer than [`REPLICAS`] nodes, there is one replica per node.
pub fn first(nodes: &[StorageNode]) -> Result<Layout, LayoutError> {
    first_of(PARTITION_BITS, nodes)
}

/// Like [`first`], with 2^`bits` partitions (10 to 16 bits). The count is fixed for the life of the cluster, and larger
/// clusters need more partitions to stay balanced.
pub fn first_of(bits: u8, nodes: &[StorageNode]) -> Result<Layout, LayoutError> {
    let mut nodes: Vec<&StorageNode> = nodes.iter().filter(|node| node.weight > 0).collect();
    nodes.sort_by_key(|node| node.id);
    let replicas = nodes.len().min(usize::from(REPLICAS));
    // Cap the work: an excessive `bits` is rejected when the layout is built.
    let partitions = 1usize << bits.min(16);
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
    let rows = moves::plan(&nodes, replicas, spread(&nodes, replicas, partitions));
    layout_of(1, bits, replicas, ids, rows)
}

/// A greedy initial assignment of nodes to partitions, which [`moves::plan`] refines.
fn spread(nodes: &[&StorageNode], replicas: usize, partitions: usize) -> Vec<Vec<usize>> {
    let zones = moves::zones(nodes);
    let mut load = vec![0u64; nodes.len()];
    let mut rows = Vec::with_capacity(partitions);
    for partition in 0..partitions {
        let mut row: Vec<usize> = Vec::with_capacity(replicas);
        for _ in 0..replicas {
            // Pick the least loaded node by weight, preferring a zone without a replica.
            let zone_used = |index: usize| row.iter().any(|used| zones[*used] == zones[index]);
            let best =
                (0..nodes.len()).filter(|index| !row.contains(index)).min_by(|left, right| {
                    // Compare load/weight by cross-multiplying.
                    let left_load = u128::from(load[*left]) * u128::from(nodes[*right].weight);
                    let right_load = u128::from(load[*right]) * u128::from(nodes[*left].weight);
                    let tie_break = |index: usize| moves::tie_break(partition, index);
                    (zone_used(*left), left_load)
                        .cmp(&(zone_used(*right), right_load))
                        .then_with(|| tie_break(*left).cmp(&tie_break(*right)))
                });
            let Some(best) = best else { break };
            load[best] += 1;
            row.push(best);
        }
        // Rotate the replica order, so that each node is listed first for a fair share of the partitions.
        let shift = partition / nodes.len().max(1) % row.len().max(1);
        row.rotate_left(shift);
        rows.push(row);
    }
    rows
}

fn layout_of(
    version: u64,
    bits: u8,
    replicas: usize,
    nodes: Vec<NodeId>,
    rows: Vec<Vec<usize>>,
) -> Result<Layout, LayoutError> {
    let index = |at| u16::try_from(at).map_err(|_| LayoutError::Inconsistent("too many nodes"));
    let table = rows.into_iter().flatten().map(index).collect::<Result<_, _>>()?;
    let replicas =
        u8::try_from(replicas).map_err(|_| LayoutError::Inconsistent("too many replicas"))?;
    Layout::new(version, bits, replicas, nodes, table)
}

/// Plans the layout after `current`, moving as few replicas as possible. Each partition gets up to [`REPLICAS`]
/// replicas in as many zones as possible. Each node gets partitions in proportion to its weight, so unlisted nodes and
/// those of weight 0 get none.
pub fn next(current: &Layout, nodes: &[StorageNode]) -> Result<Layout, LayoutError> {
    let mut nodes: Vec<&StorageNode> = nodes.iter().filter(|node| node.weight > 0).collect();
    nodes.sort_by_key(|node| node.id);
    let replicas = nodes.len().min(usize::from(REPLICAS));
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
    let current_holders: Vec<Vec<usize>> = current
        .partitions()
        .map(|partition| {
            let holders = current.holders(partition);
            holders.filter_map(|holder| ids.binary_search(&holder).ok()).collect()
        })
        .collect();
    let rows = moves::plan(&nodes, replicas, current_holders);
    let version = current.version().saturating_add(1);
    layout_of(version, current.partition_bits(), replicas, ids, rows)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Movement {
    /// Partitions that gain a new node.
    pub partitions: u32,
    /// New replicas, over all partitions.
    pub copies: u32,
}

/// Counts the replicas that must be copied to get from `current` to `next`.
pub fn movement(current: &Layout, next: &Layout) -> Movement {
    let mut movement = Movement::default();
    for partition in next.partitions() {
        let new = next.holders(partition).filter(|holder| !current.holds(*holder, partition));
        let copies = u32::try_from(new.count()).unwrap_or(u32::MAX);
        movement.copies = movement.copies.saturating_add(copies);
        movement.partitions += u32::from(copies > 0);
    }
    movement
}

#[cfg(test)]
mod tests;
