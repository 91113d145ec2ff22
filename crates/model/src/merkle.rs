//! RFC 6962 Merkle trees over SHA-256, used for the log, the ops of a bundle and the receipts of a flush.
//!
//! Leaves and interior nodes are hashed with different prefixes (0x00, 0x01). A proof must have exactly the length that
//! its tree requires, and proofs about an empty tree are rejected.

use borsh::{BorshDeserialize, BorshSerialize};
use sha2::{Digest, Sha256};

/// A node hash of a Merkle tree.
pub type TreeHash = [u8; 32];

/// A Merkle proof failed to verify.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the Merkle proof does not lead to the root")]
pub struct BadProof;

/// The hash of one leaf's content.
pub fn leaf_hash(content: &[u8]) -> TreeHash {
    let mut hasher = Sha256::new();
    hasher.update([0u8]);
    hasher.update(content);
    hasher.finalize().into()
}

fn node_hash(left: &TreeHash, right: &TreeHash) -> TreeHash {
    let mut hasher = Sha256::new();
    hasher.update([1u8]);
    hasher.update(left);
    hasher.update(right);
    hasher.finalize().into()
}

/// The largest power of two that is smaller than `size`, for `size` of two or more.
const fn split(size: usize) -> usize {
    1 << (usize::BITS - 1 - (size - 1).leading_zeros())
}

/// The root over leaf hashes. An empty tree's root is the hash of the empty string.
pub fn root(leaves: &[TreeHash]) -> TreeHash {
    match leaves {
        [] => Sha256::digest(b"").into(),
        [leaf] => *leaf,
        _ => {
            let (left, right) = leaves.split_at(split(leaves.len()));
            node_hash(&root(left), &root(right))
        }
    }
}

/// A Merkle tree with a precomputed root and inclusion paths.
#[derive(Debug, Clone)]
pub struct Tree {
    root: TreeHash,
    paths: Vec<Vec<TreeHash>>,
}

impl Tree {
    /// Builds the tree over leaf hashes, with the path of every leaf.
    pub fn new(leaves: &[TreeHash]) -> Self {
        let mut paths = vec![Vec::new(); leaves.len()];
        let root = Self::build(leaves, &mut paths);
        Self { root, paths }
    }

    fn build(leaves: &[TreeHash], paths: &mut [Vec<TreeHash>]) -> TreeHash {
        if leaves.len() < 2 {
            return root(leaves);
        }
        let middle = split(leaves.len());
        let (left_leaves, right_leaves) = leaves.split_at(middle);
        let (left_paths, right_paths) = paths.split_at_mut(middle);
        let left = Self::build(left_leaves, left_paths);
        let right = Self::build(right_leaves, right_paths);
        for path in left_paths {
            path.push(right);
        }
        for path in right_paths {
            path.push(left);
        }
        node_hash(&left, &right)
    }

    pub fn root(&self) -> TreeHash {
        self.root
    }

    /// The inclusion path of leaf `index`, from the leaf upwards.
    pub fn path(&self, index: usize) -> Option<&[TreeHash]> {
        self.paths.get(index).map(Vec::as_slice)
    }
}

/// Checks that `leaf` is leaf `index` of the tree of `size` leaves with this `root`
/// (RFC 9162, section 2.1.3.2).
pub fn verify_inclusion(
    index: u64,
    size: u64,
    leaf: &TreeHash,
    path: &[TreeHash],
    root: &TreeHash,
) -> Result<(), BadProof> {
    if index >= size {
        return Err(BadProof);
    }
    let (mut position, mut last) = (index, size - 1);
    let mut hash = *leaf;
    for sibling in path {
        if last == 0 {
            return Err(BadProof);
        }
        if position & 1 == 1 || position == last {
            hash = node_hash(sibling, &hash);
            while position & 1 == 0 && position != 0 {
                position >>= 1;
                last >>= 1;
            }
        } else {
            hash = node_hash(&hash, sibling);
        }
        position >>= 1;
        last >>= 1;
    }
    if last == 0 && hash == *root { Ok(()) } else { Err(BadProof) }
}

