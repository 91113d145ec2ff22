//! Test vectors for everything that is signed, hashed or stored, compared byte for byte with
//! `testdata/coffer_v1_formats.json`. `docs/formats` refers to them, so that other implementations can be checked.
//! `UPDATE_EXPECT=1` rewrites the file; any change to an existing vector is a format change and needs a new version.

#![allow(clippy::unwrap_used)]

mod fixtures;

mod pages;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::fixtures::*;
use self::pages::*;
use borsh::BorshDeserialize;
use coffer_model::SUITE;
use coffer_model::access::{AccessLeaf, FormerKey, MemberKey, ParentKey};
use coffer_model::acknowledgement::Acknowledged;
use coffer_model::answer::{self, LogHead, Logged, Method, Refusal, Request, Statement};
use coffer_model::audit::{AlertAction, AlertRequest, EventQuery, SealChain};
use coffer_model::bundle::{
    Author, Bundle, BundleRejection, Header, OpProof, OpSlots, Outcomes, Payloads, SignedBundle,
    Submission, submission_hash,
};
use coffer_model::check::{Check, Claim, Subject, Verdict};
use coffer_model::checkpoint::Checkpoint;
use coffer_model::chunk::{ChunkClass, Redundancy, SealedChunk, ShardKey};
use coffer_model::descriptor::{
    Descriptor, Link, Member, Replaced, ReplacementPolicy, SignedDescriptor, StorageNode,
    join_token_hash,
};
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{
    ChunkId, ClusterId, InodeId, MemberId, NameTag, NodeId, PrincipalId, RequestId, WriteId,
};
use coffer_model::layout::{Layout, Partition};
use coffer_model::log::{
    ChunkRow, ClockReading, HistoryRecord, LogBody, LogEntry, NodeReport, Revision, SystemOp,
};
use coffer_model::manifest::{self, Page, Slot, SlotChunk};
use coffer_model::merkle::{Frontier, Tree, TreeHash, leaf_hash};
use coffer_model::name::{FileName, RemotePath, UserName};
use coffer_model::object::{
    AttrsLeaf, Custody, EntryKey, EntryLeaf, EntryState, GroupLeaf, HeadLeaf, Kind, Leaf, LeafHash,
    Object, Role, SealedSessionLeaf, SessionLeaf, StagedKey, StagedLeaf, UserLeaf, VAULT_ROOT_WRAP,
    VaultLeaf, VaultMember, key_in_wrap,
};
use coffer_model::op::{Base, Change, HeadChange, Op, Outcome, Rejection, Rule};
use coffer_model::order::{Decision, Order};
use coffer_model::proposal::{ClusterState, Proposal, Proposed};
use coffer_model::receipt::{Flush, Held, Receipt};
use coffer_model::retention::{PurgeParts, PurgeTarget};
use coffer_model::session::{Certificate, CertificateHash, Scope, SessionProof};
use coffer_model::share::{Release, ShareProof};
use coffer_model::signing::{Domain, PublicKey, Signature, Signer, signed_bytes};
use coffer_model::ticket::{Grant, Ticket};
use coffer_model::time::LogTime;
use coffer_model::users::UserQuery;
use ed25519_dalek::{Signer as _, SigningKey};
use serde_json::{Value, json};

/// The vectors, each tagged with the page that specifies it.
#[derive(Default)]
struct Vectors {
    page: &'static str,
    list: Vec<Value>,
}

impl Vectors {
    fn page(&mut self, page: &'static str) {
        self.page = page;
    }

    fn add(&mut self, name: &str, fields: Value) {
        let mut vector = json!({"page": self.page, "name": name});
        vector.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.list.push(vector);
    }

    /// Adds a value's encoding. Checks that it round-trips, and that one byte more or less fails to decode.
    fn encoding<T>(&mut self, name: &str, value: &T, extra: Value) -> Vec<u8>
    where
        T: borsh::BorshSerialize + BorshDeserialize + PartialEq + std::fmt::Debug,
    {
        let bytes = encode(value);
        assert_eq!(decode::<T>("vector", &bytes).as_ref(), Ok(value), "{name}");
        assert!(decode::<T>("vector", &[bytes.as_slice(), &[0]].concat()).is_err(), "{name}");
        assert!(decode::<T>("vector", &bytes[..bytes.len() - 1]).is_err(), "{name}");
        let mut fields = json!({"encoding": hex::encode(&bytes)});
        fields.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        self.add(name, fields);
        bytes
    }

