//! File and directory keys, and key derivation.
//!
//! Every directory and file has one random or derived 32-byte key. It is never used for encryption directly: each
//! purpose has a subkey, derived with HKDF-Expand (SHA-512) under its own label.

use coffer_model::SUITE;
use coffer_model::encoding::encode;
use coffer_model::hash::Hash;
use coffer_model::id::{ClusterId, InodeId, WriteId};
use hkdf::Hkdf;
use sha2::Sha512;
use subtle::ConstantTimeEq;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::error::CryptoError;
use crate::plaintext::Plaintext;
use crate::random::random_bytes;

/// The purpose of a subkey. Its label is the first part of the HKDF info.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Label {
    FileKey,
    DirectoryKey,
    DirectoryTagKey,
    InodeId,
    Wrap,
    WrapPrevious,
    Name,
    Attrs,
    Version,
    Chunk,
    ChunkSalt,
    Keyring,
    KeyringPassword,
    KeyringRecovery,
    Session,
    SessionId,
    VaultHpke,
    Path,
}

/// Every derivation label and its purpose. A zero byte follows the label in the HKDF info, so different labels never
/// produce the same info.
pub const LABELS: [(&str, &str); 18] = [
    ("coffer/v1/key/file", "directory key → the key of a new file, by its write id"),
    ("coffer/v1/key/directory", "directory key → the key of a new directory, by its write id"),
    (
        "coffer/v1/key/directory-tag",
        "directory key → the tag key of a new directory, by its write id",
    ),
    ("coffer/v1/key/inode", "directory key → the inode id of a new child, by its write id"),
    ("coffer/v1/key/wrap", "directory key → AES-SIV key of its children's wraps"),
    ("coffer/v1/key/wrap-former", "object key → AES-SIV key of the wrap of its own former key"),
    ("coffer/v1/key/name", "directory key → AES-SIV key of the names in it"),
    ("coffer/v1/key/attrs", "object key → AES-SIV key of its attributes"),
    ("coffer/v1/key/version", "file key → AES-SIV key of its versions' payloads"),
    ("coffer/v1/key/chunk", "file key → input key of chunked encryption"),
    ("coffer/v1/key/chunk-salt", "file key → BLAKE3 key of the chunks' salts"),
    ("coffer/v1/key/keyring", "keyring key → AES-SIV key of the keyring"),
    ("coffer/v1/key/keyring-password", "OPAQUE export key → AES-SIV key and commitment of a wrap"),
    ("coffer/v1/key/keyring-recovery", "recovery code → AES-SIV key and commitment of a wrap"),
    ("coffer/v1/key/session", "key of a bearer token → AES-SIV key of the session it opens"),
    ("coffer/v1/key/session-id", "key of a bearer token → what a gateway knows the token again by"),
    ("coffer/v1/key/vault-hpke", "root key of a vault → what opens the keys of the vaults below"),
    ("coffer/v1/key/path", "root key of a vault → AES-SIV key of its path"),
];

impl Label {
    const fn text(self) -> &'static str {
        LABELS[self as usize].0
    }
}

/// HKDF-Expand(SHA-512, key, label ‖ 0x00 ‖ context). The key is already uniformly random, so there is no extract step.
pub(crate) fn derive<const N: usize>(
    key: &[u8],
    label: Label,
    context: &[u8],
) -> Zeroizing<[u8; N]> {
    let mut derived = Zeroizing::new([0u8; N]);
    expand(key, &[label.text().as_bytes(), &[0], context], derived.as_mut_slice());
    derived
}

/// HKDF-Expand with SHA-512 for keys of up to 64 bytes. The library requires 64 bytes; HMAC zero-pads short keys
/// anyway, so padding here does not change the result.
pub(crate) fn expand(key: &[u8], info: &[&[u8]], derived: &mut [u8]) {
    let mut padded = Zeroizing::new([0u8; 64]);
    padded[..key.len()].copy_from_slice(key);
    Hkdf::<Sha512>::from_prk(padded.as_slice())
        .expect("64 bytes are enough")
        .expand_multi_info(info, derived)
        .expect("far fewer than 255 blocks are asked for");
}

/// A directory's secrets: the key of its current generation, and the tag key for name lookups, which is never rotated.
#[derive(ZeroizeOnDrop)]
pub struct DirectorySecret {
    key: [u8; 32],
    tag_key: [u8; 32],
}

/// A file's or symlink's key of one generation.
#[derive(ZeroizeOnDrop)]
pub struct FileKey([u8; 32]);

/// The secret wrapped in a directory entry.
pub enum ChildSecret {
    Directory(DirectorySecret),
    /// The key of a file or symlink.
    File(FileKey),
}

