//! Secret signing keys: a user's identity, and the short-lived session key that it certifies. [`coffer_model::signing`]
//! verifies the signatures.

use coffer_model::id::ClusterId;
use coffer_model::signing::{Domain, PublicKey, Signature, Signer, signed_bytes};
use ed25519_dalek::{Signer as _, SigningKey};
use zeroize::Zeroizing;

use crate::random::random_bytes;

/// A user's identity key (Ed25519). It is only ever stored in an encrypted keyring.
pub struct IdentityKey(SigningKey);

/// A session's key (Ed25519).
pub struct SessionKey(SigningKey);

impl IdentityKey {
    pub fn generate() -> Self {
        Self::from_seed(&Zeroizing::new(random_bytes()))
    }

    pub(crate) fn from_seed(seed: &[u8; 32]) -> Self {
        Self(SigningKey::from_bytes(seed))
    }

    pub(crate) fn as_seed(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }
}

impl SessionKey {
    pub fn generate() -> Self {
        Self(SigningKey::from_bytes(&Zeroizing::new(random_bytes())))
    }

    /// The raw secret. Only for the local session file.
    pub fn to_secret_bytes(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(self.0.to_bytes())
    }

    pub fn from_secret_bytes(bytes: &Zeroizing<[u8; 32]>) -> Self {
        Self(SigningKey::from_bytes(bytes))
    }
}

impl Signer for IdentityKey {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

impl Signer for SessionKey {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_binds_domain_cluster_and_message() {
        let (cluster, other_cluster) =
            (ClusterId::from_bytes([1; 32]), ClusterId::from_bytes([2; 32]));
        let (identity, session) = (IdentityKey::generate(), SessionKey::generate());
        let signature = identity.sign(Domain::Session, &cluster, b"certificate");
        let key = identity.public_key();
        key.verify(Domain::Session, &cluster, b"certificate", &signature).unwrap();
        assert!(key.verify(Domain::Bundle, &cluster, b"certificate", &signature).is_err());
        assert!(key.verify(Domain::Session, &other_cluster, b"certificate", &signature).is_err());
        assert!(key.verify(Domain::Session, &cluster, b"other", &signature).is_err());
        let session_public_key = session.public_key();
        assert!(
            session_public_key
                .verify(Domain::Session, &cluster, b"certificate", &signature)
                .is_err()
        );

        let restored = SessionKey::from_secret_bytes(&session.to_secret_bytes());
        assert_eq!(restored.public_key(), session_public_key);
        session_public_key
            .verify(Domain::Bundle, &cluster, b"x", &restored.sign(Domain::Bundle, &cluster, b"x"))
            .unwrap();
    }
}
