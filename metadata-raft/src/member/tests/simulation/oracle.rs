//! Checks the clients' histories against the final replicated log, which defines which ops were applied and in which
//! order.

use std::collections::{BTreeMap, BTreeSet};

use coffer_history::{Action, Operation, check};
use coffer_metadata_core::Table;
use coffer_metadata_core::state::LoggedOp;
use coffer_model::bundle::{Header, Outcomes};
use coffer_model::encoding::decode;
use coffer_model::id::{ClusterId, InodeId, RequestId};
use coffer_model::log::{LogBody, LogEntry, SystemOp};
use coffer_model::object::{EntryState, Leaf, LeafHash, Object};
use coffer_model::op::{AnyChange, Op};
use coffer_model::time::LogTime;

use super::administrator::RETENTION_MS;
use super::clients::Record;

/// The rows of a member's tables.
pub(super) type Rows = Vec<(Table, Vec<u8>, Vec<u8>)>;

/// A request's position and outcomes in the log.
struct Logged {
    sequence: u64,
    outcomes: Outcomes,
}

/// An object's state from one log sequence onwards.
#[derive(Clone, Debug)]
struct ObjectState {
    sequence: u64,
    /// `None` after a purge.
    hash: Option<LeafHash>,
    /// For an entry: its inode and state.
    entry: Option<(InodeId, EntryState)>,
}

/// A model of one member's log.
struct Log {
    requests: BTreeMap<RequestId, Vec<Logged>>,
    /// The successive states of each object.
    chains: BTreeMap<Object, Vec<ObjectState>>,
    /// The log time at which each inode was deleted or replaced.
    unlinked_at: BTreeMap<InodeId, LogTime>,
    /// Inodes that were replaced or renamed. Only these can be kept as a previous version of another file.
    displaced: BTreeSet<InodeId>,
    /// Log entries that are inconsistent with the preceding state.
    violations: Vec<String>,
}

impl Log {
    fn read(rows: &Rows, cluster: &ClusterId) -> Self {
        let mut log = Self {
            requests: BTreeMap::new(),
            chains: BTreeMap::new(),
            unlinked_at: BTreeMap::new(),
            displaced: BTreeSet::new(),
            violations: Vec::new(),
        };
        let mut ops: BTreeMap<u64, Vec<Op>> = BTreeMap::new();
        for (_, key, value) in rows.iter().filter(|(table, ..)| *table == Table::LogOps) {
            let sequence = u64::from_be_bytes(*key.first_chunk().unwrap());
            let logged: LoggedOp = decode("logged op", value).unwrap();
            ops.entry(sequence).or_default().push(decode("op", &logged.op).unwrap());
        }
        let (mut last, purges) = (LogTime::ZERO, purges(rows));
        for (_, _, value) in rows.iter().filter(|(table, ..)| *table == Table::Log) {
            let LogEntry { sequence, body, time } = decode("log entry", value).unwrap();
            if time < last {
                log.violations.push(format!("log time went back at {sequence}"));
            }
            last = time;
            let (header, outcomes) = match body {
                LogBody::Bundle { header, outcomes, .. } => (header, outcomes),
                LogBody::System(SystemOp::Purge { inode }) => {
                    if purges.get(&inode) == Some(&sequence) {
                        log.purge(sequence, inode, time);
                    } else if !log.displaced.contains(&inode) {
                        log.violations.push(format!("the purge at {sequence} kept {inode}"));
                    }
                    continue;
                }
                LogBody::System(_) => continue,
            };
            let header: Header = decode("header", &header).unwrap();
            let applied = ops.remove(&sequence).unwrap_or_default();
            for (op, _) in applied.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok()) {
                for change in op.changes() {
                    log.set(sequence, time, &change, cluster);
                }
            }
            let logged = Logged { sequence, outcomes };
            log.requests.entry(header.request).or_default().push(logged);
        }
        log
    }

    fn set(&mut self, sequence: u64, time: LogTime, change: &AnyChange, cluster: &ClusterId) {
        let chain = self.chains.entry(change.object.clone()).or_default();
        let previous = chain.last();
        if previous.and_then(|previous| previous.hash) != change.expected {
            let state = previous.and_then(|previous| previous.entry).map(|(_, state)| state);
            self.violations.push(match state {
                Some(EntryState::Deleted) => {
                    format!("op at {sequence} brought back what was deleted")
                }
                _ => format!("op at {sequence} was applied despite a failed precondition"),
            });
        }
        let entry = match &change.leaf {
            Leaf::Entry(leaf) => Some((leaf.inode, leaf.state)),
            _ => None,
        };
        let replaced = previous.and_then(|previous| previous.entry);
        match (entry, replaced) {
            // The inode was deleted or replaced.
            (Some((inode, EntryState::Deleted)), _) => drop(self.unlinked_at.insert(inode, time)),
            (Some((inode, EntryState::Live)), Some((previous, EntryState::Live)))
                if previous != inode =>
            {
                self.unlinked_at.entry(previous).or_insert(time);
                self.displaced.insert(previous);
            }
            (Some((inode, EntryState::Moved { .. })), _) => drop(self.displaced.insert(inode)),
            _ => {}
        }
        let hash = Some(change.leaf_hash(cluster));
        chain.push(ObjectState { sequence, hash, entry });
    }

    /// Applies a purge, which removes an inode's versions and tombstones. The retention period must have passed.
    fn purge(&mut self, sequence: u64, inode: InodeId, time: LogTime) {
        let since = self.unlinked_at.get(&inode);
        if since.is_none_or(|since| time < since.plus_ms(RETENTION_MS)) {
            self.violations
                .push(format!("{inode} was purged early, at {time:?}, deleted at {since:?}"));
        }
        for (object, chain) in &mut self.chains {
            let belongs_to_inode = match object {
                Object::Entry(_) => chain
                    .last()
                    .and_then(|last| last.entry)
                    .is_some_and(|(of, state)| of == inode && state != EntryState::Live),
                Object::Head(of) | Object::Attrs(of) => *of == inode,
                _ => false,
            };
            if belongs_to_inode {
                chain.push(ObjectState { sequence, hash: None, entry: None });
            }
        }
    }

    /// An object's state at a revision.
    fn at(&self, object: &Object, revision: u64) -> Option<&ObjectState> {
        let chain = self.chains.get(object)?;
        let before = chain.partition_point(|state| state.sequence < revision);
        before.checked_sub(1).map(|last| &chain[last])
    }
}

