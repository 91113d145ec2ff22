//! One simulation run: starts nodes and users, injects faults, waits for convergence and checks the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coffer_history::Numbers;
use coffer_metadata_core::Command;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::log::SystemOp;
use coffer_model::order::{Decision, Order};
use coffer_simulation::{Host, Met, Net, Weather, seeded_runtime};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::BEGAN;
use super::nodes::{Files, NODES, Nodes};
use super::users::User;
use super::world::{MEMBERS, World};
use crate::kit::administrator;
use crate::store::platter::Fault as DiskFault;

const USERS: usize = 2;
/// How long deleted files are kept.
const RETENTION_MS: u64 = 2000;
/// The interval at which log time advances and expired files are purged.
const TICK: Duration = Duration::from_millis(500);
/// Deadline for convergence after the last fault: receipts expire, reconciliation runs twice and garbage is collected.
const SETTLE_MAX: Duration = Duration::from_secs(60);
/// The interval of the convergence check.
const SETTLE_LOOK: Duration = Duration::from_secs(1);
const RUN_MAX: Duration = Duration::from_secs(300);
/// One in this many runs includes a metadata rollback.
const SET_BACK_EVERY: u64 = 4;
/// The duration of a rollback: long enough for receipts to expire, and for a node that trusted the members to delete
/// everything.
const SET_BACK_FOR: Duration = Duration::from_secs(40);
/// The number of log entries after bootstrap.
const FIRST_ENTRIES: usize = 2;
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
    Part {
        node: usize,
        members: bool,
        siblings: bool,
        both_ways: bool,
        cut: bool,
    },
    Weather(Weather),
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
struct Planned {
    at: Duration,
    lasts: Duration,
    fault: Fault,
}

fn some_nodes(numbers: &mut Numbers, least: u64) -> BTreeSet<usize> {
    let count = least + numbers.below(NODES as u64 + 1 - least);
    let mut nodes = BTreeSet::new();
    while (nodes.len() as u64) < count {
        nodes.insert(usize::try_from(numbers.below(NODES as u64)).unwrap());
    }
    nodes
}

fn plan(length: &Length, numbers: &mut Numbers) -> Vec<Planned> {
    let ms = Duration::from_millis;
    let mut at = ms(300);
    let count = 1 + numbers.below(length.faults_max);
    (0..count)
        .map(|_| {
            at += ms(numbers.below(length.gap_ms_max));
            let lasts = ms(50 + numbers.below(length.lasts_ms_max));
            Planned { at, lasts, fault: fault(numbers) }
        })
        .collect()
}

fn fault(numbers: &mut Numbers) -> Fault {
    let node = usize::try_from(numbers.below(NODES as u64)).unwrap();
    let member = usize::try_from(numbers.below(MEMBERS as u64)).unwrap();
    let mut coin = || numbers.below(2) == 0;
    let (one, other, third) = (coin(), coin(), coin());
    match numbers.below(16) {
        0..4 => Fault::Crash { nodes: BTreeSet::from([node]), power_fails: one },
        4 => Fault::Crash { nodes: some_nodes(numbers, 2), power_fails: one },
        5..8 => Fault::Part {
            node,
            members: one || !other,
            siblings: other,
            both_ways: third,
            cut: one,
        },
        8 => Fault::Weather(Weather {
            lost: numbers.below(150),
            reset: numbers.below(50),
            doubled: numbers.below(200),
            slow: numbers.below(300),
            slow_ms: 1 + numbers.below(1500),
        }),
        9..12 => {
            let how = match numbers.below(6) {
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
        _ => Fault::Layout(some_nodes(numbers, LAYOUT_NODES_MIN)),
    }
}

/// An active fault, with what is needed to undo it.
enum Present {
    Crashed(BTreeSet<usize>),
    Parted(Vec<(Host, Host)>),
    Weather,
    DiskFails(usize),
    Behind(usize),
    MemberDown(usize),
    Changed,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) seed: u64,
    pub(super) length: Length,
    /// Faults to skip, for shrinking a failure.
    pub(super) left_out: BTreeSet<usize>,
}

/// The result of a run.
#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) wrong: Vec<String>,
    pub(super) trace: Hash,
    pub(super) story: Vec<String>,
    pub(super) faults: usize,
    pub(super) restarts: usize,
    pub(super) poisoned: usize,
    pub(super) committed: u64,
    pub(super) needed: usize,
    pub(super) met: Met,
    /// The time from the last fault to convergence.
    pub(super) settled: Duration,
}

