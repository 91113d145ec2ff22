//! Tests of an in-process Raft group over real mutual TLS connections.

use std::collections::BTreeSet;
use std::time::Duration;

use coffer_join::volume::init_member;
use coffer_login::SetupError;
use coffer_metadata_core::{Command, Table, query};
use coffer_model::bundle::{BundleRejection, OpProof};
use coffer_model::descriptor::{Descriptor, SignedDescriptor};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{ChunkId, MemberId};
use coffer_model::log::{LogBody, LogEntry, SystemOp};
use coffer_model::op::Rejection;
use coffer_model::session::CLOCK_SKEW_MS_MAX;
use coffer_model::ticket::Ticket;
use coffer_proto::v1::admin_service_client::AdminServiceClient;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::{internal as internal_pb, v1 as pb};
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::status::{reason_of, retry_delay};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::identity::IdentityError;
use coffer_service::tls::process_id::{ProcessId, process_of_certificate};
use coffer_service::tls::read_certificates;
use coffer_simulation::copy_dir;
use tonic::{Code, Request, Status};

use self::kit::{
    Draft, Key, TEST_TIMEOUT, TestGroup, User, chunk_id, directory, eventually, member_client,
    node_id, tag, with_header,
};
use super::*;
use crate::cluster::clock::unix_ms;
use crate::cluster::group::GroupError;
use crate::cluster::member_channels::MemberChannels;
use crate::storage::codec::{decode_log_id, encode_vote};
use crate::storage::snapshot::{Header, stream};
use crate::storage::store::{Meta, View, WriteFault, all_rows};
use crate::storage::types::{LogId, StoredMembership, Vote};

mod administrators;
mod authentication;
mod catch_up;
mod failover;
mod growth;
mod integrity;
mod join;
mod kit;
mod listings;
pub(crate) mod simulation;
mod versions;
mod volumes;

fn reason(status: &Status) -> String {
    reason_of(status).map(|reason| reason.code).unwrap_or_default()
}

fn rejection(status: &Status) -> BundleRejection {
    let reason = reason_of(status).unwrap();
    assert_eq!(reason.code, "BUNDLE_REJECTED");
    decode("rejection", &hex::decode(&reason.metadata["rejection"]).unwrap()).unwrap()
}

/// The number of ticks and of other entries in the operation log.
fn ticks_and_others(store: &Arc<Store>) -> (usize, usize) {
    let entries = View::of(store).rows(Table::Log, &[], usize::MAX).unwrap();
    let is_tick = |entry: &[u8]| {
        let entry: LogEntry = decode("log entry", entry).unwrap();
        matches!(entry.body, LogBody::System(SystemOp::Tick { .. }))
    };
    let ticks = entries.iter().filter(|(_, entry)| is_tick(entry)).count();
    (ticks, entries.len() - ticks)
}

fn follower_of(leader: usize) -> usize {
    (leader + 1) % 3
}

