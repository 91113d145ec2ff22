//! Invariants that the tables must satisfy after every command.

use std::collections::{BTreeMap, BTreeSet};

use borsh::BorshDeserialize;
use coffer_metadata_core::query::{self, op_proof};
use coffer_metadata_core::state::{
    ATTRS_TAG, CORE_VERSION_HISTORY, InodeState, LoggedOp, OpRef, PendingPurge, Row, StoredResult,
    Usage, meta,
};
use coffer_metadata_core::{MemoryTables, Table};
use coffer_model::encoding::decode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{ClusterId, InodeId, NameTag, WriteId};
use coffer_model::log::{ChunkRow, HistoryRecord, LogBody, LogEntry, NodeReport, SystemOp};
use coffer_model::manifest::{self, Page};
use coffer_model::merkle::{Frontier, Tree, TreeHash, leaf_hash, root};
use coffer_model::name::{PATH_DEPTH_MAX, UserName};
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind, Leaf, Object, SealedSessionLeaf,
    SessionLeaf, StagedKey, StagedLeaf, UserLeaf, VaultLeaf,
};
use coffer_model::session::CertificateHash;

/// Checks the invariants, caching the bundle signatures that it has verified.
pub(crate) struct Checker {
    cluster: ClusterId,
    verified_headers: BTreeSet<Vec<u8>>,
}

struct State {
    inodes: BTreeMap<InodeId, InodeState>,
    entries: BTreeMap<EntryKey, Row<EntryLeaf>>,
    trash: BTreeMap<(InodeId, InodeId), Row<EntryLeaf>>,
    removed: BTreeMap<EntryKey, Row<EntryLeaf>>,
    /// Superseded entries, keyed by name and linking op.
    previous: BTreeMap<(EntryKey, OpRef), Row<EntryLeaf>>,
    previous_attrs: BTreeMap<(InodeId, OpRef), Row<AttrsLeaf>>,
    /// The trash index, keyed by home, unlink time and inode.
    trash_by_home: BTreeMap<(InodeId, u64, InodeId), OpRef>,
    previous_names: BTreeSet<(InodeId, OpRef, EntryKey)>,
    heads: BTreeMap<InodeId, Row<HeadLeaf>>,
    versions: BTreeMap<(InodeId, u64), Row<HeadLeaf>>,
    attrs: BTreeMap<InodeId, Row<AttrsLeaf>>,
    vaults: BTreeMap<InodeId, Row<VaultLeaf>>,
    users: BTreeMap<UserName, Row<UserLeaf>>,
    sessions: BTreeMap<CertificateHash, Row<SessionLeaf>>,
    sealed: BTreeMap<CertificateHash, Row<SealedSessionLeaf>>,
    staged: BTreeMap<StagedKey, Row<StagedLeaf>>,
    pages: BTreeMap<(InodeId, Hash), Vec<u8>>,
    rows: BTreeMap<u64, ChunkRow>,
    feed: BTreeMap<u64, ChunkRow>,
    usage: BTreeMap<InodeId, Usage>,
    inode_usage: BTreeMap<(InodeId, InodeId), Usage>,
    pending_purges: BTreeMap<InodeId, PendingPurge>,
    log: Vec<LogEntry>,
}

fn value<V: BorshDeserialize>(table: Table, bytes: &[u8]) -> V {
    decode(table.name(), bytes).unwrap()
}

fn table<K: Ord, V: BorshDeserialize>(
    tables: &MemoryTables,
    wanted: Table,
    key: impl Fn(&[u8]) -> K,
) -> BTreeMap<K, V> {
    let rows = tables.rows().filter(|(table, ..)| *table == wanted);
    rows.map(|(table, bytes, row)| (key(bytes), value(table, row))).collect()
}

fn inode(bytes: &[u8]) -> InodeId {
    bytes.try_into().unwrap()
}

fn name(key: &[u8]) -> EntryKey {
    EntryKey { directory: inode(&key[..16]), tag: NameTag::try_from(&key[16..]).unwrap() }
}

