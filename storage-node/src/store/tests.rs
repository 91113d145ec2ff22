//! Tests of the store, on real files and on a fault-injecting disk.

mod deletion;
mod files;
pub(crate) mod platter;
mod quarantine;
mod recovery;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use coffer_model::receipt::{Flush, Receipt};
use fastrand::Rng;
use tempfile::TempDir;

use super::recover::{ASIDE_PER_START_MAX, SEARCH_BYTES};
use super::*;
use crate::clock::HOLD_MS;
use crate::disk::{Segment, SegmentDir};
use crate::history::Mark;
use crate::index::IndexBatch;
use crate::kit::{CLUSTER, Key, NODE, Opened, START, checked, chunk, ids, open, open_as, wait};
use crate::record::{RECORD_HEADER_BYTES, segment_header};
use platter::{Fault, Platter};

const HOUR: u64 = HOLD_MS;
/// Small segments, so that a few chunks fill several.
const SMALL: u64 = 16 << 10;

/// A volume of real files.
struct Volume(TempDir);

impl Volume {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn index(&self) -> std::path::PathBuf {
        self.0.path().join("index")
    }

    fn segments(&self) -> std::path::PathBuf {
        self.0.path().join("segments")
    }

    fn segment(&self, number: u64) -> std::path::PathBuf {
        self.segments().join(format!("{number:016}.seg"))
    }

    fn open(&self) -> Opened<SegmentDir> {
        open(SegmentDir::open(&self.segments()).unwrap(), &self.index(), SMALL)
    }

    fn open_as(&self, node: NodeId) -> Result<Opened<SegmentDir>, StoreError> {
        open_as(node, SegmentDir::open(&self.segments()).unwrap(), &self.index(), SMALL)
    }
}

/// Checks that chunks and totals survive a restart, on any kind of disk.
fn check_round_trip<D: Disk>(disk: impl Fn() -> D) {
    let index = tempfile::tempdir().unwrap();
    let chunks: Vec<_> =
        (0..40).map(|at| chunk(at, 100 * usize::try_from(at).unwrap() + 1)).collect();
    let bytes: usize = chunks.iter().map(|chunk| chunk.bytes().len()).sum();
    let totals = Totals { shards: 40, bytes: bytes as u64 };
    let keep_until = START.plus_ms(HOUR);

    let opened = open(disk(), index.path(), SMALL);
    assert_eq!(opened.store.read(&chunks[0].id()).unwrap(), None);
    for batch in chunks.chunks(7) {
        for (chunk, receipt) in batch.iter().zip(opened.put(batch, keep_until).unwrap()) {
            assert_eq!(receipt.held.shard, ShardKey::replica(chunk.id()));
            assert_eq!(receipt.held.length as usize, chunk.bytes().len());
            assert_eq!(receipt.held.keep_until, keep_until);
            assert_eq!(receipt.flush.node, NODE);
        }
    }
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals(), totals);
    opened.close();

    let opened = open(disk(), index.path(), SMALL);
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals(), totals);
    // A repeated put is not counted twice.
    opened.put(&chunks, keep_until).unwrap();
    assert_eq!(opened.store.totals(), totals);
    opened.close();
    assert!(disk().segments().unwrap().len() > 3, "the chunks fill several segments");
}

#[test]
fn round_trip_on_files() {
    let volume = Volume::new();
    check_round_trip(|| SegmentDir::open(&volume.segments()).unwrap());
}

#[test]
fn round_trip_in_memory() {
    let platter = Platter::default();
    check_round_trip(|| platter.clone());
}

#[test]
fn chunk_may_exceed_segment_size() {
    let volume = Volume::new();
    let opened = volume.open();
    let chunks = [chunk(1, SEALED_BYTES_MAX), chunk(2, SEALED_BYTES_MAX), chunk(3, 1)];
    opened.put(&chunks, START).unwrap();
    opened.close();
    volume.open().assert_has(&chunks);
}

