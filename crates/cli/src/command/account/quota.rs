//! `coffer quota`

use std::time::Duration;

use anyhow::Result;
use coffer_client::{ClientError, HistorySize, HomeUsage};
use coffer_model::name::RemotePath;
use serde_json::json;

use crate::context::Console;
use crate::ui::output::{bytes_text, until_purged_text};
use crate::ui::path::user;

/// Time limit for measuring the size of history. `du --versions` has none.
const MEASURE_TIME_LIMIT: Duration = Duration::from_secs(2);

pub(crate) async fn run(console: &Console, group: Option<&str>) -> Result<()> {
    let group = group.map(user).transpose()?;
    console
        .in_session(async |session| {
            let name = group.as_ref().unwrap_or(session.name());
            let usage = session.usage_of(name).await?;
            let retention_ms = session.status().await?.retention_ms;
            let history = match session
                .history_size(&RemotePath::of_home(name.clone()), MEASURE_TIME_LIMIT)
                .await
            {
                // The history size is unavailable to group members who are not admins, and on older clusters.
                Err(ClientError::Denied { .. } | ClientError::ReleaseMismatch) => None,
                history => Some(history?),
            };
            let history = history.as_ref();
            let value = json!({
                "user": name.as_str(), "home": usage.home.to_string(),
                "used_bytes": usage.used_bytes, "quota_bytes": usage.quota_bytes,
                "used_inodes": usage.used_inodes, "used_rows": usage.used_rows,
                "retention_ms": retention_ms,
                "version_bytes": history.map(|it| it.total.versions),
                "trash_bytes": history.map(|it| it.total.trash),
                "history_complete": history.map(|it| it.is_complete),
            });
            console.show(&value, &quota_table(name.as_str(), &usage, history, retention_ms));
            Ok(())
        })
        .await
}

/// Formats usage and limits, one line per resource.
fn quota_table(
    name: &str,
    usage: &HomeUsage,
    history: Option<&HistorySize>,
    retention_ms: u64,
) -> String {
    let row = |label: &str, used: &str, limit: &str| format!("{label:<8} {used:<32} {limit}");
    let limit = usage.quota_bytes.map_or_else(
        || "no limit".to_owned(),
        |quota| match usage.used_bytes.saturating_mul(100).checked_div(quota) {
            Some(percent) => format!("{}, {percent}% used", bytes_text(quota)),
            None => bytes_text(quota),
        },
    );
    let mut lines =
        vec![row(name, "used", "quota"), row("bytes", &bytes_text(usage.used_bytes), &limit)];
    if let Some(HistorySize { total, is_complete, .. }) = history {
        let bound = if *is_complete { "" } else { "at least " };
        for (label, bytes) in [("versions", total.versions), ("trash", total.trash)] {
            lines.push(row(label, &format!("{bound}{}", bytes_text(bytes)), "included in bytes"));
        }
    }
    lines.extend([
        row("entries", &usage.used_inodes.to_string(), "no limit"),
        row("rows", &usage.used_rows.to_string(), "no limit"),
        until_purged_text(retention_ms),
        "`coffer du --versions` shows where history takes space, and `coffer purge` frees it"
            .to_owned(),
    ]);
    lines.join("\n")
}
