//! The login service: the server half of OPAQUE, which never sees passwords.
//!
//! The response to the first step of a registration, login or recovery lets an attacker test one password. First steps
//! are therefore rate limited ([`throttle`]), and a successful login is refunded.

pub(crate) mod throttle;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_login::{Attempt, CredentialId, Opaque, has_credential};
use coffer_metadata_core::query::{self, LoginUser};
use coffer_metadata_core::state::{CORE_VERSION_CREDENTIALS, OpRef};
use coffer_model::acknowledgement::{Acknowledged, REGISTRATION_NONCE};
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{MemberId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::session::CertificateHash;
use coffer_proto::v1::login_service_client::LoginServiceClient;
use coffer_proto::v1::login_service_server::LoginService;
use coffer_proto::{MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::grpc::caller::caller_of;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use coffer_service::observe::audit::{AuditLog, Decision, Event, Note, Subject, note_of};
use coffer_service::observe::metrics::{IntCounter, Metrics, MetricsError};
use parking_lot::Mutex;
use tokio::time::interval;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use crate::cluster::group::{ROLE, latest_descriptor};
use crate::context::status::{invalid, store_failed};
use crate::context::{MemberContext, Route, note_revoked, reading};
use crate::raft::proposer::Proposer;
use crate::raft::read_index::Reads;
use crate::rpc::login::throttle::LoginThrottle;
use crate::storage::store::View;

/// Maximum pending logins, at a few hundred bytes each.
const ATTEMPTS_MAX: usize = 10_000;
/// Time allowed between the two steps.
const ATTEMPT_AGE_MAX: Duration = Duration::from_secs(60);
/// How often to expire unfinished logins.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The audit action for a login that started but did not finish.
pub(crate) const LOGIN_UNFINISHED: &str = "login_unfinished";

#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) context: MemberContext,
    pub(crate) reads: Reads,
    pub(crate) proposer: Proposer,
    pub(crate) opaque: Arc<Opaque>,
    pub(crate) attempts: Arc<Attempts>,
    pub(crate) throttle: Arc<LoginThrottle>,
    pub(crate) counters: LoginCounters,
}

#[derive(Clone)]
pub(crate) struct LoginCounters {
    finished: IntCounter,
    unfinished: IntCounter,
    limited: IntCounter,
}

impl LoginCounters {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        let outcomes = ["finished", "unfinished", "limited"];
        let help = "Logins, by outcome; a wrong password appears as a login that starts but does not finish";
        let [finished, unfinished, limited] =
            metrics.counters("coffer_logins_total", help, "outcome", outcomes)?;
        Ok(Self { finished, unfinished, limited })
    }
}

