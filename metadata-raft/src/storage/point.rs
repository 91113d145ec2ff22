//! Computes the backup point of a view.

use coffer_metadata_core::{TableError, query};
use coffer_model::backup::BackupPoint;

use crate::storage::codec::decode_log_id;
use crate::storage::store::{Meta, View};
use crate::storage::types::LogId;

/// The last entry applied in a view, and its backup point.
pub(crate) fn point_of(view: &View) -> Result<(LogId, BackupPoint), TableError> {
    let applied =
        view.meta(Meta::Applied, decode_log_id).map_err(|error| TableError(error.to_string()))?;
    let (last, head) = (applied.flatten().unwrap_or_default(), query::log_head(view)?);
    let point = BackupPoint {
        leader: (last.leader_id.term, last.leader_id.node_id),
        index: last.index,
        revision: head.size,
        root: head.root,
        time: query::log_time(view)?,
        feed: query::feed_position(view)?,
        core_version: query::core_version(view)?,
    };
    Ok((last, point))
}
