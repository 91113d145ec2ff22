//! Feeds the records of a backup into a member's store.

use anyhow::Result;
use coffer_backup::{BackupError, Record, Records};
use coffer_metadata_raft::Replay;
use tokio::task::{block_in_place, yield_now};

use crate::ui::output::log_time_text;

pub(super) async fn replay(records: &mut Records<'_>, replay: &mut Replay) -> Result<()> {
    while let Some(record) = records.next().await.map_err(with_advice)? {
        block_in_place(|| match record {
            Record::State(bytes) => replay.state(&bytes),
            Record::Changes(bytes) => replay.changes(&bytes),
            Record::Verified(point) => replay.expect(&point),
        })?;
        // Yield, so that a signal can interrupt the replay of buffered records.
        yield_now().await;
    }
    Ok(())
}

fn with_advice(error: BackupError) -> anyhow::Error {
    let BackupError::Incomplete { usable_until, .. } = error else { return error.into() };
    let time = log_time_text(usable_until.unix_ms());
    anyhow::Error::from(error)
        .context(format!("the backup is usable only with --until '{time}' or earlier"))
}
