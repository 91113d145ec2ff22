//! Manifests: hash trees of small pages that map a file's slots to chunks.
//!
//! Slot i covers the bytes i·class to (i+1)·class. A leaf page lists up to 64 slots, and an interior page the hashes of
//! up to 64 pages. The tree is canonical: no page ends with a hole, empty pages are omitted, and the slot count
//! determines the height. Changing one slot therefore rewrites one page per level, and the changed slots and the old
//! pages suffice to compute the new root.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};

use crate::chunk::Redundancy;
use crate::encoding::{Malformed, decode, encode};
use crate::hash::Hash;
use crate::id::{ChunkId, WriteId};

/// Slots in a leaf page, children in an interior page.
pub const FANOUT: u64 = 64;
/// Maximum encoded size of a page.
pub const PAGE_BYTES_MAX: usize = 4096;
/// Maximum number of slots per file: one exbibyte with 1 MiB slots.
pub const SLOTS_MAX: u64 = 1 << 40;
/// Maximum number of slots that one op changes. Larger changes are staged as partial versions.
pub const CHANGES_MAX: usize = 8192;

/// The chunk that stores a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SlotChunk {
    pub chunk: ChunkId,
    /// The ciphertext length in bytes.
    pub length: u32,
    /// The write that encrypted the chunk; part of the encryption context.
    pub write: WriteId,
    /// The generation of the file key that encrypted the chunk.
    pub generation: u32,
    pub scheme: Redundancy,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Slot {
    /// Zeros; nothing is stored.
    Hole,
    Chunk(SlotChunk),
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum Page {
    /// Up to 64 slots. The last is never a hole.
    Leaf(Vec<Slot>),
    /// Up to 64 child pages. `None` is a subtree of holes, and is never last.
    Interior(Vec<Option<Hash>>),
}

/// The root of a manifest; `None` if every slot is a hole.
pub type Root = Option<Hash>;

/// Why a manifest could not be read or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("manifest page {0} is missing")]
    MissingPage(Hash),
    #[error("manifest page {0} does not belong where it is named")]
    Misplaced(Hash),
    #[error("the changed slots are not ascending, or lie beyond the end, or are too many")]
    Changes,
    #[error("a file has at most {SLOTS_MAX} slots")]
    TooLong,
}

impl Page {
    /// Returns the page's hash and encoding.
    pub fn seal(&self) -> (Hash, Vec<u8>) {
        let bytes = encode(self);
        (Self::hash(&bytes), bytes)
    }

    /// The hash of an encoded page.
    pub fn hash(bytes: &[u8]) -> Hash {
        Hash::of("coffer/v1/manifest-page", bytes)
    }

    /// Decodes a page. Rejects non-canonical forms.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        let what = "manifest page";
        let page: Self = decode(what, bytes)?;
        let (length, has_valid_end) = match &page {
            Self::Leaf(slots) => (slots.len(), !matches!(slots.last(), None | Some(Slot::Hole))),
            Self::Interior(children) => (children.len(), matches!(children.last(), Some(Some(_)))),
        };
        if length > 64 || !has_valid_end {
            let reason = "empty, too long, or ending in a hole".to_owned();
            return Err(Malformed { what, reason }.into());
        }
        Ok(page)
    }
}

/// A source of manifest pages.
pub trait Pages {
    fn page(&self, hash: &Hash) -> Result<Option<Page>, ManifestError>;
}

impl Pages for BTreeMap<Hash, Vec<u8>> {
    fn page(&self, hash: &Hash) -> Result<Option<Page>, ManifestError> {
        self.get(hash).map(|bytes| Page::parse(bytes)).transpose()
    }
}

/// How many levels of pages a file of `slots` slots has; 0 for none.
pub fn height(slots: u64) -> u32 {
    let mut levels = 0;
    let mut pages = slots;
    while pages > 1 || (levels == 0 && pages > 0) {
        pages = pages.div_ceil(FANOUT);
        levels += 1;
    }
    levels
}

/// The number of slots that one page of the given level covers (leaf pages are level 1).
fn slots_per_page(level: u32) -> u64 {
    FANOUT.pow(level)
}

/// A manifest after a change: its root and the pages that are new.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ManifestUpdate {
    pub root: Root,
    /// The pages along the changed paths, by hash.
    pub pages: Vec<(Hash, Vec<u8>)>,
}

