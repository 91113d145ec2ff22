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
        let mut sum = TreeReport::default();
        for of in &self.paths {
            let TreeReport { files, directories, symlinks, bytes, failures, failed, .. } =
                session.check(&path(of)?, progress.clone()).await?;
            sum.files += files;
            sum.directories += directories;
            sum.symlinks += symlinks;
            sum.bytes += bytes;
            sum.failed += failed;
            sum.failures.extend(failures);
        }
        progress.finish();
        let damaged = sum.failures.iter();
        let damaged = damaged.map(|(path, why)| json!({ "path": path, "reason": why.to_string() }));
        let value = json!({
            "files": sum.files, "directories": sum.directories, "symlinks": sum.symlinks,
            "bytes": sum.bytes, "failed": sum.failed, "damaged": damaged.collect::<Vec<_>>(),
        });
        let good = format!("{} files are readable, {}", sum.files, size_text(sum.bytes));
        let text = match sum.failed {
            0 => format!("all {good}"),
            failed => format!("{good}; {failed} failed"),
        };
        console.show(&value, &text);
        if sum.failed > 0 { Err(Partial.into()) } else { Ok(()) }
    }
}
