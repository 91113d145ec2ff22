//! The built-in certificate authority, for clusters without an external one. See [`renewal`] for renewing certificates.
//!
//! It generates ECDSA P-256 keys; an external CA may use another algorithm. The CA key is stored in a file. It allows
//! connecting to servers, but does not grant cluster membership.

pub mod renewal;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use zeroize::Zeroizing;

use crate::files::{PRIVATE_FILE, create_private_dir, write_atomically};
use crate::tls::process_id::ProcessId;
use crate::tls::{TlsFiles, Validity};

/// The file name of the CA certificate, in CA and leaf directories.
pub const CA_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca-key.pem";
pub const CERTIFICATE_FILE: &str = "certificate.pem";
pub const KEY_FILE: &str = "key.pem";

/// Certificates are backdated by this much, to tolerate slow clocks.
const BACKDATE: Duration = Duration::from_secs(3600);
const CA_LIFE: Duration = Duration::from_secs(10 * 365 * 86_400);
/// The lifetime of a server's certificate.
pub const LEAF_LIFE: Duration = Duration::from_secs(365 * 86_400);

/// Names included in every leaf certificate.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Why a certificate operation failed.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("cannot {action}")]
    Certificate {
        action: &'static str,
        #[source]
        source: rcgen::Error,
    },
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the CA certificate has expired; create a new CA (see docs/machines.md)")]
    AuthorityExpired,
    #[error("cannot get random bytes from the system for a new CA")]
    Random(#[source] getrandom::Error),
}

/// A certificate authority with a local signing key.
pub struct BuiltinCa {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key, as PEM.
pub struct Issued {
    pub certificate_pem: String,
    pub key_pem: Zeroizing<String>,
}

impl BuiltinCa {
    /// Generates a CA in memory.
    pub fn ephemeral() -> Result<Self, CaError> {
        Ok(Self::generate()?.0)
    }

    /// Generates a CA in memory, and returns its certificate and key as PEM.
    pub fn new_pems() -> Result<(String, Zeroizing<String>), CaError> {
        let (ca, key_pem) = Self::generate()?;
        Ok((ca.pem, key_pem))
    }

    /// Generates a CA and stores it in `dir`, replacing any existing one.
    pub fn create(dir: &Path) -> Result<Self, CaError> {
        let (ca, key_pem) = Self::generate()?;
        create_private_dir(dir).map_err(io_error("create", dir))?;
        // Write the certificate last: `load_or_create` treats it as the commit point.
        write(&dir.join(CA_KEY_FILE), key_pem.as_bytes())?;
        write(&dir.join(CA_FILE), ca.pem.as_bytes())?;
        Ok(ca)
    }

    /// Loads the CA that [`Self::create`] stored in `dir`.
    pub fn load(dir: &Path) -> Result<Self, CaError> {
        let key_pem = Zeroizing::new(read(&dir.join(CA_KEY_FILE))?);
        let pem = read(&dir.join(CA_FILE))?;
        let key = KeyPair::from_pem_and_sign_algo(&key_pem, &PKCS_ECDSA_P256_SHA256)
            .map_err(certificate_error("parse the CA key"))?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key)
            .map_err(certificate_error("parse the CA certificate"))?;
        Ok(Self { pem, issuer })
    }