/// Proves S3, S6 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_serves_writes_and_reads() {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    versions::settled(&group, leader).await;
    let (at_leader, at_follower) = (group.channel(leader), group.channel(follower_of(leader)));
    let alice = User::registered(&group, follower_of(leader), "alice").await;

    // A retry returns the original result.
    let draft = || Draft::default().file(alice.home, "a", &[1, 2, 3], 0);
    let submission = alice.submission(draft());
    let first = alice.send(&at_follower, submission.clone()).await;
    assert_eq!(first.0.len(), 1);
    assert!(first.0[0].is_ok());
    assert_eq!(alice.send(&at_leader, submission).await, first);
    // The same change under a new request ID conflicts.
    let again = alice.send(&at_leader, alice.submission(draft())).await;
    assert!(matches!(again.0[0], Err(Rejection::Conflict { .. })), "{again:?}");

    for channel in [&at_leader, &at_follower] {
        let read = alice.walk(channel, "a").await;
        assert_eq!(read.revision, again.1);
        let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
        let [entry] = walk.steps.as_slice() else { panic!() };
        // One op wrote the entry, attributes and head, so its proof and header appear only once.
        let proofs = read.proofs.as_ref().unwrap();
        assert_eq!((proofs.headers.len(), proofs.ops.len()), (1, 1));
        let (header, op) = (&proofs.headers[0], &proofs.ops[0]);
        assert_eq!(op.sequence + 1, first.1);
        let proof = OpProof {
            header: header.header.to_vec(),
            signature: coffer_model::signing::Signature::from_bytes(
                header.signature[..].try_into().unwrap(),
            ),
            index: u16::try_from(op.index).unwrap(),
            op: op.op.to_vec(),
            path: op.path.chunks(32).map(|hash| hash.try_into().unwrap()).collect(),
        };
        proof.verify(&group.id, |_, _| false).unwrap();
        assert!(entry.attrs.is_some() && entry.head.is_some());
        assert_eq!(entry.pages.len(), 1);
        let session = alice.proof(0);
        let keys = |id: MemberId| group.descriptor.member_key(id);
        let ticket = Ticket::verify(&entry.ticket, &group.id, &session, unix_ms(), keys).unwrap();
        assert_eq!(ticket.principal, alice.principal);
        for number in 1..=3 {
            ticket.allows_read(&chunk_id(number)).unwrap();
        }
        ticket.allows_read(&chunk_id(4)).unwrap_err();
    }

    // A missing name, and another user's directory.
    let read = alice.walk(&at_follower, "b").await;
    let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
    assert!(walk.steps.is_empty());
    let bob = User::registered(&group, leader, "bob").await;
    let foreign = bob.request(alice.walk_request("a", 0));
    let denied = directory(&at_leader).read(foreign).await.unwrap_err();
    assert_eq!((denied.code(), reason(&denied).as_str()), (Code::PermissionDenied, "DENIED"));
    // One forbidden query fails the whole batch.
    let mut mixed = bob.walk_request("a", 0);
    mixed.queries = vec![mixed.queries[0].clone(); 63];
    directory(&at_leader).read(bob.request(mixed.clone())).await.unwrap();
    mixed.queries.insert(40, alice.walk_request("a", 0).queries.remove(0));
    let denied = directory(&at_leader).read(bob.request(mixed)).await.unwrap_err();
    assert_eq!((denied.code(), reason(&denied).as_str()), (Code::PermissionDenied, "DENIED"));

    // A member that has not reached `min_revision` rejects the read.
    let behind = alice.request(alice.walk_request("a", u64::MAX));
    let behind = directory(&at_follower).read(behind).await.unwrap_err();
    assert_eq!((behind.code(), reason(&behind).as_str()), (Code::Unavailable, "BEHIND"));

    // A write ticket is charged to the inode's home.
    let ask = |bytes| {
        let inode = alice.home.as_bytes().to_vec().into();
        alice.request(pb::IssueWriteTicketRequest { inode, bytes })
    };
    let ticket = directory(&at_follower).issue_write_ticket(ask(1 << 20)).await.unwrap();
    let keys = |id: MemberId| group.descriptor.member_key(id);
    let ticket = ticket.into_inner().ticket;
    let ticket = Ticket::verify(&ticket, &group.id, &alice.proof(0), unix_ms(), keys).unwrap();
    assert_eq!(ticket.allows_write(), Ok((alice.home, 1 << 20)));
    let error = directory(&at_follower).issue_write_ticket(ask(0)).await.unwrap_err();
    assert_eq!(reason(&error), "TICKET_BYTES");
    group.stop_all().await;
}

