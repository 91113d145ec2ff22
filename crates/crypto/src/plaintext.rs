//! A plaintext buffer that is zeroised on drop and cannot be printed, copied or serialised by accident.

use std::ops::Deref;

use zeroize::optimization_barrier;

/// Bytes that were just decrypted or are about to be encrypted.
pub struct Plaintext(Vec<u8>);

impl Plaintext {
    /// Returns the bytes. The caller becomes responsible for zeroising them.
    pub fn into_vec(mut self) -> Vec<u8> {
        std::mem::take(&mut self.0)
    }

    /// Truncates to `length`, zeroising the removed bytes.
    pub fn truncate(&mut self, length: usize) {
        if let Some(rest) = self.0.get_mut(length..) {
            wipe(rest);
            self.0.truncate(length);
        }
    }

    /// Pads with zeros to at least `length`.
    pub(crate) fn pad(&mut self, length: usize) {
        if length > self.0.len() {
            // A reallocation would leave the old buffer unwiped.
            let mut padded = vec![0u8; length];
            padded[..self.0.len()].copy_from_slice(&self.0);
            *self = Self(padded);
        }
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.0
    }

    /// The caller must not grow the buffer beyond `capacity`: a reallocation would leave a copy that is not zeroised.
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        Self(Vec::with_capacity(capacity))
    }

    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        debug_assert!(self.0.capacity() - self.0.len() >= bytes.len(), "plaintext would move");
        self.0.extend_from_slice(bytes);
    }

    /// Appends `length` zeros and returns them for writing.
    pub(crate) fn grow(&mut self, length: usize) -> &mut [u8] {
        let start = self.0.len();
        debug_assert!(self.0.capacity() - start >= length, "plaintext would move");
        self.0.resize(start + length, 0);
        &mut self.0[start..]
    }
}

impl From<Vec<u8>> for Plaintext {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl Deref for Plaintext {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Plaintext {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Plaintext {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

/// Zeroises at memset speed. `Zeroize` writes byte by byte, which for a 1 MiB chunk costs half as much as decryption.
fn wipe(bytes: &mut [u8]) {
    bytes.fill(0);
    optimization_barrier(bytes);
}
