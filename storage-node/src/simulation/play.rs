//! One simulation run: starts nodes and users, injects faults, waits for convergence and checks the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_metadata_core::Command;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::log::SystemOp;
use coffer_model::order::{Decision, Order};
use coffer_simulation::{FaultRates, Host, Net, NetStats, seeded_runtime};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::START_TIME;
use super::nodes::{Files, NODES, Nodes};
use super::users::User;
use super::world::{MEMBERS, World};
use crate::kit::administrator;
use crate::store::platter::Fault as DiskFault;

const USERS: usize = 2;
/// How long deleted files are kept.
const RETENTION_MS: u64 = 2000;
/// The interval at which log time advances and expired files are purged.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Deadline for convergence after the last fault: receipts expire, reconciliation runs twice and garbage is collected.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of the convergence check.
const CONVERGENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
/// One in this many runs includes a metadata rollback.
const ROLLBACK_EVERY: u64 = 4;
/// The duration of a rollback: long enough for receipts to expire, and for a node that trusted the members to delete
/// everything.
const ROLLBACK_DURATION: Duration = Duration::from_secs(40);
/// The number of log entries after bootstrap.
const BOOTSTRAP_ENTRIES: usize = 2;
/// The minimum number of nodes in a layout.
const LAYOUT_NODES_MIN: u64 = 3;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Length {
    pub(super) rounds: usize,
    pub(super) think_ms_max: u64,
    pub(super) faults_max: u64,
    pub(super) lasts_ms_max: u64,
    pub(super) gap_ms_max: u64,
}

impl Length {
    pub(super) const SHORT: Self =
        Self { rounds: 8, think_ms_max: 700, faults_max: 5, lasts_ms_max: 3000, gap_ms_max: 1500 };
    pub(super) const LONG: Self = Self {
        rounds: 40,
        think_ms_max: 1500,
        faults_max: 25,
        lasts_ms_max: 8000,
        gap_ms_max: 3000,
    };
}

#[derive(Clone, Debug)]
enum Fault {
    /// Nodes crash, optionally with a power failure.
    Crash {
        nodes: BTreeSet<usize>,
        power_fails: bool,
    },
    /// Partitions a node from the members, its siblings or both, in one or both directions.
    Partition {
        node: usize,
        members: bool,
        siblings: bool,
        both_ways: bool,
        cut: bool,
    },
    FaultRates(FaultRates),
    Disk {
        node: usize,
        how: DiskFault,
    },
    /// A member is cut off from the group.
    Behind(usize),
    MemberDown(usize),
    /// A new layout over these nodes.
    Layout(BTreeSet<usize>),
}

#[derive(Clone, Debug)]
struct PlannedFault {
    at: Duration,
    duration: Duration,
    fault: Fault,
}

fn random_nodes(rng: &mut SeededRng, min_count: u64) -> BTreeSet<usize> {
    let count = min_count + rng.below(NODES as u64 + 1 - min_count);
    let mut nodes = BTreeSet::new();
    while (nodes.len() as u64) < count {
        nodes.insert(usize::try_from(rng.below(NODES as u64)).unwrap());
    }
    nodes
}

fn plan(length: &Length, rng: &mut SeededRng) -> Vec<PlannedFault> {
    let ms = Duration::from_millis;
    let mut at = ms(300);
    let count = 1 + rng.below(length.faults_max);
    (0..count)
        .map(|_| {
            at += ms(rng.below(length.gap_ms_max));
            let duration = ms(50 + rng.below(length.lasts_ms_max));
            PlannedFault { at, duration, fault: fault(rng) }
        })
        .collect()
}

