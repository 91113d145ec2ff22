//! Tests of recovery from crashes and corruption.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use super::*;
use crate::record::Kind;
use coffer_simulation::copy_dir;

/// The number of random histories. Each takes about a second.
const SEEDS: u64 = 10;

/// The state of a segment file beyond the point where a simulated crash cut a write short.
#[derive(Clone, Copy, Debug)]
enum TornTail {
    /// The file is truncated.
    Truncated,
    /// The rest is zeros, as if never written.
    Zeros,
    /// The rest is garbage.
    Garbage,
}

/// The state of the index after the crash.
#[derive(Clone, Copy, Debug)]
enum IndexState {
    /// Up to date, including the torn record.
    All,
    /// Missing the last flush, as after a power failure.
    Stale,
    /// The index is deleted.
    Deleted,
}

/// A volume with two chunks, and a third from a later flush as its last record.
struct Case {
    volume: Volume,
    chunks: [SealedChunk<Bytes>; 3],
    segment: Vec<u8>,
    /// The start and end of the last record.
    from: u64,
    to: u64,
}

impl Case {
    fn new() -> Self {
        let volume = Volume::new();
        let chunks = [chunk(1, 300), chunk(2, 20), chunk(3, 5)];
        let opened = volume.open();
        opened.put(&chunks[..2], START).unwrap();
        opened.close();
        copy_dir(&volume.index(), &volume.0.path().join("older"));
        let opened = volume.open();
        opened.put(&chunks[2..], START).unwrap();
        let location = opened.store.index().location(&ShardKey::replica(chunks[2].id())).unwrap();
        let location = location.unwrap();
        opened.close();
        copy_dir(&volume.index(), &volume.0.path().join("all"));
        let segment = std::fs::read(volume.segment(0)).unwrap();
        Self { volume, chunks, segment, from: location.offset, to: location.end() }
    }

    fn set(&self, cut: TornTail, at: u64, index_state: IndexState) {
        let path = self.volume.segment(0);
        std::fs::write(&path, &self.segment).unwrap();
        // An earlier iteration may have created a second segment.
        let _ = std::fs::remove_file(self.volume.segment(1));
        let file = OpenOptions::new().write(true).open(path).unwrap();
        let tail_bytes = self.segment.len() - usize::try_from(at).unwrap();
        match cut {
            TornTail::Truncated => file.set_len(at).unwrap(),
            TornTail::Zeros => file.write_all_at(&vec![0; tail_bytes], at).unwrap(),
            TornTail::Garbage => file.write_all_at(&vec![0xa5; tail_bytes], at).unwrap(),
        }
        let index = self.volume.index();
        std::fs::remove_dir_all(&index).unwrap();
        match index_state {
            IndexState::All => copy_dir(&self.volume.0.path().join("all"), &index),
            IndexState::Stale => copy_dir(&self.volume.0.path().join("older"), &index),
            IndexState::Deleted => {}
        }
    }

    /// Checks the invariants after a cut inside the last record, for any index state.
    fn check(&self) {
        let [a, b, last] = &self.chunks;
        let opened = self.volume.open();
        opened.assert_has(&[a.clone(), b.clone()]);
        // A partial chunk is neither served nor renewed.
        assert!(!opened.store.has(&last.id()).unwrap(), "known before it is read");
        assert_eq!(opened.extend(&[last.id()], START.plus_ms(HOUR)).unwrap(), [None]);
        assert_eq!(opened.store.read(&last.id()).unwrap(), None);
        let fourth = chunk(4, 50);
        opened.put(&[last.clone(), fourth.clone()], START).unwrap();
        opened.assert_has(&[a.clone(), b.clone(), last.clone(), fourth.clone()]);
        assert_eq!(opened.store.totals().shards, 4);
        opened.close();
        // An index rebuild gives the same result.
        std::fs::remove_dir_all(self.volume.index()).unwrap();
        let opened = self.volume.open();
        opened.assert_has(&[a.clone(), b.clone(), last.clone(), fourth]);
        assert_eq!(opened.store.totals().shards, 4);
        opened.close();
    }
}

