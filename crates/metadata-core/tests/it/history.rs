//! Name history: queries, trash, restoring, purging and the migration to core version 5.

use coffer_metadata_core::query::{self, FoundEntry, QueryError, Want};
use coffer_metadata_core::state::{ATTRS_TAG, OpRef};
use coffer_metadata_core::{Reply, Table, Tables};
use coffer_model::bundle::BundleRejection;
use coffer_model::id::InodeId;
use coffer_model::log::SystemOp;
use coffer_model::object::{EntryKey, Kind, Object};
use coffer_model::op::{Base, Change, HeadChange, Op, Rejection, Rule};
use coffer_model::order::Decision;
use coffer_model::time::LogTime;

use crate::invariants::Checker;
use crate::kit::{Cluster, Draft, START_MS, User, applied, inode, key, write};
use crate::random::check_replay;
use crate::system::{check_ignored, check_logged};

const RETENTION_MS: u64 = 10_000;

fn setup() -> (Cluster, User, InodeId) {
    let mut cluster = Cluster::new().at_version_5();
    cluster.apply_order(Decision::Retention { ms: RETENTION_MS });
    let alice = User::join(&mut cluster, "alice");
    let home = alice.home;
    (cluster, alice, home)
}

fn act(cluster: &mut Cluster, user: &mut User, make: impl FnOnce(&Cluster, &mut Draft)) {
    let mut draft = Draft::new();
    make(cluster, &mut draft);
    user.act(cluster, &draft);
}

fn put(cluster: &mut Cluster, user: &mut User, at: EntryKey, label: &str) {
    act(cluster, user, |cluster, draft| {
        draft.create_file(cluster, at, inode(label), &[]);
    });
}

fn check(cluster: &Cluster) {
    Checker::new(cluster.id).check(&cluster.tables);
    check_replay(cluster);
}

/// The outcome of the last op of a draft.
fn outcome(cluster: &mut Cluster, user: &mut User, draft: &Draft) -> Result<(), Rejection> {
    match cluster.submit(&user.sign(cluster, draft)) {
        Reply::Bundle { mut outcomes, .. } => outcomes.pop().unwrap().map(|_| ()),
        other => panic!("{other:?}"),
    }
}

/// The inodes to which a name has pointed, newest first, each with the number of versions that earlier inodes had.
fn name_history(cluster: &Cluster, user: &User, at: &EntryKey) -> Vec<(InodeId, u64)> {
    let (mut all, mut before) = (Vec::new(), None);
    loop {
        let (page, next) = query::holdings(&cluster.tables, user.principal, at, before, 1).unwrap();
        all.extend(page.iter().map(|held| (held.leaf.inode, held.before)));
        before = next;
        if before.is_none() {
            return all;
        }
    }
}

#[test]
fn name_history_lists_previous_inodes() {
    let (mut cluster, mut alice, home) = setup();
    let (doc, tmp) = (key(home, "doc"), key(home, "tmp"));
    put(&mut cluster, &mut alice, doc, "first");
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.commit(cluster, inode("first"), &[]);
    });
    for number in 0..3 {
        let label = format!("save {number}");
        put(&mut cluster, &mut alice, tmp, &label);
        act(&mut cluster, &mut alice, |cluster, draft| {
            draft.rename(cluster, tmp, doc);
        });
    }
    let saves = |number| inode(&format!("save {number}"));
    let expected = [(saves(2), 4), (saves(1), 3), (saves(0), 2), (inode("first"), 0)];
    assert_eq!(name_history(&cluster, &alice, &doc), expected);
    assert_eq!(name_history(&cluster, &alice, &tmp), [(saves(2), 2), (saves(1), 1), (saves(0), 0)]);
    check(&cluster);
    // Repeated saves leave only one row in `Entries` per live name.
    assert_eq!(cluster.tables.rows().filter(|(table, ..)| *table == Table::Entries).count(), 1);

    // Replaced files are purged after the retention period, with all their previous names.
    cluster.tick_by(RETENTION_MS + 1);
    while let Some(inode) = query::purgeable(&cluster.tables, 1).unwrap().first().copied() {
        check_logged(&mut cluster, SystemOp::Purge { inode });
    }
    assert_eq!(name_history(&cluster, &alice, &doc), [(saves(2), 4)]);
    assert_eq!(
        name_history(&cluster, &alice, &tmp),
        [(saves(2), 2)],
        "the live inode keeps its previous name"
    );
    check(&cluster);
}

