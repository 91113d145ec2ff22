//! The files API: gRPC services that take and return plaintext. They run the same client engine as the command line,
//! over the [`Engine`] that the host supplies: a gateway for users in gateway custody, or a process on the user's
//! machine.
//!
//! This crate translates between messages and engine calls. Keys are in [`sessions`], concurrency limits in [`limits`]
//! and their queues in [`semaphore`]. Passwords, tokens, paths and content never appear in logs, errors or metrics.

mod account;
mod archive;
mod audit;
mod convert;
mod digest;
mod download;
mod find;
mod limits;
mod links;
mod local_login;
mod paging;
mod peers;
mod permissions;
mod placement;
mod random;
mod retention;
mod semaphore;
mod service;
mod sessions;
mod traffic;
mod transfers;
mod uploads;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_client::{ClientError, Engine, Moment, PieceStream, PutOptions, Session, SessionFile};
use coffer_model::hash::Hash;
use coffer_model::id::{PrincipalId, WriteId};
use coffer_model::name::RemotePath;
use coffer_model::session::CertificateHash;
use coffer_proto::{CONTENT_BYTES_MAX, PAGE_SIZE_MAX, v1 as pb};
use coffer_service::grpc::status::{Reason, reason_of, status};
use coffer_service::observe::metrics::Metrics;
use coffer_service::process::shutdown::Shutdown;
use futures_util::StreamExt;
use futures_util::stream::{self};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Code, Request, Response, Status, Streaming};
use zeroize::Zeroizing;

use crate::convert::{Names, error_status, invalid, nanoseconds, report};
use crate::limits::Limits;
use crate::links::Links;
use crate::local_login::LocalLogin;
use crate::semaphore::FairPermit;
use crate::sessions::Sessions;
pub use crate::traffic::TrafficCounters;
pub use crate::transfers::{Content, Download};
use crate::uploads::Uploads;

/// Default page size.
const PAGE_SIZE: u32 = 200;
/// How often idle sessions, uploads and links are expired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum pause between two messages of an upload stream; the same as for a multipart upload.
const PAUSE_MAX: Duration = uploads::IDLE_MAX;
/// Read-ahead per download: enough to keep the client busy without exhausting the session's memory budget.
const READ_AHEAD_BYTES: u64 = 4 << 20;
/// All permission bits, including setuid, setgid and sticky.
const MODE_MAX: u32 = 0o7777;
/// Linux's limit on a symlink target.
const LINK_TARGET_BYTES_MAX: usize = 4095;
/// Maximum length of a put's idempotency key.
const REQUEST_ID_BYTES_MAX: usize = 64;

/// Implements all RPCs that are authenticated by a bearer token.
pub struct Files {
    sessions: Sessions,
    uploads: Uploads,
    links: Links,
    serves_links: bool,
    limits: Limits,
    served: Arc<TrafficCounters>,
}

/// An authenticated request that holds a concurrency permit.
struct Call<M> {
    hash: CertificateHash,
    session: Session,
    permit: FairPermit<PrincipalId>,
    message: M,
}

impl Files {
    /// Serves users in gateway custody, and counts their traffic in `served`. `serves_links` says whether the gateway
    /// serves [`Self::download`] over HTTP.
    pub fn at_gateway(engine: Engine, served: Arc<TrafficCounters>, serves_links: bool) -> Self {
        Self::new(Sessions::new(engine, None), served, serves_links)
    }

    /// Serves the user whose session is in `file`, on that user's machine.
    pub fn local(engine: Engine, file: SessionFile) -> Self {
        Self::new(Sessions::new(engine, Some(LocalLogin::new(file))), Arc::default(), true)
    }

    fn new(sessions: Sessions, served: Arc<TrafficCounters>, serves_links: bool) -> Self {
        let (uploads, limits) = (Uploads::new(), Limits::new());
        Self { sessions, uploads, links: Links::default(), serves_links, limits, served }
    }

    /// A one-time code for `OpenConsole`.
    pub fn launch_code(&self) -> Result<Zeroizing<String>, Status> {
        let local = self.sessions.local().ok_or_else(|| error_status(&ClientError::Stopped))?;
        local.new_code(Instant::now())
    }

    /// On the user's machine: saves the verified cluster state, so that other commands detect a rollback, and ends the transfers
    /// of previous logins.
    pub async fn save_state(&self) {
        let Some(local) = self.sessions.local() else { return };
        let current = local.current(self.sessions.engine()).await;
        let is_stale = |id: &CertificateHash| current.as_ref().is_none_or(|it| it.0 != *id);
        self.uploads.abort_sessions(is_stale);
        self.links.revoke(|link| is_stale(&link.owner.session));
        if let Some((_, session)) = &current {
            local_login::save_watermarks(session).await;
        }
    }

    /// Handles `ClusterService.GetHealth` on the user's machine.
    pub async fn get_health(
        &self,
        request: Request<pb::GetHealthRequest>,
    ) -> Result<Response<pb::GetHealthResponse>, Status> {
        self.sessions.host(&request)?;
        let status = self.sessions.engine().status().await.map_err(|error| error_status(&error))?;
        Ok(Response::new(coffer_health::report(status)))
    }

