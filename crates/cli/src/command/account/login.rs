//! `coffer login`

use anyhow::Result;
use serde_json::json;

use crate::command::account::options::user_name;
use crate::command::history::purge;
use crate::command::peers::discover::ClusterArgs;
use crate::command::security::{alerts, lost};
use crate::context::Console;
use crate::ui::args::PasswordArgs;
use crate::ui::{output, password};

#[derive(Debug, clap::Args)]
pub(crate) struct Login {
    /// The user name
    name: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    password: PasswordArgs,
    /// Fail unless the cluster signs its answers; use this for the first login on a machine
    #[arg(long)]
    require_signed: bool,
}

impl Login {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let name = user_name(&self.name)?;
        console.file()?.prepare()?;
        let engine = self.cluster.engine(console, &name).await?;
        if self.require_signed {
            engine.require_signed_answers();
        }
        let password = password::read_existing(&self.password, &engine, &name).await?;
        let mut expires_ms = 0;
        let log_in = async || {
            let state = engine.login(&name, &password).await?;
            expires_ms = state.expires().unix_ms();
            console.save_login(&state)
        };
        console.on_account(&engine, &name, log_in).await?;
        console.report_status(
            &json!({ "user": name.as_str(), "expires_ms": expires_ms }),
            &format!("logged in as {name} until {}", output::log_time_text(expires_ms)),
        );
        if let Ok(session) = console.session() {
            tokio::join!(
                alerts::notify_at_login(&session),
                purge::notify_at_login(&session),
                lost::notify_at_login(&session, expires_ms)
            );
        }
        Ok(())
    }
}
