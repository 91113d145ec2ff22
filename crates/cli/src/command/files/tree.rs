//! `coffer tree`

use anyhow::Result;
use coffer_client::{Session, Visit};
use coffer_model::object::Kind;
use serde_json::Value;

use crate::context::Console;
use crate::ui::moment::At;
use crate::ui::output::{self, entry_mark, stat_json};
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct Tree {
    /// Remote path
    #[arg(default_value = "/")]
    path: String,
    /// Descend at most this many levels
    #[arg(short = 'L', long, value_name = "LEVELS", default_value_t = usize::MAX, hide_default_value = true)]
    depth: usize,
    #[command(flatten)]
    at: At,
}

pub(crate) fn visit_json(visit: &Visit) -> Value {
    let mut value = stat_json(&visit.stat);
    if let Value::Object(fields) = &mut value {
        fields.insert("path".to_owned(), visit.path.exact().into());
    }
    value
}

impl Tree {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.draw(console, session).await).await
    }

    async fn draw(&self, console: &Console, session: &Session) -> Result<()> {
        let session = self.at.session(session).await?;
        let (first, mut walk) = session.walk_tree(&path(&self.path)?, self.depth).await?;
        if console.global.json {
            output::json(&visit_json(&first));
        } else {
            output::line(&first.path.to_string());
        }
        let (mut files, mut directories) = (0u64, 0u64);
        let mut indents: Vec<&str> = Vec::new();
        while let Some(visit) = walk.next().await? {
            match visit.stat.kind {
                Kind::Directory => directories += 1,
                _ => files += 1,
            }
            if console.global.json {
                output::json(&visit_json(&visit));
                continue;
            }
            indents.truncate(visit.depth - 1);
            let name = visit.path.names().last().map_or_else(
                || visit.path.home().map_or_else(String::new, ToString::to_string),
                ToString::to_string,
            );
            let branch = if visit.last { "└── " } else { "├── " };
            output::line(&format!(
                "{}{branch}{name}{}",
                indents.concat(),
                entry_mark(visit.stat.kind)
            ));
            indents.push(if visit.last { "    " } else { "│   " });
        }
        if !console.global.json {
            output::line(&format!("{directories} directories, {files} files"));
        }
        Ok(())
    }
}
