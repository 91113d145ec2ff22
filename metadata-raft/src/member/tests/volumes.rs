//! Tests with volumes that were reset to their bootstrap state or restored from an old copy.

use std::path::{Path, PathBuf};

use super::*;
use crate::raft::divergence::{Comparison, compare, newest};

/// Replaces a member's volume with a copy of a directory.
pub(super) fn replace_volume(group: &TestGroup, number: usize, with: &Path) {
    let volume = &group.configs[number].data_dir;
    std::fs::remove_dir_all(volume).unwrap();
    copy_dir(with, volume);
}

/// Copies a stopped member's volume.
pub(super) fn copy_of_volume(group: &TestGroup, number: usize, name: &str) -> PathBuf {
    let copy = group.dir.path().join(format!("{name}-{number}"));
    copy_dir(&group.configs[number].data_dir, &copy);
    copy
}

/// Opens a stopped member's store.
fn open_store(group: &TestGroup, number: usize) -> Arc<Store> {
    let member = group.descriptor.members[number].id;
    Store::open(&group.configs[number].store_dir(), &group.id, member).unwrap()
}

fn term_of(group: &TestGroup, number: usize) -> u64 {
    group.running_member(number).raft.metrics().borrow().current_term
}

fn has_leader(group: &TestGroup, number: usize) -> bool {
    group.running_member(number).raft.metrics().borrow().current_leader.is_some()
}

/// Waits for log time to start, then registers a user.
async fn first_user(group: &TestGroup, number: usize) -> User {
    while group.log_time().await == 0 {}
    User::registered(group, number, "alice").await
}

async fn has_file(user: &User, channel: &Channel, name: &str) -> bool {
    let read = user.walk(channel, name).await;
    let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
    !walk.steps.is_empty()
}

/// A file is acknowledged while one member is down, and another is reset to its bootstrap volume. These two form a
/// majority without the file, so the empty one must not vote.
/// Proves S55 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_member_cannot_elect_stale_leader() {
    let mut group = TestGroup::prepared(3).await;
    let initial_volume = copy_of_volume(&group, 0, "founding");
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let alice = first_user(&group, 1).await;
    group.crash(2).await;
    alice.create(&group.channel(1), "acknowledged", &[1]).await;
    group.crash(0).await;
    group.crash(1).await;

    replace_volume(&group, 0, &initial_volume);
    group.start(0).await.unwrap();
    group.start(2).await.unwrap();
    let began = term_of(&group, 2);
    until("some elections, or a leader", || {
        term_of(&group, 2) > began + 3 || has_leader(&group, 2)
    })
    .await;
    assert!(!has_leader(&group, 2), "the empty member voted for a stale candidate");

    // Once the member with the file returns, the group continues and the empty member catches up.
    group.start(1).await.unwrap();
    assert!(has_file(&alice, &group.channel(2), "acknowledged").await);
    until("the empty member votes", || group.running_member(0).context.voting.is_voter()).await;
    group.crash(1).await;
    assert!(has_file(&alice, &group.channel(0), "acknowledged").await);
    group.stop_all().await;
}

/// An emptied member and a leader without other followers must not commit: another leader may have committed other
/// entries.
/// Proves S55 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_member_does_not_form_quorum() {
    let mut group = TestGroup::prepared(3).await;
    let initial_volume: Vec<PathBuf> =
        (0..3).map(|number| copy_of_volume(&group, number, "founding")).collect();
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let alice = first_user(&group, 0).await;
    let leader = group.leader().await;
    let (emptied, stopped) = ((leader + 1) % 3, (leader + 2) % 3);
    group.crash(stopped).await;
    group.crash(emptied).await;
    replace_volume(&group, emptied, &initial_volume[emptied]);
    group.start(emptied).await.unwrap();
    let submission = alice.submission(Draft::default().file(alice.home, "a", &[], 0));
    let mut request = alice.request(pb::SubmitRequest { submission: submission.into() });
    request.set_timeout(Duration::from_secs(3));
    directory(&group.channel(leader)).submit(request).await.unwrap_err();

    group.start(stopped).await.unwrap();
    alice.create(&group.channel(emptied), "b", &[]).await;
    group.stop_all().await;
}

