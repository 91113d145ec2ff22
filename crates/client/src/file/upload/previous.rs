//! The chunks of the version that an upload replaces. Encryption is deterministic for a given context, so a slot is unchanged
//! exactly if it encrypts to the same chunk again.

use std::collections::BTreeMap;

use coffer_model::id::InodeId;
use coffer_model::manifest::{self, SlotChunk};
use coffer_model::object::HeadLeaf;
use coffer_model::op::Base;
use coffer_proto::SLOTS_PER_QUERY;

use crate::chunk::manifest::{bad_page, by_hash};
use crate::session::Session;
use crate::types::error::ClientError;

pub(super) struct PreviousChunks {
    inode: InodeId,
    head: HeadLeaf,
    /// The chunks of the most recently loaded range, which ends before `loaded`.
    chunks: BTreeMap<u64, SlotChunk>,
    loaded: u64,
}

impl PreviousChunks {
    /// Returns `None` for a single-slot file: any change replaces its only chunk, so there is little to reuse.
    pub(super) fn of(inode: InodeId, head: &HeadLeaf) -> Option<Self> {
        (head.slots > 1).then(|| Self {
            inode,
            head: head.clone(),
            chunks: BTreeMap::new(),
            loaded: 0,
        })
    }

    /// The base version for the commit, so that unchanged slots are not charged to the quota again.
    pub(super) fn base(&self) -> Base {
        Base::Version(self.head.version)
    }

    /// The chunk in a slot. Slots must be requested in ascending order.
    pub(super) async fn at(
        &mut self,
        session: &Session,
        slot: u64,
    ) -> Result<Option<SlotChunk>, ClientError> {
        let HeadLeaf { version, root, slots, .. } = self.head;
        if (self.loaded..slots).contains(&slot) {
            let (from, to) = (self.loaded, slots.min(self.loaded + SLOTS_PER_QUERY));
            let pages = session.metadata.pages((self.inode, version), from, to).await?.pages;
            let chunks =
                manifest::read(&by_hash(&pages), root, slots, from, to).map_err(bad_page)?;
            (self.chunks, self.loaded) = (chunks.into_iter().collect(), to);
        }
        Ok(self.chunks.remove(&slot))
    }
}
