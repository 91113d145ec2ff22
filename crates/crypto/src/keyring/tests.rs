use super::*;
use crate::login::tests::export_key;

fn owner() -> KeyringOwner {
    KeyringOwner {
        cluster: ClusterId::from_bytes([1; 32]),
        principal: PrincipalId::from_bytes([2; 16]),
    }
}

/// A deterministic keyring whose wraps share one ID.
pub(crate) fn vector(owner: &KeyringOwner, id: [u8; 16]) -> SealedKeyring {
    let bob = Pin { name: "bob".parse().unwrap(), identity: PublicKey::from_bytes([0xaa; 32]) };
    let keyring = Keyring {
        identity: IdentityKey::from_seed(&[0x66; 32]),
        hpke: HpkeSecret::from_secret_bytes(&[0x55; 32]),
        pins: vec![bob],
        previous: Vec::new(),
    };
    let key = KeyringKey([0x77; 32]);
    let wraps = vec![
        key.wrap(owner, id, &WrapKeys::of_password(&export_key(0x88))),
        key.wrap(owner, id, &WrapKeys::of_recovery(&RecoveryCode::from_bytes([0x99; 20]))),
    ];
    SealedKeyring::seal(owner, 9, &key, &keyring, wraps).unwrap()
}

fn pin(name: &str) -> Pin {
    Pin { name: name.parse().unwrap(), identity: Keyring::generate().public_keys().0 }
}

/// Encrypts `keyring` so that both `export_key(1)` and `code` unlock it.
fn sealed(keyring: &Keyring, code: &RecoveryCode) -> SealedKeyring {
    let key = KeyringKey::generate();
    let wraps = vec![
        key.wrap_for_password(&owner(), &export_key(1)),
        key.wrap_for_recovery(&owner(), code),
    ];
    SealedKeyring::seal(&owner(), 1, &key, keyring, wraps).unwrap()
}

#[test]
fn password_and_recovery_code_unlock_keyring() {
    let mut keyring = Keyring::generate();
    keyring.pins = vec![pin("bob"), pin("carol")];
    let code = RecoveryCode::generate();
    let blob = sealed(&keyring, &code).encode();
    let decoded = SealedKeyring::decode(&blob).unwrap();
    assert_eq!((decoded.epoch(), decoded.hash()), (1, payload_hash(&blob)));
    let typed = RecoveryCode::parse(&code.to_text()).unwrap();
    for open in [
        decoded.open_with_password(&owner(), &export_key(1)).unwrap(),
        decoded.open_with_recovery(&owner(), &typed).unwrap(),
    ] {
        let (identity, hpke) = keyring.public_keys();
        assert_eq!(open.verify(&identity, &hpke), Ok(()));
        assert_eq!(open.keyring.pins, keyring.pins);
    }
    let rejected = [
        decoded.open_with_password(&owner(), &export_key(2)).err(),
        decoded.open_with_recovery(&owner(), &RecoveryCode::generate()).err(),
    ];
    assert_eq!(rejected, [Some(CryptoError::Tampered); 2]);
}

/// A01: a server substitutes its own keyring.
#[test]
fn substituted_keyring_fails_verification() {
    let (genuine, forged) = (Keyring::generate(), Keyring::generate());
    let sealed = sealed(&forged, &RecoveryCode::generate());
    let open = sealed.open_with_password(&owner(), &export_key(1)).unwrap();
    let (identity, hpke) = genuine.public_keys();
    let (forged_identity, forged_hpke) = forged.public_keys();
    assert_eq!(open.verify(&identity, &hpke), Err(CryptoError::KeyMismatch));
    assert_eq!(open.verify(&forged_identity, &hpke), Err(CryptoError::KeyMismatch));
    assert_eq!(open.verify(&identity, &forged_hpke), Err(CryptoError::KeyMismatch));
    assert_eq!(open.verify(&forged_identity, &forged_hpke), Ok(()));
}

/// A01, A11, A12: parts from another keyring, owner or epoch.
#[test]
fn swapped_parts_are_rejected() {
    let code = RecoveryCode::generate();
    let (first, second) =
        (sealed(&Keyring::generate(), &code), sealed(&Keyring::generate(), &code));
    let rejected = |keyring: &SealedKeyring, owner: &KeyringOwner| {
        keyring.open_with_password(owner, &export_key(1)).err() == Some(CryptoError::Tampered)
            && keyring.open_with_recovery(owner, &code).err() == Some(CryptoError::Tampered)
    };
    assert!(!rejected(&first, &owner()));
    assert!(rejected(&SealedKeyring { sealed: second.sealed.clone(), ..first.clone() }, &owner()));
    assert!(rejected(&SealedKeyring { epoch: 2, ..first.clone() }, &owner()));
    assert!(rejected(&first, &KeyringOwner { cluster: ClusterId::from_bytes([9; 32]), ..owner() }));
    assert!(rejected(
        &first,
        &KeyringOwner { principal: PrincipalId::from_bytes([9; 16]), ..owner() }
    ));
    assert!(rejected(&SealedKeyring { wraps: Vec::new(), ..first.clone() }, &owner()));

    let mut tampered = first.clone();
    tampered.wraps[0].kind = WrapKind::Recovery;
    tampered.wraps[1].kind = WrapKind::Password;
    assert!(rejected(&tampered, &owner()));
    let mut tampered = first.clone();
    tampered.wraps[0].id = [0; 16];
    tampered.wraps[1].id = [0; 16];
    assert!(rejected(&tampered, &owner()));
}

