//! Checks the files of a catalogue, and records the result in their spans.

use std::sync::Arc;

use coffer_crypto::backup::BackupKey;
use coffer_login::BackupSecret;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;

use crate::catalog::Span;
use crate::destination::Destination;
use crate::error::BackupError;
use crate::file::{Header, Reader};

/// Files whose ends are read at once. Each takes two small requests.
const ENDS_AT_ONCE: usize = 32;
/// Files that are read in full at once. Each takes up to 24 MiB of memory.
const WHOLE_AT_ONCE: usize = 4;

/// How much of a file is checked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Depth {
    /// The header and the trailer. Detects truncated, renamed and foreign files.
    Ends,
    /// Every byte.
    Whole,
}

/// Opens the files of a destination. With the secret, it also authenticates them.
pub(crate) struct Inspector {
    pub(crate) destination: Destination,
    pub(crate) secret: Option<Arc<BackupSecret>>,
}

impl Inspector {
    /// Opens a file in order to decrypt its records.
    pub(crate) async fn reader(
        &self,
        file: &ObjectMeta,
        key: &BackupKey,
    ) -> Result<Reader, BackupError> {
        let mut reader = Reader::open(&self.destination, file, self.secret.as_ref()).await?;
        reader.unlock(key)?;
        Ok(reader)
    }

    /// Checks the files that were not yet checked to this depth. A whole file is also decrypted, if it is encrypted to
    /// `key`. Fails only if the destination cannot be read.
    pub(crate) async fn inspect(
        &self,
        mut spans: Vec<&mut Span>,
        depth: Depth,
        key: Option<&BackupKey>,
    ) -> Result<(), BackupError> {
        spans.retain(|span| span.is_intact() && span.depth < Some(depth));
        let at_once = if depth == Depth::Ends { ENDS_AT_ONCE } else { WHOLE_AT_ONCE };
        let checks = stream::iter(spans).map(Ok);
        checks.try_for_each_concurrent(at_once, |span| self.inspect_one(span, depth, key)).await
    }

    async fn inspect_one(
        &self,
        span: &mut Span,
        depth: Depth,
        key: Option<&BackupKey>,
    ) -> Result<(), BackupError> {
        let header = self.check(&span.file, depth, key).await;
        span.record(depth, header)
    }

    async fn check(
        &self,
        file: &ObjectMeta,
        depth: Depth,
        key: Option<&BackupKey>,
    ) -> Result<Header, BackupError> {
        if depth == Depth::Ends {
            return Reader::ends(&self.destination, file, self.secret.as_ref()).await;
        }
        let mut reader = Reader::open(&self.destination, file, self.secret.as_ref()).await?;
        // An earlier set may be encrypted to an earlier key.
        if let Some(key) = key.filter(|key| reader.header.check_key(key).is_ok()) {
            reader.unlock(key)?;
        }
        reader.finish().await
    }
}
