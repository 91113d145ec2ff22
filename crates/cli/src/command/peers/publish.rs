//! `coffer publish`, `unpublish` and `search`

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use coffer_client::{ClientError, PublishOptions, PublishPreview, Published, Session};
use coffer_model::text::one_line;
use serde_json::{Value, json};

use crate::context::{Console, SkipReport};
use crate::ui::output::{self, entry_mark, kind_name, size_text};
use crate::ui::path::path;
use crate::ui::progress::Progress;

/// Poll interval of `search --follow`.
const SEARCH_EVERY: Duration = Duration::from_secs(10);
/// Maximum names listed in the preview.
const NAMES_SHOWN: usize = 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Publish {
    /// A file or directory that you own or have the admin role for
    path: String,
    /// A description to show in search results
    #[arg(long = "description", alias = "about", value_name = "TEXT")]
    about: Option<String>,
    /// Move it instead of copying it
    #[arg(long = "move")]
    moves: bool,
    /// Replace a publication of the same name that came from another source
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl Publish {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let publish = async |session: &Session| {
            let from = path(&self.path)?;
            let options = PublishOptions {
                about: self.about.clone(),
                moves: self.moves,
                replace: self.replace,
            };
            let preview = session.preview_publish(&from, &options).await;
            if matches!(preview, Err(ClientError::Exists { .. })) {
                output::remark(
                    "rename the item, or use --replace to replace the existing publication",
                );
            }
            let PublishPreview { visible, added, restricted, removed } = preview?;
            list("these published paths will be moved to the trash:", &removed);
            if !self.yes {
                list(
                    "every user and server of this cluster will be able to read these new names:",
                    &added,
                );
                if added.is_empty() {
                    output::remark(
                        "every user and server of this cluster will be able to read the updated copy, which has no new names",
                    );
                }
            }
            list("warning: this publishes restricted content:", &restricted);
            if !self.yes {
                confirm()?;
            }
            let progress = Arc::new(Progress::new("publish", console.global.json));
            let published = session.publish(&from, &options, &*progress).await?;
            progress.finish();
            let value = json!({ "path": published.exact(), "names": visible, "added": added, "restricted": restricted, "removed": removed });
            console.report_status(&value, &format!("published as {published}"));
            Ok(())
        };
        console.in_session(publish).await
    }
}

fn list(heading: &str, names: &BTreeSet<String>) {
    if !names.is_empty() {
        output::remark(heading);
    }
    names.iter().take(NAMES_SHOWN).for_each(|name| output::remark(&format!("  {name}")));
    if names.len() > NAMES_SHOWN {
        output::remark(&format!("  and {} more", names.len() - NAMES_SHOWN));
    }
}

fn confirm() -> Result<()> {
    let is_confirmed = std::io::stdin().is_terminal() && output::confirm_prompt("Publish?")?;
    if is_confirmed {
        return Ok(());
    }
    let what = "nothing was published; pass --yes to publish without confirmation".to_owned();
    Err(ClientError::Invalid { what }.into())
}

#[derive(Debug, clap::Args)]
pub(crate) struct Unpublish {
    /// The publication's name or full path
    path: String,
}

impl Unpublish {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let unpublish = async |session: &Session| {
            let removed = session.unpublish(&self.path).await?;
            let text = format!(
                "unpublished {removed}; copies that were already downloaded are not affected"
            );
            console.report_status(&json!({ "path": removed.exact() }), &text);
            Ok(())
        };
        console.in_session(unpublish).await
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Search {
    /// Words to find in paths and descriptions, ignoring case and accents; without words, list all publications
    words: Vec<String>,
    /// Keep running and show new publications
    #[arg(short, long)]
    follow: bool,
}

impl Search {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let search = async |session: &Session| {
            let words = self.words.join(" ");
            let mut found = session.search(&words).await?;
            if console.global.json && !self.follow {
                output::json(&found.iter().map(item_json).collect());
                return Ok(());
            }
            let show = |item: &Published| console.show(&item_json(item), &item_line(item));
            found.iter().for_each(show);
            if !self.follow {
                return Ok(());
            }
            let mut skipped = SkipReport::default();
            skipped.print_new(session);
            loop {
                tokio::time::sleep(SEARCH_EVERY).await;
                let latest = session.search(&words).await?;
                skipped.print_new(session);
                let is_new = |item: &&Published| found.iter().all(|known| known.path != item.path);
                latest.iter().filter(is_new).for_each(show);
                found = latest;
            }
        };
        console.in_session(search).await
    }
}

fn item_json(item: &Published) -> Value {
    json!({
        "path": item.path.exact(),
        "user": item.user.as_str(),
        "kind": kind_name(item.kind),
        "about": item.about,
        "bytes": item.bytes,
        "files": item.files,
        "downloads": item.downloads,
    })
}

fn item_line(item: &Published) -> String {
    let about =
        if item.about.is_empty() { String::new() } else { format!("  {}", one_line(&item.about)) };
    format!(
        "{}{}  {} in {} files, downloaded by {}{about}",
        item.path,
        entry_mark(item.kind),
        size_text(item.bytes),
        item.files,
        item.downloads
    )
}
