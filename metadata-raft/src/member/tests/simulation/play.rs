//! Executes one simulation run: starts the group and clients, injects faults, waits for convergence and checks the
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_metadata_core::query;
use coffer_model::hash::Hash;
use coffer_simulation::{Net, NetStats, seeded_runtime};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::administrator::Administrator;
use super::clients::{ADMINISTRATOR, Account, CLIENTS, Client, Record, Roster};
use super::clocks::Clocks;
use super::faults::{self, ActiveFault, Kind, PlannedFault, slow_disks};
use super::group::{Files, Group, HOSTS, MEMBERS};
use super::oracle::{self, Rows};
use super::{CURRENT, Flaw, Simulation};
use crate::storage::codec::{decode_entry, decode_log_id};
use crate::storage::store::{Meta, View, all_rows};
use crate::storage::truncation::LogPolicy;
use crate::storage::types::LogId;

/// Timeout for runs with an injected flaw, which may hang.
const FLAWED_RUN_MAX: Duration = Duration::from_secs(30);
/// Timeout for bootstrap, and for convergence after the last fault.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Short, so that the run continues immediately after bootstrap.
const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The size of a run's workload and fault schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RunSize {
    pub(super) name: &'static str,
    /// Rounds per client.
    pub(super) rounds: usize,
    /// Maximum pause before each round.
    pub(super) think_ms_max: u64,
    pub(super) faults_min: u64,
    pub(super) faults_max: u64,
    /// Maximum duration of a fault, and maximum gap between faults.
    pub(super) lasts_ms_max: u64,
    pub(super) gap_ms_max: u64,
    /// Maximum number of membership changes.
    pub(super) changes_max: u64,
    /// The run's timeout, in simulated time.
    pub(super) time_max: Duration,
    /// Additional clients, which share the hosts and sessions of the first four. If non-zero, every client cross-checks
    /// its answers.
    pub(super) extra_clients: usize,
}

impl RunSize {
    pub(super) const LONG: Self = Self {
        name: "long",
        rounds: 22,
        think_ms_max: 700,
        faults_min: 4,
        faults_max: 12,
        lasts_ms_max: 4000,
        gap_ms_max: 2500,
        changes_max: 2,
        time_max: Duration::from_secs(100),
        extra_clients: 0,
    };
    /// Thousands of cross-checked operations, with faults throughout.
    pub(super) const BUSY: Self = Self {
        name: "busy",
        rounds: 200,
        think_ms_max: 10,
        faults_min: 8,
        faults_max: 14,
        gap_ms_max: 5000,
        time_max: Duration::from_secs(400),
        extra_clients: 28,
        ..Self::LONG
    };
    /// Short enough to run thousands of seeds.
    pub(super) const SHORT: Self = Self {
        name: "short",
        rounds: 5,
        think_ms_max: 300,
        faults_min: 1,
        faults_max: 4,
        lasts_ms_max: 1000,
        gap_ms_max: 400,
        changes_max: 1,
        ..Self::LONG
    };
}

/// The faults and client rounds that shrinking has removed from a run.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Skipped {
    pub(super) faults: BTreeSet<usize>,
    /// Pairs of client and round.
    pub(super) rounds: BTreeSet<(usize, usize)>,
}

#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) seed: u64,
    pub(super) length: RunSize,
    pub(super) kind: Kind,
    pub(super) flaw: Option<Flaw>,
    pub(super) skipped: Skipped,
}

impl Script {
    /// A run with mixed faults.
    pub(super) fn of(seed: u64, length: RunSize) -> Self {
        Self { seed, length, kind: Kind::Mixed, flaw: None, skipped: Skipped::default() }
    }
}

#[derive(Debug)]
pub(super) struct Verdict {
    pub(super) violations: Vec<String>,
    /// Hash of all messages, faults, client records and final rows, for checking determinism.
    pub(super) trace: Hash,
    /// Human-readable event log.
    pub(super) event_log: Vec<String>,
    pub(super) faults: usize,
    pub(super) restarts: usize,
    pub(super) records: usize,
    pub(super) unanswered: usize,
    pub(super) torn: u64,
    pub(super) poisoned: u64,
    pub(super) changes: u64,
    pub(super) purged: usize,
    pub(super) stats: NetStats,
    pub(super) simulated: Duration,
}

