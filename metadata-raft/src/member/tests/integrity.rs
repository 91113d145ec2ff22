//! Tests of log and state comparison between members.

use std::fs;

use super::versions::{open_raw, settled};
use super::*;
use crate::raft::divergence::{Comparison, compare, newest};
use crate::trust_state;

/// Adds a row to the tables of a stopped member.
fn tamper_with_store(group: &TestGroup, number: usize) {
    let (db, _) = open_raw(&group.configs[number].store_dir());
    db.put_cf(&db.cf_handle("core.meta").unwrap(), b"doctored", b"row").unwrap();
}

impl TestGroup {
    pub(super) fn state_of(&self, number: usize) -> internal_pb::StateStatus {
        self.running_member(number).context.integrity.status()
    }

    fn id_of(&self, number: usize) -> u64 {
        self.running_member(number).me.as_u64()
    }
}

/// Proves S79 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_members_detect_altered_tables() {
    let mut group = TestGroup::running(3).await;
    for number in 0..3 {
        settled(&group, number).await;
    }
    let view = View::of(&group.running_member(0).store);
    let mark = newest(&view).unwrap().unwrap();
    assert_eq!(mark.leaf[..], query::log_root(&view).unwrap(), "a mark covers every entry");
    assert_eq!(compare(&view, &mark).unwrap(), Comparison::Same);
    let earlier = internal_pb::LogMark { sequence: mark.sequence - 1, ..mark };
    assert_eq!(compare(&view, &earlier).unwrap(), Comparison::Other);
    drop(view);

    group.stop_all().await;
    tamper_with_store(&group, 2);
    for number in 0..3 {
        // Resetting the time of the last state comparison makes the next one due.
        fs::write(group.configs[number].data_dir.join("compared"), "0").unwrap();
        group.start(number).await.unwrap();
    }
    for number in 0..2 {
        until("the difference", || group.state_of(number).differs_from == [group.id_of(2)]).await;
    }
    group.stop_all().await;
}

/// Proves S79 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unconfirmed_snapshot_leaves_member_unchecked() {
    let mut group = TestGroup::prepared(3).await;
    group.policy = SHORT_LOG;
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let leader = group.leader().await;
    let (lagging, third) = (follower_of(leader), follower_of(follower_of(leader)));
    let alice = User::registered(&group, leader, "alice").await;
    let last = group.running_member(lagging).raft.metrics().borrow().last_log_index.unwrap();
    group.crash(lagging).await;
    group.fill_until_truncated(&alice, leader, last + 10, "one").await;
    group.fill_until_truncated(&alice, third, last + 10, "three").await;
    group.stop_all().await;
    // Tamper with one of the two up-to-date members, so that their states differ whichever leads next.
    tamper_with_store(&group, leader);
    for number in [leader, third, lagging] {
        group.start(number).await.unwrap();
    }
    let is_refuted = |it: internal_pb::StateStatus| {
        it.unchecked_seconds.is_some() && !it.differs_from.is_empty()
    };
    until("the difference", || is_refuted(group.state_of(lagging))).await;
    group.crash(lagging).await;
    group.start(lagging).await.unwrap();
    assert!(
        group.state_of(lagging).unchecked_seconds.is_some(),
        "a restart does not clear the mark"
    );

    // The other follower gets a snapshot from the same sender. Two copies from one source do not confirm each other.
    let sender = group.leader().await;
    let other = leader + third - sender;
    let last = group.running_member(other).raft.metrics().borrow().last_log_index.unwrap();
    group.crash(other).await;
    group.fill_until_truncated(&alice, sender, last + 10, "seventeen").await;
    group.start(other).await.unwrap();
    group.assert_same_state(lagging, other).await;
    let has_tried = || group.state_of(other).unchecked_seconds.expect("it is unchecked") >= 4;
    until("a comparison", has_tried).await;
    assert!(group.state_of(lagging).unchecked_seconds.is_some());

    assert!(trust_state(&group.configs[lagging].data_dir).unwrap());
    for member in [lagging, other] {
        until("the mark to go", || group.state_of(member).unchecked_seconds.is_none()).await;
    }
    group.stop_all().await;
}
