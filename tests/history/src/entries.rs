//! A linearizability checker for names that clients write, remove, rename and read, without versions.
//!
//! A name is a register that holds a value or nothing. Linearizability (Herlihy and Wing, 1990) is local, so each name
//! is checked separately with the search of Wing and Gong (1993): an operation may come next if no remaining one ended
//! before it began. Visited states are memoised (Lowe, 2017), and a matching read goes first because it changes
//! nothing. Monotonic reads follow, since one client's operations are sequential.
//!
//! A rename counts as two operations, one on each name.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;

/// Maximum states explored per name.
const STATES_MAX: usize = 300_000;

/// One operation on one name. Times are in nanoseconds on a shared clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub client: usize,
    /// The name that the operation acts on.
    pub entry: String,
    /// When the operation was invoked.
    pub began: u64,
    /// When the operation returned; `None` if the outcome is unknown.
    pub ended: Option<u64>,
    pub act: Act,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    /// Set the name to a value that no other write introduced: a put, a rename onto it or a restore.
    Write(u64),
    /// Cleared the name: a remove, or a rename away from it.
    Remove {
        /// Whether the name existed; `None` if there was no response.
        existed: Option<bool>,
    },
    /// Observed a value or its absence, through content, attributes or a listing.
    Read(Option<u64>),
    /// Read content that does not match its claimed value.
    WrongBytes,
}

/// A consistency violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Broken {
    /// A read returned corrupt content.
    WrongBytes(Event),
    /// A read returned a value that had not been written.
    OutOfThinAir(Event),
    /// An acknowledged write disappeared without being removed or overwritten.
    Lost(Event),
    /// A read returned an outdated value.
    Stale(Event),
    /// A removed value reappeared.
    Resurrected(Event),
    /// No order of the operations explains the observations.
    NoOrder(Event),
    /// The search exceeded its state limit.
    Undecided { entry: String },
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongBytes(event) => write!(f, "wrong bytes were given out: {event:?}"),
            Self::OutOfThinAir(event) => write!(f, "nobody had written what was read: {event:?}"),
            Self::Lost(event) => write!(f, "acknowledged and lost, as seen by {event:?}"),
            Self::Stale(event) => write!(f, "older than what was there: {event:?}"),
            Self::Resurrected(event) => write!(f, "removed and there again: {event:?}"),
            Self::NoOrder(event) => write!(f, "no order explains {event:?}"),
            Self::Undecided { entry } => write!(f, "the history of {entry} is too long to decide"),
        }
    }
}

/// Checks a history, and reports at most one violation per name.
pub fn check(events: &[Event]) -> Vec<Broken> {
    let mut entries: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
    for event in events {
        entries.entry(&event.entry).or_default().push(event);
    }
    entries
        .into_values()
        .filter_map(|events| check_values(&events).or_else(|| find_order_violation(events)))
        .collect()
}

/// Checks that every value read comes from a write that had begun.
fn check_values(events: &[&Event]) -> Option<Broken> {
    let mut written = BTreeMap::new();
    for event in events {
        if let Act::Write(value) = event.act {
            let first = written.entry(value).or_insert(event.began);
            *first = event.began.min(*first);
        }
    }
    events.iter().find_map(|event| match event.act {
        Act::WrongBytes => Some(Broken::WrongBytes((*event).clone())),
        Act::Read(Some(value)) => {
            let seen_at = event.ended.unwrap_or(u64::MAX);
            let is_known = written.get(&value).is_some_and(|began| *began <= seen_at);
            (!is_known).then(|| Broken::OutOfThinAir((*event).clone()))
        }
        _ => None,
    })
}

/// A search state: the linearized operations as a bit set, and the resulting value.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SearchState {
    done: Vec<u64>,
    value: Option<u64>,
}

impl SearchState {
    fn is_done(&self, number: usize) -> bool {
        self.done[number / 64] >> (number % 64) & 1 == 1
    }

    fn after(&self, number: usize, current: Option<u64>) -> Self {
        let mut next = Self { done: self.done.clone(), value: current };
        next.done[number / 64] |= 1 << (number % 64);
        next
    }

    fn count(&self) -> u32 {
        self.done.iter().map(|word| word.count_ones()).sum()
    }
}