/// Runs a future on a seeded runtime whose clock advances only when all tasks are idle.
pub(super) fn in_simulated_time<T>(seed: u64, work: impl Future<Output = T>) -> T {
    let runtime = seeded_runtime(seed).start_paused(true).build().unwrap();
    runtime.block_on(work)
}

/// Installs the thread-local simulation state. The caller must clear it afterwards.
pub(super) fn begin(files: &Files, rng: &mut SeededRng, flaw: Option<Flaw>) -> Arc<Simulation> {
    let net = Net::new(rng.split(), files.channels());
    let faulty = usize::try_from(rng.below(MEMBERS as u64)).unwrap();
    let clocks = Clocks::new(Instant::now(), rng.split(), faulty);
    let simulation = Arc::new(Simulation {
        flaw,
        clocks,
        net,
        hosts: files.hosts(),
        elections: Mutex::new(rng.split()),
        disk: Mutex::new(rng.split()),
        disk_slow_ms: AtomicU64::new(0),
        violations: Mutex::default(),
        previous: Mutex::default(),
    });
    CURRENT.set(Some(Arc::clone(&simulation)));
    simulation
}

/// Runs a script and checks the result.
pub(super) fn play(files: &Files, script: &Script) -> Verdict {
    in_simulated_time(script.seed, async {
        let Script { seed, flaw, .. } = *script;
        let mut rng = SeededRng::of(seed);
        let began = Instant::now();
        let simulation = begin(files, &mut rng, flaw);
        let net = Arc::clone(&simulation.net);
        let policy = log_policy(&mut rng);
        // With an injected flaw, a crashed member would be sent snapshots endlessly, so do not truncate the log.
        let policy = if flaw.is_some() { LogPolicy::STANDARD } else { policy };
        let roster = Roster::new((0..MEMBERS).collect());
        let group = Group::new(files, &net, policy, &roster, rng.split());
        let mut run = Run {
            group,
            net,
            roster,
            records: Vec::new(),
            event_log: Vec::new(),
            began,
            faults: 0,
            changes: 0,
            rows: Rows::new(),
        };
        let run_max = if flaw.is_some() { FLAWED_RUN_MAX } else { script.length.time_max };
        let ended = timeout(run_max, run.go(files, &mut rng, script)).await;
        let mut violations = std::mem::take(&mut *simulation.violations.lock());
        match ended {
            Ok(Ok(())) => {}
            Ok(Err(text)) => violations.push(text),
            Err(_) => violations.push("the run does not end".to_owned()),
        }
        if violations.is_empty() || flaw.is_some() {
            // An injected flaw must be detected by the oracle, not only as a stalled group.
            if !violations.is_empty() {
                run.rows = run.latest_rows();
            }
            violations.extend(oracle::judge(&run.records, &run.rows, &files.cluster));
        }
        run.verdict(violations).await
    })
}

/// Half of the runs truncate the log aggressively, so that lagging members need snapshots.
fn log_policy(rng: &mut SeededRng) -> LogPolicy {
    if rng.below(2) == 0 {
        return LogPolicy::STANDARD;
    }
    LogPolicy {
        entries_max: 10 + rng.below(30),
        kept_entries: rng.below(10),
        check_interval: Duration::from_millis(300),
        ..LogPolicy::STANDARD
    }
}

/// Waits until a member has applied the genesis entry and accepts submissions.
pub(super) async fn formed(group: &Group) -> Result<(), String> {
    let is_formed = |member: usize| {
        let store = group.store(member);
        store.is_some_and(|store| query::genesis(&View::of(store)).unwrap().is_some())
    };
    let formed = async {
        while !(0..MEMBERS).any(is_formed) {
            sleep(BOOTSTRAP_POLL_INTERVAL).await;
        }
    };
    timeout(SETTLE_TIMEOUT, formed).await.map_err(|_| "the group is not formed".to_owned())
}

