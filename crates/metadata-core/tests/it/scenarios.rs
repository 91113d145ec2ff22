//! Individual scenarios: hashes, trash, content, the feed, sessions, charges and depth.

use std::collections::BTreeMap;

use coffer_metadata_core::query::{self, QueryError, Want};
use coffer_metadata_core::{Reply, Table};
use coffer_model::chunk::Redundancy;
use coffer_model::id::{ChunkId, InodeId};
use coffer_model::layout::Layout;
use coffer_model::log::ChunkRow;
use coffer_model::manifest::Slot;
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{EntryState, Kind, Object, StagedKey};
use coffer_model::op::{Base, Op, Rejection};

use crate::invariants::Checker;
use crate::kit::{Cluster, Draft, Key, User, applied, chunk, inode, key, write};

fn setup() -> (Cluster, User) {
    let mut cluster = Cluster::new();
    let alice = User::join(&mut cluster, "alice");
    (cluster, alice)
}

fn check(cluster: &Cluster) {
    Checker::new(cluster.id).check(&cluster.tables);
}

fn rows(cluster: &Cluster, wanted: Table) -> usize {
    cluster.tables.rows().filter(|(table, ..)| *table == wanted).count()
}

fn outcome(cluster: &mut Cluster, user: &mut User, draft: &Draft) -> Result<u64, Rejection> {
    match cluster.submit(&user.sign(cluster, draft)) {
        Reply::Bundle { mut outcomes, .. } => {
            outcomes.pop().unwrap().map(|outcome| outcome.charged_bytes)
        }
        other => panic!("{other:?}"),
    }
}

/// Compare-and-swap is safe from the ABA problem.
#[test]
fn repeated_value_gets_new_leaf_hash() {
    let (mut cluster, mut alice) = setup();
    let (a, b) = (key(alice.home, "a"), key(alice.home, "b"));
    let mut draft = Draft::new();
    draft.create_file(&cluster, a, inode("a"), &[]);
    alice.act(&mut cluster, &draft);
    let (name, attrs) = (cluster.entry(&a).unwrap(), cluster.attrs(inode("a")).unwrap());
    let mut stale = Draft::new();
    stale.set_attrs(&cluster, inode("a"), "stale");
    for label in ["other", "new"] {
        let mut draft = Draft::new();
        draft.set_attrs(&cluster, inode("a"), label);
        alice.act(&mut cluster, &draft);
    }
    for (from, to) in [(a, b), (b, a)] {
        let mut draft = Draft::new();
        draft.rename(&cluster, from, to);
        alice.act(&mut cluster, &draft);
    }
    let (name_again, attrs_again) =
        (cluster.entry(&a).unwrap(), cluster.attrs(inode("a")).unwrap());
    assert_eq!((&name_again.leaf, &attrs_again.leaf), (&name.leaf, &attrs.leaf));
    assert_ne!(name_again.hash, name.hash);
    assert_ne!(attrs_again.hash, attrs.hash);
    let rejection = outcome(&mut cluster, &mut alice, &stale).unwrap_err();
    let current = Some(attrs_again.hash);
    assert_eq!(rejection, Rejection::Conflict { object: Object::Attrs(inode("a")), current });
}

/// Proves S16 of docs/semantics.md.
#[test]
fn displaced_file_stays_in_trash_until_restored() {
    let (mut cluster, mut alice) = setup();
    let (a, b) = (key(alice.home, "a"), key(alice.home, "b"));
    let mut draft = Draft::new();
    draft.create_file(&cluster, a, inode("old"), &[1]);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.remove(&cluster, a, false);
    alice.act(&mut cluster, &draft);
    assert_eq!(rows(&cluster, Table::Trash), 0, "the tombstone is still there");
    let mut draft = Draft::new();
    draft.create_file(&cluster, a, inode("new"), &[2]);
    alice.act(&mut cluster, &draft);
    assert_eq!(rows(&cluster, Table::Trash), 1);
    // The trashed file's content stays readable.
    let found = query::content(&cluster.tables, alice.principal, &inode("old"), 0, 0, 9);
    assert_eq!(found.unwrap().unwrap().chunks, [chunk(1).chunk]);
    let mut draft = Draft::new();
    draft.undelete(&cluster, b, inode("old"), Kind::File);
    alice.act(&mut cluster, &draft);
    assert_eq!(rows(&cluster, Table::Trash), 0);
    // A file that a rename replaces also goes to the trash.
    let mut draft = Draft::new();
    draft.rename(&cluster, b, a);
    alice.act(&mut cluster, &draft);
    assert_eq!(rows(&cluster, Table::Trash), 1);
    check(&cluster);
}