fn names(found: &[FoundEntry]) -> Vec<InodeId> {
    found.iter().map(|entry| entry.key.directory).collect()
}

#[test]
fn trash_is_listed_from_any_ancestor() {
    let (mut cluster, mut alice, home) = setup();
    let (docs, deep) = (inode("docs"), inode("deep"));
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.create_directory(cluster, key(home, "docs"), docs);
        draft.create_directory(cluster, key(docs, "deep"), deep);
        draft.create_file(cluster, key(deep, "f"), inode("f"), &[]);
        draft.create_file(cluster, key(deep, "g"), inode("g"), &[]);
    });
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.remove(cluster, key(deep, "f"), false);
    });
    cluster.tick_by(5);
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.remove(cluster, key(home, "docs"), false);
    });
    put(&mut cluster, &mut alice, key(home, "docs"), "in its place");
    let trash = |below: InodeId, replaced: bool| {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let want = Want::default();
            let (caller, tables) = (alice.principal, &cluster.tables);
            let (page, next) =
                query::trash(tables, caller, &below, after, 1, &want, replaced).unwrap();
            all.extend(page.iter().map(|item| (names(&item.steps), item.replaced)));
            after = next;
            if after.is_none() {
                return all;
            }
        }
    };
    assert_eq!(trash(home, true), [(vec![home], true), (vec![home, docs, deep], false)]);
    assert_eq!(trash(home, false), [(vec![home, docs, deep], false)]);
    assert_eq!(trash(deep, false), [(vec![deep], false)]);
    let bob = User::unregistered("bob").principal;
    let denied = query::trash(&cluster.tables, bob, &deep, None, 1, &Want::default(), true);
    assert!(matches!(denied, Err(QueryError::Denied)));
}

/// Restoring existing data is allowed however full the home is.
#[test]
fn full_home_allows_restore_and_rename() {
    let (mut cluster, mut alice, home) = setup();
    put(&mut cluster, &mut alice, key(home, "a"), "a");
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.commit(cluster, inode("a"), &[]);
        draft.create_file(cluster, key(home, "b"), inode("b"), &[]);
    });
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.remove(cluster, key(home, "b"), false);
    });
    let used = query::usage(&cluster.tables, &home).unwrap().bytes;
    cluster.apply_order(Decision::Quota { home: None, bytes: Some(used - 1) });
    let mut new = Draft::new();
    new.create_file(&cluster, key(home, "c"), inode("c"), &[]);
    assert_eq!(outcome(&mut cluster, &mut alice, &new), Err(Rejection::QuotaExceeded));
    let mut restore_with_new_payload = Draft::new();
    let payload = restore_with_new_payload.blob(vec![7; 4096]);
    restore_with_new_payload
        .push(restored(&cluster, inode("a"), 1, |head| head.change.leaf.payload = payload));
    assert_eq!(
        outcome(&mut cluster, &mut alice, &restore_with_new_payload),
        Err(Rejection::QuotaExceeded)
    );
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.undelete(cluster, key(home, "elsewhere"), inode("b"), Kind::File);
        draft.rename(cluster, key(home, "a"), key(home, "moved"));
        draft.ops.push(restored(cluster, inode("a"), 1, |_| {}));
    });
    // Ops that add bytes are still limited, to twice the quota.
    cluster.apply_order(Decision::Quota { home: None, bytes: Some(used / 3) });
    let mut moved = Draft::new();
    moved.rename(&cluster, key(home, "moved"), key(home, "again"));
    assert_eq!(outcome(&mut cluster, &mut alice, &moved), Err(Rejection::QuotaExceeded));
    check(&cluster);
}