/// Checks that the tree of `old_size` leaves is a prefix of the tree of `new_size` (RFC 9162, section 2.1.4.2). Rejects
/// an empty old tree.
pub fn verify_consistency(
    old_size: u64,
    new_size: u64,
    old_root: &TreeHash,
    new_root: &TreeHash,
    proof: &[TreeHash],
) -> Result<(), BadProof> {
    if old_size == 0 || old_size > new_size {
        return Err(BadProof);
    }
    if old_size == new_size {
        return if proof.is_empty() && old_root == new_root { Ok(()) } else { Err(BadProof) };
    }
    let (first, rest) = if old_size.is_power_of_two() {
        (*old_root, proof)
    } else {
        let (first, rest) = proof.split_first().ok_or(BadProof)?;
        (*first, rest)
    };
    let (mut old_position, mut new_position) = (old_size - 1, new_size - 1);
    while old_position & 1 == 1 {
        old_position >>= 1;
        new_position >>= 1;
    }
    let (mut old_hash, mut new_hash) = (first, first);
    for sibling in rest {
        if new_position == 0 {
            return Err(BadProof);
        }
        if old_position & 1 == 1 || old_position == new_position {
            old_hash = node_hash(sibling, &old_hash);
            new_hash = node_hash(sibling, &new_hash);
            while old_position & 1 == 0 && old_position != 0 {
                old_position >>= 1;
                new_position >>= 1;
            }
        } else {
            new_hash = node_hash(&new_hash, sibling);
        }
        old_position >>= 1;
        new_position >>= 1;
    }
    if new_position == 0 && old_hash == *old_root && new_hash == *new_root {
        Ok(())
    } else {
        Err(BadProof)
    }
}

/// A Merkle tree that is too large for memory, accessed through the roots of its complete subtrees.
pub trait Subtrees {
    type Error;

    /// The root over the `2^height` leaves that start at leaf `index << height`.
    fn subtree(&self, height: u32, index: u64) -> Result<TreeHash, Self::Error>;

    /// Computes [`Self::subtree`] from its two halves.
    fn join_halves(&self, height: u32, index: u64) -> Result<TreeHash, Self::Error> {
        let left = self.subtree(height - 1, 2 * index)?;
        Ok(node_hash(&left, &self.subtree(height - 1, 2 * index + 1)?))
    }

    /// The root over the first `size` leaves.
    fn root_at(&self, size: u64) -> Result<TreeHash, Self::Error> {
        if size == 0 { Ok(root(&[])) } else { range_root(self, 0, size) }
    }

    /// The proof for [`verify_consistency`] (RFC 9162, section 2.1.4.1). It is empty unless `0 < old < new`.
    fn consistency(&self, old: u64, new: u64) -> Result<Vec<TreeHash>, Self::Error> {
        let (mut from, mut to, mut proof) = (0, new, Vec::new());
        if old == 0 || old >= new {
            return Ok(proof);
        }
        while to != old {
            let middle = from + (1 << (to - from - 1).ilog2());
            if old <= middle {
                proof.push(range_root(self, middle, to)?);
                to = middle;
            } else {
                proof.push(range_root(self, from, middle)?);
                from = middle;
            }
        }
        if from > 0 {
            proof.push(range_root(self, from, to)?);
        }
        proof.reverse();
        Ok(proof)
    }
}

/// The root of the node that covers the leaves `from..to`.
fn range_root<T: Subtrees + ?Sized>(tree: &T, from: u64, to: u64) -> Result<TreeHash, T::Error> {
    let height = (to - from).ilog2();
    let (left, middle) = (tree.subtree(height, from >> height)?, from + (1 << height));
    Ok(if middle == to { left } else { node_hash(&left, &range_root(tree, middle, to)?) })
}

impl Subtrees for [TreeHash] {
    type Error = BadProof;

    fn subtree(&self, height: u32, index: u64) -> Result<TreeHash, BadProof> {
        let index = usize::try_from(index).map_err(|_| BadProof)?;
        self.chunks_exact(1 << height).nth(index).map(root).ok_or(BadProof)
    }
}

/// The right edge of a growing tree, which suffices to append leaves and compute the root. `peaks` are the roots of its
/// complete subtrees, largest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
pub struct Frontier {
    size: u64,
    peaks: Vec<TreeHash>,
}

impl Frontier {
    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn append(&mut self, leaf: TreeHash) {
        self.append_with(leaf, |_, _, _| {});
    }

    /// Appends one leaf, and calls `completed` with the height, index and root of each subtree that it completes.
    pub fn append_with(&mut self, leaf: TreeHash, mut completed: impl FnMut(u32, u64, &TreeHash)) {
        let (mut hash, mut height) = (leaf, 0);
        let mut carry = self.size;
        while carry & 1 == 1 {
            let left = self.peaks.pop().expect("a set bit of the size stands for a peak");
            hash = node_hash(&left, &hash);
            (carry, height) = (carry >> 1, height + 1);
            completed(height, carry, &hash);
        }
        self.peaks.push(hash);
        self.size += 1;
    }

    pub fn root(&self) -> TreeHash {
        let mut peaks = self.peaks.iter().rev();
        let Some(last) = peaks.next() else { return root(&[]) };
        peaks.fold(*last, |right, left| node_hash(left, &right))
    }
}

#[cfg(test)]
mod tests;