/// Reusing a tombstone's name must not trash an inode that was restored elsewhere.
#[test]
fn file_restored_elsewhere_is_not_trashed() {
    let (mut cluster, mut alice) = setup();
    let (a, b) = (key(alice.home, "a"), key(alice.home, "b"));
    let step = |cluster: &mut Cluster, alice: &mut User, make: &dyn Fn(&Cluster, &mut Draft)| {
        let mut draft = Draft::new();
        make(cluster, &mut draft);
        alice.act(cluster, &draft);
        check(cluster);
    };
    step(&mut cluster, &mut alice, &|c, d| {
        d.create_file(c, a, inode("old"), &[1]);
    });
    step(&mut cluster, &mut alice, &|c, d| {
        d.remove(c, a, false);
    });
    step(&mut cluster, &mut alice, &|c, d| {
        d.undelete(c, b, inode("old"), Kind::File);
    });
    step(&mut cluster, &mut alice, &|c, d| {
        d.create_file(c, a, inode("new"), &[]);
    });
    assert_eq!(rows(&cluster, Table::Trash), 0, "the old file lives");
    // The same must hold when an inode is renamed over its own tombstone.
    step(&mut cluster, &mut alice, &|c, d| {
        d.remove(c, a, false);
    });
    step(&mut cluster, &mut alice, &|c, d| {
        d.remove(c, b, false);
    });
    step(&mut cluster, &mut alice, &|c, d| {
        d.undelete(c, b, inode("new"), Kind::File);
    });
    step(&mut cluster, &mut alice, &|c, d| {
        d.rename(c, b, a);
    });
    assert!(cluster.entry(&a).unwrap().leaf.inode == inode("new"));
    assert_eq!(cluster.entry(&b).unwrap().leaf.state, EntryState::Moved { to: a });
}

/// A gateway cannot increase a bundle's cost by adding unchanged slots.
#[test]
fn unchanged_slots_are_not_charged() {
    let (mut cluster, mut alice) = setup();
    let all: Vec<u64> = (0..70).collect();
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &all);
    alice.act(&mut cluster, &draft);
    let head = cluster.head(inode("a")).unwrap();
    let content: BTreeMap<_, _> =
        (0..70).map(|slot| (slot, chunk(if slot == 3 { 1000 } else { slot }))).collect();
    let mut draft = Draft::new();
    let change = draft.head(inode("a"), Some(head.hash), 2, Base::Version(1), (70, &content));
    draft.slots(vec![(3, Slot::Chunk(chunk(1000)))]);
    draft.push(Op::Commit { head: change, attrs: None });
    let submission = alice.sign(&cluster, &draft);
    let mut relayed = submission.clone();
    relayed.payloads.slots[0].changes =
        content.iter().map(|(slot, chunk)| (*slot, Slot::Chunk(*chunk))).collect();
    let mut other = cluster.clone();
    assert_eq!(cluster.submit(&submission), other.submit(&relayed));
    assert!(cluster.tables.rows().eq(other.tables.rows()));
    assert_eq!(rows(&cluster, Table::Feed), 71);
    check(&cluster);
}

