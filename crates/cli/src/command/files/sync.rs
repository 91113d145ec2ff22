//! `coffer sync`: one-way synchronisation of a directory tree. Without `--yes`, only previews the changes.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use coffer_client::{
    ClientError, Difference, EmptiedDirectory, Note, Progress as Listener, Session, Step,
    SyncOptions, SyncReport,
};
use coffer_model::text::one_line;
use serde_json::{Value, json};

use crate::context::Console;
use crate::context::login::StayLoggedIn;
use crate::ui::exit::Partial;
use crate::ui::output::{self, entry_mark, kind_name};
use crate::ui::path::path;
use crate::ui::progress::Progress;
use crate::ui::selected::Selected;

#[derive(Debug, clap::Args)]
pub(crate) struct Sync {
    /// The source directory, local or remote
    source: String,
    /// The directory to update. Exactly one of the two must be remote, starting with a home listed by `coffer ls /`
    target: String,
    /// Apply the changes
    #[arg(short, long)]
    yes: bool,
    /// Preview changes (default)
    #[arg(short = 'n', long, conflicts_with = "yes")]
    dry_run: bool,
    /// Delete entries that exist only in the target, and replace entries of a different type. Deleted local files
    /// are kept for 30 days in .coffer-trash in the target
    #[arg(long)]
    delete: bool,
    /// Compare files of equal size by content instead of modification time
    #[arg(short, long)]
    checksum: bool,
    #[command(flatten)]
    selected: Selected,
    #[command(flatten)]
    login: StayLoggedIn,
}

#[derive(Debug, PartialEq, Eq)]
enum Direction {
    ToRemote,
    ToLocal,
}

/// Infers the direction. Exactly one path must be remote, which means that it starts with a home visible to the user.
fn direction(homes: &[String], source: &str, target: &str) -> Result<Direction, ClientError> {
    let is_remote = |text: &str| {
        let home = text.strip_prefix('/').map(|rest| rest.split('/').next().unwrap_or_default());
        home.is_some_and(|home| homes.iter().any(|it| it == home))
    };
    match (is_remote(source), is_remote(target)) {
        (false, true) => Ok(Direction::ToRemote),
        (true, false) => Ok(Direction::ToLocal),
        (true, true) => Err(ClientError::Invalid {
            what: format!(
                "both paths start with a remote home; write the local path as /.{target}"
            ),
        }),
        (false, false) => Err(ClientError::Invalid {
            what: format!(
                "one path must be remote and start with one of these homes: /{}; a home is listed only while you have access to something in it",
                homes.join(", /")
            ),
        }),
    }
}

/// Prints differences above the progress bar as they are found.
pub(crate) struct DiffPrinter {
    pub(crate) progress: Progress,
    pub(crate) json: bool,
}

impl Listener for DiffPrinter {
    fn found(&self, files: u64, bytes: u64) {
        self.progress.found(files, bytes);
    }

    fn bytes(&self, count: u64) {
        self.progress.bytes(count);
    }

    fn done(&self, path: &str) {
        self.progress.done(path);
    }

    fn differs(&self, difference: &Difference) {
        self.progress.suspend(|| {
            if self.json {
                output::json(&difference_json(difference));
            } else {
                output::line(&difference_line(difference));
            }
        });
    }

    fn noted(&self, path: &str, note: Note) {
        self.progress.noted(path, note);
    }

    fn failed(&self, path: &str, error: &ClientError) {
        self.progress.failed(path, error);
    }
}

fn difference_line(difference: &Difference) -> String {
    let (path, mark) = (one_line(&difference.path), entry_mark(difference.kind));
    match difference.step {
        Step::Add => format!("+ {path}{mark}"),
        Step::Change(why) if difference.is_newer => {
            format!("~ {path}{mark} ({why}; the target is newer)")
        }
        Step::Change(why) => format!("~ {path}{mark} ({why})"),
        Step::Delete => format!("- {path}{mark}"),
    }
}

fn difference_json(difference: &Difference) -> Value {
    let (step, why) = match difference.step {
        Step::Add => ("add", None),
        Step::Change(why) => ("change", Some(why)),
        Step::Delete => ("delete", None),
    };
    let kind = kind_name(difference.kind);
    json!({
        "step": step,
        "path": difference.path,
        "kind": kind,
        "bytes": difference.bytes,
        "why": why,
        "target_is_newer": difference.is_newer,
    })
}

fn summary_text(report: &SyncReport, applied: bool) -> String {
    let SyncReport { added, changed, deleted, unchanged, .. } = report;
    let transferred = output::size_text(report.bytes);
    if added + changed + deleted + report.failed == 0 {
        return format!("nothing to do: {unchanged} entries are up to date");
    }
    match applied {
        true => {
            let mut text = format!(
                "{added} added, {changed} changed, {deleted} deleted, {unchanged} unchanged; {transferred} transferred"
            );
            for trash in report.trash.iter().chain(&report.further_trashes) {
                text += &format!("\ndeleted files are kept for 30 days in {}", trash.display());
            }
            text
        }
        false => format!(
            "{added} to add, {changed} to change, {deleted} to delete, {unchanged} unchanged; {transferred} to transfer\n\
             nothing was changed; pass --yes to apply"
        ),
    }
}

