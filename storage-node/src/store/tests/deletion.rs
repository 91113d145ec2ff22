//! Tests that deletion removes surplus chunks, but never leased or referenced ones.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use super::*;

/// A store whose chunks are leased for an hour and marked as surplus.
fn with_surplus(count: u64) -> (Opened<Platter>, TempDir, Platter, Vec<SealedChunk<Bytes>>) {
    let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
    let opened = open(platter.clone(), &index.path().join("index"), SMALL);
    let chunks: Vec<_> = (0..count).map(|at| chunk(at, 100)).collect();
    opened.put(&chunks, START.plus_ms(HOUR)).unwrap();
    opened.store.record_expected(&[], &ids(&chunks), 1, None).unwrap();
    (opened, index, platter, chunks)
}

fn delete(opened: &Opened<Platter>, chunks: &[SealedChunk<Bytes>], released: LogTime) -> u64 {
    let released = ids(chunks).into_iter().map(|id| (id, released)).collect();
    wait(opened.store.delete(released)).unwrap()
}

#[test]
fn expired_surplus_is_durably_deleted() {
    let (opened, dir, platter, chunks) = with_surplus(6);
    let after = START.plus_ms(HOUR + 1);
    // A lease includes its last millisecond.
    assert_eq!(delete(&opened, &chunks, START.plus_ms(HOUR)), 0);
    // One chunk is renewed, one put again and one referenced.
    opened.extend(&[chunks[0].id()], START.plus_ms(3 * HOUR)).unwrap();
    opened.put(&chunks[1..2], START.plus_ms(3 * HOUR)).unwrap();
    opened.store.record_expected(&[chunks[2].id()], &[], 1, None).unwrap();
    assert_eq!(delete(&opened, &chunks, after), 3);
    assert_eq!(delete(&opened, &chunks, after), 0);
    let check = |opened: &Opened<Platter>| {
        opened.assert_has(&chunks[..3]);
        for gone in &chunks[3..] {
            assert_eq!(opened.store.read(&gone.id()).unwrap(), None);
        }
        assert_eq!(opened.store.totals(), Totals { shards: 3, bytes: 300 });
        assert_eq!(opened.missing(), []);
        let surplus: BTreeSet<_> = ids(&chunks[..2]).into_iter().collect();
        let surplus_in_index = opened.store.index().surplus(None, 10).unwrap();
        assert_eq!(surplus_in_index.into_iter().collect::<BTreeSet<_>>(), surplus);
    };
    check(&opened);
    // Snapshot the index as a power failure would leave it.
    coffer_simulation::copy_dir(&dir.path().join("index"), &dir.path().join("crashed"));
    opened.close();
    let opened = open(platter, &dir.path().join("crashed"), SMALL);
    check(&opened);
    // A deleted chunk can be stored again, with a new lease.
    let receipts = opened.put(&chunks[3..], START).unwrap();
    assert!(receipts.iter().all(|receipt| receipt.held.keep_until == START));
    opened.assert_has(&chunks);
    opened.close();
}

/// A quarantined surplus chunk is deleted instead of repaired.
#[test]
fn quarantined_surplus_is_deleted() {
    let (opened, _dir, platter, chunks) = with_surplus(2);
    let location = opened.store.index().location(&ShardKey::replica(chunks[0].id())).unwrap();
    platter.rot(0, location.unwrap().end() - 1);
    assert_eq!(opened.store.read(&chunks[0].id()).unwrap(), None);
    assert_eq!(opened.missing(), [chunks[0].id()]);
    assert_eq!(delete(&opened, &chunks[..1], START.plus_ms(HOUR)), 0);
    assert_eq!(delete(&opened, &chunks[..1], START.plus_ms(2 * HOUR)), 1);
    assert_eq!(opened.missing(), []);
    assert_eq!(opened.store.totals().shards, 1);
    opened.close();
}