/// Proves S17 of docs/semantics.md.
#[test]
fn restore_charges_payload_and_needs_no_receipts() {
    let (mut cluster, mut alice) = setup();
    let all: Vec<u64> = (0..200).collect();
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &all);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.commit(&cluster, inode("a"), &[]);
    alice.act(&mut cluster, &draft);
    cluster.tick_by(3_600_000);
    let content: BTreeMap<_, _> = (0..200).map(|slot| (slot, chunk(slot))).collect();
    let expected = cluster.head(inode("a")).unwrap().hash;
    let mut draft = Draft::new();
    let mut head = draft.head(inode("a"), Some(expected), 3, Base::Version(1), (200, &content));
    head.change.leaf.restored = 1;
    head.receipts_until = None;
    let payload = draft.payloads.blobs[0].len() as u64;
    draft.push(Op::Commit { head, attrs: None });
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(payload));
    assert_eq!(rows(&cluster, Table::Feed), 200);
    let (versions, _) =
        query::versions(&cluster.tables, alice.principal, &inode("a"), None, 9).unwrap();
    assert_eq!(versions.len(), 3);
    check(&cluster);
}

#[test]
fn partial_version_commits_only_once() {
    let (mut cluster, mut alice) = setup();
    let part = StagedKey { inode: inode("a"), write: write("w") };
    let first: BTreeMap<_, _> = (0..100).map(|slot| (slot, chunk(slot))).collect();
    let mut draft = Draft::new();
    draft.stage(alice.home, part, &first, 100);
    alice.act(&mut cluster, &draft);
    // The staged version is not visible as a file.
    let result = query::content(&cluster.tables, alice.principal, &inode("a"), 0, 0, 9);
    assert!(matches!(result, Err(QueryError::NotFound)), "{result:?}");
    check(&cluster);
    // Stage more slots, then create a file with the staged version as its first.
    let all: BTreeMap<_, _> = (0..150).map(|slot| (slot, chunk(slot))).collect();
    let mut draft = Draft::new();
    draft.stage(alice.home, part, &all, 150);
    let Op::Stage { staged, base, .. } = &mut draft.ops[0] else { panic!() };
    (staged.expected, *base) = (cluster.staged(&part).map(|row| row.hash), Base::Staged);
    draft.payloads.slots[0].changes.drain(..100);
    alice.act(&mut cluster, &draft);
    assert_eq!(rows(&cluster, Table::Feed), 150);
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &[]);
    let mut head = draft.head(inode("a"), None, 1, Base::Staged, (150, &all));
    head.change.leaf.write = part.write;
    head.receipts_until = None;
    let Op::Create { head: of, .. } = &mut draft.ops[0] else { panic!() };
    *of = Some(head);
    draft.payloads.slots.clear();
    alice.act(&mut cluster, &draft);
    assert_eq!(rows(&cluster, Table::Feed), 150, "its chunks have their rows already");
    assert_eq!(cluster.staged(&part), None);
    check(&cluster);
    // The staged version cannot be committed again.
    let expected = cluster.head(inode("a")).unwrap().hash;
    let mut draft = Draft::new();
    let mut head = draft.head(inode("a"), Some(expected), 2, Base::Staged, (150, &all));
    head.change.leaf.write = part.write;
    draft.push(Op::Commit { head, attrs: None });
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Err(Rejection::Manifest));
}

#[test]
fn content_query_returns_only_requested_chunks() {
    let (mut cluster, mut alice) = setup();
    let all: Vec<u64> = (0..200).collect();
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &all);
    alice.act(&mut cluster, &draft);
    let ids =
        |from: u64, to: u64| -> Vec<ChunkId> { (from..to).map(|at| chunk(at).chunk).collect() };
    for (from, to, pages, chunks) in [
        (0, 200, 5, ids(0, 200)),
        (0, u64::MAX, 5, ids(0, 200)),
        (63, 65, 3, ids(63, 65)),
        (70, 71, 2, ids(70, 71)),
        (199, 300, 2, ids(199, 200)),
        (200, 300, 0, ids(0, 0)),
        (5, 5, 0, ids(0, 0)),
        (9, 5, 0, ids(0, 0)),
    ] {
        let found = query::content(&cluster.tables, alice.principal, &inode("a"), 1, from, to);
        let found = found.unwrap().unwrap();
        assert_eq!(found.chunks, chunks, "{from}..{to}");
        assert_eq!(found.pages.len(), pages, "{from}..{to}");
    }
    let missing = query::content(&cluster.tables, alice.principal, &inode("a"), 2, 0, 1);
    assert_eq!(missing.unwrap(), None);
}

