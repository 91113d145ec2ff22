//! Bundles that are rejected as a whole, and retries.

use super::*;

#[test]
fn tampered_bundle_is_rejected() {
    let good = |fixture: &mut Fixture| {
        let draft = fixture.valid_draft();
        let mut more = draft.clone();
        more.set_attrs(&fixture.cluster, inode("a"), "more");
        fixture.alice.sign(&fixture.cluster, &more)
    };
    type Tamper = fn(&mut Submission);
    let rows: [(&str, BundleRejection, Tamper); 12] = [
        ("signature", BundleRejection::Signature, |s| {
            let mut bytes = *s.bundle.signature.as_bytes();
            bytes[3] ^= 1;
            s.bundle.signature = Signature::from_bytes(bytes);
        }),
        ("signature of zeros", BundleRejection::Signature, |s| {
            s.bundle.signature = Signature::from_bytes([0; 64]);
        }),
        ("op", malformed(), |s| s.bundle.ops[0][40] ^= 1),
        ("op added", malformed(), |s| s.bundle.ops.push(s.bundle.ops[0].clone())),
        ("op dropped", malformed(), |s| drop(s.bundle.ops.pop())),
        ("ops swapped", malformed(), |s| s.bundle.ops.swap(0, 1)),
        ("trailing bytes on an op", malformed(), |s| s.bundle.ops[0].push(0)),
        ("no ops", malformed(), |s| s.bundle.ops.clear()),
        ("header: request", BundleRejection::Signature, |s| {
            tamper_header(s, |header| {
                header.request = coffer_model::id::RequestId::from_bytes([0; 16]);
            });
        }),
        ("header: not-after", BundleRejection::Signature, |s| {
            tamper_header(s, |header| header.not_after = header.not_after.plus_ms(1));
        }),
        ("header: principal", BundleRejection::Signature, |s| {
            tamper_header(s, |header| {
                header.principal = coffer_model::id::PrincipalId::from_bytes([0; 16]);
            });
        }),
        ("trailing bytes on the header", malformed(), |s| s.bundle.header.push(0)),
    ];
    for (case_name, expected, tamper) in rows {
        check_bundle(case_name, &expected, |fixture| {
            let mut submission = good(fixture);
            tamper(&mut submission);
            encode(&submission)
        });
    }
}

#[test]
fn invalid_header_is_rejected() {
    type EditHeader = fn(&mut Header, &Fixture);
    let rows: [(&str, BundleRejection, EditHeader); 9] = [
        ("another cluster", BundleRejection::Cluster, |header, _| {
            header.cluster = ClusterId::from_bytes([1; 32]);
        }),
        ("another suite", BundleRejection::Cluster, |header, _| header.suite = SUITE + 1),
        ("no suite", BundleRejection::Cluster, |header, _| header.suite = 0),
        ("nine vaults", malformed(), |header, fixture| {
            let hash = fixture.cluster.vault(fixture.alice.home).unwrap().hash;
            header.vaults = vec![hash; 9];
        }),
        ("a vault record that never was", BundleRejection::VaultChanged, |header, fixture| {
            let hash = fixture.cluster.vault(fixture.alice.home).unwrap().hash;
            header.vaults = vec![hash, LeafHash::from_hash(Hash::from_bytes([1; 32]))];
        }),
        ("an unknown session", BundleRejection::Session, |header, _| {
            header.author = Author::Session(CertificateHash::from_hash(Hash::from_bytes([1; 32])));
        }),
        ("somebody else's session", BundleRejection::Session, |header, fixture| {
            header.author = Author::Session(fixture.bob.certificate);
        }),
        ("somebody else", BundleRejection::Session, |header, fixture| {
            header.principal = fixture.bob.principal;
        }),
        ("ops of a session by identity", BundleRejection::Signature, |header, _| {
            header.author = Author::Identity;
        }),
    ];
    for (case_name, expected, edit_header) in rows {
        check_bundle(case_name, &expected, |fixture| encode(&fixture.signed(edit_header)));
    }
    // A session cannot sign ops that need the identity key, and the reverse.
    check_bundle("identity ops by a session", &BundleRejection::Session, |fixture| {
        let login = fixture.alice.clone().login(&fixture.cluster, 1);
        let mut draft = fixture.valid_draft();
        draft.push(login);
        encode(&fixture.alice.sign(&fixture.cluster, &draft))
    });
    check_bundle("session ops by the identity", &BundleRejection::Session, |fixture| {
        let mut draft = fixture.valid_draft();
        draft.push(fixture.alice.clone().login(&fixture.cluster, 1));
        encode(&fixture.alice.by_identity(&fixture.cluster, &draft))
    });
}