/// Proves S9 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_pages_share_one_snapshot() {
    let mut group = TestGroup::running(1).await;
    versions::settled(&group, 0).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let mut draft = Draft::default();
    for number in 0..25 {
        draft = draft.file(alice.home, &format!("file {number}"), &[number], 0);
    }
    let (outcomes, revision) = alice.send(&channel, alice.submission(draft)).await;
    assert!(outcomes.iter().all(Result::is_ok));
    let list = async |page_size, token: &str| {
        let request = alice.request(alice.list_request(page_size, token));
        directory(&channel).list(request).await.map(tonic::Response::into_inner)
    };

    let first = list(10, "").await.unwrap();
    assert_eq!((first.entries.len(), first.revision), (10, revision));
    // Later pages exclude entries created after the listing began.
    alice.create(&channel, "later", &[]).await;
    let second = list(10, &first.next_page_token).await.unwrap();
    let third = list(10, &second.next_page_token).await.unwrap();
    assert_eq!((second.entries.len(), third.entries.len()), (10, 5));
    assert_eq!((second.revision, third.revision), (revision, revision));
    assert!(third.next_page_token.is_empty());
    let op_of = |page: &pb::ListResponse, entry: &pb::Entry| {
        let leaf = entry.entry.as_ref().unwrap();
        let op = &page.proofs.as_ref().unwrap().ops[usize::try_from(leaf.op).unwrap()];
        (op.sequence, op.index)
    };
    let mut seen = BTreeSet::new();
    for page in [&first, &second, &third] {
        for entry in &page.entries {
            assert!(seen.insert(op_of(page, entry)));
        }
        assert_eq!(page.proofs.as_ref().unwrap().headers.len(), 1);
    }
    assert_eq!(seen.len(), 25);
    // A page can be requested again, and a new listing includes the new entry.
    assert_eq!(list(10, &first.next_page_token).await.unwrap().entries.len(), 10);
    assert_eq!(list(100, "").await.unwrap().entries.len(), 26);

    // Tokens are parsed strictly and bound to one listing.
    let token = &first.next_page_token;
    let other_listing =
        alice.request(pb::ListRequest { deleted: true, ..alice.list_request(10, token) });
    let other_listing = directory(&channel).list(other_listing).await.unwrap_err();
    assert_eq!(reason(&other_listing), "PAGE_TOKEN");
    let bob = User::registered(&group, 0, "bob").await;
    let mut stolen = alice.list_request(10, token);
    stolen.directory = bob.home.as_bytes().to_vec().into();
    let stolen = directory(&channel).list(bob.request(stolen)).await.unwrap_err();
    assert_eq!((stolen.code(), reason(&stolen).as_str()), (Code::InvalidArgument, "PAGE_TOKEN"));
    assert_eq!(reason(&list(10, "rubbish").await.unwrap_err()), "PAGE_TOKEN");
    assert_eq!(reason(&list(1001, "").await.unwrap_err()), "PAGE_SIZE");

    // Versions come newest first.
    let inode = kit::inode(&format!("{}/file 1", alice.home));
    let versions = alice.request(pb::ListVersionsRequest {
        inode: inode.as_bytes().to_vec().into(),
        ..pb::ListVersionsRequest::default()
    });
    let versions = directory(&channel).list_versions(versions).await.unwrap().into_inner();
    assert_eq!(versions.versions.len(), 1);
    assert!(versions.next_page_token.is_empty() && versions.versions[0].log_time_ms > 0);

    // A restart discards the listing's snapshot.
    group.crash(0).await;
    group.start(0).await.unwrap();
    let gone = loop {
        let status = list(10, token).await.unwrap_err();
        if status.code() != Code::Unavailable {
            break status;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!((gone.code(), reason(&gone).as_str()), (Code::Aborted, "SNAPSHOT_GONE"));
    group.stop_all().await;
}

/// Each bundle creates two names; a read of both must never see only one.
/// Proves S8 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_queries_share_one_snapshot() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let writes = async {
        for number in 0..30 {
            let draft = Draft::default();
            let draft = draft.file(alice.home, &format!("left {number}"), &[], 0);
            let draft = draft.file(alice.home, &format!("right {number}"), &[], 0);
            let (outcomes, _) = alice.send(&channel, alice.submission(draft)).await;
            assert!(outcomes.iter().all(Result::is_ok));
        }
    };
    let reads = async {
        for number in 0..30 {
            loop {
                let mut both = alice.walk_request(&format!("left {number}"), 0);
                both.queries.extend(alice.walk_request(&format!("right {number}"), 0).queries);
                let answer = directory(&channel).read(alice.request(both)).await.unwrap();
                let found: Vec<bool> = answer
                    .into_inner()
                    .answers
                    .iter()
                    .map(|answer| match &answer.answer {
                        Some(pb::answer::Answer::Walk(walk)) => !walk.steps.is_empty(),
                        other => panic!("{other:?}"),
                    })
                    .collect();
                assert_eq!(found[0], found[1], "half a bundle");
                if found[0] {
                    break;
                }
            }
        }
    };
    tokio::join!(writes, reads);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_reads_are_paged_or_rejected() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    for round in 0..3 {
        let mut draft = Draft::default();
        for number in 0..40 {
            draft = draft.file(alice.home, &format!("{round} {number}"), &[], 60 << 10);
        }
        let (outcomes, _) = alice.send(&channel, alice.submission(draft)).await;
        assert!(outcomes.iter().all(Result::is_ok));
    }
    let (mut token, mut pages, mut entries) = (String::new(), 0, 0);
    loop {
        let request = alice.request(alice.list_request(1000, &token));
        let page = directory(&channel).list(request).await.unwrap().into_inner();
        pages += 1;
        entries += page.entries.len();
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!((pages, entries), (2, 120));
    let one = alice.walk_request("0 1", 0).queries.remove(0);
    let request = pb::ReadRequest { queries: vec![one.clone(); 64], min_revision: 0 };
    let answer = directory(&channel).read(alice.request(request)).await.unwrap();
    assert_eq!(answer.into_inner().answers.len(), 64);
    for (queries, expected) in [(vec![], "QUERIES"), (vec![one; 65], "QUERIES")] {
        let request = alice.request(pb::ReadRequest { queries, min_revision: 0 });
        assert_eq!(reason(&directory(&channel).read(request).await.unwrap_err()), expected);
    }
    let mut wide = alice.walk_request("0 1", 0);
    let Some(pb::query::Query::Walk(walk)) = &mut wide.queries[0].query else { panic!() };
    walk.want = Some(pb::Want { to_slot: 1025, ..pb::Want::default() });
    let error = directory(&channel).read(alice.request(wide)).await.unwrap_err();
    assert_eq!(reason(&error), "SLOT_RANGE");
    group.stop_all().await;
}

