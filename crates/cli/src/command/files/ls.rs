//! `coffer ls`

use anyhow::Result;
use coffer_client::{ClientError, EntryInfo, Session};
use coffer_model::name::RemotePath;

use crate::context::Console;
use crate::ui::many::each;
use crate::ui::moment::At;
use crate::ui::output;
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Ls {
    /// Remote paths
    #[arg(default_value = "/", value_name = "PATH")]
    paths: Vec<String>,
    /// Show mode, size and modification time
    #[arg(short, long)]
    long: bool,
    /// Show sizes in KiB, MiB and GiB
    #[arg(short = 'h', long)]
    human_readable: bool,
    /// Accepted for compatibility; hidden files are always listed
    #[arg(short, long)]
    all: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Include deleted entries
    #[arg(long, conflicts_with = "at")]
    deleted: bool,
    #[command(flatten)]
    at: At,
}

impl Ls {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let session = self.at.session(session).await?;
                let list_one = async |text: &String| {
                    let mut entries = self.entries(&session, &path(text)?).await?;
                    entries.sort_by(|left, right| left.name.cmp(&right.name));
                    if console.global.json {
                        output::json(&entries.iter().map(output::entry_json).collect());
                        return Ok(());
                    }
                    if self.paths.len() > 1 {
                        output::line(&format!("{text}:"));
                    }
                    for entry in &entries {
                        output::line(&output::entry_line(entry, self.long, self.human_readable));
                    }
                    Ok(())
                };
                each(&self.paths, list_one).await
            })
            .await
    }

    /// The entries of a directory, or a single entry if `path` is a file.
    async fn entries(&self, session: &Session, path: &RemotePath) -> Result<Vec<EntryInfo>> {
        match (session.list(path, self.deleted).await, path.names().last()) {
            (Err(ClientError::NotADirectory { .. }), Some(name)) => {
                let (name, stat) = (name.clone(), session.stat(path).await?);
                Ok(vec![EntryInfo { name, deleted: false, stat }])
            }
            (entries, _) => Ok(entries?),
        }
    }
}
