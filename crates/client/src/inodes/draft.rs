//! An open file: a base version and the changes to it, which become one new version on commit. Nothing is written to the local
//! disk. A failed write or commit leaves the earlier changes in place, so it can be retried.

mod changed;
mod commit;
mod identity;

use coffer_crypto::content::{Attrs, INLINE_BYTES_MAX};
use coffer_model::chunk::ChunkClass;
use coffer_model::manifest::{CHANGES_MAX, SLOTS_MAX};
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;

use self::changed::ChangedSlots;
use self::identity::Identity;
use crate::file::ransomware::looks_encrypted;
use crate::file::reader::Content;
use crate::inodes::attributes::{AttrChange, InodeInfo, UserXattrs, user_xattrs, version_tag};
use crate::inodes::budget::MemoryBudget;
use crate::inodes::cache::SlotCache;
use crate::inodes::lookup::{Lookup, Vacancy};
use crate::metadata::inode::{Found, open_attributes, plain_attrs};
use crate::session::Session;
use crate::types::clock::now_ns;
use crate::types::error::ClientError;
use crate::util::boxed;

pub const LENGTH_MAX: u64 = SLOTS_MAX * ChunkClass::Small.bytes();
/// Extending a truncated file turns base slots into holes. If that would exceed this many, the truncation is committed
/// first.
const HOLES_MAX: usize = 1024;
/// Large writes are split into steps of at most this many slots.
const STEP_SLOTS: usize = 64;
/// The draft commits early above this many changed slots, so that all changes and holes fit in one op.
const CHANGED_SLOTS_MAX: usize = CHANGES_MAX - HOLES_MAX - 2 * STEP_SLOTS;
/// Pending bytes at which background uploads start. The threshold is higher for random writes, which tend to revisit a
/// slot.
const SEQUENTIAL_PENDING_BYTES: u64 = 2 << 20;
const RANDOM_PENDING_BYTES: u64 = 16 << 20;
/// Maximum plaintext that one draft buffers. Reading or rewriting an evicted slot forces an early commit.
const HELD_BYTES_MAX: usize = 32 << 20;

/// The version that unchanged slots come from.
enum Base {
    Empty,
    Open(SlotCache),
    /// A version that this draft committed. It is opened on demand.
    Committed(u64),
}

/// An open file with its uncommitted changes.
pub struct Draft {
    session: Session,
    budget: MemoryBudget,
    file: Identity,
    base: Base,
    base_length: u64,
    /// The lowest truncation point: the base is valid up to here.
    base_valid_length: u64,
    length: u64,
    class: ChunkClass,
    slots: ChangedSlots,
    attrs: Attrs,
    attr_change: AttrChange,
    mtime_ns: i64,
    version_tag: u64,
    /// Whether the commit has to create a version.
    is_modified: bool,
    /// Whether the content has changed since the last commit.
    is_written: bool,
    /// Set from the first change until [`Self::unpin`]. A pinned draft ignores other writers' versions.
    is_pinned: bool,
    /// Whether the newly written start of the file looks encrypted, for ransomware detection.
    is_random: bool,
    /// The offset at which the next write counts as sequential.
    next_offset: u64,
    is_unlinked: bool,
    /// Whether the file's only version is the empty one that reserves its name.
    is_placeholder: bool,
}

impl Session {
    pub fn open_draft(&self, lookup: Lookup, budget: &MemoryBudget) -> Result<Draft, ClientError> {
        let Lookup { path, located, verified, .. } = lookup;
        let located =
            located.ok_or_else(|| ClientError::IsADirectory { what: path.to_string() })?;
        let parent = std::sync::Arc::clone(&located.parent);
        let found = located.live(&path)?;
        let mut draft =
            Draft::empty(self, budget, Identity::stored(path, parent, &found, verified)?);
        draft.rebase(&found)?;
        Ok(draft)
    }

    /// Creates a draft for a new file or symlink, which exists in the cluster from its first commit. If the name is
    /// taken by then, an `exclusive` draft fails to commit, and any other replaces the existing file.
    pub fn create_draft(
        &self,
        vacancy: Vacancy,
        kind: Kind,
        exclusive: bool,
        budget: &MemoryBudget,
    ) -> Result<Draft, ClientError> {
        self.metadata.changes()?;
        let mut draft = Draft::empty(self, budget, Identity::new(vacancy, kind, exclusive)?);
        draft.check_writable()?;
        draft.touch();
        Ok(draft)
    }
}

