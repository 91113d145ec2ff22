//! Members that catch up from the log or from a snapshot.

use super::*;

/// A member behind the truncated log receives an identical state by snapshot while the group keeps serving. It can then
/// restart and form a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_catches_up_by_snapshot() {
    let mut group = TestGroup::prepared(3).await;
    group.policy = SHORT_LOG;
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let leader = group.leader().await;
    let (lagging, third) = (follower_of(leader), follower_of(follower_of(leader)));
    let alice = User::registered(&group, leader, "alice").await;
    alice.create(&group.channel(leader), "before", &[1]).await;
    let last = group.running_member(lagging).raft.metrics().borrow().last_log_index.unwrap();
    group.crash(lagging).await;
    let revision = group.fill_until_truncated(&alice, leader, last + 1, "while away").await;

    group.start(lagging).await.unwrap();
    // The group keeps serving.
    let during = alice.create(&group.channel(leader), "during", &[2]).await;
    assert!(during > revision);
    group.assert_same_state(leader, lagging).await;
    let generation = |store: &Store| {
        store.meta(Meta::Generation, crate::storage::codec::decode_generation).unwrap()
    };
    assert!(
        generation(&group.running_member(lagging).store).is_some(),
        "expected a snapshot install"
    );
    for name in ["before", "while away 0", "during"] {
        group.assert_has(&alice, lagging, name).await;
    }
    until("a matching comparison", || group.state_of(lagging).unchecked_seconds.is_none()).await;
    // The snapshot survives a restart, and the log continues from it.
    group.crash(lagging).await;
    group.start(lagging).await.unwrap();
    group.assert_same_state(leader, lagging).await;

    // The quorum now depends on the member that installed the snapshot.
    group.crash(third).await;
    group
        .fill_until_truncated(&alice, leader, group.first_log_index(leader) + 100, "with two")
        .await;
    group.start(third).await.unwrap();
    group.assert_same_state(leader, third).await;
    group.crash(leader).await;
    alice.create(&group.channel(lagging), "without the leader", &[3]).await;
    group.assert_same_state(lagging, third).await;
    group.assert_has(&alice, third, "before").await;
    group.stop_all().await;

    // All members restart with truncated logs.
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    for number in 0..3 {
        for name in ["before", "with two 0", "without the leader"] {
            group.assert_has(&alice, number, name).await;
        }
    }
    group.stop_all().await;
}

/// An empty member catches up by snapshot if the log was truncated, and from the log otherwise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_member_catches_up() {
    for (policy, by_snapshot) in [(SHORT_LOG, true), (LogPolicy::STANDARD, false)] {
        let mut group = TestGroup::prepared(3).await;
        group.policy = policy;
        let initial_volume = volumes::copy_of_volume(&group, 2, "founding");
        for number in 0..3 {
            group.start(number).await.unwrap();
        }
        group.leader().await;
        group.crash(2).await;
        volumes::replace_volume(&group, 2, &initial_volume);
        let leader = group.leader().await;
        // Wait for log time to start, which must not need the stopped member's clock.
        while group.log_time().await == 0 {}
        let alice = User::registered(&group, leader, "alice").await;
        if policy == SHORT_LOG {
            group.fill_until_truncated(&alice, leader, 50, "early").await;
        } else {
            for number in 0..20 {
                alice.create(&group.channel(leader), &format!("early {number}"), &[number]).await;
            }
        }
        group.start(2).await.unwrap();
        group.assert_same_state(leader, 2).await;
        let store = &group.running_member(2).store;
        let found = store.meta(Meta::Generation, crate::storage::codec::decode_generation).unwrap();
        // The log may be truncated again during the transfer, causing a second snapshot.
        assert_eq!(found.is_some(), by_snapshot, "{found:?}");
        until("it votes", || group.running_member(2).context.voting.is_voter()).await;
        group.crash(leader).await;
        group.assert_has(&alice, 2, "early 3").await;
        group.stop_all().await;
    }
}

/// A short absence needs no snapshot, even across a truncation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn briefly_absent_member_catches_up_from_log() {
    let mut group = TestGroup::prepared(3).await;
    group.policy = LogPolicy { kept_entries: 95, ..SHORT_LOG };
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let leader = group.leader().await;
    let lagging = follower_of(leader);
    let alice = User::registered(&group, leader, "alice").await;
    // Stop just before the next truncation.
    let channel = group.channel(leader);
    let last = || group.running_member(leader).raft.metrics().borrow().last_log_index.unwrap();
    let mut number = 0;
    while last() < group.first_log_index(leader) + 98 {
        alice.create(&channel, &format!("file {number}"), &[number]).await;
        number += 1;
    }
    let first_index = group.first_log_index(leader);
    let raft = group.running_member(lagging).raft.clone();
    let last_index = last();
    until("the follower has the whole log", || {
        raft.metrics().borrow().last_log_index >= Some(last_index)
    })
    .await;
    drop(raft);
    group.crash(lagging).await;
    group.fill_until_truncated(&alice, leader, first_index, "away").await;
    group.start(lagging).await.unwrap();
    group.assert_same_state(leader, lagging).await;
    let store = &group.running_member(lagging).store;
    let generation =
        store.meta(Meta::Generation, crate::storage::codec::decode_generation).unwrap();
    assert_eq!(generation, None, "no snapshot was needed");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_truncated_by_size() {
    let mut group = TestGroup::prepared(1).await;
    let (bytes_max, kept_bytes) = (2 << 20, 1 << 20);
    group.policy = LogPolicy {
        bytes_max,
        kept_bytes,
        check_interval: SHORT_LOG.check_interval,
        ..LogPolicy::STANDARD
    };
    group.start(0).await.unwrap();
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let mut number = 0;
    while group.first_log_index(0) == 0 {
        let draft = Draft::default().file(alice.home, &format!("file {number}"), &[], 60 << 10);
        alice.send(&channel, alice.submission(draft)).await;
        number += 1;
        assert!(number < 200, "the log was not truncated");
    }
    assert!(number >= 30, "truncated before the log reached 2 MiB: {number}");
    // Only the log shrank; the state is intact.
    let store = &group.running_member(0).store;
    let kept: usize = store.entries(0, u64::MAX, usize::MAX).unwrap().iter().map(Vec::len).sum();
    assert!(kept < 3 << 20, "{kept}");
    group.assert_has(&alice, 0, "file 0").await;
    group.crash(0).await;
    group.start(0).await.unwrap();
    group.assert_has(&alice, 0, "file 0").await;
    group.stop_all().await;
}

