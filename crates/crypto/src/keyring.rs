//! A user's keyring: identity, HPKE key and pins. It is encrypted with a random keyring key, which is wrapped once per
//! unlock method.
//!
//! ```text
//! blob    = borsh { suite: u16, epoch: u64, wraps: Vec<{ kind: u8, id: [u8; 16], bytes: Vec<u8> }>, sealed: Vec<u8> }
//! sealed  = AES-SIV(subkey of the keyring key, [suite, purpose, cluster, principal, epoch], framed keyring)
//! bytes   = commitment (32) ‖ AES-SIV(subkey, [suite, purpose, cluster, principal, id], keyring key (32))
//! ```
//!
//! A wrap's subkey and commitment come from one derivation, so only one password decrypts it. Wraps are not bound to
//! the epoch, so that changing the password does not need the recovery code. The user record identifies the current
//! blob by hash and epoch, and [`OpenKeyring::verify`] checks that its keys are the user's.

use std::io::{self, Read as _};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::SUITE;
use coffer_model::encoding::{decode, encode};
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{ClusterId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::signing::{PublicKey, Signer};
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::content::{frame, unframe};
use crate::error::CryptoError;
use crate::hpke::{HpkePublicKey, HpkeSecret};
use crate::keys::{DirectorySecret, Label, derive};
use crate::login::ExportKey;
use crate::padding::Padding;
use crate::plaintext::Plaintext;
use crate::random::random_bytes;
use crate::sign::IdentityKey;
use crate::siv::{Purpose, SivContext};

mod recovery;

pub use recovery::RecoveryCode;

pub const PINS_MAX: usize = 768;
pub const WRAPS_MAX: usize = 16;
/// Maximum size of an encrypted keyring: 768 pins of at most 68 bytes, padding and wraps. Equal to the limit for an
/// op's payload.
pub const KEYRING_BYTES_MAX: usize = 64 * 1024;

const COMMITMENT_BYTES: usize = 32;
/// Maximum number of previous key sets per user.
pub const PREVIOUS_MAX: usize = 16;
const PREVIOUS_BYTES: usize = 4 * 32;
const KEYRING_KEY_BYTES: usize = 32;

/// The user that a keyring is bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyringOwner {
    pub cluster: ClusterId,
    pub principal: PrincipalId,
}

/// Another user's identity, pinned on first use.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct Pin {
    pub name: UserName,
    pub identity: PublicKey,
}

/// A user's secret keys and pinned identities.
pub struct Keyring {
    /// Signs session certificates.
    pub identity: IdentityKey,
    /// Decrypts vault keys.
    pub hpke: HpkeSecret,
    /// Pinned identities, at most [`PINS_MAX`].
    pub pins: Vec<Pin>,
    /// Keys replaced by rotation, oldest first.
    pub previous: Vec<FormerKeys>,
}

/// A user's keys from before a rotation, kept to decrypt older data.
pub struct FormerKeys {
    pub identity: PublicKey,
    /// Decrypts vault keys.
    pub hpke: HpkeSecret,
    /// The root key of the user's home.
    pub home: DirectorySecret,
}

/// Previous keys, encoded as a trailer with no length prefix. An empty list takes no bytes.
#[derive(Default, Zeroize, ZeroizeOnDrop)]
pub(crate) struct PreviousFields(Vec<[u8; PREVIOUS_BYTES]>);

impl PreviousFields {
    pub(crate) fn open(&self) -> Vec<FormerKeys> {
        let open = |fields: &[u8; PREVIOUS_BYTES]| {
            let (keys, _) = fields.as_chunks::<32>();
            FormerKeys {
                identity: PublicKey::from_bytes(keys[0]),
                hpke: HpkeSecret::from_secret_bytes(&keys[1]),
                home: DirectorySecret::from_secret_bytes(&keys[2], &keys[3]),
            }
        };
        self.0.iter().map(open).collect()
    }
}

impl BorshDeserialize for PreviousFields {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let mut rest = Zeroizing::new(Vec::with_capacity(PREVIOUS_BYTES * PREVIOUS_MAX));
        reader.take((PREVIOUS_BYTES * PREVIOUS_MAX) as u64 + 1).read_to_end(&mut rest)?;
        let (previous, rest) = rest.as_chunks::<PREVIOUS_BYTES>();
        if rest.is_empty() {
            Ok(Self(previous.to_vec()))
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }
}

