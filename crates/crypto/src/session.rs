//! Session secrets and their storage: locally in a file that only the user can read, or for a gateway encrypted under a
//! bearer token that only the caller has.
//!
//! The identity key is not included: a session can read and write until it expires, and then needs the password again.
//!
//! ```text
//! secrets = framed borsh { session: [u8; 32], hpke: [u8; 32], pins: Vec<{ name: String, identity: [u8; 32] }> }
//! token   = "coffer_" ‖ hex(certificate hash ‖ key)
//! kept    = framed borsh { session: [u8; 32], hpke: [u8; 32], name: String, home: [u8; 16],
//!                          identity: [u8; 32], certificate: signed certificate }
//! sealed  = 1 ‖ AES-SIV(subkey of the token's key, [suite, purpose, cluster, certificate hash], kept)
//! ```

use borsh::BorshDeserialize;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, InodeId};
use coffer_model::name::UserName;
use coffer_model::session::{CertificateHash, SignedCertificate};
use coffer_model::signing::{PublicKey, Signer};
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::content::{frame, unframe};
use crate::error::CryptoError;
use crate::hpke::HpkeSecret;
use crate::keyring::{FormerKeys, PINS_MAX, Pin, PreviousFields};
use crate::keys::{Label, derive};
use crate::padding::Padding;
use crate::plaintext::Plaintext;
use crate::random::random_bytes;
use crate::sign::SessionKey;
use crate::siv::{Purpose, SivContext};

const TOKEN_PREFIX: &str = "coffer_";
const TOKEN_KEY_BYTES: usize = 32;
/// Size of a token: the certificate hash followed by the key.
const TOKEN_BYTES: usize = 32 + TOKEN_KEY_BYTES;
/// Format version of an encrypted gateway session.
const FORMAT_VERSION: u8 = 1;

/// The unlocked keys of one session.
pub struct SessionSecrets {
    /// Signs bundles and session proofs.
    pub key: SessionKey,
    /// Decrypts vault keys.
    pub hpke: HpkeSecret,
    /// Other users' identities, pinned on first use.
    pub pins: Vec<Pin>,
    /// Keys replaced by rotation, oldest first.
    pub previous: Vec<FormerKeys>,
}

/// The credential of the files API: a session's certificate hash and the key that decrypts the session.
#[derive(ZeroizeOnDrop)]
pub struct BearerToken {
    #[zeroize(skip)]
    session: CertificateHash,
    key: [u8; TOKEN_KEY_BYTES],
}

/// A one-way digest of a token, by which a gateway authenticates calls to a cached session.
pub struct TokenDigest(Zeroizing<[u8; 32]>);

/// A decrypted session in gateway custody. It excludes the cluster ID.
pub struct GatewaySession {
    pub name: UserName,
    /// The root of the user's home.
    pub home: InodeId,
    /// The public half of the user's identity.
    pub identity: PublicKey,
    /// Certifies the session key.
    pub certificate: SignedCertificate,
    /// Signs bundles and session proofs.
    pub key: SessionKey,
    /// Decrypts vault keys.
    pub hpke: HpkeSecret,
    /// Keys replaced by rotation, oldest first.
    pub previous: Vec<FormerKeys>,
}

#[derive(BorshDeserialize, Zeroize, ZeroizeOnDrop)]
struct SecretFields {
    key: [u8; 32],
    hpke: [u8; 32],
    #[zeroize(skip)]
    pins: Vec<Pin>,
    previous: PreviousFields,
}

#[derive(BorshDeserialize, Zeroize, ZeroizeOnDrop)]
struct GatewaySessionFields {
    key: [u8; 32],
    hpke: [u8; 32],
    #[zeroize(skip)]
    name: UserName,
    #[zeroize(skip)]
    home: InodeId,
    #[zeroize(skip)]
    identity: PublicKey,
    #[zeroize(skip)]
    certificate: SignedCertificate,
    previous: PreviousFields,
}

impl SessionSecrets {
    /// Encodes the secrets. Only for the session file.
    pub fn to_secret_bytes(&self) -> Plaintext {
        let key = self.key.to_secret_bytes();
        let fields = (&*key, self.hpke.as_secret_bytes(), &self.pins);
        frame(&FormerKeys::append(&self.previous, encode(&fields)), Padding::Bucket)
    }

    pub fn from_secret_bytes(bytes: &[u8]) -> Result<Self, CryptoError> {
        const MALFORMED: CryptoError = CryptoError::Malformed("session");
        let mut fields: SecretFields = unframe(bytes).ok_or(MALFORMED)?;
        if fields.pins.len() > PINS_MAX {
            return Err(MALFORMED);
        }
        Ok(Self {
            key: SessionKey::from_secret_bytes(&Zeroizing::new(fields.key)),
            hpke: HpkeSecret::from_secret_bytes(&fields.hpke),
            pins: std::mem::take(&mut fields.pins),
            previous: fields.previous.open(),
        })
    }
}

