//! Automatic replacement of lost volumes under the replacement policy (docs/formats/descriptor.md, "A replacement").
//! The new server calls any member; the leader collects a majority's signatures and proposes the descriptor.
//!
//! A certificate alone admits no server. Until the join token's signature is verified, a request costs at most a
//! signature check, and each process is rate limited by [`CALL_INTERVAL_MIN`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_metadata_core::state::{CORE_VERSION_REPLACEMENT, PREVIOUS_LAYOUTS_MAX};
use coffer_metadata_core::{Command, query};
use coffer_model::descriptor::{Descriptor, Replaced, ReplacementPolicy, SignedDescriptor};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{MemberId, NodeId};
use coffer_model::log::SystemOp;
use coffer_model::signing::{Domain, PublicKey, Signature, Signer as _};
use coffer_proto::internal as pb;
use coffer_proto::internal::join_service_client::JoinServiceClient;
use coffer_proto::internal::join_service_server::JoinService;
use coffer_proto::internal::member_service_client::MemberServiceClient;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, known_reason, status, status_with_retry};
use coffer_service::observe::audit::note;
use coffer_service::tls::process_id::ProcessId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

use crate::cluster::group::{Process, STORAGE_ROLE, latest_descriptor, member_of_process};
use crate::cluster::liveness::ServerId;
use crate::cluster::waiting::{Announcement, Waiting};
use crate::context::status::{busy, invalid, store_failed};
use crate::context::{MemberContext, Route, reading};
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::rpc::placement::layouts;
use crate::storage::store::View;

const DESCRIPTOR_BYTES_MAX: usize = 1 << 20;
/// Minimum interval between identical calls from one process.
const CALL_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Capacity of the rate limiter.
const RECENT_CALLS_MAX: usize = 1024;
const CONCURRENT_CALLS_MAX: usize = 4;
/// Timeout for another member's co-signature.
const VOUCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Upper bound on retry hints.
const RETRY_MAX: Duration = Duration::from_secs(15);
/// Retry hint after a concurrent descriptor change.
const CHANGED_RETRY: Duration = Duration::from_millis(200);

/// Validates and co-signs replacements.
#[derive(Clone)]
pub(crate) struct Cosigner {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
}

/// A proposed descriptor with the join token's signature.
#[derive(Clone)]
pub(crate) struct ReplacementRequest {
    descriptor: Vec<u8>,
    token: (PublicKey, Signature),
}

impl ReplacementRequest {
    pub(crate) fn new(descriptor: &[u8], key: &[u8], signature: &[u8]) -> Result<Self, Status> {
        if descriptor.len() > DESCRIPTOR_BYTES_MAX {
            return Err(invalid(Reason::DescriptorTooLarge, "the descriptor is too large"));
        }
        let key = <[u8; 32]>::try_from(key);
        let signature = <[u8; 64]>::try_from(signature);
        let (Ok(key), Ok(signature)) = (key, signature) else {
            return Err(invalid(
                Reason::SignatureInvalid,
                "a key must be 32 bytes and a signature 64 bytes",
            ));
        };
        let token = (PublicKey::from_bytes(key), Signature::from_bytes(signature));
        Ok(Self { descriptor: descriptor.to_vec(), token })
    }

    fn decode(&self) -> Result<Descriptor, Status> {
        decode("descriptor", &self.descriptor)
            .map_err(|error| invalid(Reason::Malformed, &error.to_string()))
    }
}

struct ValidReplacement {
    replaced: Replaced,
    previous: Descriptor,
}

impl Cosigner {
    /// Co-signs a replacement if the policy allows it and the lost server has been unreachable from this member for
    /// long enough.
    pub(crate) async fn cosign(
        &self,
        replacement: &ReplacementRequest,
        view: View,
    ) -> Result<Signature, Status> {
        let valid = self.validate(replacement, view).await?;
        self.check_downtime(&valid)?;
        Ok(self.sign(replacement))
    }

    fn sign(&self, replacement: &ReplacementRequest) -> Signature {
        let group = &self.context.group;
        group.identity.sign(Domain::Replacement, &group.cluster(), &replacement.descriptor)
    }

