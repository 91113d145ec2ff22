//! Chunk uploads and downloads: batching, tickets and receipt verification. A write is trusted only with valid
//! receipts, and a read only if it matches its hash.
//!
//! Two memory budgets bound the bytes in flight. A permit is acquired before a chunk's buffer is allocated and released
//! when it is dropped, on every path.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_model::chunk::{SealedChunk, ShardKey};
use coffer_model::descriptor::Descriptor;
use coffer_model::id::{ChunkId, ClusterId, InodeId};
use coffer_model::layout::REPLICAS_DURABLE;
use coffer_model::receipt::Receipt;
use coffer_model::time::LogTime;
use coffer_proto::{
    CHUNK_BYTES_PER_CALL, CHUNKS_PER_CALL, RENEWALS_PER_CALL, TICKET_BYTES_MAX, v1 as pb,
};
use coffer_service::cache::BoundedCache;
use coffer_service::grpc::retry::{Backoff, Jitter};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::metadata::connection::Connection;
use crate::metadata::verify::id_bytes;
use crate::types::error::{ClientError, is_ticket_expired, is_ticket_rejected};
use crate::util::batch::{Batcher, Limits, Weight};
use crate::util::rate_limit::RateLimit;

/// Upload memory budget: chunk bytes that are read but not yet stored.
const UPLOAD_BYTES_MAX: usize = 16 << 20;
/// Download memory budget: chunk bytes that are requested but not yet written.
const DOWNLOAD_BYTES_MAX: usize = 24 << 20;
/// Maximum upload calls in flight.
const CALLS_MAX: usize = 4;
/// Maximum download calls in flight. Each small file needs its own call.
const GETS_MAX: usize = 16;
/// While a call is in flight, the next one waits until it has this many bytes.
const EAGER_BYTES: usize = 1 << 20;
/// Number of home directories whose write tickets are cached.
const HOMES_MAX: usize = 64;
/// Bytes requested per write ticket: enough for seconds of writing, but small enough that an unused reservation is
/// harmless.
const TICKET_BYTES: u64 = 256 << 20;
/// Age at which a cached ticket is replaced. Tickets are valid for 60 s.
const TICKET_AGE_MAX: Duration = Duration::from_secs(40);
/// Maximum attempts, each with a new ticket, when a call's ticket is rejected.
const TICKET_ATTEMPTS: u32 = 3;
/// Backoff when a newly issued ticket has already expired. The issuing member's clock is wrong, and it detects that
/// within seconds.
const EXPIRED_BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(100), max: Duration::from_secs(1), attempts: 12 };

/// Confirmation that a chunk is durable on two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    /// Until when both nodes keep the chunk, even if no commit references it.
    pub(crate) keep_until: LogTime,
    /// False if the nodes already had the chunk, so that its bytes were not sent.
    pub(crate) sent: bool,
}

/// The outcome of renewing a chunk's receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    /// The receipts were extended.
    Kept(Stored),
    /// The chunk is missing, or on too few nodes.
    Gone,
    /// Too few nodes responded to decide.
    Unknown,
}

pub(crate) enum Fetched {
    Bytes(Bytes),
    /// Every node that could hold the chunk reports it missing.
    NotHere,
    /// The read ticket was rejected. The chunk may still exist.
    Refused,
}

/// An encrypted chunk to upload. Its ID was computed during encryption.
pub(crate) struct Sealed {
    id: ChunkId,
    bytes: Bytes,
}

impl Sealed {
    /// Returns the ID and the bytes, without copying.
    pub(crate) fn parts(&self) -> (ChunkId, Bytes) {
        (self.id, self.bytes.clone())
    }
}

impl From<SealedChunk<Vec<u8>>> for Sealed {
    fn from(chunk: SealedChunk<Vec<u8>>) -> Self {
        Self { id: chunk.id(), bytes: Bytes::from(chunk.into_bytes()) }
    }
}

/// A session's chunk batchers, memory budgets and rate limits.
pub(crate) struct ChunkTransfer {
    puts: Batcher<Sealed, Stored>,
    renewals: Batcher<(ChunkId, u32), Renewed>,
    gets: Batcher<ChunkId, Fetched>,
    upload: Arc<Semaphore>,
    download: Arc<Semaphore>,
    pub(crate) upload_limit: RateLimit,
    /// Readers wait for this rate limit before fetching a ticket, which could otherwise expire during the wait.
    pub(crate) download_limit: RateLimit,
}