/// A borrowed key of either a directory or a file.
#[derive(Clone, Copy)]
pub enum ObjectKey<'a> {
    Directory(&'a DirectorySecret),
    File(&'a FileKey),
}

impl DirectorySecret {
    /// Combined size of both keys.
    pub(crate) const BYTES: usize = 64;

    /// Restores the secrets from a decrypted keyring or session.
    pub(crate) const fn from_secret_bytes(key: &[u8; 32], tag_key: &[u8; 32]) -> Self {
        Self { key: *key, tag_key: *tag_key }
    }

    /// Both raw keys. Only for storing in an encrypted keyring or session.
    pub(crate) const fn as_secret_bytes(&self) -> (&[u8; 32], &[u8; 32]) {
        (&self.key, &self.tag_key)
    }

    /// Generates random secrets for a new vault root.
    pub fn generate() -> Self {
        Self { key: random_bytes(), tag_key: random_bytes() }
    }

    /// Rotates the key. The tag key is kept, so that name tags stay valid.
    pub fn renewed(&self) -> Self {
        Self { key: random_bytes(), tag_key: self.tag_key }
    }

    /// Derives the key of the file that `write` creates in this directory. An interrupted upload needs only its write
    /// ID to resume with the same ciphertext.
    pub fn file_key_for(&self, write: &WriteId) -> FileKey {
        FileKey(*derive(&self.key, Label::FileKey, write.as_bytes()))
    }

    /// Derives the secrets of the subdirectory that `write` creates.
    pub fn directory_for(&self, write: &WriteId) -> Self {
        Self {
            key: *derive(&self.key, Label::DirectoryKey, write.as_bytes()),
            tag_key: *derive(&self.key, Label::DirectoryTagKey, write.as_bytes()),
        }
    }

    /// Derives the ID of the inode that `write` creates.
    pub fn inode_for(&self, write: &WriteId) -> InodeId {
        InodeId::from_bytes(*derive(&self.key, Label::InodeId, write.as_bytes()))
    }

    /// The key commitment in the signed vault record, which prevents key substitution.
    pub fn commitment(&self, cluster: &ClusterId, vault: &InodeId, epoch: u32) -> Hash {
        let preimage =
            Zeroizing::new(encode(&(SUITE, cluster, vault, epoch, self.key, self.tag_key)));
        Hash::of("coffer/v1/vault-key-commitment", &preimage)
    }

    /// Checks the secrets against the commitment of a signed vault record.
    pub fn verify_commitment(
        &self,
        cluster: &ClusterId,
        vault: &InodeId,
        epoch: u32,
        expected: &Hash,
    ) -> Result<(), CryptoError> {
        let actual_commitment = self.commitment(cluster, vault, epoch);
        if bool::from(actual_commitment.as_bytes().ct_eq(expected.as_bytes())) {
            Ok(())
        } else {
            Err(CryptoError::KeyMismatch)
        }
    }

    pub(crate) fn derive<const N: usize>(&self, label: Label) -> Zeroizing<[u8; N]> {
        derive(&self.key, label, &[])
    }

    pub(crate) fn tag_key(&self) -> &[u8; 32] {
        &self.tag_key
    }

    /// Encodes `key ‖ tag key` for encryption.
    pub(crate) fn to_plaintext(&self) -> Plaintext {
        let mut plaintext = Plaintext::with_capacity(Self::BYTES);
        plaintext.extend(&self.key);
        plaintext.extend(&self.tag_key);
        plaintext
    }

    pub(crate) fn from_plaintext(plaintext: &Plaintext) -> Result<Self, CryptoError> {
        let (key, tag_key) = plaintext.split_first_chunk().ok_or(CryptoError::Tampered)?;
        let tag_key = tag_key.try_into().map_err(|_| CryptoError::Tampered)?;
        Ok(Self { key: *key, tag_key })
    }
}

impl FileKey {
    pub(crate) const BYTES: usize = 32;

    /// Generates a random key for the file's next generation.
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    /// Like [`DirectorySecret::commitment`], for a shared file.
    pub fn commitment(&self, cluster: &ClusterId, vault: &InodeId, epoch: u32) -> Hash {
        let preimage = Zeroizing::new(encode(&(SUITE, cluster, vault, epoch, self.0)));
        Hash::of("coffer/v1/vault-key-commitment", &preimage)
    }

    pub(crate) fn derive<const N: usize>(&self, label: Label) -> Zeroizing<[u8; N]> {
        derive(&self.0, label, &[])
    }

    pub(crate) fn to_plaintext(&self) -> Plaintext {
        let mut plaintext = Plaintext::with_capacity(Self::BYTES);
        plaintext.extend(&self.0);
        plaintext
    }

    pub(crate) fn from_plaintext(plaintext: &Plaintext) -> Result<Self, CryptoError> {
        plaintext.as_ref().try_into().map(Self).map_err(|_| CryptoError::Tampered)
    }
}

impl ChildSecret {
    pub fn object_key(&self) -> ObjectKey<'_> {
        match self {
            Self::Directory(secret) => ObjectKey::Directory(secret),
            Self::File(key) => ObjectKey::File(key),
        }
    }
}