    /// Validates everything except the lost server's downtime.
    async fn validate(
        &self,
        replacement: &ReplacementRequest,
        view: View,
    ) -> Result<ValidReplacement, Status> {
        let (replacement, cluster) = (replacement.clone(), self.context.cluster());
        reading(move || {
            let previous = latest_descriptor(&view).map_err(store_failed)?.ok_or_else(busy)?;
            let next = replacement.decode()?;
            policy_of(&previous)?;
            if !previous.is_signed_by_join_token(
                &cluster,
                &replacement.descriptor,
                &[replacement.token],
            ) {
                let text = "the join token does not match the cluster's replacement policy";
                return Err(status(Code::PermissionDenied, Reason::WrongToken, text, &[]));
            }
            if previous.number.checked_add(1) != Some(next.number)
                || next.previous != Some(previous.hash())
            {
                return Err(changed());
            }
            let replaced = next
                .check_replacement(&previous)
                .map_err(|why| status(Code::PermissionDenied, Reason::NotAReplacement, why, &[]))?;
            check_never_listed(&view, &next, &replaced)?;
            check_core_version(&view)?;
            if let Replaced::Node { lost, .. } = replaced {
                check_layouts(&view, lost)?;
            }
            Ok(ValidReplacement { replaced, previous })
        })
        .await
    }

    fn check_downtime(&self, valid: &ValidReplacement) -> Result<(), Status> {
        let required = policy_of(&valid.previous)?.silent_ms_min;
        let server = ServerId::lost(&valid.replaced);
        if server == ServerId::Member(self.context.group.me) {
            return Err(seen_too_recently(Duration::ZERO, required));
        }
        let downtime = self.context.liveness.unreachable_for(server, Instant::now());
        if downtime >= Duration::from_millis(required) {
            return Ok(());
        }
        Err(seen_too_recently(downtime, required))
    }
}

#[derive(Clone)]
pub(crate) struct Join {
    cosigner: Cosigner,
    proposer: Proposer,
    /// The time of each process's last call, for rate limiting.
    recent_calls: Arc<Mutex<HashMap<(ProcessId, Call), Instant>>>,
    permits: Arc<Semaphore>,
    waiting: Arc<Waiting>,
}

fn client(channel: Channel) -> JoinServiceClient<Channel> {
    JoinServiceClient::new(channel)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Call {
    FindSeat,
    Join,
    Announce,
}

enum Caller {
    /// A server with a valid certificate that is not a listed member.
    Newcomer(ProcessId),
    /// A member that forwards a new server's call.
    Member,
}

#[tonic::async_trait]
impl JoinService for Join {
    async fn announce(
        &self,
        request: Request<pb::AnnounceRequest>,
    ) -> Result<Response<pb::AnnounceResponse>, Status> {
        let caller = self.admit_caller(&request, Call::Announce)?;
        let announced = Announcement::of(request.get_ref())
            .ok_or_else(|| invalid(Reason::Malformed, "invalid server description"))?;
        if let Caller::Newcomer(peer) = &caller
            && !announced.is_of(peer)
        {
            return Err(caller_mismatch());
        }
        if let Route::At(leader) = self.cosigner.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).announce(request).await };
            return self.cosigner.context.forward(leader, request, call).await;
        }
        let is_listed = self.waiting.note(announced, Instant::now());
        is_listed.then(|| Response::new(pb::AnnounceResponse {})).ok_or_else(busy)
    }

    async fn find_seat(
        &self,
        request: Request<pb::FindSeatRequest>,
    ) -> Result<Response<pb::FindSeatResponse>, Status> {
        let caller = self.admit_caller(&request, Call::FindSeat)?;
        let _permit = self.permits.try_acquire().map_err(|_| busy())?;
        let kind = request.get_ref().kind();
        if let Caller::Newcomer(peer) = &caller
            && kind_of(peer) != Some(kind)
        {
            return Err(caller_mismatch());
        }
        note(&request, |subject| {
            let role = if kind == pb::SeatKind::Node { "storage node" } else { "member" };
            subject.object = Some(format!("place of a {role}"));
        });
        if let Route::At(leader) = self.cosigner.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).find_seat(request).await };
            return self.cosigner.context.forward(leader, request, call).await;
        }
        let view = self.confirmed().await?;
        let (context, message) = (self.cosigner.context.clone(), request.into_inner());
        let lost = reading(move || {
            let descriptor = latest_descriptor(&view).map_err(store_failed)?.ok_or_else(busy)?;
            let policy = policy_of(&descriptor)?;
            match message.kind() {
                pb::SeatKind::Member => find_member(&descriptor, &message),
                pb::SeatKind::Node => find_node(&context, &view, &descriptor, policy, &message),
                pb::SeatKind::Unspecified => {
                    Err(no_such_server("the role to replace is not specified"))
                }
            }
        });
        Ok(Response::new(pb::FindSeatResponse { lost: lost.await? }))
    }

    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinResponse>, Status> {
        let caller = self.admit_caller(&request, Call::Join)?;
        let _permit = self.permits.try_acquire().map_err(|_| busy())?;
        let message = request.get_ref();
        let replacement = ReplacementRequest::new(
            &message.descriptor,
            &message.token_key,
            &message.token_signature,
        )?;
        let next = replacement.decode()?;
        if let Caller::Newcomer(peer) = &caller
            && !is_listed(&next, peer)
        {
            return Err(caller_mismatch());
        }
        note(&request, |subject| {
            subject.object = Some(format!("replacement in descriptor {}", next.number));
        });
        if let Route::At(leader) = self.cosigner.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).join(request).await };
            return self.cosigner.context.forward(leader, request, call).await;
        }
        let view = self.confirmed().await?;
        if let Some(signed) = current(&view, &next)? {
            // A retry after a lost response.
            return Ok(Response::new(pb::JoinResponse { descriptor: signed.into() }));
        }
        let signed = self.collect(&replacement, view).await?;
        let op = SystemOp::NextDescriptor { descriptor: encode(&signed) };
        let proposed = self.proposer.propose(Command::System(op)).await;
        proposed.map_err(|error| self.cosigner.context.propose_error_status(error))?;
        let view = self.confirmed().await?;
        let descriptor = current(&view, &next)?.ok_or_else(changed)?;
        tracing::info!(number = next.number, "a lost volume is replaced by the standing policy");
        Ok(Response::new(pb::JoinResponse { descriptor: descriptor.into() }))
    }
}

