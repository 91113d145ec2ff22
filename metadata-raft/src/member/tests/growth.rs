//! Tests that purged data leaves the members' disks, and that rejected ops cannot flood the log.

use coffer_model::bundle::{Author, BUNDLE_OPS_MAX};
use coffer_model::hash::Hash;
use coffer_model::order::{Decision, Order};
use coffer_model::time::LogTime;
use coffer_service::grpc::status::is_retryable;

use super::*;

/// Whether a file of a member's store has the name, which is part of a test file's name payload and of its content.
fn is_on_disk(group: &TestGroup, number: usize, name: &str) -> bool {
    let sample = &name.as_bytes()[8..24];
    let files = std::fs::read_dir(group.configs[number].store_dir()).unwrap();
    // RocksDB may remove a file meanwhile.
    let mut contents = files.filter_map(|file| std::fs::read(file.unwrap().path()).ok());
    contents.any(|content| content.windows(sample.len()).any(|it| it == sample))
}

/// One member crashes during its erasure, and another has a reader of the old state.
/// Proves S28 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purged_files_leave_every_disk() {
    let mut group = TestGroup::prepared(3).await;
    for number in 0..3 {
        group.configs[number].keep_purged = Duration::from_secs(4);
        group.start(number).await.unwrap();
    }
    let leader = group.leader().await;
    versions::settled(&group, leader).await;
    let (crashing, reading) = (follower_of(leader), follower_of(follower_of(leader)));
    let (alice, channel) = (User::registered(&group, leader, "alice").await, group.channel(leader));
    // Incompressible names.
    let [tiny, small, kept] = [1, 2, 3].map(|seed| Hash::of("name", &[seed]).to_string());
    let files = [(&tiny, 100), (&small, 4000), (&kept, 4000)];
    let creation = files
        .iter()
        .fold(Draft::default(), |draft, (name, bytes)| draft.file(alice.home, name, &[], *bytes));
    let removal =
        Draft::default().remove(&group.id, alice.home, &tiny).remove(&group.id, alice.home, &small);
    for draft in [creation, removal] {
        let (outcomes, _) = alice.send(&channel, alice.submission(draft)).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    group.assert_same_state(leader, reading).await;
    let old_view = View::of(&group.running_member(reading).store);
    let order = Order { number: 1, what: Decision::Retention { ms: 0 } };
    let (order, signatures) = order.sign(&group.id, &[&Key::of("admin")]);
    let order = Command::System(SystemOp::Order { order, signatures });
    group.running_member(leader).proposer.propose(order).await.unwrap();

    until("the erasure to begin", || group.first_log_index(crashing) > 0).await;
    group.crash(crashing).await;
    assert!(is_on_disk(&group, crashing, &tiny) && is_on_disk(&group, crashing, &small));
    group.start(crashing).await.unwrap();
    let is_done = |number: usize| group.running_member(number).store.purge_notes().next().is_none();
    until("two erasures", || is_done(leader) && is_done(crashing)).await;
    assert!(!is_done(reading));
    drop(old_view);
    until("the last erasure", || is_done(reading)).await;
    for number in 0..3 {
        let found = files.map(|(name, _)| is_on_disk(&group, number, name));
        assert_eq!(found, [false, false, true], "member {number}");
        group.assert_has(&alice, number, &kept).await;
    }
    alice.create(&channel, "later", &[1]).await;
    group.assert_same_state(leader, crashing).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_ops_are_limited_for_each_user() {
    let mut group = TestGroup::running(1).await;
    versions::settled(&group, 0).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let mut bob = User::registered(&group, 0, "bob").await;
    let missing_files = || {
        (0..BUNDLE_OPS_MAX)
            .fold(Draft::default(), |draft, _| draft.remove(&group.id, alice.home, "missing"))
    };
    let submit = async |user: &User, submission: Vec<u8>| {
        let request = user.request(pb::SubmitRequest { submission: submission.into() });
        directory(&channel).submit(request).await
    };

    // Neither a replayed bundle nor one that another user signs in her name counts against Alice.
    let replayed = alice.submission(missing_files());
    let principal = std::mem::replace(&mut bob.principal, alice.principal);
    let forged = bob.submission(missing_files());
    bob.principal = principal;
    for _ in 0..10 {
        submit(&alice, replayed.clone()).await.unwrap();
        assert_eq!(
            rejection(&submit(&bob, forged.clone()).await.unwrap_err()),
            BundleRejection::Session
        );
    }

    let (began, before) = (Instant::now(), ticks_and_others(&group.running_member(0).store).1);
    let mut bundles = 0;
    let error = loop {
        match submit(&alice, alice.submission(missing_files())).await {
            Ok(_) => bundles += 1,
            Err(error) => break error,
        }
        assert!(bundles < 60, "no limit after {:?}", began.elapsed());
    };
    assert!(bundles >= 39, "limited after {bundles} bundles");
    assert_eq!(reason(&error), "TOO_MANY_REJECTIONS");
    assert!(is_retryable(&error), "{error}");
    assert_eq!(ticks_and_others(&group.running_member(0).store).1, before + bundles);

    let creation = Draft::default().file(bob.home, "a", &[], 0);
    submit(&bob, bob.submission(creation)).await.unwrap();
    // Her identity key still reaches the state machine, which does not let it sign these ops.
    let by_identity =
        alice.sign(missing_files(), Author::Identity, LogTime::from_unix_ms(unix_ms() + 60_000));
    assert_eq!(
        rejection(&submit(&alice, by_identity).await.unwrap_err()),
        BundleRejection::Session
    );
    group.stop_all().await;
}
