//! Deterministic simulation of the metadata group and its clients: one thread, virtual time, and seeded network and
//! disk faults.
//!
//! Real: the complete member as [`Running::start`] builds it (openraft, batching, read index, forwarding, services,
//! RocksDB on files), gRPC encoding and signed bundles. Simulated: connections, without TCP or TLS
//! (`tests/simulation`), disk latency, clocks, and crashes ([`group`]), which lose unsynced data.
//!
//! Tokio's clock is paused and advances when all tasks are idle. Disk work therefore runs inline ([`on_disk`]) rather
//! than on blocking threads.
//!
//! The seed determines client operations, faults, message delivery, disk latency, election timeouts and tokio's
//! scheduling. Each component has its own random stream, so an extra message on one link does not affect the others.
//! The seed does not determine IDs and keys (members are numbered in ID order, so ordering is stable) or the remaining
//! threads: RocksDB's, store closing and certificate reloading. `a_seed_repeats_its_run` checks that these do not
//! affect a run.
//!
//! Each member has its own clock ([`clocks`]). Disks fill up, fail to sync and keep only part of the unsynced data,
//! while an [`administrator`] changes the membership.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coffer_history::SeededRng;
use coffer_metadata_core::state::{Row, entry_key};
use coffer_metadata_core::{Overlay, Prepared, Table, Tables, query};
use coffer_model::encoding::decode;
use coffer_model::id::MemberId;
use coffer_model::object::{EntryLeaf, EntryState, LeafHash, Object};
use coffer_model::op::Op;
use coffer_simulation::{Host, Link, Net};
use opaque_ke::rand::{Error, RngCore};
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::clocks::Clocks;
pub(crate) use self::clocks::MemberClock;
use crate::storage::snapshot::{Header, stream};
use crate::storage::store::{Store, StoreError, View};

mod administrator;
mod clients;
mod clocks;
mod elections;
mod faults;
mod group;
mod idle;
mod oracle;
mod play;
mod shrink;
mod signed;
mod tests;

/// A deliberately injected bug, to check that the simulation detects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flaw {
    /// Entries are acknowledged before they are synced.
    AcknowledgesTooEarly,
    /// Reads skip leadership confirmation.
    ReadsUnconfirmed,
    /// A retried request is applied again.
    SkipsDeduplication,
    /// A change that expects an entry's state from before its deletion is applied, resurrecting the entry.
    IgnoresTombstones,
}

/// Maximum violations recorded, as they tend to repeat.
const VIOLATIONS_MAX: usize = 5;
/// Simulated start time.
const BEGIN_UNIX_MS: u64 = 1_700_000_000_000;

/// Entry rows by key and leaf hash.
type PreviousRows = BTreeMap<(Vec<u8>, LeafHash), Vec<u8>>;

/// Thread-local state used by the simulation hooks in production code.
struct Simulation {
    flaw: Option<Flaw>,
    clocks: Arc<Clocks>,
    net: Arc<Net>,
    hosts: BTreeMap<MemberId, Host>,
    elections: Mutex<SeededRng>,
    disk: Mutex<SeededRng>,
    /// Extra disk latency.
    disk_slow_ms: AtomicU64,
    /// Invariant violations observed so far.
    violations: Mutex<Vec<String>>,
    /// Earlier entry rows, which `Flaw::IgnoresTombstones` restores.
    previous: Mutex<PreviousRows>,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Simulation>>> = const { RefCell::new(None) };
}

fn present() -> Option<Arc<Simulation>> {
    CURRENT.with_borrow(Clone::clone)
}

pub(crate) fn is_on() -> bool {
    present().is_some()
}

pub(crate) fn has_flaw(flaw: Flaw) -> bool {
    present().is_some_and(|simulation| simulation.flaw == Some(flaw))
}

/// The true simulated time, which clients use. `None` outside a simulation.
pub(crate) fn unix_ms() -> Option<u64> {
    present().map(|simulation| simulation.clocks.true_unix_ms())
}

/// The clock of the member that is being started.
pub(crate) fn clock() -> Option<MemberClock> {
    let simulation = present()?;
    match group::starting()? {
        (Host::Member(member), _) => Some(MemberClock::new(&simulation.clocks, member)),
        (Host::Client(_) | Host::Node(_), _) => None,
    }
}

