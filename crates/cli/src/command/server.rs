//! The commands that need the server roles. A client-only build has none of them.

use anyhow::Result;
use clap::Subcommand;

use crate::bench::{self, BenchArgs};
use crate::command::admin::secrets::{self, ClusterSecretsArgs};
use crate::provision::bootstrap::Role;
use crate::server::dev::{self, DevArgs};
use crate::server::roles::{self, AuthorityArgs, RoleArgs};
use crate::ui::args::Global;

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// Measure a cluster of processes on this machine, beside what the machine could do at best
    Bench(BenchArgs),
    /// Run a whole cluster on this machine
    Dev(DevArgs),
    /// Make the secrets of a new cluster that founds itself, where there are none
    ///
    /// In Kubernetes it runs in a pod, before a cluster is installed. What is there is never changed.
    ClusterSecrets(ClusterSecretsArgs),
    /// Server role: the authority, which issues certificates and founds the cluster
    Authority(AuthorityArgs),
    /// Server role: a metadata member
    Metadata(RoleArgs),
    /// Server role: a storage node
    Storage(RoleArgs),
    /// Server role: a gateway
    Gateway(RoleArgs),
}

impl ServerCommand {
    pub(super) async fn run(self, global: Global) -> Result<()> {
        match self {
            Self::Bench(args) => bench::run(args, global.path.into(), global.json).await,
            Self::Dev(args) => dev::run(args).await,
            Self::ClusterSecrets(args) => secrets::cluster_secrets(&global, args).await,
            Self::Authority(args) => roles::authority(args).await,
            Self::Metadata(args) => roles::run(Role::Metadata, args).await,
            Self::Storage(args) => roles::run(Role::Storage, args).await,
            Self::Gateway(args) => roles::run(Role::Gateway, args).await,
        }
    }

    /// Whether it serves others until it is stopped, or measures such servers.
    pub(crate) const fn is_server(&self) -> bool {
        !matches!(self, Self::ClusterSecrets(_))
    }
}
