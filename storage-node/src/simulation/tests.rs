//! Runs the storage node simulation over a range of seeds.
#![allow(clippy::print_stdout)]

use std::collections::BTreeSet;
use std::sync::Arc;

use coffer_simulation::{has_explicit_seeds, seeds};

use super::nodes::Files;
use super::play::{Length, Script, Verdict, play};

/// The number of seeds that `make test` runs.
const QUICK_SEEDS: u64 = 5;
/// The number of seeds that `make test-extended` runs, including one long run.
const SEEDS: u64 = LONG_EVERY;
/// One in this many seeds is a long run.
const LONG_EVERY: u64 = 50;
/// Maximum failed seeds to shrink.
const SHRUNK_MAX: usize = 3;
/// The number of seeds that are run twice to check determinism.
const REPEATED_SEEDS: u64 = 4;

fn script(seed: u64) -> Script {
    let length = if seed.is_multiple_of(LONG_EVERY) { Length::LONG } else { Length::SHORT };
    Script { seed, length, skipped: BTreeSet::new() }
}

fn describe(seed: u64, verdict: &Verdict) -> String {
    let Verdict { faults, restarts, poisoned, committed, needed, stats, settled, .. } = verdict;
    format!(
        "COFFER_SEED={seed}: {faults} faults, {restarts} restarts, {poisoned} poisoned, {committed} chunks \
         committed, {needed} needed in the end, complete after {} s, {stats:?}",
        settled.as_secs()
    )
}

/// Removes faults one at a time for as long as the run still fails.
fn shrink(files: &Arc<Files>, script: &Script, verdict: Verdict) -> (Script, Verdict) {
    let mut shortest = (script.clone(), verdict);
    for fault in 0..shortest.1.faults {
        let mut script = shortest.0.clone();
        script.skipped.insert(fault);
        let verdict = play(files, &script);
        if !verdict.violations.is_empty() {
            shortest = (script, verdict);
        }
    }
    shortest
}

/// Under network, disk and crash faults and layout changes, no committed chunk ever has fewer than two replicas. After
/// the faults, replication and garbage collection converge within a deadline.
#[test]
fn random_faults_lose_no_chunk() {
    let files = Arc::new(Files::bootstrap());
    let all = seeds(QUICK_SEEDS, SEEDS);
    let (mut failed, is_verbose) = (Vec::new(), has_explicit_seeds());
    for seed in all.clone() {
        let script = script(seed);
        let verdict = play(&files, &script);
        if is_verbose || !verdict.violations.is_empty() {
            println!("{}", describe(seed, &verdict));
        }
        if !verdict.violations.is_empty() {
            println!("COFFER_SEED={seed}: {:?}", verdict.violations.first());
            failed.push((script, verdict));
        }
    }
    let seeds: Vec<u64> = failed.iter().map(|(script, _)| script.seed).collect();
    for (script, verdict) in failed.into_iter().take(SHRUNK_MAX) {
        println!("COFFER_SEED={}: {:#?}", script.seed, verdict.violations);
        let (shortest, verdict) = shrink(&files, &script, verdict);
        println!("it still goes wrong without {:?}: {:#?}", shortest.skipped, verdict.violations);
        for line in &verdict.events {
            println!("  {line}");
        }
    }
    for seed in &seeds {
        println!("to play it again: COFFER_SEED={seed} scripts/check/soak 1 storage");
    }
    println!("{} passed, {} failed", all.end - all.start - seeds.len() as u64, seeds.len());
    assert!(seeds.is_empty(), "run again with COFFER_SEED={}", seeds[0]);
}

/// Two runs of a seed have the same messages, timings, faults and final state.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn a_seed_repeats_its_run() {
    let files = Arc::new(Files::bootstrap());
    for seed in seeds(REPEATED_SEEDS, REPEATED_SEEDS) {
        let script = script(seed);
        let (one, other) = (play(&files, &script), play(&files, &script));
        assert_eq!(one.trace, other.trace, "COFFER_SEED={seed} went two ways: {one:?} {other:?}");
    }
}
