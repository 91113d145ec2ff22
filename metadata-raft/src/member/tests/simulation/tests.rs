//! Runs the simulation for many seeds, and checks that it detects injected flaws.
#![allow(clippy::print_stdout)]

use std::ops::Range;

use coffer_simulation::{NetStats, has_explicit_seeds, seeds};

use super::Flaw;
use super::faults::Kind;
use super::group::Files;
use super::play::{RunSize, Script, Verdict, play};
use super::shrink::shrink;
use super::signed::CONFIRMED;

/// Seeds of `make test`.
const QUICK_SEEDS: u64 = 10;
/// Seeds of `make test-extended`.
const SEEDS: u64 = 200;
/// In every block of this many seeds, one is a long run and one an outage run. The rest are short.
const LONG_EVERY: u64 = 50;
/// Seeds of runs with outages.
const OUTAGE_SEEDS: u64 = 4;
/// Each flaw must be detected within this many seeds.
const FLAW_SEEDS: u64 = 16;
/// Seeds that are run twice.
const REPEATED_SEEDS: u64 = 20;
/// Maximum number of failed seeds to shrink.
const SHRUNK_MAX: usize = 3;

fn script(seed: u64) -> Script {
    let script = Script::of(seed, RunSize::SHORT);
    match seed % LONG_EVERY {
        0 => Script { length: RunSize::LONG, ..script },
        1 => Script { length: RunSize::LONG, kind: Kind::Outages, ..script },
        _ => script,
    }
}

fn describe(script: &Script, verdict: &Verdict) -> String {
    let Verdict { faults, restarts, records, unanswered, torn, poisoned, changes, .. } = verdict;
    format!(
        "COFFER_SEED={}: {} {:?}, {faults} faults, {restarts} restarts, {torn} torn, {poisoned} poisoned, \
         {changes} changes, {} purged, {records} records, {unanswered} unanswered, {:?}, {} s",
        script.seed,
        script.length.name,
        script.kind,
        verdict.purged,
        verdict.stats,
        verdict.simulated.as_secs()
    )
}

/// Shrinks a failed run and prints both results.
fn report_failure(files: &Files, script: &Script, verdict: Verdict) {
    println!("COFFER_SEED={}: {:#?}", script.seed, verdict.violations);
    let (shortest, verdict) = shrink(files, script, verdict, |_| false);
    println!("it still goes wrong without {:?}: {:#?}", shortest.skipped, verdict.violations);
    for line in &verdict.event_log {
        println!("  {line}");
    }
}

/// Proves S3, S6, S7, S19, S23 of docs/semantics.md.
///
/// Under network, disk, clock and crash faults and membership changes, the group loses no acknowledged write, applies
/// no request twice, serves no stale read, purges nothing early and converges.
#[test]
fn random_faults_keep_all_guarantees() {
    let (count, event_counts) = play_seeds(seeds(QUICK_SEEDS, SEEDS), script, "group");
    // A full set of seeds must cover every kind of event; a single seed need not.
    let lacks_coverage = count >= SEEDS && (event_counts.contains(&0) || CONFIRMED.get() < count);
    assert!(!lacks_coverage, "something never happened: {event_counts:?}");
}

/// Every client cross-checks every answer under faults, and none may raise a false alarm.
#[test]
fn honest_members_never_contradict_each_other() {
    // Seed 1 is part of every test run, and is shorter.
    let rounds = |seed| if seed == 1 { 30 } else { RunSize::BUSY.rounds };
    let script = move |seed| Script::of(seed, RunSize { rounds: rounds(seed), ..RunSize::BUSY });
    let (count, _) = play_seeds(seeds(1, 1), script, "answers");
    assert!(CONFIRMED.get() > count * 500, "only {} answers were confirmed", CONFIRMED.get());
}

/// Runs the seeds and panics if any fails. Returns the number of seeds, and how often each kind of event occurred.
fn play_seeds(all: Range<u64>, script: impl Fn(u64) -> Script, soak: &str) -> (u64, [u64; 11]) {
    let files = Files::prepared();
    let (mut failed, mut event_counts, mut operations) = (Vec::new(), [0; 11], 0);
    let is_verbose = has_explicit_seeds();
    for seed in all.clone() {
        let script = script(seed);
        let verdict = play(&files, &script);
        let NetStats { lost, reset, doubled, slow, snapshots, .. } = verdict.stats;
        let (restarts, unanswered) = (verdict.restarts as u64, verdict.unanswered as u64);
        let Verdict { torn, poisoned, changes, .. } = verdict;
        let purged = verdict.purged as u64;
        operations += verdict.records;
        let counts = [
            lost, reset, doubled, slow, snapshots, restarts, unanswered, torn, poisoned, changes,
            purged,
        ];
        for (sum, counts) in event_counts.iter_mut().zip(counts) {
            *sum += counts;
        }
        if is_verbose || !verdict.violations.is_empty() {
            println!("{}", describe(&script, &verdict));
        }
        if !verdict.violations.is_empty() {
            println!("COFFER_SEED={seed}: {:?}", verdict.violations.first());
            failed.push((script, verdict));
        }
    }
    let seeds: Vec<u64> = failed.iter().map(|(script, _)| script.seed).collect();
    for (script, verdict) in failed.into_iter().take(SHRUNK_MAX) {
        report_failure(&files, &script, verdict);
    }
    for seed in &seeds {
        println!("to play it again: COFFER_SEED={seed} scripts/check/soak 1 {soak}");
    }
    let count = all.end - all.start;
    println!("{} passed, {} failed", count - seeds.len() as u64, seeds.len());
    println!("{operations} operations, {} answers confirmed by a second member", CONFIRMED.get());
    assert!(seeds.is_empty(), "run again with COFFER_SEED={}", seeds[0]);
    (count, event_counts)
}

