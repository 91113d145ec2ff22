//! The client's half of login: OPAQUE (RFC 9807) over ristretto255 with SHA-512 and 3DH. The password never leaves this
//! module, and each offline guess against the server's record costs one Argon2id.
//!
//! The server's half runs on the metadata members. It uses the same suite without key stretching, and must agree on
//! [`CONTEXT`], [`client_identifier`], [`server_identifier`] and [`credential_identifier`].
//!
//! The two `finish` functions take a quarter of a second and 64 MiB: run them off the event loop.

use argon2::{Algorithm, Argon2, Params, Version};
use coffer_model::id::ClusterId;
use coffer_model::name::UserName;
use opaque_ke::errors::{InternalError, ProtocolError};
use opaque_ke::generic_array::{ArrayLength, GenericArray};
use opaque_ke::ksf::Ksf;
use opaque_ke::{
    CipherSuite, ClientLogin, ClientLoginFinishParameters, ClientRegistration,
    ClientRegistrationFinishParameters, CredentialResponse, Identifiers, RegistrationResponse,
    Ristretto255, TripleDh,
};
use unicode_normalization::UnicodeNormalization;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::error::CryptoError;
use crate::random::OsRandom;

pub const CONTEXT: &[u8] = b"coffer/v1/login";
/// The longest password, in bytes of UTF-8 after normalisation.
pub const PASSWORD_BYTES_MAX: usize = 1024;

const ARGON2_MEMORY_KIB: u32 = 64 * 1024;
const ARGON2_PASSES: u32 = 3;
const ARGON2_LANES: u32 = 4;

/// OPAQUE's client identity: the user's name.
pub fn client_identifier(name: &UserName) -> &[u8] {
    name.as_str().as_bytes()
}

/// OPAQUE's server identity. It names the cluster, so it is the same for every member.
pub fn server_identifier(cluster: &ClusterId) -> Vec<u8> {
    [b"coffer".as_slice(), cluster.as_bytes()].concat()
}

/// Size of the credential ID that precedes OPAQUE's own record in a login record.
pub const CREDENTIAL_BYTES: usize = 16;

/// The server's input for deriving a user's OPRF key: the user name. If the password has a credential ID, the server
/// appends a zero byte and that ID.
pub fn credential_identifier(name: &UserName) -> &[u8] {
    name.as_str().as_bytes()
}

/// The cluster and user of a login.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoginIdentity {
    pub cluster: ClusterId,
    pub name: UserName,
}

/// A password, normalised to Unicode NFC so that it is the same on every keyboard.
#[derive(ZeroizeOnDrop)]
pub struct Password(String);

/// OPAQUE's export key, which unlocks the keyring. Registration and every successful login produce the same one.
#[derive(ZeroizeOnDrop)]
pub struct ExportKey([u8; 64]);

/// A registration awaiting the server's response.
pub struct RegistrationState(ClientRegistration<Suite>);

/// A login awaiting the server's response.
pub struct LoginState(ClientLogin<Suite>);

impl Password {
    pub fn new(input: &str) -> Result<Self, CryptoError> {
        const TOO_LONG: CryptoError =
            CryptoError::TooLong { what: "a password", bytes_max: PASSWORD_BYTES_MAX };
        if input.is_empty() {
            return Err(CryptoError::Malformed("password: it is empty"));
        }
        if input.len() > PASSWORD_BYTES_MAX {
            return Err(TOO_LONG);
        }
        // NFC expands text at most threefold, so the string never reallocates and leaves no copy.
        let mut normalised = Self(String::with_capacity(input.len() * 3));
        normalised.0.extend(input.nfc());
        if normalised.0.len() > PASSWORD_BYTES_MAX { Err(TOO_LONG) } else { Ok(normalised) }
    }
}

impl ExportKey {
    pub(crate) const fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }

    fn take(key: &mut GenericArray<u8, impl ArrayLength<u8>>) -> Self {
        let export_key = Self(key.as_slice().try_into().expect("SHA-512 gives 64 bytes"));
        key.as_mut_slice().zeroize();
        export_key
    }
}