#[test]
fn current_vault_records_can_be_cited() {
    let mut fixture = Fixture::new();
    let submission = fixture.signed(|header, fixture| {
        let hash = |home| fixture.cluster.vault(home).unwrap().hash;
        header.vaults = vec![hash(fixture.alice.home), hash(fixture.bob.home)];
        header.vaults.resize(8, hash(fixture.alice.home));
    });
    assert_eq!(applied(&fixture.cluster.submit(&submission)), 1);
}

#[test]
fn not_after_must_be_within_window() {
    let time = Fixture::new().cluster.time();
    let at = |ms: u64| LogTime::from_unix_ms(ms);
    let (now, latest) = (time.unix_ms(), time.unix_ms() + NOT_AFTER_MS_MAX);
    for (not_after, is_accepted) in [
        (0, false),
        (now - 1, false),
        (now, true),
        (latest, true),
        (latest + 1, false),
        (u64::MAX, false),
    ] {
        let mut fixture = Fixture::new();
        let submission = fixture.signed(|header, _| header.not_after = at(not_after));
        let reply = fixture.cluster.submit(&submission);
        if is_accepted {
            assert_eq!(applied(&reply), 1);
        } else {
            assert_eq!(reply, Reply::Refused(BundleRejection::Expired(time)), "{not_after}");
        }
    }
}

#[test]
fn bundle_has_1_to_256_ops() {
    for (count, is_accepted) in
        [(0, false), (1, true), (BUNDLE_OPS_MAX, true), (BUNDLE_OPS_MAX + 1, false)]
    {
        let mut fixture = Fixture::new();
        let mut draft = Draft::new();
        for number in 0..count {
            let name = format!("n{number}");
            draft.create_directory(&fixture.cluster, fixture.home(&name), inode(&name));
        }
        let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, &draft));
        match reply {
            Reply::Bundle { .. } if is_accepted => assert_eq!(applied(&reply), count),
            Reply::Refused(BundleRejection::Malformed(_)) if !is_accepted => {}
            other => panic!("{count} ops: {other:?}"),
        }
    }
}

#[test]
fn submission_is_limited_to_4_mib() {
    for (extra, is_accepted) in [(0, true), (1, false)] {
        let mut fixture = Fixture::new();
        let submission = fixture.signed(|_, _| {});
        let mut padded = submission.clone();
        padded.payloads.blobs.push(Vec::new());
        let missing = SUBMISSION_BYTES_MAX - encode(&padded).len();
        *padded.payloads.blobs.last_mut().unwrap() = vec![0; missing + extra];
        assert_eq!(encode(&padded).len(), SUBMISSION_BYTES_MAX + extra);
        let reply = fixture.cluster.submit(&padded);
        match reply {
            Reply::Bundle { .. } if is_accepted => {}
            Reply::Refused(BundleRejection::Malformed(_)) if !is_accepted => {}
            other => panic!("{extra}: {other:?}"),
        }
    }
}

#[test]
fn bundle_before_genesis_is_rejected() {
    let mut cluster = Cluster::before_genesis(&ClusterOptions::standard());
    let mut user = User::unregistered("early");
    let mut draft = Draft::new();
    let registration = user.registration(&mut draft);
    draft.push(registration);
    let mut header = user.identity_header(&cluster);
    header.not_after = LogTime::from_unix_ms(1000);
    let submission = submission(header.sign(&draft.ops, &user.identity), &draft);
    assert_eq!(cluster.submit(&submission), Reply::Refused(BundleRejection::Cluster));
    assert_eq!(cluster.tables, MemoryTables::default());
}

