//! `coffer group`

use anyhow::Result;
use clap::Subcommand;
use coffer_client::{GroupChange, GroupItem, GroupMember, Session};
use coffer_model::name::UserName;
use serde_json::{Value, json};

use super::shared::item_json;
use super::unshare::REVOCATION_LIMIT;
use crate::command::account::register::invite_of;
use crate::context::Console;
use crate::ui::output;
use crate::ui::path::user;

/// `coffer group`
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create a group with the home `/NAME` and yourself as admin
    Create {
        /// The group name: 2 to 32 characters from a-z, 0-9, `.`, `_` and `-`; must not be a user name
        name: String,
        /// An invite from `coffer user invite`, if the cluster requires one
        #[arg(long, value_name = "INVITE", env = "COFFER_INVITE", hide_env_values = true)]
        invite: Option<String>,
    },
    /// Add users to a group, or change their admin role
    Add {
        /// The group name
        group: String,
        /// The users to add
        #[arg(required = true)]
        users: Vec<String>,
        /// Make them admins, who can manage members and share the group's files
        #[arg(long)]
        admin: bool,
    },
    /// Remove users from a group, and list the access that they keep in its home
    Remove {
        /// The group name
        group: String,
        /// The users to remove
        #[arg(required = true)]
        users: Vec<String>,
    },
    /// Leave a group
    ///
    /// Its members must run this release or a later one: an older client cannot list its shares afterwards.
    Leave {
        /// The group name
        group: String,
    },
    /// List the members of a group
    Members {
        /// The group name
        group: String,
    },
    /// List your groups
    #[command(visible_alias = "ls")]
    List,
}

impl GroupCommand {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        console.in_session(async |session| self.act(console, session).await).await
    }

    async fn act(&self, console: &Console, session: &Session) -> Result<()> {
        match self {
            Self::Create { name, invite } => {
                let name = user(name)?;
                let invite = invite.as_deref().map(invite_of).transpose()?;
                session.create_group(&name, invite).await?;
                console.report_status(
                    &json!({ "group": name.as_str(), "home": format!("/{name}") }),
                    &format!("group {name} created with home /{name}"),
                );
                Ok(())
            }
            Self::Add { group, users, admin } => {
                let add = |user| GroupChange::Add { user, is_admin: *admin };
                change(console, session, group, users, add).await
            }
            Self::Remove { group, users } => {
                change(console, session, group, users, |user| GroupChange::Remove { user }).await?;
                output::remark(REVOCATION_LIMIT);
                Ok(())
            }
            Self::Leave { group } => {
                let users = [session.name().to_string()];
                change(console, session, group, &users, |user| GroupChange::Remove { user })
                    .await?;
                output::remark(&format!(
                    "you left {group}; its key is rotated when a member next writes in /{group}"
                ));
                Ok(())
            }
            Self::Members { group } => {
                let members = session.group_members(&user(group)?).await?;
                if console.global.json {
                    output::json(&members.iter().map(member_json).collect());
                } else {
                    members.iter().map(member_line).for_each(|line| output::line(&line));
                }
                Ok(())
            }
            Self::List => {
                let groups = session.groups().await?;
                if console.global.json {
                    output::json(&groups.iter().map(group_json).collect());
                } else {
                    groups.iter().map(group_line).for_each(|line| output::line(&line));
                }
                Ok(())
            }
        }
    }
}

/// Applies a membership change to each user and prints the resulting members.
async fn change(
    console: &Console,
    session: &Session,
    group: &str,
    users: &[String],
    change: impl Fn(UserName) -> GroupChange,
) -> Result<()> {
    let group = user(group)?;
    // Validate all names first, so that a typo changes nothing.
    let users = users.iter().map(|name| user(name)).collect::<Result<Vec<_>, _>>()?;
    let mut remaining = Vec::new();
    for user in users {
        for item in session.change_group(&group, &change(user.clone())).await? {
            let (path, listed) = (&item.path, item.group.as_ref().unwrap_or(&user));
            output::remark(&format!(
                "{user} still has access in {path}; an admin revokes it with `coffer unshare {path} {listed}`"
            ));
            let mut row = item_json(&item);
            row["user"] = user.as_str().into();
            remaining.push(row);
        }
    }
    let members = session.group_members(&group).await?;
    let list: Vec<Value> = members.iter().map(member_json).collect();
    let names: Vec<&str> = members.iter().map(|member| member.user.as_str()).collect();
    console.report_status(
        &json!({ "group": group.as_str(), "members": list, "remaining_access": remaining }),
        &format!("{group}: {}", names.join(", ")),
    );
    Ok(())
}

const fn role(is_admin: bool) -> &'static str {
    if is_admin { "admin" } else { "member" }
}

fn member_json(member: &GroupMember) -> Value {
    json!({
        "user": member.user.as_str(),
        "role": role(member.is_admin),
        "at_gateway": member.at_gateway,
    })
}

fn member_line(member: &GroupMember) -> String {
    let at_gateway = if member.at_gateway { ", keys held by a gateway" } else { "" };
    format!("{:<8} {}{at_gateway}", role(member.is_admin), member.user)
}

fn group_json(group: &GroupItem) -> Value {
    json!({ "group": group.name.as_str(), "role": role(group.is_admin) })
}

fn group_line(group: &GroupItem) -> String {
    format!("{:<8} {}", role(group.is_admin), group.name)
}
