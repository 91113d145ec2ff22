use proptest::prelude::*;

use super::*;
use crate::keys::tests::directory;

fn context() -> NameContext {
    NameContext {
        cluster: ClusterId::from_bytes([1; 32]),
        directory: InodeId::from_bytes([2; 16]),
        inode: InodeId::from_bytes([3; 16]),
    }
}

fn name(text: &str) -> FileName {
    text.parse().unwrap()
}

#[test]
fn names_round_trip_with_bucketed_lengths() {
    let secret = directory(1);
    for (length, sealed_bytes) in
        [(1, 64), (31, 64), (32, 96), (63, 96), (64, 160), (127, 160), (128, 288), (255, 288)]
    {
        let name = name(&"x".repeat(length));
        let sealed = secret.seal_name(&context(), &[5; 16], &name);
        assert_eq!(sealed.len(), sealed_bytes, "{length}");
        assert!(sealed.len() <= SEALED_NAME_BYTES_MAX);
        let decrypted = secret.open_name(&context(), &sealed, &secret.name_tag(&name));
        assert_eq!(decrypted, Ok(name));
    }
}

/// A36: a server cannot link equal names in different directories.
#[test]
fn equal_names_are_unlinkable() {
    let (first_directory, second_directory) = (directory(1), directory(2));
    let report = name("report.pdf");
    assert_eq!(first_directory.name_tag(&report), first_directory.name_tag(&report));
    assert_ne!(first_directory.name_tag(&report), second_directory.name_tag(&report));
    assert_ne!(first_directory.name_tag(&report), first_directory.name_tag(&name("report.pdg")));
    assert_ne!(
        first_directory.seal_name(&context(), &[5; 16], &report)[16..],
        first_directory.seal_name(&context(), &[6; 16], &report)[16..]
    );
    // Rotation preserves tags, but the new key cannot decrypt old names.
    let rotated = first_directory.renewed();
    assert_eq!(rotated.name_tag(&report), first_directory.name_tag(&report));
    let sealed = first_directory.seal_name(&context(), &[5; 16], &report);
    assert!(rotated.open_name(&context(), &sealed, &first_directory.name_tag(&report)).is_err());
}

/// A07: a name decrypts only in its own context and under its own tag.
#[test]
fn moved_or_swapped_name_is_rejected() {
    let secret = directory(1);
    let (file_name, other_name) = (name("mine"), name("other"));
    let sealed = secret.seal_name(&context(), &[5; 16], &file_name);
    let tag = secret.name_tag(&file_name);
    assert_eq!(secret.open_name(&context(), &sealed, &tag), Ok(file_name));
    let other_inode = InodeId::from_bytes([9; 16]);
    for context in [
        NameContext { cluster: ClusterId::from_bytes([9; 32]), ..context() },
        NameContext { directory: other_inode, ..context() },
        NameContext { inode: other_inode, ..context() },
    ] {
        assert_eq!(secret.open_name(&context, &sealed, &tag), Err(CryptoError::Tampered));
    }
    let tag_of_other = secret.name_tag(&other_name);
    let result = secret.open_name(&context(), &sealed, &tag_of_other);
    assert_eq!(result, Err(CryptoError::Tampered));
    assert_eq!(directory(2).open_name(&context(), &sealed, &tag), Err(CryptoError::Tampered));
}

/// Non-canonical encodings, which only a malicious writer would produce.
#[test]
fn non_canonical_name_is_rejected() {
    let secret = directory(1);
    let file_name = name("mine");
    let seal = |plaintext: &[u8]| {
        secret.with_name_siv_context(&context(), &[5; 16], |siv| siv.seal(&[5; 16], plaintext))
    };
    let padded = |prefix: &[u8], length: usize| {
        let mut plaintext = prefix.to_vec();
        plaintext.resize(length, 0);
        plaintext
    };
    let open = |plaintext: &[u8]| {
        secret.open_name(&context(), &seal(plaintext), &secret.name_tag(&file_name))
    };
    assert_eq!(open(&padded(b"\x04mine", 32)), Ok(file_name.clone()));
    for plaintext in [
        padded(b"\x04mine", 64),
        padded(b"\x04mine", 31),
        padded(b"\x04mine\x01", 32),
        padded(b"\xffmine", 32),
        padded(b"\x00", 32),
        padded(b"\x02..", 32),
        padded(b"\x03a/b", 32),
        Vec::new(),
    ] {
        assert_eq!(open(&plaintext), Err(CryptoError::Tampered), "{plaintext:?}");
    }
}

proptest! {
    #[test]
    fn names_round_trip(text in "[^/\\p{Cc}\u{202A}-\u{202E}\u{2066}-\u{2069}]{1,60}", random: [u8; 16]) {
        let Ok(name) = text.parse::<FileName>() else { return Ok(()) };
        let secret = directory(1);
        let sealed = secret.seal_name(&context(), &random, &name);
        prop_assert!([64, 96, 160, 288].contains(&sealed.len()));
        prop_assert_eq!(secret.open_name(&context(), &sealed, &secret.name_tag(&name)), Ok(name));
    }

    #[test]
    fn modified_name_is_rejected(position in 0..64usize, flip in 1u8..) {
        let secret = directory(1);
        let mut sealed = secret.seal_name(&context(), &[5; 16], &name("mine"));
        sealed[position] ^= flip;
        let decrypted = secret.open_name(&context(), &sealed, &secret.name_tag(&name("mine")));
        prop_assert_eq!(decrypted, Err(CryptoError::Tampered));
    }
}
