//! Signed calls to the metadata members. Before an answer is used, its signature is verified, it is bound to its
//! request, and its log must extend the one that this machine has seen. [`rounds`] then cross-checks it with the other
//! members.

mod descriptors;
mod inquiry;
mod ledger;
mod rounds;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coffer_crypto::local::LocalKey;
use coffer_crypto::random::random_bytes;
use coffer_model::answer::{Logged, Method, Request, SignedStatement};
use coffer_model::check::{Check, Claim, Subject};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{ClusterId, MemberId};
use coffer_proto::ask::{Signable, encode_message, response_of};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::of_refusal;
use parking_lot::{Mutex, MutexGuard};
use tonic::{Code, Status};

pub(crate) use self::descriptors::Descriptors;
use self::ledger::{Ledger, Sent};
pub use self::rounds::CosignedCheckpoint;
pub(crate) use self::rounds::{CheckPolicy, check_in_background};
use super::ensure;
use crate::local::changes::ChangeLog;
use crate::local::known_log::{self, KnownLog};
use crate::local::signing_pin::SigningPin;
use crate::local::timeline;
use crate::local::watermarks::{self, Watermarks};
use crate::transport::pinning::Pinned;
use crate::transport::{Credentials, Transport};
use crate::types::error::{ClientError, bundle_rejection};
use crate::types::warning::Warning;

/// Connections tried before concluding that a cluster has stopped signing. One address may lead to several gateways.
const GATEWAYS_TRIED: usize = 8;
const NEXT_GATEWAY_AFTER: Duration = Duration::from_millis(100);

pub(crate) const SIGNATURES_REQUIRED: &str = "signed answers are required for this cluster, but the gateway does not \
    provide them (is it of an earlier release?)";

/// The outer error is a verification failure. The inner one is a verified rejection or an outage.
pub(crate) type CallResult<T> = Result<Result<T, Status>, ClientError>;

/// The verifying client for one cluster's metadata members.
pub(crate) struct Members {
    transport: Arc<dyn Transport>,
    cluster: ClusterId,
    pub(crate) descriptors: Descriptors,
    pin: Arc<SigningPin>,
    /// The directory in which evidence is saved.
    user_dir: Option<PathBuf>,
    seen: Arc<Watermarks>,
    /// The cluster recovery timeline in which the session was opened. A later recovery expires the session.
    pub(crate) timeline: Option<u64>,
    timeline_dir: Option<PathBuf>,
    pub(crate) changes: Option<ChangeLog>,
    ledger: Mutex<Ledger>,
    /// Serialises cross-check rounds.
    round_lock: tokio::sync::Mutex<()>,
    wake: Arc<rounds::Wake>,
}

/// Which verified state is loaded from the user's directory and saved there.
pub(crate) enum Persistence {
    None,
    /// The known log, for commands that run without a session.
    Log,
    /// The known log, the versions seen, and the record of changes, which this key encrypts.
    Session(LocalKey),
}

/// A signed reply that was verified to match its request.
struct Reply {
    request: Request,
    signed: SignedStatement,
    body: pb::AskResponse,
    /// False for a removed member, whose key may be compromised.
    is_by_member: bool,
}

struct Call<'a> {
    session: Option<&'a Credentials>,
    method: Method,
    message: Bytes,
    /// Whether this requests a page after the first, which members serve from the first page's snapshot.
    is_later_page: bool,
}

impl<'a> Call<'a> {
    const fn new(session: Option<&'a Credentials>, method: Method, message: Bytes) -> Self {
        Self { session, method, message, is_later_page: false }
    }
}

