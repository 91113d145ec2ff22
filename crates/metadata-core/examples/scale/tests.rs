//! Checks plan invariants at 10 and 100 nodes, and validates the repair and loss models.

use std::collections::BTreeSet;

use super::*;

const BITS: u8 = 10;

/// Checks a cluster's first plan and the plan after each event.
fn check(kind: Kind, count: usize, zones: usize) {
    let fleet = Fleet::new(kind, count, zones);
    let first = Planned::first(&fleet, BITS);
    let mut plans = vec![(Event::Nothing, Planned::first(&fleet, BITS))];
    plans.extend(Event::ALL.map(|event| (event, first.next(event.nodes_after(&fleet)))));
    for (event, plan) in &plans {
        let name = format!("{count} nodes in {zones} zones, {}: {}", fleet.name(), event.name());
        let zones_left = plan.nodes.iter().map(|node| &node.zone).collect::<BTreeSet<_>>().len();
        if zones_left >= 3 {
            assert_eq!(plan.zone_conflicts(), 0, "{name}");
        }
        // The tolerance covers two roundings: of each zone's replica count, and of each node's.
        let partitions_of_lightest = fleet::ideal(&plan.nodes, plan.partitions() as f64)
            .into_iter()
            .fold(f64::MAX, f64::min);
        let tolerance = 1.0 + 2.0 / partitions_of_lightest;
        assert!(plan.max_over_ideal() <= tolerance, "{name}: {}", plan.max_over_ideal());
        let (moved, min_moves) = (plan.moves_from(&first), plan.min_moves_from(&first));
        if *event == Event::Nothing {
            assert_eq!(moved, 0, "{name}");
        }
        assert!(moved >= min_moves, "{name}");
        // Zone constraints force extra moves: a node with spare capacity may be in a zone that already has a replica.
        let max_moves = if zones == 3 { min_moves } else { min_moves * 3 / 2 };
        assert!(moved <= max_moves, "{name}: {moved} copies move, {min_moves} had to");
    }
}

#[test]
fn plans_for_ten_nodes() {
    for zones in [3, 5, 10] {
        check(Kind::Even, 10, zones);
        check(Kind::Mixed, 10, zones);
    }
}

#[test]
fn plans_for_hundred_nodes() {
    for zones in [3, 5, 10] {
        check(Kind::Even, 100, zones);
        check(Kind::Mixed, 100, zones);
    }
}

/// Uses a high failure rate, so that the simulation sees many losses.
#[test]
fn loss_model_matches_simulation() {
    let times = Times { node_life: 200.0, node_repair: 20.0, zone_life: 500.0, zone_repair: 30.0 };
    for (count, zones) in [(10, 5), (100, 4)] {
        let placement = Placement::of(&Planned::first(&Fleet::new(Kind::Even, count, zones), BITS));
        for cuts in [placement.node_cuts(), placement.zone_cuts()] {
            let (predicted, observed) =
                (rate(&cuts, &times), monte_carlo::simulate(&cuts, &times, 2000, 7));
            let relative_error = (observed / predicted - 1.0).abs();
            assert!(
                relative_error < 0.15,
                "{count} nodes: {predicted} an hour, and {observed} were seen"
            );
        }
    }
}

/// In-place repair is limited by the replaced node; spreading it over all nodes is faster.
#[test]
fn busiest_node_determines_repair_time() {
    let fleet = Fleet::new(Kind::Even, 10, 5);
    let first = Planned::first(&fleet, BITS);
    let after = first.next(Event::Leave.nodes_after(&fleet));
    let share = first.copies() as f64 / 10.0;
    let in_place = Traffic::in_place(&first, &first.lost_to(&after)).seconds(100.0, 50.0);
    assert!((in_place / (share * 2.0) - 1.0).abs() < 0.01, "{in_place}");
    let spread = Traffic::spread(&first, &after).seconds(100.0, 50.0);
    assert!(spread < in_place / 2.0, "{spread}");
}

#[test]
fn chart_contains_axes_and_series() {
    let run = || vec![Run::new(10, BITS), Run::new(30, BITS)];
    for (name, chart) in charts(&[run(), run()]) {
        let svg = chart.svg();
        assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"), "{name}");
        for series in &chart.series {
            assert!(svg.contains(&series.name), "{name}");
        }
        assert!(svg.contains(chart.x.label) && svg.contains(chart.y.label), "{name}");
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{name}");
    }
}
