//! File name encryption. Lookups use a keyed tag, listings decrypt the name, and the two are checked against each
//! other.
//!
//! ```text
//! sealed name = random (16) ‖ AES-SIV(subkey of the directory key,
//!                                     [suite, purpose, cluster, directory, inode, random],
//!                                     length (1) ‖ name ‖ zeros up to 32, 64, 128 or 256 bytes)
//! ```

use coffer_model::id::{ClusterId, InodeId, NameTag};
use coffer_model::name::FileName;
use subtle::ConstantTimeEq;

use crate::error::CryptoError;
use crate::keys::{DirectorySecret, Label};
use crate::plaintext::Plaintext;
use crate::siv::{Purpose, SIV_BYTES, SivContext};

const RANDOM_BYTES: usize = 16;
/// The sizes to which a name and its length byte are padded.
pub const NAME_BUCKETS: [usize; 4] = [32, 64, 128, 256];
pub const SEALED_NAME_BYTES_MAX: usize = RANDOM_BYTES + SIV_BYTES + NAME_BUCKETS[3];

/// The directory entry that an encrypted name is bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NameContext {
    pub cluster: ClusterId,
    /// The parent directory.
    pub directory: InodeId,
    /// The inode that the entry points to.
    pub inode: InodeId,
}

impl DirectorySecret {
    /// The lookup tag of `name`. The same name in another directory has an unrelated tag.
    pub fn name_tag(&self, name: &FileName) -> NameTag {
        NameTag::from_bytes(
            *blake3::keyed_hash(self.tag_key(), name.as_str().as_bytes()).as_bytes(),
        )
    }

    /// Encrypts a name. `random` makes repeated uses of a name unlinkable.
    pub fn seal_name(&self, context: &NameContext, random: &[u8; 16], name: &FileName) -> Vec<u8> {
        self.with_name_siv_context(context, random, |siv| siv.seal(random, &padded(name)))
    }

    /// Decrypts a name and checks it against the entry's tag.
    pub fn open_name(
        &self,
        context: &NameContext,
        sealed: &[u8],
        expected_tag: &NameTag,
    ) -> Result<FileName, CryptoError> {
        let (random, body) =
            sealed.split_first_chunk::<RANDOM_BYTES>().ok_or(CryptoError::Tampered)?;
        let plaintext = self.with_name_siv_context(context, random, |siv| siv.open(body))?;
        let name = unpadded(&plaintext).ok_or(CryptoError::Tampered)?;
        let tag = self.name_tag(&name);
        if bool::from(tag.as_bytes().ct_eq(expected_tag.as_bytes())) {
            Ok(name)
        } else {
            Err(CryptoError::Tampered)
        }
    }

    fn with_name_siv_context<T>(
        &self,
        context: &NameContext,
        random: &[u8; 16],
        with: impl FnOnce(&SivContext<'_>) -> T,
    ) -> T {
        let NameContext { cluster, directory, inode } = context;
        let associated_data =
            [&cluster.as_bytes()[..], directory.as_bytes(), inode.as_bytes(), random];
        with(&SivContext {
            key: self.derive(Label::Name),
            purpose: Purpose::Name,
            place: &associated_data,
        })
    }
}

fn padded(name: &FileName) -> Plaintext {
    let bytes = name.as_str().as_bytes();
    let length = u8::try_from(bytes.len()).expect("a name has at most 255 bytes");
    let bucket = NAME_BUCKETS.into_iter().find(|bucket| bytes.len() < *bucket);
    let mut plaintext = Plaintext::with_capacity(NAME_BUCKETS[3]);
    plaintext.extend(&[length]);
    plaintext.extend(bytes);
    plaintext.pad(bucket.expect("a name and its length fit into 256 bytes"));
    plaintext
}

fn unpadded(plaintext: &[u8]) -> Option<FileName> {
    let (length, rest) = plaintext.split_first()?;
    let (name, padding) = rest.split_at_checked(usize::from(*length))?;
    let canonical = NAME_BUCKETS.into_iter().find(|bucket| name.len() < *bucket)?;
    if plaintext.len() != canonical || padding.iter().any(|byte| *byte != 0) {
        return None;
    }
    FileName::from_stored(name).ok()
}

#[cfg(test)]
mod tests;
