use super::*;
use crate::Level;
use crate::samples::healthy;
use crate::tests::check;

/// The remedy must not promise automatic repair if the missing chunks might not be on any reachable node.
#[test]
fn lost_chunks_are_not_called_repair() {
    let lacks = |node: &mut NodeStatus| (node.missing_chunks, node.quarantined_chunks) = (10, 10);
    let mut status = healthy();
    lacks(&mut status.nodes[0]);
    let fix = |status: &GetStatusResponse| copies(status)[0].fix.clone();
    assert!(fix(&status).starts_with("repair is automatic; "));
    lacks(&mut status.nodes[1]);
    assert!(fix(&status).starts_with("repair is automatic; "), "the third has them");
    status.nodes[2].reachable = false;
    assert!(fix(&status).contains("restart the unreachable nodes"), "{}", fix(&status));
    status.nodes[2].reachable = true;
    lacks(&mut status.nodes[2]);
    let advice = fix(&status);
    assert!(
        advice.contains("no intact replica remains") && !advice.contains("automatic"),
        "{advice}"
    );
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
fn repair_rate_from_two_samples() {
    let sample = |missing_chunks, fetched_chunks| NodeStatus {
        missing_chunks,
        fetched_chunks,
        ..NodeStatus::default()
    };
    let expected_rate =
        |chunks_per_second, seconds_left| Some(RepairRate { chunks_per_second, seconds_left });
    let rows = [
        (sample(100, 0), sample(90, 10), expected_rate(10, 9)),
        // More chunks went missing meanwhile, so the fetched count gives the rate.
        (sample(100, 5), sample(120, 15), expected_rate(10, 12)),
        // A server that does not report a fetched count.
        (sample(100, 0), sample(80, 0), expected_rate(20, 4)),
        (sample(100, 7), sample(100, 7), None),
        (sample(1, 0), sample(0, 1), None),
    ];
    for (before, now, expected) in rows {
        assert_eq!(pace(&before, &now, 1000), expected, "{now:?}");
    }
}

/// A node repairs 200 chunks per second and reports every three seconds. Sampling once a second must find that rate,
/// whenever it starts.
#[test]
fn progress_is_detected_at_any_phase() {
    let at = |ms: u64| {
        let fetched = ms / REPORT_INTERVAL_MS * REPORT_INTERVAL_MS / 5;
        let mut status = healthy();
        (status.nodes[1].missing_chunks, status.nodes[1].fetched_chunks) =
            (9000 - fetched, fetched);
        status
    };
    for begin in (0..REPORT_INTERVAL_MS).step_by(100) {
        let mut latest = at(begin);
        let (mut progress, mut elapsed) = (Progress::new(&latest), 0);
        while progress.needs_another_sample(&latest, elapsed) {
            elapsed += 1000;
            latest = at(begin + elapsed);
            progress.add_sample(&latest, elapsed);
        }
        let pace = progress.pace(&latest.nodes[1]);
        assert_eq!(pace.map(|pace| pace.chunks_per_second), Some(200), "from {begin} ms on");
        assert_eq!(progress.pace(&latest.nodes[0]), None);
    }
    // Without progress, sampling stops.
    let progress = Progress::new(&at(0));
    assert!(!progress.needs_another_sample(&at(0), REPORT_DELAY_MS_MAX));
}
