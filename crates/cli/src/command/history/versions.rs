//! `coffer versions`

use anyhow::Result;

use crate::context::Console;
use crate::ui::output;
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct Versions {
    /// Remote path
    path: String,
}

impl Versions {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console
            .in_session(async |session| {
                let versions = session.versions(&path(&self.path)?).await?;
                let principals = versions.iter().flat_map(|version| {
                    [Some(version.author), version.gone.map(|gone| gone.by)].into_iter().flatten()
                });
                let names = session.names_of(&principals.collect()).await?;
                if console.global.json {
                    let rows = versions.iter().map(|version| output::version_json(version, &names));
                    output::json(&rows.collect());
                } else {
                    for version in &versions {
                        output::line(&output::version_line(version, &names));
                    }
                }
                Ok(())
            })
            .await
    }
}
