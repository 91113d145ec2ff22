use ed25519_dalek::{Signer as _, SigningKey};
use serde_json::Value;

use super::*;

const VECTORS: &str = include_str!("../../testdata/cctv_ed25519.json");

struct Vector {
    number: usize,
    key: PublicKey,
    signature: Signature,
    message: String,
    flags: Vec<String>,
}

impl Vector {
    fn is_accepted(&self) -> bool {
        self.key.verify_message(self.message.as_bytes(), &self.signature).is_ok()
    }

    fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|has| has == flag)
    }
}

fn vectors() -> Vec<Vector> {
    let Value::Array(rows) = serde_json::from_str(VECTORS).unwrap() else { panic!("a list") };
    let text = |row: &Value, field: &str| row[field].as_str().unwrap().to_owned();
    let bytes = |row: &Value, field: &str| hex::decode(text(row, field)).unwrap();
    rows.iter()
        .enumerate()
        .map(|(number, row)| Vector {
            number,
            key: PublicKey::from_bytes(bytes(row, "key").try_into().unwrap()),
            signature: Signature::from_bytes(bytes(row, "sig").try_into().unwrap()),
            message: text(row, "msg"),
            flags: row["flags"]
                .as_array()
                .unwrap()
                .iter()
                .map(|flag| flag.as_str().unwrap().to_owned())
                .collect(),
        })
        .collect()
}

/// A39: replicas, readers and auditors must always agree on which signatures are valid. A library upgrade that changed
/// an edge case would split clusters.
#[test]
fn edge_case_decisions_are_stable() {
    let decisions: String = vectors()
        .iter()
        .map(|vector| {
            let decision = if vector.is_accepted() { "accept" } else { "reject" };
            format!("{} {decision}\n", vector.number)
        })
        .collect();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/cctv_ed25519_decisions.txt");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, &decisions).unwrap();
    }
    assert_eq!(decisions, std::fs::read_to_string(path).unwrap());
}

/// Strict verification also requires that neither point has small order and that R is canonical, and it is
/// cofactorless.
#[test]
fn small_order_and_non_canonical_points_are_rejected() {
    let vectors = vectors();
    assert_eq!(vectors.len(), 914);
    for vector in &vectors {
        let must_reject = [
            "low_order_A",
            "low_order_R",
            "non_canonical_A",
            "non_canonical_R",
            "low_order_residue",
        ]
        .iter()
        .any(|flag| vector.has(flag));
        assert_eq!(
            vector.is_accepted(),
            !must_reject,
            "vector {}: {:?}",
            vector.number,
            vector.flags
        );
    }
}

fn signer() -> (SigningKey, PublicKey) {
    let key = SigningKey::from_bytes(&[7; 32]);
    let public = PublicKey::from_bytes(key.verifying_key().to_bytes());
    (key, public)
}

/// S + L is the same scalar as S, so accepting it would make signatures malleable.
#[test]
fn signatures_are_not_malleable() {
    const ORDER: [u8; 32] = [
        0xed, 0xd3, 0xf5, 0x5c, 0x1a, 0x63, 0x12, 0x58, 0xd6, 0x9c, 0xf7, 0xa2, 0xde, 0xf9, 0xde,
        0x14, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10,
    ];
    let (key, public) = signer();
    let cluster = ClusterId::from_bytes([1; 32]);
    let valid_signature = key.sign(&signed_bytes(Domain::Bundle, &cluster, b"header")).to_bytes();
    let check = |bytes: [u8; 64]| {
        public.verify(Domain::Bundle, &cluster, b"header", &Signature::from_bytes(bytes))
    };
    assert_eq!(check(valid_signature), Ok(()));
    let mut malleated = valid_signature;
    let mut carry = 0u16;
    for (byte, order) in malleated[32..].iter_mut().zip(ORDER) {
        let sum = u16::from(*byte) + u16::from(order) + carry;
        *byte = sum.to_le_bytes()[0];
        carry = sum >> 8;
    }
    assert_eq!(check(malleated), Err(BadSignature));
    for bit in 0..512 {
        let mut flipped = valid_signature;
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(check(flipped), Err(BadSignature), "bit {bit}");
    }
}

#[test]
fn signature_binds_domain_cluster_and_message() {
    const DOMAINS: [Domain; 11] = [
        Domain::Bundle,
        Domain::Session,
        Domain::SessionProof,
        Domain::Ticket,
        Domain::Receipt,
        Domain::Descriptor,
        Domain::Layout,
        Domain::ClockReading,
        Domain::NodeReport,
        Domain::Process,
        Domain::Replacement,
    ];
    let (key, public) = signer();
    let (cluster, other_cluster) = (ClusterId::from_bytes([1; 32]), ClusterId::from_bytes([2; 32]));
    for signing_domain in DOMAINS {
        let signature = key.sign(&signed_bytes(signing_domain, &cluster, b"bytes")).to_bytes();
        let signature = Signature::from_bytes(signature);
        for domain in DOMAINS {
            let verified = public.verify(domain, &cluster, b"bytes", &signature);
            assert_eq!(
                verified.is_ok(),
                domain == signing_domain,
                "{signing_domain:?} as {domain:?}"
            );
        }
        assert_eq!(
            public.verify(signing_domain, &other_cluster, b"bytes", &signature),
            Err(BadSignature)
        );
        assert_eq!(
            public.verify(signing_domain, &cluster, b"bytes.", &signature),
            Err(BadSignature)
        );
    }
}

#[test]
fn invalid_point_fails_verification() {
    let cluster = ClusterId::from_bytes([1; 32]);
    let (key, _) = signer();
    let signature = key.sign(&signed_bytes(Domain::Bundle, &cluster, b"")).to_bytes();
    // No curve point has y = 2.
    let mut bytes = [0; 32];
    bytes[0] = 2;
    let invalid_key = PublicKey::from_bytes(bytes);
    let signature = Signature::from_bytes(signature);
    assert_eq!(invalid_key.verify(Domain::Bundle, &cluster, b"", &signature), Err(BadSignature));
}
