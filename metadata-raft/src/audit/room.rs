//! Suspends audit logging when the volume is nearly full, to leave the space to the store.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coffer_service::observe::audit::Series;
use rustix::fs::statvfs;

/// Free space required to log reads.
const FOR_READS: u64 = 10;
/// Free space required to log changes.
const FOR_CHANGES: u64 = 5;
const LOOK_EVERY: Duration = Duration::from_secs(5);

pub(super) struct DiskRoom {
    folder: PathBuf,
    looked: Option<Instant>,
    free_percent: u64,
}

impl DiskRoom {
    pub(super) fn of(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), looked: None, free_percent: 100 }
    }

    pub(super) fn has(&mut self, series: Series) -> bool {
        if self.looked.is_none_or(|looked| looked.elapsed() > LOOK_EVERY) {
            self.looked = Some(Instant::now());
            // If `statvfs` fails, the following write reports the error.
            if let Ok(volume) = statvfs(&self.folder) {
                self.free_percent = volume.f_bavail.saturating_mul(100) / volume.f_blocks.max(1);
            }
        }
        self.is_enough(series)
    }

    const fn is_enough(&self, series: Series) -> bool {
        match series {
            Series::Reads => self.free_percent >= FOR_READS,
            Series::Changes => self.free_percent >= FOR_CHANGES,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_give_way_first() {
        for (free_percent, reads, changes) in
            [(10, true, true), (9, false, true), (4, false, false)]
        {
            let room = DiskRoom { folder: PathBuf::new(), looked: None, free_percent };
            assert_eq!(room.is_enough(Series::Reads), reads, "{free_percent}");
            assert_eq!(room.is_enough(Series::Changes), changes, "{free_percent}");
        }
    }
}
