//! Decides which of an inode's history may be removed, from the retention rules and purge requests of its ancestors.

use coffer_model::id::InodeId;
use coffer_model::log::LogEntry;
use coffer_model::object::{EntryKey, Kind, StagedLeaf};
use coffer_model::retention::{PurgeTarget, RetentionRule};
use coffer_model::time::LogTime;

use super::children::children;
use super::predecessors::{Predecessor, Successor, predecessor};
use super::rules::{self, DirectoryRule};
use crate::apply::pages::STEP_ROWS_MAX;
use crate::apply::pending_purge::{self, due};
use crate::apply::tree::try_locate;
use crate::query::{Holding, is_suspended, last_name, log_time, policy};
use crate::state::{
    Event, InodeState, OpRef, Row, after_prefix, load, parse, parse_previous_name_key,
};
use crate::tables::{Table, TableError, Tables};

/// The retention rules and purge requests that apply to one inode.
pub(crate) struct Scope {
    pub(crate) home: InodeId,
    now: LogTime,
    retention_ms: u64,
    /// Whether a retention rule has ever applied in the home.
    has_rules: bool,
    /// The retention rule of the inode or of its nearest ancestor that has one.
    rule: Option<RetentionRule>,
    /// Whether expiry is paused: an ancestor's rule has not taken effect yet or was set by a suspended user, or all
    /// rules are paused.
    is_paused: bool,
    /// When the inode or an ancestor was last linked or moved.
    moved: LogTime,
    /// When the inode, the file that replaced it, or its nearest deleted ancestor was deleted.
    deleted: Option<Event>,
    /// Set if a save replaced the inode, which makes it a previous version of another file.
    predecessor: Option<Predecessor>,
    /// The latest effective purge requests that cover the inode: one for trash, one for previous versions.
    trash_request: Option<OpRef>,
    versions_request: Option<OpRef>,
    /// Whether the inode was already in the trash when the `trash_request` request was made.
    is_purge_requested: bool,
}

impl Scope {
    /// Returns `None` if the inode does not exist, or was detached by the purge of an ancestor.
    pub(crate) fn of(tables: &impl Tables, inode: &InodeId) -> Result<Option<Self>, TableError> {
        let Some(location) = try_locate(tables, inode)? else { return Ok(None) };
        let (home, now, policy) = (location.home, log_time(tables)?, policy(tables)?);
        let mut scope = Self {
            home,
            now,
            retention_ms: policy.retention_ms,
            has_rules: rules::has_rules(tables, &home)?,
            rule: None,
            is_paused: now < rules::paused_until(tables)?,
            moved: LogTime::ZERO,
            deleted: None,
            predecessor: predecessor(tables, inode)?,
            trash_request: None,
            versions_request: None,
            is_purge_requested: false,
        };
        let mut requests = Vec::new();
        for request in rules::requests_of(tables, &home)? {
            if request.due(policy.hold_ms) <= now && !is_suspended(tables, &request.author)? {
                requests.push(request);
            }
        }
        for level in &location.levels {
            let key = rules::rule_key(&home, &level.inode);
            if let Some(DirectoryRule { made, author, rule }) = load(tables, Table::Rules, &key)? {
                scope.is_paused |=
                    now < made.time.plus_ms(policy.hold_ms) || is_suspended(tables, &author)?;
                scope.rule = scope.rule.or(rule);
            }
            scope.apply_requests(&requests, PurgeTarget { directory: level.inode, tag: None });
            let Some(name) = level.name else { break };
            // An entry from before core version 5 has no known start until it is migrated.
            let Some(interval) = last_name_interval(tables, &level.inode)? else { return Ok(None) };
            let began = interval.first.as_ref().unwrap_or(&interval.began);
            scope.moved = scope.moved.max(began.time);
            let own_predecessor = scope.predecessor.as_ref().filter(|_| level.inode == *inode);
            let saved_as = own_predecessor.map_or(name, |own_predecessor| own_predecessor.name);
            let ended = interval.ended.as_ref().filter(|_| own_predecessor.is_none());
            scope.deleted = scope.deleted.or(ended.map(|end| Event { at: end.at, time: end.time }));
            // A purge request does not cover items that were moved here after it was made.
            requests.retain(|request| began.at < request.made.at);
            for EntryKey { directory, tag } in [name, saved_as] {
                scope.apply_requests(&requests, PurgeTarget { directory, tag: Some(tag) });
            }
        }
        // The versions of a deleted item count as trash, so a request to purge only versions leaves them.
        if scope.deleted.is_some_and(|deleted| Some(deleted.at) < scope.versions_request) {
            scope.versions_request = None;
        }
        scope.is_purge_requested =
            scope.deleted.is_some_and(|it| Some(it.at) < scope.trash_request);
        scope.follow_successor(tables)?;
        if scope.rule.is_none() {
            scope.rule = rules::default_rule(tables)?;
        }
        Ok(Some(scope))
    }

