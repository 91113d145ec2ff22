//! Verified state is kept in one directory per timeline (the log history between two cluster recoveries), so that a
//! process that started before a recovery cannot write back state that the recovery discarded.
//!
//! A new timeline inherits the previous one's state for the log entries that they share, so rollback protection still
//! covers those.

use std::fs;
use std::path::{Path, PathBuf};

use coffer_model::recovery::Recovery;

use crate::local::inventory::Inventory;
use crate::local::known_log::{self, KnownLog};
use crate::local::state_dir::open_lock;
use crate::local::watermarks::{self, Watermarks};
use crate::types::error::ClientError;

/// The recoveries of a cluster with their timelines, oldest first.
pub(crate) type Recoveries = [(u64, Recovery)];

/// The directory of a timeline. The first one uses the user's directory itself.
pub(crate) fn dir_of(user_dir: &Path, timeline: u64) -> PathBuf {
    if timeline == 0 { user_dir.to_owned() } else { user_dir.join(format!("timeline-{timeline}")) }
}

/// The directory of each earlier timeline, with the number of entries that it shares with the current one; newest first.
pub(crate) fn earlier(user_dir: &Path, recoveries: &Recoveries) -> Vec<(PathBuf, u64)> {
    let mut common = u64::MAX;
    let timelines = (0..recoveries.len()).rev().map(|index| {
        common = common.min(recoveries[index].1.common);
        (
            dir_of(
                user_dir,
                index.checked_sub(1).map_or(0, |previous_index| recoveries[previous_index].0),
            ),
            common,
        )
    });
    timelines.filter(|(dir, _)| dir.exists()).collect()
}

/// The directory of the current timeline, which is created at the first call after a recovery. Blocks.
pub(crate) fn open(user_dir: &Path, recoveries: &Recoveries) -> Result<PathBuf, ClientError> {
    let dir = dir_of(user_dir, recoveries.last().map_or(0, |(timeline, _)| *timeline));
    if dir.exists() || recoveries.is_empty() {
        return Ok(dir);
    }
    let failed = |error| ClientError::local("create", &dir, error);
    let lock = open_lock(&user_dir.join("timeline.lock"))?;
    lock.lock().map_err(failed)?;
    if let Some((from, common)) =
        earlier(user_dir, recoveries).into_iter().next().filter(|_| !dir.exists())
    {
        let staged = dir.with_extension("new");
        let _ = fs::remove_dir_all(&staged);
        Watermarks::load(Some(from.join(watermarks::FILE)))?
            .save_until(common, staged.join(watermarks::FILE))?;
        KnownLog::read(&from.join(known_log::FILE))?
            .until(common)
            .write(&staged.join(known_log::FILE))?;
        Inventory::of(Some(&from)).copy_until(common, &Inventory::of(Some(&staged)))?;
        fs::rename(&staged, &dir).map_err(failed)?;
    }
    Ok(dir)
}
