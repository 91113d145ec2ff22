//! Which segments there are, and which of them are open.
//!
//! Files that are open are scarce, so some segments are kept open, and the others are opened when they are read.
//! Who has one open goes on reading it, whatever becomes of it here: also when it is removed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{Disk, Shortage};

/// The segments of a disk.
pub(super) struct Segments<S> {
    state: Mutex<State<S>>,
    open_max: usize,
}

struct State<S> {
    /// How long each segment is.
    lengths: BTreeMap<u64, u64>,
    open: BTreeMap<u64, Open<S>>,
    /// How often a segment was asked for.
    turn: u64,
}

struct Open<S> {
    segment: Arc<S>,
    /// When it was asked for last.
    turn: u64,
}

impl<S> Segments<S> {
    /// No segments, of which at most so many are kept open.
    pub(super) fn new(open_max: usize) -> Self {
        let state = State { lengths: BTreeMap::new(), open: BTreeMap::new(), turn: 0 };
        Self { state: Mutex::new(state), open_max }
    }

    /// A segment is there from now on.
    pub(super) fn add(&self, number: u64, length: u64) {
        self.state.lock().lengths.insert(number, length);
    }

    /// It was removed.
    pub(super) fn remove(&self, number: u64) {
        let mut state = self.state.lock();
        state.lengths.remove(&number);
        state.open.remove(&number);
    }

    /// The numbers of all segments, ascending.
    pub(super) fn numbers(&self) -> Vec<u64> {
        self.state.lock().lengths.keys().copied().collect()
    }

    /// What all segments take up together.
    pub(super) fn bytes(&self) -> u64 {
        self.state.lock().lengths.values().sum()
    }

    /// The segment, open; none if it is not there.
    pub(super) fn open<D: Disk<Segment = S>>(
        &self,
        disk: &D,
        number: u64,
    ) -> io::Result<Option<Arc<S>>> {
        {
            let mut state = self.state.lock();
            if !state.lengths.contains_key(&number) {
                return Ok(None);
            }
            state.turn += 1;
            let turn = state.turn;
            if let Some(open) = state.open.get_mut(&number) {
                open.turn = turn;
                return Ok(Some(Arc::clone(&open.segment)));
            }
        }
        // Others are read meanwhile.
        let mut opened = disk.open(number);
        if opened.as_ref().is_err_and(|error| Shortage::of(error) == Some(Shortage::Files)) {
            self.close_all();
            opened = disk.open(number);
        }
        match opened {
            Ok(segment) => Ok(Some(self.keep(number, Arc::new(segment)))),
            // It was removed a moment ago, or by somebody else.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Closes all that nobody reads.
    pub(super) fn close_all(&self) {
        let open = std::mem::take(&mut self.state.lock().open);
        // Not under the lock: a file that was removed is given back by the last one who closes it.
        drop(open);
    }

    /// Keeps a segment open, if it is still there, in the place of the one that was not asked for the longest.
    fn keep(&self, number: u64, segment: Arc<S>) -> Arc<S> {
        let mut state = self.state.lock();
        if !state.lengths.contains_key(&number) {
            return segment;
        }
        let mut closed = None;
        if state.open.len() >= self.open_max && !state.open.contains_key(&number) {
            let oldest = state.open.iter().min_by_key(|(_, open)| open.turn);
            let oldest = oldest.map(|(number, _)| *number);
            closed = oldest.and_then(|oldest| state.open.remove(&oldest));
        }
        let turn = state.turn;
        // Somebody else may have opened it meanwhile.
        let kept = state.open.entry(number).or_insert(Open { segment, turn });
        let kept = Arc::clone(&kept.segment);
        drop(state);
        drop(closed);
        kept
    }
}
