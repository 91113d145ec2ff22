//! Tests of real nodes over TLS, against a fake metadata member.

mod clients;
mod lifecycle;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coffer_join::volume::init_node;
use coffer_model::backup::BackupGrant;
use coffer_model::chunk::SealedChunk;
use coffer_model::descriptor::Descriptor;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, ClusterId, InodeId, MemberId, PrincipalId};
use coffer_model::layout::Layout;
use coffer_model::log::NodeReport;
use coffer_model::receipt::Receipt;
use coffer_model::session::{CertificateHash, PROOF_HEADER, SessionProof};
use coffer_model::share::{Release, ShareProof};
use coffer_model::signing::{Domain, Signature};
use coffer_model::ticket::{Grant, Ticket};
use coffer_model::time::LogTime;
use coffer_proto::internal::member_service_server::{MemberService, MemberServiceServer};
use coffer_proto::internal::sibling_service_client::SiblingServiceClient;
use coffer_proto::internal::sibling_service_server::SiblingService;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::{internal as wire, v1 as pb};
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect_lazy};
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, reason_of, status};
use coffer_service::process::health::is_ready;
use coffer_service::tls::TlsFiles;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::process_id::ProcessId;
use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;
use tokio::task::JoinHandle as Task;
use tonic::metadata::MetadataValue;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};

use super::*;
use crate::clock::{HOLD_MS, now_unix_ms};
use crate::kit::{self, Key, START, administrator, chunk, ids};

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const MEMBER: MemberId = MemberId::from_u64(7);
/// The index of a node that is in the descriptor but not in the layout.
const SPARE_NODE_INDEX: usize = 3;

fn member() -> Key {
    Key::of(7)
}

fn session() -> Key {
    Key::of(0x5e)
}

fn open(config: Config) -> Result<Node, Error> {
    Node::open(config, || false).map(|node| node.unwrap())
}

/// A fake member that records each node's last report, serves the feed, and lets tests change the cluster.
struct Members {
    cluster: ClusterId,
    world: Mutex<World>,
    reports: Mutex<BTreeMap<NodeId, wire::ReportNodeRequest>>,
    addresses: Mutex<BTreeMap<NodeId, String>>,
    /// The highest report number of each node. Lower ones are rejected.
    numbers: Mutex<BTreeMap<NodeId, u64>>,
    /// The IDs of nodes that sent a heartbeat.
    heartbeats: Mutex<BTreeSet<[u8; 16]>>,
    /// Nodes that have read the feed since they started, and so know log time and the layout.
    followed: Mutex<BTreeSet<NodeId>>,
    /// Each node's feed cursor.
    positions: Mutex<BTreeMap<NodeId, u64>>,
    /// The number of `ReadRows` responses.
    reads: AtomicU64,
    /// Committed chunks in order, starting at position 1.
    feed: Mutex<Vec<ChunkId>>,
}

/// The fake replicated state.
struct World {
    time: LogTime,
    descriptor: Descriptor,
    /// The descriptors after the first.
    next_descriptors: Vec<Bytes>,
    /// The current layout, then those that are not retired.
    layouts: Vec<Layout>,
    /// Chunks whose rows were purged.
    purged: BTreeSet<ChunkId>,
    /// Whether `ReadRows` and `ProveShare` fail.
    is_unavailable: bool,
    proofs: Vec<ShareProof>,
    /// Chunks released for deletion.
    released: BTreeSet<ChunkId>,
    /// Nodes that are rejected as not in the descriptor.
    unknown_nodes: BTreeSet<NodeId>,
    /// Keys of sessions that were closed.
    closed: BTreeSet<Bytes>,
    /// Tickets that expire at or before this time are revoked.
    void_until_ms: u64,
    /// The leaf hashes of the metadata log. If empty, the member reports no log position, like an earlier release.
    log: Vec<[u8; 32]>,
}

impl World {
    /// The newest entry of the log.
    fn mark(&self) -> Option<wire::LogMark> {
        let leaf = Bytes::copy_from_slice(self.log.last()?);
        Some(wire::LogMark { sequence: self.log.len() as u64 - 1, leaf })
    }

