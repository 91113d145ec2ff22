//! Searches the log for the ops that replaced given directory entries. The log is never truncated, so this works after
//! a purge.

use std::collections::BTreeSet;

use coffer_model::bundle::Outcomes;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::log::{LogBody, LogEntry};
use coffer_model::object::{LeafHash, Object};
use coffer_model::op::Op;

use super::{QueryError, whereabouts};
use crate::state::{Event, LoggedOp, OpRef, load, op_key, parse};
use crate::tables::{Table, TableError, Tables};

/// The most ops scanned per query, which takes a few tens of milliseconds.
const SCANNED_MAX: usize = 8192;
/// The most purge requests per response.
const PURGES_MAX: usize = 256;

/// Searches the log from sequence `from` for applied ops that replaced one of the entry leaves in `names`, or requested
/// a purge at or above one of their directories. Also returns the sequence at which to continue. Needs no access check
/// per entry: a caller who knows a leaf's hash has seen the leaf.
pub fn endings(
    tables: &impl Tables,
    principal: PrincipalId,
    names: &BTreeSet<(InodeId, LeafHash)>,
    from: u64,
) -> Result<(Vec<Event>, Option<u64>), QueryError> {
    let mut ancestors = BTreeSet::new();
    for directory in names.iter().map(|(directory, _)| *directory).collect::<BTreeSet<_>>() {
        ancestors.extend(whereabouts(tables, principal, &directory)?.above);
        ancestors.insert(directory);
    }
    let start = op_key(OpRef { sequence: from, index: 0 });
    let rows = tables.scan(Table::LogOps, &start, &[u8::MAX; 11], SCANNED_MAX)?;
    let (mut found, mut purges, mut last) = (Vec::new(), 0, from);
    for (key, value) in &rows {
        let at = parse_op_key(key)?;
        last = at.sequence;
        let op: Op = parse(Table::LogOps, &parse::<LoggedOp>(Table::LogOps, value)?.op)?;
        let is_wanted = match &op {
            Op::RequestPurge { target, .. } => {
                let covers = ancestors.contains(&target.directory);
                purges += usize::from(covers);
                covers && purges <= PURGES_MAX
            }
            op => op.changes().iter().any(|change| match (&change.object, change.expected) {
                (Object::Entry(key), Some(leaf)) => names.contains(&(key.directory, leaf)),
                _ => false,
            }),
        };
        if is_wanted {
            found.extend(event_if_applied(tables, at)?);
        }
    }
    // The next page repeats the last bundle, which may be incomplete here.
    Ok((found, (rows.len() == SCANNED_MAX).then_some(last)))
}

fn parse_op_key(key: &[u8]) -> Result<OpRef, TableError> {
    let (sequence, index) = key.split_first_chunk().unzip();
    let parts = sequence.zip(index.and_then(|index| index.first_chunk()));
    let (sequence, index) = parts.ok_or_else(|| TableError("invalid key of an op".to_owned()))?;
    Ok(OpRef { sequence: u64::from_be_bytes(*sequence), index: u16::from_be_bytes(*index) })
}

fn event_if_applied(tables: &impl Tables, at: OpRef) -> Result<Option<Event>, TableError> {
    let entry: Option<LogEntry> = load(tables, Table::Log, &at.sequence.to_be_bytes())?;
    let is_applied =
        |outcomes: &Outcomes| outcomes.get(usize::from(at.index)).is_some_and(Result::is_ok);
    Ok(entry.and_then(|entry| match entry.body {
        LogBody::Bundle { outcomes, .. } if is_applied(&outcomes) => {
            Some(Event { at, time: entry.time })
        }
        _ => None,
    }))
}
