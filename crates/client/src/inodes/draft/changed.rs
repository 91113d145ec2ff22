//! The changed slots of a draft. Each is pending, in flight or stored. Only a stored slot's plaintext may be evicted.
//! The slot is then unreadable until the commit, because read tickets cover only committed versions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use coffer_model::id::InodeId;
use coffer_model::manifest::Slot;
use coffer_model::time::LogTime;
use tokio_util::task::AbortOnDropHandle;

use crate::file::lease::Lease;
use crate::file::upload::SlotEncryptor;
use crate::inodes::budget::MemoryBudget;
use crate::session::Session;
use crate::types::error::ClientError;

type Upload = AbortOnDropHandle<Result<(Slot, Option<LogTime>), ClientError>>;

pub(super) struct ChangedSlots {
    budget: MemoryBudget,
    plaintext: BTreeMap<u64, Vec<u8>>,
    held_bytes: usize,
    pending: BTreeSet<u64>,
    in_flight: VecDeque<(u64, Upload)>,
    stored: BTreeMap<u64, Slot>,
    pub(super) lease: Lease,
}

impl Drop for ChangedSlots {
    fn drop(&mut self) {
        self.budget.refund(self.held_bytes);
    }
}

impl ChangedSlots {
    pub(super) fn new(budget: &MemoryBudget, vault: InodeId) -> Self {
        Self {
            budget: budget.clone(),
            plaintext: BTreeMap::new(),
            held_bytes: 0,
            pending: BTreeSet::new(),
            in_flight: VecDeque::new(),
            stored: BTreeMap::new(),
            lease: Lease::of(vault),
        }
    }

    pub(super) fn charge_to(&mut self, budget: &MemoryBudget) {
        std::mem::replace(&mut self.budget, budget.clone()).refund(self.held_bytes);
        budget.charge(self.held_bytes);
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len() + self.in_flight.len() + self.stored.len()
    }

    pub(super) fn pending(&self) -> u64 {
        self.pending.len() as u64
    }

    pub(super) fn stored(&self) -> &BTreeMap<u64, Slot> {
        &self.stored
    }

    pub(super) fn get(&self, slot: u64) -> Option<&[u8]> {
        self.plaintext.get(&slot).map(Vec::as_slice)
    }

    /// The slots that are not holes.
    pub(super) fn with_data(&self) -> impl Iterator<Item = u64> {
        let in_memory = self.plaintext.iter().filter(|(slot, bytes)| {
            !self.stored.contains_key(slot) && bytes.iter().any(|byte| *byte != 0)
        });
        let stored = self.stored.iter().filter(|(_, content)| matches!(content, Slot::Chunk(_)));
        in_memory.map(|(slot, _)| *slot).chain(stored.map(|(slot, _)| *slot))
    }

    pub(super) fn is_evicted(&self, slot: u64) -> bool {
        self.stored.contains_key(&slot) && !self.plaintext.contains_key(&slot)
    }

    pub(super) fn has_evicted(&self) -> bool {
        self.plaintext.len() < self.len()
    }

    /// Changes the plaintext of a slot, which starts empty, and makes it pending.
    pub(super) fn edit(&mut self, slot: u64, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.take(slot);
        edit(&mut bytes);
        self.held_bytes += bytes.len();
        self.budget.charge(bytes.len());
        self.plaintext.insert(slot, bytes);
        if self.pending.insert(slot) && self.stored.remove(&slot).is_none() {
            self.in_flight.retain(|(other, _)| *other != slot);
        }
    }

    fn take(&mut self, slot: u64) -> Vec<u8> {
        let bytes = self.plaintext.remove(&slot).unwrap_or_default();
        self.held_bytes -= bytes.len();
        self.budget.refund(bytes.len());
        bytes
    }

    /// Discards the slots from `end` onwards.
    pub(super) fn truncate(&mut self, end: u64) {
        while let Some((&slot, _)) = self.plaintext.range(end..).next() {
            self.take(slot);
        }
        self.pending.split_off(&end);
        self.stored.split_off(&end);
        self.in_flight.retain(|(slot, _)| *slot < end);
    }

    /// Starts uploading all pending slots except the one being written. Waits while the upload budget is exhausted.
    pub(super) async fn upload(
        &mut self,
        session: &Session,
        encryptor: &Arc<SlotEncryptor>,
        except: Option<u64>,
    ) -> Result<(), ClientError> {
        while let Some(&slot) = self.pending.iter().find(|slot| Some(**slot) != except) {
            let permit = session.chunks().reserve_upload(encryptor.class.bytes()).await?;
            let bytes = self.plaintext.get(&slot).ok_or(ClientError::Stopped)?.clone();
            let (worker, encryptor) = (session.clone(), Arc::clone(encryptor));
            let upload = tokio::spawn(async move {
                let vault = encryptor.vault.inode();
                let Some((chunk, entry)) =
                    worker.compute(move || encryptor.slot(slot, bytes)).await??
                else {
                    return Ok((Slot::Hole, None));
                };
                let stored = worker.chunks().store(vault, chunk, false).await?;
                drop(permit);
                Ok((Slot::Chunk(entry), Some(stored.keep_until)))
            });
            self.pending.remove(&slot);
            self.in_flight.push_back((slot, AbortOnDropHandle::new(upload)));
            self.collect(session, false).await?;
        }
        Ok(())
    }

    /// Collects finished uploads, or all uploads if `wait` is set. After a failure, those in flight become pending
    /// again.
    pub(super) async fn collect(
        &mut self,
        session: &Session,
        wait: bool,
    ) -> Result<(), ClientError> {
        while let Some((slot, upload)) = self.in_flight.front_mut()
            && (wait || upload.is_finished())
        {
            let slot = *slot;
            match upload.await.unwrap_or(Err(ClientError::Stopped)) {
                Ok((content, keep_until)) => {
                    self.in_flight.pop_front();
                    self.stored.insert(slot, content);
                    self.lease.add(session.connection().clock.now(), keep_until);
                }
                Err(error) => {
                    self.pending.extend(self.in_flight.drain(..).map(|(slot, _)| slot));
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Marks matching stored slots as pending again, if their plaintext is still in memory.
    pub(super) fn requeue(&mut self, matches: impl Fn(&Slot) -> bool) {
        let should_requeue =
            |slot: &u64, content: &mut Slot| matches(content) && self.plaintext.contains_key(slot);
        self.pending.extend(self.stored.extract_if(.., should_requeue).map(|(slot, _)| slot));
    }

    /// Drops the plaintext of stored slots until at most `bytes` are held.
    pub(super) fn evict(&mut self, bytes: usize) {
        while self.held_bytes > bytes
            && let Some(&slot) = self.plaintext.keys().find(|slot| self.stored.contains_key(slot))
        {
            self.take(slot);
        }
    }
}