impl Draft {
    fn empty(session: &Session, budget: &MemoryBudget, file: Identity) -> Self {
        let mtime_ns = now_ns();
        Self {
            session: session.clone(),
            budget: budget.clone(),
            slots: ChangedSlots::new(budget, file.vault.inode()),
            file,
            base: Base::Empty,
            base_length: 0,
            base_valid_length: 0,
            length: 0,
            class: ChunkClass::Large,
            attrs: plain_attrs(0o644, mtime_ns),
            attr_change: AttrChange::default(),
            mtime_ns,
            version_tag: 0,
            is_modified: false,
            is_written: false,
            is_pinned: false,
            is_random: false,
            next_offset: 0,
            is_unlinked: false,
            is_placeholder: false,
        }
    }

    /// Updates an unmodified draft to the current version and attributes of `found`.
    fn rebase(&mut self, found: &Found) -> Result<(), ClientError> {
        if self.is_pinned {
            return Ok(());
        }
        let mtime_ns = self.rebase_content(found)?;
        let (cluster, attrs) = (&self.session.connection().cluster, found.attrs.as_ref());
        self.attrs = open_attributes(
            cluster,
            found.inode(),
            found.secret.keys()?,
            attrs.ok_or_else(no_attributes)?,
        )?;
        self.mtime_ns = if found.kind() == Kind::File { mtime_ns } else { self.attrs.mtime_ns };
        Ok(())
    }

    /// Makes the current version of `found` the base, and returns its modification time.
    fn rebase_content(&mut self, found: &Found) -> Result<i64, ClientError> {
        let content = Content::current(&self.session, found, &self.file.path.to_string())?;
        let (tag, mtime_ns) =
            (version_tag(&found.head.as_ref().ok_or_else(no_attributes)?.hash), content.mtime_ns);
        if tag != self.version_tag {
            (self.version_tag, self.class) = (tag, content.head.class);
            (self.length, self.base_length, self.base_valid_length) =
                (content.length, content.length, content.length);
            self.slots = ChangedSlots::new(&self.budget, found.vault.inode());
            self.base = Base::Open(SlotCache::new(content));
        }
        Ok(mtime_ns)
    }

    /// Records that the writer has closed the file. Until then the draft ignores other writers' versions, even between
    /// commits.
    pub fn unpin(&mut self) {
        self.is_pinned = false;
    }

    /// The attributes, including uncommitted changes.
    pub fn info(&self) -> InodeInfo {
        InodeInfo {
            mtime_ns: self.mtime_ns,
            length: self.length,
            version_tag: self.version_tag,
            ..InodeInfo::of(self.file.inode, self.file.kind, &self.attrs)
        }
    }

    /// The extended attributes, including uncommitted changes.
    pub fn xattrs(&self) -> UserXattrs {
        user_xattrs(&self.attrs.xattrs)
    }

    /// The last known path.
    pub fn path(&self) -> &RemotePath {
        &self.file.path
    }

    /// Whether there are uncommitted changes.
    pub fn is_dirty(&self) -> bool {
        !self.is_unlinked && (self.is_modified || !self.attr_change.is_empty())
    }

    /// Whether the file has never been committed.
    pub fn is_new(&self) -> bool {
        self.file.is_new()
    }

    /// Whether nothing has been committed since [`Self::reserve`].
    pub fn is_placeholder(&self) -> bool {
        self.is_placeholder
    }

    /// Whether a commit is certain to add more than `bytes` to the home's usage.
    pub fn exceeds(&self, bytes: u64) -> bool {
        let lengths = self.slots.with_data().map(|slot| self.slot_length(slot) as u64);
        self.is_dirty()
            && self.slots.len() as u64 * self.class.bytes() > bytes
            && lengths.sum::<u64>() > bytes
    }

    /// Whether a commit of this new file was sent, and so may have been applied even though it failed.
    pub fn may_exist(&self) -> bool {
        self.file.may_exist()
    }

    /// Returns and clears the flag that a commit conflicted with a concurrent change. After a conflict, either the
    /// other version is in the history or this file was renamed to a conflict copy.
    pub fn take_conflict(&mut self) -> bool {
        std::mem::take(&mut self.file.had_conflict)
    }