impl FormerKeys {
    pub fn copied(&self) -> Self {
        let (key, tag_key) = self.home.as_secret_bytes();
        Self {
            identity: self.identity,
            hpke: HpkeSecret::from_secret_bytes(self.hpke.as_secret_bytes()),
            home: DirectorySecret::from_secret_bytes(key, tag_key),
        }
    }

    /// Appends the previous keys to an encoding.
    pub(crate) fn append(previous: &[Self], encoding: Vec<u8>) -> Zeroizing<Vec<u8>> {
        let mut bytes =
            Zeroizing::new(Vec::with_capacity(encoding.len() + previous.len() * PREVIOUS_BYTES));
        bytes.extend_from_slice(&Zeroizing::new(encoding));
        for keys in previous {
            let (key, tag_key) = keys.home.as_secret_bytes();
            for part in [keys.identity.as_bytes(), keys.hpke.as_secret_bytes(), key, tag_key] {
                bytes.extend_from_slice(part);
            }
        }
        bytes
    }
}

/// The key that encrypts a keyring. The password wrap and the recovery wrap both contain it.
#[derive(ZeroizeOnDrop)]
pub struct KeyringKey([u8; KEYRING_KEY_BYTES]);

/// A way to unlock a keyring.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum WrapKind {
    /// Unlocked by the password, through OPAQUE's export key.
    Password = 0,
    /// Unlocked by the recovery code.
    Recovery = 1,
    /// Reserved for a device's key. The only wrap of this kind is [`KeyringWrap::signed_answers_mark`].
    Device = 2,
}

/// The keyring key, wrapped for one unlock method.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeyringWrap {
    kind: WrapKind,
    id: [u8; 16],
    bytes: Vec<u8>,
}

/// An encrypted keyring, as stored on the servers.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SealedKeyring {
    suite: u16,
    epoch: u64,
    wraps: Vec<KeyringWrap>,
    sealed: Vec<u8>,
}

/// A decrypted keyring, with the key needed to re-encrypt it.
pub struct OpenKeyring {
    pub keyring: Keyring,
    pub key: KeyringKey,
}

#[derive(BorshDeserialize, Zeroize, ZeroizeOnDrop)]
struct KeyringFields {
    identity: [u8; 32],
    hpke: [u8; 32],
    #[zeroize(skip)]
    pins: Vec<Pin>,
    previous: PreviousFields,
}

impl Keyring {
    /// Generates the keys of a new user, with no pins.
    pub fn generate() -> Self {
        let (identity, hpke) = (IdentityKey::generate(), HpkeSecret::generate());
        Self { identity, hpke, pins: Vec::new(), previous: Vec::new() }
    }

    /// Rotates the user's keys. `home` is the outgoing root key of the user's home.
    pub fn renewed(&self, home: DirectorySecret) -> Self {
        let hpke = HpkeSecret::from_secret_bytes(self.hpke.as_secret_bytes());
        let outgoing_keys = FormerKeys { identity: self.identity.public_key(), hpke, home };
        let previous =
            self.previous.iter().map(FormerKeys::copied).chain([outgoing_keys]).collect();
        Self { pins: self.pins.clone(), previous, ..Self::generate() }
    }

    /// The public keys, which must match the user record.
    pub fn public_keys(&self) -> (PublicKey, HpkePublicKey) {
        (self.identity.public_key(), self.hpke.public_key())
    }

    fn to_plaintext(&self) -> Result<Plaintext, CryptoError> {
        if self.pins.len() > PINS_MAX || self.previous.len() > PREVIOUS_MAX {
            return Err(CryptoError::TooLong { what: "a keyring", bytes_max: KEYRING_BYTES_MAX });
        }
        let fields = (self.identity.as_seed(), self.hpke.as_secret_bytes(), &self.pins);
        Ok(frame(&FormerKeys::append(&self.previous, encode(&fields)), Padding::Bucket))
    }

    fn from_plaintext(plaintext: &Plaintext) -> Result<Self, CryptoError> {
        let mut fields: KeyringFields =
            unframe(plaintext).ok_or(CryptoError::Malformed("keyring"))?;
        Ok(Self {
            identity: IdentityKey::from_seed(&fields.identity),
            hpke: HpkeSecret::from_secret_bytes(&fields.hpke),
            pins: std::mem::take(&mut fields.pins),
            previous: fields.previous.open(),
        })
    }
}

impl KeyringKey {
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    pub fn wrap_for_password(&self, owner: &KeyringOwner, export_key: &ExportKey) -> KeyringWrap {
        self.wrap(owner, random_bytes(), &WrapKeys::of_password(export_key))
    }

