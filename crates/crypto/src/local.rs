//! Encrypts client state on the local disk, with a key that requires a login.

use zeroize::Zeroizing;

use crate::chunk::{open_message, seal_message};
use crate::error::CryptoError;
use crate::hpke::HpkeSecret;
use crate::plaintext::Plaintext;
use crate::random::random_bytes;

/// Encrypts the client's on-disk record of a user's changes.
pub struct LocalKey(Zeroizing<[u8; 32]>);

impl LocalKey {
    pub fn of(user_secret: &HpkeSecret) -> Self {
        Self(Zeroizing::new(blake3::derive_key(
            "coffer/v1/local/changes",
            user_secret.as_secret_bytes(),
        )))
    }

    pub fn encrypt(&self, plaintext: &[u8]) -> Vec<u8> {
        seal_message(&self.0, &[], &random_bytes(), plaintext)
    }

    pub fn decrypt(&self, ciphertext: &[u8]) -> Result<Plaintext, CryptoError> {
        open_message(&self.0, &[], ciphertext)
    }
}
