//! The commands that need the server roles. A client-only build has none of them.

use anyhow::Result;
use clap::Subcommand;

use crate::bench::{self, BenchArgs};
use crate::command::admin::secrets::{self, ClusterSecretsArgs};
use crate::command::backup::BackupArgs;
use crate::context::Console;
use crate::provision::bootstrap::Role;
use crate::server::dev::{self, DevArgs};
use crate::server::roles::{self, AuthorityArgs, RoleArgs};
use crate::ui::args::Global;

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// Back up a running cluster
    ///
    /// Writes the metadata to DEST, encrypted to a key that no server has. Later runs add only what has changed.
    /// Run it where a metadata member's configuration is. To restore, see `coffer cluster restore`.
    Backup(Box<BackupArgs>),
    /// Benchmark a temporary cluster on this machine
    Bench(BenchArgs),
    /// Run a local cluster for development and testing
    Dev(DevArgs),
    /// Generate the secrets for a self-bootstrapping cluster
    ///
    /// In Kubernetes, this runs in a pod before the cluster is installed. Existing secrets are never changed.
    ClusterSecrets(ClusterSecretsArgs),
    /// Run the certificate and bootstrap authority
    Authority(AuthorityArgs),
    /// Run a metadata member
    Metadata(RoleArgs),
    /// Run a storage node
    Storage(RoleArgs),
    /// Run a gateway
    Gateway(RoleArgs),
}

impl ServerCommand {
    pub(super) async fn run(self, global: Global) -> Result<()> {
        match self {
            Self::Backup(args) => args.run(&Console { global }).await,
            Self::Bench(args) => bench::run(args, global.path.into(), global.json).await,
            Self::Dev(args) => dev::run(args, &global.session).await,
            Self::ClusterSecrets(args) => secrets::cluster_secrets(&global, args).await,
            Self::Authority(args) => roles::authority(args).await,
            Self::Metadata(args) => roles::run(Role::Metadata, args).await,
            Self::Storage(args) => roles::run(Role::Storage, args).await,
            Self::Gateway(args) => roles::run(Role::Gateway, args).await,
        }
    }

    /// Whether the command runs or benchmarks servers.
    pub(crate) const fn is_server(&self) -> bool {
        !matches!(self, Self::ClusterSecrets(_))
    }
}
