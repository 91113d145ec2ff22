//! Deterministic file content. Each write has a unique value, which determines its content and size class. The value is
//! also the file's mtime, so stats and listings identify the write.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use coffer_chaos::noise;
use coffer_history::SeededRng;
use coffer_model::chunk::ChunkClass;
use coffer_model::manifest::CHANGES_MAX;

/// The number of low bits of a write's value that encode its size class.
const SIZE_BITS: u32 = 3;
/// Length of each data extent in a staged version: at its start, across the end of its first part, and at its end. The
/// rest is holes.
const EXTENT_BYTES: usize = 3000;

/// File size classes, one per upload code path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// Inline, up to 4 KiB.
    Inline,
    /// One chunk.
    Chunk,
    /// Several chunks.
    Several,
    /// At least 4 MiB, so that the upload of a local file is resumable.
    Large,
    /// A sparse file with more slots than one op can change, so its first part is staged before the commit.
    Staged,
}

impl Size {
    const ALL: [Self; 5] = [Self::Inline, Self::Chunk, Self::Several, Self::Large, Self::Staged];

    /// A random size for the background workload.
    pub(crate) fn draw(rng: &mut SeededRng) -> Self {
        match rng.below(20) {
            0..7 => Self::Inline,
            7..19 => Self::Chunk,
            _ => Self::Several,
        }
    }

    /// Builds a write's unique value from a sequence number and this size class.
    pub(crate) fn value(self, number: u64) -> u64 {
        number << SIZE_BITS | Self::ALL.iter().position(|it| *it == self).unwrap_or(0) as u64
    }

    pub(crate) fn of(value: u64) -> Self {
        let at = value & ((1 << SIZE_BITS) - 1);
        Self::ALL[usize::try_from(at).unwrap_or(0) % Self::ALL.len()]
    }

    pub(crate) fn class(self) -> Option<ChunkClass> {
        (self == Self::Staged).then_some(ChunkClass::Small)
    }
}

/// The length of the first, staged part of a version.
fn part_bytes() -> u64 {
    CHANGES_MAX as u64 * ChunkClass::Small.bytes()
}

/// The data extents of a staged version with their offsets, and its length.
pub(crate) fn spots(value: u64) -> (Vec<(u64, Vec<u8>)>, u64) {
    let bytes = noise(value, 3 * EXTENT_BYTES);
    let extent = |number: usize| bytes[number * EXTENT_BYTES..(number + 1) * EXTENT_BYTES].to_vec();
    let length = part_bytes() + 2 * ChunkClass::Small.bytes();
    let half = EXTENT_BYTES as u64 / 2;
    let offsets = [0, part_bytes() - half, length - EXTENT_BYTES as u64];
    (offsets.into_iter().enumerate().map(|(at, offset)| (offset, extent(at))).collect(), length)
}

/// The bytes of a write, of which the first eight are its value.
pub(crate) fn piece(value: u64) -> Vec<u8> {
    let mut rng = SeededRng::of(value);
    let length = match Size::of(value) {
        Size::Inline => 8 + rng.below(4089),
        Size::Chunk if rng.below(6) == 0 => 300_000 + rng.below(100_000),
        Size::Chunk => 5000 + rng.below(4000),
        Size::Several => 1_200_000 + rng.below(100_000),
        Size::Large | Size::Staged => (4 << 20) + rng.below(100_000),
    };
    let mut bytes = noise(value, usize::try_from(length).unwrap_or(8));
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes
}

/// Reads a write's unique value from the first eight bytes of its content.
pub(crate) fn value_of(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().map(|first| u64::from_le_bytes(*first))
}

/// Maps each partial write's value to the value of its base version and its offset.
pub(crate) type PartialWrites = BTreeMap<u64, (u64, usize)>;

/// The full file content after a write.
pub(crate) fn content(value: u64, partial_writes: &PartialWrites) -> Vec<u8> {
    let written = piece(value);
    let Some((base, offset)) = partial_writes.get(&value) else { return written };
    let mut bytes = content(*base, partial_writes);
    let end = offset + written.len();
    bytes.resize(bytes.len().max(end), 0);
    bytes[*offset..end].copy_from_slice(&written);
    bytes
}

/// Creates a local file with the content and mtime for a value.
pub(crate) fn write_local(path: &Path, value: u64) -> io::Result<()> {
    let file = File::create(path)?;
    if Size::of(value) == Size::Staged {
        let (spots, length) = spots(value);
        file.set_len(length)?;
        for (offset, bytes) in spots {
            file.write_all_at(&bytes, offset)?;
        }
    } else {
        file.write_all_at(&piece(value), 0)?;
    }
    file.set_modified(UNIX_EPOCH + Duration::from_nanos(value))
}

/// Reads a write's unique value from a local file's mtime.
pub(crate) fn value_of_local(path: &Path) -> io::Result<u64> {
    let since = path.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}