    fn signature(&mut self, name: &str, key: &Key, domain: Domain, bytes: &[u8]) -> Signature {
        let signature = key.sign(domain, &cluster(), bytes);
        key.public_key().verify(domain, &cluster(), bytes, &signature).unwrap();
        self.add(
            name,
            json!({
                "seed": hex::encode(key.0.to_bytes()),
                "public_key": hex::encode(key.public_key().as_bytes()),
                "signed_bytes": hex::encode(signed_bytes(domain, &cluster(), bytes)),
                "signature": hex::encode(signature.as_bytes()),
            }),
        );
        signature
    }
}

fn to_hex(hash: &[u8]) -> String {
    hex::encode(hash)
}

fn optional(hash: Option<&[u8]>) -> Value {
    hash.map_or(Value::Null, |hash| json!(hex::encode(hash)))
}

fn build() -> Vec<Value> {
    let mut vectors = Vectors::default();
    names(&mut vectors);
    objects(&mut vectors);
    ops_page(&mut vectors);
    bundles(&mut vectors);
    manifests(&mut vectors);
    log(&mut vectors);
    sessions(&mut vectors);
    tickets_and_receipts(&mut vectors);
    descriptor_and_layout(&mut vectors);
    cluster_changes(&mut vectors);
    replacements(&mut vectors);
    answers(&mut vectors);
    vectors.list
}

/// Whether a path is in canonical form. The parser also accepts repeated slashes.
fn is_canonical(text: &str) -> bool {
    let path = text.parse::<RemotePath>();
    path.is_ok_and(|path| {
        path.to_string() == text || path.home().is_some() && format!("{path}/") == text
    })
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn formats_match_vectors() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/coffer_v1_formats.json");
    let built = json!({
        "about": "Vectors of docs/formats. All byte strings are hexadecimal.",
        "suite": SUITE,
        "cluster_id": cluster().to_string(),
        "vectors": build(),
    });
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let text = serde_json::to_string_pretty(&built).unwrap() + "\n";
        std::fs::write(&path, text).unwrap();
        return;
    }
    let expected: Value = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
    let (actual, stored) =
        (built["vectors"].as_array().unwrap(), expected["vectors"].as_array().unwrap());
    for (actual, stored) in actual.iter().zip(stored) {
        assert_eq!(actual, stored, "{} in {}", stored["name"], stored["page"]);
    }
    assert_eq!(actual.len(), stored.len());
    assert_eq!(built["cluster_id"], expected["cluster_id"]);
}

#[test]
fn vector_names_are_unique_per_page() {
    let mut names = BTreeSet::new();
    for vector in build() {
        let name = (vector["page"].to_string(), vector["name"].to_string());
        assert!(names.insert(name.clone()), "{name:?}");
    }
}

#[test]
fn non_canonical_encodings_are_rejected() {
    let object = encode(&Object::Head(file()));
    let unknown = [&[9u8], &object[1..]].concat();
    assert!(decode::<Object>("object", &unknown).is_err(), "unknown number");
    let upper_case_name = encode(&(4u8, "Alice".to_owned()));
    assert!(decode::<Object>("object", &upper_case_name).is_err(), "an invalid user name");
    let entry = encode(&Leaf::Attrs(attrs_leaf()));
    assert!(decode::<Leaf>("leaf", &[entry.as_slice(), &[0]].concat()).is_err(), "one byte more");
    let mut vault = encode(&vault_leaf());
    *vault.last_mut().unwrap() = 2;
    assert!(decode::<VaultLeaf>("vault", &vault).is_err(), "a bool that is neither 0 nor 1");
    let option = [2u8; 33];
    assert!(decode::<Option<Hash>>("option", &option).is_err(), "an option that is neither");
    let truncated_list = u32::MAX.to_le_bytes();
    assert!(decode::<Vec<u8>>("bytes", &truncated_list).is_err(), "a truncated list");
}

/// Every string literal that starts with `coffer/v1/` in this crate's sources.
fn source_domains() -> BTreeSet<String> {
    let mut pending_directories = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    let mut domains = BTreeSet::new();
    while let Some(directory) = pending_directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                pending_directories.push(path);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            let literals = text.split('"');
            domains
                .extend(literals.filter(|text| text.starts_with("coffer/v1/")).map(str::to_owned));
        }
    }
    domains
}

