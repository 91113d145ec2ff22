//! SHA-256 digests of plaintext, which clients compare with their local files. The cluster stores none: they are
//! computed during uploads, or on request.

use std::sync::Arc;

use bytes::Bytes;
use coffer_client::PieceStream;
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

pub(crate) fn sha256_of(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(bytes))
}

/// An incremental SHA-256. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct StreamingDigest(Arc<Mutex<Sha256>>);

impl StreamingDigest {
    /// Wraps a stream so that each piece is hashed as it passes.
    pub(crate) fn of(&self, pieces: PieceStream) -> PieceStream {
        let digest = self.clone();
        pieces.inspect_ok(move |piece| digest.take(piece)).boxed()
    }

    pub(crate) fn take(&self, bytes: &[u8]) {
        self.0.lock().update(bytes);
    }

    pub(crate) fn current_digest(&self) -> Bytes {
        let digest = self.0.lock().clone();
        Bytes::copy_from_slice(&digest.finalize())
    }
}
