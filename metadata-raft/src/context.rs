//! Shared member state ([`MemberContext`]) and common request handling: authentication, forwarding to the leader and
//! error mapping.

pub(crate) mod status;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_metadata_core::Tables;
use coffer_metadata_core::query;
use coffer_metadata_core::state::{CORE_VERSION_MAX, CORE_VERSION_SESSIONS, CORE_VERSION_SIGNED};
use coffer_model::acknowledgement::{Acknowledged, Acknowledgement, Nonce};
use coffer_model::descriptor::Descriptor;
use coffer_model::encoding::encode;
use coffer_model::id::{ClusterId, MemberId, PrincipalId};
use coffer_model::session::{CLOCK_SKEW_MS_MAX, PROOF_HEADER, SessionProof};
use coffer_service::cache::BoundedCache;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::server::calling_process;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use coffer_service::observe::audit::{Note, note_of};
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use crate::cluster::disk_space::DiskSpace;
use crate::cluster::gateways::OldGateways;
use crate::cluster::group::{Group, Process};
use crate::cluster::liveness::{Liveness, ServerId};
use crate::cluster::member_channels::MemberChannels;
use crate::context::status::{ELECTION_RETRY, busy, stopping, store_failed};
use crate::raft::divergence::LogComparisons;
use crate::raft::leadership::Leadership;
use crate::raft::proposer::ProposeError;
use crate::raft::read_index::ReadError;
use crate::raft::voting::Voting;
use crate::storage::integrity::Integrity;
use crate::storage::store::View;
use crate::threads::blocking;

/// Marks a call forwarded by another member. It is never forwarded again.
const FORWARDED_HEADER: &str = "coffer-forwarded";
/// The standard gRPC deadline header.
const DEADLINE_HEADER: &str = "grpc-timeout";
/// Timeout of a forwarded call without a deadline.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the cache of verified session proofs.
const PROOFS_MAX: usize = 16_384;
const PROOF_BYTES_MAX: usize = 512;

/// State shared by a member's services and tasks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MemberContext {
    pub(crate) group: Arc<Group>,
    pub(crate) leadership: Leadership,
    pub(crate) channels: MemberChannels,
    pub(crate) liveness: Arc<Liveness>,
    /// Which members' logs match this one's.
    pub(crate) histories: Arc<LogComparisons>,
    pub(crate) voting: Arc<Voting>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) integrity: Arc<Integrity>,
    pub(crate) old_gateways: Arc<OldGateways>,
    proofs: Arc<BoundedCache<Bytes, SessionProof>>,
    closed: Arc<AtomicBool>,
}

/// Which member handles a call.
pub(crate) enum Route {
    Here,
    At(MemberId),
}

impl MemberContext {
    pub(crate) fn new(
        group: Arc<Group>,
        leadership: Leadership,
        channels: MemberChannels,
        voting: Voting,
        integrity: Arc<Integrity>,
    ) -> Self {
        let proofs = Arc::new(BoundedCache::new(PROOFS_MAX, None));
        let (liveness, histories, closed) = (Arc::default(), Arc::default(), Arc::default());
        let (voting, disk_space, old_gateways) = (Arc::new(voting), Arc::default(), Arc::default());
        Self {
            group,
            leadership,
            channels,
            liveness,
            histories,
            voting,
            disk_space,
            integrity,
            old_gateways,
            proofs,
            closed,
        }
    }

    /// The latest core version that this member can activate now.
    pub(crate) async fn core_version_max(&self, view: View) -> Result<u32, Status> {
        let are_gone = self.old_gateways.are_gone();
        reading(move || {
            let current = query::core_version(&view).map_err(store_failed)?;
            let may_sign = current >= CORE_VERSION_SIGNED
                || are_gone && view.is_indexed().map_err(store_failed)?;
            Ok(match (may_sign, are_gone || current >= CORE_VERSION_SESSIONS) {
                (false, _) => CORE_VERSION_SIGNED - 1,
                (true, false) => CORE_VERSION_SESSIONS - 1,
                (true, true) => CORE_VERSION_MAX,
            })
        })
        .await
    }

    /// This member's encoded signature on `subject`.
    pub(crate) fn acknowledge(&self, nonce: &Nonce, subject: &Acknowledged<'_>) -> Bytes {
        let member = (self.group.me, self.group.identity.as_ref() as _);
        encode(&Acknowledgement::sign(&self.cluster(), member, nonce, subject)).into()
    }

    /// Rejects all further calls.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    /// Routes a call that only the leader can handle.
    pub(crate) fn to_leader<T>(&self, request: &Request<T>) -> Result<Route, Status> {
        let leader = self.leadership.leader();
        match leader {
            Some(leader) if leader == self.group.me => self.here(),
            Some(leader) => self.forward_to(leader, request),
            None => Err(self.not_leader(None)),
        }
    }

