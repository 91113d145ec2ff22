//! Replacing a lost volume under the replacement policy: the descriptor changes, and for a storage node the layout too.

use coffer_metadata_core::query;
use coffer_model::descriptor::{Descriptor, ReplacementPolicy, join_token_hash};
use coffer_model::id::{MemberId, NodeId};
use coffer_model::layout::Layout;
use coffer_model::log::SystemOp;
use coffer_model::signing::Signer;

use crate::invariants::Checker;
use crate::kit::{Cluster, Draft, Key, User, id16, inode, key};
use crate::random::check_replay;
use crate::system::{check_ignored, check_logged};

fn token() -> Key {
    Key::of("join token")
}

/// A cluster at core version 3 with a replacement policy.
fn with_policy() -> Cluster {
    let mut cluster = Cluster::new().at_version_3();
    set_policy(&mut cluster);
    cluster
}

fn set_policy(cluster: &mut Cluster) {
    let join_token = join_token_hash(&token().public_key());
    let policy = ReplacementPolicy { silent_ms_min: 60_000, join_token };
    cluster.change_descriptor(|next| next.replacement = Some(policy));
}

fn new_node(label: &str) -> (NodeId, Key) {
    (NodeId::from_bytes(id16(label)), Key::of(label))
}

/// The next descriptor, in which `new` replaces the node at index `at`.
fn descriptor_with_replacement(cluster: &Cluster, at: usize, new: &(NodeId, Key)) -> Descriptor {
    let previous = cluster.descriptor();
    let lost = previous.nodes[at].id;
    previous.with_node_replaced(lost, new.0, new.1.public_key()).unwrap()
}

/// The new node gets the lost node's partitions. The previous layout is retired only once the new node has proven that
/// it holds their chunks.
#[test]
fn replacement_node_must_prove_share() {
    let mut cluster = with_policy();
    let mut alice = User::join(&mut cluster, "alice");
    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "a"), inode("a"), &[1, 2, 3]);
    alice.act(&mut cluster, &draft);
    let report = cluster.report(1, 1);
    check_logged(&mut cluster, report);
    let proof = cluster.proof(1, 1, 3);
    check_logged(&mut cluster, proof);

    let (lost, new) = (cluster.nodes[1].0, new_node("a new node"));
    let before = cluster.layouts().current().clone();
    let next = descriptor_with_replacement(&cluster, 1, &new);
    let op = cluster.replacement(&next, &token(), 2);
    check_logged(&mut cluster, op.clone());
    assert_eq!(cluster.descriptor(), next);
    let layouts = cluster.layouts();
    let (after, previous) = (layouts.current(), layouts.previous());
    assert_eq!((after.version(), layouts.since), (2, 3));
    assert_eq!(previous, std::slice::from_ref(&before));
    for partition in before.partitions() {
        let renamed = before.holders(partition).map(|id| if id == lost { new.0 } else { id });
        assert!(renamed.eq(after.holders(partition)));
    }
    let administrators = [cluster.admin_key()];
    let pairs = [(lost, new.0)];
    let signed = &layouts.signed[0];
    let read = Layout::verify_replaced(signed, &cluster.id, &administrators, &pairs);
    assert_eq!(read.as_ref(), Ok(after));
    assert!(query::nodes(&cluster.tables).unwrap().is_empty(), "the lost node's report is removed");
    assert!(query::proofs(&cluster.tables).unwrap().is_empty(), "the lost node's proof is removed");
    check_ignored("the same again", &mut cluster, op);
    let proof = cluster.proof(1, 2, 3);
    check_ignored("a proof by the lost one", &mut cluster, proof);
    let report = cluster.report(1, 2);
    check_ignored("a report by the lost one", &mut cluster, report);

    cluster.nodes[1] = new;
    for (node, layout_count) in [(0, 2), (2, 2), (1, 1)] {
        let proof = cluster.proof(node, 2, 3);
        check_logged(&mut cluster, proof);
        assert_eq!(cluster.layouts().signed.len(), layout_count);
    }
    // Administrators can build on the resulting layout.
    let layout = cluster.layout_on(3, &[1, 0, 2]);
    let op = cluster.next_layout(&layout);
    check_logged(&mut cluster, op);
    check_replay(&cluster);
    Checker::new(cluster.id).check(&cluster.tables);
}

