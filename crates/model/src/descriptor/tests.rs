use ed25519_dalek::{Signer as _, SigningKey};

use super::*;
use crate::signing::signed_bytes;

struct Key(SigningKey);

impl Key {
    fn new(seed: u8) -> Self {
        Self(SigningKey::from_bytes(&[seed; 32]))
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

fn administrator() -> Key {
    Key::new(1)
}
fn token() -> Key {
    Key::new(2)
}
fn member(number: u8) -> Key {
    Key::new(0x10 + number)
}
fn node(number: u8) -> Key {
    Key::new(0x20 + number)
}
fn new_server() -> Key {
    Key::new(0x30)
}
fn member_id(number: u8) -> MemberId {
    MemberId::from_u64(u64::from(number) + 1)
}
fn node_id(number: u8) -> NodeId {
    NodeId::from_bytes([number + 1; 16])
}
const NEW_NODE: NodeId = NodeId::from_bytes([0x77; 16]);
const NEW_MEMBER: MemberId = MemberId::from_u64(0x77);

fn previous() -> Descriptor {
    Descriptor {
        suite: crate::SUITE,
        number: 4,
        previous: Some(Hash::of("coffer/v1/descriptor", b"the one before")),
        nonce: [7; 16],
        authority: b"authority".to_vec(),
        administrators: vec![administrator().public_key()],
        quorum: 1,
        members: (0..3)
            .map(|number| Member {
                id: member_id(number),
                key: member(number).public_key(),
                address: format!("member-{number}:7400"),
            })
            .collect(),
        nodes: (0..3)
            .map(|number| StorageNode {
                id: node_id(number),
                key: node(number).public_key(),
                zone: format!("zone-{number}"),
                weight: 5,
            })
            .collect(),
        cosigners: Vec::new(),
        replacement: Some(ReplacementPolicy {
            silent_ms_min: 60_000,
            join_token: join_token_hash(&token().public_key()),
        }),
        open_registration: true,
    }
}

fn node_replaced() -> Descriptor {
    previous().with_node_replaced(node_id(1), NEW_NODE, new_server().public_key()).unwrap()
}

fn member_replaced() -> Descriptor {
    previous().with_member_replaced(member_id(1), NEW_MEMBER, new_server().public_key()).unwrap()
}

/// Signs `next` as a replacement with the given keys.
fn signed(next: &Descriptor, signers: &[Key]) -> SignedDescriptor {
    let bytes = encode(next);
    let signatures = signers
        .iter()
        .map(|key| (key.public_key(), key.sign(Domain::Replacement, &CLUSTER, &bytes)))
        .collect();
    SignedDescriptor { bytes, signatures }
}

fn check(next: &Descriptor, signers: &[Key]) -> Result<Link, DescriptorError> {
    signed(next, signers).verify_link(&CLUSTER, &previous()).map(|(found, link)| {
        assert_eq!(found, *next);
        link
    })
}

#[test]
fn token_and_majority_replace_volume() {
    let node = Replaced::Node { lost: node_id(1), new: NEW_NODE };
    let signers = [token(), member(0), member(2)];
    assert_eq!(check(&node_replaced(), &signers), Ok(Link::Replacement(node)));
    // Signature order and surplus signatures do not matter.
    let signers = [member(2), Key::new(0x70), member(1), token(), member(0)];
    assert_eq!(check(&node_replaced(), &signers), Ok(Link::Replacement(node)));
    let replaced_member = Replaced::Member { lost: member_id(1), new: NEW_MEMBER };
    let signers = [token(), member(0), member(2)];
    assert_eq!(check(&member_replaced(), &signers), Ok(Link::Replacement(replaced_member)));
    let bytes = encode(&signed(&member_replaced(), &signers));
    assert_eq!(previous().follow(&CLUSTER, [bytes]), Ok(member_replaced()));
    let signed_by_administrator =
        SignedDescriptor::next(&CLUSTER, &node_replaced(), &[&administrator() as &dyn Signer]);
    let (_, link) = signed_by_administrator.verify_link(&CLUSTER, &previous()).unwrap();
    assert_eq!(link, Link::Administrators);
}

/// Without an administrator, only one server's ID and key may change. Each case alters one more field of a valid
/// replacement.
#[test]
fn replacement_with_other_changes_is_rejected() {
    type Change = fn(&mut Descriptor);
    let rows: [(&str, Change); 22] = [
        ("two nodes", |next| {
            (next.nodes[0].id, next.nodes[0].key) =
                (NodeId::from_bytes([0x78; 16]), Key::new(0x31).public_key());
        }),
        ("a member as well", |next| {
            (next.members[0].id, next.members[0].key) = (NEW_MEMBER, Key::new(0x31).public_key());
        }),
        ("the zone", |next| next.nodes[1].zone = "zone-0".to_owned()),
        ("the weight", |next| next.nodes[1].weight = 6),
        ("another node's weight", |next| next.nodes[0].weight = 6),
        ("the order", |next| next.nodes.swap(0, 1)),
        ("a node more", |next| {
            let more = StorageNode { id: NodeId::from_bytes([0x79; 16]), ..next.nodes[0].clone() };
            next.nodes.push(more);
        }),
        ("a node less", |next| next.nodes.truncate(2)),
        ("a member less", |next| next.members.truncate(2)),
        ("an address", |next| next.members[1].address = "elsewhere:7400".to_owned()),
        ("the old key", |next| next.nodes[1].key = node(1).public_key()),
        ("the old id", |next| next.nodes[1].id = node_id(1)),
        ("another node's id", |next| next.nodes[1].id = node_id(0)),
        ("another node's key", |next| next.nodes[1].key = node(0).public_key()),
        ("a member's key", |next| next.nodes[1].key = member(0).public_key()),
        ("the token's key", |next| next.nodes[1].key = token().public_key()),
        ("the administrator's key", |next| next.nodes[1].key = administrator().public_key()),
        ("the administrators", |next| next.administrators.push(new_server().public_key())),
        ("the policy", |next| next.replacement = None),
        ("registration", |next| next.open_registration = false),
        ("the number", |next| next.number += 1),
        ("the one before", |next| next.previous = None),
    ];
    for (case, change) in rows {
        let mut next = node_replaced();
        change(&mut next);
        let found = check(&next, &[token(), member(0), member(1), member(2)]);
        assert!(matches!(found, Err(DescriptorError::NotReplacement(_))), "{case}: {found:?}");
    }
    let rows: [(&str, Change); 3] = [
        ("two members", |next| {
            (next.members[0].id, next.members[0].key) =
                (MemberId::from_u64(0x78), Key::new(0x31).public_key());
        }),
        ("the address", |next| next.members[1].address = "elsewhere:7400".to_owned()),
        ("another member's id", |next| next.members[1].id = member_id(0)),
    ];
    for (case, change) in rows {
        let mut next = member_replaced();
        change(&mut next);
        let found = check(&next, &[token(), member(0), member(1), member(2)]);
        assert!(matches!(found, Err(DescriptorError::NotReplacement(_))), "{case}: {found:?}");
    }
    let unchanged = previous().successor().unwrap();
    let found = check(&unchanged, &[token(), member(0), member(2)]);
    assert_eq!(found, Err(DescriptorError::NotReplacement("it replaces no server")));
}

#[test]
fn replacement_requires_token_and_majority() {
    let no_majority_error =
        Err(DescriptorError::NotReplacement("it is not signed by a majority of the members"));
    let signature_error = Err(DescriptorError::Signature);
    let next = member_replaced();
    assert_eq!(check(&next, &[token()]), no_majority_error);
    assert_eq!(check(&next, &[token(), member(0)]), no_majority_error, "one of three");
    assert_eq!(check(&next, &[token(), member(0), member(0)]), no_majority_error, "the same twice");
    assert_eq!(
        check(&next, &[token(), member(0), member(1)]),
        no_majority_error,
        "with the lost one"
    );
    assert_eq!(
        check(&next, &[token(), member(0), new_server()]),
        no_majority_error,
        "with the new one"
    );
    assert_eq!(check(&next, &[token(), member(0), node(0)]), no_majority_error, "with a node");
    assert_eq!(
        check(&next, &[member(0), member(1), member(2)]),
        signature_error,
        "without the token"
    );
    let signers = [Key::new(0x40), member(0), member(1), member(2)];
    assert_eq!(check(&next, &signers), signature_error, "the token of another cluster");
    assert_eq!(check(&next, &[administrator(), member(0), member(2)]), signature_error);

    // Signatures over other bytes, or for another domain or cluster, are ignored.
    let good = signed(&next, &[token(), member(0), member(2)]);
    let other_bytes = SignedDescriptor { bytes: encode(&node_replaced()), ..good.clone() };
    assert_eq!(other_bytes.verify_next(&CLUSTER, &previous()), Err(DescriptorError::Signature));
    let other_cluster = ClusterId::from_bytes([8; 32]);
    assert_eq!(good.verify_next(&other_cluster, &previous()), Err(DescriptorError::Signature));
    let mut wrong_domain = good.clone();
    for (index, key) in [token(), member(0), member(2)].iter().enumerate() {
        wrong_domain.signatures[index].1 = key.sign(Domain::Descriptor, &CLUSTER, &good.bytes);
    }
    assert_eq!(wrong_domain.verify_next(&CLUSTER, &previous()), Err(DescriptorError::Signature));

    let without_policy = Descriptor { replacement: None, ..previous() };
    let next = Descriptor { previous: Some(without_policy.hash()), replacement: None, ..next };
    let found =
        signed(&next, &[token(), member(0), member(2)]).verify_next(&CLUSTER, &without_policy);
    assert_eq!(found, Err(DescriptorError::Signature), "no policy");
}

/// A single member can approve node replacements, but not its own.
#[test]
fn single_member_cannot_replace_itself() {
    let previous = Descriptor { members: previous().members[..1].to_vec(), ..previous() };
    let next = previous.with_member_replaced(member_id(0), NEW_MEMBER, new_server().public_key());
    let signed_next = signed(&next.unwrap(), &[token(), member(0)]);
    assert!(signed_next.verify_next(&CLUSTER, &previous).is_err());
    let next =
        previous.with_node_replaced(node_id(0), NEW_NODE, new_server().public_key()).unwrap();
    signed(&next, &[token(), member(0)]).verify_next(&CLUSTER, &previous).unwrap();
}

/// A layout accepts only the node replacements that the verified descriptor chain contains.
#[test]
fn layout_accepts_only_authorised_replacements() {
    let ids: Vec<NodeId> = (0..4).map(node_id).collect();
    let table = (0..1u16 << 10).flat_map(|partition| [partition % 4, (partition + 1) % 4]);
    let layout = Layout::new(5, 10, 2, ids.clone(), table.collect()).unwrap();
    let first = layout.sign(&CLUSTER, &administrator());
    let keys = [administrator().public_key()];
    let pair = (ids[1], NEW_NODE);
    let second = Layout::with_replaced(&first, pair.0, pair.1).unwrap().unwrap();
    let verified = Layout::verify_replaced(&second, &CLUSTER, &keys, &[pair]).unwrap();
    assert_eq!((verified.version(), verified.nodes()[1]), (6, NEW_NODE));
    assert!(verified.partitions().all(|partition| {
        let renamed = layout.holders(partition).map(|id| if id == ids[1] { NEW_NODE } else { id });
        renamed.eq(verified.holders(partition))
    }));
    assert_eq!(Layout::decode_trusted(&second), Ok(verified));

    // No descriptor authorises this replacement.
    for authorised in [&[][..], &[(ids[1], ids[3])], &[(ids[0], NEW_NODE)]] {
        let result = Layout::verify_replaced(&second, &CLUSTER, &keys, authorised);
        assert_eq!(result, Err(LayoutError::NotReplaced(ids[1])));
    }
    assert!(Layout::verify(&second, &CLUSTER, &keys).is_err());
    let outsider = [Key::new(0x50).public_key()];
    let result = Layout::verify_replaced(&second, &CLUSTER, &outsider, &[pair]);
    assert_eq!(result, Err(LayoutError::Signature));

    // The replacement node is replaced in turn.
    let second_replacement = NodeId::from_bytes([0x78; 16]);
    let third = Layout::with_replaced(&second, NEW_NODE, second_replacement).unwrap().unwrap();
    let authorised = [pair, (NEW_NODE, second_replacement)];
    let verified = Layout::verify_replaced(&third, &CLUSTER, &keys, &authorised).unwrap();
    assert_eq!((verified.version(), verified.nodes()[1]), (7, second_replacement));
    assert!(Layout::is_signed_by(&third, &CLUSTER, &keys));

    // The lost node must be in the layout, and the new one must not.
    assert_eq!(Layout::with_replaced(&third, ids[1], NEW_NODE), Ok(None));
    assert!(Layout::with_replaced(&third, ids[0], second_replacement).is_err());
    let damaged = [&first[..], &encode(&Vec::<(NodeId, NodeId)>::new())].concat();
    assert!(Layout::decode_trusted(&damaged).is_err(), "an empty list");
    let duplicate_pair = [&first[..], &encode(&vec![pair, pair])].concat();
    assert!(Layout::decode_trusted(&duplicate_pair).is_err());
}

#[test]
fn layout_limits_replacement_count() {
    let ids: Vec<NodeId> = (0..2).map(node_id).collect();
    let layout = Layout::new(1, 10, 1, ids, vec![0; 1 << 10]).unwrap();
    let mut signed = layout.sign(&CLUSTER, &administrator());
    let id = |number: usize| NodeId::from_bytes((1000 + number as u128).to_le_bytes());
    let mut last = node_id(0);
    for number in 0..crate::layout::REPLACEMENTS_MAX {
        signed = Layout::with_replaced(&signed, last, id(number)).unwrap().unwrap();
        last = id(number);
    }
    assert_eq!(Layout::decode_trusted(&signed).unwrap().version(), 257);
    assert!(Layout::with_replaced(&signed, last, NEW_NODE).is_err());
}

/// Duplicate, foreign and wrong-domain signatures do not count towards a quorum, and an empty set never suffices.
#[test]
fn each_administrator_counts_once() {
    type Row<'a> = (&'a str, &'a [&'a Key], u8, &'a [&'a Key], bool);
    const BYTES: &[u8] = b"an order";
    let (first, second, outsider) = (&Key::new(1), &Key::new(2), &Key::new(3));
    let rows: &[Row<'_>] = &[
        ("both", &[first, second], 2, &[first, second], true),
        ("one", &[first, second], 2, &[first], false),
        ("one twice", &[first, second], 2, &[first, first], false),
        ("one that is listed twice", &[first, first], 2, &[first, first], false),
        ("one with a stranger", &[first, second], 2, &[outsider, first], false),
        ("strangers where none is wanted", &[first], 0, &[outsider], false),
        ("nobody where none is wanted", &[first], 0, &[], false),
        ("more than there are", &[first, second], 255, &[first, second], false),
    ];
    for (case, administrators, quorum, signers, expected) in rows {
        let keys = administrators.iter().map(|key| key.public_key()).collect();
        let descriptor = Descriptor { administrators: keys, quorum: *quorum, ..previous() };
        let sign = |domain| -> Vec<_> {
            let signed = |key: &&Key| (key.public_key(), key.sign(domain, &CLUSTER, BYTES));
            signers.iter().map(signed).collect()
        };
        let approves =
            |signatures: &[_]| descriptor.approves(Domain::Order, &CLUSTER, BYTES, signatures);
        assert_eq!(approves(&sign(Domain::Order)), *expected, "{case}");
        assert!(!approves(&sign(Domain::Layout)), "{case}: for another purpose");
    }
}
