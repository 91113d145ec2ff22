//! Content ops: create, commit and stage, with their manifest pages and chunk references.

use std::cell::RefCell;

use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, InodeId};
use coffer_model::log::ChunkRow;
use coffer_model::manifest::{
    self, FANOUT, ManifestError, Page, Pages, Root, SLOTS_MAX, Slot, SlotChunk,
};
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, Leaf, Object, StagedLeaf,
};
use coffer_model::op::{Base, Change, HeadChange, Rejection, Rule};
use coffer_model::time::LogTime;

use super::{ENTRY_BYTES, QuotaLimit, Step, check_entry, expect, invalid, length};
use crate::apply::tree::inode_state;
use crate::apply::{OpError, collect, pending_purge};
use crate::state::{
    CORE_VERSION_ACCESS, CORE_VERSION_CHANGES, CORE_VERSION_OWN_CHUNKS, InodeState, PendingPurge,
    Row, Usage, load, meta, page_key, parse, row_key, staged_key, version_key,
};
use crate::tables::{Overlay, Table, TableError, Tables};

/// The stored manifest pages of one inode. [`Pages`] cannot report a store error, so the error is held until
/// [`StoredPages::checked`]. Turning a local disk error into a rejection would make the replicas diverge permanently.
struct StoredPages<'a, T> {
    tables: &'a Overlay<T>,
    inode: InodeId,
    failure: RefCell<Option<TableError>>,
}

impl<'a, T: Tables> StoredPages<'a, T> {
    fn new(tables: &'a Overlay<T>, inode: InodeId) -> Self {
        Self { tables, inode, failure: RefCell::new(None) }
    }

    /// Converts the result of a manifest operation. A store error takes precedence.
    fn checked<V>(&self, result: Result<V, ManifestError>) -> Result<V, OpError> {
        match self.failure.take() {
            Some(failure) => Err(failure.into()),
            None => result.map_err(|_| Rejection::Manifest.into()),
        }
    }
}

impl<T: Tables> Pages for StoredPages<'_, T> {
    fn page(&self, hash: &Hash) -> Result<Option<Page>, ManifestError> {
        let parse = |bytes: Vec<u8>| {
            Page::parse(&bytes).map_err(|error| TableError(format!("page {hash}: {error}")))
        };
        let stored = self.tables.get(Table::Pages, &page_key(&self.inode, hash));
        stored.and_then(|bytes| bytes.map(parse).transpose()).or_else(|failure| {
            self.failure.replace(Some(failure));
            Ok(None)
        })
    }
}

/// The manifest to which changed slots are applied.
struct BaseManifest {
    root: Root,
    slots: u64,
}

