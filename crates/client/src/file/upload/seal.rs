//! Sealing the slots of one write.

use std::sync::Arc;

use coffer_crypto::chunk::{ChunkContext, seal_chunk, sealed_len};
use coffer_crypto::padding::{Padding, padded_len};
use coffer_crypto::plaintext::Plaintext;
use coffer_model::chunk::{ChunkClass, Redundancy};
use coffer_model::id::{ClusterId, InodeId, WriteId};
use coffer_model::manifest::SlotChunk;

use crate::chunk::transfer::Sealed;
use crate::file::input::is_zero;
use crate::metadata::inode::FileKeys;
use crate::metadata::verify::Vault;
use crate::types::error::ClientError;

/// What it takes to seal the slots of one write.
pub(crate) struct Seal {
    pub(crate) cluster: ClusterId,
    pub(crate) inode: InodeId,
    pub(crate) key: Arc<FileKeys>,
    pub(crate) write: WriteId,
    pub(crate) class: ChunkClass,
    /// The vault the file lies in.
    pub(crate) vault: Arc<Vault>,
}

impl Seal {
    /// Seals a slot; nothing if it is all zeros. A slot that is not full is the last one, and padded.
    pub(crate) fn slot(
        &self,
        slot: u64,
        bytes: Vec<u8>,
    ) -> Result<Option<(Sealed, SlotChunk)>, ClientError> {
        if is_zero(&bytes) {
            return Ok(None);
        }
        let mut bytes = bytes;
        if self.vault.padding() == Padding::Bucket {
            bytes.resize(padded_len(bytes.len(), class_bytes(self.class)), 0);
        }
        let plaintext = Plaintext::from(bytes);
        let context =
            ChunkContext { cluster: self.cluster, inode: self.inode, write: self.write, slot };
        let sealed = seal_chunk(self.key.latest(), &context, &plaintext)?;
        let entry = SlotChunk {
            chunk: sealed.id(),
            length: u32::try_from(sealed.bytes().len()).unwrap_or(u32::MAX),
            write: self.write,
            generation: self.key.generation(),
            scheme: Redundancy::Replicas,
        };
        debug_assert_eq!(sealed.bytes().len(), sealed_len(plaintext.len()));
        Ok(Some((sealed.into(), entry)))
    }
}

pub(crate) fn class_bytes(class: ChunkClass) -> usize {
    usize::try_from(class.bytes()).unwrap_or(usize::MAX)
}
