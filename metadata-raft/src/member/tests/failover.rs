//! Lost members, failover and leaders that stop.

use super::*;

/// An administrator replaces a lost member. The new member counts towards the quorum, and the old volume cannot rejoin.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_member_is_replaced() {
    let mut group = TestGroup::running(3).await;
    let first = group.leader().await;
    let alice = User::registered(&group, first, "alice").await;
    let before = alice.create(&group.channel(first), "before", &[1]).await;
    // Lose the leader.
    group.crash(first).await;
    let lost = group.descriptor.members[first].id;
    let new = group.new_member().await;
    let error = group.start(3).await.unwrap_err();
    assert!(matches!(error, MemberError::Group(GroupError::NotAMember { .. })), "{error}");
    let unsigned = group.latest.clone();
    let signed = group.next_descriptor(|next| {
        next.members.retain(|member| member.id != lost);
        next.members.push(new.clone());
    });

    let channel = group.channel(group.any());
    let change = async |descriptor: Vec<u8>| {
        let request = pb::ChangeDescriptorRequest { descriptor: descriptor.into() };
        AdminServiceClient::new(channel.clone()).change_descriptor(request).await
    };
    let stranger = Descriptor { number: 1, previous: Some(unsigned.hash()), ..unsigned };
    let stranger = SignedDescriptor::next(&group.id, &stranger, &[&Key::of("mallory")]);
    let error = eventually(async || match change(encode(&stranger)).await {
        Err(status) if status.code() == Code::Unavailable => Err(status),
        other => Ok(other),
    });
    assert_eq!(reason(&error.await.unwrap_err()), "RECORD_REFUSED");
    eventually(async || change(signed.clone()).await).await;
    // Resubmitting the current descriptor is harmless.
    change(signed.clone()).await.unwrap();

    group.start(3).await.unwrap();
    let wanted: BTreeSet<u64> = group.latest.members.iter().map(|it| it.id.as_u64()).collect();
    let raft = &group.members[3].as_ref().unwrap().raft;
    let waiting = raft.wait(Some(TEST_TIMEOUT));
    let membership_changed = waiting.metrics(
        |metrics| {
            let membership = metrics.membership_config.membership();
            membership.get_joint_config() == std::slice::from_ref(&wanted)
        },
        "the Raft membership matches the descriptor",
    );
    membership_changed.await.unwrap();
    // With a second original member down, the quorum needs the new one.
    let second = group.any();
    group.crash(second).await;
    let channel = group.channel(3);
    let after = alice.create(&channel, "after", &[2]).await;
    assert!(after > before);
    for name in ["before", "after"] {
        let read = alice.walk(&channel, name).await;
        let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
        assert_eq!(walk.steps.len(), 1, "{name}");
    }
    group.start(second).await.unwrap();
    // The old volume restarts, learns of its removal and exits with an error.
    group.start(first).await.unwrap();
    let old = group.members[first].take().unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, old.until(&Shutdown::new())).await.unwrap();
    assert!(matches!(ended, Err(MemberError::Dismissed { member }) if member == lost), "{ended:?}");
    group.stop_all().await;
}

/// Proves S19 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_failover_and_restart() {
    let mut group = TestGroup::running(3).await;
    let first_leader = group.leader().await;
    let survivor = follower_of(first_leader);
    let channel = group.channel(survivor);
    let alice = User::registered(&group, survivor, "alice").await;
    let before = alice.create(&channel, "before", &[1]).await;
    group.crash(first_leader).await;

    let during = alice.create(&channel, "during", &[2]).await;
    assert!(during > before);
    let second_leader = group.leader().await;
    assert_ne!(second_leader, first_leader);
    // The crashed member catches up.
    group.start(first_leader).await.unwrap();
    let back = group.channel(first_leader);
    // System ops may have advanced the revision.
    assert!(alice.walk(&back, "during").await.revision >= during);

    group.stop_all().await;
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    for number in 0..3 {
        let channel = group.channel(number);
        for name in ["before", "during"] {
            let read = alice.walk(&channel, name).await;
            let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
            assert_eq!(walk.steps.len(), 1, "{name} at member {number}");
        }
    }
    let after = alice.create(&channel, "after", &[3]).await;
    assert!(after > during);
    group.stop_all().await;
}

