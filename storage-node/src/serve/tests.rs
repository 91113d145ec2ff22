//! Tests of authorisation, limits and errors, calling the services directly.

use coffer_model::chunk::ShardKey;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, InodeId, MemberId, PrincipalId};
use coffer_model::layout::Layout;
use coffer_model::session::{CertificateHash, PROOF_HEADER, SessionProof};
use coffer_model::signing::{Domain, Signer};
use coffer_model::ticket::{Grant, Ticket};
use coffer_service::grpc::status::reason_of;
use coffer_service::observe::metrics::Metrics;
use tempfile::TempDir;
use tonic::metadata::MetadataValue;

use super::*;
use crate::clock::{HOLD_MS, now_unix_ms};
use crate::kit::{self, CLUSTER, Key, NODE, Opened, START, checked, chunk, ids};
use crate::store::Sizes;
use crate::store::platter::{Fault, Platter};

const MEMBER: MemberId = MemberId::from_u64(7);
const MIB: usize = 1 << 20;

fn member() -> Key {
    Key::of(7)
}

fn session() -> Key {
    Key::of(0x5e)
}

/// A node's services on an in-memory disk. Field order closes the store after the services drop it.
struct Fixture {
    service: Service<Platter>,
    platter: Platter,
    opened: Opened<Platter>,
    _index: TempDir,
}

impl Fixture {
    /// A node that knows log time.
    fn new() -> Self {
        let fixture = Self::without_time();
        fixture.service.0.clock.learn(START);
        fixture
    }

    fn without_time() -> Self {
        Self::with_capacity(u64::MAX)
    }

    fn with_capacity(capacity_bytes: u64) -> Self {
        let (platter, index) = (Platter::default(), tempfile::tempdir().unwrap());
        let sizes = Sizes { segment_bytes: 8 << 20, hold_ms: HOLD_MS, capacity_bytes };
        let opened =
            kit::open_with(NODE, platter.clone(), &index.path().join("index"), sizes).unwrap();
        let descriptor = kit::descriptor(
            vec![kit::member(MEMBER, &member(), "127.0.0.1:1")],
            vec![kit::storage_node(NODE, Key::of_node().public_key())],
        );
        let cluster = kit::cluster(index.path(), descriptor);
        let clock = Arc::new(LogClock::new(HOLD_MS));
        let served = ServiceState::new(opened.store.clone(), clock, cluster, Arc::default(), NODE);
        let metrics = Metrics::new("storage", [], []).unwrap();
        let (gateways, _) = Callers::both(&metrics).unwrap();
        let service = Service(Arc::new(served), gateways);
        Self { service, platter, opened, _index: index }
    }

    async fn put(&self, ticket: Vec<u8>, chunks: Vec<Bytes>) -> Result<Vec<pb::Stored>, Status> {
        self.put_with_layout(0, ticket, chunks).await
    }

    /// Puts chunks with the given layout version.
    async fn put_with_layout(
        &self,
        layout_version: u64,
        ticket: Vec<u8>,
        chunks: Vec<Bytes>,
    ) -> Result<Vec<pb::Stored>, Status> {
        let message = pb::PutChunksRequest { ticket: ticket.into(), chunks, layout_version };
        let response = self.service.put_chunks(with_proof(message, &proof())).await?;
        Ok(response.into_inner().stored)
    }

    async fn get(&self, ticket: Vec<u8>, ids: &[ChunkId]) -> Result<Vec<pb::Fetched>, Status> {
        let message = pb::GetChunksRequest { ticket: ticket.into(), chunk_ids: as_bytes(ids) };
        let response = self.service.get_chunks(with_proof(message, &proof())).await?;
        Ok(response.into_inner().fetched)
    }

    async fn renew(&self, ticket: Vec<u8>, ids: &[ChunkId]) -> Result<Vec<pb::Stored>, Status> {
        let message = pb::RenewReceiptsRequest { ticket: ticket.into(), chunk_ids: as_bytes(ids) };
        let response = self.service.renew_receipts(with_proof(message, &proof())).await?;
        Ok(response.into_inner().stored)
    }
}

fn as_bytes(ids: &[ChunkId]) -> Vec<Bytes> {
    ids.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect()
}

fn bytes(chunks: &[SealedChunk<Bytes>]) -> Vec<Bytes> {
    chunks.iter().map(|chunk| chunk.bytes().clone()).collect()
}