#[test]
fn queued_puts_share_one_signed_flush() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter.clone(), index.path(), 1 << 20);
    let chunks: Vec<_> = (0..30).map(|at| chunk(at, 100)).collect();
    platter.hold_syncs(true);
    let flushes: Vec<Flush> = wait(async {
        let store = &opened.store;
        let put = |chunks: &[SealedChunk<Bytes>]| {
            let (store, chunks) = (store.clone(), chunks.to_vec());
            tokio::spawn(async move { store.put(chunks, START).await.unwrap() })
        };
        let mut puts = vec![put(&chunks[..1])];
        while platter.syncs() == 0 {
            tokio::task::yield_now().await;
        }
        // The first put is syncing. The others queue behind it, three chunks each.
        puts.extend(chunks[1..].chunks(3).map(put));
        let taken = 30 * (100 + JOB_BYTES);
        while store.space.available_permits() > QUEUE_BYTES - taken {
            tokio::task::yield_now().await;
        }
        platter.hold_syncs(false);
        let mut flushes = Vec::new();
        let mut at = 0;
        for put in puts {
            for receipt in put.await.unwrap() {
                let receipt = checked(&receipt);
                assert_eq!(receipt.held.shard.chunk, chunks[at].id());
                assert_eq!(receipt.index, at.saturating_sub(1) as u64);
                flushes.push(receipt.flush);
                at += 1;
            }
        }
        flushes
    });
    assert_eq!(flushes.len(), 30);
    assert_eq!((flushes[0].size, flushes[1].size), (1, 29));
    assert!(flushes[1..].iter().all(|flush| *flush == flushes[1]));
    assert_eq!(platter.syncs(), 2);
    opened.close();
}

#[test]
fn large_flush_gets_two_signatures() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter, index.path(), 4 << 20);
    let chunks: Vec<_> = (0..5000).map(|at| chunk(at, 8)).collect();
    let receipts = opened.put(&chunks, START).unwrap();
    for (at, (chunk, receipt)) in chunks.iter().zip(&receipts).enumerate() {
        assert_eq!(receipt.held.shard.chunk, chunk.id());
        assert_eq!(receipt.index, at as u64 % 4096);
        assert_eq!(receipt.flush.size, if at < 4096 { 4096 } else { 5000 - 4096 });
    }
    opened.close();
}

#[test]
fn lease_is_extended_and_never_shortened() {
    let volume = Volume::new();
    let (a, b) = (chunk(1, 500), chunk(2, 500));
    let time = |minutes: u64| START.plus_ms(minutes * 60_000);
    let until = |receipts: Vec<Receipt>| receipts[0].held.keep_until;
    let extended = |opened: &Opened<SegmentDir>, minutes| {
        let receipts = opened.extend(&[a.id(), b.id()], time(minutes)).unwrap();
        assert_eq!(receipts[1], None, "it is not here");
        until(receipts.into_iter().flatten().collect())
    };
    let opened = volume.open();
    assert_eq!(until(opened.put(std::slice::from_ref(&a), time(60)).unwrap()), time(60));
    // An extension by at most half an hour reuses the existing lease.
    assert_eq!(extended(&opened, 90), time(60));
    assert_eq!(extended(&opened, 91), time(91));
    assert_eq!(until(opened.put(std::slice::from_ref(&a), time(130)).unwrap()), time(130));
    assert_eq!(extended(&opened, 10), time(130));
    let totals = opened.store.totals();
    opened.close();
    // The lease is in both the index and the segments.
    for index_lost in [false, true] {
        if index_lost {
            std::fs::remove_dir_all(volume.index()).unwrap();
        }
        let opened = volume.open();
        assert_eq!(extended(&opened, 10), time(130));
        assert_eq!(opened.store.totals(), totals);
        opened.close();
    }
}

#[test]
fn repaired_chunk_keeps_its_lease() {
    let volume = Volume::new();
    let a = chunk(1, 500);
    let opened = volume.open();
    opened.put(std::slice::from_ref(&a), START.plus_ms(10 * HOUR)).unwrap();
    flip(&volume.segment(0), SEGMENT_HEADER_BYTES + 100);
    assert_eq!(opened.store.read(&a.id()).unwrap(), None);
    let receipts = opened.put(std::slice::from_ref(&a), START.plus_ms(HOUR)).unwrap();
    assert_eq!(receipts[0].held.keep_until, START.plus_ms(10 * HOUR));
    opened.assert_has(std::slice::from_ref(&a));
    opened.close();
}

