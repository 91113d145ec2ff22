//! Point-in-time queries. At a given revision, a name resolves to the last inode linked under it before then, unless
//! that inode had been unlinked. Rows are keyed by inode, so later directory moves have no effect.

use coffer_model::id::{InodeId, NameTag, PrincipalId};
use coffer_model::log::LogEntry;
use coffer_model::object::{AttrsLeaf, EntryKey, EntryLeaf, EntryState, HeadLeaf, Kind};
use coffer_model::time::LogTime;

use super::listing::entry_tag;
use super::{
    FoundEntry, FoundLeaf, QueryError, Want, entry_access, found, pages, readable, revision,
};
use crate::access::Reader;
use crate::apply::{pending_purge, tree};
use crate::query::{LISTED_ROWS_MAX, core_version};
use crate::retention::records;
use crate::state::{
    ATTRS_TAG, CORE_VERSION_HISTORY, InodeState, IntervalBound, OpRef, Row, after_prefix,
    entry_key, former_key, load, meta, parse, previous_attrs_key,
};
use crate::tables::{Table, TableError, Tables};

/// An interval during which a name pointed to one inode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The entry's leaf while it was live.
    pub leaf: EntryLeaf,
    /// The hash and payload of the live entry leaf, and the op that set it.
    pub began: FoundLeaf,
    /// The leaf that first linked the inode, if its key was rewrapped since. The payload is omitted.
    pub first: Option<FoundLeaf>,
    /// The leaf that ended the interval; `None` while it is live. The payload is omitted.
    pub ended: Option<FoundLeaf>,
    /// The number of versions that earlier inodes had under this name.
    pub before: u64,
}

impl Holding {
    pub(crate) fn of(row: Row<EntryLeaf>) -> Result<Self, TableError> {
        let entry_history = row.note()?;
        let leaf = EntryLeaf { state: EntryState::Live, ..row.leaf.clone() };
        let found_end = |end: IntervalBound| FoundLeaf {
            at: end.at,
            hash: end.hash,
            payload: Vec::new(),
            time: end.time,
        };
        let (other_end, first) =
            (entry_history.other_end.map(found_end), entry_history.first.map(found_end));
        let is_live = row.leaf.state == EntryState::Live;
        let row_leaf = found(row);
        let (began, ended) = match other_end {
            other_end if is_live => (row_leaf, other_end),
            Some(began) => {
                let payload = row_leaf.payload.clone();
                (
                    FoundLeaf { payload, ..began },
                    Some(FoundLeaf { payload: Vec::new(), ..row_leaf }),
                )
            }
            // A tombstone that has not been migrated yet.
            None => (row_leaf.clone(), Some(FoundLeaf { payload: Vec::new(), ..row_leaf })),
        };
        Ok(Self { leaf, began, first, ended, before: entry_history.before })
    }

    /// The op that linked the inode under this name.
    pub fn began_at(&self) -> OpRef {
        self.first.as_ref().map_or(self.began.at, |first| first.at)
    }

    /// The entry for a response, with its keys but without attributes or content.
    pub fn entry(&self, tables: &impl Tables, key: EntryKey) -> Result<FoundEntry, QueryError> {
        FoundEntry::bare(key, &self.leaf, self.began.clone(), self.before)
            .with_keys(tables, &self.leaf)
    }

    fn was_live_at(&self, revision: u64) -> bool {
        self.ended.as_ref().is_none_or(|ended| ended.at.sequence >= revision)
    }
}

/// The earliest readable revision; `None` while history is still being migrated.
pub fn history_since(tables: &impl Tables) -> Result<Option<u64>, TableError> {
    load(tables, Table::Meta, meta::HISTORY_SINCE)
}

fn check_revision(tables: &impl Tables, at: u64) -> Result<(), QueryError> {
    if core_version(tables)? < CORE_VERSION_HISTORY {
        return Err(QueryError::NoHistory { since: None });
    }
    match history_since(tables)? {
        Some(since) if since <= at && at <= revision(tables)? => Ok(()),
        since => Err(QueryError::NoHistory { since }),
    }
}

/// Rejects a revision from before the reader gained access.
fn check_access_at(reader: Reader, at: u64) -> Result<(), QueryError> {
    if at < reader.since {
        return Err(QueryError::NoHistory { since: Some(reader.since) });
    }
    Ok(())
}

/// The revision after the last log entry that is not later than `time`.
pub fn revision_at(tables: &impl Tables, time: LogTime) -> Result<u64, TableError> {
    let (mut from, mut to) = (0, revision(tables)?);
    while from < to {
        let middle = from + (to - from) / 2;
        let entry: LogEntry = load(tables, Table::Log, &middle.to_be_bytes())?
            .ok_or_else(|| TableError(format!("log entry {middle} is missing")))?;
        if entry.time <= time {
            from = middle + 1;
        } else {
            to = middle;
        }
    }
    Ok(from)
}

