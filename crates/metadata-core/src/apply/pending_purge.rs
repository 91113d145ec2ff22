//! Inodes that have lost their name and wait for their purge: one row for each, and one more in the order of time.

use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::time::LogTime;

use crate::retention::predecessors::predecessor;
use crate::retention::rules::{has_rules, overdue_key};
use crate::state::{InodeState, PendingPurge, load, meta};
use crate::tables::{Overlay, Table, TableError, Tables};

/// What is known of an inode that waits for its purge.
pub(crate) fn find(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<PendingPurge>, TableError> {
    load(tables, Table::PendingPurge, inode.as_bytes())
}

/// Whether the purge of an inode has begun.
pub(crate) fn purge_has_begun(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    Ok(find(tables, inode)?.is_some_and(|pending| pending.purge.is_some()))
}

/// Notes since when an inode waits, or how far its purge has come.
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

/// The inode does not wait any more; says whether it did.
pub(crate) fn take<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
) -> Result<bool, TableError> {
    let Some(former) = find(tables, inode)? else { return Ok(false) };
    tables.delete(Table::PendingPurge, inode.as_bytes());
    tables.delete(Table::Deleted, &former.deleted_key(inode));
    tables.delete(Table::Rules, &overdue_key(inode));
    Ok(true)
}

/// Takes an inode that is kept beyond the retention period out of the queue, which it would block. The leader finds it again
/// when it scans the homes with rules and the overdue predecessors. Says whether it was queued.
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

/// An inode that exists has lost its name and waits for its purge.
pub(crate) fn schedule<T: Tables>(
    tables: &mut Overlay<T>,
    inode: &InodeId,
    since: LogTime,
) -> Result<(), TableError> {
    put(tables, inode, &PendingPurge { since, purge: None })?;
    count(tables, 1)
}

/// Counts the inodes that exist and have lost their name.
pub(crate) fn count<T: Tables>(tables: &mut Overlay<T>, by: i64) -> Result<(), TableError> {
    let deleted: u64 = load(tables, Table::Meta, meta::DELETED)?.unwrap_or(0);
    tables.put(Table::Meta, meta::DELETED, encode(&deleted.saturating_add_signed(by)));
    Ok(())
}

/// Whether what has been without a name since then is due.
pub(crate) fn due(since: LogTime, retention_ms: u64, time: LogTime) -> bool {
    since.plus_ms(retention_ms) < time
}
