//! Key wrapping: a directory's key encrypts its children's keys, and an object's new key encrypts its previous one.
//!
//! ```text
//! wrap = AES-SIV(subkey of the wrapping key, [suite, purpose, cluster, wrapping inode, child, generation],
//!                key ‖ tag key of a directory (64 bytes) or key of a file (32 bytes))
//! ```

use coffer_model::id::{ClusterId, InodeId};
use zeroize::Zeroizing;

use crate::error::CryptoError;
use crate::keys::{ChildSecret, DirectorySecret, FileKey, Label, ObjectKey};
use crate::siv::{Purpose, SIV_BYTES, SivContext};

/// Size of a directory's wrapped keys.
pub const DIRECTORY_WRAP_BYTES: usize = SIV_BYTES + DirectorySecret::BYTES;
/// Size of a file's or symlink's wrapped key.
pub const FILE_WRAP_BYTES: usize = SIV_BYTES + FileKey::BYTES;

/// The context that a child's wrapped key is bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WrapContext {
    pub cluster: ClusterId,
    /// The directory whose key is the wrapping key.
    pub directory: InodeId,
    /// The inode whose key is wrapped.
    pub child: InodeId,
    /// The generation of the directory's key.
    pub generation: u32,
}

/// The context that an object's wrapped previous key is bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PreviousContext {
    pub cluster: ClusterId,
    pub inode: InodeId,
    /// The generation of the wrapping key. The wrapped key is one generation older.
    pub generation: u32,
}

impl DirectorySecret {
    /// Wraps a child's key for its directory entry.
    pub fn wrap(&self, context: &WrapContext, child: &ChildSecret) -> Vec<u8> {
        let key = self.derive(Label::Wrap);
        let associated_data =
            (&context.cluster, &context.directory, &context.child, context.generation);
        match child {
            ChildSecret::Directory(secret) => {
                seal(key, Purpose::EntryDirectory, associated_data, &secret.to_plaintext())
            }
            ChildSecret::File(file) => {
                seal(key, Purpose::EntryFile, associated_data, &file.to_plaintext())
            }
        }
    }

    /// Unwraps a child's key. The length distinguishes directories from files, and the purpose header authenticates
    /// that distinction.
    pub fn unwrap(&self, context: &WrapContext, wrap: &[u8]) -> Result<ChildSecret, CryptoError> {
        let key = self.derive(Label::Wrap);
        let associated_data =
            (&context.cluster, &context.directory, &context.child, context.generation);
        match wrap.len() {
            DIRECTORY_WRAP_BYTES => {
                let plaintext = open(key, Purpose::EntryDirectory, associated_data, wrap)?;
                DirectorySecret::from_plaintext(&plaintext).map(ChildSecret::Directory)
            }
            FILE_WRAP_BYTES => {
                let plaintext = open(key, Purpose::EntryFile, associated_data, wrap)?;
                FileKey::from_plaintext(&plaintext).map(ChildSecret::File)
            }
            // The entry's signature covers the wrap, so an unknown length means a newer format, not corruption.
            _ => Err(CryptoError::Newer),
        }
    }

    /// Wraps this directory's previous secrets under the current ones, so that new members can read history and items
    /// not yet rotated.
    pub fn wrap_previous(&self, context: &PreviousContext, previous: &Self) -> Vec<u8> {
        let associated_data =
            (&context.cluster, &context.inode, &context.inode, context.generation);
        seal(
            self.derive(Label::WrapPrevious),
            Purpose::PreviousDirectory,
            associated_data,
            &previous.to_plaintext(),
        )
    }

    pub fn unwrap_previous(
        &self,
        context: &PreviousContext,
        wrap: &[u8],
    ) -> Result<Self, CryptoError> {
        let associated_data =
            (&context.cluster, &context.inode, &context.inode, context.generation);
        let plaintext = open(
            self.derive(Label::WrapPrevious),
            Purpose::PreviousDirectory,
            associated_data,
            wrap,
        )?;
        Self::from_plaintext(&plaintext)
    }
}

impl FileKey {
    /// Wraps this file's previous key under the current one.
    pub fn wrap_previous(&self, context: &PreviousContext, previous: &Self) -> Vec<u8> {
        let associated_data =
            (&context.cluster, &context.inode, &context.inode, context.generation);
        seal(
            self.derive(Label::WrapPrevious),
            Purpose::PreviousFile,
            associated_data,
            &previous.to_plaintext(),
        )
    }

    pub fn unwrap_previous(
        &self,
        context: &PreviousContext,
        wrap: &[u8],
    ) -> Result<Self, CryptoError> {
        let associated_data =
            (&context.cluster, &context.inode, &context.inode, context.generation);
        let plaintext =
            open(self.derive(Label::WrapPrevious), Purpose::PreviousFile, associated_data, wrap)?;
        Self::from_plaintext(&plaintext)
    }
}

impl ChildSecret {
    /// Wraps the previous key of the same file or directory.
    pub fn wrap_previous(
        &self,
        context: &PreviousContext,
        previous: ObjectKey<'_>,
    ) -> Result<Vec<u8>, CryptoError> {
        match (self, previous) {
            (Self::Directory(secret), ObjectKey::Directory(previous)) => {
                Ok(secret.wrap_previous(context, previous))
            }
            (Self::File(key), ObjectKey::File(previous)) => {
                Ok(key.wrap_previous(context, previous))
            }
            _ => Err(CryptoError::KeyMismatch),
        }
    }

    pub fn unwrap_previous(
        &self,
        context: &PreviousContext,
        wrap: &[u8],
    ) -> Result<Self, CryptoError> {
        match self {
            Self::Directory(secret) => secret.unwrap_previous(context, wrap).map(Self::Directory),
            Self::File(key) => key.unwrap_previous(context, wrap).map(Self::File),
        }
    }
}

type WrapAssociatedData<'a> = (&'a ClusterId, &'a InodeId, &'a InodeId, u32);

fn seal(
    key: Zeroizing<[u8; 64]>,
    purpose: Purpose,
    associated_data: WrapAssociatedData<'_>,
    plaintext: &[u8],
) -> Vec<u8> {
    let (cluster, wrapping_inode, child, generation) = associated_data;
    let associated_data = [
        &cluster.as_bytes()[..],
        wrapping_inode.as_bytes(),
        child.as_bytes(),
        &generation.to_le_bytes(),
    ];
    SivContext { key, purpose, place: &associated_data }.seal(&[], plaintext)
}

fn open(
    key: Zeroizing<[u8; 64]>,
    purpose: Purpose,
    associated_data: WrapAssociatedData<'_>,
    wrap: &[u8],
) -> Result<crate::plaintext::Plaintext, CryptoError> {
    let (cluster, wrapping_inode, child, generation) = associated_data;
    let associated_data = [
        &cluster.as_bytes()[..],
        wrapping_inode.as_bytes(),
        child.as_bytes(),
        &generation.to_le_bytes(),
    ];
    SivContext { key, purpose, place: &associated_data }.open(wrap)
}

#[cfg(test)]
mod tests;
