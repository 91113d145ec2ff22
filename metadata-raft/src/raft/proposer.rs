//! Batches queued commands into Raft entries. Commands accumulate while earlier entries are in flight, and complete
//! once their entry is committed and applied on this member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coffer_metadata_core::{Command, Reply};
use coffer_model::id::MemberId;
use coffer_model::log::{ClockReading, SystemOp};
use coffer_model::time::LogTime;
use coffer_service::process::shutdown::Shutdown;
use openraft::error::ClientWriteError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::cluster::clock::{readings, tick_time};
use crate::cluster::group::Group;
use crate::cluster::member_channels::MemberChannels;
use crate::raft::last_tick::{Freshness, LastTick};
use crate::raft::leadership::Leadership;
use crate::storage::types::{Proposal, Replies};

/// Maximum queued commands.
const QUEUE_LENGTH_MAX: usize = 1024;
/// Maximum bytes of commands queued or in flight.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum commands per entry, excluding the tick.
const ENTRY_COMMANDS_MAX: usize = 64;
/// Maximum bytes per entry, unless a single command is larger.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Maximum entries in flight. One syncs while the next fills; more would only shrink the batches.
const IN_FLIGHT_ENTRIES_MAX: usize = 4;
/// Grace period for the results of entries applied before a snapshot was installed.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(1);
/// Timeout for the clock readings of a tick that its entry can do without.
const READINGS_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for the clock readings of the first tick after a pause.
const REQUIRED_READINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a proposal failed. The command may still be applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProposeError {
    /// The queue is full.
    Busy,
    /// This member is not the leader; holds the leader if known.
    NotLeader(Option<MemberId>),
    /// Log time is outdated, and too few members sent their clock to advance it.
    NoQuorum,
    Stopped,
}

type Answer = Result<Reply, ProposeError>;

/// A queued command, or `None` to request only a tick.
struct QueuedCommand {
    command: Option<Command>,
    bytes: usize,
    answer: oneshot::Sender<Answer>,
    _bytes_permit: OwnedSemaphorePermit,
}

/// Handle for proposing commands. Clones share the batcher.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<QueuedCommand>,
    bytes: Arc<Semaphore>,
    group: Arc<Group>,
    last_tick: Arc<LastTick>,
    closed: Arc<AtomicBool>,
    aborted: CancellationToken,
}

/// The task that batches commands into entries.
pub(crate) struct Batcher {
    pub(crate) leadership: Leadership,
    pub(crate) group: Arc<Group>,
    pub(crate) channels: MemberChannels,
    pub(crate) tick_every: Duration,
    /// Changes whenever a snapshot is installed.
    pub(crate) installed: watch::Receiver<u64>,
}

impl Proposer {
    /// Spawns the batcher, which runs until `shutdown`.
    pub(crate) fn start(batcher: Batcher, shutdown: &Shutdown) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE_LENGTH_MAX);
        let (group, last_tick) = (Arc::clone(&batcher.group), Arc::<LastTick>::default());
        let (task_shutdown, task_tick) = (shutdown.clone(), Arc::clone(&last_tick));
        shutdown.spawn("batcher", async move {
            tokio::select! {
                () = task_shutdown.cancelled() => {}
                () = batcher.run(waiting, &task_tick, &task_shutdown) => {}
            }
        });
        let bytes = Arc::new(Semaphore::new(QUEUE_BYTES_MAX));
        let aborted = CancellationToken::new();
        Self { queue, bytes, group, last_tick, closed: Arc::default(), aborted }
    }

    /// Returns a callback for the queue's length and capacity that does not keep the batcher alive.
    pub(crate) fn queue_usage(
        &self,
    ) -> impl Fn() -> (usize, usize) + Send + std::marker::Sync + 'static {
        let queue = self.queue.downgrade();
        move || {
            let free = queue.upgrade().map_or(QUEUE_LENGTH_MAX, |queue| queue.capacity());
            (QUEUE_LENGTH_MAX.saturating_sub(free), QUEUE_LENGTH_MAX)
        }
    }

    /// Rejects new commands, so that a successor can catch up with the whole log.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    /// Fails all waiting callers. Entries in flight may still be applied; a retry at another member returns the
    /// original result.
    pub(crate) fn abort_pending(&self) {
        self.aborted.cancel();
    }

    /// Proposes a command and waits until it is applied.
    pub(crate) async fn propose(&self, command: Command) -> Answer {
        let bytes = match &command {
            Command::Submission(bytes) => bytes.len(),
            // System commands are small and rare, so an estimate is enough.
            Command::System(_) => 1024,
        };
        self.wait(Some(command), bytes).await
    }

    /// Advances log time, unless it was advanced recently.
    pub(crate) async fn tick(&self) -> Result<(), ProposeError> {
        self.wait(None, 0).await.map(|_| ())
    }

    /// Advances log time only if it is too old for the caller.
    pub(crate) async fn refresh_time(&self, freshness: Freshness) -> Result<(), ProposeError> {
        if self.is_time_fresh(freshness) { Ok(()) } else { self.tick().await }
    }

    /// Requests a tick without waiting, unless log time is recent enough for a user. Returns whether it did.
    pub(crate) fn nudge_tick(&self) -> bool {
        // If the queue is full, the queued commands advance log time anyway.
        !self.is_time_fresh(Freshness::User) && self.enqueue(None, 0).is_ok()
    }

    /// The log time that a tick would set now; zero if this member has proposed none.
    pub(crate) fn estimated_time(&self) -> LogTime {
        self.last_tick.estimated_time()
    }

    fn is_time_fresh(&self, freshness: Freshness) -> bool {
        self.last_tick.is_fresh(freshness, self.group.clock.unix_ms())
    }

    async fn wait(&self, command: Option<Command>, bytes: usize) -> Answer {
        let answer = self.enqueue(command, bytes)?;
        tokio::select! {
            answer = answer => answer.unwrap_or(Err(ProposeError::Stopped)),
            () = self.aborted.cancelled() => Err(ProposeError::Stopped),
        }
    }

    fn enqueue(
        &self,
        command: Option<Command>,
        bytes: usize,
    ) -> Result<oneshot::Receiver<Answer>, ProposeError> {
        if self.closed.load(Ordering::Relaxed) {
            return Err(ProposeError::Stopped);
        }
        let permits = u32::try_from(bytes).map_err(|_| ProposeError::Busy)?;
        let permit = Arc::clone(&self.bytes)
            .try_acquire_many_owned(permits)
            .map_err(|_| ProposeError::Busy)?;
        let (answer, receiver) = oneshot::channel();
        let waiting = QueuedCommand { command, bytes, answer, _bytes_permit: permit };
        match self.queue.try_send(waiting) {
            Ok(()) => Ok(receiver),
            Err(mpsc::error::TrySendError::Full(_)) => Err(ProposeError::Busy),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(ProposeError::Stopped),
        }
    }
}