/// One page of the inodes that were linked under a name before the op `before`, newest first, and the next cursor.
pub fn holdings(
    tables: &impl Tables,
    principal: PrincipalId,
    key: &EntryKey,
    before: Option<OpRef>,
    limit: usize,
) -> Result<(Vec<Holding>, Option<OpRef>), QueryError> {
    let since = readable(tables, principal, &key.directory)?.since;
    if key.tag == ATTRS_TAG {
        return Ok((Vec::new(), None));
    }
    let mut intervals = intervals_before(tables, key, before, limit + 1)?;
    intervals.retain(|intervals| {
        intervals.ended.as_ref().is_none_or(|ended| ended.at.sequence >= since)
    });
    let has_more = intervals.len() > limit;
    intervals.truncate(limit);
    let next = intervals.last().filter(|_| has_more).map(|last| last.began_at());
    Ok((intervals, next))
}

pub(super) fn intervals_before(
    tables: &impl Tables,
    key: &EntryKey,
    before: Option<OpRef>,
    limit: usize,
) -> Result<Vec<Holding>, TableError> {
    let is_before = |interval: &Holding| before.is_none_or(|before| interval.began_at() < before);
    let mut intervals = Vec::new();
    for table in [Table::Entries, Table::Removed] {
        if intervals.len() >= limit {
            return Ok(intervals);
        }
        let row: Option<Row<EntryLeaf>> = load(tables, table, &entry_key(key))?;
        intervals.extend(row.map(Holding::of).transpose()?.filter(is_before));
    }
    // Skip the row that began at `before` itself.
    let from = match before {
        Some(before) => after_prefix(&former_key(key, before)),
        None => entry_key(key),
    };
    let end = after_prefix(&entry_key(key));
    let rows = tables.scan(Table::Former, &from, &end, limit.saturating_sub(intervals.len()))?;
    for (_, value) in rows {
        intervals.push(Holding::of(parse(Table::Former, &value)?)?);
    }
    Ok(intervals)
}

/// The inode to which a name pointed at a revision, unless it was purged.
fn interval_at(
    tables: &impl Tables,
    key: &EntryKey,
    at: u64,
) -> Result<Option<Holding>, TableError> {
    let before = OpRef { sequence: at, index: 0 };
    let last = intervals_before(tables, key, Some(before), 1)?.into_iter().next();
    let Some(last) = last.filter(|last| last.was_live_at(at)) else { return Ok(None) };
    let inode = &last.leaf.inode;
    let is_kept = tables.get(Table::Inodes, inode.as_bytes())?.is_some()
        && !pending_purge::purge_has_begun(tables, inode)?;
    Ok(is_kept.then_some(last))
}

