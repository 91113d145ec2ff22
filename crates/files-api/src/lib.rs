//! The files API: gRPC services that take and return plaintext. They run the same client engine as the command line,
//! over the [`Engine`] that the host supplies: a gateway for users in gateway custody, or a process on the user's
//! machine.
//!
//! This crate translates between messages and engine calls. Keys are in [`sessions`], concurrency limits in [`limits`]
//! and their queues in [`semaphore`]. Passwords, tokens, paths and content never appear in logs, errors or metrics.

mod account;
mod convert;
mod archive;
mod audit;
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
mod semaphore;
mod random;
mod retention;
mod sessions;
mod traffic;
mod transfers;
mod uploads;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_client::{ClientError, Engine, Moment, PieceStream, PutOptions, Session, SessionFile};
use coffer_model::hash::Hash;
use coffer_model::id::{PrincipalId, WriteId};
use coffer_model::name::RemotePath;
use coffer_model::object::Role;
use coffer_model::session::CertificateHash;
use coffer_proto::v1::files_service_server::FilesService;
use coffer_proto::{CONTENT_BYTES_MAX, PAGE_SIZE_MAX, QUERIES_PER_READ, v1 as pb};
use coffer_service::grpc::pace::allow_pauses;
use coffer_service::grpc::status::{Reason, reason_of, status};
use coffer_service::observe::metrics::Metrics;
use coffer_service::process::shutdown::Shutdown;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Code, Request, Response, Status, Streaming};
use zeroize::Zeroizing;