impl ChunkTransfer {
    pub(crate) fn start(connection: &Arc<Connection>) -> Self {
        let limits = Limits {
            items_max: CHUNKS_PER_CALL,
            bytes_max: CHUNK_BYTES_PER_CALL,
            eager_bytes: EAGER_BYTES,
            calls_max: CALLS_MAX,
        };
        let tickets = Arc::new(Tickets(BoundedCache::new(HOMES_MAX, None)));
        let puts = {
            let (connection, tickets) = (Arc::clone(connection), Arc::clone(&tickets));
            Batcher::start(limits, move |home, chunks| {
                let (connection, tickets) = (Arc::clone(&connection), Arc::clone(&tickets));
                async move { put(&connection, &tickets.of(home), chunks).await }
            })
        };
        let renewals = {
            let connection = Arc::clone(connection);
            let limits = Limits { items_max: RENEWALS_PER_CALL, bytes_max: usize::MAX, ..limits };
            Batcher::start(limits, move |home, chunks| {
                let (connection, tickets) = (Arc::clone(&connection), Arc::clone(&tickets));
                async move { renew(&connection, &tickets.of(home), chunks).await }
            })
        };
        let gets = {
            let connection = Arc::clone(connection);
            // Each file has its own ticket, so waiting to fill a batch rarely helps.
            let limits = Limits { eager_bytes: 0, calls_max: GETS_MAX, ..limits };
            let has_bytes = |fetched: &Fetched| matches!(fetched, Fetched::Bytes(_));
            Batcher::start_with(limits, has_bytes, move |ticket, chunks| {
                let connection = Arc::clone(&connection);
                async move { get(&connection, ticket, chunks).await }
            })
        };
        let upload = Arc::new(Semaphore::new(UPLOAD_BYTES_MAX));
        let download = Arc::new(Semaphore::new(DOWNLOAD_BYTES_MAX));
        let (upload_limit, download_limit) = Default::default();
        Self { puts, renewals, gets, upload, download, upload_limit, download_limit }
    }

    pub(crate) async fn reserve_upload(
        &self,
        bytes: u64,
    ) -> Result<OwnedSemaphorePermit, ClientError> {
        acquire_budget(&self.upload, bytes, UPLOAD_BYTES_MAX).await
    }

    pub(crate) async fn reserve_download(
        &self,
        bytes: u64,
    ) -> Result<OwnedSemaphorePermit, ClientError> {
        acquire_budget(&self.download, bytes, DOWNLOAD_BYTES_MAX).await
    }

    /// Stores a chunk, charged to `home`. With `renew_first`, tries to renew its receipts, and sends the bytes only if
    /// that fails.
    pub(crate) async fn store(
        &self,
        home: InodeId,
        chunk: Sealed,
        renew_first: bool,
    ) -> Result<Stored, ClientError> {
        let bytes = chunk.bytes.len();
        let length = u32::try_from(bytes).unwrap_or(u32::MAX);
        if renew_first && let Renewed::Kept(stored) = self.renew(home, chunk.id, length).await? {
            return Ok(stored);
        }
        self.upload_limit.wait(length).await;
        self.puts.answer(Weight { group: id_bytes(home), bytes }, chunk).await
    }

    /// Requests new receipts for a stored chunk.
    pub(crate) async fn renew(
        &self,
        home: InodeId,
        chunk: ChunkId,
        length: u32,
    ) -> Result<Renewed, ClientError> {
        self.renewals.answer(Weight { group: id_bytes(home), bytes: 0 }, (chunk, length)).await
    }

    /// Fetches a chunk's ciphertext, unverified.
    pub(crate) async fn fetch(
        &self,
        ticket: &Bytes,
        chunk: ChunkId,
        length: u32,
    ) -> Result<Fetched, ClientError> {
        let bytes = usize::try_from(length).unwrap_or(usize::MAX);
        self.gets.answer(Weight { group: ticket.clone(), bytes }, chunk).await
    }
}

async fn acquire_budget(
    budget: &Arc<Semaphore>,
    bytes: u64,
    bytes_max: usize,
) -> Result<OwnedSemaphorePermit, ClientError> {
    let permits = usize::try_from(bytes).unwrap_or(usize::MAX).clamp(1, bytes_max);
    let permits = u32::try_from(permits).unwrap_or(u32::MAX);
    Arc::clone(budget).acquire_many_owned(permits).await.map_err(|_| ClientError::Stopped)
}

/// Cached write tickets, by home.
struct Tickets(BoundedCache<Bytes, Arc<HomeTicket>>);

impl Tickets {
    fn of(&self, home: Bytes) -> Arc<HomeTicket> {
        self.0.get(&home).unwrap_or_else(|| {
            let ticket = Arc::new(HomeTicket { home: home.clone(), held: Mutex::default() });
            self.0.insert(home, Arc::clone(&ticket));
            ticket
        })
    }
}

/// The cached write ticket for one home directory.
struct HomeTicket {
    home: Bytes,
    held: Mutex<Option<Ticket>>,
}

struct Ticket {
    signed: Bytes,
    bytes_left: u64,
    issued: Instant,
}

