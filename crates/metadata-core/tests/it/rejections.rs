//! Table-driven tests of rejections. A rejected bundle changes nothing, and a rejected op leaves only its log record.

use std::sync::OnceLock;

use coffer_metadata_core::{Command, MemoryTables, Reply, Table};
use coffer_model::SUITE;
use coffer_model::bundle::{
    Author, BUNDLE_OPS_MAX, BundleRejection, Header, NOT_AFTER_MS_MAX, SUBMISSION_BYTES_MAX,
    Submission,
};
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, InodeId};
use coffer_model::manifest::{CHANGES_MAX, Slot};
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{
    EntryKey, EntryLeaf, EntryState, Kind, LeafHash, Object, Role, SessionLeaf, StagedKey,
};
use coffer_model::op::{Base, Change, Op, Rejection, Rule};
use coffer_model::session::{CertificateHash, SESSION_MS_MAX};
use coffer_model::signing::{Signature, Signer};
use coffer_model::time::LogTime;

use crate::kit::{
    Cluster, ClusterOptions, Draft, Key, User, applied, chunk, inode, key, manifest_of, submission,
    write,
};
use crate::tree::same;

/// A cluster with two users. Alice has `docs/a` (three chunks, two versions), `docs/sub`, `empty`, `file`, and
/// the deleted `gone`, a directory with a file in it.
#[derive(Clone)]
struct Fixture {
    cluster: Cluster,
    alice: User,
    bob: User,
}

impl Fixture {
    fn new() -> Self {
        static FIXTURE: OnceLock<Fixture> = OnceLock::new();
        FIXTURE.get_or_init(Self::make).clone()
    }

    fn make() -> Self {
        let mut cluster = Cluster::new();
        let mut alice = User::join(&mut cluster, "alice");
        let bob = User::join(&mut cluster, "bob");
        let mut draft = Draft::new();
        for name in ["docs", "empty", "gone"] {
            draft.create_directory(&cluster, key(alice.home, name), inode(name));
        }
        draft.create_directory(&cluster, key(inode("docs"), "sub"), inode("sub"));
        draft.create_file(&cluster, key(inode("docs"), "a"), inode("a"), &[1, 2, 3]);
        draft.create_file(&cluster, key(inode("gone"), "b"), inode("b"), &[4]);
        draft.create_file(&cluster, key(alice.home, "file"), inode("file"), &[]);
        alice.act(&mut cluster, &draft);
        let mut draft = Draft::new();
        draft.commit(&cluster, inode("a"), &[1, 5]);
        draft.remove(&cluster, key(alice.home, "gone"), false);
        alice.act(&mut cluster, &draft);
        Self { cluster, alice, bob }
    }

    fn home(&self, name: &str) -> EntryKey {
        key(self.alice.home, name)
    }

    /// A valid op by Alice.
    fn valid_draft(&self) -> Draft {
        let mut draft = Draft::new();
        draft.create_file(&self.cluster, self.home("new"), inode("new"), &[9]);
        draft
    }

    /// A submission by Alice whose header is modified before signing.
    fn signed(&mut self, change: impl Fn(&mut Header, &Self)) -> Submission {
        let mut header = self.alice.header(&self.cluster);
        change(&mut header, self);
        let draft = self.valid_draft();
        submission(header.sign(&draft.ops, &self.alice.session), &draft)
    }
}

/// All rows except those that every logged bundle writes.
fn objects(tables: &MemoryTables) -> Vec<(Table, Vec<u8>, Vec<u8>)> {
    const RECORDS: [Table; 4] = [Table::Log, Table::LogOps, Table::Repeats, Table::RepeatsByTime];
    tables
        .rows()
        .filter(|(table, key, _)| {
            !RECORDS.contains(table) && (*table != Table::Meta || *key != b"frontier")
        })
        .map(|(table, key, value)| (table, key.to_vec(), value.to_vec()))
        .collect()
}

// Bundle rejections.

fn check_bundle(what: &str, expected: &BundleRejection, make: impl Fn(&mut Fixture) -> Vec<u8>) {
    let mut fixture = Fixture::new();
    let bytes = make(&mut fixture);
    let before = fixture.cluster.tables.clone();
    let reply = fixture.cluster.apply(&Command::Submission(bytes));
    let same = match (&reply, expected) {
        (Reply::Refused(BundleRejection::Malformed(_)), BundleRejection::Malformed(_)) => true,
        (Reply::Refused(found), expected) => found == expected,
        _ => false,
    };
    assert!(same, "{what}: {reply:?}, not {expected:?}");
    assert_eq!(fixture.cluster.tables, before, "{what}: changed something");
}

fn malformed() -> BundleRejection {
    BundleRejection::Malformed(String::new())
}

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
    for (what, expected, tamper) in rows {
        check_bundle(what, &expected, |fixture| {
            let mut submission = good(fixture);
            tamper(&mut submission);
            encode(&submission)
        });
    }
}

fn tamper_header(submission: &mut Submission, change: impl Fn(&mut Header)) {
    let mut header = coffer_model::encoding::decode("header", &submission.bundle.header).unwrap();
    change(&mut header);
    submission.bundle.header = encode(&header);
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
    for (what, expected, edit_header) in rows {
        check_bundle(what, &expected, |fixture| encode(&fixture.signed(edit_header)));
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
    for (not_after, good) in [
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
        if good {
            assert_eq!(applied(&reply), 1);
        } else {
            assert_eq!(reply, Reply::Refused(BundleRejection::Expired(time)), "{not_after}");
        }
    }
}

#[test]
fn bundle_has_1_to_256_ops() {
    for (count, good) in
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
            Reply::Bundle { .. } if good => assert_eq!(applied(&reply), count),
            Reply::Refused(BundleRejection::Malformed(_)) if !good => {}
            other => panic!("{count} ops: {other:?}"),
        }
    }
}

