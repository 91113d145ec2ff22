//! `coffer audit`

pub(super) mod row;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use coffer_client::{AuditEvent, AuditEvents, ClientError, LogCheck, LogReport, Session, StateDir};
use coffer_detect::marks;
use coffer_model::audit::EventQuery;
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::RemotePath;
use coffer_model::op::Op;
use coffer_proto::v1::GetStatusResponse;
use coffer_service::observe::metrics::snake_case;
use jiff::Zoned;
use serde_json::json;

use self::row::{Row, is_administrator};
use crate::command::admin::Operator;
use crate::context::Console;
use crate::ui::exit::Incomplete;
use crate::ui::moment::since;
use crate::ui::output::{self, departure_name};
use crate::ui::path::{path, user};

/// Routine lookups and intermediate steps of other operations. Hidden unless requested.
const ROUTINE_ACTIONS: [&str; 13] = [
    "finish_login",
    "get_keyring",
    "issue_write_ticket",
    "list",
    "list_events",
    "list_findings",
    "list_versions",
    "require",
    "seal",
    "seal_session",
    "stage",
    "start_login",
    "start_registration",
];
/// Maximum time between an audit event and the signed change that it describes.
const MATCH_WINDOW_MS: u64 = 10_000;
/// Events per batch of path lookups.
const BATCH_SIZE: usize = 1000;
/// Valid actions that are neither op verbs nor RPC method names.
const OTHER_ACTIONS: [&str; 12] = [
    "accept_recovery",
    "read",
    "list",
    "login_unfinished",
    "lose_chunk",
    "lost",
    "other",
    "seal",
    "finding",
    "audit_gap",
    "other_log",
    "wrong_chunk",
];
/// Length of a trace ID in hex digits.
const TRACE_DIGITS: usize = 32;

/// Members stop logging reads when less than 1/N of their disk is free.
const READS_FREE_DIVISOR: u64 = 10;

const NO_EVENTS: &str = "no matching audit events";

/// `coffer audit`
#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// Show audit events
    ///
    /// Without a path, shows your actions, uses of your user name and other users' actions in your home and in groups that you
    /// administer, since yesterday. With a path, shows its history: who changed or deleted it, verified by signature, and who read
    /// it.
    ///
    /// Administrators can see all users' events with --admin-key. That access is visible to the users concerned.
    Log(Log),
}

impl AuditCommand {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let Self::Log(log) = self;
        log.run(console).await
    }
}

/// `coffer audit log`
#[derive(Debug, clap::Args)]
pub(crate) struct Log {
    /// Show only events for this remote path and its direct children
    path: Option<String>,
    /// Show only events by or about this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The start time, such as `3h`, `yesterday` or `2026-12-01 14:00` [default: yesterday; with a path, no limit]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// The end time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show only requests that were denied, and logins that were not finished
    #[arg(long)]
    denied: bool,
    /// Show only requests that failed for another reason, such as a conflict or a full quota
    #[arg(long)]
    failed: bool,
    /// Show only this action, such as `remove`; can be repeated
    #[arg(long, value_name = "ACTION")]
    action: Vec<String>,
    /// Show only the events of one command, by its trace ID
    #[arg(long, value_name = "ID")]
    trace: Option<String>,
    /// Include directory listings, individual login steps and retried conflicts
    #[arg(long)]
    all: bool,
    /// Check the log for modified or removed events; requires --admin-key
    #[arg(long, requires = "admin", conflicts_with_all = ["path", "user", "until", "denied", "failed", "action", "trace", "all"])]
    verify: bool,
    /// Show all users' events, using the administrator key in this directory
    #[arg(long = "admin-key", alias = "admin", value_name = "DIR")]
    admin: Option<PathBuf>,
}

impl Log {
    async fn run(self, console: &Console) -> Result<()> {
        let query = self.query()?;
        let operator = match &self.admin {
            Some(admin) => {
                let state = StateDir::standard()?;
                Some(Operator::with_admin(&console.global, admin.clone(), state).await?)
            }
            None => None,
        };
        let Some(target) = &self.path else {
            return match operator {
                Some(mut operator) if self.verify => {
                    operator.cluster.refresh().await?;
                    verify(console, &operator, query).await
                }
                Some(operator) => {
                    let events = operator.audit_events(query).await?;
                    self.show(console, events, None).await
                }
                None => {
                    let log = async |session: &Session| {
                        let events = session.audit_events(query.clone()).await?;
                        self.show(console, events, Some(session)).await
                    };
                    console.in_session(log).await
                }
            };
        };
        let target = path(target)?;
        let log = async |session: &Session| {
            let inodes = session.audited_inodes(&target).await?;
            let query = EventQuery { inodes: inodes.clone(), ..query.clone() };
            let events = match &operator {
                Some(operator) => operator.audit_events(query).await?,
                None => session.audit_events(query).await?,
            };
            self.show_path(console, events, session, (&target, &inodes)).await
        };
        console.in_session(log).await
    }

