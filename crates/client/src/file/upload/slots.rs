//! Reads a source slot by slot, encrypts and stores the slots, and stages all parts but the last.

use std::sync::Arc;

use coffer_crypto::content::INLINE_BYTES_MAX;
use coffer_model::chunk::ChunkClass;
use coffer_model::id::InodeId;
use coffer_model::manifest::{CHANGES_MAX, Slot, SlotChunk};
use coffer_model::name::RemotePath;
use coffer_model::object::{Kind, Leaf, LeafHash, Object, StagedKey, StagedLeaf};
use coffer_model::op::{Base, Change, Op, Rejection};
use coffer_model::time::LogTime;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::OwnedSemaphorePermit;

use super::commit_target::CommitTarget;
use super::previous::PreviousChunks;
use super::seal::{SlotEncryptor, class_bytes};
use crate::chunk::manifest::Manifest;
use crate::file::lease::{Lease, due};
use crate::file::ransomware::looks_encrypted;
use crate::local::cache::ChunkCache;
use crate::metadata::commit::{PlannedOp, SLOT_CHANGE_BYTES};
use crate::types::error::ClientError;

use super::{NewContent, Target, Uploaded, blocking, source_changed};
use crate::chunk::peers::FILE_BYTES_MIN;
use crate::file::input::Source;
use crate::metadata::inode::attrs_and_head;
use crate::session::Session;

/// New files of at least this size are checked against the quota before the upload starts.
const QUOTA_CHECK_BYTES_MIN: u64 = 4 << 20;

const SLOTS_IN_FLIGHT: usize = 256;

/// Large files are staged in parts of this many slots, the most that one op can change.
const PART_SLOTS: u64 = CHANGES_MAX as u64;

impl Session {
    /// Encrypts and stores all content under the target file's key, and stages all parts but the last.
    pub(super) async fn upload(
        &self,
        target: &Target<'_>,
        commit_target: &CommitTarget,
        content: &NewContent<'_>,
    ) -> Result<Uploaded, ClientError> {
        let inline_max = u64::try_from(INLINE_BYTES_MAX).unwrap_or(u64::MAX);
        if !content.resumed && matches!(commit_target, CommitTarget::New { .. }) {
            self.check_quota(target.path, content.source.length()).await?;
        }
        let class = commit_target.class(content);
        let encryptor = Arc::new(SlotEncryptor {
            cluster: self.connection().cluster,
            inode: commit_target.inode(),
            key: commit_target.file_key(target, content),
            write: content.write,
            class,
            vault: Arc::clone(commit_target.vault(target)),
        });
        // Reading the first slot shows whether a stream is short enough to be inline.
        let class_bytes = class_bytes(class);
        let first = match content.source.length() {
            Some(length) if length > inline_max => None,
            _ => Some(content.source.read_at_offset(0, class_bytes).await?),
        };
        if let Some(first) = &first
            && first.len() <= INLINE_BYTES_MAX
        {
            let length = u64::try_from(first.len()).unwrap_or(u64::MAX);
            content.progress.bytes(length);
            return Ok(Uploaded::inline(&encryptor, first.clone(), length));
        }
        if content.kind == Kind::Symlink {
            return Err(ClientError::Unsupported {
                what: format!("a symlink target of more than {INLINE_BYTES_MAX} bytes"),
            });
        }

        let mut staging = self.staging(target, &encryptor, content).await?;
        let previous = commit_target.previous(class);
        staging.first_base = previous.as_ref().map_or(Base::Empty, PreviousChunks::base);
        let is_large = content.source.length().is_none_or(|length| length >= FILE_BYTES_MIN);
        let cache = if is_large { self.sources().cache() } else { None };
        let (mut cached_chunks, mut is_random) = (Vec::new(), false);
        let slots = self.read_slots(content.source.clone(), class, first, previous);
        let staged_slots = staging.found;
        let mut stored = slots
            .map_ok(|part| self.store_slot(&encryptor, part, staged_slots, content, cache.clone()))
            .try_buffered(SLOTS_IN_FLIGHT)
            .boxed();
        loop {
            let due_in = staging.lease.due_in(self.connection().clock.now());
            let next = tokio::select! {
                next = stored.try_next() => next?,
                () = due(due_in) => {
                    let Staging { lease, changes, found, .. } = &mut staging;
                    self.renew_if_due(lease, changes, *found).await?;
                    continue;
                }
            };
            let Some(stored_slot) = next else { break };
            if stored_slot.slot > 0 && stored_slot.slot.is_multiple_of(PART_SLOTS) {
                self.stage(&mut staging, stored_slot.slot, &encryptor, target, content).await?;
            }
            if let (Some(_), Some(Slot::Chunk(entry))) = (&cache, stored_slot.entry) {
                cached_chunks.push(entry.chunk);
            }
            is_random |= stored_slot.is_random;
            staging.take(stored_slot, self.connection().clock.now());
        }
        drop(stored);
        let slots = staging.length.div_ceil(class.bytes());
        staging.manifest.change(slots, &staging.changes)?;
        Ok(Uploaded {
            inode: encryptor.inode,
            length: staging.length,
            class,
            inline: None,
            base: staging.base(),
            root: staging.manifest.root,
            slots,
            changes: staging.changes,
            found: staging.found,
            lease: staging.lease,
            cached: cache.map(|cache| (cache, cached_chunks)),
            is_random,
        })
    }