fn client(channel: Channel) -> LoginServiceClient<Channel> {
    LoginServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

#[tonic::async_trait]
impl LoginService for Login {
    async fn start_registration(
        &self,
        request: Request<pb::StartRegistrationRequest>,
    ) -> Result<Response<pb::StartRegistrationResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).start_registration(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (caller, note) = (caller_of(&request), note_of(&request));
        let request = request.into_inner();
        let name = user_name(&request.name)?;
        self.count(&name, caller, &note)?;
        // The client signs its next request relative to log time, so advance it first.
        self.tick().await?;
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        let user_name_copy = name.clone();
        let found = reading(move || {
            let view = &confirmed.view;
            let user = query::login_user(view, &user_name_copy).map_err(store_failed)?;
            note_user(&note, &user_name_copy, user.as_ref());
            let has_credential = user.is_some_and(|user| has_credential(&user.login_record));
            let version = query::core_version(view).map_err(store_failed)?;
            let log_time_ms = query::log_time(view).map_err(store_failed)?.unix_ms();
            // Read from the log: this member may not have adopted the latest descriptor yet.
            let descriptor = latest_descriptor(view).map_err(store_failed)?;
            let is_open = descriptor.is_some_and(|descriptor| descriptor.open_registration);
            Ok((has_credential, version >= CORE_VERSION_CREDENTIALS, log_time_ms, is_open))
        });
        let (has_credential, supports_credentials, log_time_ms, open_registration) = found.await?;
        let credential = match request.own_credential && supports_credentials {
            true => Some(CredentialId::generate().map_err(|_| no_randomness())?),
            // Returning to the shared OPRF key would allow previous passwords to be tested again.
            false if has_credential => {
                let text = "this client is too old to change the password; upgrade Coffer";
                return Err(status(Code::FailedPrecondition, Reason::ClientTooOld, text, &[]));
            }
            false => None,
        };
        let message = self.opaque.registration(&name, credential, &request.message);
        let message = message.map_err(|_| malformed())?;
        let credential = credential.map(CredentialId::to_bytes).unwrap_or_default();
        let subject = Acknowledged::Registration {
            name: &request.name,
            request: &request.message,
            own_credential: request.own_credential,
            response: &message,
            credential: &credential,
        };
        Ok(Response::new(pb::StartRegistrationResponse {
            acknowledgement: self.context.acknowledge(&REGISTRATION_NONCE, &subject),
            message: message.into(),
            open_registration,
            log_time_ms,
            credential: credential.into(),
        }))
    }

    async fn get_keyring(
        &self,
        request: Request<pb::GetKeyringRequest>,
    ) -> Result<Response<pb::GetKeyringResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).get_keyring(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (name, caller) = (user_name(&request.get_ref().name)?, caller_of(&request));
        let note = note_of(&request);
        // The keyring can be decrypted only with the recovery code or the password. Count the fetch as a login attempt
        // to rate limit it.
        self.count(&name, caller, &note)?;
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        let answer = reading(move || {
            let view = &confirmed.view;
            let user = query::login_user(view, &name).map_err(store_failed)?;
            let text = "there is no such user";
            note_user(&note, &name, user.as_ref());
            let user =
                user.ok_or_else(|| status(Code::NotFound, Reason::UserUnknown, text, &[]))?;
            let proof = query::op_proof(view, user.at).map_err(store_failed)?;
            Ok(pb::GetKeyringResponse {
                user_proof: encode(&proof).into(),
                keyring: user.keyring.into(),
                log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
            })
        });
        Ok(Response::new(answer.await?))
    }

    async fn get_sealed_session(
        &self,
        request: Request<pb::GetSealedSessionRequest>,
    ) -> Result<Response<pb::GetSealedSessionResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).get_sealed_session(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let bytes = <[u8; 32]>::try_from(request.get_ref().certificate_hash.as_ref());
        let text = "a certificate hash must be 32 bytes";
        let hash = Hash::from_bytes(bytes.map_err(|_| invalid(Reason::HashInvalid, text))?);
        let note = note_of(&request);
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        let answer = reading(move || {
            let view = &confirmed.view;
            let session = CertificateHash::from_hash(hash);
            let log_time = query::log_time(view).map_err(store_failed)?;
            let found = query::sealed_session(view, &session).map_err(store_failed)?;
            let text = "no encrypted keys are stored for this session; log in again";
            let found =
                found.ok_or_else(|| status(Code::NotFound, Reason::SessionUnknown, text, &[]))?;
            if let Some(revoked) = query::revoked_session(view, &session).map_err(store_failed)? {
                note_revoked(&note, revoked.principal);
            }
            Ok(pb::GetSealedSessionResponse {
                name: found.name,
                sealed: found.sealed.into(),
                ended: found.ended,
                log_time_ms: log_time.unix_ms(),
            })
        });
        Ok(Response::new(answer.await?))
    }

    async fn start_login(
        &self,
        request: Request<pb::StartLoginRequest>,
    ) -> Result<Response<pb::StartLoginResponse>, Status> {
        if let Route::At(leader) = self.context.to_leader(&request)? {
            let call = |to, request| async move { client(to).start_login(request).await };
            return self.context.forward(leader, request, call).await;
        }
        let (from, note) = (caller_of(&request), note_of(&request));
        let request = request.into_inner();
        let name = user_name(&request.name)?;
        self.count(&name, from, &note)?;
        let confirmed =
            self.reads.view().await.map_err(|error| self.context.read_error_status(error))?;
        let (opaque, user_name_copy) = (Arc::clone(&self.opaque), name.clone());
        let (attempt, message, record) = reading(move || {
            let user = query::login_user(&confirmed.view, &user_name_copy).map_err(store_failed)?;
            note_user(&note, &user_name_copy, user.as_ref());
            // The first response already lets the password unlock the keyring, so it must be withheld.
            if let Some(user) = &user {
                reject_suspended(&confirmed.view, user, &note)?;
            }
            let record = user.as_ref().map(|user| user.login_record.as_slice());
            let (attempt, answer) =
                opaque.login(&user_name_copy, record, &request.message).map_err(|_| malformed())?;
            Ok((attempt, answer, user.map(|user| (user.at, user.principal))))
        })
        .await?;
        let number =
            self.attempts.keep(PendingLogin { name, from, attempt, record }, Instant::now())?;
        let attempt = AttemptId { member: self.context.group.me, number };
        Ok(Response::new(pb::StartLoginResponse {
            message: message.into(),
            attempt: attempt.to_bytes().into(),
        }))
    }

    async fn finish_login(
        &self,
        request: Request<pb::FinishLoginRequest>,
    ) -> Result<Response<pb::FinishLoginResponse>, Status> {
        let name = AttemptId::parse(&request.get_ref().attempt).ok_or_else(attempt_gone)?;
        // Only the member that began the attempt can finish it. It still needs a confirmed view, to return the user's
        // current record.
        let route = if name.member == self.context.group.me {
            self.context.here()?
        } else if self.context.group.member(name.member).is_some() {
            self.context.forward_to(name.member, &request)?
        } else {
            return Err(attempt_gone());
        };
        if let Route::At(member) = route {
            let call = |to, request| async move { client(to).finish_login(request).await };
            return self.context.forward(member, request, call).await;
        }
        let note = note_of(&request);
        let request = request.into_inner();
        let now = Instant::now();
        let pending = self.attempts.take(&name.number, now).ok_or_else(attempt_gone)?;
        let (opaque, message) = (Arc::clone(&self.opaque), request.message);
        let PendingLogin { name, from, attempt, record } = pending;
        note.add(|subject| *subject = self.subject(&name, record));
        let proven = opaque.finish(&name, attempt, &message);
        let Some((record, _)) = record.filter(|_| proven.is_ok()) else {
            let text = "wrong user name or password";
            return Err(status(Code::Unauthenticated, Reason::WrongPassword, text, &[]));
        };
        self.throttle.refund(&name, from);
        self.counters.finished.inc();
        // Advance log time, because the client next signs a session certificate relative to it.
        if self.tick().await.is_err() {
            return Err(attempt_gone());
        }
        let confirmed = self.reads.view().await.map_err(|_| attempt_gone())?;
        let answer = reading(move || {
            let view = &confirmed.view;
            let user = query::login_user(view, &name).map_err(store_failed)?;
            // Fails if the password was changed between the two steps.
            let user = user.filter(|user| user.at == record).ok_or_else(attempt_gone)?;
            reject_suspended(view, &user, &note)?;
            let proof = query::op_proof(view, user.at).map_err(store_failed)?;
            Ok(pb::FinishLoginResponse {
                user_proof: encode(&proof).into(),
                keyring: user.keyring.into(),
                log_time_ms: query::log_time(view).map_err(store_failed)?.unix_ms(),
            })
        });
        Ok(Response::new(answer.await?))
    }
}