    fn query(&self) -> Result<EventQuery, ClientError> {
        let now = Zoned::now();
        let time =
            |text: &Option<String>| text.as_deref().map(|text| since(text, &now)).transpose();
        let is_bounded = self.path.is_some() || self.trace.is_some();
        let since_ms = match time(&self.since)? {
            Some(since_ms) => since_ms,
            None if is_bounded => 0,
            None => since("yesterday", &now)?,
        };
        let until_ms = time(&self.until)?;
        if until_ms.is_some_and(|until_ms| until_ms <= since_ms) {
            let what = "--until must be later than --since".to_owned();
            return Err(ClientError::Invalid { what });
        }
        let name = self.user.as_deref().map(user).transpose()?;
        Ok(EventQuery {
            since_ms,
            until_ms: until_ms.unwrap_or(0),
            user: name.map_or_else(String::new, |name| name.to_string()),
            trace_id: self.trace.as_deref().map(trace).transpose()?.unwrap_or_default(),
            actions: self.action.iter().map(|text| action(text)).collect::<Result<_, _>>()?,
            refused: self.denied || self.failed,
            ..EventQuery::default()
        })
    }

    fn is_shown(&self, event: &AuditEvent) -> bool {
        let (action, decision) = (event.text("action").unwrap_or_default(), event.text("decision"));
        // A wrong password is logged as a failure, because servers cannot tell it from an abandoned login.
        let is_denied = decision == Some("denied") || action == "login_unfinished";
        let is_failed = decision == Some("failed");
        if event.text("operation") == Some(marks::FIND_PATH) && !self.all {
            return false;
        }
        if self.denied || self.failed {
            return self.denied && is_denied || self.failed && is_failed;
        }
        // Hide version conflicts by default, because clients retry them.
        let is_routine = is_failed && event.text("reason") == Some("VERSION_CONFLICT")
            || decision == Some("allowed") && ROUTINE_ACTIONS.contains(&action);
        self.all
            || !self.action.is_empty()
            || !is_routine
            // Always show a user that an administrator has read their events.
            || action == "list_events" && event.text("principal").is_some_and(is_administrator)
    }

    /// Streams the events to the output in batches.
    async fn show(
        &self,
        console: &Console,
        mut events: AuditEvents<'_>,
        session: Option<&Session>,
    ) -> Result<()> {
        let (mut all, mut is_empty) = (Vec::new(), true);
        loop {
            let mut batch = Vec::new();
            while batch.len() < BATCH_SIZE
                && let Some(event) = events.next().await?
            {
                if self.is_shown(&event) {
                    batch.push(event);
                }
            }
            if batch.is_empty() {
                break;
            }
            is_empty = false;
            batch.sort_by_key(AuditEvent::time_ms);
            let names = match session {
                Some(session) => self.paths(console, session, &batch).await?,
                None => BTreeMap::new(),
            };
            let rows = batch.into_iter().map(|event| Row::of(event, &names));
            if console.global.json {
                all.extend(rows.map(|row| row.json()));
            } else {
                rows.for_each(|row| output::line(&row.line()));
            }
        }
        warn_of_missing_members(&events);
        if console.global.json {
            output::json(&all.into());
        } else if is_empty {
            output::remark(NO_EVENTS);
        }
        Ok(())
    }

    /// Resolves the events' inode IDs to paths: only the first ID of each event, or all of them for JSON.
    async fn paths(
        &self,
        console: &Console,
        session: &Session,
        events: &[AuditEvent],
    ) -> Result<BTreeMap<InodeId, RemotePath>, ClientError> {
        let shown = if console.global.json { usize::MAX } else { 1 };
        session.paths_in(events, shown).await
    }