/// A commit that restores a version without re-encrypting it.
fn restored(
    cluster: &Cluster,
    file: InodeId,
    version: u64,
    tamper: impl Fn(&mut HeadChange),
) -> Op {
    let current = cluster.head(file).unwrap();
    let user = User::unregistered("alice").principal;
    let original = query::content(&cluster.tables, user, &file, version, 0, 0).unwrap().unwrap();
    let proof = query::op_proof(&cluster.tables, original.head.at).unwrap();
    let op = proof.verify(&cluster.id, |_, _| true).unwrap().into_inner();
    let Op::Create { head: Some(head), .. } = op.op else { panic!("it is the first version") };
    let mut leaf = head.change.leaf;
    (leaf.restored, leaf.version) = (version, current.leaf.version + 1);
    let change = Change { key: file, expected: Some(current.hash), leaf };
    let mut head = HeadChange { change, base: Base::Version(version), receipts_until: None };
    tamper(&mut head);
    Op::Commit { head, attrs: None }
}

#[test]
fn restore_must_match_original_version() {
    let (mut cluster, mut alice, home) = setup();
    put(&mut cluster, &mut alice, key(home, "a"), "a");
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.commit(cluster, inode("a"), &[]);
    });
    let another = |head: &mut HeadChange| head.change.leaf.write = write("another");
    let mut draft = Draft::new();
    draft.push(restored(&cluster, inode("a"), 1, another));
    let rejection = Rejection::Invalid(Rule::RestoredVersion);
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Err(rejection));
    let mut draft = Draft::new();
    draft.push(restored(&cluster, inode("a"), 1, |_| {}));
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(()));
    check(&cluster);
}

#[test]
fn attrs_tag_is_reserved() {
    let (mut cluster, mut alice, home) = setup();
    let mut draft = Draft::new();
    let name = EntryKey { directory: home, tag: ATTRS_TAG };
    draft.create_file(&cluster, name, inode("a"), &[]);
    let rejection = Rejection::Invalid(Rule::NewEntry);
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Err(rejection));
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.set_attrs(cluster, home, "another mode");
    });
    assert_eq!(name_history(&cluster, &alice, &name), []);
}

#[test]
fn unmet_requirement_rejects_next_op() {
    let (mut cluster, mut alice, home) = setup();
    for name in ["a", "b", "c"] {
        put(&mut cluster, &mut alice, key(home, name), name);
    }
    let seen = |name: &str| {
        let head = cluster.head(inode(name)).unwrap().hash;
        Op::Require { inode: inode(name), head }
    };
    let (require_a, require_b) = (seen("a"), seen("b"));
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.commit(cluster, inode("a"), &[]);
    });
    let mut draft = Draft::new();
    draft.push(require_b.clone());
    draft.remove(&cluster, key(home, "b"), false);
    draft.push(require_a.clone()).push(require_b);
    draft.remove(&cluster, key(home, "a"), false);
    draft.remove(&cluster, key(home, "c"), false);
    let reply = cluster.submit(&alice.sign(&cluster, &draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
    let current = cluster.head(inode("a")).map(|row| row.hash);
    let conflict = Rejection::Conflict { object: Object::Head(inode("a")), current };
    let applied: Vec<bool> = outcomes.iter().map(Result::is_ok).collect();
    assert_eq!(applied, [true, true, false, false, false, true]);
    assert!(outcomes[2..5].iter().all(|outcome| *outcome == Err(conflict.clone())));
    let mut bob = User::join(&mut cluster, "bob");
    let mut draft = Draft::new();
    draft.push(require_a);
    assert_eq!(outcome(&mut cluster, &mut bob, &draft), Err(Rejection::Denied));
    check(&cluster);
}

/// A bundle that the previous release cannot decode is rejected entirely, so that members of both releases stay
/// consistent.
#[test]
fn new_ops_require_core_version() {
    let mut cluster = Cluster::new().at_version_4();
    let mut alice = User::join(&mut cluster, "alice");
    let home = alice.home;
    put(&mut cluster, &mut alice, key(home, "a"), "a");
    let head = cluster.head(inode("a")).unwrap().hash;
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(home, "b"), inode("b"));
    draft.push(Op::Require { inode: inode("a"), head });
    let before = cluster.tables.clone();
    let reply = cluster.submit(&alice.sign(&cluster, &draft));
    assert!(matches!(reply, Reply::Refused(BundleRejection::Malformed(_))), "{reply:?}");
    assert!(cluster.tables == before);
    check_ignored("not yet", &mut cluster, SystemOp::TakeOver);
}