    /// The leader, unless it is this member.
    pub(crate) fn other_leader(&self) -> Option<MemberId> {
        self.leadership.live_leader().filter(|leader| *leader != self.group.me)
    }

    /// Routes a call to this member, unless it is stopping.
    pub(crate) fn here(&self) -> Result<Route, Status> {
        if self.closed.load(Ordering::Relaxed) { Err(stopping()) } else { Ok(Route::Here) }
    }

    /// Routes a call to `member`, unless it was already forwarded.
    pub(crate) fn forward_to<T>(
        &self,
        member: MemberId,
        request: &Request<T>,
    ) -> Result<Route, Status> {
        if is_forwarded(request.metadata()) {
            return Err(self.not_leader(Some(member)));
        }
        Ok(Route::At(member))
    }

    /// Forwards a call with the caller's session proof and deadline.
    pub(crate) async fn forward<Q, A, F>(
        &self,
        to: MemberId,
        request: Request<Q>,
        call: impl FnOnce(Channel, Request<Q>) -> F,
    ) -> Result<Response<A>, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let channel = self.channels.calls(to).ok_or_else(|| self.not_leader(None))?;
        let note = note_of(&request);
        let (metadata, _, message) = request.into_parts();
        let mut forwarded = Request::new(message);
        // Default timeout; the caller's deadline overrides it.
        forwarded.set_timeout(FORWARD_TIMEOUT);
        if let Some(deadline) = metadata.get(DEADLINE_HEADER) {
            forwarded.metadata_mut().insert(DEADLINE_HEADER, deadline.clone());
        }
        if let Some(proof) = metadata.get_bin(PROOF_HEADER) {
            forwarded.metadata_mut().insert_bin(PROOF_HEADER, proof.clone());
        }
        let header_value = "1".parse().expect("a digit is a header value");
        forwarded.metadata_mut().insert(FORWARDED_HEADER, header_value);
        match catch_decode_panic(call(channel, forwarded)).await {
            Ok(answer) => {
                note.decided_elsewhere();
                Ok(Response::new(answer.into_inner()))
            }
            Err(error) if std::error::Error::source(&error).is_some() => {
                // Transport error: the member is unreachable and may have lost leadership.
                tracing::debug!(member = %to, %error, "cannot forward a call");
                Err(self.not_leader(None))
            }
            // Rebuild the status without the other member's headers.
            Err(error) => {
                note.decided_elsewhere();
                let details = Bytes::copy_from_slice(error.details());
                Err(Status::with_details(error.code(), error.message(), details))
            }
        }
    }

    /// The `NOT_LEADER` error, with the leader's address if known.
    pub(crate) fn not_leader(&self, leader: Option<MemberId>) -> Status {
        let address = leader.and_then(|leader| self.channels.address(leader)).unwrap_or_default();
        let facts = [("leader", address)];
        let text = "this metadata member is not the leader; try again";
        status_with_retry(Code::Unavailable, Reason::NotLeader, text, &facts, ELECTION_RETRY)
    }

    pub(crate) fn read_error_status(&self, error: ReadError) -> Status {
        match error {
            ReadError::Busy => busy(),
            ReadError::NotLeader(leader) => self.not_leader(leader),
            ReadError::Unconfirmed => status_with_retry(
                Code::Unavailable,
                Reason::NoQuorum,
                "a majority of the metadata members is unreachable",
                &[],
                ELECTION_RETRY,
            ),
            ReadError::Stopped => stopping(),
        }
    }

    pub(crate) fn propose_error_status(&self, error: ProposeError) -> Status {
        match error {
            ProposeError::Busy => busy(),
            ProposeError::NotLeader(leader) => self.not_leader(leader),
            ProposeError::NoQuorum => self.read_error_status(ReadError::Unconfirmed),
            ProposeError::Stopped => stopping(),
        }
    }

    /// Verifies that the caller holds the session key. [`authorised`] checks that the session is open.
    pub(crate) fn proof<T>(&self, request: &Request<T>) -> Result<SessionProof, Status> {
        let header = request.metadata().get_bin(PROOF_HEADER).ok_or_else(|| {
            session_error(Reason::SessionRequired, "this call requires a session; log in first")
        })?;
        let header = header.to_bytes().map_err(|_| malformed_proof())?;
        if header.len() > PROOF_BYTES_MAX {
            return Err(malformed_proof());
        }
        if let Some(proof) = self.proofs.get(&header) {
            return Ok(proof);
        }
        let now = self.group.clock.unix_ms();
        let proof = SessionProof::verify(&header, &self.group.cluster(), now)
            .map_err(|error| {
                let (text, facts) = (error.to_string(), error.facts());
                status(Code::Unauthenticated, Reason::from(&error), &text, &facts)
            })?
            .into_inner();
        let remaining_ms =
            proof.expires_unix_ms.saturating_add(CLOCK_SKEW_MS_MAX).saturating_sub(now);
        if let Some(expires) = Instant::now().checked_add(Duration::from_millis(remaining_ms)) {
            self.proofs.insert_until(header, proof.clone(), expires);
        }
        Ok(proof)
    }

    /// Verifies and adopts newer descriptors sent by another process. A member that was bootstrapped alone, and whose
    /// volume was since replaced, knows no other member to ask.
    pub(crate) fn follow(&self, successors: &[Bytes]) {
        if successors.is_empty() {
            return;
        }
        let known = Descriptor::clone(&self.group.descriptor());
        match known.follow(&self.cluster(), successors) {
            Ok(latest) => {
                let metrics = self.leadership.raft.metrics().borrow().clone();
                let membership = metrics.membership_config.membership();
                let in_raft = membership.nodes().map(|(id, _)| *id).collect();
                if self.group.follow(Some(latest), &in_raft) {
                    self.channels.follow(&self.group);
                }
            }
            Err(error) => tracing::warn!(%error, "a server sent an invalid descriptor"),
        }
    }

    /// Identifies the calling server by its certificate and the descriptor.
    pub(crate) fn process<T>(&self, request: &Request<T>) -> Result<Process, Status> {
        let peer = calling_process(request);
        // The simulated network identifies callers without certificates.
        #[cfg(test)]
        let peer = peer.or_else(|| request.extensions().get());
        let process = peer.and_then(|peer| self.group.process(peer));
        if let Some(process) = process {
            let server = match process {
                Process::Member(member) => ServerId::Member(member),
                Process::Node(node) => ServerId::Node(node),
            };
            self.liveness.note(server, Instant::now());
        }
        process.ok_or_else(|| {
            let text = "the calling server is not in the cluster descriptor";
            let facts = [("number", self.group.descriptor().number.to_string())];
            status(Code::PermissionDenied, Reason::NotInDescriptor, text, &facts)
        })
    }

    /// Identifies the caller, which must be a metadata member.
    pub(crate) fn member<T>(&self, request: &Request<T>) -> Result<MemberId, Status> {
        match self.process(request)? {
            Process::Member(member) => Ok(member),
            Process::Node(_) => {
                let text = "only metadata members may call this";
                Err(status(Code::PermissionDenied, Reason::NotAMember, text, &[]))
            }
        }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.group.cluster()
    }
}

