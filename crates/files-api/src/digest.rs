//! The SHA-256 of plain content, by which a client can compare it with its own file. The cluster keeps none: it is computed
//! while content passes through here, and where somebody asks for it.

use std::sync::Arc;

use bytes::Bytes;
use coffer_client::PieceStream;
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

/// The digest of content that is there as a whole.
pub(crate) fn sha256_of(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(bytes))
}

/// The digest of content that comes in pieces. Its copies are of the same content.
#[derive(Clone, Default)]
pub(crate) struct PassingDigest(Arc<Mutex<Sha256>>);

impl PassingDigest {
    /// The same pieces, which are taken into account as they pass.
    pub(crate) fn of(&self, pieces: PieceStream) -> PieceStream {
        let digest = self.clone();
        pieces.inspect_ok(move |piece| digest.take(piece)).boxed()
    }

    pub(crate) fn take(&self, bytes: &[u8]) {
        self.0.lock().update(bytes);
    }

    /// The digest of what has passed so far.
    pub(crate) fn so_far(&self) -> Bytes {
        let digest = self.0.lock().clone();
        Bytes::copy_from_slice(&digest.finalize())
    }
}
