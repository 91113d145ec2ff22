//! `coffer rm`

use anyhow::Result;
use coffer_client::ClientError;
use serde_json::json;

use crate::context::Console;
use crate::ui::many::each;
use crate::ui::path::{path, with_recursive_hint};

#[derive(Debug, clap::Args)]
pub(crate) struct Rm {
    /// Remote paths
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// Remove directories recursively
    #[arg(short, long)]
    recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    force: bool,
}

impl Rm {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let remove_one = async |text: &String| {
                    let path = path(text)?;
                    match session.remove(&path, self.recursive).await {
                        Err(ClientError::NotFound { .. }) if self.force => return Ok(()),
                        removed => removed.map_err(with_recursive_hint)?,
                    }
                    console.show_if_json(&json!({ "path": path.exact() }));
                    Ok(())
                };
                each(&self.paths, remove_one).await
            })
            .await
    }
}
