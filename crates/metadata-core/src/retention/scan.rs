//! The leader's read-only scan for history that may be removed. Every member rechecks the proposed removals when it
//! applies them.

use coffer_model::id::InodeId;
use coffer_model::log::{HistoryRecord, SystemOp};
use coffer_model::object::{AttrsLeaf, HeadLeaf, Kind, StagedLeaf};
use coffer_model::retention::PurgeTarget;

use super::children::children;
use super::records::{attrs_prefix, stored_superseded_at, version_superseded_at};
use super::rules::{PurgeRequest, has_any_rule, next_home_with_rules, next_overdue};
use super::scope::{Scope, is_purged_upload, may_purge};
use crate::apply::pages::STEP_ROWS_MAX;
use crate::query::purgeable;
use crate::state::{Event, InodeState, Row, after_prefix, load, parse};
use crate::tables::{Table, TableError, Tables};

/// A walk over a subtree, or over all homes with rules, in bounded steps. The tables may change between steps.
#[derive(Debug)]
pub struct Scan {
    /// Remaining tasks; the last one runs next.
    stack: Vec<Task>,
}

/// One page of work, with the cursor at which it resumes.
#[derive(Debug)]
enum Task {
    Homes { after: Option<InodeId> },
    Overdue { after: Option<InodeId> },
    Children { target: PurgeTarget, cursor: Vec<u8> },
    Inode(InodeId),
    Records { inode: InodeId, table: Table, from: Vec<u8>, newer: Option<Event> },
    Uploads { from: Vec<u8> },
    Propose(SystemOp),
}

impl Scan {
    /// A scan that applies the retention rules of all homes, and purges expired files that were replaced by a save.
    pub fn of_rules() -> Self {
        Self { stack: vec![Task::Overdue { after: None }, Task::Homes { after: None }] }
    }

    /// A scan that carries out a purge request, and then removes the request.
    pub fn of_request(request: &PurgeRequest) -> Self {
        let PurgeRequest { home, made, target, parts, .. } = *request;
        let finish = SystemOp::FinishPurge { home, request: (made.at.sequence, made.at.index) };
        let mut stack = vec![Task::Propose(finish)];
        stack.extend(parts.trash.then(|| Task::Uploads { from: Vec::new() }));
        stack.push(match target.tag {
            Some(_) => Task::Children { target, cursor: Vec::new() },
            None => Task::Inode(target.directory),
        });
        Self { stack }
    }

    pub fn is_done(&self) -> bool {
        self.stack.is_empty()
    }

    /// Runs up to `tasks` tasks, and returns at most that many ops. They must be applied before the next call.
    pub fn advance(
        &mut self,
        tables: &impl Tables,
        tasks: usize,
    ) -> Result<Vec<SystemOp>, TableError> {
        let mut ops = Vec::new();
        for _ in 0..tasks {
            match self.stack.pop() {
                None => break,
                Some(Task::Homes { after }) => {
                    if let Some(home) = next_home_with_rules(tables, after.as_ref())? {
                        self.stack.extend([Task::Homes { after: Some(home) }, Task::Inode(home)]);
                    }
                }
                Some(Task::Overdue { after }) => {
                    if let Some(inode) = next_overdue(tables, after.as_ref())? {
                        self.stack.push(Task::Overdue { after: Some(inode) });
                        ops.extend(may_purge(tables, &inode)?.then_some(SystemOp::Purge { inode }));
                    }
                }
                Some(Task::Children { target, cursor }) => {
                    let page = children(tables, &target, &cursor)?;
                    if !page.next.is_empty() {
                        self.stack.push(Task::Children { target, cursor: page.next });
                    }
                    self.stack.extend(page.items.into_iter().map(|(inode, _)| Task::Inode(inode)));
                }
                Some(Task::Inode(inode)) => ops.extend(self.inode(tables, inode)?),
                Some(Task::Records { inode, table, from, newer }) => {
                    ops.extend(self.records(tables, inode, (table, &from), newer)?);
                }
                Some(Task::Uploads { from }) => self.uploads(tables, &from)?,
                // `FinishPurge` must not overtake the ops that rely on the request.
                Some(task @ Task::Propose(SystemOp::FinishPurge { .. })) if !ops.is_empty() => {
                    self.stack.push(task);
                    break;
                }
                Some(Task::Propose(op)) => ops.push(op),
            }
        }
        Ok(ops)
    }