    /// Prints a path's signed changes, merged with their audit events, and its other events.
    async fn show_path(
        &self,
        console: &Console,
        mut events: AuditEvents<'_>,
        session: &Session,
        (target, inodes): (&RemotePath, &[InodeId]),
    ) -> Result<()> {
        let mut rows = if self.denied || self.failed || self.trace.is_some() {
            Vec::new()
        } else {
            self.signed(session, target).await?
        };
        let mut logged = Vec::new();
        while let Some(event) = events.next().await? {
            let matching_rows = rows.iter_mut().filter(|row| is_same_change(row, &event));
            match matching_rows.min_by_key(|row| row.fields.is_some()) {
                // The change already has an event from another trace, such as a retried removal.
                Some(row)
                    if row
                        .fields
                        .as_ref()
                        .is_some_and(|it| it["trace_id"] != event.fields["trace_id"]) =>
                {
                    logged.push(event);
                }
                Some(row) => {
                    row.from = event.text("from").map(str::to_owned);
                    row.program = event.text("user_agent").map(str::to_owned);
                    row.fields = Some(event.fields);
                }
                None if self.is_shown(&event) => logged.push(event),
                None => {}
            }
        }
        if !console.global.json {
            // A text line shows only the event's first inode ID, so sort the requested inode first.
            for ids in logged.iter_mut().filter_map(|it| it.fields.get_mut("ids")?.as_array_mut()) {
                ids.sort_by_cached_key(|id| {
                    !inodes.iter().any(|inode| id.as_str() == Some(&inode.to_string()))
                });
            }
        }
        let mut names = self.paths(console, session, &logged).await?;
        names.extend(inodes.iter().map(|inode| (*inode, target.clone())));
        rows.extend(logged.into_iter().map(|event| Row::of(event, &names)));
        rows.sort_by_key(|row| row.time_ms);
        warn_of_missing_members(&events);
        if console.global.json {
            output::json(&rows.iter().map(Row::json).collect());
            return Ok(());
        }
        rows.iter().for_each(|row| output::line(&row.line()));
        if rows.is_empty() {
            output::remark(NO_EVENTS);
        }
        // If the status is unavailable, only this warning is skipped.
        if session.status().await.is_ok_and(|status| omits_reads(&status)) {
            output::remark(
                "warning: reads are not being logged because a metadata member's disk is nearly full",
            );
        }
        Ok(())
    }

    /// The path's changes, taken from its signed version history.
    async fn signed(
        &self,
        session: &Session,
        target: &RemotePath,
    ) -> Result<Vec<Row>, ClientError> {
        let versions = match session.versions(target).await {
            // A home has no versions and cannot be deleted.
            Err(ClientError::IsADirectory { .. }) => Vec::new(),
            versions => versions?,
        };
        let mut changes = Vec::new();
        for version in &versions {
            let written = if version.restored.is_some() { "restored" } else { "written" };
            changes.push((version.committed.unix_ms(), version.author, written));
            if let Some(gone) = &version.gone {
                changes.push((gone.at.unix_ms(), gone.by, departure_name(gone.how)));
            }
        }
        let principals: BTreeSet<PrincipalId> = changes.iter().map(|(_, by, _)| *by).collect();
        let names = session.names_of(&principals).await?;
        let query = self.query()?;
        let is_in_range = |time_ms: u64| {
            time_ms >= query.since_ms && (query.until_ms == 0 || time_ms < query.until_ms)
        };
        let row = |(time_ms, by, action): (u64, PrincipalId, &str)| Row {
            time_ms,
            who: Some(names.get(&by).map_or_else(|| by.to_string(), ToString::to_string)),
            action: action.to_owned(),
            about: vec![target.to_string()],
            is_signed: true,
            count: 1,
            ..Row::default()
        };
        let matches_filter = |row: &Row| {
            let by_name = query.user.is_empty() || row.who.as_deref() == Some(&query.user);
            by_name && is_in_range(row.time_ms) && self.action.is_empty()
        };
        Ok(changes.into_iter().map(row).filter(matches_filter).collect())
    }
}

/// Whether an event describes the signed change in `row`: same user, close in time and a compatible action.
fn is_same_change(row: &Row, event: &AuditEvent) -> bool {
    let actions: &[&str] = match row.action.as_str() {
        "written" | "restored" => &["create", "commit", "undelete", "rename", "move"],
        _ => &["remove", "rename", "move", "create"],
    };
    event.text("decision") == Some("allowed")
        && event.user() == row.who
        && event.time_ms().abs_diff(row.time_ms) <= MATCH_WINDOW_MS
        && event.text("action").is_some_and(|action| actions.contains(&action))
}

