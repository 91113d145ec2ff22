//! The openraft state machine: verifies the commands of committed entries in parallel, applies them in order, and
//! writes the changes atomically with the applied index.
//!
//! A snapshot is a view of the store, so it is free apart from the data that it pins. It does not survive a restart;
//! openraft then builds another.

// openraft's errors are large, and rare.
#![allow(clippy::result_large_err)]

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, LazyLock};
use std::thread;

use coffer_metadata_core::{Command, CoreError, Overlay, Prepared, Reply, apply, query};
#[cfg(test)]
use coffer_metadata_core::{Table, Tables};
use coffer_model::bundle::submission_hash;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, MemberId};
use coffer_model::log::SystemOp;
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use parking_lot::Mutex;
use rocksdb::WriteBatch;

use crate::cluster::clock::unix_ms;
#[cfg(test)]
use crate::member::simulation::{self, Flaw, forget_tombstones, has_flaw};
use crate::storage::codec::{decode_log_id, decode_membership, encode_log_id, encode_membership};
use crate::storage::integrity::Integrity;
use crate::storage::log::{blocking, read_error, write_error};
use crate::storage::recent::Recent;
use crate::storage::snapshot::SnapshotData;
use crate::storage::store::{Meta, Store, StoreError, Sync, View};
use crate::storage::types::{
    Entry, LogId, Replies, Snapshot, SnapshotMeta, StorageError, StoredMembership, TypeConfig,
};

/// Capacity of the prepared cache, in submission bytes.
const PREPARED_BYTES_MAX: usize = 64 << 20;
/// Slack before stale hashes are pruned from the cache's eviction queue.
const PREPARED_QUEUE_SLACK: usize = 1024;
/// Smaller batches are not worth another thread.
const PREPARED_PER_THREAD_MIN: usize = 4;

/// Submissions verified on arrival, so that applying them here skips the signature check. Evicted ones are verified
/// again.
#[derive(Debug, Default)]
pub(crate) struct PreparedCache(Mutex<CacheState>);

#[derive(Debug, Default)]
struct CacheState {
    prepared: HashMap<Hash, (Prepared, usize)>,
    order: VecDeque<Hash>,
    bytes: usize,
}

impl PreparedCache {
    /// Caches a prepared submission under the hash of its bytes.
    pub(crate) fn insert(&self, submission: &[u8], prepared: Prepared) {
        let hash = submission_hash(submission);
        let mut state = self.lock();
        if state.prepared.contains_key(&hash) {
            return;
        }
        state.bytes += submission.len();
        state.prepared.insert(hash, (prepared, submission.len()));
        state.order.push_back(hash);
        while state.bytes > PREPARED_BYTES_MAX {
            let Some(oldest) = state.order.pop_front() else { return };
            if let Some((_, bytes)) = state.prepared.remove(&oldest) {
                state.bytes -= bytes;
            }
        }
    }

    fn take(&self, submission: &[u8]) -> Option<Prepared> {
        if self.lock().prepared.is_empty() {
            return None;
        }
        let hash = submission_hash(submission);
        let mut state = self.lock();
        let (prepared, bytes) = state.prepared.remove(&hash)?;
        state.bytes -= bytes;
        // Prune the hashes of removed entries before they dominate the queue.
        if state.order.len() > 2 * state.prepared.len() + PREPARED_QUEUE_SLACK {
            let CacheState { prepared, order, .. } = &mut *state;
            order.retain(|hash| prepared.contains_key(hash));
        }
        Some(prepared)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, CacheState> {
        self.0.lock()
    }
}

#[derive(Debug)]
pub(crate) struct Machine {
    store: Arc<Store>,
    cluster: ClusterId,
    prepared: Arc<PreparedCache>,
    current: CurrentSnapshot,
    recent: Arc<Recent>,
    integrity: Arc<Integrity>,
}

impl Machine {
    pub(crate) fn new(store: Arc<Store>, cluster: ClusterId, integrity: Arc<Integrity>) -> Self {
        let (prepared, current, recent) = Default::default();
        Self { store, cluster, prepared, current, recent, integrity }
    }

    pub(crate) fn prepared(&self) -> Arc<PreparedCache> {
        Arc::clone(&self.prepared)
    }

