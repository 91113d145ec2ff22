//! Authorisation: runs every op and query on a home under each role. The roles are written directly into the tables.

use std::collections::BTreeMap;

use coffer_metadata_core::query::{self, QueryError, Want};
use coffer_metadata_core::state::{Row, load};
use coffer_metadata_core::{Overlay, Reply, Table};
use coffer_model::encoding::encode;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::object::{
    EntryLeaf, EntryState, Kind, Object, Role, StagedKey, VaultLeaf, VaultMember,
};
use coffer_model::op::{Change, Op, Rejection};

use crate::kit::{Cluster, Draft, User, applied, chunk, inode, key, write};

fn grant(cluster: &mut Cluster, home: InodeId, principal: PrincipalId, role: Role) {
    let mut row: Row<VaultLeaf> =
        load(&cluster.tables, Table::Vaults, home.as_bytes()).unwrap().unwrap();
    row.leaf.members.push(VaultMember { principal, role, sealed_key: vec![1] });
    row.leaf.members.sort_by_key(|member| member.principal);
    let mut overlay = Overlay::new(&cluster.tables);
    overlay.put(Table::Vaults, home.as_bytes(), encode(&row));
    let changes = overlay.into_changes();
    cluster.tables.write(changes);
}

/// Alice's home with a directory, files and a deleted file, in which Bob has `role`.
fn fixture(role: Option<Role>) -> (Cluster, User, User) {
    let mut cluster = Cluster::new();
    let mut alice = User::join(&mut cluster, "alice");
    let bob = User::join(&mut cluster, "bob");
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(alice.home, "docs"), inode("docs"));
    draft.create_file(&cluster, key(inode("docs"), "a"), inode("a"), &[1, 2]);
    draft.create_file(&cluster, key(alice.home, "gone"), inode("gone"), &[3]);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.remove(&cluster, key(alice.home, "gone"), false);
    let staged_key = StagedKey { inode: inode("a"), write: write("part") };
    draft.stage(inode("docs"), staged_key, &[(0, chunk(7))].into(), 1);
    alice.act(&mut cluster, &draft);
    if let Some(role) = role {
        grant(&mut cluster, alice.home, bob.principal, role);
    }
    (cluster, alice, bob)
}

const ROLES: [Option<Role>; 4] = [None, Some(Role::Reader), Some(Role::Writer), Some(Role::Admin)];

#[test]
fn writes_require_writer_role() {
    type Make = fn(&Cluster, &User, &mut Draft);
    let ops: [(&str, Make); 12] = [
        ("create a directory", |c, alice, d| {
            d.create_directory(c, key(alice.home, "x"), inode("x"));
        }),
        ("create a file", |c, _, d| {
            d.create_file(c, key(inode("docs"), "x"), inode("x"), &[9]);
        }),
        ("commit", |c, _, d| {
            d.commit(c, inode("a"), &[8]);
        }),
        ("set attributes", |c, _, d| {
            d.set_attrs(c, inode("a"), "x");
        }),
        ("set the home's attributes", |c, alice, d| {
            d.set_attrs(c, alice.home, "x");
        }),
        ("rename", |c, alice, d| {
            d.rename(c, key(inode("docs"), "a"), key(alice.home, "a"));
        }),
        ("rename over a tombstone", |c, alice, d| {
            d.rename(c, key(inode("docs"), "a"), key(alice.home, "gone"));
        }),
        ("remove a file", |c, _, d| {
            d.remove(c, key(inode("docs"), "a"), false);
        }),
        ("remove a directory", |c, alice, d| {
            d.remove(c, key(alice.home, "docs"), false);
        }),
        ("undelete", |c, alice, d| {
            d.undelete(c, key(alice.home, "gone"), inode("gone"), Kind::File);
        }),
        ("stage for a file", |_, _, d| {
            let staged_key = StagedKey { inode: inode("a"), write: write("w") };
            d.stage(inode("docs"), staged_key, &[(0, chunk(1))].into(), 1);
        }),
        ("stage for what is to come", |_, alice, d| {
            let staged_key = StagedKey { inode: inode("new"), write: write("w") };
            d.stage(alice.home, staged_key, &BTreeMap::new(), 0);
        }),
    ];
    for role in ROLES {
        for (case_name, make) in &ops {
            let (mut cluster, alice, mut bob) = fixture(role);
            let mut draft = Draft::new();
            make(&cluster, &alice, &mut draft);
            let before = query::totals(&cluster.tables).unwrap();
            let reply = cluster.submit(&bob.sign(&cluster, &draft));
            if role >= Some(Role::Writer) {
                assert_eq!(applied(&reply), 1, "{case_name} as {role:?}");
                // The home is charged, not the writer.
                assert_eq!(query::usage(&cluster.tables, &bob.home).unwrap().inodes, 1);
            } else {
                let Reply::Bundle { outcomes, .. } = reply else {
                    panic!("{case_name}: {reply:?}")
                };
                assert_eq!(outcomes, [Err(Rejection::Denied)], "{case_name} as {role:?}");
                assert_eq!(query::totals(&cluster.tables).unwrap(), before);
            }
        }
    }
}