    /// Whether the log lacks the entry `mark`.
    fn is_other(&self, mark: &wire::LogMark) -> bool {
        let leaf = self.log.get(usize::try_from(mark.sequence).unwrap());
        !self.log.is_empty() && leaf.is_none_or(|leaf| leaf[..] != mark.leaf[..])
    }
}

impl Members {
    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    fn feed(&self) -> MutexGuard<'_, Vec<ChunkId>> {
        self.feed.lock()
    }

    fn followed_to(&self, node: &NodeId) -> u64 {
        self.positions.lock().get(node).copied().unwrap_or(0)
    }

    /// The chunks a node should hold, with their positions.
    fn rows(&self, node: NodeId, world: &World) -> BTreeMap<ChunkId, u64> {
        let is_assigned = |chunk: &ChunkId| {
            world.layouts.iter().any(|layout| layout.nodes_of(chunk).any(|it| it == node))
        };
        let rows = (1..).zip(self.feed().clone());
        rows.filter(|(_, chunk)| !world.purged.contains(chunk) && is_assigned(chunk))
            .map(|(position, chunk)| (chunk, position))
            .collect()
    }

    /// Whether the node may delete the chunk, according to docs/formats/layout.md.
    fn releases(&self, node: NodeId, chunk: &ChunkId, world: &World) -> bool {
        let position = self.feed().iter().position(|it| it == chunk);
        let Some(position) = position.filter(|_| !world.purged.contains(chunk)) else {
            return true;
        };
        let has_proven = |holder: NodeId| {
            world.proofs.iter().any(|proof| {
                let is_of = (proof.node, proof.layout) == (holder, world.layouts[0].version());
                is_of && proof.position > position as u64
            })
        };
        !self.rows(node, world).contains_key(chunk)
            && world.layouts[0].nodes_of(chunk).all(has_proven)
    }
}

fn as_row(chunk: &ChunkId) -> wire::FeedRow {
    wire::FeedRow { chunk_id: Bytes::copy_from_slice(chunk.as_bytes()), length: 0 }
}

struct MemberServer(Arc<Members>);

#[tonic::async_trait]
impl MemberService for MemberServer {
    async fn report_node(
        &self,
        request: Request<wire::ReportNodeRequest>,
    ) -> Result<Response<wire::ReportNodeResponse>, Status> {
        let caller = calling_process(&request).cloned().unwrap();
        let message = request.into_inner();
        let report: NodeReport = decode("report", &message.report).unwrap();
        assert_eq!((caller.role(), caller.id()), (ROLE, report.node.as_bytes()));
        let world = self.0.world();
        if world.unknown_nodes.contains(&report.node) {
            return Err(status(
                Code::PermissionDenied,
                Reason::NotInDescriptor,
                "who are you?",
                &[],
            ));
        }
        if let Some(key) = world.descriptor.node_key(report.node) {
            let signature = Signature::from_bytes(message.signature[..].try_into().unwrap());
            let cluster = &self.0.cluster;
            key.verify(Domain::NodeReport, cluster, &message.report, &signature).unwrap();
        }
        let newest = self.0.numbers.lock().get(&report.node).copied().unwrap_or(0);
        if report.number < newest {
            let facts = [("number", newest.to_string())];
            return Err(status(
                Code::FailedPrecondition,
                Reason::StaleReport,
                "an old one",
                &facts,
            ));
        }
        self.0.numbers.lock().insert(report.node, report.number);
        let known = usize::try_from(message.descriptor_number).unwrap();
        let other_log = message.mark.as_ref().is_some_and(|mark| world.is_other(mark));
        self.0.addresses.lock().insert(report.node, report.address);
        self.0.reports.lock().insert(report.node, message);
        let address = |(id, address): (&NodeId, &String)| wire::NodeAddress {
            node_id: Bytes::copy_from_slice(id.as_bytes()),
            address: address.clone(),
            reachable: true,
        };
        let mut layouts =
            world.layouts.iter().map(|it| Bytes::from(it.sign(&self.0.cluster, &administrator())));
        Ok(Response::new(wire::ReportNodeResponse {
            timeline: 0,
            log_time_ms: world.time.unix_ms(),
            layout: layouts.next().unwrap(),
            former_layouts: layouts.collect(),
            nodes: self.0.addresses.lock().iter().map(address).collect(),
            // One descriptor per response.
            descriptors: world.next_descriptors.iter().skip(known).take(1).cloned().collect(),
            mark: world.mark(),
            other_log,
        }))
    }

