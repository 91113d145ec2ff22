//! The reference model: an in-memory tree that lists every rule that an op violates. It is written from the
//! specification rather than the code, so it has no rows, overlays or order of checks. An op must be applied if it
//! violates no rule, and otherwise be rejected for one of its violations.

use std::collections::{BTreeMap, BTreeSet};

use coffer_model::bundle::PAYLOAD_BYTES_MAX;
use coffer_model::chunk::ChunkClass;
use coffer_model::hash::Hash;
use coffer_model::id::{ChunkId, ClusterId, InodeId, NameTag, PrincipalId};
use coffer_model::manifest::{CHANGES_MAX, SLOTS_MAX, Slot, SlotChunk};
use coffer_model::name::PATH_DEPTH_MAX;
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, LeafHash, Object, StagedKey,
    WRAP_BYTES_MAX,
};
use coffer_model::op::{Base, Change, HeadChange, Op, Rejection, Rule};
use coffer_model::time::LogTime;

use crate::kit::manifest_of;

/// The quota charged per entry, in addition to its payloads.
const ENTRY_BYTES: u64 = 256;

/// A file's slot count and the chunk in each slot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Content {
    pub(crate) slots: u64,
    pub(crate) chunks: BTreeMap<u64, SlotChunk>,
}

impl Content {
    /// This content with another length and some slots changed.
    pub(crate) fn changed(&self, slots: u64, changes: &[(u64, Slot)]) -> Self {
        let mut chunks = self.chunks.clone();
        chunks.retain(|slot, _| *slot < slots);
        for (slot, content) in changes {
            match content {
                Slot::Chunk(chunk) => chunks.insert(*slot, *chunk),
                Slot::Hole => chunks.remove(slot),
            };
        }
        Self { slots, chunks }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Version {
    pub(crate) leaf: HeadLeaf,
    pub(crate) content: Content,
    payload_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Partial {
    pub(crate) directory: InodeId,
    pub(crate) class: ChunkClass,
    pub(crate) content: Content,
}

/// A directory entry, live or a tombstone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Name {
    pub(crate) leaf: EntryLeaf,
}

/// A file, directory or symlink.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ModelInode {
    pub(crate) kind: Kind,
    pub(crate) home: InodeId,
    /// The inode's current or last name; `None` for a home's root.
    pub(crate) place: Option<EntryKey>,
    pub(crate) is_linked: bool,
    pub(crate) names: BTreeMap<NameTag, Name>,
    pub(crate) versions: Vec<Version>,
    pub(crate) attrs: Hash,
    /// The size of the attributes' payload.
    attrs_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Used {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    pub(crate) rows: u64,
}

#[derive(Clone)]
pub(crate) struct TreeModel {
    pub(crate) cluster: ClusterId,
    /// Whether name history is kept, as it is from core version 5.
    pub(crate) history: bool,
    pub(crate) owners: BTreeMap<InodeId, PrincipalId>,
    pub(crate) inodes: BTreeMap<InodeId, ModelInode>,
    /// The current leaf hash of each object.
    pub(crate) leaf_hashes: BTreeMap<Object, LeafHash>,
    pub(crate) partials: BTreeMap<StagedKey, Partial>,
    /// The chunk references, in commit order.
    pub(crate) feed: Vec<(ChunkId, u32, InodeId)>,
    /// The number of chunk rows ever created.
    pub(crate) rows_made: u64,
    pub(crate) used: BTreeMap<InodeId, Used>,
    /// Usage by inode and home.
    charged: BTreeMap<(InodeId, InodeId), Used>,
    /// The inodes that await purging, with the time at which they were unlinked or last staged.
    pub(crate) pending_purges: BTreeMap<InodeId, LogTime>,
    pages: BTreeSet<(InodeId, Hash)>,
}

/// An op with its payloads, author and log position.
pub(crate) struct OpInput<'a> {
    pub(crate) author: PrincipalId,
    pub(crate) op: &'a Op,
    pub(crate) changes: &'a [(u64, Slot)],
    pub(crate) blobs: &'a BTreeMap<Hash, Vec<u8>>,
    pub(crate) time: LogTime,
    pub(crate) sequence: u64,
}

type Reasons = Vec<Rejection>;

fn invalid() -> Rejection {
    Rejection::Invalid(Rule::TwoNames)
}

/// Whether two rejections are equal, ignoring which rule an `Invalid` names.
pub(crate) fn same(reason: &Rejection, given: &Rejection) -> bool {
    matches!((reason, given), (Rejection::Invalid(_), Rejection::Invalid(_))) || reason == given
}

impl TreeModel {
    /// Whether an inode exists and has a path to a home's root, through live or deleted entries.
    pub(crate) fn is_reachable(&self, inode: InodeId) -> bool {
        let mut at = inode;
        while let Some(item) = self.inodes.get(&at) {
            let Some(place) = item.place else { return item.home == at };
            at = place.directory;
        }
        false
    }

    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            history: false,
            owners: BTreeMap::new(),
            inodes: BTreeMap::new(),
            leaf_hashes: BTreeMap::new(),
            partials: BTreeMap::new(),
            feed: Vec::new(),
            rows_made: 0,
            used: BTreeMap::new(),
            charged: BTreeMap::new(),
            pending_purges: BTreeMap::new(),
            pages: BTreeSet::new(),
        }
    }

    /// Adds a user with an empty home.
    pub(crate) fn register(&mut self, owner: PrincipalId, registration: &Op) {
        let Op::Register { user, attrs, .. } = registration else { panic!("no registration") };
        let home = user.leaf.home;
        self.owners.insert(home, owner);
        self.charge(home, home, Used { bytes: ENTRY_BYTES, inodes: 1, rows: 0 });
        let root = ModelInode {
            kind: Kind::Directory,
            home,
            place: None,
            is_linked: true,
            names: BTreeMap::new(),
            versions: Vec::new(),
            attrs: attrs.leaf.payload,
            attrs_bytes: "attributes home".len() as u64,
        };
        self.inodes.insert(home, root);
        self.record_hashes(registration);
    }

    fn record_hashes(&mut self, op: &Op) {
        for change in op.changes() {
            let hash = change.leaf_hash(&self.cluster);
            self.leaf_hashes.insert(change.object, hash);
        }
    }

    /// The inode and its ancestors, nearest first.
    fn ancestry(&self, inode: InodeId) -> Vec<(InodeId, &ModelInode)> {
        let mut chain = Vec::new();
        let mut at = Some(inode);
        while let Some(id) = at {
            let item = &self.inodes[&id];
            chain.push((id, item));
            at = item.place.map(|place| place.directory);
        }
        chain
    }

    /// Whether the inode and all its ancestors are linked.
    pub(crate) fn alive(&self, inode: InodeId) -> bool {
        self.inodes.contains_key(&inode)
            && self.ancestry(inode).iter().all(|(_, item)| item.is_linked)
    }

    pub(crate) fn depth(&self, inode: InodeId) -> usize {
        self.ancestry(inode).len() - 1
    }

    fn is_below(&self, inode: InodeId, above: InodeId) -> bool {
        self.ancestry(inode).iter().any(|(id, _)| *id == above)
    }

    fn empty(&self, directory: InodeId) -> bool {
        self.inodes[&directory].names.values().all(|name| name.leaf.state != EntryState::Live)
    }

    pub(crate) fn name(&self, key: &EntryKey) -> Option<&Name> {
        self.inodes.get(&key.directory)?.names.get(&key.tag)
    }

    /// Every reason for which the op may be rejected.
    pub(crate) fn violations(&self, case: &OpInput<'_>) -> Reasons {
        let mut reasons = Reasons::new();
        let r = &mut reasons;
        match case.op {
            Op::Create { entry, attrs, head } => {
                self.check_parent(case, entry.key.directory, r);
                self.check_entry(case, entry, None, r);
                if entry.leaf.adopted_at != 0 {
                    r.push(invalid());
                }
                self.check_free_name(entry, r);
                if self.inodes.contains_key(&entry.leaf.inode) {
                    r.push(Rejection::InodeExists);
                }
                if (entry.leaf.kind == Kind::Directory) != head.is_none()
                    || attrs.key != entry.leaf.inode
                    || head.as_ref().is_some_and(|head| head.change.key != entry.leaf.inode)
                {
                    r.push(invalid());
                }
                self.check_expected(Object::Attrs(attrs.key), attrs.expected, r);
                self.check_payload(case, attrs.leaf.payload, None, r);
                if let Some(head) = head {
                    self.check_head(case, head, r);
                }
            }
            Op::Commit { head, attrs } => {
                let inode = head.change.key;
                self.check_writable(case, inode, r);
                if self.inodes.get(&inode).is_some_and(|item| item.kind == Kind::Directory) {
                    r.push(Rejection::IsADirectory);
                }
                self.check_head(case, head, r);
                if let Some(attrs) = attrs {
                    if attrs.key != inode {
                        r.push(invalid());
                    }
                    self.check_expected(Object::Attrs(attrs.key), attrs.expected, r);
                    let existing = self.inodes.get(&attrs.key).map(|item| item.attrs);
                    self.check_payload(case, attrs.leaf.payload, existing, r);
                }
            }
            Op::Stage { staged, base, receipts_until } => {
                let (key, leaf) = (staged.key, &staged.leaf);
                self.check_parent(case, leaf.directory, r);
                if let Some(item) = self.inodes.get(&key.inode) {
                    self.check_writable(case, key.inode, r);
                    let home = self.inodes.get(&leaf.directory).map(|directory| directory.home);
                    if home.is_some_and(|home| home != item.home) {
                        r.push(Rejection::CrossHome);
                    }
                    if item.kind == Kind::Directory {
                        r.push(Rejection::IsADirectory);
                    }
                }
                self.check_expected(Object::Staged(key), staged.expected, r);
                let content = match (base, self.partials.get(&key)) {
                    (Base::Staged, Some(partial)) => {
                        if partial.class != leaf.class || partial.directory != leaf.directory {
                            r.push(invalid());
                        }
                        Some(partial.content.clone())
                    }
                    (Base::Empty, None) => Some(Content::default()),
                    (Base::Version(number), None) => self.version(key.inode, *number, leaf.class),
                    _ => {
                        r.push(invalid());
                        None
                    }
                };
                let slots = (leaf.slots, leaf.root);
                self.check_slots(case, key.inode, content, slots, *receipts_until, r);
            }
            Op::SetAttrs { attrs } => {
                self.check_writable(case, attrs.key, r);
                self.check_expected(Object::Attrs(attrs.key), attrs.expected, r);
                let existing = self.inodes.get(&attrs.key).map(|item| item.attrs);
                self.check_payload(case, attrs.leaf.payload, existing, r);
            }
            Op::Rename { from, to } => self.check_rename(case, from, to, r),
            Op::Remove { entry, only_empty } => {
                self.check_parent(case, entry.key.directory, r);
                self.check_expected(Object::Entry(entry.key), entry.expected, r);
                let Some(name) = self.live_name(&entry.key, r) else { return reasons };
                if entry.leaf != (EntryLeaf { state: EntryState::Deleted, ..name.leaf.clone() }) {
                    r.push(invalid());
                }
                let inode = name.leaf.inode;
                if *only_empty && name.leaf.kind == Kind::Directory && !self.empty(inode) {
                    r.push(Rejection::NotEmpty);
                }
            }
            Op::Undelete { entry } => {
                let leaf = &entry.leaf;
                self.check_parent(case, entry.key.directory, r);
                let own_tombstone =
                    self.name(&entry.key).filter(|name| name.leaf.inode == leaf.inode);
                self.check_entry(case, entry, own_tombstone.map(|name| name.leaf.name), r);
                self.check_free_name(entry, r);
                if leaf.adopted_at > case.sequence {
                    r.push(invalid());
                }
                match self.inodes.get(&leaf.inode) {
                    None => r.push(Rejection::NotFound),
                    Some(item) => {
                        let directory = self.inodes.get(&entry.key.directory);
                        if directory.is_some_and(|directory| directory.home != item.home) {
                            r.push(Rejection::CrossHome);
                        }
                        if item.is_linked || item.kind != leaf.kind {
                            r.push(invalid());
                        }
                    }
                }
            }
            other => panic!("not an op of the tree: {}", other.verb()),
        }
        reasons
    }

    fn check_rename(
        &self,
        case: &OpInput<'_>,
        from: &Change<EntryKey, EntryLeaf>,
        to: &Change<EntryKey, EntryLeaf>,
        r: &mut Reasons,
    ) {
        if self.history {
            self.check_move_source(case, from.key.directory, r);
        } else {
            self.check_parent(case, from.key.directory, r);
        }
        self.check_parent(case, to.key.directory, r);
        self.check_entry(case, to, None, r);
        self.check_expected(Object::Entry(from.key), from.expected, r);
        self.check_expected(Object::Entry(to.key), to.expected, r);
        if from.key == to.key {
            r.push(invalid());
        }
        if to.leaf.adopted_at > case.sequence {
            r.push(invalid());
        }
        let home = |directory| self.inodes.get(directory).map(|item| item.home);
        if let (Some(source), Some(target)) = (home(&from.key.directory), home(&to.key.directory))
            && source != target
        {
            r.push(Rejection::CrossHome);
        }
        let Some(source) = self.live_name(&from.key, r) else { return };
        let (inode, kind) = (source.leaf.inode, source.leaf.kind);
        let moved = EntryState::Moved { to: to.key };
        if from.leaf != (EntryLeaf { state: moved, ..source.leaf.clone() })
            || to.leaf.inode != inode
            || to.leaf.kind != kind
        {
            r.push(invalid());
        }
        if kind == Kind::Directory
            && self.inodes.contains_key(&to.key.directory)
            && self.is_below(to.key.directory, inode)
        {
            r.push(Rejection::IntoItself);
        }
        let target = self.name(&to.key).filter(|name| name.leaf.state == EntryState::Live);
        if let Some(target) = target {
            match (kind, target.leaf.kind) {
                (Kind::Directory, Kind::Directory) if !self.empty(target.leaf.inode) => {
                    r.push(Rejection::NotEmpty);
                }
                (Kind::Directory, Kind::Directory) => {}
                (Kind::Directory, _) => r.push(Rejection::NotADirectory),
                (_, Kind::Directory) => r.push(Rejection::IsADirectory),
                _ => {}
            }
        }
    }

    /// Checks a write to a live inode.
    fn check_writable(&self, case: &OpInput<'_>, inode: InodeId, r: &mut Reasons) {
        let Some(item) = self.inodes.get(&inode) else { return r.push(Rejection::NotFound) };
        if !self.alive(inode) {
            r.push(Rejection::NotFound);
        }
        if self.owners[&item.home] != case.author {
            r.push(Rejection::Denied);
        }
        if self.depth(inode) > PATH_DEPTH_MAX {
            r.push(Rejection::TooDeep);
        }
    }

    /// Checks a change to a directory's entries.
    fn check_parent(&self, case: &OpInput<'_>, inode: InodeId, r: &mut Reasons) {
        self.check_writable(case, inode, r);
        let Some(item) = self.inodes.get(&inode) else { return };
        if item.kind != Kind::Directory {
            r.push(Rejection::NotADirectory);
        }
        if self.depth(inode) + 1 >= PATH_DEPTH_MAX {
            r.push(Rejection::TooDeep);
        }
    }

    /// Checks a move out of a directory, which may be deleted.
    fn check_move_source(&self, case: &OpInput<'_>, inode: InodeId, r: &mut Reasons) {
        let Some(item) = self.inodes.get(&inode) else { return r.push(Rejection::NotFound) };
        if !self.is_reachable(inode) {
            r.push(Rejection::NotFound);
        }
        if self.owners[&item.home] != case.author {
            r.push(Rejection::Denied);
        }
        if item.kind != Kind::Directory {
            r.push(Rejection::NotADirectory);
        }
    }

    fn check_expected(&self, object: Object, expected: Option<LeafHash>, r: &mut Reasons) {
        let current = self.leaf_hashes.get(&object).copied();
        if current != expected {
            r.push(Rejection::Conflict { object, current });
        }
    }

    /// Checks a new entry and its payload.
    fn check_entry(
        &self,
        case: &OpInput<'_>,
        entry: &Change<EntryKey, EntryLeaf>,
        existing: Option<Hash>,
        r: &mut Reasons,
    ) {
        let leaf = &entry.leaf;
        let known = matches!(leaf.kind, Kind::Directory | Kind::File | Kind::Symlink);
        let wrapped = (1..=WRAP_BYTES_MAX).contains(&leaf.wrap.len());
        if !known || !wrapped || leaf.state != EntryState::Live {
            r.push(invalid());
        }
        self.check_payload(case, leaf.name, existing, r);
    }

    fn check_free_name(&self, entry: &Change<EntryKey, EntryLeaf>, r: &mut Reasons) {
        let object = Object::Entry(entry.key);
        self.check_expected(object.clone(), entry.expected, r);
        if self.name(&entry.key).is_some_and(|name| name.leaf.state == EntryState::Live) {
            let current = self.leaf_hashes.get(&object).copied();
            r.push(Rejection::Conflict { object, current });
        }
    }

    fn live_name(&self, key: &EntryKey, r: &mut Reasons) -> Option<&Name> {
        let live = self.name(key).filter(|name| name.leaf.state == EntryState::Live);
        if live.is_none() {
            r.push(Rejection::NotFound);
        }
        live
    }

    fn check_payload(
        &self,
        case: &OpInput<'_>,
        hash: Hash,
        existing: Option<Hash>,
        r: &mut Reasons,
    ) {
        match case.blobs.get(&hash) {
            Some(blob) if blob.len() <= PAYLOAD_BYTES_MAX => {}
            None if existing == Some(hash) => {}
            _ => r.push(Rejection::Payload),
        }
    }

    fn version(&self, inode: InodeId, number: u64, class: ChunkClass) -> Option<Content> {
        let versions = &self.inodes.get(&inode)?.versions;
        let version = versions.iter().find(|version| version.leaf.version == number)?;
        (version.leaf.class == class).then(|| version.content.clone())
    }

    /// The content to which a new version's changed slots are applied.
    fn base(&self, head: &HeadChange) -> Option<Content> {
        let (inode, leaf) = (head.change.key, &head.change.leaf);
        match head.base {
            Base::Empty => Some(Content::default()),
            Base::Version(number) => self.version(inode, number, leaf.class),
            Base::Staged => {
                let partial = self.partials.get(&StagedKey { inode, write: leaf.write })?;
                (partial.class == leaf.class).then(|| partial.content.clone())
            }
        }
    }

    fn check_head(&self, case: &OpInput<'_>, head: &HeadChange, r: &mut Reasons) {
        let (inode, leaf) = (head.change.key, &head.change.leaf);
        self.check_expected(Object::Head(inode), head.change.expected, r);
        let versions = self.inodes.get(&inode).map_or(0, |item| item.versions.len() as u64);
        if leaf.version != versions + 1 {
            r.push(invalid());
        }
        if leaf.restored != 0 && head.base != Base::Version(leaf.restored) {
            r.push(invalid());
        }
        let slots = (leaf.slots, leaf.root);
        self.check_slots(case, inode, self.base(head), slots, head.receipts_until, r);
        let previous = self.inodes.get(&inode).and_then(|item| {
            item.versions.iter().find(|version| version.leaf.version == leaf.restored)
        });
        let restored_version =
            previous.filter(|previous| self.history && previous.leaf.payload == leaf.payload);
        if restored_version.is_some_and(|previous| previous.leaf.write != leaf.write) {
            r.push(invalid());
        }
        self.check_payload(
            case,
            leaf.payload,
            restored_version.map(|previous| previous.leaf.payload),
            r,
        );
    }

    fn check_slots(
        &self,
        case: &OpInput<'_>,
        inode: InodeId,
        base: Option<Content>,
        (slots, root): (u64, Option<Hash>),
        receipts_until: Option<LogTime>,
        r: &mut Reasons,
    ) {
        let ascending = case.changes.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let is_in_range = case.changes.iter().all(|(slot, _)| *slot < slots);
        let is_within_limits = case.changes.len() <= CHANGES_MAX && slots <= SLOTS_MAX;
        let Some(base) = base.filter(|_| ascending && is_in_range && is_within_limits) else {
            return r.push(Rejection::Manifest);
        };
        let content = base.changed(slots, case.changes);
        if manifest_of(content.slots, &content.chunks).0 != root {
            r.push(Rejection::Manifest);
        }
        let is_others = |chunk: &SlotChunk| {
            let first = self.feed.iter().find(|(named, ..)| *named == chunk.chunk);
            first.is_some_and(|(_, _, of)| *of != inode)
        };
        if self.history && fresh(&base, case.changes).iter().any(is_others) {
            r.push(Rejection::Manifest);
        }
        let is_expired = receipts_until.is_none_or(|until| until < case.time);
        if is_expired && !fresh(&base, case.changes).is_empty() {
            r.push(Rejection::ReceiptsExpired);
        }
    }

    /// Applies an op and returns the bytes charged.
    pub(crate) fn apply(&mut self, case: &OpInput<'_>) -> u64 {
        let mut cost = 0;
        match case.op {
            Op::Create { entry, attrs, head } => {
                let home = self.inodes[&entry.key.directory].home;
                let item = ModelInode {
                    kind: entry.leaf.kind,
                    home,
                    place: Some(entry.key),
                    is_linked: true,
                    names: BTreeMap::new(),
                    versions: Vec::new(),
                    attrs: attrs.leaf.payload,
                    attrs_bytes: case.blobs[&attrs.leaf.payload].len() as u64,
                };
                self.inodes.insert(entry.leaf.inode, item);
                self.put_name(entry);
                if let Some(head) = head {
                    cost += self.put_version(case, head, home);
                }
                cost += ENTRY_BYTES;
                let used = Used { bytes: ENTRY_BYTES, inodes: 1, rows: 0 };
                self.charge(home, entry.leaf.inode, used);
                self.pending_purges.remove(&entry.leaf.inode);
            }
            Op::Commit { head, attrs } => {
                let home = self.inodes[&head.change.key].home;
                cost += self.put_version(case, head, home);
                if let Some(attrs) = attrs {
                    cost += self.put_attrs(case, attrs);
                }
            }
            Op::Stage { staged, base, .. } => {
                let (key, leaf) = (staged.key, &staged.leaf);
                let home = self.inodes[&leaf.directory].home;
                let from = match base {
                    Base::Empty => Content::default(),
                    Base::Version(number) => self.version(key.inode, *number, leaf.class).unwrap(),
                    Base::Staged => self.partials[&key].content.clone(),
                };
                let content = from.changed(leaf.slots, case.changes);
                cost += self.put_content(case, key.inode, home, &from, &content);
                let partial = Partial { directory: leaf.directory, class: leaf.class, content };
                self.partials.insert(key, partial);
                if !self.inodes.contains_key(&key.inode) {
                    self.pending_purges.insert(key.inode, case.time);
                }
            }
            Op::SetAttrs { attrs } => cost += self.put_attrs(case, attrs),
            Op::Rename { from, to } => {
                let replaced = self
                    .name(&to.key)
                    .filter(|name| name.leaf.state == EntryState::Live)
                    .map(|name| name.leaf.inode);
                if let Some(replaced) = replaced {
                    self.inode_mut(replaced).is_linked = false;
                    self.pending_purges.insert(replaced, case.time);
                }
                self.put_name(from);
                self.put_name(to);
                self.inode_mut(to.leaf.inode).place = Some(to.key);
                cost += self.charge_name(to.leaf.inode);
            }
            Op::Remove { entry, .. } => {
                self.put_name(entry);
                self.inode_mut(entry.leaf.inode).is_linked = false;
                self.pending_purges.insert(entry.leaf.inode, case.time);
            }
            Op::Undelete { entry } => {
                let inode = entry.leaf.inode;
                let is_own_tombstone =
                    self.name(&entry.key).is_some_and(|name| name.leaf.inode == inode);
                self.put_name(entry);
                let item = self.inode_mut(inode);
                item.place = Some(entry.key);
                item.is_linked = true;
                self.pending_purges.remove(&inode);
                if !is_own_tombstone && !self.history {
                    cost += self.charge_name(inode);
                }
            }
            other => panic!("not an op of the tree: {}", other.verb()),
        }
        self.record_hashes(case.op);
        if let Op::Create { head: Some(head), .. } | Op::Commit { head, .. } = case.op
            && head.base == Base::Staged
        {
            let key = StagedKey { inode: head.change.key, write: head.change.leaf.write };
            self.partials.remove(&key);
            self.leaf_hashes.remove(&Object::Staged(key));
        }
        cost
    }

    /// Replaces the attributes. With history, the previous ones are kept and their size is charged.
    fn put_attrs(&mut self, case: &OpInput<'_>, attrs: &Change<InodeId, AttrsLeaf>) -> u64 {
        let item = self.inode_mut(attrs.key);
        let (home, previous) = (item.home, item.attrs_bytes);
        item.attrs = attrs.leaf.payload;
        if let Some(blob) = case.blobs.get(&attrs.leaf.payload) {
            item.attrs_bytes = blob.len() as u64;
        }
        let cost = if self.history { previous } else { 0 };
        self.charge(home, attrs.key, Used { bytes: cost, inodes: 0, rows: 0 });
        cost
    }

    /// Enables name history, and drops the tombstones of purged inodes.
    pub(crate) fn begin_history(&mut self) {
        self.history = true;
        let all: Vec<InodeId> = self.inodes.keys().copied().collect();
        self.drop_tombstones(|inode| !all.contains(&inode));
    }

    fn drop_tombstones(&mut self, is_gone: impl Fn(InodeId) -> bool) {
        for (directory, item) in &mut self.inodes {
            item.names.retain(|tag, name| {
                let gone = name.leaf.state != EntryState::Live && is_gone(name.leaf.inode);
                if gone {
                    self.leaf_hashes
                        .remove(&Object::Entry(EntryKey { directory: *directory, tag: *tag }));
                }
                !gone
            });
        }
    }

    fn inode_mut(&mut self, inode: InodeId) -> &mut ModelInode {
        self.inodes.get_mut(&inode).unwrap()
    }

    fn charge(&mut self, home: InodeId, inode: InodeId, delta: Used) {
        let home_usage = self.used.entry(home).or_default();
        let inode_usage = self.charged.entry((inode, home)).or_default();
        for used in [home_usage, inode_usage] {
            used.bytes += delta.bytes;
            used.inodes += delta.inodes;
            used.rows += delta.rows;
        }
    }

    /// Removes an inode entirely, and unlinks its children.
    pub(crate) fn purge(&mut self, inode: InodeId) {
        let since = self.pending_purges.remove(&inode).unwrap();
        if let Some(item) = self.inodes.remove(&inode) {
            assert!(!item.is_linked, "only unlinked inodes are purged");
            if let Some(place) = item.place
                && self.name(&place).is_some_and(|name| name.leaf.inode == inode)
            {
                self.inode_mut(place.directory).names.remove(&place.tag);
                self.leaf_hashes.remove(&Object::Entry(place));
            }
            for tag in item.names.keys() {
                self.leaf_hashes.remove(&Object::Entry(EntryKey { directory: inode, tag: *tag }));
            }
            for (id, child) in &mut self.inodes {
                if child.place.is_some_and(|place| place.directory == inode) {
                    child.place = None;
                    if std::mem::take(&mut child.is_linked) {
                        self.pending_purges.insert(*id, since);
                    }
                }
            }
        }
        if self.history {
            self.drop_tombstones(|id| id == inode);
        }
        self.leaf_hashes.remove(&Object::Head(inode));
        self.leaf_hashes.remove(&Object::Attrs(inode));
        for key in self.partials.keys().filter(|key| key.inode == inode) {
            self.leaf_hashes.remove(&Object::Staged(*key));
        }
        self.partials.retain(|key, _| key.inode != inode);
        self.feed.retain(|(_, _, of)| *of != inode);
        self.pages.retain(|(of, _)| *of != inode);
        let charged = std::mem::take(&mut self.charged);
        let (refunded, kept) = charged.into_iter().partition(|((of, _), _)| *of == inode);
        self.charged = kept;
        let refunded: BTreeMap<(InodeId, InodeId), Used> = refunded;
        for ((_, home), refunded) in refunded {
            let used = self.used.get_mut(&home).unwrap();
            used.bytes -= refunded.bytes;
            used.inodes -= refunded.inodes;
            used.rows -= refunded.rows;
        }
    }

    fn charge_name(&mut self, inode: InodeId) -> u64 {
        let home = self.inodes[&inode].home;
        self.charge(home, inode, Used { bytes: ENTRY_BYTES, inodes: 0, rows: 0 });
        ENTRY_BYTES
    }

    fn put_name(&mut self, entry: &Change<EntryKey, EntryLeaf>) {
        let name = Name { leaf: entry.leaf.clone() };
        self.inode_mut(entry.key.directory).names.insert(entry.key.tag, name);
    }

    fn put_version(&mut self, case: &OpInput<'_>, head: &HeadChange, home: InodeId) -> u64 {
        let (inode, leaf) = (head.change.key, &head.change.leaf);
        let from = self.base(head).unwrap();
        let content = from.changed(leaf.slots, case.changes);
        let cost = self.put_content(case, inode, home, &from, &content);
        let payload = match case.blobs.get(&leaf.payload) {
            Some(blob) => blob.len() as u64,
            None => {
                let versions = &self.inodes[&inode].versions;
                versions.iter().find(|it| it.leaf.payload == leaf.payload).unwrap().payload_bytes
            }
        };
        self.charge(home, inode, Used { bytes: payload, inodes: 0, rows: 0 });
        let version = Version { leaf: leaf.clone(), content, payload_bytes: payload };
        self.inode_mut(inode).versions.push(version);
        cost + payload
    }

    /// Adds feed rows for new chunks, and charges the size of new chunks and pages.
    fn put_content(
        &mut self,
        case: &OpInput<'_>,
        inode: InodeId,
        home: InodeId,
        from: &Content,
        content: &Content,
    ) -> u64 {
        let mut cost = 0;
        for (hash, page) in manifest_of(content.slots, &content.chunks).1 {
            if self.pages.insert((inode, hash)) {
                cost += page.len() as u64;
            }
        }
        let fresh = fresh(from, case.changes);
        for chunk in &fresh {
            cost += u64::from(chunk.length);
            self.feed.push((chunk.chunk, chunk.length, inode));
        }
        let rows = fresh.len() as u64;
        self.rows_made += rows;
        self.charge(home, inode, Used { bytes: cost, inodes: 0, rows });
        cost
    }
}

/// The changed slots' chunks that differ from those in `base`.
fn fresh(base: &Content, changes: &[(u64, Slot)]) -> Vec<SlotChunk> {
    changes
        .iter()
        .filter_map(|(slot, content)| match content {
            Slot::Chunk(chunk) if base.chunks.get(slot) != Some(chunk) => Some(*chunk),
            _ => None,
        })
        .collect()
}
