//! The rows of [`Table::Rules`].
//!
//! | key | value |
//! |---|---|
//! | 0 ‖ home ‖ op | [`PurgeRequest`] |
//! | 1 ‖ home | nothing: the home has or had a rule, so the leader scans it |
//! | 1 ‖ home ‖ directory | [`DirectoryRule`] |
//! | 2 ‖ directory | the first and last log sequence in which it held an item that was purged on request |
//! | 3 ‖ inode | nothing: a predecessor in a home without rules that has outlasted the retention period |

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::retention::{DAY_MS, PURGES_MAX, PurgeParts, PurgeTarget, RetentionRule};
use coffer_model::time::LogTime;

use crate::query::{log_time, policy};
use crate::state::{Event, OpRef, after_prefix, load, meta, op_key, parse};
use crate::tables::{Overlay, Table, TableError, Tables};

const REQUESTS: [u8; 1] = [0];
const RULES: [u8; 1] = [1];
const GAPS: [u8; 1] = [2];
const OVERDUE: [u8; 1] = [3];
/// The longest time for which retention rules pause after a clock jump.
const PAUSE_MS_MAX: u64 = 30 * DAY_MS;

/// A purge that was requested and has not finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct PurgeRequest {
    pub home: InodeId,
    /// The op that requested the purge. Only history deleted or replaced before it is removed.
    pub made: Event,
    pub author: PrincipalId,
    /// The directory or name whose history is purged.
    pub target: PurgeTarget,
    /// Whether trash, versions or both are purged.
    pub parts: PurgeParts,
}

impl PurgeRequest {
    /// When the purge takes effect.
    pub const fn due(&self, hold_ms: u64) -> LogTime {
        self.made.time.plus_ms(hold_ms)
    }
}

/// The latest change to a directory's retention rule.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct DirectoryRule {
    pub(crate) made: Event,
    pub(crate) author: PrincipalId,
    pub(crate) rule: Option<RetentionRule>,
}

pub(crate) fn request_key(home: &InodeId, at: OpRef) -> Vec<u8> {
    [&REQUESTS[..], home.as_bytes(), &op_key(at)].concat()
}

pub(crate) fn home_key(home: &InodeId) -> Vec<u8> {
    [&RULES[..], home.as_bytes()].concat()
}

pub(crate) fn rule_key(home: &InodeId, directory: &InodeId) -> Vec<u8> {
    [&home_key(home)[..], directory.as_bytes()].concat()
}

pub(crate) fn gap_key(directory: &InodeId) -> Vec<u8> {
    [&GAPS[..], directory.as_bytes()].concat()
}

pub(crate) fn overdue_key(inode: &InodeId) -> Vec<u8> {
    [&OVERDUE[..], inode.as_bytes()].concat()
}

/// The next file, after `after`, that was replaced by a save and has outlasted the retention period.
pub(crate) fn next_overdue(
    tables: &impl Tables,
    after: Option<&InodeId>,
) -> Result<Option<InodeId>, TableError> {
    let from = after.map_or(OVERDUE.to_vec(), |inode| after_prefix(&overdue_key(inode)));
    let first = tables.scan(Table::Rules, &from, &after_prefix(&OVERDUE), 1)?.pop();
    first.map(|(key, _)| parse(Table::Rules, &key[OVERDUE.len()..])).transpose()
}

/// Records that point-in-time listings of a directory between two ops are incomplete, because an item was purged.
pub(crate) fn record_gap<T: Tables>(
    tables: &mut Overlay<T>,
    directory: &InodeId,
    began: OpRef,
    ended: OpRef,
) -> Result<(), TableError> {
    let (first, last) = load(tables, Table::Rules, &gap_key(directory))?.unwrap_or((u64::MAX, 0));
    tables.put(
        Table::Rules,
        &gap_key(directory),
        encode(&(began.sequence.min(first), ended.sequence.max(last))),
    );
    Ok(())
}

/// Whether a directory's listing at revision `at` may lack items that were purged on request. 0 means the current
/// revision.
pub fn has_gap(tables: &impl Tables, directory: &InodeId, at: u64) -> Result<bool, TableError> {
    if at == 0 {
        return Ok(false);
    }
    let gap: Option<(u64, u64)> = load(tables, Table::Rules, &gap_key(directory))?;
    Ok(gap.is_some_and(|(first, last)| first < at && at <= last))
}

