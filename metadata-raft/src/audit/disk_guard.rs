//! Suspends audit logging when the volume is nearly full, to leave the space to the store.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coffer_service::observe::audit::Series;
use rustix::fs::statvfs;

/// Free space required to log reads.
const READS_FREE_PERCENT_MIN: u64 = 10;
/// Free space required to log changes.
const CHANGES_FREE_PERCENT_MIN: u64 = 5;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct DiskGuard {
    folder: PathBuf,
    checked_at: Option<Instant>,
    free_percent: u64,
}

impl DiskGuard {
    pub(super) fn of(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), checked_at: None, free_percent: 100 }
    }

    pub(super) fn has_space_for(&mut self, series: Series) -> bool {
        if self.checked_at.is_none_or(|checked_at| checked_at.elapsed() > CHECK_INTERVAL) {
            self.checked_at = Some(Instant::now());
            // If `statvfs` fails, the following write reports the error.
            if let Ok(volume) = statvfs(&self.folder) {
                self.free_percent = volume.f_bavail.saturating_mul(100) / volume.f_blocks.max(1);
            }
        }
        self.is_enough(series)
    }

    const fn is_enough(&self, series: Series) -> bool {
        match series {
            Series::Reads => self.free_percent >= READS_FREE_PERCENT_MIN,
            Series::Changes => self.free_percent >= CHANGES_FREE_PERCENT_MIN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_dropped_before_changes() {
        for (free_percent, reads, changes) in
            [(10, true, true), (9, false, true), (4, false, false)]
        {
            let guard = DiskGuard { folder: PathBuf::new(), checked_at: None, free_percent };
            assert_eq!(guard.is_enough(Series::Reads), reads, "{free_percent}");
            assert_eq!(guard.is_enough(Series::Changes), changes, "{free_percent}");
        }
    }
}