/// Starts a registration or password change. Returns the client state and the request message.
pub fn registration_start(
    password: &Password,
) -> Result<(RegistrationState, Vec<u8>), CryptoError> {
    let started = ClientRegistration::<Suite>::start(&mut OsRandom, password.0.as_bytes())
        .map_err(|_| CryptoError::Malformed("password"))?;
    Ok((RegistrationState(started.state), started.message.serialize().to_vec()))
}

/// Finishes a registration. Returns the login record for the server and the export key. Slow.
pub fn registration_finish(
    state: RegistrationState,
    password: &Password,
    response: &[u8],
    identity: &LoginIdentity,
) -> Result<(Vec<u8>, ExportKey), CryptoError> {
    const MALFORMED: CryptoError = CryptoError::Malformed("answer to a registration");
    let response = RegistrationResponse::deserialize(response).map_err(|_| MALFORMED)?;
    let server = server_identifier(&identity.cluster);
    let identifiers =
        Identifiers { client: Some(client_identifier(&identity.name)), server: Some(&server) };
    let stretching = KeyStretching;
    let parameters = ClientRegistrationFinishParameters::new(identifiers, Some(&stretching));
    let mut finished = state
        .0
        .finish(&mut OsRandom, password.0.as_bytes(), response, parameters)
        .map_err(|_| MALFORMED)?;
    let export_key = ExportKey::take(&mut finished.export_key);
    Ok((finished.message.serialize().to_vec(), export_key))
}

/// Starts a login. Returns the client state and the request message.
pub fn login_start(password: &Password) -> Result<(LoginState, Vec<u8>), CryptoError> {
    let started = ClientLogin::<Suite>::start(&mut OsRandom, password.0.as_bytes())
        .map_err(|_| CryptoError::Malformed("password"))?;
    Ok((LoginState(started.state), started.message.serialize().to_vec()))
}

/// Finishes a login. Returns the proof for the server and the export key. Slow.
pub fn login_finish(
    state: LoginState,
    password: &Password,
    response: &[u8],
    identity: &LoginIdentity,
) -> Result<(Vec<u8>, ExportKey), CryptoError> {
    const MALFORMED: CryptoError = CryptoError::Malformed("answer to a login");
    let response = CredentialResponse::deserialize(response).map_err(|_| MALFORMED)?;
    let server = server_identifier(&identity.cluster);
    let identifiers =
        Identifiers { client: Some(client_identifier(&identity.name)), server: Some(&server) };
    let stretching = KeyStretching;
    let parameters =
        ClientLoginFinishParameters::new(Some(CONTEXT), identifiers, Some(&stretching));
    let finished = state.0.finish(&mut OsRandom, password.0.as_bytes(), response, parameters);
    let mut finished = finished.map_err(|error| match error {
        ProtocolError::InvalidLoginError => CryptoError::WrongPassword,
        _ => MALFORMED,
    })?;
    finished.session_key.as_mut_slice().zeroize();
    let export_key = ExportKey::take(&mut finished.export_key);
    Ok((finished.message.serialize().to_vec(), export_key))
}

/// The OPAQUE cipher suite. It uses the `sha2` version that `opaque-ke` depends on.
struct Suite;

impl CipherSuite for Suite {
    type OprfCs = Ristretto255;
    type KeyExchange = TripleDh<Ristretto255, sha2_v10::Sha512>;
    type Ksf = KeyStretching;
}

/// Argon2id with fixed costs that neither a server nor configuration can change. The salt is all zeros, as in RFC 9807:
/// the input is already unique per user.
#[derive(Default)]
struct KeyStretching;

impl Ksf for KeyStretching {
    fn hash<L: ArrayLength<u8>>(
        &self,
        input: GenericArray<u8, L>,
    ) -> Result<GenericArray<u8, L>, InternalError> {
        let input = Zeroizing::new(input.to_vec());
        let parameters = Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, None)
            .map_err(|_| InternalError::KsfError)?;
        let mut stretched = GenericArray::default();
        Argon2::new(Algorithm::Argon2id, Version::V0x13, parameters)
            .hash_password_into(&input, &[0; 16], &mut stretched)
            .map_err(|_| InternalError::KsfError)?;
        Ok(stretched)
    }
}

#[cfg(test)]
pub(crate) mod tests;
