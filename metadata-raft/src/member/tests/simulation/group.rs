//! Starts, crashes and restarts simulated members.
//!
//! A crash copies the member's files at that instant, and the next start uses the copy. Connections break and calls in
//! flight end; whatever the dead member's tasks still do has no effect. Unsynced data is lost, kept, or torn at an
//! arbitrary byte ([`Tail`]).
//!
//! Spare hosts allow new members to join.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_model::descriptor::{Descriptor, Member as Listed};
use coffer_model::id::{ClusterId, MemberId};
use coffer_service::tls::identity::ProcessIdentity;
use coffer_service::tls::process_id::ProcessId;
use coffer_simulation::{Host, Net, copy_dir, work_dir};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::clients::{ADMINISTRATOR, Roster};
use super::{Flaw, has_flaw, pause};
use crate::config::{Config, Timing};
use crate::member::tests::kit::TestGroup;
use crate::member::{Opened, Running};
use crate::storage::store::{Store, WriteFault};
use crate::storage::truncation::LogPolicy;

/// Initial number of members.
pub(super) const MEMBERS: usize = 3;
/// Total number of hosts, including spare and removed members.
pub(super) const HOSTS: usize = MEMBERS + 2;
/// How long a member may take to start, in simulated time.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum delay between a disk failure and the member's exit.
const EXIT_DELAY_MS_MAX: u64 = 150;

tokio::task_local! {
    /// The host being started, and the token that is cancelled when it crashes.
    static STARTING: (Host, CancellationToken);
}

/// The host that the current task is starting, if any.
pub(super) fn starting() -> Option<(Host, CancellationToken)> {
    STARTING.try_with(Clone::clone).ok()
}

/// The files of a group that has never run, as a template for many runs.
pub(super) struct Files {
    _group: TestGroup,
    pub(super) cluster: ClusterId,
    pub(super) descriptor: Descriptor,
    configs: Vec<Config>,
    /// All potential members, by host index.
    pub(super) listed: Vec<Listed>,
    pub(super) members: Vec<(MemberId, ProcessId)>,
}

impl Files {
    pub(super) fn prepared() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut group = runtime.block_on(TestGroup::prepared(MEMBERS));
        let mut listed = group.descriptor.members.clone();
        for _ in MEMBERS..HOSTS {
            listed.push(runtime.block_on(group.new_member()));
        }
        group.next_descriptor(|next| next.members = listed.clone());
        let mut hosts: Vec<(Listed, Config)> =
            listed.into_iter().zip(group.configs.clone()).collect();
        for (_, config) in &hosts {
            // Creating a store's column families is slow, so do it once for all runs.
            drop(Opened::open(config).unwrap());
        }
        // IDs break ties in elections, so order hosts by ID to keep runs deterministic.
        hosts[..MEMBERS].sort_by_key(|(member, _)| member.id);
        hosts[MEMBERS..].sort_by_key(|(member, _)| member.id);
        let (listed, mut configs): (Vec<Listed>, Vec<Config>) = hosts.into_iter().unzip();
        for (number, config) in configs.iter_mut().enumerate() {
            config.bootstrap = number == 0;
            config.successors = None;
            config.timing = Timing::STANDARD;
        }
        let peer = |config: &Config| ProcessIdentity::recorded(&config.data_dir).unwrap();
        let members = listed.iter().zip(&configs).map(|(it, config)| (it.id, peer(config)));
        Self {
            cluster: group.id,
            descriptor: group.descriptor.clone(),
            members: members.collect(),
            _group: group,
            configs,
            listed,
        }
    }
}

impl Files {
    pub(super) fn with_timing(mut self, timing: Timing) -> Self {
        self.configs.iter_mut().for_each(|config| config.timing = timing);
        self
    }

    pub(super) fn hosts(&self) -> BTreeMap<MemberId, Host> {
        let members = self.members.iter().enumerate();
        members.map(|(number, (id, _))| (*id, Host::Member(number))).collect()
    }