/// A chunk that the feed references after its release is kept or, if already deleted, marked as missing.
#[test]
fn newly_referenced_chunk_is_kept_or_missing() {
    let (opened, _dir, _, chunks) = with_surplus(2);
    let late = START.plus_ms(2 * HOUR);
    let reference =
        |at: usize| opened.store.record_expected(&[chunks[at].id()], &[], 1, Some(9)).unwrap();
    assert_eq!(reference(0), []);
    assert_eq!(delete(&opened, &chunks, late), 1);
    assert_eq!(reference(1), [chunks[1].id()]);
    opened.assert_has(&chunks[..1]);
    assert_eq!(opened.missing(), [chunks[1].id()]);
    opened.close();
}

#[test]
fn poisoned_store_deletes_nothing() {
    let (opened, _dir, platter, chunks) = with_surplus(1);
    platter.fail(Some(Fault::Sync));
    opened.put(&[chunk(9, 10)], START).unwrap_err();
    let released = vec![(chunks[0].id(), START.plus_ms(2 * HOUR))];
    let error = wait(opened.store.delete(released)).unwrap_err();
    assert!(matches!(error, StoreError::Poisoned(_)), "{error}");
    opened.assert_has(&chunks);
    opened.close();
}

/// Threads put and renew a few chunks while the release time advances past their leases. No chunk may be deleted under
/// a valid receipt.
#[test]
fn concurrent_deletion_honours_receipts() {
    let (opened, _dir, _, chunks) = with_surplus(8);
    let released = AtomicU64::new(START.unix_ms());
    let leases: Mutex<BTreeMap<ChunkId, LogTime>> = Mutex::default();
    let counts = [const { AtomicU64::new(0) }; 2];
    let check_receipt = |receipt: &Receipt| {
        let id = receipt.held.shard.chunk;
        let is_stored = opened.store.has(&id).unwrap();
        // Read the release time second, so that it covers any deletion seen above.
        let until = LogTime::from_unix_ms(released.load(Ordering::SeqCst));
        assert!(is_stored || until > receipt.held.keep_until, "forgotten before its time");
        let mut leases = leases.lock();
        let longest = leases.entry(id).or_insert(LogTime::ZERO);
        *longest = (*longest).max(receipt.held.keep_until);
    };
    thread::scope(|scope| {
        for seed in 1..=3_u64 {
            let (opened, chunks, released) = (&opened, &chunks, &released);
            let (check_receipt, counts) = (&check_receipt, &counts);
            scope.spawn(move || {
                let mut rng = Rng::with_seed(seed);
                while released.load(Ordering::SeqCst) < START.plus_ms(400 * HOUR).unix_ms() {
                    let chunk = &chunks[usize::try_from(rng.u64(..8)).unwrap()];
                    let now = LogTime::from_unix_ms(released.load(Ordering::SeqCst));
                    let until = now.plus_ms(rng.u64(..3 * HOUR));
                    let receipts = if rng.u64(..2) == 0 {
                        opened.put(std::slice::from_ref(chunk), until).unwrap()
                    } else {
                        let renewed = opened.extend(&[chunk.id()], until).unwrap();
                        renewed.into_iter().flatten().collect()
                    };
                    receipts.iter().for_each(check_receipt);
                    counts[0].fetch_add(receipts.len() as u64, Ordering::Relaxed);
                }
            });
        }
        let mut rng = Rng::with_seed(7);
        for _ in 0..400 {
            let until = LogTime::from_unix_ms(released.load(Ordering::SeqCst));
            let until = until.plus_ms(rng.u64(..2 * HOUR) + 1);
            released.store(until.unix_ms(), Ordering::SeqCst);
            opened.store.record_expected(&[], &ids(&chunks), 1, None).unwrap();
            counts[1].fetch_add(delete(&opened, &chunks, until), Ordering::Relaxed);
        }
        released.fetch_max(START.plus_ms(400 * HOUR).unix_ms(), Ordering::SeqCst);
    });
    let [issued, deleted] = counts.map(AtomicU64::into_inner);
    assert!(issued > 100 && deleted > 50, "{issued} receipts, {deleted} forgotten");
    opened.close();
}
