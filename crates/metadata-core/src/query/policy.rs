//! Cluster policy that administrators set (retention, quotas, purge hold), and the purges that are due under it.

use coffer_model::id::InodeId;
use coffer_model::order::{Decision, Order, RETENTION_MS};
use coffer_model::retention::HOLD_MS;
use coffer_model::time::LogTime;

use crate::query::{core_version, is_suspended, log_time};
use crate::retention::default_rule;
use crate::state::{CORE_VERSION_RETENTION, Usage, load, meta, parse};
use crate::tables::{Table, TableError, Tables};

const HOMES_PER_SCAN: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    /// The number of the last administrative order; 0 if there is none.
    pub order_number: u64,
    /// The retention period, in ms of log time.
    pub retention_ms: u64,
    /// The quota in bytes for homes that have no individual one; `None` if unlimited.
    pub default_quota: Option<u64>,
    /// How long a purge request or a changed retention rule waits, in ms of log time.
    pub hold_ms: u64,
}

pub fn policy(tables: &impl Tables) -> Result<Policy, TableError> {
    Ok(Policy {
        order_number: load(tables, Table::Meta, meta::ORDER_NUMBER)?.unwrap_or(0),
        retention_ms: load(tables, Table::Meta, meta::RETENTION)?.unwrap_or(RETENTION_MS),
        default_quota: load(tables, Table::Meta, meta::QUOTA)?,
        hold_ms: load(tables, Table::Meta, meta::PURGE_HOLD)?.unwrap_or(HOLD_MS),
    })
}

/// Whether an order's number is used and the state is what it asks for. The number alone would not do, because another
/// order may have taken it.
pub fn is_in_effect(tables: &impl Tables, order: &Order) -> Result<bool, TableError> {
    let policy = policy(tables)?;
    let is_in_state = match &order.what {
        Decision::Retention { ms } => policy.retention_ms == *ms,
        Decision::PurgeHold { ms } => policy.hold_ms == *ms,
        Decision::DefaultRule { rule } => default_rule(tables)? == *rule,
        Decision::Quota { home: None, bytes } => policy.default_quota == *bytes,
        Decision::Quota { home: Some(home), bytes } => {
            load(tables, Table::Quotas, home.as_bytes())? == *bytes
        }
        Decision::Invite { invite, expires } => {
            load(tables, Table::Invites, invite.as_bytes())? == Some(*expires)
        }
        Decision::Suspend { principal, suspended } => {
            is_suspended(tables, principal)? == *suspended
        }
    };
    Ok(is_in_state && policy.order_number >= order.number)
}

/// A home's effective quota in bytes: its own, or the default. `None` if unlimited.
pub fn quota(tables: &impl Tables, home: &InodeId) -> Result<Option<u64>, TableError> {
    match load(tables, Table::Quotas, home.as_bytes())? {
        Some(home_quota) => Ok(Some(home_quota)),
        None => load(tables, Table::Meta, meta::QUOTA),
    }
}

/// The number of homes that use more than `percent` of their quota.
pub fn nearly_full_homes(tables: &impl Tables, percent: u64) -> Result<u64, TableError> {
    let (mut from, end, mut count) = (Vec::new(), [u8::MAX; 17], 0);
    loop {
        let rows = tables.scan(Table::Usage, &from, &end, HOMES_PER_SCAN)?;
        for (key, value) in &rows {
            let home = InodeId::try_from(&key[..])
                .map_err(|error| TableError(format!("usage key: {error}")))?;
            let used: Usage = parse(Table::Usage, value)?;
            let quota = quota(tables, &home)?;
            count += u64::from(quota.is_some_and(|quota| used.bytes > quota / 100 * percent));
        }
        let Some((last, _)) = rows.last().filter(|_| rows.len() == HOMES_PER_SCAN) else {
            return Ok(count);
        };
        from = [last.as_slice(), &[0]].concat();
    }
}

/// Inodes whose purge is due or in progress, oldest first. An inode stays in this list until its last purge step.
pub fn purgeable(tables: &impl Tables, limit: usize) -> Result<Vec<InodeId>, TableError> {
    let retention_ms = policy(tables)?.retention_ms;
    // Inodes unlinked before this time are due.
    let mut end = log_time(tables)?.unix_ms().saturating_sub(retention_ms);
    if core_version(tables)? >= CORE_VERSION_RETENTION {
        // Purges that have begun, and the contents of purged directories, are queued at time 0.
        end = end.max(1);
    }
    let rows = tables.scan(Table::Deleted, &[], &end.to_be_bytes(), limit)?;
    let inode = |key: &[u8]| {
        InodeId::try_from(&key[8..]).map_err(|error| TableError(format!("deleted key: {error}")))
    };
    rows.iter().map(|(key, _)| inode(key)).collect()
}

/// The number of deleted or replaced inodes that have not been purged.
pub fn deleted_inodes(tables: &impl Tables) -> Result<u64, TableError> {
    Ok(load(tables, Table::Meta, meta::DELETED)?.unwrap_or(0))
}

/// The log time at which the next purge is due; `None` if the queue is empty.
pub fn next_purge(tables: &impl Tables) -> Result<Option<LogTime>, TableError> {
    let first = tables.scan(Table::Deleted, &[], &[u8::MAX; 25], 1)?;
    let Some((key, _)) = first.first() else { return Ok(None) };
    let time = key.first_chunk::<8>().map(|time| u64::from_be_bytes(*time));
    let time = time.ok_or_else(|| TableError("a time has 8 bytes".to_owned()))?;
    let retention_ms = policy(tables)?.retention_ms;
    Ok(Some(LogTime::from_unix_ms(time).plus_ms(retention_ms)))
}