    /// Registers the usage of each limit as a metric.
    pub fn show_in(self: &Arc<Self>, metrics: &Metrics) {
        self.limits.show_in(metrics);
        self.uploads.show_in(metrics);
        let files = Arc::downgrade(self);
        metrics.limit("sessions", move || {
            files.upgrade().map_or((0, 0), |files| files.sessions.usage())
        });
    }

    /// Expires idle uploads, links and sessions until shutdown.
    pub async fn sweep(self: Arc<Self>, shutdown: Shutdown) {
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            }
            let now = Instant::now();
            self.uploads.sweep(now);
            self.links.sweep(now);
            self.sessions.sweep(now);
            // Also erases the in-memory keys after a `coffer logout`.
            self.save_state().await;
        }
    }

    /// Authenticates a request. Also fails if a background cross-check has contradicted an earlier response, since this
    /// is the first chance to report it.
    async fn session_of<M>(
        &self,
        request: &Request<M>,
        bytes: usize,
    ) -> Result<(CertificateHash, Session), Status> {
        let (hash, session) = self.sessions.of(request, bytes, &self.limits).await?;
        session.take_contradiction().map_or(Ok((hash, session)), |error| Err(error_status(&error)))
    }

    /// Authenticates a unary call and waits for a permit.
    async fn admit<M: Message>(&self, request: Request<M>) -> Result<Call<M>, Status> {
        let bytes = request.get_ref().encoded_len();
        let (hash, session) = self.session_of(&request, bytes).await?;
        let permit = self.limits.calls.acquire(session.principal(), bytes).await?;
        Ok(Call { hash, session, permit, message: request.into_inner() })
    }

    /// Authenticates a long-running call and takes a stream permit without waiting.
    async fn admit_stream<M>(&self, request: Request<M>) -> Result<Call<M>, Status> {
        let (hash, session) = self.session_of(&request, 0).await?;
        let permit = self.limits.streams.try_acquire(session.principal())?;
        Ok(Call { hash, session, permit, message: request.into_inner() })
    }

    /// The status for a failed put, with the details that the caller needs to retry.
    async fn put_error_status(
        &self,
        hash: &CertificateHash,
        session: &Session,
        path: &RemotePath,
        if_version: Option<u64>,
        error: &ClientError,
    ) -> Status {
        match error {
            ClientError::NotFound { .. } if if_version.unwrap_or(0) == 0 => {
                let text = "the parent directory does not exist; create it, or set `parents` (which never re-creates `base`)";
                let details = [("missing", "directory".to_owned())];
                status(Code::NotFound, Reason::FileNotFound, text, &details)
            }
            ClientError::Conflict { .. } => {
                // Best effort: without the current version, return the plain error.
                let Ok(current) = session.stat(path).await else { return error_status(error) };
                if if_version == Some(0) {
                    return error_status(&ClientError::Exists { what: String::new() });
                }
                let details = [
                    ("current_version", current.version.to_string()),
                    ("current_etag", current.etag.unwrap_or_default()),
                ];
                let text =
                    "the item was modified concurrently; check its current state and try again";
                status(Code::Aborted, Reason::VersionConflict, text, &details)
            }
            _ => self.refused(hash, error),
        }
    }

    /// The session as of the requested point in time, if any. `selects_history` is set if the request also selects a
    /// version or deleted entries, which is invalid with `at`.
    async fn as_of(
        &self,
        hash: &CertificateHash,
        session: Session,
        at: Option<Moment>,
        selects_history: bool,
    ) -> Result<Session, Status> {
        let Some(at) = at else { return Ok(session) };
        if selects_history {
            return Err(invalid(
                Reason::ArgumentInvalid,
                "`at` cannot be combined with a version or with deleted entries",
            ));
        }
        let past = session.as_of(at).await;
        past.map_err(|error| {
            self.rejected_by(hash, &error, "`at` must be within the cluster's history")
        })
    }

    /// Maps an engine error to a status. Also evicts a session that the cluster has ended, and reports verification
    /// failures.
    fn refused(&self, hash: &CertificateHash, error: &ClientError) -> Status {
        if matches!(error, ClientError::SessionExpired) {
            self.end_transfers(hash);
            self.sessions.forget(hash);
        }
        if error.is_verification_failure()
            && let Some(session) = self.sessions.find(hash)
        {
            report(&session, error);
        }
        error_status(error)
    }

    /// As [`Self::refused`], but explains an invalid argument with `rule`: the engine's own text may contain names.
    fn rejected_by(&self, hash: &CertificateHash, error: &ClientError, rule: &str) -> Status {
        match error {
            ClientError::Invalid { .. } => invalid(Reason::ArgumentInvalid, rule),
            _ => self.refused(hash, error),
        }
    }

    /// Cancels a session's uploads and revokes its download links.
    fn end_transfers(&self, hash: &CertificateHash) {
        self.uploads.abort_sessions(|it| it == hash);
        self.links.revoke(|link| link.owner.session == *hash);
    }

    async fn names(
        &self,
        hash: &CertificateHash,
        session: &Session,
        ids: BTreeSet<PrincipalId>,
    ) -> Result<Names, Status> {
        session.names_of(&ids).await.map_err(|error| self.refused(hash, &error))
    }
}

