//! `coffer cp`

use anyhow::Result;
use serde_json::json;

use crate::context::Console;
use crate::ui::many::each;
use crate::ui::path::{beside_or_into, into_directory, path, wants_recursive};
use crate::ui::progress::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct Cp {
    /// Remote paths
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<String>,
    /// The remote destination; if it is a directory, the sources are copied into it
    target: String,
    /// Copy directories recursively
    #[arg(short, long)]
    recursive: bool,
}

impl Cp {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let target = into_directory(&self.target, self.sources.len());
                let one = async |source: &String| {
                    let from = path(source)?;
                    let to = beside_or_into(session, &from, &target).await?;
                    let progress = Progress::new("copy", console.global.json);
                    session
                        .copy(&from, &to, self.recursive, &progress)
                        .await
                        .map_err(wants_recursive)?;
                    progress.finish();
                    console.noted(&json!({ "from": from.exact(), "path": to.exact() }));
                    Ok(())
                };
                each(&self.sources, one).await
            })
            .await
    }
}