#[test]
fn feed_returns_rows_of_node_partitions() {
    let (mut cluster, mut alice) = setup();
    let all: Vec<u64> = (0..50).collect();
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &all);
    alice.act(&mut cluster, &draft);
    let nodes: Vec<_> = cluster.nodes.iter().map(|(id, _)| *id).collect();
    // One replica per partition, round-robin over three nodes.
    let table = (0..4096).map(|partition| partition % 3).collect();
    let layout = Layout::new(2, 12, 1, nodes.clone(), table).unwrap();
    let mut all_rows = Vec::new();
    for node in nodes {
        let mut expected = Vec::new();
        for number in &all {
            let SlotParts { chunk, length } = parts(*number);
            if layout.nodes_of(&chunk).any(|holder| holder == node) {
                let scheme = Redundancy::Replicas;
                expected.push(ChunkRow { chunk, length, inode: inode("a"), scheme });
            }
        }
        for limit in [1, 7, 50, 1000] {
            let (mut found, mut after) = (Vec::new(), 0);
            loop {
                let (rows, next, more) =
                    query::feed(&cluster.tables, std::slice::from_ref(&layout), node, after, limit)
                        .unwrap();
                assert!(next >= after);
                found.extend(rows);
                after = next;
                if !more {
                    break;
                }
            }
            assert_eq!((found, after), (expected.clone(), 50), "{limit} at a time");
        }
        let at_end =
            query::feed(&cluster.tables, std::slice::from_ref(&layout), node, 50, 9).unwrap();
        assert_eq!(at_end, (Vec::new(), 50, false));
        let beyond =
            query::feed(&cluster.tables, std::slice::from_ref(&layout), node, u64::MAX, 9).unwrap();
        assert_eq!(beyond, (Vec::new(), u64::MAX, false));
        all_rows.extend(expected);
    }
    assert_eq!(all_rows.len(), 50, "every row is one node's");
}

struct SlotParts {
    chunk: ChunkId,
    length: u32,
}

fn parts(number: u64) -> SlotParts {
    let chunk = chunk(number);
    SlotParts { chunk: chunk.chunk, length: chunk.length }
}

#[test]
fn session_lookup_requires_key_and_open_session() {
    use coffer_model::signing::Signer;
    let (mut cluster, mut alice) = setup();
    let key = alice.session.public_key();
    let ask =
        |cluster: &Cluster, key| query::session(&cluster.tables, &alice.certificate, &key).unwrap();
    assert_eq!(ask(&cluster, key), Some(alice.principal));
    assert_eq!(ask(&cluster, Key::of("other").public_key()), None);
    let mut expired = cluster.clone();
    expired.tick_by(12 * 3_600_000);
    assert_eq!(ask(&expired, key), None);
    let certificate = alice.certificate;
    let mut draft = Draft::new();
    draft.close_session(&cluster, certificate);
    alice.act(&mut cluster, &draft);
    assert_eq!(query::session(&cluster.tables, &certificate, &key).unwrap(), None);
}

/// The session is checked once per bundle, so ops after its own `CloseSession` still apply.
#[test]
fn session_is_checked_once_per_bundle() {
    let (mut cluster, mut alice) = setup();
    let mut draft = Draft::new();
    draft.close_session(&cluster, alice.certificate);
    draft.create_directory(&cluster, key(alice.home, "last"), inode("last"));
    alice.act(&mut cluster, &draft);
}

#[test]
fn login_returns_keyring_and_record() {
    let (cluster, alice) = setup();
    let found = query::login_user(&cluster.tables, &alice.name).unwrap().unwrap();
    assert_eq!(found.principal, alice.principal);
    assert_eq!(found.keyring, b"keyring of alice");
    assert_eq!(found.login_record, b"login record of alice");
    assert_eq!(query::login_user(&cluster.tables, &"bob".parse().unwrap()).unwrap(), None);
}

