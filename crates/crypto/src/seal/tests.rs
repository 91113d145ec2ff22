use proptest::prelude::*;

use super::*;
use crate::keys::tests::{directory, file};

const PLAINTEXT: &[u8] = b"what is sealed";

fn attrs() -> AttrsContext {
    AttrsContext { cluster: ClusterId::from_bytes([1; 32]), inode: InodeId::from_bytes([2; 16]) }
}

fn version() -> VersionContext {
    let AttrsContext { cluster, inode } = attrs();
    VersionContext { cluster, inode, write: WriteId::from_bytes([3; 16]) }
}

fn is_rejected(result: Result<Plaintext, CryptoError>) -> bool {
    result.err() == Some(CryptoError::Tampered)
}

#[test]
fn attributes_are_bound_to_key_and_context() {
    let (directory, file) = (directory(1), file(2));
    for key in [ObjectKey::from(&directory), ObjectKey::from(&file)] {
        let sealed = seal_attrs(key, &attrs(), &[5; 16], PLAINTEXT);
        assert_eq!(sealed.len(), PLAINTEXT.len() + ATTRS_OVERHEAD_BYTES);
        assert!(*open_attrs(key, &attrs(), &sealed).unwrap() == *PLAINTEXT);
        let with_other_random = seal_attrs(key, &attrs(), &[6; 16], PLAINTEXT);
        assert_ne!(sealed[16..], with_other_random[16..]);
    }
    let sealed = seal_attrs((&file).into(), &attrs(), &[5; 16], PLAINTEXT);
    assert!(is_rejected(open_attrs((&directory).into(), &attrs(), &sealed)));
    let wrong_context = AttrsContext { inode: InodeId::from_bytes([9; 16]), ..attrs() };
    assert!(is_rejected(open_attrs((&file).into(), &wrong_context, &sealed)));
    let wrong_context = AttrsContext { cluster: ClusterId::from_bytes([9; 32]), ..attrs() };
    assert!(is_rejected(open_attrs((&file).into(), &wrong_context, &sealed)));
}

#[test]
fn version_encryption_is_deterministic_and_context_bound() {
    let sealed = seal_version(&file(1), &version(), PLAINTEXT);
    assert_eq!(sealed, seal_version(&file(1), &version(), PLAINTEXT));
    assert_eq!(sealed.len(), PLAINTEXT.len() + VERSION_OVERHEAD_BYTES);
    assert!(*open_version(&file(1), &version(), &sealed).unwrap() == *PLAINTEXT);
    for wrong_context in [
        VersionContext { cluster: ClusterId::from_bytes([9; 32]), ..version() },
        VersionContext { inode: InodeId::from_bytes([9; 16]), ..version() },
        VersionContext { write: WriteId::from_bytes([9; 16]), ..version() },
    ] {
        assert!(is_rejected(open_version(&file(1), &wrong_context, &sealed)));
    }
    assert!(is_rejected(open_version(&file(2), &version(), &sealed)));
}

/// A version's write ID has the same header position as the random bytes of attributes, yet neither decrypts as the
/// other.
#[test]
fn attributes_and_versions_are_not_interchangeable() {
    let key = file(1);
    let random = *version().write.as_bytes();
    let attributes = seal_attrs((&key).into(), &attrs(), &random, PLAINTEXT);
    assert!(is_rejected(open_version(&key, &version(), &attributes[16..])));
    let sealed = seal_version(&key, &version(), PLAINTEXT);
    assert!(is_rejected(open_attrs((&key).into(), &attrs(), &[&random[..], &sealed].concat())));
}

proptest! {
    #[test]
    fn modified_or_truncated_bytes_are_rejected(position in 0..46usize, flip in 1u8.., length in 0..46usize) {
        let key = file(1);
        let sealed = seal_attrs((&key).into(), &attrs(), &[5; 16], PLAINTEXT);
        let mut tampered = sealed.clone();
        tampered[position] ^= flip;
        prop_assert!(is_rejected(open_attrs((&key).into(), &attrs(), &tampered)));
        prop_assert!(is_rejected(open_attrs((&key).into(), &attrs(), &sealed[..length])));
        let sealed = seal_version(&key, &version(), PLAINTEXT);
        prop_assert!(is_rejected(open_version(&key, &version(), &sealed[..length.min(sealed.len() - 1)])));
    }
}