#[test]
fn spec_lists_every_domain() {
    let readme = std::fs::read_to_string(repository().join("docs/formats/README.md")).unwrap();
    let domains = source_domains();
    assert!(domains.len() >= 16, "{domains:?}");
    for domain in domains {
        assert!(readme.contains(&format!("`{domain}`")), "{domain} is not in the document");
    }
}

#[test]
fn spec_numbers_every_rejection() {
    let page = std::fs::read_to_string(repository().join("docs/formats/bundles.md")).unwrap();
    let op_rows = rejections().iter().map(variant).collect::<Vec<_>>();
    let bundle_rows = bundle_rejections().iter().map(variant).collect::<Vec<_>>();
    for names in [op_rows, bundle_rows] {
        for (number, name) in names.iter().enumerate() {
            let row = format!("| {number} | `{name}` |");
            assert!(page.contains(&row), "no row {row:?}");
        }
    }
    let (_, rules) = page.split_once("those of the rules too:").unwrap();
    let rules: Vec<&str> = rules.lines().skip_while(|line| !line.starts_with("| 0 |")).collect();
    for (number, rule) in Rule::ALL.iter().enumerate() {
        assert_eq!(usize::from(encode(rule)[0]), number);
        assert!(rules[number].starts_with(&format!("| {number} | ")), "no row for {rule:?}");
    }
}

#[test]
fn vector_pages_exist() {
    let pages: BTreeSet<String> =
        build().iter().map(|vector| vector["page"].as_str().unwrap().to_owned()).collect();
    for page in pages {
        assert!(repository().join("docs/formats").join(&page).exists(), "{page}");
    }
}

#[test]
fn documented_limits_match_constants() {
    let page = std::fs::read_to_string(repository().join("docs/semantics.md")).unwrap();
    let kib = |bytes: usize| format!("{} KiB", bytes >> 10);
    let mib = |bytes: usize| format!("{} MiB", bytes >> 20);
    let rows = [
        ("NAME_BYTES_MAX", coffer_model::name::NAME_BYTES_MAX.to_string()),
        ("PATH_DEPTH_MAX", coffer_model::name::PATH_DEPTH_MAX.to_string()),
        ("SLOTS_MAX", format!("2^{}", manifest::SLOTS_MAX.ilog2())),
        ("CHANGES_MAX", manifest::CHANGES_MAX.to_string()),
        ("PAGE_BYTES_MAX", kib(manifest::PAGE_BYTES_MAX)),
        ("BUNDLE_OPS_MAX", coffer_model::bundle::BUNDLE_OPS_MAX.to_string()),
        ("SUBMISSION_BYTES_MAX", mib(coffer_model::bundle::SUBMISSION_BYTES_MAX)),
        ("PAYLOAD_BYTES_MAX", kib(coffer_model::bundle::PAYLOAD_BYTES_MAX)),
        ("VAULTS_RELIED_MAX", coffer_model::bundle::VAULTS_RELIED_MAX.to_string()),
        ("NOT_AFTER_MS_MAX", format!("{} s", coffer_model::bundle::NOT_AFTER_MS_MAX / 1000)),
        ("WRAP_BYTES_MAX", format!("{} bytes", coffer_model::object::WRAP_BYTES_MAX)),
        ("VAULT_MEMBERS_MAX", coffer_model::object::VAULT_MEMBERS_MAX.to_string()),
        ("SESSION_MS_MAX", format!("{} h", coffer_model::session::SESSION_MS_MAX / 3_600_000)),
        ("PROOF_MS_MAX", format!("{} s", coffer_model::session::PROOF_MS_MAX / 1000)),
        ("CLOCK_SKEW_MS_MAX", format!("{} s", coffer_model::session::CLOCK_SKEW_MS_MAX / 1000)),
        ("TICKET_MS_MAX", format!("{} s", coffer_model::ticket::TICKET_MS_MAX / 1000)),
        ("TICKET_CHUNKS_MAX", coffer_model::ticket::TICKET_CHUNKS_MAX.to_string()),
        ("RECEIPT_LEAVES_MAX", coffer_model::receipt::RECEIPT_LEAVES_MAX.to_string()),
        ("SEALED_BYTES_MAX", coffer_model::chunk::SEALED_BYTES_MAX.to_string()),
    ];
    for (name, value) in rows {
        let row = page.lines().find(|line| line.contains(&format!("`{name}`")));
        let row = row.unwrap_or_else(|| panic!("no row for {name}")).replace(',', "");
        assert!(row.contains(&format!("| {value}")), "{name} is {value}, the table says {row}");
    }
}