#[test]
fn reads_require_reader_role() {
    for role in ROLES {
        let (cluster, alice, bob) = fixture(role);
        let tables = &cluster.tables;
        let (caller, docs, a) = (bob.principal, inode("docs"), inode("a"));
        let want = Want { attrs: true, head: true, from_slot: 0, to_slot: 9 };
        let tags = [key(alice.home, "docs").tag, key(docs, "a").tag];
        let part = StagedKey { inode: a, write: write("part") };
        let answers: Vec<(&str, Result<(), QueryError>)> = vec![
            ("walk", query::walk(tables, caller, &alice.home, &tags, &want).map(drop)),
            ("list", query::list(tables, caller, &docs, None, 5, &want, true).map(drop)),
            ("list home", query::list(tables, caller, &alice.home, None, 5, &want, true).map(drop)),
            ("content", query::content(tables, caller, &a, 0, 0, 9).map(drop)),
            (
                "content of what is gone",
                query::content(tables, caller, &inode("gone"), 1, 0, 9).map(drop),
            ),
            ("versions", query::versions(tables, caller, &a, None, 9).map(drop)),
            ("entry", query::object(tables, caller, &Object::Entry(key(docs, "a"))).map(drop)),
            ("no entry", query::object(tables, caller, &Object::Entry(key(docs, "b"))).map(drop)),
            ("head", query::object(tables, caller, &Object::Head(a)).map(drop)),
            ("attributes", query::object(tables, caller, &Object::Attrs(a)).map(drop)),
            ("vault", query::object(tables, caller, &Object::Vault(alice.home)).map(drop)),
            ("partial version", query::object(tables, caller, &Object::Staged(part)).map(drop)),
        ];
        for (case_name, answer) in answers {
            match answer {
                Ok(()) if role.is_some() => {}
                Err(QueryError::Denied) if role.is_none() => {}
                other => panic!("{case_name} as {role:?}: {other:?}"),
            }
        }
        let charged_home = query::write_home(tables, caller, &docs);
        match charged_home {
            Ok(home) if role >= Some(Role::Writer) => assert_eq!(home, alice.home),
            Err(QueryError::Denied) if role < Some(Role::Writer) => {}
            other => panic!("write ticket as {role:?}: {other:?}"),
        }
        let gone = query::write_home(tables, alice.principal, &inode("gone"));
        assert!(matches!(gone, Err(QueryError::NotFound)), "{gone:?}");
        // User and session records are readable for signature checks, but without the keyring.
        let user =
            query::object(tables, caller, &Object::User(alice.name.clone())).unwrap().unwrap();
        assert_eq!(user.payload, b"");
        assert!(
            query::object(tables, caller, &Object::Session(alice.certificate)).unwrap().is_some()
        );
    }
}

/// Write access to two homes does not allow moving items between them.
#[test]
fn cross_home_ops_are_rejected() {
    type Make = fn(&Cluster, &User, &mut Draft);
    let ops: [(&str, Make); 3] = [
        ("rename", |c, bob, d| {
            d.rename(c, key(inode("docs"), "a"), key(bob.home, "a"));
        }),
        ("undelete", |c, bob, d| {
            d.undelete(c, key(bob.home, "gone"), inode("gone"), Kind::File);
        }),
        ("have one home pay for a partial version in the other", |_, bob, d| {
            let staged_key = StagedKey { inode: inode("a"), write: write("w") };
            d.stage(bob.home, staged_key, &[(0, chunk(1))].into(), 1);
        }),
    ];
    for (case_name, make) in ops {
        let (mut cluster, _, mut bob) = fixture(Some(Role::Admin));
        let mut draft = Draft::new();
        make(&cluster, &bob, &mut draft);
        let reply = cluster.submit(&bob.sign(&cluster, &draft));
        let Reply::Bundle { outcomes, .. } = reply else { panic!("{case_name}: {reply:?}") };
        assert_eq!(outcomes, [Err(Rejection::CrossHome)], "{case_name}");
    }
}

/// Knowing an inode's ID grants no access. Bob tries to link Alice's inode into his own home.
#[test]
fn known_inode_id_grants_no_access() {
    let (mut cluster, alice, mut bob) = fixture(None);
    let mut draft = Draft::new();
    // Bob tries to point one of his entries at Alice's file.
    draft.create_file(&cluster, key(bob.home, "mine"), inode("mine"), &[]);
    bob.act(&mut cluster, &draft);
    let row = cluster.entry(&key(bob.home, "mine")).unwrap();
    let mut draft = Draft::new();
    let to = draft.entry(key(bob.home, "x"), None, inode("a"), Kind::File);
    let moved = EntryState::Moved { to: to.key };
    let leaf = EntryLeaf { state: moved, ..row.leaf };
    let from = Change { key: key(bob.home, "mine"), expected: Some(row.hash), leaf };
    draft.push(Op::Rename { from, to });
    let reply = cluster.submit(&bob.sign(&cluster, &draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
    assert!(matches!(outcomes[..], [Err(Rejection::Invalid(_))]), "{outcomes:?}");
    // Resolve Alice's name tags from Bob's home.
    let tags = [key(alice.home, "docs").tag];
    let steps = query::walk(&cluster.tables, bob.principal, &bob.home, &tags, &Want::default());
    assert_eq!(steps.unwrap(), []);
}
