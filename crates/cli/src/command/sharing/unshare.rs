//! `coffer unshare`

use anyhow::Result;
use coffer_client::{AccessChange, ClientError};
use serde_json::json;

use crate::context::Console;
use crate::ui::output;
use crate::ui::path::{path, user};

/// Explains what a revocation cannot undo.
pub(crate) const REVOCATION_LIMIT: &str = "later writes use new keys; downloaded copies and the keys of earlier content cannot be revoked";

#[derive(Debug, clap::Args)]
pub(crate) struct Unshare {
    /// The shared remote path
    path: String,
    /// The user or group to remove
    user: String,
}

impl Unshare {
    pub(crate) async fn run(self, console: &Console) -> Result<()> {
        let unshare = async |session: &coffer_client::Session| {
            let (path, user) = (path(&self.path)?, user(&self.user)?);
            let changed =
                session.change_access(&path, &AccessChange::Revoke { user: user.clone() }).await?;
            if changed.is_orphaned {
                output::remark(&format!(
                    "{path} has no admin left; `coffer share --keep {path} {user}` undoes this until its key is rotated"
                ));
            }
            let list = match session.access(&path).await {
                // The user has revoked their own access.
                Err(ClientError::Denied { .. }) => Vec::new(),
                list => list?,
            };
            let mut remaining = list.iter().find(|grant| grant.user == user).cloned();
            for group in list.iter().filter(|grant| grant.is_group) {
                let members = session.group_members(&group.user).await?;
                if members.iter().any(|member| member.user == user) {
                    output::remark(&format!(
                        "{user} still has access through the group {}",
                        group.user
                    ));
                    remaining.get_or_insert_with(|| group.clone());
                }
            }
            let still_has_access = remaining.is_some();
            let descendants = session.shared_with(&user).await?;
            let descendants =
                descendants.iter().filter(|item| path.contains(&item.path) && item.path != path);
            for item in descendants {
                output::remark(&format!("{user} still has direct access to {}", item.path));
            }
            let through = remaining.and_then(|grant| grant.through).map(|path| path.to_string());
            let value =
                json!({ "path": path.exact(), "user": user.as_str(), "still_through": through });
            console.report_status(&value, &format!("{path}: removed {user} from the access list"));
            if let Some(through) = through {
                output::remark(&format!("{user} still has access inherited from {through}"));
            } else if !still_has_access {
                output::remark(REVOCATION_LIMIT);
            }
            Ok(())
        };
        console.in_session(unshare).await
    }
}