#[test]
fn submission_is_limited_to_4_mib() {
    for (extra, good) in [(0, true), (1, false)] {
        let mut fixture = Fixture::new();
        let submission = fixture.signed(|_, _| {});
        let mut padded = submission.clone();
        padded.payloads.blobs.push(Vec::new());
        let missing = SUBMISSION_BYTES_MAX - encode(&padded).len();
        *padded.payloads.blobs.last_mut().unwrap() = vec![0; missing + extra];
        assert_eq!(encode(&padded).len(), SUBMISSION_BYTES_MAX + extra);
        let reply = fixture.cluster.submit(&padded);
        match reply {
            Reply::Bundle { .. } if good => {}
            Reply::Refused(BundleRejection::Malformed(_)) if !good => {}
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

// Sessions.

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

// Idempotent retries.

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
    let mut later = fixture.alice.header(&fixture.cluster);
    later.request = header.request;
    let draft = fixture.valid_draft();
    let later = submission(later.sign(&draft.ops, &fixture.alice.session), &draft);
    assert_eq!(fixture.cluster.submit(&later), expected);

    // Request IDs are scoped per user.
    let mut theirs = fixture.bob.header(&fixture.cluster);
    theirs.request = header.request;
    let theirs = submission(theirs.sign(&draft.ops, &fixture.bob.session), &draft);
    let Reply::Bundle { outcomes, repeated: false, .. } = fixture.cluster.submit(&theirs) else {
        panic!("not Bob's own answer")
    };
    assert_eq!(outcomes, [Err(Rejection::Denied)]);
}

/// A29: a request whose result was cleared cannot be replayed, because it has expired.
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
        let mut draft = if author == Author::Identity { Draft::new() } else { fixture.valid_draft() };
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

/// Each set of changed slots must belong to exactly one op.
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
        spoil(&mut draft.payloads.slots);
        let before = fixture.cluster.tables.clone();
        let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, &draft));
        assert!(matches!(reply, Reply::Refused(BundleRejection::Malformed(_))), "{reply:?}");
        assert_eq!(fixture.cluster.tables, before);
    }
}

// Op rejections.

fn check_op(what: &str, expected: &Rejection, fixture: &mut Fixture, draft: &Draft) {
    let before = objects(&fixture.cluster.tables);
    let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, draft));
    check_rejected(what, expected, &reply, draft.ops.len() - 1);
    assert!(
        draft.ops.len() > 1 || objects(&fixture.cluster.tables) == before,
        "{what}: left a trace"
    );
}

fn check_rejected(what: &str, expected: &Rejection, reply: &Reply, at: usize) {
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{what}: {reply:?}") };
    match &outcomes[at] {
        Err(rejection) if same(expected, rejection) => {}
        other => panic!("{what}: {other:?}, not {expected:?}"),
    }
}

fn invalid() -> Rejection {
    Rejection::Invalid(Rule::TwoNames)
}

type Make = fn(&Fixture, &mut Draft);

