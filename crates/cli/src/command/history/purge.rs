//! `coffer purge`

use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::Result;
use coffer_client::{ClientError, PendingPurge, Retention, Session};
use coffer_model::name::RemotePath;
use coffer_model::retention::PurgeParts;
use coffer_model::session::SESSION_MS_MAX;
use serde_json::{Value, json};

use crate::command::history::retention::{homes, unlock};
use crate::context::Console;
use crate::ui::args::PasswordArgs;
use crate::ui::output::{self, bytes_text, log_time_text, shell_word, time_text};
use crate::ui::path::path;

/// Timeout of the check for pending purges at login.
const LOGIN_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Purge {
    /// The remote file or directory; it may be deleted
    #[arg(required_unless_present = "list")]
    path: Option<String>,
    /// Remove only deleted items
    #[arg(long)]
    trash: bool,
    /// Remove only previous versions
    #[arg(long)]
    versions: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show how much would be removed, and change nothing
    #[arg(short = 'n', long, conflicts_with = "yes")]
    dry_run: bool,
    /// List the pending purges in your home and groups, or at and below PATH
    #[arg(long, conflicts_with_all = ["trash", "versions", "dry_run", "cancel"])]
    list: bool,
    /// Cancel the pending purges at and below PATH
    #[arg(long, conflicts_with_all = ["trash", "versions", "dry_run"])]
    cancel: bool,
    #[command(flatten)]
    password: PasswordArgs,
}

impl Purge {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let path = path(self.path.as_deref().unwrap_or("/"))?;
        console
            .in_session(async |session| {
                if self.list {
                    let purges = pending(session, &path).await?;
                    if purges.is_empty() && !console.global.json {
                        output::remark("no purges are pending");
                    }
                    show(console, session, &purges, "pending").await
                } else if self.cancel {
                    show(console, session, &session.cancel_purges(&path).await?, "cancelled").await
                } else {
                    self.request(console, session, &path).await
                }
            })
            .await
    }

    async fn request(&self, console: &Console, session: &Session, path: &RemotePath) -> Result<()> {
        let parts = PurgeParts::selected(self.trash, self.versions);
        let hold = time_text(session.purge_hold_ms().await?);
        let size = session.history_size(path, Duration::MAX).await?.total;
        let trash = if parts.trash { size.trash } else { 0 };
        let versions = if parts.versions { size.versions } else { 0 };
        let mut value = json!({
            "path": path.exact(), "trash_bytes": trash, "version_bytes": versions, "effective_ms": null,
        });
        let sizes = [
            parts.trash.then(|| format!("  deleted items      {}\n", bytes_text(trash))),
            parts.versions.then(|| format!("  previous versions  {}\n", bytes_text(versions))),
        ];
        let summary = format!(
            "a purge of {path} permanently removes:\n{}current files are not affected; the purge can be cancelled for {hold}",
            sizes.into_iter().flatten().collect::<String>()
        );
        if self.dry_run {
            console.show(&value, &summary);
            return Ok(());
        }
        if !console.global.json {
            output::remark(&summary);
        }
        let is_confirmed = self.yes
            || io::stdin().is_terminal() && output::confirm_prompt("Schedule this purge?")?;
        if !is_confirmed {
            let what = "nothing was scheduled; confirm with --yes".to_owned();
            return Err(ClientError::Invalid { what }.into());
        }
        let key = unlock(console, session, &self.password).await?;
        let effective = session.request_purge(&key, path, parts).await?.unix_ms();
        value["effective_ms"] = effective.into();
        let cancel = format!("coffer purge --cancel {}", shell_word(&path.exact()));
        console.report_status(
            &value,
            &format!(
                "the purge starts at {}; to cancel it, run `{cancel}`",
                log_time_text(effective)
            ),
        );
        Ok(())
    }
}

/// The pending purges at and below `path`.
async fn pending(session: &Session, path: &RemotePath) -> Result<Vec<PendingPurge>, ClientError> {
    let mut purges = Vec::new();
    for home in homes(session, path).await? {
        purges.extend(session.retention(&home).await?.purges);
    }
    purges.retain(|purge| purge.path.names().starts_with(path.names()));
    Ok(purges)
}

/// Warns at login of pending purges and retention rules, so that one requested with a stolen password is noticed in
/// time.
pub(crate) async fn notify_at_login(session: &Session) {
    let check = async {
        let began_ms = session.expires().unix_ms().saturating_sub(SESSION_MS_MAX);
        for home in homes(session, &path("/")?).await? {
            let Retention { rules, purges } = session.retention(&home).await?;
            let purge =
                purges.first().map(|it| ("a purge", &it.path, it.effective, "purge --list"));
            let rule = rules.iter().find(|it| it.effective.unix_ms() > began_ms);
            let rule =
                rule.map(|it| ("a retention rule", &it.path, it.effective, "retention list"));
            for (what, path, effective, command) in purge.into_iter().chain(rule) {
                let when = log_time_text(effective.unix_ms());
                output::remark(&format!(
                    "warning: {what} of {path} takes effect at {when}; see `coffer {command}`"
                ));
            }
        }
        Ok::<_, ClientError>(())
    };
    // Ignore errors: the login has already succeeded.
    tokio::time::timeout(LOGIN_NOTICE_TIMEOUT, check).await.ok();
}

async fn show(
    console: &Console,
    session: &Session,
    purges: &[PendingPurge],
    state: &str,
) -> Result<()> {
    let names = session.names_of(&purges.iter().map(|purge| purge.author).collect()).await?;
    let name = |purge: &PendingPurge| names.get(&purge.author).map(ToString::to_string);
    if console.global.json {
        let row = |purge: &PendingPurge| {
            json!({
                "path": purge.path.exact(), "trash": purge.parts.trash, "versions": purge.parts.versions,
                "effective_ms": purge.effective.unix_ms(), "author": purge.author.to_string(),
                "author_name": name(purge),
            })
        };
        output::json(&Value::Array(purges.iter().map(row).collect()));
        return Ok(());
    }
    for purge in purges {
        let parts = match (purge.parts.trash, purge.parts.versions) {
            (true, true) => "trash and versions",
            (true, false) => "trash",
            (false, _) => "versions",
        };
        output::line(&format!(
            "{state}  due {}  {parts:<18}  by {:<12} {}",
            log_time_text(purge.effective.unix_ms()),
            name(purge).unwrap_or_default(),
            purge.path
        ));
    }
    Ok(())
}
