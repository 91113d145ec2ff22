//! Downloads chunks from nearby peers instead of the servers. Every chunk is verified against its ID, and the servers
//! supply whatever peers do not, so a malicious, stalled or departed peer costs time but cannot corrupt data.
//!
//! This module manages peer connections. [`file`] picks the peer for each chunk.

mod division;
mod file;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_model::id::{ChunkId, ClusterId};
use coffer_model::session::PROOF_HEADER;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect};
use coffer_service::grpc::status::reason_of;
use coffer_service::tls::client_config_without_certificate;
use coffer_service::tls::peer_certificate::PEER_SERVER_NAME;
use futures_util::future::select_ok;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

pub(crate) use self::division::PeerId;
pub(crate) use self::file::{FILE_BYTES_MIN, FileSources};
use crate::local::cache::ChunkCache;
use crate::metadata::connection::Connection;
use crate::transport::{Traffic, is_private_network};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after a peer rejects a call because of its upload limit.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(1);
/// Maximum calls in flight to one peer.
const CALLS_PER_PEER: usize = 4;
/// How long an unreachable peer is skipped.
const FAILED_PEER_BACKOFF: Duration = Duration::from_secs(30);
/// Rate limit on connection attempts, so that a malicious source list cannot use clients to scan or flood hosts.
const ATTEMPTS_PER_MINUTE: u32 = 256;
/// Lowest port accepted for a peer. Privileged ports belong to other services.
const PORT_MIN: u16 = 1024;

/// A session's peer connections and traffic counters.
pub(crate) struct PeerPool {
    connection: Arc<Connection>,
    /// The directory of chunks served to peers. `None` if the session writes no local state.
    cache: Option<PathBuf>,
    links: Mutex<HashMap<PeerId, PeerConnection>>,
    /// Peers that returned a corrupt chunk.
    corrupt_peers: Mutex<HashSet<PeerId>>,
    attempts: Mutex<(Option<Instant>, u32)>,
    calls: AtomicU64,
    bytes: AtomicU64,
}

#[derive(Clone)]
enum PeerConnection {
    Open(Peer),
    /// Holds the time of the failure.
    Failed(Instant),
}

/// A connected peer that presented the expected certificate.
#[derive(Clone)]
struct Peer {
    channel: Channel,
    calls: Arc<Semaphore>,
}

/// The outcome of requesting a chunk from a peer.
enum PeerReply {
    Bytes(Bytes),
    NotYet,
    /// The peer is at its concurrency or upload limit.
    Busy,
    /// The peer has stopped serving until it can reach the metadata members again.
    Paused,
    Failed,
}

impl PeerPool {
    pub(crate) fn new(connection: &Arc<Connection>, cache: Option<PathBuf>) -> Self {
        Self {
            connection: Arc::clone(connection),
            cache,
            links: Mutex::default(),
            corrupt_peers: Mutex::default(),
            attempts: Mutex::new((None, 0)),
            calls: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        }
    }

    pub(crate) fn cache_dir(&self) -> Option<PathBuf> {
        self.cache.clone()
    }

    /// The cache of chunks served to peers. `None` if no peer process runs for this user.
    pub(crate) fn cache(&self) -> Option<Arc<ChunkCache>> {
        ChunkCache::if_served(self.cache.clone()?).map(Arc::new)
    }