    pub(crate) fn recent(&self) -> Arc<Recent> {
        Arc::clone(&self.recent)
    }
}

/// The latest snapshot. Clones share it.
#[derive(Clone, Debug, Default)]
struct CurrentSnapshot(Arc<Mutex<Option<Current>>>);

#[derive(Debug)]
struct Current {
    meta: SnapshotMeta,
    view: Arc<View>,
}

impl CurrentSnapshot {
    /// Snapshots the current state, unless a later snapshot exists.
    fn renew(&self, store: &Arc<Store>) -> Result<Snapshot, StoreError> {
        let view = View::of(store);
        let last_log_id = view.meta(Meta::Applied, decode_log_id)?.flatten();
        let membership = view.meta(Meta::Membership, decode_membership)?;
        let meta = SnapshotMeta {
            last_log_id,
            last_membership: membership.unwrap_or_default(),
            snapshot_id: last_log_id.map_or_else(String::new, |id| id.to_string()),
        };
        let mut current = self.0.lock();
        if current.as_ref().is_none_or(|current| current.meta.last_log_id <= last_log_id) {
            *current = Some(Current { meta, view: Arc::new(view) });
        }
        drop(current);
        self.get().ok_or(StoreError::Read { what: "the snapshot", reason: "it is gone".to_owned() })
    }

    fn get(&self) -> Option<Snapshot> {
        let current = self.0.lock();
        let current = current.as_ref()?;
        let snapshot = Box::new(SnapshotData::Own(Arc::clone(&current.view)));
        Some(Snapshot { meta: current.meta.clone(), snapshot })
    }
}

fn keep_view(store: &Arc<Store>, recent: &Recent) -> Result<(), StorageError> {
    let read_failure = |error| StorageIOError::read_state_machine(AnyError::new(&error)).into();
    recent.keep(store).map_err(read_failure)
}

/// Applies entries without Raft, for a restore.
pub(crate) fn replay(
    store: &Arc<Store>,
    cluster: &ClusterId,
    entries: Vec<Entry>,
) -> Result<(), StoreError> {
    let applied =
        apply_entries(store, cluster, &PreparedCache::default(), &Recent::default(), entries);
    applied.map(drop).map_err(|error| {
        let reason = store.outdated.get().cloned().unwrap_or_else(|| error.to_string());
        store.poison().error().unwrap_or(StoreError::Read { what: "an entry", reason })
    })
}

/// Applies entries, each of which may hold many commands. Each entry is a separate write, so that all members have
/// views of the same revisions.
fn apply_entries(
    store: &Arc<Store>,
    cluster: &ClusterId,
    cache: &PreparedCache,
    recent: &Recent,
    entries: Vec<Entry>,
) -> Result<Vec<Replies>, StorageError> {
    let mut commands: Vec<Command> = Vec::new();
    // Each entry, with the number of its commands.
    let mut steps = Vec::with_capacity(entries.len());
    for Entry { log_id, payload } in entries {
        let (mut batch, before) = (WriteBatch::default(), commands.len());
        match payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => match proposal.commands() {
                Ok(more) => commands.extend(more),
                // This software never proposes such an entry, and every replica fails on it alike.
                Err(error) => {
                    return Err(StorageIOError::apply(log_id, AnyError::new(&error)).into());
                }
            },
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(log_id), membership);
                store.put_meta(&mut batch, Meta::Membership, &encode_membership(&stored));
            }
        }
        steps.push((log_id, batch, commands.len() - before));
    }
    let mut prepared = prepare(cluster, cache, commands).into_iter();
    let mut replies = Vec::with_capacity(steps.len());
    for (log_id, batch, count) in steps {
        replies.push(apply_entry(store, log_id, batch, prepared.by_ref().take(count))?);
        keep_view(store, recent)?;
        store.note_applied(log_id.index);
    }
    #[cfg(test)]
    simulation::applied(&**store);
    Ok(replies)
}

fn apply_entry(
    store: &Store,
    log_id: LogId,
    mut batch: WriteBatch,
    commands: impl Iterator<Item = Prepared>,
) -> Result<Replies, StorageError> {
    let mut tables = Overlay::new(store);
    let mut replies: Vec<Reply> = Vec::new();
    let mut has_purged = false;
    for command in commands {
        has_purged |= matches!(
            command,
            Prepared::System(
                SystemOp::Purge { .. } | SystemOp::Prune { .. } | SystemOp::Collect { .. }
            )
        );
        #[cfg(test)]
        forget_repeats(&mut tables);
        #[cfg(test)]
        forget_tombstones(&mut tables, &command);
        let reply = apply(&mut tables, &command).map_err(|error| {
            // An outdated binary does not mean that the store is faulty.
            if matches!(error, CoreError::LaterVersion { .. }) {
                store.outdated.get_or_init(|| error.to_string());
            } else {
                store.poison().set(error.to_string());
            }
            StorageError::from(StorageIOError::apply(log_id, AnyError::new(&error)))
        })?;
        replies.push(reply);
    }
    if has_purged {
        let time = query::log_time(&tables)
            .map_err(|error| StorageIOError::apply(log_id, AnyError::new(&error)))?;
        // Log time is right on a member that applies the entry late, and the clock if log time has run ahead.
        store.put_purge_note(&mut batch, log_id.index, time.unix_ms().min(unix_ms()));
    }
    store.put_changes(&mut batch, tables.into_changes());
    store.put_meta(&mut batch, Meta::Applied, &encode_log_id(Some(&log_id)));
    // The write is not synced: after a power failure the entry is applied again from the log.
    store.write(batch, Sync::Later).map_err(write_error)?;
    Ok(Replies(replies))
}