    /// Rejects a new file that exceeds the quota before any data is sent. Overwrites are not checked, because the
    /// amount of new data is unknown.
    async fn check_quota(&self, path: &str, length: Option<u64>) -> Result<(), ClientError> {
        let Some(length) = length.filter(|length| *length >= QUOTA_CHECK_BYTES_MIN) else {
            return Ok(());
        };
        let home = path.parse::<RemotePath>().ok().and_then(|path| path.home().cloned());
        if home.as_ref() != Some(self.name()) {
            return Ok(());
        }
        // If usage is unavailable, the members still enforce the quota at commit.
        let Ok(usage) = self.usage().await else { return Ok(()) };
        let fits = |quota: u64| usage.used_bytes.saturating_add(length) <= quota;
        if usage.quota_bytes.is_none_or(fits) {
            Ok(())
        } else {
            Err(ClientError::QuotaExceeded { owner: home })
        }
    }

    /// Reads a source's slots in order, reserving upload budget for each.
    fn read_slots(
        &self,
        source: Source,
        class: ChunkClass,
        first: Option<Vec<u8>>,
        previous: Option<PreviousChunks>,
    ) -> impl futures_util::Stream<Item = Result<SlotPlaintext, ClientError>> + Send + '_ {
        let start = Reader { source, slot: 0, first, previous, ended: false };
        stream::try_unfold(start, move |mut reader| async move {
            let offset = reader.slot * class.bytes();
            let is_past_end = reader.source.length().is_some_and(|length| offset >= length);
            if reader.ended || is_past_end {
                return Ok(None);
            }
            let remaining = reader.source.length().map_or(u64::MAX, |length| length - offset);
            let mut bytes = reader.first.take();
            if bytes.is_none() && matches!(reader.source, Source::Pieces(_)) {
                // A stream may stall, so read before reserving budget that other uploads need.
                bytes = Some(reader.source.read_at_offset(offset, class_bytes(class)).await?);
            }
            let previous = match &mut reader.previous {
                Some(chunks) => chunks.at(self, reader.slot).await?,
                None => None,
            };
            let permit = self.chunks().reserve_upload(class.bytes().min(remaining)).await?;
            let bytes = match bytes {
                Some(bytes) => bytes,
                None => reader.source.read_at_offset(offset, class_bytes(class)).await?,
            };
            if bytes.is_empty() {
                return Ok(None);
            }
            reader.ended = bytes.len() < class_bytes(class);
            let part = SlotPlaintext { slot: reader.slot, bytes, previous, permit };
            reader.slot += 1;
            Ok(Some((part, reader)))
        })
    }

    /// Encrypts and stores one slot.
    async fn store_slot(
        &self,
        encryptor: &Arc<SlotEncryptor>,
        part: SlotPlaintext,
        staged_slots: u64,
        content: &NewContent<'_>,
        cache: Option<Arc<ChunkCache>>,
    ) -> Result<StoredSlot, ClientError> {
        let SlotPlaintext { slot, bytes, previous, permit } = part;
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let is_random = slot == 0 && looks_encrypted(&bytes);
        let worker_encryptor = Arc::clone(encryptor);
        let sealed =
            self.compute(move || worker_encryptor.slot_replacing(slot, bytes, previous)).await??;
        let Some((chunk, entry)) = sealed else {
            content.tally.hole();
            content.progress.bytes(length);
            let entry = previous.map(|_| Slot::Hole);
            return Ok(StoredSlot { slot, length, entry, keep_until: None, is_random });
        };
        if let Some(cache) = cache {
            let (id, sealed) = chunk.parts();
            blocking(move || {
                cache.put(&id, &sealed);
                Ok(())
            })
            .await?;
        }
        // A staged version keeps its chunks alive, so only the ID is needed.
        let keep_until = if slot < staged_slots {
            content.tally.chunk(false, 0);
            None
        } else {
            // An unchanged chunk is sent only if the nodes have lost it.
            let renew_first = content.resumed || previous == Some(entry);
            let stored = self.chunks().store(encryptor.vault.inode(), chunk, renew_first).await?;
            content.tally.chunk(stored.sent, u64::from(entry.length));
            Some(stored.keep_until)
        };
        drop(permit);
        content.progress.bytes(length);
        Ok(StoredSlot { slot, length, entry: Some(Slot::Chunk(entry)), keep_until, is_random })
    }

    /// Loads the parts that an earlier attempt of a resumed write has staged.
    async fn staging(
        &self,
        target: &Target<'_>,
        encryptor: &SlotEncryptor,
        content: &NewContent<'_>,
    ) -> Result<Staging, ClientError> {
        let mut staging = Staging::of(encryptor.vault.inode());
        let is_multipart = content
            .source
            .length()
            .is_none_or(|length| length > PART_SLOTS * encryptor.class.bytes());
        if !content.resumed || !is_multipart {
            return Ok(staging);
        }
        let key = StagedKey { inode: encryptor.inode, write: encryptor.write };
        if let Some(staged) = self.metadata.staged(key, &encryptor.vault).await? {
            let is_compatible = staged.leaf.class == encryptor.class
                && staged.leaf.directory == target.parent.inode;
            if !is_compatible || !staged.leaf.slots.is_multiple_of(PART_SLOTS) {
                return Err(source_changed(target.path));
            }
            staging.found = staged.leaf.slots;
            staging.found_root = staged.leaf.root;
            staging.leaf = Some(staged.hash);
        }
        Ok(staging)
    }

    /// Ends a part: adds all slots before `slots` to the staged version.
    async fn stage(
        &self,
        staging: &mut Staging,
        slots: u64,
        encryptor: &SlotEncryptor,
        target: &Target<'_>,
        content: &NewContent<'_>,
    ) -> Result<(), ClientError> {
        let Staging { lease, changes, found, .. } = staging;
        self.renew_if_due(lease, changes, *found).await?;
        staging.manifest.change(slots, &staging.changes)?;
        staging.manifest.keep_right_edge()?;
        let changes = std::mem::take(&mut staging.changes);
        let next = Lease::of(encryptor.vault.inode());
        let mut lease = std::mem::replace(&mut staging.lease, next);
        if slots <= staging.found {
            let differs = slots == staging.found && staging.manifest.root != staging.found_root;
            return if differs { Err(source_changed(target.path)) } else { Ok(()) };
        }
        let key = StagedKey { inode: encryptor.inode, write: encryptor.write };
        let leaf = StagedLeaf {
            directory: target.parent.inode,
            class: encryptor.class,
            slots,
            root: staging.manifest.root,
        };
        let base = staging.base();
        let staged = Change { key, expected: staging.leaf, leaf };
        let next = LeafHash::of(
            &encryptor.cluster,
            &Object::Staged(key),
            staged.expected,
            &Leaf::Staged(staged.leaf.clone()),
        );
        let slot_bytes = changes.len() * SLOT_CHANGE_BYTES;
        content.tally.slot_changes(u64::try_from(slot_bytes).unwrap_or(u64::MAX));
        let (mut vault, mut is_renewed) = (Arc::clone(&encryptor.vault), false);
        // Use a separate conflict queue, because the upload may already hold the one for its path.
        let mut attempts = crate::util::conflict::ConflictQueues::default().attempts(target.path);
        loop {
            let op = Op::Stage { staged: staged.clone(), base, receipts_until: lease.until() };
            let planned = PlannedOp::within(&vault, op, Vec::new());
            match self.metadata.changes()?.apply(planned.with_slots(changes.clone())).await? {
                Ok(_) => break,
                Err(Rejection::ReceiptsExpired)
                    if !is_renewed && self.renew(&mut lease, &changes, staging.found).await? =>
                {
                    is_renewed = true
                }
                Err(rejection @ (Rejection::AccessChanged | Rejection::KeysStale)) => {
                    let (session, path) = target.pinned(self)?;
                    self.retry(&mut attempts, rejection, &path).await?;
                    let located = session.locate_to_change(&path, attrs_and_head()).await?;
                    vault = Arc::clone(
                        located.current().map_or(&located.parent.vault, |found| &found.vault),
                    );
                }
                Err(rejection) => return Err(ClientError::rejected(rejection, target.path)),
            }
        }
        staging.leaf = Some(next);
        Ok(())
    }
}