/// Proves S11, S14, S20 of docs/semantics.md.
#[test]
fn invalid_ops_get_specific_rejections() {
    let rows: Vec<(&str, Rejection, Make)> = vec![
        ("create in what does not exist", Rejection::NotFound, |s, d| {
            d.create_directory(&s.cluster, key(inode("nowhere"), "x"), inode("x"));
        }),
        ("create below a deleted directory", Rejection::NotFound, |s, d| {
            d.create_directory(&s.cluster, key(inode("gone"), "x"), inode("x"));
        }),
        ("create below a file", Rejection::NotADirectory, |s, d| {
            d.create_directory(&s.cluster, key(inode("file"), "x"), inode("x"));
        }),
        ("create in another home", Rejection::Denied, |s, d| {
            d.create_directory(&s.cluster, key(s.bob.home, "x"), inode("x"));
        }),
        ("create with the id of a file", Rejection::InodeExists, |s, d| {
            d.create_file(&s.cluster, s.home("x"), inode("a"), &[]);
        }),
        ("create with the id of something deleted", Rejection::InodeExists, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("gone"));
        }),
        ("create with the id of a home", Rejection::InodeExists, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), s.bob.home);
        }),
        ("create with the id of the directory itself", Rejection::InodeExists, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), s.alice.home);
        }),
        ("a directory with content", invalid(), |s, d| {
            d.create_file(&s.cluster, s.home("x"), inode("x"), &[]);
            edit_entry(d, |entry| entry.leaf.kind = Kind::Directory);
        }),
        ("a file without content", invalid(), |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            edit_entry(d, |entry| entry.leaf.kind = Kind::File);
        }),
        ("a named pipe", invalid(), |s, d| {
            d.create_file(&s.cluster, s.home("x"), inode("x"), &[]);
            edit_entry(d, |entry| entry.leaf.kind = Kind::Fifo);
        }),
        ("a device", invalid(), |s, d| {
            d.create_file(&s.cluster, s.home("x"), inode("x"), &[]);
            edit_entry(d, |entry| entry.leaf.kind = Kind::Device);
        }),
        ("a name that is born deleted", invalid(), |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            edit_entry(d, |entry| entry.leaf.state = EntryState::Deleted);
        }),
        ("a name that is born adopted", invalid(), |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            edit_entry(d, |entry| entry.leaf.adopted_at = 1);
        }),
        ("a name without a wrapped key", invalid(), |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            edit_entry(d, |entry| entry.leaf.wrap.clear());
        }),
        ("a wrapped key that is too long", invalid(), |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            edit_entry(d, |entry| entry.leaf.wrap = vec![0; 257]);
        }),
        ("a name that came without its payload", Rejection::Payload, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            d.payloads.blobs.remove(0);
        }),
        ("a name with another payload", Rejection::Payload, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            d.payloads.blobs[0].push(0);
        }),
        ("attributes that came without their payload", Rejection::Payload, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            d.payloads.blobs.remove(1);
        }),
        ("a version without its payload", Rejection::Payload, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            d.payloads.blobs.clear();
        }),
        ("a payload that is too large", Rejection::Payload, |s, d| {
            d.create_directory(&s.cluster, s.home("x"), inode("x"));
            let name = d.blob(vec![0; (64 << 10) + 1]);
            edit_entry(d, |entry| entry.leaf.name = name);
        }),
        ("commit to what does not exist", Rejection::NotFound, |s, d| {
            d.commit(&s.cluster, inode("nowhere"), &[1]);
        }),
        ("commit to what is below a deleted directory", Rejection::NotFound, |s, d| {
            d.commit(&s.cluster, inode("b"), &[1]);
        }),
        ("commit to a directory", Rejection::IsADirectory, |s, d| {
            d.commit(&s.cluster, inode("docs"), &[1]);
        }),
        ("commit to a home's root", Rejection::IsADirectory, |s, d| {
            d.commit(&s.cluster, s.alice.home, &[1]);
        }),
        ("a version number that was skipped", invalid(), |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.leaf.version += 1);
        }),
        ("a version number again", invalid(), |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.leaf.version -= 1);
        }),
        ("another manifest root", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.leaf.root = Some(Hash::from_bytes([1; 32])));
        }),
        ("no manifest root", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.leaf.root = None);
        }),
        ("another slot than was signed", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            d.payloads.slots[0].changes[0].1 = Slot::Chunk(chunk(2));
        }),
        ("a false length of a chunk", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            let Slot::Chunk(chunk) = &mut d.payloads.slots[0].changes[0].1 else { panic!() };
            chunk.length -= 1;
        }),
        ("slots that did not come along", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            d.payloads.slots.clear();
        }),
        ("slots out of order", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1, 2]);
            d.payloads.slots[0].changes.swap(0, 1);
        }),
        ("a slot beyond the end", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            d.payloads.slots[0].changes.push((1, Slot::Hole));
        }),
        ("more slots than a file may have", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[]);
            edit_head(d, |head| head.change.leaf.slots = (1 << 40) + 1);
        }),
        ("more changes than an op may have", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[]);
            let count = CHANGES_MAX as u64 + 1;
            edit_head(d, |head| head.change.leaf.slots = count);
            d.payloads.slots[0].changes = (0..count).map(|slot| (slot, Slot::Hole)).collect();
        }),
        ("a base that is not there", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.base = Base::Version(3));
        }),
        ("version 0 as a base", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.base = Base::Version(0));
        }),
        ("a base of another chunk class", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1, 2, 3]);
            edit_head(d, |head| {
                head.base = Base::Version(1);
                head.change.leaf.class = coffer_model::chunk::ChunkClass::Small;
            });
        }),
        ("a partial version that is not there", Rejection::Manifest, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.base = Base::Staged);
        }),
        ("a version restored from one it is not based on", invalid(), |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.leaf.restored = 1);
        }),
        ("a restored version that is not the old one", invalid(), |s, d| {
            d.commit(&s.cluster, inode("a"), &[1, 2, 3]);
            edit_head(d, |head| {
                head.base = Base::Version(1);
                head.change.leaf.restored = 1;
            });
        }),
        ("chunks without receipts", Rejection::ReceiptsExpired, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.receipts_until = None);
        }),
        ("chunks with receipts that have run out", Rejection::ReceiptsExpired, |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            let late = LogTime::from_unix_ms(s.cluster.time().unix_ms() - 1);
            edit_head(d, |head| head.receipts_until = Some(late));
        }),
        ("a commit with attributes of something else", invalid(), |s, d| {
            d.commit(&s.cluster, inode("a"), &[1]);
            let row = s.cluster.attrs(inode("file")).unwrap();
            let attrs = d.attrs(inode("file"), Some(row.hash), "other");
            let Op::Commit { attrs: of, .. } = &mut d.ops[0] else { panic!() };
            *of = Some(attrs);
        }),
        ("attributes of what does not exist", Rejection::NotFound, |s, d| {
            d.set_attrs(&s.cluster, inode("nowhere"), "x");
        }),
        ("attributes of what is deleted", Rejection::NotFound, |s, d| {
            d.set_attrs(&s.cluster, inode("b"), "x");
        }),
        ("a directory into itself", Rejection::IntoItself, |s, d| {
            d.rename(&s.cluster, s.home("docs"), key(inode("docs"), "x"));
        }),
        ("a directory below itself", Rejection::IntoItself, |s, d| {
            d.rename(&s.cluster, s.home("docs"), key(inode("sub"), "x"));
        }),
        ("a rename to the same name", invalid(), |s, d| {
            d.rename(&s.cluster, s.home("docs"), s.home("docs"));
        }),
        ("a rename into what is deleted", Rejection::NotFound, |s, d| {
            d.rename(&s.cluster, s.home("docs"), key(inode("gone"), "x"));
        }),
        ("a rename into a file", Rejection::NotADirectory, |s, d| {
            d.rename(&s.cluster, s.home("docs"), key(inode("a"), "x"));
        }),
        ("a rename to another's home", Rejection::Denied, |s, d| {
            d.rename(&s.cluster, s.home("docs"), key(s.bob.home, "x"));
        }),
        ("a file over a directory", Rejection::IsADirectory, |s, d| {
            d.rename(&s.cluster, s.home("file"), s.home("empty"));
        }),
        ("a directory over a file", Rejection::NotADirectory, |s, d| {
            d.rename(&s.cluster, s.home("docs"), s.home("file"));
        }),
        ("a directory over one that is not empty", Rejection::NotEmpty, |s, d| {
            d.rename(&s.cluster, s.home("empty"), s.home("docs"));
        }),
        ("a rename of what was deleted", Rejection::NotFound, |s, d| {
            d.rename(&s.cluster, s.home("gone"), s.home("x"));
        }),
        ("a rename that makes something else of it", invalid(), |s, d| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            let Op::Rename { to, .. } = &mut d.ops[0] else { panic!() };
            to.leaf.inode = inode("a");
        }),
        ("a rename that makes another kind of it", invalid(), |s, d| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            let Op::Rename { to, .. } = &mut d.ops[0] else { panic!() };
            to.leaf.kind = Kind::Symlink;
        }),
        ("a rename that says it went elsewhere", invalid(), |s, d| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            let to = s.home("y");
            let Op::Rename { from, .. } = &mut d.ops[0] else { panic!() };
            from.leaf.state = EntryState::Moved { to };
        }),
        ("a rename that says it was deleted", invalid(), |s, d| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            let Op::Rename { from, .. } = &mut d.ops[0] else { panic!() };
            from.leaf.state = EntryState::Deleted;
        }),
        ("a rename that vouches for the future", invalid(), |s, d| {
            d.rename(&s.cluster, s.home("docs"), s.home("x"));
            let later = s.cluster.revision() + 1;
            let Op::Rename { to, .. } = &mut d.ops[0] else { panic!() };
            to.leaf.adopted_at = later;
        }),
        ("a rename without the new name's payload", Rejection::Payload, |s, d| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            d.payloads.blobs.clear();
        }),
        ("removing a directory that should be empty", Rejection::NotEmpty, |s, d| {
            d.remove(&s.cluster, s.home("docs"), true);
        }),
        ("removing what was removed", Rejection::NotFound, |s, d| {
            d.remove(&s.cluster, s.home("gone"), false);
        }),
        ("removing below a deleted directory", Rejection::NotFound, |s, d| {
            d.remove(&s.cluster, key(inode("gone"), "b"), false);
        }),
        ("a tombstone that is none", invalid(), |s, d| {
            d.remove(&s.cluster, s.home("file"), false);
            edit_entry(d, |entry| entry.leaf.state = EntryState::Live);
        }),
        ("a tombstone of something else", invalid(), |s, d| {
            d.remove(&s.cluster, s.home("file"), false);
            edit_entry(d, |entry| entry.leaf.inode = inode("a"));
        }),
        ("a tombstone without the keys", invalid(), |s, d| {
            d.remove(&s.cluster, s.home("file"), false);
            edit_entry(d, |entry| entry.leaf.wrap = vec![0]);
        }),
        ("restoring what never was", Rejection::NotFound, |s, d| {
            d.undelete(&s.cluster, s.home("x"), inode("nowhere"), Kind::File);
        }),
        ("restoring what stands", invalid(), |s, d| {
            d.undelete(&s.cluster, s.home("x"), inode("file"), Kind::File);
        }),
        ("restoring a home's root", invalid(), |s, d| {
            d.undelete(&s.cluster, s.home("x"), s.alice.home, Kind::Directory);
        }),
        ("restoring as another kind", invalid(), |s, d| {
            d.undelete(&s.cluster, s.home("x"), inode("gone"), Kind::File);
        }),
        ("restoring a part of what was deleted whole", invalid(), |s, d| {
            d.undelete(&s.cluster, s.home("x"), inode("b"), Kind::File);
        }),
        ("restoring into itself", Rejection::NotFound, |s, d| {
            d.undelete(&s.cluster, key(inode("gone"), "x"), inode("gone"), Kind::Directory);
        }),
        ("restoring under another name without its payload", Rejection::Payload, |s, d| {
            d.undelete(&s.cluster, s.home("x"), inode("gone"), Kind::Directory);
            d.payloads.blobs.clear();
        }),
        ("restoring as deleted", invalid(), |s, d| {
            d.undelete(&s.cluster, s.home("x"), inode("gone"), Kind::Directory);
            edit_entry(d, |entry| entry.leaf.state = EntryState::Deleted);
        }),
        ("restoring in another's home", Rejection::Denied, |s, d| {
            d.undelete(&s.cluster, key(s.bob.home, "x"), inode("gone"), Kind::Directory);
        }),
        ("a partial version of a directory", Rejection::IsADirectory, |s, d| {
            stage(d, s.alice.home, inode("docs"));
        }),
        ("a partial version in a deleted directory", Rejection::NotFound, |_, d| {
            stage(d, inode("gone"), inode("x"));
        }),
        ("a partial version of something deleted", Rejection::NotFound, |s, d| {
            stage(d, s.alice.home, inode("b"));
        }),
        ("a partial version in another's home", Rejection::Denied, |s, d| {
            stage(d, s.bob.home, inode("x"));
        }),
        ("a partial version that goes on from none", invalid(), |s, d| {
            stage(d, s.alice.home, inode("x"));
            let Op::Stage { base, .. } = &mut d.ops[0] else { panic!() };
            *base = Base::Staged;
        }),
        ("a partial version of a version that is not there", Rejection::Manifest, |s, d| {
            stage(d, s.alice.home, inode("x"));
            let Op::Stage { base, .. } = &mut d.ops[0] else { panic!() };
            *base = Base::Version(1);
        }),
        ("a partial version without receipts", Rejection::ReceiptsExpired, |s, d| {
            stage(d, s.alice.home, inode("x"));
            let Op::Stage { receipts_until, .. } = &mut d.ops[0] else { panic!() };
            *receipts_until = None;
        }),
        ("closing a session that is not there", Rejection::NotFound, |s, d| {
            d.close_session(&s.cluster, s.alice.certificate);
            edit_session(d, |session| {
                session.key = CertificateHash::from_hash(Hash::from_bytes([1; 32]))
            });
        }),
        ("closing another's session", Rejection::Denied, |s, d| {
            d.close_session(&s.cluster, s.bob.certificate);
        }),
        ("closing a session that stays open", invalid(), |s, d| {
            d.close_session(&s.cluster, s.alice.certificate);
            edit_session(d, |session| session.leaf.closed = false);
        }),
        ("closing a session with another certificate", invalid(), |s, d| {
            d.close_session(&s.cluster, s.alice.certificate);
            edit_session(d, |session| {
                session.leaf.certificate.certificate.expires = LogTime::from_unix_ms(u64::MAX);
            });
        }),
    ];
    for (what, expected, make) in rows {
        let mut fixture = Fixture::new();
        let mut draft = Draft::new();
        make(&fixture, &mut draft);
        check_op(what, &expected, &mut fixture, &draft);
    }
}

