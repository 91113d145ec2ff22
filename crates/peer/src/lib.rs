//! A peer: a user's machine that reports its presence, serves encrypted chunks to authorised readers, and can lend disk
//! space for complete replicas of directories. It holds only chunks that its user may read, accepts no uploads and
//! signs no receipts.
//!
//! It authorises a read as a storage node does (`coffer_tickets`), with a session proof bound to this peer and a
//! metadata member's confirmation of the session that is at most two seconds old.

mod addresses;
mod announcement;
mod heartbeat;
mod lending;
mod serve;
mod sessions;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coffer_client::{CacheState, ChunkCache, ClientError, RateLimit, Session};
use coffer_model::hash::Hash;
use coffer_model::id::ClusterId;
use coffer_model::name::RemotePath;
use coffer_proto::MESSAGE_BYTES_MAX;
use coffer_proto::v1::chunk_service_server::ChunkServiceServer;
use coffer_service::grpc::server::{GrpcServer, ServerLimits};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::ca::CaError;
use coffer_service::tls::peer_certificate::peer_certificate_into;
use coffer_service::tls::{ClientAuth, LiveTls, TlsError, read_certificates};
use coffer_tickets::{Audience, Authorizer, Sessions};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;

pub use crate::announcement::announce_gateway;
use crate::heartbeat::{Clock, Heartbeat};
use crate::lending::Lending;
pub use crate::lending::free_bytes;
use crate::serve::PeerChunks;
use crate::sessions::{DescriptorKeys, watch_sessions};

/// The default port. If it is taken, a free one is used, since callers learn the port from the cluster.
pub const PORT: u16 = 7427;
/// How long requests in flight may take at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Attempts to lock the cache at startup. Other commands lock it briefly to test whether a peer is running.
const LOCK_ATTEMPTS: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// How long a member's confirmation of a session is valid.
const SESSION_CONFIRMATION_TTL: Duration = Duration::from_secs(2);
/// Interval between cache scans and evictions.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct PeerOptions {
    /// The machine's display name.
    pub device: String,
    /// Listen address; port 0 picks a free one.
    pub listen: SocketAddr,
    /// Whether all logged-in users can see this peer.
    pub visible: bool,
    /// Whether only the peer's own user can see and use it.
    pub hidden: bool,
    /// Size limit of the chunk cache.
    pub cache_bytes: u64,
    /// Rate limit for serving chunks; 0 is unlimited.
    pub upload_bytes_per_second: u64,
    /// Rate limit for fetching lent replicas; 0 is unlimited.
    pub download_bytes_per_second: u64,
    /// The bytes to lend, and the directories to replicate.
    pub lend: Option<(u64, Vec<RemotePath>)>,
}

#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot use {}", path.display())]
    Folder {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("a peer is already running for this user")]
    Running,
    #[error(transparent)]
    Certificate(#[from] CaError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("the peer's server stopped")]
    Serve(#[source] tonic::transport::Error),
}

/// Passed to the caller once the peer is listening.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ready {
    pub address: SocketAddr,
}

/// Runs the peer until `shutdown`. Returns [`ClientError::SessionExpired`] if the session ends first.
pub async fn run(
    session: Session,
    options: PeerOptions,
    shutdown: Shutdown,
    ready: impl FnOnce(Ready),
) -> Result<(), PeerError> {
    let cache = session.peer_cache().ok_or(ClientError::Stopped)?;
    let dir = cache.dir().to_owned();
    let failed = |source| PeerError::Folder { path: dir.clone(), source };
    let cache = Arc::new(cache);
    let _serving = lock_cache(&cache).await.map_err(failed)?.ok_or(PeerError::Running)?;
    // Apply the size limit before other commands check the cache's free space.
    cache.tidy(options.cache_bytes, SystemTime::now()).map_err(failed)?;

    let files = peer_certificate_into(&dir.join("tls"), &session.certificate())?;
    let certificate = read_certificates(&files.certificate)?.swap_remove(0).to_vec();
    let tls = LiveTls::load(files, ClientAuth::None)?;
    let listener = match TcpListener::bind(options.listen).await {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            TcpListener::bind(SocketAddr::new(options.listen.ip(), 0)).await
        }
        listener => listener,
    };
    let listen_failed = |source| PeerError::Listen { address: options.listen, source };
    let listener = listener.map_err(listen_failed)?;
    let address = listener.local_addr().map_err(listen_failed)?;

    let tasks = shutdown.child();
    let lending = Lending::open(&session, &options).map_err(failed)?;
    let peer_id = Hash::of("coffer/v1/peer", &certificate);
    let clock = Arc::new(Clock::default());
    let sessions = Arc::new(Sessions::valid_for(SESSION_CONFIRMATION_TTL));
    let audience =
        Audience { cluster: session.cluster(), proofs: ClusterId::from_bytes(*peer_id.as_bytes()) };
    let keys = Arc::new(DescriptorKeys(session.clone()));
    let present = Arc::clone(&clock);
    let authorizer =
        Authorizer::new(audience, keys, Arc::clone(&sessions), move || present.present());
    let chunks = PeerChunks {
        authorizer,
        caches: std::iter::once(Arc::clone(&cache)).chain(lending.cache()).collect(),
        only: options.hidden.then(|| session.principal()),
        limit: RateLimit::new(options.upload_bytes_per_second),
        reading: Arc::new(tokio::sync::Semaphore::new(serve::READS_MAX)),
    };
    let service = ChunkServiceServer::new(chunks).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let limits = ServerLimits {
        connections_max: 256,
        connections_per_address_max: 16,
        handshakes_max: 8,
        requests_per_connection_max: 16,
        drain_timeout: DRAIN_TIMEOUT,
        ..ServerLimits::standard()
    };
    let server = GrpcServer::new(tls, limits).serve(listener, Routes::new(service), tasks.token());

    let (state, cache_state) = watch::channel(CacheState::default());
    tasks.spawn("cache", tidy(Arc::clone(&cache), options.cache_bytes, state, tasks.clone()));
    tasks.spawn("served sessions", watch_sessions(session.clone(), sessions, tasks.clone()));
    let lent = lending.run(session.clone(), &tasks);
    let heartbeat =
        Heartbeat { session, options, certificate, address, clock, cache: cache_state, lent };
    ready(Ready { address });
    let result = tokio::select! {
        result = heartbeat.run(tasks.clone()) => result.map_err(PeerError::from),
        server = server => server.map_err(PeerError::Serve),
    };
    tasks.cancel();
    if let Err(error) = tasks.drain(DRAIN_TIMEOUT).await {
        tracing::debug!(%error, "some work did not end in time");
    }
    result
}

async fn lock_cache(cache: &ChunkCache) -> io::Result<Option<coffer_client::Serving>> {
    for _ in 0..LOCK_ATTEMPTS {
        if let Some(serving) = cache.serve()? {
            return Ok(Some(serving));
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
    Ok(None)
}

/// Periodically scans the cache, evicts chunks over the limit and publishes its contents.
async fn tidy(
    cache: Arc<ChunkCache>,
    limit: u64,
    state: watch::Sender<CacheState>,
    shutdown: Shutdown,
) {
    loop {
        let scanned = Arc::clone(&cache);
        let tidied =
            tokio::task::spawn_blocking(move || scanned.tidy(limit, SystemTime::now())).await;
        match tidied {
            Ok(Ok(found)) => {
                state.send_if_modified(|known| {
                    let has_changed = *known != found;
                    *known = found;
                    has_changed
                });
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot scan the local chunk cache")
            }
            Err(_) => return,
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(EVICTION_INTERVAL) => {}
        }
    }
}
