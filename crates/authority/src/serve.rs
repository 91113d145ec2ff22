//! The authority's gRPC server: verifies enrolment requests and issues certificates.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_join::token::{JoinToken, TokenError};
use coffer_model::descriptor::ReplacementPolicy;
use coffer_model::encoding::decode;
use coffer_model::enrolment::{
    Applicant, NAMES_MAX, NO_CLUSTER, STATEMENT_BYTES_MAX, STATEMENT_VERSION, Statement,
};
use coffer_model::signing::{Domain, PublicKey, Signature, Signer};
use coffer_proto::internal as pb;
use coffer_proto::internal::authority_service_server::{AuthorityService, AuthorityServiceServer};
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::grpc::channel::host_of;
use coffer_service::grpc::server::{GrpcServer, ServerLimits, ServerStats};
use coffer_service::grpc::status::{Reason, status, status_with_retry};
use coffer_service::grpc::watch::{Observer, ObserverError, ObserverOptions};
use coffer_service::observe::audit::note;
use coffer_service::process::health::Health;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::process::status::StatusMonitor;
use coffer_service::tls::ca::{BuiltinCa, CaError};
use coffer_service::tls::identity::{IdentityError, ProcessIdentity};
use coffer_service::tls::process_id::ProcessId;
use coffer_service::tls::{
    ClientAuth, LiveTls, RELOAD_EVERY, TlsError, TlsFiles, read_certificates,
};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};
use tower::Layer;

use crate::bootstrap::{Bootstrap, BootstrapError, Plan};
use crate::config::{Config, TLS_DIR};
use crate::{ADMINISTRATOR, ROLE};

