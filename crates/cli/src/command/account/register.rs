//! `coffer register`

use anyhow::Result;
use coffer_client::{AccountOptions, ClientError};

use crate::command::account::options::{show_code, user_name};
use crate::command::peers::discover::ClusterArgs;
use crate::context::Console;
use crate::ui::args::PasswordArgs;
use crate::ui::password;

#[derive(Debug, clap::Args)]
pub(crate) struct Register {
    /// The user name: 2 to 32 characters from a-z, 0-9, `.`, `_` and `-`
    name: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    password: PasswordArgs,
    /// An invite from `coffer user invite`, if the cluster requires one
    #[arg(long, value_name = "INVITE", env = "COFFER_INVITE", hide_env_values = true)]
    invite: Option<String>,
    /// Fail unless the cluster signs its answers
    #[arg(long)]
    require_signed: bool,
}

impl Register {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let name = user_name(&self.name)?;
        console.file()?.prepare()?;
        let invite = self.invite.as_deref().map(invite_of).transpose()?;
        let options = AccountOptions { invite, ..AccountOptions::standard() };
        let engine = self.cluster.engine(console, &name).await?;
        if self.require_signed {
            engine.require_signed_answers();
        }
        let password = password::read(&self.password, true)?;
        let register = async || {
            let registered = engine.register(&name, &password, &options).await?;
            password::warn_if_short(&password);
            show_code(console, &name, "created", &registered);
            console.save_login(&engine.login(&name, &password).await?)
        };
        console.on_account(&engine, &name, register).await
    }
}

pub(crate) fn invite_of(text: &str) -> Result<Vec<u8>, ClientError> {
    hex::decode(text).map_err(|_| ClientError::Invalid {
        what: "invalid invite: expected an even number of hexadecimal digits; check that you copied all of it".to_owned(),
    })
}