impl Join {
    pub(crate) fn new(cosigner: Cosigner, proposer: Proposer, waiting: Arc<Waiting>) -> Self {
        let permits = Arc::new(Semaphore::new(CONCURRENT_CALLS_MAX));
        Self { cosigner, proposer, recent_calls: Arc::default(), permits, waiting }
    }

    /// Identifies the caller and applies the rate limit.
    fn admit_caller<T>(&self, request: &Request<T>, call: Call) -> Result<Caller, Status> {
        let Some(peer) = calling_process(request) else { return Err(caller_mismatch()) };
        if let Some(Process::Member(_)) = self.cosigner.context.group.process(peer) {
            return Ok(Caller::Member);
        }
        let now = Instant::now();
        let mut recent_calls = self.recent_calls.lock();
        recent_calls
            .retain(|_, call_key| now.saturating_duration_since(*call_key) < CALL_INTERVAL_MIN);
        let call_key = (peer.clone(), call);
        if recent_calls.len() >= RECENT_CALLS_MAX || recent_calls.contains_key(&call_key) {
            let text = "too many join requests; try again shortly";
            let retry = CALL_INTERVAL_MIN;
            return Err(status_with_retry(Code::ResourceExhausted, Reason::Busy, text, &[], retry));
        }
        recent_calls.insert(call_key, now);
        Ok(Caller::Newcomer(peer.clone()))
    }

    async fn confirmed(&self) -> Result<View, Status> {
        let Cosigner { context, reads } = &self.cosigner;
        let confirmed =
            reads.background_view().await.map_err(|error| context.read_error_status(error))?;
        Ok(confirmed.into_view().0)
    }

    /// Collects the signatures of the join token and a majority of members. The leader checks first, and asks no others
    /// if it can reach the lost server.
    async fn collect(
        &self,
        replacement: &ReplacementRequest,
        view: View,
    ) -> Result<SignedDescriptor, Status> {
        let context = &self.cosigner.context;
        let valid = self.cosigner.validate(replacement, view).await?;
        self.cosigner.check_downtime(&valid)?;
        let own_signature = self.cosigner.sign(replacement);
        let mut signatures =
            vec![replacement.token, (context.group.identity.public_key(), own_signature)];
        let mut requests = JoinSet::new();
        for member in &valid.previous.members {
            let is_lost = ServerId::lost(&valid.replaced) == ServerId::Member(member.id);
            if is_lost || member.id == context.group.me {
                continue;
            }
            let Some(channel) = context.channels.calls(member.id) else { continue };
            let request = pb::VouchReplacementRequest {
                descriptor: replacement.descriptor.clone().into(),
                token_key: replacement.token.0.as_bytes().to_vec().into(),
                token_signature: replacement.token.1.as_bytes().to_vec().into(),
            };
            let key = member.key;
            requests.spawn(async move {
                let mut client = MemberServiceClient::new(channel);
                let answer = catch_decode_panic(client.vouch_replacement(request));
                match timeout(VOUCH_TIMEOUT, answer).await {
                    Ok(answer) => answer.map(|answer| (key, answer.into_inner().signature)),
                    Err(_) => Err(Status::deadline_exceeded("a member timed out")),
                }
            });
        }
        let cluster = context.cluster();
        let required = valid.previous.members.len() / 2 + 1;
        let mut error = no_majority();
        // The join token's signature does not count towards the majority.
        while signatures.len() - 1 < required {
            let Some(answer) = requests.join_next().await else { return Err(error) };
            match answer {
                Ok(Ok((key, signature))) => {
                    let signature = <[u8; 64]>::try_from(&signature[..]).map(Signature::from_bytes);
                    let Ok(signature) = signature else { continue };
                    let verified = key.verify(
                        Domain::Replacement,
                        &cluster,
                        &replacement.descriptor,
                        &signature,
                    );
                    if verified.is_ok() {
                        signatures.push((key, signature));
                    }
                }
                // Prefer this error, which means that a member can still reach the lost server, to the generic one.
                Ok(Err(status)) if known_reason(&status) == Some(Reason::NotSilent) => {
                    let details = status.details().to_vec().into();
                    error = Status::with_details(status.code(), status.message(), details);
                }
                Ok(Err(status)) => {
                    tracing::info!(%status, "a member did not co-sign the replacement")
                }
                Err(_) => {}
            }
        }
        Ok(SignedDescriptor { bytes: replacement.descriptor.clone(), signatures })
    }
}