    /// The certificate identity of each host.
    pub(super) fn channels(&self) -> BTreeMap<Host, ProcessId> {
        let gateway = ProcessId::new("gateway", [9; 16]).unwrap();
        let clients = (0..=ADMINISTRATOR).map(|number| (Host::Client(number), gateway.clone()));
        let members = self.members.iter().enumerate();
        members
            .map(|(number, (_, peer))| (Host::Member(number), peer.clone()))
            .chain(clients)
            .collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HostState {
    Free,
    Occupied,
    /// The member lost its volume or was removed.
    Retired,
}

struct Member {
    config: Config,
    state: HostState,
    running: Option<Running>,
    alive: CancellationToken,
    starts: usize,
}

/// How much of the unsynced write-ahead log survives a crash.
#[derive(Clone, Copy, Debug)]
enum Tail {
    Nothing,
    Everything,
    /// The unsynced part of the log is truncated or zeroed at an offset derived from this number.
    Part(u64),
}

impl Tail {
    fn draw(rng: &mut SeededRng) -> Self {
        let (roll, end) = (rng.below(3), rng.next_number());
        match roll {
            0 => Self::Nothing,
            1 => Self::Everything,
            _ => Self::Part(end),
        }
    }
}

/// The members of one run.
pub(super) struct Group {
    dir: TempDir,
    net: Arc<Net>,
    policy: LogPolicy,
    roster: Roster,
    rng: SeededRng,
    members: Vec<Member>,
    cleanup_tasks: Vec<JoinHandle<()>>,
    /// Number of crashes that tore the write-ahead log.
    pub(super) torn: u64,
    /// Number of exits caused by disk failures.
    pub(super) poisoned: u64,
}

impl Group {
    pub(super) fn new(
        files: &Files,
        net: &Arc<Net>,
        policy: LogPolicy,
        roster: &Roster,
        rng: SeededRng,
    ) -> Self {
        let dir = work_dir();
        let members = files.configs.iter().enumerate().map(|(number, config)| {
            let data_dir = volume(dir.path(), number, 0);
            let state = if number < MEMBERS { HostState::Occupied } else { HostState::Free };
            if state == HostState::Occupied {
                copy_dir(&config.data_dir, &data_dir);
            }
            let config = Config { data_dir, ..config.clone() };
            Member { config, state, running: None, alive: CancellationToken::new(), starts: 0 }
        });
        Self {
            members: members.collect(),
            dir,
            net: Arc::clone(net),
            policy,
            roster: roster.clone(),
            rng,
            cleanup_tasks: Vec::new(),
            torn: 0,
            poisoned: 0,
        }
    }

    /// The run's scratch directory.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The hosts that have a member, running or not.
    pub(super) fn present(&self) -> BTreeSet<usize> {
        let members = self.members.iter().enumerate();
        members
            .filter(|(_, it)| it.state == HostState::Occupied)
            .map(|(number, _)| number)
            .collect()
    }

    /// Creates a new member's volume and configures the descriptors that list it.
    pub(super) fn add(&mut self, files: &Files, number: usize, successors: PathBuf) {
        let member = &mut self.members[number];
        copy_dir(&files.configs[number].data_dir, &member.config.data_dir);
        member.config.successors = Some(successors);
        member.state = HostState::Occupied;
    }

    /// Crashes a member and destroys its volume.
    pub(super) fn lose(&mut self, number: usize) {
        self.crash(number);
        let member = &mut self.members[number];
        member.state = HostState::Retired;
        let _ = std::fs::remove_dir_all(&member.config.data_dir);
    }

    /// Starts a member, unless it is running or the host has none.
    pub(super) async fn start(&mut self, number: usize) -> Result<(), String> {
        let exit_delay_ms = self.rng.below(EXIT_DELAY_MS_MAX);
        let member = &mut self.members[number];
        if member.running.is_some() || member.state != HostState::Occupied {
            return Ok(());
        }
        let (host, alive) = (Host::Member(number), CancellationToken::new());
        let net = Arc::clone(&self.net);
        let served = alive.clone();
        let (config, policy) = (member.config.clone(), self.policy);
        let starting = async {
            let opened = Opened::open_blocking(&config).await?;
            let serve = |_, _, calls, stop: CancellationToken| {
                net.serve(host, calls, served);
                tokio::spawn(async move {
                    stop.cancelled().await;
                    Ok(())
                })
            };
            Running::start_with(config, opened, policy, serve).await
        };
        let started = timeout(START_TIMEOUT, STARTING.scope((host, alive.clone()), starting)).await;
        let started = started.map_err(|_| format!("member {number} does not start"))?;
        match started {
            Ok(running) => {
                let ends =
                    exit_when_poisoned(Arc::clone(&running.store), alive.clone(), exit_delay_ms);
                tokio::spawn(ends);
                member.running = Some(running);
                member.alive = alive;
                member.starts += 1;
                Ok(())
            }
            // The member was removed while it was down.
            Err(_) if !self.roster.members().contains(&number) => {
                member.state = HostState::Retired;
                Ok(())
            }
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                Err(format!("member {number} does not start: {error}: {cause:?}"))
            }
        }
    }

    /// Crashes a member, if it runs.
    pub(super) fn crash(&mut self, number: usize) {
        let tail = Tail::draw(&mut self.rng);
        // Drop all unsynced data, so that the injected early acknowledgement loses writes.
        let tail = if has_flaw(Flaw::AcknowledgesTooEarly) { Tail::Nothing } else { tail };
        let member = &mut self.members[number];
        let Some(running) = member.running.take() else { return };
        member.alive.cancel();
        self.net.forget(Host::Member(number));
        let crash_copy = volume(self.dir.path(), number, member.starts);
        let synced = log_lengths(&member.config);
        let is_poisoned = running.store.poison().reason().is_some();
        self.poisoned += u64::from(is_poisoned);
        if !is_poisoned && !matches!(tail, Tail::Nothing) {
            running.store.flush_without_sync();
        }
        copy_dir(&member.config.data_dir, &crash_copy);
        let old_dir = std::mem::replace(&mut member.config.data_dir, crash_copy);
        if let Tail::Part(end) = tail {
            self.torn += u64::from(tear(&member.config, &synced, end));
        }
        self.cleanup_tasks.push(tokio::spawn(async move {
            running.crash().await;
            let _ = std::fs::remove_dir_all(old_dir);
        }));
    }

    /// Sets or clears a member's write fault.
    pub(super) fn fail_writes(&self, number: usize, how: Option<WriteFault>) {
        if let Some(running) = &self.members[number].running {
            *running.store.fault.lock() = how;
        }
    }

    /// Clears a member's write fault, and restarts it if it has failed.
    pub(super) async fn repair_disk(&mut self, number: usize) -> Result<(), String> {
        self.fail_writes(number, None);
        if self.fault(number).is_some() {
            self.crash(number);
        }
        self.start(number).await
    }

    /// The member that claims leadership in the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        self.term_and_leader().map(|(_, number)| number)
    }

