//! The self-signed certificate of a peer, a user's machine that serves chunks. It names the peer's session, so that no
//! other session can claim it. See `docs/formats/sessions.md`.

use std::path::Path;

use coffer_model::session::CertificateHash;
use x509_parser::extensions::GeneralName;

use crate::tls::TlsFiles;
use crate::tls::ca::{CaError, self_signed_into};

/// The server name in every peer certificate.
pub const PEER_SERVER_NAME: &str = "peer.coffer.internal";

/// The DNS name for a session. It uses half of the hash, to fit in a DNS label.
fn session_name(session: &CertificateHash) -> String {
    let hash = &session.as_hash().as_bytes()[..16];
    format!(
        "{}.{PEER_SERVER_NAME}",
        hash.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    )
}

/// Generates a peer certificate and writes it and its key to `dir`.
pub fn peer_certificate_into(dir: &Path, session: &CertificateHash) -> Result<TlsFiles, CaError> {
    self_signed_into(dir, &[PEER_SERVER_NAME.to_owned(), session_name(session)])
}

/// Whether a DER certificate lists this session's DNS name.
pub fn names_session(certificate: &[u8], session: &CertificateHash) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return false };
    let expected = session_name(session);
    names
        .value
        .general_names
        .iter()
        .any(|name| matches!(name, GeneralName::DNSName(name) if *name == expected))
}

#[cfg(test)]
mod tests {

    use coffer_model::hash::Hash;

    use super::*;
    use crate::tls::read_certificates;

    #[test]
    fn certificate_is_bound_to_session() {
        let dir = tempfile::tempdir().unwrap();
        let session = |number| CertificateHash::from_hash(Hash::from_bytes([number; 32]));
        let files = peer_certificate_into(dir.path(), &session(1)).unwrap();
        let certificate = read_certificates(&files.certificate).unwrap().swap_remove(0);
        assert!(names_session(&certificate, &session(1)));
        assert!(!names_session(&certificate, &session(2)));
        assert!(!names_session(b"no certificate", &session(1)));
    }
}
