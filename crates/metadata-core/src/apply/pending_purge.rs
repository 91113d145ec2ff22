//! The purge queue. Each unlinked inode has one row keyed by inode, and one ordered by time.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::time::LogTime;

use crate::retention::predecessors::predecessor;
use crate::retention::rules::{has_rules, overdue_key};
use crate::state::{InodeState, PendingPurge, load, meta};
use crate::tables::{Overlay, Table, TableError, Tables};

pub(crate) fn find(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<PendingPurge>, TableError> {
    load(tables, Table::PendingPurge, inode.as_bytes())
}

pub(crate) fn purge_has_begun(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    Ok(find(tables, inode)?.is_some_and(|pending| pending.purge.is_some()))
}

/// Queues an inode or updates its purge progress.
pub(crate) fn put<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    new: &PendingPurge,
) -> Result<(), TableError> {
    take(tables, inode)?;
    tables.put(Table::PendingPurge, inode.as_bytes(), encode(new));
    tables.put(Table::Deleted, &new.deleted_key(inode), Vec::new());
    Ok(())
}

/// Removes an inode from the queue. Returns whether it was pending.
pub(crate) fn take<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
) -> Result<bool, TableError> {
    let Some(previous) = find(tables, inode)? else { return Ok(false) };
    tables.delete(Table::PendingPurge, inode.as_bytes());
    tables.delete(Table::Deleted, &previous.deleted_key(inode));
    tables.delete(Table::Rules, &overdue_key(inode));
    Ok(true)
}

/// Removes an inode that is kept beyond the retention period from the time-ordered queue, so that it does not block
/// later ones. The leader's retention scan finds it again. Returns whether it was queued.
pub(crate) fn dequeue<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    pending: &PendingPurge,
) -> Result<bool, TableError> {
    let key = pending.deleted_key(inode);
    let is_queued = tables.get(Table::Deleted, &key)?.is_some();
    if is_queued {
        tables.delete(Table::Deleted, &key);
        let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
        if let Some(state) = state
            && !has_rules(tables, &state.home)?
            && predecessor(tables, inode)?.is_some()
        {
            tables.put(Table::Rules, &overdue_key(inode), Vec::new());
        }
    }
    Ok(is_queued)
}

/// Queues a newly unlinked inode, and counts it as deleted.
pub(crate) fn schedule<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    since: LogTime,
) -> Result<(), TableError> {
    put(tables, inode, &PendingPurge { since, purge: None })?;
    count(tables, 1)
}

/// Adjusts the number of unlinked inodes.
pub(crate) fn count<T: Tables>(tables: &mut Overlay<T>, delta: i64) -> Result<(), TableError> {
    let deleted: u64 = load(tables, Table::Meta, meta::DELETED)?.unwrap_or(0);
    tables.put(Table::Meta, meta::DELETED, encode(&deleted.saturating_add_signed(delta)));
    Ok(())
}

/// Whether the retention period that began at `since` has passed.
pub(crate) fn due(since: LogTime, retention_ms: u64, time: LogTime) -> bool {
    since.plus_ms(retention_ms) < time
}