/// Entries removed or replaced under earlier core versions are migrated despite concurrent ops.
#[test]
fn legacy_history_migrates_during_writes() {
    let mut cluster = Cluster::new().at_version_4();
    cluster.apply_order(Decision::Retention { ms: RETENTION_MS });
    let mut alice = User::join(&mut cluster, "alice");
    let home = alice.home;
    let at = |name: &str| key(home, name);
    for name in ["removed", "reused", "replaced", "moved", "again", "gone", "back"] {
        put(&mut cluster, &mut alice, at(name), name);
    }
    act(&mut cluster, &mut alice, |cluster, draft| {
        for name in ["removed", "reused", "again", "gone", "back"] {
            draft.remove(cluster, at(name), false);
        }
        draft.rename(cluster, at("moved"), at("replaced"));
    });
    for name in ["reused", "again"] {
        put(&mut cluster, &mut alice, at(name), &format!("{name} anew"));
    }
    cluster.tick_by(1);
    cluster.system(SystemOp::CoreVersion { version: 5 });
    let upgrade_revision = query::revision(&cluster.tables).unwrap();
    let want = Want::default();
    let before_migration = query::walk_at(
        &cluster.tables,
        alice.principal,
        &home,
        &[at("reused").tag],
        &want,
        upgrade_revision,
    );
    assert!(
        matches!(before_migration, Err(QueryError::NoHistory { since: None })),
        "{before_migration:?}"
    );
    // Before the migration runs: restore from the legacy trash, reuse a legacy tombstone, and purge.
    act(&mut cluster, &mut alice, |cluster, draft| {
        draft.undelete(cluster, at("saved"), inode("again"), Kind::File);
        draft.create_file(cluster, at("removed"), inode("removed anew"), &[]);
        draft.undelete(cluster, at("back"), inode("back"), Kind::File);
    });
    assert_eq!(name_history(&cluster, &alice, &at("back")).len(), 2);
    assert_eq!(name_history(&cluster, &alice, &at("removed")).len(), 2);
    cluster.tick_by(RETENTION_MS);
    let gone = inode("gone");
    while query::purgeable(&cluster.tables, 9).unwrap().contains(&gone) {
        check_logged(&mut cluster, SystemOp::Purge { inode: gone });
    }
    check_logged(&mut cluster, SystemOp::TakeOver);
    check_ignored("it is done", &mut cluster, SystemOp::TakeOver);
    assert_eq!(query::history_since(&cluster.tables).unwrap(), Some(cluster.revision()));
    check(&cluster);
    let held = |name: &str| {
        let held = name_history(&cluster, &alice, &at(name));
        held.into_iter().map(|(inode, _)| inode).collect::<Vec<_>>()
    };
    assert_eq!(held("removed"), [inode("removed anew"), inode("removed")]);
    assert_eq!(held("reused"), [inode("reused anew"), inode("reused")]);
    assert_eq!(held("replaced"), [inode("moved"), inode("replaced")]);
    assert_eq!(held("gone"), []);
    let (trash, _) =
        query::trash(&cluster.tables, alice.principal, &home, None, 99, &want, true).unwrap();
    let trash: Vec<_> = trash.iter().map(|item| item.steps[0].key).collect();
    assert_eq!(trash.len(), 3);
    assert!(["removed", "reused", "replaced"].iter().all(|name| trash.contains(&at(name))));
}

