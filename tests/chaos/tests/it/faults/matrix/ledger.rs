//! State shared by the clients: the history of operations, and the tasks required in each step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use coffer_client::ClientError;
use coffer_history::SeededRng;
use coffer_history::entries::{Act, Event};
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::content::{PartialWrites, Size, content};

/// How a client reaches the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientRoute {
    /// Chunks go through the gateway.
    Gateway,
    /// Chunks go directly to the storage nodes.
    Nodes,
    /// The files API, in gateway custody.
    Files,
}

/// A kind of user operation that every step must exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// `put FILE`, which resumes an interrupted upload.
    PutFile(Size),
    /// `put -`.
    PutPipe(Size),
    /// A put with a write ID, repeated with the same ID.
    PutIdempotent(Size),
    Append,
    Overwrite,
    /// Upload and download of a directory tree.
    Tree,
    Sync,
    Copy,
    Replace,
    /// Remove and undelete.
    Remove,
    /// Restore of an older version.
    Restore,
    Versions,
    List,
    Find,
    Get,
    Range,
    /// A file's lifecycle through the files API, with a request ID.
    Files(Size),
}

/// Every kind of task at least once, the long ones first. A task with a route runs only on a client that uses it.
const TASKS: [(Task, Option<ClientRoute>); 22] = [
    (Task::PutIdempotent(Size::Large), Some(ClientRoute::Gateway)),
    (Task::PutFile(Size::Large), Some(ClientRoute::Gateway)),
    (Task::PutFile(Size::Staged), Some(ClientRoute::Nodes)),
    (Task::Files(Size::Several), Some(ClientRoute::Files)),
    (Task::PutPipe(Size::Large), Some(ClientRoute::Nodes)),
    (Task::Files(Size::Large), Some(ClientRoute::Files)),
    (Task::Tree, None),
    (Task::Sync, None),
    (Task::PutFile(Size::Inline), None),
    (Task::PutPipe(Size::Several), None),
    (Task::PutIdempotent(Size::Chunk), None),
    (Task::Append, None),
    (Task::Overwrite, None),
    (Task::Copy, None),
    (Task::Replace, None),
    (Task::Remove, None),
    (Task::Restore, None),
    (Task::Versions, None),
    (Task::List, None),
    (Task::Find, None),
    (Task::Get, None),
    (Task::Range, None),
];

#[derive(Clone, Debug)]
pub(crate) enum FailureCause {
    Engine(ClientError),
    Files(Status),
}

#[derive(Clone, Debug)]
pub(crate) struct FailedOp {
    pub(crate) client: usize,
    pub(crate) began: u64,
    pub(crate) why: FailureCause,
}

impl FailedOp {
    /// Whether a concurrent write won, which is not a fault.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.why, FailureCause::Engine(ClientError::Conflict { .. }))
    }
}

#[derive(Debug)]
pub(crate) struct Ledger {
    clock: Instant,
    values: AtomicU64,
    pub(crate) is_over: AtomicBool,
    pub(crate) done: AtomicU64,
    events: Mutex<Vec<Event>>,
    /// Files that are never modified again, with their values.
    kept: Mutex<BTreeMap<String, u64>>,
    partial_writes: Mutex<PartialWrites>,
    failed: Mutex<Vec<FailedOp>>,
    /// Invalid responses, other than wrong content.
    violations: Mutex<Vec<String>>,
    tasks: Mutex<TaskQueue>,
}

/// The tasks that must complete during the current fault.
#[derive(Debug, Default)]
struct TaskQueue {
    /// The tasks not yet started, each with its required route, if any.
    left: Vec<(Task, Option<ClientRoute>)>,
    begun: Vec<Task>,
}

fn locked<T>(it: &Mutex<T>) -> MutexGuard<'_, T> {
    it.lock()
}