    async fn read_feed(
        &self,
        request: Request<wire::ReadFeedRequest>,
    ) -> Result<Response<wire::ReadFeedResponse>, Status> {
        let request = request.into_inner();
        let node = NodeId::try_from(request.node_id.as_ref()).unwrap();
        self.0.followed.lock().insert(node);
        // Session checks do not move the cursor.
        if request.after < u64::MAX {
            self.0.positions.lock().insert(node, request.after);
        }
        let world = self.0.world();
        let rows = self.0.rows(node, &world);
        let feed = self.0.feed();
        // Small pages exercise pagination.
        let after = feed.len().min(usize::try_from(request.after).unwrap_or(usize::MAX));
        let next = feed.len().min(after + 3);
        let page = feed[after..next].iter().filter(|chunk| rows.contains_key(chunk));
        Ok(Response::new(wire::ReadFeedResponse {
            rows: page.map(as_row).collect(),
            next: next as u64,
            more: next < feed.len(),
            log_time_ms: world.time.unix_ms(),
            ended_sessions: (0..)
                .zip(&request.sessions)
                .filter(|(_, session)| world.closed.contains(&session.key))
                .map(|(index, _)| index)
                .collect(),
            void_tickets: (0..)
                .zip(&request.sessions)
                .map(|(session, _)| wire::VoidTickets { session, until_ms: world.void_until_ms })
                .collect(),
        }))
    }

    async fn read_rows(
        &self,
        request: Request<wire::ReadRowsRequest>,
    ) -> Result<Response<wire::ReadRowsResponse>, Status> {
        let request = request.into_inner();
        let world = self.0.world();
        if world.is_unavailable {
            return Err(Status::unavailable("away"));
        }
        self.0.reads.fetch_add(1, Ordering::Relaxed);
        let rows = self.0.rows(NodeId::try_from(request.node_id.as_ref()).unwrap(), &world);
        let after = ChunkId::try_from(request.after_chunk.as_ref()).ok();
        let remaining = rows.keys().filter(|chunk| after.is_none_or(|after| **chunk > after));
        // Small pages exercise pagination.
        let page: Vec<ChunkId> = remaining.take(3).copied().collect();
        let last = page.get(2).map(|last| Bytes::copy_from_slice(last.as_bytes()));
        Ok(Response::new(wire::ReadRowsResponse {
            rows: page.iter().map(as_row).collect(),
            next_chunk: last.unwrap_or_default(),
            log_time_ms: world.time.unix_ms(),
            feed_position: self.0.feed().len() as u64,
            layout_version: world.layouts[0].version(),
        }))
    }

    async fn prove_share(
        &self,
        request: Request<wire::ProveShareRequest>,
    ) -> Result<Response<wire::ProveShareResponse>, Status> {
        let request = request.into_inner();
        let mut world = self.0.world();
        if world.is_unavailable {
            return Err(Status::unavailable("away"));
        }
        let proof: ShareProof = decode("proof", &request.proof).unwrap();
        let Some(key) = world.descriptor.node_key(proof.node) else {
            return Err(Status::permission_denied("who are you?"));
        };
        let signature = Signature::from_bytes(request.signature[..].try_into().unwrap());
        key.verify(Domain::ShareProof, &self.0.cluster, &request.proof, &signature).unwrap();
        if !world.layouts[0].all_holders().contains(&proof.node) {
            return Err(status(
                Code::FailedPrecondition,
                Reason::ProofRefused,
                "compare again",
                &[],
            ));
        }
        world.proofs.push(proof);
        Ok(Response::new(wire::ProveShareResponse {}))
    }

    async fn greet(
        &self,
        request: Request<wire::GreetRequest>,
    ) -> Result<Response<wire::GreetResponse>, Status> {
        self.0.heartbeats.lock().extend(calling_process(&request).map(|peer| *peer.id()));
        Ok(Response::new(wire::GreetResponse::default()))
    }