/// Parses a trace ID as printed by `--verbose`.
fn trace(text: &str) -> Result<String, ClientError> {
    let normalised = text.trim().to_ascii_lowercase();
    if normalised.len() == TRACE_DIGITS && normalised.bytes().all(|digit| digit.is_ascii_hexdigit())
    {
        return Ok(normalised);
    }
    let what = format!(
        "invalid trace ID `{text}`: expected the {TRACE_DIGITS} digits printed by `coffer --verbose`"
    );
    Err(ClientError::Invalid { what })
}

/// Normalises and validates an action name.
fn action(text: &str) -> Result<String, ClientError> {
    let normalised = text.trim().to_ascii_lowercase().replace('-', "_");
    let methods = coffer_proto::methods();
    let mut methods =
        methods.iter().map(|(path, _)| snake_case(path.rsplit('/').next().unwrap_or(path)));
    if Op::VERBS.into_iter().chain(OTHER_ACTIONS).any(|known| known == normalised)
        || methods.any(|known| known == normalised)
    {
        return Ok(normalised);
    }
    let what = format!(
        "unknown audit action `{text}`; common actions are {}, {} and `share` (see docs/formats/audit.md)",
        "`create`, `commit` (a file was written), `rename`, `remove`", "`read`"
    );
    Err(ClientError::Invalid { what })
}

/// Whether any member is too low on disk space to log the `reads` series (docs/formats/audit.md).
fn omits_reads(status: &GetStatusResponse) -> bool {
    let members = status.members.iter().filter_map(|member| member.process);
    members.into_iter().any(|process| {
        process.volume_size_bytes > 0
            && process.volume_free_bytes < process.volume_size_bytes / READS_FREE_DIVISOR
    })
}

pub(super) fn warn_of_missing_members(events: &AuditEvents<'_>) {
    for (member, why) in events.silent() {
        output::remark(&format!("events from metadata member {member} are missing: {why}"));
    }
}

/// Checks the audit log for modified or removed events.
async fn verify(console: &Console, operator: &Operator<'_>, query: EventQuery) -> Result<()> {
    let (mut report, mut missing) = check(operator, &query).await?;
    if !report.faults.is_empty() {
        // Events written while the members are being queried can look like tampering, so report only failures that a
        // second pass confirms.
        let previous = report.faults;
        let (second_report, second_missing) = check(operator, &query).await?;
        report = second_report;
        missing.extend(second_missing);
        report.faults.retain(|fault| previous.contains(fault));
    }
    let value = json!({
        "lines": report.lines,
        "seals": report.seals,
        "lost": report.lost,
        "faults": report.faults,
        "missing_members": missing.keys().collect::<Vec<_>>(),
    });
    let lost = match report.lost {
        0 => String::new(),
        lost => format!("; servers reported {lost} events lost in transit"),
    };
    let lines = format!("checked {} events and {} seals", report.lines, report.seals);
    console.show(&value, &format!("{lines}{lost}"));
    for (member, why) in &missing {
        output::remark(&format!("events from metadata member {member} are missing: {why}"));
    }
    report.faults.iter().for_each(|fault| output::remark(fault));
    if !report.faults.is_empty() {
        let what = "the audit log was modified after it was written".to_owned();
        return Err(ClientError::Tampered { what }.into());
    }
    if !missing.is_empty() {
        let detail = "some metadata members did not return their audit events".to_owned();
        return Err(ClientError::Unavailable { detail }.into());
    }
    if report.lines == 0 {
        return Err(Incomplete("the members returned no events".to_owned()).into());
    }
    output::remark("no events were modified or removed");
    Ok(())
}

/// Checks all events once. Also returns the members that did not respond, with the reasons.
async fn check(
    operator: &Operator<'_>,
    query: &EventQuery,
) -> Result<(LogReport, BTreeMap<String, String>)> {
    let (mut check, mut missing) = (LogCheck::default(), BTreeMap::new());
    let since_ms = query.since_ms;
    let members = operator.audit_events(query.clone()).await?.members();
    for member in &members {
        for series in LogCheck::series() {
            let query = EventQuery { member: member.clone(), series, ..query.clone() };
            let mut events = operator.audit_events(query).await?.as_stored();
            check.begin();
            while let Some(event) = events.next().await? {
                check.add(member, series, &event.line, &event.fields);
            }
            if events.silent().is_empty() {
                check.end(member, series, events.expired_before_ms().max(since_ms));
            }
            missing.extend(events.silent().clone());
        }
    }
    Ok((check.finish(missing.is_empty()), missing))
}