    /// Fails if the user's role allows no changes.
    pub fn check_writable(&self) -> Result<(), ClientError> {
        if self.session.may_write(&self.file.vault) {
            return Ok(());
        }
        Err(ClientError::Denied { what: self.file.path.to_string() })
    }

    /// Prepares the draft to stay readable after the file is unlinked. Call this before the unlink.
    #[boxed]
    pub async fn prepare_unlink(&mut self) -> Result<(), ClientError> {
        if self.slots.has_evicted() {
            self.commit().await?;
        }
        self.open_base().await.map(drop)
    }

    /// Records that this machine removed the file. Further changes stay in memory.
    pub fn unlinked(&mut self) {
        (self.is_unlinked, self.budget) = (true, self.budget.for_removed_files());
        self.slots.charge_to(&self.budget);
    }

    /// Checks that the user still has access, and updates an unmodified draft to the current version. Returns whether
    /// the file is still linked.
    #[boxed]
    pub async fn revalidate(&mut self) -> Result<bool, ClientError> {
        if self.is_unlinked || self.is_dirty() || self.session.metadata.is_past() {
            return Ok(!self.is_unlinked);
        }
        let is_linked = self.file.follow(&self.session, false).await?;
        if let Some(found) = self.file.found().filter(|_| is_linked).cloned() {
            self.rebase(&found)?;
        }
        Ok(is_linked)
    }

    /// Like [`Self::revalidate`], using a lookup that found this file.
    pub fn update(&mut self, lookup: Lookup) -> Result<(), ClientError> {
        let Lookup { path, located, verified, .. } = lookup;
        let Some(located) = located.filter(|_| !self.is_dirty() && !self.is_unlinked) else {
            return Ok(());
        };
        if !self.file.adopt(&self.session, &located, verified) {
            return Err(ClientError::Denied { what: path.to_string() });
        }
        self.rebase(&located.live(&path)?)?;
        self.file.path = path;
        Ok(())
    }

    /// Changes attributes. A file's modification time is part of its version.
    pub fn change_attributes(&mut self, mut change: AttrChange) -> Result<(), ClientError> {
        self.attrs = change.applied_to(&self.attrs)?;
        self.mtime_ns = change.mtime_ns.unwrap_or(self.mtime_ns);
        if self.file.kind == Kind::File {
            self.is_modified |= change.mtime_ns.take().is_some();
        }
        self.attr_change.merge(change);
        Ok(())
    }

    #[boxed]
    pub async fn read(&mut self, offset: u64, count: usize) -> Result<Vec<u8>, ClientError> {
        let end = offset.saturating_add(count as u64).min(self.length).max(offset);
        if self.slots_of(offset, end).any(|slot| self.slots.is_evicted(slot)) {
            self.commit_early().await?;
        }
        self.read_buffered(offset, end).await
    }

    /// Reads a range that has no evicted slot.
    async fn read_buffered(&mut self, offset: u64, end: u64) -> Result<Vec<u8>, ClientError> {
        let (mut bytes, slot_size) = (Vec::with_capacity(index(end - offset)), self.class.bytes());
        for slot in self.slots_of(offset, end) {
            let (from, to) = (offset.max(slot * slot_size), end.min((slot + 1) * slot_size));
            let source = if self.slots.get(slot).is_some() {
                self.slots.get(slot).unwrap_or_default()
            } else {
                self.base_slot(slot).await?
            };
            let rest = source.get(index(from % slot_size)..).unwrap_or_default();
            bytes.extend_from_slice(&rest[..rest.len().min(index(to - from))]);
            bytes.resize(index(to - offset), 0);
        }
        Ok(bytes)
    }