/// The value after an operation; `None` if the operation cannot come next.
fn step(current: Option<u64>, act: Act) -> Option<Option<u64>> {
    match act {
        Act::Write(value) => Some(Some(value)),
        Act::Remove { existed: None } => Some(None),
        Act::Remove { existed: Some(existed) } => (existed == current.is_some()).then_some(None),
        Act::Read(seen) => (seen == current).then_some(current),
        Act::WrongBytes => None,
    }
}

/// One name's operations by start time, and the values that were read.
struct History<'a> {
    events: Vec<&'a Event>,
    seen: BTreeSet<u64>,
}

impl History<'_> {
    /// Whether the operation's outcome is unknown and no read observed it.
    fn is_unobserved(&self, number: usize) -> bool {
        let event = self.events[number];
        let is_seen = matches!(event.act, Act::Write(value) if self.seen.contains(&value));
        event.ended.is_none() && !is_seen
    }

    /// The operations that may come next: no remaining one ended before they began. Unobserved operations are
    /// interchangeable, so only the first that changes whether the name exists is included.
    fn next(&self, state: &SearchState) -> Vec<usize> {
        let (mut found, mut first_end) = (Vec::new(), u64::MAX);
        let mut has_unseen = false;
        for (number, event) in self.events.iter().enumerate() {
            if state.is_done(number) {
                continue;
            }
            if event.began > first_end {
                break;
            }
            first_end = first_end.min(event.ended.unwrap_or(u64::MAX));
            if self.is_unobserved(number) {
                let changes = state.value.is_none() == matches!(event.act, Act::Write(_));
                if has_unseen || !changes {
                    continue;
                }
                has_unseen = true;
            }
            found.push(number);
        }
        // Try completed operations before those with an unknown outcome.
        found.sort_by_key(|number| self.events[*number].ended.unwrap_or(u64::MAX));
        found
    }
}

/// Searches for a linearization.
fn find_order_violation(mut events: Vec<&Event>) -> Option<Broken> {
    // A read without a response constrains nothing.
    events.retain(|event| event.ended.is_some() || !matches!(event.act, Act::Read(_)));
    events.sort_by_key(|event| event.began);
    let completed_count = events.iter().filter(|event| event.ended.is_some()).count();
    let initial = SearchState { done: vec![0; events.len() / 64 + 1], value: None };
    let (mut stack, mut visited) = (vec![initial.clone()], HashSet::from([initial.clone()]));
    let (mut furthest, mut furthest_count) = (initial, 0);
    let value_seen = |event: &&Event| match event.act {
        Act::Read(seen) => seen,
        _ => None,
    };
    let seen = events.iter().filter_map(value_seen).collect();
    let history = History { events, seen };
    let events = &history.events;
    while let Some(state) = stack.pop() {
        let is_ended = |number: &usize| state.is_done(*number) && events[*number].ended.is_some();
        if (0..events.len()).filter(is_ended).count() == completed_count {
            return None;
        }
        if state.count() > furthest_count {
            (furthest, furthest_count) = (state.clone(), state.count());
        }
        if visited.len() > STATES_MAX {
            return Some(Broken::Undecided { entry: events[0].entry.clone() });
        }
        let candidates = history.next(&state);
        let leads_to = |number: &usize| step(state.value, events[*number].act);
        let is_no_op = |number: &&usize| {
            events[**number].ended.is_some()
                && leads_to(number) == Some(state.value)
                && !matches!(events[**number].act, Act::Write(_) | Act::Remove { existed: None })
        };
        let no_op = candidates.iter().find(is_no_op).copied();
        let tried = no_op.map_or(candidates, |number| vec![number]);
        // The last one pushed is the first one tried.
        for number in tried.into_iter().rev() {
            if let Some(current) = leads_to(&number) {
                let after = state.after(number, current);
                if visited.insert(after.clone()) {
                    stack.push(after);
                }
            }
        }
    }
    Some(classify_violation(&furthest, &history))
}

