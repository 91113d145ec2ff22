//! Cluster credentials for a backup process, taken from a metadata member's configuration.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use clap::Args;
use coffer_backup::Access;
use coffer_login::BackupSecret;
use coffer_metadata_raft::{known_descriptor, read_config};
use coffer_model::enrolment::Applicant;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::process_id::process_of_certificate;
use coffer_service::tls::{ClientAuth, LiveTls, RELOAD_EVERY, read_certificates};

/// How the cluster is reached.
#[derive(Debug, Args)]
pub(crate) struct AccessArgs {
    /// A metadata member's configuration file, for its certificate and login secret
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Obtain a certificate from the authority configured in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) enrol: Option<PathBuf>,
}

impl AccessArgs {
    /// Loads the credentials for the cluster, enrolling first if configured. Serves liveness on `health` while it
    /// waits.
    pub(crate) async fn open(
        &self,
        health: Option<SocketAddr>,
        shutdown: &Shutdown,
    ) -> Result<Access> {
        let config = member_config(self.config.as_deref())?;
        let secret = Arc::new(BackupSecret::read(&config.opaque_setup)?);
        if let Some(file) = &self.enrol {
            // Enrol as a gateway, the least privileged role for which the authority issues certificates.
            let enrol = coffer_authority::read_enrol_config(file)?;
            coffer_authority::enrol(
                &enrol,
                Applicant::Gateway,
                &enrol.dir.join("gateway"),
                health,
                shutdown,
            )
            .await?;
        }
        let (cluster, descriptor) = known_descriptor(&config)?;
        let tls = LiveTls::load(config.tls.clone(), ClientAuth::Required)?;
        let process = process_of_certificate(&read_certificates(&config.tls.certificate)?)
            .with_context(|| {
                format!(
                    "{} is not the certificate of a Coffer server",
                    config.tls.certificate.display()
                )
            })?;
        shutdown.spawn("certificates", Arc::clone(&tls).watch(RELOAD_EVERY, shutdown.token()));
        let (moved, restored_member) = (config.moved, config.restored_member);
        Ok(Access { cluster, descriptor, moved, restored_member, tls, process, secret })
    }
}

pub(crate) fn member_config(file: Option<&Path>) -> Result<coffer_metadata_raft::Config> {
    let hint = "cannot read a metadata member's configuration; pass it with --config";
    match (read_config(file), file) {
        (Err(error), None) => Err(error).context(hint),
        (config, _) => Ok(config?),
    }
}
