//! Receipts: a storage node's signed promise that it has stored a shard durably and will keep it until a given log
//! time. One signature per flush covers the Merkle root of all its shards.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::chunk::ShardKey;
use crate::encoding::{Malformed, decode, encode};
use crate::id::{ClusterId, NodeId};
use crate::merkle::{TreeHash, leaf_hash, verify_inclusion};
use crate::signing::{Domain, PublicKey, Signature, Signer};
use crate::time::LogTime;

/// Maximum number of shards under one signature.
pub const RECEIPT_LEAVES_MAX: usize = 4096;

/// A shard that a node has stored in a flush, and how long the node promises to keep it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Held {
    pub shard: ShardKey,
    /// The ciphertext length in bytes.
    pub length: u32,
    /// The node keeps the shard until this time, even if no commit references it.
    pub keep_until: LogTime,
}

/// What a node signs once per flush.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Flush {
    pub node: NodeId,
    /// The Merkle root over the encoded [`Held`] records of the flush.
    pub root: TreeHash,
    /// The number of records.
    pub size: u64,
}

/// The proof that one shard is in a signed flush.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Receipt {
    /// The shard and its expiry.
    pub held: Held,
    /// The index of the shard's leaf in the flush's Merkle tree.
    pub index: u64,
    /// The path from the leaf to the root.
    pub path: Vec<TreeHash>,
    pub flush: Flush,
    /// The node's signature over the flush.
    pub signature: Signature,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiptError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the receipt does not prove that a storage node of this cluster holds the chunk")]
    Forged,
}

impl Flush {
    /// Signs the flush with the node's identity.
    pub fn sign(&self, cluster: &ClusterId, node: &impl Signer) -> Signature {
        node.sign(Domain::Receipt, cluster, &encode(self))
    }
}

impl Held {
    /// The hash of this shard's leaf in its flush.
    pub fn leaf(&self) -> TreeHash {
        leaf_hash(&encode(self))
    }
}

impl Receipt {
    /// Decodes and verifies a receipt. `node_key` looks up a storage node's key in the descriptor.
    pub fn verify(
        bytes: &[u8],
        cluster: &ClusterId,
        node_key: impl Fn(NodeId) -> Option<PublicKey>,
    ) -> Result<Self, ReceiptError> {
        let receipt: Self = decode("receipt", bytes)?;
        let key = node_key(receipt.flush.node).ok_or(ReceiptError::Forged)?;
        let flush = &receipt.flush;
        verify_inclusion(
            receipt.index,
            flush.size,
            &receipt.held.leaf(),
            &receipt.path,
            &flush.root,
        )
        .map_err(|_| ReceiptError::Forged)?;
        key.verify(Domain::Receipt, cluster, &encode(flush), &receipt.signature)
            .map_err(|_| ReceiptError::Forged)?;
        Ok(receipt)
    }
}
