//! The fault matrix: every fault on every applicable role, alone and in pairs, with one workload and one oracle.
//!
//! A [`Shot`] is a fault and a role. A run is a list of steps, each with one or two of them, and the cluster recovers
//! between steps. The seed selects the faults, their targets and durations, the damaged bytes and the client
//! operations, but not the interleaving of processes. `docs/reliability.md` has the table.

#![allow(clippy::print_stdout)]

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::wait_for;
use coffer_client::ChunkRoute;
use coffer_history::Numbers;

use damage::{How, Part};
use fault::{Active, Fault, Role, Shot, length};
use ledger::{Ledger, Way};
use stage::Stage;
use work::{CLIENTS, Client};

mod content;
mod custody;
mod damage;
mod fault;
mod gateways;
mod ledger;
mod net;
mod oracle;
mod stage;
mod work;

/// Operations that succeed before the first fault, and after each.
const BEFORE: u64 = 30;
const BETWEEN: u64 = 10;
/// Deadline for all required operations while one process is faulty, allowing for a busy machine.
const DONE_WITHIN: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Scrub intervals. Each pass reads every chunk, so only runs that damage files scrub often.
const SCRUB_OFTEN: &str = "2s";
const SCRUB_RARELY: &str = "20s";

/// Executes one run and checks it with the oracle.
fn play(stage: &mut Stage, seed: u64, steps: &[Vec<Shot>]) -> Result<()> {
    let began = Instant::now();
    let mut numbers = Numbers::of(seed);
    let is_filled = |role: fn(Role) -> bool| {
        steps.iter().flatten().any(|shot| shot.fault == Fault::Full && role(shot.role))
    };
    let mut small = Vec::new();
    if stage.can_mount() {
        let members = is_filled(|role| matches!(role, Role::Leader | Role::Follower));
        let nodes = is_filled(|role| role == Role::Storage);
        let is_small = |name: &str| {
            members && name.starts_with("metadata") || nodes && name.starts_with("storage")
        };
        small.extend(stage.processes.iter().map(|it| it.name.clone()).filter(|it| is_small(it)));
    }
    stage.set_up(&small)?;
    let up = began.elapsed();
    let ledger = Ledger::new();
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let (way, path) = match number % 2 {
            0 => (Way::Gateway, ChunkRoute::Gateway),
            _ => (Way::Nodes, ChunkRoute::Auto),
        };
        let session = stage.session(&format!("client-{number}"), path)?;
        let client = Client::new(session, way, number, seed, &ledger)?;
        clients.push(stage.runtime.spawn(client.run()));
    }
    clients.push(stage.runtime.spawn(stage.custody(CLIENTS, &ledger).run()));
    let worked = work_through(stage, steps, &mut numbers, &ledger);
    ledger.is_over.store(true, Ordering::Relaxed);
    for client in clients {
        stage.runtime.block_on(client).context("a client panicked")?;
    }
    worked.with_context(|| stage.logs())?;
    oracle::judge(stage, &ledger, seed).with_context(|| stage.logs())?;
    println!(
        "  {} operations, {} failed, {} events; up after {:.1} s, {:.1} s in all",
        ledger.done.load(Ordering::Relaxed),
        ledger.failed().len(),
        ledger.events().len(),
        up.as_secs_f64(),
        began.elapsed().as_secs_f64()
    );
    stage.clear()
}

fn progress(ledger: &Ledger, more: u64) -> Result<()> {
    let wanted = ledger.done.load(Ordering::Relaxed) + more;
    wait_for("clients to make progress", || {
        Ok((ledger.done.load(Ordering::Relaxed) >= wanted).then_some(()))
    })
}

fn work_through(
    stage: &Stage,
    steps: &[Vec<Shot>],
    numbers: &mut Numbers,
    ledger: &Ledger,
) -> Result<()> {
    progress(ledger, BEFORE)?;
    for shots in steps {
        let mut chosen: Vec<(Shot, String)> = Vec::new();
        for shot in shots {
            let taken: Vec<String> = chosen.iter().map(|it| it.1.clone()).collect();
            let name = shot.role.choose(stage, &taken, numbers)?;
            chosen.extend(name.map(|name| (*shot, name)));
        }
        ensure!(!chosen.is_empty(), "no process matches {shots:?}");
        let others_go_on = chosen.len() == 1 && chosen[0].0.leaves_others_at_work();
        let mut active = Vec::new();
        for (shot, name) in chosen {
            active.push(Active::begin(stage, shot, name, numbers)?);
        }
        let began = ledger.now();
        ledger.ask_for_everything(numbers);
        // The minimum duration of the fault.
        std::thread::sleep(length(numbers));
        if others_go_on {
            everything_is_done(ledger, began).with_context(|| format!("{shots:?}"))?;
        }
        for active in active {
            active.end(stage)?;
        }
        let took = stage.wait_until_green()?;
        println!("  green after {:.1} s", took.as_secs_f64());
        progress(ledger, BETWEEN)?;
    }
    Ok(())
}

