//! File corruption: flipped bytes, zeroed ranges and truncation.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coffer_history::Numbers;

/// The kind of file to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// A segment of chunks.
    Segment,
    /// The database of a storage node.
    Index,
    /// The database of a metadata member, without its write-ahead log.
    Store,
    /// The write-ahead log of that database, with the Raft log in it.
    Log,
    Identity,
    Config,
    /// The certificate, its key or the CA certificate.
    Certificate,
}

/// The kind of corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum How {
    Flip,
    Truncate,
    Zero,
}

/// XOR mask that changes every byte, and makes ASCII text invalid.
const FLIP: u8 = 0xa5;
const FLIPPED_MAX: u64 = 16;
const ZEROED_MAX: u64 = 64 << 10;

/// An applied corruption, with the original bytes.
#[derive(Debug)]
pub(crate) struct Damage {
    file: File,
    pub(crate) path: PathBuf,
    at: u64,
    was: Vec<u8>,
    is_cut: bool,
}

impl Damage {
    /// Corrupts a random file of this kind; `None` if all are empty.
    pub(crate) fn make(
        folder: &Path,
        part: Part,
        how: How,
        numbers: &mut Numbers,
    ) -> Result<Option<Self>> {
        let mut files = Vec::new();
        for path in files_of(folder, part)? {
            let used = used(&path)?;
            files.extend((used > 1).then_some((path, used)));
        }
        if files.is_empty() {
            return Ok(None);
        }
        let (path, used) = files.swap_remove(usize::try_from(numbers.below(files.len() as u64))?);
        let file = File::options().read(true).write(true).open(&path)?;
        // Favour the second half, which is more likely to hold live data.
        let at = if numbers.below(2) == 0 {
            numbers.below(used)
        } else {
            used / 2 + numbers.below(used / 2)
        };
        let length = match how {
            How::Flip => (used - at).min(1 + numbers.below(FLIPPED_MAX)),
            How::Zero => (used - at).min(512 + numbers.below(ZEROED_MAX)),
            How::Truncate => file.metadata()?.len() - at,
        };
        let mut was = vec![0; usize::try_from(length)?];
        file.read_exact_at(&mut was, at)?;
        match how {
            How::Flip => {
                let flipped: Vec<u8> = was.iter().map(|byte| byte ^ FLIP).collect();
                file.write_all_at(&flipped, at)?;
            }
            How::Zero => file.write_all_at(&vec![0; was.len()], at)?,
            How::Truncate => file.set_len(at)?,
        }
        println!("  {how:?} {} bytes of {} at {at}", was.len(), path.display());
        Ok(Some(Self { file, path, at, was, is_cut: how == How::Truncate }))
    }

    /// Restores the original bytes, even if the file has been renamed.
    pub(crate) fn undo(&self) -> Result<()> {
        let length = self.file.metadata()?.len();
        let mut from = 0;
        if self.is_cut {
            let again = usize::try_from(length.saturating_sub(self.at))?.min(self.was.len());
            let mut there = vec![0; again];
            self.file.read_exact_at(&mut there, self.at)?;
            // After a truncation, keep any data that the process appended at the new end. If it wrote at its old
            // offset, fill the hole.
            from = if there.iter().all(|byte| *byte == 0) { 0 } else { again };
        }
        let at = self.at + u64::try_from(from)?;
        self.file.write_all_at(&self.was[from..], at).context("cannot restore the original bytes")
    }
}

/// The length of a file without its trailing zeros.
fn used(path: &Path) -> Result<u64> {
    let bytes = fs::read(path)?;
    let last = bytes.iter().rposition(|byte| *byte != 0);
    Ok(last.map_or(0, |last| last as u64 + 1))
}

fn files_of(folder: &Path, part: Part) -> Result<Vec<PathBuf>> {
    let in_folder = |name: &str, is_meant: &dyn Fn(&str) -> bool| -> Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(folder.join(name))? {
            let entry = entry?;
            let name = entry.file_name();
            found.extend(name.to_str().is_some_and(is_meant).then(|| entry.path()));
        }
        found.sort();
        Ok(found)
    };
    let is_log = |name: &str| name.ends_with(".log");
    let is_base = |name: &str| {
        name == "CURRENT"
            || name.starts_with("MANIFEST")
            || [".sst", ".blob"].iter().any(|ending| name.ends_with(ending))
    };
    let files = match part {
        Part::Segment => in_folder("data/segments", &|name| name.ends_with(".seg"))?,
        Part::Index => in_folder("data/index", &|name| is_log(name) || is_base(name))?,
        Part::Store => in_folder("data/raft", &is_base)?,
        Part::Log => in_folder("data/raft", &is_log)?,
        Part::Identity => vec![folder.join("data/identity")],
        Part::Config => vec![folder.join("config.toml")],
        Part::Certificate => in_folder("tls", &|name| name.ends_with(".pem"))?,
    };
    ensure!(part == Part::Segment || !files.is_empty(), "{part:?} has no files");
    Ok(files)
}
