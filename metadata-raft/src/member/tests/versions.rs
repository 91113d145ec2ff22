//! Tests of core version upgrades, and of members that do not support the current version.

use std::path::Path;

use coffer_metadata_core::state::{CORE_VERSION_FIRST, CORE_VERSION_MAX, meta};

use coffer_model::SUITE;
use coffer_model::bundle::{Author, Header, Payloads, SignedBundle, Submission};
use coffer_model::id::RequestId;
use coffer_model::merkle::{leaf_hash, root};
use coffer_model::signing::Domain;
use coffer_model::time::LogTime;

use super::*;

/// Enough log time for the leader to run several upgrade checks.
const UPGRADE_CHECKS_MS: u64 = 5000;

/// The raw rows of a closed database.
type Rows = Vec<(String, Vec<u8>, Vec<u8>)>;

pub(super) fn open_raw(path: &Path) -> (rocksdb::DB, Vec<String>) {
    let options = rocksdb::Options::default();
    let names = rocksdb::DB::list_cf(&options, path).unwrap();
    (rocksdb::DB::open_cf(&options, path, &names).unwrap(), names)
}

fn raw_rows(path: &Path) -> Rows {
    let (db, names) = open_raw(path);
    let mut rows = Rows::new();
    for name in names {
        for row in db.iterator_cf(&db.cf_handle(&name).unwrap(), rocksdb::IteratorMode::Start) {
            let (key, value) = row.unwrap();
            rows.push((name.clone(), key.into(), value.into()));
        }
    }
    rows
}

/// Overwrites the core version in a stopped member's store.
fn set_version(group: &TestGroup, number: usize, version: u32) {
    let (db, _) = open_raw(&group.configs[number].store_dir());
    db.put_cf(&db.cf_handle("core.meta").unwrap(), meta::CORE_VERSION, encode(&version)).unwrap();
}

fn version_at(group: &TestGroup, number: usize) -> u32 {
    query::core_version(&View::of(&group.running_member(number).store)).unwrap()
}

/// Waits until the latest core version is active and history recording has started. After that, an idle group appends
/// only ticks.
pub(super) async fn settled(group: &TestGroup, number: usize) {
    let keeps_history = || {
        let view = View::of(&group.running_member(number).store);
        query::history_since(&view).unwrap().is_some()
    };
    let is_latest = || version_at(group, number) == CORE_VERSION_MAX;
    until("the version all have", || is_latest() && keeps_history()).await;
}

/// The core version rises automatically, but only once every member reports support for it. Starts two of three members
/// at version 1, then the third.
/// Proves S47 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn core_version_rises_once_all_support_it() {
    let mut group = TestGroup::running(3).await;
    // A member that applied the upgrade only after its restart would be ahead of the others.
    for number in 0..3 {
        settled(&group, number).await;
    }
    group.stop_all().await;
    for number in 0..3 {
        set_version(&group, number, 1);
    }
    group.start(0).await.unwrap();
    group.start(1).await.unwrap();
    let log_time = || {
        let view = View::of(&group.running_member(0).store);
        query::log_time(&view).unwrap().unix_ms()
    };
    let alice = User::registered(&group, 0, "alice").await;
    let (began, mut files) = (log_time(), 0u64);
    while log_time() < began + UPGRADE_CHECKS_MS {
        alice.create(&group.channel(0), &format!("file {files}"), &[files]).await;
        files += 1;
    }
    assert_eq!(
        (version_at(&group, 0), version_at(&group, 1)),
        (1, 1),
        "the third member has not reported its version"
    );

    group.start(2).await.unwrap();
    let everywhere = |version| (0..3).all(|number| version_at(&group, number) == version);
    until("all are at the version all have", || everywhere(CORE_VERSION_MAX)).await;
    for number in 1..3 {
        group.assert_same_state(0, number).await;
    }

    let leader = group.leader().await;
    group.running_member(leader).leader_tasks.raise(CORE_VERSION_MAX + 1).await;
    let later = alice.create(&group.channel(leader), "later", &[1000]).await;
    assert!(later > files && everywhere(CORE_VERSION_MAX));
    group.stop_all().await;
}

