//! The members: started, crashed, started again from what was on their disks.
//!
//! A crash is a point in time. What of the member's files was synced, and what happened to be written
//! besides, is copied at that point, and the next start is made from the copy; connections break; calls
//! under way end. The tasks of the dead member are ended as well, but whatever they still do reaches
//! nobody and nothing. Of what was written and not synced a crash leaves nothing, all, or a part that ends at
//! any byte ([`Tail`]).
//!
//! There are places for a few members more than a group begins with, who may join it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coffer_history::Numbers;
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
use super::{Flaw, flawed, pause};
use crate::config::{Config, Timing};
use crate::member::tests::kit::TestGroup;
use crate::member::{Opened, Running};
use crate::storage::store::{Store, WriteFault};
use crate::storage::truncation::LogPolicy;

/// How many members there are when a run begins.
pub(super) const MEMBERS: usize = 3;
/// How many there may be in all, those included who are gone.
pub(super) const HOSTS: usize = MEMBERS + 2;
/// How long a member may take to start, in simulated time.
const START_MAX: Duration = Duration::from_secs(30);
/// How long a member whose disk failed may go on before it has ended.
const DYING_MS_MAX: u64 = 150;

tokio::task_local! {
    /// Who is being started, and until when it lives.
    static STARTING: (Host, CancellationToken);
}

/// Whose channels are being made.
pub(super) fn starting() -> Option<(Host, CancellationToken)> {
    STARTING.try_with(Clone::clone).ok()
}

/// The files of a group in which nobody has run yet: many runs can begin with them.
pub(super) struct Files {
    _group: TestGroup,
    pub(super) cluster: ClusterId,
    pub(super) descriptor: Descriptor,
    configs: Vec<Config>,
    /// All who may ever be members, in the order of their places.
    pub(super) listed: Vec<Listed>,
    pub(super) members: Vec<(MemberId, ProcessId)>,
}

impl Files {
    pub(super) fn founded() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let mut group = runtime.block_on(TestGroup::founded(MEMBERS));
        let mut listed = group.descriptor.members.clone();
        for _ in MEMBERS..HOSTS {
            listed.push(runtime.block_on(group.new_member()));
        }
        group.next_descriptor(|next| next.members = listed.clone());
        let mut places: Vec<(Listed, Config)> =
            listed.into_iter().zip(group.configs.clone()).collect();
        for (_, config) in &places {
            // Making the tables of a store takes longer than all else, and need not be done for each run.
            drop(Opened::open(config).unwrap());
        }
        // Ids decide elections between equals, so the places go by them, and not by chance.
        places[..MEMBERS].sort_by_key(|(member, _)| member.id);
        places[MEMBERS..].sort_by_key(|(member, _)| member.id);
        let (listed, mut configs): (Vec<Listed>, Vec<Config>) = places.into_iter().unzip();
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
    /// Who is where on the network.
    pub(super) fn hosts(&self) -> BTreeMap<MemberId, Host> {
        let members = self.members.iter().enumerate();
        members.map(|(number, (id, _))| (*id, Host::Member(number))).collect()
    }

    /// By which identity the others know each host.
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

/// Whether there is somebody in a place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Free,
    Taken,
    /// Its volume is lost, or it does not belong any more.
    Given,
}

/// One member, running or not.
struct Member {
    config: Config,
    place: Place,
    running: Option<Running>,
    alive: CancellationToken,
    /// How often it was started.
    starts: usize,
}

/// What a crash leaves of the part of a write-ahead log that was not synced.
#[derive(Clone, Copy, Debug)]
enum Tail {
    Nothing,
    Everything,
    /// It ends at some byte, which this number decides.
    Part(u64),
}