fn policy_of(descriptor: &Descriptor) -> Result<&ReplacementPolicy, Status> {
    descriptor.replacement.as_ref().ok_or_else(|| {
        let text = "automatic replacement is disabled; an administrator must add this server, or enable it with `coffer \
            cluster auto-replace`";
        status(Code::FailedPrecondition, Reason::NoPolicy, text, &[])
    })
}

/// The current signed descriptor, if it equals `next`.
fn current(view: &View, next: &Descriptor) -> Result<Option<Vec<u8>>, Status> {
    let current = latest_descriptor(view).map_err(store_failed)?;
    if current.as_ref() != Some(next) {
        return Ok(None);
    }
    query::descriptor(view).map_err(store_failed)
}

/// Checks that no descriptor ever listed the new ID or key, so that a replaced volume cannot return.
fn check_never_listed(view: &View, next: &Descriptor, replaced: &Replaced) -> Result<(), Status> {
    let is_known = |signed: &[u8]| {
        let damaged = |error: coffer_model::encoding::Malformed| {
            store_failed(coffer_metadata_core::TableError(error.to_string()))
        };
        let signed: SignedDescriptor = decode("descriptor", signed).map_err(damaged)?;
        let known: Descriptor = decode("descriptor", &signed.bytes).map_err(damaged)?;
        Ok::<_, Status>(match replaced {
            Replaced::Member { new, .. } => {
                let key = next.member_key(*new);
                known.members.iter().any(|it| it.id == *new || Some(it.key) == key)
            }
            Replaced::Node { new, .. } => {
                let key = next.node_key(*new);
                known.nodes.iter().any(|it| it.id == *new || Some(it.key) == key)
            }
        })
    };
    let (first, _) = query::genesis(view).map_err(store_failed)?.ok_or_else(busy)?;
    let mut known = is_known(&first)?;
    let mut after = 0;
    while !known {
        let signed = query::successors(view, after).map_err(store_failed)?;
        if signed.is_empty() {
            return Ok(());
        }
        for signed in &signed {
            known |= is_known(signed)?;
            after += 1;
        }
    }
    let text = "this volume was removed from the cluster and holds no data that the cluster needs; start with an empty volume";
    Err(status(Code::PermissionDenied, Reason::Dismissed, text, &[]))
}

fn check_core_version(view: &View) -> Result<(), Status> {
    if query::core_version(view).map_err(store_failed)? >= CORE_VERSION_REPLACEMENT {
        return Ok(());
    }
    let text = "some members do not support automatic replacement yet; upgrade them";
    Err(status_with_retry(Code::FailedPrecondition, Reason::CoreVersion, text, &[], RETRY_MAX))
}

fn check_layouts(view: &View, lost: NodeId) -> Result<(), Status> {
    let layouts = layouts(view)?;
    if !layouts.current().nodes().contains(&lost) || layouts.previous().len() < PREVIOUS_LAYOUTS_MAX
    {
        return Ok(());
    }
    let text = "too many layout changes are still in progress";
    Err(status_with_retry(Code::FailedPrecondition, Reason::LayoutsPending, text, &[], RETRY_MAX))
}