#[test]
fn certificate_hash_is_domain_separated() {
    let bytes = encode(&certificate());
    let hash = CertificateHash::from_hash(Hash::of("coffer/v1/session-certificate", &bytes));
    assert_eq!(hash, certificate().hash());
    assert_ne!(*hash.as_hash(), payload_hash(&bytes));
}

/// Both kinds of proposals, signed by the one administrator of the first descriptor.
fn proposals(vectors: &mut Vectors) {
    vectors.page("proposals.md");
    let descriptor = descriptor();
    let state = ClusterState { cluster: cluster(), descriptor: &descriptor, order_number: 1 };
    let what = Decision::Quota { home: Some(home()), bytes: Some(1 << 30) };
    let order = Order { number: 2, what };
    let next = Proposed::Descriptor(Box::new(next_descriptor()));
    let user = user_name();
    for (name, mut proposal, proposed) in [
        ("descriptor", Proposal::of_descriptor(cluster(), &next_descriptor()), next),
        (
            "order",
            Proposal::of_order(cluster(), &order, Some(&user)),
            Proposed::Order { order: order.clone(), user: Some(user.clone()) },
        ),
    ] {
        proposal.sign(state, &administrator()).unwrap();
        let bytes = proposal.to_bytes();
        assert_eq!(Proposal::from_bytes(&bytes), Ok(proposal.clone()));
        assert_eq!(proposal.review(state).unwrap().proposed, proposed);
        vectors.add(&format!("proposal of a {name}"), json!({"file": hex::encode(&bytes)}));
    }
}

fn answers(vectors: &mut Vectors) {
    vectors.page("answers.md");
    let (message, session) = (payload("request"), Some(certificate().hash()));
    let hash = answer::message_hash(&message);
    let request =
        Request { nonce: [7; 16], session, since: 3, method: Method::Submit, message: hash };
    let extra = json!({"message": to_hex(&message), "hash": to_hex(request.hash().as_bytes())});
    vectors.encoding("request", &request, extra);
    let facts = vec![("since".to_owned(), "4".to_owned())];
    let refusal = Refusal { code: 9, reason: "NO_HISTORY".to_owned(), facts };
    let hash = answer::answer_hash(true, &encode(&refusal));
    vectors.encoding("refusal", &refusal, json!({"hash": to_hex(hash.as_bytes())}));
    let head = LogHead::new(5, leaf_hash(b"log"));
    let logged = Some(Logged::new(5, principal(), RequestId::from_bytes([8; 16]), &outcomes()));
    let statement = Statement {
        member: member_id(0),
        descriptor: 1,
        format: 1,
        unchecked_from: Some(member_id(1)),
        head,
        request: request.hash(),
        answer: answer::answer_hash(false, &payload("response")),
        logged,
    };
    let bytes = vectors.encoding(
        "statement",
        &statement,
        json!({"response": to_hex(&payload("response"))}),
    );
    vectors.signature("signature of the statement", &member(0), Domain::Answer, &bytes);
    let acknowledged = (member_id(0), [7u8; 16], Acknowledged::Decoy(InodeId::from_bytes([9; 16])));
    let (domain, bytes) = (Domain::Acknowledgement, encode(&acknowledged));
    vectors.signature("signature of an acknowledged decoy", &member(0), domain, &bytes);
    let signed = statement.sign(&cluster(), &member(0));
    let subjects = [Subject::Head, Subject::Write, Subject::Read { request, message }];
    let claims = subjects.map(|subject| Claim { signed: signed.clone(), subject }).to_vec();
    vectors.encoding("check", &Check { claims }, json!({}));
    let (checkpoint, key) = (Checkpoint { cluster: cluster(), head }, member(0).public_key());
    let cosignature = checkpoint.sign(&member(0));
    let verdicts = vec![
        Verdict::Unknown,
        Verdict::Absent,
        Verdict::Head { root: head.root, cosignature },
        Verdict::Write(logged),
        Verdict::Read { root: head.root, superseded_ms: 250, answer: Some(signed.answer) },
    ];
    vectors.encoding("verdicts", &verdicts, json!({}));
    let note = checkpoint.note(&[(key, cosignature)]);
    vectors.add("checkpoint", json!({"note": note, "verifier_key": checkpoint.verifier_key(&key)}));
}