pub(crate) fn is_forwarded(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FORWARDED_HEADER)
}

/// Returns the user of an open session, and adds both to the audit event.
pub(crate) fn authorised(
    tables: &impl Tables,
    proof: &SessionProof,
    note: &Note,
) -> Result<PrincipalId, Status> {
    note.add(|subject| subject.session = Some(proof.certificate.as_hash().to_string()));
    let Some(principal) =
        query::session(tables, &proof.certificate, &proof.key).map_err(store_failed)?
    else {
        let revoked = query::revoked_session(tables, &proof.certificate).map_err(store_failed)?;
        if let Some(certificate) = revoked.filter(|certificate| certificate.key == proof.key) {
            note_revoked(note, certificate.principal);
        }
        return Err(session_error(
            Reason::SessionClosed,
            "session expired or revoked; log in again",
        ));
    };
    note.add(|subject| subject.principal = Some(principal.to_string()));
    Ok(principal)
}

/// Records that a revoked session, or the name of a suspended user, was used.
pub(crate) fn note_revoked(note: &Note, user: PrincipalId) {
    note.add(|subject| {
        subject.account = Some(user.to_string());
        subject.detail = Some(coffer_detect::marks::REVOKED.to_owned());
    });
}

fn session_error(reason: Reason, text: &str) -> Status {
    status(Code::Unauthenticated, reason, text, &[])
}

fn malformed_proof() -> Status {
    session_error(Reason::SessionProofInvalid, "the session proof is malformed")
}

/// Maximum concurrent store reads. More threads would use more memory without reading faster.
const CONCURRENT_READS_MAX: usize = 16;

static READERS: Semaphore = Semaphore::const_new(CONCURRENT_READS_MAX);

/// Runs a store read on a blocking thread.
pub(crate) async fn reading<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    // The semaphore is never closed. Simulations bypass it, because each has its own virtual time.
    #[cfg(test)]
    let _permit =
        if crate::member::simulation::is_on() { None } else { Some(READERS.acquire().await) };
    #[cfg(not(test))]
    let _permit = READERS.acquire().await;
    blocking(work).await.unwrap_or_else(|error| {
        tracing::error!(%error, "a read failed");
        Err(status(Code::Internal, Reason::ReadFailed, "the read failed", &[]))
    })
}