impl Members {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        pinned: &Pinned,
        pin: Arc<SigningPin>,
        user_dir: Option<PathBuf>,
        persistence: Persistence,
    ) -> Result<Self, ClientError> {
        let (is_persistent, session) = match persistence {
            Persistence::None => (false, None),
            Persistence::Log => (true, None),
            Persistence::Session(key) => (true, Some(key)),
        };
        let descriptors = Descriptors::new(Arc::clone(&transport), pinned)?;
        let timeline_dir = user_dir
            .as_deref()
            .filter(|_| is_persistent)
            .map(|dir| timeline::open(dir, &descriptors.recoveries()))
            .transpose()?;
        let file = |name| timeline_dir.as_ref().map(|dir| dir.join(name));
        Ok(Self {
            ledger: Mutex::new(Ledger::load(file(known_log::FILE))?),
            seen: Arc::new(Watermarks::load(file(watermarks::FILE).filter(|_| session.is_some()))?),
            timeline: is_persistent.then(|| descriptors.timeline()),
            changes: session.map(|key| ChangeLog::new(timeline_dir.as_deref(), key)),
            descriptors,
            timeline_dir,
            cluster: pinned.cluster,
            round_lock: tokio::sync::Mutex::default(),
            wake: Arc::default(),
            transport,
            pin,
            user_dir,
        })
    }

    pub(crate) const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub(crate) fn user_dir(&self) -> Option<&Path> {
        self.user_dir.as_deref()
    }

    /// The directory that stores the verified state of the session's timeline.
    pub(crate) fn timeline_dir(&self) -> Option<&Path> {
        self.timeline_dir.as_deref()
    }

    pub(crate) fn seen(&self) -> Arc<Watermarks> {
        Arc::clone(&self.seen)
    }

    pub(super) async fn read(
        &self,
        session: &Credentials,
        mut request: pb::ReadRequest,
    ) -> CallResult<pb::ReadResponse> {
        request.min_revision = self.min_revision(request.min_revision);
        let call = Call::new(Some(session), Method::Read, encode_message(&request));
        match self.ask(call).await? {
            Some(reply) => open(reply),
            None => Ok(self.transport.read(Some(session), request).await),
        }
    }

    pub(super) async fn list(
        &self,
        session: &Credentials,
        mut request: pb::ListRequest,
    ) -> CallResult<pb::ListResponse> {
        request.min_revision = self.min_revision(request.min_revision);
        let call = Call::new(Some(session), Method::List, encode_message(&request));
        match self.ask(Call { is_later_page: !request.page_token.is_empty(), ..call }).await? {
            Some(reply) => open(reply),
            None => Ok(self.transport.list(Some(session), request).await),
        }
    }

    pub(super) async fn list_versions(
        &self,
        session: &Credentials,
        mut request: pb::ListVersionsRequest,
    ) -> CallResult<pb::ListVersionsResponse> {
        request.min_revision = self.min_revision(request.min_revision);
        let call = Call::new(Some(session), Method::ListVersions, encode_message(&request));
        match self.ask(call).await? {
            Some(reply) => open(reply),
            None => Ok(self.transport.list_versions(Some(session), request).await),
        }
    }

    /// Submits a bundle. `expected` returns the log entry that a response claims, unless it reports no change.
    pub(crate) async fn submit(
        &self,
        session: Option<&Credentials>,
        request: pb::SubmitRequest,
        expected: impl Fn(&pb::SubmitResponse) -> Result<Option<Logged>, ClientError>,
    ) -> CallResult<pb::SubmitResponse> {
        let reply =
            match self.ask(Call::new(session, Method::Submit, encode_message(&request))).await? {
                Some(Ok(reply)) => reply,
                Some(Err(outage)) => return Ok(Err(outage)),
                None => return Ok(self.transport.submit(session, request).await),
            };
        let (signed, is_by_member) = (reply.signed.clone(), reply.is_by_member);
        let response = open(Ok(reply))?;
        let logged = response.as_ref().ok().map(expected).transpose()?.flatten();
        ensure(logged.is_none() || logged == signed.logged, "a change that is not in the log")?;
        let claim = logged.map(|_| Claim { signed, subject: Subject::Write });
        match claim {
            _ if !is_by_member => self.confirm_previous(session, claim, None).await?,
            Some(claim) if self.can_cross_check() => self.update_ledger(|it| it.add_write(claim)),
            _ => {}
        }
        Ok(response)
    }

    /// Requests the current log head. Returns whether the cluster signs its answers.
    pub(crate) async fn probe(&self) -> Result<bool, ClientError> {
        let call = Call::new(None, Method::Check, encode(&Check::default()).into());
        let reply = self.ask(call).await?.transpose();
        Ok(reply.map_err(|status| ClientError::of_status(&status))?.is_some())
    }

    /// Makes a signed call. `None` if the cluster does not sign and is not pinned as signing.
    async fn ask(&self, call: Call<'_>) -> Result<Option<Result<Reply, Status>>, ClientError> {
        if self.pin.is_unsupported() {
            return Ok(None);
        }
        for _ in 0..GATEWAYS_TRIED {
            let (known, avoided) = {
                let ledger = self.ledger();
                (ledger.latest().filter(|_| !call.is_later_page), ledger.avoided)
            };
            let since = known.as_ref().map_or(0, |known| known.head.size);
            let member =
                avoided.filter(|_| call.method != Method::Check).and_then(|it| self.other_than(it));
            let sent = Sent::now();
            match self.exchange(&call, since, member).await? {
                Ok(reply) => {
                    self.admit(&call, &reply, known, sent).await?;
                    return Ok(Some(Ok(reply)));
                }
                Err(status) if status.code() != Code::Unimplemented => {
                    return match (ClientError::of_status(&status), known) {
                        (ClientError::RolledBack { .. }, Some(known)) => {
                            Err(self.investigate(known, None).await)
                        }
                        _ => unsigned_failure(status).map(|outage| Some(Err(outage))),
                    };
                }
                Err(_) if !self.pin.is_required() => {
                    self.pin.note_unsupported();
                    Warning::Unsigned.raise();
                    return Ok(None);
                }
                Err(_) => self.transport.change_gateway(),
            }
            tokio::time::sleep(NEXT_GATEWAY_AFTER).await;
        }
        Err(ClientError::tampered(SIGNATURES_REQUIRED))
    }

    /// Sends one request, and checks that the reply belongs to it.
    async fn exchange(
        &self,
        call: &Call<'_>,
        since: u64,
        member: Option<MemberId>,
    ) -> CallResult<Reply> {
        let session = call.session.map(Credentials::certificate);
        let message = (call.method, call.message.clone());
        let (request, mut ask) = pb::AskRequest::wrap(random_bytes(), session, since, message);
        ask.member = member.map(|member| member.as_u64());
        let body = match self.transport.ask(call.session, call.method, ask).await {
            Ok(body)
                if body.statement.is_empty()
                    && call.method == Method::Check
                    && member.is_some() =>
            {
                return Ok(Err(Status::unavailable("the member did not answer")));
            }
            Ok(body) => body,
            Err(status) => return Ok(Err(status)),
        };
        let signed = body.statement_for(&request);
        let signed = signed.ok_or_else(|| {
            ClientError::tampered("an altered answer, or one to a different request")
        })?;
        let known = self.descriptors.get().number;
        if signed.descriptor > known {
            self.descriptors.knows_later(known).await?;
        }
        let current = self.descriptors.get().member_key(signed.member);
        let Some(key) = current.or_else(|| self.descriptors.former_key(signed.member)) else {
            return Ok(Err(Status::unavailable("the answer is signed by an unknown member")));
        };
        ensure(signed.verify(&self.cluster, &key).is_ok(), "an answer with an invalid signature")?;
        let timeline = self.descriptors.timeline();
        if self.timeline.is_some_and(|own| own < timeline) {
            Warning::Recovered.raise();
            return Err(ClientError::SessionExpired);
        }
        if signed.head.timeline < timeline {
            return Ok(Err(Status::unavailable(
                "the member that answered is from before the cluster's recovery",
            )));
        }
        ensure(signed.head.timeline == timeline, "an answer from an unknown timeline")?;
        self.pin.pin();
        Ok(Ok(Reply { request, signed, body, is_by_member: current.is_some() }))
    }

    /// Checks that the reply's log extends the `known` one, and queues the reply for cross-checking.
    async fn admit(
        &self,
        call: &Call<'_>,
        reply: &Reply,
        known: Option<SignedStatement>,
        sent: Sent,
    ) -> Result<(), ClientError> {
        let Reply { request, signed, body, is_by_member } = reply;
        if let Some(known) = known.filter(|known| !signed.head.extends(&known.head, body.proof())) {
            return Err(self.investigate(known, is_by_member.then(|| signed.clone())).await);
        }
        let subject = match call.method {
            Method::Submit => None,
            Method::Check => Some(Subject::Head),
            // Skip a rejected later page: the rejection depends on two snapshots, and no other member has both.
            _ if call.is_later_page && body.refused => None,
            _ => Some(Subject::Read { request: request.clone(), message: call.message.to_vec() }),
        };
        let claim = subject.map(|subject| Claim { signed: signed.clone(), subject });
        let sent = (!call.is_later_page).then_some(sent);
        if !is_by_member {
            return match call.method {
                Method::Submit => Ok(()),
                _ => self.confirm_previous(call.session, claim, sent).await,
            };
        }
        let can_cross_check = self.can_cross_check();
        if !call.is_later_page {
            self.seen.admit_signed(signed.head.size);
        }
        let must_wait = self.update_ledger(|ledger| {
            if !call.is_later_page {
                ledger.advance(signed, !can_cross_check);
            }
            claim.filter(|_| can_cross_check).is_some_and(|claim| ledger.add_answer(claim, sent))
        });
        if must_wait {
            self.catch_up(call.session).await;
        }
        Ok(())
    }

    /// Omits the minimum revision if answers are signed. A member that lacks the revision would make the client wait
    /// and retry, whereas a signed head reveals a rollback at once.
    fn min_revision(&self, watermark: u64) -> u64 {
        if self.signs() { 0 } else { watermark }
    }

    fn other_than(&self, avoided: MemberId) -> Option<MemberId> {
        self.descriptors.get().members.iter().map(|member| member.id).find(|id| *id != avoided)
    }

    fn can_cross_check(&self) -> bool {
        self.descriptors.get().members.len() > 1
    }

    /// Whether signed answers are required.
    pub(crate) fn signs(&self) -> bool {
        self.pin.is_required()
    }

    /// Whether answers are signed and there is a second member to check them with.
    pub(crate) fn cross_checks(&self) -> bool {
        self.signs() && self.can_cross_check()
    }

    /// Updates the ledger and schedules a cross-check round.
    fn update_ledger<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger();
        let result = change(&mut ledger);
        self.wake.schedule(ledger.is_full());
        result
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    /// Merges what other processes have verified, and with `write` saves the result. Blocks.
    pub(crate) fn sync_file(&self, write: bool) -> Result<(), ClientError> {
        ledger::sync_file(&self.ledger, write)
    }

    /// A copy of the verified log state.
    pub(crate) fn known_log(&self) -> KnownLog {
        self.ledger().log()
    }
}