fn stage(draft: &mut Draft, directory: InodeId, of: InodeId) {
    let chunks = [(0, chunk(1))].into();
    draft.stage(directory, StagedKey { inode: of, write: write("w") }, &chunks, 1);
}

fn edit_entry(draft: &mut Draft, edit: impl FnOnce(&mut Change<EntryKey, EntryLeaf>)) {
    match draft.ops.last_mut() {
        Some(Op::Create { entry, .. } | Op::Remove { entry, .. } | Op::Undelete { entry }) => {
            edit(entry);
        }
        other => panic!("{other:?}"),
    }
}

fn edit_head(draft: &mut Draft, edit: impl FnOnce(&mut coffer_model::op::HeadChange)) {
    match draft.ops.last_mut() {
        Some(Op::Create { head: Some(head), .. } | Op::Commit { head, .. }) => edit(head),
        other => panic!("{other:?}"),
    }
}

fn edit_session(draft: &mut Draft, edit: impl FnOnce(&mut Change<CertificateHash, SessionLeaf>)) {
    match draft.ops.last_mut() {
        Some(Op::OpenSession { session } | Op::CloseSession { session }) => edit(session),
        other => panic!("{other:?}"),
    }
}

/// Every expected hash must match the current one, which the conflict reports.
#[test]
fn conflict_reports_current_hash() {
    let wrong = Some(LeafHash::from_hash(Hash::from_bytes([1; 32])));
    type Corrupt = fn(&Fixture, &mut Draft, Option<LeafHash>) -> Object;
    let rows: Vec<(&str, bool, Corrupt)> = vec![
        ("create: name", false, |s, d, wrong| {
            d.create_file(&s.cluster, s.home("x"), inode("x"), &[]);
            edit_entry(d, |entry| entry.expected = wrong);
            Object::Entry(s.home("x"))
        }),
        ("create: attributes", false, |s, d, wrong| {
            d.create_file(&s.cluster, s.home("x"), inode("x"), &[]);
            let Some(Op::Create { attrs, .. }) = d.ops.last_mut() else { panic!() };
            attrs.expected = wrong;
            Object::Attrs(inode("x"))
        }),
        ("create: content", false, |s, d, wrong| {
            d.create_file(&s.cluster, s.home("x"), inode("x"), &[]);
            edit_head(d, |head| head.change.expected = wrong);
            Object::Head(inode("x"))
        }),
        ("create over what stands", true, |s, d, _| {
            d.create_file(&s.cluster, s.home("docs"), inode("x"), &[]);
            Object::Entry(s.home("docs"))
        }),
        ("create over a tombstone that was not seen", true, |s, d, _| {
            d.create_file(&s.cluster, s.home("gone"), inode("x"), &[]);
            edit_entry(d, |entry| entry.expected = None);
            Object::Entry(s.home("gone"))
        }),
        ("commit: content", true, |s, d, wrong| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.expected = wrong);
            Object::Head(inode("a"))
        }),
        ("commit: content taken for none", true, |s, d, _| {
            d.commit(&s.cluster, inode("a"), &[1]);
            edit_head(d, |head| head.change.expected = None);
            Object::Head(inode("a"))
        }),
        ("set_attrs", true, |s, d, wrong| {
            d.set_attrs(&s.cluster, inode("a"), "x");
            let Some(Op::SetAttrs { attrs }) = d.ops.last_mut() else { panic!() };
            attrs.expected = wrong;
            Object::Attrs(inode("a"))
        }),
        ("rename: from", true, |s, d, wrong| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            let Some(Op::Rename { from, .. }) = d.ops.last_mut() else { panic!() };
            from.expected = wrong;
            Object::Entry(s.home("file"))
        }),
        ("rename: to", false, |s, d, wrong| {
            d.rename(&s.cluster, s.home("file"), s.home("x"));
            let Some(Op::Rename { to, .. }) = d.ops.last_mut() else { panic!() };
            to.expected = wrong;
            Object::Entry(s.home("x"))
        }),
        ("rename: over what was not seen", true, |s, d, _| {
            d.rename(&s.cluster, key(inode("docs"), "a"), s.home("file"));
            let Some(Op::Rename { to, .. }) = d.ops.last_mut() else { panic!() };
            to.expected = None;
            Object::Entry(s.home("file"))
        }),
        ("remove", true, |s, d, wrong| {
            d.remove(&s.cluster, s.home("file"), false);
            edit_entry(d, |entry| entry.expected = wrong);
            Object::Entry(s.home("file"))
        }),
        ("undelete", true, |s, d, wrong| {
            d.undelete(&s.cluster, s.home("gone"), inode("gone"), Kind::Directory);
            edit_entry(d, |entry| entry.expected = wrong);
            Object::Entry(s.home("gone"))
        }),
        ("undelete over what stands", true, |s, d, _| {
            d.undelete(&s.cluster, s.home("file"), inode("gone"), Kind::Directory);
            Object::Entry(s.home("file"))
        }),
        ("stage", false, |s, d, wrong| {
            stage(d, s.alice.home, inode("x"));
            let Some(Op::Stage { staged, .. }) = d.ops.last_mut() else { panic!() };
            staged.expected = wrong;
            Object::Staged(staged.key)
        }),
        ("close_session", true, |s, d, wrong| {
            d.close_session(&s.cluster, s.alice.certificate);
            edit_session(d, |session| session.expected = wrong);
            Object::Session(s.alice.certificate)
        }),
    ];
    for (what, exists, corrupt) in rows {
        let mut fixture = Fixture::new();
        let mut draft = Draft::new();
        let object = spoil(&fixture, &mut draft, wrong);
        let current = match &object {
            Object::Entry(key) => fixture.cluster.entry(key).map(|row| row.hash),
            Object::Head(inode) => fixture.cluster.head(*inode).map(|row| row.hash),
            Object::Attrs(inode) => fixture.cluster.attrs(*inode).map(|row| row.hash),
            Object::Staged(key) => fixture.cluster.staged(key).map(|row| row.hash),
            Object::Session(of) => fixture.cluster.session(*of).map(|row| row.hash),
            other => panic!("{other:?}"),
        };
        assert_eq!(current.is_some(), exists, "{what}");
        check_op(what, &Rejection::Conflict { object, current }, &mut fixture, &draft);
    }
}

