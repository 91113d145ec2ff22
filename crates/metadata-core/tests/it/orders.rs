//! Administrator orders: signatures, quotas and invites.

use coffer_metadata_core::Reply;
use coffer_metadata_core::query::{self, Policy};
use coffer_model::hash::payload_hash;
use coffer_model::id::ClusterId;
use coffer_model::log::SystemOp;
use coffer_model::op::{Base, Op, Rejection};
use coffer_model::order::{Decision, Order, RETENTION_MS};
use coffer_model::signing::{Domain, Signer};
use coffer_model::time::LogTime;

use crate::invariants::Checker;
use crate::kit::{Cluster, ClusterOptions, Draft, Key, User, inode, key};
use crate::random::check_replay;
use crate::system::{check_ignored, check_logged};

fn outcome(cluster: &mut Cluster, user: &mut User, draft: &Draft) -> Result<u64, Rejection> {
    let reply = cluster.submit(&user.sign(cluster, draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
    outcomes.last().unwrap().clone().map(|outcome| outcome.charged_bytes)
}

#[test]
fn latest_order_of_each_kind_applies() {
    let mut cluster = Cluster::new();
    let policy = |cluster: &Cluster| query::policy(&cluster.tables).unwrap();
    let defaults = Policy {
        hold_ms: coffer_model::retention::HOLD_MS,
        order_number: 0,
        retention_ms: RETENTION_MS,
        default_quota: None,
    };
    assert_eq!(policy(&cluster), defaults);
    cluster.apply_order(Decision::Retention { ms: 5 });
    cluster.apply_order(Decision::Retention { ms: 7 });
    cluster.apply_order(Decision::Quota { home: None, bytes: Some(1000) });
    let updated = Policy {
        hold_ms: coffer_model::retention::HOLD_MS,
        order_number: 3,
        retention_ms: 7,
        default_quota: Some(1000),
    };
    assert_eq!(policy(&cluster), updated);
    cluster.apply_order(Decision::Quota { home: None, bytes: None });
    assert_eq!(policy(&cluster).default_quota, None);
    Checker::new(cluster.id).check(&cluster.tables);
}

#[test]
fn invalid_order_is_ignored() {
    let mut cluster = Cluster::new();
    let alice = User::join(&mut cluster, "alice");
    let mut draft = Draft::new();
    let mut user = alice.clone();
    draft.create_directory(&cluster, key(alice.home, "docs"), inode("docs"));
    user.act(&mut cluster, &draft);
    let second = Key::of("second");
    cluster.change_descriptor(|next| {
        next.administrators.push(second.public_key());
        next.quorum = 2;
    });
    let mallory = Key::of("mallory");
    let first = Order { number: 1, what: Decision::Retention { ms: 5 } };
    let sign = |order: &Order, cluster: &ClusterId, by: &[&dyn Signer]| {
        let (order, signatures) = order.sign(cluster, by);
        SystemOp::Order { order, signatures }
    };
    let (id, admin) = (cluster.id, cluster.admin.clone());
    let both_admins: [&dyn Signer; 2] = [&admin, &second];
    let valid_order = sign(&first, &id, &both_admins);
    let SystemOp::Order { order: bytes, .. } = &valid_order else { panic!() };
    let wrong_domain_signatures =
        both_admins.map(|by| (by.public_key(), by.sign(Domain::Layout, &id, bytes)));
    let mut long = bytes.clone();
    long.push(0);
    let trailing_signatures =
        both_admins.map(|by| (by.public_key(), by.sign(Domain::Order, &id, &long)));
    let number = |number| Order { number, ..first.clone() };
    let quota = |home| Order { number: 1, what: Decision::Quota { home, bytes: Some(1) } };
    let rows = [
        ("one of two", sign(&first, &id, &[&admin])),
        ("one twice", sign(&first, &id, &[&admin, &admin])),
        ("a stranger", sign(&first, &id, &[&admin, &mallory])),
        ("nobody", sign(&first, &id, &[])),
        ("another cluster", sign(&first, &ClusterId::from_bytes([1; 32]), &both_admins)),
        (
            "another purpose",
            SystemOp::Order { order: bytes.clone(), signatures: wrong_domain_signatures.to_vec() },
        ),
        (
            "trailing bytes",
            SystemOp::Order { order: long.clone(), signatures: trailing_signatures.to_vec() },
        ),
        ("number 0", sign(&number(0), &id, &both_admins)),
        ("number 2", sign(&number(2), &id, &both_admins)),
        ("the last number", sign(&number(u64::MAX), &id, &both_admins)),
        ("a quota of nothing", sign(&quota(Some(inode("nothing"))), &id, &both_admins)),
        ("a quota of no home", sign(&quota(Some(inode("docs"))), &id, &both_admins)),
    ];
    for (case_name, op) in rows {
        check_ignored(case_name, &mut cluster, op);
    }
    check_ignored("version 1", &mut cluster.clone().at_version_1(), valid_order.clone());
    check_logged(&mut cluster, valid_order.clone());
    check_ignored("the same again", &mut cluster, valid_order);
}

#[test]
fn home_quota_is_enforced() {
    let mut cluster = Cluster::new();
    let mut alice = User::join(&mut cluster, "alice");
    let mut bob = User::join(&mut cluster, "bob");
    let used =
        |cluster: &Cluster, user: &User| query::usage(&cluster.tables, &user.home).unwrap().bytes;
    assert_eq!(used(&cluster, &alice), 256);
    cluster.apply_order(Decision::Quota { home: None, bytes: Some(511) });
    cluster.apply_order(Decision::Quota { home: Some(bob.home), bytes: Some(512) });
    assert_eq!(query::quota(&cluster.tables, &alice.home).unwrap(), Some(511));
    assert_eq!(query::quota(&cluster.tables, &bob.home).unwrap(), Some(512));
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(alice.home, "a"), inode("a"));
    let rejected = outcome(&mut cluster, &mut alice, &draft);
    assert_eq!(rejected, Err(Rejection::QuotaExceeded));
    assert_eq!(used(&cluster, &alice), 256);
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(bob.home, "b"), inode("b"));
    assert_eq!(outcome(&mut cluster, &mut bob, &draft), Ok(256));
    // Without its own quota, the home falls back to the default.
    cluster.apply_order(Decision::Quota { home: Some(bob.home), bytes: None });
    assert_eq!(query::quota(&cluster.tables, &bob.home).unwrap(), Some(511));
    cluster.apply_order(Decision::Quota { home: None, bytes: None });
    assert_eq!(query::quota(&cluster.tables, &bob.home).unwrap(), None);
    Checker::new(cluster.id).check(&cluster.tables);
}