impl Ledger {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            clock: Instant::now(),
            values: AtomicU64::new(1),
            is_over: AtomicBool::new(false),
            done: AtomicU64::new(0),
            events: Mutex::default(),
            kept: Mutex::default(),
            partial_writes: Mutex::default(),
            failed: Mutex::default(),
            violations: Mutex::default(),
            tasks: Mutex::default(),
        })
    }

    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.clock.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// A unique value for a write.
    pub(crate) fn value(&self, size: Size) -> u64 {
        size.value(self.values.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn note(&self, event: Event) {
        locked(&self.events).push(event);
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        locked(&self.events).clone()
    }

    pub(crate) fn keep(&self, entry: &str, value: u64) {
        locked(&self.kept).insert(entry.to_owned(), value);
    }

    pub(crate) fn kept(&self) -> Vec<String> {
        locked(&self.kept).keys().cloned().collect()
    }

    /// Records a partial write's base value and offset.
    pub(crate) fn partial_write(&self, value: u64, base: u64, index: usize) {
        locked(&self.partial_writes).insert(value, (base, index));
    }

    /// The full file content after the write of a value.
    pub(crate) fn content(&self, value: u64) -> Vec<u8> {
        let partial_writes = locked(&self.partial_writes).clone();
        content(value, &partial_writes)
    }

    pub(crate) fn fail(&self, failed: FailedOp) {
        locked(&self.failed).push(failed);
    }

    pub(crate) fn failed(&self) -> Vec<FailedOp> {
        locked(&self.failed).clone()
    }

    pub(crate) fn record_violation(&self, what: String) {
        locked(&self.violations).push(what);
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        locked(&self.violations).clone()
    }

    /// Queues every kind of task once.
    pub(crate) fn queue_all_tasks(&self, rng: &mut SeededRng) {
        let mut tasks = TASKS.to_vec();
        // Shuffle all but the long tasks, which stay in front.
        let short = tasks.iter().position(|(_, route)| route.is_none()).unwrap_or(0);
        for index in (short + 1..tasks.len()).rev() {
            let other = short + usize::try_from(rng.below((index - short + 1) as u64)).unwrap_or(0);
            tasks.swap(index, other);
        }
        locked(&self.tasks).left = tasks;
    }

    /// The tasks that are queued or running.
    pub(crate) fn left(&self) -> Vec<Task> {
        let tasks = locked(&self.tasks);
        tasks.left.iter().map(|(task, _)| *task).chain(tasks.begun.clone()).collect()
    }

    /// Takes the next task for a client with this route.
    pub(crate) fn take(&self, client_route: ClientRoute) -> Option<Task> {
        let mut tasks = locked(&self.tasks);
        let fits = |route: Option<ClientRoute>| {
            route.map_or(client_route != ClientRoute::Files, |route| route == client_route)
        };
        let index = tasks.left.iter().position(|(_, route)| fits(*route))?;
        let (task, _) = tasks.left.remove(index);
        tasks.begun.push(task);
        Some(task)
    }

    /// Marks a task as finished, whether or not it succeeded.
    pub(crate) fn ended(&self, task: Task) {
        let mut tasks = locked(&self.tasks);
        if let Some(index) = tasks.begun.iter().position(|it| *it == task) {
            tasks.begun.remove(index);
        }
    }
}

/// Records one client's operations in the ledger.
#[derive(Clone)]
pub(crate) struct Recorder {
    pub(crate) client: usize,
    pub(crate) ledger: Arc<Ledger>,
}

impl Recorder {
    pub(crate) fn note(&self, entry: &str, began: u64, ended: Option<u64>, act: Act) {
        let (client, entry) = (self.client, entry.to_owned());
        self.ledger.note(Event { client, entry, began, ended, act });
    }

    /// Returns the completion time and value of a successful result, or records the failure.
    pub(crate) fn record_result<T, E>(
        &self,
        began: u64,
        result: Result<T, E>,
        why: impl Fn(E) -> FailureCause,
    ) -> Option<(u64, T)> {
        match result {
            Ok(result) => Some((self.ledger.now(), result)),
            Err(error) => {
                self.ledger.fail(FailedOp { client: self.client, began, why: why(error) });
                None
            }
        }
    }
}
