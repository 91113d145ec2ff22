//! AES-256-GCM without associated data, in two implementations that produce the same bytes. `aes-gcm` is written in Rust and
//! zeroises its keys. AWS-LC is faster, which matters for long messages; `examples/ciphers.rs` measures by how much.

use aes_gcm::aead::AeadInOut as _;
use aes_gcm::aead::inout::InOutBuf;
use aes_gcm::{Aes256Gcm, KeyInit as _};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::error::CryptoError;

pub(crate) const TAG_BYTES: usize = 16;
/// Minimum message size for AWS-LC. Shorter messages have a single frame and use `aes-gcm`.
const BULK_BYTES_MIN: usize = 16 << 10;
const FRAME_WITHIN_LIMIT: &str = "a frame is far shorter than the limit of AES-GCM";

/// The cipher of one message. The caller must give each frame its own nonce.
#[expect(clippy::large_enum_variant, reason = "it lives on the stack, for one message")]
pub(crate) enum Gcm {
    Small(Aes256Gcm),
    Bulk(LessSafeKey),
}

impl Gcm {
    pub(crate) fn new(key: &[u8; 32], message_bytes: usize) -> Self {
        if message_bytes < BULK_BYTES_MIN {
            return Self::Small(Aes256Gcm::new(key.into()));
        }
        Self::Bulk(LessSafeKey::new(
            UnboundKey::new(&AES_256_GCM, key).expect("the key has 32 bytes"),
        ))
    }

    /// Encrypts in place, and returns the tag.
    pub(crate) fn encrypt(&self, nonce: [u8; 12], frame: &mut [u8]) -> [u8; TAG_BYTES] {
        match self {
            Self::Small(cipher) => cipher
                .encrypt_inout_detached(&nonce.into(), &[], frame.into())
                .expect(FRAME_WITHIN_LIMIT)
                .into(),
            Self::Bulk(cipher) => {
                let tag = cipher.seal_in_place_separate_tag(
                    Nonce::assume_unique_for_key(nonce),
                    Aad::empty(),
                    frame,
                );
                tag.expect(FRAME_WITHIN_LIMIT).as_ref().try_into().expect("a tag has 16 bytes")
            }
        }
    }

    /// Decrypts into `plaintext`, which has the length of `ciphertext` and must not be used after a failure.
    pub(crate) fn decrypt(
        &self,
        nonce: [u8; 12],
        ciphertext: &[u8],
        tag: &[u8; TAG_BYTES],
        plaintext: &mut [u8],
    ) -> Result<(), CryptoError> {
        let is_authentic = match self {
            Self::Small(cipher) => InOutBuf::new(ciphertext, plaintext).is_ok_and(|buffer| {
                cipher.decrypt_inout_detached(&nonce.into(), &[], buffer, tag.into()).is_ok()
            }),
            Self::Bulk(cipher) => cipher
                .open_separate_gather(
                    Nonce::assume_unique_for_key(nonce),
                    Aad::empty(),
                    ciphertext,
                    tag,
                    plaintext,
                )
                .is_ok(),
        };
        is_authentic.then_some(()).ok_or(CryptoError::Tampered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn implementations_interoperate_and_reject_wrong_tag() {
        let [small, bulk] = [0, BULK_BYTES_MIN].map(|bytes| Gcm::new(&[1; 32], bytes));
        assert!(matches!((&small, &bulk), (Gcm::Small(_), Gcm::Bulk(_))));
        for length in [0, 1, 16, 4097, BULK_BYTES_MIN] {
            for (writer, reader) in [(&small, &bulk), (&bulk, &small)] {
                let (mut frame, mut plaintext) = (vec![7; length], vec![0; length]);
                let mut tag = writer.encrypt([2; 12], &mut frame);
                assert_eq!(reader.decrypt([2; 12], &frame, &tag, &mut plaintext), Ok(()));
                assert!(plaintext == vec![7; length]);
                tag[15] ^= 1;
                assert_eq!(
                    reader.decrypt([2; 12], &frame, &tag, &mut plaintext),
                    Err(CryptoError::Tampered)
                );
            }
        }
    }
}