/// Proves S6, S19 of docs/semantics.md.
///
/// All members repeatedly lose power, and with it the unsynced commit index. A leader that returns before any election
/// must not serve reads older than what it acknowledged.
#[test]
fn acknowledged_writes_survive_power_loss() {
    let files = Files::prepared();
    for seed in 1..=OUTAGE_SEEDS {
        let script = Script { kind: Kind::Outages, ..Script::of(seed, RunSize::LONG) };
        let verdict = play(&files, &script);
        println!("{}", describe(&script, &verdict));
        assert!(verdict.violations.is_empty(), "seed {seed}: {:#?}", verdict.violations);
    }
}

/// Returns the first run in which the injected flaw causes a violation that contains `expected_text`.
fn detect_flaw(files: &Files, kind: Kind, flaw: Flaw, expected_text: &str) -> (Script, Verdict) {
    for seed in 1..=FLAW_SEEDS {
        let script = Script { kind, flaw: Some(flaw), ..Script::of(seed, RunSize::LONG) };
        let verdict = play(files, &script);
        println!("{}: {:?}", describe(&script, &verdict), verdict.violations.first());
        if verdict.violations.iter().any(|violation| violation.contains(expected_text)) {
            return (script, verdict);
        }
    }
    panic!("{flaw:?} is not noticed within {FLAW_SEEDS} seeds");
}

/// Log appends are not synced and all members lose power. If only some did, openraft would usually fail first.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_acknowledgement_before_sync_is_detected() {
    let expected_text = "and the log knows nothing of it";
    detect_flaw(&Files::prepared(), Kind::Outages, Flaw::AcknowledgesTooEarly, expected_text);
}

/// Members serve reads from local state without confirmation.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_read_without_read_index_is_detected() {
    detect_flaw(
        &Files::prepared(),
        Kind::Mixed,
        Flaw::ReadsUnconfirmed,
        "an older version than was there",
    );
}

/// The state machine forgets its idempotency records before each command.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_duplicate_apply_is_detected() {
    detect_flaw(
        &Files::prepared(),
        Kind::Mixed,
        Flaw::SkipsDeduplication,
        "carried out more than once",
    );
}

/// The state machine ignores tombstones. The shrunk run must fail reproducibly.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_resurrection_is_detected_and_shrunk() {
    const EXPECTED_TEXT: &str = "brought back what was deleted";
    let files = Files::prepared();
    let (script, verdict) =
        detect_flaw(&files, Kind::Mixed, Flaw::IgnoresTombstones, EXPECTED_TEXT);
    let (faults, records) = (verdict.faults, verdict.records);
    let is_halved = |it: &Verdict| it.faults <= faults / 2 && it.records <= records / 2;
    let (shortest, verdict) = shrink(&files, &script, verdict, is_halved);
    for line in verdict.violations.iter().chain(&verdict.event_log) {
        println!("  {line}");
    }
    assert!(verdict.faults <= faults / 2, "{} of {faults} faults are left", verdict.faults);
    assert!(verdict.records <= records / 2, "{} of {records} records are left", verdict.records);
    let again = play(&files, &shortest);
    assert_eq!((again.trace, &again.violations), (verdict.trace, &verdict.violations));
}

/// Two runs of a seed from the same files have identical messages, timing, client records and final rows.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn a_seed_repeats_its_run() {
    let files = Files::prepared();
    let mut differ = Vec::new();
    for seed in seeds(REPEATED_SEEDS, REPEATED_SEEDS) {
        let script = Script::of(seed, RunSize::SHORT);
        let (one, other) = (play(&files, &script), play(&files, &script));
        if one.trace != other.trace {
            println!("{}", describe(&script, &one));
            println!("{}", describe(&script, &other));
            let lines = one.event_log.iter().zip(&other.event_log);
            for (one, other) in lines.filter(|(one, other)| one != other).take(1) {
                println!("  {one}\n  {other}");
            }
            differ.push(seed);
        }
    }
    assert!(differ.is_empty(), "{} seeds are not deterministic: {differ:?}", differ.len());
}
