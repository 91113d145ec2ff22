//! State changes for disaster recovery. Recovery is not a replicated command: the restored member applies it once,
//! alone, and the other members receive the result in a snapshot. It therefore needs no new core version.

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::encode;
use coffer_model::id::PrincipalId;
use coffer_model::recovery::{RETENTION_SUSPENDED_MS, Recovery};

use crate::access::group;
use crate::query::{is_suspended, policy, revision};
use crate::state::{Suspension, after_prefix, load, meta, parse};
use crate::tables::{Overlay, Table, TableError, Tables};

/// Each recovery starts a new range of administrative order numbers, so that orders from the lost part of the log
/// cannot be replayed.
const ORDERS_PER_TIMELINE: u64 = 1 << 32;
const ROWS_PER_SCAN: usize = 4096;

/// A record of the latest disaster recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Recovered {
    /// The number of the recovery descriptor.
    pub timeline: u64,
    /// The log size just after the recovery descriptor was applied.
    pub revision: u64,
    pub recovery: Recovery,
}

pub fn recovered(tables: &impl Tables) -> Result<Option<Recovered>, TableError> {
    load(tables, Table::Meta, meta::RECOVERY)
}

/// The number of the latest recovery descriptor; 0 if there is none.
pub fn timeline(tables: &impl Tables) -> Result<u64, TableError> {
    Ok(recovered(tables)?.map_or(0, |it| it.timeline))
}

/// Whether administrators have yet to set a retention period after a recovery.
pub fn is_purging_suspended(tables: &impl Tables) -> Result<bool, TableError> {
    Ok(policy(tables)?.retention_ms == RETENTION_SUSPENDED_MS && recovered(tables)?.is_some())
}

/// Starts the timeline of a recovery descriptor that has just been applied.
pub fn begin_timeline<T: Tables>(
    tables: &mut Overlay<T>,
    timeline: u64,
    recovery: Recovery,
) -> Result<(), TableError> {
    let revision = revision(tables)?;
    tables.put(Table::Meta, meta::RECOVERY, encode(&Recovered { timeline, revision, recovery }));
    tables.put(Table::Meta, meta::RETENTION, encode(&RETENTION_SUSPENDED_MS));
    let order_number =
        policy(tables)?.order_number.max(timeline.saturating_mul(ORDERS_PER_TIMELINE));
    tables.put(Table::Meta, meta::ORDER_NUMBER, encode(&order_number));
    // Discard the storage nodes' confirmations that they hold their chunks, which may not be true after a disaster.
    for (node, _) in tables.scan(Table::Proofs, &[], &[u8::MAX; 17], usize::MAX)? {
        tables.delete(Table::Proofs, &node);
    }
    end_sessions(tables, revision)
}

/// Ends every session, because some of them may have been revoked in the lost timeline.
fn end_sessions<T: Tables>(tables: &mut Overlay<T>, at: u64) -> Result<(), TableError> {
    let mut from = Vec::new();
    loop {
        let rows = tables.scan(Table::Principals, &from, &[u8::MAX; 17], ROWS_PER_SCAN)?;
        let Some((last, _)) = rows.last() else { return Ok(()) };
        from = after_prefix(last);
        for (key, _) in rows {
            let principal: PrincipalId = parse(Table::Principals, &key)?;
            if group(tables, &principal)?.is_none() {
                let is_suspended = is_suspended(tables, &principal)?;
                tables.put(Table::Suspended, &key, encode(&Suspension { is_suspended, at }));
            }
        }
    }
}
