//! Raw calls to the end-to-end encrypted API: invalid requests that the gateway and the other servers reject.

use std::sync::Arc;

use bytes::Bytes;
use coffer_chaos::Cluster;
use coffer_crypto::sign::SessionKey;
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::encoding::decode;
use coffer_model::id::ClusterId;
use coffer_model::session::{CertificateHash, PROOF_HEADER, SessionProof};
use coffer_model::signing::Signer;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_proto::{CHUNKS_PER_CALL, MESSAGE_BYTES_MAX, RENEWALS_PER_CALL, v1 as pb};
use coffer_service::clock::now_ms;
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect_lazy};
use coffer_service::grpc::status::reason_of;
use coffer_service::tls::client_config_without_certificate;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

pub(crate) fn channel(cluster: &Cluster, address: &str) -> Channel {
    channel_to(&cluster.authority(), address, "127.0.0.1")
}

pub(crate) fn channel_to(ca: &std::path::Path, address: &str, name: &str) -> Channel {
    let ca = std::fs::read(ca).unwrap();
    let ca = CertificateDer::from_pem_slice(&ca).unwrap();
    let tls = Arc::new(client_config_without_certificate(&[ca]).unwrap());
    connect_lazy(address, name, tls, &ChannelOptions::standard()).unwrap()
}

pub(crate) fn with_proof<M>(message: M, proof: &[u8]) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin(PROOF_HEADER, MetadataValue::from_bytes(proof));
    request
}

fn reason(status: &Status) -> String {
    reason_of(status).map_or_else(|| format!("none: {status:?}"), |reason| reason.code)
}

pub(crate) async fn cluster_id(channel: &Channel) -> ClusterId {
    let mut client = ClusterServiceClient::new(channel.clone());
    let signed =
        client.get_descriptor(pb::GetDescriptorRequest::default()).await.unwrap().into_inner();
    let first: SignedDescriptor = decode("descriptor", &signed.descriptor).unwrap();
    first.verify_first(None).unwrap().0
}

/// A session proof signed by an uncertified key.
pub(crate) fn proof(key: &SessionKey, audience: ClusterId, expires_unix_ms: u64) -> Vec<u8> {
    let certificate = CertificateHash::from_hash(coffer_model::hash::payload_hash(b"nobody's"));
    let public_key = key.public_key();
    SessionProof { audience, certificate, key: public_key, expires_unix_ms }.sign(key)
}

