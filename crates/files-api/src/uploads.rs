//! Multipart uploads, with one call per part. Each part goes straight to the engine, which encrypts and stores it;
//! nothing is kept here or written to local disk. The file appears only when the upload is finished.
//!
//! An upload belongs to the session that started it. It runs as a task in this process, so the client must start again
//! after a restart.
//!
//! A finished upload holds no permit. Its result is kept for a while, under a separate limit, in case the response is
//! lost.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_client::{ClientError, PieceStream, Report};
use coffer_model::id::PrincipalId;
use coffer_model::session::CertificateHash;
use coffer_proto::v1 as pb;
use coffer_service::grpc::caller::with_current_caller;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::metrics::Metrics;
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::convert::error_status;
use super::digest::StreamingDigest;
use super::random::random_bytes;
use super::semaphore::{Bounds, FairPermit, FairSemaphore, Queue};

/// Idle timeout of an upload.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// Limits on uploads in flight, per user.
const USER_LIMITS: Bounds = Bounds {
    what: "uploads",
    all: 256,
    per_key: 32,
    share: 4,
    retry_delay: Duration::from_secs(5),
    // No queue, because an upload can last indefinitely.
    queue: Queue::NONE,
};
/// Limits on uploads in flight, per session.
const SESSION_LIMITS: Bounds = Bounds { per_key: 8, share: 1, ..USER_LIMITS };
/// Maximum number of finished uploads whose result is kept, at a few hundred bytes each.
const ENDED_MAX: usize = 16 * 1024;

pub(crate) struct Uploads {
    known: Mutex<HashMap<String, Upload>>,
    user_permits: Arc<FairSemaphore<PrincipalId>>,
    session_permits: Arc<FairSemaphore<CertificateHash>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Owner {
    pub(crate) session: CertificateHash,
    pub(crate) user: PrincipalId,
}

struct UploadPermit {
    user: FairPermit<PrincipalId>,
    session: FairPermit<CertificateHash>,
}

impl UploadPermit {
    fn release(&self) {
        self.user.release();
        self.session.release();
    }
}

struct Upload {
    owner: Owner,
    name: String,
    /// Bytes received.
    bytes: u64,
    used: Instant,
    permits: Arc<UploadPermit>,
    /// The lock serialises the calls for one upload.
    state: Arc<tokio::sync::Mutex<State>>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        // Release now, because the task may take a moment to stop.
        self.permits.release();
    }
}

enum State {
    /// Accepting parts.
    Open {
        next_offset: u64,
        pieces: mpsc::Sender<Piece>,
        put: JoinHandle<Put>,
        digest: StreamingDigest,
    },
    /// Committed. Kept for a while, in case the response is lost.
    Finished(Report, Bytes),
    Failed(ClientError),
}

type Put = Result<Report, ClientError>;

/// A message to the upload task. A channel that closes without `End` means an abort.
enum Piece {
    Bytes(Bytes),
    End,
}

impl Uploads {
    pub(crate) fn new() -> Self {
        let (user_permits, session_permits) =
            (FairSemaphore::new(USER_LIMITS), FairSemaphore::new(SESSION_LIMITS));
        Self { known: Mutex::default(), user_permits, session_permits }
    }

    /// Registers the number of uploads in flight as a metric.
    pub(crate) fn show_in(&self, metrics: &Metrics) {
        let uploads = Arc::clone(&self.user_permits);
        metrics.limit("uploads", move || uploads.usage());
    }

    /// Starts an upload and returns its ID. `put` stores the stream of parts as a file.
    pub(crate) fn start<F>(
        &self,
        owner: Owner,
        name: String,
        put: impl FnOnce(PieceStream) -> F,
    ) -> Result<String, Status>
    where
        F: Future<Output = Put> + Send + 'static,
    {
        let session_permit = self.session_permits.try_acquire(owner.session)?;
        let permits = Arc::new(UploadPermit {
            user: self.user_permits.try_acquire(owner.user)?,
            session: session_permit,
        });
        // The ID is not a secret: only the owning session can use it.
        let id = hex::encode(random_bytes::<16>()?);
        let (pieces, receiver) = mpsc::channel(1);
        let digest = StreamingDigest::default();
        let (put, task_permits) =
            (put(digest.of(pieces_until_end(receiver))), Arc::clone(&permits));
        let put = tokio::spawn(with_current_caller(async move {
            let done = put.await;
            task_permits.release();
            done
        }));
        let state =
            Arc::new(tokio::sync::Mutex::new(State::Open { next_offset: 0, pieces, put, digest }));
        let mut uploads = self.lock();
        if uploads.len() >= USER_LIMITS.all + ENDED_MAX
            && let Some(id) = eviction_candidate(&uploads)
        {
            uploads.remove(&id);
        }
        uploads.insert(
            id.clone(),
            Upload { owner, name, bytes: 0, used: Instant::now(), permits, state },
        );
        Ok(id)
    }

