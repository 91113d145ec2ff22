//! Invalid registrations, password changes and sessions.

use super::*;

/// Of two concurrent registrations of a name, the first in the log wins permanently.
#[test]
fn first_registration_wins_name() {
    let mut fixture = Fixture::new();
    let mut rivals: Vec<User> = ["one", "two"]
        .map(|label| User {
            name: "carol".parse().unwrap(),
            identity: Key::of(label),
            principal: coffer_model::id::PrincipalId::from_bytes(crate::kit::id16(label)),
            home: inode(label),
            ..User::unregistered("carol")
        })
        .into();
    let before = fixture.cluster.clone();
    assert_eq!(applied(&register(&mut fixture, &mut rivals[0], |_, _| {})), 1);
    let reply = register(&mut fixture, &mut rivals[1], |_, _| {});
    check_rejected("second", &Rejection::NameTaken, &reply, 0);
    let name = rivals[0].name.clone();
    assert_eq!(fixture.cluster.user(&name).unwrap().leaf.home, inode("one"));
    // In the opposite order, the other registration wins.
    fixture.cluster = before;
    assert_eq!(applied(&register(&mut fixture, &mut rivals[1], |_, _| {})), 1);
    let reply = register(&mut fixture, &mut rivals[0], |_, _| {});
    check_rejected("second", &Rejection::NameTaken, &reply, 0);
    // Registering again fails even with the same keys.
    let reply = register(&mut fixture, &mut rivals[1], |_, _| {});
    check_rejected("again", &Rejection::NameTaken, &reply, 0);
}

#[test]
fn invalid_registrations_are_rejected() {
    type Corrupt = fn(&mut Op, &mut Draft, &Fixture);
    let rows: Vec<(&str, Rejection, Corrupt)> = vec![
        ("the home of another", Rejection::InodeExists, |op, _, s| move_home(op, s.alice.home)),
        ("a file as a home", Rejection::InodeExists, |op, _, _| move_home(op, inode("a"))),
        ("the second keyring first", invalid(), |op, _, _| user_of(op).keyring_epoch = 2),
        ("no keyring", Rejection::Payload, |_, draft, _| drop(draft.payloads.blobs.remove(0))),
        ("no login record", Rejection::Payload, |_, draft, _| drop(draft.payloads.blobs.remove(1))),
        ("no attributes", Rejection::Payload, |_, draft, _| drop(draft.payloads.blobs.remove(2))),
        ("the vault of something else", invalid(), |op, _, s| {
            let Op::Register { vault, .. } = op else { panic!() };
            vault.key = s.alice.home;
        }),
        ("a vault that another pays for", invalid(), |op, _, s| {
            let Op::Register { vault, .. } = op else { panic!() };
            vault.leaf.home = s.alice.home;
        }),
        ("attributes of something else", invalid(), |op, _, s| {
            let Op::Register { attrs, .. } = op else { panic!() };
            attrs.key = s.alice.home;
        }),
        ("a home without members", invalid(), |op, _, _| members_of(op).clear()),
        ("a home of another", invalid(), |op, _, s| {
            members_of(op)[0].principal = s.alice.principal
        }),
        ("a home with two members", invalid(), |op, _, s| {
            let mut second = members_of(op)[0].clone();
            second.principal = s.alice.principal;
            members_of(op).push(second);
            members_of(op).sort_by_key(|member| member.principal);
        }),
        ("a home one may only write to", invalid(), |op, _, _| {
            members_of(op)[0].role = Role::Writer
        }),
        ("a member twice", invalid(), |op, _, _| {
            let again = members_of(op)[0].clone();
            members_of(op).push(again);
        }),
        ("a sealed key without end", invalid(), |op, _, _| {
            members_of(op)[0].sealed_key = vec![0; 257];
        }),
        ("a former key without end", invalid(), |op, _, _| {
            let Op::Register { vault, .. } = op else { panic!() };
            vault.leaf.former_key = Some(vec![0; 257]);
        }),
        ("a user who replaces one", invalid(), |op, _, s| {
            let Op::Register { user, .. } = op else { panic!() };
            user.expected = s.cluster.user(&s.alice.name).map(|row| row.hash);
        }),
        ("a vault that replaces one", invalid(), |op, _, s| {
            let Op::Register { vault, .. } = op else { panic!() };
            vault.expected = s.cluster.vault(s.alice.home).map(|row| row.hash);
        }),
        ("attributes that replace some", invalid(), |op, _, s| {
            let Op::Register { attrs, .. } = op else { panic!() };
            attrs.expected = s.cluster.attrs(s.alice.home).map(|row| row.hash);
        }),
    ];
    for (case_name, expected, corrupt) in rows {
        let mut fixture = Fixture::new();
        let untouched = Fixture::new();
        let before = fixture.cluster.tables.clone();
        let mut carol = User::unregistered("carol");
        let reply = register(&mut fixture, &mut carol, |op, draft| corrupt(op, draft, &untouched));
        check_rejected(case_name, &expected, &reply, 0);
        // A rejected registration is not logged, since anyone could otherwise fill the log.
        assert_eq!(fixture.cluster.tables, before, "{case_name}: left a trace");
    }
}

