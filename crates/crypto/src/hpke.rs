//! Public-key encryption of vault keys: HPKE (RFC 9180) base mode, X25519, HKDF-SHA256, AES-256-GCM, single shot.
//!
//! Base mode does not authenticate the sender. The signed vault record does, and [`open_vault_key`] checks the key
//! against its commitment.
//!
//! ```text
//! sealed key = enc (32) ‖ ciphertext of key ‖ tag key (64) ‖ tag (16)
//! ```

use std::fmt;

use coffer_model::SUITE;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, InodeId, PrincipalId};
use hpke::aead::AesGcm256;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{
    Deserializable, Kem, OpModeR, OpModeS, Serializable, single_shot_open, single_shot_seal,
};
use subtle::ConstantTimeEq;
use zeroize::ZeroizeOnDrop;

use crate::error::CryptoError;
use crate::keys::{ChildSecret, DirectorySecret, FileKey, Label, ObjectKey};
use crate::plaintext::Plaintext;
use crate::random::random_bytes;

const ENCAPSULATED_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// Size of a directory vault's key, encrypted to one member.
pub const SEALED_VAULT_KEY_BYTES: usize = ENCAPSULATED_BYTES + DirectorySecret::BYTES + TAG_BYTES;
/// Size of a file vault's key, encrypted to one member.
pub const SEALED_FILE_KEY_BYTES: usize = ENCAPSULATED_BYTES + FileKey::BYTES + TAG_BYTES;
const VAULT_KEY_INFO: &[u8] = b"coffer/v1/hpke/vault-key\0";

/// A recipient's X25519 public key, as listed in its user record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct HpkePublicKey([u8; 32]);

/// A recipient's X25519 secret key.
#[derive(ZeroizeOnDrop)]
pub struct HpkeSecret([u8; 32]);

/// Binds an encrypted vault key to its vault, epoch and recipient.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VaultKeyContext {
    pub cluster: ClusterId,
    /// The vault's root inode.
    pub vault: InodeId,
    /// The generation of the root key.
    pub epoch: u32,
    /// The user or group that the key is encrypted to.
    pub principal: PrincipalId,
}

impl HpkePublicKey {
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for HpkePublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl HpkeSecret {
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    /// Derives, from a vault's root key, the secret that decrypts the keys of nested vaults.
    pub fn of_vault(root: ObjectKey<'_>) -> Self {
        Self(*root.derive(Label::VaultHpke))
    }

    /// The key for vaults shared with all users. It is not secret: it is derived from the cluster ID.
    pub fn of_everybody(cluster: &ClusterId) -> Self {
        Self(*Hash::of("coffer/v1/everybody", cluster.as_bytes()).as_bytes())
    }

    pub fn public_key(&self) -> HpkePublicKey {
        HpkePublicKey(X25519HkdfSha256::sk_to_pk(&self.scalar()).to_bytes().into())
    }

    /// The raw secret. Only for storing in an encrypted keyring or session.
    pub(crate) const fn as_secret_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    pub(crate) const fn from_secret_bytes(bytes: &[u8; 32]) -> Self {
        Self(*bytes)
    }

    fn scalar(&self) -> <X25519HkdfSha256 as Kem>::PrivateKey {
        <X25519HkdfSha256 as Kem>::PrivateKey::from_bytes(&self.0)
            .expect("any 32 bytes are a scalar")
    }
}

impl VaultKeyContext {
    fn info(&self) -> Vec<u8> {
        [
            VAULT_KEY_INFO,
            &SUITE.to_le_bytes(),
            self.cluster.as_bytes(),
            self.vault.as_bytes(),
            &self.epoch.to_le_bytes(),
            self.principal.as_bytes(),
        ]
        .concat()
    }
}

impl VaultKeyContext {
    /// The context for encrypting a key to the parent vault, whose ID is used as `principal`.
    pub const fn of_parent(
        cluster: ClusterId,
        vault: InodeId,
        epoch: u32,
        parent: InodeId,
    ) -> Self {
        Self { cluster, vault, epoch, principal: PrincipalId::from_bytes(*parent.as_bytes()) }
    }
}

/// Encrypts a vault's root key to one member. Rejects small-order points. The caller must have checked that `recipient`
/// comes from the member's signed record.
pub fn seal_vault_key(
    recipient: &HpkePublicKey,
    context: &VaultKeyContext,
    secret: &DirectorySecret,
) -> Result<Vec<u8>, CryptoError> {
    seal_key(recipient, &context.info(), &secret.to_plaintext())
}

/// Like [`seal_vault_key`], for a file or a directory.
pub fn seal_root_key(
    recipient: &HpkePublicKey,
    context: &VaultKeyContext,
    root: ObjectKey<'_>,
) -> Result<Vec<u8>, CryptoError> {
    match root {
        ObjectKey::Directory(secret) => {
            seal_key(recipient, &context.info(), &secret.to_plaintext())
        }
        ObjectKey::File(key) => seal_key(recipient, &context.info(), &key.to_plaintext()),
    }
}

pub(crate) fn seal_key(
    recipient: &HpkePublicKey,
    info: &[u8],
    secret: &[u8],
) -> Result<Vec<u8>, CryptoError> {
    const MALFORMED: CryptoError = CryptoError::Malformed("public key");
    let recipient =
        <X25519HkdfSha256 as Kem>::PublicKey::from_bytes(&recipient.0).map_err(|_| MALFORMED)?;
    let (encapsulated, ciphertext) = single_shot_seal::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
        &OpModeS::Base,
        &recipient,
        info,
        secret,
        &[],
    )
    .map_err(|_| MALFORMED)?;
    Ok([encapsulated.to_bytes().as_slice(), &ciphertext].concat())
}