#[test]
fn member_replacement_keeps_layout() {
    let mut cluster = with_policy();
    let new = Key::of("a new member");
    let previous = cluster.descriptor();
    let next = previous.with_member_replaced(
        cluster.members[2].0,
        MemberId::from_u64(77),
        new.public_key(),
    );
    let next = next.unwrap();
    let op = cluster.replacement(&next, &token(), 1);
    check_ignored("one of three members", &mut cluster, op);
    let op = cluster.replacement(&next, &token(), 2);
    check_logged(&mut cluster, op);
    assert_eq!(cluster.descriptor(), next);
    assert_eq!(cluster.layouts().current().version(), 1);
    cluster.members[2] = (MemberId::from_u64(77), new);
    cluster.tick_by(1);
}

/// A replacement needs a policy, its join token, a majority of members and core version 3. Each case omits one.
#[test]
fn unauthorised_replacement_is_ignored() {
    let base = with_policy();
    let new = new_node("a new node");
    let next = descriptor_with_replacement(&base, 0, &new);
    let valid_op = base.replacement(&next, &token(), 2);
    let rows: Vec<(&str, SystemOp)> = vec![
        ("another token", base.replacement(&next, &Key::of("mallory"), 3)),
        ("no majority", base.replacement(&next, &token(), 1)),
        ("another zone", {
            let mut next = next.clone();
            next.nodes[0].zone = "elsewhere".to_owned();
            base.replacement(&next, &token(), 3)
        }),
    ];
    for (case_name, op) in rows {
        check_ignored(case_name, &mut base.clone(), op);
    }
    check_logged(&mut base.clone(), valid_op);

    let mut version_2 = Cluster::new();
    set_policy(&mut version_2);
    let op = version_2.replacement(&descriptor_with_replacement(&version_2, 0, &new), &token(), 3);
    check_ignored("version 2", &mut version_2, op);
    let no_policy = Cluster::new().at_version_3();
    let op = no_policy.replacement(&descriptor_with_replacement(&no_policy, 0, &new), &token(), 3);
    check_ignored("no policy", &mut no_policy.clone(), op);
}

/// Replacement nodes that are themselves lost before they catch up cannot accumulate previous layouts without bound.
#[test]
fn replacements_respect_previous_layout_limit() {
    let mut cluster = with_policy();
    for number in 0..8 {
        let new = new_node(&format!("newcomer {number}"));
        let op = cluster.replacement(&descriptor_with_replacement(&cluster, 0, &new), &token(), 2);
        check_logged(&mut cluster, op);
        cluster.nodes[0] = new;
    }
    let new = new_node("newcomer 8");
    let op = cluster.replacement(&descriptor_with_replacement(&cluster, 0, &new), &token(), 2);
    check_ignored("a ninth", &mut cluster, op.clone());
    let proofs: Vec<SystemOp> = (0..3).map(|node| cluster.proof(node, 9, 0)).collect();
    for proof in proofs {
        check_logged(&mut cluster, proof);
    }
    assert!(cluster.layouts().previous().is_empty());
    check_logged(&mut cluster, op);
}

#[test]
fn replacing_empty_node_keeps_layout() {
    let mut cluster = with_policy();
    cluster.add_node();
    let op = cluster.replacement(
        &descriptor_with_replacement(&cluster, 3, &new_node("new")),
        &token(),
        2,
    );
    check_logged(&mut cluster, op);
    assert_eq!(cluster.layouts().current().version(), 1);
}
