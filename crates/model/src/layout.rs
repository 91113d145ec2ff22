//! Chunk placement. The chunk ID space is divided into partitions, and a versioned table maps each to an ordered list
//! of storage nodes. Locations are computed, never stored.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::encoding::{Malformed, decode, encode};
use crate::id::{ChunkId, ClusterId, NodeId};
use crate::signing::{Domain, PublicKey, Signature, Signer};

/// The default number of partition bits: 4,096 partitions.
pub const PARTITION_BITS: u8 = 12;
/// The replication factor.
pub const REPLICAS: u8 = 3;
/// The write quorum: replicas that must be durable before a write is acknowledged.
pub const REPLICAS_DURABLE: usize = 2;

/// Maximum number of node replacements in a signed layout. Beyond it, an administrator must sign a new layout.
pub const REPLACEMENTS_MAX: usize = 256;

/// A range of the chunk ID space.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, BorshSerialize, BorshDeserialize,
)]
pub struct Partition(u16);

impl Partition {
    pub const fn from_number(number: u16) -> Self {
        Self(number)
    }

    pub const fn number(self) -> u16 {
        self.0
    }

    /// The partition of a chunk: the first `bits` bits of its id.
    pub fn of(chunk: &ChunkId, bits: u8) -> Self {
        let [first, second, ..] = *chunk.as_bytes();
        Self(u16::from_be_bytes([first, second]) >> (16 - bits))
    }
}

/// Maps each partition to an ordered list of storage nodes.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Layout {
    version: u64,
    partition_bits: u8,
    replicas: u8,
    nodes: Vec<NodeId>,
    /// `replicas` indices into `nodes` for each partition.
    table: Vec<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the layout is not signed by an administrator of this cluster")]
    Signature,
    #[error("inconsistent layout: {0}")]
    Inconsistent(&'static str),
    #[error("the layout replaces storage node {0}, but no descriptor does")]
    NotReplaced(NodeId),
}

/// The wire form of a layout: the bytes that an administrator signed, and the node replacements since. An empty list is
/// omitted from the encoding.
struct SignedLayout {
    bytes: Vec<u8>,
    signature: Signature,
    replaced: Vec<(NodeId, NodeId)>,
}

impl SignedLayout {
    fn decode(signed: &[u8]) -> Result<Self, LayoutError> {
        if let Ok((bytes, signature)) = decode("layout", signed) {
            return Ok(Self { bytes, signature, replaced: Vec::new() });
        }
        let (bytes, signature, replaced): (_, _, Vec<_>) = decode("layout", signed)?;
        if replaced.is_empty() || replaced.len() > REPLACEMENTS_MAX {
            return Err(LayoutError::Inconsistent("it carries no replacements, or too many"));
        }
        Ok(Self { bytes, signature, replaced })
    }

    fn encode(&self) -> Vec<u8> {
        if self.replaced.is_empty() {
            encode(&(&self.bytes, &self.signature))
        } else {
            encode(&(&self.bytes, &self.signature, &self.replaced))
        }
    }

    fn is_signed_by(&self, cluster: &ClusterId, administrators: &[PublicKey]) -> bool {
        let signed =
            |key: &PublicKey| key.verify(Domain::Layout, cluster, &self.bytes, &self.signature);
        administrators.iter().any(|key| signed(key).is_ok())
    }

    /// Decodes the layout and applies the replacements.
    fn layout(&self) -> Result<Layout, LayoutError> {
        let mut layout: Layout = decode("layout", &self.bytes)?;
        layout.check()?;
        for (lost, new) in &self.replaced {
            layout.replace(*lost, *new)?;
        }
        Ok(layout)
    }
}

impl Layout {
    /// Builds a layout from a table of `replicas` node indices for each of 2^`partition_bits` partitions.
    pub fn new(
        version: u64,
        partition_bits: u8,
        replicas: u8,
        nodes: Vec<NodeId>,
        table: Vec<u16>,
    ) -> Result<Self, LayoutError> {
        let layout = Self { version, partition_bits, replicas, nodes, table };
        layout.check()?;
        Ok(layout)
    }

    fn check(&self) -> Result<(), LayoutError> {
        if !(10..=16).contains(&self.partition_bits) {
            return Err(LayoutError::Inconsistent("partition bits are 10 to 16"));
        }
        if self.replicas == 0 || usize::from(self.replicas) > self.nodes.len() {
            return Err(LayoutError::Inconsistent("more replicas than nodes"));
        }
        let replicas = usize::from(self.replicas);
        if self.table.len() != replicas << self.partition_bits {
            return Err(LayoutError::Inconsistent("the table has the wrong length"));
        }
        for row in self.table.chunks_exact(replicas) {
            for (position, node) in row.iter().enumerate() {
                if usize::from(*node) >= self.nodes.len() || row[..position].contains(node) {
                    return Err(LayoutError::Inconsistent(
                        "a partition names a node twice or none",
                    ));
                }
            }
        }
        Ok(())
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// The number of leading chunk ID bits that select the partition.
    pub fn partition_bits(&self) -> u8 {
        self.partition_bits
    }

    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The nodes of one partition, in order; none if there is no such partition.
    pub fn holders(&self, partition: Partition) -> impl Iterator<Item = NodeId> + '_ {
        let replicas = usize::from(self.replicas);
        let start = usize::from(partition.number()) * replicas;
        let row = self.table.get(start..start + replicas).unwrap_or_default();
        row.iter().map(|index| self.nodes[usize::from(*index)])
    }

