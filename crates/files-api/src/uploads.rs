//! Uploads that come in pieces, each a call of its own. A piece goes straight to the engine, which seals
//! and stores it; nothing of it is kept here, and nothing is written to a disk of this machine. The
//! file is there when the upload is finished, and not before.
//!
//! An upload belongs to the session that began it. It is a task of the engine in this process, so it
//! ends with the process: whoever uploads begins anew then.
//!
//! One that has ended takes no place from others. What became of it is remembered for a while, in a bound of
//! its own, for the answer may get lost.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_client::{ClientError, PieceStream, Report};
use coffer_model::id::PrincipalId;
use coffer_model::session::CertificateHash;
use coffer_proto::v1 as pb;
use coffer_service::grpc::caller::for_present_caller;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::metrics::Metrics;
use futures_util::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::answers::refusal;
use super::digest::PassingDigest;
use super::places::{Bounds, Place, Places, Queue};
use super::random::random_bytes;

/// How long an upload stays without a piece.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// Uploads of one user that are under way.
const OF_USER: Bounds = Bounds {
    what: "uploads",
    all: 256,
    one: 32,
    share: 4,
    pause: Duration::from_secs(5),
    // One may take as long as its client likes, so nobody waits for its end.
    queue: Queue::NONE,
};
/// Those of one session.
const OF_SESSION: Bounds = Bounds { one: 8, share: 1, ..OF_USER };
/// Uploads that have ended and are remembered; each takes some hundred bytes.
const ENDED_MAX: usize = 16 * 1024;

/// The uploads of this gateway.
pub(crate) struct Uploads {
    known: Mutex<HashMap<String, Upload>>,
    of_users: Arc<Places<PrincipalId>>,
    of_sessions: Arc<Places<CertificateHash>>,
}

/// Whose an upload is.
#[derive(Clone, Copy)]
pub(crate) struct Owner {
    pub(crate) session: CertificateHash,
    pub(crate) user: PrincipalId,
}

/// What an upload takes from others while it is under way.
struct Seat {
    of_user: Place<PrincipalId>,
    of_session: Place<CertificateHash>,
}

impl Seat {
    fn give_back(&self) {
        self.of_user.give_back();
        self.of_session.give_back();
    }
}

struct Upload {
    owner: Owner,
    name: String,
    /// Bytes received.
    bytes: u64,
    used: Instant,
    seat: Arc<Seat>,
    /// One call at a time.
    state: Arc<tokio::sync::Mutex<State>>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        // Its task may take a moment to notice.
        self.seat.give_back();
    }
}

enum State {
    /// Pieces may come.
    Open {
        next_offset: u64,
        pieces: mpsc::Sender<Piece>,
        put: JoinHandle<Put>,
        digest: PassingDigest,
    },
    /// The file is there. Kept for a while, for the answer may get lost.
    Finished(Report, Bytes),
    /// It came to nothing.
    Failed(ClientError),
}

type Put = Result<Report, ClientError>;

/// What the task is told. That there is nobody left to tell it anything is not the end of the file.
enum Piece {
    Bytes(Bytes),
    End,
}

impl Uploads {
    pub(crate) fn new() -> Self {
        let (of_users, of_sessions) = (Places::new(OF_USER), Places::new(OF_SESSION));
        Self { known: Mutex::default(), of_users, of_sessions }
    }

    /// Shows in the metrics how many uploads are under way.
    pub(crate) fn show_in(&self, metrics: &Metrics) {
        let uploads = Arc::clone(&self.of_users);
        metrics.limit("uploads", move || uploads.usage());
    }