/// Classifies the violation from the operation that must come next but does not fit.
fn classify_violation(state: &SearchState, history: &History<'_>) -> Broken {
    let (candidates, events) = (history.next(state), &history.events);
    let does_not_fit = |number: &&usize| step(state.value, events[**number].act).is_none();
    let number = candidates.iter().find(does_not_fit).or(candidates.first()).copied().unwrap_or(0);
    let event = events[number].clone();
    let is_change = |it: &&&Event| matches!(it.act, Act::Write(_) | Act::Remove { .. });
    let is_over = |it: &Event| it.ended.is_some_and(|ended| ended < event.began);
    let is_after_all = events.iter().filter(is_change).all(|it| is_over(it));
    match (event.act, state.value) {
        (Act::Read(None) | Act::Remove { existed: Some(false) }, Some(_)) => Broken::Lost(event),
        (Act::Read(Some(_)), Some(_)) if is_after_all => Broken::Lost(event),
        (Act::Read(Some(_)), Some(_)) => Broken::Stale(event),
        (Act::Read(Some(_)), None) => Broken::Resurrected(event),
        _ => Broken::NoOrder(event),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(client: usize, began: u64, ended: impl Into<Option<u64>>, act: Act) -> Event {
        Event { client, entry: "name".to_owned(), began, ended: ended.into(), act }
    }

    const REMOVED: Act = Act::Remove { existed: Some(true) };
    const WAS_ABSENT: Act = Act::Remove { existed: Some(false) };
    const PERHAPS_REMOVED: Act = Act::Remove { existed: None };

    #[test]
    fn good_histories_pass() {
        let sequential = [
            event(0, 0, 1, Act::Read(None)),
            event(0, 2, 3, Act::Write(10)),
            event(1, 4, 5, Act::Read(Some(10))),
            event(1, 6, 7, REMOVED),
            event(2, 8, 9, Act::Read(None)),
            event(2, 10, 11, WAS_ABSENT),
            event(2, 12, 13, Act::Write(11)),
            event(0, 14, 15, Act::Read(Some(11))),
        ];
        assert_eq!(check(&sequential), []);
        let concurrent = [
            event(0, 0, 10, Act::Write(10)),
            event(1, 5, 30, Act::Write(11)),
            event(2, 5, 30, REMOVED),
            // Reads observe the concurrent operations one after the other.
            event(3, 12, 15, Act::Read(Some(10))),
            event(3, 16, 18, Act::Read(None)),
            event(3, 19, 25, Act::Read(Some(11))),
        ];
        assert_eq!(check(&concurrent), []);
        assert_eq!(check(&[]), []);
    }

    #[test]
    fn uncertain_remove_is_not_linearized_early() {
        let history = [
            event(0, 0, 20, Act::Write(10)),
            event(1, 10, 12, Act::Read(Some(10))),
            event(2, 5, 30, PERHAPS_REMOVED),
            event(1, 40, 41, Act::Read(None)),
        ];
        assert_eq!(check(&history), []);
    }

    #[test]
    fn unknown_outcome_may_apply_late_or_never() {
        let written = event(0, 0, 1, Act::Write(10));
        let unknown = event(1, 2, None, Act::Write(11));
        let old = event(2, 5, 6, Act::Read(Some(10)));
        let new = event(2, 7, 8, Act::Read(Some(11)));
        assert_eq!(check(&[written.clone(), unknown.clone(), old.clone(), new.clone()]), []);
        assert_eq!(check(&[written.clone(), unknown.clone(), old.clone()]), []);
        let removed = event(1, 2, None, PERHAPS_REMOVED);
        let gone = event(2, 7, 8, Act::Read(None));
        assert_eq!(check(&[written.clone(), removed, old.clone(), gone]), []);
        // Once observed, the write has taken effect.
        let stale_read = event(2, 9, 10, Act::Read(Some(10)));
        let found = check(&[written, unknown, old, new, stale_read.clone()]);
        assert_eq!(found, [Broken::Stale(stale_read)]);
    }

    #[test]
    fn lost_write_is_detected() {
        let written = event(0, 0, 1, Act::Write(10));
        let overwrite = event(1, 2, 3, Act::Write(11));
        let gone = event(2, 9, 10, Act::Read(None));
        assert_eq!(check(&[written.clone(), gone.clone()]), [Broken::Lost(gone)]);
        let absent = event(2, 9, 10, WAS_ABSENT);
        assert_eq!(check(&[written.clone(), absent.clone()]), [Broken::Lost(absent)]);
        let before = event(2, 9, 10, Act::Read(Some(10)));
        assert_eq!(check(&[written, overwrite, before.clone()]), [Broken::Lost(before)]);
    }

    #[test]
    fn stale_read_is_detected() {
        let written = event(0, 0, 1, Act::Write(10));
        let overwrite = event(1, 2, 3, Act::Write(11));
        let stale = event(2, 5, 6, Act::Read(Some(10)));
        let later = event(1, 8, 9, Act::Write(12));
        let found = check(&[written.clone(), overwrite, stale.clone(), later.clone()]);
        assert_eq!(found, [Broken::Stale(stale)]);
        // One client's reads go back during a write. Each read alone would be valid.
        let long = event(1, 2, 20, Act::Write(11));
        let new = event(2, 4, 5, Act::Read(Some(11)));
        let old = event(2, 6, 7, Act::Read(Some(10)));
        let found = check(&[written, long, new, old.clone(), event(1, 30, 31, Act::Write(12))]);
        assert_eq!(found, [Broken::Stale(old)]);
    }

    #[test]
    fn resurrected_delete_is_detected() {
        let written = event(0, 0, 1, Act::Write(10));
        let removed = event(1, 2, 3, REMOVED);
        let gone = event(2, 4, 5, Act::Read(None));
        let stale_read = event(2, 6, 7, Act::Read(Some(10)));
        let found = check(&[written.clone(), removed.clone(), stale_read.clone()]);
        assert_eq!(found, [Broken::Resurrected(stale_read.clone())]);
        let found = check(&[written.clone(), removed.clone(), gone, stale_read.clone()]);
        assert_eq!(found, [Broken::Resurrected(stale_read)]);
        // A value can be removed only once.
        let twice = event(2, 6, 7, REMOVED);
        let found = check(&[written, removed, twice.clone()]);
        assert_eq!(found, [Broken::NoOrder(twice)]);
    }

    #[test]
    fn restored_value_may_reappear() {
        let history = [
            event(0, 0, 1, Act::Write(10)),
            event(1, 2, 3, Act::Read(Some(10))),
            event(0, 4, 5, REMOVED),
            event(1, 6, 7, Act::Read(None)),
            event(0, 8, 9, Act::Write(10)),
            event(1, 10, 11, Act::Read(Some(10))),
        ];
        assert_eq!(check(&history), []);
        // The value must not reappear before the restore begins.
        let early = event(2, 6, 7, Act::Read(Some(10)));
        let found = check(&[&history[..], std::slice::from_ref(&early)].concat());
        assert_eq!(found, [Broken::Resurrected(early)]);
    }

    #[test]
    fn corrupt_and_unwritten_values_are_detected() {
        let written = event(0, 0, 1, Act::Write(10));
        let wrong = event(1, 2, 3, Act::WrongBytes);
        let found = check(&[written.clone(), wrong.clone()]);
        assert_eq!(found, [Broken::WrongBytes(wrong)]);
        let invented = event(1, 2, 3, Act::Read(Some(99)));
        let found = check(&[written.clone(), invented.clone()]);
        assert_eq!(found, [Broken::OutOfThinAir(invented)]);
        let early = event(1, 2, 3, Act::Read(Some(11)));
        let found = check(&[written, early.clone(), event(0, 4, 5, Act::Write(11))]);
        assert_eq!(found, [Broken::OutOfThinAir(early)]);
    }

    #[test]
    fn names_are_checked_independently() {
        let mut good = event(0, 0, 1, Act::Write(10));
        good.entry = "other".to_owned();
        let lost = event(1, 2, 3, Act::Read(Some(10)));
        assert_eq!(check(&[good, lost.clone()]), [Broken::OutOfThinAir(lost)]);
    }

    #[test]
    fn highly_concurrent_history_is_decided() {
        // Six clients write concurrently, and a tenth of the outcomes are unknown.
        let mut events = Vec::new();
        for round in 0..200_u64 {
            for client in 0..6 {
                let value = round * 6 + client;
                let ended = (value % 10 != 0).then_some(round * 10 + 9);
                let act = Act::Write(value);
                events.push(event(usize::try_from(client).unwrap_or(0), round * 10, ended, act));
            }
        }
        let last = event(7, 5000, 5001, Act::Read(Some(1195)));
        events.push(last);
        assert_eq!(check(&events), []);
        events.push(event(7, 5002, 5003, Act::Read(None)));
        assert_eq!(check(&events).len(), 1);
    }
}
