//! `coffer whoami`

use anyhow::Result;
use serde_json::json;

use crate::context::Console;
use crate::ui::output;

pub(crate) async fn run(console: &Console) -> Result<()> {
    let state = console.file()?.load()?;
    console
        .in_session(async |session| {
            let until = output::log_time_text(session.expires().unix_ms());
            let (name, server) = (session.name(), state.server());
            console.show(
                &json!({
                    "user": name.as_str(),
                    "server": server,
                    "cluster": state.cluster().to_string(),
                    "expires_ms": session.expires().unix_ms(),
                }),
                &format!("{name} at {server}, cluster {}, until {until}", state.cluster()),
            );
            Ok(())
        })
        .await
}
