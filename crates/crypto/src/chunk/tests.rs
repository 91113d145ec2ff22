use std::collections::BTreeSet;

use aes_gcm::aead::AeadInOut;
use aes_gcm::{Aes256Gcm, KeyInit};
use proptest::prelude::*;
use serde_json::Value;

use super::*;
use crate::keys::tests::file;

fn context() -> ChunkContext {
    ChunkContext {
        cluster: ClusterId::from_bytes([1; 32]),
        inode: InodeId::from_bytes([2; 16]),
        write: WriteId::from_bytes([3; 16]),
        slot: 4,
    }
}

fn content(length: usize) -> Vec<u8> {
    (0u8..=250).cycle().take(length).collect()
}

/// Decrypts modified bytes under their recomputed chunk ID, so that only authentication can reject them.
fn open(sealed: Vec<u8>) -> Result<Plaintext, CryptoError> {
    open_chunk(&file(1), &context(), &SealedChunk::hash(sealed).unwrap())
}

fn sealed(length: usize) -> Vec<u8> {
    seal_chunk(&file(1), &context(), &content(length)).unwrap().into_bytes()
}

#[test]
fn chunks_round_trip_at_frame_boundaries() {
    for length in [
        0,
        1,
        FRAME_BYTES - 1,
        FRAME_BYTES,
        FRAME_BYTES + 1,
        2 * FRAME_BYTES,
        65_536,
        CHUNK_PLAINTEXT_BYTES_MAX - 1,
        CHUNK_PLAINTEXT_BYTES_MAX,
    ] {
        let sealed = sealed(length);
        assert_eq!(sealed.len(), sealed_len(length));
        assert!(*open(sealed).unwrap() == content(length), "{length}");
    }
    assert_eq!(sealed_len(CHUNK_PLAINTEXT_BYTES_MAX), 1_049_672);
    let too_long = seal_chunk(&file(1), &context(), &content(CHUNK_PLAINTEXT_BYTES_MAX + 1));
    assert!(matches!(too_long.err(), Some(CryptoError::TooLong { .. })));
}

/// A18: a retried upload produces the same chunk; different plaintext or context produces different keys.
#[test]
fn encryption_is_deterministic_per_context_and_plaintext() {
    assert_eq!(sealed(100_000), sealed(100_000));
    let other_inode = InodeId::from_bytes([9; 16]);
    let mut salts = BTreeSet::new();
    let mut seal = |key: u8, context: ChunkContext, plaintext: &[u8]| {
        let chunk = seal_chunk(&file(key), &context, plaintext).unwrap();
        salts.insert(chunk.bytes()[..SALT_BYTES].to_vec());
    };
    seal(1, context(), b"one");
    seal(1, context(), b"two");
    seal(1, context(), b"one\0");
    seal(1, context(), b"");
    seal(2, context(), b"one");
    seal(1, ChunkContext { slot: 5, ..context() }, b"one");
    seal(1, ChunkContext { write: WriteId::from_bytes([9; 16]), ..context() }, b"one");
    seal(1, ChunkContext { inode: other_inode, ..context() }, b"one");
    seal(1, ChunkContext { cluster: ClusterId::from_bytes([9; 32]), ..context() }, b"one");
    assert_eq!(salts.len(), 9);
}

/// A06, A33: a chunk does not decrypt as part of another file, write, slot or cluster.
#[test]
fn wrong_context_or_key_is_rejected() {
    let chunk = seal_chunk(&file(1), &context(), b"content").unwrap();
    for wrong_context in [
        ChunkContext { cluster: ClusterId::from_bytes([9; 32]), ..context() },
        ChunkContext { inode: InodeId::from_bytes([9; 16]), ..context() },
        ChunkContext { write: WriteId::from_bytes([9; 16]), ..context() },
        ChunkContext { slot: 5, ..context() },
    ] {
        assert_eq!(open_chunk(&file(1), &wrong_context, &chunk).err(), Some(CryptoError::Tampered));
    }
    assert_eq!(open_chunk(&file(2), &context(), &chunk).err(), Some(CryptoError::Tampered));
}

/// A05: flips one bit of the salt, the commitment, and the body and tag of the first, middle and last frames.
#[test]
fn flipped_bit_is_rejected() {
    let sealed = sealed(2 * FRAME_BYTES + 100);
    let frame = |index: usize| HEADER_BYTES + index * SEALED_FRAME_BYTES;
    for position in [
        0,
        SALT_BYTES - 1,
        SALT_BYTES,
        HEADER_BYTES - 1,
        frame(0),
        frame(0) + FRAME_BYTES,
        frame(1) - 1,
        frame(1) + 5,
        frame(2) - 1,
        frame(2),
        frame(2) + 99,
        frame(2) + 100,
        sealed.len() - 1,
    ] {
        let mut tampered = sealed.clone();
        tampered[position] ^= 1;
        assert_eq!(open(tampered).err(), Some(CryptoError::Tampered), "{position}");
    }
}