fn flip(path: &Path, at: u64) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[usize::try_from(at).unwrap()] ^= 0x10;
    std::fs::write(path, bytes).unwrap();
}

/// Flips each byte of a record in a running store. A read returns the right bytes or none.
#[test]
fn flipped_byte_is_never_served() {
    let volume = Volume::new();
    let chunks = [chunk(1, 40), chunk(2, 40), chunk(3, 40)];
    let opened = volume.open();
    opened.put(&chunks, START).unwrap();
    let record = RECORD_HEADER_BYTES as u64 + 40;
    for at in record..2 * record {
        let file_offset = SEGMENT_HEADER_BYTES + at;
        flip(&volume.segment(0), file_offset);
        let read = opened.store.read(&chunks[1].id()).unwrap();
        if at < record + RECORD_HEADER_BYTES as u64 {
            // Reads locate the payload through the index and ignore the header.
            assert_eq!(read.as_ref(), Some(chunks[1].bytes()));
            flip(&volume.segment(0), file_offset);
            continue;
        }
        assert_eq!(read, None, "byte {at}");
        assert!(!opened.store.has(&chunks[1].id()).unwrap());
        assert_eq!(opened.missing(), [chunks[1].id()], "it is fetched again");
        assert_eq!(opened.extend(&[chunks[1].id()], START).unwrap(), [None], "it gets no receipt");
        opened.assert_has(&[chunks[0].clone(), chunks[2].clone()]);
        // Undo the flip and the quarantine for the next iteration.
        flip(&volume.segment(0), file_offset);
        let location = opened.store.index().location(&ShardKey::replica(chunks[1].id())).unwrap();
        let good = Location { quarantined: false, ..location.unwrap() };
        let shards = vec![(ShardKey::replica(chunks[1].id()), good)];
        opened.store.index().write(&IndexBatch { shards, ..IndexBatch::default() }).unwrap();
        opened.store.index().clear_missing(&[chunks[1].id()]).unwrap();
    }
    opened.assert_has(&chunks);
    flip(&volume.segment(0), SEGMENT_HEADER_BYTES + record + RECORD_HEADER_BYTES as u64);
    assert_eq!(opened.store.read(&chunks[1].id()).unwrap(), None);
    // A new put repairs the chunk, and the repair survives an index rebuild.
    opened.put(&chunks[1..2], START).unwrap();
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals().shards, 3);
    opened.close();
    std::fs::remove_dir_all(volume.index()).unwrap();
    let opened = volume.open();
    opened.assert_has(&chunks);
    assert_eq!(opened.store.totals().shards, 3);
    opened.close();
}

/// Covers operations that fail, and operations that succeed but report failure.
#[test]
fn failed_write_or_sync_poisons_store() {
    for fault in [Fault::Write, Fault::WriteReported, Fault::Sync, Fault::SyncReported] {
        let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
        let kept = [chunk(1, 1000), chunk(2, 1000)];
        let (lost, late) = (chunk(3, 1000), chunk(4, 1000));
        let opened = open(platter.clone(), index.path(), SMALL);
        opened.put(&kept, START).unwrap();
        assert_eq!(opened.store.fault(), None);

        platter.fail(Some(fault));
        let error = opened.put(std::slice::from_ref(&lost), START).unwrap_err();
        assert!(matches!(error, StoreError::Poisoned(_)), "{fault:?}: {error}");
        assert_eq!(
            opened.store.read(&lost.id()).unwrap(),
            None,
            "{fault:?}: the put was not acknowledged"
        );
        // The disk works again, but its content is in doubt until a restart.
        platter.fail(None);
        for chunks in [&[late.clone()][..], &kept, &[]] {
            let error = opened.put(chunks, START.plus_ms(HOUR)).unwrap_err();
            assert!(matches!(error, StoreError::Poisoned(_)), "{fault:?}: {error}");
        }
        assert!(opened.extend(&ids(&kept), START.plus_ms(HOUR)).is_err());
        assert!(opened.store.fault().unwrap().contains("broken"));
        opened.assert_has(&kept);
        opened.close();

        platter.lose_power(&mut Rng::with_seed(7));
        let opened = open(platter.clone(), index.path(), SMALL);
        assert_eq!(opened.store.fault(), None);
        opened.assert_has(&kept);
        opened.put(&[lost.clone(), late.clone()], START).unwrap();
        opened.assert_has(&[lost, late]);
        opened.close();
    }
}