    pub fn wrap_for_recovery(&self, owner: &KeyringOwner, code: &RecoveryCode) -> KeyringWrap {
        self.wrap(owner, random_bytes(), &WrapKeys::of_recovery(code))
    }

    fn wrap(&self, owner: &KeyringOwner, id: [u8; 16], keys: &WrapKeys) -> KeyringWrap {
        let bytes = keys.with_siv_context(owner, &id, |siv| siv.seal(keys.commitment(), &self.0));
        KeyringWrap { kind: keys.kind, id, bytes }
    }
}

impl KeyringWrap {
    /// A keyless wrap that tells a new machine to require signed answers from the cluster. The user record's signature
    /// covers it.
    pub const fn signed_answers_mark() -> Self {
        Self { kind: WrapKind::Device, id: *b"coffer/signs/v1\0", bytes: Vec::new() }
    }
}

impl SealedKeyring {
    /// Whether the keyring contains the [`KeyringWrap::signed_answers_mark`].
    pub fn requires_signed_answers(&self) -> bool {
        self.wraps.contains(&KeyringWrap::signed_answers_mark())
    }

    /// Adds the [`KeyringWrap::signed_answers_mark`] if it is missing.
    pub fn require_signed_answers(&mut self) {
        if !self.requires_signed_answers() && self.wraps.len() < WRAPS_MAX {
            self.wraps.push(KeyringWrap::signed_answers_mark());
        }
    }

    /// Encrypts a keyring. The first epoch is 1. Rejects a second password or recovery wrap.
    pub fn seal(
        owner: &KeyringOwner,
        epoch: u64,
        key: &KeyringKey,
        keyring: &Keyring,
        wraps: Vec<KeyringWrap>,
    ) -> Result<Self, CryptoError> {
        if !wraps_are_valid(&wraps) {
            return Err(CryptoError::Malformed("keyring"));
        }
        let plaintext = keyring.to_plaintext()?;
        let sealed = with_keyring_siv_context(owner, epoch, key, |siv| siv.seal(&[], &plaintext));
        Ok(Self { suite: SUITE, epoch, wraps, sealed })
    }

