//! `coffer share`

use std::collections::BTreeSet;

use anyhow::Result;
use coffer_client::{AccessChange, AccessChanged, AccessGrant, Session};
use coffer_model::name::RemotePath;
use coffer_model::object::{Kind, Role};
use jiff::Zoned;
use serde_json::json;

use super::access::{grant_json, role_name};
use crate::context::Console;
use crate::ui::moment::until;
use crate::ui::output::{self, log_time_text};
use crate::ui::path::{path, user};

#[derive(Debug, clap::Args)]
pub(crate) struct Share {
    /// Remote path of a file or directory
    path: String,
    /// The user or group to share with
    #[arg(required_unless_present = "restricted")]
    user: Option<String>,
    /// The role to grant: readers can read, writers can also modify, admins can also share [default: reader]
    #[arg(long, value_name = "ROLE", requires = "user")]
    role: Option<RoleName>,
    /// When access expires, such as `2026-12-31` (inclusive), `14 days` or `18:00`
    #[arg(long, value_name = "TIME", requires = "user")]
    until: Option<String>,
    /// Keep the user's current role and expiry unless --role or --until sets them
    #[arg(long, requires = "user")]
    keep: bool,
    /// Whether to block access inherited from parent directories
    #[arg(long, value_name = "YES|NO")]
    restricted: Option<YesNo>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum RoleName {
    Reader,
    Writer,
    Admin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum YesNo {
    Yes,
    No,
}

impl Share {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.share(console, session).await).await
    }

    async fn share(&self, console: &Console, session: &Session) -> Result<()> {
        let path = path(&self.path)?;
        let grantee = self.user.as_deref().map(user).transpose()?;
        let until = self.until.as_deref().map(|text| until(text, &Zoned::now())).transpose()?;
        if let Some(restricted) = self.restricted {
            let change = AccessChange::Restrict(restricted == YesNo::Yes);
            session.change_access(&path, &change).await?;
            if restricted == YesNo::Yes && session.stat(&path).await?.kind != Kind::Directory {
                output::remark(&format!(
                    "warning: editors store temporary and backup copies beside {path}, and the users of its directory can read \
                     those; keep the file in a restricted directory instead"
                ));
            }
        }
        let mut changed = AccessChanged::default();
        if let Some(user) = grantee.clone() {
            let role = self.role.map(|role| match role {
                RoleName::Reader => Role::Reader,
                RoleName::Writer => Role::Writer,
                RoleName::Admin => Role::Admin,
            });
            let change = if self.keep {
                AccessChange::Update { user, role, until }
            } else {
                AccessChange::Grant { user, role: role.unwrap_or(Role::Reader), until }
            };
            changed = session.change_access(&path, &change).await?;
        }
        let list = session.access(&path).await?;
        let grant = list.iter().find(|grant| Some(&grant.user) == grantee.as_ref());
        if console.global.json {
            output::json(&json!({
                "path": path.exact(),
                "access": list.iter().map(grant_json).collect::<Vec<_>>(),
                "previous": changed.previous.as_ref().map(grant_json),
                "path_clashes": changed.clashes.iter().map(RemotePath::exact).collect::<Vec<_>>(),
            }));
        } else if let Some(grant) = grant {
            self.report(&path, grant, &changed);
        } else {
            let users: BTreeSet<&str> = list.iter().map(|grant| grant.user.as_str()).collect();
            output::line(&format!("{path}: access for {}", Vec::from_iter(users).join(", ")));
        }
        Ok(())
    }

    fn report(&self, path: &RemotePath, grant: &AccessGrant, changed: &AccessChanged) {
        let user = &grant.user;
        output::line(&format!("{path}: {user} is {}", role_and_expiry(grant)));
        if let Some(previous) = changed
            .previous
            .as_ref()
            .filter(|previous| role_and_expiry(previous) != role_and_expiry(grant))
        {
            let is_by_default = self.role.is_none() && previous.role != grant.role
                || self.until.is_none() && previous.until.is_some() && grant.until.is_none();
            let hint = if is_by_default {
                "; --keep keeps the role or expiry that you do not set"
            } else {
                ""
            };
            output::remark(&format!("{user} was {}{hint}", role_and_expiry(previous)));
        }
        for moved in &changed.clashes {
            output::remark(&format!(
                "{user} also knows {moved} as {path}; run `coffer share {moved} {user} --keep` so that both open"
            ));
        }
        if grant.at_gateway {
            output::remark(&format!(
                "{user} logs in through a gateway, which can read everything {user} reads"
            ));
        }
    }
}

/// Formats a grant's role and expiry.
fn role_and_expiry(grant: &AccessGrant) -> String {
    let until = grant.until.map(|until| format!(" until {}", log_time_text(until.unix_ms())));
    format!("{}{}", role_name(grant.role), until.unwrap_or_default())
}