fn page_size(requested: u32) -> u32 {
    match requested {
        0 => PAGE_SIZE,
        requested => requested.min(PAGE_SIZE_MAX),
    }
}

fn page_token(token: &str) -> Option<&str> {
    Some(token).filter(|token| !token.is_empty())
}

/// The validated options of a put, and whether to create missing parents.
struct PutParams {
    options: PutOptions,
    parents: bool,
}

impl PutParams {
    fn of(start: &pb::StartUploadRequest) -> Result<Self, Status> {
        let pb::StartUploadRequest { mode, if_version, if_etag, modified_at, parents, .. } = start;
        if mode.is_some_and(|mode| mode > MODE_MAX) {
            let text = "`mode` must contain only permission bits: at most 4095 (07777)";
            return Err(invalid(Reason::ArgumentInvalid, text));
        }
        let options = PutOptions {
            mode: *mode,
            mtime_ns: modified_at.as_ref().map(nanoseconds).transpose()?,
            if_version: *if_version,
            if_etag: if_etag.clone(),
            ..PutOptions::standard()
        };
        Ok(Self { options, parents: *parents })
    }
}

async fn make_parents(session: &Session, path: &RemotePath) -> Result<(), ClientError> {
    match path.split() {
        // The home directory always exists.
        Some((parent, _)) if !parent.names().is_empty() => session.mkdir(&parent, true).await,
        _ => Ok(()),
    }
}

fn check_content_size(bytes: usize) -> Result<(), Status> {
    if bytes <= CONTENT_BYTES_MAX {
        return Ok(());
    }
    let text = "content is limited to 4 MiB per call; use an upload or a stream";
    Err(invalid(Reason::ContentTooLarge, text))
}

/// Derives a put's write ID from its idempotency key, path and content. A key that is reused by mistake therefore
/// creates a second version instead of losing a write.
fn derive_write_id(request_id: &str, path: &str, bytes: &[u8]) -> Result<Option<WriteId>, Status> {
    if request_id.is_empty() {
        return Ok(None);
    }
    if request_id.len() > REQUEST_ID_BYTES_MAX {
        return Err(invalid(Reason::RequestIdTooLong, "the request ID must be at most 64 bytes"));
    }
    const DOMAIN: &str = "coffer/v1/gateway/put";
    let mut input = Vec::with_capacity(32 * 3);
    for part in [request_id.as_bytes(), path.as_bytes(), bytes] {
        input.extend_from_slice(Hash::of(DOMAIN, part).as_bytes());
    }
    let hash = Hash::of(DOMAIN, &input);
    let id = hash.as_bytes().first_chunk().copied().unwrap_or_default();
    Ok(Some(WriteId::from_bytes(id)))
}

/// The error of a failed upload stream, if the stream itself was the cause.
type Fault = Arc<Mutex<Option<Status>>>;

/// The content of an upload stream. A broken, stalled or malformed stream aborts the put and sets `fault`.
fn pieces_of(
    parts: Streaming<pb::PutStreamRequest>,
    fault: &Fault,
    served: &Arc<TrafficCounters>,
) -> PieceStream {
    use pb::put_stream_request::Part;
    let start = (parts, Arc::clone(fault), Arc::clone(served));
    let pieces = stream::try_unfold(start, |(mut parts, fault, served)| async move {
        let why = match parts.message().await {
            Ok(None) => return Ok(None),
            Ok(Some(pb::PutStreamRequest { part: Some(Part::Data(bytes)) })) => {
                served.take(bytes.len());
                return Ok(Some((bytes, (parts, fault, served))));
            }
            Ok(Some(_)) => malformed("messages after the first must contain only data"),
            Err(broken) => stream_fault(broken),
        };
        *fault.lock() = Some(why);
        Err(ClientError::Stopped)
    });
    pieces.boxed()
}

/// The status for an unreadable stream: the transport's own if it has a reason code, such as a timeout, and otherwise
/// `STREAM_MALFORMED`.
fn stream_fault(broken: Status) -> Status {
    match reason_of(&broken) {
        Some(_) => broken,
        None => malformed("the stream was interrupted or contains an invalid message"),
    }
}

fn malformed(text: &str) -> Status {
    invalid(Reason::StreamMalformed, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_error_keeps_transport_reason() {
        let slow = status(Code::DeadlineExceeded, Reason::TooSlow, "silent", &[]);
        for (broken, code, reason) in [
            (slow, Code::DeadlineExceeded, "TOO_SLOW"),
            (Status::internal("no protobuf"), Code::InvalidArgument, "STREAM_MALFORMED"),
        ] {
            let mapped = stream_fault(broken);
            assert_eq!((mapped.code(), reason_of(&mapped).unwrap().code.as_str()), (code, reason));
        }
    }
}