/// Over quota, every op that would use more storage is rejected, and every other op succeeds.
#[test]
fn free_ops_succeed_over_quota() {
    let mut cluster = Cluster::new();
    let mut alice = User::join(&mut cluster, "alice");
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(alice.home, "docs"), inode("docs"));
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &[1, 2]);
    draft.create_file(&cluster, key(alice.home, "b"), inode("b"), &[3]);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.remove(&cluster, key(alice.home, "b"), false);
    alice.act(&mut cluster, &draft);
    cluster.apply_order(Decision::Quota { home: Some(alice.home), bytes: Some(0) });

    let mut charged_drafts: Vec<Draft> = Vec::new();
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "c"), inode("c"), &[]);
    charged_drafts.push(draft);
    let mut draft = Draft::new();
    draft.commit(&cluster, inode("a"), &[4]);
    charged_drafts.push(draft);
    let mut draft = Draft::new();
    let at = coffer_model::object::StagedKey { inode: inode("a"), write: crate::kit::write("w") };
    draft.stage(alice.home, at, &[(0, crate::kit::chunk(9))].into(), 1);
    charged_drafts.push(draft);
    let mut draft = Draft::new();
    draft.rename(&cluster, key(alice.home, "a"), key(inode("docs"), "a"));
    charged_drafts.push(draft);
    // A restored version is charged for its payload.
    let mut draft = Draft::new();
    let head = cluster.head(inode("a")).unwrap();
    let content = (0..).zip([1, 2].map(crate::kit::chunk)).collect();
    let mut change = draft.head(inode("a"), Some(head.hash), 2, Base::Version(1), (2, &content));
    change.change.leaf.restored = 1;
    draft.push(Op::Commit { head: change, attrs: None });
    charged_drafts.push(draft);
    let kind = coffer_model::object::Kind::File;
    let mut draft = Draft::new();
    draft.undelete(&cluster, key(inode("docs"), "b"), inode("b"), kind);
    charged_drafts.push(draft);
    for draft in &charged_drafts {
        let verb = draft.ops[0].verb();
        let rejected = outcome(&mut cluster, &mut alice, draft);
        assert_eq!(rejected, Err(Rejection::QuotaExceeded), "{verb}");
    }

    let mut draft = Draft::new();
    draft.undelete(&cluster, key(alice.home, "b"), inode("b"), kind);
    draft.set_attrs(&cluster, inode("a"), "other");
    draft.remove(&cluster, key(alice.home, "a"), false);
    alice.act(&mut cluster, &draft);
    Checker::new(cluster.id).check(&cluster.tables);

    let mut cluster = cluster.at_version_1();
    let mut draft = Draft::new();
    draft.create_directory(&cluster, key(alice.home, "c"), inode("c"));
    assert_eq!(outcome(&mut cluster, &mut alice, &draft), Ok(256), "version 1 knows no quota");
}

