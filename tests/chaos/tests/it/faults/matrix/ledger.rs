//! What the clients share: what they did and saw, and what they are asked for in every step.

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

/// By which way a client goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// Chunks go through the gateway, too.
    Gateway,
    /// Chunks go straight to the storage nodes.
    Nodes,
    /// The files API, where the gateway has the keys.
    Files,
}

/// One kind of thing that users do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Errand {
    /// `put FILE`, which takes up an interrupted upload.
    PutFile(Size),
    /// `put -`.
    PutPipe(Size),
    /// With a write id, and once more with the same.
    PutNamed(Size),
    Append,
    Overwrite,
    /// A directory there and back.
    Tree,
    Sync,
    Copy,
    Replace,
    /// Removed, and brought back.
    Remove,
    /// An older version brought back.
    Restore,
    Versions,
    List,
    Find,
    Get,
    Range,
    /// The life of a file by the files API, put with a request id.
    Files(Size),
}

/// Each kind at least once, the long ones first; who does it, where that matters.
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
    /// Whether somebody else was faster, which is no fault.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.why, Why::Engine(ClientError::Conflict { .. }))
    }
}

/// What all clients share.
#[derive(Debug)]
pub(crate) struct Ledger {
    clock: Instant,
    values: AtomicU64,
    pub(crate) is_over: AtomicBool,
    pub(crate) done: AtomicU64,
    events: Mutex<Vec<Event>>,
    /// Files that are never touched again, with their values.
    kept: Mutex<BTreeMap<String, u64>>,
    laid: Mutex<Laid>,
    failed: Mutex<Vec<Failed>>,
    /// Answers that cannot be right and are about no content.
    wrong: Mutex<Vec<String>>,
    errands: Mutex<Errands>,
}

/// What a fault has to meet.
#[derive(Debug, Default)]
struct Errands {
    /// Nobody has begun these yet; each may want one way.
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

    /// A value that no other write has.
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

    /// Notes which part of what a write has changed.
    pub(crate) fn lay(&self, value: u64, over: u64, at: usize) {
        locked(&self.laid).insert(value, (over, at));
    }

    /// The whole content after the write of a value.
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

    /// Asks the clients for every kind of thing once.
    pub(crate) fn ask_for_everything(&self, numbers: &mut Numbers) {
        let mut errands = ERRANDS.to_vec();
        // The long ones stay in front; of the others any may come first.
        let short = errands.iter().position(|(_, way)| way.is_none()).unwrap_or(0);
        for at in (short + 1..errands.len()).rev() {
            let other =
                short + usize::try_from(numbers.below((at - short + 1) as u64)).unwrap_or(0);
            errands.swap(at, other);
        }
        locked(&self.errands).left = errands;
    }

    /// What is still to be done of it.
    pub(crate) fn left(&self) -> Vec<Errand> {
        let errands = locked(&self.errands);
        errands.left.iter().map(|(errand, _)| *errand).chain(errands.begun.clone()).collect()
    }

    /// The next thing for a client that goes this way.
    pub(crate) fn take(&self, own: Way) -> Option<Errand> {
        let mut errands = locked(&self.errands);
        let fits = |way: Option<Way>| way.map_or(own != Way::Files, |way| way == own);
        let at = errands.left.iter().position(|(_, way)| fits(*way))?;
        let (errand, _) = errands.left.remove(at);
        errands.begun.push(errand);
        Some(errand)
    }

    /// An errand has ended, well or not.
    pub(crate) fn ended(&self, errand: Errand) {
        let mut errands = locked(&self.errands);
        if let Some(at) = errands.begun.iter().position(|it| *it == errand) {
            errands.begun.remove(at);
        }
    }
}

/// One client's pen.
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

    /// The answer to what began then, and when it came; none if it failed.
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