fn has_genesis(batch: &[QueuedCommand]) -> bool {
    let is_genesis =
        |command: &Command| matches!(command, Command::System(SystemOp::Genesis { .. }));
    batch.iter().any(|waiting| waiting.command.as_ref().is_some_and(is_genesis))
}

impl Batcher {
    async fn run(
        self,
        mut queue: mpsc::Receiver<QueuedCommand>,
        last_tick: &Arc<LastTick>,
        shutdown: &Shutdown,
    ) {
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_ENTRIES_MAX));
        let mut tick_proposed_at: Option<Instant> = None;
        // A dequeued command that did not fit into the previous entry.
        let mut carried: Option<QueuedCommand> = None;
        loop {
            let first = match carried.take() {
                Some(waiting) => waiting,
                None => match queue.recv().await {
                    Some(waiting) => waiting,
                    None => return,
                },
            };
            // The queue fills while waiting for a permit, so slower disks get larger batches.
            let Ok(entry_permit) = Arc::clone(&in_flight).acquire_owned().await else { return };
            let batch = gather(first, &mut queue, &mut carried);
            if let Some(error) = self.not_leader_error() {
                fail_all(batch, error);
                continue;
            }
            let is_outdated = !last_tick.is_fresh(Freshness::User, self.group.clock.unix_ms());
            // Ticks before the genesis op have no effect, so its batch always needs a fresh tick.
            let is_due = is_outdated
                || tick_proposed_at.is_none_or(|at| at.elapsed() >= self.tick_every)
                || has_genesis(&batch);
            // At an outdated log time, the batch could use sessions and shares that expired during the pause.
            let is_required = is_outdated && self.voters_match_descriptor();
            let timeout = if is_required { REQUIRED_READINGS_TIMEOUT } else { READINGS_TIMEOUT };
            let tick =
                if is_due { readings(&self.group, &self.channels, timeout).await } else { None };
            if tick.is_some() {
                tick_proposed_at = Some(Instant::now());
            } else if is_required {
                fail_all(batch, ProposeError::NoQuorum);
                continue;
            }
            self.send(batch, tick, last_tick, entry_permit, shutdown).await;
        }
    }

    /// Whether a Raft quorum is enough for a tick. During a membership change it may not be, and the group must keep
    /// working, so that the change can be undone.
    fn voters_match_descriptor(&self) -> bool {
        let listed: BTreeSet<u64> =
            self.group.descriptor().members.iter().map(|member| member.id.as_u64()).collect();
        let metrics = self.leadership.raft.metrics();
        let voters: BTreeSet<u64> = metrics.borrow().membership_config.voter_ids().collect();
        voters == listed
    }

    /// The error to return if this member is not the leader.
    fn not_leader_error(&self) -> Option<ProposeError> {
        let leader = self.leadership.leader();
        (leader != Some(self.group.me)).then_some(ProposeError::NotLeader(leader))
    }

    /// Proposes one entry and spawns a task that delivers its results.
    async fn send(
        &self,
        batch: Vec<QueuedCommand>,
        readings: Option<Vec<ClockReading>>,
        last_tick: &Arc<LastTick>,
        entry_permit: OwnedSemaphorePermit,
        shutdown: &Shutdown,
    ) {
        let time = readings.as_deref().and_then(tick_time);
        let tick = readings.map(|readings| SystemOp::Tick { readings });
        // Ticks have no effect before the genesis op, so in that batch the tick goes last.
        let (first, last) = if has_genesis(&batch) { (None, tick) } else { (tick, None) };
        let ticks = usize::from(first.is_some());
        let mut commands: Vec<Command> = first.into_iter().map(Command::System).collect();
        let mut answers = Vec::with_capacity(batch.len());
        for QueuedCommand { command, answer, _bytes_permit: permit, .. } in batch {
            answers.push((answer, command.is_some(), permit));
            commands.extend(command);
        }
        commands.extend(last.map(Command::System));
        if commands.is_empty() {
            // Only ticks were requested, and log time is recent.
            for (answer, ..) in answers {
                let _ = answer.send(Ok(Reply::System));
            }
            return;
        }
        let mut installed = self.installed.clone();
        installed.mark_unchanged();
        let sent = self.leadership.raft.client_write_ff(Proposal::new(&commands)).await;
        drop(commands);
        let (group, last_tick) = (Arc::clone(&self.group), Arc::clone(last_tick));
        shutdown.spawn("entry", async move {
            let result = match sent {
                Ok(written) => match unless_superseded(written, installed).await {
                    Some(Ok(Ok(response))) => Ok(response.data),
                    Some(Ok(Err(ClientWriteError::ForwardToLeader(to)))) => {
                        Err(ProposeError::NotLeader(to.leader_id.map(MemberId::from_u64)))
                    }
                    // This path never changes the membership.
                    Some(Ok(Err(ClientWriteError::ChangeMembershipError(_))) | Err(_)) => {
                        Err(ProposeError::Stopped)
                    }
                    None => Err(ProposeError::NotLeader(None)),
                },
                Err(_) => Err(ProposeError::Stopped),
            };
            if let Some(time) = time.filter(|_| result.is_ok()) {
                last_tick.record(time, group.clock.unix_ms());
            }
            drop(entry_permit);
            deliver_replies(answers, ticks, result);
        });
    }
}

