//! `coffer restore`

use std::io::{IsTerminal as _, stdin};
use std::sync::Arc;

use anyhow::Result;
use coffer_client::{ClientError, Moment, Restored, Session, SetBack, SetBackMode, Which};
use coffer_model::name::RemotePath;
use serde_json::json;

use crate::command::files::sync::Shown;
use crate::command::sharing::access::report_effects;
use crate::context::Console;
use crate::ui::exit::Partial;
use crate::ui::moment::At;
use crate::ui::output;
use crate::ui::path::{beside_or_into, path};
use crate::ui::progress::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Remote path
    path: String,
    /// A version number, or a revision such as `@12345` [default: the item last deleted at this path]
    #[arg(long, value_name = "N", value_parser = which)]
    version: Option<Which>,
    /// Restore to this path instead, leaving the original path unchanged
    #[arg(long, value_name = "PATH")]
    to: Option<String>,
    /// Roll back a directory recursively, after a preview
    #[command(flatten)]
    at: At,
    /// With --at: do not ask for confirmation
    #[arg(short, long, requires = "at")]
    yes: bool,
}

fn which(text: &str) -> Result<Which, String> {
    let number = |digits: &str| {
        digits
            .parse()
            .map_err(|_| "expected a version number, or a revision such as @12345".to_owned())
    };
    match text.trim().strip_prefix('@') {
        Some(revision) => number(revision).map(Which::Revision),
        None => number(text.trim()).map(Which::Version),
    }
}

impl Restore {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.restore(console, session).await).await
    }

    async fn restore(&self, console: &Console, session: &Session) -> Result<()> {
        let (of, remote) = (&self.path, path(&self.path)?);
        if let Some(moment) = self.at.moment()? {
            if self.version.is_some() || self.to.is_some() {
                let what =
                    "--at restores in place and cannot be used with --version or --to".to_owned();
                return Err(ClientError::Invalid { what }.into());
            }
            return self.set_back(console, session, &remote, moment).await;
        }
        let to = match &self.to {
            Some(to) => Some(beside_or_into(session, &remote, to).await?),
            None => None,
        };
        let Some(version) = self.version else {
            let effects = match &to {
                Some(to) => session.restore_if(&remote, Which::Last, to, None).await?.access,
                None => {
                    let back = session.undelete(&remote).await;
                    if matches!(back, Err(ClientError::Exists { .. })) {
                        output::remark(&format!(
                            "list earlier versions with `coffer versions {of}` and restore one with `--version`"
                        ));
                    }
                    back?
                }
            };
            let to = to.map_or_else(|| of.clone(), |to| to.to_string());
            console.told(
                &json!({ "restored": to, "access": report_effects(&effects) }),
                &format!("restored {to}"),
            );
            return Ok(());
        };
        let target = to.as_ref().unwrap_or(&remote);
        let takes_a_place = session.stat(target).await.is_ok_and(|stat| stat.version == 0);
        let Restored { stat, access, .. } =
            session.restore_if(&remote, version, target, None).await?;
        let (to, now) = (to.as_ref().unwrap_or(&remote), stat.version);
        // Directories have no versions.
        let as_version = if now > 0 { format!(" as version {now}") } else { String::new() };
        let (mut restored, text) = match version {
            Which::Version(number) => (
                json!({ "version": now, "restored": number }),
                format!("{to}: restored version {number}{as_version}"),
            ),
            _ => (json!({ "version": now }), format!("restored {to}{as_version}")),
        };
        restored["access"] = report_effects(&access);
        console.told(&restored, &text);
        if takes_a_place {
            output::remark(&format!("the replaced content is kept; see `coffer versions {to}`"));
        }
        Ok(())
    }

    /// Shows what would change, asks, and does it.
    async fn set_back(
        &self,
        console: &Console,
        session: &Session,
        remote: &RemotePath,
        moment: Moment,
    ) -> Result<()> {
        let json = console.global.json;
        let shown = |quiet| Arc::new(Shown { progress: Progress::new("restore", quiet), json });
        let mut mode = SetBackMode::Apply;
        if !self.yes {
            let preview = SetBackMode::Preview;
            let plan = session.restore_tree(remote, moment, preview, shown(true)).await?;
            let total = plan.added + plan.changed + plan.deleted;
            let ask = total > 0 && stdin().is_terminal() && !json;
            if !ask || !output::asked(&format!("{}; continue?", sum(&plan)))? {
                let hint =
                    if total > 0 { "\nnothing was changed; pass --yes to apply" } else { "" };
                console.told(&told(&plan, false), &format!("{}{hint}", sum(&plan)));
                return Ok(());
            }
            mode = SetBackMode::ApplyPreviewed(plan.revision);
        }
        let progress = shown(json);
        let before = match mode {
            SetBackMode::ApplyPreviewed(revision) => revision,
            _ => session.status().await?.revision,
        };
        // Whoever interrupts it needs this.
        output::remark(&format!("revision before the restore: @{before}"));
        let done = session.restore_tree(remote, moment, mode, progress.clone()).await?;
        progress.progress.finish();
        let undo = format!(
            "coffer restore --yes --at @{} {}",
            done.revision,
            output::shell_word(&self.path)
        );
        console.told(&told(&done, true), &format!("{}\nto undo: {undo}", sum(&done)));
        if done.failed > 0 { Err(Partial.into()) } else { Ok(()) }
    }
}

fn sum(report: &SetBack) -> String {
    let SetBack { added, changed, deleted, .. } = report;
    if added + changed + deleted + report.failed == 0 {
        return "no changes since that time".to_owned();
    }
    format!("{added} restored, {changed} reverted, {deleted} moved to the trash")
}

fn told(report: &SetBack, applied: bool) -> serde_json::Value {
    json!({
        "applied": applied,
        "added": report.added,
        "changed": report.changed,
        "deleted": report.deleted,
        "failed": report.failed,
        "revision_before": report.revision,
        "access": report_effects(&report.access),
    })
}
