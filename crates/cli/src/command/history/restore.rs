//! `coffer restore`

use std::io::{IsTerminal as _, stdin};
use std::sync::Arc;

use anyhow::Result;
use coffer_client::{
    ClientError, Effects, Moment, NoProgress, Restored, RollbackMode, RollbackReport, Session,
    VersionSelector,
};
use coffer_model::name::RemotePath;
use serde_json::json;

use crate::command::files::effects::{
    access_json, announce, paths_json, report, report_dry_run, report_planned, with_effects,
};
use crate::command::files::sync::DiffPrinter;
use crate::context::Console;
use crate::ui::exit::Partial;
use crate::ui::moment::At;
use crate::ui::output;
use crate::ui::path::{path, resolve_destination};
use crate::ui::progress::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Remote path
    path: String,
    /// A version number, or a revision such as `@12345` [default: the item last deleted at this path]
    #[arg(long, value_name = "N", value_parser = which)]
    version: Option<VersionSelector>,
    /// Restore to this path instead, leaving the original path unchanged
    #[arg(long, value_name = "PATH")]
    to: Option<String>,
    /// Roll back a directory recursively, after a preview
    #[command(flatten)]
    at: At,
    /// With --at: do not ask for confirmation
    #[arg(short, long, requires = "at")]
    yes: bool,
    /// With --at: keep the changes made after this revision, such as `@12345`
    #[arg(long, value_name = "REVISION", requires = "at", value_parser = revision)]
    keep_after: Option<u64>,
    /// Only show who would gain or lose access and what would go to the trash; change nothing
    #[arg(long)]
    dry_run: bool,
}

fn revision(text: &str) -> Result<u64, String> {
    match which(text) {
        Ok(VersionSelector::Revision(revision)) if revision > 0 => Ok(revision),
        _ => Err("expected a revision such as @12345".to_owned()),
    }
}

fn which(text: &str) -> Result<VersionSelector, String> {
    let number = |digits: &str| {
        digits
            .parse()
            .map_err(|_| "expected a version number, or a revision such as @12345".to_owned())
    };
    match text.trim().strip_prefix('@') {
        Some(revision) => number(revision).map(VersionSelector::Revision),
        None => number(text.trim()).map(VersionSelector::Version),
    }
}

