//! `coffer trash`

use anyhow::Result;
use coffer_client::TrashItem;
use serde_json::Value;

use crate::context::Console;
use crate::ui::output::{self, entry_mark, log_time_text, stat_json};
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct Trash {
    /// The remote directory to search, recursively
    #[arg(default_value = "/")]
    path: String,
    /// Include files that were replaced by a newer one; they count as its versions
    #[arg(long)]
    replaced: bool,
}

impl Trash {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let items = session.trash(&path(&self.path)?, self.replaced).await?;
                let principals = items.iter().map(|item| item.by).collect();
                let names = session.names_of(&principals).await?;
                let name = |item: &TrashItem| names.get(&item.by).map(ToString::to_string);
                let rows = items.iter().map(|item| {
                    let mut value = stat_json(&item.stat);
                    if let Value::Object(fields) = &mut value {
                        for (key, field) in [
                            ("path", item.path.exact().into()),
                            ("how", output::departure_name(item.how).into()),
                            ("deleted_ms", item.deleted.unix_ms().into()),
                            ("deleted_by", item.by.to_string().into()),
                            ("deleted_by_name", name(item).into()),
                            ("kept_until_ms", item.kept_until.unix_ms().into()),
                            ("revision", item.revision.into()),
                        ] {
                            fields.insert(key.to_owned(), field);
                        }
                    }
                    value
                });
                if console.global.json {
                    output::json(&rows.collect());
                    return Ok(());
                }
                for item in &items {
                    output::line(&format!(
                        "{}  {:<8} by {:<12} {:>12}  until {}  @{:<8} {}{}",
                        log_time_text(item.deleted.unix_ms()),
                        output::departure_name(item.how),
                        name(item).unwrap_or_default(),
                        item.stat.length,
                        log_time_text(item.kept_until.unix_ms()),
                        item.revision,
                        item.path,
                        entry_mark(item.stat.kind)
                    ));
                }
                if !self.replaced {
                    output::remark("to find a file that was overwritten, run `coffer versions PATH`");
                }
                if !items.is_empty() {
                    let hint = "restore the latest item at a path with `coffer restore PATH`, or any listed item with \
                     `coffer restore --version @N PATH`";
                    output::remark(hint);
                }
                Ok(())
            })
            .await
    }
}