/// Returns the violations in the clients' `records`, given the members' final `rows`.
pub(super) fn judge(records: &[Record], rows: &Rows, cluster: &ClusterId) -> Vec<String> {
    let log = Log::read(rows, cluster);
    let mut violations = log.violations.clone();
    for (request, logged) in &log.requests {
        if logged.len() > 1 {
            let at: Vec<u64> = logged.iter().map(|logged| logged.sequence).collect();
            violations.push(format!("carried out more than once, at {at:?}: request {request:?}"));
        }
    }
    for record in records {
        match record {
            Record::Violation(text) => violations.push(text.clone()),
            Record::Write { client, request, answer: Some((outcomes, revision)), .. } => {
                let logged = log.requests.get(request).and_then(|logged| logged.first());
                match logged {
                    None => violations.push(format!(
                        "client {client} was told {outcomes:?} at {revision}, and the log knows nothing of it"
                    )),
                    Some(logged)
                        if logged.outcomes != *outcomes || logged.sequence + 1 != *revision =>
                    {
                        violations.push(format!(
                            "client {client} was told {outcomes:?} at {revision}, and the log says {:?} at {}",
                            logged.outcomes, logged.sequence
                        ));
                    }
                    Some(_) => {}
                }
            }
            Record::Write { .. } => {}
            Record::Read { client, min_revision, revision, found, .. } => {
                if revision < min_revision {
                    violations.push(format!("client {client} saw {revision} after {min_revision}"));
                }
                for (object, hash) in found {
                    if log.at(object, *revision).and_then(|state| state.hash) != *hash {
                        violations.push(format!(
                            "client {client} saw at {revision} a value that never existed: {object:?}"
                        ));
                    }
                }
            }
        }
    }
    let (operations, last) = history(records, &log);
    violations.extend(check(&operations, &last).iter().map(ToString::to_string));
    violations
}

