//! Directory, login and cluster calls: passed on to a metadata member as they are.
//!
//! Any member takes any call and finds the leader itself. The gateway begins with the leader, as far as it
//! knows, which saves a hop, and goes on to the others until one answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coffer_model::descriptor::Member;
use coffer_model::id::MemberId;
use coffer_model::session::PROOF_HEADER;
use coffer_proto::rpcs::Auth;
use coffer_service::grpc::call::contained;
use coffer_service::grpc::caller::refused_elsewhere;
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
mod signed;

pub(crate) use relay::{descriptor_from, peers};

use crate::authenticator::Authenticator;
use crate::serve::Error;

/// How long one member may take to answer before the next is asked. A leader that was cut off
/// answers nothing; its successor is there after about two seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A leader that did not answer is asked first again after this long.
const PREFER_AGAIN_AFTER: Duration = Duration::from_secs(30);
/// A leader that failed faster than this is cheap to ask again.
const QUICK_FAILURE: Duration = Duration::from_millis(100);

/// Channels to all metadata members.
pub(crate) struct Members {
    connections: RwLock<Arc<[MemberConnection]>>,
    tls: Arc<LiveTls>,
    /// Members that are elsewhere than the descriptor says.
    moved: Moved,
    /// A restored member that the descriptor may not list yet.
    restored: Option<String>,
    first: First,
    authenticator: Arc<Authenticator>,
}

/// The member that is asked first: the one that began to lead last, or that answered where it did not.
#[derive(Default)]
struct First {
    at: AtomicUsize,
    /// Who was preferred last because it leads, and when.
    leader: Mutex<Option<(String, Instant)>>,
}

impl First {
    fn at(&self) -> usize {
        self.at.load(Ordering::Relaxed)
    }

    fn answered(&self, at: usize) {
        self.at.store(at, Ordering::Relaxed);
    }

    /// This one answered after those before it had failed, which took `lost`.
    fn failed_over(&self, at: usize, lost: Duration) {
        self.answered(at);
        if lost < QUICK_FAILURE {
            self.forget();
        }
    }

    /// This one leads, as of `now`. The same one is not preferred again at once: a leader that others can reach, but
    /// not this gateway, would be waited for after every look at the cluster.
    fn leads(&self, at: usize, address: &str, now: Instant) {
        let mut leader = self.leader.lock();
        let is_preferred = leader.as_ref().is_some_and(|(former, since)| {
            former == address && now.duration_since(*since) < PREFER_AGAIN_AFTER
        });
        if !is_preferred {
            *leader = Some((address.to_owned(), now));
            self.answered(at);
        }
    }

    /// The leader is preferred again the next time that it is named.
    fn forget(&self) {
        *self.leader.lock() = None;
    }
}

/// One member.
struct MemberConnection {
    id: Option<MemberId>,
    address: String,
    channel: Channel,
    /// For calls that do not end, which would leave the others no room.
    streams: Channel,
}

impl Members {
    pub(crate) fn new(
        members: &[Member],
        tls: &Arc<LiveTls>,
        moved: Moved,
        restored: Option<String>,
        authenticator: Arc<Authenticator>,
    ) -> Result<Self, Error> {
        let connections = RwLock::new(connect(members, restored.as_deref(), tls, &moved)?.into());
        let (tls, first) = (Arc::clone(tls), First::default());
        Ok(Self { connections, tls, moved, restored, first, authenticator })
    }

    /// Takes up the members of another descriptor.
    pub(crate) fn follow(&self, members: &[Member]) {
        match connect(members, self.restored.as_deref(), &self.tls, &self.moved) {
            Ok(connections) => {
                *self.connections.write() = connections.into();
                self.first.forget();
            }
            Err(error) => tracing::error!(%error, "the descriptor contains an invalid address"),
        }
    }

    /// Begins with the member at this address, if it has come to lead.
    pub(crate) fn prefer(&self, address: &str) {
        if let Some(at) =
            self.connections().iter().position(|connection| connection.address == address)
        {
            self.first.leads(at, address, Instant::now());
        }
    }

    fn connections(&self) -> Arc<[MemberConnection]> {
        Arc::clone(&self.connections.read())
    }