    fn inode(
        &mut self,
        tables: &impl Tables,
        inode: InodeId,
    ) -> Result<Option<SystemOp>, TableError> {
        let state: Option<InodeState> = load(tables, Table::Inodes, inode.as_bytes())?;
        let (Some(state), Some(scope)) = (state, Scope::of(tables, &inode)?) else {
            return Ok(None);
        };
        if scope.may_purge(tables, &inode, &state)? {
            return Ok(Some(SystemOp::Purge { inode }));
        }
        let mut history_tables = vec![Table::Former];
        if state.kind == Kind::Directory {
            let target = PurgeTarget { directory: inode, tag: None };
            self.stack.push(Task::Children { target, cursor: Vec::new() });
        } else {
            history_tables.extend([Table::Versions, Table::Staged]);
        }
        if scope.may_prune_any() {
            let task = |table| Task::Records { inode, table, from: Vec::new(), newer: None };
            self.stack.extend(history_tables.into_iter().map(task));
        }
        Ok(None)
    }

    /// Scans one page of an inode's previous versions, previous attributes or partial versions, and returns an op that
    /// prunes the removable ones.
    fn records(
        &mut self,
        tables: &impl Tables,
        inode: InodeId,
        (table, from): (Table, &[u8]),
        mut newer: Option<Event>,
    ) -> Result<Option<SystemOp>, TableError> {
        let prefix =
            if table == Table::Former { attrs_prefix(&inode) } else { inode.as_bytes().to_vec() };
        let rows = tables.scan(table, from.max(&prefix), &after_prefix(&prefix), STEP_ROWS_MAX)?;
        let Some((last, _)) = rows.last() else { return Ok(None) };
        let Some(scope) = Scope::of(tables, &inode)? else { return Ok(None) };
        if table == Table::Former && newer.is_none() {
            newer = load::<Row<AttrsLeaf>>(tables, Table::Attrs, inode.as_bytes())?
                .map(|row| row.event());
        }
        let mut records = Vec::new();
        for (key, value) in &rows {
            if table == Table::Versions {
                let row: Row<HeadLeaf> = parse(table, value)?;
                let is_removable =
                    scope.may_prune(row.time, version_superseded_at(tables, &inode, &row)?);
                records.extend(is_removable.then_some(HistoryRecord::Version(row.leaf.version)));
            } else if table == Table::Former {
                let row: Row<AttrsLeaf> = parse(table, value)?;
                let ended = stored_superseded_at(&row)?.or(newer.replace(row.event()));
                let is_removable = ended.is_some_and(|ended| scope.may_prune(row.time, ended));
                records.extend(
                    is_removable.then_some(HistoryRecord::Attrs(row.at.sequence, row.at.index)),
                );
            } else if scope.may_prune_staged(parse::<Row<StagedLeaf>>(table, value)?.event()) {
                records.push(HistoryRecord::Staged(parse(table, &key[prefix.len()..])?));
            }
        }
        if rows.len() == STEP_ROWS_MAX {
            self.stack.push(Task::Records { inode, table, from: after_prefix(last), newer });
        }
        Ok((!records.is_empty()).then_some(SystemOp::Prune { inode, records }))
    }

    /// Checks the next inode with partial uploads. An upload of a file that was never created has no name, so the tree
    /// walk misses it.
    fn uploads(&mut self, tables: &impl Tables, from: &[u8]) -> Result<(), TableError> {
        let Some((key, _)) = tables.scan(Table::Staged, from, &after_prefix(&[]), 1)?.pop() else {
            return Ok(());
        };
        let inode: InodeId = parse(Table::Staged, &key[..size_of::<InodeId>()])?;
        self.stack.push(Task::Uploads { from: after_prefix(inode.as_bytes()) });
        if tables.get(Table::Inodes, inode.as_bytes())?.is_none()
            && is_purged_upload(tables, &inode)?
        {
            self.stack.push(Task::Propose(SystemOp::Purge { inode }));
        }
        Ok(())
    }
}

/// Whether [`Scan::of_rules`] has anything to examine.
pub fn needs_scan(tables: &impl Tables) -> Result<bool, TableError> {
    Ok(has_any_rule(tables)? || next_overdue(tables, None)?.is_some())
}

/// The next steps of up to `limit` purges that are due or in progress, and of up to `limit` garbage collections.
pub fn unfinished(tables: &impl Tables, limit: usize) -> Result<Vec<SystemOp>, TableError> {
    let mut ops: Vec<SystemOp> =
        purgeable(tables, limit)?.into_iter().map(|inode| SystemOp::Purge { inode }).collect();
    let mut from = Vec::new();
    for _ in 0..limit {
        let Some((key, _)) = tables.scan(Table::Collections, &from, &after_prefix(&[]), 1)?.pop()
        else {
            break;
        };
        let inode: InodeId = parse(Table::Collections, &key[..size_of::<InodeId>()])?;
        from = after_prefix(inode.as_bytes());
        // Garbage collection marks without a state row belong to an inode that is being purged.
        ops.extend((key == inode.as_bytes()).then_some(SystemOp::Collect { inode }));
    }
    Ok(ops)
}
