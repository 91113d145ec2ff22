//! Tests of repair planning. The worker is tested with real nodes in `run/tests.rs`.

use std::collections::BTreeSet;

use coffer_model::layout::Layout;

use super::plan::choose_source;
use super::*;
use crate::kit;

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

/// A layout that assigns every chunk to the same three nodes.
fn layout() -> [Layout; 1] {
    [kit::layout(1, &[node(1), node(2), node(3)])]
}

fn siblings(reachable: [bool; 2]) -> BTreeMap<NodeId, Sibling> {
    let sibling = |reachable| Sibling { address: "127.0.0.1:1".to_owned(), reachable };
    BTreeMap::from([(node(2), sibling(reachable[0])), (node(3), sibling(reachable[1]))])
}

fn missing(count: u8) -> Vec<ChunkId> {
    (0..count).map(|at| ChunkId::from_bytes([at; 32])).collect()
}

#[test]
fn pulls_spread_evenly_over_reachable_siblings() {
    let missing = missing(100);
    let Plan { pulls, rest } = plan(&layout(), node(1), &siblings([true, true]), &missing, 0);
    assert_eq!((pulls[&node(2)].len(), pulls[&node(3)].len()), (50, 50));
    assert_eq!(rest, None);

    let Plan { pulls, rest } = plan(&layout(), node(1), &siblings([false, true]), &missing, 0);
    assert_eq!(pulls, BTreeMap::from([(node(3), missing[..PULLS_PER_CALL].to_vec())]));
    assert_eq!(rest, Some(missing[PULLS_PER_CALL]), "the next round begins with it");

    // Without a reachable sibling the plan is empty. A node never pulls from itself.
    let empty = Plan { pulls: BTreeMap::new(), rest: None };
    assert_eq!(plan(&layout(), node(1), &siblings([false, false]), &missing, 0), empty);
    assert_eq!(plan(&layout(), node(1), &BTreeMap::new(), &missing, 0), empty);
}

/// With a fixed source, two nodes that lack a chunk could query each other forever while a third has it.
#[test]
fn each_pass_tries_another_holder() {
    for chunk in missing(9) {
        let asked = [usize::MAX, 0, 1].map(|pass| {
            let plan = plan(&layout(), node(1), &siblings([true, true]), &[chunk], pass);
            *plan.pulls.keys().next().unwrap()
        });
        assert_ne!(asked[0], asked[1]);
        assert_ne!(asked[1], asked[2]);
    }
}

/// Unavailable chunks must not starve the chunks after them.
#[test]
fn rounds_cover_all_missing_chunks() {
    let all = missing(250);
    let (mut left, mut rounds) = (&all[..], Vec::new());
    loop {
        let Plan { pulls, rest } = plan(&layout(), node(1), &siblings([true, true]), left, 7);
        assert!(pulls.values().all(|chunks| chunks.len() <= PULLS_PER_CALL));
        rounds.extend(pulls.into_values().flatten());
        let Some(rest) = rest else { break };
        left = &left[left.iter().position(|chunk| *chunk == rest).unwrap()..];
    }
    rounds.sort_unstable();
    assert_eq!(rounds, all);
}

fn reachable_siblings(numbers: &[u8]) -> BTreeMap<NodeId, Sibling> {
    let sibling = Sibling { address: "127.0.0.1:1".to_owned(), reachable: true };
    numbers.iter().map(|number| (node(*number), sibling.clone())).collect()
}

#[test]
fn sources_are_current_then_previous_then_others() {
    let layouts = [
        kit::layout(3, &[node(1), node(2), node(3)]),
        kit::layout(2, &[node(2), node(4), node(1)]),
        kit::layout(1, &[node(5)]),
    ];
    for chunk in missing(20) {
        let siblings = reachable_siblings(&[1, 2, 3, 4, 5, 6, 7, 8]);
        let asked: Vec<NodeId> = (0..15)
            .map(|pass| choose_source(&layouts, node(1), &siblings, &chunk, pass).unwrap())
            .collect();
        let mut others = BTreeSet::new();
        for cycle in asked.chunks(5) {
            assert_eq!(BTreeSet::from([cycle[0], cycle[1]]), BTreeSet::from([node(2), node(3)]));
            assert_eq!(cycle[2..4], [node(4), node(5)], "the newest of the former ones first");
            others.insert(cycle[4]);
        }
        assert_eq!(others, BTreeSet::from([node(6), node(7), node(8)]));
        // If no holder is reachable, other nodes are tried at once.
        let asked =
            |pass| choose_source(&layouts, node(1), &reachable_siblings(&[1, 6, 7]), &chunk, pass);
        assert_ne!(asked(0), asked(1));
        let siblings = reachable_siblings(&[1]);
        assert_eq!(choose_source(&layouts, node(1), &siblings, &chunk, 0), None);
    }
}

#[test]
fn live_holders_span_layouts_and_exclude_self() {
    let layouts = [kit::layout(2, &[node(1), node(2)]), kit::layout(1, &[node(2), node(3)])];
    let chunk = missing(1)[0];
    for (siblings, expected) in
        [(&[][..], 0), (&[1, 4][..], 0), (&[1, 2][..], 1), (&[1, 2, 3, 4][..], 2)]
    {
        let found = live_holders(&layouts, node(1), &reachable_siblings(siblings), &chunk);
        assert_eq!(found, expected, "{siblings:?}");
    }
}

#[test]
fn least_replicated_chunks_come_first() {
    let chunk = missing(1)[0];
    let mut cursor = Cursor::default();
    let mut cursors = Vec::new();
    for _ in 0..2 * (HOLDERS_COUNTED_MAX + 1) {
        cursor = cursor.after(Some(chunk));
        cursors.push((cursor.pass, cursor.holders, cursor.from));
        cursor = cursor.after(None);
    }
    let expected: Vec<_> = (0..2)
        .flat_map(|pass| (0..=HOLDERS_COUNTED_MAX).map(move |holders| (pass, holders, Some(chunk))))
        .collect();
    assert_eq!(cursors, expected);
}

#[test]
fn future_timestamp_does_not_delay_repair() {
    let (now, settle) = (1_000_000, 100);
    assert!(is_settled(QUARANTINED, now, settle));
    assert!(is_settled(now - settle, now, settle));
    assert!(!is_settled(now - settle + 1, now, settle));
    assert!(!is_settled(now, now, settle));
    assert!(is_settled(now + 3_600_000, now, settle));
}