fn proof() -> SessionProof {
    SessionProof {
        audience: CLUSTER,
        certificate: CertificateHash::from_hash(Hash::of("a test", b"")),
        key: session().public_key(),
        expires_unix_ms: now_unix_ms() + 30_000,
    }
}

fn with_header<T>(message: T, header: &[u8]) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin(PROOF_HEADER, MetadataValue::from_bytes(header));
    request
}

fn with_proof<T>(message: T, proof: &SessionProof) -> Request<T> {
    with_header(message, &proof.sign(&session()))
}

fn ticket(grant: Grant) -> Ticket {
    Ticket {
        cluster: CLUSTER,
        member: MEMBER,
        principal: PrincipalId::from_bytes([1; 16]),
        session: session().public_key(),
        grant,
        expires_unix_ms: now_unix_ms() + 30_000,
    }
}

fn write_ticket(bytes_max: usize) -> Ticket {
    let home = InodeId::from_bytes([2; 16]);
    ticket(Grant::Write { home, bytes_max: bytes_max as u64 })
}

fn read_ticket(ids: &[ChunkId]) -> Ticket {
    let mut chunks = ids.to_vec();
    chunks.sort_unstable();
    ticket(Grant::Read { chunks })
}

fn write() -> Vec<u8> {
    write_ticket(64 * MIB).sign(&member())
}

fn read(ids: &[ChunkId]) -> Vec<u8> {
    read_ticket(ids).sign(&member())
}

/// The status code and reason of an error.
#[track_caller]
fn refusal<T>(response: Result<T, Status>) -> (Code, Option<String>) {
    let Err(status) = response else { panic!("it was not refused") };
    (status.code(), reason_of(&status).map(|reason| reason.code))
}

#[track_caller]
fn assert_refused<T>(response: Result<T, Status>, code: Code, reason: &str) {
    assert_eq!(refusal(response), (code, Some(reason.to_owned())));
}

#[tokio::test]
async fn chunks_are_put_read_and_renewed() {
    let fixture = Fixture::new();
    let chunks: Vec<_> = (0..5).map(|at| chunk(at, 1000)).collect();
    let absent = chunk(9, 10).id();
    let stored = fixture.put(write(), bytes(&chunks)).await.unwrap();
    for (chunk, stored) in chunks.iter().zip(&stored) {
        assert_eq!(&stored.chunk_id[..], chunk.id().as_bytes());
        let [receipt] = &stored.receipts[..] else { panic!("one receipt of one node") };
        let receipt = checked(receipt);
        assert_eq!(receipt.held.shard.chunk, chunk.id());
        let kept_ms = receipt.held.keep_until.unix_ms() - START.unix_ms();
        // An hour of log time, plus the little that has passed.
        assert!((HOLD_MS..HOLD_MS + 60_000).contains(&kept_ms), "{kept_ms}");
    }
    let mut ids = ids(&chunks);
    ids.push(absent);
    let fetched = fixture.get(read(&ids), &ids).await.unwrap();
    let data: Vec<Bytes> = fetched.iter().map(|fetched| fetched.data.clone()).collect();
    let mut expected = bytes(&chunks);
    expected.push(Bytes::new());
    assert_eq!(data, expected);
    let renewed = fixture.renew(write(), &ids).await.unwrap();
    let receipts: Vec<usize> = renewed.iter().map(|stored| stored.receipts.len()).collect();
    assert_eq!(receipts, [1, 1, 1, 1, 1, 0]);
}

