//! Encrypts the slots of one write.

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

/// The keys and context needed to encrypt the slots of one write.
pub(crate) struct SlotEncryptor {
    pub(crate) cluster: ClusterId,
    pub(crate) inode: InodeId,
    pub(crate) key: Arc<FileKeys>,
    pub(crate) write: WriteId,
    pub(crate) class: ChunkClass,
    /// The share or home that contains the file.
    pub(crate) vault: Arc<Vault>,
}

impl SlotEncryptor {
    /// Encrypts a slot, or returns `None` if it is all zeros. A partial slot is the last one, and is padded.
    pub(crate) fn slot(
        &self,
        slot: u64,
        bytes: Vec<u8>,
    ) -> Result<Option<(Sealed, SlotChunk)>, ClientError> {
        self.slot_replacing(slot, bytes, None)
    }

    /// Like [`Self::slot`], but returns the `previous` chunk if the bytes are unchanged and it uses the current key.
    pub(crate) fn slot_replacing(
        &self,
        slot: u64,
        mut bytes: Vec<u8>,
        previous: Option<SlotChunk>,
    ) -> Result<Option<(Sealed, SlotChunk)>, ClientError> {
        if is_zero(&bytes) {
            return Ok(None);
        }
        if self.vault.padding() == Padding::Bucket {
            bytes.resize(padded_len(bytes.len(), class_bytes(self.class)), 0);
        }
        let plaintext = Plaintext::from(bytes);
        let (length, generation) = (sealed_len(plaintext.len()), self.key.generation());
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        let seal = |write: WriteId| {
            let context = ChunkContext { cluster: self.cluster, inode: self.inode, write, slot };
            seal_chunk(self.key.latest(), &context, &plaintext)
        };
        if let Some(previous) =
            previous.filter(|it| (it.length, it.generation) == (length, generation))
        {
            let sealed = seal(previous.write)?;
            if sealed.id() == previous.chunk {
                return Ok(Some((sealed.into(), previous)));
            }
        }
        let sealed = seal(self.write)?;
        debug_assert_eq!(u32::try_from(sealed.bytes().len()), Ok(length));
        let (chunk, write, scheme) = (sealed.id(), self.write, Redundancy::Replicas);
        Ok(Some((sealed.into(), SlotChunk { chunk, length, write, generation, scheme })))
    }
}

pub(crate) fn class_bytes(class: ChunkClass) -> usize {
    usize::try_from(class.bytes()).unwrap_or(usize::MAX)
}
