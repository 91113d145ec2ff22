//! The client's connection to a cluster. All calls can go through a gateway, and chunk calls also directly to the
//! storage nodes, behind one trait.
//!
//! A transport does not interpret messages. It applies a timeout to every call and retries transient failures, which is
//! safe because every call of the encrypted API is idempotent.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use coffer_crypto::sign::SessionKey;
use coffer_model::answer::Method;
use coffer_model::id::{ChunkId, ClusterId};
use coffer_model::session::{CertificateHash, PROOF_MS_MAX, SessionProof};
use coffer_model::signing::Signer;
use coffer_proto::{unary_rpcs, v1 as pb};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tonic::Status;

mod addresses;
mod cluster;
mod diagnostics;
mod direct;
mod gateway;
mod peers;
pub(crate) mod pinning;
mod retry;
mod servers;

pub use addresses::is_private_network;
pub use cluster::{ChunkRoute, ClusterTransport};
pub use diagnostics::{on_waiting, tls_advice};
pub use gateway::{GatewayTransport, with_proof};
pub use peers::{PeerEvents, PeersTransport};
pub use retry::RetryPolicy;

pub type Answer<'a, T> = BoxFuture<'a, Result<T, Status>>;

/// Declares a trait method that forwards to `self.delegate()`, or returns `UNIMPLEMENTED` if there is no delegate.
macro_rules! declare_rpc {
    ($service:ident, $method:ident($request:ident) -> $response:ident, $auth:ident, $retry:ident) => {
        fn $method<'a>(
            &'a self,
            session: Option<&'a Credentials>,
            request: pb::$request,
        ) -> Answer<'a, pb::$response> {
            match self.delegate() {
                Some(delegate) => delegate.$method(session, request),
                None => unimplemented(),
            }
        }
    };
}

/// The end-to-end encrypted API of a cluster.
pub trait Transport: Send + Sync + 'static {
    unary_rpcs!([directory, login, cluster, admin, audit, peers], declare_rpc);

    /// The transport that handles the unary RPCs that this one does not implement.
    fn delegate(&self) -> Option<&dyn Transport> {
        None
    }
    /// Makes a call with a signed answer. The default behaves like a cluster that does not sign.
    fn ask<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        _: Method,
        _: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        unimplemented()
    }
    /// Makes subsequent calls use a new connection, to another gateway if there is one.
    fn change_gateway(&self) {}
    /// Stores chunks. `ids` are their IDs, in the same order.
    fn put_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        ids: &'a [ChunkId],
        request: pb::PutChunksRequest,
    ) -> Answer<'a, pb::PutChunksResponse>;
    fn get_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::GetChunksRequest,
    ) -> Answer<'a, pb::GetChunksResponse>;
    /// Renews the storage receipts of chunks.
    fn renew_receipts<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::RenewReceiptsRequest,
    ) -> Answer<'a, pb::RenewReceiptsResponse>;
    /// Signals that a corrupt chunk was received. From then on the transport verifies chunks itself, so that it can try
    /// another replica.
    fn doubt(&self) {}
    /// This machine's clock, in Unix milliseconds. A simulated cluster supplies its own.
    fn local_ms(&self) -> u64 {
        crate::types::clock::wall_clock_ms()
    }
    /// Waits briefly for replica writes that continue in the background.
    fn settle(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Probes which storage nodes are reachable. Returns `None` if that is unknown, or if chunks use only the gateway.
    fn reach(&self) -> BoxFuture<'_, Option<Reach>> {
        Box::pin(std::future::ready(None))
    }
    /// Chunk traffic so far, by route.
    fn ways(&self) -> RouteStats {
        RouteStats::default()
    }
    /// The peer RPCs, if this transport supports them.
    fn peers(&self) -> Option<&dyn PeersTransport> {
        None
    }
    /// Whether chunks may be downloaded from peers.
    fn takes_from_peers(&self) -> bool {
        false
    }
}

/// Whether an `Ask` is a cross-check at one member. It is not retried, because the next round repeats it.
pub fn is_single_attempt(method: Method, request: &pb::AskRequest) -> bool {
    method == Method::Check && request.member.is_some()
}

fn unimplemented<'a, T: Send + 'a>() -> Answer<'a, T> {
    Box::pin(std::future::ready(Err(Status::unimplemented(""))))
}

/// How many storage nodes are reachable from this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Nodes that accept client connections.
    pub open: usize,
    /// Nodes that were reached and authenticated.
    pub reached: usize,
}

/// Chunk traffic by route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteStats {
    /// Directly to or from the storage nodes.
    pub direct: Traffic,
    /// Through a gateway.
    pub gateway: Traffic,
    /// Gateway calls that were fallbacks after a failed direct attempt.
    pub fallbacks: u64,
    /// Downloaded from peers.
    pub peers: Traffic,
}

/// Call and byte counters of one route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Successful calls.
    pub calls: u64,
    /// Chunk bytes stored or read. Each chunk counts once, regardless of its replicas.
    pub bytes: u64,
}

/// A cached proof is replaced at this age, well before it expires after 60 seconds.
const PROOF_AGE_MAX: Duration = Duration::from_secs(30);

/// A session's signing key and certificate, from which it creates proofs for authentication.
pub struct Credentials {
    cluster: ClusterId,
    certificate: CertificateHash,
    key: SessionKey,
    /// Cached proofs with their creation time, by audience.
    latest: Mutex<HashMap<ClusterId, (SystemTime, Vec<u8>)>>,
}

impl Credentials {
    pub fn new(cluster: ClusterId, certificate: CertificateHash, key: SessionKey) -> Self {
        Self { cluster, certificate, key, latest: Mutex::default() }
    }

    /// The value of the session header, at most half a minute old.
    pub fn proof(&self) -> Vec<u8> {
        self.proof_for(self.cluster)
    }

    /// A proof for one peer. Its ID replaces the cluster ID as the audience, so the peer cannot replay the proof
    /// elsewhere.
    pub fn proof_for(&self, audience: ClusterId) -> Vec<u8> {
        let mut latest = self.latest.lock();
        // Uses the wall clock, because the monotonic clock stops during a suspend.
        latest
            .retain(|_, (created_at, _)| created_at.elapsed().is_ok_and(|age| age < PROOF_AGE_MAX));
        if let Some((_, proof)) = latest.get(&audience) {
            return proof.clone();
        }
        let now_ms = coffer_service::clock::now_ms();
        let proof = SessionProof {
            audience,
            certificate: self.certificate,
            key: self.key.public_key(),
            expires_unix_ms: now_ms.saturating_add(PROOF_MS_MAX),
        }
        .sign(&self.key);
        latest.insert(audience, (SystemTime::now(), proof.clone()));
        proof
    }

    pub fn certificate(&self) -> CertificateHash {
        self.certificate
    }

    pub(crate) fn into_key(self) -> SessionKey {
        self.key
    }

    pub(crate) fn key(&self) -> &SessionKey {
        &self.key
    }
}