/// Parses the linking op from the key of a superseded entry.
fn began(key: &[u8]) -> OpRef {
    let (sequence, index) = key.split_first_chunk::<8>().unwrap();
    let index = u16::from_be_bytes(index.try_into().unwrap());
    OpRef { sequence: !u64::from_be_bytes(*sequence), index: !index }
}

/// The rows of a table for which `key` returns `Some`.
fn filtered_table<K: Ord, V: BorshDeserialize>(
    tables: &MemoryTables,
    wanted: Table,
    key: impl Fn(&[u8]) -> Option<K>,
) -> BTreeMap<K, V> {
    let rows = tables.rows().filter(|(table, ..)| *table == wanted);
    rows.filter_map(|(table, bytes, row)| Some((key(bytes)?, value(table, row)))).collect()
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap())
}

fn hash(bytes: &[u8]) -> Hash {
    Hash::from_bytes(bytes.try_into().unwrap())
}

impl State {
    fn read(tables: &MemoryTables) -> Self {
        let log: BTreeMap<u64, LogEntry> = table(tables, Table::Log, number);
        let numbers: Vec<u64> = log.keys().copied().collect();
        assert_eq!(numbers, (0..log.len() as u64).collect::<Vec<_>>(), "the log is dense");
        let pages = tables.rows().filter(|(table, ..)| *table == Table::Pages);
        let by_chunk: BTreeMap<([u8; 32], u64), ChunkRow> =
            table(tables, Table::Rows, |key| (*key.first_chunk().unwrap(), number(&key[32..])));
        let rows: BTreeMap<u64, ChunkRow> = by_chunk
            .iter()
            .map(|((chunk, position), row)| {
                assert_eq!(row.chunk.as_bytes(), chunk, "a row is keyed by its chunk");
                (*position, *row)
            })
            .collect();
        assert_eq!(rows.len(), by_chunk.len(), "a position is used once");
        Self {
            inodes: table(tables, Table::Inodes, inode),
            entries: table(tables, Table::Entries, name),
            removed: table(tables, Table::Removed, name),
            previous: filtered_table(tables, Table::Former, |key| {
                (name(&key[..48]).tag != ATTRS_TAG).then(|| (name(&key[..48]), began(&key[48..])))
            }),
            previous_attrs: filtered_table(tables, Table::Former, |key| {
                (name(&key[..48]).tag == ATTRS_TAG).then(|| (inode(&key[..16]), began(&key[48..])))
            }),
            trash_by_home: table(tables, Table::TrashByHome, |key| {
                (inode(&key[..16]), !number(&key[16..24]), inode(&key[24..]))
            }),
            previous_names: raw(tables, Table::LeftNames)
                .keys()
                .map(|key| {
                    let index = u16::from_be_bytes(key[24..26].try_into().unwrap());
                    let began = OpRef { sequence: number(&key[16..24]), index };
                    (inode(&key[..16]), began, name(&key[26..]))
                })
                .collect(),
            trash: table(tables, Table::Trash, |key| (inode(&key[..16]), inode(&key[16..]))),
            heads: table(tables, Table::Heads, inode),
            versions: table(tables, Table::Versions, |key| (inode(&key[..16]), number(&key[16..]))),
            attrs: table(tables, Table::Attrs, inode),
            vaults: table(tables, Table::Vaults, inode),
            users: table(tables, Table::Users, |key| {
                std::str::from_utf8(key).unwrap().parse().unwrap()
            }),
            sessions: table(tables, Table::Sessions, |key| CertificateHash::from_hash(hash(key))),
            sealed: table(tables, Table::SealedSessions, |key| {
                CertificateHash::from_hash(hash(key))
            }),
            staged: table(tables, Table::Staged, |key| StagedKey {
                inode: inode(&key[..16]),
                write: WriteId::try_from(&key[16..]).unwrap(),
            }),
            pages: pages
                .map(|(_, key, page)| ((inode(&key[..16]), hash(&key[16..])), page.to_vec()))
                .collect(),
            rows,
            feed: table(tables, Table::Feed, number),
            usage: table(tables, Table::Usage, inode),
            inode_usage: table(tables, Table::InodeUsage, |key| {
                (inode(&key[..16]), inode(&key[16..]))
            }),
            pending_purges: table(tables, Table::PendingPurge, inode),
            log: log.into_values().collect(),
        }
    }