/// Files created through the leader are immediately visible on followers. The audit logs show that the followers served
/// the reads themselves.
/// Proves S6 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reads_are_linearisable() {
    let mut group = TestGroup::prepared(3).await;
    let audit_log = |number: usize| group.dir.path().join(format!("audit-{number}"));
    let logs: Vec<_> = (0..3).map(audit_log).collect();
    for (config, log) in group.configs.iter_mut().zip(&logs) {
        config.audit_log = Some(log.clone());
    }
    for number in 0..3 {
        group.start(number).await.unwrap();
    }
    let leader = group.leader().await;
    let alice = User::registered(&group, leader, "alice").await;
    for round in 0..20 {
        let name = format!("file {round}");
        let revision = alice.create(&group.channel(leader), &name, &[round]).await;
        for follower in (0..3).filter(|number| *number != leader) {
            let read = alice.walk(&group.channel(follower), &name).await;
            assert!(read.revision >= revision);
            let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
            assert_eq!(walk.steps.len(), 1, "{name} at member {follower}");
        }
    }
    assert_eq!(group.leader().await, leader, "the leader changed, which invalidates the test");
    group.stop_all().await;
    let reads = |number: usize| {
        let text = std::fs::read_to_string(&logs[number]).unwrap();
        text.lines().filter(|line| line.contains("DirectoryService/Read\"")).count()
    };
    for number in 0..3 {
        assert_eq!(reads(number), if number == leader { 0 } else { 20 }, "member {number}");
    }
    let text = std::fs::read_to_string(&logs[leader]).unwrap();
    let submits: Vec<&str> =
        text.lines().filter(|line| line.contains("\"action\":\"create\"")).collect();
    assert_eq!(submits.len(), 20);
    assert!(submits.iter().all(|line| line.contains(&alice.principal.to_string())), "{text}");
}