/// Only the ops that depend on a rejected op fail with it.
#[test]
fn dependent_op_fails_with_rejected_op() {
    let mut fixture = Fixture::new();
    let mut draft = Draft::new();
    draft.create_directory(&fixture.cluster, fixture.home("ok"), inode("ok"));
    draft.create_directory(&fixture.cluster, fixture.home("bad"), inode("bad"));
    edit_entry(&mut draft, |entry| entry.leaf.wrap.clear());
    draft.create_directory(&fixture.cluster, key(inode("bad"), "below"), inode("below"));
    draft.create_directory(&fixture.cluster, key(inode("ok"), "below"), inode("other"));
    draft.set_attrs(&fixture.cluster, inode("a"), "one");
    let stale = draft.ops.last().cloned().unwrap();
    draft.push(stale);
    let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, &draft));
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{reply:?}") };
    let current = fixture.cluster.attrs(inode("a")).map(|row| row.hash);
    let conflict = Rejection::Conflict { object: Object::Attrs(inode("a")), current };
    let expected = [None, Some(invalid()), Some(Rejection::NotFound), None, None, Some(conflict)];
    for (at, (outcome, expected)) in outcomes.iter().zip(&expected).enumerate() {
        match (outcome, expected) {
            (Ok(_), None) => {}
            (Err(found), Some(expected)) if same(expected, found) => {}
            _ => panic!("op {at}: {outcome:?}, not {expected:?}"),
        }
    }
}

