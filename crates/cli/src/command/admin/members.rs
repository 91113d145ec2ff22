//! `coffer member`: lists, adds, replaces, removes and restores metadata members.

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use coffer_model::descriptor::Member;
use coffer_model::id::MemberId;
use coffer_proto::v1::GetStatusResponse;

use crate::command::admin::accept::{AcceptArgs, accept};
use crate::command::admin::nodes::find_waiting;
use crate::command::admin::{AdminArgs, Operator, public_key_of};
use crate::context::Console;
use crate::provision::bootstrap::Role;
use crate::provision::machines::address;
use crate::ui::args::Global;

/// `coffer member`
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List metadata members and their state
    #[command(visible_alias = "ls")]
    List,
    /// Add a metadata member
    Add {
        #[command(flatten)]
        admin: AdminArgs,
        #[command(flatten)]
        new: NewMember,
    },
    /// Replace a metadata member whose volume is lost
    Replace {
        /// The lost member's ID or ID prefix; with --dir, also its machine or `coffer dev` name
        member: String,
        #[command(flatten)]
        admin: AdminArgs,
        #[command(flatten)]
        new: NewMember,
    },
    /// Update the address of a metadata member
    ///
    /// The listen address is set in the member's own configuration. If so many members have moved that no leader
    /// can be elected, first set `moved` in the configuration of every server.
    Set {
        /// The member's ID or ID prefix; with --dir, also its machine name
        member: String,
        #[command(flatten)]
        admin: AdminArgs,
        /// The address at which other servers reach it, as host:port
        #[arg(long, value_parser = address)]
        address: String,
    },
    /// Remove a metadata member
    Remove {
        /// The member's ID or ID prefix; with --dir, also its machine or `coffer dev` name
        member: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Prepare a member that continues alone after the majority is lost
    ///
    /// With --from, restores a backup to an empty volume, or over an earlier restore that was not accepted. Without it, uses the volume of a surviving member, which
    /// must be stopped. Then start the member, and run `coffer member accept` with the code that is printed.
    #[cfg(feature = "server")]
    Restore(crate::command::backup::restore::RestoreArgs),
    /// Let the cluster continue from a restored member
    ///
    /// Changes after the restored state are lost permanently, all other members are removed, and all sessions end. Members
    /// that still run elsewhere stop when the restored cluster reaches them, so never accept a restore as a test. Nothing
    /// is purged until you run `coffer cluster set retention`.
    Accept(AcceptArgs),
    /// Make an unchecked member trust its state without a comparison
    ///
    /// A member that has installed a snapshot confirms no answers until its state matches that of a third member. If no
    /// such member is left, run this where the member's volume is mounted. The member may be running.
    #[cfg(feature = "server")]
    TrustState {
        /// The member's data directory
        dir: std::path::PathBuf,
    },
}

/// A member whose volume is prepared; in a `coffer dev` cluster it is made.
#[derive(Debug, Args)]
pub(crate) struct NewMember {
    /// A waiting member's host name or ID; with --dir, a machine from `coffer cluster add-machine --member`
    #[arg(value_name = "NAME")]
    machine: Option<String>,
    /// The new member's ID (16 hexadecimal digits)
    #[arg(
        long,
        value_name = "ID",
        requires_all = ["public_key", "address"],
        conflicts_with = "machine"
    )]
    id: Option<MemberId>,
    /// The new member's public key (64 hexadecimal digits)
    #[arg(long, value_name = "KEY", requires = "id")]
    public_key: Option<String>,
    /// The address at which other servers reach it
    #[arg(long, value_name = "HOST:PORT", requires = "id", value_parser = address)]
    address: Option<String>,
}

async fn set(global: &Global, admin: AdminArgs, member: &str, address: String) -> Result<()> {
    let mut operator = Operator::new(global, admin).await?;
    ensure!(
        operator.dir.is_none(),
        "the member addresses of a `coffer dev` cluster cannot be changed"
    );
    let id = operator.member(member)?;
    let message = format!("member {id} now has address {address}");
    operator
        .change(|next| {
            if let Some(member) = next.members.iter_mut().find(|member| member.id == id) {
                member.address = address;
            }
        })
        .await?;
    operator.report_status(&message);
    Ok(())
}

