//! The manifest of a version being written. It keeps only the pages that the next slot changes touch: a sequential
//! write needs only the right edge of the tree.

use std::collections::BTreeMap;

use bytes::Bytes;
use coffer_model::hash::Hash;
use coffer_model::manifest::{ManifestError, Page, Root, Slot, change};

use crate::types::error::ClientError;

/// A manifest root, with the pages needed to update it.
#[derive(Default, Clone)]
pub(crate) struct Manifest {
    pub(crate) root: Root,
    pub(crate) slots: u64,
    pages: BTreeMap<Hash, Vec<u8>>,
}

impl Manifest {
    /// Builds a version's manifest from the pages in a response.
    pub(crate) fn of_version(root: Root, slots: u64, pages: &[Bytes]) -> Self {
        Self { root, slots, pages: by_hash(pages) }
    }

    /// Applies slot changes, which must be strictly ascending, and resizes the manifest to `slots`.
    pub(crate) fn change(
        &mut self,
        slots: u64,
        changes: &[(u64, Slot)],
    ) -> Result<(), ClientError> {
        let changed =
            change(&self.pages, self.root, self.slots, slots, changes).map_err(bad_page)?;
        self.root = changed.root;
        self.slots = slots;
        self.pages.extend(changed.pages);
        Ok(())
    }

    /// Drops all pages except the right edge. Only appends may follow.
    pub(crate) fn keep_right_edge(&mut self) -> Result<(), ClientError> {
        let mut edge = BTreeMap::new();
        let mut next_page = self.root;
        while let Some(hash) = next_page {
            let Some(bytes) = self.pages.remove(&hash) else { break };
            next_page = match Page::parse(&bytes).map_err(bad_page)? {
                Page::Interior(children) => children.last().copied().flatten(),
                Page::Leaf(_) => None,
            };
            edge.insert(hash, bytes);
        }
        self.pages = edge;
        Ok(())
    }
}

/// Pages by their hash, as [`coffer_model::manifest`] looks them up.
pub(crate) fn by_hash(pages: &[Bytes]) -> BTreeMap<Hash, Vec<u8>> {
    pages.iter().map(|page| (Page::hash(page), page.to_vec())).collect()
}

/// Converts a manifest error. A page that does not match the root counts as tampering by a server.
pub(crate) fn bad_page(error: ManifestError) -> ClientError {
    match error {
        ManifestError::Changes | ManifestError::TooLong => {
            ClientError::Invalid { what: error.to_string() }
        }
        ManifestError::Malformed(_)
        | ManifestError::MissingPage(_)
        | ManifestError::Misplaced(_) => ClientError::tampered(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use coffer_model::chunk::Redundancy;
    use coffer_model::id::{ChunkId, WriteId};
    use coffer_model::manifest::SlotChunk;

    use super::*;

    fn slot(number: u64) -> (u64, Slot) {
        let id = *blake3::hash(&number.to_le_bytes()).as_bytes();
        let chunk = SlotChunk {
            chunk: ChunkId::from_bytes(id),
            length: 1,
            write: WriteId::from_bytes([1; 16]),
            generation: 1,
            scheme: Redundancy::Replicas,
        };
        (number, Slot::Chunk(chunk))
    }

    #[test]
    fn sequential_write_needs_only_right_edge() {
        let mut edge_only = Manifest::default();
        let mut full = Manifest::default();
        let mut slot_count = 0;
        for part in [1, 63, 64, 1, 4095, 8192, 5000] {
            let changes: Vec<_> =
                (slot_count..slot_count + part).filter(|n| n % 7 != 3).map(slot).collect();
            slot_count += part;
            edge_only.change(slot_count, &changes).unwrap();
            full.change(slot_count, &changes).unwrap();
            assert_eq!(edge_only.root, full.root);
            edge_only.keep_right_edge().unwrap();
            assert!(edge_only.pages.len() <= 4);
        }
    }
}
