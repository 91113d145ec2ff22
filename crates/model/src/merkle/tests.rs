use proptest::prelude::*;

use super::*;

fn leaves(count: usize) -> Vec<TreeHash> {
    (0..count).map(|index| leaf_hash(&index.to_le_bytes())).collect()
}

proptest! {
    #[test]
    fn inclusion_proofs_verify_only_their_leaf(count in 1usize..80, position in 0usize..80, flip in 0usize..256) {
        let leaves = leaves(count);
        let tree = Tree::new(&leaves);
        prop_assert_eq!(tree.root(), root(&leaves));
        let position = position % count;
        let path = tree.path(position).unwrap().to_vec();
        let check = |index: usize, leaf: &TreeHash, path: &[TreeHash]| {
            verify_inclusion(index as u64, count as u64, leaf, path, &tree.root())
        };
        prop_assert_eq!(check(position, &leaves[position], &path), Ok(()));
        let mut wrong_hash = leaves[position];
        wrong_hash[flip / 8] ^= 1 << (flip % 8);
        prop_assert_eq!(check(position, &wrong_hash, &path), Err(BadProof));
        if count > 1 {
            prop_assert_eq!(check((position + 1) % count, &leaves[position], &path), Err(BadProof));
            prop_assert_eq!(check(position, &leaves[position], &path[1..]), Err(BadProof));
        }
        let mut longer_path = path.clone();
        longer_path.push(wrong_hash);
        prop_assert_eq!(check(position, &leaves[position], &longer_path), Err(BadProof));
    }

    #[test]
    fn frontier_root_matches_tree_root(count in 0usize..200) {
        let leaves = leaves(count);
        let mut frontier = Frontier::default();
        for leaf in &leaves {
            frontier.append(*leaf);
        }
        prop_assert_eq!(frontier.root(), root(&leaves));
        prop_assert_eq!(frontier.size(), count as u64);
    }
}

/// Parses a hash from the published vectors. An empty value cannot be a [`TreeHash`] and counts as rejected.
/// Placeholder words ("don't care") are hashed, so equal words give equal hashes.
fn hash(value: &serde_json::Value) -> Result<TreeHash, BadProof> {
    let bytes = hex::decode(value.as_str().unwrap()).unwrap();
    match bytes.len() {
        0 => Err(BadProof),
        32 => Ok(bytes.try_into().unwrap()),
        _ => Ok(leaf_hash(&bytes)),
    }
}

fn proof(value: &serde_json::Value) -> Result<Vec<TreeHash>, BadProof> {
    value.as_array().unwrap().iter().map(hash).collect()
}

/// Runs `verify` on every vector. The `refuse` field is `wantErr` in the upstream vectors.
fn check_vectors(text: &str, verify: impl Fn(&serde_json::Value) -> Result<(), BadProof>) {
    let rows: Vec<serde_json::Value> = serde_json::from_str(text).unwrap();
    assert_eq!(rows.len(), 98);
    for row in rows {
        let expected = if row["refuse"].as_bool().unwrap() { Err(BadProof) } else { Ok(()) };
        assert_eq!(verify(&row), expected, "{}", row["name"]);
    }
}

#[test]
fn inclusion_matches_published_vectors() {
    check_vectors(include_str!("../../testdata/merkle/inclusion.json"), |row| {
        let (index, size) = (row["index"].as_u64().unwrap(), row["size"].as_u64().unwrap());
        let path = proof(&row["proof"])?;
        verify_inclusion(index, size, &hash(&row["leaf"])?, &path, &hash(&row["root"])?)
    });
}

/// Nine vectors have an old size of zero. They expect rejection, even where a literal reading of RFC 9162 would accept
/// (two empty trees with any roots).
#[test]
fn consistency_matches_published_vectors() {
    check_vectors(include_str!("../../testdata/merkle/consistency.json"), |row| {
        let (old, new) = (row["size1"].as_u64().unwrap(), row["size2"].as_u64().unwrap());
        let path = proof(&row["proof"])?;
        verify_consistency(old, new, &hash(&row["root1"])?, &hash(&row["root2"])?, &path)
    });
}

