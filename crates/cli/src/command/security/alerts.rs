//! `coffer alerts`

mod evidence;
mod settings;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use coffer_client::{AuditEvents, ClientError, Session, StateDir};
use coffer_detect::{Assessment, Rule};
use coffer_model::audit::EventQuery;
use coffer_proto::v1 as pb;
use jiff::Zoned;
use serde_json::{Value, json};

use self::settings::SettingsCommand;
use crate::command::admin::Operator;
use crate::command::security::assess::summary;
use crate::context::Console;
use crate::ui::moment::since;
use crate::ui::output::{self, log_time_text};

/// Maximum pages to fetch. The cluster never stores enough findings to reach it.
const PAGES_MAX: usize = 100;
/// Timeout of the check for findings at login.
const LOGIN_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Alerts {
    /// Show this finding with its audit events
    #[arg(value_parser = finding_id)]
    id: Option<String>,
    /// List findings since this time, such as `3h` or `2026-12-01 14:00`
    #[arg(long, value_name = "TIME", default_value = "30d", conflicts_with = "id")]
    since: String,
    /// Write all audit events of the finding to this new file, one JSON object per line
    #[arg(long, value_name = "FILE", requires = "id")]
    save: Option<PathBuf>,
    /// Show the findings of all users, using the administrator key in this directory
    #[arg(long = "admin-key", aliases = ["admin", "dir"], value_name = "DIR")]
    admin: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<SettingsCommand>,
}

/// The credentials with which findings are read.
#[derive(Clone, Copy)]
enum Reader<'a> {
    User(&'a Session),
    Administrator(&'a Operator<'a>),
}

impl Reader<'_> {
    /// Fetches all pages into one response.
    async fn findings(
        self,
        mut request: pb::ListFindingsRequest,
    ) -> Result<pb::ListFindingsResponse, ClientError> {
        let mut all = pb::ListFindingsResponse::default();
        for _ in 0..PAGES_MAX {
            let mut page = match self {
                Self::User(session) => session.findings(request.clone()).await?,
                Self::Administrator(operator) => {
                    operator.cluster.findings(operator.key(), request.clone()).await?
                }
            };
            all.findings.append(&mut page.findings);
            (all.disabled, all.assessment) = (page.disabled, page.assessment);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                break;
            }
        }
        Ok(all)
    }

    async fn events(&self, query: EventQuery) -> Result<AuditEvents<'_>> {
        match self {
            Self::User(session) => Ok(session.audit_events(query).await?),
            Self::Administrator(operator) => operator.audit_events(query).await,
        }
    }
}

impl Alerts {
    pub(crate) async fn run(mut self, console: &Console) -> Result<()> {
        if let Some(command) = self.command.take() {
            return command.run(console).await;
        }
        match &self.admin {
            Some(admin) => {
                let operator =
                    Operator::with_admin(&console.global, admin.clone(), StateDir::standard()?)
                        .await?;
                self.show(console, Reader::Administrator(&operator)).await
            }
            None => {
                console
                    .in_session(async |session| self.show(console, Reader::User(session)).await)
                    .await
            }
        }
    }

    async fn show(&self, console: &Console, reader: Reader<'_>) -> Result<()> {
        if let Some(id) = &self.id {
            let request = pb::ListFindingsRequest { id: id.clone(), ..Default::default() };
            let finding =
                reader.findings(request).await?.findings.into_iter().find(|it| it.id == *id);
            let finding =
                finding.ok_or_else(|| ClientError::NotFound { what: format!("finding {id}") })?;
            return evidence::show(console, reader, finding, self.save.as_deref()).await;
        }
        let request = pb::ListFindingsRequest {
            since_ms: since(&self.since, &Zoned::now())?,
            ..Default::default()
        };
        let all = reader.findings(request).await?;
        print_list(console, &all.findings);
        if all.disabled {
            output::remark(
                "warning: detection is switched off on the metadata leader (detection.enabled)",
            );
        }
        if !console.global.json
            && let Ok(last) = serde_json::from_str::<Assessment>(&all.assessment)
        {
            output::remark(&format!(
                "last assessment, {}: {}",
                log_time_text(last.time_ms),
                summary(&last)
            ));
        }
        Ok(())
    }
}