fn fault(rng: &mut SeededRng) -> Fault {
    let node = usize::try_from(rng.below(NODES as u64)).unwrap();
    let member = usize::try_from(rng.below(MEMBERS as u64)).unwrap();
    let mut coin = || rng.below(2) == 0;
    let (one, other, third) = (coin(), coin(), coin());
    match rng.below(16) {
        0..4 => Fault::Crash { nodes: BTreeSet::from([node]), power_fails: one },
        4 => Fault::Crash { nodes: random_nodes(rng, 2), power_fails: one },
        5..8 => Fault::Partition {
            node,
            members: one || !other,
            siblings: other,
            both_ways: third,
            cut: one,
        },
        8 => Fault::FaultRates(FaultRates {
            lost: rng.below(150),
            reset: rng.below(50),
            doubled: rng.below(200),
            slow: rng.below(300),
            slow_ms: 1 + rng.below(1500),
        }),
        9..12 => {
            let how = match rng.below(6) {
                0 => DiskFault::Write,
                1 => DiskFault::WriteReported,
                2 => DiskFault::Sync,
                3 => DiskFault::SyncReported,
                _ => DiskFault::Full,
            };
            Fault::Disk { node, how }
        }
        12 => Fault::Behind(member),
        13 => Fault::MemberDown(member),
        _ => Fault::Layout(random_nodes(rng, LAYOUT_NODES_MIN)),
    }
}

/// An injected fault that is still active, with the data needed to undo it.
enum ActiveFault {
    Crashed(BTreeSet<usize>),
    Partitioned(Vec<(Host, Host)>),
    FaultRates,
    DiskFails(usize),
    Behind(usize),
    MemberDown(usize),
    Changed,
}

#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) seed: u64,
    pub(super) length: Length,
    /// Faults to skip, for shrinking a failure.
    pub(super) skipped: BTreeSet<usize>,
}

#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) violations: Vec<String>,
    pub(super) trace: Hash,
    pub(super) events: Vec<String>,
    pub(super) faults: usize,
    pub(super) restarts: usize,
    pub(super) poisoned: usize,
    pub(super) committed: u64,
    pub(super) needed: usize,
    pub(super) stats: NetStats,
    /// The time from the last fault to convergence.
    pub(super) settled: Duration,
}

pub(super) fn play(files: &Arc<Files>, script: &Script) -> Verdict {
    let runtime = seeded_runtime(script.seed).start_paused(true).build().unwrap();
    let verdict = runtime.block_on(async {
        START_TIME.set(Some(Instant::now()));
        let mut rng = SeededRng::of(script.seed);
        let net = Net::new(rng.split(), files.peers());
        let first = files.storage_nodes(&random_nodes(&mut rng, LAYOUT_NODES_MIN));
        let descriptor = files.descriptor.clone();
        let world = World::new(files.cluster, descriptor, &files.signed, &first);
        let nodes = Nodes::new(files, &net, &world, rng.split());
        let mut run = Run {
            files: Arc::clone(files),
            world,
            nodes,
            net,
            began: Instant::now(),
            events: Vec::new(),
            faults: 0,
            committed: 0,
            settled: Duration::ZERO,
        };
        let mut violations = match timeout(RUN_TIMEOUT, run.execute(script, &mut rng)).await {
            Ok(Ok(())) => Vec::new(),
            Ok(Err(text)) => vec![text],
            Err(_) => vec!["the run does not end".to_owned()],
        };
        violations.extend(run.nodes.under_replicated());
        let verdict = run.verdict(violations);
        START_TIME.set(None);
        verdict
    });
    drop(runtime);
    files.close_stores();
    verdict
}

struct Run {
    files: Arc<Files>,
    world: Arc<World>,
    nodes: Nodes,
    net: Arc<Net>,
    began: Instant,
    events: Vec<String>,
    faults: usize,
    committed: u64,
    settled: Duration,
}

