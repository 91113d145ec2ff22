//! `coffer recover`

use std::path::PathBuf;

use anyhow::Result;
use coffer_client::ClientError;

use super::passwd::open_sessions;
use crate::command::account::options::{show_code, user_name};
use crate::command::peers::discover::ClusterArgs;
use crate::context::Console;
use crate::ui::{output, password};

#[derive(Debug, clap::Args)]
pub(crate) struct Recover {
    /// The user name
    name: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Read the recovery code from the first line of a file instead of prompting
    #[arg(long, value_name = "FILE")]
    code_file: Option<PathBuf>,
    /// Read the new password from the first line of a file instead of prompting
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Do not revoke open sessions
    #[arg(long)]
    keep_sessions: bool,
}

impl Recover {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let name = user_name(&self.name)?;
        console.file()?.prepare()?;
        let engine = self.cluster.engine(console, &name).await?;
        let code = password::read_code(self.code_file.as_deref())?;
        coffer_client::check_recovery_code(&code)?;
        let new_password = password::read_new(self.new_password_file.as_deref())?;
        let recover = async || {
            let sessions = open_sessions(self.keep_sessions);
            let recovered = engine.recover(&name, &code, &new_password, sessions).await?;
            let message = "has a new password; the previous recovery code no longer works";
            show_code(console, &name, message, &recovered);
            match engine.login(&name, &new_password).await {
                // The owner of a suspended account recovers it first, so that the old password never works again.
                Err(ClientError::Denied { what }) => {
                    output::remark(&format!("not logged in: {what}"));
                    Ok(())
                }
                state => console.save_login(&state?),
            }
        };
        console.on_account(&engine, &name, recover).await
    }
}
