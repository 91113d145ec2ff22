//! `coffer access`

use anyhow::Result;
use coffer_client::{AccessGrant, Session};
use coffer_model::object::Role;
use serde_json::{Value, json};

use super::shared::{item_json, item_line};
use crate::context::Console;
use crate::ui::output::{self, log_time_text};
use crate::ui::path::{path, user};

#[derive(Debug, clap::Args)]
pub(crate) struct Access {
    /// Show who can access this remote path, and why
    #[arg(required_unless_present = "user")]
    path: Option<String>,
    /// Show what this user can access among the items you administer
    #[arg(long, value_name = "USER", conflicts_with = "path")]
    user: Option<String>,
}

impl Access {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let show = async |session: &Session| match (&self.path, &self.user) {
            (Some(target), _) => {
                let list = session.access(&path(target)?).await?;
                if console.global.json {
                    output::json(&list.iter().map(grant_json).collect());
                    return Ok(());
                }
                list.iter().map(grant_line).for_each(|line| output::line(&line));
                if list.is_empty() {
                    output::remark("restricted, and all its members have been revoked");
                }
                Ok(())
            }
            (None, user_name) => {
                let items =
                    session.shared_with(&user(user_name.as_deref().unwrap_or_default())?).await?;
                if console.global.json {
                    output::json(&items.iter().map(item_json).collect());
                    return Ok(());
                }
                items.iter().map(item_line).for_each(|line| output::line(&line));
                if !items.is_empty() {
                    let user_name = user_name.as_deref().unwrap_or_default();
                    output::remark(&format!(
                        "to revoke access, run `coffer unshare PATH {user_name}`, or `coffer group remove GROUP {user_name}` \
                         for a group's home"
                    ));
                }
                Ok(())
            }
        };
        console.in_session(show).await
    }
}

pub(crate) const fn role_name(role: Role) -> &'static str {
    match role {
        Role::Reader => "reader",
        Role::Writer => "writer",
        Role::Admin => "admin",
    }
}

pub(crate) fn grant_json(grant: &AccessGrant) -> Value {
    json!({
        "user": grant.user.as_str(),
        "role": role_name(grant.role),
        "until_ms": grant.until.map(|until| until.unix_ms()),
        "through": grant.through.as_ref().map(ToString::to_string),
        "owner": grant.is_owner,
        "at_gateway": grant.at_gateway,
        "group": grant.is_group,
    })
}

pub(crate) fn grant_line(grant: &AccessGrant) -> String {
    let mut line = format!("{:<8} {}", role_name(grant.role), grant.user);
    if grant.is_group {
        line.push_str(" (group)");
    }
    if grant.is_owner {
        line.push_str(", owner");
    }
    if let Some(through) = &grant.through {
        line.push_str(&format!(", inherited from {through}"));
    }
    if let Some(until) = grant.until {
        line.push_str(&format!(", until {}", log_time_text(until.unix_ms())));
    }
    if grant.at_gateway {
        line.push_str(", keys held by a gateway");
    }
    line
}