/// A11: flipping any byte of the blob breaks at least one unlock method.
#[test]
fn modified_blob_is_rejected() {
    let code = RecoveryCode::generate();
    let blob = sealed(&Keyring::generate(), &code).encode();
    for position in 0..blob.len() {
        let mut tampered = blob.clone();
        tampered[position] ^= 1;
        let unlock_results = SealedKeyring::decode(&tampered).map(|keyring| {
            let password = keyring.open_with_password(&owner(), &export_key(1)).is_ok();
            (password, keyring.open_with_recovery(&owner(), &code).is_ok())
        });
        assert!(unlock_results != Ok((true, true)), "byte {position}");
    }
    for length in [0, 1, 10, blob.len() - 1] {
        assert!(SealedKeyring::decode(&blob[..length]).is_err());
    }
    assert!(SealedKeyring::decode(&[blob, vec![0]].concat()).is_err());
}

/// A32: a keyring that accepted two passwords would let its creator learn which one was used.
#[test]
fn second_password_wrap_is_rejected() {
    let (keyring, key) = (Keyring::generate(), KeyringKey::generate());
    let wraps = vec![
        key.wrap_for_password(&owner(), &export_key(1)),
        key.wrap_for_password(&owner(), &export_key(2)),
    ];
    let with_two_passwords = SealedKeyring::seal(&owner(), 1, &key, &keyring, wraps.clone());
    assert_eq!(with_two_passwords.err(), Some(CryptoError::Malformed("keyring")));
    let mut forged = SealedKeyring::seal(&owner(), 1, &key, &keyring, Vec::new()).unwrap();
    forged.wraps = wraps;
    assert!(SealedKeyring::decode(&forged.encode()).is_err());

    // Combine one wrap's commitment with another's ciphertext.
    let first = key.wrap_for_password(&owner(), &export_key(1));
    let mut second = key.wrap_for_password(&owner(), &export_key(2));
    second.bytes[..COMMITMENT_BYTES].copy_from_slice(&first.bytes[..COMMITMENT_BYTES]);
    let forged = SealedKeyring::seal(&owner(), 1, &key, &keyring, vec![second]).unwrap();
    for password in [1, 2] {
        assert!(forged.open_with_password(&owner(), &export_key(password)).is_err());
    }
}

#[test]
fn password_change_bumps_epoch_and_keeps_recovery_code() {
    let code = RecoveryCode::generate();
    let first = sealed(&Keyring::generate(), &code);
    let open = first.open_with_password(&owner(), &export_key(1)).unwrap();
    let second = first.with_password(&owner(), &open, &export_key(2)).unwrap();
    assert_eq!(second.epoch(), 2);
    assert!(second.open_with_password(&owner(), &export_key(1)).is_err());
    let reopened = second.open_with_password(&owner(), &export_key(2)).unwrap();
    assert!(reopened.keyring.public_keys() == open.keyring.public_keys());
    assert!(second.open_with_recovery(&owner(), &code).is_ok());

    let new_code = RecoveryCode::generate();
    let third = second.with_recovery(&owner(), &reopened, &new_code).unwrap();
    assert!(third.open_with_recovery(&owner(), &code).is_err());
    let mut open = third.open_with_recovery(&owner(), &new_code).unwrap();
    open.keyring.pins.push(pin("dave"));
    let fourth = third.with_content(&owner(), &open).unwrap();
    assert_eq!(fourth.epoch(), 4);
    let open = fourth.open_with_password(&owner(), &export_key(2)).unwrap();
    assert_eq!(open.keyring.pins.len(), 1);
}

#[test]
fn full_keyring_fits_size_limit() {
    let mut keyring = Keyring::generate();
    let longest_pin = pin(&"x".repeat(32));
    keyring.pins = vec![longest_pin.clone(); PINS_MAX];
    let code = RecoveryCode::generate();
    let blob = sealed(&keyring, &code).encode();
    assert!(blob.len() <= KEYRING_BYTES_MAX, "{}", blob.len());
    const { assert!(KEYRING_BYTES_MAX <= coffer_model::bundle::PAYLOAD_BYTES_MAX) };
    let decoded = SealedKeyring::decode(&blob).unwrap();
    assert!(decoded.open_with_recovery(&owner(), &code).is_ok());
    keyring.pins.push(longest_pin);
    let too_many = SealedKeyring::seal(&owner(), 1, &KeyringKey::generate(), &keyring, Vec::new());
    assert!(matches!(too_many.err(), Some(CryptoError::TooLong { .. })));
}

/// Rotation keeps all earlier keys, and a keyring that was never rotated has no trailer.
#[test]
fn previous_keys_stay_in_the_keyring() {
    let (first, roots) =
        (Keyring::generate(), [DirectorySecret::generate(), DirectorySecret::generate()]);
    let bytes = |secret: &DirectorySecret| {
        let (key, tag_key) = secret.as_secret_bytes();
        [*key, *tag_key]
    };
    let expected: Vec<_> = roots.iter().map(bytes).collect();
    let mut keyring = Keyring::from_plaintext(&first.to_plaintext().unwrap()).unwrap();
    assert!(keyring.previous.is_empty());
    let mut public_key_history = vec![keyring.public_keys()];
    for root in roots {
        keyring = keyring.renewed(root);
        keyring = Keyring::from_plaintext(&keyring.to_plaintext().unwrap()).unwrap();
        public_key_history.push(keyring.public_keys());
    }
    let previous = keyring.previous.iter().map(|keys| (keys.identity, keys.hpke.public_key()));
    assert_eq!(previous.chain([keyring.public_keys()]).collect::<Vec<_>>(), public_key_history);
    assert_eq!(keyring.previous.iter().map(|keys| bytes(&keys.home)).collect::<Vec<_>>(), expected);
    let plaintext = keyring.to_plaintext().unwrap();
    let encoding = &plaintext[4..4 + 64 + 4 + 127];
    assert!(Keyring::from_plaintext(&frame(encoding, Padding::None)).is_err(), "half a key");
}
