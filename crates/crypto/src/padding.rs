//! Length padding, which limits what servers learn from sizes. Padmé (Nikitin et al., 2019) adds at most 12 % and leaks
//! O(log log n) bits of a length. See the threat model for what remains visible.

/// Whether lengths are padded; a vault may turn it off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Padding {
    /// Round up to the next bucket.
    Bucket,
    None,
}

/// Minimum padded size of a file's last chunk.
pub const CHUNK_BYTES_MIN: usize = 256;

/// The padded size of a chunk of `length` bytes, in a file with a slot size of `slot_bytes`.
pub fn padded_len(length: usize, slot_bytes: usize) -> usize {
    bucket(length, CHUNK_BYTES_MIN).min(slot_bytes).max(length)
}

/// Rounds `length` up to a Padmé length of at least `length_min`.
pub(crate) fn bucket(length: usize, length_min: usize) -> usize {
    padme(length).max(length_min)
}

fn padme(length: usize) -> usize {
    let Some(exponent) = length.checked_ilog2() else { return 0 };
    let Some(exponent_log2) = exponent.checked_ilog2() else { return length };
    let mask = (1 << (exponent - exponent_log2 - 1)) - 1;
    length.checked_add(mask).map_or(length, |rounded| rounded & !mask)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::print_stdout)]

    use std::collections::{BTreeMap, BTreeSet};
    use std::path::{Path, PathBuf};

    use super::*;

    #[test]
    fn lengths_fall_into_few_buckets() {
        for (length, expected) in [
            (0, 256),
            (1, 256),
            (256, 256),
            (257, 272),
            (1000, 1024),
            (65_535, 65_536),
            (100_000, 100_352),
            (1_040_000, 1_048_576),
            (1_048_576, 1_048_576),
        ] {
            assert_eq!(padded_len(length, 1 << 20), expected, "{length}");
        }
        assert_eq!(padded_len(65_000, 65_536), 65_536);
        let buckets: BTreeSet<_> =
            (0..=1 << 20).map(|length| padded_len(length, 1 << 20)).collect();
        assert!(buckets.len() < 300, "{}", buckets.len());
    }

    #[test]
    fn padme_is_bounded_and_idempotent() {
        for length in (0..70_000).chain([usize::MAX / 2, usize::MAX - 1, usize::MAX]) {
            let padded = padme(length);
            assert!(padded >= length && padded - length <= length / 8, "{length} → {padded}");
            assert_eq!(padme(padded), padded);
        }
    }

    const SLOT_BYTES: usize = 1 << 20;

    /// Hashes what servers see of a directory: types and stored lengths, without names. Appends each file's length to
    /// `lengths`.
    fn fingerprint(directory: &Path, lengths: &mut Vec<usize>) -> [u8; 32] {
        let mut entries = Vec::new();
        for entry in std::fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            let metadata = entry.metadata().unwrap();
            entries.push(if metadata.is_dir() {
                fingerprint(&entry.path(), lengths)
            } else {
                let length = usize::try_from(metadata.len()).unwrap();
                lengths.push(length);
                let stored = [length / SLOT_BYTES, padded_len(length % SLOT_BYTES, SLOT_BYTES)];
                *blake3::hash(&stored.map(usize::to_le_bytes).concat()).as_bytes()
            });
        }
        entries.sort_unstable();
        *blake3::hash(&entries.concat()).as_bytes()
    }

    fn count_unique<T: Ord>(values: impl IntoIterator<Item = T>) -> usize {
        let mut counts = BTreeMap::<T, usize>::new();
        for value in values {
            *counts.entry(value).or_default() += 1;
        }
        counts.values().filter(|count| **count == 1).count()
    }

    /// The directory names of this workspace's third-party crates.
    fn third_party_crates() -> BTreeSet<String> {
        let lock = include_str!("../../../Cargo.lock");
        let value = |line: &str| line.split('"').nth(1).unwrap().to_owned();
        let packages = lock.split("[[package]]").filter(|package| package.contains("\nsource = "));
        packages
            .map(|package| {
                let mut lines = package.trim().lines().map(value);
                format!("{}-{}", lines.next().unwrap(), lines.next().unwrap())
            })
            .collect()
    }

    /// Stored lengths rarely identify a known file. The corpus is the source of all third-party crates. Whole trees
    /// remain identifiable by shape, as the threat model states.
    #[test]
    fn padded_length_rarely_identifies_file() {
        let cargo = std::env::var_os("CARGO_HOME").map(PathBuf::from);
        let cargo = cargo.or_else(|| std::env::home_dir().map(|home| home.join(".cargo"))).unwrap();
        let (workspace_dependencies, mut lengths, mut trees) =
            (third_party_crates(), Vec::new(), Vec::new());
        for registry in std::fs::read_dir(cargo.join("registry/src")).unwrap() {
            for tree in std::fs::read_dir(registry.unwrap().path()).unwrap() {
                let tree = tree.unwrap();
                // Skip the crates of other projects, which are often near duplicates.
                if workspace_dependencies.contains(tree.file_name().to_str().unwrap()) {
                    trees.push(fingerprint(&tree.path(), &mut lengths));
                }
            }
        }
        let files = lengths.len();
        assert!(files > 10_000, "{files} files are too few to compare");
        let unique_padded = count_unique(
            lengths.iter().map(|it| (it / SLOT_BYTES, padded_len(it % SLOT_BYTES, SLOT_BYTES))),
        );
        let unique_unpadded = count_unique(lengths);
        let (count, unique_trees) = (trees.len(), count_unique(trees));
        println!(
            "{files} files: {unique_padded} are told by length, {unique_unpadded} without padding; {unique_trees} of {count} trees"
        );
        // docs/threat-model.md relies on this bound.
        assert!(unique_padded * 500 < files, "{unique_padded} of {files}");
        assert!(
            unique_unpadded * 10 > files,
            "the corpus has too few unique lengths: {unique_unpadded}"
        );
    }
}
