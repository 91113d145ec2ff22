//! A server's identity in its certificate: the URI `coffer://<role>/<32 hex digits>` among the subject alternative
//! names.
//!
//! The CA attests only this identity. Cluster membership is checked separately.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;

const SCHEME: &str = "coffer://";
pub const ROLE_BYTES_MAX: usize = 32;

/// A role and the id of the process that has it. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessId {
    role: Arc<str>,
    id: [u8; 16],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid peer ID: expected coffer://<role>/<32 lower-case hexadecimal digits>")]
pub struct InvalidProcessId;

impl ProcessId {
    /// Fails unless `role` is 1 to 32 lower-case letters, digits and `-`.
    pub fn new(role: &str, id: [u8; 16]) -> Result<Self, InvalidProcessId> {
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if role.is_empty() || role.len() > ROLE_BYTES_MAX || !role.bytes().all(is_allowed) {
            return Err(InvalidProcessId);
        }
        Ok(Self { role: role.into(), id })
    }

    pub fn role(&self) -> &str {
        &self.role
    }

    /// The random ID stored on the server's volume.
    pub const fn id(&self) -> &[u8; 16] {
        &self.id
    }
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.role)?;
        for byte in &self.id {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ProcessId {
    type Err = InvalidProcessId;

    fn from_str(text: &str) -> Result<Self, InvalidProcessId> {
        let (role, digits) = text
            .strip_prefix(SCHEME)
            .and_then(|rest| rest.split_once('/'))
            .ok_or(InvalidProcessId)?;
        // Reuse the parser of `NodeId`, which is also 16 bytes in hexadecimal.
        let id: coffer_model::id::NodeId = digits.parse().map_err(|_| InvalidProcessId)?;
        Self::new(role, *id.as_bytes())
    }
}

/// The identity in the leaf of a verified chain. `None` if it is missing, malformed or ambiguous.
pub fn process_of_certificate(certs: &[CertificateDer<'_>]) -> Option<ProcessId> {
    let (_, leaf) = x509_parser::parse_x509_certificate(certs.first()?).ok()?;
    let names = leaf.subject_alternative_name().ok()??;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
        _ => None,
    });
    let uri = uris.next()?;
    if uris.next().is_some() {
        return None;
    }
    uri.parse().ok()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn process_id_round_trips() {
        let peer = ProcessId::new("storage-node", [0xab; 16]).unwrap();
        let text = "coffer://storage-node/abababababababababababababababab";
        assert_eq!(peer.to_string(), text);
        assert_eq!(text.parse(), Ok(peer));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        let digits = "abababababababababababababababab";
        for text in [
            String::new(),
            format!("spiffe://node/{digits}"),
            format!("coffer:///{digits}"),
            format!("coffer://Node/{digits}"),
            format!("coffer://node/{}", digits.to_uppercase()),
            format!("coffer://node/{digits}00"),
            format!("coffer://node/{digits}/"),
            format!("coffer://a/b/{digits}"),
            format!("coffer://{}/{digits}", "r".repeat(33)),
            "coffer://node".to_owned(),
        ] {
            assert_eq!(text.parse::<ProcessId>(), Err(InvalidProcessId), "{text}");
        }
        assert_eq!(process_of_certificate(&[]), None);
        assert_eq!(process_of_certificate(&[CertificateDer::from(vec![0x30, 0x80, 1])]), None);
    }
}