/// A06: truncated, swapped, repeated and appended frames, and a full last frame.
#[test]
fn rearranged_frames_are_rejected() {
    let sealed = sealed(2 * FRAME_BYTES + 100);
    let (header, frames) = sealed.split_at(HEADER_BYTES);
    let frames: Vec<&[u8]> = frames.chunks(SEALED_FRAME_BYTES).collect();
    let rejected = |order: &[&[u8]]| {
        let bytes = [header, &order.concat()].concat();
        open(bytes).err() == Some(CryptoError::Tampered)
    };
    let [first, second, last] = frames[..] else { panic!("three frames") };
    assert!(!rejected(&[first, second, last]));
    assert!(rejected(&[second, first, last]));
    assert!(rejected(&[first, last]));
    assert!(rejected(&[second, last]));
    assert!(rejected(&[first, first, second, last]));
    assert!(rejected(&[first, second]));
    assert!(rejected(&[first, second, last, last]));
    assert!(rejected(&[first, second, &last[..last.len() - 1]]));
    assert!(rejected(&[first, second, &last[..TAG_BYTES]]));
    assert!(rejected(&[first, second, &last[..TAG_BYTES - 1]]));
    assert!(rejected(&[]));
    for length in [0, SALT_BYTES, HEADER_BYTES - 1, HEADER_BYTES, HEADER_BYTES + TAG_BYTES - 1] {
        assert_eq!(open(sealed[..length].to_vec()).err(), Some(CryptoError::Tampered));
    }
}

/// Joins the start of one message to the end of another of equal length.
#[test]
fn spliced_messages_are_rejected() {
    let (first, second) = (sealed(FRAME_BYTES + 5), {
        let second = ChunkContext { slot: 5, ..context() };
        seal_chunk(&file(1), &second, &content(FRAME_BYTES + 5)).unwrap().into_bytes()
    });
    for splice_offset in [SALT_BYTES, HEADER_BYTES, HEADER_BYTES + SEALED_FRAME_BYTES] {
        let spliced = [&first[..splice_offset], &second[splice_offset..]].concat();
        assert_eq!(open(spliced).err(), Some(CryptoError::Tampered), "{splice_offset}");
    }
}

/// An independent implementation of the specification, with a different AES-GCM library.
fn reference_seal(
    key: &[u8; 32],
    context: &[u8],
    salt: &[u8; SALT_BYTES],
    plaintext: &[u8],
) -> Vec<u8> {
    let mut derived = [0u8; 76];
    let scheme = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0";
    expand(key, &[scheme, salt, context], &mut derived);
    let cipher = Aes256Gcm::new_from_slice(&derived[..32]).unwrap();
    let mut sealed = [salt.as_slice(), &derived[44..]].concat();
    let frames = plaintext.chunks_exact(FRAME_BYTES);
    let last = frames.remainder();
    for (frame, content) in (0u64..).zip(frames.chain([last])) {
        let mut nonce = [0; 12];
        nonce.copy_from_slice(&derived[32..44]);
        let counter = u64::from_be_bytes(nonce[4..].try_into().unwrap()) ^ frame;
        nonce[4..].copy_from_slice(&counter.to_be_bytes());
        let mut content = content.to_vec();
        let tag = cipher
            .encrypt_inout_detached(&nonce.into(), &[], content.as_mut_slice().into())
            .unwrap();
        sealed.extend([content.as_slice(), &tag].concat());
    }
    sealed
}

proptest! {
    #[test]
    fn ciphertext_matches_reference_implementation(
        key: [u8; 32],
        salt: [u8; SALT_BYTES],
        context in proptest::collection::vec(any::<u8>(), 0..80),
        length in 0..3 * FRAME_BYTES,
    ) {
        let plaintext = content(length);
        let sealed = seal_message(&key, &context, &salt, &plaintext);
        prop_assert!(sealed == reference_seal(&key, &context, &salt, &plaintext));
        prop_assert_eq!(&*open_message(&key, &context, &sealed).unwrap(), plaintext.as_slice());
    }

    #[test]
    fn bit_flips_are_rejected(position in 0..40_000usize, flip in 1u8..) {
        let mut tampered = sealed(39_000);
        let position = position % tampered.len();
        tampered[position] ^= flip;
        prop_assert_eq!(open(tampered).err(), Some(CryptoError::Tampered));
    }

    #[test]
    fn arbitrary_bytes_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        prop_assert_eq!(open(bytes).err(), Some(CryptoError::Tampered));
    }
}