    fn is_being_purged(&self, inode: &InodeId) -> bool {
        self.pending_purges.get(inode).is_some_and(|pending| pending.purge.is_some())
    }

    /// An inode's ancestors, nearest first.
    fn ancestors(&self, start: InodeId) -> Vec<InodeId> {
        let (mut at, mut above) = (start, Vec::new());
        while let Some(parent) = &self.inodes[&at].parent {
            at = parent.directory;
            above.push(at);
            assert!(above.len() <= 4 * PATH_DEPTH_MAX, "{start} is its own ancestor");
        }
        above
    }
}

impl Checker {
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self { cluster, verified_headers: BTreeSet::new() }
    }

    pub(crate) fn check(&mut self, tables: &MemoryTables) {
        let state = State::read(tables);
        check_tree(&state);
        let is_retained = query::core_version(tables).unwrap() >= CORE_VERSION_HISTORY;
        // During the migration, history is split between the legacy and new tables.
        if !is_retained || query::history_since(tables).unwrap().is_some() {
            check_history(&state, is_retained);
        }
        check_content(&state);
        check_usage(tables, &state);
        check_purge_queue(tables, &state);
        check_log(tables, &state);
        check_indices(tables, &state);
        self.check_proofs(tables, &state);
    }

    /// Every row was set by a logged, applied and signed op that produced exactly this leaf and hash, and its payloads
    /// match the leaf.
    fn check_proofs(&mut self, tables: &MemoryTables, state: &State) {
        for (key, row) in &state.entries {
            self.check_proof(tables, state, &Object::Entry(*key), row, Leaf::Entry);
            assert_eq!(payload_hash(&row.payload), row.leaf.name);
        }
        for row in state.trash.values() {
            let key = state.inodes[&row.leaf.inode].parent.unwrap();
            self.check_proof(tables, state, &Object::Entry(key), row, Leaf::Entry);
            assert_eq!(payload_hash(&row.payload), row.leaf.name);
        }
        let previous = state.previous.iter().map(|((key, _), row)| (key, row));
        for (key, row) in state.removed.iter().chain(previous) {
            let object = Object::Entry(*key);
            self.check_proof(tables, state, &object, row, Leaf::Entry);
            assert_eq!(payload_hash(&row.payload), row.leaf.name);
            // The recorded other end of the entry's lifetime must match a logged op.
            let other = row.note().unwrap().other_end.unwrap();
            let proof = op_proof(tables, other.at).unwrap();
            let proven = proof.verify(&self.cluster, |_, _| true).unwrap();
            assert_eq!(proven.leaf(&object).unwrap().hash, other.hash);
        }
        for ((inode, began), row) in &state.previous_attrs {
            self.check_proof(tables, state, &Object::Attrs(*inode), row, Leaf::Attrs);
            assert_eq!(row.at, *began);
        }
        let versions = state.versions.iter().map(|((inode, _), row)| (inode, row));
        for (inode, row) in state.heads.iter().chain(versions) {
            self.check_proof(tables, state, &Object::Head(*inode), row, Leaf::Head);
            assert_eq!(payload_hash(&row.payload), row.leaf.payload);
        }
        for (inode, row) in &state.attrs {
            self.check_proof(tables, state, &Object::Attrs(*inode), row, Leaf::Attrs);
            assert_eq!(payload_hash(&row.payload), row.leaf.payload);
        }
        for (inode, row) in &state.vaults {
            self.check_proof(tables, state, &Object::Vault(*inode), row, Leaf::Vault);
        }
        for (name, row) in &state.users {
            self.check_proof(tables, state, &Object::User(name.clone()), row, Leaf::User);
            assert_eq!(payload_hash(&row.payload), row.leaf.keyring);
            assert_eq!(payload_hash(&row.second_payload), row.leaf.login_record);
        }
        for (certificate, row) in &state.sessions {
            self.check_proof(tables, state, &Object::Session(*certificate), row, Leaf::Session);
            assert_eq!(row.leaf.certificate.certificate.hash(), *certificate);
        }
        for (certificate, row) in &state.sealed {
            let object = Object::SealedSession(*certificate);
            self.check_proof(tables, state, &object, row, Leaf::SealedSession);
            assert_eq!(payload_hash(&row.payload), row.leaf.payload);
            assert!(!state.sessions[certificate].leaf.closed, "sealed keys of a closed session");
        }
        for (key, row) in &state.staged {
            self.check_proof(tables, state, &Object::Staged(*key), row, Leaf::Staged);
        }
    }

    fn check_proof<L: Clone>(
        &mut self,
        tables: &MemoryTables,
        state: &State,
        object: &Object,
        row: &Row<L>,
        wrap: impl Fn(L) -> Leaf,
    ) {
        let OpRef { sequence, index } = row.at;
        let entry = &state.log[sequence as usize];
        let LogBody::Bundle { outcomes, .. } = &entry.body else { panic!("{object:?}: no bundle") };
        assert!(outcomes[usize::from(index)].is_ok(), "{object:?}: set by a rejected op");
        assert_eq!(row.time, entry.time, "{object:?}: set at another time");
        let proof = op_proof(tables, row.at).unwrap();
        let proven = proof
            .verify(&self.cluster, |header, _| self.verified_headers.contains(header))
            .unwrap_or_else(|error| panic!("{object:?}: {error}"));
        self.verified_headers.insert(proof.header.clone());
        let found = proven.leaf(object).unwrap_or_else(|error| panic!("{object:?}: {error}"));
        assert_eq!(found.leaf, wrap(row.leaf.clone()), "{object:?}: another leaf was signed");
        assert_eq!(found.hash, row.hash, "{object:?}: another hash");
    }
}

