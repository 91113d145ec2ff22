//! How the engine reaches a cluster: everything can go through a gateway, and chunks also straight to the
//! storage nodes, behind the same trait.
//!
//! A transport carries messages and knows nothing about them. It bounds every call in time and repeats
//! those whose failure may pass; it may do so because every call of the sealed API can be repeated.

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
mod direct;
mod gateway;
mod peers;
pub(crate) mod pinning;
mod repeat;
mod servers;
mod unreached;

pub use addresses::own_network;
pub use cluster::{ChunkRoute, ClusterTransport};
pub use gateway::{GatewayTransport, with_proof};
pub use peers::{PeerEvents, PeersTransport};
pub use repeat::Repeats;
pub use unreached::{way_out, when_waiting};

/// What a call comes to.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Status>>;

/// Declares a trait method that forwards to `self.delegate()`. Without one, it answers as a release that lacks the RPC.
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

/// The sealed API of a cluster.
pub trait Transport: Send + Sync + 'static {
    unary_rpcs!([directory, login, cluster, admin, audit, peers], declare_rpc);

    /// The transport that handles the unary RPCs that this one does not implement.
    fn delegate(&self) -> Option<&dyn Transport> {
        None
    }
    /// Makes a call whose answer a member signs. A transport without it stands for a cluster that does not sign.
    fn ask<'a>(
        &'a self,
        _: Option<&'a Credentials>,
        _: Method,
        _: pb::AskRequest,
    ) -> Answer<'a, pb::AskResponse> {
        unimplemented()
    }
    /// Has the next calls use a new connection, to another gateway if there is one.
    fn change_gateway(&self) {}
    /// Stores chunks; `ids` are theirs, in the same order.
    fn put_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        ids: &'a [ChunkId],
        request: pb::PutChunksRequest,
    ) -> Answer<'a, pb::PutChunksResponse>;
    /// Reads chunks.
    fn get_chunks<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::GetChunksRequest,
    ) -> Answer<'a, pb::GetChunksResponse>;
    /// Extends the promise for chunks.
    fn renew_receipts<'a>(
        &'a self,
        session: &'a Credentials,
        request: pb::RenewReceiptsRequest,
    ) -> Answer<'a, pb::RenewReceiptsResponse>;
    /// Something that came as a chunk is not the chunk: from now on that is to be found out where another
    /// holder can be asked.
    fn doubt(&self) {}
    /// This machine's clock, in Unix milliseconds. A simulated cluster supplies its own.
    fn local_ms(&self) -> u64 {
        crate::types::clock::own_ms()
    }
    /// Waits, not for long, for copies that are still on their way behind the caller's back.
    fn settle(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Looks which storage nodes are within reach; none where chunks go through a gateway only, or where it is
    /// not known.
    fn reach(&self) -> BoxFuture<'_, Option<Reach>> {
        Box::pin(std::future::ready(None))
    }
    /// By which ways chunks went so far.
    fn ways(&self) -> Ways {
        Ways::default()
    }
    /// The calls about people's machines.
    fn peers(&self) -> Option<&dyn PeersTransport> {
        None
    }
    /// Whether chunks may come from people's machines.
    fn takes_from_peers(&self) -> bool {
        false
    }
}

/// Whether an `Ask` is a check at one member. It is not repeated: the next round does that.
pub fn is_single_attempt(method: Method, request: &pb::AskRequest) -> bool {
    method == Method::Check && request.member.is_some()
}

/// A simulated cluster answers as a release without the call does.
fn unimplemented<'a, T: Send + 'a>() -> Answer<'a, T> {
    Box::pin(std::future::ready(Err(Status::unimplemented(""))))
}

/// Which storage nodes are within reach of this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Nodes that take calls of clients.
    pub open: usize,
    /// Those of them that were reached, and proved to be who they are.
    pub reached: usize,
}

/// What went which way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ways {
    /// Straight to the storage nodes.
    pub direct: Traffic,
    /// Through a gateway.
    pub gateway: Traffic,
    /// Calls among the latter that had been tried at the storage nodes before.
    pub fallen_back: u64,
    /// From people's machines.
    pub peers: Traffic,
}

/// Calls, and bytes of chunks in them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Calls that were answered.
    pub calls: u64,
    /// Bytes of chunks that were stored or read; a chunk counts once, whatever its copies.
    pub bytes: u64,
}

/// A proof is made anew when it is this old: well before its 60 seconds are over.
const PROOF_AGE_MAX: Duration = Duration::from_secs(30);

/// What a session proves itself with: its key, and the certificate that vouches for it.
pub struct Credentials {
    cluster: ClusterId,
    certificate: CertificateHash,
    key: SessionKey,
    /// By whom they are for.
    latest: Mutex<HashMap<ClusterId, (SystemTime, Vec<u8>)>>,
}

impl Credentials {
    /// The credentials of a session.
    pub fn new(cluster: ClusterId, certificate: CertificateHash, key: SessionKey) -> Self {
        Self { cluster, certificate, key, latest: Mutex::default() }
    }

    /// The value of the session header, at most half a minute old.
    pub fn proof(&self) -> Vec<u8> {
        self.proof_for(self.cluster)
    }

    /// The same for one peer, which can show it to nobody else: its id stands in the place of the cluster's.
    pub fn proof_for(&self, audience: ClusterId) -> Vec<u8> {
        let mut latest = self.latest.lock();
        // The monotonic clock stands still during a suspend.
        latest.retain(|_, (made, _)| made.elapsed().is_ok_and(|age| age < PROOF_AGE_MAX));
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

    /// The session's certificate.
    pub fn certificate(&self) -> CertificateHash {
        self.certificate
    }

    /// Takes the session's key out.
    pub(crate) fn into_key(self) -> SessionKey {
        self.key
    }

    /// The session's key.
    pub(crate) fn key(&self) -> &SessionKey {
        &self.key
    }
}
