//! Tests of recovery from a full disk through deletion and compaction.

use super::*;
use crate::disk::SPARE_BYTES;

/// The number of segments that fit on the volume, excluding the space left free for the index.
const SEGMENTS: u64 = 40;
const VOLUME: u64 = SPARE_BYTES + SEGMENTS * SMALL;

fn bench(volume: u64) -> Fixture {
    Fixture { platter: Platter::of(volume), dir: tempfile::tempdir().unwrap() }
}

/// Puts chunks of `length` bytes until the disk is full, and returns those stored.
fn fill(opened: &Opened<Platter>, first_seed: u64, length: usize) -> Vec<SealedChunk<Bytes>> {
    let mut stored = Vec::new();
    loop {
        let next = chunk(first_seed + stored.len() as u64, length);
        match opened.put(std::slice::from_ref(&next), START) {
            Ok(_) => stored.push(next),
            Err(StoreError::Full) => return stored,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Splits chunks into those to delete and those to keep, interleaved across all segments.
fn split(
    chunks: &[SealedChunk<Bytes>],
    one_in: usize,
) -> (Vec<SealedChunk<Bytes>>, Vec<SealedChunk<Bytes>>) {
    let (deleted, kept): (Vec<_>, Vec<_>) =
        chunks.iter().cloned().enumerate().partition(|(at, _)| at % one_in == 0);
    [deleted, kept].map(|some| some.into_iter().map(|(_, chunk)| chunk).collect()).into()
}

/// What happens after the volume fills up.
#[derive(Clone, Copy, Debug)]
enum AfterFull {
    Nothing,
    /// Another process uses nearly all free space.
    Neighbours,
    /// The node restarts on a volume filled by a release without a reserve.
    Upgrade,
    Restart,
}

/// Deleting a third of the chunks makes puts succeed again, although no segment becomes empty.
#[test]
fn deletion_recovers_full_disk() {
    for scenario in
        [AfterFull::Nothing, AfterFull::Neighbours, AfterFull::Upgrade, AfterFull::Restart]
    {
        let bench = bench(VOLUME);
        let mut opened = bench.open();
        let stored = fill(&opened, 0, 2000);
        assert!(stored.len() > 250, "{} chunks", stored.len());
        assert_eq!(opened.store.fault().as_deref(), Some("this storage node's disk is full"));
        assert_eq!(compact(&opened).unwrap(), 0, "nothing is dead");
        match scenario {
            AfterFull::Nothing => {}
            AfterFull::Neighbours => bench.platter.leave_free(SMALL / 4),
            AfterFull::Restart | AfterFull::Upgrade => {
                opened.close();
                if matches!(scenario, AfterFull::Upgrade) {
                    bench.platter.remove_reserve();
                    bench.platter.leave_free(SPARE_BYTES + SMALL / 2);
                }
                opened = bench.open();
            }
        }
        let (deleted, kept) = split(&stored, 3);
        delete(&opened, &deleted).unwrap();
        assert!(compact(&opened).unwrap() > 10, "{scenario:?}");
        assert_eq!(opened.store.fault(), None, "{scenario:?}");
        let refilled = fill(&opened, 1000, 2000);
        assert!(
            refilled.len() > deleted.len() / 2,
            "{scenario:?}: {} of {}",
            refilled.len(),
            deleted.len()
        );
        opened.assert_has(&kept);
        opened.assert_has(&refilled);
        let segments = bench.platter.segments().unwrap().len();
        opened.close();
        // The reserve is restored.
        let space = bench.platter.current_space();
        assert_eq!(space.reserve_bytes, Some(SMALL), "{scenario:?}: {segments} segments");
    }
}

/// Writers cannot use a segment that was allocated from the reserve.
#[test]
fn reserve_is_only_for_compaction() {
    let bench = bench(VOLUME);
    let opened = bench.open();
    let stored = fill(&opened, 0, 2000);
    assert_eq!(bench.platter.current_space().reserve_bytes, Some(SMALL));
    wait(opened.store.seal()).unwrap();
    assert_eq!(bench.platter.current_space().reserve_bytes, Some(0));
    let put = |name| opened.put(&[chunk(name, 2000)], START);
    assert!(matches!(put(1000), Err(StoreError::Full)));
    // Leases on existing chunks can still be renewed.
    opened.extend(&ids(&stored[..1]), START.plus_ms(HOUR)).unwrap();
    delete(&opened, &stored[1..20]).unwrap();
    assert!(compact(&opened).unwrap() > 0);
    assert_eq!(bench.platter.current_space().reserve_bytes, Some(SMALL));
    put(1000).unwrap();
    opened.assert_has(&stored[20..]);
    opened.close();
}

/// A volume with space for only one segment does not stay full forever.
#[test]
fn single_segment_volume_is_compacted() {
    let bench = bench(SPARE_BYTES + SMALL + SMALL / 2);
    let opened = bench.open();
    let stored = fill(&opened, 0, 2000);
    assert_eq!((stored.len(), bench.segments()), (7, vec![0]));
    delete(&opened, &stored[1..]).unwrap();
    assert_eq!(compact(&opened).unwrap(), 1);
    let refilled = fill(&opened, 100, 2000);
    assert!(refilled.len() >= 5, "{}", refilled.len());
    opened.assert_has(&stored[..1]);
    opened.assert_has(&refilled);
    opened.close();
}

/// If no segment's live data fits elsewhere, nothing is moved until further deletions free a segment.
#[test]
fn compaction_without_space_moves_nothing() {
    let bench = bench(VOLUME);
    let opened = bench.open();
    let stored = fill(&opened, 0, 2000);
    opened.close();
    bench.platter.remove_reserve();
    bench.platter.leave_free(SMALL / 2);
    let opened = bench.open();
    let (deleted, kept) = split(&stored, 7);
    delete(&opened, &deleted).unwrap();
    let before = bench.segments();
    for _ in 0..3 {
        assert!(matches!(compact(&opened), Err(StoreError::Full)));
    }
    assert_eq!(bench.segments(), before);
    // Two segments are now entirely dead. Removing them frees space to compact the others.
    delete(&opened, &kept[..12]).unwrap();
    assert!(compact(&opened).unwrap() > 3);
    opened.assert_has(&kept[12..]);
    opened.close();
}

/// The reported capacity matches what the volume can hold, and follows resizes.
#[test]
fn reported_capacity_matches_volume() {
    let bench = bench(VOLUME);
    let opened = bench.open();
    let capacity = opened.store.capacity_bytes();
    assert!(capacity < VOLUME - SPARE_BYTES && capacity > VOLUME / 5 * 4, "{capacity} of {VOLUME}");
    let stored = fill(&opened, 0, 1900);
    // The capacity stays constant as segments fill, so the members need no updates.
    assert_eq!(opened.store.capacity_bytes(), capacity);
    let used = opened.store.totals().bytes;
    assert!(used <= capacity && used > capacity / 10 * 9, "{used} of {capacity}");
    bench.platter.resize(2 * VOLUME);
    assert!(opened.store.capacity_bytes() > capacity + VOLUME / 5 * 4);
    bench.platter.resize(VOLUME);
    assert_eq!(opened.store.capacity_bytes(), capacity);
    opened.assert_has(&stored);
    opened.close();
}

#[test]
fn batch_is_limited_by_free_space() {
    let space = |for_chunks, for_compaction| Space {
        segment_bytes: 100,
        is_scarce: for_chunks < 1600,
        is_tight: for_chunks < 100,
        is_lent: false,
        for_chunks,
        for_compaction,
    };
    let usage =
        |segment, live_bytes| Usage { segment, is_sealed: true, used_bytes: 100, live_bytes };
    let chosen = [usage(7, 10), usage(3, 40), usage(5, 50)];
    for (space, expected) in [
        (space(1000, 1000), &[3, 5, 7][..]),
        (space(99, 200), &[3, 7]),
        (space(49, 200), &[7]),
        (space(0, 200), &[7]),
        (space(0, 10), &[]),
        (Space { is_lent: true, ..space(1000, 1000) }, &[7]),
    ] {
        let fitting: Vec<u64> = fitting(&chosen, &space).into_iter().collect();
        assert_eq!(fitting, expected, "{space:?}");
    }
}