/// Waits until the clients have completed all required operations. None that began after the fault may fail.
fn everything_is_done(ledger: &Ledger, began: u64) -> Result<()> {
    let since = Instant::now();
    loop {
        let failed = ledger.failed().into_iter().find(|it| it.began >= began && !it.is_conflict());
        if let Some(failed) = failed {
            bail!("an operation failed with one faulty process: {failed:?}");
        }
        let left = ledger.left();
        if left.is_empty() {
            return Ok(());
        }
        ensure!(
            since.elapsed() < DONE_WITHIN,
            "with one faulty process, these operations are stuck: {left:?}"
        );
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Runs the steps on a new cluster.
fn play_all(seed: u64, scrub_every: &str, steps: &[Vec<Shot>]) {
    let mut stage = Stage::found(scrub_every).unwrap();
    println!("seed {seed}");
    play(&mut stage, seed, steps).unwrap();
}

fn one_by_one(shots: &[(Fault, Role)]) -> Vec<Vec<Shot>> {
    shots.iter().map(|(fault, role)| vec![Shot { fault: *fault, role: *role }]).collect()
}

/// The steps of a soak run for this seed: one fault, or a pair.
fn drawn(seed: u64) -> Vec<Vec<Shot>> {
    let mut numbers = Numbers::of(!seed);
    let all = Shot::all();
    let mut draw = || all[usize::try_from(numbers.below(all.len() as u64)).unwrap()];
    let first = draw();
    let second = draw();
    let is_pair = seed % 2 == 1 && first.goes_with(second);
    vec![if is_pair { vec![first, second] } else { vec![first] }]
}

/// Killed, paused and partitioned processes lose no acknowledged write.
#[test]
fn what_stops_or_is_cut_off_loses_nothing() {
    play_all(
        1,
        SCRUB_RARELY,
        &one_by_one(&[
            (Fault::Kill, Role::Leader),
            (Fault::Kill, Role::Gateway),
            (Fault::Stop, Role::Storage),
            (Fault::Cut, Role::Leader),
            (Fault::CutInwards, Role::Leader),
            (Fault::SlowNet, Role::Storage),
        ]),
    );
}

/// Full, slow and failing disks, clock skew, and exhausted descriptors or memory.
#[test]
fn a_machine_that_fails_its_process_loses_nothing() {
    play_all(
        2,
        SCRUB_RARELY,
        &one_by_one(&[
            (Fault::Full, Role::Storage),
            (Fault::Full, Role::Follower),
            (Fault::SyncFails, Role::Storage),
            (Fault::ReadFails, Role::Storage),
            (Fault::WriteFails, Role::Leader),
            (Fault::SlowDisk, Role::Leader),
            (Fault::ClockAhead, Role::Leader),
            (Fault::ClockBehind, Role::Storage),
            (Fault::ClockAhead, Role::Storage),
            (Fault::Descriptors, Role::Gateway),
            (Fault::Memory, Role::Storage),
        ]),
    );
}

const fn stopped(part: Part, how: How, role: Role) -> (Fault, Role) {
    (Fault::DamageStopped(part, how), role)
}

const fn running(part: Part, how: How, role: Role) -> (Fault, Role) {
    (Fault::DamageRunning(part, how), role)
}

/// Corruption in a node's segments or index is rejected or repaired.
#[test]
fn damaged_chunk_files_are_refused_or_mended() {
    play_all(
        3,
        SCRUB_OFTEN,
        &one_by_one(&[
            running(Part::Segment, How::Flip, Role::Storage),
            stopped(Part::Segment, How::Truncate, Role::Storage),
            stopped(Part::Segment, How::Zero, Role::Storage),
            stopped(Part::Index, How::Flip, Role::Storage),
            running(Part::Index, How::Truncate, Role::Storage),
        ]),
    );
}

/// Corruption in a server's other files, which are not scrubbed, is rejected or repaired.
#[test]
fn other_damaged_files_are_refused_or_mended() {
    play_all(
        3,
        SCRUB_RARELY,
        &one_by_one(&[
            stopped(Part::Store, How::Flip, Role::Follower),
            stopped(Part::Log, How::Flip, Role::Follower),
            stopped(Part::Log, How::Truncate, Role::Follower),
            running(Part::Log, How::Zero, Role::Leader),
            stopped(Part::Identity, How::Flip, Role::Storage),
            stopped(Part::Identity, How::Truncate, Role::Follower),
            stopped(Part::Config, How::Zero, Role::Gateway),
            stopped(Part::Certificate, How::Flip, Role::Follower),
        ]),
    );
}

/// Runs `COFFER_RUNS` seeds from `COFFER_SEED` (see `scripts/check/soak-processes`), or by default three pairs. A
/// failing seed is reported, and the others still run.
#[test]
fn pairs_of_faults_lose_nothing() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse().expect("a number"));
    let seeds: Vec<u64> = match (number("COFFER_SEED"), number("COFFER_RUNS")) {
        (None, None) => vec![1, 5, 9],
        (first, runs) => {
            let first: u64 = first.unwrap_or(1);
            (first..first + runs.unwrap_or(1)).collect()
        }
    };
    let mut stage = Stage::found(SCRUB_OFTEN).unwrap();
    let mut failed = Vec::new();
    for seed in &seeds {
        let steps = drawn(*seed);
        println!("seed {seed}: {steps:?}");
        if let Err(error) = play(&mut stage, *seed, &steps) {
            println!("FAILED: seed {seed}: {error:?}");
            println!("again: COFFER_SEED={seed} scripts/check/soak-processes 1");
            failed.push(*seed);
            stage.clear().unwrap();
        }
    }
    println!("{} passed, {} failed", seeds.len() - failed.len(), failed.len());
    assert!(failed.is_empty(), "seeds {failed:?}");
}
