//! The `coffer alerts` subcommands that suppress expected findings and manage decoy files.

use anyhow::Result;
use coffer_client::{ClientError, Session};
use coffer_crypto::content::INLINE_BYTES_MAX;
use coffer_model::id::InodeId;
use jiff::Zoned;
use serde_json::json;

use super::finding_id;
use crate::command::admin::{KeyArgs, Operator};
use crate::context::Console;
use crate::ui::output::{self, log_time_text};
use crate::ui::{moment, path::path};

#[derive(Debug, clap::Subcommand)]
pub(super) enum SettingsCommand {
    /// Mark a finding and further ones like it as expected (administrators only)
    ///
    /// Findings of the same rule, user and network are still listed, but raise no alert.
    Expect {
        /// The finding
        #[arg(value_parser = finding_id)]
        id: String,
        /// For how long, such as `12h` or `90d`; at most a year
        #[arg(long = "for", value_name = "DURATION", default_value = "30d")]
        duration: String,
        /// Expect them from any network
        #[arg(long)]
        any_network: bool,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Stop expecting a finding (administrators only)
    Unexpect {
        /// The finding
        #[arg(value_parser = finding_id)]
        id: String,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Make one of your files a decoy
    ///
    /// Reading or changing a decoy raises a critical finding, even if you or your backup do it. Only an administrator can list
    /// or remove decoys.
    Watch {
        /// A file in your home, or in the home of a group that you administer
        path: String,
    },
    /// List decoys (administrators only)
    Decoys {
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Make a decoy an ordinary file again (administrators only)
    Unwatch {
        /// The file's ID, from `coffer alerts decoys`
        #[arg(value_parser = decoy_id)]
        id: InodeId,
        #[command(flatten)]
        key: KeyArgs,
    },
}

impl SettingsCommand {
    pub(super) async fn run(self, console: &Console) -> Result<()> {
        let operator = async |key| Operator::with_key(&console.global, key).await;
        match self {
            Self::Expect { id, duration, any_network, key } => {
                let until_ms = moment::until(&duration, &Zoned::now())?.unix_ms();
                let operator = operator(key).await?;
                operator.cluster.expect_finding(operator.key(), &id, until_ms, any_network).await?;
                let text =
                    format!("findings like {id} are expected until {}", log_time_text(until_ms));
                console.report_status(&json!({ "id": id, "expected_until_ms": until_ms }), &text);
            }
            Self::Unexpect { id, key } => {
                let operator = operator(key).await?;
                operator.cluster.expect_finding(operator.key(), &id, 0, false).await?;
                let text = format!("findings like {id} raise alerts again");
                console.report_status(&json!({ "id": id, "expected_until_ms": null }), &text);
            }
            Self::Watch { path } => {
                console.in_session(async |session| watch(console, session, &path).await).await?
            }
            Self::Decoys { key } => decoys(console, &operator(key).await?).await?,
            Self::Unwatch { id, key } => {
                let operator = operator(key).await?;
                operator.cluster.unwatch_file(operator.key(), id).await?;
                console.report_status(
                    &json!({ "id": id.to_string() }),
                    &format!("{id} is an ordinary file again"),
                );
            }
        }
        Ok(())
    }
}

async fn watch(console: &Console, session: &Session, typed: &str) -> Result<()> {
    let file = path(typed)?;
    session.watch_file(&file).await?;
    let stat = session.stat(&file).await?;
    let id = stat.inode.ok_or(ClientError::Stopped)?;
    if stat.length <= INLINE_BYTES_MAX as u64 {
        output::remark(
            "note: files of up to 4 KiB come with directory listings, so a modified client could read this decoy unnoticed",
        );
    }
    let value = json!({ "path": file.exact(), "id": id.to_string() });
    console.report_status(&value, &format!("{file} is a decoy, with the ID {id}"));
    Ok(())
}

async fn decoys(console: &Console, operator: &Operator<'_>) -> Result<()> {
    let files = operator.cluster.watched_files(operator.key()).await?;
    if console.global.json {
        let all = files.iter().map(
            |it| json!({ "id": hex::encode(&it.inode), "user": it.user, "since_ms": it.since_ms }),
        );
        output::json(&all.collect());
        return Ok(());
    }
    for file in &files {
        output::line(&format!(
            "{}  {}  {}",
            hex::encode(&file.inode),
            log_time_text(file.since_ms),
            file.user
        ));
    }
    if files.is_empty() {
        output::remark("no decoys");
    }
    Ok(())
}

fn decoy_id(text: &str) -> Result<InodeId, String> {
    let parsed = text.trim().to_ascii_lowercase().parse();
    parsed.map_err(|_| {
        "expected the 32 hexadecimal digits of a file, as `coffer alerts decoys` lists them"
            .to_owned()
    })
}
