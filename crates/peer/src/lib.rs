//! A user's machine that takes part: it says that it is online, gives sealed chunks to people who may read them, and keeps whole
//! copies of folders where its user lends disk space. It holds no chunk that its user may not read, takes none from others, and
//! signs no receipts.
//!
//! What it checks before it gives a chunk is what a storage node checks (`coffer_tickets`), with a session proof that is good for
//! this machine only, and a metadata member's word on the session that is never older than two seconds.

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
use coffer_service::tls::ca::OneBoxError;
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

/// The port where nothing else is asked for. One that is taken is no obstacle: the cluster tells callers which it is.
pub const PORT: u16 = 7427;
/// How long requests that are under way at the end may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How often another process may hold the folder when this one begins: commands look whether somebody serves it.
const LOCK_ATTEMPTS: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// For how long a member's word on a session counts.
const BELIEVED_FOR: Duration = Duration::from_secs(2);
/// How often the cache is looked through.
const TIDY_EVERY: Duration = Duration::from_secs(5);

/// What a machine does for others.
#[derive(Clone, Debug)]
pub struct PeerOptions {
    /// What its user calls it.
    pub device: String,
    /// Where it is reached; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Whether everybody may see it who is logged in.
    pub visible: bool,
    /// Whether it is seen by its own user only, and serves nobody else.
    pub hidden: bool,
    /// How many bytes of chunks it keeps.
    pub cache_bytes: u64,
    /// How many bytes a second it gives at most; 0: as many as it can.
    pub upload_bytes_per_second: u64,
    /// The same for copies that it fetches.
    pub download_bytes_per_second: u64,
    /// How much room it lends, and for which folders.
    pub lend: Option<(u64, Vec<RemotePath>)>,
}

/// Why a machine cannot take part.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot use {}", path.display())]
    Folder {
        /// The folder.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    #[error("a peer is already running for this user")]
    Running,
    #[error(transparent)]
    Certificate(#[from] OneBoxError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot listen on {address}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    #[error("the peer's server stopped")]
    Serve(#[source] tonic::transport::Error),
}

/// A machine that is ready, and where it is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ready {
    /// The port.
    pub address: SocketAddr,
}

/// Takes part until `shutdown`, or until the session ends, which gives [`ClientError::SessionExpired`].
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
    let _serving = serve_alone(&cache).await.map_err(failed)?.ok_or(PeerError::Running)?;
    // Before commands look how much room there is.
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

    let work = shutdown.child();
    let lending = Lending::open(&session, &options).map_err(failed)?;
    let peer_id = Hash::of("coffer/v1/peer", &certificate);
    let clock = Arc::new(Clock::default());
    let sessions = Arc::new(Sessions::believed_for(BELIEVED_FOR));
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
    let served = GrpcServer::new(tls, limits).serve(listener, Routes::new(service), work.token());

    let (state, known) = watch::channel(CacheState::default());
    work.spawn("cache", tidy(Arc::clone(&cache), options.cache_bytes, state, work.clone()));
    work.spawn("served sessions", watch_sessions(session.clone(), sessions, work.clone()));
    let lent = lending.run(session.clone(), &work);
    let heartbeat = Heartbeat { session, options, certificate, address, clock, cache: known, lent };
    ready(Ready { address });
    let ended = tokio::select! {
        ended = heartbeat.run(work.clone()) => ended.map_err(PeerError::from),
        served = served => served.map_err(PeerError::Serve),
    };
    work.cancel();
    if let Err(error) = work.drain(DRAIN_TIMEOUT).await {
        tracing::debug!(%error, "some work did not end in time");
    }
    ended
}

async fn serve_alone(cache: &ChunkCache) -> io::Result<Option<coffer_client::Serving>> {
    for _ in 0..LOCK_ATTEMPTS {
        if let Some(serving) = cache.serve()? {
            return Ok(Some(serving));
        }
        tokio::time::sleep(LOCK_PAUSE).await;
    }
    Ok(None)
}

/// Looks through the cache again and again, makes room, and says what is there.
async fn tidy(
    cache: Arc<ChunkCache>,
    limit: u64,
    state: watch::Sender<CacheState>,
    shutdown: Shutdown,
) {
    loop {
        let looked = Arc::clone(&cache);
        let tidied =
            tokio::task::spawn_blocking(move || looked.tidy(limit, SystemTime::now())).await;
        match tidied {
            Ok(Ok(found)) => {
                state.send_if_modified(|known| {
                    let is_news = *known != found;
                    *known = found;
                    is_news
                });
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot scan the local chunk cache")
            }
            Err(_) => return,
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(TIDY_EVERY) => {}
        }
    }
}