pub(super) fn play(files: &Arc<Files>, script: &Script) -> Verdict {
    let runtime = seeded_runtime(script.seed).start_paused(true).build().unwrap();
    let verdict = runtime.block_on(async {
        BEGAN.set(Some(Instant::now()));
        let mut numbers = Numbers::of(script.seed);
        let net = Net::new(numbers.split(), files.peers());
        let first = files.storage_nodes(&some_nodes(&mut numbers, LAYOUT_NODES_MIN));
        let descriptor = files.descriptor.clone();
        let world = World::new(files.cluster, descriptor, &files.signed, &first);
        let nodes = Nodes::new(files, &net, &world, numbers.split());
        let mut run = Run {
            files: Arc::clone(files),
            world,
            nodes,
            net,
            began: Instant::now(),
            story: Vec::new(),
            faults: 0,
            committed: 0,
            settled: Duration::ZERO,
        };
        let mut wrong = match timeout(RUN_MAX, run.go(script, &mut numbers)).await {
            Ok(Ok(())) => Vec::new(),
            Ok(Err(text)) => vec![text],
            Err(_) => vec!["the run does not end".to_owned()],
        };
        wrong.extend(run.nodes.endangered());
        let verdict = run.verdict(wrong);
        BEGAN.set(None);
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
    story: Vec<String>,
    faults: usize,
    committed: u64,
    settled: Duration,
}

impl Run {
    async fn go(&mut self, script: &Script, numbers: &mut Numbers) -> Result<(), String> {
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
                sleep(TICK).await;
            }
        });
        let mut user_numbers = numbers.split();
        let working: Vec<_> = (0..USERS)
            .map(|number| {
                let mut user = User::new(number, &self.world, &self.net, user_numbers.split());
                user.register();
                tokio::spawn(user.work(script.length.rounds, script.length.think_ms_max))
            })
            .collect();
        let all = plan(&script.length, &mut numbers.split());
        let some = all.into_iter().enumerate();
        let some = some.filter(|(number, _)| !script.left_out.contains(number)).collect();
        self.disturb(some).await?;
        for work in working {
            self.committed += work.await.map_err(|error| error.to_string())?.committed;
        }
        self.net.calm();
        if script.seed.is_multiple_of(SET_BACK_EVERY) {
            self.set_back(&mut numbers.split()).await?;
        }
        let settled = self.settle().await;
        ticks.abort();
        settled
    }

    /// Rolls the members back to older or empty volumes while nodes restart. No chunk that the newest log references
    /// may be deleted before that log returns.
    async fn set_back(&mut self, numbers: &mut Numbers) -> Result<(), String> {
        // Let the nodes see the current log.
        sleep(Duration::from_secs(5)).await;
        let own = self.nodes.own();
        let newest = self.world.log_length();
        let older = FIRST_ENTRIES as u64 + numbers.below((newest - FIRST_ENTRIES) as u64);
        let entries = match numbers.below(2) {
            0 => FIRST_ENTRIES,
            _ => usize::try_from(older).unwrap(),
        };
        self.tell(&format!("the members have {entries} of {newest} entries"));
        self.world.set_back(entries);
        // A user keeps committing, so the new log and feed may outgrow the lost ones.
        let mut user = User::new(USERS, &self.world, &self.net, numbers.split());
        user.register();
        user.pretend(usize::try_from(numbers.below(60)).unwrap());
        let end = Instant::now() + SET_BACK_FOR;
        while Instant::now() < end {
            sleep(Duration::from_millis(1000 + numbers.below(9000))).await;
            let node = usize::try_from(numbers.below(NODES as u64)).unwrap();
            self.tell(&format!("node {node} is started anew"));
            self.nodes.crash(node, false);
            self.nodes.start(node).await?;
            if let Some(wrong) = self.nodes.forgotten(&own).into_iter().next() {
                return Err(wrong);
            }
        }
        self.tell(&format!("the members have all {newest} entries again"));
        self.world.bring_back();
        Ok(())
    }

    fn tell(&mut self, text: &str) {
        self.story.push(format!("{:>6} ms  {text}", self.began.elapsed().as_millis()));
    }

    /// Injects and clears the faults on schedule.
    async fn disturb(&mut self, plan: Vec<(usize, Planned)>) -> Result<(), String> {
        self.faults = plan.len();
        let began = Instant::now();
        let mut going: BTreeMap<(Duration, usize), Present> = BTreeMap::new();
        let mut coming = plan.into_iter().peekable();
        loop {
            let next_end = going.first_key_value().map(|((at, _), _)| *at);
            let next_begin = coming.peek().map(|(_, planned)| planned.at);
            let begins = match (next_begin, next_end) {
                (None, None) => return Ok(()),
                (Some(begin), end) => end.is_none_or(|end| begin <= end),
                (None, Some(_)) => false,
            };
            if begins && let Some((number, Planned { at, lasts, fault })) = coming.next() {
                sleep_until(began + at).await;
                self.tell(&format!("fault {number}: {fault:?}"));
                let present = self.come(fault);
                going.insert((at + lasts, number), present);
            } else if let Some(((at, number), present)) = going.pop_first() {
                sleep_until(began + at).await;
                self.tell(&format!("fault {number} ends"));
                self.leave(present).await?;
            }
            if let Some(wrong) = self.nodes.endangered().into_iter().next() {
                return Err(wrong);
            }
        }
    }

    fn come(&mut self, fault: Fault) -> Present {
        match fault {
            Fault::Crash { nodes, power_fails } => {
                for node in &nodes {
                    self.nodes.crash(*node, power_fails);
                }
                Present::Crashed(nodes)
            }
            Fault::Part { node, members, siblings, both_ways, cut } => {
                let own = Host::Node(node);
                let mut others: Vec<Host> = Vec::new();
                if members {
                    others.extend((0..MEMBERS).map(Host::Member));
                }
                if siblings {
                    others.extend((0..NODES).filter(|other| *other != node).map(Host::Node));
                }
                let mut ways: Vec<(Host, Host)> = others.iter().map(|it| (own, *it)).collect();
                if both_ways {
                    ways.extend(others.iter().map(|it| (*it, own)));
                }
                self.net.block(&ways, cut);
                Present::Parted(ways)
            }
            Fault::Weather(weather) => {
                self.net.set_weather(weather);
                Present::Weather
            }
            Fault::Disk { node, how } => {
                self.nodes.fail_disk(node, how);
                Present::DiskFails(node)
            }
            Fault::Behind(member) => {
                self.world.set_behind(member, true);
                Present::Behind(member)
            }
            Fault::MemberDown(member) => {
                self.nodes.stop_member(member);
                Present::MemberDown(member)
            }
            Fault::Layout(nodes) => {
                self.world.change_layout(&self.files.storage_nodes(&nodes));
                Present::Changed
            }
        }
    }

    async fn leave(&mut self, present: Present) -> Result<(), String> {
        match present {
            Present::Crashed(nodes) => {
                for node in nodes {
                    // A node with a failing disk may not start. It is restarted when that fault ends.
                    let started = self.nodes.start(node).await;
                    if !self.nodes.disk_fails(node) {
                        started?;
                    }
                }
            }
            Present::Parted(ways) => self.net.unblock(&ways),
            Present::Weather => self.net.set_weather(Weather::default()),
            Present::DiskFails(node) => self.nodes.mend_disk(node).await?,
            Present::Behind(member) => self.world.set_behind(member, false),
            Present::MemberDown(member) => self.nodes.start_member(member),
            Present::Changed => {}
        }
        Ok(())
    }

    /// Waits until every needed chunk is fully replicated and all garbage is gone.
    async fn settle(&mut self) -> Result<(), String> {
        let began = Instant::now();
        loop {
            if let Some(wrong) = self.nodes.endangered().into_iter().next() {
                return Err(wrong);
            }
            let amiss = self.nodes.complete();
            self.settled = began.elapsed();
            match amiss {
                Ok(()) => return Ok(()),
                Err(amiss) if self.settled > SETTLE_MAX => return Err(amiss),
                Err(_) => sleep(SETTLE_LOOK).await,
            }
        }
    }

    fn verdict(self, wrong: Vec<String>) -> Verdict {
        let needed = self.world.needed();
        let trace = format!("{:?}{needed:?}{:?}", self.story, self.settled);
        let trace = encode(&(trace, self.net.trace(), self.committed));
        let verdict = Verdict {
            wrong,
            trace: Hash::of("simulation", &trace),
            story: self.story,
            faults: self.faults,
            restarts: self.nodes.restarts(),
            poisoned: self.nodes.poisoned,
            committed: self.committed,
            needed: needed.len(),
            met: self.net.met(),
            settled: self.settled,
        };
        self.nodes.end();
        verdict
    }
}
