//! Tests of page validation and merging. Proofs and complete sweeps are tested in `run/tests.rs`.

use std::collections::BTreeSet;

use super::*;
use crate::kit::{START, chunk, ids, open};
use crate::store::platter::Platter;
use fastrand::Rng;

fn id(number: u8) -> ChunkId {
    ChunkId::from_bytes([number; 32])
}

fn as_bytes(chunk: ChunkId) -> Bytes {
    Bytes::copy_from_slice(chunk.as_bytes())
}

fn rows_response(rows: &[u8], end: Option<u8>) -> wire::ReadRowsResponse {
    let row = |number: &u8| wire::FeedRow { chunk_id: as_bytes(id(*number)), length: 0 };
    wire::ReadRowsResponse {
        rows: rows.iter().map(row).collect(),
        next_chunk: end.map(|end| as_bytes(id(end))).unwrap_or_default(),
        log_time_ms: 1,
        feed_position: 5,
        layout_version: 2,
    }
}

/// If such pages were accepted, a member could make a node loop forever or mark needed chunks as surplus.
#[test]
fn out_of_order_pages_are_rejected() {
    for (rows, end, after, is_valid) in [
        (&[1, 2, 9][..], Some(9), None, true),
        (&[][..], None, None, true),
        (&[][..], None, Some(4), true),
        (&[5][..], Some(7), Some(4), true),
        (&[1, 1][..], None, None, false),
        (&[2, 1][..], None, None, false),
        (&[4][..], None, Some(4), false),
        (&[3][..], None, Some(4), false),
        (&[8][..], Some(7), None, false),
        (&[][..], Some(4), Some(4), false),
        (&[][..], Some(3), Some(4), false),
    ] {
        let page = Page::parse(&rows_response(rows, end), after.map(id).as_ref());
        assert_eq!(page.is_some(), is_valid, "{rows:?} up to {end:?} after {after:?}");
    }
    let broken = Bytes::from_static(b"short");
    let next_chunk =
        wire::ReadRowsResponse { next_chunk: broken.clone(), ..rows_response(&[], None) };
    assert_eq!(Page::parse(&next_chunk, None), None);
    let mut row = rows_response(&[1], None);
    row.rows[0].chunk_id = broken;
    assert_eq!(Page::parse(&row, None), None);
}

fn page(rows: Vec<ChunkId>, end: Option<ChunkId>, position: u64, layout: u64) -> Page {
    Page { rows, end, position, layout }
}

/// A sweep's result is valid for one layout version and the feed position of its first page.
#[test]
fn sweep_restarts_on_layout_change_or_rollback() {
    let mut sweep = Sweep::default();
    let step =
        |sweep: &mut Sweep, position, layout| sweep.step(&page(Vec::new(), None, position, layout));
    assert_eq!(step(&mut sweep, 10, 3), Step::Compare);
    assert_eq!(step(&mut sweep, 12, 3), Step::Compare);
    assert_eq!(step(&mut sweep, 9, 3), Step::Behind);
    assert_eq!(step(&mut sweep, 10, 3), Step::Compare);
    assert_eq!(sweep.began, Some(Proven { layout: 3, position: 10 }));
    assert_eq!(step(&mut sweep, 20, 4), Step::LayoutChanged);
    assert_eq!(step(&mut sweep, 20, 2), Step::LayoutChanged);
}

#[test]
fn missing_list_is_bounded() {
    let mut sweep = Sweep::default();
    let some = vec![id(1); AWAITED_MAX / 2];
    sweep.add_missing(&some);
    sweep.add_missing(&some);
    assert_eq!((sweep.missing.len(), sweep.too_many_missing), (AWAITED_MAX, false));
    sweep.add_missing(&some[..1]);
    sweep.add_missing(&[]);
    assert_eq!((sweep.missing.len(), sweep.too_many_missing), (0, true));
}