fn check_tree(state: &State) {
    let mut live_children: BTreeMap<InodeId, u64> = BTreeMap::new();
    for (key, row) in &state.entries {
        assert!(state.inodes.contains_key(&key.directory), "{key:?}: in a purged directory");
        let Some(inode) = state.inodes.get(&row.leaf.inode) else {
            assert_ne!(row.leaf.state, EntryState::Live, "{key:?}: a live entry of a purged inode");
            continue;
        };
        assert_eq!(inode.kind, row.leaf.kind, "{key:?}: a name of another kind");
        assert_eq!(state.inodes[&key.directory].kind, Kind::Directory, "{key:?}: in a file");
        assert_eq!(state.inodes[&key.directory].home, inode.home, "{key:?}: in another home");
        match row.leaf.state {
            EntryState::Live => {
                assert!(inode.linked, "{key:?}: a live entry of a deleted inode");
                assert_eq!(inode.parent, Some(*key), "{key:?}: not its inode's one name");
                *live_children.entry(key.directory).or_default() += 1;
            }
            EntryState::Deleted => {}
            EntryState::Moved { to } => {
                assert_ne!(to, *key);
                assert_ne!(inode.parent, Some(*key), "{key:?}: moved, but the last name");
            }
        }
    }
    for (id, inode) in &state.inodes {
        let live = live_children.get(id).copied().unwrap_or_default();
        assert_eq!(inode.children, live, "{id}: the number of live names");
        if inode.kind != Kind::Directory {
            assert_eq!(inode.children, 0);
        }
        let above = state.ancestors(*id);
        let top = above.last().copied().unwrap_or(*id);
        // A subtree whose directory was purged is not connected to a home.
        if state.inodes[&top].linked {
            assert_eq!(inode.home, top, "{id}: charged to another home");
        }
        let is_intact = !state.is_being_purged(id);
        assert_eq!(state.attrs.contains_key(id), is_intact, "{id}: attributes");
        let content = is_intact && inode.kind != Kind::Directory;
        assert_eq!(state.heads.contains_key(id), content, "{id}: content");
        match &inode.parent {
            None if !inode.linked => assert!(state.pending_purges.contains_key(id)),
            None => {
                assert!(inode.linked && inode.vault && inode.home == *id, "{id}: a home's root");
                assert!(state.users.values().any(|user| user.leaf.home == *id));
            }
            Some(parent) => {
                let row = state.entries.get(parent).or_else(|| state.removed.get(parent));
                let row = row.filter(|row| row.leaf.inode == *id);
                let entry_state = row.map(|row| row.leaf.state);
                if inode.linked {
                    assert_eq!(entry_state, Some(EntryState::Live), "{id}: linked");
                } else if entry_state.is_some() {
                    assert_eq!(entry_state, Some(EntryState::Deleted), "{id}: deleted");
                } else {
                    // The name was reused, so the row is in the trash or history table.
                    let previous = state.previous.iter();
                    let mut previous = previous.filter(|((key, _), _)| key == parent);
                    let trash = state.trash.get(&(parent.directory, *id));
                    let trash = trash.or_else(|| {
                        previous.find(|(_, row)| row.leaf.inode == *id).map(|(_, row)| row)
                    });
                    assert_eq!(trash.unwrap().leaf.inode, *id);
                }
            }
        }
    }
    for ((directory, id), row) in &state.trash {
        let inode = &state.inodes[id];
        assert!(!inode.linked, "{id}: in the trash, but alive");
        assert_eq!(row.leaf.inode, *id);
        assert!(!matches!(row.leaf.state, EntryState::Moved { .. }), "{id}: moved to the trash");
        let last = inode.parent.unwrap();
        assert_eq!(last.directory, *directory, "{id}: in another trash");
        let under_its_name = state.entries.get(&last).is_some_and(|row| row.leaf.inode == *id);
        assert!(!under_its_name, "{id}: in the trash and under its name");
    }
    let with_state: BTreeSet<&InodeId> = state.inodes.keys().collect();
    assert!(state.attrs.keys().all(|id| with_state.contains(id)));
    assert!(state.heads.keys().all(|id| with_state.contains(id)));
}