/// Awaits an entry's result, or returns `None` if a snapshot is installed meanwhile. openraft never responds for an
/// entry that a snapshot covers, and its outcome is unknown.
async fn unless_superseded<T>(
    written: impl Future<Output = T>,
    mut installed: watch::Receiver<u64>,
) -> Option<T> {
    let superseded = async {
        if installed.changed().await.is_err() {
            // The store is closed, and Raft with it.
            std::future::pending::<()>().await;
        }
        sleep(SNAPSHOT_GRACE).await;
    };
    tokio::select! {
        biased;
        written = written => Some(written),
        () = superseded => None,
    }
}

/// Collects the batch that starts with `first`.
fn gather(
    first: QueuedCommand,
    queue: &mut mpsc::Receiver<QueuedCommand>,
    carried: &mut Option<QueuedCommand>,
) -> Vec<QueuedCommand> {
    let mut bytes = first.bytes;
    let mut batch = vec![first];
    while batch.len() < ENTRY_COMMANDS_MAX {
        let Ok(next) = queue.try_recv() else { break };
        if bytes + next.bytes > ENTRY_BYTES_MAX {
            *carried = Some(next);
            break;
        }
        bytes += next.bytes;
        batch.push(next);
    }
    batch
}

fn fail_all(batch: Vec<QueuedCommand>, error: ProposeError) {
    for waiting in batch {
        // The caller may have disconnected.
        let _ = waiting.answer.send(Err(error));
    }
}

fn deliver_replies(
    answers: Vec<(oneshot::Sender<Answer>, bool, OwnedSemaphorePermit)>,
    ticks: usize,
    result: Result<Replies, ProposeError>,
) {
    match result {
        Ok(Replies(replies)) => {
            let mut replies = replies.into_iter().skip(ticks);
            for (answer, has_command, _permit) in answers {
                let reply = if has_command { replies.next() } else { Some(Reply::System) };
                let _ = answer.send(reply.ok_or(ProposeError::Stopped));
            }
        }
        Err(error) => {
            for (answer, ..) in answers {
                let _ = answer.send(Err(error));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A snapshot install ends a wait that would never complete, but a result within the grace period is still
    /// returned.
    #[tokio::test(start_paused = true)]
    async fn snapshot_install_releases_pending_proposal() {
        let (installed, receiver) = watch::channel(0);
        let never = std::future::pending::<u8>;
        let waiting = tokio::spawn(unless_superseded(never(), receiver.clone()));
        let soon = async {
            sleep(SNAPSHOT_GRACE / 2).await;
            7
        };
        let answered = tokio::spawn(unless_superseded(soon, receiver.clone()));
        tokio::task::yield_now().await;
        installed.send_modify(|count| *count += 1);
        assert_eq!(waiting.await.ok(), Some(None));
        assert_eq!(answered.await.ok(), Some(Some(7)));
        // A snapshot installed before the proposal is irrelevant.
        let mut later = receiver;
        later.mark_unchanged();
        let waiting = tokio::time::timeout(SNAPSHOT_GRACE * 100, unless_superseded(never(), later));
        assert!(waiting.await.is_err());
    }
}