    /// The highest term that has a leader.
    pub(super) fn term(&self) -> Option<u64> {
        self.term_and_leader().map(|(term, _)| term)
    }

    fn term_and_leader(&self) -> Option<(u64, usize)> {
        let led = self.members.iter().enumerate().filter_map(|(number, member)| {
            let metrics = member.running.as_ref()?.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.current_leader == Some(metrics.id)).then_some((metrics.current_term, number))
        });
        led.max()
    }

    pub(super) fn store(&self, number: usize) -> Option<&Arc<Store>> {
        self.members[number].running.as_ref().map(|running| &running.store)
    }

    /// The fatal error of a member that stopped by itself.
    pub(super) fn fault(&self, number: usize) -> Option<String> {
        let running = self.members[number].running.as_ref()?;
        let raft = running.raft.metrics().borrow().running_state.clone();
        let poisoned = running.store.poison().reason().map(str::to_owned);
        poisoned.or(raft.err().map(|error| error.to_string()))
    }

    /// Stops the members that have learnt of their removal. Returns those that have not yet.
    pub(super) fn stop_removed(&mut self) -> BTreeSet<usize> {
        let current = self.roster.members();
        for number in self.present() {
            let running = self.members[number].running.as_ref();
            if !current.contains(&number) && running.is_some_and(|it| it.removed.is_cancelled()) {
                self.crash(number);
                self.members[number].state = HostState::Retired;
            }
        }
        self.present().into_iter().filter(|number| !current.contains(number)).collect()
    }

    pub(super) fn restarts(&self) -> usize {
        self.members.iter().map(|member| member.starts.saturating_sub(1)).sum()
    }

    /// Stops all members and waits for their tasks.
    pub(super) async fn end(mut self) {
        for number in 0..HOSTS {
            self.crash(number);
        }
        for task in self.cleanup_tasks {
            let _ = task.await;
        }
    }
}

/// Simulates the exit of a process shortly after its store is poisoned.
async fn exit_when_poisoned(store: Arc<Store>, alive: CancellationToken, exit_delay_ms: u64) {
    tokio::select! {
        () = alive.cancelled() => {}
        () = store.poison().poisoned() => {
            pause(exit_delay_ms).await;
            alive.cancel();
        }
    }
}

/// The lengths of the write-ahead log files.
fn log_lengths(config: &Config) -> BTreeMap<PathBuf, u64> {
    let files = std::fs::read_dir(config.store_dir()).into_iter().flatten().map(Result::unwrap);
    let logs = files.filter(|file| file.path().extension().is_some_and(|it| it == "log"));
    // RocksDB may delete an obsolete file concurrently.
    logs.filter_map(|file| Some((PathBuf::from(file.file_name()), file.metadata().ok()?.len())))
        .collect()
}

/// Page cache granularity.
const PAGE_BYTES: u64 = 4096;

/// Damages the unsynced part of the write-ahead log as a power failure could: truncates it, or zeroes one page. Returns
/// whether there was such a part.
fn tear(config: &Config, synced: &BTreeMap<PathBuf, u64>, end: u64) -> bool {
    let mut torn = false;
    for (name, length) in log_lengths(config) {
        let kept = synced.get(&name).copied().unwrap_or(0);
        if length <= kept {
            continue;
        }
        let file = OpenOptions::new().write(true).open(config.store_dir().join(name)).unwrap();
        let from = kept + end % (length - kept);
        if end.is_multiple_of(2) {
            file.set_len(from).unwrap();
        } else {
            let zeros = vec![0; usize::try_from(PAGE_BYTES.min(length - from)).unwrap()];
            file.write_all_at(&zeros, from).unwrap();
        }
        torn = true;
    }
    torn
}

fn volume(dir: &Path, number: usize, start: usize) -> PathBuf {
    dir.join(format!("member-{number}-{start}"))
}
