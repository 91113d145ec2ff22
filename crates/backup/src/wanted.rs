//! Finds a page of the feed in the packs. The plan and the chunk restore both search this way, so that they agree.

use std::collections::BTreeSet;

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::ChunkId;

use crate::catalog::Span;
use crate::error::BackupError;
use crate::file::Reader;

pub(crate) struct Wanted {
    /// Feed positions and their chunks, in order.
    rows: Vec<(u64, ChunkId)>,
    /// The chunks that were not found yet.
    pub(crate) chunks: BTreeSet<ChunkId>,
}

impl Wanted {
    pub(crate) fn new(rows: Vec<(u64, ChunkId)>) -> Self {
        Self { chunks: rows.iter().map(|(_, chunk)| *chunk).collect(), rows }
    }

    fn rows_in(&self, pack: &Span) -> &[(u64, ChunkId)] {
        let rows = &self.rows[self.rows.partition_point(|(position, _)| *position <= pack.after)..];
        &rows[..rows.partition_point(|(position, _)| *position <= pack.until)]
    }

    /// Whether the pack's range has a chunk that was not found yet.
    pub(crate) fn may_be_in(&self, pack: &Span) -> bool {
        self.rows_in(pack).iter().any(|(_, chunk)| self.chunks.contains(chunk))
    }

    /// Counts the chunks in the pack's range as found, without reading it.
    pub(crate) fn assume_in(&mut self, pack: &Span) {
        for (_, chunk) in self.rows_in(pack).to_vec() {
            self.chunks.remove(&chunk);
        }
    }

    /// The pack's next wanted chunk. Its hash proves it intact, even if the pack is damaged further on.
    pub(crate) async fn next_in(
        &mut self,
        pack: &mut Reader,
    ) -> Result<Option<SealedChunk<Bytes>>, BackupError> {
        while let Some(record) = pack.next().await? {
            let chunk = SealedChunk::hash(Bytes::copy_from_slice(&record)).ok();
            if let Some(chunk) = chunk.filter(|chunk| self.chunks.remove(&chunk.id())) {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}
