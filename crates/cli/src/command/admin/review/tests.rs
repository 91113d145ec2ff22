use coffer_model::SUITE;
use coffer_model::hash::Hash;
use coffer_model::id::{InodeId, MemberId, NodeId};
use coffer_model::time::LogTime;

use super::*;

fn key(fill: u8) -> PublicKey {
    PublicKey::from_bytes([fill; 32])
}

fn descriptor() -> Descriptor {
    let member = |id, address: &str| Member {
        id: MemberId::from_u64(id),
        key: key(9),
        address: address.into(),
    };
    let node = |id| StorageNode {
        id: NodeId::from_bytes([id; 16]),
        key: key(8),
        zone: String::new(),
        weight: 1,
    };
    Descriptor {
        suite: SUITE,
        number: 3,
        previous: None,
        nonce: [0; 16],
        authority: vec![1],
        administrators: vec![key(1), key(2)],
        quorum: 1,
        members: vec![member(1, "one:1"), member(2, "two:2")],
        nodes: vec![node(1), node(2)],
        cosigners: vec![key(5)],
        replacement: None,
        open_registration: true,
    }
}

/// Each descriptor field, changed alone, produces its own review line. An unchanged descriptor produces a "no changes"
/// line.
#[test]
fn every_descriptor_change_is_described() {
    let current = descriptor();
    let check = |change: &dyn Fn(&mut Descriptor), expected: &[&str]| {
        let mut next = current.clone();
        change(&mut next);
        let lines = descriptor_changes(&ClusterId::from_bytes([1; 32]), &current, &next);
        assert_eq!(lines.len(), expected.len(), "{lines:?}");
        for (line, part) in lines.iter().zip(expected) {
            assert!(line.contains(part), "{line} has no {part}");
        }
    };
    check(&|_| {}, &["no changes except the descriptor number"]);
    check(&|next| next.suite = 2, &["the cipher suite or nonce"]);
    check(&|next| next.nonce = [1; 16], &["the cipher suite or nonce"]);
    check(
        &|next| next.nonce = Recovery { salt: [0; 2], common: 77, time_s: 0 }.nonce(),
        &["RECOVERY: continue from revision 77"],
    );
    check(&|next| next.authority = vec![2], &["change the certificate authority"]);
    check(
        &|next| next.administrators[0] = key(3),
        &[
            "remove administrator 0101",
            "add administrator 0303030303030303030303030303030303030303030303030303030303030303",
        ],
    );
    check(
        &|next| next.administrators.truncate(1),
        &["remove administrator 0202", "1 of 1 administrators must sign (now: 1 of 2)"],
    );
    check(&|next| next.quorum = 2, &["2 of 2 administrators must sign (now: 1 of 2)"]);
    check(&|next| next.members[0].id = MemberId::from_u64(7), &["remove member ", "add member "]);
    check(&|next| next.members[0].id = MemberId::from_u64(7), &["at \"one:1\" (key "; 2]);
    check(&|next| next.members[0].address = "x\ny".into(), &["to \"x\\ny\" (now: \"one:1\")"]);
    check(&|next| next.nodes.truncate(1), &["remove storage node 0202"]);
    check(
        &|next| {
            next.nodes
                .push(StorageNode { id: NodeId::from_bytes([3; 16]), ..current.nodes[0].clone() })
        },
        &["add storage node 03030303030303030303030303030303 (zone none, weight 1"],
    );
    check(&|next| next.nodes[1].zone = "b".into(), &["to zone \"b\" (now: none)"]);
    check(&|next| next.nodes[1].weight = 0, &["to 0 (now: 1)"]);
    check(&|next| next.cosigners.clear(), &["remove cosigner 0505"]);
    let policy = ReplacementPolicy { silent_ms_min: 60_000, join_token: Hash::from_bytes([6; 32]) };
    check(
        &|next| next.replacement = Some(policy.clone()),
        &["unreachable for 1 m, using the join token with hash 0606"],
    );
    check(&|next| next.open_registration = false, &["require an invite"]);
}

#[test]
fn order_description_includes_current_value() {
    let home = InodeId::from_bytes([4; 16]);
    let current = CurrentSettings {
        cluster: ClusterId::from_bytes([1; 32]),
        descriptor: descriptor(),
        retention_ms: 30 * 86_400_000,
        quota_bytes: Some(1 << 30),
    };
    let describe =
        |what: Decision, user: Option<&str>| current.order_change(&Order { number: 1, what }, user);
    let text = describe(Decision::Retention { ms: 5_400_000 }, None);
    assert!(text.contains("for 90 m") && text.contains("(now: 30 d)"), "{text}");
    let text = describe(Decision::Quota { home: Some(home), bytes: Some(5 << 20) }, Some("alice"));
    assert!(text.contains("alice") && text.contains("5 MiB (5242880 bytes)"), "{text}");
    let text = describe(Decision::Quota { home: None, bytes: None }, None);
    assert!(text.contains("quota to unlimited (now: 1.0 GiB (1073741824 bytes))"), "{text}");
    let expires = LogTime::from_unix_ms(0);
    let text = describe(Decision::Invite { invite: Hash::from_bytes([7; 32]), expires }, None);
    assert!(text.contains("0707") && text.contains("1970-01-01"), "{text}");
}
