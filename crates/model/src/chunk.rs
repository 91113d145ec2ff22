//! Encrypted chunks. The ID is the hash of the ciphertext, so anyone can verify a chunk without a key.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::id::ChunkId;

/// How many plaintext bytes one slot of a file covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum ChunkClass {
    /// 64 KiB, for files with random writes.
    Small = 0,
    /// 1 MiB: the default.
    Large = 1,
}

impl ChunkClass {
    /// Plaintext bytes of a full slot.
    pub const fn bytes(self) -> u64 {
        match self {
            Self::Small => 64 * 1024,
            Self::Large => 1024 * 1024,
        }
    }
}

/// Maximum size of an encrypted chunk: 24 bytes of salt, 32 of commitment, and 64 full frames of 16 KiB plus an empty
/// one, each with a 16-byte tag.
pub const SEALED_BYTES_MAX: usize = 56 + 64 * (16_384 + 16) + 16;

/// Why bytes are not a valid chunk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    #[error("chunk {expected} does not match its id: the bytes are those of {found}")]
    Mismatch {
        expected: ChunkId,
        /// The hash of the bytes received.
        found: ChunkId,
    },
    #[error("a sealed chunk has at most {SEALED_BYTES_MAX} bytes, this one {0}")]
    TooLarge(usize),
}

/// Ciphertext with its chunk ID. Every constructor hashes the bytes, so the two always match.
#[derive(Clone, PartialEq, Eq)]
pub struct SealedChunk<B> {
    id: ChunkId,
    bytes: B,
}

impl<B: AsRef<[u8]>> SealedChunk<B> {
    /// Computes the ID of `bytes`.
    pub fn hash(bytes: B) -> Result<Self, ChunkError> {
        let length = bytes.as_ref().len();
        if length > SEALED_BYTES_MAX {
            return Err(ChunkError::TooLarge(length));
        }
        let id = ChunkId::from_bytes(*blake3::hash(bytes.as_ref()).as_bytes());
        Ok(Self { id, bytes })
    }

    /// Verifies that `bytes` hash to `id`.
    pub fn check(id: ChunkId, bytes: B) -> Result<Self, ChunkError> {
        let chunk = Self::hash(bytes)?;
        if chunk.id != id {
            return Err(ChunkError::Mismatch { expected: id, found: chunk.id });
        }
        Ok(chunk)
    }

    pub fn id(&self) -> ChunkId {
        self.id
    }

    pub fn bytes(&self) -> &B {
        &self.bytes
    }

    pub fn into_bytes(self) -> B {
        self.bytes
    }
}

/// A chunk's redundancy scheme. Only replication is implemented.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, BorshSerialize, BorshDeserialize,
)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum Redundancy {
    /// Every node of the partition holds the whole chunk.
    Replicas = 0,
}

/// A storage node's key for one shard of a chunk under one scheme. A replica is shard 0 of scheme 0; only the scheme
/// implies that it is the whole chunk.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct ShardKey {
    pub chunk: ChunkId,
    pub scheme: Redundancy,
    /// The shard's index within the scheme.
    pub shard: u8,
}

impl ShardKey {
    pub const fn replica(chunk: ChunkId) -> Self {
        Self { chunk, scheme: Redundancy::Replicas, shard: 0 }
    }
}