/// Decodes the response or rejection in a reply.
fn open<R: Signable>(reply: Result<Reply, Status>) -> CallResult<R> {
    let Reply { request, signed, body, .. } = match reply {
        Ok(reply) => reply,
        Err(outage) => return Ok(Err(outage)),
    };
    if body.refused {
        return Ok(Err(of_refusal(decode("refusal", &body.answer)?, &body.refusal_text)));
    }
    let response: R = response_of(&body)?;
    let is_of_head = match request.method {
        Method::Submit => response.revision() <= signed.head.size,
        _ => response.revision() == signed.head.size,
    };
    ensure(is_of_head, "an answer of a different revision than its signed log")?;
    Ok(Ok(response))
}

/// Classifies an unsigned failure. It can only mean that the call had no result, never that something is absent, denied
/// or not applied.
fn unsigned_failure(status: Status) -> Result<Status, ClientError> {
    use ClientError as E;
    match ClientError::of_status(&status) {
        _ if bundle_rejection(&status).is_some() => Err(E::tampered("an unsigned rejection")),
        E::Unavailable { .. }
        | E::Connect { .. }
        | E::Clock { .. }
        | E::SessionExpired
        | E::RolledBack { .. } => Ok(status),
        E::Refused { detail } => Err(E::Unavailable { detail }),
        _ => Err(E::tampered("an unsigned refusal")),
    }
}
