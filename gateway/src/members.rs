//! Directory, login and cluster calls: passed on to a metadata member as they are.
//!
//! Any member takes any call and finds the leader itself. The gateway begins with the leader, as far as it
//! knows, which saves a hop, and goes on to the others until one answers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use coffer_model::descriptor::Member;
use coffer_model::id::MemberId;
use coffer_model::session::{PROOF_EXPIRED, PROOF_HEADER};
use coffer_proto::ask::RELAYS_HEADER;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::v1::directory_service_server::DirectoryService;
use coffer_proto::v1::login_service_client::LoginServiceClient;
use coffer_proto::v1::login_service_server::LoginService;
use coffer_proto::{MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::grpc::call::contained;
use coffer_service::grpc::caller::refused_elsewhere;
use coffer_service::grpc::channel::{Channel, ChannelError, ChannelOptions, connect_lazy, host_of};
use coffer_service::grpc::moved::Moved;
use coffer_service::grpc::status::{PEER_UNREACHABLE, reason_of, relayed, status};
use coffer_service::observe::audit::{note, note_of, note_outcomes};
use coffer_service::tls::LiveTls;
use coffer_service::tls::process_id::ProcessId;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status};

mod signed;

use crate::authenticator::Authenticator;
use crate::serve::Error;

/// How long one member may take to answer before the next is asked. A leader that was cut off
/// answers nothing; its successor is there after about two seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A leader that did not answer is asked first again after this long.
const PREFER_AGAIN_AFTER: Duration = Duration::from_secs(30);
/// A leader that failed faster than this is cheap to ask again.
const QUICK_FAILURE: Duration = Duration::from_millis(100);

/// The reason where there is nobody to ask.
const NO_MEMBER: &str = "NO_MEMBER";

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
        let mut leader = self.leader.lock().unwrap_or_else(PoisonError::into_inner);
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
        *self.leader.lock().unwrap_or_else(PoisonError::into_inner) = None;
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
                *self.connections.write().unwrap_or_else(PoisonError::into_inner) =
                    connections.into();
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
        Arc::clone(&self.connections.read().unwrap_or_else(PoisonError::into_inner))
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
        let mut last = status(Code::Unavailable, NO_MEMBER, "the cluster has no members", &[]);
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
                    last = status(Code::Unavailable, "CLOCKS_DIFFER", text, &[]);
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

    /// The request to pass on: the same message, and of the headers the session proof and deadline.
    /// The audit log says that the call is about `object`.
    pub(crate) fn pass_on<M>(
        &self,
        request: Request<M>,
        object: String,
    ) -> Result<Passed<M>, Status> {
        note(&request, |subject| subject.object = Some(object));
        let mut headers = MetadataMap::new();
        headers.insert_bin(PROOF_HEADER, self.authenticator.admit(&request)?);
        Ok(Passed { headers, message: request.into_inner() })
    }

    /// As [`Self::pass_on`], for a call that does not need a session.
    pub(crate) fn pass_on_any<M>(&self, request: Request<M>) -> Result<Passed<M>, Status> {
        let mut headers = MetadataMap::new();
        if request.metadata().get_bin(PROOF_HEADER).is_some() {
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
        let reason = reason_of(failure).map(|reason| reason.code);
        reason.is_some_and(|code| ![NO_MEMBER, PEER_UNREACHABLE].contains(&&*code))
    };
    if is_of_a_member(&former) && !is_of_a_member(&later) { former } else { later }
}

fn is_of_another_time(refused: &Status) -> bool {
    reason_of(refused).is_some_and(|reason| reason.code == PROOF_EXPIRED)
}

/// The certificate a process must show.
pub(crate) fn peer(role: &str, id: [u8; 16]) -> ProcessId {
    ProcessId::new(role, id).expect("our role names are valid")
}

/// An id for the audit log; what is too long to be one is cut.
fn id_text(bytes: &[u8]) -> String {
    bytes.iter().take(32).map(|byte| format!("{byte:02x}")).collect()
}

/// Asks a member for the descriptor, and tells it that this gateway relays `Ask`.
pub(crate) async fn descriptor_from(
    channel: Channel,
    message: pb::GetDescriptorRequest,
) -> Result<Response<pb::GetDescriptorResponse>, Status> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(RELAYS_HEADER, MetadataValue::from_static("1"));
    ClusterServiceClient::new(channel).get_descriptor(request).await
}