impl HomeTicket {
    /// Returns a ticket with `bytes` of allowance left, requesting a new one if needed.
    async fn take(&self, connection: &Connection, bytes: u64) -> Result<Bytes, Status> {
        let mut cached = self.held.lock().await;
        if let Some(ticket) = cached.as_mut()
            && ticket.bytes_left >= bytes
            && ticket.issued.elapsed() < TICKET_AGE_MAX
        {
            ticket.bytes_left -= bytes;
            return Ok(ticket.signed.clone());
        }
        let requested = TICKET_BYTES.max(bytes).min(TICKET_BYTES_MAX);
        let request = pb::IssueWriteTicketRequest { inode: self.home.clone(), bytes: requested };
        let issued = Instant::now();
        let response = connection
            .transport
            .issue_write_ticket(Some(&connection.login().credentials), request)
            .await?;
        connection.clock.note(response.log_time_ms);
        let signed = response.ticket;
        *cached = Some(Ticket {
            signed: signed.clone(),
            bytes_left: requested.saturating_sub(bytes),
            issued,
        });
        Ok(signed)
    }

    async fn invalidate(&self) {
        *self.held.lock().await = None;
    }
}

async fn put(
    connection: &Arc<Connection>,
    tickets: &HomeTicket,
    chunks: Vec<Sealed>,
) -> Result<Vec<Result<Stored, ClientError>>, ClientError> {
    let requested: Vec<(ChunkId, u32)> = chunks
        .iter()
        .map(|chunk| (chunk.id, u32::try_from(chunk.bytes.len()).unwrap_or(u32::MAX)))
        .collect();
    let bytes = requested.iter().map(|(_, length)| u64::from(*length)).sum();
    let ids: Vec<ChunkId> = requested.iter().map(|(id, _)| *id).collect();
    let sealed: Vec<Bytes> = chunks.into_iter().map(|chunk| chunk.bytes).collect();
    let login = connection.login();
    let response = with_ticket(connection, tickets, bytes, |ticket| {
        let request = pb::PutChunksRequest { ticket, chunks: sealed.clone(), layout_version: 0 };
        connection.transport.put_chunks(&login.credentials, &ids, request)
    })
    .await?;
    let verified = verify_receipts(connection, requested, response.stored, true).await?;
    let has_receipts = |stored: Option<Stored>| {
        stored.ok_or_else(|| ClientError::NotDurable { what: "no receipts".to_owned() })
    };
    Ok(verified.into_iter().map(|stored| stored.and_then(has_receipts)).collect())
}

async fn renew(
    connection: &Arc<Connection>,
    tickets: &HomeTicket,
    requested: Vec<(ChunkId, u32)>,
) -> Result<Vec<Result<Renewed, ClientError>>, ClientError> {
    let chunk_ids: Vec<Bytes> = requested.iter().map(|(id, _)| chunk_bytes(id)).collect();
    let login = connection.login();
    let response = with_ticket(connection, tickets, 0, |ticket| {
        let request = pb::RenewReceiptsRequest { ticket, chunk_ids: chunk_ids.clone() };
        connection.transport.renew_receipts(&login.credentials, request)
    })
    .await?;
    let unknown: BTreeSet<usize> =
        response.unknown.iter().filter_map(|position| usize::try_from(*position).ok()).collect();
    let verified = verify_receipts(connection, requested, response.stored, false).await?;
    let renewed = |(position, stored): (usize, Result<Option<Stored>, ClientError>)| {
        Ok(match stored? {
            Some(stored) => Renewed::Kept(stored),
            None if unknown.contains(&position) => Renewed::Unknown,
            None => Renewed::Gone,
        })
    };
    Ok(verified.into_iter().enumerate().map(renewed).collect())
}

async fn get(
    connection: &Connection,
    ticket: Bytes,
    requested: Vec<ChunkId>,
) -> Result<Vec<Result<Fetched, ClientError>>, ClientError> {
    let request =
        pb::GetChunksRequest { ticket, chunk_ids: requested.iter().map(chunk_bytes).collect() };
    let response =
        match connection.transport.get_chunks(&connection.login().credentials, request).await {
            Ok(response) => response,
            Err(status) if is_ticket_rejected(&status) => {
                return Ok(requested.iter().map(|_| Ok(Fetched::Refused)).collect());
            }
            Err(status) => return Err(ClientError::of_status(&status)),
        };
    if response.fetched.len() != requested.len() {
        return Err(ClientError::tampered("the number of chunks does not match the request"));
    }
    let fetched = |fetched: pb::Fetched| match fetched.data {
        data if data.is_empty() => Fetched::NotHere,
        data => Fetched::Bytes(data),
    };
    Ok(response.fetched.into_iter().map(|it| Ok(fetched(it))).collect())
}