#[test]
fn failed_sync_rejects_queued_puts() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter.clone(), index.path(), 1 << 20);
    platter.hold_syncs(true);
    wait(async {
        let put = |at| {
            let store = opened.store.clone();
            tokio::spawn(async move { store.put(vec![chunk(at, 100)], START).await })
        };
        let mut puts = vec![put(0)];
        while platter.syncs() == 0 {
            tokio::task::yield_now().await;
        }
        puts.extend((1..50).map(put));
        while opened.store.space.available_permits() > QUEUE_BYTES - 50 * (100 + JOB_BYTES) {
            tokio::task::yield_now().await;
        }
        platter.fail(Some(Fault::Sync));
        platter.hold_syncs(false);
        for put in puts {
            assert!(matches!(put.await.unwrap(), Err(StoreError::Poisoned(_))));
        }
    });
    assert_eq!(opened.store.space.available_permits(), QUEUE_BYTES, "nothing is held for ever");
    opened.close();
}

/// A function that damages one index file.
type Corruption = fn(&Path);

/// Corrupts each index file in several ways between two starts. All chunks and leases survive.
#[test]
fn corrupt_index_is_rebuilt_from_segments() {
    let corruptions: [Corruption; 3] = [
        |file| {
            let mut bytes = std::fs::read(file).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 0xa5;
            std::fs::write(file, bytes).unwrap();
        },
        |file| {
            let length = std::fs::metadata(file).unwrap().len();
            std::fs::File::options().write(true).open(file).unwrap().set_len(length / 2).unwrap();
        },
        |file| std::fs::write(file, vec![0; 100]).unwrap(),
    ];
    let stored = [chunk(1, 8000), chunk(2, 4000), chunk(3, 1000)];
    for rot in corruptions {
        for kind in ["CURRENT", "MANIFEST", ".sst", ".log"] {
            let (platter, folder) = (Platter::default(), tempfile::tempdir().unwrap());
            let index = folder.path().join("index");
            let opened = open(platter.clone(), &index, SMALL);
            opened.put(&stored, START).unwrap();
            opened.close();
            // Reopening flushes the write-ahead log into an SST file.
            let opened = open(platter.clone(), &index, SMALL);
            opened.extend(&ids(&stored), START.plus_ms(HOUR)).unwrap();
            let mark = Mark { sequence: 7, leaf: [3; 32] };
            opened.store.set_mark(&mark).unwrap();
            opened.close();
            for entry in std::fs::read_dir(&index).unwrap() {
                let path = entry.unwrap().path();
                let name = path.file_name().unwrap().to_str().unwrap();
                if name.starts_with(kind) || name.ends_with(kind) {
                    rot(&path);
                }
            }
            let opened = open(platter.clone(), &index, SMALL);
            opened.assert_has(&stored);
            assert_eq!(opened.store.totals().shards, 3, "{kind}");
            assert_eq!(opened.store.poison(), None, "{kind}");
            // If the last confirmed log entry were lost, rolled-back members could cause deletions.
            assert_eq!(opened.store.index().mark().unwrap(), Some(mark), "{kind}");
            for chunk in &stored {
                let key = ShardKey::replica(chunk.id());
                let location = opened.store.index().location(&key).unwrap().unwrap();
                assert_eq!(location.keep_until, START.plus_ms(HOUR), "{kind}");
            }
            opened.close();
        }
    }
}

