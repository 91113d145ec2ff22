//! `coffer mv`

use anyhow::Result;
use serde_json::json;

use crate::command::sharing::access::report_effects;
use crate::context::Console;
use crate::ui::many::each;
use crate::ui::path::{beside_or_into, into_directory, path};

#[derive(Debug, clap::Args)]
pub(crate) struct Mv {
    /// Remote paths
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<String>,
    /// The remote destination; if it is a directory, the sources are moved into it
    target: String,
}

impl Mv {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let target = into_directory(&self.target, self.sources.len());
                let one = async |source: &String| {
                    let from = path(source)?;
                    let to = beside_or_into(session, &from, &target).await?;
                    let access = report_effects(&session.rename(&from, &to).await?);
                    console.noted(
                        &json!({ "from": from.exact(), "path": to.exact(), "access": access }),
                    );
                    Ok(())
                };
                each(&self.sources, one).await
            })
            .await
    }
}
