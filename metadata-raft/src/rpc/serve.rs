//! The internal member service, for Raft and storage node RPCs, and the routes of a member's gRPC server.

mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use coffer_metadata_core::{Command, TableError, query, recovery};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{ChunkId, InodeId, MemberId, NodeId};
use coffer_model::log::{NodeReport, SystemOp};
use coffer_model::share::ShareProof;
use coffer_model::signing::{Domain, Signature};
use coffer_model::time::LogTime;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_proto::internal::member_service_server::{MemberService, MemberServiceServer};
use coffer_proto::internal::snapshot_service_server::SnapshotServiceServer;
use coffer_proto::v1::admin_service_server::AdminServiceServer;
use coffer_proto::v1::cluster_service_server::ClusterServiceServer;
use coffer_proto::v1::directory_service_server::DirectoryServiceServer;
use coffer_proto::v1::login_service_server::LoginServiceServer;
use coffer_proto::{MESSAGE_BYTES_MAX, internal as pb};
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::{AuditLog, Event, Objects, Subject, note};
use coffer_service::process::health::Health;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

pub(crate) use self::snapshots::Snapshots;
use crate::audit::Events;
use crate::cluster::clock::own_reading;
use crate::cluster::group::{GATEWAY_ROLE, Process, ROLE};
use crate::cluster::liveness::ServerId;
use crate::cluster::nodes::{ADDRESS_BYTES_MAX, Condition, FAULT_BYTES_MAX, Nodes, Stale};
use crate::context::status::{invalid, stopping, store_failed, tree_failed};
use crate::context::{MemberContext, Route, reading};
use crate::raft::divergence::{Comparison, compare, newest};
use crate::raft::last_tick::Freshness;
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::rpc::acts::LOSE_CHUNK;
use crate::rpc::admin::Admin;
use crate::rpc::cluster::Cluster;
use crate::rpc::directory::Directory;
use crate::rpc::join::{Cosigner, ReplacementRequest};
use crate::rpc::login::Login;
use crate::rpc::login::throttle::LoginThrottle;
use crate::rpc::placement;
use crate::rpc::polls::view_for_sessions;
use crate::storage::codec::{
    decode_append, decode_vote_request, encode_append_answer, encode_vote_answer,
};
use crate::storage::store::View;
use crate::tasks::voting::Candidacy;

/// Generous bound on the size of a storage node's report.
const REPORT_BYTES_MAX: usize = 1024;

/// Maximum lost chunks processed per report.
const LOST_PER_REPORT_MAX: usize = 64;
/// Maximum files audited per lost chunk.
const FILES_PER_CHUNK_MAX: usize = 16;

/// Implements `MemberService`.
#[derive(Clone)]
pub(crate) struct Internal {
    context: MemberContext,
    reads: Reads,
    proposer: Proposer,
    nodes: Arc<Nodes>,
    throttle: Arc<LoginThrottle>,
    events: Arc<Events>,
    candidacy: Candidacy,
    audit: AuditLog,
}

impl Internal {
    pub(crate) fn new(
        candidacy: Candidacy,
        reads: Reads,
        proposer: Proposer,
        nodes: Arc<Nodes>,
        throttle: Arc<LoginThrottle>,
        events: Arc<Events>,
        audit: AuditLog,
    ) -> Self {
        let context = candidacy.context.clone();
        Self { context, reads, proposer, nodes, throttle, events, candidacy, audit }
    }

    /// Audits the files and owners affected by newly lost chunks.
    async fn audit_lost_chunks(&self, ids: &[Bytes]) {
        let ids = ids.iter().take(LOST_PER_REPORT_MAX);
        let ids = ids.filter_map(|id| ChunkId::try_from(id.as_ref()).ok());
        let lost = self.nodes.newly_lost(ids.collect());
        if lost.is_empty() {
            return;
        }
        let view = self.reads.local();
        let files = reading(move || lost_files(&view, &lost).map_err(store_failed)).await;
        for ((inode, owner), chunks) in files.unwrap_or_default() {
            let subject = Subject {
                object: owner.map(|name| format!("user {name}")),
                detail: Some(chunks.join(" ")),
                ..Subject::default()
            };
            let objects = Objects { ids: vec![*inode.as_bytes()], ..Objects::default() };
            self.audit.write(Event { subject, objects, ..Event::of_process(ROLE, LOSE_CHUNK) });
        }
    }

