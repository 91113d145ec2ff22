use ed25519_dalek::{Signer as _, SigningKey};

use super::*;
use crate::descriptor::Member;
use crate::id::MemberId;
use crate::signing::signed_bytes;

struct Key(SigningKey);

impl Key {
    fn new(fill: u8) -> Self {
        Self(SigningKey::from_bytes(&[fill; 32]))
    }
}

impl Signer for Key {
    fn public_key(&self) -> PublicKey {
        PublicKey::from_bytes(self.0.verifying_key().to_bytes())
    }

    fn sign(&self, domain: Domain, cluster: &ClusterId, bytes: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(domain, cluster, bytes)).to_bytes())
    }
}

const CLUSTER: ClusterId = ClusterId::from_bytes([9; 32]);

/// A descriptor with a quorum of two.
fn descriptor(administrators: &[&Key]) -> Descriptor {
    Descriptor {
        suite: crate::SUITE,
        number: 7,
        previous: None,
        nonce: [0; 16],
        authority: Vec::new(),
        administrators: administrators.iter().map(|key| key.public_key()).collect(),
        quorum: 2,
        members: vec![Member {
            id: MemberId::from_u64(1),
            key: Key::new(90).public_key(),
            address: "localhost:1".to_owned(),
        }],
        nodes: Vec::new(),
        cosigners: Vec::new(),
        replacement: None,
        open_registration: true,
    }
}

fn next(previous: &Descriptor) -> Descriptor {
    Descriptor {
        number: previous.number + 1,
        previous: Some(previous.hash()),
        open_registration: !previous.open_registration,
        ..previous.clone()
    }
}

fn cluster_state(descriptor: &Descriptor) -> ClusterState<'_> {
    ClusterState { cluster: CLUSTER, descriptor, order_number: 4 }
}

fn order(number: u64) -> Order {
    Order { number, what: Decision::Retention { ms: 1000 } }
}

/// Two of three administrators sign a descriptor and an order, passing the file as bytes. The result passes a member's
/// checks.
#[test]
fn proposal_requires_quorum() {
    let (a, b, c) = (Key::new(1), Key::new(2), Key::new(3));
    let current = descriptor(&[&a, &b, &c]);
    for mut proposal in [
        Proposal::of_descriptor(CLUSTER, &next(&current)),
        Proposal::of_order(CLUSTER, &order(5), None),
    ] {
        let too_few = |signed| Err(ProposalError::TooFew { signed, quorum: 2 });
        assert_eq!(proposal.finalise(cluster_state(&current)), too_few(0));
        assert_eq!(proposal.sign(cluster_state(&current), &a).unwrap().missing_signatures(), 1);
        assert_eq!(proposal.finalise(cluster_state(&current)), too_few(1));
        let mut proposal = Proposal::from_bytes(&proposal.to_bytes()).unwrap();
        let review = proposal.sign(cluster_state(&current), &c).unwrap();
        assert_eq!(
            (review.missing_signatures(), review.signed_by),
            (0, vec![a.public_key(), c.public_key()])
        );
        match proposal.finalise(cluster_state(&current)).unwrap() {
            Signed::Descriptor(signed) => {
                assert_eq!(signed.verify_next(&CLUSTER, &current), Ok(next(&current)));
            }
            Signed::Order { bytes, signatures } => {
                assert_eq!(bytes, encode(&order(5)));
                assert!(current.approves(Domain::Order, &CLUSTER, &bytes, &signatures));
            }
        }
    }
}

#[test]
fn signing_errors_report_cause() {
    let (a, b, c, outsider) = (Key::new(1), Key::new(2), Key::new(3), Key::new(4));
    let current = descriptor(&[&a, &b, &c]);
    let mut proposal = Proposal::of_descriptor(CLUSTER, &next(&current));
    proposal.sign(cluster_state(&current), &a).unwrap();
    let signed_by_a = proposal.clone();

    let key = a.public_key();
    assert_eq!(
        proposal.sign(cluster_state(&current), &a),
        Err(ProposalError::AlreadySigned { key })
    );
    let key = outsider.public_key();
    assert_eq!(
        proposal.sign(cluster_state(&current), &outsider),
        Err(ProposalError::NotAnAdministrator { key })
    );
    assert_eq!(proposal, signed_by_a);

    // A duplicate signature, which no command would write.
    proposal.signatures.push(proposal.signatures[0]);
    let key = a.public_key();
    assert_eq!(proposal.review(cluster_state(&current)), Err(ProposalError::AlreadySigned { key }));

    // The record was changed after it was signed.
    let other_descriptor = Descriptor { quorum: 1, ..next(&current) };
    proposal =
        Proposal { record: Record::Descriptor(encode(&other_descriptor)), ..signed_by_a.clone() };
    assert_eq!(
        proposal.review(cluster_state(&current)),
        Err(ProposalError::SignatureMismatch { key })
    );
    // A descriptor signature is not valid for an order.
    proposal = Proposal { record: Record::Order(encode(&order(5))), ..signed_by_a.clone() };
    assert_eq!(
        proposal.review(cluster_state(&current)),
        Err(ProposalError::SignatureMismatch { key })
    );

    let other_cluster =
        ClusterState { cluster: ClusterId::from_bytes([8; 32]), ..cluster_state(&current) };
    assert!(matches!(signed_by_a.review(other_cluster), Err(ProposalError::OtherCluster { .. })));
    let without_members = Descriptor { members: Vec::new(), ..next(&current) };
    assert!(matches!(
        Proposal::of_descriptor(CLUSTER, &without_members).review(cluster_state(&current)),
        Err(ProposalError::Refused(_))
    ));
}