#[test]
fn full_disk_accepts_writes_that_fit() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter.clone(), index.path(), SMALL);
    platter.fail(Some(Fault::Full));
    let error = opened.put(&[chunk(0, 100)], START).unwrap_err();
    assert!(matches!(error, StoreError::Full), "not even a first segment: {error}");
    assert_eq!(opened.store.fault().as_deref(), Some("this storage node's disk is full"));

    platter.fail(None);
    assert_eq!(opened.store.fault(), None, "the fault clears without another write");
    let stored = [chunk(1, 8000), chunk(2, 4000)];
    opened.put(&stored, START).unwrap();
    assert_eq!(opened.store.fault(), None);
    platter.fail(Some(Fault::Full));
    for _ in 0..3 {
        let error = opened.put(&[chunk(3, 1000), chunk(4, 8000)], START).unwrap_err();
        assert!(matches!(error, StoreError::Full), "{error}");
    }
    assert_eq!(opened.store.read(&chunk(4, 8000).id()).unwrap(), None);
    opened.assert_has(&stored);
    assert!(opened.store.fault().is_some());
    assert_eq!(opened.store.poison(), None);
    // Small puts and renewals still fit in the active segment.
    opened.put(&[chunk(5, 500)], START).unwrap();
    let renewed = opened.extend(&ids(&stored), START.plus_ms(HOUR)).unwrap();
    assert_eq!(renewed[1].as_ref().unwrap().held.keep_until, START.plus_ms(HOUR));
    opened.close();

    let opened = open(platter.clone(), index.path(), SMALL);
    opened.assert_has(&stored);
    platter.fail(None);
    opened.put(&[chunk(3, 1000), chunk(4, 8000)], START).unwrap();
    assert_eq!(opened.store.totals().shards, 5);
    opened.close();
    std::fs::remove_dir_all(index.path()).unwrap();
    let opened = open(platter, index.path(), SMALL);
    opened.assert_has(&[chunk(1, 8000), chunk(3, 1000), chunk(4, 8000), chunk(5, 500)]);
    assert_eq!(opened.store.totals().shards, 5);
    opened.close();
}

#[test]
fn capacity_limits_only_new_chunks() {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let open_with = |capacity_bytes| {
        let sizes = Sizes { segment_bytes: SMALL, hold_ms: HOUR, capacity_bytes };
        crate::kit::open_with(NODE, platter.clone(), index.path(), sizes).unwrap()
    };
    let opened = open_with(2000);
    let stored = [chunk(1, 1000), chunk(2, 600)];
    opened.put(&stored, START).unwrap();
    for _ in 0..2 {
        let error = opened.put(&[chunk(3, 401)], START).unwrap_err();
        assert!(matches!(error, StoreError::CapacityFull), "{error}");
    }
    assert_eq!(opened.store.read(&chunk(3, 401).id()).unwrap(), None);
    assert_eq!(opened.store.totals(), Totals { shards: 2, bytes: 1600 });
    assert_eq!(opened.store.poison(), None);
    // Repeated puts, reads and renewals of stored chunks need no capacity.
    opened.put(&stored, START.plus_ms(HOUR)).unwrap();
    opened.assert_has(&stored);
    let renewed = opened.extend(&ids(&stored), START.plus_ms(3 * HOUR)).unwrap();
    assert!(renewed.iter().all(|it| it.as_ref().unwrap().held.keep_until > START.plus_ms(HOUR)));
    // A chunk that fits exactly is accepted, and so is the repair of a corrupt one.
    opened.put(&[chunk(4, 400)], START).unwrap();
    let location = opened.store.index().location(&ShardKey::replica(stored[0].id())).unwrap();
    platter.rot(0, location.unwrap().end() - 1);
    assert_eq!(opened.store.read(&stored[0].id()).unwrap(), None);
    opened.put(&stored[..1], START).unwrap();
    opened.assert_has(&stored);
    let error = opened.put(&[chunk(5, 1)], START).unwrap_err();
    assert!(matches!(error, StoreError::CapacityFull), "{error}");
    // Part of a rejected call may be stored.
    opened.close();
    let opened = open_with(2500);
    opened.put(&[chunk(6, 300), chunk(7, 300)], START).unwrap_err();
    assert_eq!(opened.store.totals().bytes, 2300);
    opened.close();

    // Lowering the capacity keeps existing chunks, and raising it admits more.
    let opened = open_with(100);
    opened.assert_has(&stored);
    opened.put(&[chunk(8, 1)], START).unwrap_err();
    opened.close();
    let capacity = SEALED_BYTES_MAX as u64 + 2300;
    for (offered, fault) in
        [(capacity - 1, Some("this storage node's capacity is used up")), (capacity, None)]
    {
        let opened = open_with(offered);
        assert_eq!(opened.store.fault().as_deref(), fault, "the largest chunk fits, or not");
        opened.close();
    }
    let opened = open_with(capacity);
    opened.put(&[chunk(9, SEALED_BYTES_MAX)], START).unwrap();
    assert!(opened.store.fault().is_some());
    opened.close();
}