/// A group of three whose followers have crashed, with a channel to the leader and a registered user.
async fn isolated_leader() -> (TestGroup, usize, Channel, User) {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    let channel = group.channel(leader);
    let alice = User::registered(&group, leader, "alice").await;
    for other in (0..3).filter(|other| *other != leader) {
        group.crash(other).await;
    }
    (group, leader, channel, alice)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_nodes_report_and_read_feed() {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    let follower = follower_of(leader);
    let alice = User::registered(&group, leader, "alice").await;
    let chunks: Vec<u64> = (0..100).collect();
    alice.create(&group.channel(leader), "big", &chunks).await;

    for node in 0..2 {
        let channel = group.node_channel(follower, node);
        let client_address = format!("node-{node}.example:7444");
        let report = group.report(node, 1, &format!("node-{node}:7443"));
        let report = internal_pb::ReportNodeRequest { client_address, ..report };
        let answer =
            eventually(async || member_client(channel.clone()).report_node(report.clone()).await);
        let answer = answer.await.into_inner();
        assert!(!answer.layout.is_empty() && answer.log_time_ms > 0);
        assert_eq!(answer.nodes.len(), node + 1);
        assert!(answer.nodes.iter().all(|node| node.reachable));
    }
    let status = ClusterServiceClient::new(group.channel(follower))
        .get_status(pb::GetStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let nodes: Vec<_> = status
        .nodes
        .iter()
        .map(|node| (node.address.as_str(), node.reachable, node.used_bytes, node.missing_chunks))
        .collect();
    assert_eq!(
        nodes,
        [("node-0:7443", true, 7, 1), ("node-1:7443", true, 7, 1), ("", false, 0, 0)]
    );
    let for_clients: Vec<_> =
        status.nodes.iter().map(|node| node.client_address.as_str()).collect();
    assert_eq!(for_clients, ["node-0.example:7444", "node-1.example:7444", ""]);
    assert_eq!(status.members.len(), 3);
    assert!(status.members.iter().all(|member| member.reachable));

    // An unchanged report is not logged; a stale one is rejected.
    versions::settled(&group, leader).await;
    let status = ClusterServiceClient::new(group.channel(leader))
        .get_status(pb::GetStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let revision = status.revision;
    let channel = group.node_channel(leader, 0);
    let report = async |report| member_client(channel.clone()).report_node(report).await;
    report(group.report(0, 2, "node-0:7443")).await.unwrap();
    let stale = report(group.report(0, 1, "elsewhere:7443")).await.unwrap_err();
    assert_eq!(reason(&stale), "STALE_REPORT");
    let other = report(group.report(1, 9, "node-1:7443")).await.unwrap_err();
    assert_eq!((other.code(), reason(&other).as_str()), (Code::PermissionDenied, "NOT_YOURS"));
    let mut forged = group.report(0, 9, "node-0:7443");
    forged.signature = vec![0; 64].into();
    assert_eq!(report(forged).await.unwrap_err().code(), Code::PermissionDenied);
    let status = ClusterServiceClient::new(group.channel(leader))
        .get_status(pb::GetStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(status.revision, revision);

    // With three nodes, each node's feed lists every chunk once, across pages.
    let channel = group.node_channel(follower, 0);
    let feed = async |after, limit| {
        let node_id = node_id(0).as_bytes().to_vec().into();
        let request = internal_pb::ReadFeedRequest { node_id, after, limit, sessions: Vec::new() };
        member_client(channel.clone()).read_feed(request).await.unwrap().into_inner()
    };
    let (mut seen, mut after) = (BTreeSet::new(), 0);
    loop {
        let step = feed(after, 30).await;
        for row in &step.rows {
            assert_eq!(row.length, 1000);
            assert!(seen.insert(ChunkId::try_from(&row.chunk_id[..]).unwrap()));
        }
        after = step.next;
        if !step.more {
            break;
        }
    }
    assert_eq!(seen, chunks.iter().map(|number| chunk_id(*number)).collect());
    let node_one = internal_pb::ReadFeedRequest {
        node_id: node_id(1).as_bytes().to_vec().into(),
        after: 0,
        limit: 1,
        sessions: Vec::new(),
    };
    let other = member_client(channel.clone()).read_feed(node_one).await.unwrap_err();
    assert_eq!(reason(&other), "NOT_YOURS");

    // The feed also reports ended sessions. Alice's is open; a mismatched key or certificate counts as ended.
    let session = |certificate: &[u8], key: &[u8]| internal_pb::ServedSession {
        certificate: certificate.to_vec().into(),
        key: key.to_vec().into(),
    };
    let certificate = alice.certificate.hash();
    let (certificate, key) = (certificate.as_hash().as_bytes(), alice.certificate.key.as_bytes());
    let sessions =
        vec![session(certificate, key), session(certificate, &[1; 32]), session(&[1; 32], key)];
    let ended = async |sessions| {
        let node_id = node_id(0).as_bytes().to_vec().into();
        let request = internal_pb::ReadFeedRequest { node_id, after: 0, limit: 1, sessions };
        let answer = member_client(channel.clone()).read_feed(request).await;
        answer.map(|answer| answer.into_inner().ended_sessions)
    };
    assert_eq!(ended(sessions.clone()).await.unwrap(), [1, 2]);
    let malformed = ended(vec![session(&[1; 31], key)]).await.unwrap_err();
    assert_eq!(reason(&malformed), "MALFORMED");
    alice.close(&group.channel(leader)).await;
    assert_eq!(ended(sessions).await.unwrap(), [0, 1, 2]);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_rejects_locked_or_foreign_volume() {
    let mut group = TestGroup::running(1).await;
    group.leader().await;

    // The volume is locked.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let locked = Running::start(
        group.configs[0].clone(),
        LogPolicy::STANDARD,
        ListenSocket::Listening(listener),
    )
    .await
    .err()
    .unwrap();
    assert!(matches!(locked, MemberError::Identity(IdentityError::Locked { .. })), "{locked}");
    group.stop_all().await;

    // Another cluster's descriptor.
    let other = TestGroup::prepared(1).await;
    let foreign = Config {
        descriptor: other.configs[0].descriptor.clone(),
        layout: other.configs[0].layout.clone(),
        ..group.configs[0].clone()
    };
    let error = startup_error(foreign).await;
    assert!(matches!(error, MemberError::Identity(IdentityError::ForeignVolume { .. })), "{error}");

    // Rejects a new volume with another member's certificate, then a volume that is not in the descriptor.
    let stranger = Config { data_dir: group.dir.path().join("new"), ..group.configs[0].clone() };
    let error = startup_error(stranger).await;
    assert!(matches!(error, MemberError::Certificate { .. }), "{error}");
    let data_dir = group.dir.path().join("other");
    let identity = ProcessIdentity::load_or_create(&data_dir, ROLE, None).unwrap();
    let tls = group.authority.issue_into(&group.dir.path().join("x"), &[], identity.process_id());
    drop(identity);
    let stranger = Config { data_dir, tls: tls.unwrap(), ..group.configs[0].clone() };
    let error = startup_error(stranger).await;
    assert!(matches!(error, MemberError::Group(GroupError::NotAMember { .. })), "{error}");

    // Rejects a missing store, then another member's store under this member's identity.
    let mixed = group.dir.path().join("mixed");
    copy_dir(&group.configs[0].data_dir, &mixed);
    std::fs::remove_dir_all(mixed.join("raft")).unwrap();
    let lost = Config { data_dir: mixed.clone(), ..group.configs[0].clone() };
    let error = startup_error(lost.clone()).await;
    assert!(matches!(error, MemberError::StoreLost { .. }), "{error}");
    let stranger = MemberId::from_u64(1);
    drop(Store::open(&mixed.join("raft"), &group.id, stranger).unwrap());
    let error = startup_error(lost).await;
    assert!(matches!(error, MemberError::Store(StoreError::Foreign { .. })), "{error}");

    // A world-readable login secret.
    use std::os::unix::fs::PermissionsExt;
    let world_readable = std::fs::Permissions::from_mode(0o644);
    std::fs::set_permissions(&group.configs[0].opaque_setup, world_readable).unwrap();
    let error = startup_error(group.configs[0].clone()).await;
    assert!(matches!(error, MemberError::Setup(SetupError::Exposed { .. })), "{error}");
}

async fn startup_error(config: Config) -> MemberError {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    Running::start(config, LogPolicy::STANDARD, ListenSocket::Listening(listener))
        .await
        .err()
        .unwrap()
}

/// A member whose disk write fails exits without acknowledging, and recovers at restart, whether or not the write
/// reached the disk.
/// Proves S22 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_failure_stops_member_and_restart_recovers() {
    for fault in [WriteFault::FailsBeforeWrite, WriteFault::FailsAfterWrite] {
        let mut group = TestGroup::running(1).await;
        let channel = group.channel(0);
        let alice = User::registered(&group, 0, "alice").await;
        let before = alice.create(&channel, "before", &[]).await;
        let member = group.members[0].take().unwrap();
        *member.store.fault.lock() = Some(fault);
        let submission = alice.submission(Draft::default().file(alice.home, "lost", &[], 0));
        let request = alice.request(pb::SubmitRequest { submission: submission.clone().into() });
        let shutdown = Shutdown::new();
        let mut calls = directory(&channel);
        let (ended, answered) = tokio::join!(member.until(&shutdown), calls.submit(request));
        let ended = ended.unwrap_err();
        assert!(matches!(ended, MemberError::Store(StoreError::Poisoned(_))), "{ended}");
        answered.unwrap_err();

        group.start(0).await.unwrap();
        // The retry succeeds once, whatever happened to the first attempt.
        let (outcomes, revision) = alice.send(&channel, submission).await;
        assert!(outcomes[0].is_ok() && revision > before);
        let read = alice.walk(&channel, "lost").await;
        let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
        assert_eq!(walk.steps.len(), 1);
        group.stop_all().await;
    }
}

/// Concurrent submissions share Raft entries, and each gets its own result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_submissions_are_batched() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let raft = group.members[0].as_ref().unwrap().raft.clone();
    let before = raft.metrics().borrow().last_log_index.unwrap();
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..200u64 {
        let name = format!("file {number}");
        // One submission in ten races with its predecessor for the same name.
        let draft =
            Draft::default().file(alice.home, &format!("file {}", number / 10 * 10), &[], 0);
        let unique = Draft::default().file(alice.home, &name, &[], 0);
        let draft = if number % 10 == 1 { draft } else { unique };
        let request =
            alice.request(pb::SubmitRequest { submission: alice.submission(draft).into() });
        let mut client = directory(&channel);
        calls.spawn(async move { client.submit(request).await.unwrap().into_inner() });
    }
    let (mut succeeded, mut revisions) = (0, BTreeSet::new());
    while let Some(answer) = calls.join_next().await {
        let answer = answer.unwrap();
        let outcomes: coffer_model::bundle::Outcomes =
            decode("outcomes", &answer.outcomes).unwrap();
        succeeded += usize::from(outcomes[0].is_ok());
        assert!(revisions.insert(answer.revision));
    }
    assert_eq!(succeeded, 180);
    let entries = raft.metrics().borrow().last_log_index.unwrap() - before;
    assert!(entries < 150, "200 submissions took {entries} entries");
    group.stop_all().await;
}

/// Truncates after 100 entries and checks often. Keeps more entries than a busy machine appends during a snapshot
/// transfer, which would otherwise need repeating.
const SHORT_LOG: LogPolicy = LogPolicy {
    entries_max: 100,
    bytes_max: 100 << 20,
    kept_entries: 60,
    kept_bytes: 50 << 20,
    check_interval: Duration::from_millis(20),
};

/// Polls until `done` returns true.
async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let waiting = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap_or_else(|_| panic!("{what}"));
}

impl TestGroup {
    fn running_member(&self, number: usize) -> &Running {
        self.members[number].as_ref().unwrap()
    }

    /// The first unpurged index of a member's log.
    fn first_log_index(&self, number: usize) -> u64 {
        let metrics = self.running_member(number).raft.metrics().borrow().clone();
        metrics.purged.map_or(0, |purged| purged.index + 1)
    }

    /// Creates files until a member's log is truncated beyond `index`.
    async fn fill_until_truncated(
        &self,
        user: &User,
        number: usize,
        index: u64,
        label: &str,
    ) -> u64 {
        let (channel, mut count, mut revision) = (self.channel(number), 0, 0);
        // Chunk IDs unique to this call.
        let first = label.bytes().map(u64::from).sum::<u64>() * 1000;
        while self.first_log_index(number) <= index {
            revision = user.create(&channel, &format!("{label} {count}"), &[first + count]).await;
            count += 1;
            assert!(count < 1000, "the log was not truncated");
        }
        revision
    }

    /// Waits until two members have applied the same entries, and compares all their rows.
    async fn assert_same_state(&self, left: usize, right: usize) {
        let view = |number: usize| View::of(&self.running_member(number).store);
        let applied = |view: &View| view.meta(Meta::Applied, decode_log_id).unwrap().flatten();
        let compared = async {
            loop {
                // Ticks may be applied in the meantime.
                let (left, right) = (view(left), view(right));
                if applied(&left) == applied(&right) {
                    let (left, right) = (all_rows(&left), all_rows(&right));
                    let differs = left.iter().zip(&right).find(|(left, right)| left != right);
                    assert!(left == right, "the members differ: {differs:?}");
                    assert!(left.len() > 20);
                    return;
                }
                drop((left, right));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, compared).await.unwrap();
    }

    async fn assert_has(&self, user: &User, number: usize, name: &str) {
        let read = user.walk(&self.channel(number), name).await;
        let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
        assert_eq!(walk.steps.len(), 1, "{name} at member {number}");
    }
}

#[test]
fn member_id_is_prefix_of_volume_id() {
    let dir = tempfile::tempdir().unwrap();
    let (id, key) = init_member(dir.path()).unwrap();
    assert_eq!(init_member(dir.path()).unwrap(), (id, key));
    let identity = ProcessIdentity::load_or_create(dir.path(), ROLE, None).unwrap();
    assert_eq!(id.as_u64().to_le_bytes(), identity.id()[..8]);
    // Exercises the test helpers.
    assert_eq!(encode(&tag("x")).len(), 32);
    let _ = Key::of("x");
}
