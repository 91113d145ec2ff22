//! Mutual TLS 1.3, with hot reloading of the PEM files.
//!
//! New connections use the latest loaded files; open connections are unaffected. Session resumption is disabled, so
//! every connection's certificate is verified against the current CA.

pub mod ca;
pub mod identity;
pub mod peer_certificate;
pub mod process_id;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, fs, io};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

/// How often the files are checked for changes.
pub const RELOAD_EVERY: Duration = Duration::from_secs(10);

/// Attempts to load a certificate and key that do not match, before that is an error.
const KEY_MISMATCH_ATTEMPTS: u32 = 5;
const KEY_MISMATCH_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The ALPN ID of HTTP/2.
const ALPN: &[u8] = b"h2";
const PEM_BYTES_MAX: u64 = 1 << 20;

/// Why TLS could not be set up. Errors name the file concerned.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} is not a valid PEM file", path.display())]
    NotPem {
        path: PathBuf,
        #[source]
        source: rustls::pki_types::pem::Error,
    },
    #[error("{} contains no {what}", path.display())]
    Empty {
        path: PathBuf,
        /// The expected kind of item.
        what: &'static str,
    },
    #[error("{origin} contains a certificate that is not a valid CA certificate")]
    Authority {
        /// The file or other source of the certificate.
        origin: String,
        #[source]
        source: rustls::Error,
    },
    #[error("cannot use certificate {} with key {}", certificate.display(), key.display())]
    Pair {
        certificate: PathBuf,
        key: PathBuf,
        #[source]
        source: rustls::Error,
    },
    #[error("cannot verify client certificates with {}", path.display())]
    Verifier {
        /// The CA file.
        path: PathBuf,
        #[source]
        source: rustls::client::VerifierBuilderError,
    },
    #[error("the cryptography library does not support TLS 1.3")]
    Provider(#[source] rustls::Error),
}

/// The PEM files of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CA certificates.
    pub ca: PathBuf,
    /// The process's certificate, followed by any intermediates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// Whether a server requires client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients must present a certificate from the CA.
    Required,
    /// Clients may present a certificate from the CA, or authenticate by other means.
    Optional,
    /// No client certificate is requested.
    None,
}

/// A client configuration with a client certificate.
pub fn client_config(files: &TlsFiles) -> Result<ClientConfig, TlsError> {
    PemContents::read(files)?.client(files)
}

/// A client configuration without a client certificate, which trusts only the given CAs.
pub fn client_config_without_certificate(
    authorities: &[CertificateDer<'static>],
) -> Result<ClientConfig, TlsError> {
    let roots = roots(authorities, "the given CA")?;
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Provider)?;
    Ok(finish_client_config(builder.with_root_certificates(roots).with_no_client_auth()))
}

/// A client configuration that accepts any server certificate. Use it only at first contact with a cluster, to fetch
/// signed records that are verified separately.
pub fn insecure_bootstrap_config() -> Result<ClientConfig, TlsError> {
    let provider = provider();
    let verifier = Arc::new(AcceptAnyCertificate(Arc::clone(&provider)));
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Provider)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    Ok(finish_client_config(builder.with_no_client_auth()))
}

/// Accepts any certificate, provided that the server holds its key.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// The certificates in a PEM file, at least one.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = read_bounded(path)?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<_, _>>()
        .map_err(|source| TlsError::NotPem { path: path.to_owned(), source })?;
    if certificates.is_empty() {
        return Err(TlsError::Empty { path: path.to_owned(), what: "certificate" });
    }
    Ok(certificates)
}

/// A certificate's validity period, in ms since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    pub start_ms: u64,
    pub end_ms: u64,
}

impl Validity {
    /// Reads a certificate's validity period; `None` if it cannot be parsed.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let ms = |seconds: i64| u64::try_from(seconds).ok()?.checked_mul(1000);
        let validity = certificate.validity();
        let start_ms = ms(validity.not_before.timestamp()).unwrap_or(0);
        Some(Self { start_ms, end_ms: ms(validity.not_after.timestamp())? })
    }
}

/// TLS configurations that are reloaded when their files change.
pub struct LiveTls {
    files: TlsFiles,
    auth: ClientAuth,
    current: Mutex<LoadedConfigs>,
}

struct LoadedConfigs {
    stamps: FileStamps,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    validity: Option<Validity>,
    authority_end_ms: Option<u64>,
}