fn emptied_json(emptied: &EmptiedDirectory) -> Value {
    json!({ "path": emptied.path, "deleted": emptied.deleted, "names": emptied.names })
}

/// A warning about directories that lose more than half of their entries.
fn emptied_text(report: &SyncReport, direction: &Direction) -> Option<String> {
    if report.emptied.is_empty() {
        return None;
    }
    let warning = match direction {
        Direction::ToLocal => {
            "warning: this deletes more than half of the entries in these local directories; if they were not \
             deleted remotely, a server may be hiding them:"
        }
        Direction::ToRemote => {
            "warning: this deletes more than half of the entries in these remote directories; check that the \
             right local disk is mounted:"
        }
    };
    let mut text = warning.to_owned();
    for EmptiedDirectory { path, deleted, names } in &report.emptied {
        let path = one_line(path);
        text += &format!("\n  {path}: {deleted} of {names} entries");
    }
    Some(text)
}

impl Sync {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_long_session(&self.login, async |session| self.sync(console, session).await)
            .await
    }

    async fn sync(&self, console: &Console, session: &Session) -> Result<()> {
        let Self { source, target, .. } = self;
        let options = SyncOptions {
            apply: self.yes,
            delete: self.delete,
            compare_content: self.checksum,
            selection: self.selected.selection()?,
        };
        let progress =
            Progress::new("sync", console.global.json || !self.yes).with_sources(session);
        let printer = Arc::new(DiffPrinter { progress, json: console.global.json });
        let homes = session.list(&path("/")?, false).await?;
        let homes: Vec<String> = homes.into_iter().map(|home| home.name.to_string()).collect();
        let direction = direction(&homes, source, target)?;
        let revision_before = match direction {
            Direction::ToRemote if self.yes && self.delete => {
                Some(session.status().await?.revision)
            }
            _ => None,
        };
        let report = match direction {
            Direction::ToRemote => {
                let (local, remote) = (Path::new(source), path(target)?);
                session.sync_to_remote(local, &remote, &options, printer.clone()).await?
            }
            Direction::ToLocal => {
                let (remote, local) = (path(source)?, Path::new(target));
                session.sync_to_local(&remote, local, &options, printer.clone()).await?
            }
        };
        printer.progress.finish();
        let emptied: Vec<Value> = report.emptied.iter().map(emptied_json).collect();
        let value = json!({
            "applied": self.yes,
            "added": report.added,
            "changed": report.changed,
            "deleted": report.deleted,
            "unchanged": report.unchanged,
            "bytes": report.bytes,
            "failed": report.failed,
            "passed_over": report.special_files,
            "skipped": report.skipped,
            "trash": report.trash.as_ref().map(|trash| trash.display().to_string()),
            "further_trashes": Vec::from_iter(report.further_trashes.iter().map(|trash| trash.display().to_string())),
            "emptied": emptied,
        });
        if let Some(warning) = emptied_text(&report, &direction) {
            output::remark(&warning);
            if let Some(revision_before) = revision_before {
                let target = output::shell_word(target);
                output::remark(&format!(
                    "to undo: coffer restore --yes --at @{revision_before} {target}"
                ));
            }
        }
        console.report_status(&value, &summary_text(&report, self.yes));
        if report.failed > 0 { Err(Partial.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {

    use coffer_model::object::Kind;

    use super::*;

    #[test]
    fn direction_is_inferred_from_paths() {
        let homes = ["alice".to_owned(), "srv".to_owned()];
        let rows = [
            ("docs", "/alice/docs", Some(Direction::ToRemote)),
            ("/alice", "/tmp/x", Some(Direction::ToLocal)),
            ("/alice/a", "/./alice/a", Some(Direction::ToLocal)),
            ("/alice/a", "/alice/b", None),
            ("/alicea", "/bob/b", None),
            ("photos", "/srv/photos", Some(Direction::ToRemote)),
            ("/./srv/x", "/alice/x", Some(Direction::ToRemote)),
            ("/srv/x", "/alice/x", None),
        ];
        for (source, target, expected) in rows {
            assert_eq!(direction(&homes, source, target).ok(), expected, "{source} {target}");
        }
    }

    #[test]
    fn formats_differences_and_summary() {
        let difference = |step, kind| Difference {
            step,
            path: "a/b".to_owned(),
            kind,
            bytes: 7,
            is_newer: false,
        };
        let line = |step, kind| difference_line(&difference(step, kind));
        assert_eq!(line(Step::Add, Kind::Directory), "+ a/b/");
        assert_eq!(line(Step::Change("time"), Kind::File), "~ a/b (time)");
        assert_eq!(line(Step::Delete, Kind::Symlink), "- a/b@");
        let report = SyncReport { unchanged: 5, ..SyncReport::default() };
        assert_eq!(summary_text(&report, false), "nothing to do: 5 entries are up to date");
        let report = SyncReport { deleted: 1, ..report };
        assert!(summary_text(&report, false).contains("1 to delete"));
        assert!(summary_text(&report, true).contains("1 deleted"));
    }
}