/// Removed and replaced entries are in the history tables for as long as their inodes exist.
fn check_history(state: &State, is_retained: bool) {
    if !is_retained {
        assert!(
            state.removed.is_empty()
                && state.previous.is_empty()
                && state.previous_names.is_empty()
        );
        assert!(state.previous_attrs.is_empty() && state.trash_by_home.is_empty());
        return;
    }
    assert!(state.trash.is_empty(), "the legacy trash was migrated");
    assert!(state.entries.values().all(|row| row.leaf.state == EntryState::Live));
    for (key, row) in &state.removed {
        assert!(!state.entries.contains_key(key), "{key:?}: live and removed");
        assert_ne!(row.leaf.state, EntryState::Live);
        assert!(state.inodes.contains_key(&key.directory), "{key:?}: in a purged directory");
    }
    let previous = state.previous.iter().map(|((key, began), row)| (key, *began, row));
    let removed = state
        .removed
        .iter()
        .map(|(key, row)| (key, row.note().unwrap().other_end.unwrap().at, row));
    // Every removed or replaced entry is either its inode's last name or indexed as a previous name.
    let all: Vec<_> = previous.chain(removed).collect();
    for (key, began, row) in &all {
        let id = row.leaf.inode;
        let Some(inode) = state.inodes.get(&id) else {
            panic!("{key:?}: history of a purged inode")
        };
        let last = !inode.linked && inode.parent == Some(**key);
        let left = state.previous_names.contains(&(id, *began, **key));
        assert!(last || left || state.is_being_purged(&id), "{key:?}: no purge finds it");
    }
    for ((home, since, id), began) in &state.trash_by_home {
        let inode = &state.inodes[id];
        assert_eq!((inode.home, state.pending_purges[id].since.unix_ms()), (*home, *since));
        let name = inode.parent.unwrap();
        assert!(
            all.iter().any(|(key, at, row)| (**key, *at, row.leaf.inode) == (name, *began, *id))
        );
    }
    let lost = |(id, inode): &(&InodeId, &InodeState)| {
        !inode.linked && inode.parent.is_some() && !state.is_being_purged(id)
    };
    assert_eq!(state.inodes.iter().filter(lost).count(), state.trash_by_home.len());
}