#[test]
fn registration_must_match_signing_key() {
    // If the principal or identity differs from the header's, the bundle is unauthenticated.
    type Corrupt = fn(&mut Op, &Fixture);
    let rows: [(&str, Corrupt); 3] = [
        ("another identity", |op, _| user_of(op).identity = Key::of("other").public_key()),
        ("another principal", |op, _| {
            user_of(op).principal = coffer_model::id::PrincipalId::from_bytes([1; 16]);
        }),
        ("the identity of another user", |op, s| {
            user_of(op).identity = s.alice.identity.public_key();
        }),
    ];
    for (case_name, corrupt) in rows {
        let mut fixture = Fixture::new();
        let untouched = Fixture::new();
        let reply = register(&mut fixture, &mut User::unregistered("carol"), |op, _| {
            corrupt(op, &untouched)
        });
        assert_eq!(reply, Reply::Refused(BundleRejection::Signature), "{case_name}");
    }
    // Reusing a principal ID fails authentication with another key, and is a conflict with the same key.
    let mut fixture = Fixture::new();
    let mut same_id_user =
        User { principal: fixture.alice.principal, ..User::unregistered("carol") };
    let reply = register(&mut fixture, &mut same_id_user, |_, _| {});
    assert_eq!(reply, Reply::Refused(BundleRejection::Signature));
    let mut same_id_user = User { identity: fixture.alice.identity.clone(), ..same_id_user };
    let reply = register(&mut fixture, &mut same_id_user, |_, _| {});
    check_rejected("the same id", &Rejection::NameTaken, &reply, 0);
    // A bundle can only register its own author.
    let (mut carol, dave) = (User::unregistered("carol"), User::unregistered("dave"));
    let mut draft = Draft::new();
    let (first, second) = (carol.registration(&mut draft), dave.registration(&mut draft));
    draft.push(first).push(second);
    let reply = fixture.cluster.submit(&carol.by_identity(&fixture.cluster, &draft));
    check_rejected("a second user", &Rejection::Denied, &reply, 1);
    assert_eq!(applied(&reply), 1);
}

#[test]
fn closed_registration_requires_invite() {
    let options = ClusterOptions { open_registration: false, ..ClusterOptions::standard() };
    let mut cluster = Cluster::with(&options);
    let mut user = User::unregistered("carol");
    let mut draft = Draft::new();
    let registration = user.registration(&mut draft);
    draft.push(registration);
    let reply = cluster.submit(&user.by_identity(&cluster, &draft));
    check_rejected("closed", &Rejection::InviteRequired, &reply, 0);
}

#[test]
fn password_change_may_only_change_keys() {
    type Corrupt = fn(&mut Change<coffer_model::name::UserName, coffer_model::object::UserLeaf>);
    let rows: Vec<(&str, Rejection, Corrupt)> = vec![
        ("somebody else", Rejection::Denied, |user| user.key = "bob".parse().unwrap()),
        ("nobody", Rejection::NotFound, |user| user.key = "nobody".parse().unwrap()),
        ("the epoch stays", invalid(), |user| user.leaf.keyring_epoch -= 1),
        ("the epoch jumps", invalid(), |user| user.leaf.keyring_epoch += 1),
        ("another identity", invalid(), |user| user.leaf.identity = Key::of("x").public_key()),
        ("another home", invalid(), |user| user.leaf.home = inode("docs")),
        ("another sealing key", invalid(), |user| user.leaf.hpke = [1; 32]),
        ("a keyring that did not come", Rejection::Payload, |user| {
            user.leaf.keyring = Hash::from_bytes([1; 32]);
        }),
    ];
    for (case_name, expected, corrupt) in rows {
        let mut fixture = Fixture::new();
        let before = objects(&fixture.cluster.tables);
        let reply = update(&mut fixture, corrupt);
        check_rejected(case_name, &expected, &reply, 0);
        assert_eq!(objects(&fixture.cluster.tables), before, "{case_name}: left a trace");
    }
    let mut fixture = Fixture::new();
    assert_eq!(applied(&update(&mut fixture, |_| {})), 1);
    let row = fixture.cluster.user(&fixture.alice.name).unwrap();
    assert_eq!((row.leaf.keyring_epoch, row.payload), (2, b"a new keyring".to_vec()));
    // An update based on a stale record conflicts.
    let current = Some(row.hash);
    let object = Object::User(fixture.alice.name.clone());
    let reply = update(&mut fixture, |user| user.expected = None);
    check_rejected("stale", &Rejection::Conflict { object, current }, &reply, 0);
    // An unchanged login record need not be resent.
    let record = row.leaf.login_record;
    assert_eq!(applied(&update(&mut fixture, |user| user.leaf.login_record = record)), 1);
    assert_eq!(
        fixture.cluster.user(&fixture.alice.name).unwrap().second_payload,
        b"a new login record"
    );
}