impl LiveTls {
    pub fn load(files: TlsFiles, auth: ClientAuth) -> Result<Arc<Self>, TlsError> {
        let mut tries = 1;
        let loaded = loop {
            match LoadedConfigs::read(&files, auth) {
                // The certificate and key may be in the middle of being replaced.
                Err(TlsError::Pair { .. }) if tries < KEY_MISMATCH_ATTEMPTS => {
                    tries += 1;
                    std::thread::sleep(KEY_MISMATCH_RETRY_DELAY);
                }
                read => break read?,
            }
        };
        Ok(Arc::new(Self { files, auth, current: Mutex::new(loaded) }))
    }

    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.lock().server)
    }

    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.lock().client)
    }

    /// The validity period of this process's certificate.
    pub fn validity(&self) -> Option<Validity> {
        self.lock().validity
    }

    /// The latest expiry among the trusted CA certificates, in ms since the Unix epoch.
    pub fn authority_end_ms(&self) -> Option<u64> {
        self.lock().authority_end_ms
    }

    /// The expiry of this process's certificate.
    pub fn expires(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.validity()?.end_ms))
    }

    /// Reloads the files if any has changed, and returns whether it did. On error the previous configurations stay in
    /// use, and the next call retries.
    pub fn reload(&self) -> Result<bool, TlsError> {
        if self.lock().stamps == FileStamps::of(&self.files)? {
            return Ok(false);
        }
        let loaded = LoadedConfigs::read(&self.files, self.auth)?;
        *self.lock() = loaded;
        Ok(true)
    }

    /// Reloads periodically (see [`RELOAD_EVERY`]) until `stop`. Run it as a task.
    pub async fn watch(self: Arc<Self>, period: Duration, stop: CancellationToken) {
        let mut tick = tokio::time::interval(period);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Log each distinct error only once.
        let mut last_error = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = tick.tick() => {}
            }
            let live = Arc::clone(&self);
            let Ok(reloaded) = tokio::task::spawn_blocking(move || live.reload()).await else {
                return;
            };
            match reloaded {
                Ok(true) => {
                    tracing::info!(certificate = %self.files.certificate.display(), "certificates reloaded")
                }
                Ok(false) => {}
                Err(error) => {
                    let text = chain(&error);
                    if last_error.as_ref() != Some(&text) {
                        tracing::warn!(
                            error = text,
                            "cannot reload certificates; keeping the previous ones"
                        );
                        last_error = Some(text);
                    }
                    continue;
                }
            }
            last_error = None;
        }
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, LoadedConfigs> {
        self.current.lock()
    }
}

impl fmt::Debug for LiveTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveTls")
            .field("files", &self.files)
            .field("auth", &self.auth)
            .finish_non_exhaustive()
    }
}

impl LoadedConfigs {
    fn read(files: &TlsFiles, auth: ClientAuth) -> Result<Self, TlsError> {
        // Stat before reading, so that the next check detects a concurrent change.
        let stamps = FileStamps::of(files)?;
        let material = PemContents::read(files)?;
        let validity = material.validity();
        let authorities = material.authorities.iter().filter_map(Validity::of);
        let authority_end_ms = authorities.map(|it| it.end_ms).max();
        let client = Arc::new(material.client(files)?);
        let server = Arc::new(material.server(files, auth)?);
        Ok(Self { stamps, server, client, validity, authority_end_ms })
    }
}

/// The inode number, length and modification time of each file, for change detection.
#[derive(PartialEq, Eq)]
struct FileStamps([(u64, u64, i64, i64); 3]);

impl FileStamps {
    fn of(files: &TlsFiles) -> Result<Self, TlsError> {
        let stamp = |path: &PathBuf| {
            let metadata = fs::metadata(path)
                .map_err(|source| TlsError::Read { path: path.clone(), source })?;
            Ok((metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec()))
        };
        Ok(Self([stamp(&files.ca)?, stamp(&files.certificate)?, stamp(&files.key)?]))
    }
}

/// The parsed contents of the files.
struct PemContents {
    authorities: Vec<CertificateDer<'static>>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl PemContents {
    fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        Ok(Self {
            authorities: read_certificates(&files.ca)?,
            chain: read_certificates(&files.certificate)?,
            key: read_key(&files.key)?,
        })
    }

    fn server(&self, files: &TlsFiles, auth: ClientAuth) -> Result<ServerConfig, TlsError> {
        let roots = Arc::new(roots(&self.authorities, &files.ca.display().to_string())?);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let verifier = match auth {
            ClientAuth::Required => verifier.build(),
            ClientAuth::Optional => verifier.allow_unauthenticated().build(),
            ClientAuth::None => Ok(WebPkiClientVerifier::no_client_auth()),
        };
        let verifier =
            verifier.map_err(|source| TlsError::Verifier { path: files.ca.clone(), source })?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(TlsError::Provider)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(pair_error(files))?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        // Disable session resumption (see the module documentation).
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client(&self, files: &TlsFiles) -> Result<ClientConfig, TlsError> {
        let roots = roots(&self.authorities, &files.ca.display().to_string())?;
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(TlsError::Provider)?
            .with_root_certificates(roots)
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(pair_error(files))?;
        Ok(finish_client_config(config))
    }

    fn validity(&self) -> Option<Validity> {
        Validity::of(self.chain.first()?)
    }
}

fn finish_client_config(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    config
}

/// The crypto provider. It is chosen explicitly, because the default depends on the features of all crates in the
/// build.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn roots(authorities: &[CertificateDer<'static>], origin: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots
            .add(authority.clone())
            .map_err(|source| TlsError::Authority { origin: origin.to_owned(), source })?;
    }
    Ok(roots)
}

fn pair_error(files: &TlsFiles) -> impl FnOnce(rustls::Error) -> TlsError {
    let (certificate, key) = (files.certificate.clone(), files.key.clone());
    move |source| TlsError::Pair { certificate, key, source }
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let pem = Zeroizing::new(read_bounded(path)?);
    match PrivateKeyDer::from_pem_slice(&pem) {
        Ok(key) => Ok(key),
        Err(rustls::pki_types::pem::Error::NoItemsFound) => {
            Err(TlsError::Empty { path: path.to_owned(), what: "private key" })
        }
        Err(source) => Err(TlsError::NotPem { path: path.to_owned(), source }),
    }
}

fn read_bounded(path: &Path) -> Result<Vec<u8>, TlsError> {
    let failed = |source| TlsError::Read { path: path.to_owned(), source };
    if fs::metadata(path).map_err(failed)?.len() > PEM_BYTES_MAX {
        return Err(failed(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the file is larger than 1 MiB",
        )));
    }
    fs::read(path).map_err(failed)
}

/// Formats an error and its sources on one line.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
