//! Enrolment statements, with which a server requests a certificate from the authority and asks to join a cluster
//! during bootstrap. See `docs/formats/enrolment.md`.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::id::ClusterId;
use crate::signing::PublicKey;

pub const STATEMENT_VERSION: u16 = 1;
/// The cluster ID under which statements are signed, since the cluster may not exist yet.
pub const NO_CLUSTER: ClusterId = ClusterId::from_bytes([0; 32]);
/// Maximum encoded size of a statement.
pub const STATEMENT_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of host names in a certificate.
pub const NAMES_MAX: usize = 64;

/// The role of the server that enrols.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum Applicant {
    Member,
    Node,
    Gateway,
}

impl Applicant {
    /// The role name in the certificate and in the volume's identity.
    pub const fn role(self) -> &'static str {
        match self {
            Self::Member => "metadata",
            Self::Node => "storage",
            Self::Gateway => "gateway",
        }
    }
}

/// An enrolment request, signed by the server's own key and by the join token.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Statement {
    /// Always [`STATEMENT_VERSION`].
    pub version: u16,
    pub applicant: Applicant,
    /// The random ID of the server's volume.
    pub id: [u8; 16],
    /// The public key of the server's volume.
    pub key: PublicKey,
    /// The server's `host:port`; empty for a gateway.
    pub address: String,
    /// The zone of a storage node.
    pub zone: String,
    /// The weight of a storage node.
    pub weight: u32,
    /// The host names for the certificate.
    pub names: Vec<String>,
    /// A PKCS #10 request (RFC 2986). Only its public key is used.
    pub request: Vec<u8>,
    /// The cluster that the volume already belongs to, if any.
    pub cluster: Option<ClusterId>,
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::encoding::{decode, encode};

    /// Checks the test vector in docs/formats/enrolment.md.
    #[test]
    fn encoding_matches_vector() {
        let statement = Statement {
            version: STATEMENT_VERSION,
            applicant: Applicant::Node,
            id: [0x11; 16],
            key: PublicKey::from_bytes([0x22; 32]),
            address: "n-0:7422".into(),
            zone: "a".into(),
            weight: 1,
            names: vec!["n-0".into()],
            request: vec![0x30, 0x00],
            cluster: Some(ClusterId::from_bytes([0x33; 32])),
        };
        let expected = format!(
            "010001{}{}08000000{}01000000610100000001000000030000006e2d30020000003000{}{}",
            "11".repeat(16),
            "22".repeat(32),
            "6e2d303a37343232",
            "01",
            "33".repeat(32),
        );
        let bytes = encode(&statement);
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(digits, expected);
        assert_eq!(decode::<Statement>("statement", &bytes).unwrap(), statement);
        assert!(decode::<Statement>("statement", &bytes[..bytes.len() - 1]).is_err());
    }
}