#[cfg(feature = "server")]
fn trust_state(console: &Console, dir: std::path::PathBuf) -> Result<()> {
    let was_unchecked = coffer_metadata_raft::trust_state(&dir).map_err(|why| {
        coffer_client::ClientError::Local {
            doing: "use the member volume",
            path: dir,
            why: why.into(),
        }
    })?;
    let text = if was_unchecked {
        "the member now trusts its state"
    } else {
        "the member was not unchecked"
    };
    console.report_status(&serde_json::json!({ "was_unchecked": was_unchecked }), text);
    Ok(())
}

pub(crate) async fn member(global: Global, command: MemberCommand) -> Result<()> {
    let (admin, lost, new) = match command {
        MemberCommand::List => return Console { global }.member_list().await,
        #[cfg(feature = "server")]
        MemberCommand::TrustState { dir } => return trust_state(&Console { global }, dir),
        #[cfg(feature = "server")]
        MemberCommand::Restore(args) => return args.run(&Console { global }).await,
        MemberCommand::Accept(args) => return accept(&global, args).await,
        MemberCommand::Set { member, admin, address } => {
            return set(&global, admin, &member, address).await;
        }
        MemberCommand::Add { admin, new } => (admin, None, Some(new)),
        MemberCommand::Replace { member, admin, new } => (admin, Some(member), Some(new)),
        MemberCommand::Remove { member, admin } => (admin, Some(member), None),
    };
    let mut operator = Operator::new(&global, admin).await?;
    let lost = lost.map(|member| operator.member(&member)).transpose()?;
    let new = match new {
        None => None,
        Some(NewMember { machine: Some(name), .. }) if operator.machines.is_none() => {
            let waiting =
                find_waiting(operator.cluster.waiting_servers().await?.members, &name, "member")?;
            let key = public_key_of(&waiting.public_key)?;
            operator
                .report_status(&format!("adding {} with the public key {key}", waiting.address));
            Some(Member { id: waiting.id.parse()?, key, address: waiting.address })
        }
        Some(NewMember { machine: Some(machine), .. }) => {
            let created = operator.added(&machine)?.member.with_context(|| {
                format!("{machine} has no metadata member; prepare a machine with `coffer cluster add-machine --member`")
            })?;
            let key = public_key_of(&created.public_key)?;
            Some(Member { id: created.id.parse()?, key, address: created.address })
        }
        Some(NewMember { id: Some(id), public_key: Some(key), address: Some(address), .. }) => {
            Some(Member { id, key: public_key_of(&key)?, address })
        }
        Some(_) => {
            let created = operator.create_server(Role::Metadata)?;
            let address = created.process.address.to_string();
            Some(Member { id: created.process.id.parse()?, key: created.key, address })
        }
    };
    if lost.is_none() {
        // Wait until a majority votes: two members added at once to a group of one would deadlock, and older releases
        // do not reject that.
        let has_enough_voters = |status: &GetStatusResponse| {
            2 * status.members.iter().filter(|it| it.voter).count() > status.members.len()
        };
        ensure!(
            has_enough_voters(&operator.wait_until(has_enough_voters).await?),
            "too few members vote yet; wait until `coffer member list` shows no learner, and try again"
        );
    }
    let id = new.as_ref().map(|member| member.id);
    operator
        .change(|next| {
            next.members.retain(|member| Some(member.id) != lost);
            next.members.extend(new);
        })
        .await?;
    if let Some(lost) = lost {
        operator.report_status(&format!("member {lost} removed"));
    }
    if let Some(id) = id {
        operator.report_status(&format!(
            "member {id} added; it votes once it has caught up (see `coffer status`)"
        ));
    }
    Ok(())
}