/// How long requests in flight may take at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Refresh interval of the certificate and volume metrics.
const PROCESS_METRICS_INTERVAL: Duration = Duration::from_secs(10);
/// Renewal interval of the authority's own certificate.
const OWN_RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum size of a descriptor or layout in a request.
const RECORD_BYTES_MAX: usize = 2 << 20;
/// Retry hint sent with an internal error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the CA certificate or key")]
    Authority(#[from] CaError),
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    #[error("cannot use the join token")]
    JoinToken(#[from] TokenError),
    #[error("cannot use the authority's volume")]
    Volume(#[source] IdentityError),
    #[error(
        "cannot bootstrap the cluster without an administrator key: create one with `coffer admin key` and \
         set `administrator` to its directory ({})",
        path.display()
    )]
    Administrator {
        path: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("cannot use the cluster's records")]
    Bootstrap(#[from] BootstrapError),
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot listen on {address}")]
    Listen {
        address: std::net::SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(transparent)]
    Observer(#[from] ObserverError),
    #[error("the server failed")]
    Serve(#[source] tonic::transport::Error),
}

pub async fn run(config: Config, shutdown: Shutdown) -> Result<(), Error> {
    let identity =
        ProcessIdentity::load_or_create(&config.data_dir, ROLE, None).map_err(Error::Volume)?;
    let token = JoinToken::read(&config.join_token_file)?;
    let plan = Plan {
        members: config.members.clone(),
        nodes: config.nodes.clone(),
        open_registration: config.open_registration,
        replacement: config.replace_after.map(|after| ReplacementPolicy {
            silent_ms_min: u64::try_from(after.as_millis()).unwrap_or(u64::MAX),
            join_token: token.hash(),
        }),
    };
    let bootstrap = Bootstrap::open(&config.data_dir, plan)?;
    if bootstrap.records().is_none() {
        // Fail at startup, rather than when the servers are already waiting.
        administrator(&config)?;
    }
    for (key, instead) in bootstrap.ignored_settings() {
        tracing::info!(
            key,
            instead,
            "this setting applies only at bootstrap; the new value is ignored"
        );
    }
    let own_certificate =
        OwnCertificate { peer: identity.process_id().clone(), config: config.clone() };
    let files = own_certificate.issue()?;
    let tls = LiveTls::load(files, ClientAuth::None)?;
    let listener = TcpListener::bind(config.listen)
        .await
        .map_err(|source| Error::Listen { address: config.listen, source })?;
    let observer = Observer::start(ObserverOptions {
        methods: coffer_proto::methods(),
        reasons: Reason::COUNTED,
        audit_log: config.audit_log.as_deref(),
        ..ObserverOptions::new(ROLE)
    })?;
    let health = Health::new().await.with_metrics(observer.metrics());
    if let Some(address) = config.health_listen {
        let served = health.spawn_plain(address, &shutdown).await;
        served.map_err(|source| Error::Listen { address, source })?;
    }
    shutdown.spawn("reload certificates", Arc::clone(&tls).watch(RELOAD_EVERY, shutdown.token()));
    let (metrics, volume) = (observer.metrics(), Some(config.data_dir.clone()));
    let process = StatusMonitor::new(&metrics, Arc::clone(&tls), volume);
    let process = Arc::new(process.map_err(ObserverError::Metrics)?);
    shutdown.spawn(
        "look at certificate and volume",
        process.watch(PROCESS_METRICS_INTERVAL, shutdown.token()),
    );
    let stats = ServerStats::shown_in(&metrics).map_err(ObserverError::Metrics)?;
    shutdown.spawn("renew the own certificate", own_certificate.renew(shutdown.clone()));
    match bootstrap.records() {
        Some(records) => {
            tracing::info!(address = %config.listen, cluster = %records.cluster, "authority serving");
        }
        None => tracing::info!(
            address = %config.listen,
            members = ?config.members,
            nodes = ?config.nodes,
            "authority serving; the cluster is founded when all of these have applied"
        ),
    }
    let enrolment = EnrolmentService(Arc::new(Inner {
        token: token.public_key(),
        founding: Mutex::new(bootstrap),
        config,
    }));
    let service = AuthorityServiceServer::new(enrolment)
        .max_decoding_message_size(STATEMENT_BYTES_MAX + 2 * RECORD_BYTES_MAX)
        .max_encoding_message_size(4 * RECORD_BYTES_MAX);
    let routes = Routes::new(health.service()).add_service(service);
    health.set_serving().await;
    let limits = ServerLimits { drain_timeout: DRAIN_TIMEOUT, ..ServerLimits::standard() };
    GrpcServer::new(tls, limits)
        .with_stats(stats)
        .serve(listener, observer.layer(routes), shutdown.token())
        .await
        .map_err(Error::Serve)?;
    if let Err(error) = shutdown.drain(DRAIN_TIMEOUT).await {
        tracing::warn!(%error, "some tasks did not stop before the shutdown timeout");
    }
    Ok(())
}

fn administrator(config: &Config) -> Result<impl Signer, Error> {
    let path = config.administrator.clone().unwrap_or_else(|| PathBuf::from(ADMINISTRATOR));
    ProcessIdentity::read_key(&path, ADMINISTRATOR)
        .map_err(|source| Error::Administrator { path, source })
}

/// Issues and renews the authority's own certificate.
struct OwnCertificate {
    peer: ProcessId,
    config: Config,
}

impl OwnCertificate {
    fn issue(&self) -> Result<TlsFiles, Error> {
        let names: Vec<&str> = self.config.names.iter().map(String::as_str).collect();
        let issued =
            BuiltinCa::read(&self.config.issuer, &self.config.key)?.issue(&names, &self.peer)?;
        let (dir, files) = (self.config.data_dir.join(TLS_DIR), self.config.own_tls_files());
        let failed = |path: &PathBuf| {
            let path = path.clone();
            move |source| Error::Write { path, source }
        };
        create_private_dir(&dir).map_err(failed(&dir))?;
        let trusted = std::fs::read(&self.config.ca)
            .map_err(|source| Error::Read { path: self.config.ca.clone(), source })?;
        let chain =
            issued.certificate_pem + &intermediate_chain(&self.config.issuer, &self.config.ca)?;
        write_atomically(&files.key, issued.key_pem.as_bytes(), PRIVATE_FILE)
            .map_err(failed(&files.key))?;
        write_atomically(&files.certificate, chain.as_bytes(), PRIVATE_FILE)
            .map_err(failed(&files.certificate))?;
        write_atomically(&files.ca, &trusted, PRIVATE_FILE).map_err(failed(&files.ca))?;
        Ok(files)
    }

    async fn renew(self, shutdown: Shutdown) {
        let interval = OWN_RENEWAL_INTERVAL.min(self.config.certificate_life / 2);
        let certificate = Arc::new(self);
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(interval) => {}
            }
            let certificate = Arc::clone(&certificate);
            match tokio::task::spawn_blocking(move || certificate.issue()).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot renew the authority's own certificate");
                }
                Err(_) => return,
            }
        }
    }
}