/// A member refuses to start on a state with a later core version, says what to do and changes nothing.
/// Proves S47 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_binary_rejects_newer_state() {
    let mut group = TestGroup::running(1).await;
    let alice = User::registered(&group, 0, "alice").await;
    alice.create(&group.channel(0), "before", &[1]).await;
    let current = version_at(&group, 0);
    assert!((CORE_VERSION_FIRST..=CORE_VERSION_MAX).contains(&current));
    group.stop_all().await;
    set_version(&group, 0, CORE_VERSION_MAX + 1);
    let path = group.configs[0].store_dir();
    let before = raw_rows(&path);

    let error = group.start(0).await.unwrap_err();
    let MemberError::Store(StoreError::LaterState { found }) = &error else { panic!("{error}") };
    assert_eq!(*found, CORE_VERSION_MAX + 1);
    let text = error.to_string();
    let version = format!("core version {found},");
    for part in [version.as_str(), "or a newer one", "nothing was changed"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(before.len() > 20 && raw_rows(&path) == before, "the store was modified");

    set_version(&group, 0, current);
    group.start(0).await.unwrap();
    group.assert_has(&alice, 0, "before").await;
    group.stop_all().await;
}

/// A member stops before the log entry that activates an unknown core version, at every start, so its state cannot
/// diverge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_stops_at_unsupported_core_version() {
    let mut group = TestGroup::running(1).await;
    let alice = User::registered(&group, 0, "alice").await;
    alice.create(&group.channel(0), "before", &[1]).await;
    let proposer = group.running_member(0).leader_tasks.proposer.clone();
    // Versions must be activated in order. Repeating one that the leader has activated is harmless.
    for version in CORE_VERSION_FIRST + 1..=CORE_VERSION_MAX {
        let op = SystemOp::CoreVersion { version };
        proposer.propose(Command::System(op)).await.unwrap();
    }
    let version = CORE_VERSION_MAX + 1;
    let op = SystemOp::CoreVersion { version };
    proposer.propose(Command::System(op)).await.unwrap_err();
    drop(proposer);
    let path = group.configs[0].store_dir();
    for _ in 0..2 {
        // After a restart, the member may fail during startup instead of later.
        let started = match group.members[0] {
            Some(_) => Ok(()),
            None => group.start(0).await,
        };
        let ended = match started {
            Ok(()) => {
                let member = group.members[0].take().unwrap();
                tokio::time::timeout(TEST_TIMEOUT, member.until(&Shutdown::new())).await.unwrap()
            }
            error => error,
        };
        let Err(MemberError::Raft(reason)) = ended else { panic!("{ended:?}") };
        let expected = format!("gone on to version {version} of the state machine");
        assert!(reason.contains(&expected) && reason.contains("newer program"), "{reason}");
        let rows = raw_rows(&path);
        let current = rows.iter().find(|row| row.0 == "core.meta" && row.1 == meta::CORE_VERSION);
        assert_eq!(current.unwrap().2, encode(&CORE_VERSION_MAX));
    }
}

/// Validly signed bundles with an unknown suite or op kind are rejected, and the member keeps running.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundles_from_later_release_are_rejected() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let submission = |suite: u16, ops: Vec<Vec<u8>>| {
        let header = Header {
            cluster: group.id,
            suite,
            principal: alice.principal,
            author: Author::Session(alice.certificate.hash()),
            key: alice.session.public_key(),
            vaults: Vec::new(),
            request: RequestId::from_bytes([5; 16]),
            not_after: LogTime::from_unix_ms(unix_ms() + 60_000),
            ops: u16::try_from(ops.len()).unwrap(),
            ops_root: root(&ops.iter().map(|op| leaf_hash(op)).collect::<Vec<_>>()),
        };
        let header = encode(&header);
        let signature = alice.session.sign(Domain::Bundle, &group.id, &header);
        let bundle = SignedBundle { header, signature, ops };
        encode(&Submission { bundle, payloads: Payloads::default() })
    };
    let submit = async |submission: Vec<u8>| {
        let request = alice.request(pb::SubmitRequest { submission: submission.into() });
        rejection(&directory(&channel).submit(request).await.unwrap_err())
    };
    let unknown_op = vec![250, 1, 2, 3];
    let error = submit(submission(SUITE + 1, vec![unknown_op.clone()])).await;
    assert_eq!(error, BundleRejection::Cluster);
    assert!(error.to_string().contains("suite"), "{error}");
    let error = submit(submission(SUITE, vec![unknown_op])).await;
    assert!(matches!(&error, BundleRejection::Malformed(_)), "{error}");
    alice.create(&channel, "after", &[1000]).await;
    group.assert_has(&alice, 0, "after").await;
    group.stop_all().await;
}