    /// Total traffic received from peers.
    pub(crate) fn traffic(&self) -> Traffic {
        Traffic {
            calls: self.calls.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }

    /// Requests a chunk from a peer, waiting up to `queue_timeout` for a call permit. The returned bytes are
    /// unverified.
    async fn get(
        &self,
        (id, peer): &(PeerId, Peer),
        ticket: &Bytes,
        chunk: ChunkId,
        queue_timeout: Duration,
    ) -> PeerReply {
        let Ok(Ok(_call)) = timeout(queue_timeout, peer.calls.acquire()).await else {
            return PeerReply::Busy;
        };
        // The connection may have failed while this call waited for its permit.
        if !matches!(self.links.lock().get(id), Some(PeerConnection::Open(_))) {
            return PeerReply::Failed;
        }
        let chunk_ids = vec![Bytes::copy_from_slice(chunk.as_bytes())];
        let mut request = Request::new(pb::GetChunksRequest { ticket: ticket.clone(), chunk_ids });
        let audience = ClusterId::from_bytes(*id.as_bytes());
        let proof =
            MetadataValue::from_bytes(&self.connection.login().credentials.proof_for(audience));
        request.metadata_mut().insert_bin(PROOF_HEADER, proof);
        let mut client = ChunkServiceClient::new(peer.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let response = timeout(CHUNK_TIMEOUT, catch_decode_panic(client.get_chunks(request))).await;
        let fetched = match response {
            Ok(Ok(response)) => response.into_inner().fetched.pop(),
            Ok(Err(error)) if error.code() == Code::ResourceExhausted => {
                sleep(OVERLOAD_PAUSE).await;
                return PeerReply::Busy;
            }
            // A broken connection is `Unavailable` too, but carries no reason code.
            Ok(Err(error)) if error.code() == Code::Unavailable && reason_of(&error).is_some() => {
                return PeerReply::Paused;
            }
            Ok(Err(error)) => {
                if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) {
                    self.avoid(*id);
                }
                let error = error.message();
                tracing::debug!(peer = %id, error, "cannot fetch chunk from peer");
                return PeerReply::Failed;
            }
            Err(_) => {
                self.avoid(*id);
                return PeerReply::Failed;
            }
        };
        match fetched.map(|fetched| fetched.data).filter(|data| !data.is_empty()) {
            None => PeerReply::NotYet,
            Some(data) => {
                self.calls.fetch_add(1, Ordering::Relaxed);
                let bytes = u64::try_from(data.len()).unwrap_or(u64::MAX);
                self.bytes.fetch_add(bytes, Ordering::Relaxed);
                PeerReply::Bytes(data)
            }
        }
    }

    /// Skips a peer for `FAILED_PEER_BACKOFF`.
    fn avoid(&self, id: PeerId) {
        self.links.lock().insert(id, PeerConnection::Failed(Instant::now()));
    }

    /// Connects to the peer with this certificate, or reuses its connection. `None` if it is unreachable.
    async fn connect_peer(&self, id: PeerId, source: &pb::Source) -> Option<Peer> {
        match self.links.lock().get(&id) {
            Some(PeerConnection::Open(peer)) => return Some(peer.clone()),
            Some(PeerConnection::Failed(failed_at))
                if failed_at.elapsed() < FAILED_PEER_BACKOFF =>
            {
                return None;
            }
            _ => {}
        }
        let gateway_is_local =
            self.connection.transport.peers().is_some_and(|peers| peers.is_on_loopback());
        let addresses = source.addresses.iter().take(coffer_proto::ADDRESSES_PER_PEER);
        let addresses = addresses.filter_map(|address| address.parse().ok());
        let addresses: Vec<SocketAddr> = addresses
            .filter(|it| {
                is_allowed_peer_address(*it, gateway_is_local) && self.admit_connection_attempt()
            })
            .collect();
        let certificate = CertificateDer::from(source.certificate.to_vec());
        let tls = Arc::new(client_config_without_certificate(&[certificate]).ok()?);
        let connecting = addresses.into_iter().map(|address| {
            let tls = Arc::clone(&tls);
            Box::pin(async move {
                let options = ChannelOptions {
                    connect_timeout: CONNECT_TIMEOUT,
                    request_timeout: Some(CHUNK_TIMEOUT),
                    ..ChannelOptions::standard()
                };
                connect(&address.to_string(), PEER_SERVER_NAME, tls, &options).await
            })
        });
        let connecting: Vec<_> = connecting.collect();
        let connected = if connecting.is_empty() { None } else { select_ok(connecting).await.ok() };
        let peer = connected
            .map(|(channel, _)| Peer { channel, calls: Arc::new(Semaphore::new(CALLS_PER_PEER)) });
        let link = peer
            .clone()
            .map_or_else(|| PeerConnection::Failed(Instant::now()), PeerConnection::Open);
        self.links.lock().insert(id, link);
        peer
    }

    /// Counts a connection attempt, and returns whether it is within the rate limit.
    fn admit_connection_attempt(&self) -> bool {
        let mut attempts = self.attempts.lock();
        if attempts.0.is_none_or(|began| began.elapsed() > Duration::from_secs(60)) {
            *attempts = (Some(Instant::now()), 0);
        }
        attempts.1 += 1;
        attempts.1 <= ATTEMPTS_PER_MINUTE
    }
}

/// Whether an address is acceptable for a peer. This stops a malicious source list from directing clients to other
/// services or outside their network. Loopback is allowed only if the gateway is local too.
fn is_allowed_peer_address(address: SocketAddr, gateway_is_local: bool) -> bool {
    address.port() >= PORT_MIN
        && is_private_network(address.ip())
        && (gateway_is_local || !address.ip().is_loopback())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn only_local_unprivileged_addresses_are_allowed() {
        for (address, with_remote_gateway, with_local_gateway) in [
            ("192.168.1.7:7427", true, true),
            ("192.168.1.7:22", false, false),
            ("127.0.0.1:7427", false, true),
            ("203.0.113.7:7427", false, false),
            ("169.254.169.254:7427", false, false),
            ("[2001:db8::1]:7427", false, false),
        ] {
            let allowed = [false, true].map(|with_local_gateway| {
                is_allowed_peer_address(address.parse().unwrap(), with_local_gateway)
            });
            assert_eq!(allowed, [with_remote_gateway, with_local_gateway], "{address}");
        }
    }
}