/// Damaged snapshots and unauthorised senders are rejected, and the member's state is unaffected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_or_unauthorised_snapshots_are_rejected() {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    let follower = follower_of(leader);
    let alice = User::registered(&group, leader, "alice").await;
    alice.create(&group.channel(leader), "before", &[1]).await;
    let peer = |number: usize| {
        let certificate = &group.configs[number].tls.certificate;
        process_of_certificate(&read_certificates(certificate).unwrap()).unwrap()
    };
    let vote = group.running_member(leader).raft.metrics().borrow().vote;
    let leader_id = openraft::CommittedLeaderId::new(vote.leader_id.term, vote.leader_id.node_id);
    let header = Header {
        cluster: group.id,
        vote,
        last: LogId::new(leader_id, 1 << 40),
        membership: StoredMembership::default(),
    };
    let view = View::of(&group.running_member(leader).store);
    let messages = |header: &Header| {
        let mut messages = Vec::new();
        let take = |message: Vec<u8>| {
            messages.push(message);
            true
        };
        stream(header, &view, take).unwrap();
        messages
    };
    let send = async |channel: &Channel, messages: &[Vec<u8>]| {
        let messages: Vec<_> = messages
            .iter()
            .map(|message| internal_pb::StreamSnapshotRequest { message: message.clone().into() })
            .collect();
        internal_pb::snapshot_service_client::SnapshotServiceClient::new(channel.clone())
            .stream_snapshot(tokio_stream::iter(messages))
            .await
    };
    let as_leader = group.channel_as(follower, &peer(leader));
    let valid = messages(&header);
    let end = valid.len() - 1;
    let mut flipped = valid.clone();
    let middle = flipped[1].len() / 2;
    flipped[1][middle] ^= 1;
    let mut unknown_version = valid.clone();
    unknown_version[0][0] = 2;
    let mut with_extra_message = valid.clone();
    with_extra_message.push(valid[end].clone());
    let foreign =
        Header { cluster: coffer_model::id::ClusterId::from_bytes([7; 32]), ..header.clone() };
    let candidate =
        Header { vote: Vote::new(vote.leader_id.term, vote.leader_id.node_id), ..header.clone() };
    let rows = [
        (&as_leader, valid[..end].to_vec(), "SNAPSHOT_DAMAGED"),
        (&as_leader, valid[..1].to_vec(), "SNAPSHOT_DAMAGED"),
        (&as_leader, vec![], "SNAPSHOT_DAMAGED"),
        (&as_leader, flipped, "SNAPSHOT_DAMAGED"),
        (&as_leader, with_extra_message, "SNAPSHOT_DAMAGED"),
        (&as_leader, unknown_version, "SNAPSHOT_VERSION"),
        (&as_leader, messages(&foreign), "SNAPSHOT_FOREIGN"),
        (&as_leader, messages(&candidate), "NOT_YOURS"),
        (&group.channel_as(follower, &peer(follower_of(follower))), valid.clone(), "NOT_YOURS"),
        (&group.node_channel(follower, 0), valid.clone(), "NOT_A_MEMBER"),
        (&group.channel(follower), valid.clone(), "NOT_IN_DESCRIPTOR"),
    ];
    for (channel, messages, expected) in rows {
        let error = send(channel, &messages).await.unwrap_err();
        assert_eq!(reason(&error), expected, "{error}");
    }
    // A snapshot from a deposed leader, or of entries already applied, is ignored. The response carries the current
    // vote.
    let from_deposed_leader =
        Header { vote: Vote::new_committed(0, vote.leader_id.node_id), ..header.clone() };
    let already_applied = Header { last: LogId::new(leader_id, 0), ..header };
    for header in [from_deposed_leader, already_applied] {
        let answer = send(&as_leader, &messages(&header)[..1]).await.unwrap().into_inner();
        assert_eq!(answer.message, encode_vote(&vote));
    }
    drop(view);
    let store = &group.running_member(follower).store;
    assert_eq!(
        store.meta(Meta::Generation, crate::storage::codec::decode_generation).unwrap(),
        None
    );
    alice.create(&group.channel(leader), "after", &[2]).await;
    group.assert_same_state(leader, follower).await;
    group.stop_all().await;
}
