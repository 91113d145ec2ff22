//! `coffer proof lost`: the changes from this machine that a recovery has undone.

use anyhow::Result;
use coffer_client::{ClientError, Losses, LostChange, Session};
use coffer_model::text::one_line;
use serde_json::{Value, json};

use crate::context::Console;
use crate::ui::output::{self, log_time_text};

pub(super) async fn run(console: &Console) -> Result<()> {
    let list = async |session: &Session| {
        // A session from before the latest recovery would miss some lost changes, so require a new login.
        let latest = session.status().await?.recovery.map(|it| it.timeline);
        if latest > session.recovery().map(|(timeline, _)| timeline) {
            return Err(ClientError::SessionExpired.into());
        }
        let Some(Losses { timeline, recovery, changes, is_complete }) = session.losses().await?
        else {
            console.show(
                &json!({ "recovery": null, "changes": [], "complete": true }),
                "the cluster was never recovered",
            );
            return Ok(());
        };
        let mut lines = vec![format!(
            "the cluster was recovered to its state of {}; {} changes from this machine are lost",
            log_time_text(recovery.time_ms()),
            changes.len()
        )];
        lines.extend(changes.iter().map(line));
        lines.extend(
            (!is_complete)
                .then(|| "the local record is incomplete, so more may be lost".to_owned()),
        );
        let value = json!({
            "recovery": { "timeline": timeline, "revision": recovery.common, "time_ms": recovery.time_ms() },
            "changes": changes.iter().map(to_json).collect::<Vec<_>>(),
            "complete": is_complete,
        });
        console.show(&value, &lines.join("\n"));
        Ok(())
    };
    console.in_session(list).await
}

fn to_json(LostChange { action, inode, path, directory, name }: &LostChange) -> Value {
    json!({ "action": action, "inode": inode.to_string(), "path": path, "directory": directory, "name": name })
}

fn line(LostChange { action, inode, path, directory, name }: &LostChange) -> String {
    let subject = path.clone().unwrap_or_else(|| format!("inode {inode}"));
    let location = match (directory, name) {
        (Some(directory), Some(name)) if subject != format!("{directory}/{name}") => {
            format!(" to {directory}/{name}")
        }
        (Some(directory), None) => format!(" in {directory}"),
        _ => String::new(),
    };
    // The `share` op is used both to grant and to revoke access.
    let action = if action == "share" { "share or unshare" } else { action };
    one_line(&format!("{action:<10} {subject}{location}")).into_owned()
}

/// At login, warns of lost changes for 30 days after a recovery.
pub(crate) async fn notify_at_login(session: &Session, now_ms: u64) {
    const RECENT_MS: u64 = 30 * 86_400_000;
    if session.recovery().is_some_and(|(_, it)| now_ms < it.time_ms().saturating_add(RECENT_MS))
        && let Ok(Some(losses)) = session.losses().await
        && !losses.changes.is_empty()
    {
        output::remark(&format!(
            "warning: the cluster was recovered to its state of {}, and {} changes from this machine are lost; see \
             `coffer proof lost`",
            log_time_text(losses.recovery.time_ms()),
            losses.changes.len()
        ));
    }
}