pub(crate) fn open_key(
    recipient: &HpkeSecret,
    info: &[u8],
    sealed: &[u8],
) -> Result<Plaintext, CryptoError> {
    let (encapsulated, ciphertext) =
        sealed.split_at_checked(ENCAPSULATED_BYTES).ok_or(CryptoError::Tampered)?;
    let encapsulated = <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(encapsulated)
        .map_err(|_| CryptoError::Tampered)?;
    let plaintext = single_shot_open::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
        &OpModeR::Base,
        &recipient.scalar(),
        &encapsulated,
        info,
        ciphertext,
        &[],
    );
    plaintext.map(Plaintext::from).map_err(|_| CryptoError::Tampered)
}

/// Decrypts a vault's root key and checks it against the commitment in the signed vault record.
pub fn open_vault_key(
    recipient: &HpkeSecret,
    context: &VaultKeyContext,
    commitment: &Hash,
    sealed: &[u8],
) -> Result<DirectorySecret, CryptoError> {
    match open_root_key(recipient, context, commitment, sealed)? {
        ChildSecret::Directory(secret) => Ok(secret),
        ChildSecret::File(_) => Err(CryptoError::Tampered),
    }
}

/// Like [`open_vault_key`], for a file or a directory.
pub fn open_root_key(
    recipient: &HpkeSecret,
    context: &VaultKeyContext,
    commitment: &Hash,
    sealed: &[u8],
) -> Result<ChildSecret, CryptoError> {
    if sealed.len() != SEALED_VAULT_KEY_BYTES && sealed.len() != SEALED_FILE_KEY_BYTES {
        return Err(CryptoError::Tampered);
    }
    let plaintext = open_key(recipient, &context.info(), sealed)?;
    let secret = if sealed.len() == SEALED_FILE_KEY_BYTES {
        ChildSecret::File(FileKey::from_plaintext(&plaintext)?)
    } else {
        ChildSecret::Directory(DirectorySecret::from_plaintext(&plaintext)?)
    };
    let actual_commitment =
        secret.object_key().commitment(&context.cluster, &context.vault, context.epoch);
    if bool::from(actual_commitment.as_bytes().ct_eq(commitment.as_bytes())) {
        Ok(secret)
    } else {
        Err(CryptoError::KeyMismatch)
    }
}

#[cfg(test)]
mod tests;