#[tokio::test]
async fn invalid_ticket_is_rejected_with_reason() {
    let fixture = Fixture::new();
    let now = now_unix_ms();
    let stranger = Key::of(8);
    let good = || write_ticket(MIB);
    let other = ClusterId::from_bytes([9; 32]);
    let in_domain = |domain| {
        let content = encode(&good());
        let signature = member().sign(domain, &CLUSTER, &content);
        encode(&(content, signature))
    };
    let rows: Vec<(&str, Vec<u8>, &str)> = vec![
        ("signed by a key that is no member", good().sign(&stranger), "TICKET_FORGED"),
        ("signed by a storage node", good().sign(&Key::of_node()), "TICKET_FORGED"),
        (
            "of a member nobody named",
            Ticket { member: MemberId::from_u64(8), ..good() }.sign(&stranger),
            "TICKET_FORGED",
        ),
        ("signed for another purpose", in_domain(Domain::NodeReport), "TICKET_FORGED"),
        ("no ticket at all", b"let me in".to_vec(), "TICKET_FORGED"),
        ("nothing", Vec::new(), "TICKET_FORGED"),
        (
            "for another cluster",
            Ticket { cluster: other, ..good() }.sign(&member()),
            "TICKET_FOREIGN",
        ),
        (
            "for another session",
            Ticket { session: stranger.public_key(), ..good() }.sign(&member()),
            "TICKET_FOREIGN",
        ),
        (
            "expired",
            Ticket { expires_unix_ms: now - 130_000, ..good() }.sign(&member()),
            "TICKET_EXPIRED",
        ),
        (
            "good for too long",
            Ticket { expires_unix_ms: now + 300_000, ..good() }.sign(&member()),
            "TICKET_EXPIRED",
        ),
        ("for reading", read(&[chunk(1, 10).id()]), "TICKET_NOT_ALLOWED"),
    ];
    for (case, ticket, reason) in rows {
        let response = fixture.put(ticket.clone(), bytes(&[chunk(1, 10)])).await;
        let expected = (Code::PermissionDenied, Some(reason.to_owned()));
        assert_eq!(refusal(response), expected, "{case}");
        assert_eq!(refusal(fixture.renew(ticket, &[]).await), expected, "{case}");
    }
    assert_eq!(fixture.opened.store.totals().shards, 0);
    // Up to two minutes of clock skew are tolerated.
    let recently_expired = Ticket { expires_unix_ms: now - 60_000, ..good() }.sign(&member());
    fixture.put(recently_expired, bytes(&[chunk(1, 10)])).await.unwrap();
}

#[tokio::test]
async fn any_byte_change_invalidates_ticket() {
    let fixture = Fixture::new();
    let good = write_ticket(MIB).sign(&member());
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 1;
        let response = fixture.put(changed, bytes(&[chunk(1, 10)])).await;
        assert_eq!(response.err().map(|it| it.code()), Some(Code::PermissionDenied), "byte {at}");
    }
    fixture.put(good, bytes(&[chunk(1, 10)])).await.unwrap();
}

#[tokio::test]
async fn cached_ticket_stays_bound_to_session() {
    let fixture = Fixture::new();
    let ticket = write();
    fixture.put(ticket.clone(), bytes(&[chunk(1, 10)])).await.unwrap();
    let thief = Key::of(9);
    let proof = SessionProof { key: thief.public_key(), ..proof() }.sign(&thief);
    let message = pb::PutChunksRequest {
        ticket: ticket.into(),
        chunks: bytes(&[chunk(2, 10)]),
        layout_version: 0,
    };
    let response = fixture.service.put_chunks(with_header(message, &proof)).await;
    assert_refused(response, Code::PermissionDenied, "TICKET_FOREIGN");
}

#[tokio::test]
async fn invalid_session_proof_is_rejected() {
    let fixture = Fixture::new();
    let now = now_unix_ms();
    let id = chunk(1, 10).id();
    let message =
        || pb::GetChunksRequest { ticket: read(&[id]).into(), chunk_ids: as_bytes(&[id]) };
    let rows = [
        proof().sign(&Key::of(1)),
        SessionProof { audience: ClusterId::from_bytes([9; 32]), ..proof() }.sign(&session()),
        SessionProof { expires_unix_ms: now - 130_000, ..proof() }.sign(&session()),
        SessionProof { expires_unix_ms: now + 300_000, ..proof() }.sign(&session()),
        b"it is me".to_vec(),
    ];
    let mut requests: Vec<_> = rows.iter().map(|header| with_header(message(), header)).collect();
    requests.push(Request::new(message()));
    for (index, request) in requests.into_iter().enumerate() {
        let response = fixture.service.get_chunks(request).await;
        let is_expired = [2, 3].contains(&index);
        let expected = if is_expired { "SESSION_PROOF_EXPIRED" } else { "SESSION_PROOF_INVALID" };
        assert_refused(response, Code::Unauthenticated, expected);
    }
    fixture.service.get_chunks(with_proof(message(), &proof())).await.unwrap();
}