fn directory(channel: Channel) -> DirectoryServiceClient<Channel> {
    DirectoryServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[tonic::async_trait]
impl DirectoryService for Members {
    async fn submit(
        &self,
        request: Request<pb::SubmitRequest>,
    ) -> Result<Response<pb::SubmitResponse>, Status> {
        // A submission signed by an identity (registration, new session) comes before any session.
        let note = note_of(&request);
        let passed = self.pass_on_any(request)?;
        let answer =
            self.ask(async |channel| directory(channel).submit(passed.request()).await).await?;
        if note_outcomes(&note, &answer.get_ref().outcomes) {
            refused_elsewhere();
        }
        Ok(answer)
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<pb::ReadResponse>, Status> {
        let object = format!("{} queries", request.get_ref().queries.len());
        let passed = self.pass_on(request, object)?;
        self.ask(async |channel| directory(channel).read(passed.request()).await).await
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        let object = id_text(&request.get_ref().directory);
        let passed = self.pass_on(request, object)?;
        self.ask(async |channel| directory(channel).list(passed.request()).await).await
    }

    async fn list_versions(
        &self,
        request: Request<pb::ListVersionsRequest>,
    ) -> Result<Response<pb::ListVersionsResponse>, Status> {
        let object = id_text(&request.get_ref().inode);
        let passed = self.pass_on(request, object)?;
        self.ask(async |channel| directory(channel).list_versions(passed.request()).await).await
    }

    async fn ask(
        &self,
        request: Request<pb::AskRequest>,
    ) -> Result<Response<pb::AskResponse>, Status> {
        self.relay(request).await
    }

    async fn issue_write_ticket(
        &self,
        request: Request<pb::IssueWriteTicketRequest>,
    ) -> Result<Response<pb::IssueWriteTicketResponse>, Status> {
        let object = id_text(&request.get_ref().inode);
        let passed = self.pass_on(request, object)?;
        self.ask(async |channel| directory(channel).issue_write_ticket(passed.request()).await)
            .await
    }
}

#[tonic::async_trait]
impl LoginService for Members {
    async fn start_registration(
        &self,
        request: Request<pb::StartRegistrationRequest>,
    ) -> Result<Response<pb::StartRegistrationResponse>, Status> {
        let message = request.into_inner();
        self.ask(async |channel| {
            LoginServiceClient::new(channel).start_registration(message.clone()).await
        })
        .await
    }

    async fn start_login(
        &self,
        request: Request<pb::StartLoginRequest>,
    ) -> Result<Response<pb::StartLoginResponse>, Status> {
        let message = request.into_inner();
        self.ask(async |channel| {
            LoginServiceClient::new(channel).start_login(message.clone()).await
        })
        .await
    }

    async fn finish_login(
        &self,
        request: Request<pb::FinishLoginRequest>,
    ) -> Result<Response<pb::FinishLoginResponse>, Status> {
        let message = request.into_inner();
        self.ask(async |channel| {
            LoginServiceClient::new(channel).finish_login(message.clone()).await
        })
        .await
    }

    async fn get_keyring(
        &self,
        request: Request<pb::GetKeyringRequest>,
    ) -> Result<Response<pb::GetKeyringResponse>, Status> {
        let (note, message) = (note_of(&request), request.into_inner());
        let answer = self.ask(async |channel| {
            LoginServiceClient::new(channel).get_keyring(message.clone()).await
        });
        let answer = answer.await?;
        note.user(&message.name);
        Ok(answer)
    }

    async fn get_sealed_session(
        &self,
        request: Request<pb::GetSealedSessionRequest>,
    ) -> Result<Response<pb::GetSealedSessionResponse>, Status> {
        let message = request.into_inner();
        self.ask(async |channel| {
            LoginServiceClient::new(channel).get_sealed_session(message.clone()).await
        })
        .await
    }
}

impl Members {
    pub(crate) async fn get_descriptor(
        &self,
        request: Request<pb::GetDescriptorRequest>,
    ) -> Result<Response<pb::GetDescriptorResponse>, Status> {
        let message = request.into_inner();
        self.ask(async |channel| descriptor_from(channel, message).await).await
    }

    pub(crate) async fn get_status(
        &self,
        request: Request<pb::GetStatusRequest>,
    ) -> Result<Response<pb::GetStatusResponse>, Status> {
        let message = request.into_inner();
        self.ask(async |channel| ClusterServiceClient::new(channel).get_status(message).await).await
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Goal: a caller learns that the leader is being replaced also where the one who was asked last is the leader
    /// that died, and so tries again soon. Method: both orders.
    #[test]
    fn what_a_member_says_counts_for_more_than_that_another_is_not_there() {
        let failure = |reason| status(Code::Unavailable, reason, "text", &[]);
        let (said, broken) = (failure("NOT_LEADER"), relayed(&Status::cancelled("broken")));
        for (former, later, told) in [
            (failure(NO_MEMBER), broken.clone(), PEER_UNREACHABLE),
            (said.clone(), broken.clone(), "NOT_LEADER"),
            (broken, said.clone(), "NOT_LEADER"),
            (said.clone(), Status::deadline_exceeded("no answer"), "NOT_LEADER"),
            (said, failure("NO_QUORUM"), "NO_QUORUM"),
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