/// A leader without a quorum serves neither reads nor writes. The pending write is applied once after the quorum
/// returns.
/// Proves S6, S23 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_serves_nothing() {
    let (mut group, leader, channel, alice) = isolated_leader().await;
    let submission = alice.submission(Draft::default().file(alice.home, "a", &[], 0));
    let mut request = alice.request(pb::SubmitRequest { submission: submission.clone().into() });
    request.set_timeout(Duration::from_millis(300));
    let unanswered = directory(&channel).submit(request).await.unwrap_err();
    assert!(
        matches!(unanswered.code(), Code::DeadlineExceeded | Code::Cancelled | Code::Unavailable),
        "{unanswered:?}"
    );
    // Reads fail with `NO_QUORUM` until the leader steps down.
    let stepped_down = async {
        loop {
            let request = alice.request(alice.walk_request("a", 0));
            let error = directory(&channel).read(request).await.unwrap_err();
            assert_eq!(error.code(), Code::Unavailable);
            match reason(&error).as_str() {
                "NO_QUORUM" => {}
                "NOT_LEADER" => return,
                other => panic!("{other}"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, stepped_down).await.unwrap();

    group.start(follower_of(leader)).await.unwrap();
    let (outcomes, _) = alice.send(&channel, submission.clone()).await;
    assert!(outcomes[0].is_ok(), "{outcomes:?}");
    let read = alice.walk(&channel, "a").await;
    let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
    assert_eq!(walk.steps.len(), 1);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_waits_for_successor() {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    let channel = group.channel(follower_of(leader));
    let alice = User::registered(&group, leader, "alice").await;
    let shutdown = Shutdown::new();
    let mut stopping = group.members[leader].take().unwrap();
    // Elections take longer on a busy machine.
    stopping.timing.step_down = TEST_TIMEOUT;
    let raft = stopping.raft.clone();
    shutdown.request("the test says so");
    tokio::time::timeout(TEST_TIMEOUT, stopping.until(&shutdown)).await.unwrap().unwrap();
    let last_known = raft.metrics().borrow().current_leader;
    let stopping_id = group.descriptor.members[leader].id.as_u64();
    assert!(last_known.is_some_and(|last| last != stopping_id), "{last_known:?}");
    alice.create(&channel, "still here", &[]).await;
    group.stop_all().await;
}

/// With `step_down` at zero, only an explicit handover can produce a successor in time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_hands_over() {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    let channel = group.channel(follower_of(leader));
    let alice = User::registered(&group, leader, "alice").await;
    let shutdown = Shutdown::new();
    let mut stopping = group.members[leader].take().unwrap();
    stopping.timing.step_down = Duration::ZERO;
    let raft = stopping.raft.clone();
    shutdown.request("the test says so");
    tokio::time::timeout(TEST_TIMEOUT, stopping.until(&shutdown)).await.unwrap().unwrap();
    let last_known = raft.metrics().borrow().current_leader;
    let stopping_id = group.descriptor.members[leader].id.as_u64();
    assert!(last_known.is_some_and(|last| last != stopping_id), "{last_known:?}");
    alice.create(&channel, "still here", &[]).await;
    group.stop_all().await;
}

/// A submission that can never commit fails with `STOPPING` instead of waiting for the drain timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_leader_fails_pending_submissions() {
    let (mut group, leader, channel, alice) = isolated_leader().await;
    let mut stopping = group.members[leader].take().unwrap();
    let raft = stopping.raft.clone();
    let before = raft.metrics().borrow().last_log_index;
    let submission = alice.submission(Draft::default().file(alice.home, "a", &[], 0));
    let request = alice.request(pb::SubmitRequest { submission: submission.into() });
    let waiting = tokio::spawn(async move { directory(&channel).submit(request).await });
    until("the entry is appended", || raft.metrics().borrow().last_log_index > before).await;
    let shutdown = Shutdown::new();
    stopping.timing.step_down = Duration::ZERO;
    shutdown.request("the test says so");
    tokio::time::timeout(TEST_TIMEOUT, stopping.until(&shutdown)).await.unwrap().unwrap();
    let error = waiting.await.unwrap().unwrap_err();
    assert_eq!((error.code(), reason(&error).as_str()), (Code::Unavailable, "STOPPING"));
    group.stop_all().await;
}