    /// Decides which purge requests cover a file that a save replaced. It counts as a version if its replacement
    /// existed when the request was made, and as trash if that was deleted. If the replacement was purged, either kind
    /// of request removes it.
    fn follow_successor(&mut self, tables: &impl Tables) -> Result<(), TableError> {
        let Some(predecessor) = &self.predecessor else { return Ok(()) };
        if let Some(request) = self.trash_request.filter(|at| predecessor.ended.at < *at) {
            let successor = predecessor.successor(tables, request)?;
            self.is_purge_requested |=
                matches!(successor, Successor::Deleted(_) | Successor::Purged);
        }
        if let Some(request) = self.versions_request
            && !matches!(
                predecessor.successor(tables, request)?,
                Successor::Exists | Successor::Purged
            )
        {
            self.versions_request = None;
        }
        self.deleted = predecessor.deleted(tables)?.or(self.deleted);
        Ok(())
    }

    fn apply_requests(&mut self, requests: &[rules::PurgeRequest], target: PurgeTarget) {
        for request in requests.iter().filter(|request| request.target == target) {
            let at = Some(request.made.at);
            self.trash_request = self.trash_request.max(at.filter(|_| request.parts.trash));
            self.versions_request =
                self.versions_request.max(at.filter(|_| request.parts.versions));
        }
    }

    /// Whether any previous version could be removed here.
    pub(crate) const fn may_prune_any(&self) -> bool {
        self.versions_request.is_some() || self.rule.is_some()
    }

    /// Whether a previous version or previous attributes may be removed.
    pub(crate) fn may_prune(&self, began: LogTime, ended: Event) -> bool {
        Some(ended.at) < self.versions_request
            || self.rule.is_some() && self.has_expired(began, ended.time)
    }

    /// Whether a partial version, last changed at `written`, may be removed. Rules never keep partial versions.
    pub(crate) fn may_prune_staged(&self, written: Event) -> bool {
        Some(written.at) < self.versions_request
            || self.rule.is_some()
                && !self.is_paused
                && due(written.time, self.retention_ms, self.now)
    }

    fn has_expired(&self, began: LogTime, ended: LogTime) -> bool {
        !self.is_paused
            && due(ended.max(self.moved), self.retention_ms, self.now)
            && !self.rule.as_ref().is_some_and(|rule| rule.keeps(began, ended, self.now))
    }

    /// Whether the inode may be purged. Under retention rules, a directory is purged only once it is empty, because
    /// each item in it may have its own rule, or a retained state at an earlier path.
    pub(crate) fn may_purge(
        &self,
        tables: &impl Tables,
        inode: &InodeId,
        state: &InodeState,
    ) -> Result<bool, TableError> {
        if let Some(predecessor) = &self.predecessor
            && self.may_prune(created(tables, inode)?, predecessor.ended)
        {
            return Ok(true);
        }
        if self.is_purge_requested {
            return Ok(true);
        }
        let Some(deleted) = self.deleted else { return Ok(false) };
        if !self.has_rules {
            let is_retained =
                self.predecessor.is_some() && !due(deleted.time, self.retention_ms, self.now);
            return Ok(!state.linked && !is_retained && is_due(tables, inode)?);
        }
        if !self.has_expired(created(tables, inode)?, deleted.time) {
            return Ok(false);
        }
        if state.kind != Kind::Directory {
            return Ok(true);
        }
        let contents = children(tables, &PurgeTarget { directory: *inode, tag: None }, &[])?;
        Ok(contents.items.is_empty() && contents.next.is_empty())
    }
}

