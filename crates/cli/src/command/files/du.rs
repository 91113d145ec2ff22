//! `coffer du`

use std::time::Duration;

use anyhow::Result;
use coffer_client::{HistoryBytes, Session, Visit};
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use serde_json::json;

use crate::context::Console;
use crate::ui::output::{self, size_text};
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Du {
    /// Remote path
    #[arg(default_value = "/")]
    path: String,
    /// Show only the total
    #[arg(short, long)]
    summarize: bool,
    /// Show sizes in KiB, MiB and GiB
    #[arg(short = 'h', long)]
    human_readable: bool,
    /// Also show the quota used by previous versions and by the trash
    ///
    /// For your own home, which is then the default path, and for groups that you administer.
    #[arg(long)]
    versions: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

impl Du {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.sum_up(console, session).await).await
    }

    async fn sum_up(&self, console: &Console, session: &Session) -> Result<()> {
        let (mut path, mut history) = (path(&self.path)?, None);
        if self.versions {
            if path.home().is_none() {
                path = RemotePath::of_home(session.name().clone());
            }
            history = Some(session.history_size(&path, Duration::MAX).await?);
            if !console.global.json {
                output::line(&format!("{:>16}{:>16}{:>16}", "current", "versions", "trash"));
            }
        }
        let sizes = |visit: Visit| {
            let history_of_entry = history
                .as_ref()
                .zip(visit.stat.inode)
                .and_then(|(all, inode)| all.directories.get(&inode));
            (visit.stat.length, history_of_entry.copied().unwrap_or_default(), visit)
        };
        let (first, mut walk) = session.walk_tree(&path, usize::MAX).await?;
        // Stack of the current entry's ancestors, each with its running totals.
        let mut ancestors = vec![sizes(first)];
        loop {
            let visit = walk.next().await?;
            let depth = visit.as_ref().map_or(0, |visit| visit.depth);
            while ancestors.len() > depth {
                let Some((bytes, mut history_bytes, done)) = ancestors.pop() else { break };
                if let Some((parent_bytes, parent_history, _)) = ancestors.last_mut() {
                    *parent_bytes += bytes;
                    *parent_history += history_bytes;
                } else if let Some(history) = &history {
                    // The total also counts deleted or replaced items that were at the root path itself.
                    history_bytes = history.total;
                }
                if ancestors.is_empty() || (done.stat.kind == Kind::Directory && !self.summarize) {
                    self.show(console, &done.path, bytes, history_bytes);
                }
            }
            let Some(visit) = visit else { return Ok(()) };
            ancestors.push(sizes(visit));
        }
    }

    fn show(&self, console: &Console, path: &RemotePath, bytes: u64, history: HistoryBytes) {
        let column = |bytes: u64| {
            format!(
                "{:>16}",
                if self.human_readable { size_text(bytes) } else { bytes.to_string() }
            )
        };
        let (mut value, mut sizes) =
            (json!({ "path": path.exact(), "bytes": bytes }), column(bytes));
        if self.versions {
            for (key, bytes) in
                [("version_bytes", history.versions), ("trash_bytes", history.trash)]
            {
                value[key] = bytes.into();
                sizes += &column(bytes);
            }
        }
        console.show(&value, &format!("{sizes}  {path}"));
    }
}
