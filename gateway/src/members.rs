//! Forwards directory, login and cluster calls to a metadata member, with failover.
//!
//! Any member accepts any call and finds the leader itself. The gateway tries the last known leader first, which saves
//! a hop, and then the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coffer_model::descriptor::Member;
use coffer_model::id::MemberId;
use coffer_model::session::PROOF_HEADER;
use coffer_proto::rpcs::Auth;
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::caller::mark_rejected_downstream;
use coffer_service::grpc::channel::{Channel, ChannelError, ChannelOptions, connect_lazy, host_of};
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::status::{Reason, known_reason, reason_of, relayed, status};
use coffer_service::observe::audit::note;
use coffer_service::tls::LiveTls;
use coffer_service::tls::process_id::ProcessId;
use parking_lot::{Mutex, RwLock};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

mod relay;
mod restored;
mod signed;

pub(crate) use relay::{descriptor_from, peers};

use self::restored::RestoredMember;
use crate::authenticator::Authenticator;
use crate::serve::Error;

/// Timeout before failing over to the next member. A partitioned leader never responds, and its successor is elected in
/// about two seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long before an unresponsive leader is preferred again.
const PREFER_AGAIN_AFTER: Duration = Duration::from_secs(30);
/// If the leader failed faster than this, retrying it costs little, so it may be preferred again at once.
const QUICK_FAILURE: Duration = Duration::from_millis(100);

/// Channels to all metadata members.
pub(crate) struct Members {
    connections: RwLock<Arc<[MemberConnection]>>,
    tls: Arc<LiveTls>,
    /// Address overrides for members that have moved.
    moved: Moved,
    /// A restored member that the descriptor may not list yet.
    restored: Option<RestoredMember>,
    first: PreferredMember,
    authenticator: Arc<Authenticator>,
}

/// The member to try first: the newest leader, or the member that responded after a failover.
#[derive(Default)]
struct PreferredMember {
    index: AtomicUsize,
    /// The address of the last preferred leader, and when it was preferred.
    leader: Mutex<Option<(String, Instant)>>,
}

impl PreferredMember {
    fn index(&self) -> usize {
        self.index.load(Ordering::Relaxed)
    }

    fn prefer_index(&self, index: usize) {
        self.index.store(index, Ordering::Relaxed);
    }

    /// Records a failover to the member at `index`, after `time_lost` spent on failed attempts.
    fn failed_over(&self, index: usize, time_lost: Duration) {
        self.prefer_index(index);
        if time_lost < QUICK_FAILURE {
            self.clear_leader();
        }
    }

    /// Records the leader. After a failover, waits `PREFER_AGAIN_AFTER` before trying the same leader first again: if
    /// only this gateway cannot reach it, every refresh would cause another timeout.
    fn set_leader(&self, index: usize, address: &str, now: Instant) {
        let mut leader = self.leader.lock();
        let is_preferred = leader.as_ref().is_some_and(|(previous, since)| {
            previous == address && now.duration_since(*since) < PREFER_AGAIN_AFTER
        });
        if !is_preferred {
            *leader = Some((address.to_owned(), now));
            self.prefer_index(index);
        }
    }

    /// Lets the next reported leader be preferred immediately.
    fn clear_leader(&self) {
        *self.leader.lock() = None;
    }
}

struct MemberConnection {
    id: Option<MemberId>,
    address: String,
    channel: Channel,
    /// A separate connection for long-lived streams, which would otherwise exhaust the stream limit.
    streams: Channel,
}

impl Members {
    pub(crate) fn new(
        members: &[Member],
        tls: &Arc<LiveTls>,
        moved: Moved,
        restored: Option<String>,
        fallback_members: &[String],
        authenticator: Arc<Authenticator>,
    ) -> Result<Self, Error> {
        let restored = match restored {
            Some(address) => {
                tracing::info!(
                    restored_member = address,
                    "this gateway serves only the cluster that continues from the restored member"
                );
                let others = members.iter().map(|member| &member.address).chain(fallback_members);
                let others = others.map(|address| channel_to(address, tls, &moved));
                Some(RestoredMember::new(address, others.collect::<Result<_, _>>()?))
            }
            None => None,
        };
        let connections = RwLock::new(connect(members, restored.as_ref(), tls, &moved)?.into());
        let (tls, first) = (Arc::clone(tls), PreferredMember::default());
        Ok(Self { connections, tls, moved, restored, first, authenticator })
    }