impl Login {
    /// Counts the first step of a login against the rate limit.
    fn count(&self, name: &UserName, from: Option<IpAddr>, note: &Note) -> Result<(), Status> {
        // Audit the hashed name until the user is known to exist.
        note.add(|subject| subject.object = Some(self.throttle.hidden(name)));
        let counted = self.throttle.count(name, from, self.context.group.clock.unix_ms());
        counted.inspect_err(|_| self.counters.limited.inc())
    }

    /// The audit subject of a login.
    fn subject(&self, name: &UserName, record: Option<(OpRef, PrincipalId)>) -> Subject {
        let account = record.map(|(_, user)| user.to_string());
        let object =
            if account.is_some() { format!("user {name}") } else { self.throttle.hidden(name) };
        Subject { object: Some(object), account, ..Subject::default() }
    }

    /// Periodically expires and audits unfinished logins.
    pub(crate) async fn watch_attempts(self, audit: AuditLog, stop: CancellationToken) {
        let mut tick = interval(SWEEP_INTERVAL);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = tick.tick() => {}
            }
            for PendingLogin { name, from, record, .. } in self.attempts.sweep() {
                self.counters.unfinished.inc();
                audit.write(Event {
                    from: from.map(|from| from.to_string()),
                    subject: self.subject(&name, record),
                    decision: Decision::Failed,
                    ..Event::of_process(ROLE, LOGIN_UNFINISHED)
                });
            }
        }
    }

    async fn tick(&self) -> Result<(), Status> {
        self.proposer.tick().await.map_err(|error| self.context.propose_error_status(error))
    }
}