#[test]
fn revision_is_found_by_time() {
    let (mut cluster, mut alice, home) = setup();
    let mut expected = Vec::new();
    for (number, name) in (1u64..).zip(["a", "b", "c"]) {
        cluster.tick_to(START_MS + number * 1000);
        put(&mut cluster, &mut alice, key(home, name), name);
        expected.push((START_MS + number * 1000, cluster.revision()));
    }
    for (ms, revision) in expected {
        for offset_ms in [0, 999] {
            let at = LogTime::from_unix_ms(ms + offset_ms);
            assert_eq!(query::revision_at(&cluster.tables, at).unwrap(), revision);
        }
    }
    assert_eq!(query::revision_at(&cluster.tables, LogTime::ZERO).unwrap(), 1, "the genesis");
}

/// A client that lost a response can fetch it for an hour.
#[test]
fn request_results_expire_after_one_hour() {
    let (mut cluster, mut alice, home) = setup();
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(home, "d"), inode("d"));
    let submission = alice.sign(&cluster, &draft);
    let header: coffer_model::bundle::Header =
        coffer_model::encoding::decode("header", &submission.bundle.header).unwrap();
    assert_eq!(applied(&cluster.submit(&submission)), 1);
    let answer = |cluster: &Cluster| {
        query::request_result(&cluster.tables, alice.principal, &header.request).unwrap()
    };
    let first = answer(&cluster).unwrap();
    assert_eq!((first.outcomes.len(), first.revision), (1, cluster.revision()));
    let mut bob = User::join(&mut cluster, "bob");
    let work = |cluster: &mut Cluster, bob: &mut User, label: &str| {
        // Each bundle clears a few expired results.
        for number in 0..4 {
            let (name, home) = (format!("{label} {number}"), bob.home);
            act(cluster, bob, |cluster, draft| {
                draft.create_directory(cluster, key(home, &name), inode(&name));
            });
        }
    };
    cluster.tick_by(3_600_000);
    work(&mut cluster, &mut bob, "within the hour");
    assert_eq!(answer(&cluster), Some(first));
    cluster.tick_by(61_000);
    work(&mut cluster, &mut bob, "later");
    assert_eq!(answer(&cluster), None);
    assert_eq!(cluster.tables.get(Table::Repeats, &[]).unwrap(), None);
}

#[test]
fn encrypted_name_length_is_limited() {
    let (mut cluster, mut alice, home) = setup();
    for (length, fits) in [(288, true), (289, false)] {
        let mut draft = Draft::new();
        let at = key(home, &length.to_string());
        draft.create_directory(&cluster, at, inode(&length.to_string()));
        let name = draft.blob(vec![7; length]);
        let Op::Create { entry, .. } = &mut draft.ops[0] else { panic!("a create") };
        entry.leaf.name = name;
        let expected = if fits { Ok(()) } else { Err(Rejection::Payload) };
        assert_eq!(outcome(&mut cluster, &mut alice, &draft), expected, "{length}");
    }
}

/// History also orders the ops within one bundle.
#[test]
fn two_changes_in_one_bundle_keep_history() {
    let (mut cluster, mut alice, home) = setup();
    let at = key(home, "a");
    put(&mut cluster, &mut alice, at, "first");
    let mut scratch = cluster.clone();
    let mut draft = Draft::new();
    draft.remove(&cluster, at, false);
    alice.clone().act(&mut scratch, &draft);
    draft.create_file(&scratch, at, inode("second"), &[]);
    alice.act(&mut cluster, &draft);
    assert_eq!(name_history(&cluster, &alice, &at), [(inode("second"), 1), (inode("first"), 0)]);
    let before = Some(OpRef { sequence: cluster.revision() - 1, index: 1 });
    let (first, _) = query::holdings(&cluster.tables, alice.principal, &at, before, 9).unwrap();
    assert_eq!(first.len(), 1);
    check(&cluster);
}