impl ObjectKey<'_> {
    /// Returns the object's secret with a new random key.
    pub fn renewed(self) -> ChildSecret {
        match self {
            Self::Directory(secret) => ChildSecret::Directory(secret.renewed()),
            Self::File(_) => ChildSecret::File(FileKey::generate()),
        }
    }

    /// The key commitment in the signed vault record, which prevents key substitution.
    pub fn commitment(self, cluster: &ClusterId, vault: &InodeId, epoch: u32) -> Hash {
        match self {
            Self::Directory(secret) => secret.commitment(cluster, vault, epoch),
            Self::File(key) => key.commitment(cluster, vault, epoch),
        }
    }

    pub(crate) fn derive<const N: usize>(self, label: Label) -> Zeroizing<[u8; N]> {
        match self {
            Self::Directory(secret) => secret.derive(label),
            Self::File(key) => key.derive(label),
        }
    }
}

impl<'a> From<&'a DirectorySecret> for ObjectKey<'a> {
    fn from(secret: &'a DirectorySecret) -> Self {
        Self::Directory(secret)
    }
}

impl<'a> From<&'a FileKey> for ObjectKey<'a> {
    fn from(key: &'a FileKey) -> Self {
        Self::File(key)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use super::*;

    pub(crate) fn directory(fill: u8) -> DirectorySecret {
        DirectorySecret { key: [fill; 32], tag_key: [fill ^ 0xff; 32] }
    }

    pub(crate) fn file(fill: u8) -> FileKey {
        FileKey([fill; 32])
    }

    const ALL_LABELS: [Label; 18] = [
        Label::FileKey,
        Label::DirectoryKey,
        Label::DirectoryTagKey,
        Label::InodeId,
        Label::Wrap,
        Label::WrapPrevious,
        Label::Name,
        Label::Attrs,
        Label::Version,
        Label::Chunk,
        Label::ChunkSalt,
        Label::Keyring,
        Label::KeyringPassword,
        Label::KeyringRecovery,
        Label::Session,
        Label::SessionId,
        Label::VaultHpke,
        Label::Path,
    ];

    #[test]
    fn labels_derive_distinct_subkeys() {
        let texts: BTreeSet<_> = ALL_LABELS.iter().map(|label| label.text()).collect();
        let keys: BTreeSet<[u8; 32]> =
            ALL_LABELS.iter().map(|label| *derive(&[7; 32], *label, &[])).collect();
        assert_eq!((texts.len(), keys.len()), (ALL_LABELS.len(), LABELS.len()));
        assert!(
            texts.iter().all(|text| text.starts_with("coffer/v1/key/") && !text.contains('\0'))
        );
    }

    #[test]
    fn spec_lists_every_label() {
        let document = include_str!("../../../docs/formats/keys-and-sealing.md");
        for (label, _) in LABELS {
            assert!(document.contains(&format!("`{label}`")), "{label} is not in the document");
        }
    }

    #[test]
    fn child_keys_derive_from_directory_and_write() {
        let (write, other_write) = (WriteId::from_bytes([1; 16]), WriteId::from_bytes([2; 16]));
        let parent = directory(1);
        assert!(parent.file_key_for(&write).0 == directory(1).file_key_for(&write).0);
        assert!(parent.directory_for(&write).key == directory(1).directory_for(&write).key);
        assert_eq!(parent.inode_for(&write), directory(1).inode_for(&write));

        let child = parent.directory_for(&write);
        let derived: BTreeSet<[u8; 32]> = [
            parent.file_key_for(&write).0,
            parent.file_key_for(&other_write).0,
            directory(2).file_key_for(&write).0,
            child.key,
            child.tag_key,
            parent.directory_for(&other_write).key,
        ]
        .into_iter()
        .collect();
        assert_eq!(derived.len(), 6);
        assert_ne!(parent.inode_for(&write), parent.inode_for(&other_write));
        assert_ne!(parent.inode_for(&write), directory(2).inode_for(&write));
    }

    #[test]
    fn commitment_binds_key_and_context() {
        let (cluster, vault) = (ClusterId::from_bytes([1; 32]), InodeId::from_bytes([2; 16]));
        let secret = directory(3);
        let commitment = secret.commitment(&cluster, &vault, 4);
        assert_eq!(secret.verify_commitment(&cluster, &vault, 4, &commitment), Ok(()));

        let other_tag_key = DirectorySecret { key: [3; 32], tag_key: [9; 32] };
        let results = [
            directory(4).verify_commitment(&cluster, &vault, 4, &commitment),
            other_tag_key.verify_commitment(&cluster, &vault, 4, &commitment),
            secret.verify_commitment(&ClusterId::from_bytes([9; 32]), &vault, 4, &commitment),
            secret.verify_commitment(&cluster, &InodeId::from_bytes([9; 16]), 4, &commitment),
            secret.verify_commitment(&cluster, &vault, 5, &commitment),
        ];
        assert!(results.iter().all(|result| *result == Err(CryptoError::KeyMismatch)));
    }

    #[test]
    fn directory_rotation_keeps_only_tag_key() {
        let renewed = directory(1).renewed();
        assert!(renewed.tag_key == directory(1).tag_key && renewed.key != directory(1).key);
    }
}
