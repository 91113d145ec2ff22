//! The fault matrix: every fault on every applicable role, alone and in pairs, with one workload and one oracle.
//!
//! An [`Injection`] is a fault and a target role. A run is a list of steps, each with one or two injections, and the
//! cluster recovers between steps. The seed selects the faults, their targets and durations, the damaged bytes and the
//! client operations, but not the interleaving of processes. `docs/reliability.md` has the table.

#![allow(clippy::print_stdout)]

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coffer_chaos::wait_for;
use coffer_client::ChunkRoute;
use coffer_history::SeededRng;

use damage::{Corruption, Part};
use fault::{ActiveFault, Fault, Injection, Role, length};
use ledger::{ClientRoute, Ledger};
use testbed::Testbed;
use workload::{CLIENTS, Client};

mod content;
mod custody;
mod damage;
mod fault;
mod gateways;
mod ledger;
mod net;
mod oracle;
mod testbed;
mod workload;

/// Operations that succeed before the first fault, and after each.
const OPS_BEFORE_FAULTS: u64 = 30;
const OPS_BETWEEN_FAULTS: u64 = 10;
/// Deadline for all required operations while one process is faulty, allowing for a busy machine.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Scrub intervals. Each pass reads every chunk, so only runs that damage files scrub often.
const SCRUB_OFTEN: &str = "2s";
const SCRUB_RARELY: &str = "20s";

/// Executes one run and checks it with the oracle.
fn run_scenario(testbed: &mut Testbed, seed: u64, steps: &[Vec<Injection>]) -> Result<()> {
    let began = Instant::now();
    let mut rng = SeededRng::of(seed);
    let is_filled = |role: fn(Role) -> bool| {
        steps
            .iter()
            .flatten()
            .any(|injection| injection.fault == Fault::Full && role(injection.role))
    };
    let mut small_volumes = Vec::new();
    if testbed.can_mount() {
        let members = is_filled(|role| matches!(role, Role::Leader | Role::Follower));
        let nodes = is_filled(|role| role == Role::Storage);
        let is_small = |name: &str| {
            members && name.starts_with("metadata") || nodes && name.starts_with("storage")
        };
        small_volumes
            .extend(testbed.processes.iter().map(|it| it.name.clone()).filter(|it| is_small(it)));
    }
    testbed.set_up(&small_volumes)?;
    let startup_time = began.elapsed();
    let ledger = Ledger::new();
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let (route, path) = match number % 2 {
            0 => (ClientRoute::Gateway, ChunkRoute::Gateway),
            _ => (ClientRoute::Nodes, ChunkRoute::Auto),
        };
        let session = testbed.session(&format!("client-{number}"), path)?;
        let client = Client::new(session, route, number, seed, &ledger)?;
        clients.push(testbed.runtime.spawn(client.run()));
    }
    clients.push(testbed.runtime.spawn(testbed.custody(CLIENTS, &ledger).run()));
    let result = run_steps(testbed, steps, &mut rng, &ledger);
    ledger.is_over.store(true, Ordering::Relaxed);
    for client in clients {
        testbed.runtime.block_on(client).context("a client panicked")?;
    }
    result.with_context(|| testbed.logs())?;
    oracle::check_invariants(testbed, &ledger, seed).with_context(|| testbed.logs())?;
    println!(
        "  {} operations, {} failed, {} events; up after {:.1} s, {:.1} s in all",
        ledger.done.load(Ordering::Relaxed),
        ledger.failed().len(),
        ledger.events().len(),
        startup_time.as_secs_f64(),
        began.elapsed().as_secs_f64()
    );
    testbed.clear()
}

fn wait_for_progress(ledger: &Ledger, more: u64) -> Result<()> {
    let target = ledger.done.load(Ordering::Relaxed) + more;
    wait_for("clients to make progress", || {
        Ok((ledger.done.load(Ordering::Relaxed) >= target).then_some(()))
    })
}

fn run_steps(
    testbed: &Testbed,
    steps: &[Vec<Injection>],
    rng: &mut SeededRng,
    ledger: &Ledger,
) -> Result<()> {
    wait_for_progress(ledger, OPS_BEFORE_FAULTS)?;
    for injections in steps {
        let mut chosen: Vec<(Injection, String)> = Vec::new();
        for injection in injections {
            let taken: Vec<String> = chosen.iter().map(|it| it.1.clone()).collect();
            let name = injection.role.choose(testbed, &taken, rng)?;
            chosen.extend(name.map(|name| (*injection, name)));
        }
        ensure!(!chosen.is_empty(), "no process matches {injections:?}");
        let stays_available = chosen.len() == 1 && chosen[0].0.keeps_cluster_available();
        let mut active = Vec::new();
        for (injection, name) in chosen {
            active.push(ActiveFault::begin(testbed, injection, name, rng)?);
        }
        let began = ledger.now();
        ledger.queue_all_tasks(rng);
        // The minimum duration of the fault.
        std::thread::sleep(length(rng));
        if stays_available {
            wait_for_required_ops(ledger, began).with_context(|| format!("{injections:?}"))?;
        }
        for active in active {
            active.end(testbed)?;
        }
        let took = testbed.wait_until_healthy()?;
        println!("  green after {:.1} s", took.as_secs_f64());
        wait_for_progress(ledger, OPS_BETWEEN_FAULTS)?;
    }
    Ok(())
}

