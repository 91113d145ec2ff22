use coffer_model::SUITE;
use coffer_model::id::PrincipalId;
use coffer_model::session::{Certificate, SESSION_MS_MAX, Scope};
use coffer_model::time::LogTime;

use super::*;
use crate::keyring::Keyring;
use crate::keys::DirectorySecret;
use crate::sign::IdentityKey;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 32]);

/// A deterministic encrypted session.
pub(crate) fn vector(cluster: ClusterId, principal: PrincipalId) -> Vec<u8> {
    let stored = gateway_session(
        cluster,
        principal,
        SessionKey::from_secret_bytes(&Zeroizing::new([0xbb; 32])),
    );
    let session = stored.certificate.certificate.hash();
    BearerToken { session, key: [0xcc; 32] }.seal(&cluster, &stored)
}

fn gateway_session(cluster: ClusterId, principal: PrincipalId, key: SessionKey) -> GatewaySession {
    let identity = IdentityKey::from_seed(&[0x66; 32]);
    let issued = LogTime::from_unix_ms(1_800_000_000_000);
    let certificate = Certificate {
        suite: SUITE,
        cluster,
        principal,
        key: key.public_key(),
        scope: Scope::Full,
        issued,
        expires: issued.plus_ms(SESSION_MS_MAX),
    };
    GatewaySession {
        name: "bob".parse().unwrap(),
        home: InodeId::from_bytes([0xdd; 16]),
        identity: identity.public_key(),
        certificate: certificate.sign(&identity),
        key,
        hpke: HpkeSecret::from_secret_bytes(&[0x55; 32]),
        previous: Vec::new(),
    }
}

fn secrets() -> SessionSecrets {
    let bob = Pin { name: "bob".parse().unwrap(), identity: Keyring::generate().public_keys().0 };
    let previous = Keyring::generate().renewed(DirectorySecret::generate()).previous;
    let (key, hpke) = (SessionKey::generate(), HpkeSecret::generate());
    SessionSecrets { key, hpke, pins: vec![bob], previous }
}

fn public_parts(secrets: &SessionSecrets) -> impl PartialEq + std::fmt::Debug + use<> {
    let previous = secrets.previous.iter().map(|keys| (keys.identity, keys.hpke.public_key()));
    let previous: Vec<_> = previous.collect();
    (secrets.key.public_key(), secrets.hpke.public_key(), secrets.pins.clone(), previous)
}

#[test]
fn session_file_round_trips() {
    let secrets = secrets();
    let bytes = secrets.to_secret_bytes();
    assert_eq!(
        public_parts(&SessionSecrets::from_secret_bytes(&bytes).unwrap()),
        public_parts(&secrets)
    );
    assert!(SessionSecrets::from_secret_bytes(&bytes[..70]).is_err());
    assert!(SessionSecrets::from_secret_bytes(&[]).is_err());
}

#[test]
fn gateway_session_requires_its_token() {
    let mut stored =
        gateway_session(CLUSTER, PrincipalId::from_bytes([2; 16]), SessionKey::generate());
    stored.previous = secrets().previous;
    let session = stored.certificate.certificate.hash();
    let (token, other_token) = (BearerToken::generate(session), BearerToken::generate(session));
    let sealed = token.seal(&CLUSTER, &stored);
    let presented = BearerToken::parse(&token.to_text()).unwrap();
    let decrypted = presented.open(&CLUSTER, &sealed).unwrap();
    assert_eq!(decrypted.key.public_key(), stored.key.public_key());
    assert_eq!(decrypted.hpke.public_key(), stored.hpke.public_key());
    assert_eq!((&decrypted.name, decrypted.home), (&stored.name, stored.home));
    assert_eq!(decrypted.previous[0].hpke.public_key(), stored.previous[0].hpke.public_key());
    assert!(decrypted.certificate == stored.certificate && decrypted.identity == stored.identity);
    assert!(token.check().is_of(&presented) && !token.check().is_of(&other_token));

    let open_error =
        |token: &BearerToken, cluster, sealed: &[u8]| token.open(cluster, sealed).err();
    assert_eq!(open_error(&other_token, &CLUSTER, &sealed), Some(CryptoError::Tampered));
    let other_cluster = ClusterId::from_bytes([9; 32]);
    assert_eq!(open_error(&token, &other_cluster, &sealed), Some(CryptoError::Tampered));
    let with_other_certificate = BearerToken {
        session: CertificateHash::from_hash(Hash::from_bytes([7; 32])),
        key: token.key,
    };
    assert_eq!(open_error(&with_other_certificate, &CLUSTER, &sealed), Some(CryptoError::Tampered));
    for position in [1, 20, sealed.len() - 1] {
        let mut tampered = sealed.clone();
        tampered[position] ^= 1;
        assert_eq!(open_error(&token, &CLUSTER, &tampered), Some(CryptoError::Tampered));
    }
    assert_eq!(open_error(&token, &CLUSTER, &[]), Some(CryptoError::Tampered));
    let with_unknown_version = [&[2], &sealed[1..]].concat();
    assert!(matches!(
        open_error(&token, &CLUSTER, &with_unknown_version),
        Some(CryptoError::Malformed(_))
    ));
}

#[test]
fn certificate_mismatch_is_rejected() {
    let stored = gateway_session(CLUSTER, PrincipalId::from_bytes([2; 16]), SessionKey::generate());
    let token = BearerToken::generate(CertificateHash::from_hash(Hash::from_bytes([7; 32])));
    let sealed = token.seal(&CLUSTER, &stored);
    assert_eq!(token.open(&CLUSTER, &sealed).err(), Some(CryptoError::KeyMismatch));
}

#[test]
fn malformed_token_is_rejected() {
    let session = CertificateHash::from_hash(Hash::from_bytes([7; 32]));
    let text = BearerToken::generate(session).to_text();
    for bad in
        ["", "coffer_", &text[1..], &text[..70], &format!("{}0", *text), &text.to_uppercase()]
    {
        assert!(BearerToken::parse(bad).is_err(), "{bad}");
    }
}
