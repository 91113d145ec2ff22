//! Encrypted session keys: who may store them, and when they are removed.

use coffer_metadata_core::Reply;
use coffer_metadata_core::query::{self, SealedSession};
use coffer_model::object::{LeafHash, Object};
use coffer_model::op::{Op, Rejection, Rule};
use coffer_model::session::{CertificateHash, SESSION_MS_MAX};

use crate::invariants::Checker;
use crate::kit::{Cluster, Draft, User};

fn sealed(cluster: &Cluster, session: &CertificateHash) -> Option<SealedSession> {
    query::sealed_session(&cluster.tables, session).unwrap()
}

/// Asserts that the draft's last op, signed by the user's session, is rejected with `expected`.
fn check_rejected(
    case_name: &str,
    cluster: &mut Cluster,
    user: &mut User,
    draft: &Draft,
    expected: Rejection,
) {
    let reply = cluster.submit(&user.sign(cluster, draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{case_name}: {reply:?}") };
    assert_eq!(outcomes.last(), Some(&Err(expected)), "{case_name}");
    Checker::new(cluster.id).check(&cluster.tables);
}

fn leaf_hash(cluster: &Cluster, draft: &Draft) -> LeafHash {
    draft.ops[0].changes()[0].leaf_hash(&cluster.id)
}

#[test]
fn session_keys_are_stored_until_close() {
    let mut cluster = Cluster::new();
    let mut alice = User::join_at_gateway(&mut cluster, "alice");
    let session = alice.certificate;
    assert_eq!(sealed(&cluster, &session), None);
    let mut draft = Draft::new();
    draft.seal_session(session, None, vec![1; 4096]);
    alice.act(&mut cluster, &draft);
    let stored = SealedSession { name: "alice".to_owned(), sealed: vec![1; 4096], ended: false };
    assert_eq!(sealed(&cluster, &session), Some(stored.clone()));
    let current_hash = leaf_hash(&cluster, &draft);
    let mut draft = Draft::new();
    draft.seal_session(session, Some(current_hash), "anew");
    alice.act(&mut cluster, &draft);
    let stored = SealedSession { sealed: b"anew".to_vec(), ..stored };
    assert_eq!(sealed(&cluster, &session), Some(stored));
    Checker::new(cluster.id).check(&cluster.tables);
    // Another session closes this one.
    let mut draft = Draft::new();
    draft.push(alice.login(&cluster, 1));
    cluster.submit(&alice.by_identity(&cluster, &draft));
    let mut draft = Draft::new();
    draft.close_session(&cluster, session);
    alice.act(&mut cluster, &draft);
    assert_eq!(sealed(&cluster, &session), None);
    Checker::new(cluster.id).check(&cluster.tables);
}

#[test]
fn expired_session_keys_are_marked_ended() {
    let mut cluster = Cluster::new();
    let mut alice = User::join_at_gateway(&mut cluster, "alice");
    let mut draft = Draft::new();
    draft.seal_session(alice.certificate, None, "keys");
    alice.act(&mut cluster, &draft);
    cluster.tick_by(SESSION_MS_MAX);
    assert!(sealed(&cluster, &alice.certificate).unwrap().ended);
}

#[test]
fn invalid_session_key_writes_are_rejected() {
    let mut cluster = Cluster::new();
    let mut alice = User::join_at_gateway(&mut cluster, "alice");
    let mut bob = User::join(&mut cluster, "bob");
    let rule = || Rejection::Invalid(Rule::SealedSession);
    let first = alice.certificate;
    let mut draft = Draft::new();
    draft.push(alice.login(&cluster, 1));
    cluster.submit(&alice.by_identity(&cluster, &draft));

    let mut draft = Draft::new();
    draft.seal_session(bob.certificate, None, "keys");
    check_rejected("local custody", &mut cluster, &mut bob, &draft, rule());
    let mut draft = Draft::new();
    draft.seal_session(first, None, "keys");
    check_rejected("somebody else", &mut cluster, &mut bob, &draft, rule());
    check_rejected("another session of the same user", &mut cluster, &mut alice, &draft, rule());
    let own_session = alice.certificate;
    let mut draft = Draft::new();
    draft.seal_session(own_session, None, vec![1; 4097]);
    check_rejected("too long", &mut cluster, &mut alice, &draft, rule());
    let mut draft = Draft::new();
    draft.seal_session(own_session, None, "keys");
    draft.payloads.blobs.clear();
    check_rejected("no payload", &mut cluster, &mut alice, &draft, Rejection::Payload);
    let mut draft = Draft::new();
    draft.seal_session(own_session, Some(leaf_of(&cluster, own_session)), "keys");
    let conflict =
        Rejection::Conflict { object: Object::SealedSession(own_session), current: None };
    check_rejected("nothing stands there", &mut cluster, &mut alice, &draft, conflict);
    let mut draft = Draft::new();
    draft.close_session(&cluster, own_session);
    draft.seal_session(own_session, None, "keys");
    check_rejected("closed just before", &mut cluster, &mut alice, &draft, rule());
    assert_eq!(sealed(&cluster, &own_session), None);
}

fn leaf_of(cluster: &Cluster, session: CertificateHash) -> LeafHash {
    cluster.session(session).unwrap().hash
}

#[test]
fn storing_session_keys_requires_version_2() {
    let mut cluster = Cluster::new();
    let mut alice = User::join_at_gateway(&mut cluster, "alice");
    let mut cluster = cluster.at_version_1();
    let mut draft = Draft::new();
    draft.seal_session(alice.certificate, None, "keys");
    assert!(matches!(draft.ops[0], Op::SealSession { .. }));
    let rejection = Rejection::Invalid(Rule::LaterVersion);
    check_rejected("version 1", &mut cluster, &mut alice, &draft, rejection);
    cluster.system(coffer_model::log::SystemOp::CoreVersion { version: 2 });
    alice.act(&mut cluster, &draft);
}