    /// Appends a part and returns the next offset. A repeated part is ignored.
    pub(crate) async fn write(
        &self,
        hash: &CertificateHash,
        id: &str,
        offset: u64,
        bytes: Bytes,
    ) -> Result<u64, Status> {
        let state = self.find(hash, id)?;
        let mut state = state.lock().await;
        let State::Open { next_offset, pieces, put, .. } = &mut *state else {
            return Err(ended(&state));
        };
        if offset < *next_offset {
            return Ok(*next_offset);
        }
        if offset > *next_offset {
            let text = "this part would leave a gap; resume at `next_offset`";
            let details = [("next_offset", next_offset.to_string())];
            return Err(status(Code::OutOfRange, Reason::UploadGap, text, &details));
        }
        if bytes.is_empty() {
            return Ok(*next_offset);
        }
        // Reserve capacity first, so that a call cancelled while waiting has no effect.
        if let Ok(slot) = pieces.reserve().await {
            *next_offset += u64::try_from(bytes.len()).unwrap_or(u64::MAX);
            slot.send(Piece::Bytes(bytes));
            if let Some(upload) = self.lock().get_mut(id) {
                upload.bytes = *next_offset;
            }
            return Ok(*next_offset);
        }
        let failed = failure(put.await);
        let rejected = error_status(&failed);
        *state = State::Failed(failed);
        Err(rejected)
    }

    /// Commits an upload. Also returns the SHA-256 of its content.
    pub(crate) async fn finish(
        &self,
        hash: &CertificateHash,
        id: &str,
        length: Option<u64>,
    ) -> Result<(Report, Bytes), Status> {
        let state = self.find(hash, id)?;
        let mut state = state.lock().await;
        let (pieces, put, digest) = match &mut *state {
            State::Finished(report, sha256) => return Ok((report.clone(), sha256.clone())),
            State::Failed(error) => return Err(error_status(error)),
            State::Open { next_offset, pieces, put, digest } => {
                if length.is_some_and(|length| length != *next_offset) {
                    let text = "the declared length does not match the bytes received";
                    let details = [("next_offset", next_offset.to_string())];
                    return Err(status(Code::OutOfRange, Reason::UploadIncomplete, text, &details));
                }
                (pieces, put, digest)
            }
        };
        // If the task has already ended, its result has the error.
        let _ = pieces.send(Piece::End).await;
        match put.await {
            Ok(Ok(report)) => {
                let sha256 = digest.current_digest();
                *state = State::Finished(report.clone(), sha256.clone());
                Ok((report, sha256))
            }
            other => {
                let failed = failure(other);
                let rejected = error_status(&failed);
                *state = State::Failed(failed);
                Err(rejected)
            }
        }
    }

    pub(crate) fn abort(&self, hash: &CertificateHash, id: &str) -> Result<(), Status> {
        self.find(hash, id)?;
        self.lock().remove(id);
        Ok(())
    }

    /// A session's uploads in progress.
    pub(crate) fn transfers_of(&self, hash: &CertificateHash) -> Vec<pb::Transfer> {
        let uploads = self.lock();
        let open =
            uploads.iter().filter(|(_, it)| it.owner.session == *hash && it.permits.user.is_held());
        let transfer = |(id, upload): (&String, &Upload)| pb::Transfer {
            id: id.clone(),
            upload: true,
            name: upload.name.clone(),
            state: pb::transfer::State::Running.into(),
            bytes: upload.bytes,
            ..Default::default()
        };
        open.map(transfer).collect()
    }

    /// Aborts all uploads of the matching sessions.
    pub(crate) fn abort_sessions(&self, matches: impl Fn(&CertificateHash) -> bool) {
        self.lock().retain(|_, upload| !matches(&upload.owner.session));
    }

    /// Removes idle uploads.
    pub(crate) fn sweep(&self, now: Instant) {
        self.lock().retain(|_, upload| now.duration_since(upload.used) < IDLE_MAX);
    }