/// Injects `Flaw::SkipsDeduplication`: deletes all idempotency records.
#[cfg(test)]
fn forget_repeats(tables: &mut Overlay<&Store>) {
    if has_flaw(Flaw::SkipsDeduplication) {
        let rows = tables.scan(Table::Repeats, &[], &[u8::MAX; 33], usize::MAX);
        for (key, _) in rows.expect("the store can be read") {
            tables.delete(Table::Repeats, &key);
        }
    }
}

/// Decodes and verifies commands in parallel, which is the costly part of applying.
fn prepare(cluster: &ClusterId, cache: &PreparedCache, commands: Vec<Command>) -> Vec<Prepared> {
    let prepare_one = |command: Command| match &command {
        Command::Submission(bytes) => {
            cache.take(bytes).unwrap_or_else(|| Prepared::new(cluster, command))
        }
        Command::System(_) => Prepared::new(cluster, command),
    };
    // Cached, because `available_parallelism` reads files.
    static THREADS: LazyLock<usize> =
        LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
    let batch = commands.len().div_ceil(*THREADS).max(PREPARED_PER_THREAD_MIN);
    if commands.len() <= batch {
        return commands.into_iter().map(prepare_one).collect();
    }
    let mut batches = Vec::new();
    let mut commands = commands.into_iter();
    loop {
        let next: Vec<Command> = commands.by_ref().take(batch).collect();
        if next.is_empty() {
            break;
        }
        batches.push(next);
    }
    thread::scope(|scope| {
        let running: Vec<_> = batches
            .into_iter()
            .map(|batch| {
                scope.spawn(move || batch.into_iter().map(prepare_one).collect::<Vec<_>>())
            })
            .collect();
        running
            .into_iter()
            .flat_map(|thread| match thread.join() {
                Ok(prepared) => prepared,
                Err(panic) => std::panic::resume_unwind(panic),
            })
            .collect()
    })
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let (store, recent) = (Arc::clone(&self.store), self.recent());
        blocking(move || {
            keep_view(&store, &recent)?;
            let applied = store.meta(Meta::Applied, decode_log_id).map_err(read_error)?.flatten();
            let membership = store.meta(Meta::Membership, decode_membership).map_err(read_error)?;
            Ok((applied, membership.unwrap_or_default()))
        })
        .await
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Replies>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let (store, cluster) = (Arc::clone(&self.store), self.cluster);
        let (prepared, recent) = (self.prepared(), self.recent());
        blocking(move || apply_entries(&store, &cluster, &prepared, &recent, entries)).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { store: Arc::clone(&self.store), current: self.current.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        let reason = "snapshots are received outside of Raft, which is handed whole ones";
        Err(StorageIOError::write_snapshot(None, AnyError::error(reason)).into())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotData>,
    ) -> Result<(), StorageError> {
        let failed = |error: &StoreError| {
            StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(error)).into()
        };
        let received = match *snapshot {
            SnapshotData::Received(received) => received,
            SnapshotData::Own(_) => {
                let reason = "this member's own snapshot is its state already".to_owned();
                return Err(failed(&StoreError::Read { what: "the snapshot", reason }));
            }
        };
        let (store, current) = (Arc::clone(&self.store), self.current.clone());
        let (recent, integrity) = (self.recent(), Arc::clone(&self.integrity));
        let installed = blocking(move || {
            let header = received.header();
            let sender = MemberId::from_u64(header.vote.leader_id.node_id);
            let is_first = store.applied_index().is_none()
                && header.membership.membership().voter_ids().count() == 1;
            let swapped = integrity.install(sender, is_first, || {
                let permit = received.swap_in();
                recent.clear();
                keep_view(&store, &recent).map(|()| permit)
            });
            let mark_failure = |error| StorageIOError::write_snapshot(None, AnyError::new(&error));
            Ok(swapped.map_err(mark_failure)??.and_then(|_permit| {
                // Existing views keep the replaced tables alive.
                store.drop_other_generation()?;
                current.renew(&store)
            }))
        });
        installed.await?.map(|_| ()).map_err(|error| failed(&error))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        Ok(self.current.get())
    }
}

/// Snapshots the state at the time of each build.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    store: Arc<Store>,
    current: CurrentSnapshot,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let (store, current) = (Arc::clone(&self.store), self.current.clone());
        blocking(move || current.renew(&store).map_err(read_error)).await
    }
}
