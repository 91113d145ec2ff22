//! Shared support for the metadata and storage simulations: an in-memory network that carries real gRPC in tokio's
//! virtual time, with seeded faults.
//!
//! For tests only; no shipped program contains it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tempfile::TempDir;

mod net;
mod scheduling;

pub use net::{FaultRates, Host, Link, Net, NetStats};
pub use scheduling::seeded_runtime;

/// Parses a numeric environment variable.
fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Whether the environment selects seeds, in which case each run's result is printed.
pub fn has_explicit_seeds() -> bool {
    env_number("SEEDS").is_some() || env_number("COFFER_SEED").is_some()
}

/// The seeds to run. `COFFER_SEED` sets the first seed and `SEEDS` the count, which otherwise depends on the test tier.
pub fn seeds(quick: u64, extended: u64) -> Range<u64> {
    let is_extended = std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "extended");
    let default_count = if is_extended { extended } else { quick };
    let first = env_number("COFFER_SEED");
    let count = env_number("SEEDS").unwrap_or(if first.is_some() { 1 } else { default_count });
    let first = first.unwrap_or(1);
    first..first + count
}

/// The free space that `/dev/shm` needs to be used for work directories: several times the peak usage of all runs
/// together.
const SHM_FREE_BYTES_MIN: u64 = 1 << 30;

/// Creates a temporary directory for a run, in `/dev/shm` if there is space. Disk faults are simulated, so no real disk
/// is needed.
pub fn work_dir() -> TempDir {
    let shm_dir = Path::new("/dev/shm");
    let free = rustix::fs::statvfs(shm_dir).map_or(0, |volume| volume.f_bavail * volume.f_frsize);
    let in_memory = (free >= SHM_FREE_BYTES_MIN).then(|| tempfile::tempdir_in(shm_dir).ok());
    in_memory.flatten().unwrap_or_else(|| tempfile::tempdir().unwrap())
}

/// How long to retry copying a directory that keeps changing.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// Copies a directory as of one instant, as a crash would leave it. RocksDB's background threads may be active, so the
/// copy restarts if a file appears, vanishes or grows.
pub fn copy_dir(from: &Path, to: &Path) {
    let start = Instant::now();
    loop {
        let copied = file_lengths(from).and_then(|before| {
            for path in before.keys() {
                let target = to.join(path);
                std::fs::create_dir_all(target.parent().unwrap_or(to))?;
                std::fs::copy(from.join(path), target)?;
            }
            Ok(before == file_lengths(from)?)
        });
        match copied {
            Ok(true) => return std::fs::create_dir_all(to).unwrap(),
            Err(error) if error.kind() != io::ErrorKind::NotFound => panic!("{error}"),
            _ => {}
        }
        assert!(start.elapsed() < COPY_TIMEOUT, "{} changes all the time", from.display());
        if to.exists() {
            std::fs::remove_dir_all(to).unwrap();
        }
    }
}

/// The lengths of all files under a directory, except RocksDB's informational logs.
fn file_lengths(folder: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if entry.file_type()?.is_dir() {
            let nested_lengths = file_lengths(&entry.path())?;
            found
                .extend(nested_lengths.into_iter().map(|(path, length)| (name.join(path), length)));
        } else if !name.to_string_lossy().starts_with("LOG") {
            found.insert(name, entry.metadata()?.len());
        }
    }
    Ok(found)
}