/// Resizes the manifest `old` from `old_slots` to `new_slots` and applies `changes`, which must be strictly ascending.
/// Added slots default to holes.
pub fn change(
    pages: &impl Pages,
    old: Root,
    old_slots: u64,
    new_slots: u64,
    changes: &[(u64, Slot)],
) -> Result<ManifestUpdate, ManifestError> {
    if old_slots > SLOTS_MAX || new_slots > SLOTS_MAX {
        return Err(ManifestError::TooLong);
    }
    let ascending = changes.windows(2).all(|pair| pair[0].0 < pair[1].0);
    let in_range = changes.last().is_none_or(|(slot, _)| *slot < new_slots);
    if !ascending || !in_range || changes.len() > CHANGES_MAX {
        return Err(ManifestError::Changes);
    }
    let mut writer = PageWriter { pages, written: Vec::new(), positions: BTreeMap::new() };
    let (mut root, mut level) = (old, height(old_slots));
    let target = height(new_slots);
    if new_slots < old_slots {
        root = writer.truncate_subtree(root, level, new_slots)?;
        while level > target {
            root = writer.first_child(root, level)?;
            level -= 1;
        }
    }
    while level < target {
        level += 1;
        if level > 1 {
            root = root.map(|child| writer.write(&Page::Interior(vec![Some(child)])));
        }
    }
    if !changes.is_empty() {
        root = writer.put(root, level, 0, changes)?;
    }
    // Drop intermediate pages that a later step replaced.
    let live = writer.reachable(root);
    let written = writer.written;
    Ok(ManifestUpdate {
        root,
        pages: written.into_iter().filter(|(hash, _)| live.contains(hash)).collect(),
    })
}

struct PageWriter<'a, P> {
    pages: &'a P,
    written: Vec<(Hash, Vec<u8>)>,
    /// Each page's index in `written`.
    positions: BTreeMap<Hash, usize>,
}

impl<P: Pages> PageWriter<'_, P> {
    fn write(&mut self, page: &Page) -> Hash {
        let (hash, bytes) = page.seal();
        self.positions.entry(hash).or_insert_with(|| {
            self.written.push((hash, bytes));
            self.written.len() - 1
        });
        hash
    }

    fn bytes(&self, hash: &Hash) -> Option<&[u8]> {
        let (_, bytes) = self.written.get(*self.positions.get(hash)?)?;
        Some(bytes)
    }

    fn load(&self, hash: &Hash) -> Result<Page, ManifestError> {
        match self.bytes(hash) {
            Some(bytes) => Page::parse(bytes),
            None => self.pages.page(hash)?.ok_or(ManifestError::MissingPage(*hash)),
        }
    }

    /// The written pages that are part of the tree below `root`.
    fn reachable(&self, root: Root) -> BTreeSet<Hash> {
        let mut live = BTreeSet::new();
        let mut stack: Vec<Hash> = root.into_iter().collect();
        while let Some(hash) = stack.pop() {
            let Some(bytes) = self.bytes(&hash) else { continue };
            if live.insert(hash)
                && let Ok(Page::Interior(children)) = Page::parse(bytes)
            {
                stack.extend(children.into_iter().flatten());
            }
        }
        live
    }

    fn slots(&self, node: Root) -> Result<Vec<Slot>, ManifestError> {
        let Some(hash) = node else { return Ok(Vec::new()) };
        match self.load(&hash)? {
            Page::Leaf(slots) => Ok(slots),
            Page::Interior(_) => Err(ManifestError::Misplaced(hash)),
        }
    }

    fn children(&self, node: Root) -> Result<Vec<Option<Hash>>, ManifestError> {
        let Some(hash) = node else { return Ok(Vec::new()) };
        match self.load(&hash)? {
            Page::Interior(children) => Ok(children),
            Page::Leaf(_) => Err(ManifestError::Misplaced(hash)),
        }
    }

    fn leaf(&mut self, mut slots: Vec<Slot>) -> Root {
        while slots.last() == Some(&Slot::Hole) {
            slots.pop();
        }
        if slots.is_empty() { None } else { Some(self.write(&Page::Leaf(slots))) }
    }

    fn interior(&mut self, mut children: Vec<Option<Hash>>) -> Root {
        while children.last() == Some(&None) {
            children.pop();
        }
        if children.is_empty() { None } else { Some(self.write(&Page::Interior(children))) }
    }

    fn first_child(&self, node: Root, level: u32) -> Result<Root, ManifestError> {
        if level < 2 {
            return Ok(None);
        }
        Ok(self.children(node)?.first().copied().flatten())
    }

    /// Truncates the subtree `node` to `slots_to_keep` slots.
    fn truncate_subtree(
        &mut self,
        node: Root,
        level: u32,
        slots_to_keep: u64,
    ) -> Result<Root, ManifestError> {
        if node.is_none() || level == 0 || slots_to_keep == 0 {
            return Ok(None);
        }
        if slots_to_keep >= slots_per_page(level) {
            return Ok(node);
        }
        if level == 1 {
            let mut slots = self.slots(node)?;
            slots.truncate(index(slots_to_keep));
            return Ok(self.leaf(slots));
        }
        let child_span = slots_per_page(level - 1);
        let mut children = self.children(node)?;
        children.truncate(index(slots_to_keep.div_ceil(child_span)));
        let partial_child_index = index(slots_to_keep / child_span);
        if !slots_to_keep.is_multiple_of(child_span)
            && let Some(child) = children.get(partial_child_index).copied()
        {
            children[partial_child_index] =
                self.truncate_subtree(child, level - 1, slots_to_keep % child_span)?;
        }
        Ok(self.interior(children))
    }

    /// Applies `changes` to the subtree `node`, whose first slot is `start`.
    fn put(
        &mut self,
        node: Root,
        level: u32,
        start: u64,
        changes: &[(u64, Slot)],
    ) -> Result<Root, ManifestError> {
        if level <= 1 {
            let mut slots = self.slots(node)?;
            for (slot, content) in changes {
                let position = index(slot - start);
                if slots.len() <= position {
                    slots.resize(position + 1, Slot::Hole);
                }
                slots[position] = *content;
            }
            return Ok(self.leaf(slots));
        }
        let child_span = slots_per_page(level - 1);
        let mut children = self.children(node)?;
        let mut rest = changes;
        while let Some((slot, _)) = rest.first() {
            let position = (slot - start) / child_span;
            let end = start + (position + 1) * child_span;
            let (child_changes, remaining_changes) =
                rest.split_at(rest.partition_point(|(slot, _)| *slot < end));
            let child_index = index(position);
            if children.len() <= child_index {
                children.resize(child_index + 1, None);
            }
            children[child_index] = self.put(
                children[child_index],
                level - 1,
                start + position * child_span,
                child_changes,
            )?;
            rest = remaining_changes;
        }
        Ok(self.interior(children))
    }
}