/// Waits until the clients have completed all required operations. None that began after the fault may fail.
fn wait_for_required_ops(ledger: &Ledger, began: u64) -> Result<()> {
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
            since.elapsed() < COMPLETION_TIMEOUT,
            "with one faulty process, these operations are stuck: {left:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn run_on_new_cluster(seed: u64, scrub_every: &str, steps: &[Vec<Injection>]) {
    let mut testbed = Testbed::bootstrap(scrub_every).unwrap();
    println!("seed {seed}");
    run_scenario(&mut testbed, seed, steps).unwrap();
}

fn one_by_one(injections: &[(Fault, Role)]) -> Vec<Vec<Injection>> {
    injections.iter().map(|(fault, role)| vec![Injection { fault: *fault, role: *role }]).collect()
}

/// The steps of a soak run for this seed: one fault, or a pair.
fn random_steps(seed: u64) -> Vec<Vec<Injection>> {
    let mut rng = SeededRng::of(!seed);
    let all = Injection::all();
    let mut draw = || all[usize::try_from(rng.below(all.len() as u64)).unwrap()];
    let first = draw();
    let second = draw();
    let is_pair = seed % 2 == 1 && first.can_pair_with(second);
    vec![if is_pair { vec![first, second] } else { vec![first] }]
}

/// Killed, paused and partitioned processes lose no acknowledged write.
#[test]
fn crashes_and_partitions_lose_nothing() {
    run_on_new_cluster(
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
fn disk_clock_and_resource_faults_lose_nothing() {
    run_on_new_cluster(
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

const fn stopped(part: Part, how: Corruption, role: Role) -> (Fault, Role) {
    (Fault::DamageStopped(part, how), role)
}

const fn running(part: Part, how: Corruption, role: Role) -> (Fault, Role) {
    (Fault::DamageRunning(part, how), role)
}

/// Corruption in a node's segments or index is rejected or repaired.
#[test]
fn corrupt_chunk_files_are_rejected_or_repaired() {
    run_on_new_cluster(
        3,
        SCRUB_OFTEN,
        &one_by_one(&[
            running(Part::Segment, Corruption::Flip, Role::Storage),
            stopped(Part::Segment, Corruption::Truncate, Role::Storage),
            stopped(Part::Segment, Corruption::Zero, Role::Storage),
            stopped(Part::Index, Corruption::Flip, Role::Storage),
            running(Part::Index, Corruption::Truncate, Role::Storage),
        ]),
    );
}

/// Corruption in a server's other files, which are not scrubbed, is rejected or repaired.
#[test]
fn other_corrupt_files_are_rejected_or_repaired() {
    run_on_new_cluster(
        3,
        SCRUB_RARELY,
        &one_by_one(&[
            stopped(Part::Store, Corruption::Flip, Role::Follower),
            stopped(Part::Log, Corruption::Flip, Role::Follower),
            stopped(Part::Log, Corruption::Truncate, Role::Follower),
            running(Part::Log, Corruption::Zero, Role::Leader),
            stopped(Part::Identity, Corruption::Flip, Role::Storage),
            stopped(Part::Identity, Corruption::Truncate, Role::Follower),
            stopped(Part::Config, Corruption::Zero, Role::Gateway),
            stopped(Part::Certificate, Corruption::Flip, Role::Follower),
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
    let mut testbed = Testbed::bootstrap(SCRUB_OFTEN).unwrap();
    let mut failed = Vec::new();
    for seed in &seeds {
        let steps = random_steps(*seed);
        println!("seed {seed}: {steps:?}");
        if let Err(error) = run_scenario(&mut testbed, *seed, &steps) {
            println!("FAILED: seed {seed}: {error:?}");
            println!("again: COFFER_SEED={seed} scripts/check/soak-processes 1");
            failed.push(*seed);
            testbed.clear().unwrap();
        }
    }
    println!("{} passed, {} failed", seeds.len() - failed.len(), failed.len());
    assert!(failed.is_empty(), "seeds {failed:?}");
}