/// One member's state and log.
struct MemberState {
    applied: Option<LogId>,
    rows: Rows,
    entries: BTreeMap<u64, Vec<u8>>,
}

struct Run {
    group: Group,
    net: Arc<Net>,
    roster: Roster,
    records: Vec<Record>,
    event_log: Vec<String>,
    began: Instant,
    faults: usize,
    changes: u64,
    rows: Rows,
}

impl Run {
    async fn go(
        &mut self,
        files: &Files,
        rng: &mut SeededRng,
        script: &Script,
    ) -> Result<(), String> {
        let account = Arc::new(Account::new(files.cluster));
        let (mut plan_rng, mut client_rng) = (rng.split(), rng.split());
        for member in 0..MEMBERS {
            self.group.start(member).await?;
        }
        let (roster, began) = (&self.roster, self.began);
        let mut client =
            |number, net| Client::new(number, &account, net, roster, client_rng.split(), began);
        let mut first = client(CLIENTS, &self.net);
        let extra_clients = (ADMINISTRATOR + 1..).take(script.length.extra_clients);
        let clients: Vec<Client> =
            (0..CLIENTS).chain(extra_clients).map(|number| client(number, &self.net)).collect();
        formed(&self.group).await?;
        let dir = self.group.dir().to_owned();
        let mut administrator =
            Administrator::open(files, &dir, &self.net, &self.roster, rng.split());
        self.records = first.prepare().await;

        let working: Vec<_> = clients
            .into_iter()
            .enumerate()
            .map(|(number, client)| {
                let rounds = script.skipped.rounds.iter();
                let own = rounds.filter(|(whose, _)| *whose == number).map(|(_, round)| *round);
                tokio::spawn(client.work(script.length, own.collect()))
            })
            .collect();
        let plan = faults::plan(script.kind, &script.length, &mut plan_rng).into_iter();
        let plan = plan.enumerate().filter(|(number, _)| !script.skipped.faults.contains(number));
        self.run_faults(files, &mut administrator, plan.collect()).await?;
        for work in working {
            self.records.extend(work.await.map_err(|error| error.to_string())?);
        }

        self.net.calm();
        slow_disks(0);
        for member in self.group.present() {
            if let Some(fault) = self.group.fault(member) {
                return Err(format!("member {member} stopped unexpectedly: {fault}"));
            }
            self.group.start(member).await?;
        }
        if !first.change_once().await {
            return Err("nothing can be changed once there are no more faults".to_owned());
        }
        let delivered = timeout(SETTLE_TIMEOUT, administrator.close()).await;
        delivered.map_err(|_| "the group does not take an administrator's change".to_owned())??;
        self.stop_removed().await?;
        self.wait_for_convergence().await?;
        for member in self.roster.members() {
            if !first.read_all(member).await {
                return Err(format!("member {member} answers no read once there are no faults"));
            }
        }
        self.records.extend(first.into_records());
        self.wait_for_convergence().await
    }

    /// Waits until all removed members have stopped.
    async fn stop_removed(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let left = self.group.stop_removed();
            if left.is_empty() {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!("members {left:?} were removed but are still running"));
            }
            sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    fn tell(&mut self, text: String) {
        self.event_log.push(format!("{:>6} ms  {text}", self.began.elapsed().as_millis()));
    }

    /// Injects and clears faults according to the plan.
    async fn run_faults(
        &mut self,
        files: &Files,
        administrator: &mut Administrator,
        plan: Vec<(usize, PlannedFault)>,
    ) -> Result<(), String> {
        self.faults = plan.len();
        let began = Instant::now();
        // Active faults by end time; the fault number breaks ties.
        let mut active: BTreeMap<(Duration, usize), ActiveFault> = BTreeMap::new();
        let mut pending = plan.into_iter().peekable();
        loop {
            let next_end = active.first_key_value().map(|((at, _), _)| *at);
            let next_begin = pending.peek().map(|(_, planned)| planned.at);
            match (next_begin, next_end) {
                (None, None) => return Ok(()),
                (Some(at), end) if end.is_none_or(|end| at <= end) => {
                    sleep_until(began + at).await;
                    let Some((number, planned)) = pending.next() else { return Ok(()) };
                    let PlannedFault { fault, duration, .. } = planned;
                    let leader = self.group.leader();
                    self.tell(format!("fault {number}: {fault:?}, member {leader:?} leads"));
                    let active_fault =
                        fault.inject(files, &mut self.group, administrator, &self.net).await?;
                    self.changes += u64::from(matches!(active_fault, ActiveFault::Changed));
                    active.insert((planned.at + duration, number), active_fault);
                }
                (_, Some(at)) => {
                    sleep_until(began + at).await;
                    let Some(((_, number), active_fault)) = active.pop_first() else {
                        return Ok(());
                    };
                    self.tell(format!("fault {number} ends"));
                    active_fault.go(&mut self.group, &self.net).await?;
                }
                (Some(_), None) => {}
            }
        }
    }

