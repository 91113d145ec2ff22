//! `coffer mv`

use anyhow::Result;
use coffer_client::{Effects, Guards};
use serde_json::json;

use super::effects::{announce, report, report_dry_run, with_effects};
use crate::context::Console;
use crate::ui::many::each;
use crate::ui::path::{into_directory, path, resolve_destination};

#[derive(Debug, clap::Args)]
pub(crate) struct Mv {
    /// Remote paths
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<String>,
    /// The remote destination; if it is a directory, the sources are moved into it
    target: String,
    /// Only show who would gain or lose access; change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Mv {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let target = into_directory(&self.target, self.sources.len());
                let move_one = async |source: &String| {
                    let from = path(source)?;
                    let to = resolve_destination(session, &from, &target).await?;
                    let result = json!({ "from": from.exact(), "path": to.exact() });
                    let planned = session.preview_rename(&from, &to, &Guards::none()).await?;
                    if self.dry_run {
                        report_dry_run(console, &planned, result);
                        return Ok(());
                    }
                    announce(&planned.access);
                    let access = session.rename(&from, &to).await?;
                    let effects = Effects { access, ..planned.clone() };
                    report(&effects, &planned.access);
                    console.show_if_json(&with_effects(result, &effects));
                    Ok(())
                };
                each(&self.sources, move_one).await
            })
            .await
    }
}