/// Like [`super::walk`], at a revision.
pub fn walk_at(
    tables: &impl Tables,
    principal: PrincipalId,
    directory: &InodeId,
    tags: &[NameTag],
    fields: &Want,
    revision: u64,
) -> Result<Vec<FoundEntry>, QueryError> {
    check_revision(tables, revision)?;
    check_access_at(readable(tables, principal, directory)?, revision)?;
    let mut steps = Vec::with_capacity(tags.len());
    let mut directory = *directory;
    for (number, tag) in tags.iter().enumerate() {
        let key = EntryKey { directory, tag: *tag };
        let Some(interval) = interval_at(tables, &key, revision)? else { break };
        directory = interval.leaf.inode;
        let fields = if number + 1 == tags.len() { *fields } else { Want::default() };
        if interval.leaf.is_vault_root() {
            match readable(tables, principal, &directory) {
                Ok(reader) => check_access_at(reader, revision)?,
                Err(QueryError::Denied) => {
                    steps.push(FoundEntry { vault: None, ..interval.entry(tables, key)? });
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        let step = entry_at(tables, key, interval, &fields, revision)?;
        if step.is_purged {
            return Err(QueryError::Purged);
        }
        steps.push(step);
    }
    Ok(steps)
}

/// Like [`super::list`], at a revision.
pub fn list_at(
    tables: &impl Tables,
    principal: PrincipalId,
    directory: &InodeId,
    after: Option<&NameTag>,
    limit: usize,
    fields: &Want,
    revision: u64,
) -> Result<(Vec<FoundEntry>, Option<NameTag>), QueryError> {
    check_revision(tables, revision)?;
    let reader = readable(tables, principal, directory)?;
    check_access_at(reader, revision)?;
    tree::directory(tables, directory)?;
    let mut names = NameIterator::after(directory, after.copied().unwrap_or(ATTRS_TAG));
    let mut entries = Vec::new();
    while let Some(tag) = names.next(tables)? {
        let key = EntryKey { directory: *directory, tag };
        if let Some(interval) = interval_at(tables, &key, revision)? {
            let entry_reader = entry_access(tables, principal, &interval.leaf, reader)?;
            let is_hidden = entry_reader.is_none_or(|reader| revision < reader.since);
            let fields = if is_hidden { &Want::default() } else { fields };
            let mut found = entry_at(tables, key, interval, fields, revision)?;
            found.vault = found.vault.filter(|_| !is_hidden);
            entries.push(found);
        }
        if entries.len() >= limit.max(1) || names.seen >= LISTED_ROWS_MAX {
            let has_more = names.next(tables)?.is_some();
            return Ok((entries, has_more.then_some(tag)));
        }
    }
    Ok((entries, None))
}

/// A merging iterator over a directory's current and past names, in tag order and without duplicates.
struct NameIterator {
    directory: InodeId,
    /// For each table: the prefetched tags in reverse order, and the cursor (`None` at the end).
    sources: [(Table, Vec<NameTag>, Option<NameTag>); 3],
    seen: usize,
}

/// Keys prefetched per scan.
const READ_AHEAD: usize = 64;

impl NameIterator {
    fn after(directory: &InodeId, after: NameTag) -> Self {
        let of = |table| (table, Vec::new(), Some(after));
        let sources = [of(Table::Entries), of(Table::Removed), of(Table::Former)];
        Self { directory: *directory, sources, seen: 0 }
    }

    fn next(&mut self, tables: &impl Tables) -> Result<Option<NameTag>, TableError> {
        let mut min_tag: Option<NameTag> = None;
        for (table, prefetched, cursor) in &mut self.sources {
            if prefetched.is_empty()
                && let Some(after) = *cursor
            {
                (*prefetched, *cursor) = read_ahead(tables, *table, &self.directory, after)?;
            }
            min_tag = min_tag.into_iter().chain(prefetched.last().copied()).min();
        }
        for (_, prefetched, _) in &mut self.sources {
            if prefetched.last().copied() == min_tag {
                prefetched.pop();
            }
        }
        self.seen += 1;
        Ok(min_tag)
    }
}

type TagBatch = (Vec<NameTag>, Option<NameTag>);

fn read_ahead(
    tables: &impl Tables,
    table: Table,
    directory: &InodeId,
    after: NameTag,
) -> Result<TagBatch, TableError> {
    let from = after_prefix(&entry_key(&EntryKey { directory: *directory, tag: after }));
    let rows = tables.scan(table, &from, &after_prefix(directory.as_bytes()), READ_AHEAD)?;
    let has_more = rows.len() == READ_AHEAD;
    let mut tags = rows.iter().map(|(key, _)| entry_tag(key)).collect::<Result<Vec<_>, _>>()?;
    tags.dedup();
    let last = tags.last().copied();
    tags.reverse();
    Ok((tags, last.filter(|_| has_more)))
}

fn entry_at(
    tables: &impl Tables,
    key: EntryKey,
    interval: Holding,
    fields: &Want,
    revision: u64,
) -> Result<FoundEntry, QueryError> {
    let inode = interval.leaf.inode;
    let mut entry = interval.entry(tables, key)?;
    if fields.attrs {
        entry.attrs = attrs_at(tables, &inode, revision)?.map(found);
        entry.is_purged = entry.attrs.is_none();
    }
    if (fields.head || fields.to_slot > fields.from_slot) && interval.leaf.kind != Kind::Directory {
        let Some(row) = head_at(tables, &inode, revision)? else {
            return Ok(FoundEntry { is_purged: true, ..entry });
        };
        (entry.pages, entry.chunks) =
            pages(tables, &inode, &row.leaf, fields.from_slot, fields.to_slot)?;
        entry.head = Some(found(row));
    }
    Ok(entry)
}

/// The attributes that were current at a revision, unless they were pruned.
fn attrs_at(
    tables: &impl Tables,
    inode: &InodeId,
    at: u64,
) -> Result<Option<Row<AttrsLeaf>>, TableError> {
    let current: Option<Row<AttrsLeaf>> = load(tables, Table::Attrs, inode.as_bytes())?;
    if current.as_ref().is_none_or(|row| row.at.sequence < at) {
        return Ok(current);
    }
    // Find the newest row from before `at`. Keys are inverted, so this skips every op of sequence `at`.
    let from = previous_attrs_key(inode, OpRef { sequence: at.saturating_sub(1), index: u16::MAX });
    let end = after_prefix(&entry_key(&EntryKey { directory: *inode, tag: ATTRS_TAG }));
    let rows = tables.scan(Table::Former, &from, &end, 1)?;
    let Some((_, value)) = rows.first() else { return Ok(None) };
    let row = parse(Table::Former, value)?;
    let is_pruned = records::stored_superseded_at(&row)?.is_some_and(|end| end.at.sequence < at);
    Ok((!is_pruned).then_some(row))
}

/// The version that was current at a revision, unless it was pruned.
fn head_at(
    tables: &impl Tables,
    inode: &InodeId,
    at: u64,
) -> Result<Option<Row<HeadLeaf>>, TableError> {
    let current: Option<Row<HeadLeaf>> = load(tables, Table::Heads, inode.as_bytes())?;
    let Some(current) = current else { return Ok(None) };
    if current.at.sequence < at {
        return Ok(Some(current));
    }
    let is_older = |row: &Row<HeadLeaf>| row.at.sequence < at;
    let Some(row) = records::last_version(tables, inode, current.leaf.version, is_older)? else {
        return Ok(None);
    };
    let is_pruned = records::stored_superseded_at(&row)?.is_some_and(|end| end.at.sequence < at);
    Ok((!is_pruned).then_some(row))
}

/// The state of an inode, unless it was purged.
pub(super) fn load_inode_state(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<InodeState>, TableError> {
    load(tables, Table::Inodes, inode.as_bytes())
}
