//! Records listing items that fail verification. Any user can share a corrupt item with another, so one failure must
//! not hide the rest of a listing, but none is omitted silently.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::metadata::Metadata;
use crate::types::error::ClientError;

/// Maximum failures kept for the report.
const SKIPPED_MAX: usize = 100;

pub(super) type Skipped = Arc<Mutex<Vec<ClientError>>>;

impl Metadata {
    /// A copy of this view whose listings skip items that fail verification.
    pub(crate) fn tolerant(&self) -> Self {
        Self { skipped: Some(Skipped::default()), ..self.clone() }
    }

    /// Takes the failures that were skipped in listings.
    pub(crate) fn take_skipped(&self) -> Vec<ClientError> {
        let Some(skipped) = &self.skipped else { return Vec::new() };
        std::mem::take(&mut skipped.lock())
    }

    /// Records that a historical listing omits purged files. Ignored unless the view skips failures.
    pub(crate) fn note_purged(&self) {
        self.skip(ClientError::Purged).ok();
    }

    /// Records the error if this view skips failures, and returns it otherwise.
    pub(crate) fn skip(&self, error: ClientError) -> Result<(), ClientError> {
        let Some(skipped) = &self.skipped else { return Err(error) };
        let mut skipped = skipped.lock();
        let text = error.to_string();
        if skipped.len() < SKIPPED_MAX && skipped.iter().all(|known| known.to_string() != text) {
            skipped.push(error);
        }
        Ok(())
    }
}
