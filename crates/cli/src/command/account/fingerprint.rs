//! `coffer fingerprint`

use anyhow::Result;
use serde_json::json;

use crate::context::Console;
use crate::ui::path::user;

const GROUP: usize = 4;

#[derive(Debug, clap::Args)]
pub(crate) struct Fingerprint {
    /// The user [default: you]
    user: Option<String>,
    /// Trust the user's changed key; verify the fingerprint with them first
    #[arg(long, requires = "user")]
    accept: bool,
}

impl Fingerprint {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let show = async |session: &coffer_client::Session| {
            let who = self.user.as_deref().map(user).transpose()?;
            let who = who.unwrap_or_else(|| session.name().clone());
            let key = if self.accept {
                session.accept_key(&who, None).await?
            } else {
                session.fingerprint(&who).await?
            };
            let digits = hex::encode(key.as_bytes());
            let groups = digits.as_bytes().chunks(GROUP).map(String::from_utf8_lossy);
            let line = groups.collect::<Vec<_>>().join(" ");
            console.show(&json!({ "user": who.as_str(), "fingerprint": digits }), &line);
            Ok(())
        };
        console.in_session(show).await
    }
}