fn check_every_cut(cut: TornTail, index_state: IndexState) {
    let case = Case::new();
    for at in case.from..case.to {
        case.set(cut, at, index_state);
        let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| case.check()));
        assert!(
            checked.is_ok(),
            "{cut:?} at {at} of {}..{}, index: {index_state:?}",
            case.from,
            case.to
        );
    }
}

#[test]
fn recovers_truncated_record_with_stale_index() {
    check_every_cut(TornTail::Truncated, IndexState::Stale);
}

#[test]
fn recovers_zeroed_record_with_stale_index() {
    check_every_cut(TornTail::Zeros, IndexState::Stale);
}

#[test]
fn recovers_garbage_record_without_index() {
    check_every_cut(TornTail::Garbage, IndexState::Deleted);
}

/// Worse than a crash: synced bytes are gone. Their chunks count as missing.
#[test]
fn truncation_marks_synced_chunk_missing() {
    let case = Case::new();
    for at in case.from..case.to {
        case.set(TornTail::Truncated, at, IndexState::All);
        let opened = case.volume.open();
        assert_eq!(opened.missing(), [case.chunks[2].id()], "cut at {at}");
        opened.close();
        case.check();
    }
}

#[test]
fn intact_tail_is_reindexed_with_leases() {
    let case = Case::new();
    for index_state in [IndexState::Stale, IndexState::Deleted] {
        case.set(TornTail::Zeros, case.to, index_state);
        let opened = case.volume.open();
        opened.assert_has(&case.chunks);
        assert_eq!(opened.store.totals().shards, 3);
        let kept = opened.extend(&ids(&case.chunks), START).unwrap();
        assert!(kept.iter().all(|kept| kept.as_ref().unwrap().held.keep_until == START));
        opened.close();
    }
}

#[test]
fn missing_or_short_segment_is_repairable() {
    for is_removed in [true, false] {
        let volume = Volume::new();
        let chunks: Vec<_> = (0..30).map(|at| chunk(at, 2000)).collect();
        let opened = volume.open();
        opened.put(&chunks, START).unwrap();
        opened.close();
        if is_removed {
            std::fs::remove_file(volume.segment(1)).unwrap();
        } else {
            OpenOptions::new().write(true).open(volume.segment(1)).unwrap().set_len(5000).unwrap();
        }
        let opened = volume.open();
        let missing = opened.missing();
        let (lost, intact): (Vec<_>, Vec<_>) =
            chunks.iter().cloned().partition(|chunk| missing.contains(&chunk.id()));
        assert_eq!(missing.len(), if is_removed { 7 } else { 5 });
        assert_eq!(lost.len(), missing.len());
        opened.assert_has(&intact);
        for chunk in &lost {
            assert_eq!(opened.store.read(&chunk.id()).unwrap(), None);
        }
        opened.put(&lost, START).unwrap();
        opened.assert_has(&chunks);
        opened.close();
        let opened = volume.open();
        opened.assert_has(&chunks);
        assert_eq!(opened.store.totals().shards, 30);
        opened.close();
    }
}

/// A volume of several segments, with the chunks in segment `number` and the others.
fn several_segments(number: u64) -> (Volume, Vec<SealedChunk<Bytes>>, Vec<SealedChunk<Bytes>>) {
    let volume = Volume::new();
    let chunks: Vec<_> = (0..20).map(|at| chunk(at, 2000)).collect();
    let opened = volume.open();
    opened.put(&chunks, START.plus_ms(5 * HOUR)).unwrap();
    let is_in = |chunk: &SealedChunk<Bytes>| {
        let row = opened.store.index().location(&ShardKey::replica(chunk.id())).unwrap();
        row.unwrap().segment == number
    };
    let (lost, intact) = chunks.into_iter().partition(is_in);
    opened.close();
    (volume, lost, intact)
}

