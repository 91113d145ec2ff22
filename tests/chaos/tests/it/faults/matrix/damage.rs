//! File corruption: flipped bytes, zeroed ranges and truncation.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coffer_history::SeededRng;

/// The kind of file to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A segment of chunks.
    Segment,
    /// The database of a storage node.
    Index,
    /// The database of a metadata member, without its write-ahead log.
    Store,
    /// The write-ahead log of a metadata member's database, which contains the Raft log.
    Log,
    Identity,
    Config,
    /// The certificate, its key or the CA certificate.
    Certificate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Corruption {
    Flip,
    Truncate,
    Zero,
}

/// XOR mask that changes every byte, and makes ASCII text invalid.
const FLIP_MASK: u8 = 0xa5;
const FLIPPED_MAX: u64 = 16;
const ZEROED_MAX: u64 = 64 << 10;

/// An applied corruption, with the original bytes.
#[derive(Debug)]
pub(crate) struct Damage {
    file: File,
    pub(crate) path: PathBuf,
    at: u64,
    original: Vec<u8>,
    is_truncated: bool,
}

impl Damage {
    /// Corrupts a random file of this kind; `None` if all are empty.
    pub(crate) fn make(
        folder: &Path,
        part: Part,
        corruption: Corruption,
        rng: &mut SeededRng,
    ) -> Result<Option<Self>> {
        let mut files = Vec::new();
        for path in files_of(folder, part)? {
            let used = used(&path)?;
            files.extend((used > 1).then_some((path, used)));
        }
        if files.is_empty() {
            return Ok(None);
        }
        let (path, used) = files.swap_remove(usize::try_from(rng.below(files.len() as u64))?);
        let file = File::options().read(true).write(true).open(&path)?;
        // Favour the second half, which is more likely to hold live data.
        let at = if rng.below(2) == 0 { rng.below(used) } else { used / 2 + rng.below(used / 2) };
        let length = match corruption {
            Corruption::Flip => (used - at).min(1 + rng.below(FLIPPED_MAX)),
            Corruption::Zero => (used - at).min(512 + rng.below(ZEROED_MAX)),
            Corruption::Truncate => file.metadata()?.len() - at,
        };
        let mut original = vec![0; usize::try_from(length)?];
        file.read_exact_at(&mut original, at)?;
        match corruption {
            Corruption::Flip => {
                let flipped: Vec<u8> = original.iter().map(|byte| byte ^ FLIP_MASK).collect();
                file.write_all_at(&flipped, at)?;
            }
            Corruption::Zero => file.write_all_at(&vec![0; original.len()], at)?,
            Corruption::Truncate => file.set_len(at)?,
        }
        println!("  {corruption:?} {} bytes of {} at {at}", original.len(), path.display());
        Ok(Some(Self {
            file,
            path,
            at,
            original,
            is_truncated: corruption == Corruption::Truncate,
        }))
    }

    /// Restores the original bytes, even if the file has been renamed.
    pub(crate) fn undo(&self) -> Result<()> {
        let length = self.file.metadata()?.len();
        let mut from = 0;
        if self.is_truncated {
            let regrown = usize::try_from(length.saturating_sub(self.at))?.min(self.original.len());
            let mut current = vec![0; regrown];
            self.file.read_exact_at(&mut current, self.at)?;
            // After a truncation, keep any data that the process appended at the new end. If it wrote at its old
            // offset, fill the hole.
            from = if current.iter().all(|byte| *byte == 0) { 0 } else { regrown };
        }
        let at = self.at + u64::try_from(from)?;
        self.file
            .write_all_at(&self.original[from..], at)
            .context("cannot restore the original bytes")
    }
}

/// The length of a file without its trailing zeros.
fn used(path: &Path) -> Result<u64> {
    let bytes = fs::read(path)?;
    let last = bytes.iter().rposition(|byte| *byte != 0);
    Ok(last.map_or(0, |last| last as u64 + 1))
}

fn files_of(folder: &Path, part: Part) -> Result<Vec<PathBuf>> {
    let in_folder = |name: &str, matches: &dyn Fn(&str) -> bool| -> Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(folder.join(name))? {
            let entry = entry?;
            let name = entry.file_name();
            found.extend(name.to_str().is_some_and(matches).then(|| entry.path()));
        }
        found.sort();
        Ok(found)
    };
    let is_log = |name: &str| name.ends_with(".log");
    let is_database_file = |name: &str| {
        name == "CURRENT"
            || name.starts_with("MANIFEST")
            || [".sst", ".blob"].iter().any(|ending| name.ends_with(ending))
    };
    let files = match part {
        Part::Segment => in_folder("data/segments", &|name| name.ends_with(".seg"))?,
        Part::Index => in_folder("data/index", &|name| is_log(name) || is_database_file(name))?,
        Part::Store => in_folder("data/raft", &is_database_file)?,
        Part::Log => in_folder("data/raft", &is_log)?,
        Part::Identity => vec![folder.join("data/identity")],
        Part::Config => vec![folder.join("config.toml")],
        Part::Certificate => in_folder("tls", &|name| name.ends_with(".pem"))?,
    };
    ensure!(part == Part::Segment || !files.is_empty(), "{part:?} has no files");
    Ok(files)
}
