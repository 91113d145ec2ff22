//! Enrolment client: obtains a server's certificate before it first serves, then renews it periodically.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coffer_join::token::{JoinToken, TokenError};
use coffer_model::descriptor::SignedDescriptor;
use coffer_model::encoding::{decode, encode};
use coffer_model::enrolment::{Applicant, NO_CLUSTER, STATEMENT_VERSION, Statement};
use coffer_model::id::ClusterId;
use coffer_model::signing::{Domain, Signer};
use coffer_proto::internal as pb;
use coffer_proto::internal::authority_service_client::AuthorityServiceClient;
use coffer_service::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{ChannelError, ChannelOptions, connect_lazy, host_of};
use coffer_service::grpc::retry::{Backoff, Jitter};
use coffer_service::grpc::status::{Reason, reason_of, retry_delay};
use coffer_service::process::health::alive_while;
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::ca::{CA_FILE, CERTIFICATE_FILE, CaError, KEY_FILE, new_request};
use coffer_service::tls::identity::{IdentityError, ProcessIdentity};
use coffer_service::tls::process_id::process_of_certificate;
use coffer_service::tls::{
    ClientAuth, LiveTls, TlsError, TlsFiles, client_config_without_certificate, read_certificates,
};
use tonic::Status;

use crate::config::EnrolConfig;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Retries indefinitely while the authority, its DNS name or other initial servers are unavailable.
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(200), max: Duration::from_secs(3), attempts: u32::MAX };
/// Maximum renewal interval. A renewal also fetches changes to the trusted CAs, and returns the bootstrap records to an
/// authority that has lost its volume.
const RENEW_EVERY_MAX: Duration = Duration::from_secs(600);
const RENEW_EVERY_MIN: Duration = Duration::from_secs(10);
/// At startup, a certificate with less remaining validity is renewed first.
const REMAINING_VALIDITY_MIN: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    JoinToken(#[from] TokenError),
    #[error("cannot request a certificate")]
    Request(#[from] CaError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("invalid authority address")]
    Address(#[from] ChannelError),
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot serve the health endpoint")]
    Health(#[source] io::Error),
    #[error("stopped before the authority issued a certificate")]
    Stopped,
    #[error("the authority rejected the request: {why} ({reason})")]
    Refused {
        /// Stable reason code.
        reason: String,
        /// Error message from the authority.
        why: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enrolled {
    /// Whether the first descriptor lists this server as a member. Such a member initialises the Raft group if none
    /// exists.
    pub is_founder: bool,
}

/// Obtains the certificate and bootstrap records for the server on `volume`, waiting for the authority if necessary,
/// and renews the certificate until `shutdown`. Serves a liveness endpoint on `health` while it waits.
pub async fn enrol(
    config: &EnrolConfig,
    applicant: Applicant,
    volume: &Path,
    health: Option<std::net::SocketAddr>,
    shutdown: &Shutdown,
) -> Result<Enrolled, EnrolError> {
    let mut enroller = Enroller::new(config, applicant, volume)?;
    if !enroller.is_enrolled() {
        let waited = alive_while(health, enroller.wait(shutdown)).await;
        waited.map_err(EnrolError::Health)??;
        // Rebuild the request so that it includes the cluster ID.
        enroller = Enroller::new(config, applicant, volume)?;
    }
    let is_founder = enroller.is_founder();
    // The first renewal is delayed until the server has read the files, so that it cannot pair a new key with the
    // previous certificate.
    shutdown.spawn("renew the certificate", enroller.renew(shutdown.clone()));
    Ok(Enrolled { is_founder })
}

struct Enroller {
    config: EnrolConfig,
    statement: Statement,
    request: pb::EnrolRequest,
    key_pem: zeroize::Zeroizing<String>,
    files: TlsFiles,
}

impl Enroller {
    fn new(config: &EnrolConfig, applicant: Applicant, volume: &Path) -> Result<Self, EnrolError> {
        let token = JoinToken::read(&config.join_token_file)?;
        // The volume lock is released on return; the server acquires it afterwards.
        let identity = ProcessIdentity::load_or_create(volume, applicant.role(), None)?;
        let (request, key_pem) = new_request()?;
        let descriptor = read_or_empty(&config.dir.join(DESCRIPTOR_FILE))?;
        let statement = Statement {
            version: STATEMENT_VERSION,
            applicant,
            id: *identity.id(),
            key: identity.public_key(),
            address: config.address.clone(),
            zone: config.zone.clone(),
            weight: config.weight,
            names: config.names.clone(),
            request,
            cluster: identity.cluster().or_else(|| cluster_of(&descriptor)),
        };
        let bytes = encode(&statement);
        let signature = identity.sign(Domain::Enrolment, &NO_CLUSTER, &bytes);
        let token_signature = token.sign(Domain::Enrolment, &NO_CLUSTER, &bytes);
        let tls = config.dir.join("tls");
        let request = pb::EnrolRequest {
            statement: bytes.into(),
            signature: signature.as_bytes().to_vec().into(),
            token_signature: token_signature.as_bytes().to_vec().into(),
            descriptor: descriptor.into(),
            layout: read_or_empty(&config.dir.join(LAYOUT_FILE))?.into(),
        };
        Ok(Self {
            config: config.clone(),
            statement,
            request,
            key_pem,
            files: TlsFiles {
                ca: tls.join(CA_FILE),
                certificate: tls.join(CERTIFICATE_FILE),
                key: tls.join(KEY_FILE),
            },
        })
    }

    /// Whether a valid certificate and the bootstrap records are already on disk, so the server can start without the
    /// authority.
    fn is_enrolled(&self) -> bool {
        let is_valid = self.remaining_validity() > REMAINING_VALIDITY_MIN;
        let certificates = read_certificates(&self.files.certificate).unwrap_or_default();
        let is_ours = process_of_certificate(&certificates)
            .is_some_and(|peer| peer.id() == &self.statement.id);
        is_valid && is_ours && self.first().is_some() && self.config.dir.join(LAYOUT_FILE).exists()
    }

    /// Remaining validity of the certificate; zero if the TLS files are unusable.
    fn remaining_validity(&self) -> Duration {
        LiveTls::load(self.files.clone(), ClientAuth::Required)
            .ok()
            .and_then(|tls| tls.expires())
            .and_then(|end| end.duration_since(SystemTime::now()).ok())
            .unwrap_or_default()
    }

    fn first(&self) -> Option<coffer_model::descriptor::Descriptor> {
        let bytes = std::fs::read(self.config.dir.join(DESCRIPTOR_FILE)).ok()?;
        let signed: SignedDescriptor = decode("cluster descriptor", &bytes).ok()?;
        signed.verify_first(self.statement.cluster).ok().map(|(_, first)| first)
    }

    fn is_founder(&self) -> bool {
        self.statement.applicant == Applicant::Member
            && self.first().is_some_and(|first| {
                first.members.iter().any(|member| member.key == self.statement.key)
            })
    }

    async fn wait(&self, shutdown: &Shutdown) -> Result<(), EnrolError> {
        let (mut jitter, mut attempt, mut last_logged) = (Jitter::random(), 0, String::new());
        loop {
            let outcome = tokio::select! {
                () = shutdown.cancelled() => return Err(EnrolError::Stopped),
                outcome = self.attempt() => outcome?,
            };
            let (why, hint) = match outcome {
                Ok(awaited) if awaited.is_empty() => return Ok(()),
                Ok(awaited) => {
                    (format!("bootstrap is waiting for these servers: {awaited:?}"), None)
                }
                Err(rejection) => {
                    let reason =
                        reason_of(&rejection).map(|reason| reason.code).unwrap_or_default();
                    if reason == Reason::ForeignVolume || reason == Reason::IdTaken {
                        let why = rejection.message().to_owned();
                        return Err(EnrolError::Refused { reason, why });
                    }
                    let message = format!(
                        "the authority did not issue a certificate: {} {reason}",
                        rejection.message()
                    );
                    (message, retry_delay(&rejection))
                }
            };
            if why != last_logged {
                tracing::warn!(authority = self.config.authority, why, "waiting for the authority");
                (last_logged, attempt) = (why, 0);
            }
            let delay = BACKOFF.delay(attempt, &mut jitter).unwrap_or(BACKOFF.max);
            attempt = attempt.saturating_add(1);
            let delay = delay.max(hint.unwrap_or_default()).min(BACKOFF.max);
            tokio::select! {
                () = shutdown.cancelled() => return Err(EnrolError::Stopped),
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Sends one enrolment request. Returns the servers that bootstrap is still waiting for, or the authority's
    /// rejection.
    async fn attempt(&self) -> Result<Result<Vec<String>, Status>, EnrolError> {
        // Reconnect on every attempt: the trusted CAs or the authority's DNS record may have changed.
        let mut trusted = read_certificates(&self.config.ca)?;
        trusted.extend(read_certificates(&self.files.ca).unwrap_or_default());
        let tls = Arc::new(client_config_without_certificate(&trusted)?);
        let address = &self.config.authority;
        let options =
            ChannelOptions { request_timeout: Some(CALL_TIMEOUT), ..ChannelOptions::standard() };
        let channel = connect_lazy(address, host_of(address), tls, &options)?;
        let mut client = AuthorityServiceClient::new(channel).max_decoding_message_size(16 << 20);
        let response = match catch_decode_panic(client.enrol(self.request.clone())).await {
            Ok(response) => response.into_inner(),
            Err(rejection) => return Ok(Err(rejection)),
        };
        if response.awaited.is_empty() {
            self.save(&response)?;
        }
        Ok(Ok(response.awaited))
    }

    fn save(&self, response: &pb::EnrolResponse) -> Result<(), EnrolError> {
        let dir = self.config.dir.join("tls");
        create_private_dir(&dir).map_err(io_error("create", &dir))?;
        let records = [(DESCRIPTOR_FILE, &response.descriptor), (LAYOUT_FILE, &response.layout)];
        for (file, bytes) in records {
            let path = self.config.dir.join(file);
            // Bootstrap records are immutable, so never overwrite them.
            if !path.exists() {
                write(&path, bytes)?;
            }
        }
        write(&self.files.ca, response.trusted_pem.as_bytes())?;
        write(&self.files.key, self.key_pem.as_bytes())?;
        write(&self.files.certificate, response.certificate_pem.as_bytes())
    }

    async fn renew(self, shutdown: Shutdown) {
        let mut delay = RENEW_EVERY_MIN;
        let mut last_logged = String::new();
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
            }
            let failure = match self.attempt().await {
                Ok(Ok(awaited)) if awaited.is_empty() => None,
                Ok(Ok(awaited)) => Some(format!("the authority is waiting for {awaited:?}")),
                Ok(Err(rejection)) => Some(rejection.message().to_owned()),
                Err(error) => Some(error.to_string()),
            };
            let remaining = self.remaining_validity();
            let interval = (remaining / 2).clamp(RENEW_EVERY_MIN, RENEW_EVERY_MAX);
            match failure {
                None => {
                    if !last_logged.is_empty() {
                        tracing::info!("certificate renewal resumed");
                        last_logged.clear();
                    }
                    delay = interval;
                }
                Some(why) => {
                    if why != last_logged {
                        tracing::warn!(
                            why,
                            seconds_left = remaining.as_secs(),
                            "cannot renew the certificate"
                        );
                        last_logged = why;
                    }
                    delay = interval.min(Duration::from_secs(60));
                }
            }
        }
    }
}

const DESCRIPTOR_FILE: &str = "descriptor";
const LAYOUT_FILE: &str = "layout";

/// The cluster ID, if `descriptor` is a valid first descriptor.
fn cluster_of(descriptor: &[u8]) -> Option<ClusterId> {
    let signed: SignedDescriptor = decode("cluster descriptor", descriptor).ok()?;
    signed.verify_first(None).ok().map(|(cluster, _)| cluster)
}

/// Reads a file; a missing file reads as empty.
fn read_or_empty(path: &Path) -> Result<Vec<u8>, EnrolError> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.map_err(io_error("read", path)),
    }
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), EnrolError> {
    write_atomically(path, bytes, PRIVATE_FILE).map_err(io_error("write", path))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> EnrolError {
    let path = path.to_owned();
    move |source| EnrolError::Io { action, path, source }
}
