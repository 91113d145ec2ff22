//! Authorisation of queries. Users with every kind of access, who know all IDs, send every query about a shared file
//! and a private one. The test fails until a new kind of query has a row in `query_table`.

use std::collections::BTreeSet;

use bytes::Bytes;
use coffer_model::encoding::encode;
use coffer_model::id::InodeId;
use coffer_model::object::{EntryKey, Object, Role};
use coffer_proto::v1 as pb;
use coffer_proto::v1::answer::Answer;
use coffer_proto::v1::query::Query;
use prost::Message;
use tonic::Code;

use super::sharing::{People, write};
use super::*;
use crate::metadata::verify::id_bytes;

/// Who may receive an answer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Allowed {
    /// Users with read access.
    Readers,
    /// The owner of the home.
    Owner,
    /// Any user, because the answer reveals nothing about a file.
    All,
}

/// The IDs to query: a directory, a file in it, and the file's entry.
struct QueryTargets {
    home: InodeId,
    directory: InodeId,
    file: InodeId,
    name: EntryKey,
    record: Bytes,
    owner: Bytes,
}

fn query_table(targets: &QueryTargets) -> Vec<(&'static str, Allowed, Vec<Query>)> {
    let (directory, file) = (id_bytes(targets.directory), id_bytes(targets.file));
    let tag = Bytes::copy_from_slice(targets.name.tag.as_bytes());
    let objects = [
        Object::Entry(targets.name),
        Object::Head(targets.file),
        Object::Attrs(targets.file),
        Object::Attrs(targets.directory),
    ];
    let object = |object: &Object| Query::Object(pb::ObjectQuery { object: encode(object).into() });
    let want = Some(pb::Want { attrs: true, head: true, to_slot: 1, ..Default::default() });
    let (tags, dir) = (vec![tag.clone()], 0);
    let user =
        pb::UserQuery { without_keys: true, principal: targets.owner.clone(), name: String::new() };
    let walk = Query::Walk(pb::WalkQuery { directory: directory.clone(), tags, want, at: dir });
    let content = pb::ContentQuery { inode: file.clone(), version: 1, from_slot: 0, to_slot: 1 };
    let holdings = pb::HoldingsQuery { directory: directory.clone(), tag, before: None, limit: 0 };
    let trash =
        pb::TrashQuery { directory: directory.clone(), after: None, limit: 0, replaced: true };
    vec![
        ("walk", Allowed::Readers, vec![walk]),
        ("object", Allowed::Readers, objects.iter().map(object).collect()),
        (
            "retention",
            Allowed::Owner,
            vec![Query::Retention(pb::RetentionQuery {
                home: id_bytes(targets.home),
                after: Bytes::new(),
            })],
        ),
        (
            "history_size",
            Allowed::Owner,
            vec![Query::HistorySize(pb::HistorySizeQuery {
                directory: directory.clone(),
                ..Default::default()
            })],
        ),
        ("content", Allowed::Readers, vec![Query::Content(content)]),
        ("moment", Allowed::All, vec![Query::Moment(pb::MomentQuery { time_ms: u64::MAX })]),
        ("holdings", Allowed::Readers, vec![Query::Holdings(holdings)]),
        ("trash", Allowed::Readers, vec![Query::Trash(trash)]),
        // Only the caller's own requests are found.
        (
            "request",
            Allowed::All,
            vec![Query::Request(pb::RequestQuery { request: vec![7; 16].into() })],
        ),
        (
            "whereabouts",
            Allowed::Readers,
            vec![Query::Whereabouts(pb::WhereaboutsQuery { inode: file.clone() })],
        ),
        ("path", Allowed::Readers, vec![Query::Path(pb::PathQuery { inode: file.clone() })]),
        (
            "endings",
            Allowed::Readers,
            vec![Query::Endings(pb::EndingsQuery {
                entries: vec![pb::KnownEntry {
                    directory: directory.clone(),
                    leaf: targets.record.clone(),
                }],
                from: 0,
            })],
        ),
        (
            "vaults_below",
            Allowed::Readers,
            vec![Query::VaultsBelow(pb::VaultsBelowQuery { directory })],
        ),
        (
            "earlier_keys",
            Allowed::Readers,
            vec![Query::EarlierKeys(pb::EarlierKeysQuery { inode: file.clone(), before: 2 })],
        ),
        (
            "vaults",
            Allowed::Readers,
            vec![Query::Vaults(pb::VaultsQuery { without_keys: true, inode: file })],
        ),
        // Tested below: the answer is filtered to what the caller may see.
        ("shared", Allowed::All, vec![Query::Shared(pb::SharedQuery::default())]),
        // Open to all: a caller who knows an access record's hash has already seen a change signed under it.
        (
            "record",
            Allowed::All,
            vec![Query::Record(pb::RecordQuery { hash: targets.record.clone(), earlier: 0 })],
        ),
        ("user", Allowed::All, vec![Query::User(user)]),
    ]
}