    async fn take_lead(
        &self,
        _: Request<wire::TakeLeadRequest>,
    ) -> Result<Response<wire::TakeLeadResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn vouch_replacement(
        &self,
        _: Request<wire::VouchReplacementRequest>,
    ) -> Result<Response<wire::VouchReplacementResponse>, Status> {
        Err(Status::unimplemented("no node asks this"))
    }

    async fn release_chunks(
        &self,
        request: Request<wire::ReleaseChunksRequest>,
    ) -> Result<Response<wire::ReleaseChunksResponse>, Status> {
        let request = request.into_inner();
        let mut world = self.0.world();
        let node = NodeId::try_from(request.node_id.as_ref()).unwrap();
        let asked: Vec<ChunkId> =
            request.chunk_ids.iter().map(|id| ChunkId::try_from(id.as_ref()).unwrap()).collect();
        assert!(asked.is_sorted() && asked.len() <= 4096);
        let mut chunks = asked;
        chunks.retain(|chunk| self.0.releases(node, chunk, &world));
        world.released.extend(&chunks);
        let release = encode(&Release { member: MEMBER, node, time: world.time, chunks });
        let signature = member().sign(Domain::Release, &self.0.cluster, &release);
        Ok(Response::new(wire::ReleaseChunksResponse {
            release: release.into(),
            signature: Bytes::copy_from_slice(signature.as_bytes()),
        }))
    }

    async fn get_read_index(
        &self,
        _: Request<wire::GetReadIndexRequest>,
    ) -> Result<Response<wire::GetReadIndexResponse>, Status> {
        Err(Status::unimplemented("get_read_index"))
    }

    async fn append_events(
        &self,
        _: Request<wire::AppendEventsRequest>,
    ) -> Result<Response<wire::AppendEventsResponse>, Status> {
        Err(Status::unimplemented("append_events"))
    }

    async fn get_guesses(
        &self,
        _: Request<wire::GetGuessesRequest>,
    ) -> Result<Response<wire::GetGuessesResponse>, Status> {
        Err(Status::unimplemented("get_guesses"))
    }

    async fn get_core_version(
        &self,
        _: Request<wire::GetCoreVersionRequest>,
    ) -> Result<Response<wire::GetCoreVersionResponse>, Status> {
        Err(Status::unimplemented("get_core_version"))
    }

