//! What the simulations of the metadata group and of the storage nodes share: a network without sockets, on
//! which real gRPC goes from host to host in tokio's time, and whose faults come from a seed.
//!
//! It is for tests only, and no shipped program contains it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tempfile::TempDir;

mod net;
mod scheduling;

pub use net::{Host, Line, Met, Net, Weather};
pub use scheduling::seeded_runtime;

/// A number that the environment says.
fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Whether somebody asks for seeds of their own, and wants to see how each of them does.
pub fn is_asked() -> bool {
    number("SEEDS").is_some() || number("COFFER_SEED").is_some()
}

/// The seeds to run. `COFFER_SEED` is the first and `SEEDS` their number, which otherwise depends on the test tier.
pub fn seeds(quick: u64, extended: u64) -> Range<u64> {
    let is_extended = std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "extended");
    let otherwise = if is_extended { extended } else { quick };
    let first = number("COFFER_SEED");
    let count = number("SEEDS").unwrap_or(if first.is_some() { 1 } else { otherwise });
    let first = first.unwrap_or(1);
    first..first + count
}

/// What has to be free in memory for a run to be there: several times what all runs at a time have ever taken.
const MEMORY_BYTES_MIN: u64 = 1 << 30;

/// A place on the disk for a run. What a disk does is simulated, so memory does where there is plenty of it.
pub fn work_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let free = rustix::fs::statvfs(memory).map_or(0, |volume| volume.f_bavail * volume.f_frsize);
    let in_memory = (free >= MEMORY_BYTES_MIN).then(|| tempfile::tempdir_in(memory).ok());
    in_memory.flatten().unwrap_or_else(|| tempfile::tempdir().unwrap())
}

/// How long a folder may keep changing.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);

/// Copies a folder as it is at one moment, as a crash would leave it. RocksDB may be at work there, on threads of its
/// own: a copy during which a file appeared, vanished or became longer would name files it does not have, and is
/// begun again.
pub fn copy_dir(from: &Path, to: &Path) {
    let began = Instant::now();
    loop {
        let copied = lengths(from).and_then(|before| {
            for path in before.keys() {
                let target = to.join(path);
                std::fs::create_dir_all(target.parent().unwrap_or(to))?;
                std::fs::copy(from.join(path), target)?;
            }
            Ok(before == lengths(from)?)
        });
        match copied {
            Ok(true) => return std::fs::create_dir_all(to).unwrap(),
            Err(error) if error.kind() != io::ErrorKind::NotFound => panic!("{error}"),
            _ => {}
        }
        assert!(began.elapsed() < SETTLED_WITHIN, "{} changes all the time", from.display());
        if to.exists() {
            std::fs::remove_dir_all(to).unwrap();
        }
    }
}

/// The files in a folder and below it, with their lengths; without what RocksDB tells people.
fn lengths(folder: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if entry.file_type()?.is_dir() {
            let below = lengths(&entry.path())?;
            found.extend(below.into_iter().map(|(path, length)| (name.join(path), length)));
        } else if !name.to_string_lossy().starts_with("LOG") {
            found.insert(name, entry.metadata()?.len());
        }
    }
    Ok(found)
}
