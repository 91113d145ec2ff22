//! `coffer du`

use anyhow::Result;
use coffer_client::{Session, Visit};
use coffer_model::object::Kind;
use serde_json::json;

use crate::context::Console;
use crate::ui::output::size_text;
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
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

impl Du {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.sum_up(console, session).await).await
    }

    async fn sum_up(&self, console: &Console, session: &Session) -> Result<()> {
        let (first, mut walk) = session.walk_tree(&path(&self.path)?, usize::MAX).await?;
        // The directories above the present name, with what was summed up in each so far.
        let mut open: Vec<(Visit, u64)> = vec![(first.clone(), first.stat.length)];
        loop {
            let visit = walk.next().await?;
            let depth = visit.as_ref().map_or(0, |visit| visit.depth);
            while open.len() > depth {
                let Some((done, bytes)) = open.pop() else { break };
                if let Some((_, above)) = open.last_mut() {
                    *above += bytes;
                }
                if open.is_empty() || (done.stat.kind == Kind::Directory && !self.summarize) {
                    let value = json!({ "path": done.path.exact(), "bytes": bytes });
                    let size =
                        if self.human_readable { size_text(bytes) } else { bytes.to_string() };
                    console.show(&value, &format!("{size:>16}  {}", done.path));
                }
            }
            let Some(visit) = visit else { return Ok(()) };
            let bytes = visit.stat.length;
            open.push((visit, bytes));
        }
    }
}
