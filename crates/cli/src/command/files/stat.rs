//! `coffer stat`

use anyhow::Result;

use crate::context::Console;
use crate::ui::many::each;
use crate::ui::moment::At;
use crate::ui::output;
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct Stat {
    /// Remote paths
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    #[command(flatten)]
    at: At,
}

impl Stat {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let session = self.at.session(session).await?;
                let stat_one = async |text: &String| {
                    let stat = session.stat(&path(text)?).await?;
                    console.show(&output::stat_json(&stat), &output::stat_text(text, &stat));
                    Ok(())
                };
                each(&self.paths, stat_one).await
            })
            .await
    }
}