    /// Begins an upload, whose pieces `put` makes a file of; gives its id.
    pub(crate) fn start<F>(
        &self,
        owner: Owner,
        name: String,
        put: impl FnOnce(PieceStream) -> F,
    ) -> Result<String, Status>
    where
        F: Future<Output = Put> + Send + 'static,
    {
        let of_session = self.of_sessions.enter(owner.session)?;
        let seat = Arc::new(Seat { of_user: self.of_users.enter(owner.user)?, of_session });
        // It is no secret: an upload answers to its session only.
        let id = hex::encode(random_bytes::<16>()?);
        let (pieces, coming) = mpsc::channel(1);
        let digest = PassingDigest::default();
        let (put, taken) = (put(digest.of(pieces_until_end(coming))), Arc::clone(&seat));
        let put = tokio::spawn(for_present_caller(async move {
            let done = put.await;
            taken.give_back();
            done
        }));
        let state =
            Arc::new(tokio::sync::Mutex::new(State::Open { next_offset: 0, pieces, put, digest }));
        let mut uploads = self.lock();
        if uploads.len() >= OF_USER.all + ENDED_MAX
            && let Some(id) = least_needed(&uploads)
        {
            uploads.remove(&id);
        }
        uploads.insert(
            id.clone(),
            Upload { owner, name, bytes: 0, used: Instant::now(), seat, state },
        );
        Ok(id)
    }

    /// Adds a piece; gives where the next one begins.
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
            let facts = [("next_offset", next_offset.to_string())];
            return Err(status(Code::OutOfRange, Reason::UploadGap, text, &facts));
        }
        if bytes.is_empty() {
            return Ok(*next_offset);
        }
        // Room first: a call that is given up while it waits has then taken nothing.
        if let Ok(room) = pieces.reserve().await {
            *next_offset += u64::try_from(bytes.len()).unwrap_or(u64::MAX);
            room.send(Piece::Bytes(bytes));
            if let Some(upload) = self.lock().get_mut(id) {
                upload.bytes = *next_offset;
            }
            return Ok(*next_offset);
        }
        let failed = failure(put.await);
        let refused = refusal(&failed);
        *state = State::Failed(failed);
        Err(refused)
    }

    /// Ends an upload: the version exists from now on. Gives also the SHA-256 of its content.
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
            State::Failed(error) => return Err(refusal(error)),
            State::Open { next_offset, pieces, put, digest } => {
                if length.is_some_and(|length| length != *next_offset) {
                    let text = "the declared length does not match the bytes received";
                    let facts = [("next_offset", next_offset.to_string())];
                    return Err(status(Code::OutOfRange, Reason::UploadIncomplete, text, &facts));
                }
                (pieces, put, digest)
            }
        };
        // Where the task has ended already, its result says why.
        let _ = pieces.send(Piece::End).await;
        match put.await {
            Ok(Ok(report)) => {
                let sha256 = digest.so_far();
                *state = State::Finished(report.clone(), sha256.clone());
                Ok((report, sha256))
            }
            other => {
                let failed = failure(other);
                let refused = refusal(&failed);
                *state = State::Failed(failed);
                Err(refused)
            }
        }
    }

    /// Gives an upload up.
    pub(crate) fn abort(&self, hash: &CertificateHash, id: &str) -> Result<(), Status> {
        self.find(hash, id)?;
        self.lock().remove(id);
        Ok(())
    }

    /// A session's uploads in progress.
    pub(crate) fn transfers_of(&self, hash: &CertificateHash) -> Vec<pb::Transfer> {
        let uploads = self.lock();
        let open =
            uploads.iter().filter(|(_, it)| it.owner.session == *hash && it.seat.of_user.is_held());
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

    /// Gives up all uploads of some sessions.
    pub(crate) fn abort_of(&self, is_over: impl Fn(&CertificateHash) -> bool) {
        self.lock().retain(|_, upload| !is_over(&upload.owner.session));
    }

    /// Gives up what nobody has added to for a while.
    pub(crate) fn sweep(&self, now: Instant) {
        self.lock().retain(|_, upload| now.duration_since(upload.used) < IDLE_MAX);
    }

    /// An upload of this session. One of another session is as unknown as one that never was.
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
        // Each step on the map is complete or not begun.
        self.known.lock()
    }
}