/// Finds the member to replace, by ID or address.
fn find_member(descriptor: &Descriptor, request: &pb::FindSeatRequest) -> Result<String, Status> {
    let replaces = &request.replaces;
    let is_match = |id: MemberId, address: &str| id.to_string() == *replaces || address == replaces;
    let found = descriptor.members.iter().find(|member| is_match(member.id, &member.address));
    found.map(|member| member.id.to_string()).ok_or_else(|| {
        no_such_server("no member has this ID or address; set `replaces` to the member to replace")
    })
}

/// Finds the node to replace: the one given by ID or address, else the one that reported the caller's address, else the
/// only one in the zone that has been unreachable for long enough.
fn find_node(
    context: &MemberContext,
    view: &View,
    descriptor: &Descriptor,
    policy: &ReplacementPolicy,
    request: &pb::FindSeatRequest,
) -> Result<String, Status> {
    let nodes = || descriptor.nodes.iter();
    let reported = query::nodes(view).map_err(store_failed)?;
    let is_at = |node: NodeId, address: &str| {
        reported.iter().any(|report| report.node == node && report.address == address)
    };
    let replaces = &request.replaces;
    if !replaces.is_empty() {
        let is_match = |node: NodeId| node.to_string() == *replaces || is_at(node, replaces);
        let found = nodes().find(|node| is_match(node.id)).map(|node| node.id.to_string());
        return found.ok_or_else(|| {
            no_such_server(
                "no storage node has this ID or address; correct `replaces`, or ask an administrator to add \
                 this node (`coffer node add`)",
            )
        });
    }
    if let Some(node) = nodes().find(|node| is_at(node.id, &request.address)) {
        return Ok(node.id.to_string());
    }
    let downtime =
        |node: NodeId| context.liveness.unreachable_for(ServerId::Node(node), Instant::now());
    let in_zone: Vec<NodeId> =
        nodes().filter(|node| node.zone == request.zone).map(|node| node.id).collect();
    let downtime_min = Duration::from_millis(policy.silent_ms_min);
    let mut lost = in_zone.iter().filter(|node| downtime(**node) >= downtime_min);
    match (lost.next(), lost.next()) {
        (Some(node), None) => Ok(node.to_string()),
        (Some(_), Some(_)) => {
            let text = "several storage nodes in this zone are unreachable; set `replaces` to the one to replace";
            Err(status(Code::FailedPrecondition, Reason::AmbiguousSeat, text, &[]))
        }
        (None, _) => match in_zone.iter().map(|node| downtime(*node)).max() {
            Some(longest) => Err(seen_too_recently(longest, policy.silent_ms_min)),
            None => Err(no_such_server("the descriptor has no storage node in this zone")),
        },
    }
}

fn kind_of(peer: &ProcessId) -> Option<pb::SeatKind> {
    if member_of_process(peer).is_some() {
        return Some(pb::SeatKind::Member);
    }
    (peer.role() == STORAGE_ROLE).then_some(pb::SeatKind::Node)
}

/// Whether the descriptor lists the holder of this certificate.
fn is_listed(descriptor: &Descriptor, peer: &ProcessId) -> bool {
    match member_of_process(peer) {
        Some(member) => descriptor.member_key(member).is_some(),
        None => {
            let node = NodeId::from_bytes(*peer.id());
            peer.role() == STORAGE_ROLE && descriptor.node_key(node).is_some()
        }
    }
}

fn caller_mismatch() -> Status {
    let text = "a server can request to join only for itself, with its own certificate";
    status(Code::PermissionDenied, Reason::NotYours, text, &[])
}

fn no_such_server(text: &str) -> Status {
    status(Code::NotFound, Reason::NoSuchSeat, text, &[])
}

fn seen_too_recently(downtime: Duration, wanted_ms: u64) -> Status {
    let required = Duration::from_millis(wanted_ms);
    let remaining = required.saturating_sub(downtime);
    let text = format!(
        "the old volume was last seen {} s ago; it can be replaced once it has been unreachable for {} s",
        downtime.as_secs(),
        required.as_secs()
    );
    let facts = [
        ("silent_ms", downtime.as_millis().to_string()),
        ("left_ms", remaining.as_millis().to_string()),
    ];
    let retry = remaining.min(RETRY_MAX);
    status_with_retry(Code::FailedPrecondition, Reason::NotSilent, &text, &facts, retry)
}

fn changed() -> Status {
    let text = "the descriptor changed concurrently; check the current state and sign again";
    status_with_retry(Code::Aborted, Reason::NotNext, text, &[], CHANGED_RETRY)
}

fn no_majority() -> Status {
    let text = "too few members approved the replacement";
    status_with_retry(Code::Unavailable, Reason::NoQuorum, text, &[], Duration::from_secs(1))
}
