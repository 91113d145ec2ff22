//! State shared by the clients: the history of operations, and the tasks required in each step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use coffer_client::ClientError;
use coffer_history::Numbers;
use coffer_history::entries::{Act, Event};
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::content::{Laid, Size, content};

/// How a client reaches the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// Chunks go through the gateway.
    Gateway,
    /// Chunks go directly to the storage nodes.
    Nodes,
    /// The files API, in gateway custody.
    Files,
}

/// A kind of user operation that every step must exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// `put FILE`, which resumes an interrupted upload.
    PutFile(Size),
    /// `put -`.
    PutPipe(Size),
    /// A put with a write ID, repeated with the same ID.
    PutNamed(Size),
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

/// Each kind at least once, the long ones first, with the route where it matters.
const ERRANDS: [(Errand, Option<Way>); 22] = [
    (Errand::PutNamed(Size::Large), Some(Way::Gateway)),
    (Errand::PutFile(Size::Large), Some(Way::Gateway)),
    (Errand::PutFile(Size::Staged), Some(Way::Nodes)),
    (Errand::Files(Size::Several), Some(Way::Files)),
    (Errand::PutPipe(Size::Large), Some(Way::Nodes)),
    (Errand::Files(Size::Large), Some(Way::Files)),
    (Errand::Tree, None),
    (Errand::Sync, None),
    (Errand::PutFile(Size::Inline), None),
    (Errand::PutPipe(Size::Several), None),
    (Errand::PutNamed(Size::Chunk), None),
    (Errand::Append, None),
    (Errand::Overwrite, None),
    (Errand::Copy, None),
    (Errand::Replace, None),
    (Errand::Remove, None),
    (Errand::Restore, None),
    (Errand::Versions, None),
    (Errand::List, None),
    (Errand::Find, None),
    (Errand::Get, None),
    (Errand::Range, None),
];

/// Why an operation failed.
#[derive(Clone, Debug)]
pub(crate) enum Why {
    Engine(ClientError),
    Files(Status),
}

/// An operation that failed.
#[derive(Clone, Debug)]
pub(crate) struct Failed {
    pub(crate) client: usize,
    pub(crate) began: u64,
    pub(crate) why: Why,
}

impl Failed {
    /// Whether a concurrent write won, which is not a fault.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.why, Why::Engine(ClientError::Conflict { .. }))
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
    laid: Mutex<Laid>,
    failed: Mutex<Vec<Failed>>,
    /// Invalid responses, other than wrong content.
    wrong: Mutex<Vec<String>>,
    errands: Mutex<Errands>,
}

/// The tasks that must complete during the current fault.
#[derive(Debug, Default)]
struct Errands {
    /// Not yet started, each with its required route, if any.
    left: Vec<(Errand, Option<Way>)>,
    begun: Vec<Errand>,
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
            laid: Mutex::default(),
            failed: Mutex::default(),
            wrong: Mutex::default(),
            errands: Mutex::default(),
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
    pub(crate) fn lay(&self, value: u64, over: u64, at: usize) {
        locked(&self.laid).insert(value, (over, at));
    }

    /// The full file content after the write of a value.
    pub(crate) fn content(&self, value: u64) -> Vec<u8> {
        let laid = locked(&self.laid).clone();
        content(value, &laid)
    }

    pub(crate) fn fail(&self, failed: Failed) {
        locked(&self.failed).push(failed);
    }

    pub(crate) fn failed(&self) -> Vec<Failed> {
        locked(&self.failed).clone()
    }

    pub(crate) fn is_wrong(&self, what: String) {
        locked(&self.wrong).push(what);
    }

    pub(crate) fn wrong(&self) -> Vec<String> {
        locked(&self.wrong).clone()
    }

    /// Queues every kind of task once.
    pub(crate) fn ask_for_everything(&self, numbers: &mut Numbers) {
        let mut errands = ERRANDS.to_vec();
        // Shuffle all but the long tasks, which stay in front.
        let short = errands.iter().position(|(_, way)| way.is_none()).unwrap_or(0);
        for at in (short + 1..errands.len()).rev() {
            let other =
                short + usize::try_from(numbers.below((at - short + 1) as u64)).unwrap_or(0);
            errands.swap(at, other);
        }
        locked(&self.errands).left = errands;
    }

    /// The tasks that are queued or running.
    pub(crate) fn left(&self) -> Vec<Errand> {
        let errands = locked(&self.errands);
        errands.left.iter().map(|(errand, _)| *errand).chain(errands.begun.clone()).collect()
    }

    /// Takes the next task for a client with this route.
    pub(crate) fn take(&self, own: Way) -> Option<Errand> {
        let mut errands = locked(&self.errands);
        let fits = |way: Option<Way>| way.map_or(own != Way::Files, |way| way == own);
        let at = errands.left.iter().position(|(_, way)| fits(*way))?;
        let (errand, _) = errands.left.remove(at);
        errands.begun.push(errand);
        Some(errand)
    }

    /// Marks a task as finished, whether or not it succeeded.
    pub(crate) fn ended(&self, errand: Errand) {
        let mut errands = locked(&self.errands);
        if let Some(at) = errands.begun.iter().position(|it| *it == errand) {
            errands.begun.remove(at);
        }
    }
}

/// Records one client's operations in the ledger.
#[derive(Clone)]
pub(crate) struct Pen {
    pub(crate) client: usize,
    pub(crate) ledger: Arc<Ledger>,
}

impl Pen {
    pub(crate) fn note(&self, entry: &str, began: u64, ended: Option<u64>, act: Act) {
        let (client, entry) = (self.client, entry.to_owned());
        self.ledger.note(Event { client, entry, began, ended, act });
    }

    /// Returns the completion time and value of a successful result, or records the failure.
    pub(crate) fn answered<T, E>(
        &self,
        began: u64,
        answer: Result<T, E>,
        why: impl Fn(E) -> Why,
    ) -> Option<(u64, T)> {
        match answer {
            Ok(answer) => Some((self.ledger.now(), answer)),
            Err(error) => {
                self.ledger.fail(Failed { client: self.client, began, why: why(error) });
                None
            }
        }
    }
}
