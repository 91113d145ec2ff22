//! Entry points of the server roles: read the configuration, set up the process and run until shutdown.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coffer_authority::{EnrolConfig, EnrolError};
use coffer_model::enrolment::Applicant;
use coffer_service::observe::telemetry::{self, LogFormat, Otlp};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::identity::ProcessIdentity;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use super::admission;
use crate::provision::bootstrap::Role;
use crate::ui::logging::LogArgs;

/// Environment variable with the parent's PID. If set, the server exits when that parent does.
pub(crate) const DIE_WITH_PARENT: &str = "COFFER_DIE_WITH_PARENT";

/// Arguments of every server role.
#[derive(Debug, clap::Args)]
pub(crate) struct RoleArgs {
    /// The configuration file; environment variables override its values
    #[arg(long)]
    config: Option<PathBuf>,
    /// Enrol with the authority configured in this file to obtain certificates and join the cluster; waits for the
    /// authority on first start
    #[arg(long, value_name = "FILE")]
    enrol: Option<PathBuf>,
    #[command(flatten)]
    output: LogOutput,
}

/// Arguments of the authority.
#[derive(Debug, clap::Args)]
pub(crate) struct AuthorityArgs {
    /// The configuration file; environment variables override its values
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    output: LogOutput,
}

/// How and what is logged.
#[derive(Debug, clap::Args)]
pub(crate) struct LogOutput {
    /// Write logs as JSON lines
    #[arg(long)]
    log_json: bool,
    #[command(flatten)]
    pub(crate) logging: LogArgs,
}

impl LogOutput {
    pub(crate) const fn format(&self) -> LogFormat {
        if self.log_json { LogFormat::Json } else { LogFormat::Text }
    }
}

/// A server whose configuration has been read.
#[derive(Debug)]
pub(crate) enum Server {
    Metadata(coffer_metadata_raft::Config),
    Storage(coffer_storage_node::Config),
    Gateway(coffer_gateway::Config),
}

impl Server {
    /// Reads the configuration of a server from its file and the environment.
    pub(crate) fn read(role: Role, file: Option<&Path>) -> Result<Self> {
        Ok(match role {
            Role::Metadata => Self::Metadata(coffer_metadata_raft::read_config(file)?),
            Role::Storage => Self::Storage(coffer_storage_node::read_config(file)?),
            Role::Gateway => Self::Gateway(coffer_gateway::read_config(file)?),
        })
    }

    /// The OTLP export settings: collector, role and instance ID.
    pub(crate) fn otlp(&self, logging: &LogArgs) -> Option<Otlp> {
        let (role, volume) = match self {
            Self::Metadata(config) => (coffer_metadata_raft::ROLE, Some(&config.data_dir)),
            Self::Storage(config) => (coffer_storage_node::ROLE, Some(&config.data_dir)),
            Self::Gateway(_) => (coffer_gateway::ROLE, None),
        };
        let instance = volume.and_then(|volume| ProcessIdentity::recorded(volume));
        logging.collector().map(|endpoint| Otlp { endpoint: endpoint.to_owned(), role, instance })
    }

    /// The server's enrolment role, identity directory and health address.
    fn enrolment_params(&self, enrol: &EnrolConfig) -> (Applicant, PathBuf, Option<SocketAddr>) {
        match self {
            Self::Metadata(config) => {
                (Applicant::Member, config.data_dir.clone(), config.health_listen)
            }
            Self::Storage(config) => {
                (Applicant::Node, config.data_dir.clone(), config.health_listen)
            }
            // A gateway has no volume.
            Self::Gateway(config) => {
                (Applicant::Gateway, enrol.dir.join("gateway"), config.health_listen)
            }
        }
    }

    pub(crate) async fn run(self, shutdown: Shutdown) -> Result<()> {
        match self {
            Self::Metadata(config) => coffer_metadata_raft::run(config, shutdown).await?,
            Self::Storage(config) => coffer_storage_node::run(config, shutdown).await?,
            Self::Gateway(config) => coffer_gateway::run(config, shutdown).await?,
        }
        Ok(())
    }
}

/// Runs one server as this process, until SIGTERM or SIGINT.
pub(crate) async fn run(role: Role, args: RoleArgs) -> Result<()> {
    exit_with_parent()?;
    let shutdown = Shutdown::new();
    shutdown.listen_for_signals().context("cannot listen for signals")?;
    shutdown.ignore_sighup().context("cannot listen for signals")?;
    let server = Server::read(role, args.config.as_deref())?;
    let enrol = args.enrol.as_deref().map(coffer_authority::read_enrol_config).transpose()?;
    let logging = &args.output.logging;
    let telemetry =
        telemetry::init(args.output.format(), &logging.log, server.otlp(logging).as_ref())?;
    logging.warn_of_ignored_collector();
    let result = match enrol {
        Some(enrol) => run_enrolled(server, &enrol, shutdown).await,
        None => server.run(shutdown).await,
    };
    telemetry.stop().await;
    result
}

/// Runs a server that gets its certificates and its cluster's records from the authority.
async fn run_enrolled(mut server: Server, enrol: &EnrolConfig, shutdown: Shutdown) -> Result<()> {
    let (applicant, volume, health) = server.enrolment_params(enrol);
    let enrolled = coffer_authority::enrol(enrol, applicant, &volume, health, &shutdown).await;
    let is_founder = match enrolled {
        Ok(enrolled) => enrolled.is_founder,
        Err(EnrolError::Stopped) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    if let Server::Metadata(config) = &mut server {
        config.bootstrap = is_founder;
    }
    server.run(shutdown).await
}

/// Runs the authority as this process, until SIGTERM or SIGINT.
pub(crate) async fn authority(args: AuthorityArgs) -> Result<()> {
    exit_with_parent()?;
    let shutdown = Shutdown::new();
    shutdown.listen_for_signals().context("cannot listen for signals")?;
    shutdown.ignore_sighup().context("cannot listen for signals")?;
    let config = coffer_authority::read_config(args.config.as_deref())?;
    let logging = &args.output.logging;
    let otlp = logging.collector().map(|endpoint| Otlp {
        endpoint: endpoint.to_owned(),
        role: coffer_authority::ROLE,
        instance: ProcessIdentity::recorded(&config.data_dir),
    });
    let telemetry = telemetry::init(args.output.format(), &logging.log, otlp.as_ref())?;
    logging.warn_of_ignored_collector();
    let result = tokio::select! {
        result = coffer_authority::run(config.clone(), shutdown) => result,
        never = admission::admit_nodes(&config) => match never {},
    };
    telemetry.stop().await;
    Ok(result?)
}

fn exit_with_parent() -> Result<()> {
    let Ok(parent) = std::env::var(DIE_WITH_PARENT) else { return Ok(()) };
    set_parent_process_death_signal(Some(Signal::TERM))
        .context("cannot set the parent death signal")?;
    // The parent may have exited before the death signal was set.
    let current_parent = getppid().map(Pid::as_raw_nonzero).map(|pid| pid.to_string());
    if current_parent.as_deref() != Some(parent.as_str()) {
        anyhow::bail!("the parent process {parent} has exited");
    }
    Ok(())
}
