//! `coffer user`

use anyhow::Result;
use coffer_proto::v1::RegisteredUser;
use serde_json::{Value, json};

use crate::command::Command;
use crate::command::admin::orders::{InviteArgs, UserArgs};
use crate::command::admin::{KeyArgs, Operator, OrderCommand};
use crate::context::Console;
use crate::ui::output::{self, size_text};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum UserCommand {
    /// List users and groups with their usage and quotas
    #[command(visible_alias = "ls")]
    List(Users),
    /// Create an invite that lets one user register
    Invite(InviteArgs),
    /// Revoke a user's sessions and block further logins
    Suspend(UserArgs),
    /// Allow a suspended user to log in again
    Resume(UserArgs),
}

impl From<UserCommand> for Command {
    fn from(command: UserCommand) -> Self {
        match command {
            UserCommand::List(args) => Self::Users(args),
            UserCommand::Invite(args) => Self::Order(OrderCommand::Invite(args)),
            UserCommand::Suspend(args) => Self::Order(OrderCommand::Suspend(args)),
            UserCommand::Resume(args) => Self::Order(OrderCommand::Resume(args)),
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Users {
    #[command(flatten)]
    key: KeyArgs,
}

impl Users {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let operator = Operator::with_key(&console.global, self.key).await?;
        let (mut all, mut after) = (Vec::new(), String::new());
        loop {
            let page = operator.users(&after).await?;
            let Some(last) = page.last() else { break };
            after.clone_from(&last.name);
            if console.global.json {
                all.extend(page.iter().map(value));
            } else {
                page.iter().for_each(|user| output::line(&line(user)));
            }
        }
        if console.global.json {
            output::json(&all.into());
        }
        Ok(())
    }
}

fn value(user: &RegisteredUser) -> Value {
    json!({
        "name": user.name,
        "group": user.is_group,
        "suspended": user.is_suspended,
        "used_bytes": user.used_bytes,
        "quota_bytes": user.quota_bytes,
        "files": user.used_inodes,
    })
}

fn line(user: &RegisteredUser) -> String {
    let quota = user.quota_bytes.map_or_else(|| "no limit".to_owned(), size_text);
    let mut text = format!("{:<32} {:>10} of {quota:<10}", user.name, size_text(user.used_bytes));
    for (applies, label) in [(user.is_group, "group"), (user.is_suspended, "suspended")] {
        if applies {
            text.push_str(&format!("  {label}"));
        }
    }
    text
}