#[test]
fn invalid_sessions_are_rejected() {
    type Corrupt = fn(&mut coffer_model::session::Certificate, &Fixture);
    let certificates: Vec<(&str, Rejection, Corrupt)> = vec![
        ("of another user", Rejection::Denied, |c, s| c.principal = s.bob.principal),
        ("for another cluster", Rejection::Denied, |c, _| {
            c.cluster = ClusterId::from_bytes([1; 32]);
        }),
        ("of another suite", Rejection::Denied, |c, _| c.suite = 2),
        ("over", invalid(), |c, s| {
            c.issued = LogTime::from_unix_ms(s.cluster.time().unix_ms() - 10);
            c.expires = s.cluster.time();
        }),
        ("too long", invalid(), |c, _| c.expires = c.issued.plus_ms(SESSION_MS_MAX + 1)),
        ("longer than it says", invalid(), |c, _| c.issued = LogTime::from_unix_ms(1)),
        ("not begun", invalid(), |c, s| {
            c.issued = s.cluster.time().plus_ms(NOT_AFTER_MS_MAX + 1);
            c.expires = c.issued.plus_ms(1);
        }),
        ("upside down", invalid(), |c, _| c.issued = c.expires.plus_ms(1)),
    ];
    for (case_name, expected, corrupt) in certificates {
        let mut fixture = Fixture::new();
        let mut certificate = fixture.alice.certificate(&fixture.cluster, &Key::of("new"));
        corrupt(&mut certificate, &fixture);
        let hash = certificate.hash();
        let certificate = certificate.sign(&fixture.alice.identity);
        let leaf = SessionLeaf { certificate, closed: false };
        let reply = open(&mut fixture, Change { key: hash, expected: None, leaf });
        check_rejected(case_name, &expected, &reply, 0);
    }
    type CorruptChange = fn(&mut Change<CertificateHash, SessionLeaf>, &Fixture);
    let changes: Vec<(&str, Rejection, CorruptChange)> = vec![
        ("by another key", Rejection::Denied, |session, s| {
            let certificate = session.leaf.certificate.certificate.clone();
            session.leaf.certificate = certificate.sign(&s.bob.identity);
        }),
        ("by the session itself", Rejection::Denied, |session, _| {
            let certificate = session.leaf.certificate.certificate.clone();
            session.leaf.certificate = certificate.sign(&Key::of("new"));
        }),
        ("born closed", invalid(), |session, _| session.leaf.closed = true),
        ("under another name", invalid(), |session, s| session.key = s.alice.certificate),
        ("in the place of another", invalid(), |session, s| {
            session.expected = s.cluster.session(s.alice.certificate).map(|row| row.hash);
        }),
    ];
    for (case_name, expected, corrupt) in changes {
        let mut fixture = Fixture::new();
        let certificate = fixture.alice.certificate(&fixture.cluster, &Key::of("new"));
        let key = certificate.hash();
        let certificate = certificate.sign(&fixture.alice.identity);
        let leaf = SessionLeaf { certificate, closed: false };
        let mut session = Change { key, expected: None, leaf };
        corrupt(&mut session, &fixture);
        let reply = open(&mut fixture, session);
        check_rejected(case_name, &expected, &reply, 0);
    }
}

/// Even the user cannot reopen a closed session.
#[test]
fn closed_session_cannot_be_reopened() {
    let mut fixture = Fixture::new();
    let open_row = fixture.cluster.session(fixture.alice.certificate).unwrap();
    let mut draft = Draft::new();
    draft.close_session(&fixture.cluster, fixture.alice.certificate);
    fixture.alice.act(&mut fixture.cluster, &draft);
    let closed = fixture.cluster.session(fixture.alice.certificate).unwrap();
    for expected in [None, Some(open_row.hash), Some(closed.hash)] {
        let session =
            Change { key: fixture.alice.certificate, expected, leaf: open_row.leaf.clone() };
        let reply = open(&mut fixture, session);
        let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
        assert!(outcomes[0].is_err(), "{expected:?}");
    }
    assert!(fixture.cluster.session(fixture.alice.certificate).unwrap().leaf.closed);
    let bundle = fixture.signed(|_, _| {});
    assert_eq!(fixture.cluster.submit(&bundle), Reply::Refused(BundleRejection::Session));
}
