//! Chunk encryption: C2SP chunked encryption with SHA-512 and AES-256-GCM (<https://c2sp.org/chunked-encryption>,
//! "Cobblestone-256"). A Coffer chunk is a C2SP "message", and a frame is a C2SP "chunk".
//!
//! ```text
//! sealed chunk = salt (24) ‖ commitment (32) ‖ frame 0 ‖ frame 1 ‖ … ‖ last frame
//! frame        = AES-256-GCM of 16,384 bytes, the last of fewer (perhaps none) ‖ tag (16)
//! ```
//!
//! The salt is a keyed hash of the context and plaintext, so encryption is deterministic: a retried write produces the
//! same ciphertext, and different plaintext gets different keys. The commitment binds the ciphertext to one key and is
//! checked before decryption.

use borsh::BorshSerialize;
use coffer_model::SUITE;
use coffer_model::chunk::{SEALED_BYTES_MAX, SealedChunk};
use coffer_model::encoding::encode;
use coffer_model::id::{ClusterId, InodeId, WriteId};
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, Zeroizing};

use crate::error::CryptoError;
use crate::gcm::{Gcm, TAG_BYTES};
use crate::keys::{FileKey, Label, expand};
use crate::plaintext::Plaintext;

/// Maximum plaintext size of a chunk: one large slot.
pub const CHUNK_PLAINTEXT_BYTES_MAX: usize = 1 << 20;

const SALT_BYTES: usize = 24;
const COMMITMENT_BYTES: usize = 32;
const HEADER_BYTES: usize = SALT_BYTES + COMMITMENT_BYTES;
const FRAME_BYTES: usize = 16_384;
const SEALED_FRAME_BYTES: usize = FRAME_BYTES + TAG_BYTES;

/// The file position that a chunk's ciphertext is bound to. It excludes the version, so an upload that loses a race
/// need not re-encrypt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize)]
pub struct ChunkContext {
    pub cluster: ClusterId,
    pub inode: InodeId,
    pub write: WriteId,
    /// Index of the slot in the file.
    pub slot: u64,
}

/// The ciphertext size for `length` bytes of plaintext.
pub const fn sealed_len(length: usize) -> usize {
    HEADER_BYTES + length + (length / FRAME_BYTES + 1) * TAG_BYTES
}

/// Encrypts one slot. `plaintext` must already include any padding (see [`crate::padding::padded_len`]).
pub fn seal_chunk(
    key: &FileKey,
    context: &ChunkContext,
    plaintext: &[u8],
) -> Result<SealedChunk<Vec<u8>>, CryptoError> {
    let too_long_error =
        CryptoError::TooLong { what: "a chunk's content", bytes_max: CHUNK_PLAINTEXT_BYTES_MAX };
    if plaintext.len() > CHUNK_PLAINTEXT_BYTES_MAX {
        return Err(too_long_error);
    }
    let context = encode(&(SUITE, context));
    let salt = salt(&key.derive(Label::ChunkSalt), &context, plaintext);
    let sealed = seal_message(&key.derive(Label::Chunk), &context, &salt, plaintext);
    SealedChunk::hash(sealed).map_err(|_| too_long_error)
}

/// Decrypts and authenticates a chunk. Never returns partial plaintext.
pub fn open_chunk<B: AsRef<[u8]>>(
    key: &FileKey,
    context: &ChunkContext,
    chunk: &SealedChunk<B>,
) -> Result<Plaintext, CryptoError> {
    open_message(&key.derive(Label::Chunk), &encode(&(SUITE, context)), chunk.bytes().as_ref())
}

/// A chunk's salt: the first 24 bytes of BLAKE3 under `key` over context (of fixed length) and
/// plaintext.
fn salt(key: &[u8; 32], context: &[u8], plaintext: &[u8]) -> [u8; SALT_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(context);
    hasher.update(plaintext);
    let mut salt = [0u8; SALT_BYTES];
    hasher.finalize_xof().fill(&mut salt);
    hasher.zeroize();
    salt
}

struct MessageKeys {
    cipher_key: Zeroizing<[u8; 32]>,
    nonce: [u8; 12],
    commitment: [u8; COMMITMENT_BYTES],
}

impl MessageKeys {
    fn derive(key: &[u8; 32], context: &[u8], salt: &[u8; SALT_BYTES]) -> Self {
        const SCHEME: &[u8] = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0";
        let mut derived = Zeroizing::new([0u8; 76]);
        expand(key, &[SCHEME, salt, context], derived.as_mut_slice());
        let (cipher_key, rest) = derived.split_first_chunk::<32>().expect("76 bytes begin with 32");
        let (nonce, commitment) = rest.split_first_chunk::<12>().expect("44 bytes begin with 12");
        Self {
            cipher_key: Zeroizing::new(*cipher_key),
            nonce: *nonce,
            commitment: commitment.try_into().expect("32 bytes are left"),
        }
    }

    /// The base nonce XOR the frame's number, big-endian.
    fn nonce(&self, frame: u64) -> [u8; 12] {
        let mut nonce = self.nonce;
        for (byte, counter) in nonce[4..].iter_mut().zip(frame.to_be_bytes()) {
            *byte ^= counter;
        }
        nonce
    }
}

/// Encrypts one C2SP message with the given salt.
pub(crate) fn seal_message(
    key: &[u8; 32],
    context: &[u8],
    salt: &[u8; SALT_BYTES],
    plaintext: &[u8],
) -> Vec<u8> {
    let keys = MessageKeys::derive(key, context, salt);
    let cipher = Gcm::new(&keys.cipher_key, plaintext.len());
    let mut sealed = Vec::with_capacity(sealed_len(plaintext.len()));
    sealed.extend_from_slice(salt);
    sealed.extend_from_slice(&keys.commitment);
    let frames = plaintext.chunks_exact(FRAME_BYTES);
    // The last frame is always short, so a message of full frames ends with an empty one.
    let last = frames.remainder();
    for (frame, content) in (0u64..).zip(frames.chain([last])) {
        let start = sealed.len();
        sealed.extend_from_slice(content);
        let tag = cipher.encrypt(keys.nonce(frame), &mut sealed[start..]);
        sealed.extend_from_slice(&tag);
    }
    sealed
}

/// Decrypts one C2SP message. Never returns partial plaintext.
pub(crate) fn open_message(
    key: &[u8; 32],
    context: &[u8],
    sealed: &[u8],
) -> Result<Plaintext, CryptoError> {
    let (salt, rest) = sealed.split_first_chunk().ok_or(CryptoError::Tampered)?;
    let (commitment, frames) =
        rest.split_first_chunk::<COMMITMENT_BYTES>().ok_or(CryptoError::Tampered)?;
    let keys = MessageKeys::derive(key, context, salt);
    if !bool::from(keys.commitment.ct_eq(commitment)) {
        return Err(CryptoError::Tampered);
    }
    let cipher = Gcm::new(&keys.cipher_key, frames.len());
    let frames = frames.chunks_exact(SEALED_FRAME_BYTES);
    let last = frames.remainder();
    let mut plaintext = Plaintext::with_capacity(frames.len() * FRAME_BYTES + last.len());
    for (frame, content) in (0u64..).zip(frames.chain([last])) {
        let (content, tag) =
            content.split_last_chunk::<TAG_BYTES>().ok_or(CryptoError::Tampered)?;
        cipher.decrypt(keys.nonce(frame), content, tag, plaintext.grow(content.len()))?;
    }
    Ok(plaintext)
}

const _: () = assert!(sealed_len(CHUNK_PLAINTEXT_BYTES_MAX) == SEALED_BYTES_MAX);

#[cfg(test)]
mod tests;