    /// Waits until all members have the same log and the same state.
    async fn wait_for_convergence(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let differs = match self.compare() {
                Ok(rows) => {
                    self.rows = rows;
                    return Ok(());
                }
                Err(differs) => differs,
            };
            if Instant::now() > deadline {
                return Err(differs);
            }
            sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    /// The members' rows, if they all agree.
    fn compare(&self) -> Result<Rows, String> {
        let mut members = self.roster.members().into_iter();
        let first = self.member_state(members.next().unwrap_or(0))?;
        for member in members {
            let state = self.member_state(member)?;
            if state.applied != first.applied {
                return Err(format!("member {member} has not applied what others have"));
            }
            if state.rows != first.rows {
                return Err(format!("member {member} has another state than others"));
            }
            // Members truncate independently, so compare only common entries.
            let differs = |(index, entry): (&u64, &Vec<u8>)| {
                first.entries.get(index).is_some_and(|other| other != entry)
            };
            if state.entries.iter().any(differs) {
                return Err(format!("member {member} has another log than others"));
            }
        }
        Ok(first.rows)
    }

    /// The rows of the running member that has applied the most.
    fn latest_rows(&self) -> Rows {
        let stores = (0..HOSTS).filter_map(|member| self.group.store(member));
        let views = stores.map(View::of).map(|view| {
            let applied = view.meta(Meta::Applied, decode_log_id).unwrap().flatten();
            (applied, view)
        });
        let latest = views.max_by_key(|(applied, _)| *applied);
        latest.map(|(_, view)| all_rows(&view)).unwrap_or_default()
    }

    fn member_state(&self, member: usize) -> Result<MemberState, String> {
        if let Some(fault) = self.group.fault(member) {
            return Err(format!("member {member} stopped unexpectedly: {fault}"));
        }
        let store = self.group.store(member).ok_or(format!("member {member} is down"))?;
        let view = View::of(store);
        let entries = store.entries(0, u64::MAX, usize::MAX).unwrap().into_iter();
        Ok(MemberState {
            applied: view.meta(Meta::Applied, decode_log_id).unwrap().flatten(),
            rows: all_rows(&view),
            entries: entries
                .map(|bytes| (decode_entry(bytes.clone()).unwrap().log_id.index, bytes))
                .collect(),
        })
    }

    async fn verdict(self, violations: Vec<String>) -> Verdict {
        let is_unanswered = |record: &&Record| matches!(record, Record::Write { answer: None, .. });
        let mut trace = format!("{:?}{:?}{:?}", self.event_log, self.records, self.rows);
        trace.push_str(&self.net.trace().to_string());
        let mut event_log = self.event_log;
        event_log.extend(self.records.iter().map(Record::tell));
        let verdict = Verdict {
            violations,
            trace: Hash::of("simulation", trace.as_bytes()),
            event_log,
            torn: self.group.torn,
            poisoned: self.group.poisoned,
            changes: self.changes,
            purged: oracle::purges(&self.rows).len(),
            faults: self.faults,
            restarts: self.group.restarts(),
            records: self.records.len(),
            unanswered: self.records.iter().filter(is_unanswered).count(),
            stats: self.net.stats(),
            simulated: self.began.elapsed(),
        };
        self.group.end().await;
        CURRENT.set(None);
        verdict
    }
}