/// Checks manifests against chunk rows, and returns the manifest pages that some version references.
fn check_content(state: &State) -> BTreeSet<(InodeId, Hash)> {
    assert_eq!(state.rows, state.feed, "the rows by chunk and by position are the same");
    for row in state.rows.values() {
        let known =
            state.inodes.contains_key(&row.inode) || state.pending_purges.contains_key(&row.inode);
        assert!(known, "a chunk row of a purged inode");
    }
    let rows: BTreeSet<(InodeId, [u8; 32], u32)> =
        state.rows.values().map(|row| (row.inode, *row.chunk.as_bytes(), row.length)).collect();
    let mut pruned = BTreeSet::new();
    for entry in &state.log {
        let LogBody::System(SystemOp::Prune { inode, records }) = &entry.body else { continue };
        for record in records {
            if let HistoryRecord::Version(number) = record {
                pruned.insert((*inode, *number));
            }
        }
    }
    let mut needed = BTreeSet::new();
    let mut check = |id: &InodeId, slots: u64, root: manifest::Root| {
        let mut visit = |hash: &Hash| {
            let bytes = state.pages.get(&(*id, *hash)).unwrap_or_else(|| panic!("{id}: {hash}"));
            assert_eq!(Page::hash(bytes), *hash, "a page is keyed by its hash");
            needed.insert((*id, *hash));
            let page = Page::parse(bytes)?;
            if let Page::Leaf(slots) = &page {
                for slot in slots {
                    let manifest::Slot::Chunk(chunk) = slot else { continue };
                    let row = (*id, *chunk.chunk.as_bytes(), chunk.length);
                    assert!(rows.contains(&row), "{id}: a chunk without a row");
                }
            }
            Ok(page)
        };
        manifest::walk(&mut visit, root, slots, 0, u64::MAX).unwrap();
    };
    for (id, row) in &state.heads {
        check(id, row.leaf.slots, row.leaf.root);
        let previous: Vec<u64> = state
            .versions
            .range((*id, 0)..=(*id, u64::MAX))
            .map(|((_, number), _)| *number)
            .collect();
        let is_retained =
            |number: &u64| previous.contains(number) || !pruned.contains(&(*id, *number));
        let expected: Vec<u64> = (1..row.leaf.version).filter(is_retained).collect();
        assert_eq!(previous, expected, "{id}: only a logged step removes a version");
    }
    for ((id, number), row) in &state.versions {
        check(id, row.leaf.slots, row.leaf.root);
        assert_eq!(row.leaf.version, *number);
        let kept = state.heads.contains_key(id) || state.is_being_purged(id);
        assert!(kept, "{id}: a former version without a current one");
    }
    for (key, row) in &state.staged {
        check(&key.inode, row.leaf.slots, row.leaf.root);
    }
    for ((id, hash), page) in &state.pages {
        assert_eq!(Page::hash(page), *hash);
        // Pages of a partial version that was committed with changes stay until a purge.
        assert!(
            needed.contains(&(*id, *hash))
                || state.heads.contains_key(id)
                || staged_for(state, id)
                || state.is_being_purged(id),
            "{id}: an unreferenced page"
        );
    }
    needed
}

/// Every page is used by a version, and every chunk row by a page.
pub(crate) fn check_no_garbage(tables: &MemoryTables) {
    let state = State::read(tables);
    assert_eq!(check_content(&state), state.pages.keys().copied().collect());
    let mut referenced_chunks = BTreeSet::new();
    for page in state.pages.values() {
        let Page::Leaf(slots) = Page::parse(page).unwrap() else { continue };
        for slot in slots {
            if let manifest::Slot::Chunk(chunk) = slot {
                referenced_chunks.insert(chunk.chunk);
            }
        }
    }
    assert_eq!(referenced_chunks, state.rows.values().map(|row| row.chunk).collect());
}

fn staged_for(state: &State, id: &InodeId) -> bool {
    state.staged.keys().any(|key| key.inode == *id)
}