/// One bundle registers a user and opens their first session, so the second op depends on the first.
/// Proves S2 of docs/semantics.md.
#[test]
fn failed_registration_rejects_its_session() {
    let (mut cluster, _) = setup();
    let mut duplicate_user = User::unregistered("alice");
    duplicate_user.principal = coffer_model::id::PrincipalId::from_bytes([5; 16]);
    duplicate_user.identity = Key::of("twin");
    let mut draft = Draft::new();
    let registration = duplicate_user.registration(&mut draft);
    draft.push(registration);
    draft.push(duplicate_user.login(&cluster, 0));
    let Reply::Bundle { outcomes, .. } =
        cluster.submit(&duplicate_user.by_identity(&cluster, &draft))
    else {
        panic!()
    };
    assert_eq!(outcomes, [Err(Rejection::NameTaken), Err(Rejection::NotFound)]);
}

#[test]
fn each_new_name_is_charged() {
    let (mut cluster, mut alice) = setup();
    let (a, b) = (key(alice.home, "a"), key(alice.home, "b"));
    let mut draft = Draft::new();
    draft.create_directory(&cluster, a, inode("a"));
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(256));
    let mut draft = Draft::new();
    draft.remove(&cluster, a, true);
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(0));
    let mut own = Draft::new();
    own.undelete(&cluster, a, inode("a"), Kind::Directory);
    let mut other = Draft::new();
    other.undelete(&cluster, b, inode("a"), Kind::Directory);
    assert_eq!(outcome(&mut cluster.clone(), &mut alice, &own), Ok(0), "its own tombstone");
    assert_eq!(outcome(&mut cluster, &mut alice, &other), Ok(256), "one more name");
    let mut draft = Draft::new();
    draft.rename(&cluster, b, a);
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(256));
}

/// FIXME: names and attributes of up to 64 KiB each cost nothing beyond the entry's 256 bytes.
#[test]
fn large_names_and_attributes_are_not_charged() {
    let (mut cluster, mut alice) = setup();
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(alice.home, "a"), inode("a"));
    let (name, payload) = (draft.blob(vec![1; 64 << 10]), draft.blob(vec![2; 64 << 10]));
    let Op::Create { entry, attrs, .. } = &mut draft.ops[0] else { panic!() };
    (entry.leaf.name, attrs.leaf.payload) = (name, payload);
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(256));
}

fn chain(cluster: &Cluster, from: InodeId, label: &str, length: usize) -> (Draft, InodeId) {
    let (mut draft, mut at) = (Draft::new(), from);
    for depth in 0..length {
        let next = inode(&format!("{label} {depth}"));
        draft.create_directory(cluster, key(at, "d"), next);
        at = next;
    }
    (draft, at)
}

/// FIXME: a rename checks the destination's depth, but not the subtree's. Items that end up beyond the limit cannot be
/// read or changed until the subtree is moved back up.
#[test]
fn rename_can_push_subtree_past_depth_limit() {
    let (mut cluster, mut alice) = setup();
    let (draft, left_bottom) = chain(&cluster, alice.home, "left", 200);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    let right = key(alice.home, "right");
    draft.create_directory(&cluster, right, inode("right"));
    alice.act(&mut cluster, &draft);
    let (draft, bottom) = chain(&cluster, inode("right"), "right", 100);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.rename(&cluster, right, key(left_bottom, "right"));
    assert_eq!(applied(&cluster.submit(&alice.sign(&cluster, &draft))), 1);
    check(&cluster);
    const { assert!(200 + 1 + 100 > PATH_DEPTH_MAX) };
    let fields = Want::default();
    let result = query::list(&cluster.tables, alice.principal, &bottom, None, 1, &fields, false);
    assert!(matches!(result, Err(QueryError::NotFound)), "{result:?}");
    let mut draft = Draft::new();
    draft.set_attrs(&cluster, bottom, "deep");
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Err(Rejection::TooDeep));
    // Moving the subtree back up makes it accessible again.
    let mut draft = Draft::new();
    draft.rename(&cluster, key(left_bottom, "right"), right);
    alice.act(&mut cluster, &draft);
    let result = query::list(&cluster.tables, alice.principal, &bottom, None, 1, &fields, false);
    assert!(result.is_ok());
}
