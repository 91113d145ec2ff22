//! Turns random actions into ops, valid or with an injected fault.

use super::*;

/// Builds one user's ops against a state of the model.
pub(super) struct OpBuilder<'a> {
    pub(super) world: &'a TreeModel,
    pub(super) me: PrincipalId,
    pub(super) time: LogTime,
    /// A counter for unique IDs and payloads.
    pub(super) fresh: u64,
    pub(super) draft: Draft,
}

impl OpBuilder<'_> {
    pub(super) fn is_own(&self, id: &InodeId) -> bool {
        self.world.owners[&self.world.inodes[id].home] == self.me
    }

    /// Picks a target directory: usually a live one of the user's, sometimes another user's, a deleted one or a file.
    pub(super) fn directory(&self, pick: Pick) -> InodeId {
        let things = || self.world.inodes.iter().map(|(id, item)| (*id, item));
        let directory = |kind| kind == Kind::Directory;
        let wanted: Vec<InodeId> = match pick % 16 {
            0 => things()
                .filter(|(id, item)| directory(item.kind) && !self.is_own(id))
                .map(|(id, _)| id)
                .collect(),
            1 => things()
                .filter(|(id, item)| directory(item.kind) && !self.world.alive(*id))
                .map(|(id, _)| id)
                .collect(),
            2 => things().filter(|(_, item)| !directory(item.kind)).map(|(id, _)| id).collect(),
            _ => Vec::new(),
        };
        let valid_targets: Vec<InodeId> = things()
            .filter(|(id, item)| directory(item.kind) && self.is_own(id) && self.world.alive(*id))
            .map(|(id, _)| id)
            .collect();
        choose(pick / 16, &wanted)
            .or_else(|| choose(pick / 16, &valid_targets))
            .expect("a home's root")
    }

    /// Picks a target file, usually a live one of the user's.
    pub(super) fn file(&self, pick: Pick) -> Option<InodeId> {
        let all: Vec<InodeId> = self.world.inodes.keys().copied().collect();
        let valid_targets: Vec<InodeId> = all
            .iter()
            .copied()
            .filter(|id| {
                let file = self.world.inodes[id].kind != Kind::Directory;
                file && self.is_own(id) && self.world.alive(*id)
            })
            .collect();
        match pick % 12 {
            0 => choose(pick / 12, &all),
            _ => choose(pick / 12, &valid_targets).or_else(|| choose(pick / 12, &all)),
        }
    }

    pub(super) fn names(&self, wanted: impl Fn(&EntryKey, &EntryLeaf) -> bool) -> Vec<EntryKey> {
        let things = self.world.inodes.iter();
        things
            .flat_map(|(directory, item)| {
                let names = item.names.iter();
                names.map(|(tag, name)| (EntryKey { directory: *directory, tag: *tag }, &name.leaf))
            })
            .filter(|(key, leaf)| wanted(key, leaf))
            .map(|(key, _)| key)
            .collect()
    }

    /// Picks a target entry, usually a live one of the user's.
    pub(super) fn live_name(&self, pick: Pick) -> Option<EntryKey> {
        let valid_targets = self.names(|key, leaf| {
            leaf.state == EntryState::Live
                && self.is_own(&key.directory)
                && self.world.alive(key.directory)
        });
        match pick % 12 {
            0 => choose(pick / 12, &self.names(|_, _| true)),
            _ => choose(pick / 12, &valid_targets),
        }
    }

    pub(super) fn leaf_hashes(&self, object: &Object) -> Option<LeafHash> {
        self.world.leaf_hashes.get(object).copied()
    }

    pub(super) fn number(&mut self) -> u64 {
        self.fresh += 1;
        self.fresh
    }

    pub(super) fn entry(
        &mut self,
        at: EntryKey,
        inode: InodeId,
        kind: Kind,
    ) -> Change<EntryKey, EntryLeaf> {
        let expected = self.leaf_hashes(&Object::Entry(at));
        let mut entry = self.draft.entry(at, expected, inode, kind);
        let number = self.number();
        entry.leaf.name = self.draft.blob(format!("name {number}"));
        entry
    }

    /// Attaches the edit's changed slots to the next op, and returns `base` with them applied.
    pub(super) fn edit(&mut self, edit: &Edit, base: &Content) -> Content {
        let slots = u64::from(edit.slots);
        let mut changes: BTreeMap<u64, Slot> = BTreeMap::new();
        if edit.repeat {
            let kept = base.chunks.iter().filter(|(slot, _)| **slot < slots).take(3);
            changes.extend(kept.map(|(slot, chunk)| (*slot, Slot::Chunk(*chunk))));
        }
        for (slot, content) in &edit.changes {
            let content = match content {
                Some(seed) if *seed < 3 => Slot::Chunk(chunk(u64::from(*seed))),
                Some(_) => Slot::Chunk(chunk(1000 + self.number())),
                None => Slot::Hole,
            };
            changes.insert(u64::from(*slot), content);
        }
        let changes: Vec<(u64, Slot)> = changes.into_iter().collect();
        let content = base.changed(slots, &changes);
        if !changes.is_empty() {
            self.draft.slots(changes);
        }
        content
    }

    pub(super) fn head(
        &mut self,
        inode: InodeId,
        base: Base,
        content: &Content,
        class: ChunkClass,
    ) -> HeadChange {
        let version =
            self.world.inodes.get(&inode).map_or(0, |item| item.versions.len() as u64) + 1;
        let number = self.number();
        let leaf = HeadLeaf {
            version,
            write: write(&format!("{number}")),
            generation: 0,
            class,
            slots: content.slots,
            root: manifest_of(content.slots, &content.chunks).0,
            payload: self.draft.blob(format!("version {number}")),
            restored: 0,
        };
        let change = Change { key: inode, expected: self.leaf_hashes(&Object::Head(inode)), leaf };
        HeadChange { change, base, receipts_until: Some(self.time.plus_ms(version % 3)) }
    }

    pub(super) fn class(edit: &Edit) -> ChunkClass {
        if edit.small { ChunkClass::Small } else { ChunkClass::Large }
    }

    /// The op for an action, or `None` if it has no possible target.
    pub(super) fn op(&mut self, action: &Action) -> Option<Op> {
        Some(match action {
            Action::Create { directory, name, kind, edit } => {
                let at = key(self.directory(*directory), &name.to_string());
                let number = self.number();
                let id = inode(&format!("{number}"));
                let entry = self.entry(at, id, *kind);
                let attrs = self.draft.attrs(id, None, &format!("{number}"));
                let head = (*kind != Kind::Directory).then(|| {
                    let content = self.edit(edit, &Content::default());
                    self.head(id, Base::Empty, &content, Self::class(edit))
                });
                Op::Create { entry, attrs, head }
            }
            Action::Commit { file, edit, base, attrs } => {
                let id = self.file(*file)?;
                let versions = &self.world.inodes[&id].versions;
                let previous = choose(*base, &(0..=versions.len()).collect::<Vec<_>>())?;
                let (base, content, class) = match previous.checked_sub(1).map(|at| &versions[at]) {
                    Some(version) => {
                        let base = Base::Version(version.leaf.version);
                        (base, version.content.clone(), version.leaf.class)
                    }
                    None => (Base::Empty, Content::default(), Self::class(edit)),
                };
                let content = self.edit(edit, &content);
                let head = self.head(id, base, &content, class);
                let number = self.number();
                let expected = self.leaf_hashes(&Object::Attrs(id));
                let attrs = attrs.then(|| self.draft.attrs(id, expected, &format!("{number}")));
                Op::Commit { head, attrs }
            }
            Action::Restore { file, version } => {
                let id = self.file(*file)?;
                let versions: Vec<_> = self.world.inodes[&id].versions.iter().collect();
                let version = choose(*version, &versions)?;
                let number = version.leaf.version;
                let mut head =
                    self.head(id, Base::Version(number), &version.content, version.leaf.class);
                head.change.leaf.restored = number;
                head.receipts_until = None;
                if self.world.history && number % 2 == 0 {
                    // Reuse the original encrypted payload.
                    head.change.leaf.payload = version.leaf.payload;
                    head.change.leaf.write = version.leaf.write;
                }
                Op::Commit { head, attrs: None }
            }
            Action::Stage { partial, file, directory, edit, base } => {
                let partials: Vec<_> = self.world.partials.keys().copied().collect();
                let known = choose(partial / 2, &partials).filter(|_| partial % 2 == 0);
                let number = self.number();
                let (at, directory, base, content, class) = if let Some(at) = known {
                    let partial = &self.world.partials[&at];
                    (at, partial.directory, Base::Staged, partial.content.clone(), partial.class)
                } else {
                    let write = write(&format!("{number}"));
                    let fresh = inode(&format!("{number}"));
                    let id = self.file(*file).filter(|_| base % 2 == 0).unwrap_or(fresh);
                    let at = StagedKey { inode: id, write };
                    let versions = self.world.inodes.get(&id).map(|item| &item.versions);
                    let previous = versions.and_then(|versions| versions.last());
                    let directory = self.directory(*directory);
                    match previous.filter(|_| base % 4 == 0) {
                        Some(previous) => {
                            let base = Base::Version(previous.leaf.version);
                            (at, directory, base, previous.content.clone(), previous.leaf.class)
                        }
                        None => (at, directory, Base::Empty, Content::default(), Self::class(edit)),
                    }
                };
                let content = self.edit(edit, &content);
                let leaf = StagedLeaf {
                    directory,
                    class,
                    slots: content.slots,
                    root: manifest_of(content.slots, &content.chunks).0,
                };
                let expected = self.leaf_hashes(&Object::Staged(at));
                Op::Stage {
                    staged: Change { key: at, expected, leaf },
                    base,
                    receipts_until: Some(self.time),
                }
            }
            Action::CommitStaged { partial, directory, name, edit } => {
                let partials: Vec<_> = self.world.partials.keys().copied().collect();
                let at = choose(*partial, &partials)?;
                let partial = self.world.partials[&at].clone();
                let content = if edit.repeat {
                    self.edit(edit, &partial.content)
                } else {
                    partial.content.clone()
                };
                let mut head = self.head(at.inode, Base::Staged, &content, partial.class);
                head.change.leaf.write = at.write;
                if self.world.inodes.contains_key(&at.inode) {
                    Op::Commit { head, attrs: None }
                } else {
                    let entry_key = key(self.directory(*directory), &name.to_string());
                    let entry = self.entry(entry_key, at.inode, Kind::File);
                    let attrs = self.draft.attrs(at.inode, None, "taken up");
                    Op::Create { entry, attrs, head: Some(head) }
                }
            }
            Action::SetAttrs { thing: item, same } => {
                let id =
                    if item % 3 == 0 { self.directory(item / 3) } else { self.file(item / 3)? };
                let expected = self.leaf_hashes(&Object::Attrs(id));
                let number = self.number();
                let mut attrs = self.draft.attrs(id, expected, &format!("{number}"));
                if *same {
                    // An unchanged payload need not be resent.
                    attrs.leaf.payload = self.world.inodes[&id].attrs;
                }
                Op::SetAttrs { attrs }
            }
            Action::Rename { from, directory, name } => {
                let from = self.live_name(*from)?;
                let leaf = self.world.name(&from)?.leaf.clone();
                let to = key(self.directory(*directory), &name.to_string());
                let expected = self.leaf_hashes(&Object::Entry(from));
                let moved = EntryLeaf { state: EntryState::Moved { to }, ..leaf.clone() };
                let to = self.entry(to, leaf.inode, leaf.kind);
                Op::Rename { from: Change { key: from, expected, leaf: moved }, to }
            }
            Action::Remove { name, only_empty } => {
                let at = self.live_name(*name)?;
                let leaf = self.world.name(&at)?.leaf.clone();
                let leaf = EntryLeaf { state: EntryState::Deleted, ..leaf };
                let expected = self.leaf_hashes(&Object::Entry(at));
                let entry = Change { key: at, expected, leaf };
                Op::Remove { entry, only_empty: *only_empty }
            }
            Action::Undelete { thing: item, directory, name, own } => {
                let unlinked: Vec<InodeId> = self
                    .world
                    .inodes
                    .iter()
                    .filter(|(id, item)| !item.is_linked && self.is_own(id))
                    .map(|(id, _)| *id)
                    .collect();
                let id = choose(*item, &unlinked).or_else(|| self.file(*item))?;
                let item = &self.world.inodes[&id];
                let (kind, last) = (item.kind, item.place);
                let at = last
                    .filter(|_| *own)
                    .unwrap_or_else(|| key(self.directory(*directory), &name.to_string()));
                let existing = self.world.name(&at).filter(|name| name.leaf.inode == id);
                let existing = existing.map(|name| name.leaf.name);
                let mut entry = self.entry(at, id, kind);
                if let (Some(existing), true) = (existing, *own) {
                    entry.leaf.name = existing;
                }
                Op::Undelete { entry }
            }
        })
    }

    /// A copy of the op with the fault injected, if it applies.
    pub(super) fn inject_fault(&mut self, op: &Op, fault: Fault) -> Op {
        let mut op = op.clone();
        let at = self.draft.ops.len() as u16;
        match fault {
            Fault::None => {}
            Fault::Stale(which) | Fault::NeverSeen(which) => {
                let mut expected = expectations(&mut op);
                let which = usize::from(which) % expected.len();
                let other = LeafHash::from_hash(Hash::from_bytes([which as u8; 32]));
                *expected[which] = match (fault, *expected[which]) {
                    (Fault::Stale(_), Some(_)) => None,
                    _ => Some(other),
                };
            }
            Fault::NoPayload | Fault::LargePayload => {
                let large = vec![7; (64 << 10) + 1];
                let hash = if fault == Fault::NoPayload {
                    Hash::from_bytes([7; 32])
                } else {
                    self.draft.blob(large)
                };
                match &mut op {
                    Op::Create { entry, .. }
                    | Op::Rename { to: entry, .. }
                    | Op::Undelete { entry } => {
                        entry.leaf.name = hash;
                    }
                    Op::Commit { head, .. } => head.change.leaf.payload = hash,
                    Op::SetAttrs { attrs } => attrs.leaf.payload = hash,
                    _ => {}
                }
            }
            Fault::WrongRoot => match &mut op {
                Op::Create { head: Some(head), .. } | Op::Commit { head, .. } => {
                    head.change.leaf.root = Some(Hash::from_bytes([6; 32]));
                }
                Op::Stage { staged, .. } => staged.leaf.slots += 1 << 41,
                _ => {}
            },
            Fault::NoReceipts | Fault::LateReceipts => {
                let late = LogTime::from_unix_ms(self.time.unix_ms() - 1);
                let until = (fault == Fault::LateReceipts).then_some(late);
                match &mut op {
                    Op::Create { head: Some(head), .. } | Op::Commit { head, .. } => {
                        head.receipts_until = until;
                    }
                    Op::Stage { receipts_until, .. } => *receipts_until = until,
                    _ => {}
                }
            }
            Fault::WrongVersion => match &mut op {
                Op::Create { head: Some(head), .. } | Op::Commit { head, .. } => {
                    head.change.leaf.version += 1;
                }
                Op::Stage { base, .. } => *base = Base::Version(77),
                _ => {}
            },
            Fault::WrongKind => match &mut op {
                Op::Create { entry, .. }
                | Op::Rename { to: entry, .. }
                | Op::Undelete { entry } => {
                    entry.leaf.kind = match entry.leaf.kind {
                        Kind::Directory => Kind::File,
                        Kind::File => Kind::Directory,
                        _ => Kind::Fifo,
                    };
                }
                Op::Remove { entry, .. } => entry.leaf.kind = Kind::Device,
                Op::Stage { staged, .. } => {
                    staged.leaf.class = match staged.leaf.class {
                        ChunkClass::Small => ChunkClass::Large,
                        ChunkClass::Large => ChunkClass::Small,
                    };
                }
                _ => {}
            },
            Fault::WrongState => match &mut op {
                Op::Create { entry, .. }
                | Op::Rename { to: entry, .. }
                | Op::Undelete { entry } => {
                    entry.leaf.state = EntryState::Deleted;
                }
                Op::Remove { entry, .. } => entry.leaf.state = EntryState::Live,
                Op::Commit { head, .. } => head.change.leaf.restored = 99,
                _ => {}
            },
            Fault::WrongInode => {
                let other = inode("nobody's");
                match &mut op {
                    Op::Create { attrs, .. } => attrs.key = other,
                    Op::Commit { attrs: Some(attrs), .. } => attrs.key = other,
                    Op::Commit { head, .. } => head.change.key = other,
                    Op::Rename { to: entry, .. }
                    | Op::Remove { entry, .. }
                    | Op::Undelete { entry } => {
                        entry.leaf.inode = other;
                    }
                    Op::SetAttrs { attrs } => attrs.key = other,
                    Op::Stage { staged, .. } => staged.leaf.directory = other,
                    _ => {}
                }
            }
            Fault::Adopted => match &mut op {
                Op::Create { entry, .. }
                | Op::Rename { to: entry, .. }
                | Op::Undelete { entry } => {
                    entry.leaf.adopted_at = u64::MAX;
                }
                _ => {}
            },
            Fault::LongWrap => match &mut op {
                Op::Create { entry, .. }
                | Op::Rename { to: entry, .. }
                | Op::Undelete { entry } => {
                    entry.leaf.wrap = vec![0; 257];
                }
                _ => {}
            },
            Fault::SlotsTwice | Fault::SlotBeyond => {
                if let Some(slots) =
                    self.draft.payloads.slots.iter_mut().find(|slots| slots.op == at)
                {
                    let again = slots.changes[slots.changes.len() - 1];
                    let beyond = (u64::MAX, Slot::Hole);
                    slots.changes.push(if fault == Fault::SlotsTwice { again } else { beyond });
                }
            }
        }
        op
    }
}
