//! Evaluates the layout planner on clusters of 10 to 1,000 storage nodes: balance, data movement, planning time, repair
//! time and loss probability. The planner is the real one; [`repair`] and [`loss`] are models.
//!
//! `cargo run --release -p coffer-metadata-core --example scale` prints tables and writes the plots and `figures.csv`
//! of `docs/scale`. It takes a few minutes and needs no network or cluster.
#![allow(
    clippy::print_stdout,
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss
)]

use std::fmt::Write;
use std::io;
use std::path::Path;

use coffer_model::layout::PARTITION_BITS;

use change::{Event, Planned};
use chart::{Axis, Chart, Scale, Series};
use fleet::{Fleet, Kind};
use loss::{HOURS_PER_YEAR, Placement, Times, annual_probability, rate};
use repair::Traffic;

mod change;
mod chart;
mod fleet;
mod loss;
#[cfg(test)]
mod monte_carlo;
mod repair;
#[cfg(test)]
mod tests;

/// The maximum number of partition bits.
const BITS_MAX: u8 = 16;
/// The bytes stored on an average node.
const NODE_BYTES: f64 = 8.0 * 1024.0 * 1024.0 * 1024.0 * 1024.0;
/// A node's repair bandwidth in each direction.
const REPAIR_BYTES_PER_SECOND: f64 = 100.0 * 1024.0 * 1024.0;
/// How long a node is unreachable before it is replaced or removed.
const DETECTION_HOURS: f64 = 10.0 / 60.0;
/// The mean time until a node loses its volume, from any cause.
const NODE_LIFE_HOURS: f64 = 5.0 * HOURS_PER_YEAR;
/// The mean time until an entire zone is destroyed.
const ZONE_LIFE_HOURS: f64 = 200.0 * HOURS_PER_YEAR;

/// The cluster sizes that are plotted.
const SIZES: [usize; 5] = [10, 30, 100, 300, 1000];
/// The number of zones in the plots.
const ZONES: usize = 5;

fn main() -> io::Result<()> {
    let mut csv = String::from("table,nodes,zones,kind,partitions,what,value\n");
    println!(
        "plans: the largest load over the mean and over what zones allow; copies moved by an event\n"
    );
    // The maximum partition count is only useful for large clusters.
    let few = (PARTITION_BITS, &[10, 100, 1000][..], &[3, 5, 10][..]);
    let many = (BITS_MAX, &[100, 1000][..], &[5][..]);
    for (bits, counts, zones) in [few, many] {
        for fleet in fleets(counts, zones) {
            print_plans(&fleet, bits, &mut csv);
        }
    }
    println!("\nrepair and loss: {ZONES} zones, even\n");
    let runs: Vec<Vec<Run>> = [PARTITION_BITS, BITS_MAX]
        .iter()
        .map(|bits| SIZES.iter().map(|count| Run::new(*count, *bits)).collect())
        .collect();
    print_runs(&runs, &mut csv);
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/scale");
    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join("figures.csv"), csv)?;
    for (name, chart) in charts(&runs) {
        std::fs::write(folder.join(name), chart.svg())?;
    }
    println!("\nwritten to {}", folder.display());
    Ok(())
}

fn fleets(counts: &[usize], zones: &[usize]) -> Vec<Fleet> {
    let mut fleets = Vec::new();
    for count in counts {
        for kind in [Kind::Even, Kind::Mixed] {
            fleets.extend(zones.iter().map(|zones| Fleet::new(kind, *count, *zones)));
        }
    }
    fleets
}

fn print_plans(fleet: &Fleet, bits: u8, csv: &mut String) {
    let first = Planned::first(fleet, bits);
    let (count, zones, kind) = (fleet.nodes.len(), fleet.zones, fleet.name());
    let mut note = |what: &str, value: f64| {
        // Writing to a string cannot fail.
        let _ = writeln!(csv, "plan,{count},{zones},{kind},{},{what},{value}", first.partitions());
    };
    println!(
        "{count:>5} nodes {zones:>2} zones {kind:<5} {:>5} partitions: first {:>6} ms, max/mean {:.3}, max/allowed {:.3}, crowded {}",
        first.partitions(),
        first.took.as_millis(),
        first.max_over_mean(),
        first.max_over_ideal(),
        first.zone_conflicts(),
    );
    note("max/mean", first.max_over_mean());
    note("max/allowed", first.max_over_ideal());
    for event in Event::ALL {
        let next = first.next(event.nodes_after(fleet));
        let (moved, min_moves) = (next.moves_from(&first), next.min_moves_from(&first));
        println!(
            "      {:<9} {:>6} ms, moves {moved:>6} copies, at least {min_moves:>6} ({:>6.2} % of all), max/allowed {:.3}, crowded {}",
            event.name(),
            next.took.as_millis(),
            moved as f64 * 100.0 / next.copies() as f64,
            next.max_over_ideal(),
            next.zone_conflicts(),
        );
        note(&format!("{} moved", event.name()), moved as f64);
        note(&format!("{} least", event.name()), min_moves as f64);
        note(&format!("{} max/allowed", event.name()), next.max_over_ideal());
    }
}

