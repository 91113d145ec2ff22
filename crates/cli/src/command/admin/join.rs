//! `coffer cluster auto-replace`: the policy for replacing a server that has lost its volume, without an administrator.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use coffer_client::ClientError;
use coffer_join::token::JoinToken;
use coffer_model::descriptor::ReplacementPolicy;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use serde_json::json;

use crate::command::admin::{AdminArgs, Operator, connect, milliseconds, refresh_or_warn, show};
use crate::provision::bootstrap;
use crate::ui::args::Global;
use crate::ui::exit::ProposalPending;
use crate::ui::output;

/// Servers are probed every few seconds, so a shorter delay would be meaningless.
const REPLACE_AFTER_MS_MIN: u64 = 5_000;
const REPLACE_AFTER_MS_MAX: u64 = 30 * 86_400_000;

/// `coffer join`
#[derive(Debug, Subcommand)]
pub(crate) enum JoinCommand {
    /// Same as `coffer cluster auto-replace`
    Policy(PolicyArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct PolicyArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Replace a server after it has been unreachable for this long, such as 10m
    #[arg(long = "after", alias = "silent", value_name = "DURATION")]
    silent: Option<String>,
    /// Write a new join token to this file and revoke the previous token
    #[arg(long, value_name = "FILE", requires = "silent")]
    token_out: Option<PathBuf>,
    /// Disable automatic replacement
    #[arg(long, conflicts_with_all = ["silent", "token_out"])]
    off: bool,
}

pub(crate) async fn run(global: Global, command: JoinCommand) -> Result<()> {
    let JoinCommand::Policy(PolicyArgs { admin, silent, token_out, off }) = command;
    match silent {
        Some(silent) => set(&global, admin, &silent, token_out).await,
        None if off => {
            let mut operator = Operator::new(&global, admin).await?;
            if operator.cluster.descriptor().replacement.is_some() {
                operator.change(|next| next.replacement = None).await?;
            }
            if let Some(dir) = &operator.dir {
                remove(&bootstrap::token_file(dir))?;
            }
            operator.report_status("automatic replacement is disabled");
            Ok(())
        }
        None => {
            let mut cluster = connect(&global, admin.key.dir.as_deref()).await?;
            refresh_or_warn(&mut cluster).await?;
            let policy = cluster.descriptor().replacement.as_ref();
            let text = policy.map_or("automatic replacement is disabled".to_owned(), policy_text);
            let value = policy.map(|policy| {
                json!({
                    "silent_ms": policy.silent_ms_min,
                    "join_token_hash": policy.join_token.to_string(),
                })
            });
            show(&global, &json!({ "policy": value }), &text);
            Ok(())
        }
    }
}

async fn set(
    global: &Global,
    admin: AdminArgs,
    silent: &str,
    token_out: Option<PathBuf>,
) -> Result<()> {
    let silent_ms_min = milliseconds(silent)?;
    if !(REPLACE_AFTER_MS_MIN..=REPLACE_AFTER_MS_MAX).contains(&silent_ms_min) {
        bail!("--after must be between 5s and 30d");
    }
    let mut operator = Operator::new(global, admin).await?;
    let previous = operator.cluster.descriptor().replacement.clone();
    // The servers of a `coffer dev` cluster read the token from this file.
    let dev_token_file = operator.dir.as_deref().map(bootstrap::token_file);
    let file = token_out.or_else(|| dev_token_file.filter(|_| previous.is_none()));
    let (join_token, created) = match (file, previous) {
        (Some(file), _) => (write_token(&file)?, Some(file)),
        (None, Some(previous)) => (previous.join_token, None),
        (None, None) => bail!("no join token exists yet; create one with --token-out FILE"),
    };
    let policy = ReplacementPolicy { silent_ms_min, join_token };
    let text = policy_text(&policy);
    let changed = operator.change(|next| next.replacement = Some(policy)).await;
    if let (Err(error), Some(created)) = (&changed, &created) {
        let is_unknown =
            |error: &ClientError| error.is_temporary() || error.is_verification_failure();
        if error.downcast_ref().is_some_and(is_unknown) {
            let file = created.display();
            output::remark(&format!(
                "{file} is kept, in case the policy with this token takes effect"
            ));
        } else if !error.is::<ProposalPending>() {
            // Neither a policy nor a proposal refers to the token.
            remove(created)?;
        }
    }
    changed?;
    operator.report_status(&text);
    if let Some(created) = created {
        operator
            .report_status(&format!("join token written to {}; keep it secret", created.display()));
    }
    Ok(())
}

/// Writes a new join token and returns its hash. Never overwrites a token, which may still be valid.
fn write_token(file: &Path) -> Result<coffer_model::hash::Hash> {
    if file.exists() {
        bail!("{} already exists; remove it or choose another file", file.display());
    }
    let token = JoinToken::random()?;
    let text = zeroize::Zeroizing::new(format!("{}\n", *token.to_text()));
    write_atomically(file, text.as_bytes(), PRIVATE_FILE)
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(token.hash())
}

fn remove(file: &Path) -> Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", file.display()))
        }
        _ => Ok(()),
    }
}

fn policy_text(policy: &ReplacementPolicy) -> String {
    format!(
        "a server that is unreachable for {} s is replaced by one with an empty volume and the join token (hash {})",
        policy.silent_ms_min / 1000,
        policy.join_token
    )
}