impl GatewaySession {
    /// Copies the parts of a session that a gateway needs.
    pub fn of(
        secrets: &SessionSecrets,
        name: UserName,
        home: InodeId,
        identity: PublicKey,
        certificate: SignedCertificate,
    ) -> Self {
        let key = SessionKey::from_secret_bytes(&secrets.key.to_secret_bytes());
        let hpke = HpkeSecret::from_secret_bytes(secrets.hpke.as_secret_bytes());
        let previous = secrets.previous.iter().map(FormerKeys::copied).collect();
        Self { name, home, identity, certificate, key, hpke, previous }
    }

    fn to_plaintext(&self) -> Plaintext {
        let key = self.key.to_secret_bytes();
        let secrets = (&*key, self.hpke.as_secret_bytes());
        let fields = (secrets, &self.name, &self.home, &self.identity, &self.certificate);
        frame(&FormerKeys::append(&self.previous, encode(&fields)), Padding::Bucket)
    }

    fn from_plaintext(plaintext: &Plaintext) -> Option<Self> {
        let fields: GatewaySessionFields = unframe(plaintext)?;
        Some(Self {
            name: fields.name.clone(),
            home: fields.home,
            identity: fields.identity,
            certificate: fields.certificate.clone(),
            key: SessionKey::from_secret_bytes(&Zeroizing::new(fields.key)),
            hpke: HpkeSecret::from_secret_bytes(&fields.hpke),
            previous: fields.previous.open(),
        })
    }
}

impl BearerToken {
    pub fn generate(session: CertificateHash) -> Self {
        Self { session, key: random_bytes() }
    }

    pub fn session(&self) -> CertificateHash {
        self.session
    }

    /// The token as the caller presents it: `coffer_` and 128 hexadecimal digits.
    pub fn to_text(&self) -> Zeroizing<String> {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut text = Zeroizing::new(String::with_capacity(TOKEN_PREFIX.len() + 2 * TOKEN_BYTES));
        text.push_str(TOKEN_PREFIX);
        for byte in self.session.as_hash().as_bytes().iter().chain(&self.key) {
            text.push(char::from(DIGITS[usize::from(byte >> 4)]));
            text.push(char::from(DIGITS[usize::from(byte & 15)]));
        }
        text
    }

    pub fn parse(text: &str) -> Result<Self, CryptoError> {
        const MALFORMED: CryptoError = CryptoError::Malformed("bearer token");
        let digits = text.strip_prefix(TOKEN_PREFIX).ok_or(MALFORMED)?.as_bytes();
        if digits.len() != 2 * TOKEN_BYTES {
            return Err(MALFORMED);
        }
        let mut bytes = Zeroizing::new([0; TOKEN_BYTES]);
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
            let (high, low) =
                (hex_digit(pair[0]).ok_or(MALFORMED)?, hex_digit(pair[1]).ok_or(MALFORMED)?);
            *byte = high << 4 | low;
        }
        let session = *bytes.first_chunk().expect("64 bytes begin with 32");
        let session = CertificateHash::from_hash(Hash::from_bytes(session));
        Ok(Self { session, key: *bytes.last_chunk().expect("64 bytes end with 32") })
    }

    /// Derives the digest by which a gateway recognises this token.
    pub fn check(&self) -> TokenDigest {
        TokenDigest(derive(&self.key, Label::SessionId, &[]))
    }

    /// Encrypts a session under this token.
    pub fn seal(&self, cluster: &ClusterId, session: &GatewaySession) -> Vec<u8> {
        let plaintext = session.to_plaintext();
        self.with_siv_context(cluster, |siv| siv.seal(&[FORMAT_VERSION], &plaintext))
    }

    /// Decrypts a session and checks that its certificate matches this token.
    pub fn open(&self, cluster: &ClusterId, sealed: &[u8]) -> Result<GatewaySession, CryptoError> {
        let (format, sealed) = sealed.split_first().ok_or(CryptoError::Tampered)?;
        if *format != FORMAT_VERSION {
            return Err(CryptoError::Malformed("session of another version"));
        }
        let plaintext = self.with_siv_context(cluster, |siv| siv.open(sealed))?;
        let session = GatewaySession::from_plaintext(&plaintext);
        let session = session.ok_or(CryptoError::Malformed("session"))?;
        let certificate = &session.certificate.certificate;
        if certificate.hash() != self.session || certificate.key != session.key.public_key() {
            return Err(CryptoError::KeyMismatch);
        }
        Ok(session)
    }

    fn with_siv_context<T>(
        &self,
        cluster: &ClusterId,
        with: impl FnOnce(&SivContext<'_>) -> T,
    ) -> T {
        let associated_data = [&cluster.as_bytes()[..], self.session.as_hash().as_bytes()];
        let key = derive(&self.key, Label::Session, &[]);
        with(&SivContext { key, purpose: Purpose::Session, place: &associated_data })
    }
}

impl TokenDigest {
    /// Whether this is the digest of `token`. Constant time.
    pub fn is_of(&self, token: &BearerToken) -> bool {
        self.0.ct_eq(&*token.check().0).into()
    }
}

fn hex_digit(character: u8) -> Option<u8> {
    match character {
        b'0'..=b'9' => Some(character - b'0'),
        b'a'..=b'f' => Some(character - b'a' + 10),
        _ => None,
    }
}

#[cfg(test)]
pub(crate) mod tests;
