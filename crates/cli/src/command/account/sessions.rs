//! `coffer session`

use anyhow::Result;
use clap::Subcommand;
use coffer_client::{ClientError, Session, SessionInfo};
use serde_json::{Value, json};

use crate::context::Console;
use crate::ui::output;

/// Digits of a session ID that are displayed.
const ID_DIGITS: usize = 8;

/// `coffer session`
#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List your open sessions on all machines
    #[command(visible_alias = "ls")]
    List,
    /// Revoke sessions; their clients must log in again
    #[command(name = "revoke", alias = "end")]
    End {
        /// Session IDs from `coffer session list`
        #[arg(required_unless_present = "others", value_name = "ID")]
        ids: Vec<String>,
        /// Revoke all sessions except the current one
        #[arg(long, conflicts_with = "ids")]
        others: bool,
    },
}

impl SessionCommand {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.act(console, session).await).await
    }

    async fn act(&self, console: &Console, session: &Session) -> Result<()> {
        let mut open = session.open_sessions().await?;
        if matches!(self, Self::List) {
            session.add_origins(&mut open).await;
        }
        match self {
            Self::List if console.global.json => output::json(&open.iter().map(value).collect()),
            Self::List => open.iter().for_each(|info| output::line(&line(info))),
            Self::End { ids, others } => {
                let mut revoked: Vec<_> = match others {
                    true => open.iter().filter(|info| !info.is_current).collect(),
                    false => ids
                        .iter()
                        .map(|id| find_by_prefix(&open, id))
                        .collect::<Result<Vec<_>, _>>()?,
                };
                // The current session is needed to revoke the others.
                revoked.sort_by_key(|info| info.is_current);
                for info in &revoked {
                    session.end_session(info).await?;
                }
                let ids: Vec<String> = revoked.iter().map(|info| id_of(info)).collect();
                console.report_status(
                    &json!({ "ended": ids }),
                    &format!("sessions revoked: {}", ids.len()),
                );
            }
        }
        Ok(())
    }
}

fn find_by_prefix<'a>(open: &'a [SessionInfo], id: &str) -> Result<&'a SessionInfo, ClientError> {
    let mut matching = open.iter().filter(|info| !id.is_empty() && id_of(info).starts_with(id));
    match (matching.next(), matching.next()) {
        (Some(info), None) => Ok(info),
        (None, _) => Err(ClientError::NotFound { what: format!("session {id}") }),
        (Some(_), Some(_)) => {
            let what = format!("session ID {id} is ambiguous; enter more digits");
            Err(ClientError::Invalid { what })
        }
    }
}

fn id_of(session: &SessionInfo) -> String {
    session.id.as_hash().to_string()
}

fn value(session: &SessionInfo) -> Value {
    json!({
        "id": id_of(session),
        "began_ms": session.began_ms,
        "expires_ms": session.expires_ms,
        "this": session.is_current,
        "from": session.from,
        "program": session.program,
    })
}

fn line(session: &SessionInfo) -> String {
    let id = id_of(session);
    let (began, until) = (session.began_ms, session.expires_ms);
    let mut text = format!(
        "{}  since {}, until {}",
        &id[..ID_DIGITS.min(id.len())],
        output::log_time_text(began),
        output::log_time_text(until)
    );
    for (word, detail) in [("from", &session.from), ("by", &session.program)] {
        if let Some(detail) = detail {
            text.push_str(&format!("  {word} {detail}"));
        }
    }
    if session.is_current {
        text.push_str("  (current)");
    }
    text
}