impl Restore {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.restore(console, session).await).await
    }

    async fn restore(&self, console: &Console, session: &Session) -> Result<()> {
        let (path_text, remote) = (&self.path, path(&self.path)?);
        if let Some(moment) = self.at.moment()? {
            if self.version.is_some() || self.to.is_some() {
                let what =
                    "--at restores in place and cannot be used with --version or --to".to_owned();
                return Err(ClientError::Invalid { what }.into());
            }
            return self.roll_back(console, session, &remote, moment).await;
        }
        let to = match &self.to {
            Some(to) => Some(resolve_destination(session, &remote, to).await?),
            None => None,
        };
        let target = to.as_ref().unwrap_or(&remote);
        let which = self.version.unwrap_or(VersionSelector::Last);
        let is_undelete = self.version.is_none() && to.is_none();
        let planned = match session
            .preview_restore(&remote, which, target, is_undelete.then_some(""))
            .await
        {
            Err(error @ ClientError::Exists { .. }) if is_undelete => {
                output::remark(&format!(
                    "list earlier items with `coffer versions {path_text}`, and restore one with `--version` and `--to`"
                ));
                return Err(error.into());
            }
            Err(ClientError::InvalidArgument { field: "to", rule }) => {
                return Err(ClientError::Invalid {
                    what: format!("cannot restore {target}: --to {rule}"),
                }
                .into());
            }
            planned => planned?,
        };
        if self.dry_run {
            report_dry_run(console, &planned, json!({ "path": target.exact() }));
            return Ok(());
        }
        announce(&planned.access);
        if is_undelete {
            let done = Effects { access: session.undelete(&remote).await?, ..planned.clone() };
            report(&done, &planned.access);
            console.report_status(
                &with_effects(json!({ "restored": path_text }), &done),
                &format!("restored {path_text}"),
            );
            return Ok(());
        }
        let Restored { stat, access, restricted, removed } =
            session.restore_if(&remote, which, target, None).await?;
        let done = Effects { access, restricted, removed, ..Effects::default() };
        report(&done, &planned.access);
        let (to, new_version) = (target, stat.version);
        // Directories have no versions.
        let as_version =
            if new_version > 0 { format!(" as version {new_version}") } else { String::new() };
        let (restored, text) = match which {
            VersionSelector::Version(number) => (
                json!({ "version": new_version, "restored": number }),
                format!("{to}: restored version {number}{as_version}"),
            ),
            VersionSelector::Last => {
                (json!({ "restored": to.to_string() }), format!("restored {to}"))
            }
            VersionSelector::Revision(_) => {
                (json!({ "version": new_version }), format!("restored {to}{as_version}"))
            }
        };
        console.report_status(&with_effects(restored, &done), &text);
        if !done.removed.is_empty() {
            output::remark(&format!(
                "the replaced item is in the trash; see `coffer versions {to}`"
            ));
        }
        Ok(())
    }

    /// Rolls back a directory: previews the changes, asks for confirmation and applies them.
    async fn roll_back(
        &self,
        console: &Console,
        session: &Session,
        remote: &RemotePath,
        moment: Moment,
    ) -> Result<()> {
        let json = console.global.json;
        let printer =
            |quiet| Arc::new(DiffPrinter { progress: Progress::new("restore", quiet), json });
        let preview = self.keep_after.map_or(RollbackMode::Preview, RollbackMode::PreviewUntil);
        let plan = match self.yes && !self.dry_run {
            true => session.restore_tree(remote, moment, preview, Arc::new(NoProgress)).await?,
            false => session.restore_tree(remote, moment, preview, printer(true)).await?,
        };
        let total = plan.added + plan.changed + plan.deleted;
        let ask = !self.yes && total > 0 && stdin().is_terminal() && !json;
        if self.dry_run || !(self.yes || ask) {
            report_planned(&plan.access);
            not_applied(console, &plan, self.dry_run);
            return Ok(());
        }
        announce(&plan.access);
        if ask && !output::confirm_prompt(&format!("{}; continue?", summary(&plan)))? {
            not_applied(console, &plan, false);
            return Ok(());
        }
        // Apply only the previewed changes.
        let mode = RollbackMode::ApplyPreviewed(self.keep_after.unwrap_or(plan.revision));
        let progress = printer(json);
        // Print the revision first, so that an interrupted restore can be undone.
        output::remark(&format!("revision before the restore: @{}", plan.revision));
        let done = session.restore_tree(remote, moment, mode, progress.clone()).await?;
        progress.progress.finish();
        let undo = format!(
            "coffer restore --yes --at @{} --keep-after @{} {}",
            done.revision,
            done.revision_after,
            output::shell_word(&self.path)
        );
        report(&Effects { access: done.access.clone(), ..Effects::default() }, &plan.access);
        console.report_status(
            &report_json(&done, true),
            &format!("{}\nto undo: {undo}", summary(&done)),
        );
        if done.failed > 0 { Err(Partial.into()) } else { Ok(()) }
    }
}

fn not_applied(console: &Console, plan: &RollbackReport, is_dry_run: bool) {
    let hint = match plan.added + plan.changed + plan.deleted {
        0 => "",
        _ if is_dry_run => "\ndry run: nothing was changed",
        _ => "\nnothing was changed; pass --yes to apply",
    };
    console.report_status(&report_json(plan, false), &format!("{}{hint}", summary(plan)));
}

fn summary(report: &RollbackReport) -> String {
    let RollbackReport { added, changed, deleted, .. } = report;
    if added + changed + deleted + report.failed == 0 {
        return "no changes since that time".to_owned();
    }
    format!("{added} restored, {changed} reverted, {deleted} moved to the trash")
}

fn report_json(report: &RollbackReport, applied: bool) -> serde_json::Value {
    json!({
        "applied": applied,
        "added": report.added,
        "changed": report.changed,
        "deleted": report.deleted,
        "failed": report.failed,
        "revision_before": report.revision,
        "revision_after": applied.then_some(report.revision_after),
        "access": access_json(&report.access),
        "removed": paths_json(&report.removed),
    })
}
