//! The path of a shared vault, for members who cannot read the directories above it.
//!
//! ```text
//! sealed path = generation u32 ‖ random (16) ‖ AES-SIV(subkey of the root key,
//!                                                      [suite, purpose, cluster, vault, random], framed path)
//! ```

use coffer_model::encoding::encode;
use coffer_model::id::{ClusterId, InodeId};
use coffer_model::name::RemotePath;

use crate::content::{frame, unframe};
use crate::error::CryptoError;
use crate::keys::{Label, ObjectKey};
use crate::padding::Padding;
use crate::siv::{Purpose, SivContext};

const RANDOM_BYTES: usize = 16;

/// The vault that an encrypted path is bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PathContext {
    pub cluster: ClusterId,
    pub vault: InodeId,
}

/// Encrypts a path with the root key of `generation`. `random` makes repeated paths unlinkable.
pub fn seal_path(
    root: ObjectKey<'_>,
    generation: u32,
    context: &PathContext,
    random: &[u8; RANDOM_BYTES],
    path: &RemotePath,
) -> Vec<u8> {
    let framed = frame(&encode(&path.exact()), Padding::Bucket);
    let prefix = [generation.to_le_bytes().as_slice(), random].concat();
    slot(root, context, random, |slot| slot.seal(&prefix, &framed))
}

/// The generation of the root key that encrypted a path.
pub fn path_generation(sealed: &[u8]) -> Option<u32> {
    sealed.first_chunk().map(|generation| u32::from_le_bytes(*generation))
}

pub fn open_path(
    root: ObjectKey<'_>,
    context: &PathContext,
    sealed: &[u8],
) -> Result<RemotePath, CryptoError> {
    let (_, rest) = sealed.split_first_chunk::<4>().ok_or(CryptoError::Tampered)?;
    let (random, body) = rest.split_first_chunk::<RANDOM_BYTES>().ok_or(CryptoError::Tampered)?;
    let plaintext = slot(root, context, random, |slot| slot.open(body))?;
    let path: String = unframe(&plaintext).ok_or(CryptoError::Malformed("path"))?;
    path.parse().map_err(|_| CryptoError::Malformed("path"))
}

fn slot<T>(
    root: ObjectKey<'_>,
    context: &PathContext,
    random: &[u8; RANDOM_BYTES],
    with: impl FnOnce(&SivContext<'_>) -> T,
) -> T {
    let associated_data = [&context.cluster.as_bytes()[..], context.vault.as_bytes(), random];
    with(&SivContext {
        key: root.derive(Label::Path),
        purpose: Purpose::Path,
        place: &associated_data,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::tests::{directory, file};

    #[test]
    fn path_is_bound_to_vault_and_key() {
        let context = PathContext {
            cluster: ClusterId::from_bytes([1; 32]),
            vault: InodeId::from_bytes([2; 16]),
        };
        let path: RemotePath = "/alice/projects/Zürich".parse().unwrap();
        let root = directory(3);
        let sealed = seal_path((&root).into(), 7, &context, &[4; 16], &path);
        assert_eq!(path_generation(&sealed), Some(7));
        assert_eq!(open_path((&root).into(), &context, &sealed).unwrap(), path);
        let other_vault = PathContext { vault: InodeId::from_bytes([9; 16]), ..context };
        assert!(open_path((&root).into(), &other_vault, &sealed).is_err());
        assert!(open_path((&file(4)).into(), &context, &sealed).is_err());
        for position in 4..sealed.len() {
            let mut tampered = sealed.clone();
            tampered[position] ^= 1;
            assert!(open_path((&root).into(), &context, &tampered).is_err(), "byte {position}");
        }
    }
}