/// The critical findings that are active and not expected: all of them with an administrator key, otherwise the user's.
pub(crate) async fn active_critical(
    console: &Console,
    admin_key: Option<PathBuf>,
) -> Result<Vec<pb::Finding>> {
    let request = pb::ListFindingsRequest::default();
    let mut all = match admin_key {
        Some(key) => {
            let operator =
                Operator::with_admin(&console.global, key, StateDir::standard()?).await?;
            Reader::Administrator(&operator).findings(request).await?
        }
        None => Reader::User(&console.session()?).findings(request).await?,
    };
    all.findings.retain(|it| it.active && !it.expected && it.severity == "critical");
    Ok(all.findings)
}

/// After a login, prints the number of findings in the last week. Errors are ignored.
pub(crate) async fn notify_at_login(session: &Session) {
    let Ok(since_ms) = since("7d", &Zoned::now()) else { return };
    let request = session.findings(pb::ListFindingsRequest { since_ms, ..Default::default() });
    let Ok(Ok(page)) = tokio::time::timeout(LOGIN_NOTICE_TIMEOUT, request).await else { return };
    let count = page.findings.iter().filter(|finding| !finding.expected).count();
    if count > 0 {
        output::remark(&format!(
            "security findings about your account or files in the last 7 days: {count}; run `coffer alerts`"
        ));
    }
}

fn finding_id(text: &str) -> Result<String, String> {
    let id = text.trim().to_ascii_lowercase();
    if id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(id);
    }
    Err("expected the 12 hexadecimal digits of a finding, as `coffer alerts` lists them".to_owned())
}

pub(super) fn print_list(console: &Console, findings: &[pb::Finding]) {
    if console.global.json {
        output::json(&findings.iter().map(finding_json).collect());
        return;
    }
    for finding in findings {
        let pb::Finding { id, severity, rule, subject, .. } = finding;
        let (time, state) = (log_time_text(finding.detected_ms), state(finding));
        output::line(&format!(
            "{id}  {time}  {severity:<8}  {state:<8}  {rule:<18}  {subject}, {}",
            counted(finding)
        ));
    }
    if findings.is_empty() {
        output::remark("no findings");
    }
}

const fn state(finding: &pb::Finding) -> &'static str {
    match (finding.expected, finding.active) {
        (true, _) => "expected",
        (false, true) => "active",
        (false, false) => "ended",
    }
}

/// Formats a finding's count and source network, such as "12 files from 10.0.0.0/24".
fn counted(finding: &pb::Finding) -> String {
    let unit = match Rule::named(&finding.rule) {
        Some(Rule::MassRead | Rule::MassChange | Rule::Encrypted) => "file",
        Some(Rule::Guessing | Rule::Guessed) => "failed login",
        Some(Rule::ManyAccounts) => "account",
        Some(Rule::Probing | Rule::Flood | Rule::Revoked) => "request",
        _ => "event",
    };
    let text = format!("{} {unit}{}", finding.count, if finding.count == 1 { "" } else { "s" });
    let text = if finding.count == 0 { "several files".to_owned() } else { text };
    let omits_network = finding.network.is_empty() || finding.subject.ends_with(&finding.network);
    if omits_network { text } else { format!("{text} from {}", finding.network) }
}

fn finding_json(finding: &pb::Finding) -> Value {
    json!({
        "id": finding.id,
        "rule": finding.rule,
        "summary": finding.summary,
        "severity": finding.severity,
        "state": state(finding),
        "subject": finding.subject,
        "network": Some(&finding.network).filter(|network| !network.is_empty()),
        "first_ms": finding.first_ms,
        "detected_ms": finding.detected_ms,
        "last_ms": finding.last_ms,
        "count": finding.count,
        "inodes": finding.inodes.iter().map(hex::encode).collect::<Vec<_>>(),
        "trace_ids": finding.trace_ids,
        "revision": Some(finding.revision).filter(|revision| *revision > 0),
        "expected_until_ms": Some(finding.expected_until_ms).filter(|until_ms| *until_ms > 0),
    })
}