/// The intermediate certificates (PEM) to append to an issued certificate; empty if the issuer is itself trusted.
fn intermediate_chain(issuer: &Path, trusted: &Path) -> Result<String, Error> {
    let issuers = read_certificates(issuer)?;
    let trusted = read_certificates(trusted)?;
    if issuers.first().is_some_and(|issuer| trusted.contains(issuer)) {
        return Ok(String::new());
    }
    std::fs::read_to_string(issuer)
        .map_err(|source| Error::Read { path: issuer.to_owned(), source })
}

struct Inner {
    config: Config,
    token: PublicKey,
    founding: Mutex<Bootstrap>,
}

struct EnrolmentService(Arc<Inner>);

#[tonic::async_trait]
impl AuthorityService for EnrolmentService {
    async fn enrol(
        &self,
        request: Request<pb::EnrolRequest>,
    ) -> Result<Response<pb::EnrolResponse>, Status> {
        let checked = self.0.check(request.get_ref());
        if let Ok(statement) = &checked {
            note(&request, |subject| {
                subject.object =
                    Some(format!("{}/{}", statement.applicant.role(), hex::encode(statement.id)));
            });
        }
        let statement = checked?;
        let inner = Arc::clone(&self.0);
        let request = request.into_inner();
        tokio::task::spawn_blocking(move || inner.answer(&statement, request))
            .await
            .map_err(|_| internal_error(&"the task ended"))?
            .map(Response::new)
    }
}

impl Inner {
    /// Verifies the signatures by the server's key and the join token, and that the requested host names are allowed.
    fn check(&self, request: &pb::EnrolRequest) -> Result<Statement, Status> {
        let invalid = |why: &str| status(Code::InvalidArgument, Reason::EnrolmentInvalid, why, &[]);
        if request.statement.len() > STATEMENT_BYTES_MAX
            || request.descriptor.len() > RECORD_BYTES_MAX
            || request.layout.len() > RECORD_BYTES_MAX
        {
            return Err(invalid("the enrolment request is too large"));
        }
        let statement: Statement = decode("statement", &request.statement).map_err(|_| {
            invalid("cannot parse the enrolment request; run the same release on this server and the authority")
        })?;
        if statement.version != STATEMENT_VERSION {
            return Err(invalid(
                "unsupported enrolment request version; run the same release on this server and the authority",
            ));
        }
        let signed = |key: &PublicKey, signature: &[u8]| {
            let signature = <[u8; 64]>::try_from(signature).map(Signature::from_bytes).ok();
            signature.is_some_and(|signature| {
                key.verify(Domain::Enrolment, &NO_CLUSTER, &request.statement, &signature).is_ok()
            })
        };
        if !signed(&self.token, &request.token_signature)
            || !signed(&statement.key, &request.signature)
        {
            return Err(status(
                Code::PermissionDenied,
                Reason::EnrolmentDenied,
                "the enrolment request is not signed with the join token and the server's key; check the join token",
                &[],
            ));
        }
        if statement.names.len() > NAMES_MAX {
            return Err(invalid("the enrolment request has too many host names"));
        }
        let own_host = match statement.applicant {
            Applicant::Gateway => None,
            Applicant::Member | Applicant::Node => Some(host_of(&statement.address)),
        };
        for name in statement.names.iter().map(String::as_str).chain(own_host) {
            if !self.config.names_of.allow(statement.applicant, name) {
                let shown: String = name.chars().take(128).collect();
                return Err(status(
                    Code::PermissionDenied,
                    Reason::NameNotAllowed,
                    "this host name is not allowed for this role; add it to `names_of` in the authority's \
                     configuration",
                    &[("name", shown)],
                ));
            }
        }
        Ok(statement)
    }