    /// Loads a CA from the first certificate in `issuer` and the key in `key`.
    pub fn read(issuer: &Path, key: &Path) -> Result<Self, CaError> {
        let key_pem = Zeroizing::new(read(key)?);
        let pem = read(issuer)?;
        let key = KeyPair::from_pem(&key_pem).map_err(certificate_error("parse the CA key"))?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key)
            .map_err(certificate_error("parse the CA certificate"))?;
        Ok(Self { pem, issuer })
    }

    /// Loads the CA in `dir`, or creates one.
    pub fn load_or_create(dir: &Path) -> Result<Self, CaError> {
        if dir.join(CA_FILE).exists() { Self::load(dir) } else { Self::create(dir) }
    }

    pub fn certificate_pem(&self) -> &str {
        &self.pem
    }

    /// The CA certificate's expiry. No certificate that the CA issues outlives it.
    pub fn end(&self) -> Option<SystemTime> {
        let certificate = self.authorities().into_iter().next()?;
        UNIX_EPOCH.checked_add(Duration::from_millis(Validity::of(&certificate)?.end_ms))
    }

    /// All certificates in the CA file: this CA's, then those of other trusted CAs.
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        // The file was parsed successfully on load.
        CertificateDer::pem_slice_iter(self.pem.as_bytes()).filter_map(Result::ok).collect()
    }

    /// Issues a server and client certificate that identifies `peer`, valid for loopback and for `names` (host names or
    /// IP addresses).
    pub fn issue(&self, names: &[&str], peer: &ProcessId) -> Result<Issued, CaError> {
        let key = new_key()?;
        let certificate_pem = self.certify(&key, names, peer, LEAF_LIFE)?;
        Ok(Issued { certificate_pem, key_pem: Zeroizing::new(key.serialize_pem()) })
    }

    /// Like [`Self::issue`], for a PKCS #10 `request` (DER). Only its public key and proof of possession are used.
    pub fn issue_for(
        &self,
        request: &[u8],
        names: &[&str],
        peer: &ProcessId,
        lifetime: Duration,
    ) -> Result<String, CaError> {
        let request = CertificateSigningRequestDer::from(request);
        let request = CertificateSigningRequestParams::from_der(&request)
            .map_err(certificate_error("parse the certificate request"))?;
        self.certify(&request.public_key, names, peer, lifetime)
    }

    fn certify(
        &self,
        key: &impl PublicKeyData,
        names: &[&str],
        peer: &ProcessId,
        lifetime: Duration,
    ) -> Result<String, CaError> {
        let names: Vec<String> =
            LOOPBACK.iter().chain(names).map(|name| (*name).to_owned()).collect();
        let uri = peer.to_string().try_into().map_err(certificate_error("encode the peer ID"))?;
        let mut names = CertificateParams::new(names)
            .map_err(certificate_error("use a host name in a certificate"))?
            .subject_alt_names;
        names.push(SanType::URI(uri));
        self.sign(key, names, peer, lifetime)
    }

    /// Signs a certificate for `names`, which include the peer's URI. It expires no later than the CA.
    fn sign(
        &self,
        key: &impl PublicKeyData,
        names: Vec<SanType>,
        peer: &ProcessId,
        lifetime: Duration,
    ) -> Result<String, CaError> {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        params.distinguished_name.remove(DnType::CommonName);
        params.distinguished_name.push(DnType::CommonName, peer.role());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        // Use a random serial number: the default derives from the key, which a renewal may keep, and RFC 5280 requires
        // a unique, positive one.
        let mut serial = [0; 16];
        getrandom::fill(&mut serial).map_err(CaError::Random)?;
        params.serial_number = Some([&[1][..], &serial].concat().into());
        set_validity(&mut params, lifetime);
        if let Some(end) = self.end() {
            if end <= SystemTime::now() {
                return Err(CaError::AuthorityExpired);
            }
            params.not_after = params.not_after.min(end.into());
        }
        let certificate =
            params.signed_by(key, &self.issuer).map_err(certificate_error("sign a certificate"))?;
        Ok(certificate.pem())
    }

    /// Issues a certificate and writes it, its key and the CA certificate to `dir`, replacing existing files.
    pub fn issue_into(
        &self,
        dir: &Path,
        names: &[&str],
        peer: &ProcessId,
    ) -> Result<TlsFiles, CaError> {
        let issued = self.issue(names, peer)?;
        create_private_dir(dir).map_err(io_error("create", dir))?;
        let files = TlsFiles {
            ca: dir.join(CA_FILE),
            certificate: dir.join(CERTIFICATE_FILE),
            key: dir.join(KEY_FILE),
        };
        write(&files.ca, self.pem.as_bytes())?;
        write(&files.certificate, issued.certificate_pem.as_bytes())?;
        write(&files.key, issued.key_pem.as_bytes())?;
        Ok(files)
    }

    fn generate() -> Result<(Self, Zeroizing<String>), CaError> {
        // A unique name ensures that a chain matches at most one CA.
        let serial = getrandom::u64().map_err(CaError::Random)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.remove(DnType::CommonName);
        params
            .distinguished_name
            .push(DnType::CommonName, format!("coffer one-box authority {serial:016x}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, CA_LIFE);
        let key = new_key()?;
        let key_pem = Zeroizing::new(key.serialize_pem());
        let certificate =
            params.self_signed(&key).map_err(certificate_error("sign the CA certificate"))?;
        Ok((Self { pem: certificate.pem(), issuer: Issuer::new(params, key) }, key_pem))
    }
}

/// Writes a self-signed certificate for `names` and its key to `dir`, for servers whose clients pin the certificate.
pub fn self_signed_into(dir: &Path, names: &[String]) -> Result<TlsFiles, CaError> {
    let key = new_key()?;
    let mut params = CertificateParams::new(names)
        .map_err(certificate_error("use a host name in a certificate"))?;
    // A unique name prevents clients from matching it to another issuer.
    let serial = getrandom::u64().map_err(CaError::Random)?;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, format!("coffer peer {serial:016x}"));
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    set_validity(&mut params, LEAF_LIFE);
    let certificate = params.self_signed(&key).map_err(certificate_error("sign a certificate"))?;
    create_private_dir(dir).map_err(io_error("create", dir))?;
    let (certificate_file, key_file) = (dir.join(CERTIFICATE_FILE), dir.join(KEY_FILE));
    write(&certificate_file, certificate.pem().as_bytes())?;
    write(&key_file, Zeroizing::new(key.serialize_pem()).as_bytes())?;
    Ok(TlsFiles { ca: certificate_file.clone(), certificate: certificate_file, key: key_file })
}