    /// Decodes the blob that accompanies the user record.
    pub fn decode(blob: &[u8]) -> Result<Self, CryptoError> {
        const MALFORMED: CryptoError = CryptoError::Malformed("keyring");
        if blob.len() > KEYRING_BYTES_MAX {
            return Err(MALFORMED);
        }
        let sealed: Self = decode("keyring", blob).map_err(|_| MALFORMED)?;
        if sealed.suite == SUITE && wraps_are_valid(&sealed.wraps) {
            Ok(sealed)
        } else {
            Err(MALFORMED)
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// The hash of the blob, which the user record holds.
    pub fn hash(&self) -> Hash {
        payload_hash(&self.encode())
    }

    /// The keyring's revision number, which the user record also holds.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Decrypts the keyring with the export key from a login.
    pub fn open_with_password(
        &self,
        owner: &KeyringOwner,
        export_key: &ExportKey,
    ) -> Result<OpenKeyring, CryptoError> {
        self.open(owner, &WrapKeys::of_password(export_key))
    }

    pub fn open_with_recovery(
        &self,
        owner: &KeyringOwner,
        code: &RecoveryCode,
    ) -> Result<OpenKeyring, CryptoError> {
        self.open(owner, &WrapKeys::of_recovery(code))
    }

    /// Returns the keyring at the next epoch, with the password replaced.
    pub fn with_password(
        &self,
        owner: &KeyringOwner,
        unlocked: &OpenKeyring,
        export_key: &ExportKey,
    ) -> Result<Self, CryptoError> {
        self.with_wrap(owner, unlocked, unlocked.key.wrap_for_password(owner, export_key))
    }

    /// Returns the keyring at the next epoch, with the recovery code replaced.
    pub fn with_recovery(
        &self,
        owner: &KeyringOwner,
        unlocked: &OpenKeyring,
        code: &RecoveryCode,
    ) -> Result<Self, CryptoError> {
        self.with_wrap(owner, unlocked, unlocked.key.wrap_for_recovery(owner, code))
    }

    /// Returns the keyring at the next epoch, with new content (pins) and the same wraps.
    pub fn with_content(
        &self,
        owner: &KeyringOwner,
        unlocked: &OpenKeyring,
    ) -> Result<Self, CryptoError> {
        Self::seal(owner, self.next_epoch()?, &unlocked.key, &unlocked.keyring, self.wraps.clone())
    }

    fn with_wrap(
        &self,
        owner: &KeyringOwner,
        unlocked: &OpenKeyring,
        wrap: KeyringWrap,
    ) -> Result<Self, CryptoError> {
        let other_wraps = self.wraps.iter().filter(|other| other.kind != wrap.kind).cloned();
        let wraps = other_wraps.chain([wrap.clone()]).collect();
        Self::seal(owner, self.next_epoch()?, &unlocked.key, &unlocked.keyring, wraps)
    }

    fn next_epoch(&self) -> Result<u64, CryptoError> {
        self.epoch.checked_add(1).ok_or(CryptoError::Malformed("keyring"))
    }

    fn open(&self, owner: &KeyringOwner, keys: &WrapKeys) -> Result<OpenKeyring, CryptoError> {
        let wrap = self.wraps.iter().find(|wrap| wrap.kind == keys.kind);
        let KeyringWrap { id, bytes, .. } = wrap.ok_or(CryptoError::Tampered)?;
        let (commitment, body) =
            bytes.split_first_chunk::<COMMITMENT_BYTES>().ok_or(CryptoError::Tampered)?;
        if !bool::from(commitment.ct_eq(keys.commitment())) {
            return Err(CryptoError::Tampered);
        }
        let plaintext = keys.with_siv_context(owner, id, |siv| siv.open(body))?;
        let key = KeyringKey(plaintext.as_ref().try_into().map_err(|_| CryptoError::Tampered)?);
        let plaintext =
            with_keyring_siv_context(owner, self.epoch, &key, |siv| siv.open(&self.sealed))?;
        Ok(OpenKeyring { keyring: Keyring::from_plaintext(&plaintext)?, key })
    }
}

impl OpenKeyring {
    /// Checks that the keyring's keys match the user record. Call this before signing with them or encrypting to them.
    pub fn verify(&self, identity: &PublicKey, hpke: &HpkePublicKey) -> Result<(), CryptoError> {
        if self.keyring.public_keys() == (*identity, *hpke) {
            Ok(())
        } else {
            Err(CryptoError::KeyMismatch)
        }
    }
}

/// The keys of one wrap: an AES-SIV key (64 bytes) and a commitment (32 bytes), derived together.
struct WrapKeys {
    kind: WrapKind,
    purpose: Purpose,
    derived: Zeroizing<[u8; 96]>,
}

impl WrapKeys {
    fn of_password(export_key: &ExportKey) -> Self {
        let derived = derive(export_key.as_bytes(), Label::KeyringPassword, &[]);
        Self { kind: WrapKind::Password, purpose: Purpose::KeyringPassword, derived }
    }

    fn of_recovery(code: &RecoveryCode) -> Self {
        let derived = derive(code.as_bytes(), Label::KeyringRecovery, &[]);
        Self { kind: WrapKind::Recovery, purpose: Purpose::KeyringRecovery, derived }
    }

    fn commitment(&self) -> &[u8; COMMITMENT_BYTES] {
        self.derived.last_chunk().expect("96 bytes end with 32")
    }

    fn with_siv_context<T>(
        &self,
        owner: &KeyringOwner,
        id: &[u8; 16],
        with: impl FnOnce(&SivContext<'_>) -> T,
    ) -> T {
        let key = Zeroizing::new(*self.derived.first_chunk().expect("96 bytes begin with 64"));
        let associated_data = [&owner.cluster.as_bytes()[..], owner.principal.as_bytes(), id];
        with(&SivContext { key, purpose: self.purpose, place: &associated_data })
    }
}

fn with_keyring_siv_context<T>(
    owner: &KeyringOwner,
    epoch: u64,
    key: &KeyringKey,
    with: impl FnOnce(&SivContext<'_>) -> T,
) -> T {
    let epoch = epoch.to_le_bytes();
    let associated_data = [&owner.cluster.as_bytes()[..], owner.principal.as_bytes(), &epoch];
    with(&SivContext {
        key: derive(&key.0, Label::Keyring, &[]),
        purpose: Purpose::Keyring,
        place: &associated_data,
    })
}

/// Allows at most one password wrap and one recovery wrap, so that a server cannot add a second password.
fn wraps_are_valid(wraps: &[KeyringWrap]) -> bool {
    let count = |kind| wraps.iter().filter(|wrap| wrap.kind == kind).count();
    wraps.len() <= WRAPS_MAX && count(WrapKind::Password) <= 1 && count(WrapKind::Recovery) <= 1
}

#[cfg(test)]
pub(crate) mod tests;
