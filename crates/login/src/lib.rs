//! The server half of OPAQUE (RFC 9807): ristretto255, SHA-512, 3DH. Key stretching happens on the client. The context
//! and identifiers must match the client's; see `docs/formats/keys-and-sealing.md`.

mod backup;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coffer_model::hash::Hash;
use coffer_model::id::ClusterId;
use coffer_model::name::UserName;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use opaque_ke::keypair::PublicKey;
use opaque_ke::{
    CipherSuite, CredentialFinalization, CredentialRequest, Identifiers, RegistrationRequest,
    RegistrationUpload, Ristretto255, ServerLogin, ServerLoginParameters, ServerRegistration,
    ServerSetup, TripleDh,
};
use rand_v8::rngs::OsRng;
use zeroize::Zeroizing;

pub use self::backup::{BackupSecret, Purpose};

/// OPAQUE's context string.
const CONTEXT: &[u8] = b"coffer/v1/login";
/// A setup file starts with this magic and a version byte.
const MAGIC: &[u8; 8] = b"COFFEROP";
const VERSION: u8 = 1;
/// Only the owner may write the file, and only the owner and group may read it. A Kubernetes Secret with an `fsGroup`
/// is group-readable.
const MODE_FORBIDDEN: u32 = 0o027;
/// File on a member's volume with the hexadecimal fingerprint of its original setup.
const FINGERPRINT_FILE: &str = "login-fingerprint";

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("cannot read the OPAQUE setup {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("the OPAQUE setup {} is secret but has mode {mode:o}; set mode 0600", path.display())]
    Exposed { path: PathBuf, mode: u32 },
    #[error("{} is not an OPAQUE setup of version {VERSION}", path.display())]
    Malformed { path: PathBuf },
    #[error(
        "{} is not the OPAQUE setup that this member was created with, so every login would fail; restore the \
         file whose fingerprint is recorded in {}",
        path.display(),
        fingerprint.display()
    )]
    Replaced {
        path: PathBuf,
        /// The file with the expected fingerprint.
        fingerprint: PathBuf,
    },
    #[error("cannot use {}", path.display())]
    Fingerprint {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// The client sent an invalid OPAQUE message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedMessage;

/// The client's proof does not match the registered password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrongPassword;

const CREDENTIAL_BYTES: usize = 16;
/// Length of OPAQUE's registration record.
const UPLOAD_BYTES: usize = 192;

/// Distinguishes a user's successive passwords. The OPRF key is derived from the user name and this ID, so the old key
/// is never used after a password change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CredentialId([u8; CREDENTIAL_BYTES]);

impl CredentialId {
    pub fn generate() -> Result<Self, getrandom::Error> {
        let mut bytes = [0; CREDENTIAL_BYTES];
        getrandom::fill(&mut bytes)?;
        Ok(Self(bytes))
    }

    pub fn to_bytes(self) -> Vec<u8> {
        self.0.to_vec()
    }
}

/// Splits a login record into its credential ID and OPAQUE's record. Records from earlier releases have no ID.
fn split_login_record(record: &[u8]) -> (Option<CredentialId>, &[u8]) {
    match record.split_first_chunk() {
        Some((credential, upload)) if upload.len() == UPLOAD_BYTES => {
            (Some(CredentialId(*credential)), upload)
        }
        _ => (None, record),
    }
}

/// Whether a login record has a credential ID.
pub fn has_credential(record: &[u8]) -> bool {
    split_login_record(record).0.is_some()
}

/// The identifier from which the OPRF key is derived.
fn credential_identifier(name: &UserName, credential: Option<CredentialId>) -> Vec<u8> {
    let mut identifier = name.as_str().as_bytes().to_vec();
    if let Some(CredentialId(credential)) = credential {
        // An unambiguous separator: names contain no zero byte.
        identifier.push(0);
        identifier.extend_from_slice(&credential);
    }
    identifier
}

struct Suite;

impl CipherSuite for Suite {
    type OprfCs = Ristretto255;
    type KeyExchange = TripleDh<Ristretto255, sha2_v10::Sha512>;
    type Ksf = opaque_ke::ksf::Identity;
}

/// Generates the content of a setup file: an OPRF seed and a server key. All members share one setup. Changing it would
/// invalidate every password.
pub fn new_opaque_setup() -> Zeroizing<Vec<u8>> {
    let setup = ServerSetup::<Suite>::new(&mut OsRng);
    let mut bytes = Zeroizing::new(Vec::with_capacity(256));
    bytes.extend_from_slice(MAGIC);
    bytes.push(VERSION);
    bytes.extend_from_slice(&Zeroizing::new(setup.serialize().to_vec()));
    bytes
}

/// The server's secrets for login.
pub struct Opaque {
    setup: ServerSetup<Suite>,
    server_identifier: Vec<u8>,
}

/// Server state between the two steps of a login.
pub struct Attempt(ServerLogin<Suite>);

impl Opaque {
    /// Reads the setup file, which other users must not be able to read.
    pub fn read(path: &Path, cluster: &ClusterId) -> Result<Self, SetupError> {
        let failed = |source| SetupError::Read { path: path.to_owned(), source };
        let mode = std::fs::metadata(path).map_err(failed)?.permissions().mode() & 0o777;
        if mode & MODE_FORBIDDEN != 0 {
            return Err(SetupError::Exposed { path: path.to_owned(), mode });
        }
        let bytes = Zeroizing::new(std::fs::read(path).map_err(failed)?);
        Self::parse(&bytes, cluster).ok_or(SetupError::Malformed { path: path.to_owned() })
    }

    fn parse(bytes: &[u8], cluster: &ClusterId) -> Option<Self> {
        let bytes = bytes.strip_prefix(MAGIC)?.strip_prefix(&[VERSION])?;
        let setup = ServerSetup::<Suite>::deserialize(bytes).ok()?;
        // The library ignores trailing bytes, so reject them here.
        if Zeroizing::new(setup.serialize().to_vec()).as_slice() != bytes {
            return None;
        }
        let server_identifier = [b"coffer".as_slice(), cluster.as_bytes()].concat();
        Some(Self { setup, server_identifier })
    }

    /// A non-secret identifier of the setup. Members with different setups cannot log in each other's users.
    pub fn fingerprint(&self) -> Hash {
        let key: &PublicKey<Ristretto255> = self.setup.keypair().public();
        Hash::of("coffer/v1/member/opaque-fingerprint", &key.serialize())
    }

    /// The key for counting password guesses. It is the same on all members and secret to them.
    pub fn guess_key(&self) -> Hash {
        let setup = Zeroizing::new(self.setup.serialize().to_vec());
        Hash::of("coffer/v1/member/guess-key", &setup)
    }

    /// Rejects the setup read from `path` if it differs from the one that the volume first used. Records it on first
    /// use.
    pub fn check_fingerprint(&self, path: &Path, volume: &Path) -> Result<(), SetupError> {
        let file = volume.join(FINGERPRINT_FILE);
        let fingerprint = format!("{}\n", self.fingerprint());
        let stored = match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                write_atomically(&file, fingerprint.as_bytes(), PRIVATE_FILE)
                    .map(|()| fingerprint.clone())
            }
            read => read,
        };
        match stored {
            Ok(stored) if stored == fingerprint => Ok(()),
            Ok(_) => Err(SetupError::Replaced { path: path.to_owned(), fingerprint: file }),
            Err(source) => Err(SetupError::Fingerprint { path: file, source }),
        }
    }

    /// Returns the response to the first step of a registration.
    pub fn registration(
        &self,
        name: &UserName,
        credential: Option<CredentialId>,
        message: &[u8],
    ) -> Result<Vec<u8>, MalformedMessage> {
        let request =
            RegistrationRequest::<Suite>::deserialize(message).map_err(|_| MalformedMessage)?;
        let id = credential_identifier(name, credential);
        let started = ServerRegistration::<Suite>::start(&self.setup, request, &id)
            .map_err(|_| MalformedMessage)?;
        Ok(started.message.serialize().to_vec())
    }

    /// Returns the response to the first step of a login. If the record is missing or invalid, the response has the
    /// same form but matches no password.
    pub fn login(
        &self,
        name: &UserName,
        record: Option<&[u8]>,
        message: &[u8],
    ) -> Result<(Attempt, Vec<u8>), MalformedMessage> {
        let request =
            CredentialRequest::<Suite>::deserialize(message).map_err(|_| MalformedMessage)?;
        // The record is the client's final registration message, stored verbatim.
        let (credential, record) = record.map(split_login_record).unwrap_or_default();
        let id = credential_identifier(name, credential);
        let record = RegistrationUpload::<Suite>::deserialize(record).ok();
        let record = record.map(ServerRegistration::finish);
        let parameters = self.parameters(name);
        let started = ServerLogin::start(&mut OsRng, &self.setup, record, request, &id, parameters)
            .map_err(|_| MalformedMessage)?;
        Ok((Attempt(started.state), started.message.serialize().to_vec()))
    }

    /// Checks the second step of a login.
    pub fn finish(
        &self,
        name: &UserName,
        attempt: Attempt,
        message: &[u8],
    ) -> Result<(), WrongPassword> {
        let message =
            CredentialFinalization::<Suite>::deserialize(message).map_err(|_| WrongPassword)?;
        attempt.0.finish(message, self.parameters(name)).map(|_| ()).map_err(|_| WrongPassword)
    }

    fn parameters<'a>(&'a self, name: &'a UserName) -> ServerLoginParameters<'a, 'a> {
        ServerLoginParameters {
            context: Some(CONTEXT),
            identifiers: Identifiers {
                client: Some(name.as_str().as_bytes()),
                server: Some(&self.server_identifier),
            },
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 32]);

    #[test]
    fn setup_parsing_is_strict() {
        let bytes = new_opaque_setup();
        assert_eq!(bytes.len(), 9 + 64 + 32 + 32);
        let fingerprint = Opaque::parse(&bytes, &CLUSTER).unwrap().fingerprint();
        assert_ne!(
            fingerprint,
            Opaque::parse(&new_opaque_setup(), &CLUSTER).unwrap().fingerprint()
        );
        let mut with_trailing_byte = bytes.to_vec();
        with_trailing_byte.push(0);
        let mut unknown_version = bytes.to_vec();
        unknown_version[8] = 2;
        for wrong in
            [&[][..], &bytes[1..], &bytes[..bytes.len() - 1], &with_trailing_byte, &unknown_version]
        {
            assert!(Opaque::parse(wrong, &CLUSTER).is_none());
        }
    }

    /// A regenerated setup must be rejected at startup, or it would make correct passwords fail.
    #[test]
    fn volume_rejects_different_setup() {
        let volume = tempfile::tempdir().unwrap();
        let path = Path::new("opaque.setup");
        let [original, other] =
            [(); 2].map(|()| Opaque::parse(&new_opaque_setup(), &CLUSTER).unwrap());
        for _ in 0..2 {
            original.check_fingerprint(path, volume.path()).unwrap();
        }
        let error = other.check_fingerprint(path, volume.path()).unwrap_err();
        assert!(matches!(error, SetupError::Replaced { .. }), "{error}");
        original.check_fingerprint(path, volume.path()).unwrap();
    }

    /// Responses must not reveal whether a user exists: their length and deterministic part are the same for a valid,
    /// missing and invalid record.
    #[test]
    fn responses_hide_unknown_users() {
        use opaque_ke::{
            ClientLogin, ClientRegistration, ClientRegistrationFinishParameters,
            RegistrationResponse,
        };

        let opaque = Opaque::parse(&new_opaque_setup(), &CLUSTER).unwrap();
        let name: UserName = "alice".parse().unwrap();
        let started = ClientRegistration::<Suite>::start(&mut OsRng, b"secret").unwrap();
        let answer = opaque.registration(&name, None, &started.message.serialize()).unwrap();
        let response = RegistrationResponse::deserialize(&answer).unwrap();
        let parameters = ClientRegistrationFinishParameters::default();
        let finished = started.state.finish(&mut OsRng, b"secret", response, parameters).unwrap();
        let record = finished.message.serialize().to_vec();

        let login = ClientLogin::<Suite>::start(&mut OsRng, b"guess").unwrap().message.serialize();
        let responses: Vec<Vec<u8>> = [Some(record.as_slice()), None, Some(b"rubbish")]
            .into_iter()
            .map(|record| opaque.login(&name, record, &login).unwrap().1)
            .collect();
        for answer in &responses {
            assert_eq!(answer.len(), responses[0].len());
            // The evaluated element depends on the name alone.
            assert_eq!(answer[..32], responses[0][..32]);
        }
        assert!(opaque.login(&name, None, b"rubbish").is_err());
        assert!(opaque.registration(&name, None, b"rubbish").is_err());
    }

    /// Each credential ID yields a different OPRF key, so an old password cannot be tested after a change, even against
    /// recorded responses.
    #[test]
    fn each_credential_has_distinct_key() {
        use opaque_ke::ClientRegistration;

        let opaque = Opaque::parse(&new_opaque_setup(), &CLUSTER).unwrap();
        let name: UserName = "alice".parse().unwrap();
        let started = ClientRegistration::<Suite>::start(&mut OsRng, b"secret").unwrap();
        let message = started.message.serialize();
        let [first, second] = [(); 2].map(|()| CredentialId::generate().unwrap());
        let responses = [None, Some(first), Some(second)]
            .map(|credential| opaque.registration(&name, credential, &message).unwrap());
        assert!(
            responses[0] != responses[1]
                && responses[1] != responses[2]
                && responses[0] != responses[2]
        );
        assert_eq!(opaque.registration(&name, Some(first), &message).unwrap(), responses[1]);

        let upload = [3; UPLOAD_BYTES];
        let record = [first.to_bytes().as_slice(), &upload].concat();
        assert_eq!(split_login_record(&record), (Some(first), upload.as_slice()));
        assert_eq!(split_login_record(&upload), (None, upload.as_slice()));
        assert!(has_credential(&record) && !has_credential(&upload) && !has_credential(b""));
    }
}