/// Generates a key and its certificate signing request (PKCS #10, DER).
pub fn new_request() -> Result<(Vec<u8>, Zeroizing<String>), CaError> {
    let key = new_key()?;
    let request = CertificateParams::default()
        .serialize_request(&key)
        .map_err(certificate_error("create a certificate request"))?;
    Ok((request.der().to_vec(), Zeroizing::new(key.serialize_pem())))
}

fn new_key() -> Result<KeyPair, CaError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(certificate_error("generate a key"))
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = SystemTime::now();
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + lifetime).into();
}

fn read(path: &Path) -> Result<String, CaError> {
    std::fs::read_to_string(path).map_err(io_error("read", path))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), CaError> {
    write_atomically(path, bytes, PRIVATE_FILE).map_err(io_error("write", path))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CaError {
    let path = path.to_owned();
    move |source| CaError::Io { action, path, source }
}

fn certificate_error(action: &'static str) -> impl FnOnce(rcgen::Error) -> CaError {
    move |source| CaError::Certificate { action, source }
}

#[cfg(test)]
mod tests {

    use std::sync::Arc;

    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::UnixTime;

    use super::*;

    #[test]
    fn reissued_certificate_has_new_serial() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, (request, _)) = (BuiltinCa::create(dir.path()).unwrap(), new_request().unwrap());
        let peer = ProcessId::new("storage", [7; 16]).unwrap();
        let serial = || {
            let pem = ca.issue_for(&request, &[], &peer, LEAF_LIFE).unwrap();
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            x509_parser::parse_x509_certificate(&der).unwrap().1.raw_serial().to_vec()
        };
        assert_ne!(serial(), serial());
    }

    /// An external intermediate CA issues certificates that chain to its root. Verification fails without the
    /// intermediate or for another name.
    #[test]
    fn external_intermediate_ca_chains_to_root() {
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            (params, new_key().unwrap())
        };
        let (root_params, root_key) = authority("root");
        let root = root_params.self_signed(&root_key).unwrap();
        let (params, key) = authority("between");
        let issuer = Issuer::new(root_params, root_key);
        let intermediate = params.signed_by(&key, &issuer).unwrap();

        let dir = tempfile::tempdir().unwrap();
        let (certificate, key_file) = (dir.path().join("tls.crt"), dir.path().join("tls.key"));
        std::fs::write(&certificate, intermediate.pem() + &root.pem()).unwrap();
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        let ca = BuiltinCa::read(&certificate, &key_file).unwrap();
        let (request, _) = new_request().unwrap();
        let peer = ProcessId::new("storage", [7; 16]).unwrap();
        let lifetime = Duration::from_secs(3600);
        let leaf = ca.issue_for(&request, &["node.example"], &peer, lifetime).unwrap();
        assert!(ca.issue_for(b"no request", &[], &peer, lifetime).is_err());

        let file = dir.path().join("leaf.pem");
        std::fs::write(&file, leaf).unwrap();
        let leaf = crate::tls::read_certificates(&file).unwrap().swap_remove(0);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(root.der().clone()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let verifier = verifier.build().unwrap();
        let verifies = |intermediate: &[rustls::pki_types::CertificateDer<'_>],
                        name: &'static str| {
            let name = name.try_into().unwrap();
            verifier.verify_server_cert(&leaf, intermediate, &name, &[], UnixTime::now()).is_ok()
        };
        let intermediate = [intermediate.der().clone()];
        assert!(verifies(&intermediate, "node.example") && verifies(&intermediate, "localhost"));
        assert!(!verifies(&[], "node.example") && !verifies(&intermediate, "other.example"));
        assert_eq!(
            crate::tls::process_id::process_of_certificate(std::slice::from_ref(&leaf)),
            Some(peer)
        );
    }
}