impl Run {
    async fn execute(&mut self, script: &Script, rng: &mut SeededRng) -> Result<(), String> {
        for node in 0..NODES {
            self.nodes.start(node).await?;
        }
        let order = Order { number: 1, what: Decision::Retention { ms: RETENTION_MS } };
        let (order, signatures) = order.sign(&self.world.cluster, &[&administrator()]);
        self.world.propose(Command::System(SystemOp::Order { order, signatures }));
        // Wait until the nodes know log time and the layout.
        sleep(Duration::from_secs(2)).await;
        let world = Arc::clone(&self.world);
        let ticks = tokio::spawn(async move {
            loop {
                world.tick();
                world.purge();
                sleep(TICK_INTERVAL).await;
            }
        });
        let mut user_rng = rng.split();
        let working: Vec<_> = (0..USERS)
            .map(|number| {
                let mut user = User::new(number, &self.world, &self.net, user_rng.split());
                user.register();
                tokio::spawn(user.work(script.length.rounds, script.length.think_ms_max))
            })
            .collect();
        let all = plan(&script.length, &mut rng.split());
        let selected = all.into_iter().enumerate();
        let selected = selected.filter(|(number, _)| !script.skipped.contains(number)).collect();
        self.run_faults(selected).await?;
        for work in working {
            self.committed += work.await.map_err(|error| error.to_string())?.committed;
        }
        self.net.calm();
        if script.seed.is_multiple_of(ROLLBACK_EVERY) {
            self.roll_back(&mut rng.split()).await?;
        }
        let settled = self.settle().await;
        ticks.abort();
        settled
    }

    /// Rolls the members back to older or empty volumes while nodes restart. No chunk that the newest log references
    /// may be deleted before that log returns.
    async fn roll_back(&mut self, rng: &mut SeededRng) -> Result<(), String> {
        // Let the nodes see the current log.
        sleep(Duration::from_secs(5)).await;
        let assigned_replicas = self.nodes.assigned_replicas();
        let newest = self.world.log_length();
        let older = BOOTSTRAP_ENTRIES as u64 + rng.below((newest - BOOTSTRAP_ENTRIES) as u64);
        let entries = match rng.below(2) {
            0 => BOOTSTRAP_ENTRIES,
            _ => usize::try_from(older).unwrap(),
        };
        self.log_event(&format!("the members have {entries} of {newest} entries"));
        self.world.roll_back(entries);
        // A user keeps committing, so the new log and feed may outgrow the lost ones.
        let mut user = User::new(USERS, &self.world, &self.net, rng.split());
        user.register();
        user.commit_without_chunks(usize::try_from(rng.below(60)).unwrap());
        let end = Instant::now() + ROLLBACK_DURATION;
        while Instant::now() < end {
            sleep(Duration::from_millis(1000 + rng.below(9000))).await;
            let node = usize::try_from(rng.below(NODES as u64)).unwrap();
            self.log_event(&format!("node {node} is started anew"));
            self.nodes.crash(node, false);
            self.nodes.start(node).await?;
            if let Some(violation) = self.nodes.lost_replicas(&assigned_replicas).into_iter().next()
            {
                return Err(violation);
            }
        }
        self.log_event(&format!("the members have all {newest} entries again"));
        self.world.undo_rollback();
        Ok(())
    }

    fn log_event(&mut self, text: &str) {
        self.events.push(format!("{:>6} ms  {text}", self.began.elapsed().as_millis()));
    }

    /// Injects and clears the faults on schedule.
    async fn run_faults(&mut self, plan: Vec<(usize, PlannedFault)>) -> Result<(), String> {
        self.faults = plan.len();
        let began = Instant::now();
        let mut active: BTreeMap<(Duration, usize), ActiveFault> = BTreeMap::new();
        let mut pending = plan.into_iter().peekable();
        loop {
            let next_end = active.first_key_value().map(|((at, _), _)| *at);
            let next_begin = pending.peek().map(|(_, planned)| planned.at);
            let begins = match (next_begin, next_end) {
                (None, None) => return Ok(()),
                (Some(begin), end) => end.is_none_or(|end| begin <= end),
                (None, Some(_)) => false,
            };
            if begins && let Some((number, PlannedFault { at, duration, fault })) = pending.next() {
                sleep_until(began + at).await;
                self.log_event(&format!("fault {number}: {fault:?}"));
                let active_fault = self.inject(fault);
                active.insert((at + duration, number), active_fault);
            } else if let Some(((at, number), active_fault)) = active.pop_first() {
                sleep_until(began + at).await;
                self.log_event(&format!("fault {number} ends"));
                self.clear(active_fault).await?;
            }
            if let Some(violation) = self.nodes.under_replicated().into_iter().next() {
                return Err(violation);
            }
        }
    }

