//! `coffer cluster`: creating and restoring a cluster, and its settings.

use clap::Subcommand;

use crate::command::Command;
use crate::command::admin::OrderCommand;
use crate::command::admin::join::{JoinCommand, PolicyArgs};
use crate::command::admin::orders::{HoldArgs, RegistrationArgs, RetentionArgs, RuleArgs};
use crate::provision::machines::{AddMachineArgs, InitArgs, RenewArgs};

/// `coffer cluster`
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Generate the keys and configuration for a new cluster of several machines
    Init(InitArgs),
    /// Issue new certificates, valid for one year, for all machines
    ///
    /// The certificates are written to the `certificates` subdirectory of --dir and use the machines' existing keys.
    /// Copy them to each machine; the servers reload them within seconds.
    RenewCerts(RenewArgs),
    /// Generate the directory for an additional machine, with a storage node and a gateway
    ///
    /// Copy the directory to the machine, start its servers, then run `coffer node add`.
    AddMachine(AddMachineArgs),
    /// Rebuild a lost cluster on new machines, from a backup
    ///
    /// Shows what will be restored and lost, and asks for confirmation. It then prepares a directory for each
    /// machine, waits until you have copied them and started the servers, and completes the restore. If it is
    /// interrupted, repeat the command to resume.
    ///
    /// Members of the old cluster stop when the restored one reaches them, so never use this as a test. To rehearse, run
    /// `coffer backup verify --dir`.
    #[cfg(feature = "server")]
    Restore(Box<crate::command::admin::restore::RestoreArgs>),
    /// Change a cluster-wide setting
    #[command(subcommand)]
    Set(Setting),
    /// Show or set the policy for replacing lost servers automatically
    ///
    /// With a policy, a storage node or metadata member that has an empty volume and the join token replaces one that
    /// has been unreachable for long enough, if a majority of the members agrees. Without options, shows the policy.
    AutoReplace(PolicyArgs),
}

/// `coffer cluster set`
#[derive(Debug, Subcommand)]
pub(crate) enum Setting {
    /// Set how long deleted files can be restored
    Retention(RetentionArgs),
    /// Set how long a user's purge or changed retention rule waits and can be cancelled
    PurgeHold(HoldArgs),
    /// Set the retention rule for directories that have none
    ///
    /// It applies to all homes, and takes effect after the purge hold. `coffer retention set --help` describes rules.
    RetentionRule(RuleArgs),
    /// Set whether registration requires an invite
    Registration(RegistrationArgs),
}

impl From<ClusterCommand> for Command {
    fn from(command: ClusterCommand) -> Self {
        match command {
            ClusterCommand::Init(args) => Self::Found(args.into()),
            ClusterCommand::RenewCerts(args) => Self::Found(args.into()),
            ClusterCommand::AddMachine(args) => Self::Found(args.into()),
            #[cfg(feature = "server")]
            command @ ClusterCommand::Restore(_) => Self::Cluster(command),
            ClusterCommand::Set(Setting::Retention(args)) => {
                Self::Order(OrderCommand::Retention(args))
            }
            ClusterCommand::Set(Setting::PurgeHold(args)) => {
                Self::Order(OrderCommand::PurgeHold(args))
            }
            ClusterCommand::Set(Setting::RetentionRule(args)) => {
                Self::Order(OrderCommand::RetentionRule(args))
            }
            ClusterCommand::Set(Setting::Registration(args)) => {
                Self::Order(OrderCommand::Registration(args))
            }
            ClusterCommand::AutoReplace(args) => Self::Join(JoinCommand::Policy(args)),
        }
    }
}