/// Damages or truncates the header of the first, a middle and the last segment. Only that segment's chunks are lost,
/// and they can be repaired.
#[test]
fn damaged_header_sets_segment_aside() {
    for number in 0..3 {
        let (volume, lost, intact) = several_segments(number);
        let path = volume.segment(number);
        let good = std::fs::read(&path).unwrap();
        copy_dir(&volume.segments(), &volume.0.path().join("segments-before"));
        copy_dir(&volume.index(), &volume.0.path().join("index-before"));
        let flipped = [0, 8, 12, 63].map(|at| {
            let mut bytes = good.clone();
            bytes[at] ^= 0x10;
            bytes
        });
        for bytes in flipped.into_iter().chain([Vec::new(), good[..63].to_vec()]) {
            for (folder, before) in
                [(volume.segments(), "segments-before"), (volume.index(), "index-before")]
            {
                std::fs::remove_dir_all(&folder).unwrap();
                copy_dir(&volume.0.path().join(before), &folder);
            }
            std::fs::write(&path, &bytes).unwrap();
            let opened = volume.open();
            let mut expected = ids(&lost);
            expected.sort_unstable();
            assert_eq!(opened.missing(), expected);
            opened.assert_has(&intact);
            for chunk in &lost {
                assert_eq!(opened.store.read(&chunk.id()).unwrap(), None);
            }
            let aside = volume.segments().join(format!("{number:016}.damaged-0"));
            assert_eq!(std::fs::read(aside).unwrap(), bytes, "all of it is kept");
            // Repaired chunks keep their leases.
            for receipt in opened.put(&lost, START).unwrap() {
                assert_eq!(receipt.held.keep_until, START.plus_ms(5 * HOUR));
            }
            assert_eq!(opened.missing(), []);
            opened.close();
            for index_lost in [false, true] {
                if index_lost {
                    std::fs::remove_dir_all(volume.index()).unwrap();
                }
                let opened = volume.open();
                opened.assert_has(&lost);
                opened.assert_has(&intact);
                assert_eq!(opened.store.totals().shards, 20);
                opened.close();
            }
        }
    }
}

/// Without an index the segment's chunks are unknown. Replaying the feed from the start finds them.
#[test]
fn damaged_header_is_handled_without_index() {
    let (volume, lost, intact) = several_segments(1);
    flip(&volume.segment(1), 20);
    std::fs::remove_dir_all(volume.index()).unwrap();
    let opened = volume.open();
    opened.assert_has(&intact);
    assert!(lost.iter().all(|chunk| !opened.store.has(&chunk.id()).unwrap()));
    assert_eq!(opened.store.index().cursor().unwrap(), 0);
    opened.close();
}

#[test]
fn unreadable_header_sets_segment_aside() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let chunks: Vec<_> = (0..12).map(|at| chunk(at, 4000)).collect();
    let opened = open(platter.clone(), index.path(), SMALL);
    opened.put(&chunks, START).unwrap();
    opened.close();
    platter.break_sector(Some((1, 0..512)));
    let opened = open(platter.clone(), index.path(), SMALL);
    assert_eq!(platter.aside(), [1]);
    let (lost, intact): (Vec<_>, Vec<_>) =
        chunks.into_iter().partition(|chunk| opened.missing().contains(&chunk.id()));
    assert_eq!(lost.len(), 4);
    opened.assert_has(&intact);
    opened.close();
}

/// Two damaged segments with one number are both kept. Too many at once fail the start and change nothing.
#[test]
fn setting_aside_never_overwrites_and_is_bounded() {
    let (volume, lost, _) = several_segments(2);
    for copy in 0..2 {
        flip(&volume.segment(2), 48);
        let opened = volume.open();
        assert!(volume.segments().join(format!("0000000000000002.damaged-{copy}")).exists());
        opened.put(&lost, START).unwrap();
        opened.close();
        assert!(volume.segment(2).exists(), "the number is free again");
    }
    let volume = Volume::new();
    let opened = volume.open();
    let chunks: Vec<_> = (0..20).map(|at| chunk(at, 10_000)).collect();
    opened.put(&chunks, START).unwrap();
    opened.close();
    for number in 0..=ASIDE_PER_START_MAX as u64 {
        flip(&volume.segment(number), 0);
    }
    let error = volume.open_as(NODE).err().unwrap();
    assert!(matches!(error, StoreError::Damaged(_)), "{error}");
    assert_eq!(SegmentDir::open(&volume.segments()).unwrap().segments().unwrap().len(), 20);
    flip(&volume.segment(0), 0);
    let opened = volume.open();
    assert_eq!(opened.missing().len(), ASIDE_PER_START_MAX);
    opened.assert_has(&chunks[..1]);
    opened.close();
}