    /// Calls members one after the other until one answers otherwise than "not here".
    pub(crate) async fn ask<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.ask_by(None, |connection| &connection.channel, call).await
    }

    /// As [`Self::ask`], for a call whose answer goes on.
    pub(crate) async fn ask_on<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.ask_by(None, |connection| &connection.streams, call).await
    }

    /// Starts with the member `preferred`, if there is one.
    async fn ask_by<T, F>(
        &self,
        preferred: Option<MemberId>,
        channel: impl Fn(&MemberConnection) -> &Channel,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut last =
            status(Code::Unavailable, Reason::NoMember, "the cluster has no members", &[]);
        let connections = self.connections();
        let preferred = connections
            .iter()
            .position(|connection| preferred.is_some() && connection.id == preferred);
        let first = preferred.unwrap_or_else(|| self.first.at());
        let began = Instant::now();
        for turn in 0..connections.len() {
            let (at, lost) = ((first + turn) % connections.len(), began.elapsed());
            let answer = contained(call(channel(&connections[at]).clone())).await;
            match answer.map_err(|failure| relayed(&failure)) {
                // Nobody there, no leader known, or no answer in time.
                Err(error)
                    if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) =>
                {
                    last = more_telling(last, error);
                }
                // The proof is of this time by our own clock, so it is the member's that is wrong. It finds
                // out by itself, or another one leads soon.
                Err(error) if is_of_another_time(&error) => {
                    let text = "clock skew between this gateway and a metadata member; try again";
                    last = status(Code::Unavailable, Reason::ClocksDiffer, text, &[]);
                }
                answer => {
                    if turn > 0 && preferred.is_none() {
                        self.first.failed_over(at, lost);
                    }
                    if answer.is_err() {
                        refused_elsewhere();
                    }
                    return answer;
                }
            }
        }
        Err(last)
    }

    /// The request to forward: the same message, with only the session proof of its headers. `object` is for the audit log.
    pub(crate) fn pass_on<M>(
        &self,
        request: Request<M>,
        auth: Auth,
        object: Option<String>,
    ) -> Result<Passed<M>, Status> {
        if object.is_some() {
            note(&request, |subject| subject.object = object);
        }
        let mut headers = MetadataMap::new();
        let has_proof = request.metadata().get_bin(PROOF_HEADER).is_some();
        if auth == Auth::Required || auth == Auth::Optional && has_proof {
            headers.insert_bin(PROOF_HEADER, self.authenticator.admit(&request)?);
        }
        Ok(Passed { headers, message: request.into_inner() })
    }
}

fn connect(
    members: &[Member],
    restored: Option<&str>,
    tls: &Arc<LiveTls>,
    moved: &Moved,
) -> Result<Vec<MemberConnection>, ChannelError> {
    let connection = |(id, address): (Option<MemberId>, &str)| {
        let options =
            ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
        let (at, host) = (moved.present(address), host_of(address));
        let connect = || connect_lazy(at, host, tls, &options);
        Ok(MemberConnection {
            id,
            address: address.to_owned(),
            channel: connect()?,
            streams: connect()?,
        })
    };
    let unlisted =
        restored.filter(|address| members.iter().all(|member| member.address != *address));
    let listed = members.iter().map(|member| (Some(member.id), member.address.as_str()));
    listed.chain(unlisted.map(|address| (None, address))).map(connection).collect()
}

pub(crate) struct Passed<M> {
    headers: MetadataMap,
    message: M,
}

impl<M: Clone> Passed<M> {
    pub(crate) fn request(&self) -> Request<M> {
        let mut request = Request::new(self.message.clone());
        *request.metadata_mut() = self.headers.clone();
        request
    }
}

/// Of two failures the later one, but for what a member says (that there is no leader now, for one) and then none is
/// reached any more: callers wait less for an election than for a machine.
fn more_telling(former: Status, later: Status) -> Status {
    let is_of_a_member = |failure: &Status| {
        reason_of(failure)
            .is_some_and(|it| it.code != Reason::NoMember && it.code != Reason::PeerUnreachable)
    };
    if is_of_a_member(&former) && !is_of_a_member(&later) { former } else { later }
}

fn is_of_another_time(refused: &Status) -> bool {
    known_reason(refused) == Some(Reason::SessionProofExpired)
}

/// The certificate a process must show.
pub(crate) fn peer(role: &str, id: [u8; 16]) -> ProcessId {
    ProcessId::new(role, id).expect("our role names are valid")
}

/// An id for the audit log; what is too long to be one is cut.
fn id_text(bytes: &[u8]) -> String {
    bytes.iter().take(32).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Goal: a caller learns that the leader is being replaced also where the one who was asked last is the leader
    /// that died, and so tries again soon. Method: both orders.
    #[test]
    fn what_a_member_says_counts_for_more_than_that_another_is_not_there() {
        let failure = |reason| status(Code::Unavailable, reason, "text", &[]);
        let (said, broken) = (failure(Reason::NotLeader), relayed(&Status::cancelled("broken")));
        for (former, later, told) in [
            (failure(Reason::NoMember), broken.clone(), Reason::PeerUnreachable),
            (said.clone(), broken.clone(), Reason::NotLeader),
            (broken, said.clone(), Reason::NotLeader),
            (said.clone(), Status::deadline_exceeded("no answer"), Reason::NotLeader),
            (said, failure(Reason::NoQuorum), Reason::NoQuorum),
        ] {
            assert_eq!(reason_of(&more_telling(former, later)).unwrap().code, told);
        }
    }

    /// Goal: a gateway that cannot reach the leader does not try again after every look at the cluster.
    /// Method: another member answered, and the same leader is named again; then another one; then long after.
    #[test]
    fn a_leader_is_not_preferred_again_at_once() {
        let (first, began) = (First::default(), Instant::now());
        first.leads(1, "metadata-2:7000", began);
        assert_eq!(first.at(), 1);
        first.failed_over(2, CALL_TIMEOUT);
        first.leads(1, "metadata-2:7000", began + PREFER_AGAIN_AFTER / 2);
        assert_eq!(first.at(), 2);
        first.leads(0, "metadata-1:7000", began + PREFER_AGAIN_AFTER / 2);
        assert_eq!(first.at(), 0);
        first.failed_over(2, CALL_TIMEOUT);
        first.leads(0, "metadata-1:7000", began + PREFER_AGAIN_AFTER * 2);
        assert_eq!(first.at(), 0);
        first.failed_over(2, Duration::ZERO);
        first.leads(0, "metadata-1:7000", began + PREFER_AGAIN_AFTER * 2);
        assert_eq!(first.at(), 0, "a leader that was only starting is asked again");
    }
}