    /// The restored member, while it is the only one to which calls are forwarded.
    pub(crate) fn confined_to(&self) -> Option<&RestoredMember> {
        self.restored.as_ref().filter(|restored| !restored.is_accepted())
    }

    /// Connects to the members of a new descriptor.
    pub(crate) fn follow(&self, members: &[Member]) {
        match connect(members, self.restored.as_ref(), &self.tls, &self.moved) {
            Ok(connections) => {
                *self.connections.write() = connections.into();
                self.first.clear_leader();
            }
            Err(error) => tracing::error!(%error, "the descriptor contains an invalid address"),
        }
    }

    /// Prefers the member at `address`, which is reported to be the leader.
    pub(crate) fn prefer(&self, address: &str) {
        if let Some(index) =
            self.connections().iter().position(|connection| connection.address == address)
        {
            self.first.set_leader(index, address, Instant::now());
        }
    }

    fn connections(&self) -> Arc<[MemberConnection]> {
        Arc::clone(&self.connections.read())
    }

    /// Calls the members in turn until one returns a result other than unavailable or timed out.
    pub(crate) async fn ask<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.ask_with_failover(None, |connection| &connection.channel, call).await
    }

    /// Like [`Self::ask`], for streaming calls.
    pub(crate) async fn ask_streaming<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.ask_with_failover(None, |connection| &connection.streams, call).await
    }

    /// Tries each member in turn, starting with `preferred` if it is set.
    async fn ask_with_failover<T, F>(
        &self,
        preferred: Option<MemberId>,
        channel: impl Fn(&MemberConnection) -> &Channel,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut last_error =
            status(Code::Unavailable, Reason::NoMember, "the cluster has no members", &[]);
        let connections = self.connections();
        let preferred = connections
            .iter()
            .position(|connection| preferred.is_some() && connection.id == preferred);
        let first = preferred.unwrap_or_else(|| self.first.index());
        let began = Instant::now();
        for attempt in 0..connections.len() {
            let (index, time_lost) = ((first + attempt) % connections.len(), began.elapsed());
            let response = catch_decode_panic(call(channel(&connections[index]).clone())).await;
            match response.map_err(|failure| relayed(&failure)) {
                // Unreachable, leaderless or timed out: try the next member.
                Err(error)
                    if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) =>
                {
                    last_error = more_informative(last_error, error);
                }
                // The proof is valid by the gateway's clock, so the member's clock is wrong. It will notice, or another
                // member will become leader.
                Err(error) if is_proof_expired(&error) => {
                    let text = "clock skew between this gateway and a metadata member; try again";
                    last_error = status(Code::Unavailable, Reason::ClocksDiffer, text, &[]);
                }
                response => {
                    if attempt > 0 && preferred.is_none() {
                        self.first.failed_over(index, time_lost);
                    }
                    if response.is_err() {
                        mark_rejected_downstream();
                    }
                    return response;
                }
            }
        }
        Err(last_error)
    }

    /// Builds the request to forward: the same message, with no headers except the session proof. `object` is recorded
    /// in the audit log.
    pub(crate) fn forward<M>(
        &self,
        request: Request<M>,
        auth: Auth,
        object: Option<String>,
    ) -> Result<Forwarded<M>, Status> {
        if object.is_some() {
            note(&request, |subject| subject.object = object);
        }
        let mut headers = MetadataMap::new();
        let has_proof = request.metadata().get_bin(PROOF_HEADER).is_some();
        if auth == Auth::Required || auth == Auth::Optional && has_proof {
            headers.insert_bin(PROOF_HEADER, self.authenticator.admit(&request)?);
        }
        Ok(Forwarded { headers, message: request.into_inner() })
    }
}

fn channel_to(address: &str, tls: &Arc<LiveTls>, moved: &Moved) -> Result<Channel, ChannelError> {
    let options =
        ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
    connect_lazy(moved.present(address), host_of(address), tls, &options)
}