/// Hook after apply: checks that log time is not ahead of a majority of the clocks.
pub(crate) fn applied(tables: &impl Tables) {
    let Some(simulation) = present() else { return };
    let time = query::log_time(tables).expect("the store can be read").unix_ms();
    let latest = simulation.clocks.latest_of_majority_ms();
    if time > latest {
        let ahead = time - latest;
        simulation.record_violation(format!("log time is {ahead} ms ahead of a majority's clocks"));
    }
}

/// Injects `Flaw::IgnoresTombstones`: restores deleted entries that the command expects to exist.
pub(crate) fn forget_tombstones(tables: &mut Overlay<&Store>, command: &Prepared) {
    let Some(simulation) = present() else { return };
    let Prepared::Submission(submission) = command else { return };
    if simulation.flaw != Some(Flaw::IgnoresTombstones) {
        return;
    }
    let mut previous = simulation.previous.lock();
    for change in submission.0.ops.iter().flat_map(Op::changes) {
        let Object::Entry(name) = &change.object else { continue };
        let key = entry_key(name);
        let read_row = |table| tables.get(table, &key).expect("the store can be read");
        let row = read_row(Table::Entries).or_else(|| read_row(Table::Removed));
        let Some(bytes) = row else { continue };
        let current: Row<EntryLeaf> = decode("entry", &bytes).expect("the entry row decodes");
        if current.leaf.state != EntryState::Deleted {
            previous.insert((key, current.hash), bytes);
        } else if let Some(before) = change.expected
            && let Some(row) = previous.get(&(key.clone(), before))
        {
            tables.put(Table::Entries, &key, row.clone());
            tables.delete(Table::Removed, &key);
        }
    }
}

impl Simulation {
    fn record_violation(&self, text: String) {
        let mut violations = self.violations.lock();
        if violations.len() < VIOLATIONS_MAX {
            violations.push(text);
        }
    }
}

/// A simulated member as the source of connections.
#[derive(Clone)]
pub(crate) struct Origin {
    net: Arc<Net>,
    host: Host,
    alive: CancellationToken,
}

/// The simulated member that is being started, if any.
pub(crate) fn starting() -> Option<Origin> {
    let simulation = present()?;
    let (host, alive) = group::starting()?;
    Some(Origin { net: Arc::clone(&simulation.net), host, alive })
}

impl Origin {
    /// The simulated link to another member.
    pub(crate) fn line_to(&self, member: MemberId) -> Option<Link> {
        let to = present()?.hosts.get(&member).copied()?;
        Some(Link::new(&self.net, self.host, self.alive.clone(), to))
    }
}

/// Runs disk work inline, with a random, occasionally long delay before and after, during which a crash can occur.
pub(crate) async fn on_disk<T>(work: impl FnOnce() -> T) -> T {
    let simulation = present().expect("it is only called while a simulation runs");
    let (before, after) = {
        let mut disk = simulation.disk.lock();
        let slow = simulation.disk_slow_ms.load(Ordering::Relaxed);
        let mut delay = || match disk.below(64) {
            0 => disk.below(60 + slow),
            1..8 => 1 + disk.below(4 + slow),
            _ => disk.below(1 + slow),
        };
        (delay(), delay())
    };
    drop(simulation);
    pause(before).await;
    let result = work();
    pause(after).await;
    result
}

/// Simulated snapshot reader: sends the messages as the receiver accepts them.
pub(crate) async fn read_ahead<M>(
    header: Header,
    view: Arc<View>,
    pieces: mpsc::Sender<M>,
    wrap: impl Fn(Vec<u8>) -> M,
) -> Result<(), StoreError> {
    let mut messages = Vec::new();
    let read = on_disk(|| {
        stream(&header, &view, |message| {
            messages.push(message);
            true
        })
    });
    read.await?;
    drop(view);
    for message in messages {
        if pieces.send(wrap(message)).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn pause(ms: u64) {
    if ms > 0 {
        sleep(Duration::from_millis(ms)).await;
    }
}

/// The tokio runtime with seeded election timeouts.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ElectionRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> ElectionRng {
        ElectionRng
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

/// Random source for election timeouts: seeded in a simulation, otherwise the system's.
pub(crate) struct ElectionRng;

impl RngCore for ElectionRng {
    fn next_u32(&mut self) -> u32 {
        let [a, b, c, d, ..] = self.next_u64().to_le_bytes();
        u32::from_le_bytes([a, b, c, d])
    }

    fn next_u64(&mut self) -> u64 {
        match present() {
            Some(simulation) => simulation.elections.lock().next_number(),
            None => getrandom::u64().unwrap(),
        }
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.next_u64().to_le_bytes()[..part.len()]);
        }
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}
