//! Verifies the session proof of incoming calls.

use coffer_model::id::ClusterId;
use coffer_model::session::{CertificateHash, PROOF_HEADER, SessionProof};
use coffer_service::cache::BoundedCache;
use coffer_service::grpc::status::{Reason, status};
use coffer_service::observe::audit::note;
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Request, Status};

/// Capacity of the cache of verified proofs. A proof is valid for a minute.
const PROOF_CACHE_CAPACITY: usize = 16_384;

/// Verifies session proofs and caches the results.
pub(crate) struct Authenticator {
    cluster: ClusterId,
    verified: BoundedCache<Vec<u8>, Verified>,
}

/// The expiry and session of a verified proof.
#[derive(Clone, Copy)]
struct Verified {
    expires_unix_ms: u64,
    certificate: CertificateHash,
}

impl Authenticator {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self { cluster, verified: BoundedCache::new(PROOF_CACHE_CAPACITY, None) }
    }

    /// Verifies the proof and returns its header value. The members check whether the session is still open.
    pub(crate) fn admit<T>(&self, request: &Request<T>) -> Result<BinaryMetadataValue, Status> {
        let invalid = |message: &str| {
            status(Code::Unauthenticated, Reason::SessionProofInvalid, message, &[])
        };
        let value = request
            .metadata()
            .get_bin(PROOF_HEADER)
            .ok_or_else(|| invalid("this call requires a session; log in first"))?;
        let bytes =
            value.to_bytes().map_err(|_| invalid("the session proof is not valid base64"))?;
        let now = now_unix_ms();
        let cached = self.verified.get(bytes.as_ref()).filter(|it| now < it.expires_unix_ms);
        let verified = match cached {
            Some(verified) => verified,
            None => {
                let proof = SessionProof::verify(&bytes, &self.cluster, now).map_err(|error| {
                    let (text, facts) = (error.to_string(), error.facts());
                    status(Code::Unauthenticated, Reason::from(&error), &text, &facts)
                })?;
                let verified = Verified {
                    expires_unix_ms: proof.expires_unix_ms,
                    certificate: proof.certificate,
                };
                self.verified.insert(bytes.to_vec(), verified);
                verified
            }
        };
        note(request, |subject| subject.session = Some(verified.certificate.as_hash().to_string()));
        Ok(value.clone())
    }
}

fn now_unix_ms() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