fn connect(
    members: &[Member],
    restored: Option<&RestoredMember>,
    tls: &Arc<LiveTls>,
    moved: &Moved,
) -> Result<Vec<MemberConnection>, ChannelError> {
    let connection = |(id, address): (Option<MemberId>, &str)| {
        Ok(MemberConnection {
            id,
            address: address.to_owned(),
            channel: channel_to(address, tls, moved)?,
            streams: channel_to(address, tls, moved)?,
        })
    };
    let unlisted = restored
        .map(|restored| restored.address.as_str())
        .filter(|address| members.iter().all(|member| member.address != *address));
    let listed = members
        .iter()
        .filter(|member| restored.is_none_or(|it| it.is_accepted() || it.address == member.address))
        .map(|member| (Some(member.id), member.address.as_str()));
    listed.chain(unlisted.map(|address| (None, address))).map(connection).collect()
}

pub(crate) struct Forwarded<M> {
    headers: MetadataMap,
    message: M,
}

impl<M: Clone> Forwarded<M> {
    pub(crate) fn request(&self) -> Request<M> {
        let mut request = Request::new(self.message.clone());
        *request.metadata_mut() = self.headers.clone();
        request
    }
}

/// Returns the later error, unless only the earlier one came from a member (such as "no leader"). Callers retry sooner
/// after an election than after a connection failure.
fn more_informative(previous: Status, later: Status) -> Status {
    let is_from_member = |failure: &Status| {
        reason_of(failure)
            .is_some_and(|it| it.code != Reason::NoMember && it.code != Reason::PeerUnreachable)
    };
    if is_from_member(&previous) && !is_from_member(&later) { previous } else { later }
}

fn is_proof_expired(error: &Status) -> bool {
    known_reason(error) == Some(Reason::SessionProofExpired)
}

/// The identity that a server's certificate must contain.
pub(crate) fn peer(role: &str, id: [u8; 16]) -> ProcessId {
    ProcessId::new(role, id).expect("our role names are valid")
}

/// Formats an ID for the audit log, truncated to 32 bytes.
fn format_audit_id(bytes: &[u8]) -> String {
    bytes.iter().take(32).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    /// The caller must learn of an election, and so retry soon, even if the dead leader was tried last.
    #[test]
    fn member_error_outranks_connection_error() {
        let failure = |reason| status(Code::Unavailable, reason, "text", &[]);
        let (not_leader, broken) =
            (failure(Reason::NotLeader), relayed(&Status::cancelled("broken")));
        for (previous, later, expected) in [
            (failure(Reason::NoMember), broken.clone(), Reason::PeerUnreachable),
            (not_leader.clone(), broken.clone(), Reason::NotLeader),
            (broken, not_leader.clone(), Reason::NotLeader),
            (not_leader.clone(), Status::deadline_exceeded("no answer"), Reason::NotLeader),
            (not_leader, failure(Reason::NoQuorum), Reason::NoQuorum),
        ] {
            assert_eq!(reason_of(&more_informative(previous, later)).unwrap().code, expected);
        }
    }

    /// A gateway that cannot reach the leader does not retry it after every refresh.
    #[test]
    fn unreachable_leader_is_not_retried_immediately() {
        let (first, began) = (PreferredMember::default(), Instant::now());
        first.set_leader(1, "metadata-2:7000", began);
        assert_eq!(first.index(), 1);
        first.failed_over(2, CALL_TIMEOUT);
        first.set_leader(1, "metadata-2:7000", began + PREFER_AGAIN_AFTER / 2);
        assert_eq!(first.index(), 2);
        first.set_leader(0, "metadata-1:7000", began + PREFER_AGAIN_AFTER / 2);
        assert_eq!(first.index(), 0);
        first.failed_over(2, CALL_TIMEOUT);
        first.set_leader(0, "metadata-1:7000", began + PREFER_AGAIN_AFTER * 2);
        assert_eq!(first.index(), 0);
        first.failed_over(2, Duration::ZERO);
        first.set_leader(0, "metadata-1:7000", began + PREFER_AGAIN_AFTER * 2);
        assert_eq!(first.index(), 0, "a leader that was only starting is asked again");
    }
}