#[tokio::test]
async fn reads_need_ticket_for_each_chunk() {
    let fixture = Fixture::new();
    let (a, b) = (chunk(1, 10), chunk(2, 10));
    fixture.put(write(), bytes(&[a.clone(), b.clone()])).await.unwrap();
    let denied = Code::PermissionDenied;
    let only_a = read(&[a.id()]);
    fixture.get(only_a.clone(), &[a.id()]).await.unwrap();
    assert_refused(fixture.get(only_a, &[a.id(), b.id()]).await, denied, "TICKET_NOT_ALLOWED");
    assert_refused(fixture.get(write(), &[a.id()]).await, denied, "TICKET_NOT_ALLOWED");
}

#[tokio::test]
async fn write_ticket_enforces_byte_allowance() {
    let fixture = Fixture::new();
    let ticket = write_ticket(1000).sign(&member());
    fixture.put(ticket.clone(), bytes(&[chunk(1, 600)])).await.unwrap();
    let denied = Code::PermissionDenied;
    let too_much = fixture.put(ticket.clone(), bytes(&[chunk(2, 401)])).await;
    assert_refused(too_much, denied, "TICKET_BUDGET");
    // Rejected bytes are not charged.
    fixture.put(ticket.clone(), bytes(&[chunk(3, 400)])).await.unwrap();
    assert_refused(
        fixture.put(ticket.clone(), bytes(&[chunk(4, 1)])).await,
        denied,
        "TICKET_BUDGET",
    );
    fixture.renew(ticket, &[chunk(1, 600).id()]).await.unwrap();
    assert_eq!(fixture.opened.store.totals().bytes, 1000);
}

#[tokio::test]
async fn request_limits_are_enforced() {
    let fixture = Fixture::new();
    let invalid = Code::InvalidArgument;
    let many: Vec<_> = (0..=CHUNKS_PER_CALL as u64).map(|at| chunk(at, 1)).collect();
    assert_refused(fixture.put(write(), bytes(&many)).await, invalid, "TOO_MANY_CHUNKS");
    let large_batch: Vec<_> = (0..6).map(|at| chunk(at, MIB)).collect();
    assert_refused(fixture.put(write(), bytes(&large_batch)).await, invalid, "TOO_MANY_CHUNKS");
    let large = vec![Bytes::from(vec![0; SEALED_BYTES_MAX + 1])];
    assert_refused(fixture.put(write(), large).await, invalid, "CHUNK_TOO_LARGE");
    // An empty chunk would be indistinguishable from an absent one.
    assert_refused(fixture.put(write(), vec![Bytes::new()]).await, invalid, "CHUNK_EMPTY");
    let many = ids(&many);
    assert_refused(fixture.get(read(&many), &many).await, invalid, "TOO_MANY_CHUNKS");
    let renewals = vec![many[0]; RENEWALS_PER_CALL + 1];
    assert_refused(fixture.renew(write(), &renewals).await, invalid, "TOO_MANY_CHUNKS");
    let message = pb::GetChunksRequest {
        ticket: read(&many).into(),
        chunk_ids: vec![Bytes::from_static(&[1; 31])],
    };
    let response = fixture.service.get_chunks(with_proof(message, &proof())).await;
    assert_refused(response, invalid, "CHUNK_ID_INVALID");
    assert_eq!(fixture.opened.store.totals().shards, 0);
    // Requests exactly at the limits succeed.
    fixture.renew(write(), &renewals[1..]).await.unwrap();
    fixture.put(write(), bytes(&large_batch[..4])).await.unwrap();
}

#[tokio::test]
async fn full_response_leaves_remaining_chunks_empty() {
    let fixture = Fixture::new();
    let chunks: Vec<_> = (0..8).map(|at| chunk(at, MIB)).collect();
    for chunks in chunks.chunks(4) {
        fixture.put(write(), bytes(chunks)).await.unwrap();
    }
    let ids = ids(&chunks);
    let fetched = fixture.get(read(&ids), &ids).await.unwrap();
    let lengths: Vec<usize> = fetched.iter().map(|fetched| fetched.data.len()).collect();
    assert_eq!(lengths, [MIB, MIB, MIB, MIB, 0, 0, 0, 0]);
}