/// The plotted results for one cluster size.
struct Run {
    count: usize,
    partitions: usize,
    /// Per event: the fraction of replicas that move, and its lower bound.
    moves: Vec<(Event, f64, f64)>,
    even: f64,
    mixed: f64,
    /// The number of nodes from which one node's replicas are repaired.
    sources: usize,
    triples: usize,
    /// Hours to full redundancy, including failure detection.
    node_in_place: f64,
    node_spread: f64,
    zone_in_place: f64,
    zone_spread: f64,
    /// Annual loss probabilities.
    in_place: f64,
    in_place_fewest_first: f64,
    in_place_zones: f64,
    spread: f64,
    spread_zones: f64,
}

impl Run {
    fn new(count: usize, bits: u8) -> Self {
        let fleet = Fleet::new(Kind::Even, count, ZONES);
        let mixed = Planned::first(&Fleet::new(Kind::Mixed, count, ZONES), bits);
        let first = Planned::first(&fleet, bits);
        let after = |event: Event| first.next(event.nodes_after(&fleet));
        let moves = [Event::Join, Event::Leave, Event::ZoneLoss].map(|event| {
            let next = after(event);
            let share = |copies: u64| copies as f64 / next.copies() as f64;
            (event, share(next.moves_from(&first)), share(next.min_moves_from(&first)))
        });
        let copy_bytes = NODE_BYTES * count as f64 / first.copies() as f64;
        let hours = |traffic: &Traffic| {
            DETECTION_HOURS + traffic.seconds(copy_bytes, REPAIR_BYTES_PER_SECOND) / 3600.0
        };
        let (without_node, without_zone) = (after(Event::Leave), after(Event::ZoneLoss));
        let node_traffic = Traffic::in_place(&first, &first.lost_to(&without_node));
        let zone_traffic = Traffic::in_place(&first, &first.lost_to(&without_zone));
        let (node_in_place, zone_in_place) = (hours(&node_traffic), hours(&zone_traffic));
        let node_spread = hours(&Traffic::spread(&first, &without_node));
        let zone_spread = hours(&Traffic::spread(&first, &without_zone));
        let placement = Placement::of(&first);
        let (node_cuts, zone_cuts) = (placement.node_cuts(), placement.zone_cuts());
        let times = |node_repair, zone_repair| Times {
            node_life: NODE_LIFE_HOURS,
            node_repair,
            zone_life: ZONE_LIFE_HOURS,
            zone_repair,
        };
        // The time for one node to copy the partitions that two failed nodes had in common.
        let window = |partitions: u32| {
            DETECTION_HOURS + f64::from(partitions) * copy_bytes / REPAIR_BYTES_PER_SECOND / 3600.0
        };
        let (in_place_times, spread_times) =
            (times(node_in_place, zone_in_place), times(node_spread, zone_spread));
        let fewest_first = placement.rate_fewest_first(&in_place_times, window);
        Self {
            count,
            partitions: first.partitions(),
            moves: moves.into(),
            even: first.max_over_ideal(),
            mixed: mixed.max_over_ideal(),
            sources: node_traffic.sources(),
            triples: placement.sets.len(),
            node_in_place,
            node_spread,
            zone_in_place,
            zone_spread,
            in_place: annual_probability(rate(&node_cuts, &in_place_times)),
            in_place_fewest_first: annual_probability(fewest_first),
            in_place_zones: annual_probability(fewest_first + rate(&zone_cuts, &in_place_times)),
            spread: annual_probability(rate(&node_cuts, &spread_times)),
            spread_zones: annual_probability(
                rate(&node_cuts, &spread_times) + rate(&zone_cuts, &spread_times),
            ),
        }
    }