    fn answer(
        &self,
        statement: &Statement,
        request: pb::EnrolRequest,
    ) -> Result<pb::EnrolResponse, Status> {
        let mut bootstrap = self.founding.lock();
        if !bootstrap.key_matches_id(statement) {
            return Err(status(
                Code::PermissionDenied,
                Reason::IdTaken,
                "this server ID is registered with a different key: the volume is a copy, or the request is forged",
                &[],
            ));
        }
        self.check_cluster(&mut bootstrap, statement, request)?;
        let awaited = match bootstrap.records() {
            Some(_) => Vec::new(),
            None => bootstrap.note(statement, Instant::now()),
        };
        if bootstrap.records().is_none() && awaited.is_empty() {
            let administrator =
                administrator(&self.config).map_err(|error| internal_error(&error))?;
            let trusted =
                read_certificates(&self.config.ca).map_err(|error| internal_error(&error))?;
            let authority = trusted[0].to_vec();
            bootstrap
                .create_records(authority, &administrator)
                .map_err(|error| internal_error(&error))?;
            if let Some(records) = bootstrap.records() {
                tracing::info!(cluster = %records.cluster, "the cluster is founded");
            }
        }
        let Some(records) = bootstrap.records().cloned() else {
            return Ok(pb::EnrolResponse { awaited, ..pb::EnrolResponse::default() });
        };
        bootstrap.record_key(statement).map_err(|error| internal_error(&error))?;
        // Issuing a certificate does not need the bootstrap lock.
        drop(bootstrap);
        let certificate_pem = self.issue(statement).map_err(|error| internal_error(&error))?;
        let trusted_pem =
            std::fs::read_to_string(&self.config.ca).map_err(|error| internal_error(&error))?;
        Ok(pb::EnrolResponse {
            certificate_pem,
            trusted_pem,
            descriptor: records.descriptor.into(),
            layout: records.layout.into(),
            awaited,
        })
    }

    /// Checks that a server with a cluster ID belongs to this cluster. If the authority has lost its records, recovers
    /// them from the request.
    fn check_cluster(
        &self,
        bootstrap: &mut Bootstrap,
        statement: &Statement,
        request: pb::EnrolRequest,
    ) -> Result<(), Status> {
        let Some(cluster) = statement.cluster else { return Ok(()) };
        let foreign = |why: &str| {
            let facts = [("cluster", cluster.to_string())];
            Err(status(Code::FailedPrecondition, Reason::ForeignVolume, why, &facts))
        };
        match bootstrap.records() {
            Some(records) if records.cluster == cluster => Ok(()),
            Some(_) => foreign(
                "this server's volume belongs to another cluster; mount the correct volume or an empty one",
            ),
            None if request.descriptor.is_empty() => foreign(
                "this server's volume belongs to a cluster unknown to the authority, and lacks that cluster's \
                 bootstrap records",
            ),
            None => {
                let administrator =
                    administrator(&self.config).map_err(|error| internal_error(&error))?;
                let adopted = bootstrap.adopt_records(
                    cluster,
                    &administrator.public_key(),
                    request.descriptor.into(),
                    request.layout.into(),
                );
                match adopted {
                    Ok(true) => {
                        tracing::warn!(
                            %cluster,
                            role = statement.applicant.role(),
                            "recovered the cluster's lost records from an enrolling server"
                        );
                        Ok(())
                    }
                    Ok(false) | Err(BootstrapError::Descriptor(_) | BootstrapError::Layout(_)) => {
                        foreign("the cluster records sent by this server failed verification")
                    }
                    Err(error) => Err(internal_error(&error)),
                }
            }
        }
    }

    fn issue(&self, statement: &Statement) -> Result<String, Error> {
        let peer = ProcessId::new(statement.applicant.role(), statement.id)
            .expect("applicant roles are valid role names");
        let names: Vec<&str> = statement.names.iter().map(String::as_str).collect();
        let certificate = BuiltinCa::read(&self.config.issuer, &self.config.key)?.issue_for(
            &statement.request,
            &names,
            &peer,
            self.config.certificate_life,
        )?;
        Ok(certificate + &intermediate_chain(&self.config.issuer, &self.config.ca)?)
    }
}

/// An internal error. Details go to the log, not to the caller.
fn internal_error(error: &dyn fmt::Display) -> Status {
    tracing::error!(%error, "cannot process an enrolment request");
    status_with_retry(
        Code::Unavailable,
        Reason::AuthorityFailed,
        "the authority cannot process the request; check its log",
        &[],
        RETRY_DELAY,
    )
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Covers an issuer that is trusted directly (first or later in the file) and one that is not.
    #[test]
    fn chain_includes_untrusted_issuer() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let (one, _) = BuiltinCa::new_pems().unwrap();
        let (other, _) = BuiltinCa::new_pems().unwrap();
        let issuer = file("issuer.pem", &one);
        assert_eq!(intermediate_chain(&issuer, &file("same.pem", &one)).unwrap(), "");
        assert_eq!(
            intermediate_chain(&issuer, &file("both.pem", &format!("{other}{one}"))).unwrap(),
            ""
        );
        assert_eq!(intermediate_chain(&issuer, &file("root.pem", &other)).unwrap(), one);
    }
}