/// Whether the purge of an inode may begin.
pub(crate) fn may_purge(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    let Some(state) = load::<InodeState>(tables, Table::Inodes, inode.as_bytes())? else {
        return Ok(is_due(tables, inode)? || is_purged_upload(tables, inode)?);
    };
    if state.parent.is_none() {
        return is_due(tables, inode);
    }
    let has_rules = rules::has_rules(tables, &state.home)?;
    if !has_rules && is_due(tables, inode)? && predecessor(tables, inode)?.is_none() {
        return Ok(true);
    }
    Scope::of(tables, inode)?.map_or(Ok(false), |scope| scope.may_purge(tables, inode, &state))
}

/// For an inode that is purged on request rather than by expiry: the ops that linked and unlinked it under its last
/// name. For an editor's backup file, the period starts at its original name.
pub(crate) fn requested_period(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<(OpRef, OpRef)>, TableError> {
    let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
    if state.map_or(Ok(Vec::new()), |state| rules::requests_of(tables, &state.home))?.is_empty() {
        return Ok(None);
    }
    let Some(scope) = Scope::of(tables, inode)? else { return Ok(None) };
    if let Some(Predecessor { began, ended, .. }) = scope.predecessor {
        let is_requested = scope.is_purge_requested || Some(ended.at) < scope.versions_request;
        return Ok(is_requested.then_some((began, ended.at)));
    }
    let deleted = scope.deleted.filter(|_| scope.is_purge_requested);
    Ok(last_name_interval(tables, inode)?
        .zip(deleted)
        .map(|(interval, deleted)| (interval.began_at(), deleted.at)))
}

/// Whether an inode's retention period has passed, or its directory was purged.
fn is_due(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    let Some(pending) = pending_purge::find(tables, inode)? else { return Ok(false) };
    Ok(pending.since == LogTime::ZERO
        || due(pending.since, policy(tables)?.retention_ms, log_time(tables)?))
}

/// Whether purge requests cover all parts of the interrupted upload of a new file.
pub(super) fn is_purged_upload(tables: &impl Tables, inode: &InodeId) -> Result<bool, TableError> {
    let prefix = inode.as_bytes();
    let rows = tables.scan(Table::Staged, prefix, &after_prefix(prefix), STEP_ROWS_MAX)?;
    for (_, value) in &rows {
        let row: Row<StagedLeaf> = parse(Table::Staged, value)?;
        if Scope::of(tables, &row.leaf.directory)?
            .is_none_or(|scope| scope.trash_request <= Some(row.at))
        {
            return Ok(false);
        }
    }
    Ok((1..STEP_ROWS_MAX).contains(&rows.len()) && pending_purge::find(tables, inode)?.is_some())
}

/// The interval during which an inode had its current or last name.
fn last_name_interval(
    tables: &impl Tables,
    inode: &InodeId,
) -> Result<Option<Holding>, TableError> {
    let Some(state) = load(tables, Table::Inodes, inode.as_bytes())? else { return Ok(None) };
    last_name(tables, inode, &state)?.map(|(_, row)| Holding::of(row)).transpose()
}

/// When an inode was first linked.
fn created(tables: &impl Tables, inode: &InodeId) -> Result<LogTime, TableError> {
    let prefix = inode.as_bytes();
    let began = match tables.scan(Table::LeftNames, prefix, &after_prefix(prefix), 1)?.first() {
        Some((key, _)) => parse_previous_name_key(key)?.0,
        None => match last_name_interval(tables, inode)? {
            Some(interval) => interval.began_at(),
            None => return Ok(LogTime::ZERO),
        },
    };
    let entry: Option<LogEntry> = load(tables, Table::Log, &began.sequence.to_be_bytes())?;
    Ok(entry.map_or(LogTime::ZERO, |entry| entry.time))
}
