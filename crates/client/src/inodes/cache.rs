//! The decrypted slots of one version. Sequential reads start a read-ahead that doubles up to a bound.

use std::collections::BTreeMap;
use std::sync::Arc;

use coffer_crypto::plaintext::Plaintext;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::AbortOnDropHandle;

use crate::file::reader::{Content, Range};
use crate::inodes::budget::MemoryBudget;
use crate::session::Session;
use crate::types::error::ClientError;

/// The kernel's own read-ahead reorders requests, so a jump of this size still counts as sequential.
const JUMP_BYTES_MAX: u64 = 1 << 20;
const READ_AHEAD_BYTES_MAX: u64 = 12 << 20;
const FILE_BYTES_MAX: u64 = 16 << 20;

enum Fetch {
    Running(AbortOnDropHandle<Result<Option<Plaintext>, ClientError>>),
    /// None for a hole.
    Done(Option<Plaintext>),
}

pub(super) struct SlotCache {
    pub(super) content: Arc<Content>,
    range: Option<Arc<Range>>,
    /// Slots without a memory permit are evicted at the next seek.
    slots: BTreeMap<u64, (Fetch, Option<OwnedSemaphorePermit>)>,
    position: Option<u64>,
    ahead_bytes: u64,
}

impl SlotCache {
    pub(super) fn new(content: Content) -> Self {
        let (content, slots) = (Arc::new(content), BTreeMap::new());
        Self { content, range: None, slots, position: None, ahead_bytes: 0 }
    }

    /// The bytes of a slot; none for a hole.
    pub(super) async fn get(
        &mut self,
        session: &Session,
        budget: &MemoryBudget,
        slot: u64,
    ) -> Result<&[u8], ClientError> {
        if self.content.inline.is_some() {
            return Ok(self.content.inline.as_deref().unwrap_or_default());
        }
        if self.position != Some(slot) || !self.slots.contains_key(&slot) {
            self.seek(session, budget, slot).await?;
        }
        if let Some((Fetch::Running(task), _)) = self.slots.get_mut(&slot) {
            let fetched = task.await.unwrap_or(Err(ClientError::Stopped));
            let permit = self.slots.remove(&slot).and_then(|(_, permit)| permit);
            match fetched {
                Ok(plaintext) => self.slots.insert(slot, (Fetch::Done(plaintext), permit)),
                Err(error) => {
                    // Discard the read-ahead, which has probably failed too, so that later reads retry.
                    self.slots.clear();
                    return Err(error);
                }
            };
        }
        Ok(match self.slots.get(&slot) {
            Some((Fetch::Done(Some(plaintext)), _)) => plaintext,
            _ => &[],
        })
    }

    /// Starts fetching a slot and those ahead of it, and evicts the most distant ones.
    async fn seek(
        &mut self,
        session: &Session,
        budget: &MemoryBudget,
        slot: u64,
    ) -> Result<(), ClientError> {
        let class = self.content.head.class.bytes();
        let previous = self.position.replace(slot);
        if previous.unwrap_or(0).abs_diff(slot) * class > JUMP_BYTES_MAX {
            self.ahead_bytes = 0;
        } else if previous < Some(slot) {
            self.ahead_bytes = (self.ahead_bytes * 2).clamp(class, READ_AHEAD_BYTES_MAX);
        }
        self.slots.retain(|number, (_, permit)| permit.is_some() || *number == slot);
        let range = match self.range.take().filter(|range| range.contains(slot)) {
            Some(range) => range,
            None => session.range(&self.content, slot).await?,
        };
        for number in (slot..=slot + self.ahead_bytes / class).take_while(|it| range.contains(*it))
        {
            if self.slots.contains_key(&number) {
                continue;
            }
            let permit = budget.try_cache(class);
            if permit.is_none() && number > slot {
                break;
            }
            let (session, content, range) =
                (session.clone(), Arc::clone(&self.content), Arc::clone(&range));
            let task = tokio::spawn(async move { session.read_slot(content, range, number).await });
            self.slots.insert(number, (Fetch::Running(AbortOnDropHandle::new(task)), permit));
        }
        self.range = Some(range);
        while self.slots.len() as u64 * class > FILE_BYTES_MAX {
            match self.slots.first_key_value() {
                Some((first, _)) if *first < slot => self.slots.pop_first(),
                _ => self.slots.pop_last(),
            };
        }
        Ok(())
    }
}
