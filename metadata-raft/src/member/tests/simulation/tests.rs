//! The simulation is run for many seeds, and shown to notice what it is there to notice.
#![allow(clippy::print_stdout)]

use std::ops::Range;

use coffer_simulation::{Met, is_asked, seeds};

use super::Flaw;
use super::faults::Kind;
use super::group::Files;
use super::play::{Length, Script, Verdict, play};
use super::shrink::shrink;
use super::signed::CONFIRMED;

/// Seeds of `make test`.
const QUICK_SEEDS: u64 = 10;
/// Seeds of `make test-extended`.
const SEEDS: u64 = 200;
/// One seed in so many is a long run, and another one a run of outages; all others are short.
const LONG_EVERY: u64 = 50;
/// Seeds of runs with outages.
const OUTAGE_SEEDS: u64 = 4;
/// Seeds within which a flaw is noticed.
const FLAW_SEEDS: u64 = 16;
/// Seeds that are run twice.
const REPEATED_SEEDS: u64 = 20;
/// How many of the seeds that failed are looked at more closely.
const SHRUNK_MAX: usize = 3;

/// What a seed stands for.
fn script(seed: u64) -> Script {
    let script = Script::of(seed, Length::SHORT);
    match seed % LONG_EVERY {
        0 => Script { length: Length::LONG, ..script },
        1 => Script { length: Length::LONG, kind: Kind::Outages, ..script },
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
        verdict.met,
        verdict.simulated.as_secs()
    )
}

/// Tells of a run that went wrong, and of the shortest one that was found to go wrong as well.
fn tell(files: &Files, script: &Script, verdict: Verdict) {
    println!("COFFER_SEED={}: {:#?}", script.seed, verdict.wrong);
    let (shortest, verdict) = shrink(files, script, verdict, |_| false);
    println!("it still goes wrong without {:?}: {:#?}", shortest.left_out, verdict.wrong);
    for line in &verdict.story {
        println!("  {line}");
    }
}

/// Proves S3, S6, S7, S19, S23 of docs/semantics.md.
///
/// Goal: whatever the network, disks, clocks, crashes and changes of the group do, the group loses nothing it
/// acknowledged, carries out no request twice, answers no read from the past, purges nothing early, and its
/// members agree once it is over.
/// Method: for each seed, clients change and read a few names while faults come and go; what they were
/// told is compared with the log the members agree on, and as a history with real time.
#[test]
fn random_faults_keep_all_guarantees() {
    let (count, met) = play_seeds(seeds(QUICK_SEEDS, SEEDS), script, "group");
    // One seed need not have all of them.
    let is_mild = count >= SEEDS && (met.contains(&0) || CONFIRMED.get() < count);
    assert!(!is_mild, "something never happened: {met:?}");
}

/// Goal: no fault makes honest members contradict each other, so a client raises no false alarm.
/// Method: long runs in which every client checks every answer with a second member.
#[test]
fn honest_members_never_contradict_each_other() {
    // Seed 1 is part of every test run, and is shorter.
    let rounds = |seed| if seed == 1 { 30 } else { Length::BUSY.rounds };
    let script = move |seed| Script::of(seed, Length { rounds: rounds(seed), ..Length::BUSY });
    let (count, _) = play_seeds(seeds(1, 1), script, "answers");
    assert!(CONFIRMED.get() > count * 500, "only {} answers were confirmed", CONFIRMED.get());
}

/// Fails if a seed does. Returns the number of seeds, and how often each kind of event occurred.
fn play_seeds(all: Range<u64>, script: impl Fn(u64) -> Script, soak: &str) -> (u64, [u64; 11]) {
    let files = Files::founded();
    let (mut failed, mut met, mut operations) = (Vec::new(), [0; 11], 0);
    let is_watched = is_asked();
    for seed in all.clone() {
        let script = script(seed);
        let verdict = play(&files, &script);
        let Met { lost, reset, doubled, slow, snapshots, .. } = verdict.met;
        let (restarts, unanswered) = (verdict.restarts as u64, verdict.unanswered as u64);
        let Verdict { torn, poisoned, changes, .. } = verdict;
        let purged = verdict.purged as u64;
        operations += verdict.records;
        let here = [
            lost, reset, doubled, slow, snapshots, restarts, unanswered, torn, poisoned, changes,
            purged,
        ];
        for (sum, here) in met.iter_mut().zip(here) {
            *sum += here;
        }
        if is_watched || !verdict.wrong.is_empty() {
            println!("{}", describe(&script, &verdict));
        }
        if !verdict.wrong.is_empty() {
            println!("COFFER_SEED={seed}: {:?}", verdict.wrong.first());
            failed.push((script, verdict));
        }
    }
    let seeds: Vec<u64> = failed.iter().map(|(script, _)| script.seed).collect();
    for (script, verdict) in failed.into_iter().take(SHRUNK_MAX) {
        tell(&files, &script, verdict);
    }
    for seed in &seeds {
        println!("to play it again: COFFER_SEED={seed} scripts/check/soak 1 {soak}");
    }
    let count = all.end - all.start;
    println!("{} passed, {} failed", count - seeds.len() as u64, seeds.len());
    println!("{operations} operations, {} answers confirmed by a second member", CONFIRMED.get());
    assert!(seeds.is_empty(), "run again with COFFER_SEED={}", seeds[0]);
    (count, met)
}

