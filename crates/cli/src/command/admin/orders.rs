//! Signed cluster-wide settings (orders): retention, purge hold, quotas, invites and suspensions.

use anyhow::{Context, Result};
use clap::Subcommand;
use coffer_client::ClientError;
use coffer_metadata_core::state::CORE_VERSION_SESSIONS;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::name::UserName;
use coffer_model::order::Decision;
use coffer_model::retention::RetentionRule;
use coffer_service::config::units;
use serde_json::json;

use crate::command::admin::{AdminArgs, Operator, show};
use crate::ui::args::Global;
use crate::ui::exit::ProposalPending;
use crate::ui::{output, sizes};

/// `coffer order`, the previous spelling of `cluster set`, `quota set` and `user`.
#[derive(Debug, Subcommand)]
pub(crate) enum OrderCommand {
    /// Same as `coffer cluster set retention`
    Retention(RetentionArgs),
    /// Same as `coffer cluster set purge-hold`
    PurgeHold(HoldArgs),
    /// Same as `coffer cluster set retention-rule`
    RetentionRule(RuleArgs),
    /// Same as `coffer quota set`
    Quota {
        /// The user [default: all users without an individual quota]
        #[arg(long)]
        user: Option<String>,
        /// The limit, such as 500M or 1.5G, or `none`
        bytes: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Same as `coffer cluster set registration`
    Registration(RegistrationArgs),
    /// Same as `coffer user suspend`
    Suspend(UserArgs),
    /// Same as `coffer user resume`
    Resume(UserArgs),
    /// Same as `coffer user invite`
    Invite(InviteArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RetentionArgs {
    /// The retention period, such as 30d, 2w, 12h or 0s
    #[arg(value_name = "DURATION")]
    time: String,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct HoldArgs {
    /// The hold, such as 24h, 3d or 0s
    #[arg(value_name = "DURATION")]
    time: String,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RuleArgs {
    /// What to keep, such as `daily:1y,weekly:forever`
    #[arg(required_unless_present = "unset")]
    rule: Option<RetentionRule>,
    /// Remove the rule, so that versions are kept as long as their file
    #[arg(long, conflicts_with = "rule")]
    unset: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RegistrationArgs {
    /// Who can register
    who: Registration,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UserArgs {
    /// The user name
    user: String,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InviteArgs {
    /// How long the invite is valid
    #[arg(long, default_value = "7d", value_name = "DURATION")]
    expires: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Who can register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Registration {
    /// Anyone can register
    Open,
    /// Registration requires an invite
    Invited,
}

pub(crate) async fn order(global: Global, command: OrderCommand) -> Result<()> {
    match command {
        OrderCommand::Retention(RetentionArgs { time, admin }) => {
            let ms = milliseconds(&time)?;
            let mut operator = Operator::new(&global, admin).await?;
            operator.order(Decision::Retention { ms }, None).await?;
            operator.report_status(&format!("retention set: deleted files are purged after {time}, as are versions that a rule does not keep"));
            Ok(())
        }
        OrderCommand::PurgeHold(HoldArgs { time, admin }) => {
            let ms = milliseconds(&time)?;
            let mut operator = Operator::new(&global, admin).await?;
            operator.order(Decision::PurgeHold { ms }, None).await?;
            operator.report_status(&format!(
                "purge hold set: purges and changed retention rules take effect after {time}"
            ));
            Ok(())
        }
        OrderCommand::RetentionRule(RuleArgs { rule, admin, .. }) => {
            let text = rule.as_ref().map_or_else(|| "not set".to_owned(), ToString::to_string);
            let mut operator = Operator::new(&global, admin).await?;
            operator.order(Decision::DefaultRule { rule }, None).await?;
            operator.report_status(&format!("default retention rule: {text}"));
            Ok(())
        }
        OrderCommand::Quota { user, bytes, admin } => {
            let limit = quota(&bytes)?;
            let mut operator = Operator::new(&global, admin).await?;
            let name = user.as_deref().map(str::parse::<UserName>).transpose()?;
            let home = match &name {
                Some(name) => Some(operator.cluster.look_up(name).await?.1),
                None => None,
            };
            operator.order(Decision::Quota { home, bytes: limit }, name.as_ref()).await?;
            let subject = user.as_deref().unwrap_or("users without an individual quota");
            operator.report_status(&format!("quota for {subject}: {bytes}"));
            Ok(())
        }
        OrderCommand::Registration(RegistrationArgs { who, admin }) => {
            let mut operator = Operator::new(&global, admin).await?;
            let open = who == Registration::Open;
            if operator.cluster.descriptor().open_registration != open {
                operator.change(|next| next.open_registration = open).await?;
            }
            let text = if open { "anyone can register" } else { "registration requires an invite" };
            operator.report_status(text);
            Ok(())
        }
        OrderCommand::Suspend(UserArgs { user, admin }) => {
            suspend(&global, &user, true, admin).await
        }
        OrderCommand::Resume(UserArgs { user, admin }) => {
            suspend(&global, &user, false, admin).await
        }
        OrderCommand::Invite(InviteArgs { expires, admin }) => {
            let ms = milliseconds(&expires)?;
            let mut operator = Operator::new(&global, admin).await?;
            let (secret, submitted) = invite(&mut operator, ms).await?;
            // Print the invite even if more signatures are needed: only this machine knows it.
            let is_created = match &submitted {
                Ok(()) => true,
                Err(error) => error.downcast_ref::<ProposalPending>().is_some(),
            };
            if is_created {
                show(&global, &json!({ "invite": secret }), &secret);
            }
            submitted
        }
    }
}

async fn suspend(global: &Global, user: &str, suspended: bool, admin: AdminArgs) -> Result<()> {
    let name: UserName = user.parse()?;
    let mut operator = Operator::new(global, admin).await?;
    let (principal, _) = operator.cluster.look_up(&name).await?;
    let is_upgraded = operator.cluster.refresh().await?.core_version >= CORE_VERSION_SESSIONS;
    operator.order(Decision::Suspend { principal, suspended }, Some(&name)).await?;
    operator.report_status(&if suspended {
        format!("{name} is suspended: all sessions are revoked and logins are blocked")
    } else {
        format!("{name} can log in again")
    });
    if suspended && !is_upgraded {
        output::remark(
            "warning: until all servers are upgraded, the user's publications stay visible, and anyone who has the \
             password may be able to change it",
        );
    }
    Ok(())
}

/// Creates an invite that is valid for `ms`. Returns its secret and the result of submitting the order.
pub(crate) async fn invite(operator: &mut Operator<'_>, ms: u64) -> Result<(String, Result<()>)> {
    let mut secret = [0; 24];
    getrandom::fill(&mut secret).context("cannot get random bytes from the operating system")?;
    let invite: Hash = payload_hash(&secret);
    let now = operator.cluster.refresh().await?.log_time;
    let submitted =
        operator.order(Decision::Invite { invite, expires: now.plus_ms(ms) }, None).await;
    Ok((hex::encode(secret), submitted))
}

pub(crate) fn milliseconds(text: &str) -> Result<u64> {
    let duration =
        units::duration(text).map_err(|error| ClientError::Invalid { what: error.to_string() })?;
    Ok(u64::try_from(duration.as_millis())?)
}

fn quota(text: &str) -> Result<Option<u64>> {
    if text == "none" {
        return Ok(None);
    }
    let bytes = sizes::bytes(text);
    bytes
        .map(Some)
        .with_context(|| format!("cannot set the quota to '{text}' (use a size or `none`)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_and_quotas() {
        assert_eq!(milliseconds("30d").ok(), Some(30 * 86_400_000));
        assert_eq!(milliseconds("2w").ok(), Some(14 * 86_400_000));
        assert_eq!(milliseconds("0s").ok(), Some(0));
        for invalid in ["", "d", "3", "3x", "-1d", "99999999999999999999d", "1é"] {
            assert!(milliseconds(invalid).is_err(), "{invalid}");
        }
        assert_eq!(quota("none").ok(), Some(None));
        assert_eq!(quota("1.5G").ok(), Some(Some(3 << 29)));
        assert_eq!(quota("0").ok(), Some(Some(0)));
        assert_eq!(quota("5G").ok(), Some(Some(5 << 30)));
        for invalid in ["", "G", "5GG", "-1", "99999999999999T"] {
            assert!(quota(invalid).is_err(), "{invalid}");
        }
    }
}