impl Tail {
    fn draw(numbers: &mut Numbers) -> Self {
        let (dice, end) = (numbers.below(3), numbers.next_number());
        match dice {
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
    numbers: Numbers,
    members: Vec<Member>,
    ending: Vec<JoinHandle<()>>,
    /// How often a crash left a part of something.
    pub(super) torn: u64,
    /// How often a member ended by itself because its disk failed.
    pub(super) poisoned: u64,
}

impl Group {
    pub(super) fn new(
        files: &Files,
        net: &Arc<Net>,
        policy: LogPolicy,
        roster: &Roster,
        numbers: Numbers,
    ) -> Self {
        let dir = work_dir();
        let members = files.configs.iter().enumerate().map(|(number, config)| {
            let data_dir = volume(dir.path(), number, 0);
            let place = if number < MEMBERS { Place::Taken } else { Place::Free };
            if place == Place::Taken {
                copy_dir(&config.data_dir, &data_dir);
            }
            let config = Config { data_dir, ..config.clone() };
            Member { config, place, running: None, alive: CancellationToken::new(), starts: 0 }
        });
        Self {
            members: members.collect(),
            dir,
            net: Arc::clone(net),
            policy,
            roster: roster.clone(),
            numbers,
            ending: Vec::new(),
            torn: 0,
            poisoned: 0,
        }
    }

    /// Where this run may keep files.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Who there is, running or not.
    pub(super) fn present(&self) -> BTreeSet<usize> {
        let members = self.members.iter().enumerate();
        members.filter(|(_, it)| it.place == Place::Taken).map(|(number, _)| number).collect()
    }

    /// Gives a new member its volume, and the descriptors up to the one that names it.
    pub(super) fn add(&mut self, files: &Files, number: usize, successors: PathBuf) {
        let member = &mut self.members[number];
        copy_dir(&files.configs[number].data_dir, &member.config.data_dir);
        member.config.successors = Some(successors);
        member.place = Place::Taken;
    }

    /// The volume of a member is lost.
    pub(super) fn lose(&mut self, number: usize) {
        self.crash(number);
        let member = &mut self.members[number];
        member.place = Place::Given;
        let _ = std::fs::remove_dir_all(&member.config.data_dir);
    }

    /// Starts a member, if there is one that does not run; says what went wrong.
    pub(super) async fn start(&mut self, number: usize) -> Result<(), String> {
        let dying_ms = self.numbers.below(DYING_MS_MAX);
        let member = &mut self.members[number];
        if member.running.is_some() || member.place != Place::Taken {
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
        let started = timeout(START_MAX, STARTING.scope((host, alive.clone()), starting)).await;
        let started = started.map_err(|_| format!("member {number} does not start"))?;
        match started {
            Ok(running) => {
                let ends = ends_with_its_disk(Arc::clone(&running.store), alive.clone(), dying_ms);
                tokio::spawn(ends);
                member.running = Some(running);
                member.alive = alive;
                member.starts += 1;
                Ok(())
            }
            // It was taken out while it was away.
            Err(_) if !self.roster.members().contains(&number) => {
                member.place = Place::Given;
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
        let tail = Tail::draw(&mut self.numbers);
        // What is acknowledged too early is to be lost.
        let tail = if flawed(Flaw::AcknowledgesTooEarly) { Tail::Nothing } else { tail };
        let member = &mut self.members[number];
        let Some(running) = member.running.take() else { return };
        member.alive.cancel();
        self.net.forget(Host::Member(number));
        let left = volume(self.dir.path(), number, member.starts);
        let synced = log_lengths(&member.config);
        let is_poisoned = running.store.poison().reason().is_some();
        self.poisoned += u64::from(is_poisoned);
        if !is_poisoned && !matches!(tail, Tail::Nothing) {
            running.store.write_out();
        }
        copy_dir(&member.config.data_dir, &left);
        let gone = std::mem::replace(&mut member.config.data_dir, left);
        if let Tail::Part(end) = tail {
            self.torn += u64::from(tear(&member.config, &synced, end));
        }
        self.ending.push(tokio::spawn(async move {
            running.crash().await;
            let _ = std::fs::remove_dir_all(gone);
        }));
    }

    /// From now on what a member writes fails, or does so no more.
    pub(super) fn fail_writes(&self, number: usize, how: Option<WriteFault>) {
        if let Some(running) = &self.members[number].running {
            *running.store.fault.lock() = how;
        }
    }

    /// The disk of a member is well again; a member that has ended for it is started.
    pub(super) async fn mend_disk(&mut self, number: usize) -> Result<(), String> {
        self.fail_writes(number, None);
        if self.fault(number).is_some() {
            self.crash(number);
        }
        self.start(number).await
    }

    /// Who leads by its own word, in the latest term.
    pub(super) fn leader(&self) -> Option<usize> {
        self.led().map(|(_, number)| number)
    }

    /// The latest term in which somebody leads.
    pub(super) fn term(&self) -> Option<u64> {
        self.led().map(|(term, _)| term)
    }

    fn led(&self) -> Option<(u64, usize)> {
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

    /// What ended a member that nobody crashed, if something did.
    pub(super) fn fault(&self, number: usize) -> Option<String> {
        let running = self.members[number].running.as_ref()?;
        let raft = running.raft.metrics().borrow().running_state.clone();
        let poisoned = running.store.poison().reason().map(str::to_owned);
        poisoned.or(raft.err().map(|error| error.to_string()))
    }

    /// Ends those who know that they do not belong any more; says who does not know it yet.
    pub(super) fn see_off(&mut self) -> BTreeSet<usize> {
        let belong = self.roster.members();
        for number in self.present() {
            let running = self.members[number].running.as_ref();
            if !belong.contains(&number) && running.is_some_and(|it| it.dismissed.is_cancelled()) {
                self.crash(number);
                self.members[number].place = Place::Given;
            }
        }
        self.present().into_iter().filter(|number| !belong.contains(number)).collect()
    }

    /// How often members were started again.
    pub(super) fn restarts(&self) -> usize {
        self.members.iter().map(|member| member.starts.saturating_sub(1)).sum()
    }

    /// Ends everything, and waits until nothing of it is left.
    pub(super) async fn end(mut self) {
        for number in 0..HOSTS {
            self.crash(number);
        }
        for ending in self.ending {
            let _ = ending.await;
        }
    }
}

/// A process whose store is poisoned ends by itself, soon.
async fn ends_with_its_disk(store: Arc<Store>, alive: CancellationToken, dying_ms: u64) {
    tokio::select! {
        () = alive.cancelled() => {}
        () = store.poison().poisoned() => {
            pause(dying_ms).await;
            alive.cancel();
        }
    }
}

/// How long the files of the write-ahead log are.
fn log_lengths(config: &Config) -> BTreeMap<PathBuf, u64> {
    let files = std::fs::read_dir(config.store_dir()).into_iter().flatten().map(Result::unwrap);
    let logs = files.filter(|file| file.path().extension().is_some_and(|it| it == "log"));
    // RocksDB may remove one that it needs no more.
    logs.filter_map(|file| Some((PathBuf::from(file.file_name()), file.metadata().ok()?.len())))
        .collect()
}

/// A page of the system's cache.
const PAGE_BYTES: u64 = 4096;

/// Takes away a part of what the write-ahead log has beyond what was synced: its end, or, as a power failure may, a page
/// before the end. Says whether there was any.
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