    /// The nodes that hold `chunk`, in order.
    pub fn nodes_of(&self, chunk: &ChunkId) -> impl Iterator<Item = NodeId> + '_ {
        self.holders(Partition::of(chunk, self.partition_bits))
    }

    /// The nodes that hold any partition, ascending.
    pub fn all_holders(&self) -> BTreeSet<NodeId> {
        let mut is_used = vec![false; self.nodes.len()];
        for index in &self.table {
            is_used[usize::from(*index)] = true;
        }
        self.nodes
            .iter()
            .zip(is_used)
            .filter_map(|(node, is_used)| is_used.then_some(*node))
            .collect()
    }

    pub fn partitions(&self) -> impl Iterator<Item = Partition> + use<> {
        (0..1u32 << self.partition_bits)
            .map(|number| Partition(u16::try_from(number).expect("there are at most 2^16")))
    }

    pub fn holds(&self, node: NodeId, partition: Partition) -> bool {
        self.holders(partition).any(|holder| holder == node)
    }

    /// Signs the layout as an administrator.
    pub fn sign(&self, cluster: &ClusterId, administrator: &impl Signer) -> Vec<u8> {
        let bytes = encode(self);
        let signature = administrator.sign(Domain::Layout, cluster, &bytes);
        SignedLayout { bytes, signature, replaced: Vec::new() }.encode()
    }

    /// Replaces `lost` with `new` and increments the version.
    fn replace(&mut self, lost: NodeId, new: NodeId) -> Result<(), LayoutError> {
        let not_replaced = LayoutError::NotReplaced(lost);
        if self.nodes.contains(&new) {
            return Err(not_replaced);
        }
        let position = self.nodes.iter_mut().find(|node| **node == lost).ok_or(not_replaced)?;
        *position = new;
        self.version = self
            .version
            .checked_add(1)
            .ok_or(LayoutError::Inconsistent("there is no version after it"))?;
        Ok(())
    }

    /// Decodes and verifies a signed layout that has no node replacements.
    pub fn verify(
        signed: &[u8],
        cluster: &ClusterId,
        administrators: &[PublicKey],
    ) -> Result<Self, LayoutError> {
        Self::verify_replaced(signed, cluster, administrators, &[])
    }

    /// Decodes and verifies a signed layout. `replaced` lists the node replacements that descriptors authorise (see
    /// [`crate::descriptor::SignedDescriptor::verify_link`]).
    pub fn verify_replaced(
        signed: &[u8],
        cluster: &ClusterId,
        administrators: &[PublicKey],
        replaced: &[(NodeId, NodeId)],
    ) -> Result<Self, LayoutError> {
        let signed = SignedLayout::decode(signed)?;
        if !signed.is_signed_by(cluster, administrators) {
            return Err(LayoutError::Signature);
        }
        if let Some((lost, _)) = signed.replaced.iter().find(|pair| !replaced.contains(*pair)) {
            return Err(LayoutError::NotReplaced(*lost));
        }
        signed.layout()
    }

    /// Whether one of these administrators signed the base layout. Ignores replacements.
    pub fn is_signed_by(signed: &[u8], cluster: &ClusterId, administrators: &[PublicKey]) -> bool {
        SignedLayout::decode(signed).is_ok_and(|it| it.is_signed_by(cluster, administrators))
    }

    /// Appends a node replacement to a signed layout. `None` if `lost` is not in the layout. The caller must check that
    /// a descriptor authorises it.
    pub fn with_replaced(
        signed: &[u8],
        lost: NodeId,
        new: NodeId,
    ) -> Result<Option<Vec<u8>>, LayoutError> {
        let mut signed = SignedLayout::decode(signed)?;
        let mut layout = signed.layout()?;
        if !layout.nodes.contains(&lost) {
            return Ok(None);
        }
        if signed.replaced.len() >= REPLACEMENTS_MAX {
            return Err(LayoutError::Inconsistent("it carries too many replacements"));
        }
        layout.replace(lost, new)?;
        signed.replaced.push((lost, new));
        Ok(Some(signed.encode()))
    }

    /// Decodes a stored layout without checking its signature, which was verified before it was stored. The
    /// administrators may have changed since.
    pub fn decode_trusted(signed: &[u8]) -> Result<Self, LayoutError> {
        SignedLayout::decode(signed)?.layout()
    }
}
