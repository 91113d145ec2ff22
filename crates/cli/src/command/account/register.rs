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
    /// 2 to 32 of a-z, 0-9, `.`, `_`, `-`
    name: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    password: PasswordArgs,
    /// The invite, where registration is not open: `coffer order invite` makes one
    #[arg(long, value_name = "INVITE", env = "COFFER_INVITE", hide_env_values = true)]
    invite: Option<String>,
}

impl Register {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let name = user_name(&self.name)?;
        console.file()?.prepare()?;
        let invite = self.invite.as_deref().map(invite_of).transpose()?;
        let options = AccountOptions { invite, ..AccountOptions::standard() };
        let engine = self.cluster.engine(console, &name).await?;
        let password = password::read(&self.password, true)?;
        let registered = engine.register(&name, &password, &options).await?;
        password::remark_if_short(&password);
        show_code(console, &name, "was made", &registered);
        let state = engine.login(&name, &password).await?;
        console.file()?.save(&state)?;
        Ok(())
    }
}

pub(crate) fn invite_of(text: &str) -> Result<Vec<u8>, ClientError> {
    hex::decode(text).map_err(|_| ClientError::Invalid {
        what: "the invite is not one: it has hexadecimal digits only, two for each byte".to_owned(),
    })
}