    async fn append(
        &self,
        _: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendResponse>, Status> {
        Err(Status::unimplemented("append"))
    }

    async fn vote(
        &self,
        _: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        Err(Status::unimplemented("vote"))
    }

    async fn install_snapshot(
        &self,
        _: Request<wire::InstallSnapshotRequest>,
    ) -> Result<Response<wire::InstallSnapshotResponse>, Status> {
        Err(Status::unimplemented("snapshot"))
    }

    async fn read_clock(
        &self,
        _: Request<wire::ReadClockRequest>,
    ) -> Result<Response<wire::ReadClockResponse>, Status> {
        Err(Status::unimplemented("clock"))
    }
}

/// A sibling that returns corrupt chunks.
#[derive(Clone, Default)]
struct CorruptSibling(Arc<Mutex<BTreeSet<ChunkId>>>);

#[tonic::async_trait]
impl SiblingService for CorruptSibling {
    async fn restore_chunks(
        &self,
        _: Request<wire::RestoreChunksRequest>,
    ) -> Result<Response<wire::RestoreChunksResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn pull_chunks(
        &self,
        request: Request<wire::PullChunksRequest>,
    ) -> Result<Response<wire::PullChunksResponse>, Status> {
        let asked = request.into_inner().chunk_ids;
        let mut seen = self.0.lock();
        seen.extend(asked.iter().map(|id| ChunkId::try_from(id.as_ref()).unwrap()));
        // Also return more chunks than requested.
        let chunks = vec![Bytes::from_static(b"something else"); asked.len() + 1];
        Ok(Response::new(wire::PullChunksResponse { chunks }))
    }
}

/// One fake member and up to four nodes. The layout assigns every chunk to the first three.
struct Cluster {
    dir: TempDir,
    ca: BuiltinCa,
    id: ClusterId,
    descriptor: Descriptor,
    members: Arc<Members>,
    nodes: Vec<NodeId>,
    /// Stops the fake servers.
    servers: Shutdown,
}

struct Running {
    address: String,
    /// The client port's address; empty if it is disabled.
    client_address: String,
    shutdown: Shutdown,
    task: Task<Result<(), Error>>,
}

impl Running {
    async fn stop(self) {
        self.shutdown.request("the test wants it");
        tokio::time::timeout(TEST_TIMEOUT, self.task).await.unwrap().unwrap().unwrap();
    }
}

impl Cluster {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = BuiltinCa::ephemeral().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let volume = |node_index: usize| dir.path().join(format!("node-{node_index}"));
        let identities: Vec<_> = (0..=SPARE_NODE_INDEX)
            .map(|node_index| init_node(&volume(node_index)).unwrap())
            .collect();
        let descriptor = kit::descriptor(
            vec![kit::member(MEMBER, &member(), &address)],
            identities.iter().map(|(id, key)| kit::storage_node(*id, *key)).collect(),
        );
        let signed = SignedDescriptor::first(&descriptor, &[&administrator()]);
        let (id, descriptor) = signed.verify_first(None).unwrap();
        std::fs::write(dir.path().join("descriptor"), encode(&signed)).unwrap();
        let nodes: Vec<NodeId> = identities.iter().map(|(id, _)| *id).collect();
        let world = World {
            time: START,
            descriptor: descriptor.clone(),
            next_descriptors: Vec::new(),
            layouts: vec![kit::layout(1, &nodes[..3])],
            purged: BTreeSet::new(),
            is_unavailable: false,
            proofs: Vec::new(),
            released: BTreeSet::new(),
            unknown_nodes: BTreeSet::new(),
            closed: BTreeSet::new(),
            void_until_ms: 0,
            log: Vec::new(),
        };
        let members = Arc::new(Members {
            cluster: id,
            world: Mutex::new(world),
            reports: Mutex::default(),
            heartbeats: Mutex::default(),
            followed: Mutex::default(),
            positions: Mutex::default(),
            reads: AtomicU64::new(0),
            addresses: Mutex::default(),
            numbers: Mutex::default(),
            feed: Mutex::default(),
        });
        let servers = Shutdown::new();
        let cluster = Self { dir, ca, id, descriptor, members, nodes, servers };
        let routes =
            Routes::new(MemberServiceServer::new(MemberServer(Arc::clone(&cluster.members))));
        cluster.serve(listener, routes, &ProcessId::new("metadata", [7; 16]).unwrap());
        cluster
    }

    fn volume(&self, node_index: usize) -> PathBuf {
        self.dir.path().join(format!("node-{node_index}"))
    }

    fn files(&self, peer: &ProcessId) -> TlsFiles {
        let name = format!("{}-{}", peer.role(), NodeId::from_bytes(*peer.id()));
        self.ca.issue_into(&self.dir.path().join(name), &[], peer).unwrap()
    }

    /// Serves `routes` as `peer` until the test ends.
    fn serve(&self, listener: TcpListener, routes: Routes, peer: &ProcessId) {
        let tls = LiveTls::load(self.files(peer), ClientAuth::Optional).unwrap();
        let server = GrpcServer::new(tls, ServerLimits::standard());
        self.servers
            .spawn("a server of the test", server.serve(listener, routes, self.servers.token()));
    }

    fn peer(&self, node_index: usize) -> ProcessId {
        ProcessId::new(ROLE, *self.nodes[node_index].as_bytes()).unwrap()
    }

    fn config(&self, node_index: usize, advertise: &str) -> Config {
        Config {
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: advertise.to_owned(),
            clients: None,
            data_dir: self.volume(node_index),
            descriptor: self.dir.path().join("descriptor"),
            tls: self.files(&self.peer(node_index)),
            capacity_bytes: 1 << 30,
            segment_bytes: 4 << 20,
            hold: Duration::from_millis(HOLD_MS),
            report_every: Duration::from_millis(50),
            poll_every: Duration::from_millis(20),
            settle: Duration::ZERO,
            compare_every: Duration::from_secs(6 * 60 * 60),
            scrub_every: Duration::from_secs(7 * 24 * 60 * 60),
            scrub_bytes_per_second: 20 << 20,
            compact_every: Duration::from_secs(60 * 60),
            compact_dead_percent: 50,
            compact_bytes_per_second: 20 << 20,
            health_listen: None,
            audit_log: None,
            join_token_file: None,
            replaces: None,
            moved: Moved::default(),
            restored_member: None,
            keep_purged: Duration::ZERO,
            wait_until_named: false,
            zone: String::new(),
        }
    }