/// The purged inodes, each with the sequence of the log entry that removed it.
///
/// Only an inode's last `Purge` entry removes it. An earlier one just dequeues it, because it is kept as a previous
/// version of another file.
pub(super) fn purges(rows: &Rows) -> BTreeMap<InodeId, u64> {
    let of = |wanted| rows.iter().filter(move |(table, ..)| *table == wanted);
    let existing: BTreeSet<&[u8]> = of(Table::Inodes).map(|(_, key, _)| &key[..]).collect();
    let purges = of(Table::Log).filter_map(|(_, _, value)| {
        let LogEntry { sequence, body, .. } = decode("log entry", value).ok()?;
        match body {
            LogBody::System(SystemOp::Purge { inode }) => Some((inode, sequence)),
            _ => None,
        }
    });
    purges.filter(|(inode, _)| !existing.contains(&inode.as_bytes()[..])).collect()
}

/// A register value that identifies a leaf.
fn value(hash: &LeafHash) -> u64 {
    u64::from_le_bytes(*hash.as_hash().as_bytes().first_chunk().unwrap())
}

/// The register version written by a bundle. Version 1 is the initial, empty state.
fn version(sequence: u64) -> u64 {
    sequence + 2
}

/// Converts the records to a register history, with one register per name and per file content.
fn history(records: &[Record], log: &Log) -> (Vec<Operation>, BTreeMap<usize, BTreeMap<u64, u64>>) {
    let mut registers: BTreeMap<&Object, usize> = BTreeMap::new();
    for record in records {
        let objects: Vec<&Object> = match record {
            Record::Write { set, .. } => set.iter().map(|(object, _)| object).collect(),
            Record::Read { found, .. } => found.iter().map(|(object, _)| object).collect(),
            Record::Violation(_) => Vec::new(),
        };
        for object in objects {
            let next = registers.len();
            registers.entry(object).or_insert(next);
        }
    }
    let (mut operations, mut last) = (Vec::new(), BTreeMap::new());
    for (object, register) in &registers {
        let action = Action::Write { value: 0, version: Some(1) };
        let register = *register;
        operations.push(Operation { client: 0, register, began: 0, ended: Some(0), action });
        let chain = log.chains.get(*object).into_iter().flatten();
        let mut versions: BTreeMap<u64, u64> = BTreeMap::from([(1, 0)]);
        for state in chain {
            let value = match &state.hash {
                Some(hash) => value(hash),
                // A purge is modelled as an unacknowledged write.
                None => {
                    let action = Action::Write { value: state.sequence, version: None };
                    let ended = None;
                    operations.push(Operation { client: 0, register, began: 0, ended, action });
                    state.sequence
                }
            };
            versions.insert(version(state.sequence), value);
        }
        last.insert(register, versions);
    }
    for record in records {
        match record {
            Record::Write { client, request, set, began, ended, answer } => {
                let logged = log.requests.get(request).and_then(|logged| logged.first());
                let done = |outcomes: &Outcomes| outcomes.iter().all(Result::is_ok);
                let acknowledged = answer.as_ref().filter(|(outcomes, _)| done(outcomes));
                let was_done = logged.is_some_and(|logged| done(&logged.outcomes));
                // An unacknowledged write counts only if it was applied.
                if acknowledged.is_none() && !was_done {
                    continue;
                }
                // Answers that contradict the log were reported above.
                let acknowledged = acknowledged.map(|(_, revision)| version(revision - 1));
                let ended = acknowledged.and(*ended);
                for (object, hash) in set {
                    let action = Action::Write { value: value(hash), version: acknowledged };
                    let register = registers[object];
                    let (client, began) = (*client, *began);
                    operations.push(Operation { client, register, began, ended, action });
                }
            }
            Record::Read { client, found, began, ended, revision, .. } => {
                for (object, hash) in found {
                    let (version, value) = match (hash, log.at(object, *revision)) {
                        (None, None) => (1, 0),
                        (None, Some(state)) => (version(state.sequence), state.sequence),
                        (Some(hash), _) => {
                            let chain = log.chains.get(object).into_iter().flatten();
                            let mut set = chain.filter(|state| state.hash == Some(*hash));
                            // Reads of values that never existed were reported above.
                            let Some(state) = set.next() else { continue };
                            (version(state.sequence), value(hash))
                        }
                    };
                    operations.push(Operation {
                        client: *client,
                        register: registers[object],
                        began: *began,
                        ended: Some(*ended),
                        action: Action::Read { value, version },
                    });
                }
            }
            Record::Violation(_) => {}
        }
    }
    (operations, last)
}