/// Of the uploads that have ended, the one that is forgotten first: the oldest of the user who has most of them.
fn least_needed(uploads: &HashMap<String, Upload>) -> Option<String> {
    let ended = || uploads.iter().filter(|(_, upload)| !upload.seat.of_user.is_held());
    let mut counts: HashMap<PrincipalId, usize> = HashMap::new();
    for (_, upload) in ended() {
        *counts.entry(upload.owner.user).or_default() += 1;
    }
    let (user, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let of_user = ended().filter(|(_, upload)| upload.owner.user == user);
    of_user.min_by_key(|(_, upload)| upload.used).map(|(id, _)| id.clone())
}

fn pieces_until_end(coming: mpsc::Receiver<Piece>) -> PieceStream {
    stream::unfold(Some(coming), |coming| async move {
        let mut coming = coming?;
        match coming.recv().await {
            Some(Piece::Bytes(bytes)) => Some((Ok(bytes), Some(coming))),
            Some(Piece::End) => None,
            // The upload was given up: without this the file would end here.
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
        State::Failed(error) => refusal(error),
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

    /// Counts the bytes, as an engine would that stores them.
    async fn count(mut pieces: PieceStream) -> Put {
        let mut length = 0;
        while let Some(piece) = pieces.next().await {
            length += u64::try_from(piece?.len()).unwrap();
        }
        Ok(Report { version: 1, length, etag: None, transfer: Transfer::default() })
    }

    async fn refuse(_: PieceStream) -> Put {
        Err(ClientError::QuotaExceeded { owner: None })
    }

    /// Goal: uploads that have ended, well or not, take no place from new ones, and are still answered.
    #[tokio::test]
    async fn what_has_ended_takes_no_place() {
        let uploads = Uploads::new();
        let alice = owner(1, 1);
        let mut ended = Vec::new();
        for number in 0..OF_SESSION.one * 3 {
            let fails = number % 2 == 1;
            let id = match fails {
                false => uploads.start(alice, String::new(), count).unwrap(),
                true => uploads.start(alice, String::new(), refuse).unwrap(),
            };
            let finished = uploads.finish(&alice.session, &id, None).await;
            assert_eq!(finished.is_err(), fails);
            ended.push((id, fails));
        }
        for (id, fails) in &ended {
            let again = uploads.finish(&alice.session, id, None).await;
            assert_eq!(again.is_err(), *fails, "a repeat is answered as the first time");
        }
        uploads.sweep(Instant::now() + IDLE_MAX);
        let refused = uploads.finish(&alice.session, &ended[0].0, None).await.unwrap_err();
        assert_eq!(reason_of(&refused).unwrap().code, "UPLOAD_UNKNOWN");
    }

    /// Goal: uploads that are under way are bounded, for a session and for a user who has many; and one that is
    /// given up makes room at once.
    #[tokio::test]
    async fn what_is_under_way_is_bounded() {
        let uploads = Uploads::new();
        let mut ids = Vec::new();
        for session in 0..u8::try_from(OF_USER.one / OF_SESSION.one).unwrap() {
            for _ in 0..OF_SESSION.one {
                ids.push(uploads.start(owner(1, session), String::new(), count).unwrap());
            }
            let refused = uploads.start(owner(1, session), String::new(), count).unwrap_err();
            assert_eq!(reason_of(&refused).unwrap().code, "OVERLOADED");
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

    /// Goal: what is remembered of uploads that have ended is bounded, and who makes many does not push out what others
    /// may still ask for.
    #[tokio::test]
    async fn what_is_remembered_is_bounded() {
        let uploads = Uploads::new();
        let (alice, bob) = (owner(1, 1), owner(2, 2));
        let of_bob = uploads.start(bob, String::new(), count).unwrap();
        uploads.finish(&bob.session, &of_bob, None).await.unwrap();
        let mut first = None;
        for _ in 0..OF_USER.all + ENDED_MAX {
            let id = uploads.start(alice, String::new(), count).unwrap();
            uploads.finish(&alice.session, &id, None).await.unwrap();
            first.get_or_insert(id);
        }
        assert_eq!(uploads.lock().len(), OF_USER.all + ENDED_MAX);
        uploads.finish(&bob.session, &of_bob, None).await.unwrap();
        assert!(uploads.finish(&alice.session, &first.unwrap(), None).await.is_err());
    }
}