/// A commit is accepted until log time passes its receipts' expiry, inclusive.
#[test]
fn commit_requires_unexpired_receipts() {
    for (late, good) in [(0, true), (1, false)] {
        let mut fixture = Fixture::new();
        let until = fixture.cluster.time().plus_ms(30_000);
        let mut draft = Draft::new();
        draft.commit(&fixture.cluster, inode("a"), &[7, 8]);
        edit_head(&mut draft, |head| head.receipts_until = Some(until));
        fixture.cluster.tick_to(until.unix_ms() + late);
        let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, &draft));
        if good {
            assert_eq!(applied(&reply), 1);
        } else {
            check_rejected("late", &Rejection::ReceiptsExpired, &reply, 0);
        }
    }
}

#[test]
fn path_depth_is_limited() {
    let mut fixture = Fixture::new();
    let mut draft = Draft::new();
    let mut at = fixture.alice.home;
    // A home's root is one component, so 255 more fit.
    for depth in 1..PATH_DEPTH_MAX {
        let next = inode(&format!("depth {depth}"));
        draft.create_directory(&fixture.cluster, key(at, "d"), next);
        at = next;
    }
    fixture.alice.act(&mut fixture.cluster, &draft);
    let mut draft = Draft::new();
    draft.create_directory(&fixture.cluster, key(at, "d"), inode("too deep"));
    check_op("create", &Rejection::TooDeep, &mut fixture, &draft);
    let mut draft = Draft::new();
    draft.rename(&fixture.cluster, fixture.home("file"), key(at, "f"));
    check_op("rename", &Rejection::TooDeep, &mut fixture, &draft);
    let mut draft = Draft::new();
    draft.undelete(&fixture.cluster, key(at, "f"), inode("gone"), Kind::Directory);
    check_op("undelete", &Rejection::TooDeep, &mut fixture, &draft);
    // The deepest directory can be changed itself, and removed.
    let above = inode(&format!("depth {}", PATH_DEPTH_MAX - 2));
    let mut draft = Draft::new();
    draft.set_attrs(&fixture.cluster, at, "deep");
    draft.remove(&fixture.cluster, key(above, "d"), true);
    fixture.alice.act(&mut fixture.cluster, &draft);
}

