//! `coffer fingerprint`

use anyhow::Result;
use serde_json::json;

use crate::context::Console;
use crate::ui::path::user;

const DIGITS_PER_GROUP: usize = 4;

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
            let user_name = self.user.as_deref().map(user).transpose()?;
            let user_name = user_name.unwrap_or_else(|| session.name().clone());
            let key = if self.accept {
                session.accept_key(&user_name, None).await?
            } else {
                session.fingerprint(&user_name).await?
            };
            let digits = hex::encode(key.as_bytes());
            let groups = digits.as_bytes().chunks(DIGITS_PER_GROUP).map(String::from_utf8_lossy);
            let line = groups.collect::<Vec<_>>().join(" ");
            console.show(&json!({ "user": user_name.as_str(), "fingerprint": digits }), &line);
            Ok(())
        };
        console.in_session(show).await
    }
}