/// Proves S6, S19 of docs/semantics.md.
///
/// Goal: a leader that was without power does not answer reads from before what it had acknowledged,
/// though it comes back so soon that nobody was elected instead of it.
/// Method: all members lose their power at once, some times in a run, and what was not synced with it:
/// how far the leader had committed, for one.
#[test]
fn a_leader_that_lost_its_power_forgets_nothing_it_acknowledged() {
    let files = Files::founded();
    for seed in 1..=OUTAGE_SEEDS {
        let script = Script { kind: Kind::Outages, ..Script::of(seed, Length::LONG) };
        let verdict = play(&files, &script);
        println!("{}", describe(&script, &verdict));
        assert!(verdict.wrong.is_empty(), "seed {seed}: {:#?}", verdict.wrong);
    }
}

/// A script that notices the flaw by what it leads to, of as few seeds as are run anyway.
fn noticed(files: &Files, kind: Kind, flaw: Flaw, by: &str) -> (Script, Verdict) {
    for seed in 1..=FLAW_SEEDS {
        let script = Script { kind, flaw: Some(flaw), ..Script::of(seed, Length::LONG) };
        let verdict = play(files, &script);
        println!("{}: {:?}", describe(&script, &verdict), verdict.wrong.first());
        if verdict.wrong.iter().any(|wrong| wrong.contains(by)) {
            return (script, verdict);
        }
    }
    panic!("{flaw:?} is not noticed within {FLAW_SEEDS} seeds");
}

/// Goal: the simulation notices that something is acknowledged before it is durable.
/// Method: appends to the log are not synced any more, and all members lose what was not when the power
/// fails; where only some did, openraft would mostly notice first, and end.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_acknowledgement_before_sync_is_detected() {
    let by = "and the log knows nothing of it";
    noticed(&Files::founded(), Kind::Outages, Flaw::AcknowledgesTooEarly, by);
}

/// Goal: the simulation notices reads that nobody confirmed.
/// Method: every member answers from what it has.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_read_without_read_index_is_detected() {
    noticed(
        &Files::founded(),
        Kind::Mixed,
        Flaw::ReadsUnconfirmed,
        "an older version than was there",
    );
}

/// Goal: the simulation notices that a request is carried out a second time.
/// Method: the state machine forgets its answers before each command.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_duplicate_apply_is_detected() {
    noticed(&Files::founded(), Kind::Mixed, Flaw::ForgetsRepeats, "carried out more than once");
}

/// Goal: the simulation notices that a deleted entry is brought back; and what it takes for that is found out.
/// Method: the state machine looks past tombstones. The run is then made shorter, goes wrong in the same way,
/// and does so whenever it is played.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn injected_resurrection_is_detected_and_shrunk() {
    const BY: &str = "brought back what was deleted";
    let files = Files::founded();
    let (script, verdict) = noticed(&files, Kind::Mixed, Flaw::ForgetsTombstones, BY);
    let (faults, records) = (verdict.faults, verdict.records);
    let is_halved = |it: &Verdict| it.faults <= faults / 2 && it.records <= records / 2;
    let (shortest, verdict) = shrink(&files, &script, verdict, is_halved);
    for line in verdict.wrong.iter().chain(&verdict.story) {
        println!("  {line}");
    }
    assert!(verdict.faults <= faults / 2, "{} of {faults} faults are left", verdict.faults);
    assert!(verdict.records <= records / 2, "{} of {records} records are left", verdict.records);
    let again = play(&files, &shortest);
    assert_eq!((again.trace, &again.wrong), (verdict.trace, &verdict.wrong));
}

/// Goal: a seed repeats its run, so that what it found can be looked at again.
/// Method: seeds are played twice from the same files of a group; all messages and what became of them, with
/// the times, what clients did and saw, and every row the members have at the end are the same.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs the seeded scheduler of scripts/build/cargo")]
fn a_seed_repeats_its_run() {
    let files = Files::founded();
    let mut differ = Vec::new();
    for seed in seeds(REPEATED_SEEDS, REPEATED_SEEDS) {
        let script = Script::of(seed, Length::SHORT);
        let (one, other) = (play(&files, &script), play(&files, &script));
        if one.trace != other.trace {
            println!("{}", describe(&script, &one));
            println!("{}", describe(&script, &other));
            let lines = one.story.iter().zip(&other.story);
            for (one, other) in lines.filter(|(one, other)| one != other).take(1) {
                println!("  {one}\n  {other}");
            }
            differ.push(seed);
        }
    }
    assert!(differ.is_empty(), "{} seeds went two ways: {differ:?}", differ.len());
}
