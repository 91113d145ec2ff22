//! Feeds the records of a backup into a member's store, and plans the restore of the resulting state.

use anyhow::Result;
use coffer_backup::{BackupError, Depth, Record, RestorePlan, Selection};
use coffer_metadata_raft::Replay;
use tokio::task::{block_in_place, yield_now};

use crate::ui::output::log_time_text;

/// Replays a selection, and matches the state's chunks against the packs. With [`Depth::Whole`], that reads every pack that
/// the state needs.
pub(crate) async fn replay(
    mut selection: Selection<'_>,
    replay: &mut Replay,
    depth: Depth,
) -> Result<RestorePlan> {
    while let Some(record) = selection.next().await.map_err(with_advice)? {
        block_in_place(|| match record {
            Record::State(bytes) => replay.state(&bytes),
            Record::Changes(bytes) => replay.changes(&bytes),
            Record::Verified(point) => replay.expect(&point),
        })?;
        // Yield, so that a signal can interrupt the replay of buffered records.
        yield_now().await;
    }
    let feed = |after, limit| anyhow::Ok(block_in_place(|| replay.feed(after, limit))?);
    selection.plan(replay.summary()?.point, depth, feed).await
}

/// Adds what can still be restored to an error of `Backup::select` or of the replay.
pub(crate) fn with_advice(error: BackupError) -> anyhow::Error {
    let BackupError::Incomplete { set, usable_until, .. } = error else { return error.into() };
    let time = log_time_text(usable_until.unix_ms());
    anyhow::Error::from(error).context(format!(
        "the backup is usable only with --until '{time}' or earlier; --set {set} restores everything up to then"
    ))
}
