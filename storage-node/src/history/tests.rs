//! Tests of rollback detection. `run/tests.rs` and the simulation test it with real nodes.

use super::*;
use crate::kit::{START, chunk, open};
use crate::store::platter::Platter;

fn mark(sequence: u64, leaf: u8) -> Mark {
    Mark { sequence, leaf: [leaf; 32] }
}

#[test]
fn only_another_log_is_taken_for_one() {
    let own = mark(20, 1);
    for (what, known, newest, other_log, expected) in [
        ("the first answer", None, Some(own), false, Said::Confirms(own)),
        ("the first answer, of a former release", None, None, false, Said::Nothing),
        ("a former release", Some(own), None, false, Said::Nothing),
        ("nothing new", Some(own), Some(own), false, Said::Confirms(own)),
        ("a longer log", Some(own), Some(mark(30, 2)), false, Said::Confirms(mark(30, 2))),
        ("a member that is behind", Some(own), Some(mark(19, 3)), false, Said::Nothing),
        ("one that is behind, and says so", Some(own), Some(mark(19, 3)), true, Said::IsShorter),
        ("an empty log", Some(own), None, true, Said::IsShorter),
        ("another log", Some(own), Some(mark(30, 2)), true, Said::Denies),
        ("another entry there", Some(own), Some(mark(20, 2)), false, Said::Denies),
    ] {
        assert_eq!(said(known, newest, other_log), expected, "{what}");
    }
}

fn answer(newest: Mark, other_log: bool) -> wire::ReportNodeResponse {
    wire::ReportNodeResponse {
        mark: Some(newest.into()),
        other_log,
        ..wire::ReportNodeResponse::default()
    }
}

/// Garbage collection stops at the first mismatch, but only a lasting one raises the alert. The mark survives restarts
/// until it is confirmed.
#[tokio::test(start_paused = true)]
async fn a_shorter_log_is_an_alarm_only_if_it_stays_so() {
    let index = tempfile::tempdir().unwrap();
    let opened = open(Platter::default(), index.path(), 1 << 20);
    let store = &opened.store;
    store.put(vec![chunk(1, 100)], START).await.unwrap();
    let history = History::open(store.index()).unwrap();
    history.learn(&answer(mark(20, 1), false), store).await.unwrap();

    history.learn(&answer(mark(19, 1), true), store).await.unwrap();
    assert_eq!((history.may_forget(), history.is_other()), (false, false));
    history.learn(&answer(mark(21, 1), false), store).await.unwrap();
    assert!(history.may_forget());

    history.learn(&answer(mark(3, 2), true), store).await.unwrap();
    tokio::time::advance(BEHIND_MAX).await;
    history.learn(&answer(mark(4, 2), true), store).await.unwrap();
    assert_eq!((history.may_forget(), history.is_other()), (false, true));
    let turn = history.turn();

    let history = History::open(store.index()).unwrap();
    assert_eq!(history.mark(), Some(mark(21, 1).into()));
    // The other log has grown past the mark.
    history.learn(&answer(mark(90, 2), true), store).await.unwrap();
    assert_eq!((history.may_forget(), history.is_other()), (false, true));
    // A member of an earlier release returns no mark.
    history.learn(&wire::ReportNodeResponse::default(), store).await.unwrap();
    assert!(history.is_other());
    history.learn(&answer(mark(22, 1), false), store).await.unwrap();
    assert_eq!((history.may_forget(), history.is_other()), (true, false));
    assert!(turn > 0 && history.turn() > 1, "each log change restarts reconciliation");
    opened.close();
}

/// Empty nodes must not obstruct a deliberate new bootstrap.
#[tokio::test]
async fn a_node_without_chunks_follows_whatever_log_there_is() {
    let index = tempfile::tempdir().unwrap();
    let opened = open(Platter::default(), index.path(), 1 << 20);
    let history = History::open(opened.store.index()).unwrap();
    history.learn(&answer(mark(20, 1), false), &opened.store).await.unwrap();
    history.learn(&answer(mark(2, 2), true), &opened.store).await.unwrap();
    assert!(history.may_forget());
    assert_eq!(history.mark(), Some(mark(2, 2).into()));
    opened.close();
}