use crate::convert::{
    Names, entry, file, invalid, moment_of, nanoseconds, error_status, remote_path, report, trash_item,
    verification_failures, version, written,
};
use crate::digest::{StreamingDigest, sha256_of};
use crate::find::{NameFilter, find};
use crate::limits::Limits;
use crate::links::Links;
use crate::local_login::LocalLogin;
use crate::placement::with_base_directory;
use crate::semaphore::FairPermit;
use crate::sessions::Sessions;
pub use crate::traffic::TrafficCounters;
pub use crate::transfers::{Content, Download};
use crate::uploads::{Owner, Uploads};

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
            // This also erases the keys after a `coffer logout`.
            self.save_state().await;
        }
    }

    /// Authenticates a request. Fails if a cross-check has contradicted an earlier response, since this is the first
    /// chance to report it.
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
                let Ok(now) = session.stat(path).await else { return error_status(error) };
                if if_version == Some(0) {
                    return error_status(&ClientError::Exists { what: String::new() });
                }
                let details = [
                    ("current_version", now.version.to_string()),
                    ("current_etag", now.etag.unwrap_or_default()),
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

    /// Resolves user IDs to names.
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

/// Creates the missing parent directories of a path.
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

#[tonic::async_trait]
impl FilesService for Files {
    async fn register(
        &self,
        request: Request<pb::RegisterRequest>,
    ) -> Result<Response<pb::RegisterResponse>, Status> {
        self.register_user(request).await.map(Response::new)
    }

    async fn login(
        &self,
        request: Request<pb::LoginRequest>,
    ) -> Result<Response<pb::LoginResponse>, Status> {
        self.log_in(request).await.map(Response::new)
    }

    async fn logout(
        &self,
        request: Request<pb::LogoutRequest>,
    ) -> Result<Response<pb::LogoutResponse>, Status> {
        self.log_out(request).await.map(Response::new)
    }

    async fn change_password(
        &self,
        request: Request<pb::ChangePasswordRequest>,
    ) -> Result<Response<pb::ChangePasswordResponse>, Status> {
        self.replace_password(request).await.map(Response::new)
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let pb::PutRequest { path: text, content, request_id, .. } = message;
        let path = remote_path(&text)?;
        let start = pb::StartUploadRequest {
            path: String::new(),
            size_hint: 0,
            mode: message.mode,
            if_version: message.if_version,
            if_etag: message.if_etag,
            modified_at: message.modified_at,
            parents: message.parents,
            base: message.base,
        };
        let PutParams { options, parents } = PutParams::of(&start)?;
        let session = with_base_directory(session, start.base.as_ref(), &path)?;
        let bytes = match content {
            Some(pb::put_request::Content::Data(bytes)) => bytes,
            Some(pb::put_request::Content::Text(text)) => Bytes::from(text),
            // A newer client may have sent an unknown kind of content. Treating it as empty would overwrite the file.
            None => {
                let text = "content is missing: set `data` or `text` (empty for an empty file)";
                return Err(invalid(Reason::ContentMissing, text));
            }
        };
        check_content_size(bytes.len())?;
        self.served.take(bytes.len());
        let write_id = derive_write_id(&request_id, &text, &bytes)?;
        let options = PutOptions { write_id, ..options };
        let put = async {
            if parents {
                make_parents(&session, &path).await?;
            }
            session.put_bytes(&bytes, &path, &options).await
        };
        match put.await {
            Ok(report) => {
                let file = Some(written(&report, sha256_of(&bytes)));
                Ok(Response::new(pb::PutResponse { file }))
            }
            Err(error) => {
                Err(self.put_error_status(&hash, &session, &path, options.if_version, &error).await)
            }
        }
    }

    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let pb::GetRequest { path, version, offset, length, as_text, at, at_revision } = message;
        let at = moment_of(at, at_revision)?;
        let path = remote_path(&path)?;
        let content_max = u64::try_from(CONTENT_BYTES_MAX).unwrap_or(u64::MAX);
        if length > content_max {
            let text = "reads are limited to 4 MiB per call; request less, or use a stream";
            return Err(invalid(Reason::ContentTooLarge, text));
        }
        let version = Some(version).filter(|version| *version > 0);
        let session = self.as_of(&hash, session, at, version.is_some()).await?;
        let to = if length == 0 { u64::MAX } else { offset.saturating_add(length) };
        let reader = session.open_range(&path, version, offset, to).await;
        let mut reader = reader.map_err(|error| self.refused(&hash, &error))?;
        let (version, file_length) = (reader.version(), reader.length());
        if length == 0 && file_length.saturating_sub(offset) > content_max {
            let text = "the rest of the file exceeds 4 MiB; request a range, or use a stream";
            let details = [("file_length", file_length.to_string())];
            return Err(status(Code::OutOfRange, Reason::ContentTooLarge, text, &details));
        }
        let mut bytes = Vec::new();
        while let Some(piece) = reader.next().await.map_err(|error| self.refused(&hash, &error))? {
            bytes.extend_from_slice(&piece);
        }
        self.served.add_sent(bytes.len());
        use pb::get_response::Content;
        let content = match String::from_utf8(bytes) {
            Ok(text) if as_text => Content::Text(text),
            Ok(text) => Content::Data(text.into_bytes().into()),
            Err(error) => Content::Data(error.into_bytes().into()),
        };
        Ok(Response::new(pb::GetResponse { content: Some(content), version, file_length }))
    }

    async fn start_upload(
        &self,
        request: Request<pb::StartUploadRequest>,
    ) -> Result<Response<pb::StartUploadResponse>, Status> {
        let call = self.admit(request).await?;
        let path = remote_path(&call.message.path)?;
        let PutParams { options, parents } = PutParams::of(&call.message)?;
        let owner = Owner { session: call.hash, user: call.session.principal() };
        let session = with_base_directory(call.session, call.message.base.as_ref(), &path)?;
        let name = path.names().last().map(|name| name.as_str().to_owned()).unwrap_or_default();
        let put = |pieces| async move {
            if parents {
                make_parents(&session, &path).await?;
            }
            session.put_pieces(pieces, &path, &options).await
        };
        let upload_id = self.uploads.start(owner, name, put)?;
        let idle = i64::try_from(uploads::IDLE_MAX.as_secs()).unwrap_or_default();
        let idle_timeout = Some(prost_types::Duration { seconds: idle, nanos: 0 });
        Ok(Response::new(pb::StartUploadResponse { upload_id, idle_timeout }))
    }

    async fn write_upload(
        &self,
        request: Request<pb::WriteUploadRequest>,
    ) -> Result<Response<pb::WriteUploadResponse>, Status> {
        let call = self.admit(request).await?;
        let pb::WriteUploadRequest { upload_id, offset, data } = call.message;
        check_content_size(data.len())?;
        self.served.take(data.len());
        let next_offset = self.uploads.write(&call.hash, &upload_id, offset, data).await?;
        Ok(Response::new(pb::WriteUploadResponse { next_offset }))
    }

    async fn finish_upload(
        &self,
        request: Request<pb::FinishUploadRequest>,
    ) -> Result<Response<pb::FinishUploadResponse>, Status> {
        let call = self.admit(request).await?;
        let pb::FinishUploadRequest { upload_id, length } = call.message;
        let (report, sha256) = self.uploads.finish(&call.hash, &upload_id, length).await?;
        let file = Some(written(&report, sha256));
        Ok(Response::new(pb::FinishUploadResponse { file }))
    }

    async fn abort_upload(
        &self,
        request: Request<pb::AbortUploadRequest>,
    ) -> Result<Response<pb::AbortUploadResponse>, Status> {
        let call = self.admit(request).await?;
        self.uploads.abort(&call.hash, &call.message.upload_id)?;
        Ok(Response::new(pb::AbortUploadResponse {}))
    }

    async fn put_stream(
        &self,
        request: Request<Streaming<pb::PutStreamRequest>>,
    ) -> Result<Response<pb::PutStreamResponse>, Status> {
        use pb::put_stream_request::Part;
        allow_pauses(&request, PAUSE_MAX);
        let Call { hash, session, permit: _permit, message: mut parts } =
            self.admit_stream(request).await?;
        let first = parts.message().await.map_err(stream_fault)?;
        let start = match first.and_then(|first| first.part) {
            Some(Part::Start(start)) => start,
            _ => return Err(malformed("the first message must describe the file")),
        };
        let path = remote_path(&start.path)?;
        let PutParams { options, parents } = PutParams::of(&start)?;
        let session = with_base_directory(session, start.base.as_ref(), &path)?;
        let (fault, digest) = (Fault::default(), StreamingDigest::default());
        let pieces = digest.of(pieces_of(parts, &fault, &self.served));
        let put = async {
            if parents {
                make_parents(&session, &path).await?;
            }
            session.put_pieces(pieces, &path, &options).await
        };
        let error = match put.await {
            Ok(report) => {
                let file = Some(written(&report, digest.current_digest()));
                return Ok(Response::new(pb::PutStreamResponse { file }));
            }
            Err(error) => error,
        };
        let fault = fault.lock().take();
        match fault {
            Some(fault) => Err(fault),
            None => Err(self.put_error_status(&hash, &session, &path, options.if_version, &error).await),
        }
    }

    type GetStreamStream = BoxStream<'static, Result<pb::GetStreamResponse, Status>>;

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<Self::GetStreamStream>, Status> {
        use pb::get_stream_response::Part;
        let Call { hash, session, permit, message } = self.admit_stream(request).await?;
        let pb::GetStreamRequest { path, version, offset, length, at, at_revision } = message;
        let at = moment_of(at, at_revision)?;
        let path = remote_path(&path)?;
        let version = Some(version).filter(|version| *version > 0);
        let session = self.as_of(&hash, session, at, version.is_some()).await?;
        let to = if length == 0 { u64::MAX } else { offset.saturating_add(length) };
        let reader = session.open_range(&path, version, offset, to).await;
        let reader = reader.map_err(|error| self.refused(&hash, &error))?;
        let start = pb::GetStreamStart { version: reader.version(), file_length: reader.length() };
        let first = Ok(pb::GetStreamResponse { part: Some(Part::Start(start)) });
        let served = Arc::clone(&self.served);
        let rest = download::messages((reader.with_read_ahead(READ_AHEAD_BYTES), session), permit);
        let rest = rest.map_ok(move |bytes| {
            served.add_sent(bytes.len());
            pb::GetStreamResponse { part: Some(Part::Data(bytes)) }
        });
        Ok(Response::new(stream::once(async { first }).chain(rest).boxed()))
    }

    async fn list(
        &self,
        request: Request<pb::FilesServiceListRequest>,
    ) -> Result<Response<pb::FilesServiceListResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let (size, token) = (page_size(message.page_size), page_token(&message.page_token));
        if path.home().is_none() && token.is_some() {
            // All homes fit on one page, so no token is valid here.
            return Err(error_status(&ClientError::WrongPageToken));
        }
        let session = self
            .as_of(
                &hash,
                session.tolerant(),
                moment_of(message.at, message.at_revision)?,
                message.deleted,
            )
            .await?;
        let page = session.list_page(&path, message.deleted, size, token).await;
        let page = page.map_err(|error| self.refused(&hash, &error))?;
        let files = page.items.into_iter().map(|item| entry(&path, item));
        Ok(Response::new(pb::FilesServiceListResponse {
            files: files.collect::<Result<_, _>>()?,
            next_page_token: page.next.unwrap_or_default(),
            verification_failures: verification_failures(&session),
        }))
    }

    async fn stat(
        &self,
        request: Request<pb::StatRequest>,
    ) -> Result<Response<pb::StatResponse>, Status> {
        let with_sha256 = request.get_ref().with_sha256;
        let call = match with_sha256 {
            // Hashing reads the whole file, so it counts as a stream.
            true => self.admit_stream(request).await?,
            false => self.admit(request).await?,
        };
        let Call { hash, session, permit: _permit, message } = call;
        let path = remote_path(&message.path)?;
        let at = moment_of(message.at, message.at_revision)?;
        let session = self.as_of(&hash, session, at, false).await?;
        let to_status = |error: ClientError| self.refused(&hash, &error);
        let mut file = file(&path, session.stat(&path).await.map_err(to_status)?);
        if with_sha256 && file.kind() == pb::FileKind::File {
            // A past view has exactly one version, and does not accept a version number.
            let version = Some(file.version).filter(|_| at.is_none());
            let reader = session.open_range(&path, version, 0, u64::MAX).await.map_err(to_status)?;
            let mut reader = reader.with_read_ahead(READ_AHEAD_BYTES).with_download_of(None);
            let digest = StreamingDigest::default();
            while let Some(piece) = reader.next().await.map_err(to_status)? {
                digest.take(&piece);
            }
            file.sha256 = digest.current_digest();
        }
        let (role, restricted) = match message.with_access {
            true => session.role_at(&path).await.map_err(to_status)?,
            false => (None, false),
        };
        let role = role.filter(|_| at.is_none());
        Ok(Response::new(pb::StatResponse {
            file: Some(file),
            can_write: role >= Some(Role::Writer),
            can_share: role == Some(Role::Admin),
            restricted,
        }))
    }

    async fn make_directory(
        &self,
        request: Request<pb::MakeDirectoryRequest>,
    ) -> Result<Response<pb::MakeDirectoryResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let session = with_base_directory(session, message.base.as_ref(), &path)?;
        let result = session.mkdir(&path, message.parents).await;
        result.map_err(|error| self.refused(&hash, &error))?;
        Ok(Response::new(pb::MakeDirectoryResponse {}))
    }

    async fn make_symlink(
        &self,
        request: Request<pb::MakeSymlinkRequest>,
    ) -> Result<Response<pb::MakeSymlinkResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let (path, target) = (remote_path(&message.path)?, message.target.as_bytes());
        if target.is_empty() || target.len() > LINK_TARGET_BYTES_MAX || target.contains(&0) {
            let text = "a symlink target must be 1 to 4,095 bytes and contain no NUL byte";
            return Err(invalid(Reason::ArgumentInvalid, text));
        }
        let session = with_base_directory(session, message.base.as_ref(), &path)?;
        let result = session.symlink(&path, target).await;
        result.map_err(|error| self.refused(&hash, &error))?;
        Ok(Response::new(pb::MakeSymlinkResponse {}))
    }

    async fn r#move(
        &self,
        request: Request<pb::MoveRequest>,
    ) -> Result<Response<pb::MoveResponse>, Status> {
        self.move_item(request).await.map(Response::new)
    }

    async fn copy(
        &self,
        request: Request<pb::CopyRequest>,
    ) -> Result<Response<pb::CopyResponse>, Status> {
        self.copy_item(request).await.map(Response::new)
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveRequest>,
    ) -> Result<Response<pb::RemoveResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let removed = match &message.if_etag {
            Some(etag) => session.remove_if(&path, message.recursive, etag).await,
            None => session.remove(&path, message.recursive).await,
        };
        removed.map_err(|error| match error {
            ClientError::IsADirectory { .. } => {
                let text = "the path is a directory; set `recursive` to remove it and its contents";
                status(Code::FailedPrecondition, Reason::IsADirectory, text, &[])
            }
            error => self.refused(&hash, &error),
        })?;
        Ok(Response::new(pb::RemoveResponse {}))
    }

    async fn restore(
        &self,
        request: Request<pb::RestoreRequest>,
    ) -> Result<Response<pb::RestoreResponse>, Status> {
        self.restore_item(request).await.map(Response::new)
    }

    async fn list_trash(
        &self,
        request: Request<pb::ListTrashRequest>,
    ) -> Result<Response<pb::ListTrashResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let (size, token) = (page_size(message.page_size), page_token(&message.page_token));
        let page = session.trash_page(&path, message.replaced, size, token).await;
        let page = page.map_err(|error| self.refused(&hash, &error))?;
        let names =
            self.names(&hash, &session, page.items.iter().map(|item| item.by).collect()).await?;
        let (session, names) = (&session, &names);
        // The cluster's own flag for this cannot be verified.
        let items = stream::iter(page.items).map(|item| async move {
            let replaced = match session.stat(&item.path).await {
                Ok(_) => true,
                Err(error) if error.is_verification_failure() || error.is_temporary() => {
                    return Err(error);
                }
                Err(_) => false,
            };
            Ok(trash_item(item, replaced, names))
        });
        let items = items.buffered(QUERIES_PER_READ).try_collect().await;
        Ok(Response::new(pb::ListTrashResponse {
            items: items.map_err(|error| self.refused(&hash, &error))?,
            next_page_token: page.next.unwrap_or_default(),
        }))
    }

    async fn list_versions(
        &self,
        request: Request<pb::FilesServiceListVersionsRequest>,
    ) -> Result<Response<pb::FilesServiceListVersionsResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let (size, token) = (page_size(message.page_size), page_token(&message.page_token));
        let page = session.versions_page(&path, size, token).await;
        let page = page.map_err(|error| self.refused(&hash, &error))?;
        let users = page.items.iter().flat_map(|it| [Some(it.author), it.gone.map(|gone| gone.by)]);
        let names = self.names(&hash, &session, users.flatten().collect()).await?;
        Ok(Response::new(pb::FilesServiceListVersionsResponse {
            versions: page.items.iter().map(|info| version(info, &names)).collect(),
            next_page_token: page.next.unwrap_or_default(),
        }))
    }

    async fn find(
        &self,
        request: Request<pb::FindRequest>,
    ) -> Result<Response<pb::FindResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let session =
            self.as_of(&hash, session, moment_of(message.at, message.at_revision)?, false).await?;
        let path = remote_path(&message.path)?;
        let filter = NameFilter::parse(message.matching, message.ignore_case)?;
        let limit = usize::try_from(page_size(message.limit)).unwrap_or_default();
        let token = page_token(&message.page_token);
        let (files, next) = find(&session, &path, &filter, limit, token).await?;
        let complete = next.is_none();
        let next_page_token = next.unwrap_or_default();
        Ok(Response::new(pb::FindResponse { files, complete, next_page_token }))
    }

    async fn get_quota(
        &self,
        request: Request<pb::GetQuotaRequest>,
    ) -> Result<Response<pb::GetQuotaResponse>, Status> {
        let Call { hash, session, permit: _permit, .. } = self.admit(request).await?;
        // Usage is not signed by the cluster, so it is only advisory.
        let usage = session.usage().await.map_err(|error| self.refused(&hash, &error))?;
        let (used_bytes, limit_bytes) = (usage.used_bytes, usage.quota_bytes);
        Ok(Response::new(pb::GetQuotaResponse { used_bytes, limit_bytes }))
    }

    async fn get_history_size(
        &self,
        request: Request<pb::GetHistorySizeRequest>,
    ) -> Result<Response<pb::GetHistorySizeResponse>, Status> {
        self.measure_history(request).await.map(Response::new)
    }

    async fn purge(
        &self,
        request: Request<pb::PurgeRequest>,
    ) -> Result<Response<pb::PurgeResponse>, Status> {
        self.request_purge(request).await.map(Response::new)
    }

    async fn cancel_purge(
        &self,
        request: Request<pb::CancelPurgeRequest>,
    ) -> Result<Response<pb::CancelPurgeResponse>, Status> {
        self.cancel_purges(request).await.map(Response::new)
    }

    async fn set_retention_rule(
        &self,
        request: Request<pb::SetRetentionRuleRequest>,
    ) -> Result<Response<pb::SetRetentionRuleResponse>, Status> {
        self.set_rule(request).await.map(Response::new)
    }

    async fn list_retention(
        &self,
        request: Request<pb::ListRetentionRequest>,
    ) -> Result<Response<pb::ListRetentionResponse>, Status> {
        self.retention(request).await.map(Response::new)
    }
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