/// A superseded proposal is reported as stale, and an applied one as applied.
#[test]
fn superseded_proposal_is_stale() {
    let (a, b, c) = (Key::new(1), Key::new(2), Key::new(3));
    let current = descriptor(&[&a, &b, &c]);
    let mut proposal = Proposal::of_descriptor(CLUSTER, &next(&current));
    proposal.sign(cluster_state(&current), &a).unwrap();
    assert_eq!(proposal.review(cluster_state(&next(&current))), Err(ProposalError::Current));
    let other_descriptor = Descriptor { quorum: 1, ..next(&current) };
    assert_eq!(
        proposal.sign(cluster_state(&other_descriptor), &b),
        Err(ProposalError::Stale { what: "descriptor", number: 8, now: 8 })
    );
    let proposal = Proposal::of_order(CLUSTER, &order(4), None);
    assert_eq!(
        proposal.review(cluster_state(&current)),
        Err(ProposalError::Stale { what: "order", number: 4, now: 4 })
    );
}

/// Two of three administrators sign an order, and one of them is removed before submission.
#[test]
fn removed_administrator_signature_is_ignored() {
    let (a, b, c) = (Key::new(1), Key::new(2), Key::new(3));
    let current = descriptor(&[&a, &b, &c]);
    let mut proposal = Proposal::of_order(CLUSTER, &order(5), None);
    proposal.sign(cluster_state(&current), &a).unwrap();
    proposal.sign(cluster_state(&current), &b).unwrap();
    assert!(proposal.finalise(cluster_state(&current)).is_ok());
    let after_removal = descriptor(&[&a, &c]);
    let review = proposal.review(cluster_state(&after_removal)).unwrap();
    assert_eq!((review.missing_signatures(), review.not_counted), (1, vec![b.public_key()]));
    assert_eq!(
        proposal.finalise(cluster_state(&after_removal)),
        Err(ProposalError::TooFew { signed: 1, quorum: 2 })
    );
    proposal.sign(cluster_state(&after_removal), &c).unwrap();
    let Signed::Order { signatures, .. } =
        proposal.finalise(cluster_state(&after_removal)).unwrap()
    else {
        panic!("an order");
    };
    assert!(signatures.iter().all(|(key, _)| *key != b.public_key()));
}

/// Covers every truncation, trailing bytes, a wrong magic or version, an oversized file and too many signatures.
#[test]
fn malformed_file_is_rejected() {
    let a = Key::new(1);
    let current = descriptor(&[&a]);
    let mut proposal = Proposal::of_order(CLUSTER, &order(5), None);
    proposal.sign(cluster_state(&current), &a).unwrap();
    let bytes = proposal.to_bytes();
    assert_eq!(Proposal::from_bytes(&bytes), Ok(proposal.clone()));
    for length in 0..bytes.len() {
        assert!(Proposal::from_bytes(&bytes[..length]).is_err(), "{length}");
    }
    assert!(Proposal::from_bytes(&[bytes.as_slice(), &[0]].concat()).is_err());
    assert!(Proposal::from_bytes(b"something else altogether").is_err());
    let mut with_unknown_version = bytes.clone();
    with_unknown_version[8] = 2;
    assert_eq!(Proposal::from_bytes(&with_unknown_version), Err(ProposalError::UnknownVersion(2)));
    let mut oversized = bytes;
    oversized.resize(PROPOSAL_BYTES_MAX + 1, 0);
    assert!(matches!(Proposal::from_bytes(&oversized), Err(ProposalError::NotAProposal(_))));
    proposal.signatures = vec![proposal.signatures[0]; SIGNATURES_MAX + 1];
    assert_eq!(Proposal::from_bytes(&proposal.to_bytes()), Err(ProposalError::TooManySignatures));
}