fn requests_below(
    tables: &impl Tables,
    prefix: &[u8],
    limit: usize,
) -> Result<Vec<PurgeRequest>, TableError> {
    let rows = tables.scan(Table::Rules, prefix, &after_prefix(prefix), limit)?;
    rows.iter().map(|(_, value)| parse(Table::Rules, value)).collect()
}

/// The purge requests of a home, oldest first.
pub(crate) fn requests_of(
    tables: &impl Tables,
    home: &InodeId,
) -> Result<Vec<PurgeRequest>, TableError> {
    requests_below(tables, &[&REQUESTS[..], home.as_bytes()].concat(), PURGES_MAX)
}

/// The oldest purge request of each home, oldest first.
pub fn pending_requests(tables: &impl Tables) -> Result<Vec<PurgeRequest>, TableError> {
    let (mut from, mut requests) = (REQUESTS.to_vec(), Vec::new());
    while let Some((key, value)) = tables.scan(Table::Rules, &from, &RULES, 1)?.pop() {
        let request: PurgeRequest = parse(Table::Rules, &value)?;
        from = after_prefix(&key[..=size_of::<InodeId>()]);
        requests.push(request);
    }
    requests.sort_by_key(|request| request.made.at);
    Ok(requests)
}

/// The retention rule for directories without one of their own.
pub fn default_rule(tables: &impl Tables) -> Result<Option<RetentionRule>, TableError> {
    Ok(load(tables, Table::Meta, meta::DEFAULT_RULE)?.flatten())
}

fn has_default(tables: &impl Tables) -> Result<bool, TableError> {
    Ok(tables.get(Table::Meta, meta::DEFAULT_RULE)?.is_some())
}

/// Whether a retention rule has ever applied in a home.
pub(crate) fn has_rules(tables: &impl Tables, home: &InodeId) -> Result<bool, TableError> {
    Ok(has_default(tables)? || tables.get(Table::Rules, &home_key(home))?.is_some())
}

/// Whether a retention rule has ever applied in any home.
pub fn has_any_rule(tables: &impl Tables) -> Result<bool, TableError> {
    Ok(next_home_with_rules(tables, None)?.is_some())
}

/// The first home after `after` for which [`has_rules`] holds.
pub(crate) fn next_home_with_rules(
    tables: &impl Tables,
    after: Option<&InodeId>,
) -> Result<Option<InodeId>, TableError> {
    let (table, prefix) =
        if has_default(tables)? { (Table::Usage, &[][..]) } else { (Table::Rules, &RULES[..]) };
    let from =
        after.map_or(prefix.to_vec(), |home| after_prefix(&[prefix, home.as_bytes()].concat()));
    let first = tables.scan(table, &from, &after_prefix(prefix), 1)?.pop();
    first.map(|(key, _)| parse(table, &key[prefix.len()..])).transpose()
}

/// Removes a purge request whose waiting period has passed. Returns whether there was one.
pub(crate) fn finish<T: Tables>(
    tables: &mut Overlay<T>,
    home: &InodeId,
    at: OpRef,
) -> Result<bool, TableError> {
    let (key, hold_ms, now) = (request_key(home, at), policy(tables)?.hold_ms, log_time(tables)?);
    let request: Option<PurgeRequest> = load(tables, Table::Rules, &key)?;
    let is_due = request.is_some_and(|request| request.due(hold_ms) <= now);
    if is_due {
        tables.delete(Table::Rules, &key);
    }
    Ok(is_due)
}

/// If log time jumps by more than a day, pauses retention rules for the length of the jump, because the clocks may be
/// wrong.
pub(crate) fn pause_after_jump<T: Tables>(
    tables: &mut Overlay<T>,
    from: LogTime,
    to: LogTime,
) -> Result<(), TableError> {
    let jump_ms = to.unix_ms().saturating_sub(from.unix_ms());
    if jump_ms > DAY_MS && from > LogTime::ZERO {
        pause(tables, to.plus_ms(jump_ms.min(PAUSE_MS_MAX)))?;
    }
    Ok(())
}

/// Stops all retention rules from removing anything before `until`.
pub(crate) fn pause<T: Tables>(tables: &mut Overlay<T>, until: LogTime) -> Result<(), TableError> {
    let until = until.max(paused_until(tables)?);
    tables.put(Table::Meta, meta::RULES_PAUSED, encode(&until));
    Ok(())
}

pub(crate) fn paused_until(tables: &impl Tables) -> Result<LogTime, TableError> {
    Ok(load(tables, Table::Meta, meta::RULES_PAUSED)?.unwrap_or(LogTime::ZERO))
}
