//! `coffer cp`

use anyhow::Result;
use coffer_client::{CopyOptions, Guards, NoProgress, Session};
use coffer_model::name::RemotePath;
use serde_json::json;

use super::effects::{announce, report, report_dry_run, with_effects};
use crate::context::Console;
use crate::ui::many::each;
use crate::ui::path::{into_directory, path, resolve_destination, with_recursive_hint};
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
    /// Only show who would gain access; change nothing
    #[arg(long)]
    dry_run: bool,
}

impl Cp {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let target = into_directory(&self.target, self.sources.len());
                // Pin the target directory when the first source resolves it, so that all sources go to the same one.
                let mut pinned: Option<Session> = None;
                let copy_one = async |source: &String| {
                    let from = path(source)?;
                    let to = resolve_destination(session, &from, &target).await?;
                    let pinned_session = pinned.as_ref().unwrap_or(session).pin(&to).await?;
                    self.copy(console, pinned.insert(pinned_session), &from, &to).await
                };
                each(&self.sources, copy_one).await
            })
            .await
    }

    async fn copy(
        &self,
        console: &Console,
        session: &Session,
        from: &RemotePath,
        to: &RemotePath,
    ) -> Result<()> {
        let result = json!({ "from": from.exact(), "path": to.exact() });
        let mut options =
            CopyOptions { recursive: self.recursive, guards: Guards::none(), dry_run: true };
        let planned = session
            .copy_with(from, to, &options, &NoProgress)
            .await
            .map_err(with_recursive_hint)?;
        if self.dry_run {
            report_dry_run(console, &planned, result);
            return Ok(planned.require_complete()?);
        }
        announce(&planned.access);
        options.dry_run = false;
        let progress = Progress::new("copy", console.global.json);
        let effects = session.copy_with(from, to, &options, &progress).await?;
        progress.finish();
        report(&effects, &planned.access);
        effects.require_complete()?;
        console.show_if_json(&with_effects(result, &effects));
        Ok(())
    }
}
