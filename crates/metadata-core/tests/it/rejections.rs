//! Table-driven tests of rejections. A rejected bundle changes nothing, and a rejected op leaves only its log record.

mod accounts;
mod bundles;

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

/// A cluster with two users. Alice has the file `docs/a` (two versions), the directories `docs/sub` and `empty`, the
/// file `file`, and the deleted directory `gone`, which contains a file.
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

fn check_bundle(
    case_name: &str,
    expected: &BundleRejection,
    make: impl Fn(&mut Fixture) -> Vec<u8>,
) {
    let mut fixture = Fixture::new();
    let bytes = make(&mut fixture);
    let before = fixture.cluster.tables.clone();
    let reply = fixture.cluster.apply(&Command::Submission(bytes));
    let is_expected = match (&reply, expected) {
        (Reply::Refused(BundleRejection::Malformed(_)), BundleRejection::Malformed(_)) => true,
        (Reply::Refused(found), expected) => found == expected,
        _ => false,
    };
    assert!(is_expected, "{case_name}: {reply:?}, not {expected:?}");
    assert_eq!(fixture.cluster.tables, before, "{case_name}: changed something");
}

fn malformed() -> BundleRejection {
    BundleRejection::Malformed(String::new())
}

fn tamper_header(submission: &mut Submission, change: impl Fn(&mut Header)) {
    let mut header = coffer_model::encoding::decode("header", &submission.bundle.header).unwrap();
    change(&mut header);
    submission.bundle.header = encode(&header);
}

fn check_op(case_name: &str, expected: &Rejection, fixture: &mut Fixture, draft: &Draft) {
    let before = objects(&fixture.cluster.tables);
    let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, draft));
    check_rejected(case_name, expected, &reply, draft.ops.len() - 1);
    assert!(
        draft.ops.len() > 1 || objects(&fixture.cluster.tables) == before,
        "{case_name}: left a trace"
    );
}

fn check_rejected(case_name: &str, expected: &Rejection, reply: &Reply, at: usize) {
    let Reply::Bundle { outcomes, .. } = reply else { panic!("{case_name}: {reply:?}") };
    match &outcomes[at] {
        Err(rejection) if same(expected, rejection) => {}
        other => panic!("{case_name}: {other:?}, not {expected:?}"),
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
    for (case_name, expected, make) in rows {
        let mut fixture = Fixture::new();
        let mut draft = Draft::new();
        make(&fixture, &mut draft);
        check_op(case_name, &expected, &mut fixture, &draft);
    }
}

fn stage(draft: &mut Draft, directory: InodeId, file: InodeId) {
    let chunks = [(0, chunk(1))].into();
    draft.stage(directory, StagedKey { inode: file, write: write("w") }, &chunks, 1);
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
    for (case_name, exists, corrupt) in rows {
        let mut fixture = Fixture::new();
        let mut draft = Draft::new();
        let object = corrupt(&fixture, &mut draft, wrong);
        let current = match &object {
            Object::Entry(key) => fixture.cluster.entry(key).map(|row| row.hash),
            Object::Head(inode) => fixture.cluster.head(*inode).map(|row| row.hash),
            Object::Attrs(inode) => fixture.cluster.attrs(*inode).map(|row| row.hash),
            Object::Staged(key) => fixture.cluster.staged(key).map(|row| row.hash),
            Object::Session(of) => fixture.cluster.session(*of).map(|row| row.hash),
            other => panic!("{other:?}"),
        };
        assert_eq!(current.is_some(), exists, "{case_name}");
        check_op(case_name, &Rejection::Conflict { object, current }, &mut fixture, &draft);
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
    for (late_ms, is_accepted) in [(0, true), (1, false)] {
        let mut fixture = Fixture::new();
        let until = fixture.cluster.time().plus_ms(30_000);
        let mut draft = Draft::new();
        draft.commit(&fixture.cluster, inode("a"), &[7, 8]);
        edit_head(&mut draft, |head| head.receipts_until = Some(until));
        fixture.cluster.tick_to(until.unix_ms() + late_ms);
        let reply = fixture.cluster.submit(&fixture.alice.sign(&fixture.cluster, &draft));
        if is_accepted {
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
    let mut deepest = fixture.alice.home;
    // The home's root counts as one level, so 255 more directories fit.
    for depth in 1..PATH_DEPTH_MAX {
        let next = inode(&format!("depth {depth}"));
        draft.create_directory(&fixture.cluster, key(deepest, "d"), next);
        deepest = next;
    }
    fixture.alice.act(&mut fixture.cluster, &draft);
    let mut draft = Draft::new();
    draft.create_directory(&fixture.cluster, key(deepest, "d"), inode("too deep"));
    check_op("create", &Rejection::TooDeep, &mut fixture, &draft);
    let mut draft = Draft::new();
    draft.rename(&fixture.cluster, fixture.home("file"), key(deepest, "f"));
    check_op("rename", &Rejection::TooDeep, &mut fixture, &draft);
    let mut draft = Draft::new();
    draft.undelete(&fixture.cluster, key(deepest, "f"), inode("gone"), Kind::Directory);
    check_op("undelete", &Rejection::TooDeep, &mut fixture, &draft);
    // The deepest directory can be changed itself, and removed.
    let parent = inode(&format!("depth {}", PATH_DEPTH_MAX - 2));
    let mut draft = Draft::new();
    draft.set_attrs(&fixture.cluster, deepest, "deep");
    draft.remove(&fixture.cluster, key(parent, "d"), true);
    fixture.alice.act(&mut fixture.cluster, &draft);
}

fn register(
    fixture: &mut Fixture,
    user: &mut User,
    edit: impl FnOnce(&mut Op, &mut Draft),
) -> Reply {
    let mut draft = Draft::new();
    let mut registration = user.registration(&mut draft);
    edit(&mut registration, &mut draft);
    draft.push(registration);
    let submission = user.by_identity(&fixture.cluster, &draft);
    fixture.cluster.submit(&submission)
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

fn open(fixture: &mut Fixture, session: Change<CertificateHash, SessionLeaf>) -> Reply {
    let mut draft = Draft::new();
    draft.push(Op::OpenSession { session });
    fixture.cluster.submit(&fixture.alice.by_identity(&fixture.cluster, &draft))
}

#[test]
fn fixture_manifest_matches_core() {
    // The other tests rely on the manifest roots that the fixtures compute.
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