/// A member bootstrapped alone is reset to a volume that knows no other members. It must rejoin the grown group instead
/// of starting a new log.
/// Proves S55 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_bootstrap_member_rejoins_grown_group() {
    let mut group = TestGroup::prepared(1).await;
    let initial_volume = copy_of_volume(&group, 0, "founding");
    group.start(0).await.unwrap();
    let alice = first_user(&group, 0).await;
    alice.create(&group.channel(0), "before", &[1]).await;
    let new = [group.new_member().await, group.new_member().await];
    for member in new {
        let signed = group.next_descriptor(|next| next.members.push(member));
        let channel = group.channel(0);
        let change = async || {
            let request = pb::ChangeDescriptorRequest { descriptor: signed.clone().into() };
            AdminServiceClient::new(channel.clone()).change_descriptor(request).await
        };
        eventually(change).await;
        group.start(group.latest.members.len() - 1).await.unwrap();
    }
    for number in 1..3 {
        until("the new one votes", || group.running_member(number).context.voting.is_voter()).await;
        let raft = group.running_member(number).raft.clone();
        // Wait for the joint configuration to end. It would also need a majority of the previous two members, including
        // the one to be emptied.
        let is_complete = || {
            let metrics = raft.metrics().borrow().clone();
            let groups = metrics.membership_config.membership().get_joint_config();
            groups.len() == 1 && groups[0].len() == 3
        };
        until("all are in the group", is_complete).await;
    }

    group.crash(0).await;
    replace_volume(&group, 0, &initial_volume);
    group.start(0).await.unwrap();
    until("it votes again", || group.running_member(0).context.voting.is_voter()).await;
    group.crash(1).await;
    assert!(has_file(&alice, &group.channel(0), "before").await);
    group.stop_all().await;
}

/// A leader resends its log to a follower that returns empty. The other follower then stops, so that commits need the
/// emptied one.
/// Proves S55 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_refills_emptied_follower() {
    let mut group = TestGroup::prepared(3).await;
    let initial_volume: Vec<PathBuf> =
        (0..3).map(|number| copy_of_volume(&group, number, "founding")).collect();
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let alice = first_user(&group, 0).await;
    let leader = group.leader().await;
    alice.create(&group.channel(leader), "before", &[1]).await;
    let (emptied, stopped) = ((leader + 1) % 3, (leader + 2) % 3);
    group.crash(emptied).await;
    replace_volume(&group, emptied, &initial_volume[emptied]);
    group.start(emptied).await.unwrap();
    until("the emptied member follows", || has_leader(&group, emptied)).await;
    group.crash(stopped).await;

    alice.create(&group.channel(leader), "after", &[2]).await;
    until("the emptied member votes", || group.running_member(emptied).context.voting.is_voter())
        .await;
    group.crash(leader).await;
    group.start(stopped).await.unwrap();
    for name in ["before", "after"] {
        assert!(has_file(&alice, &group.channel(emptied), name).await, "{name}");
    }
    group.stop_all().await;
}

/// Two of three members are rolled back and continue. The third, whose log has diverged, must exit.
/// Proves S55 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_member_exits_without_changes() {
    let mut group = TestGroup::running(3).await;
    let alice = first_user(&group, 0).await;
    for number in 0..3 {
        versions::settled(&group, number).await;
    }
    group.stop_all().await;
    let earlier: Vec<PathBuf> =
        (1..3).map(|number| copy_of_volume(&group, number, "earlier")).collect();
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    alice.create(&group.channel(0), "in the first history", &[1]).await;
    assert!(has_file(&alice, &group.channel(0), "in the first history").await);
    group.stop_all().await;
    let newest_of_first = newest(&View::of(&open_store(&group, 0))).unwrap().unwrap();

    for number in 1..3 {
        replace_volume(&group, number, &earlier[number - 1]);
        group.start(number).await.unwrap();
    }
    alice.create(&group.channel(1), "in the second history", &[2]).await;
    // Until a member has applied the write, its log is a prefix of both histories.
    for number in 1..3 {
        assert!(has_file(&alice, &group.channel(number), "in the second history").await);
    }
    group.start(0).await.unwrap();
    let member = group.members[0].take().unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, member.until(&Shutdown::new())).await.unwrap();
    assert!(matches!(ended, Err(MemberError::OtherLog { .. })), "{ended:?}");

    // The others are unaffected, and the volume keeps its diverged entries.
    assert!(has_file(&alice, &group.channel(2), "in the second history").await);
    assert!(!has_file(&alice, &group.channel(2), "in the first history").await);
    group.stop_all().await;
    let kept = compare(&View::of(&open_store(&group, 0)), &newest_of_first).unwrap();
    assert_eq!(kept, Comparison::Same, "the diverged entries were lost");
}