/// A38: inclusion and consistency proofs for an empty tree are rejected.
#[test]
fn empty_tree_proofs_are_rejected() {
    let (empty, sample_leaf) = (root(&[]), leaf_hash(b"leaf"));
    for any in [empty, sample_leaf, [0; 32]] {
        assert_eq!(verify_inclusion(0, 0, &any, &[], &any), Err(BadProof));
        assert_eq!(verify_inclusion(0, 0, &sample_leaf, &[any], &any), Err(BadProof));
        for size in [0, 1, 2, u64::MAX] {
            assert_eq!(verify_consistency(0, size, &any, &sample_leaf, &[]), Err(BadProof));
            assert_eq!(verify_consistency(0, size, &any, &any, &[]), Err(BadProof));
            assert_eq!(
                verify_consistency(0, size, &any, &sample_leaf, &[sample_leaf]),
                Err(BadProof)
            );
        }
    }
}

/// A literal transcription of RFC 9162, section 2.1.4.1.
fn consistency_proof(old: usize, leaves: &[TreeHash], is_complete: bool) -> Vec<TreeHash> {
    if old == leaves.len() {
        return if is_complete { Vec::new() } else { vec![root(leaves)] };
    }
    let middle = split(leaves.len());
    let (left, right) = leaves.split_at(middle);
    if old <= middle {
        let mut path = consistency_proof(old, left, is_complete);
        path.push(root(right));
        path
    } else {
        let mut path = consistency_proof(old - middle, right, false);
        path.push(root(left));
        path
    }
}

proptest! {
    #[test]
    fn consistency_proofs_verify_only_their_prefix(new in 1usize..80, old in 1usize..80, flip in 0usize..256, position in any::<prop::sample::Index>()) {
        let old = 1 + (old - 1) % new;
        let leaves = leaves(new);
        let (old_root, new_root) = (root(&leaves[..old]), root(&leaves));
        let path = consistency_proof(old, &leaves, true);
        prop_assert_eq!(leaves.consistency(old as u64, new as u64), Ok(path.clone()));
        prop_assert_eq!(leaves.root_at(old as u64), Ok(old_root));
        let check = |old: usize, old_root: &TreeHash, new_root: &TreeHash, path: &[TreeHash]| {
            verify_consistency(old as u64, new as u64, old_root, new_root, path)
        };
        prop_assert_eq!(check(old, &old_root, &new_root, &path), Ok(()));
        let mut wrong_hash = old_root;
        wrong_hash[flip / 8] ^= 1 << (flip % 8);
        prop_assert_eq!(check(old, &wrong_hash, &new_root, &path), Err(BadProof));
        prop_assert_eq!(check(old, &old_root, &wrong_hash, &path), Err(BadProof));
        let mut longer_path = path.clone();
        longer_path.push(wrong_hash);
        prop_assert_eq!(check(old, &old_root, &new_root, &longer_path), Err(BadProof));
        if !path.is_empty() {
            prop_assert_eq!(check(old, &old_root, &new_root, &path[1..]), Err(BadProof));
            let mut corrupted = path.clone();
            corrupted[position.index(path.len())][flip / 8] ^= 1 << (flip % 8);
            prop_assert_eq!(check(old, &old_root, &new_root, &corrupted), Err(BadProof));
        }
    }

    #[test]
    fn proof_verification_never_panics(index in any::<u64>(), size in any::<u64>(), length in 0usize..70) {
        let path = leaves(length);
        let any = leaf_hash(b"any");
        let _ = verify_inclusion(index, size, &any, &path, &any);
        let _ = verify_consistency(index, size, &any, &any, &path);
    }
}