fn check_usage(tables: &MemoryTables, state: &State) {
    let mut sum = Usage::default();
    for usage in state.usage.values() {
        sum.bytes += usage.bytes;
        sum.inodes += usage.inodes;
        sum.rows += usage.rows;
    }
    assert_eq!(sum, query::totals(tables).unwrap(), "the totals are the sum of the homes");
    let last = query::feed_position(tables).unwrap();
    assert!(state.feed.keys().all(|position| (1..=last).contains(position)));
    if state.pending_purges.values().all(|pending| pending.purge.is_none()) {
        assert_eq!(sum.rows, state.rows.len() as u64);
    } else {
        assert!(sum.rows >= state.rows.len() as u64, "usage is refunded at the end of a purge");
    }
    // A step of a purge can end between the refund and the removal of the inode.
    let is_charged = |(id, inode): &(&InodeId, &InodeState)| {
        !state.is_being_purged(id) || state.inode_usage.contains_key(&(**id, inode.home))
    };
    assert_eq!(sum.inodes, state.inodes.iter().filter(is_charged).count() as u64);
    let mut charged: BTreeMap<InodeId, Usage> = BTreeMap::new();
    for ((id, home), usage) in &state.inode_usage {
        let known = state.inodes.contains_key(id) || state.pending_purges.contains_key(id);
        assert!(known, "{id}: usage of a purged inode");
        let home_usage = charged.entry(*home).or_default();
        home_usage.bytes += usage.bytes;
        home_usage.inodes += usage.inodes;
        home_usage.rows += usage.rows;
    }
    for (home, usage) in &state.usage {
        assert_eq!(charged.get(home), Some(usage), "{home}: what its inodes have charged");
        let inodes =
            state.inodes.iter().filter(is_charged).filter(|(_, it)| it.home == *home).count()
                as u64;
        assert_eq!(usage.inodes, inodes, "{home}");
        let heads = state.heads.iter();
        let versions = state.versions.iter().map(|((id, _), row)| (id, row));
        let stored: u64 = heads
            .chain(versions)
            .filter(|(id, _)| state.inodes[id].home == *home)
            .map(|(_, row)| row.payload.len() as u64)
            .sum();
        assert!(usage.bytes >= stored, "{home}: usage is below the stored size");
    }
}

/// The purge queue holds exactly the unlinked inodes, once each, in time order.
fn check_purge_queue(tables: &MemoryTables, state: &State) {
    let deleted: BTreeSet<Vec<u8>> = raw(tables, Table::Deleted).into_keys().collect();
    // Inodes that a retention rule keeps beyond the retention period leave the purge queue.
    let has_rules = coffer_metadata_core::retention::has_any_rule(tables).unwrap();
    // Files replaced by a save also leave the queue, and are listed as overdue instead.
    let overdue = raw(tables, Table::Rules).into_keys().filter(|key| key[0] == 3);
    let overdue: BTreeSet<InodeId> = overdue.map(|key| key[1..].try_into().unwrap()).collect();
    assert!(overdue.iter().all(|id| state.pending_purges.contains_key(id)));
    let is_queued = |(id, pending): &(&InodeId, &PendingPurge)| {
        !overdue.contains(id)
            && (!has_rules || pending.purge.is_some() || deleted.contains(&pending.deleted_key(id)))
    };
    let expected: BTreeSet<Vec<u8>> = state
        .pending_purges
        .iter()
        .filter(is_queued)
        .map(|(id, pending)| pending.deleted_key(id))
        .collect();
    assert_eq!(deleted, expected);
    for (id, inode) in &state.inodes {
        assert_eq!(
            state.pending_purges.contains_key(id),
            !inode.linked,
            "{id}: must be either queued or linked"
        );
    }
    let known = |id: &&InodeId| state.inodes.contains_key(id);
    for id in state.pending_purges.keys().filter(|id| !known(id)) {
        assert!(
            staged_for(state, id) || state.is_being_purged(id),
            "{id}: queued without an inode or partial version"
        );
    }
    let deleted = state.pending_purges.keys().filter(known).count() as u64;
    assert_eq!(query::deleted_inodes(tables).unwrap(), deleted);
}