// Users.

fn register(fixture: &mut Fixture, user: &mut User, edit: impl FnOnce(&mut Op, &mut Draft)) -> Reply {
    let mut draft = Draft::new();
    let mut registration = user.registration(&mut draft);
    edit(&mut registration, &mut draft);
    draft.push(registration);
    let submission = user.by_identity(&fixture.cluster, &draft);
    fixture.cluster.submit(&submission)
}

/// A47: of concurrent registrations, the first in the log gets the name permanently.
#[test]
fn first_registration_wins_name() {
    let mut fixture = Fixture::new();
    let mut both: Vec<User> = ["one", "two"]
        .map(|word| User {
            name: "carol".parse().unwrap(),
            identity: Key::of(word),
            principal: coffer_model::id::PrincipalId::from_bytes(crate::kit::id16(word)),
            home: inode(word),
            ..User::unregistered("carol")
        })
        .into();
    let before = fixture.cluster.clone();
    assert_eq!(applied(&register(&mut fixture, &mut both[0], |_, _| {})), 1);
    let reply = register(&mut fixture, &mut both[1], |_, _| {});
    check_rejected("second", &Rejection::NameTaken, &reply, 0);
    let name = both[0].name.clone();
    assert_eq!(fixture.cluster.user(&name).unwrap().leaf.home, inode("one"));
    // Whichever comes first, exactly one wins.
    fixture.cluster = before;
    assert_eq!(applied(&register(&mut fixture, &mut both[1], |_, _| {})), 1);
    let reply = register(&mut fixture, &mut both[0], |_, _| {});
    check_rejected("second", &Rejection::NameTaken, &reply, 0);
    // Registering again fails even with the same keys.
    let reply = register(&mut fixture, &mut both[1], |_, _| {});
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
    for (what, expected, corrupt) in rows {
        let mut fixture = Fixture::new();
        let untouched = Fixture::new();
        let before = fixture.cluster.tables.clone();
        let mut carol = User::unregistered("carol");
        let reply = register(&mut fixture, &mut carol, |op, draft| spoil(op, draft, &untouched));
        check_rejected(what, &expected, &reply, 0);
        // Nothing is logged either, since anyone could fill the log this way.
        assert_eq!(fixture.cluster.tables, before, "{what}: left a trace");
    }
}

fn user_of(op: &mut Op) -> &mut coffer_model::object::UserLeaf {
    match op {
        Op::Register { user, .. } | Op::UpdateUser { user } => &mut user.leaf,
        other => panic!("{other:?}"),
    }
}

fn members_of(op: &mut Op) -> &mut Vec<coffer_model::object::VaultMember> {
    let Op::Register { vault, .. } = op else { panic!("{op:?}") };
    &mut vault.leaf.members
}