/// During an index rebuild, a corrupt header loses only its own record, and later ones are not overwritten. Includes a
/// record longer than the search block.
#[test]
fn rebuild_skips_corrupt_record() {
    let lengths = [300, 0, 7, SEALED_BYTES_MAX, 64 << 10, 1];
    let chunks: Vec<_> = (0_u64..).zip(lengths).map(|(at, length)| chunk(at, length)).collect();
    for corrupt in 0..chunks.len() {
        let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
        let opened = open(platter.clone(), index.path(), 4 << 20);
        opened.put(&chunks, START).unwrap();
        let key = ShardKey::replica(chunks[corrupt].id());
        let offset = opened.store.index().location(&key).unwrap().unwrap().offset;
        opened.close();
        std::fs::remove_dir_all(index.path()).unwrap();
        platter.rot(0, offset + 9);
        let opened = open(platter.clone(), index.path(), 4 << 20);
        assert!(!opened.store.has(&key.chunk).unwrap());
        let others: Vec<_> = chunks.iter().filter(|it| it.id() != key.chunk).cloned().collect();
        opened.assert_has(&others);
        opened.put(&[chunk(9, 2000)], START).unwrap();
        opened.assert_has(&others);
        opened.assert_has(&[chunk(9, 2000)]);
        assert_eq!(opened.store.totals().shards, 6);
        opened.close();
    }
}

/// A bad sector in unindexed headers loses only those records. Covers the middle and the end, with an empty and a stale
/// index.
#[test]
fn recovery_skips_unreadable_record() {
    let record = RECORD_HEADER_BYTES as u64 + SEARCH_BYTES as u64;
    for (broken, is_known) in [(1, false), (1, true), (3, false), (3, true)] {
        let (platter, dir) = (Platter::default(), tempfile::tempdir().unwrap());
        let (index, older) = (dir.path().join("index"), dir.path().join("older"));
        let chunks: Vec<_> = (0..4).map(|at| chunk(at, SEARCH_BYTES)).collect();
        let open = |index: &Path| open(platter.clone(), index, 1 << 20);
        let opened = open(&index);
        opened.put(&chunks[..1], START).unwrap();
        opened.close();
        copy_dir(&index, &older);
        let opened = open(&index);
        opened.put(&chunks[1..], START).unwrap();
        opened.close();
        let offset = SEGMENT_HEADER_BYTES + broken * record;
        platter.break_sector(Some((0, offset..offset + 8)));
        let index = if is_known { older } else { dir.path().join("fresh") };
        let opened = open(&index);
        for (at, chunk) in (0..).zip(&chunks) {
            assert_eq!(opened.store.has(&chunk.id()).unwrap(), at != broken, "{broken}: {at}");
        }
        // The repair is written beside the unreadable bytes.
        opened.put(&chunks, START).unwrap();
        opened.assert_has(&chunks);
        opened.close();
        let opened = open(&index);
        opened.assert_has(&chunks);
        opened.close();
    }
}

/// A client's payload must not be mistaken for a record of a later version, which would keep the store from opening.
#[test]
fn forged_header_in_payload_is_ignored() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let inner = SEGMENT_HEADER_BYTES + RECORD_HEADER_BYTES as u64;
    let key = ShardKey::replica(chunk(1, 10).id());
    let record = Record { kind: Kind::Extension, key, length: 10, keep_until: START };
    let mut header = record.header(0, inner);
    header[5] = 9;
    let sum = blake3::Hasher::new()
        .update(&header[..56])
        .update(&0_u64.to_le_bytes())
        .update(&inner.to_le_bytes())
        .finalize();
    header[56..].copy_from_slice(&sum.as_bytes()[..16]);
    Record::parse(&header, 0, inner).unwrap_err();
    let forged = SealedChunk::hash(Bytes::copy_from_slice(&header)).unwrap();
    let opened = open(platter.clone(), index.path(), SMALL);
    opened.put(&[forged, chunk(2, 100)], START).unwrap();
    opened.close();
    std::fs::remove_dir_all(index.path()).unwrap();
    platter.rot(0, SEGMENT_HEADER_BYTES + 9);
    let opened = open(platter, index.path(), SMALL);
    opened.assert_has(&[chunk(2, 100)]);
    opened.close();
}

