use proptest::prelude::*;

use super::*;
use crate::keys::tests::{directory, file};

fn context() -> WrapContext {
    WrapContext {
        cluster: ClusterId::from_bytes([1; 32]),
        directory: InodeId::from_bytes([2; 16]),
        child: InodeId::from_bytes([3; 16]),
        generation: 4,
    }
}

fn previous() -> PreviousContext {
    PreviousContext {
        cluster: ClusterId::from_bytes([1; 32]),
        inode: InodeId::from_bytes([2; 16]),
        generation: 4,
    }
}

fn bytes_of(secret: Result<ChildSecret, CryptoError>) -> Result<Vec<u8>, CryptoError> {
    Ok(match secret? {
        ChildSecret::Directory(secret) => secret.to_plaintext().to_vec(),
        ChildSecret::File(key) => key.to_plaintext().to_vec(),
    })
}

#[test]
fn wraps_round_trip() {
    let parent = directory(1);
    for (child, length) in [
        (ChildSecret::Directory(directory(2)), DIRECTORY_WRAP_BYTES),
        (ChildSecret::File(file(3)), FILE_WRAP_BYTES),
    ] {
        let wrap = parent.wrap(&context(), &child);
        assert_eq!(wrap.len(), length);
        assert!(length <= coffer_model::object::WRAP_BYTES_MAX);
        assert_eq!(bytes_of(parent.unwrap(&context(), &wrap)), bytes_of(Ok(child)));
    }
    let wrap = directory(2).wrap_previous(&previous(), &directory(1));
    let unwrapped = directory(2).unwrap_previous(&previous(), &wrap).unwrap();
    assert!(*unwrapped.to_plaintext() == *directory(1).to_plaintext());
    let wrap = file(2).wrap_previous(&previous(), &file(1));
    let unwrapped = file(2).unwrap_previous(&previous(), &wrap).unwrap();
    assert!(*unwrapped.to_plaintext() == *file(1).to_plaintext());
}

#[test]
fn wrap_is_bound_to_context() {
    let wrap = directory(1).wrap(&context(), &ChildSecret::File(file(2)));
    let other_inode = InodeId::from_bytes([9; 16]);
    for wrong_context in [
        WrapContext { cluster: ClusterId::from_bytes([9; 32]), ..context() },
        WrapContext { directory: other_inode, ..context() },
        WrapContext { child: other_inode, ..context() },
        WrapContext { generation: 5, ..context() },
        WrapContext { directory: context().child, child: context().directory, ..context() },
    ] {
        assert_eq!(
            bytes_of(directory(1).unwrap(&wrong_context, &wrap)),
            Err(CryptoError::Tampered)
        );
    }
    assert_eq!(bytes_of(directory(2).unwrap(&context(), &wrap)), Err(CryptoError::Tampered));
}

#[test]
fn unknown_wrap_length_reports_newer_version() {
    for length in [0, FILE_WRAP_BYTES + 1] {
        let unwrapped = directory(1).unwrap(&context(), &vec![1; length]);
        assert_eq!(bytes_of(unwrapped), Err(CryptoError::Newer));
    }
}

/// A12: tries every kind of wrap as every other kind, with equal raw keys and contexts.
#[test]
fn wrap_kinds_are_not_interchangeable() {
    let (parent, key) = (directory(1), file(1));
    let inode = InodeId::from_bytes([2; 16]);
    let context = WrapContext { directory: inode, child: inode, ..context() };
    let wraps = [
        parent.wrap(&context, &ChildSecret::Directory(directory(5))),
        parent.wrap(&context, &ChildSecret::File(file(5))),
        parent.wrap_previous(&previous(), &directory(5)),
        key.wrap_previous(&previous(), &file(5)),
    ];
    for (wrap_kind, wrap) in wraps.iter().enumerate() {
        let unwrapped = [
            matches!(parent.unwrap(&context, wrap), Ok(ChildSecret::Directory(_))),
            matches!(parent.unwrap(&context, wrap), Ok(ChildSecret::File(_))),
            parent.unwrap_previous(&previous(), wrap).is_ok(),
            key.unwrap_previous(&previous(), wrap).is_ok(),
        ];
        for (unwrap_kind, unwrapped) in unwrapped.into_iter().enumerate() {
            assert_eq!(
                unwrapped,
                unwrap_kind == wrap_kind,
                "wrap {wrap_kind} in slot {unwrap_kind}"
            );
        }
    }
}

proptest! {
    #[test]
    fn modified_wrapped_key_is_rejected(position in 0..DIRECTORY_WRAP_BYTES, flip in 1u8..) {
        let mut wrap = directory(1).wrap(&context(), &ChildSecret::Directory(directory(2)));
        wrap[position] ^= flip;
        prop_assert_eq!(bytes_of(directory(1).unwrap(&context(), &wrap)), Err(CryptoError::Tampered));
    }

    #[test]
    fn arbitrary_bytes_are_rejected(wrap in proptest::collection::vec(any::<u8>(), 0..100)) {
        prop_assert!(directory(1).unwrap(&context(), &wrap).is_err());
        prop_assert!(directory(1).unwrap_previous(&previous(), &wrap).is_err());
        prop_assert!(file(1).unwrap_previous(&previous(), &wrap).is_err());
    }
}