fn move_home(op: &mut Op, to: InodeId) {
    let Op::Register { user, vault, attrs } = op else { panic!("{op:?}") };
    (user.leaf.home, vault.key, vault.leaf.home, attrs.key) = (to, to, to, to);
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
    for (what, corrupt) in rows {
        let mut fixture = Fixture::new();
        let untouched = Fixture::new();
        let reply =
            register(&mut fixture, &mut User::unregistered("carol"), |op, _| spoil(op, &untouched));
        assert_eq!(reply, Reply::Refused(BundleRejection::Signature), "{what}");
    }
    // Reusing a principal ID fails authentication with another key, and is a conflict with the same key.
    let mut fixture = Fixture::new();
    let mut twin = User { principal: fixture.alice.principal, ..User::unregistered("carol") };
    let reply = register(&mut fixture, &mut twin, |_, _| {});
    assert_eq!(reply, Reply::Refused(BundleRejection::Signature));
    let mut twin = User { identity: fixture.alice.identity.clone(), ..twin };
    let reply = register(&mut fixture, &mut twin, |_, _| {});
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

fn update(
    fixture: &mut Fixture,
    edit: impl FnOnce(&mut Change<coffer_model::name::UserName, coffer_model::object::UserLeaf>),
) -> Reply {
    let row = fixture.cluster.user(&fixture.alice.name).unwrap();
    let mut draft = Draft::new();
    let mut leaf = row.leaf.clone();
    leaf.keyring = draft.blob("a new keyring");
    leaf.keyring_epoch += 1;
    leaf.login_record = draft.blob("a new login record");
    let mut user = Change { key: fixture.alice.name.clone(), expected: Some(row.hash), leaf };
    edit(&mut user);
    draft.push(Op::UpdateUser { user });
    fixture.cluster.submit(&fixture.alice.by_identity(&fixture.cluster, &draft))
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
    for (what, expected, corrupt) in rows {
        let mut fixture = Fixture::new();
        let before = objects(&fixture.cluster.tables);
        let reply = update(&mut fixture, corrupt);
        check_rejected(what, &expected, &reply, 0);
        assert_eq!(objects(&fixture.cluster.tables), before, "{what}: left a trace");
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
    for (what, expected, corrupt) in certificates {
        let mut fixture = Fixture::new();
        let mut certificate = fixture.alice.certificate(&fixture.cluster, &Key::of("new"));
        spoil(&mut certificate, &fixture);
        let hash = certificate.hash();
        let certificate = certificate.sign(&fixture.alice.identity);
        let leaf = SessionLeaf { certificate, closed: false };
        let reply = open(&mut fixture, Change { key: hash, expected: None, leaf });
        check_rejected(what, &expected, &reply, 0);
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
    for (what, expected, corrupt) in changes {
        let mut fixture = Fixture::new();
        let certificate = fixture.alice.certificate(&fixture.cluster, &Key::of("new"));
        let key = certificate.hash();
        let certificate = certificate.sign(&fixture.alice.identity);
        let leaf = SessionLeaf { certificate, closed: false };
        let mut session = Change { key, expected: None, leaf };
        spoil(&mut session, &fixture);
        let reply = open(&mut fixture, session);
        check_rejected(what, &expected, &reply, 0);
    }
}

fn open(fixture: &mut Fixture, session: Change<CertificateHash, SessionLeaf>) -> Reply {
    let mut draft = Draft::new();
    draft.push(Op::OpenSession { session });
    fixture.cluster.submit(&fixture.alice.by_identity(&fixture.cluster, &draft))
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

#[test]
fn fixture_manifest_matches_core() {
    // The tests above rely on roots that the fixtures compute, so validate those.
    let fixture = Fixture::new();
    let row = fixture.cluster.head(inode("a")).unwrap();
    let chunks = [(0, chunk(1)), (1, chunk(5))].into();
    assert_eq!(row.leaf.root, manifest_of(2, &chunks).0);
    assert_eq!(row.leaf.version, 2);
}

/// Knowing a chunk's ID must not give access to it. Bob references Alice's chunk in a new file and in a new version,
/// which was allowed before core version 4.
#[test]
fn chunk_belongs_to_first_referencing_file() {
    let tried = |cluster: Cluster| {
        let Fixture { mut cluster, alice, mut bob } = Fixture { cluster, ..Fixture::new() };
        let mut new = Draft::new();
        new.create_file(&cluster, key(bob.home, "hers"), inode("hers"), &[5]);
        let first = cluster.submit(&bob.sign(&cluster, &new));
        let mut own = Draft::new();
        own.create_file(&cluster, key(bob.home, "his"), inode("his"), &[8]);
        bob.act(&mut cluster, &own);
        let mut next = Draft::new();
        next.commit(&cluster, inode("his"), &[8, 5]);
        let second = cluster.submit(&bob.sign(&cluster, &next));
        (cluster, alice, [first, second])
    };
    let (_, _, before) = tried(Fixture::new().cluster);
    assert_eq!(before.map(|reply| applied(&reply)), [1, 1]);

    let (mut cluster, mut alice, rejected) = tried(Fixture::new().cluster.at_version_4());
    for reply in rejected {
        check_rejected("a chunk of hers", &Rejection::Manifest, &reply, 0);
    }
    // Alice can reuse the chunk: in another slot, and after a version without it.
    for chunks in [&[5, 1][..], &[2], &[1, 5]] {
        let mut draft = Draft::new();
        draft.commit(&cluster, inode("a"), chunks);
        alice.act(&mut cluster, &draft);
    }
}

/// Bob hides the removal of Alice's file in a full bundle of his own valid ops.
#[test]
fn each_op_is_authorised_separately() {
    let Fixture { mut cluster, alice, mut bob } = Fixture::new();
    let alices_file = key(alice.home, "file");
    let before = cluster.entry(&alices_file);
    let mut draft = Draft::new();
    for number in 0..BUNDLE_OPS_MAX - 1 {
        if number == 100 {
            draft.remove(&cluster, alices_file, false);
        }
        let name = format!("own {number}");
        draft.create_directory(&cluster, key(bob.home, &name), inode(&name));
    }
    let reply = cluster.submit(&bob.sign(&cluster, &draft));
    check_rejected("a file of hers", &Rejection::Denied, &reply, 100);
    assert_eq!(applied(&reply), BUNDLE_OPS_MAX - 1);
    assert_eq!(cluster.entry(&alices_file), before);
}