impl<'c, T: Tables> Step<'_, 'c, T> {
    pub(super) fn create(
        &mut self,
        entry: &Change<EntryKey, EntryLeaf>,
        attrs: &Change<InodeId, AttrsLeaf>,
        head: Option<&HeadChange>,
    ) -> Result<(), OpError> {
        let (key, leaf) = (&entry.key, &entry.leaf);
        let location = self.writable_directory(&key.directory, None)?;
        let home = location.home;
        check_entry(leaf)?;
        let is_root = leaf.is_vault_root() && self.context.core_version >= CORE_VERSION_ACCESS;
        if leaf.state != EntryState::Live || leaf.adopted_at != 0 || is_root {
            return Err(invalid(Rule::NewEntry));
        }
        match (leaf.kind, head) {
            (Kind::Directory, None) | (Kind::File | Kind::Symlink, Some(_)) => {}
            _ => return Err(invalid(Rule::ContentOfKind)),
        }
        if attrs.key != leaf.inode || head.is_some_and(|head| head.change.key != leaf.inode) {
            return Err(invalid(Rule::OneInode));
        }
        if let Some(generation) = self.writable_key_generation(&location)? {
            // A new inode starts at key generation 1.
            let is_first = attrs.leaf.generation == 1
                && head.is_none_or(|head| head.change.leaf.generation == 1)
                && leaf.key_generation() == 1;
            if leaf.generation != generation || !is_first {
                return Err(Rejection::KeysStale.into());
            }
        }
        let existing = self.check_name_unused(entry)?;
        self.claim_inode(&leaf.inode)?;
        self.link(entry, None, existing)?;
        let state = InodeState {
            kind: leaf.kind,
            home,
            parent: Some(*key),
            linked: true,
            children: 0,
            vault: false,
        };
        self.tables.put(Table::Inodes, leaf.inode.as_bytes(), encode(&state));
        self.adjust_child_count(&key.directory, 1)?;
        self.put_attrs(attrs, None)?;
        if let Some(head) = head {
            self.put_head(head, &home)?;
        }
        self.charge(&home, &leaf.inode, Usage { bytes: ENTRY_BYTES, inodes: 1, rows: 0 })
    }

    pub(super) fn commit(
        &mut self,
        head: &HeadChange,
        attrs: Option<&Change<InodeId, AttrsLeaf>>,
    ) -> Result<(), OpError> {
        let inode = &head.change.key;
        let location = self.writable(inode)?;
        let home = location.home;
        if let Some(Kind::Directory) = inode_state(self.tables, inode)?.map(|state| state.kind) {
            return Err(Rejection::IsADirectory.into());
        }
        if attrs.is_some_and(|attrs| attrs.key != *inode) {
            return Err(invalid(Rule::OneInode));
        }
        if let Some(generation) = self.writable_key_generation(&location)? {
            // A restored version need not be re-encrypted.
            let is_new = head.change.leaf.restored == 0;
            let has_stale_attrs = attrs.is_some_and(|attrs| attrs.leaf.generation != generation);
            if is_new && head.change.leaf.generation != generation || has_stale_attrs {
                return Err(Rejection::KeysStale.into());
            }
        }
        self.put_head(head, &home)?;
        if let Some(attrs) = attrs {
            self.replace_attrs(attrs)?;
        }
        Ok(())
    }

    pub(super) fn stage(
        &mut self,
        staged: &Change<coffer_model::object::StagedKey, StagedLeaf>,
        base: Base,
        receipts_until: Option<LogTime>,
    ) -> Result<(), OpError> {
        let (key, leaf) = (&staged.key, &staged.leaf);
        let location = self.writable_directory(&leaf.directory, None)?;
        let home = location.home;
        self.writable_key_generation(&location)?;
        if let Some(state) = inode_state(self.tables, &key.inode)? {
            if self.writable(&key.inode)?.home != home {
                return Err(Rejection::CrossHome.into());
            }
            if state.kind == Kind::Directory {
                return Err(Rejection::IsADirectory.into());
            }
        } else {
            if pending_purge::purge_has_begun(self.tables, &key.inode)? {
                return Err(Rejection::NotFound.into());
            }
            // Schedule a purge, in case the upload is abandoned before the file is created.
            if self.context.core_version >= CORE_VERSION_CHANGES {
                let since = self.context.time;
                pending_purge::put(self.tables, &key.inode, &PendingPurge { since, purge: None })?;
            }
        }
        let stored_key = staged_key(key);
        let current: Option<Row<StagedLeaf>> = load(self.tables, Table::Staged, &stored_key)?;
        let object = Object::Staged(*key);
        expect(object.clone(), current.as_ref(), staged.expected)?;
        let from = match (base, &current) {
            (Base::Staged, Some(row)) => {
                if row.leaf.class != leaf.class || row.leaf.directory != leaf.directory {
                    return Err(invalid(Rule::StagedShape));
                }
                BaseManifest { root: row.leaf.root, slots: row.leaf.slots }
            }
            (Base::Empty, None) => BaseManifest { root: None, slots: 0 },
            (Base::Version(version), None) => self.version(&key.inode, version, leaf.class)?,
            _ => return Err(invalid(Rule::StagedBase)),
        };
        self.put_slots(&key.inode, &home, from, leaf.slots, leaf.root, receipts_until)?;
        let row = self.row(object, staged.expected, leaf, Leaf::Staged, Vec::new(), Vec::new());
        self.tables.put(Table::Staged, &stored_key, encode(&row));
        Ok(())
    }

    pub(super) fn set_attrs(&mut self, attrs: &Change<InodeId, AttrsLeaf>) -> Result<(), OpError> {
        let location = self.writable(&attrs.key)?;
        if self
            .writable_key_generation(&location)?
            .is_some_and(|generation| generation != attrs.leaf.generation)
        {
            return Err(Rejection::KeysStale.into());
        }
        self.replace_attrs(attrs)
    }

    fn put_head(&mut self, head: &HeadChange, home: &InodeId) -> Result<(), OpError> {
        let (inode, leaf) = (&head.change.key, &head.change.leaf);
        let current: Option<Row<HeadLeaf>> = load(self.tables, Table::Heads, inode.as_bytes())?;
        let object = Object::Head(*inode);
        expect(object.clone(), current.as_ref(), head.change.expected)?;
        if leaf.version != current.as_ref().map_or(0, |row| row.leaf.version) + 1 {
            return Err(invalid(Rule::NextVersion));
        }
        let from = match head.base {
            Base::Empty => BaseManifest { root: None, slots: 0 },
            Base::Version(version) => self.version(inode, version, leaf.class)?,
            Base::Staged => {
                let key = coffer_model::object::StagedKey { inode: *inode, write: leaf.write };
                let row: Row<StagedLeaf> = load(self.tables, Table::Staged, &staged_key(&key))?
                    .ok_or(Rejection::Manifest)?;
                if row.leaf.class != leaf.class {
                    return Err(Rejection::Manifest.into());
                }
                BaseManifest { root: row.leaf.root, slots: row.leaf.slots }
            }
        };
        let is_restore = leaf.restored != 0;
        let is_same_manifest = (from.root, from.slots) == (leaf.root, leaf.slots);
        if is_restore && head.base != Base::Version(leaf.restored) {
            return Err(invalid(Rule::RestoredVersion));
        }
        self.put_slots(inode, home, from, leaf.slots, leaf.root, head.receipts_until)?;
        if is_restore && !(is_same_manifest && self.changed_slots().is_empty()) {
            return Err(invalid(Rule::RestoredVersion));
        }
        let payload = match head.base {
            // A restored version need not be re-encrypted.
            Base::Version(version) if is_restore && self.keeps_history() => {
                let previous = self.version_row(inode, version)?.ok_or(Rejection::Manifest)?;
                if previous.leaf.payload != leaf.payload {
                    self.allowance = QuotaLimit::Quota;
                } else if (previous.leaf.write, previous.leaf.generation)
                    != (leaf.write, leaf.generation)
                {
                    return Err(invalid(Rule::RestoredVersion));
                }
                self.context.payload(&leaf.payload, Some(&previous.payload))?
            }
            _ => self.context.payload(&leaf.payload, None)?,
        };
        self.charge(home, inode, Usage { bytes: length(&payload), inodes: 0, rows: 0 })?;
        if head.base == Base::Staged {
            let key = coffer_model::object::StagedKey { inode: *inode, write: leaf.write };
            self.tables.delete(Table::Staged, &staged_key(&key));
        }
        if let Some(previous) = current {
            let key = version_key(inode, previous.leaf.version);
            self.tables.put(Table::Versions, &key, encode(&previous));
        }
        let row = self.row(object, head.change.expected, leaf, Leaf::Head, payload, Vec::new());
        self.tables.put(Table::Heads, inode.as_bytes(), encode(&row));
        Ok(())
    }

    /// The manifest of an existing version, which must have the same chunk class.
    fn version(
        &self,
        inode: &InodeId,
        version: u64,
        class: coffer_model::chunk::ChunkClass,
    ) -> Result<BaseManifest, OpError> {
        let leaf = self.version_row(inode, version)?.ok_or(Rejection::Manifest)?.leaf;
        if leaf.class != class {
            return Err(Rejection::Manifest.into());
        }
        Ok(BaseManifest { root: leaf.root, slots: leaf.slots })
    }

    fn version_row(
        &self,
        inode: &InodeId,
        version: u64,
    ) -> Result<Option<Row<HeadLeaf>>, TableError> {
        let head: Option<Row<HeadLeaf>> = load(self.tables, Table::Heads, inode.as_bytes())?;
        match head.filter(|row| row.leaf.version == version) {
            Some(row) => Ok(Some(row)),
            None => load(self.tables, Table::Versions, &version_key(inode, version)),
        }
    }

    /// Applies the op's changed slots to a manifest, checks the signed root, and appends the new chunks to the feed,
    /// which protects them from garbage collection.
    fn put_slots(
        &mut self,
        inode: &InodeId,
        home: &InodeId,
        from: BaseManifest,
        slots: u64,
        root: Root,
        receipts_until: Option<LogTime>,
    ) -> Result<(), OpError> {
        if slots > SLOTS_MAX {
            return Err(Rejection::Manifest.into());
        }
        let changes = self.changed_slots();
        let pages = StoredPages::new(&*self.tables, *inode);
        let changed =
            pages.checked(manifest::change(&pages, from.root, from.slots, slots, changes))?;
        if changed.root != root {
            return Err(Rejection::Manifest.into());
        }
        let new_chunks = pages.checked(fresh_chunks(&pages, &from, changes))?;
        if self.context.core_version >= CORE_VERSION_OWN_CHUNKS {
            for chunk in &new_chunks {
                self.check_owner(&chunk.chunk, inode)?;
            }
        }
        let mut bytes = 0;
        for (hash, page) in changed.pages {
            let key = page_key(inode, &hash);
            if self.tables.get(Table::Pages, &key)?.is_none() {
                bytes += length(&page);
                self.tables.put(Table::Pages, &key, page);
            }
        }
        collect::protect(self.tables, inode, root)?;
        let mut position: u64 = load(self.tables, Table::Meta, meta::FEED)?.unwrap_or(0);
        let first = position;
        for chunk in new_chunks {
            position += 1;
            bytes += u64::from(chunk.length);
            let row = ChunkRow {
                chunk: chunk.chunk,
                length: chunk.length,
                inode: *inode,
                scheme: chunk.scheme,
            };
            let stored = encode(&row);
            self.tables.put(Table::Rows, &row_key(&row.chunk, position), stored.clone());
            self.tables.put(Table::Feed, &position.to_be_bytes(), stored);
        }
        if position > first {
            // Nodes may have deleted chunks whose receipts expired before the commit.
            match receipts_until {
                Some(until) if until >= self.context.time => {}
                _ => return Err(Rejection::ReceiptsExpired.into()),
            }
            self.tables.put(Table::Meta, meta::FEED, encode(&position));
        }
        self.charge(home, inode, Usage { bytes, inodes: 0, rows: position - first })
    }

    /// Rejects a chunk that another file already references. Otherwise, knowing a chunk's ID would be enough to read
    /// it.
    fn check_owner(&self, chunk: &ChunkId, inode: &InodeId) -> Result<(), OpError> {
        let (from, to) = (row_key(chunk, 0), row_key(chunk, u64::MAX));
        match self.tables.scan(Table::Rows, &from, &to, 1)?.first() {
            Some((_, row)) if parse::<ChunkRow>(Table::Rows, row)?.inode != *inode => {
                Err(Rejection::Manifest.into())
            }
            _ => Ok(()),
        }
    }

    fn changed_slots(&self) -> &'c [(u64, Slot)] {
        self.context.slots.get(&self.at.index).copied().unwrap_or_default()
    }
}

/// The chunks that differ from their slots' previous contents. A no-op change does not affect the signed root, so a
/// gateway could have injected it. It therefore creates no row and is not charged.
fn fresh_chunks(
    pages: &impl Pages,
    from: &BaseManifest,
    changes: &[(u64, Slot)],
) -> Result<Vec<SlotChunk>, ManifestError> {
    let mut new_chunks = Vec::new();
    for page in changes.chunk_by(|left, right| left.0 / FANOUT == right.0 / FANOUT) {
        let start = page[0].0 / FANOUT * FANOUT;
        let previous = manifest::read(pages, from.root, from.slots, start, start + FANOUT)?;
        for (slot, content) in page {
            match content {
                Slot::Chunk(chunk) if !previous.contains(&(*slot, *chunk)) => {
                    new_chunks.push(*chunk)
                }
                _ => {}
            }
        }
    }
    Ok(new_chunks)
}