    /// Identifies the calling member, and rejects it if its log has diverged from this one.
    async fn raft_peer<T>(&self, request: &Request<T>) -> Result<MemberId, Status> {
        let member = self.context.member(request)?;
        self.candidacy.prober.admit(member).await?;
        Ok(member)
    }
}

/// A file and its owner's name.
type OwnedFile = (InodeId, Option<String>);

/// Groups lost chunk IDs by file.
fn lost_files(
    view: &View,
    lost: &[ChunkId],
) -> Result<BTreeMap<OwnedFile, Vec<String>>, TableError> {
    let mut files = BTreeMap::<OwnedFile, Vec<String>>::new();
    for chunk in lost {
        for file in query::files_of(view, chunk, FILES_PER_CHUNK_MAX)? {
            files.entry(file).or_default().push(chunk.to_string());
        }
    }
    Ok(files)
}

/// Routes for a member's core services. The caller adds the rest.
pub(crate) fn routes(
    directory: Directory,
    login: Login,
    cluster: Cluster,
    internal: Internal,
    snapshots: Snapshots,
    admin: Admin,
    health: &Health,
) -> Routes {
    Routes::new(health.service())
        .add_service(
            DirectoryServiceServer::new(directory)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(LoginServiceServer::new(login))
        .add_service(ClusterServiceServer::new(cluster))
        .add_service(AdminServiceServer::new(admin))
        .add_service(
            SnapshotServiceServer::new(snapshots).max_decoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(
            MemberServiceServer::new(internal)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
}

fn client(channel: Channel) -> MemberServiceClient<Channel> {
    MemberServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

fn denied(text: &str) -> Status {
    status(Code::PermissionDenied, Reason::NotYours, text, &[])
}

fn malformed(error: coffer_model::encoding::Malformed) -> Status {
    invalid(Reason::Malformed, &error.to_string())
}

#[tonic::async_trait]
impl MemberService for Internal {
    async fn append(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        let member = self.raft_peer(&request).await?;
        let append = decode_append(&request.get_ref().message).map_err(malformed)?;
        if append.vote.leader_id.node_id != member.as_u64() {
            return Err(denied("the leader ID does not match the calling member"));
        }
        self.context.voting.check_leader(append.vote)?;
        let answer =
            self.context.leadership.raft.append_entries(append).await.map_err(|_| stopping())?;
        if answer.is_success() {
            self.context.leadership.heartbeats.note();
        }
        Ok(Response::new(pb::AppendResponse { message: encode_append_answer(&answer).into() }))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let member = self.raft_peer(&request).await?;
        let vote = decode_vote_request(&request.get_ref().message).map_err(malformed)?;
        if vote.vote.leader_id.node_id != member.as_u64() {
            return Err(denied("the candidate ID does not match the calling member"));
        }
        self.candidacy.check().await?;
        let log_end = vote.last_log_id;
        let answer = self.context.leadership.raft.vote(vote).await.map_err(|_| stopping())?;
        if !answer.vote_granted && answer.last_log_id > log_end {
            self.context.leadership.rejected_candidate.send_replace(Some(member));
        }
        Ok(Response::new(pb::VoteResponse { message: encode_vote_answer(&answer).into() }))
    }

    async fn install_snapshot(
        &self,
        request: Request<pb::InstallSnapshotRequest>,
    ) -> Result<Response<pb::InstallSnapshotResponse>, Status> {
        self.context.member(&request)?;
        let text = "snapshots must be streamed; use SnapshotService";
        Err(status(Code::Unimplemented, Reason::NoSnapshots, text, &[]))
    }

    async fn read_clock(
        &self,
        request: Request<pb::ReadClockRequest>,
    ) -> Result<Response<pb::ReadClockResponse>, Status> {
        self.context.member(&request)?;
        let reading = encode(&own_reading(&self.context.group)).into();
        Ok(Response::new(pb::ReadClockResponse { reading }))
    }

    async fn report_node(
        &self,
        request: Request<pb::ReportNodeRequest>,
    ) -> Result<Response<pb::ReportNodeResponse>, Status> {
        // Authenticate before forwarding: the leader trusts the forwarding member.
        let caller = self.context.process(&request)?;
        let (report, signature) = self.checked_report(caller, request.get_ref())?;
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).report_node(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let message = request.into_inner();
        let confirmed = self
            .reads
            .background_view()
            .await
            .map_err(|error| self.context.read_error_status(error))?;
        let (mark, known_descriptor) = (message.mark.clone(), message.descriptor_number);
        // Compare against a confirmed view, because a stale one could lack the marked entry.
        let (logged, other_log, time) = reading(move || {
            let view = &confirmed.view;
            // Ignore the log mark of a node that has not learnt of the latest recovery: it will discard the mark.
            let is_of_timeline =
                known_descriptor >= recovery::timeline(view).map_err(store_failed)?;
            let other_log = match &mark.filter(|_| is_of_timeline) {
                Some(mark) => compare(view, mark).map_err(tree_failed)? != Comparison::Same,
                None => false,
            };
            let time = confirmed.estimated_time().map_err(store_failed)?;
            Ok((query::nodes(view).map_err(store_failed)?, other_log, time))
        })
        .await?;
        if other_log {
            tracing::error!(
                node = %report.node,
                "a storage node followed a different log: the metadata group lost recent entries or was \
                 bootstrapped again; the node has suspended garbage collection"
            );
        }
        let logged = logged.iter().find(|logged| logged.node == report.node);
        if let Some(process) = &message.process {
            self.context.liveness.note_process(ServerId::Node(report.node), process);
        }
        let fault = &message.fault[..message.fault.floor_char_boundary(FAULT_BYTES_MAX)];
        // Bound the stored address; a longer one is invalid anyway.
        let mut client_address = message.client_address;
        client_address.truncate(client_address.floor_char_boundary(ADDRESS_BYTES_MAX));
        let condition = Condition {
            used_bytes: message.used_bytes,
            chunks: message.chunks,
            missing_chunks: message.missing_chunks,
            quarantined_chunks: message.quarantined_chunks,
            lost_chunks: message.lost_chunks,
            surplus_chunks: message.surplus_chunks,
            surplus_bytes: message.surplus_bytes,
            surplus_held_until_ms: message.surplus_held_until_ms,
            fetched_chunks: message.fetched_chunks,
            fault: fault.to_owned(),
            other_log: message.other_log,
            client_address,
        };
        let needs_logging = self.nodes.report(&report, condition, logged, Instant::now());
        let needs_logging = needs_logging.map_err(|Stale(newest)| {
            let text = "a newer report from this storage node exists";
            let facts = [("number", newest.to_string())];
            status(Code::FailedPrecondition, Reason::StaleReport, text, &facts)
        })?;
        self.audit_lost_chunks(&message.lost_chunk_ids).await;
        if needs_logging {
            tracing::info!(node = %report.node, address = report.address, "a storage node reported");
            let op = SystemOp::NodeReport { report: message.report.to_vec(), signature };
            let reply = self.proposer.propose(Command::System(op)).await;
            reply.map_err(|error| self.context.propose_error_status(error))?;
        }
        let (view, nodes) = (self.reads.local(), Arc::clone(&self.nodes));

        let answer =
            reading(move || report_response(&view, &nodes, known_descriptor, time)).await?;
        Ok(Response::new(pb::ReportNodeResponse { other_log, ..answer }))
    }

    async fn read_rows(
        &self,
        request: Request<pb::ReadRowsRequest>,
    ) -> Result<Response<pb::ReadRowsResponse>, Status> {
        let node = self.authorised_node(&request, &request.get_ref().node_id)?;
        self.context.here()?;
        let confirmed = self
            .reads
            .background_view()
            .await
            .map_err(|error| self.context.read_error_status(error))?;
        let message = request.into_inner();
        let answer = reading(move || placement::rows(&confirmed, node, &message));
        Ok(Response::new(answer.await?))
    }

    async fn prove_share(
        &self,
        request: Request<pb::ProveShareRequest>,
    ) -> Result<Response<pb::ProveShareResponse>, Status> {
        let caller = self.context.process(&request)?;
        let message = request.get_ref();
        let proof: ShareProof = decode("proof of a share", &message.proof).map_err(malformed)?;
        check_acts_for(caller, proof.node)?;
        let signature =
            self.signed(Domain::ShareProof, proof.node, &message.proof, &message.signature)?;
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).prove_share(request).await };
            return self.context.forward(leader, request, call).await;
        }
        note(&request, |subject| {
            subject.object = Some(format!("layout {} to {}", proof.layout, proof.position));
        });
        let op = SystemOp::ShareProof { proof: message.proof.to_vec(), signature };
        let reply = self.proposer.propose(Command::System(op)).await;
        reply.map_err(|error| self.context.propose_error_status(error))?;
        let confirmed = self
            .reads
            .background_view()
            .await
            .map_err(|error| self.context.read_error_status(error))?;
        reading(move || {
            let known = query::proofs(&confirmed.view).map_err(store_failed)?;
            if known.contains(&proof) {
                return Ok(Response::new(pb::ProveShareResponse {}));
            }
            let text = "the proof is not for the current layout or a previous one; compare again";
            Err(status(Code::FailedPrecondition, Reason::ProofRefused, text, &[]))
        })
        .await
    }

    async fn release_chunks(
        &self,
        request: Request<pb::ReleaseChunksRequest>,
    ) -> Result<Response<pb::ReleaseChunksResponse>, Status> {
        let node = self.authorised_node(&request, &request.get_ref().node_id)?;
        note(&request, |subject| {
            subject.object = Some(format!("{} chunks", request.get_ref().chunk_ids.len()));
        });
        self.context.here()?;
        let (view, group) = (self.reads.local(), Arc::clone(&self.context.group));
        let message = request.into_inner();
        let (answer, has_chunks) =
            reading(move || placement::release(&view, &group, node, &message)).await?;
        if has_chunks && self.context.leadership.is_mine() {
            // The node deletes a chunk only once log time is past its receipts, and asks again until then.
            self.proposer.nudge_tick();
        }
        Ok(Response::new(answer))
    }

    async fn get_core_version(
        &self,
        request: Request<pb::GetCoreVersionRequest>,
    ) -> Result<Response<pb::GetCoreVersionResponse>, Status> {
        self.context.member(&request)?;
        let version_max = self.context.core_version_max(self.reads.local()).await?;
        Ok(Response::new(pb::GetCoreVersionResponse { version_max }))
    }

    async fn get_guesses(
        &self,
        request: Request<pb::GetGuessesRequest>,
    ) -> Result<Response<pb::GetGuessesResponse>, Status> {
        self.context.member(&request)?;
        Ok(Response::new(self.throttle.export()))
    }

    async fn append_events(
        &self,
        request: Request<pb::AppendEventsRequest>,
    ) -> Result<Response<pb::AppendEventsResponse>, Status> {
        let peer = calling_process(&request).cloned();
        let is_gateway = peer.as_ref().is_some_and(|peer| peer.role() == GATEWAY_ROLE);
        // The descriptor does not list gateways, so a valid certificate is enough.
        let caller = if is_gateway { None } else { Some(self.context.process(&request)?) };
        let is_member = matches!(caller, Some(Process::Member(_)));
        let mut request = request;
        let message = request.get_mut();
        if !is_member {
            message.is_for_all = false;
            message.instance.clear();
        }
        if message.instance.is_empty() {
            message.instance = peer.map(|peer| peer.to_string()).unwrap_or_default();
        }
        if !message.is_for_all
            && let Route::At(leader) = self.context.to_leader(&request)?
        {
            let call = |to, request| async move { client(to).append_events(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let kept = self.events.take(request.into_inner(), self.context.leadership.term()).await;
        let clock_ms = kept.map_err(|_| stopping())?;
        Ok(Response::new(pb::AppendEventsResponse { clock_ms }))
    }

    async fn greet(
        &self,
        request: Request<pb::GreetRequest>,
    ) -> Result<Response<pb::GreetResponse>, Status> {
        self.context.follow(&request.get_ref().successors);
        // Identifying the caller also records its liveness.
        let caller = self.context.process(&request)?;
        let Process::Member(member) = caller else {
            let leader_id = self.context.leadership.live_leader().map(|leader| leader.as_u64());
            return Ok(Response::new(pb::GreetResponse {
                leader_id,
                ..pb::GreetResponse::default()
            }));
        };
        let answer = self.candidacy.prober.answer(member, request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn take_lead(
        &self,
        request: Request<pb::TakeLeadRequest>,
    ) -> Result<Response<pb::TakeLeadResponse>, Status> {
        let member = self.context.member(&request)?;
        if self.context.leadership.leader() != Some(member) {
            return Err(denied("only the leader can hand over leadership"));
        }
        self.context.here()?;
        self.candidacy.check().await?;
        self.context.leadership.raft.trigger().elect().await.map_err(|_| stopping())?;
        Ok(Response::new(pb::TakeLeadResponse {}))
    }

    async fn vouch_replacement(
        &self,
        request: Request<pb::VouchReplacementRequest>,
    ) -> Result<Response<pb::VouchReplacementResponse>, Status> {
        self.context.member(&request)?;
        note(&request, |subject| subject.object = Some("replacement".to_owned()));
        let message = request.get_ref();
        let replacement = ReplacementRequest::new(
            &message.descriptor,
            &message.token_key,
            &message.token_signature,
        )?;
        let cosigner = Cosigner { context: self.context.clone(), reads: self.reads.clone() };
        let signature = cosigner.cosign(&replacement, self.reads.local()).await?;
        let signature = signature.as_bytes().to_vec().into();
        Ok(Response::new(pb::VouchReplacementResponse { signature }))
    }

    async fn get_read_index(
        &self,
        request: Request<pb::GetReadIndexRequest>,
    ) -> Result<Response<pb::GetReadIndexResponse>, Status> {
        self.context.member(&request)?;
        self.context.here()?;
        if !self.context.leadership.is_mine() {
            return Err(self.context.not_leader(None));
        }
        // Followers of earlier releases do not tell polls from users' reads.
        let freshness =
            if request.get_ref().is_background { Freshness::Background } else { Freshness::User };
        let confirmed = self.reads.confirm_for(freshness, true).await;
        let time = confirmed.map_err(|error| self.context.read_error_status(error))?;
        let applied = self.context.leadership.raft.metrics().borrow().last_applied;
        Ok(Response::new(pb::GetReadIndexResponse {
            applied_index: applied.map_or(0, |applied| applied.index),
            estimated_time_ms: time.unix_ms(),
        }))
    }

    async fn read_feed(
        &self,
        request: Request<pb::ReadFeedRequest>,
    ) -> Result<Response<pb::ReadFeedResponse>, Status> {
        let node = self.authorised_node(&request, &request.get_ref().node_id)?;
        self.context.here()?;
        let message = request.into_inner();
        let confirmed =
            view_for_sessions(&self.context, &self.reads, message.sessions.clone()).await?;
        let answer = reading(move || placement::feed(&confirmed, node, &message));
        Ok(Response::new(answer.await?))
    }
}

/// A storage node may act only for itself. Members forward nodes' calls.
fn check_acts_for(caller: Process, node: NodeId) -> Result<(), Status> {
    match caller {
        Process::Member(_) => Ok(()),
        Process::Node(caller) if caller == node => Ok(()),
        Process::Node(_) => Err(denied("the node ID does not match the calling storage node")),
    }
}

impl Internal {
    fn checked_report(
        &self,
        caller: Process,
        message: &pb::ReportNodeRequest,
    ) -> Result<(NodeReport, Signature), Status> {
        if message.report.len() > REPORT_BYTES_MAX {
            return Err(invalid(Reason::Report, "the report is too large"));
        }
        let report: NodeReport = decode("node report", &message.report).map_err(malformed)?;
        check_acts_for(caller, report.node)?;
        let signature: [u8; 64] = message.signature[..]
            .try_into()
            .map_err(|_| invalid(Reason::Report, "a signature must be 64 bytes"))?;
        let signature = Signature::from_bytes(signature);
        let group = &self.context.group;
        let signed = group.descriptor().node_key(report.node).is_some_and(|key| {
            key.verify(Domain::NodeReport, &group.cluster(), &message.report, &signature).is_ok()
        });
        if !signed {
            return Err(denied("the report is not signed by the storage node that it describes"));
        }
        Ok((report, signature))
    }

    /// Parses the node ID of a call and checks that the caller may act for it.
    fn authorised_node<M>(&self, request: &Request<M>, node: &[u8]) -> Result<NodeId, Status> {
        let caller = self.context.process(request)?;
        let node = NodeId::try_from(node)
            .map_err(|_| invalid(Reason::Node, "a node ID must be 16 bytes"))?;
        check_acts_for(caller, node)?;
        Ok(node)
    }

    /// Verifies a node's signature over `bytes`.
    fn signed(
        &self,
        domain: Domain,
        node: NodeId,
        bytes: &[u8],
        signature: &[u8],
    ) -> Result<Signature, Status> {
        let signature = <[u8; 64]>::try_from(signature)
            .map_err(|_| invalid(Reason::SignatureInvalid, "a signature must be 64 bytes"))?;
        let signature = Signature::from_bytes(signature);
        let group = &self.context.group;
        let is_valid = group
            .descriptor()
            .node_key(node)
            .is_some_and(|key| key.verify(domain, &group.cluster(), bytes, &signature).is_ok());
        if is_valid {
            Ok(signature)
        } else {
            Err(denied("the message is not signed by the storage node that it describes"))
        }
    }
}

/// The response to a node's report: layouts, node addresses, new descriptors and the log mark.
fn report_response(
    view: &View,
    nodes: &Nodes,
    known_descriptor: u64,
    time: LogTime,
) -> Result<pb::ReportNodeResponse, Status> {
    let now = Instant::now();
    let address = |report: NodeReport| pb::NodeAddress {
        node_id: report.node.as_bytes().to_vec().into(),
        reachable: nodes.condition(report.node, now).0,
        address: report.address,
    };
    let layouts = query::layouts(view).map_err(store_failed)?;
    let mut layouts = layouts.map(|layouts| layouts.signed).unwrap_or_default().into_iter();
    let descriptors = query::successors(view, known_descriptor).map_err(store_failed)?;
    Ok(pb::ReportNodeResponse {
        log_time_ms: time.unix_ms(),
        layout: layouts.next().unwrap_or_default().into(),
        nodes: query::nodes(view).map_err(store_failed)?.into_iter().map(address).collect(),
        former_layouts: layouts.map(Into::into).collect(),
        descriptors: descriptors.into_iter().map(Into::into).collect(),
        mark: newest(view).map_err(store_failed)?,
        other_log: false,
        timeline: recovery::timeline(view).map_err(store_failed)?,
    })
}
