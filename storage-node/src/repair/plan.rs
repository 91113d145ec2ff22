//! Repair planning: chooses which sibling to fetch each missing chunk from. No I/O.

use std::collections::BTreeMap;

use coffer_model::id::{ChunkId, NodeId};
use coffer_model::layout::Layout;

use super::{HOLDERS_COUNTED_MAX, PULLS_PER_CALL, Sibling, is_reachable_sibling};

/// The pulls of one round.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) pulls: BTreeMap<NodeId, Vec<ChunkId>>,
    /// The first chunk that did not fit in its sibling's batch. The next round starts with it.
    pub(super) rest: Option<ChunkId>,
}

/// Assigns each missing chunk to one reachable sibling, with at most `PULLS_PER_CALL` per sibling.
pub(super) fn plan(
    layouts: &[Layout],
    node: NodeId,
    siblings: &BTreeMap<NodeId, Sibling>,
    missing: &[ChunkId],
    pass: usize,
) -> Plan {
    let mut pulls: BTreeMap<NodeId, Vec<ChunkId>> = BTreeMap::new();
    for chunk in missing {
        let Some(holder) = choose_source(layouts, node, siblings, chunk, pass) else { continue };
        let chunks = pulls.entry(holder).or_default();
        if chunks.len() == PULLS_PER_CALL {
            return Plan { pulls, rest: Some(*chunk) };
        }
        chunks.push(*chunk);
    }
    Plan { pulls, rest: None }
}

/// Chooses the source of a chunk. Each pass tries the next candidate, since the last one may lack the chunk too:
/// current holders, then previous holders, then one of the remaining nodes in rotation. The chunk ID, a hash, spreads
/// the load over the holders.
pub(super) fn choose_source(
    layouts: &[Layout],
    node: NodeId,
    siblings: &BTreeMap<NodeId, Sibling>,
    chunk: &ChunkId,
    pass: usize,
) -> Option<NodeId> {
    let [.., spread] = *chunk.as_bytes();
    let spread = usize::from(spread);
    let mut holders: Vec<NodeId> = Vec::new();
    for layout in layouts {
        let begin = holders.len();
        for holder in layout.nodes_of(chunk) {
            if is_reachable_sibling(node, siblings, &holder) && !holders.contains(&holder) {
                holders.push(holder);
            }
        }
        let layout_holders = &mut holders[begin..];
        layout_holders.rotate_left(spread.checked_rem(layout_holders.len()).unwrap_or(0));
    }
    let mut others = siblings.keys().copied().collect::<Vec<NodeId>>();
    others.retain(|other| is_reachable_sibling(node, siblings, other) && !holders.contains(other));
    let candidates = holders.len() + usize::from(!others.is_empty());
    let choice = pass.checked_rem(candidates)?;
    let other = || others[(pass / candidates).wrapping_add(spread) % others.len()];
    Some(holders.get(choice).copied().unwrap_or_else(other))
}

/// The number of reachable siblings that hold the chunk under any layout, capped at `HOLDERS_COUNTED_MAX`.
pub(super) fn live_holders(
    layouts: &[Layout],
    node: NodeId,
    siblings: &BTreeMap<NodeId, Sibling>,
    chunk: &ChunkId,
) -> usize {
    let mut holders: Vec<NodeId> = Vec::new();
    for holder in layouts.iter().flat_map(|layout| layout.nodes_of(chunk)) {
        if is_reachable_sibling(node, siblings, &holder) && !holders.contains(&holder) {
            holders.push(holder);
        }
    }
    holders.len().min(HOLDERS_COUNTED_MAX)
}