#[test]
fn running_store_survives_truncation() {
    let case = Case::new();
    let opened = case.volume.open();
    let file = OpenOptions::new().write(true).open(case.volume.segment(0)).unwrap();
    file.set_len(case.to - 1).unwrap();
    assert_eq!(opened.store.read(&case.chunks[2].id()).unwrap(), None);
    assert_eq!(opened.missing(), [case.chunks[2].id()]);
    opened.assert_has(&case.chunks[..2]);
    opened.close();
}

#[test]
fn unknown_formats_are_not_overwritten() {
    let case = Case::new();
    let before = std::fs::read(case.volume.segment(0)).unwrap();
    // An intact record of an unknown kind after the last one.
    let record = Record {
        kind: Kind::Extension,
        key: ShardKey::replica(case.chunks[0].id()),
        length: 300,
        keep_until: START,
    };
    let at = case.to.next_multiple_of(8);
    let mut header = record.header(0, at);
    header[4] = 9;
    let sum = blake3::Hasher::new()
        .update(&header[..56])
        .update(&0_u64.to_le_bytes())
        .update(&at.to_le_bytes())
        .finalize();
    header[56..].copy_from_slice(&sum.as_bytes()[..16]);
    let mut segment = before.clone();
    let at = usize::try_from(at).unwrap();
    segment[at..at + header.len()].copy_from_slice(&header);
    // Intact segment headers of another version, node or number.
    let signed = |change: fn(&mut [u8])| {
        let mut bytes = before.clone();
        change(&mut bytes);
        let sum = blake3::hash(&bytes[..48]);
        bytes[48..64].copy_from_slice(&sum.as_bytes()[..16]);
        bytes
    };
    let versioned = signed(|bytes| bytes[8] = 2);
    let numbered = signed(|bytes| bytes[12] = 1);
    let other_node = signed(|bytes| bytes[20] ^= 1);
    for bytes in [segment, versioned, numbered, other_node] {
        std::fs::write(case.volume.segment(0), &bytes).unwrap();
        let error = case.volume.open_as(NODE).err().unwrap();
        assert!(matches!(error, StoreError::Damaged(_)), "{error}");
        assert_eq!(std::fs::read(case.volume.segment(0)).unwrap(), bytes, "left as it is");
    }
}

/// Uses the example in docs/formats/segments.md, as version 1 wrote it.
#[test]
fn version_1_segment_stays_readable() {
    let page = include_str!("../../../../docs/formats/segments.md");
    let digits: Vec<&str> = page
        .lines()
        .map(str::trim)
        .filter(|line| line.len() >= 16 && line.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .collect();
    let digits = digits.concat();
    let mut bytes: Vec<u8> = (0..digits.len() / 2)
        .map(|at| u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).unwrap())
        .collect();
    assert_eq!(bytes.len(), 64 + 80 + 72);
    bytes.resize(4096, 0);
    let volume = Volume::new();
    std::fs::create_dir(volume.segments()).unwrap();
    std::fs::write(volume.segment(1), &bytes).unwrap();
    let opened = volume.open_as(NodeId::from_bytes([2; 16])).unwrap();
    let abc = SealedChunk::hash(Bytes::from_static(b"abc")).unwrap();
    opened.assert_has(std::slice::from_ref(&abc));
    let location = opened.store.index().location(&ShardKey::replica(abc.id())).unwrap().unwrap();
    assert_eq!(location.keep_until, LogTime::from_unix_ms(1_700_003_600_000));
    assert_eq!((location.segment, location.offset, location.length), (1, 64, 3));
    assert_eq!(opened.store.index().indexed(1).unwrap(), Some(64 + 80 + 72));
    opened.close();
}

/// An unacknowledged tail may be replayed much later, with an older lease than the current one.
#[test]
fn longest_recorded_lease_wins() {
    let volume = Volume::new();
    let chunk = chunk(1, 16);
    let mut segment = segment_header(0, &NODE).to_vec();
    for (kind, hours) in
        [(Kind::Shard, 2), (Kind::Extension, 3), (Kind::Shard, 1), (Kind::Extension, 1)]
    {
        let key = ShardKey::replica(chunk.id());
        let record = Record { kind, key, length: 16, keep_until: START.plus_ms(hours * HOUR) };
        segment.extend(record.header(0, segment.len() as u64));
        segment.extend_from_slice(if kind == Kind::Shard { chunk.bytes() } else { b"" });
    }
    std::fs::create_dir(volume.segments()).unwrap();
    std::fs::write(volume.segment(0), segment).unwrap();
    let opened = volume.open();
    opened.assert_has(std::slice::from_ref(&chunk));
    let kept = opened.extend(&[chunk.id()], START).unwrap();
    assert_eq!(kept[0].as_ref().unwrap().held.keep_until, START.plus_ms(3 * HOUR));
    assert_eq!(opened.store.totals(), Totals { shards: 1, bytes: 16 });
    opened.close();
}

