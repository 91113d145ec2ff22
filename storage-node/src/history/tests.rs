//! Tests of rollback detection. `run/tests.rs` and the simulation test it with real nodes.

use super::*;
use crate::kit::{START, chunk, open};
use crate::store::platter::Platter;

fn mark(sequence: u64, leaf: u8) -> Mark {
    Mark { sequence, leaf: [leaf; 32] }
}

#[test]
fn only_diverged_log_is_flagged() {
    let node_mark = mark(20, 1);
    for (case, known, newest, other_log, expected) in [
        ("the first answer", None, Some(node_mark), false, MarkStatus::Confirms(node_mark)),
        ("the first answer, of a former release", None, None, false, MarkStatus::Nothing),
        ("a former release", Some(node_mark), None, false, MarkStatus::Nothing),
        ("nothing new", Some(node_mark), Some(node_mark), false, MarkStatus::Confirms(node_mark)),
        (
            "a longer log",
            Some(node_mark),
            Some(mark(30, 2)),
            false,
            MarkStatus::Confirms(mark(30, 2)),
        ),
        ("a member that is behind", Some(node_mark), Some(mark(19, 3)), false, MarkStatus::Nothing),
        (
            "one that is behind, and says so",
            Some(node_mark),
            Some(mark(19, 3)),
            true,
            MarkStatus::IsShorter,
        ),
        ("an empty log", Some(node_mark), None, true, MarkStatus::IsShorter),
        ("another log", Some(node_mark), Some(mark(30, 2)), true, MarkStatus::Denies),
        ("another entry there", Some(node_mark), Some(mark(20, 2)), false, MarkStatus::Denies),
    ] {
        assert_eq!(check_mark(known, newest, other_log), expected, "{case}");
    }
}

fn report_response(newest: Mark, other_log: bool) -> wire::ReportNodeResponse {
    wire::ReportNodeResponse {
        mark: Some(newest.into()),
        other_log,
        ..wire::ReportNodeResponse::default()
    }
}

/// Garbage collection stops at the first mismatch, but only a lasting one raises the alert. The mark survives restarts
/// until it is confirmed.
#[tokio::test(start_paused = true)]
async fn shorter_log_alerts_only_if_persistent() {
    let index = tempfile::tempdir().unwrap();
    let opened = open(Platter::default(), index.path(), 1 << 20);
    let store = &opened.store;
    store.put(vec![chunk(1, 100)], START).await.unwrap();
    let history = History::open(store.index()).unwrap();
    history.learn(&report_response(mark(20, 1), false), store).await.unwrap();

    history.learn(&report_response(mark(19, 1), true), store).await.unwrap();
    assert_eq!((history.may_delete(), history.has_diverged()), (false, false));
    history.learn(&report_response(mark(21, 1), false), store).await.unwrap();
    assert!(history.may_delete());

    history.learn(&report_response(mark(3, 2), true), store).await.unwrap();
    tokio::time::advance(MEMBER_LAG_MAX).await;
    history.learn(&report_response(mark(4, 2), true), store).await.unwrap();
    assert_eq!((history.may_delete(), history.has_diverged()), (false, true));
    let epoch = history.epoch();

    let history = History::open(store.index()).unwrap();
    assert_eq!(history.mark(), Some(mark(21, 1).into()));
    // The other log has grown past the mark.
    history.learn(&report_response(mark(90, 2), true), store).await.unwrap();
    assert_eq!((history.may_delete(), history.has_diverged()), (false, true));
    // A member of an earlier release returns no mark.
    history.learn(&wire::ReportNodeResponse::default(), store).await.unwrap();
    assert!(history.has_diverged());
    history.learn(&report_response(mark(22, 1), false), store).await.unwrap();
    assert_eq!((history.may_delete(), history.has_diverged()), (true, false));
    assert!(epoch > 0 && history.epoch() > 1, "each log change restarts reconciliation");
    opened.close();
}

/// Empty nodes must not obstruct a deliberate new bootstrap.
#[tokio::test]
async fn empty_node_follows_any_log() {
    let index = tempfile::tempdir().unwrap();
    let opened = open(Platter::default(), index.path(), 1 << 20);
    let history = History::open(opened.store.index()).unwrap();
    history.learn(&report_response(mark(20, 1), false), &opened.store).await.unwrap();
    history.learn(&report_response(mark(2, 2), true), &opened.store).await.unwrap();
    assert!(history.may_delete());
    assert_eq!(history.mark(), Some(mark(2, 2).into()));
    opened.close();
}