fn index(value: u64) -> usize {
    usize::try_from(value).expect("an index inside a page is small")
}

/// Reads the slots `from..to` of a manifest of `slots` slots, omitting holes. Pages are looked up by hash, so the root
/// authenticates the result. Fails at the first missing page.
pub fn read(
    pages: &impl Pages,
    root: Root,
    slots: u64,
    from: u64,
    to: u64,
) -> Result<Vec<(u64, SlotChunk)>, ManifestError> {
    let mut found = Vec::new();
    let mut visit = |hash: &Hash| pages.page(hash)?.ok_or(ManifestError::MissingPage(*hash));
    read_subtree(&mut visit, root, height(slots), 0, from, to.min(slots), &mut found)?;
    Ok(found)
}

/// Calls `visit` to load each page that covers a slot in `from..to`, parents first. Used to collect the pages of a
/// range.
pub fn walk(
    visit: &mut impl FnMut(&Hash) -> Result<Page, ManifestError>,
    root: Root,
    slots: u64,
    from: u64,
    to: u64,
) -> Result<(), ManifestError> {
    let mut found = Vec::new();
    read_subtree(visit, root, height(slots), 0, from, to.min(slots), &mut found)
}

fn read_subtree(
    visit: &mut impl FnMut(&Hash) -> Result<Page, ManifestError>,
    node: Root,
    level: u32,
    start: u64,
    from: u64,
    to: u64,
    found: &mut Vec<(u64, SlotChunk)>,
) -> Result<(), ManifestError> {
    let Some(hash) = node else { return Ok(()) };
    if level == 0 || from >= to || start >= to || start + slots_per_page(level) <= from {
        return Ok(());
    }
    match visit(&hash)? {
        Page::Leaf(slots) if level == 1 => {
            for (slot, content) in (start..).zip(slots) {
                if let (true, Slot::Chunk(chunk)) = ((from..to).contains(&slot), content) {
                    found.push((slot, chunk));
                }
            }
        }
        Page::Interior(children) if level > 1 => {
            let child_span = slots_per_page(level - 1);
            for (child, position) in children.into_iter().zip(0u64..) {
                read_subtree(
                    visit,
                    child,
                    level - 1,
                    start + position * child_span,
                    from,
                    to,
                    found,
                )?;
            }
        }
        _ => return Err(ManifestError::Misplaced(hash)),
    }
    Ok(())
}

#[cfg(test)]
mod tests;