/// No receipt may cover data that is only in the page cache. A sync fails, a restart finds the cached bytes, the chunk
/// is put again, and the power fails.
#[test]
fn recovered_records_are_synced_before_receipts() {
    for fault in [Fault::Sync, Fault::WriteReported] {
        let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
        let chunks = [chunk(1, 1000), chunk(2, 5000)];
        let opened = open(platter.clone(), index.path(), SMALL);
        opened.put(&[chunk(0, 10)], START).unwrap();
        platter.fail(Some(fault));
        opened.put(&chunks, START).unwrap_err();
        platter.fail(None);
        opened.close();
        let opened = open(platter.clone(), index.path(), SMALL);
        opened.put(&chunks, START).unwrap();
        opened.close();
        // Unsynced writes are lost.
        platter.lose_power(&mut Rng::with_seed(u64::MAX));
        let opened = open(platter.clone(), index.path(), SMALL);
        opened.assert_has(&chunks);
        opened.close();
    }
}

/// Runs random puts and renewals with disk faults, restarts, power failures and stale or lost indexes, against a model
/// of the acknowledged writes. A failure names the seed.
#[test]
fn crashes_lose_no_acknowledged_data() {
    for seed in 1..=SEEDS {
        let result = std::panic::catch_unwind(|| simulate(seed));
        assert!(result.is_ok(), "seed {seed}");
    }
}

fn simulate(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let (platter, volume) = (Platter::default(), tempfile::tempdir().unwrap());
    let (index, older) = (volume.path().join("index"), volume.path().join("older"));
    let pool: Vec<_> =
        (0..24).map(|at| chunk(at, usize::try_from(rng.u64(..3000) + 1).unwrap())).collect();
    let mut acknowledged: BTreeMap<ChunkId, LogTime> = BTreeMap::new();
    let mut now = START;
    for _ in 0..12 {
        let opened = open(platter.clone(), &index, SMALL);
        for chunk in &pool {
            let Some(until) = acknowledged.get(&chunk.id()) else { continue };
            opened.assert_has(std::slice::from_ref(chunk));
            let row = opened.store.index().location(&ShardKey::replica(chunk.id())).unwrap();
            assert!(row.unwrap().keep_until >= *until, "a lease was shortened");
        }
        let ends_in_fault = rng.u64(..3) > 0;
        for step in 0..8 {
            now = now.plus_ms(rng.u64(..HOUR));
            if ends_in_fault && step == 7 {
                let faults = [Fault::Write, Fault::WriteReported, Fault::Sync, Fault::SyncReported];
                platter.fail(Some(faults[usize::try_from(rng.u64(..4)).unwrap()]));
            }
            let batch: Vec<_> = pool.iter().filter(|_| rng.u64(..4) == 0).cloned().collect();
            let receipts = if rng.u64(..4) == 0 {
                opened.extend(&ids(&batch), now).map(|it| it.into_iter().flatten().collect())
            } else {
                opened.put(&batch, now)
            };
            for receipt in receipts.unwrap_or_default() {
                let until = acknowledged.entry(receipt.held.shard.chunk).or_insert(LogTime::ZERO);
                *until = (*until).max(receipt.held.keep_until);
            }
        }
        platter.fail(None);
        opened.close();
        if rng.u64(..2) == 0 {
            platter.lose_power(&mut rng);
        }
        match rng.u64(..4) {
            0 => std::fs::remove_dir_all(&index).unwrap(),
            1 if older.exists() => {
                std::fs::remove_dir_all(&index).unwrap();
                copy_dir(&older, &index);
            }
            _ => {
                let _ = std::fs::remove_dir_all(&older);
                copy_dir(&index, &older);
            }
        }
    }
    assert!(acknowledged.len() > 10);
}
