//! Bytes that rot: files in which some are flipped or zeroed, or which have lost their end.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coffer_history::Numbers;

/// Which file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Of the chunks.
    Segment,
    /// The database of a storage node.
    Index,
    /// The database of a metadata member, without its write-ahead log.
    Store,
    /// The write-ahead log of that database, with the Raft log in it.
    Log,
    Identity,
    Config,
    /// Certificate, key, or the authority's certificate.
    Certificate,
}

/// In which way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum How {
    Flip,
    Truncate,
    Zero,
}

/// What no byte of a text becomes text by, and no byte stays as it is by.
const FLIP: u8 = 0xa5;
const FLIPPED_MAX: u64 = 16;
const ZEROED_MAX: u64 = 64 << 10;

/// What was done to a file, and what it was before.
#[derive(Debug)]
pub(crate) struct Damage {
    file: File,
    pub(crate) path: PathBuf,
    at: u64,
    was: Vec<u8>,
    is_cut: bool,
}

impl Damage {
    /// Damages one file of this kind; none if there is none with anything in it.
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
        // The half that was written later is the one in which something stands that counts.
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

    /// Puts back what was there, in the same file, whatever its name is by now.
    pub(crate) fn undo(&self) -> Result<()> {
        let length = self.file.metadata()?.len();
        let mut from = 0;
        if self.is_cut {
            let again = usize::try_from(length.saturating_sub(self.at))?.min(self.was.len());
            let mut there = vec![0; again];
            self.file.read_exact_at(&mut there, self.at)?;
            // Who has written to the end that it found keeps that. Who wrote on where it was has left a hole.
            from = if there.iter().all(|byte| *byte == 0) { 0 } else { again };
        }
        let at = self.at + u64::try_from(from)?;
        self.file.write_all_at(&self.was[from..], at).context("cannot put back what was there")
    }
}

/// Where the last byte stands that is not zero.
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
