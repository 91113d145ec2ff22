//! `coffer rotate-keys`

use anyhow::Result;
use coffer_client::{Rotation, Session};
use coffer_model::name::RemotePath;
use serde_json::json;

use crate::context::Console;
use crate::ui::exit::Partial;
use crate::ui::output;
use crate::ui::path::path;

#[derive(Debug, clap::Args)]
pub(crate) struct RotateKeys {
    /// Remote path of a file, a directory, your home or a group's home
    path: String,
}

impl RotateKeys {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let rotate = async |session: &Session| {
            let path = path(&self.path)?;
            let Rotation { rotated, skipped } = session.rotate_keys(&path).await?;
            for path in rotated.iter().filter(|_| !console.global.json) {
                output::line(&format!("rotated {path}"));
            }
            for path in &skipped {
                output::remark(&format!(
                    "skipped {path}: only one of its admins can rotate its key"
                ));
            }
            let exact =
                |paths: &[RemotePath]| paths.iter().map(RemotePath::exact).collect::<Vec<_>>();
            console.report_status(
                &json!({ "path": path.exact(), "rotated": exact(&rotated), "skipped": exact(&skipped) }),
                "later writes there use new keys; existing content is not re-encrypted",
            );
            if skipped.is_empty() { Ok(()) } else { Err(Partial.into()) }
        };
        console.in_session(rotate).await
    }
}
