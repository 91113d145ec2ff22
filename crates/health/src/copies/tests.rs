use super::*;
use crate::Level;
use crate::samples::well;
use crate::tests::check;

/// The advice must not promise automatic repair when no reachable node may have the chunks.
#[test]
fn lost_chunks_are_not_called_repair() {
    let lacks = |node: &mut NodeStatus| (node.missing_chunks, node.quarantined_chunks) = (10, 10);
    let mut status = well();
    lacks(&mut status.nodes[0]);
    let fix = |status: &GetStatusResponse| copies(status)[0].fix.clone();
    assert!(fix(&status).starts_with("repair is automatic; "));
    lacks(&mut status.nodes[1]);
    assert!(fix(&status).starts_with("repair is automatic; "), "the third has them");
    status.nodes[2].reachable = false;
    assert!(fix(&status).contains("restart the unreachable nodes"), "{}", fix(&status));
    status.nodes[2].reachable = true;
    lacks(&mut status.nodes[2]);
    let told = fix(&status);
    assert!(told.contains("no intact replica remains") && !told.contains("automatic"), "{told}");
    // Once the nodes have confirmed the loss, it is reported as a single finding.
    status.nodes.iter_mut().for_each(|node| node.lost_chunks = 10);
    let [found] = &copies(&status)[..] else { panic!("{:?}", copies(&status)) };
    assert!(found.what.starts_with("10 chunks are lost: no storage node"), "{found:?}");
    assert!(found.fix.contains("`coffer check PATH`"), "{found:?}");
    status.nodes[1].missing_chunks = 12;
    assert!(copies(&status)[1].what.ends_with("is missing 2 chunks, 2 of them corrupt"));
    check(
        |it| (it.nodes[0].missing_chunks, it.nodes[0].quarantined_chunks) = (4, 1),
        &[(Level::Problem, "storage node 1 is missing 4 chunks, 1 of them corrupt", "automatic")],
    );
}

#[test]
fn a_pace_comes_of_two_looks() {
    let look = |missing_chunks, fetched_chunks| NodeStatus {
        missing_chunks,
        fetched_chunks,
        ..NodeStatus::default()
    };
    let told = |chunks_per_second, seconds_left| Some(Pace { chunks_per_second, seconds_left });
    let rows = [
        (look(100, 0), look(90, 10), told(10, 9)),
        // More chunks went missing meanwhile, so the fetched count gives the rate.
        (look(100, 5), look(120, 15), told(10, 12)),
        // A server that does not report a fetched count.
        (look(100, 0), look(80, 0), told(20, 4)),
        (look(100, 7), look(100, 7), None),
        (look(1, 0), look(0, 1), None),
    ];
    for (before, now, expected) in rows {
        assert_eq!(pace(&before, &now, 1000), expected, "{now:?}");
    }
}

/// A node repairs 200 chunks per second and reports every three seconds. Sampling once a second must find that rate,
/// whenever it starts.
#[test]
fn what_moves_is_seen_to_move_whenever_one_looks() {
    let at = |ms: u64| {
        let fetched = ms / REPORTED_EVERY_MS * REPORTED_EVERY_MS / 5;
        let mut status = well();
        (status.nodes[1].missing_chunks, status.nodes[1].fetched_chunks) =
            (9000 - fetched, fetched);
        status
    };
    for begin in (0..REPORTED_EVERY_MS).step_by(100) {
        let mut latest = at(begin);
        let (mut progress, mut elapsed) = (Progress::new(&latest), 0);
        while progress.is_worth_a_look(&latest, elapsed) {
            elapsed += 1000;
            latest = at(begin + elapsed);
            progress.see(&latest, elapsed);
        }
        let pace = progress.pace(&latest.nodes[1]);
        assert_eq!(pace.map(|pace| pace.chunks_per_second), Some(200), "from {begin} ms on");
        assert_eq!(progress.pace(&latest.nodes[0]), None);
    }
    // Without progress, sampling stops.
    let progress = Progress::new(&at(0));
    assert!(!progress.is_worth_a_look(&at(0), REPORTED_WITHIN_MS));
}
