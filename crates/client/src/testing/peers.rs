//! Fake peers, including faulty and malicious ones, and the in-memory cluster's peer RPCs.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coffer_metadata_core::query;
use coffer_model::encoding::decode;
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, InodeId};
use coffer_model::session::{CertificateHash, PROOF_HEADER, SessionProof};
use coffer_model::signing::Signature;
use coffer_proto::v1 as pb;
use coffer_proto::v1::chunk_service_server::{ChunkService, ChunkServiceServer};
use coffer_service::grpc::server::{GrpcServer, ServerLimits};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::tls::peer_certificate::peer_certificate_into;
use coffer_service::tls::{ClientAuth, LiveTls, read_certificates};
use futures_util::StreamExt;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::testing::{FakeCluster, ready};
use crate::transport::{Answer, Credentials, PeerEvents, PeersTransport};
use crate::util::rate_limit::RateLimit;

/// The peer state that the cluster reports.
#[derive(Default)]
pub(crate) struct KnownPeers {
    /// The ID of the caller's own peer.
    pub(crate) own: Option<Hash>,
    /// Peers that are reported to hold every file.
    pub(crate) sources: Vec<pb::Source>,
    /// Users who were notified of a message.
    pub(crate) notified: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerBehaviour {
    /// Serves the requested chunks.
    Honest,
    /// Returns wrong bytes of the right length.
    Corrupt,
    /// Takes more than a second per chunk.
    Slow,
    /// Rejects most calls, as under a low upload limit.
    Overloaded,
    /// Fails its first call, as if the metadata members were unavailable.
    Pauses,
    /// Never responds.
    Stalls,
    /// Has no chunks.
    Empty,
    /// Rejects every call.
    Rejects,
    /// Shuts down after serving `after` chunks.
    Leaves { after: u64 },
}

/// A peer that serves chunks on loopback.
pub(crate) struct FakePeer {
    pub(crate) source: pb::Source,
    served: Arc<AtomicU64>,
    _serving: DropGuard,
}

struct FakeChunkService {
    /// The cluster's chunks at the time the peer started.
    chunks: BTreeMap<ChunkId, Bytes>,
    behaviour: PeerBehaviour,
    limit: RateLimit,
    id: Hash,
    served: Arc<AtomicU64>,
    stop: CancellationToken,
}

impl FakePeer {
    pub(crate) async fn start(
        cluster: &Arc<FakeCluster>,
        dir: &Path,
        behaviour: PeerBehaviour,
    ) -> Self {
        let files =
            peer_certificate_into(dir, &CertificateHash::from_hash(Hash::from_bytes([1; 32])))
                .unwrap();
        let certificate = read_certificates(&files.certificate).unwrap().swap_remove(0).to_vec();
        let id = Hash::of("coffer/v1/peer", &certificate);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (served, stop) = (Arc::new(AtomicU64::new(0)), CancellationToken::new());
        let service = FakeChunkService {
            chunks: cluster.state().chunks.clone(),
            behaviour,
            limit: RateLimit::new(1),
            id,
            served: Arc::clone(&served),
            stop: stop.clone(),
        };
        let service = ChunkServiceServer::new(service)
            .max_encoding_message_size(coffer_proto::MESSAGE_BYTES_MAX);
        let server = GrpcServer::new(
            LiveTls::load(files, ClientAuth::None).unwrap(),
            ServerLimits::standard(),
        );
        tokio::spawn(server.serve(listener, Routes::new(service), stop.clone()));
        let source = pb::Source { certificate: certificate.into(), addresses: vec![address] };
        Self { source, served, _serving: stop.drop_guard() }
    }

    pub(crate) fn served(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }
}

#[tonic::async_trait]
impl ChunkService for FakeChunkService {
    async fn put_chunks(
        &self,
        _: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        panic!("a peer is never given chunks");
    }

    async fn get_chunks(
        &self,
        request: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        let proof = request.metadata().get_bin(PROOF_HEADER).unwrap().to_bytes().unwrap();
        let (bytes, _): (Vec<u8>, Signature) = decode("proof", &proof).unwrap();
        let session_proof: SessionProof = decode("proof", &bytes).unwrap();
        assert_eq!(
            session_proof.audience.as_bytes(),
            self.id.as_bytes(),
            "the proof must be for this peer"
        );
        let [chunk_id] = &request.get_ref().chunk_ids[..] else { panic!("one chunk in a call") };
        let id = ChunkId::try_from(&chunk_id[..]).unwrap();
        let chunk = self.chunks.get(&id).cloned().unwrap_or_default();
        let data = match self.behaviour {
            PeerBehaviour::Overloaded if !self.limit.wait_at_most(1, Duration::ZERO).await => {
                return Err(Status::resource_exhausted("enough for now"));
            }
            PeerBehaviour::Pauses if self.limit.wait_at_most(3600, Duration::ZERO).await => {
                return Err(status(Code::Unavailable, Reason::NoQuorum, "no member answers", &[]));
            }
            PeerBehaviour::Honest | PeerBehaviour::Overloaded | PeerBehaviour::Pauses => chunk,
            PeerBehaviour::Slow => {
                tokio::time::sleep(Duration::from_millis(1200)).await;
                chunk
            }
            PeerBehaviour::Corrupt => Bytes::from(vec![7; chunk.len()]),
            PeerBehaviour::Stalls => std::future::pending().await,
            PeerBehaviour::Empty => Bytes::new(),
            PeerBehaviour::Rejects => return Err(Status::permission_denied("not for you")),
            PeerBehaviour::Leaves { after } if self.served.load(Ordering::Relaxed) >= after => {
                self.stop.cancel();
                tokio::time::sleep(Duration::from_secs(60)).await;
                Bytes::new()
            }
            PeerBehaviour::Leaves { .. } => chunk,
        };
        self.served.fetch_add(u64::from(!data.is_empty()), Ordering::Relaxed);
        let fetched = vec![pb::Fetched { chunk_id: chunk_id.clone(), data }];
        Ok(Response::new(pb::GetChunksResponse { fetched }))
    }

    async fn renew_receipts(
        &self,
        _: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        panic!("a peer signs no receipts");
    }
}

impl PeersTransport for FakeCluster {
    fn is_on_loopback(&self) -> bool {
        true
    }

    fn watch_peers<'a>(
        &'a self,
        _: &'a Credentials,
        _: pb::WatchPeersRequest,
    ) -> Answer<'a, PeerEvents> {
        ready(Ok(futures_util::stream::empty().boxed()))
    }
}

impl FakeCluster {
    pub(super) fn sources_now(&self, request: pb::FindSourcesRequest) -> pb::FindSourcesResponse {
        self.count_call("find_sources");
        let tables = &self.state().tables;
        let known = self.known_peers.lock();
        let all_source_indices: Vec<u32> = (0..).take(known.sources.len()).collect();
        let file = |file: pb::VersionOfFile| pb::SourcesOfFile {
            whole: all_source_indices.clone(),
            fetching: Vec::new(),
            downloads: query::downloads(tables, &InodeId::try_from(&file.inode[..]).unwrap())
                .unwrap(),
        };
        pb::FindSourcesResponse {
            own: known.own.map(|own| own.as_bytes().to_vec()).unwrap_or_default().into(),
            sources: known.sources.clone(),
            files: request.files.into_iter().map(file).collect(),
        }
    }
}