#[tokio::test]
async fn receipts_need_log_time() {
    let fixture = Fixture::without_time();
    let chunks = bytes(&[chunk(1, 10)]);
    let unavailable = Code::Unavailable;
    let ticket = write_ticket(10).sign(&member());
    assert_refused(fixture.put(ticket.clone(), chunks.clone()).await, unavailable, "NOT_READY");
    assert_refused(fixture.renew(write(), &[]).await, unavailable, "NOT_READY");
    fixture.get(read(&[chunk(1, 10).id()]), &[chunk(1, 10).id()]).await.unwrap();
    fixture.service.0.clock.learn(START);
    // The failed attempt was not charged to the ticket.
    fixture.put(ticket, chunks).await.unwrap();
}

#[tokio::test]
async fn full_or_failed_disk_rejects_only_writes() {
    let fixture = Fixture::new();
    let a = chunk(1, 1000);
    fixture.put(write(), bytes(std::slice::from_ref(&a))).await.unwrap();
    for (fault, code, reason) in [
        (Fault::Full, Code::ResourceExhausted, "DISK_FULL"),
        (Fault::Sync, Code::Unavailable, "STORE_POISONED"),
    ] {
        fixture.platter.fail(Some(fault));
        let large: Vec<_> = (10..14).map(|at| chunk(at, MIB)).collect();
        let mut response = fixture.put(write(), bytes(&large)).await;
        if response.is_ok() {
            // The first batch still fitted in the active segment, so put another.
            let large: Vec<_> = (20..24).map(|at| chunk(at, MIB)).collect();
            response = fixture.put(write(), bytes(&large)).await;
        }
        assert_refused(response, code, reason);
        let fetched = fixture.get(read(&[a.id()]), &[a.id()]).await.unwrap();
        assert_eq!(&fetched[0].data, a.bytes());
        fixture.platter.fail(None);
    }
}

#[tokio::test]
async fn exhausted_capacity_rejects_only_new_chunks() {
    let fixture = Fixture::with_capacity(2500);
    fixture.service.0.clock.learn(START);
    let existing = [chunk(1, 1000), chunk(2, 1000)];
    fixture.put(write(), bytes(&existing)).await.unwrap();
    let rejected = fixture.put(write(), bytes(&[chunk(3, 1000)])).await;
    assert_refused(rejected, Code::ResourceExhausted, "CAPACITY_FULL");
    let fetched = fixture.get(read(&ids(&existing)), &ids(&existing)).await.unwrap();
    let data: Vec<Bytes> = fetched.into_iter().map(|fetched| fetched.data).collect();
    assert_eq!(data, bytes(&existing));
    let renewed = fixture.renew(write(), &ids(&existing)).await.unwrap();
    assert!(renewed.iter().all(|stored| stored.receipts.len() == 1));
    fixture.put(write(), bytes(&existing)).await.unwrap();
    fixture.put(write(), bytes(&[chunk(4, 500)])).await.unwrap();
}

/// The caller gets the other chunks, and tries the next holder for the unreadable one.
#[tokio::test]
async fn unreadable_chunk_is_returned_as_absent() {
    let fixture = Fixture::new();
    let chunks = [chunk(1, 1000), chunk(2, 1000)];
    fixture.put(write(), bytes(&chunks)).await.unwrap();
    fixture.platter.break_sector(Some((0, 500..501)));
    let fetched = fixture.get(read(&ids(&chunks)), &ids(&chunks)).await.unwrap();
    assert_eq!(fetched[0].data, Bytes::new());
    assert_eq!(&fetched[1].data, chunks[1].bytes());
    fixture.put(write(), bytes(&chunks)).await.unwrap();
    let fetched = fixture.get(read(&ids(&chunks)), &ids(&chunks)).await.unwrap();
    assert_eq!(&fetched[0].data, chunks[0].bytes());
    // A repair that cannot be read back gets no receipt.
    let location = fixture.opened.store.index().location(&ShardKey::replica(chunks[0].id()));
    fixture.platter.rot(0, location.unwrap().unwrap().end() - 1);
    fixture.get(read(&ids(&chunks)), &ids(&chunks)).await.unwrap();
    fixture.platter.fail(Some(Fault::Rot));
    let rejected = fixture.put(write(), bytes(&chunks)).await;
    assert_refused(rejected, Code::Unavailable, "DISK_FAILED");
}

#[tokio::test]
async fn pull_needs_storage_node_certificate() {
    let fixture = Fixture::new();
    let request = Request::new(PullChunksRequest {
        grant: Bytes::new(),
        chunk_ids: as_bytes(&[chunk(1, 10).id()]),
    });
    let response = fixture.service.pull_chunks(request).await;
    assert_refused(response, Code::PermissionDenied, "NOT_A_SIBLING");
}

