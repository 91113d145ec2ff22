//! Encryption of attributes and version metadata. [`crate::content`] defines the plaintext.
//!
//! ```text
//! sealed attributes = random (16) ‖ AES-SIV(subkey of the object's key,
//!                                           [suite, purpose, cluster, inode, random], plaintext)
//! sealed version    = AES-SIV(subkey of the file's key, [suite, purpose, cluster, inode, write], plaintext)
//! ```

use coffer_model::id::{ClusterId, InodeId, WriteId};

use crate::error::CryptoError;
use crate::keys::{FileKey, Label, ObjectKey};
use crate::plaintext::Plaintext;
use crate::siv::{Purpose, SIV_BYTES, SivContext};

const RANDOM_BYTES: usize = 16;
/// Ciphertext overhead of attributes.
pub const ATTRS_OVERHEAD_BYTES: usize = RANDOM_BYTES + SIV_BYTES;
/// Ciphertext overhead of version metadata.
pub const VERSION_OVERHEAD_BYTES: usize = SIV_BYTES;

/// The inode that encrypted attributes are bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AttrsContext {
    pub cluster: ClusterId,
    pub inode: InodeId,
}

/// The inode and write that encrypted version metadata is bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionContext {
    pub cluster: ClusterId,
    pub inode: InodeId,
    pub write: WriteId,
}

/// Encrypts attributes. `random` makes repeated values unlinkable.
pub fn seal_attrs(
    key: ObjectKey<'_>,
    context: &AttrsContext,
    random: &[u8; 16],
    plaintext: &[u8],
) -> Vec<u8> {
    let associated_data = [&context.cluster.as_bytes()[..], context.inode.as_bytes(), random];
    SivContext { key: key.derive(Label::Attrs), purpose: Purpose::Attrs, place: &associated_data }
        .seal(random, plaintext)
}

pub fn open_attrs(
    key: ObjectKey<'_>,
    context: &AttrsContext,
    sealed: &[u8],
) -> Result<Plaintext, CryptoError> {
    let (random, body) = sealed.split_first_chunk::<RANDOM_BYTES>().ok_or(CryptoError::Tampered)?;
    let associated_data = [&context.cluster.as_bytes()[..], context.inode.as_bytes(), random];
    SivContext { key: key.derive(Label::Attrs), purpose: Purpose::Attrs, place: &associated_data }
        .open(body)
}

/// Encrypts version metadata. Deterministic for a given write.
pub fn seal_version(key: &FileKey, context: &VersionContext, plaintext: &[u8]) -> Vec<u8> {
    let VersionContext { cluster, inode, write } = context;
    let associated_data = [&cluster.as_bytes()[..], inode.as_bytes(), write.as_bytes()];
    SivContext {
        key: key.derive(Label::Version),
        purpose: Purpose::Version,
        place: &associated_data,
    }
    .seal(&[], plaintext)
}

pub fn open_version(
    key: &FileKey,
    context: &VersionContext,
    sealed: &[u8],
) -> Result<Plaintext, CryptoError> {
    let VersionContext { cluster, inode, write } = context;
    let associated_data = [&cluster.as_bytes()[..], inode.as_bytes(), write.as_bytes()];
    SivContext {
        key: key.derive(Label::Version),
        purpose: Purpose::Version,
        place: &associated_data,
    }
    .open(sealed)
}

#[cfg(test)]
mod tests;