#[test]
fn closed_session_cannot_sign() {
    let mut fixture = Fixture::new();
    let mut draft = Draft::new();
    draft.close_session(&fixture.cluster, fixture.alice.certificate);
    let closing = fixture.alice.sign(&fixture.cluster, &draft);
    let first = fixture.cluster.submit(&closing);
    assert_eq!(applied(&first), 1);
    let submission = fixture.signed(|_, _| {});
    assert_eq!(fixture.cluster.submit(&submission), Reply::Refused(BundleRejection::Session));
    // A retry still gets the original result.
    let Reply::Bundle { outcomes, revision, .. } = first else { panic!() };
    let again = Reply::Bundle { outcomes, revision, repeated: true };
    assert_eq!(fixture.cluster.submit(&closing), again);
    // The user can still open another session.
    let mut login = Draft::new();
    login.push(fixture.alice.login(&fixture.cluster, 1));
    let submission = fixture.alice.by_identity(&fixture.cluster, &login);
    assert_eq!(applied(&fixture.cluster.submit(&submission)), 1);
    let draft = fixture.valid_draft();
    fixture.alice.act(&mut fixture.cluster, &draft);
}

#[test]
fn session_expires_with_certificate() {
    let mut fixture = Fixture::new();
    let expires = fixture.cluster.session(fixture.alice.certificate).unwrap().leaf;
    let expires = expires.certificate.certificate.expires.unix_ms();
    fixture.cluster.tick_to(expires - 1);
    let draft = fixture.valid_draft();
    fixture.alice.act(&mut fixture.cluster, &draft);
    fixture.cluster.tick_to(expires);
    let late = fixture.signed(|_, _| {});
    assert_eq!(fixture.cluster.submit(&late), Reply::Refused(BundleRejection::Session));
}

#[test]
fn retry_returns_original_result() {
    let mut fixture = Fixture::new();
    let first = fixture.signed(|_, _| {});
    let reply = fixture.cluster.submit(&first);
    assert_eq!(applied(&reply), 1);
    let Reply::Bundle { outcomes, revision, .. } = reply else { panic!() };
    let expected = Reply::Bundle { outcomes, revision, repeated: true };
    let header: Header = coffer_model::encoding::decode("header", &first.bundle.header).unwrap();

    // Retry with the same bytes, with a re-signed request, and with other ops under the same request ID.
    let before = fixture.cluster.tables.clone();
    assert_eq!(fixture.cluster.submit(&first), expected);
    let mut draft = fixture.valid_draft();
    draft.payloads.blobs.push(b"sealed anew".to_vec());
    let re_signed = Header { not_after: header.not_after.plus_ms(5), ..header.clone() };
    let re_signed = submission(re_signed.sign(&draft.ops, &fixture.alice.session), &draft);
    assert_eq!(fixture.cluster.submit(&re_signed), expected);
    let mut other = Draft::new();
    other.remove(&fixture.cluster, fixture.home("docs"), false);
    let other = submission(header.clone().sign(&other.ops, &fixture.alice.session), &other);
    assert_eq!(fixture.cluster.submit(&other), expected);
    assert_eq!(fixture.cluster.tables, before);

    // Retry from a new session.
    let mut login = Draft::new();
    login.push(fixture.alice.login(&fixture.cluster, 1));
    let login = fixture.alice.by_identity(&fixture.cluster, &login);
    assert_eq!(applied(&fixture.cluster.submit(&login)), 1);
    let mut from_new_session = fixture.alice.header(&fixture.cluster);
    from_new_session.request = header.request;
    let draft = fixture.valid_draft();
    let from_new_session =
        submission(from_new_session.sign(&draft.ops, &fixture.alice.session), &draft);
    assert_eq!(fixture.cluster.submit(&from_new_session), expected);

    // Request IDs are scoped per user.
    let mut bobs_request = fixture.bob.header(&fixture.cluster);
    bobs_request.request = header.request;
    let bobs_request = submission(bobs_request.sign(&draft.ops, &fixture.bob.session), &draft);
    let Reply::Bundle { outcomes, repeated: false, .. } = fixture.cluster.submit(&bobs_request)
    else {
        panic!("not Bob's own answer")
    };
    assert_eq!(outcomes, [Err(Rejection::Denied)]);
}