fn check_log(tables: &MemoryTables, state: &State) {
    let mut frontier = Frontier::default();
    let mut leaves: Vec<TreeHash> = Vec::new();
    let mut time = coffer_model::time::LogTime::ZERO;
    let mut ops: BTreeMap<(u64, u16), LoggedOp> = table(tables, Table::LogOps, |key| {
        (number(&key[..8]), u16::from_be_bytes(key[8..].try_into().unwrap()))
    });
    for (sequence, entry) in (0..).zip(&state.log) {
        assert_eq!(entry.sequence, sequence);
        assert!(entry.time >= time, "log time went back");
        time = entry.time;
        leaves.push(entry.leaf());
        frontier.append(entry.leaf());
        let LogBody::Bundle { header, outcomes, .. } = &entry.body else { continue };
        let header: coffer_model::bundle::Header = decode("header", header).unwrap();
        assert_eq!(outcomes.len(), usize::from(header.ops));
        let logged: Vec<LoggedOp> =
            (0..header.ops).map(|index| ops.remove(&(sequence, index)).unwrap()).collect();
        let hashes: Vec<TreeHash> = logged.iter().map(|op| leaf_hash(&op.op)).collect();
        let tree = Tree::new(&hashes);
        assert_eq!(tree.root(), header.ops_root, "entry {sequence}: other ops than were signed");
        for (index, op) in logged.iter().enumerate() {
            assert_eq!(tree.path(index).unwrap(), op.path);
        }
    }
    assert!(ops.is_empty(), "ops outside the log");
    assert_eq!(query::log_time(tables).unwrap(), time);
    assert_eq!(query::revision(tables).unwrap(), leaves.len() as u64);
    assert_eq!(query::log_root(tables).unwrap(), root(&leaves));
    let stored =
        tables.rows().find(|(table, key, _)| *table == Table::Meta && *key == meta::FRONTIER);
    let stored: Frontier =
        stored.map_or_else(Frontier::default, |(table, _, bytes)| value(table, bytes));
    assert_eq!(stored, frontier);
}

/// Index tables agree with the primary tables.
fn check_indices(tables: &MemoryTables, state: &State) {
    let principals: BTreeMap<Vec<u8>, Vec<u8>> = raw(tables, Table::Principals);
    let expected: BTreeMap<Vec<u8>, Vec<u8>> = state
        .users
        .iter()
        .map(|(name, row)| (row.leaf.principal.as_bytes().to_vec(), name.as_str().into()))
        .collect();
    assert_eq!(principals, expected);
    let hashes = raw(tables, Table::VaultHashes);
    let expected: BTreeMap<Vec<u8>, Vec<u8>> = state
        .vaults
        .iter()
        .map(|(id, row)| (row.hash.as_hash().as_bytes().to_vec(), id.as_bytes().to_vec()))
        .collect();
    assert_eq!(hashes, expected);
    for id in state.vaults.keys() {
        assert!(state.inodes[id].vault);
    }
    let repeats: BTreeMap<Vec<u8>, StoredResult> = table(tables, Table::Repeats, <[u8]>::to_vec);
    let by_time = raw(tables, Table::RepeatsByTime);
    let indexed_requests: BTreeSet<&[u8]> = by_time.keys().map(|key| &key[8..]).collect();
    assert_eq!(indexed_requests.len(), by_time.len(), "a request is remembered once");
    assert_eq!(indexed_requests, repeats.keys().map(Vec::as_slice).collect());
    for repeat in repeats.values() {
        let entry = &state.log[repeat.revision as usize - 1];
        let LogBody::Bundle { outcomes, .. } = &entry.body else { panic!("no bundle") };
        assert_eq!(*outcomes, repeat.outcomes);
    }
    let nodes: BTreeMap<Vec<u8>, NodeReport> = table(tables, Table::Nodes, <[u8]>::to_vec);
    for (id, report) in nodes {
        assert_eq!(id, report.node.as_bytes());
    }
}

fn raw(tables: &MemoryTables, wanted: Table) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let rows = tables.rows().filter(|(table, ..)| *table == wanted);
    rows.map(|(_, key, value)| (key.to_vec(), value.to_vec())).collect()
}