/// Makes a call that needs a write ticket, and retries with a new ticket if it is rejected.
async fn with_ticket<'a, R, F>(
    connection: &Connection,
    tickets: &HomeTicket,
    bytes: u64,
    call: impl Fn(Bytes) -> F,
) -> Result<R, ClientError>
where
    F: Future<Output = Result<R, Status>> + 'a,
{
    let (mut rejections, mut jitter) = (0, Jitter::random());
    loop {
        let attempt = async { call(tickets.take(connection, bytes).await?).await };
        match attempt.await {
            Ok(response) => return Ok(response),
            Err(status) if is_ticket_rejected(&status) => {
                tickets.invalidate().await;
                let pause = match is_ticket_expired(&status) {
                    // Retry the first expiry at once: the cached ticket was probably stale.
                    true if rejections == 0 => Some(Duration::ZERO),
                    true => EXPIRED_BACKOFF.delay(rejections, &mut jitter),
                    false => (rejections + 1 < TICKET_ATTEMPTS).then_some(Duration::ZERO),
                };
                let Some(pause) = pause else { return Err(ClientError::of_status(&status)) };
                tokio::time::sleep(pause).await;
                rejections += 1;
            }
            Err(status) => return Err(ClientError::of_status(&status)),
        }
    }
}

/// Verifies the receipts in a response. An invalid one may come from a node added after the session's descriptor, so
/// the descriptor is refreshed before tampering is reported.
async fn verify_receipts(
    connection: &Arc<Connection>,
    requested: Vec<(ChunkId, u32)>,
    stored: Vec<pb::Stored>,
    sent: bool,
) -> Result<Vec<Result<Option<Stored>, ClientError>>, ClientError> {
    if stored.len() != requested.len() {
        return Err(ClientError::tampered(
            "the number of receipts does not match the number of chunks",
        ));
    }
    let response: Arc<Vec<_>> = Arc::new(requested.into_iter().zip(stored).collect());
    let descriptor_number = connection.descriptors().get().number;
    let verified = verify_receipts_once(connection, Arc::clone(&response), sent).await?;
    let is_invalid =
        |verified: &Result<_, ClientError>| matches!(verified, Err(ClientError::Tampered { .. }));
    if verified.iter().any(is_invalid)
        && connection.descriptors().knows_later(descriptor_number).await?
    {
        return verify_receipts_once(connection, response, sent).await;
    }
    Ok(verified)
}

/// Verifies receipts on a blocking thread, because there are many signatures.
async fn verify_receipts_once(
    connection: &Arc<Connection>,
    response: Arc<Vec<((ChunkId, u32), pb::Stored)>>,
    sent: bool,
) -> Result<Vec<Result<Option<Stored>, ClientError>>, ClientError> {
    let (descriptor, cluster) = (connection.descriptors().for_receipts(), connection.cluster);
    let verified = tokio::task::spawn_blocking(move || {
        let verify = |((id, length), stored): &((ChunkId, u32), pb::Stored)| {
            if stored.receipts.is_empty() && !sent {
                return Ok(None);
            }
            let keep_until = durable_until(&descriptor, &cluster, *id, *length, &stored.receipts)?;
            Ok(Some(Stored { keep_until, sent }))
        };
        response.iter().map(verify).collect()
    });
    verified.await.map_err(|_| ClientError::Stopped)
}

/// Verifies a chunk's receipts and returns their earliest expiry. An invalid receipt is reported as tampering, and
/// receipts from fewer than two distinct nodes as `NotDurable`.
pub(crate) fn durable_until(
    descriptor: &Descriptor,
    cluster: &ClusterId,
    chunk: ChunkId,
    length: u32,
    receipts: &[Bytes],
) -> Result<LogTime, ClientError> {
    let mut nodes = BTreeSet::new();
    let mut keep_until: Option<LogTime> = None;
    for bytes in receipts {
        let receipt = Receipt::verify(bytes, cluster, |node| descriptor.node_key(node))
            .map_err(|error| ClientError::tampered(format!("a receipt: {error}")))?;
        if receipt.held.shard != ShardKey::replica(chunk) || receipt.held.length != length {
            return Err(ClientError::tampered("a receipt is for the wrong chunk"));
        }
        nodes.insert(receipt.flush.node);
        let until = receipt.held.keep_until;
        keep_until = Some(keep_until.map_or(until, |earliest| earliest.min(until)));
    }
    match keep_until {
        Some(until) if nodes.len() >= REPLICAS_DURABLE => Ok(until),
        _ => Err(ClientError::NotDurable {
            what: format!("{} of {REPLICAS_DURABLE} nodes have chunk {chunk}", nodes.len()),
        }),
    }
}

fn chunk_bytes(id: &ChunkId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}