/// A request whose stored result was cleared cannot be replayed, because it has expired.
#[test]
fn expired_request_cannot_be_replayed() {
    let mut fixture = Fixture::new();
    let first = fixture.signed(|_, _| {});
    assert_eq!(applied(&fixture.cluster.submit(&first)), 1);
    fixture.cluster.tick_by(60_001);
    // Each bundle clears a few expired results.
    for number in 0..20 {
        let mut draft = Draft::new();
        draft.set_attrs(&fixture.cluster, inode("a"), &format!("{number}"));
        fixture.alice.act(&mut fixture.cluster, &draft);
    }
    let time = fixture.cluster.time();
    let reply = fixture.cluster.submit(&first);
    assert_eq!(reply, Reply::Refused(BundleRejection::Expired(time)));
    let kept = fixture.cluster.tables.rows().filter(|(table, ..)| *table == Table::Repeats).count();
    assert_eq!(kept, 20, "only unexpired request results are kept");
}

/// Only a user's own keys can use up their request IDs or write to the log in their name.
#[test]
fn impersonation_is_rejected() {
    let mut fixture = Fixture::new();
    let mallory = Key::of("mallory");
    let victim = fixture.alice.header(&fixture.cluster);
    let login = fixture.alice.clone().login(&fixture.cluster, 1);
    let rows: [(Author, BundleRejection); 2] = [
        (Author::Identity, BundleRejection::Signature),
        (Author::Session(fixture.alice.certificate), BundleRejection::Session),
    ];
    for (author, expected) in rows {
        let before = fixture.cluster.tables.clone();
        let mut draft =
            if author == Author::Identity { Draft::new() } else { fixture.valid_draft() };
        if author == Author::Identity {
            draft.push(login.clone());
        }
        let forged = Header { author, key: mallory.public_key(), ..victim.clone() };
        let forged = submission(forged.sign(&draft.ops, &mallory), &draft);
        assert_eq!(fixture.cluster.submit(&forged), Reply::Refused(expected));
        assert_eq!(fixture.cluster.tables, before);
    }
    let draft = fixture.valid_draft();
    let genuine = submission(victim.sign(&draft.ops, &fixture.alice.session), &draft);
    assert_eq!(applied(&fixture.cluster.submit(&genuine)), 1);

    // An unregistered user can only register.
    let mut newcomer = User::unregistered("mallory");
    let mut draft = Draft::new();
    draft.push(newcomer.login(&fixture.cluster, 0));
    let submission = newcomer.by_identity(&fixture.cluster, &draft);
    assert_eq!(fixture.cluster.submit(&submission), Reply::Refused(BundleRejection::Signature));
}

/// Knowing a request ID is not enough to read its result.
#[test]
fn retry_with_foreign_key_is_rejected() {
    let mut fixture = Fixture::new();
    let first = fixture.signed(|_, _| {});
    assert_eq!(applied(&fixture.cluster.submit(&first)), 1);
    let header: Header = coffer_model::encoding::decode("header", &first.bundle.header).unwrap();
    let mallory = Key::of("mallory");
    let draft = fixture.valid_draft();
    for (author, expected) in [
        (Author::Identity, BundleRejection::Signature),
        (header.author, BundleRejection::Session),
        (Author::Session(fixture.bob.certificate), BundleRejection::Session),
    ] {
        let forged = Header { author, key: mallory.public_key(), ..header.clone() };
        let forged = submission(forged.sign(&draft.ops, &mallory), &draft);
        assert_eq!(fixture.cluster.submit(&forged), Reply::Refused(expected));
    }
}

/// Each list of changed slots in the payloads must belong to exactly one op.
#[test]
fn orphaned_or_duplicate_slots_are_rejected() {
    let rows: &[fn(&mut Vec<coffer_model::bundle::OpSlots>)] = &[
        |slots| slots[0].op = 1,
        |slots| slots.push(slots[0].clone()),
        |slots| slots.insert(0, coffer_model::bundle::OpSlots { op: 1, changes: Vec::new() }),
    ];
    for corrupt in rows {
        let mut fixture = Fixture::new();
        let mut draft = Draft::new();
        draft.commit(&fixture.cluster, inode("a"), &[1]);
        corrupt(&mut draft.payloads.slots);
        let before = fixture.cluster.tables.clone();
        let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, &draft));
        assert!(matches!(reply, Reply::Refused(BundleRejection::Malformed(_))), "{reply:?}");
        assert_eq!(fixture.cluster.tables, before);
    }
}