/// Readers would never find chunks misplaced by a stale gateway. Covers callers whose layout is older, equal and newer.
#[tokio::test]
async fn misplaced_chunks_need_newer_caller_layout() {
    let fixture = Fixture::new();
    let a = std::slice::from_ref(&chunk(1, 100)).to_vec();
    let other_node = NodeId::from_bytes([9; 16]);
    let learn = |current: &Layout, previous: &[&Layout]| {
        let sign = |layout: &Layout| Bytes::from(layout.sign(&CLUSTER, &kit::administrator()));
        let previous: Vec<Bytes> = previous.iter().map(|layout| sign(layout)).collect();
        fixture.service.0.cluster.learn_layouts(&sign(current), &previous).unwrap();
    };
    let put = async |version| fixture.put_with_layout(version, write(), bytes(&a)).await;
    let check = async |version: u64, rejected: bool| {
        let response = put(version).await;
        if rejected {
            assert_refused(response, Code::FailedPrecondition, "NOT_A_HOLDER");
        } else {
            assert_eq!(response.unwrap().len(), 1, "placed by {version}");
        }
    };
    // The node has no layout yet, so it trusts the caller's.
    check(1, false).await;
    learn(&kit::layout(1, &[NODE]), &[]);
    check(1, false).await;
    let (ours, theirs) = (kit::layout(1, &[NODE]), kit::layout(2, &[other_node]));
    learn(&theirs, &[&ours]);
    for (version, rejected) in [(0, false), (1, false), (2, false), (3, false)] {
        check(version, rejected).await;
    }
    learn(&theirs, &[]);
    for (version, rejected) in [(0, false), (1, true), (2, true), (3, false)] {
        check(version, rejected).await;
    }
    // Rejected bytes are not charged to the ticket.
    let exact = write_ticket(100).sign(&member());
    let rejected = fixture.put_with_layout(2, exact.clone(), bytes(&a)).await;
    assert_refused(rejected, Code::FailedPrecondition, "NOT_A_HOLDER");
    fixture.put_with_layout(3, exact, bytes(&a)).await.unwrap();
    // A stale member cannot bring back a retired layout.
    learn(&theirs, &[&ours]);
    learn(&ours, &[]);
    check(2, true).await;
}

#[tokio::test]
async fn removed_node_rejects_all_calls() {
    let fixture = Fixture::new();
    let a = chunk(1, 100);
    fixture.put(write(), bytes(std::slice::from_ref(&a))).await.unwrap();
    let denied = Code::PermissionDenied;
    fixture.service.0.cluster.set_unknown(true);
    let ids = [a.id()];
    assert_refused(fixture.get(read(&ids), &ids).await, denied, "NOT_IN_DESCRIPTOR");
    assert_refused(fixture.put(write(), Vec::new()).await, denied, "NOT_IN_DESCRIPTOR");
    assert_refused(fixture.renew(write(), &ids).await, denied, "NOT_IN_DESCRIPTOR");
    let request =
        Request::new(PullChunksRequest { grant: Bytes::new(), chunk_ids: as_bytes(&ids) });
    assert_refused(fixture.service.pull_chunks(request).await, denied, "NOT_IN_DESCRIPTOR");
    fixture.service.0.cluster.set_unknown(false);
    fixture.get(read(&ids), &ids).await.unwrap();
}

#[tokio::test]
async fn only_current_members_sign_tickets() {
    let fixture = Fixture::new();
    let descriptor = fixture.service.0.cluster.view().descriptor;
    let other = Key::of(8);
    let (_, signed) = kit::next_descriptor(&CLUSTER, &descriptor, |next| {
        next.members = vec![kit::member(MemberId::from_u64(8), &other, "127.0.0.1:2")];
    });
    let ticket = || Ticket { member: MemberId::from_u64(8), ..write_ticket(10) };
    let denied = Code::PermissionDenied;
    assert_refused(fixture.put(ticket().sign(&other), Vec::new()).await, denied, "TICKET_FORGED");
    fixture.service.0.cluster.learn_descriptors(&[signed]).unwrap();
    fixture.put(ticket().sign(&other), Vec::new()).await.unwrap();
    let previous = write_ticket(11).sign(&member());
    assert_refused(fixture.put(previous, Vec::new()).await, denied, "TICKET_FORGED");
}
