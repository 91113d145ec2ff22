use opaque_ke::ksf::Identity;
use opaque_ke::{
    CredentialFinalization, CredentialRequest, RegistrationRequest, RegistrationUpload,
    ServerLogin, ServerLoginParameters, ServerRegistration, ServerSetup,
};

use super::*;

pub(crate) fn export_key(fill: u8) -> ExportKey {
    ExportKey([fill; 64])
}

/// A03: the Argon2id hash of 64 zero bytes. `testdata/coffer_v1.json` records it, so a change to the costs is detected.
pub(crate) fn stretched_zeros() -> Vec<u8> {
    let zeros: GenericArray<u8, opaque_ke::generic_array::typenum::U64> = GenericArray::default();
    KeyStretching.hash(zeros).unwrap().to_vec()
}

/// The client's cipher suite without key stretching.
struct ServerSuite;

impl CipherSuite for ServerSuite {
    type OprfCs = Ristretto255;
    type KeyExchange = TripleDh<Ristretto255, sha2_v10::Sha512>;
    type Ksf = Identity;
}

struct Server {
    setup: ServerSetup<ServerSuite>,
}

impl Server {
    fn new() -> Self {
        Self { setup: ServerSetup::new(&mut OsRandom) }
    }

    fn register(&self, name: &UserName, message: &[u8]) -> Vec<u8> {
        let request = RegistrationRequest::deserialize(message).unwrap();
        let name = credential_identifier(name);
        let started = ServerRegistration::start(&self.setup, request, name).unwrap();
        started.message.serialize().to_vec()
    }

    /// Returns the login response, and a closure that verifies the client's final message.
    fn login(
        &self,
        user: &LoginIdentity,
        record: Option<&[u8]>,
        message: &[u8],
    ) -> (Vec<u8>, impl FnOnce(&[u8]) -> bool + use<>) {
        let record = record.map(|record| {
            ServerRegistration::finish(RegistrationUpload::deserialize(record).unwrap())
        });
        let user = user.clone();
        let server = server_identifier(&user.cluster);
        let started = ServerLogin::start(
            &mut OsRandom,
            &self.setup,
            record,
            CredentialRequest::deserialize(message).unwrap(),
            credential_identifier(&user.name),
            parameters(&user, &server),
        )
        .unwrap();
        let response = started.message.serialize().to_vec();
        let finish = move |message: &[u8]| {
            let message = CredentialFinalization::deserialize(message).unwrap();
            started.state.finish(message, parameters(&user, &server)).is_ok()
        };
        (response, finish)
    }
}

fn parameters<'a>(user: &'a LoginIdentity, server: &'a [u8]) -> ServerLoginParameters<'static, 'a> {
    let client = client_identifier(&user.name);
    let identifiers = Identifiers { client: Some(client), server: Some(server) };
    ServerLoginParameters { context: Some(CONTEXT), identifiers }
}

fn identity(name: &str) -> LoginIdentity {
    LoginIdentity { cluster: ClusterId::from_bytes([1; 32]), name: name.parse().unwrap() }
}

fn password(text: &str) -> Password {
    Password::new(text).unwrap()
}

fn register(server: &Server, user: &LoginIdentity, text: &str) -> (Vec<u8>, ExportKey) {
    let (state, message) = registration_start(&password(text)).unwrap();
    let response = server.register(&user.name, &message);
    registration_finish(state, &password(text), &response, user).unwrap()
}

#[test]
fn only_correct_password_yields_export_key() {
    let server = Server::new();
    let alice = identity("alice");
    let (record, registered_key) = register(&server, &alice, "corr\u{e9}ct horse");

    // The same password, with the accent as a combining character.
    let correct_password = password("corre\u{301}ct horse");
    let (state, message) = login_start(&correct_password).unwrap();
    let (response, verify) = server.login(&alice, Some(&record), &message);
    let (proof, export_key) = login_finish(state, &correct_password, &response, &alice).unwrap();
    assert!(verify(&proof));
    assert!(export_key.0 == registered_key.0);

    let wrong_password = password("correct horse");
    let (state, message) = login_start(&wrong_password).unwrap();
    let (response, _) = server.login(&alice, Some(&record), &message);
    assert_eq!(
        login_finish(state, &wrong_password, &response, &alice).err(),
        Some(CryptoError::WrongPassword)
    );
}

/// An unknown user, another cluster's record, and another user's record look like a wrong password.
#[test]
fn foreign_record_looks_like_wrong_password() {
    let server = Server::new();
    let (alice, bob) = (identity("alice"), identity("bob"));
    let (record, _) = register(&server, &alice, "secret");
    let in_other_cluster =
        LoginIdentity { cluster: ClusterId::from_bytes([9; 32]), ..alice.clone() };
    for (record, client_side, server_side) in [
        (None, &alice, &alice),
        (Some(&record), &in_other_cluster, &alice),
        (Some(&record), &bob, &alice),
        (Some(&record), &alice, &bob),
    ] {
        let (state, message) = login_start(&password("secret")).unwrap();
        let (response, _) = server.login(server_side, record.map(Vec::as_slice), &message);
        let error = login_finish(state, &password("secret"), &response, client_side).err();
        assert_eq!(error, Some(CryptoError::WrongPassword));
    }
}

#[test]
fn malformed_response_is_rejected() {
    let alice = identity("alice");
    let correct_password = password("secret");
    for response in [Vec::new(), vec![0; 320], vec![255; 400]] {
        let (state, _) = login_start(&correct_password).unwrap();
        let error = login_finish(state, &correct_password, &response, &alice).err();
        assert_eq!(error, Some(CryptoError::Malformed("answer to a login")));
        let (state, _) = registration_start(&correct_password).unwrap();
        let error = registration_finish(state, &correct_password, &response, &alice).err();
        assert_eq!(error, Some(CryptoError::Malformed("answer to a registration")));
    }
    // The server reflects the blinded password.
    let server = Server::new();
    let (record, _) = register(&server, &alice, "secret");
    let (state, message) = login_start(&correct_password).unwrap();
    let (mut response, _) = server.login(&alice, Some(&record), &message);
    response[..32].copy_from_slice(&message[..32]);
    assert!(login_finish(state, &correct_password, &response, &alice).is_err());
}

#[test]
fn passwords_have_bounds() {
    assert!(Password::new("").is_err());
    assert!(Password::new(&"x".repeat(PASSWORD_BYTES_MAX)).is_ok());
    assert!(Password::new(&"x".repeat(PASSWORD_BYTES_MAX + 1)).is_err());
}
