//! `coffer mkdir`

use anyhow::Result;
use serde_json::json;

use crate::context::Console;
use crate::ui::many::each;
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct Mkdir {
    /// Remote paths
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// Create missing parents; succeed if the directory exists
    #[arg(short, long)]
    parents: bool,
}

impl Mkdir {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let create_one = async |text: &String| {
                    let path = path(text)?;
                    session.mkdir(&path, self.parents).await?;
                    console.show_if_json(&json!({ "path": path.exact() }));
                    Ok(())
                };
                each(&self.paths, create_one).await
            })
            .await
    }
}