#[test]
fn directory_ignores_foreign_files_and_never_overwrites() {
    let volume = Volume::new();
    let folder = SegmentDir::open(&volume.segments()).unwrap();
    for name in ["unfinished", "7.seg", "+000000000000007.seg", "x.seg", "0000000000000003.seg.old"]
    {
        std::fs::write(volume.segments().join(name), b"not a segment").unwrap();
    }
    assert!(folder.segments().unwrap().is_empty());
    let header = segment_header(3, &NODE);
    let segment = folder.create(3, SMALL, &header).unwrap();
    assert_eq!(segment.length().unwrap(), SMALL);
    assert_eq!(Segment::read(&segment, 0, 64).unwrap(), header);
    assert_eq!(folder.segments().unwrap(), [3]);
    assert!(!volume.segments().join("unfinished").exists());
    let error = folder.create(3, SMALL, &header).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
}

/// On a real volume, the reserve is allocated and the same inode becomes the next segment.
#[test]
fn reserve_becomes_next_segment() {
    let volume = Volume::new();
    let folder = SegmentDir::open(&volume.segments()).unwrap();
    assert_eq!(folder.space().unwrap().reserve_bytes, None);
    let bytes = 1 << 20;
    folder.reserve(bytes).unwrap();
    let reserve = std::fs::metadata(volume.segments().join("reserve")).unwrap();
    assert_eq!(folder.space().unwrap().reserve_bytes, Some(bytes));
    assert!(reserve.len() == bytes && reserve.blocks() * 512 >= bytes, "{reserve:?}");

    folder.lend_reserve().unwrap();
    let header = segment_header(0, &NODE);
    let segment = folder.create(0, bytes, &header).unwrap();
    assert_eq!(std::fs::metadata(volume.segment(0)).unwrap().ino(), reserve.ino());
    let read = Segment::read(&segment, 0, 1 << 20).unwrap();
    assert!(read[..64] == header && read[64..].iter().all(|byte| *byte == 0));
    // After a restart, the reserve still counts as used by compaction.
    let folder = SegmentDir::open(&volume.segments()).unwrap();
    assert_eq!(folder.space().unwrap().reserve_bytes, Some(0));
    assert_eq!(folder.segments().unwrap(), [0]);
}

/// A partial segment file would break the next start.
#[test]
fn failed_segment_creation_leaves_no_file() {
    let volume = Volume::new();
    let folder = SegmentDir::open(&volume.segments()).unwrap();
    let error = folder.create(0, 1 << 60, &segment_header(0, &NODE)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert_eq!(std::fs::read_dir(volume.segments()).unwrap().count(), 0);
    let opened = open(folder, &volume.index(), 1 << 60);
    assert!(matches!(opened.put(&[chunk(1, 10)], START), Err(StoreError::Full)));
    opened.close();
    let opened = volume.open();
    opened.put(&[chunk(1, 10)], START).unwrap();
    opened.close();
}

#[test]
fn store_rejects_other_node() {
    let volume = Volume::new();
    let opened = volume.open();
    opened.put(&[chunk(1, 100)], START).unwrap();
    opened.close();
    let other = NodeId::from_bytes([9; 16]);
    // Ownership is checked by the index or, without one, by the segment headers.
    for index_lost in [false, true] {
        if index_lost {
            std::fs::remove_dir_all(volume.index()).unwrap();
        }
        let error = volume.open_as(other).err().unwrap();
        assert!(matches!(error, StoreError::Damaged(_)), "{error}");
    }
}

#[test]
fn receipt_is_bound_to_cluster() {
    let volume = Volume::new();
    let opened = volume.open();
    let receipts = wait(opened.store.put(vec![chunk(1, 100)], START)).unwrap();
    checked(&receipts[0]);
    let key = |_| Some(Key::of_node().public_key());
    Receipt::verify(&receipts[0], &CLUSTER, key).unwrap();
    Receipt::verify(&receipts[0], &ClusterId::from_bytes([7; 32]), key).unwrap_err();
    opened.close();
}