    async fn start(&self, node_index: usize) -> Running {
        self.start_with(node_index, |config| config).await
    }

    async fn start_with(
        &self,
        node_index: usize,
        change: impl FnOnce(Config) -> Config,
    ) -> Running {
        let processes = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = processes.local_addr().unwrap().to_string();
        let mut config = change(self.config(node_index, &address));
        let mut listeners = Listeners { processes, clients: None };
        if let Some(port) = &mut config.clients {
            let listener = TcpListener::bind(port.listen).await.unwrap();
            port.advertise = listener.local_addr().unwrap().to_string();
            listeners.clients = Some(listener);
        }
        let client_address = config.clients.as_ref().map(|port| port.advertise.clone());
        let node = open(config).unwrap();
        self.members.followed.lock().remove(&self.nodes[node_index]);
        let shutdown = Shutdown::new();
        let stop = shutdown.clone();
        let task = tokio::spawn(async move { node.serve(listeners, &stop).await });
        let client_address = client_address.unwrap_or_default();
        let running = Running { address, client_address, shutdown, task };
        self.until(|| {
            let known = self.members.addresses.lock().get(&self.nodes[node_index]).cloned();
            // The node has reported and applied the response.
            known.as_ref() == Some(&running.address)
                && self.members.followed.lock().contains(&self.nodes[node_index])
        })
        .await;
        running
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        let wait = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, wait).await.unwrap();
    }

    fn change_descriptor(&self, change: impl FnOnce(&mut Descriptor)) {
        let mut world = self.members.world();
        let (next, signed) = kit::next_descriptor(&self.id, &world.descriptor, change);
        world.descriptor = next;
        world.next_descriptors.push(signed);
    }

    /// Publishes a layout that assigns every chunk to `nodes`, without retiring earlier ones.
    fn change_layout(&self, nodes: &[usize]) {
        let mut world = self.members.world();
        let nodes: Vec<NodeId> = nodes.iter().map(|node_index| self.nodes[*node_index]).collect();
        let layout = kit::layout(world.layouts[0].version() + 1, &nodes);
        world.layouts.insert(0, layout);
    }

    fn report_of(&self, node_index: usize) -> wire::ReportNodeRequest {
        let reports = self.members.reports.lock();
        reports.get(&self.nodes[node_index]).cloned().unwrap_or_default()
    }

    /// The stored and missing chunk counts in the last report of node `node_index`.
    fn reported(&self, node_index: usize) -> (u64, u64) {
        let reports = self.members.reports.lock();
        reports.get(&self.nodes[node_index]).map_or((0, 0), |it| (it.chunks, it.missing_chunks))
    }

    fn channel(&self, address: &str, peer: &ProcessId) -> Channel {
        let tls = LiveTls::load(self.files(peer), ClientAuth::Optional).unwrap();
        connect_lazy(address, "127.0.0.1", &tls, &ChannelOptions::standard()).unwrap()
    }

    fn client(&self, node: &Running) -> ChunkServiceClient<Channel> {
        let gateway = ProcessId::new("gateway", [9; 16]).unwrap();
        ChunkServiceClient::new(self.channel(&node.address, &gateway))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn ticket(&self, grant: Grant) -> Bytes {
        self.ticket_until(grant, now_unix_ms() + 60_000)
    }

    fn ticket_until(&self, grant: Grant, expires_unix_ms: u64) -> Bytes {
        let ticket = Ticket {
            cluster: self.id,
            member: MEMBER,
            principal: PrincipalId::from_bytes([1; 16]),
            session: session().public_key(),
            grant,
            expires_unix_ms,
        };
        ticket.sign(&member()).into()
    }

    fn with_proof<T>(&self, message: T) -> Request<T> {
        self.with_proof_until(message, now_unix_ms() + 60_000)
    }

    fn with_proof_until<T>(&self, message: T, expires_unix_ms: u64) -> Request<T> {
        let proof = SessionProof {
            audience: self.id,
            certificate: CertificateHash::from_hash(Hash::of("a test", b"")),
            key: session().public_key(),
            expires_unix_ms,
        };
        let mut request = Request::new(message);
        let header = MetadataValue::from_bytes(&proof.sign(&session()));
        request.metadata_mut().insert_bin(PROOF_HEADER, header);
        request
    }

    /// Stores chunks on a node and checks its receipts.
    async fn put(&self, node: &Running, node_index: usize, chunks: &[SealedChunk<Bytes>]) {
        let home = InodeId::from_bytes([2; 16]);
        let message = pb::PutChunksRequest {
            ticket: self.ticket(Grant::Write { home, bytes_max: 1 << 20 }),
            chunks: chunks.iter().map(|chunk| chunk.bytes().clone()).collect(),
            layout_version: 0,
        };
        let response = self.client(node).put_chunks(self.with_proof(message)).await.unwrap();
        let stored = response.into_inner().stored;
        assert_eq!(stored.len(), chunks.len());
        for (stored, chunk) in stored.iter().zip(chunks) {
            let key = |id| self.descriptor.node_key(id);
            let receipt = Receipt::verify(&stored.receipts[0], &self.id, key).unwrap();
            assert_eq!(
                (receipt.flush.node, receipt.held.shard.chunk),
                (self.nodes[node_index], chunk.id())
            );
        }
    }

    async fn get(&self, node: &Running, chunks: &[SealedChunk<Bytes>]) -> Vec<Bytes> {
        let mut ids = ids(chunks);
        let chunk_ids = ids.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
        ids.sort_unstable();
        let ticket = self.ticket(Grant::Read { chunks: ids });
        let message = pb::GetChunksRequest { ticket, chunk_ids };
        let response = self.client(node).get_chunks(self.with_proof(message)).await.unwrap();
        response.into_inner().fetched.into_iter().map(|fetched| fetched.data).collect()
    }
}

