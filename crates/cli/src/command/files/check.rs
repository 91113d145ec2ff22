//! `coffer check`

use std::sync::Arc;

use anyhow::Result;
use coffer_client::{Session, TreeReport};
use serde_json::json;

use crate::context::Console;
use crate::ui::exit::Partial;
use crate::ui::output::size_text;
use crate::ui::path::path;
use crate::ui::progress::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct Check {
    /// Remote files or directories; directories are checked recursively
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
}

impl Check {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.check(console, session).await).await
    }

    async fn check(&self, console: &Console, session: &Session) -> Result<()> {
        let progress = Arc::new(Progress::new("check", console.global.json));
        let mut total = TreeReport::default();
        for argument in &self.paths {
            let TreeReport { files, directories, symlinks, bytes, failures, failed, .. } =
                session.check(&path(argument)?, progress.clone()).await?;
            total.files += files;
            total.directories += directories;
            total.symlinks += symlinks;
            total.bytes += bytes;
            total.failed += failed;
            total.failures.extend(failures);
        }
        progress.finish();
        let damaged = total.failures.iter();
        let damaged = damaged.map(|(path, why)| json!({ "path": path, "reason": why.to_string() }));
        let value = json!({
            "files": total.files, "directories": total.directories, "symlinks": total.symlinks,
            "bytes": total.bytes, "failed": total.failed, "damaged": damaged.collect::<Vec<_>>(),
        });
        let readable = format!("{} files are readable, {}", total.files, size_text(total.bytes));
        let text = match total.failed {
            0 => format!("all {readable}"),
            failed => format!("{readable}; {failed} failed"),
        };
        console.show(&value, &text);
        if total.failed > 0 { Err(Partial.into()) } else { Ok(()) }
    }
}