    fn figures(&self) -> [(&'static str, f64); 11] {
        [
            ("sources", self.sources as f64),
            ("triples", self.triples as f64),
            ("node in place h", self.node_in_place),
            ("node spread h", self.node_spread),
            ("zone in place h", self.zone_in_place),
            ("zone spread h", self.zone_spread),
            ("loss in place", self.in_place),
            ("loss in place, fewest first", self.in_place_fewest_first),
            ("loss in place, fewest first, with zones", self.in_place_zones),
            ("loss spread", self.spread),
            ("loss spread, with zones", self.spread_zones),
        ]
    }
}

fn print_runs(runs: &[Vec<Run>], csv: &mut String) {
    for run in runs.iter().flatten() {
        println!("{:>5} nodes, {:>5} partitions", run.count, run.partitions);
        for (what, value) in run.figures() {
            let (count, partitions) = (run.count, run.partitions);
            let _ = writeln!(csv, "run,{count},{ZONES},even,{partitions},\"{what}\",{value}");
            if value != 0.0 && value < 0.01 {
                println!("      {what:<28} {value:.2e}");
            } else {
                println!("      {what:<28} {value:.2}");
            }
        }
    }
}

fn charts(runs: &[Vec<Run>]) -> Vec<(&'static str, Chart)> {
    let line = |runs: &[Run], name: &str, dashed: bool, value: &dyn Fn(&Run) -> f64| Series {
        name: name.to_owned(),
        points: runs.iter().map(|run| (run.count as f64, value(run))).collect(),
        dashed,
    };
    let (few, many) = (&runs[0], &runs[1]);
    let moved = |at: usize| {
        let name = few[0].moves[at].0.name();
        [
            line(few, &format!("{name}: planned"), false, &move |run| run.moves[at].1 * 100.0),
            line(few, &format!("{name}: at least"), true, &move |run| run.moves[at].2 * 100.0),
        ]
    };
    let repair = Chart {
        title: "Time to full redundancy after a loss (8 TiB a node, 100 MiB/s each way)",
        x: nodes_axis(),
        y: hours_axis(),
        series: vec![
            line(few, "node, replaced in place", false, &|run| run.node_in_place),
            line(few, "node, spread; 4,096 partitions", false, &|run| run.node_spread),
            line(many, "node, spread; 65,536 partitions", true, &|run| run.node_spread),
            line(few, "zone, replaced in place", true, &|run| run.zone_in_place),
            line(few, "zone, spread; 4,096 partitions", false, &|run| run.zone_spread),
        ],
    };
    let loss = Chart {
        title: "Probability that a partition is lost in a year (5 zones, 4,096 partitions)",
        x: nodes_axis(),
        y: Axis {
            label: "probability in a year",
            from: 1e-8,
            to: 1e-2,
            scale: Scale::Logarithmic,
            ticks: (-8..=-2).map(|power| (10f64.powi(power), format!("1e{power}"))).collect(),
        },
        series: vec![
            line(few, "in place, in any order", false, &|run| run.in_place),
            line(few, "in place, fewest copies first", false, &|run| run.in_place_fewest_first),
            line(few, "the same, and zones are lost", true, &|run| run.in_place_zones),
            line(few, "spread", false, &|run| run.spread),
            line(few, "the same, and zones are lost", true, &|run| run.spread_zones),
        ],
    };
    let movement = Chart {
        title: "What a change moves (5 zones, even, 4,096 partitions)",
        x: nodes_axis(),
        y: Axis {
            label: "copies moved, % of all",
            from: 0.1,
            to: 100.0,
            scale: Scale::Logarithmic,
            ticks: decades(&[0.1, 1.0, 10.0, 100.0]),
        },
        series: (0..3).flat_map(moved).collect(),
    };
    let balance = Chart {
        title: "How full the fullest node is (5 zones)",
        x: nodes_axis(),
        y: Axis {
            label: "its load over its share",
            from: 1.0,
            to: 1.2,
            scale: Scale::Linear,
            ticks: (0..=4)
                .map(|step| 1.0 + 0.05 * f64::from(step))
                .map(|at| (at, format!("{at:.2}")))
                .collect(),
        },
        series: vec![
            line(few, "equal weights, 4,096 partitions", false, &|run| run.even),
            line(few, "weights 1, 2, 4; 4,096 partitions", false, &|run| run.mixed),
            line(many, "equal weights, 65,536 partitions", true, &|run| run.even),
            line(many, "weights 1, 2, 4; 65,536 partitions", true, &|run| run.mixed),
        ],
    };
    vec![
        ("repair.svg", repair),
        ("loss.svg", loss),
        ("movement.svg", movement),
        ("balance.svg", balance),
    ]
}

fn nodes_axis() -> Axis {
    Axis {
        label: "storage nodes",
        from: 10.0,
        to: 1000.0,
        scale: Scale::Logarithmic,
        ticks: decades(&SIZES.map(|count| count as f64)),
    }
}

fn hours_axis() -> Axis {
    Axis {
        label: "hours, 10 minutes of notice included",
        from: 0.1,
        to: 100.0,
        scale: Scale::Logarithmic,
        ticks: decades(&[0.1, 1.0, 10.0, 24.0, 100.0]),
    }
}

fn decades(values: &[f64]) -> Vec<(f64, String)> {
    values.iter().map(|value| (*value, value.to_string())).collect()
}
