//! `coffer shared`

use anyhow::Result;
use coffer_client::{AccessGrant, Session, SharedItem};
use coffer_model::name::RemotePath;
use serde_json::{Value, json};

use super::access::{grant_json, grant_line, role_name};
use crate::context::Console;
use crate::ui::output::{self, entry_mark, log_time_text};

#[derive(Debug, clap::Args)]
pub(crate) struct Shared {
    /// List what you have shared, and with whom
    #[arg(long)]
    by_me: bool,
}

impl Shared {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let show = async |session: &Session| {
            if self.by_me {
                return show_own(console, session).await;
            }
            let items = session.shared().await?;
            if console.global.json {
                output::json(&items.iter().map(item_json).collect());
                return Ok(());
            }
            items.iter().map(item_line).for_each(|line| output::line(&line));
            Ok(())
        };
        console.in_session(show).await
    }
}

async fn show_own(console: &Console, session: &Session) -> Result<()> {
    let shared = session.shared_by_me().await?;
    if console.global.json {
        let value = |(path, grants): &(RemotePath, Vec<AccessGrant>)| {
            let access: Vec<Value> = grants.iter().map(grant_json).collect();
            json!({ "path": path.exact(), "access": access })
        };
        output::json(&shared.iter().map(value).collect());
        return Ok(());
    }
    for (path, grants) in &shared {
        output::line(&path.to_string());
        grants.iter().for_each(|grant| output::line(&format!("  {}", grant_line(grant))));
    }
    Ok(())
}

pub(crate) fn item_json(item: &SharedItem) -> Value {
    json!({
        "path": item.path.exact(),
        "kind": output::kind_name(item.kind),
        "owner": item.owner.as_str(),
        "role": role_name(item.role),
        "since_ms": item.since.unix_ms(),
        "until_ms": item.until.map(|until| until.unix_ms()),
        "group": item.group.as_ref().map(|group| group.as_str()),
    })
}

pub(crate) fn item_line(item: &SharedItem) -> String {
    let until = item
        .until
        .map_or_else(String::new, |until| format!("  until {}", log_time_text(until.unix_ms())));
    let group = item.group.as_ref().map_or_else(String::new, |group| format!("  through {group}"));
    format!(
        "{}  {:<8} {}{}{until}{group}",
        log_time_text(item.since.unix_ms()),
        role_name(item.role),
        item.path,
        entry_mark(item.kind)
    )
}