/// Fails if the user is suspended. The code is not `PermissionDenied`, which clients report as a wrong password.
fn reject_suspended(view: &View, user: &LoginUser, note: &Note) -> Result<(), Status> {
    if !query::is_suspended(view, &user.principal).map_err(store_failed)? {
        return Ok(());
    }
    note_revoked(note, user.principal);
    let text = "an administrator has suspended this user";
    Err(status(Code::FailedPrecondition, Reason::Denied, text, &[]))
}

/// Adds the plain user name to the audit event, but only if the user exists.
fn note_user(note: &Note, name: &UserName, user: Option<&LoginUser>) {
    if let Some(user) = user {
        note.add(|subject| {
            subject.object = Some(format!("user {name}"));
            subject.account = Some(user.principal.to_string());
        });
    }
}

fn user_name(text: &str) -> Result<UserName, Status> {
    text.parse()
        .map_err(|error: coffer_model::name::NameError| invalid(Reason::Name, &error.to_string()))
}

fn no_randomness() -> Status {
    status(Code::Internal, Reason::NoRandomness, "cannot get random bytes from the system", &[])
}

fn malformed() -> Status {
    invalid(Reason::LoginMessage, "invalid login protocol message")
}

/// The attempt is unknown or has expired: the login must restart.
fn attempt_gone() -> Status {
    let text = "the login timed out or its server changed; log in again";
    status(Code::FailedPrecondition, Reason::LoginExpired, text, &[])
}

/// Identifies an attempt: the ID of the member that began it, little-endian, and a random number.
struct AttemptId {
    member: MemberId,
    number: [u8; 16],
}

impl AttemptId {
    fn to_bytes(&self) -> Vec<u8> {
        [self.member.as_u64().to_le_bytes().as_slice(), &self.number].concat()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (member, number) = bytes.split_first_chunk::<8>()?;
        let member = MemberId::from_u64(u64::from_le_bytes(*member));
        Some(Self { member, number: number.try_into().ok()? })
    }
}

/// State kept between the two steps of a login.
pub(crate) struct PendingLogin {
    name: UserName,
    /// The client's address.
    from: Option<IpAddr>,
    attempt: Attempt,
    /// The op that set the login record used, and its user; `None` for an unknown user.
    record: Option<(OpRef, PrincipalId)>,
}

/// Pending logins; bounded and in memory only.
#[derive(Default)]
pub(crate) struct Attempts(Mutex<HashMap<[u8; 16], (PendingLogin, Instant)>>);

impl Attempts {
    fn keep(&self, pending: PendingLogin, now: Instant) -> Result<[u8; 16], Status> {
        let mut number = [0; 16];
        getrandom::fill(&mut number).map_err(|_| no_randomness())?;
        let mut attempts = self.lock();
        if attempts.len() >= ATTEMPTS_MAX {
            attempts
                .retain(|_, (_, since)| now.saturating_duration_since(*since) < ATTEMPT_AGE_MAX);
        }
        if attempts.len() >= ATTEMPTS_MAX {
            let text = "too many logins are in progress; try again shortly";
            let retry = Duration::from_secs(5);
            return Err(status_with_retry(Code::ResourceExhausted, Reason::Busy, text, &[], retry));
        }
        attempts.insert(number, (pending, now));
        Ok(number)
    }

    /// Removes an attempt, so that it can be used only once.
    fn take(&self, number: &[u8; 16], now: Instant) -> Option<PendingLogin> {
        let (pending, since) = self.lock().remove(number)?;
        (now.saturating_duration_since(since) < ATTEMPT_AGE_MAX).then_some(pending)
    }

    /// Removes and returns the expired attempts.
    fn sweep(&self) -> Vec<PendingLogin> {
        let now = Instant::now();
        let is_old = |_: &_, (_, since): &mut (PendingLogin, Instant)| {
            now.saturating_duration_since(*since) >= ATTEMPT_AGE_MAX
        };
        self.lock().extract_if(is_old).map(|(_, (pending, _))| pending).collect()
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, HashMap<[u8; 16], (PendingLogin, Instant)>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn attempt_id_is_parsed_strictly() {
        let name = AttemptId { member: MemberId::from_u64(3), number: [7; 16] };
        let bytes = name.to_bytes();
        let read = AttemptId::parse(&bytes).unwrap();
        assert_eq!((read.member, read.number), (name.member, name.number));
        assert!(AttemptId::parse(&bytes[1..]).is_none());
        assert!(AttemptId::parse(&[bytes.as_slice(), &[0]].concat()).is_none());
        assert!(AttemptId::parse(&[]).is_none());
    }
}