/// The kinds of query in the proto definition.
fn kinds() -> BTreeSet<String> {
    let files = prost_types::FileDescriptorSet::decode(coffer_proto::DESCRIPTORS).unwrap();
    let messages = files.file.iter().flat_map(|file| &file.message_type);
    let query = messages.into_iter().find(|message| message.name() == "Query").unwrap();
    query.field.iter().map(|field| field.name().to_owned()).collect()
}

impl QueryTargets {
    async fn of(session: &Session, directory: &str, file: &str) -> Self {
        let dir = session.directory(&path(directory)).await.unwrap();
        let found = session.locate(&path(&format!("{directory}/{file}")), attrs_and_head()).await;
        let found = found.unwrap().found.unwrap();
        let record = Bytes::copy_from_slice(dir.vault.hash().as_hash().as_bytes());
        let owner = Bytes::copy_from_slice(session.principal().as_bytes());
        Self {
            home: dir.vault.home(),
            directory: dir.inode,
            file: found.inode(),
            name: found.key,
            record,
            owner,
        }
    }
}

fn is_empty(answer: &Answer) -> bool {
    match answer {
        Answer::Walk(walk) => walk.steps.is_empty(),
        Answer::Object(object) => object.leaf.is_none(),
        Answer::Holdings(holdings) => holdings.holdings.is_empty(),
        Answer::Trash(trash) => trash.items.is_empty(),
        _ => false,
    }
}

#[tokio::test]
async fn queries_require_read_access() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (reader, removed, stranger) =
        (people.join("rita").await, people.join("remy").await, people.join("sam").await);
    for directory in ["/ada/team", "/ada/private"] {
        ada.mkdir(&path(directory), false).await.unwrap();
        write(ada, &format!("{directory}/f"), b"1").await.unwrap();
    }
    for name in ["rita", "remy"] {
        people.give(ada, "/ada/team", name, Role::Reader).await;
    }
    people.take(ada, "/ada/team", "remy").await;
    let team = QueryTargets::of(ada, "/ada/team", "f").await;
    let private = QueryTargets::of(ada, "/ada/private", "f").await;
    let covered_kinds: BTreeSet<String> =
        query_table(&team).iter().map(|(kind, ..)| (*kind).to_owned()).collect();
    assert_eq!(covered_kinds, kinds(), "every query needs a row");

    let callers =
        [("owner", ada), ("reader", &reader), ("removed", &removed), ("stranger", &stranger)];
    for (folder, targets) in [("team", &team), ("private", &private)] {
        for (who, caller) in callers {
            let may_read = who == "owner" || who == "reader" && folder == "team";
            for (kind, allowed, queries) in query_table(targets) {
                for query in queries {
                    let answer = caller.connection().ask(vec![query]).await;
                    let what = format!("{kind} of {folder} by the {who}");
                    if allowed == Allowed::All
                        || who == "owner"
                        || allowed == Allowed::Readers && may_read
                    {
                        let answer = answer.unwrap_or_else(|error| panic!("{what}: {error}"));
                        assert!(kind == "trash" || !is_empty(&answer.answers[0]), "{what}");
                    } else {
                        assert!(matches!(answer, Err(ClientError::Denied { .. })), "{what}");
                    }
                }
            }
            let connection = caller.connection();
            let login = connection.login();
            let (transport, session) = (&connection.transport, &login.credentials);
            let directory = id_bytes(targets.directory);
            let list = pb::ListRequest { directory: directory.clone(), ..Default::default() };
            let versions =
                pb::ListVersionsRequest { inode: id_bytes(targets.file), ..Default::default() };
            let ticket = pb::IssueWriteTicketRequest { inode: directory, bytes: 1 };
            let answers = [
                ("List", may_read, transport.list(Some(session), list).await.err()),
                (
                    "ListVersions",
                    may_read,
                    transport.list_versions(Some(session), versions).await.err(),
                ),
                (
                    "IssueWriteTicket",
                    who == "owner",
                    transport.issue_write_ticket(Some(session), ticket).await.err(),
                ),
            ];
            for (call, is_allowed, failure) in answers {
                let code = failure.as_ref().map(tonic::Status::code);
                let expected = (!is_allowed).then_some(Code::PermissionDenied);
                assert_eq!(code, expected, "{call} of {folder} by the {who}: {failure:?}");
            }
        }
    }

    // A user's shares are listed only to that user and to their admins.
    let of = |session: &Session| Bytes::copy_from_slice(session.principal().as_bytes());
    for (who, subject, expected) in
        [(ada, of(&reader), 1), (&reader, of(ada), 0), (&stranger, of(&reader), 0)]
    {
        let query = pb::SharedQuery { principal: subject, ..Default::default() };
        let answer = who.connection().ask(vec![Query::Shared(query)]).await.unwrap();
        let Answer::Shared(shared) = &answer.answers[0] else { panic!() };
        assert_eq!(shared.shared.len(), expected);
    }
}
