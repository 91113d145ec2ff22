//! `coffer retention`

use anyhow::Result;
use clap::Subcommand;
use coffer_client::{ClientError, DirectoryRule, Engine, Session, StateDir, Unlocked};
use coffer_model::name::{RemotePath, UserName};
use coffer_model::retention::RetentionRule;
use serde_json::{Value, json};

use crate::context::Console;
use crate::ui::args::PasswordArgs;
use crate::ui::output::{self, log_time_text, time_text};
use crate::ui::password;
use crate::ui::path::path;

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// List the cluster's settings and the rules in your home and groups
    List {
        /// List only the rules of this home, such as /alice
        #[arg(default_value = "/")]
        home: String,
    },
    /// Set the retention rule of a directory
    ///
    /// Everything is kept for the cluster's retention period. After that, a version or deleted item stays only if it
    /// existed at a time that the rule keeps. RULE is `none`, or up to 8 comma-separated steps INTERVAL:AGE.
    /// INTERVAL is `all`, `hourly`, `daily`, `weekly` or a duration such as 6h. AGE is a duration such as 90d or 1y,
    /// or `forever`.
    ///
    /// Asks for your password. The rule takes effect after a hold, by default 24 hours.
    Set {
        /// The remote directory
        path: String,
        /// What to keep, such as `all:90d,daily:1y,weekly:forever`
        rule: RetentionRule,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Remove the rule of a directory, so that the enclosing one applies
    Unset {
        /// The remote directory
        path: String,
        #[command(flatten)]
        password: PasswordArgs,
    },
}

impl RetentionCommand {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| match self {
                Self::List { home } => list(console, session, &path(&home)?).await,
                Self::Set { path, rule, password } => {
                    set(console, session, &path, Some(rule), &password).await
                }
                Self::Unset { path, password } => {
                    set(console, session, &path, None, &password).await
                }
            })
            .await
    }
}

/// Prompts for the password and unlocks the identity key.
pub(super) async fn unlock(
    console: &Console,
    session: &Session,
    args: &PasswordArgs,
) -> Result<Unlocked> {
    let engine = Engine::from_session(&console.session_state()?, StateDir::standard()?)?;
    let password = password::read_existing(args, &engine, session.name()).await?;
    Ok(engine.unlock(session.name(), &password).await?)
}

/// The home of a path; for `/`, those of the user and the user's groups.
pub(super) async fn homes(
    session: &Session,
    path: &RemotePath,
) -> Result<Vec<UserName>, ClientError> {
    if let Some(home) = path.home() {
        return Ok(vec![home.clone()]);
    }
    let groups = session.groups().await?.into_iter().map(|group| group.name);
    Ok([session.name().clone()].into_iter().chain(groups).collect())
}

async fn set(
    console: &Console,
    session: &Session,
    directory: &str,
    rule: Option<RetentionRule>,
    password: &PasswordArgs,
) -> Result<()> {
    let (path, text) = (path(directory)?, rule.as_ref().map(ToString::to_string));
    let key = unlock(console, session, password).await?;
    let effective = session.set_retention(&key, &path, rule).await?.unix_ms();
    let what = text
        .as_ref()
        .map_or_else(|| "has no rule of its own".to_owned(), |rule| format!("has the rule {rule}"));
    console.report_status(
        &json!({ "path": path.exact(), "rule": text, "effective_ms": effective }),
        &format!("{path} {what} from {}", log_time_text(effective)),
    );
    Ok(())
}

async fn list(console: &Console, session: &Session, path: &RemotePath) -> Result<()> {
    let mut rules = Vec::new();
    for home in homes(session, path).await? {
        rules.extend(session.retention(&home).await?.rules);
    }
    let (status, hold_ms) = (session.status().await?, session.purge_hold_ms().await?);
    let default = Some(status.default_retention_rule).filter(|rule| !rule.is_empty());
    if console.global.json {
        let row = |it: &DirectoryRule| {
            json!({
                "path": it.path.exact(), "rule": it.rule.to_string(),
                "effective_ms": it.effective.unix_ms(), "author": it.author.to_string(),
            })
        };
        output::json(&json!({
            "retention_ms": status.retention_ms, "purge_hold_ms": hold_ms, "default_rule": default,
            "rules": Value::Array(rules.iter().map(row).collect()),
        }));
        return Ok(());
    }
    let default = default.as_deref().unwrap_or("not set: versions are kept as long as their file");
    output::line(&format!("retention period  {}", time_text(status.retention_ms)));
    output::line(&format!("purge hold        {}", time_text(hold_ms)));
    output::line(&format!("default rule      {default}"));
    for DirectoryRule { path, rule, effective, .. } in rules {
        output::line(&format!(
            "{:<32} from {}  {path}",
            rule.to_string(),
            log_time_text(effective.unix_ms())
        ));
    }
    Ok(())
}