fn text<'a>(test: &'a Value, field: &str) -> &'a str {
    test[field].as_str().unwrap()
}

/// Joins the parts of a ciphertext; `00*16384` is one byte 16,384 times.
fn parts(test: &Value) -> Vec<u8> {
    let part = |part: &Value| match part.as_str().unwrap().split_once('*') {
        Some((byte, times)) => hex::decode(byte).unwrap().repeat(times.parse().unwrap()),
        None => hex::decode(part.as_str().unwrap()).unwrap(),
    };
    test["ct"].as_array().unwrap().iter().flat_map(part).collect()
}

fn sha512(bytes: &[u8]) -> String {
    use sha2::Digest;
    hex::encode(sha2::Sha512::digest(bytes))
}

#[test]
fn chunked_encryption_agrees_with_wycheproof() {
    let vectors =
        include_str!("../../testdata/wycheproof_c2sp_chunked_encryption_aes_256_gcm.json");
    let file: Value = serde_json::from_str(vectors).unwrap();
    let (mut valid, mut invalid) = (0, 0);
    for test in file["testGroups"].as_array().unwrap().iter().flat_map(|group| {
        assert_eq!((text(group, "aead"), text(group, "sha")), ("AEAD_AES_256_GCM", "SHA-512"));
        group["tests"].as_array().unwrap()
    }) {
        let index = &test["tcId"];
        let context = hex::decode(text(test, "ctx")).unwrap();
        let sealed = parts(test);
        // A key of the wrong length is unrepresentable.
        let key: Result<[u8; 32], _> = hex::decode(text(test, "key")).unwrap().try_into();
        let decrypted = key.as_ref().map_err(|_| CryptoError::Tampered);
        let decrypted = decrypted.and_then(|key| open_message(key, &context, &sealed));
        if test["result"] == "valid" {
            let (decrypted, key) = (decrypted.unwrap(), key.as_ref().unwrap());
            assert_eq!(
                decrypted.len(),
                usize::try_from(test["msgLength"].as_u64().unwrap()).unwrap()
            );
            assert_eq!(sha512(&decrypted), text(test, "msgSha512"), "{index}");
            let salt = sealed.first_chunk().unwrap();
            assert!(seal_message(key, &context, salt, &decrypted) == sealed, "{index}");
            let keys = MessageKeys::derive(key, &context, salt);
            assert_eq!(hex::encode(keys.nonce), text(test, "baseNonce"), "{index}");
            valid += 1;
        } else {
            assert_eq!(decrypted.err(), Some(CryptoError::Tampered), "{index}");
            invalid += 1;
        }
    }
    assert_eq!((valid, invalid), (10, 25));
}

/// A31: plain AES-GCM decrypts this ciphertext to two different files under two keys. The key commitment rejects it
/// before any frame is decrypted.
#[test]
fn key_commitment_rejects_two_key_ciphertext() {
    let file: Value =
        serde_json::from_str(include_str!("../../testdata/gcm_two_keys.json")).unwrap();
    let bytes = |field| hex::decode(text(&file, field)).unwrap();
    let (nonce, frame): ([u8; 12], _) = (bytes("nonce").try_into().unwrap(), bytes("ct_tag"));
    let raw_keys: [[u8; 32]; 2] =
        [bytes("k1").try_into().unwrap(), bytes("k2").try_into().unwrap()];
    let (body, tag) = frame.split_last_chunk::<TAG_BYTES>().unwrap();
    for raw_key in raw_keys {
        let mut buffer = body.to_vec();
        Aes256Gcm::new(&raw_key.into())
            .decrypt_inout_detached(
                &nonce.into(),
                &[],
                buffer.as_mut_slice().into(),
                &(*tag).into(),
            )
            .unwrap();
    }
    for key in raw_keys {
        for commitment_of in raw_keys {
            let keys = MessageKeys::derive(&commitment_of, b"", &[7; SALT_BYTES]);
            let message = [&[7; SALT_BYTES][..], &keys.commitment, &frame].concat();
            assert_eq!(open_message(&key, b"", &message).err(), Some(CryptoError::Tampered));
        }
    }
    // Even a writer who knows both keys cannot make a message valid under both.
    let salt = [7; SALT_BYTES];
    let message = seal_message(&raw_keys[0], b"", &salt, b"for the first reader only");
    assert!(open_message(&raw_keys[0], b"", &message).is_ok());
    assert_eq!(open_message(&raw_keys[1], b"", &message).err(), Some(CryptoError::Tampered));
}