fn chunks(names: std::ops::Range<u64>) -> Vec<SealedChunk<Bytes>> {
    names.map(|name| chunk(name, 1000)).collect()
}

fn bytes(chunks: &[SealedChunk<Bytes>]) -> Vec<Bytes> {
    chunks.iter().map(|chunk| chunk.bytes().clone()).collect()
}

/// Flips a byte of every given chunk in the segments of node `node_index`.
fn damage(cluster: &Cluster, node_index: usize, chunks: &[SealedChunk<Bytes>]) {
    let path = cluster.volume(node_index).join("segments").join("0000000000000000.seg");
    let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    let stored = std::fs::read(path).unwrap();
    for chunk in chunks {
        let found = stored.windows(chunk.bytes().len()).position(|it| it == chunk.bytes());
        let byte = found.unwrap() + chunk.bytes().len() / 2;
        std::os::unix::fs::FileExt::write_all_at(&file, &[!stored[byte]], byte as u64).unwrap();
    }
}

/// Configures continuous scrubbing.
fn always_scrubbing(config: Config) -> Config {
    Config { scrub_every: Duration::from_millis(20), scrub_bytes_per_second: 1 << 30, ..config }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_sends_heartbeats() {
    let cluster = Cluster::new().await;
    let node = cluster.start(0).await;
    let id = *cluster.nodes[0].as_bytes();
    for _ in 0..2 {
        cluster.until(|| cluster.members.heartbeats.lock().remove(&id)).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_holders_may_pull_chunks() {
    let cluster = Cluster::new().await;
    let node = cluster.start(0).await;
    let chunk = chunk(1, 1000);
    cluster.put(&node, 0, std::slice::from_ref(&chunk)).await;
    let pull = async |peer: &ProcessId| {
        let chunk_ids = vec![Bytes::copy_from_slice(chunk.id().as_bytes())];
        let mut client = SiblingServiceClient::new(cluster.channel(&node.address, peer));
        client.pull_chunks(wire::PullChunksRequest { grant: Bytes::new(), chunk_ids }).await
    };
    for stranger in [
        ProcessId::new("gateway", [9; 16]).unwrap(),
        // A valid certificate is not enough: the node must be in the descriptor.
        ProcessId::new(ROLE, [9; 16]).unwrap(),
        ProcessId::new("metadata", *cluster.nodes[1].as_bytes()).unwrap(),
        cluster.peer(SPARE_NODE_INDEX),
    ] {
        let rejected = pull(&stranger).await.unwrap_err();
        assert_eq!(rejected.code(), Code::PermissionDenied, "{stranger}");
        assert_eq!(reason_of(&rejected).unwrap().code, "NOT_A_SIBLING");
    }
    let response = pull(&cluster.peer(1)).await.unwrap();
    assert_eq!(response.into_inner().chunks, [chunk.bytes().clone()]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_access_needs_valid_grant() {
    let cluster = Cluster::new().await;
    let (node, chunk) = (cluster.start(0).await, chunks(0..1).remove(0));
    // The node stores nothing before it knows log time.
    cluster.put(&node, 0, &chunks(1..2)).await;
    let [caller, other_caller] = [1, 2].map(|id| ProcessId::new("gateway", [id; 16]).unwrap());
    let client = SiblingServiceClient::new(cluster.channel(&node.address, &caller));
    let future_ms = crate::clock::now_unix_ms() + 600_000;
    for (signer, to, expires_ms, is_valid) in [
        (member(), &other_caller, future_ms, false),
        (member(), &caller, 1, false),
        (administrator(), &caller, future_ms, false),
        (member(), &caller, future_ms, true),
    ] {
        let grant = Bytes::from(encode(&BackupGrant::sign(
            &cluster.id,
            MEMBER,
            &signer,
            &to.to_string(),
            expires_ms,
        )));
        let restore = wire::RestoreChunksRequest {
            chunks: vec![chunk.bytes().clone()],
            grant: grant.clone(),
        };
        assert_eq!(client.clone().restore_chunks(restore).await.is_ok(), is_valid);
        let pull = wire::PullChunksRequest {
            chunk_ids: vec![chunk.id().as_bytes().to_vec().into()],
            grant,
        };
        let pulled =
            client.clone().pull_chunks(pull).await.map(|response| response.into_inner().chunks);
        assert_eq!(pulled.ok(), is_valid.then(|| vec![chunk.bytes().clone()]));
    }
    node.stop().await;
}

/// A node that was removed while offline gets no descriptors. It rejects all requests for as long as the members do not
/// recognise it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrecognised_node_suspends_serving() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..1);
    let node = cluster.start(0).await;
    cluster.put(&node, 0, &chunks).await;
    let pull = async || {
        let mut client =
            SiblingServiceClient::new(cluster.channel(&node.address, &cluster.peer(1)));
        let response = client
            .pull_chunks(wire::PullChunksRequest { grant: Bytes::new(), chunk_ids: Vec::new() })
            .await;
        response.err().and_then(|rejected| reason_of(&rejected)).map(|reason| reason.code)
    };
    assert_eq!(pull().await, None);
    for (unknown_nodes, expected) in
        [(BTreeSet::from([cluster.nodes[0]]), Some("NOT_IN_DESCRIPTOR")), (BTreeSet::new(), None)]
    {
        cluster.members.world().unknown_nodes = unknown_nodes;
        let applied = async { while pull().await.as_deref() != expected {} };
        tokio::time::timeout(TEST_TIMEOUT, applied).await.unwrap();
    }
    node.stop().await;
}

/// Configures continuous reconciliation.
fn always_reconciling(config: Config) -> Config {
    Config { compare_every: Duration::from_millis(100), ..config }
}

/// Starts a node with a client port and an audit log.
async fn open_to_clients(cluster: &Cluster) -> Running {
    let port = crate::config::ClientPort {
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: String::new(),
    };
    let audit_log = Some(cluster.dir.path().join("audit.jsonl"));
    cluster.start_with(0, |config| Config { clients: Some(port), audit_log, ..config }).await
}

/// A channel without a client certificate.
fn bare_channel(cluster: &Cluster, address: &str) -> Channel {
    let files = cluster.files(&ProcessId::new("gateway", [9; 16]).unwrap());
    let authorities = coffer_service::tls::read_certificates(&files.ca).unwrap();
    let tls = coffer_service::tls::client_config_without_certificate(&authorities).unwrap();
    connect_lazy(address, "127.0.0.1", Arc::new(tls), &ChannelOptions::standard()).unwrap()
}