/// Compares random rows and chunks, with random page boundaries, against plain set differences.
#[test]
fn sweep_finds_all_missing_and_surplus_chunks() {
    for seed in 1..=40_u64 {
        let mut rng = Rng::with_seed(seed);
        let index = tempfile::tempdir().unwrap();
        let opened = open(Platter::default(), index.path(), 1 << 20);
        let pool: Vec<_> = (0..40).map(|name| chunk(name, 20)).collect();
        let mut some = |one_in: u64| -> Vec<_> {
            pool.iter().filter(|_| rng.u64(..one_in) == 0).cloned().collect()
        };
        let (held, rows, was_missing, was_surplus) = (some(2), some(2), some(4), some(4));
        opened.put(&held, START).unwrap();
        let set = |chunks: &[_]| -> BTreeSet<ChunkId> { ids(chunks).into_iter().collect() };
        let (held, rows) = (set(&held), set(&rows));
        // Stale markers from an earlier run. The feed cursor is at 7.
        let absent: Vec<_> = set(&was_missing).difference(&held).copied().collect();
        opened.store.record_expected(&absent, &ids(&was_surplus), 1, Some(7)).unwrap();
        let all: Vec<ChunkId> = rows.iter().copied().collect();
        let mut after = None;
        let mut missing = Vec::new();
        loop {
            let from = all.partition_point(|row| after.is_some_and(|after| *row <= after));
            let to = all.len().min(from + usize::try_from(rng.u64(..12)).unwrap() + 1);
            let end = (to < all.len()).then(|| all[to - 1]);
            let page = page(all[from..to].to_vec(), end, 7, 1);
            missing.extend(compare(&opened.store, after, &page, Unreferenced::Unneeded).unwrap());
            after = end;
            if after.is_none() {
                break;
            }
        }
        let expected: Vec<ChunkId> = rows.difference(&held).copied().collect();
        assert_eq!(opened.missing(), expected, "seed {seed}");
        assert_eq!(missing, expected, "seed {seed}");
        let surplus = opened.store.index().surplus(None, 1000).unwrap();
        let expected: Vec<ChunkId> = held.difference(&rows).copied().collect();
        assert_eq!(surplus, expected, "seed {seed}");
        opened.close();
    }
}

/// A page must not cancel the repair of chunks that the feed reported after it.
#[test]
fn stale_page_keeps_newer_missing_chunks() {
    let index = tempfile::tempdir().unwrap();
    let opened = open(Platter::default(), index.path(), 1 << 20);
    let missing = [id(1), id(2)];
    opened.store.record_expected(&missing, &[], 1, Some(8)).unwrap();
    compare(&opened.store, None, &page(Vec::new(), None, 7, 1), Unreferenced::Unneeded).unwrap();
    assert_eq!(opened.missing(), missing);
    let newer = page(vec![id(2)], None, 8, 1);
    compare(&opened.store, None, &newer, Unreferenced::Unknown).unwrap();
    assert_eq!(opened.missing(), missing, "another log may not know of them");
    compare(&opened.store, None, &newer, Unreferenced::Unneeded).unwrap();
    assert_eq!(opened.missing(), [id(2)]);
    opened.close();
}

#[test]
fn chunk_stays_missing_until_read_back() {
    let index = tempfile::tempdir().unwrap();
    let opened = open(Platter::default(), index.path(), 1 << 20);
    let a = chunk(1, 100);
    opened.store.record_expected(&[a.id()], &[], 1, None).unwrap();
    opened.put(std::slice::from_ref(&a), START).unwrap();
    let rows = page(vec![a.id()], None, 7, 1);
    assert_eq!(compare(&opened.store, None, &rows, Unreferenced::Unneeded).unwrap(), [a.id()]);
    assert_eq!(opened.missing(), [a.id()], "nor does a report leave it out");
    assert_eq!(opened.store.verify_missing(&[a.id()]).unwrap(), 1);
    assert_eq!(compare(&opened.store, None, &rows, Unreferenced::Unneeded).unwrap(), []);
    assert_eq!(opened.missing(), []);
    opened.close();
}