    /// Looks up an upload. Another session's upload is reported as unknown.
    fn find(
        &self,
        hash: &CertificateHash,
        id: &str,
    ) -> Result<Arc<tokio::sync::Mutex<State>>, Status> {
        let mut uploads = self.lock();
        let upload = uploads.get_mut(id).filter(|upload| upload.owner.session == *hash);
        let upload = upload.ok_or_else(|| {
            let text = "unknown upload: it finished or was aborted, or the gateway restarted; start a new upload";
            status(Code::NotFound, Reason::UploadUnknown, text, &[])
        })?;
        upload.used = Instant::now();
        Ok(Arc::clone(&upload.state))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Upload>> {
        self.known.lock()
    }
}

/// The finished upload to evict: the oldest one of the user with the most finished uploads.
fn eviction_candidate(uploads: &HashMap<String, Upload>) -> Option<String> {
    let ended = || uploads.iter().filter(|(_, upload)| !upload.permits.user.is_held());
    let mut counts: HashMap<PrincipalId, usize> = HashMap::new();
    for (_, upload) in ended() {
        *counts.entry(upload.owner.user).or_default() += 1;
    }
    let (user, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let user_uploads = ended().filter(|(_, upload)| upload.owner.user == user);
    user_uploads.min_by_key(|(_, upload)| upload.used).map(|(id, _)| id.clone())
}

fn pieces_until_end(receiver: mpsc::Receiver<Piece>) -> PieceStream {
    stream::unfold(Some(receiver), |receiver| async move {
        let mut receiver = receiver?;
        match receiver.recv().await {
            Some(Piece::Bytes(bytes)) => Some((Ok(bytes), Some(receiver))),
            Some(Piece::End) => None,
            // Aborted: fail the put, or it would commit a truncated file.
            None => Some((Err(ClientError::Stopped), None)),
        }
    })
    .boxed()
}

fn failure(ended: Result<Put, tokio::task::JoinError>) -> ClientError {
    match ended {
        Ok(Err(error)) => error,
        Ok(Ok(_)) | Err(_) => ClientError::Stopped,
    }
}

fn ended(state: &State) -> Status {
    match state {
        State::Failed(error) => error_status(error),
        State::Finished(..) | State::Open { .. } => {
            let text = "the upload is already finished";
            status(Code::FailedPrecondition, Reason::UploadFinished, text, &[])
        }
    }
}

#[cfg(test)]
mod tests {
    use coffer_client::Transfer;
    use coffer_model::hash::Hash;
    use coffer_service::grpc::status::reason_of;

    use super::*;

    fn owner(user: u8, session: u8) -> Owner {
        Owner {
            session: CertificateHash::from_hash(Hash::from_bytes([session; 32])),
            user: PrincipalId::from_bytes([user; 16]),
        }
    }

    /// A fake put that only counts the bytes.
    async fn count(mut pieces: PieceStream) -> Put {
        let mut length = 0;
        while let Some(piece) = pieces.next().await {
            length += u64::try_from(piece?.len()).unwrap();
        }
        Ok(Report { version: 1, length, etag: None, transfer: Transfer::default() })
    }

    async fn reject(_: PieceStream) -> Put {
        Err(ClientError::QuotaExceeded { owner: None })
    }

    /// Finished and failed uploads hold no permit, and a repeated finish returns the same result.
    #[tokio::test]
    async fn finished_uploads_hold_no_permit() {
        let uploads = Uploads::new();
        let alice = owner(1, 1);
        let mut ended = Vec::new();
        for number in 0..SESSION_LIMITS.per_key * 3 {
            let fails = number % 2 == 1;
            let id = match fails {
                false => uploads.start(alice, String::new(), count).unwrap(),
                true => uploads.start(alice, String::new(), reject).unwrap(),
            };
            let finished = uploads.finish(&alice.session, &id, None).await;
            assert_eq!(finished.is_err(), fails);
            ended.push((id, fails));
        }
        for (id, fails) in &ended {
            let again = uploads.finish(&alice.session, id, None).await;
            assert_eq!(again.is_err(), *fails, "a retry returns the original result");
        }
        uploads.sweep(Instant::now() + IDLE_MAX);
        let rejected = uploads.finish(&alice.session, &ended[0].0, None).await.unwrap_err();
        assert_eq!(reason_of(&rejected).unwrap().code, "UPLOAD_UNKNOWN");
    }

    /// The limits apply per session and per user, and an abort frees a permit immediately.
    #[tokio::test]
    async fn uploads_in_flight_are_limited() {
        let uploads = Uploads::new();
        let mut ids = Vec::new();
        for session in 0..u8::try_from(USER_LIMITS.per_key / SESSION_LIMITS.per_key).unwrap() {
            for _ in 0..SESSION_LIMITS.per_key {
                ids.push(uploads.start(owner(1, session), String::new(), count).unwrap());
            }
            let rejected = uploads.start(owner(1, session), String::new(), count).unwrap_err();
            assert_eq!(reason_of(&rejected).unwrap().code, "OVERLOADED");
        }
        let next = owner(1, 100);
        assert!(
            uploads.start(next, String::new(), count).is_err(),
            "another session of the same user"
        );
        uploads.start(owner(2, 101), String::new(), count).unwrap();
        uploads.abort(&owner(1, 0).session, &ids[0]).unwrap();
        uploads.start(next, String::new(), count).unwrap();
    }

    /// One user's many finished uploads do not evict another user's result.
    #[tokio::test]
    async fn retained_results_are_limited() {
        let uploads = Uploads::new();
        let (alice, bob) = (owner(1, 1), owner(2, 2));
        let bob_upload = uploads.start(bob, String::new(), count).unwrap();
        uploads.finish(&bob.session, &bob_upload, None).await.unwrap();
        let mut first = None;
        for _ in 0..USER_LIMITS.all + ENDED_MAX {
            let id = uploads.start(alice, String::new(), count).unwrap();
            uploads.finish(&alice.session, &id, None).await.unwrap();
            first.get_or_insert(id);
        }
        assert_eq!(uploads.lock().len(), USER_LIMITS.all + ENDED_MAX);
        uploads.finish(&bob.session, &bob_upload, None).await.unwrap();
        assert!(uploads.finish(&alice.session, &first.unwrap(), None).await.is_err());
    }
}