/// The state of a multi-part upload: the manifest so far and the current part.
struct Staging {
    manifest: Manifest,
    changes: Vec<(u64, Slot)>,
    lease: Lease,
    length: u64,
    /// The base version of the first part.
    first_base: Base,
    /// The hash of the staged version's leaf.
    leaf: Option<LeafHash>,
    /// The number of slots that an earlier attempt staged, and their manifest root.
    found: u64,
    found_root: coffer_model::manifest::Root,
}

impl Staging {
    fn of(home: InodeId) -> Self {
        Self {
            manifest: Manifest::default(),
            changes: Vec::new(),
            lease: Lease::of(home),
            length: 0,
            first_base: Base::Empty,
            leaf: None,
            found: 0,
            found_root: None,
        }
    }

    fn base(&self) -> Base {
        if self.leaf.is_some() { Base::Staged } else { self.first_base }
    }

    fn take(&mut self, stored: StoredSlot, now: LogTime) {
        self.length += stored.length;
        self.changes.extend(stored.entry.map(|entry| (stored.slot, entry)));
        self.lease.add(now, stored.keep_until);
    }
}

struct Reader {
    source: Source,
    slot: u64,
    first: Option<Vec<u8>>,
    previous: Option<PreviousChunks>,
    ended: bool,
}

/// One slot's plaintext, with its upload memory permit.
struct SlotPlaintext {
    slot: u64,
    bytes: Vec<u8>,
    previous: Option<SlotChunk>,
    permit: OwnedSemaphorePermit,
}

/// A stored slot or a hole.
struct StoredSlot {
    slot: u64,
    length: u64,
    /// `None` for a hole that replaces no chunk.
    entry: Option<Slot>,
    keep_until: Option<LogTime>,
    /// Set on the first slot if its plaintext looks encrypted, for ransomware detection.
    is_random: bool,
}