    /// Writes bytes, and extends the file if they go beyond its end.
    #[boxed]
    pub async fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        check_length(offset.saturating_add(bytes.len() as u64))?;
        let step = (STEP_SLOTS - 1) * index(ChunkClass::Small.bytes());
        for (part_offset, part) in (offset..).step_by(step).zip(bytes.chunks(step)) {
            self.write_step(part_offset, part).await?;
        }
        Ok(())
    }

    async fn write_step(&mut self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        let (end, is_sequential) = (offset + bytes.len() as u64, offset == self.next_offset);
        if !is_sequential || self.base_valid_length > 0 {
            self.use_small_slots().await?;
        }
        self.flush_and_evict(is_sequential, offset / self.class.bytes()).await?;
        // If an early commit is needed, do it first, so that it never stores half of this write.
        let length = end.max(self.length);
        let is_evicted =
            self.partial_slots(offset, end).iter().any(|slot| self.slots.is_evicted(*slot));
        if is_evicted || self.must_commit_to_resize(length) {
            self.commit_early().await?;
        }
        for slot in self.partial_slots(offset, end) {
            self.load(slot).await?;
        }
        let slot_size = self.class.bytes();
        self.resize(length).await?;
        for slot in self.slots_of(offset, end) {
            let (from, to) = (offset.max(slot * slot_size), end.min((slot + 1) * slot_size));
            let (part, offset_in_slot) =
                (&bytes[index(from - offset)..index(to - offset)], index(from % slot_size));
            let slot_length = self.slot_length(slot);
            self.slots.edit(slot, |content| {
                content.resize(slot_length, 0);
                content[offset_in_slot..offset_in_slot + part.len()].copy_from_slice(part);
            });
        }
        if offset < INLINE_BYTES_MAX as u64 {
            self.is_random = self.slots.get(0).is_some_and(looks_encrypted);
        }
        self.next_offset = end;
        self.touch();
        Ok(())
    }

    /// Truncates the file, or extends it with zeros.
    #[boxed]
    pub async fn set_length(&mut self, length: u64) -> Result<(), ClientError> {
        check_length(length)?;
        if self.must_commit_to_resize(length) {
            self.commit_early().await?;
        }
        self.resize(length).await?;
        if length == 0 {
            (self.base, self.base_length, self.class) = (Base::Empty, 0, ChunkClass::Large);
            (self.next_offset, self.is_random) = (0, false);
        }
        self.touch();
        Ok(())
    }

    fn touch(&mut self) {
        (self.is_modified, self.is_written, self.is_pinned) = (true, true, true);
        self.mtime_ns = now_ns();
    }

    /// Uploads in the background and drops plaintext, so that the draft stays within its bounds.
    async fn flush_and_evict(
        &mut self,
        is_sequential: bool,
        current_slot: u64,
    ) -> Result<(), ClientError> {
        let is_exhausted = self.budget.is_exhausted();
        if self.is_unlinked {
            return if is_exhausted { Err(self.out_of_memory()) } else { Ok(()) };
        }
        let pending_max =
            if is_sequential { SEQUENTIAL_PENDING_BYTES } else { RANDOM_PENDING_BYTES };
        let is_due = self.slots.pending() * self.class.bytes() >= pending_max || is_exhausted;
        // Inline content is part of the commit, and must stay in memory.
        if is_due && self.length > INLINE_BYTES_MAX as u64 {
            self.upload(Some(current_slot)).await?;
            self.slots.collect(&self.session, is_exhausted).await?;
            self.slots.evict(if is_exhausted { 0 } else { HELD_BYTES_MAX });
        }
        Ok(())
    }

    fn must_commit_to_resize(&self, length: u64) -> bool {
        let is_boundary_evicted =
            self.boundary_slot(length).is_some_and(|slot| self.slots.is_evicted(slot));
        let holes = self.superseded(length);
        let exceeds_op_limit = self.slots.len() > CHANGED_SLOTS_MAX
            || holes.end.saturating_sub(holes.start) > HOLES_MAX as u64;
        is_boundary_evicted || exceeds_op_limit && !self.is_unlinked
    }

    async fn commit_early(&mut self) -> Result<(), ClientError> {
        if self.is_unlinked { Err(self.out_of_memory()) } else { self.commit().await }
    }

    fn out_of_memory(&self) -> ClientError {
        ClientError::local(
            "buffer the removed file",
            self.file.path.to_string().as_ref(),
            rustix::io::Errno::NOSPC,
        )
    }

    /// The partial slot whose length changes when the file is resized to `length`.
    fn boundary_slot(&self, length: u64) -> Option<u64> {
        let (edge, slot_size) = (length.min(self.length), self.class.bytes());
        (length != self.length && !edge.is_multiple_of(slot_size)).then_some(edge / slot_size)
    }

    /// The base slots that were truncated away and would reappear, as holes, in a file of `length`.
    fn superseded(&self, length: u64) -> std::ops::Range<u64> {
        let slot_size = self.class.bytes();
        let end = if self.base_valid_length == 0 {
            0
        } else {
            length.min(self.base_length).div_ceil(slot_size)
        };
        self.base_valid_length.div_ceil(slot_size)..end
    }

    /// Resizes the file, keeping every changed slot at its exact length.
    async fn resize(&mut self, length: u64) -> Result<(), ClientError> {
        let edge = self.boundary_slot(length);
        if let Some(slot) = edge {
            self.load(slot).await?;
        }
        if length < self.length {
            self.slots.truncate(length.div_ceil(self.class.bytes()));
        }
        (self.length, self.base_valid_length) = (length, self.base_valid_length.min(length));
        if let Some(slot) = edge {
            let slot_length = self.slot_length(slot);
            self.slots.edit(slot, |content| content.resize(slot_length, 0));
        }
        Ok(())
    }

    /// Copies a slot that is about to change from the base.
    async fn load(&mut self, slot: u64) -> Result<(), ClientError> {
        let length = self.slot_length(slot);
        if length > 0 && self.slots.get(slot).is_none() {
            let mut bytes = self.base_slot(slot).await?.to_vec();
            bytes.resize(length, 0);
            self.slots.edit(slot, |content| *content = bytes);
        }
        Ok(())
    }

    /// Switches a file that is edited in place to 64 KiB slots, while all its data is in the first large slot.
    async fn use_small_slots(&mut self) -> Result<(), ClientError> {
        let (large, small) = (ChunkClass::Large.bytes(), ChunkClass::Small.bytes());
        let has_one_slot = self.slots.len() == usize::from(self.slots.get(0).is_some());
        if self.class == ChunkClass::Large && self.base_valid_length <= large && has_one_slot {
            let bytes = self.read_buffered(0, self.length.min(large)).await?;
            self.slots.truncate(0);
            (self.base, self.base_length, self.base_valid_length) = (Base::Empty, 0, 0);
            self.class = ChunkClass::Small;
            for (slot, part) in (0..).zip(bytes.chunks(index(small))) {
                self.slots.edit(slot, |content| content.extend_from_slice(part));
            }
            self.touch();
        }
        Ok(())
    }

    /// The base version's bytes for a slot. The rest of the slot is zeros.
    async fn base_slot(&mut self, slot: u64) -> Result<&[u8], ClientError> {
        if slot * self.class.bytes() >= self.base_valid_length {
            return Ok(&[]);
        }
        self.open_base().await?;
        match &mut self.base {
            Base::Open(cache) => cache.get(&self.session, &self.budget, slot).await,
            Base::Empty | Base::Committed(_) => Ok(&[]),
        }
    }

    async fn open_base(&mut self) -> Result<Option<&Content>, ClientError> {
        if let Base::Committed(version) = self.base {
            if self.file.found().is_none() {
                self.file.follow(&self.session, false).await?;
            }
            let path = self.file.path.to_string();
            let found = self.file.found().ok_or_else(|| ClientError::not_found(&path))?;
            let content = match &found.head {
                Some(head) if head.leaf.version == version => {
                    Content::current(&self.session, found, &path)?
                }
                _ => self.session.version_of(found, version, &path).await?,
            };
            self.base = Base::Open(SlotCache::new(content));
        }
        Ok(match &self.base {
            Base::Open(cache) => Some(&cache.content),
            Base::Empty | Base::Committed(_) => None,
        })
    }

    fn slots_of(&self, from: u64, to: u64) -> std::ops::Range<u64> {
        let slot_size = self.class.bytes();
        if from < to { from / slot_size..to.div_ceil(slot_size) } else { 0..0 }
    }

    /// The slots that a range covers only in part.
    fn partial_slots(&self, from: u64, to: u64) -> Vec<u64> {
        let slot_size = self.class.bytes();
        self.slots_of(from, to)
            .filter(|slot| from > slot * slot_size || to < (slot + 1) * slot_size)
            .collect()
    }

    fn slot_length(&self, slot: u64) -> usize {
        index(self.length.saturating_sub(slot * self.class.bytes()).min(self.class.bytes()))
    }
}

fn check_length(length: u64) -> Result<(), ClientError> {
    if length > LENGTH_MAX {
        return Err(ClientError::Invalid {
            what: "the file would exceed the maximum file size".to_owned(),
        });
    }
    Ok(())
}

fn no_attributes() -> ClientError {
    ClientError::tampered("a file has no attributes or no version")
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