#[test]
fn gateway_rejects_invalid_requests() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let id = cluster_id(&channel).await;
        let key = SessionKey::generate();
        let unknown_proof = proof(&key, id, now_ms() + 50_000);

        // Invalid session proofs.
        let other_cluster = ClusterId::from_bytes([1; 32]);
        let (bytes, _): (Vec<u8>, [u8; 64]) = decode("proof", &unknown_proof).unwrap();
        let forged = coffer_model::encoding::encode(&(bytes, [7u8; 64]));
        let rows = [
            ("rubbish", vec![1, 2, 3], "SESSION_PROOF_INVALID"),
            ("forged", forged, "SESSION_PROOF_INVALID"),
            ("expired", proof(&key, id, now_ms() - 300_000), "SESSION_PROOF_EXPIRED"),
            ("an hour slow", proof(&key, id, now_ms() - 3_600_000), "SESSION_PROOF_EXPIRED"),
            ("an hour fast", proof(&key, id, now_ms() + 3_600_000), "SESSION_PROOF_EXPIRED"),
            (
                "of another cluster",
                proof(&key, other_cluster, now_ms() + 50_000),
                "SESSION_PROOF_INVALID",
            ),
            ("of a session nobody opened", unknown_proof.clone(), "SESSION_CLOSED"),
        ];
        let mut directory = DirectoryServiceClient::new(channel.clone());
        for (case, proof, expected) in rows {
            let request = with_proof(
                pb::IssueWriteTicketRequest { inode: Bytes::from_static(&[1; 16]), bytes: 1 },
                &proof,
            );
            let rejected = directory.issue_write_ticket(request).await.unwrap_err();
            assert_eq!(
                (rejected.code(), reason(&rejected).as_str()),
                (Code::Unauthenticated, expected),
                "{case}"
            );
        }
        let without_proof = Request::new(pb::IssueWriteTicketRequest {
            inode: Bytes::from_static(&[1; 16]),
            bytes: 1,
        });
        let rejected = directory.issue_write_ticket(without_proof).await.unwrap_err();
        assert_eq!(reason(&rejected), "SESSION_PROOF_INVALID");

        // Oversized requests and invalid chunk IDs.
        let mut chunks = ChunkServiceClient::new(channel.clone())
            .max_encoding_message_size(4 * MESSAGE_BYTES_MAX);
        let put = |chunks: Vec<Bytes>| {
            with_proof(
                pb::PutChunksRequest { ticket: Bytes::new(), chunks, layout_version: 0 },
                &unknown_proof,
            )
        };
        let rejected =
            chunks.put_chunks(put(vec![Bytes::from(vec![0; 2 * MESSAGE_BYTES_MAX])])).await;
        assert_eq!(rejected.unwrap_err().code(), Code::OutOfRange);
        let rejected =
            chunks.put_chunks(put(vec![Bytes::from(vec![0; 5 << 20])])).await.unwrap_err();
        assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected:?}");
        let rejected = chunks.put_chunks(put(vec![Bytes::new(); CHUNKS_PER_CALL + 1])).await;
        assert_eq!(reason(&rejected.unwrap_err()), "TOO_MANY_CHUNKS");
        let get = |ids: Vec<Bytes>| {
            with_proof(
                pb::GetChunksRequest { ticket: Bytes::new(), chunk_ids: ids },
                &unknown_proof,
            )
        };
        let rejected = chunks.get_chunks(get(vec![Bytes::from_static(b"short")])).await;
        assert_eq!(reason(&rejected.unwrap_err()), "CHUNK_ID_INVALID");
        let ids = vec![Bytes::from_static(&[0; 32]); RENEWALS_PER_CALL + 1];
        let renew = pb::RenewReceiptsRequest { ticket: Bytes::new(), chunk_ids: ids };
        let rejected = chunks.renew_receipts(with_proof(renew, &unknown_proof)).await;
        assert_eq!(reason(&rejected.unwrap_err()), "TOO_MANY_CHUNKS");
        // An invalid ticket, which reaches a real storage node.
        let rejected =
            chunks.get_chunks(get(vec![Bytes::from_static(&[0; 32])])).await.unwrap_err();
        assert!(reason(&rejected).contains("TICKET"), "{rejected:?}");

        // An invalid submission.
        let submission = Bytes::from(vec![7; 1000]);
        let rejected = directory.submit(Request::new(pb::SubmitRequest { submission })).await;
        assert_eq!(reason(&rejected.unwrap_err()), "BUNDLE_REJECTED");

        // The gateway still works.
        assert_eq!(cluster_id(&channel).await, id);
    });
    cluster.coffer("alice", &["register", "alice"]).unwrap();
}

#[test]
fn internal_ports_require_client_certificate() {
    let cluster = Cluster::start().unwrap();
    let status: serde_json::Value =
        serde_json::from_str(&cluster.coffer("alice", &["status", "--json"]).unwrap()).unwrap();
    let address = |server: &serde_json::Value| server["address"].as_str().unwrap().to_owned();
    let member = address(&status["members"][0]);
    let node = address(&status["nodes"][0]);
    let client_address = status["nodes"][0]["client_address"].as_str().unwrap().to_owned();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        // Without a client certificate, neither server completes the TLS handshake.
        let mut client = ClusterServiceClient::new(channel(&cluster, &member));
        let rejected = client.get_status(pb::GetStatusRequest {}).await.unwrap_err();
        let is_broken = |rejected: &Status| std::error::Error::source(rejected).is_some();
        assert!(is_broken(&rejected), "expected a connection error: {rejected:?}");
        let get = async |address: &str| {
            let ids = vec![Bytes::from_static(&[0; 32])];
            let get = pb::GetChunksRequest { ticket: Bytes::new(), chunk_ids: ids };
            let mut client = ChunkServiceClient::new(channel(&cluster, address));
            client.get_chunks(get).await.unwrap_err()
        };
        let rejected = get(&node).await;
        assert!(is_broken(&rejected), "expected a connection error: {rejected:?}");
        // A storage node's client port requires a ticket.
        let rejected = get(&client_address).await;
        assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected:?}");
        // Internal ports also reject plaintext connections.
        for address in [member, node] {
            let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
            let rejected = match endpoint.unwrap().connect().await {
                Ok(plain) => {
                    let mut client = ClusterServiceClient::new(plain);
                    client.get_status(pb::GetStatusRequest {}).await.unwrap_err().to_string()
                }
                Err(error) => error.to_string(),
            };
            assert!(!rejected.is_empty());
        }
    });
}
