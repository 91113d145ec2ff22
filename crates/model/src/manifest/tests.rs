#![allow(clippy::cast_possible_truncation)]

use proptest::prelude::*;

use super::*;

fn chunk(seed: u64) -> Slot {
    let id = *blake3::hash(&seed.to_le_bytes()).as_bytes();
    Slot::Chunk(SlotChunk {
        chunk: ChunkId::from_bytes(id),
        length: 7,
        write: WriteId::from_bytes([1; 16]),
        generation: 0,
        scheme: Redundancy::Replicas,
    })
}

/// A manifest, and the plain list of slots that it must match.
#[derive(Default)]
struct ModelledManifest {
    pages: BTreeMap<Hash, Vec<u8>>,
    root: Root,
    slots: Vec<Slot>,
}

impl ModelledManifest {
    fn change(&mut self, length: u64, changes: &[(u64, Slot)]) -> usize {
        let old = self.slots.len() as u64;
        let update = change(&self.pages, self.root, old, length, changes).unwrap();
        let written = update.pages.iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(update.pages.iter().all(|(_, bytes)| bytes.len() <= PAGE_BYTES_MAX));
        self.pages.extend(update.pages);
        self.root = update.root;
        self.slots.resize(length as usize, Slot::Hole);
        for (slot, content) in changes {
            self.slots[*slot as usize] = *content;
        }
        written
    }

    fn check(&self) {
        let length = self.slots.len() as u64;
        let read = read(&self.pages, self.root, length, 0, length).unwrap();
        let expected: Vec<(u64, SlotChunk)> = (0..)
            .zip(&self.slots)
            .filter_map(|(slot, content)| match content {
                Slot::Hole => None,
                Slot::Chunk(chunk) => Some((slot, *chunk)),
            })
            .collect();
        assert_eq!(read, expected);
        // The root depends only on the slots, not on the history of changes.
        let all_slots: Vec<(u64, Slot)> = (0..).zip(self.slots.iter().copied()).collect();
        let mut rebuilt = ModelledManifest::default();
        let mut slot_count = 0;
        for part in all_slots.chunks(CHANGES_MAX) {
            slot_count += part.len() as u64;
            rebuilt.change(slot_count, part);
        }
        assert_eq!(rebuilt.root, self.root);
    }
}

proptest! {
    #[test]
    fn incremental_root_matches_rebuilt_root(
        steps in proptest::collection::vec(
            (0u64..9000, proptest::collection::btree_map(0u64..9000, proptest::option::of(any::<u64>()), 0..12)),
            1..6,
        )
    ) {
        let mut manifest = ModelledManifest::default();
        for (length, changes) in steps {
            let changes: Vec<(u64, Slot)> = changes
                .into_iter()
                .filter(|(slot, _)| *slot < length)
                .map(|(slot, seed)| (slot, seed.map_or(Slot::Hole, chunk)))
                .collect();
            manifest.change(length, &changes);
        }
        manifest.check();
    }

    #[test]
    fn range_returns_its_slots(from in 0u64..5000, count in 0u64..300) {
        let mut manifest = ModelledManifest::default();
        let all_slots: Vec<(u64, Slot)> = (0..5000).map(|slot| (slot, chunk(slot))).collect();
        manifest.change(5000, &all_slots);
        let part = read(&manifest.pages, manifest.root, 5000, from, from + count).unwrap();
        let slots: Vec<u64> = part.iter().map(|(slot, _)| *slot).collect();
        prop_assert_eq!(slots, (from..(from + count).min(5000)).collect::<Vec<_>>());
    }

    #[test]
    fn page_parser_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = Page::parse(&bytes);
    }
}

#[test]
fn slot_change_writes_one_page_per_level() {
    let mut manifest = ModelledManifest::default();
    let all_slots: Vec<(u64, Slot)> = (0..8192).map(|slot| (slot, chunk(slot))).collect();
    manifest.change(8192, &all_slots);
    let written = manifest.change(8192, &[(4096, chunk(1))]);
    assert!(written <= 3 * PAGE_BYTES_MAX, "{written} bytes of pages");
    manifest.check();
}

#[test]
fn unordered_or_out_of_range_changes_are_rejected() {
    let pages = BTreeMap::new();
    for changes in [
        vec![(5, chunk(1))],
        vec![(2, chunk(1)), (2, chunk(2))],
        vec![(3, chunk(1)), (1, chunk(2))],
    ] {
        assert_eq!(change(&pages, None, 0, 5, &changes), Err(ManifestError::Changes));
    }
}

#[test]
fn identical_pages_are_deduplicated() {
    let repeating: Vec<(u64, Slot)> = (0..64 * 3).map(|slot| (slot, chunk(slot % 64))).collect();
    let update = change(&BTreeMap::new(), None, 0, 64 * 3, &repeating).unwrap();
    assert_eq!(update.pages.len(), 2, "one leaf page, named three times by the root");
    // Rewriting a slot with the same content writes only the pages on its path.
    let pages: BTreeMap<Hash, Vec<u8>> = update.pages.into_iter().collect();
    let rewritten = change(&pages, update.root, 64 * 3, 64 * 3, &repeating[64..65]).unwrap();
    assert_eq!((rewritten.root, rewritten.pages.len()), (update.root, 2));
}

#[test]
fn missing_or_misplaced_page_is_reported() {
    let all_slots: Vec<(u64, Slot)> = (0..200).map(|slot| (slot, chunk(slot))).collect();
    let update = change(&BTreeMap::new(), None, 0, 200, &all_slots).unwrap();
    let root = update.root.unwrap();
    let mut pages: BTreeMap<Hash, Vec<u8>> = update.pages.into_iter().collect();
    // The same pages with a slot count that implies another height.
    let single_change = [(0, chunk(1))];
    assert_eq!(
        change(&pages, Some(root), 60, 60, &single_change),
        Err(ManifestError::Misplaced(root))
    );
    assert_eq!(read(&pages, Some(root), 60, 0, 60), Err(ManifestError::Misplaced(root)));
    pages.remove(&root);
    assert_eq!(
        change(&pages, Some(root), 200, 200, &single_change),
        Err(ManifestError::MissingPage(root))
    );
    assert_eq!(read(&pages, Some(root), 200, 0, 1), Err(ManifestError::MissingPage(root)));
    assert_eq!(change(&pages, None, SLOTS_MAX, SLOTS_MAX + 1, &[]), Err(ManifestError::TooLong));
    // A manifest of maximum height.
    let last = [(SLOTS_MAX - 1, chunk(1))];
    let tallest = change(&BTreeMap::new(), None, 0, SLOTS_MAX, &last).unwrap();
    assert_eq!(tallest.pages.len(), 7);
    let pages: BTreeMap<Hash, Vec<u8>> = tallest.pages.into_iter().collect();
    let found = read(&pages, tallest.root, SLOTS_MAX, SLOTS_MAX - 64, u64::MAX).unwrap();
    assert_eq!(found.iter().map(|(slot, _)| *slot).collect::<Vec<_>>(), [SLOTS_MAX - 1]);
}