const SECRET: &[u8] = b"a secret of some length";

fn invite(expires: LogTime) -> Decision {
    Decision::Invite { invite: payload_hash(SECRET), expires }
}

/// Registers a user with this invite secret, and returns the outcome.
fn register(cluster: &mut Cluster, name: &str, secret: &[u8]) -> Result<u64, Rejection> {
    // Use a fresh request ID, or the previous result would be returned.
    let requests = cluster.revision();
    let mut user =
        User { invite: Some(payload_hash(secret)), requests, ..User::unregistered(name) };
    let mut draft = Draft::new();
    let registration = user.registration(&mut draft);
    draft.blob(secret);
    draft.push(registration);
    let reply = cluster.submit(&user.by_identity(cluster, &draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
    outcomes[0].clone().map(|outcome| outcome.charged_bytes)
}

fn invite_only_cluster() -> Cluster {
    Cluster::with(&ClusterOptions { open_registration: false, ..ClusterOptions::standard() })
}

#[test]
fn invite_admits_one_user() {
    let mut cluster = invite_only_cluster();
    let expires = cluster.time().plus_ms(1000);
    let rejected = Err(Rejection::InviteRequired);
    assert_eq!(register(&mut cluster, "alice", SECRET), rejected);
    cluster.apply_order(invite(expires));
    assert_eq!(register(&mut cluster, "alice", b"another secret, not ordered"), rejected);
    assert_eq!(register(&mut cluster, "alice", SECRET), Ok(256));
    assert_eq!(register(&mut cluster, "bob", SECRET), rejected, "it is used up");
    cluster.apply_order(invite(expires));
    assert_eq!(register(&mut cluster, "alice", SECRET), Err(Rejection::NameTaken));
    assert_eq!(
        register(&mut cluster, "bob", SECRET),
        Ok(256),
        "a rejected op does not consume the invite"
    );
    cluster.apply_order(invite(expires));
    cluster.tick_to(expires.unix_ms());
    assert_eq!(register(&mut cluster, "carol", SECRET), rejected, "the invite has expired");
    Checker::new(cluster.id).check(&cluster.tables);
    check_replay(&cluster);
}

#[test]
fn invite_requires_its_secret() {
    let mut cluster = invite_only_cluster();
    let expires = cluster.time().plus_ms(1000);
    for secret in [&[1; 15][..], &[1; 65]] {
        cluster.apply_order(Decision::Invite { invite: payload_hash(secret), expires });
        assert_eq!(register(&mut cluster, "alice", secret), Err(Rejection::InviteRequired));
    }
    cluster.apply_order(invite(expires));
    let mut user = User { invite: Some(payload_hash(SECRET)), ..User::unregistered("alice") };
    let mut draft = Draft::new();
    let registration = user.registration(&mut draft);
    draft.push(registration);
    let reply = cluster.submit(&user.by_identity(&cluster, &draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
    assert_eq!(outcomes, [Err(Rejection::InviteRequired)]);
    let mut old = cluster.clone().at_version_1();
    assert_eq!(register(&mut old, "alice", SECRET), Err(Rejection::InviteRequired));
    assert_eq!(register(&mut cluster, "alice", SECRET), Ok(256));
}

#[test]
fn open_registration_still_consumes_invite() {
    let mut cluster = Cluster::new();
    let expires = cluster.time().plus_ms(1000);
    assert_eq!(register(&mut cluster, "alice", SECRET), Ok(256));
    cluster.apply_order(invite(expires));
    assert_eq!(register(&mut cluster, "bob", SECRET), Ok(256));
    cluster.change_descriptor(|next| next.open_registration = false);
    assert_eq!(register(&mut cluster, "carol", SECRET), Err(Rejection::InviteRequired));
}