    fn inject(&mut self, fault: Fault) -> ActiveFault {
        match fault {
            Fault::Crash { nodes, power_fails } => {
                for node in &nodes {
                    self.nodes.crash(*node, power_fails);
                }
                ActiveFault::Crashed(nodes)
            }
            Fault::Partition { node, members, siblings, both_ways, cut } => {
                let host = Host::Node(node);
                let mut others: Vec<Host> = Vec::new();
                if members {
                    others.extend((0..MEMBERS).map(Host::Member));
                }
                if siblings {
                    others.extend((0..NODES).filter(|other| *other != node).map(Host::Node));
                }
                let mut links: Vec<(Host, Host)> = others.iter().map(|it| (host, *it)).collect();
                if both_ways {
                    links.extend(others.iter().map(|it| (*it, host)));
                }
                self.net.block(&links, cut);
                ActiveFault::Partitioned(links)
            }
            Fault::FaultRates(rates) => {
                self.net.set_fault_rates(rates);
                ActiveFault::FaultRates
            }
            Fault::Disk { node, how } => {
                self.nodes.fail_disk(node, how);
                ActiveFault::DiskFails(node)
            }
            Fault::Behind(member) => {
                self.world.set_behind(member, true);
                ActiveFault::Behind(member)
            }
            Fault::MemberDown(member) => {
                self.nodes.stop_member(member);
                ActiveFault::MemberDown(member)
            }
            Fault::Layout(nodes) => {
                self.world.change_layout(&self.files.storage_nodes(&nodes));
                ActiveFault::Changed
            }
        }
    }

    async fn clear(&mut self, active_fault: ActiveFault) -> Result<(), String> {
        match active_fault {
            ActiveFault::Crashed(nodes) => {
                for node in nodes {
                    // A node with a failing disk may not start. It is restarted when that fault ends.
                    let started = self.nodes.start(node).await;
                    if !self.nodes.disk_fails(node) {
                        started?;
                    }
                }
            }
            ActiveFault::Partitioned(links) => self.net.unblock(&links),
            ActiveFault::FaultRates => self.net.set_fault_rates(FaultRates::default()),
            ActiveFault::DiskFails(node) => self.nodes.repair_disk(node).await?,
            ActiveFault::Behind(member) => self.world.set_behind(member, false),
            ActiveFault::MemberDown(member) => self.nodes.start_member(member),
            ActiveFault::Changed => {}
        }
        Ok(())
    }

    /// Waits until every needed chunk is fully replicated and all garbage is gone.
    async fn settle(&mut self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            if let Some(violation) = self.nodes.under_replicated().into_iter().next() {
                return Err(violation);
            }
            let problem = self.nodes.complete();
            self.settled = began.elapsed();
            match problem {
                Ok(()) => return Ok(()),
                Err(problem) if self.settled > CONVERGENCE_TIMEOUT => return Err(problem),
                Err(_) => sleep(CONVERGENCE_POLL_INTERVAL).await,
            }
        }
    }

    fn verdict(self, violations: Vec<String>) -> Verdict {
        let needed = self.world.needed();
        let trace = format!("{:?}{needed:?}{:?}", self.events, self.settled);
        let trace = encode(&(trace, self.net.trace(), self.committed));
        let verdict = Verdict {
            violations,
            trace: Hash::of("simulation", &trace),
            events: self.events,
            faults: self.faults,
            restarts: self.nodes.restarts(),
            poisoned: self.nodes.poisoned,
            committed: self.committed,
            needed: needed.len(),
            stats: self.net.stats(),
            settled: self.settled,
        };
        self.nodes.end();
        verdict
    }
}
