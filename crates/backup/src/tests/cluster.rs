//! A cluster in memory. Each of its metadata records is its whole feed, so the last record of a restore is the restored state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::backup::BackupPoint;
use coffer_model::chunk::{Redundancy, SealedChunk};
use coffer_model::encoding::encode;
use coffer_model::id::{ChunkId, InodeId};
use coffer_model::log::ChunkRow;
use coffer_proto::internal::{ListChunksResponse, ListedChunk};
use coffer_service::grpc::status::{Reason, status};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::point;
use crate::cluster::{Metadata, Source};
use crate::nodes::ChunkStore;
use crate::status::Timeline;

/// Large enough for a pack to be checked by its ends.
const CHUNK_BYTES: u32 = 6000;

pub(super) type Feed = Vec<(u64, ChunkRow)>;

#[derive(Clone, Default)]
pub(super) struct MemoryCluster(Arc<Mutex<State>>);

#[derive(Clone, Default)]
struct State {
    timeline: u8,
    log: Vec<BackupPoint>,
    /// The members have the entries after this index.
    truncated_at: u64,
    feed: Feed,
    chunks: BTreeMap<ChunkId, Bytes>,
}

impl State {
    fn commit(&mut self, new_rows: u64) {
        let feed = self.log.last().map_or(0, |last| last.feed) + new_rows;
        let root = [self.timeline; 32];
        self.log.push(BackupPoint { feed, root, ..point(self.log.len() as u64 + 1) });
    }
}

impl MemoryCluster {
    /// Stores a file of one chunk.
    pub(super) fn put(&self, file: u8) {
        let mut state = self.0.lock();
        let chunk = SealedChunk::hash(Bytes::from(vec![file; CHUNK_BYTES as usize])).unwrap();
        let (inode, scheme) = (InodeId::from_bytes([file; 16]), Redundancy::Replicas);
        let row = ChunkRow { chunk: chunk.id(), length: CHUNK_BYTES, inode, scheme };
        state.commit(1);
        let position = state.log.last().unwrap().feed;
        state.feed.push((position, row));
        state.chunks.insert(chunk.id(), chunk.into_bytes());
    }

    pub(super) fn purge(&self, file: u8) {
        let mut state = self.0.lock();
        state.feed.retain(|(_, row)| row.inode != InodeId::from_bytes([file; 16]));
        state.chunks.retain(|_, bytes| bytes[0] != file);
        state.commit(0);
    }

    pub(super) fn truncate_log(&self) {
        let mut state = self.0.lock();
        state.truncated_at = state.log.len() as u64;
    }

    /// A restored copy, which continues on its own timeline.
    pub(super) fn fork(&self) -> Self {
        let state = self.0.lock().clone();
        Self(Arc::new(Mutex::new(State { timeline: state.timeline + 1, ..state })))
    }

    /// A cluster with this feed and empty storage nodes.
    pub(super) fn without_chunks(feed: Feed) -> Self {
        Self(Arc::new(Mutex::new(State { feed, ..State::default() })))
    }

    /// The files whose chunk is on the storage nodes.
    pub(super) fn readable_files(&self) -> BTreeSet<u8> {
        self.0.lock().chunks.values().map(|bytes| bytes[0]).collect()
    }
}

impl Source for MemoryCluster {
    type Nodes = Self;

    async fn refresh(&self) -> Result<Timeline, Status> {
        Ok([self.0.lock().timeline; 16])
    }

    async fn metadata(&self, after: Option<BackupPoint>) -> Result<Metadata, Status> {
        let state = self.0.lock();
        let is_state =
            after.is_none_or(|it| !state.log.contains(&it) || it.index < state.truncated_at);
        let records = stream::iter([Ok(Bytes::from(encode(&state.feed)))]).boxed();
        Ok(Metadata { point: *state.log.last().unwrap(), is_state, records })
    }

    async fn chunks(
        &self,
        point: Option<BackupPoint>,
        after: u64,
        until: u64,
    ) -> Result<ListChunksResponse, Status> {
        let state = self.0.lock();
        if point.is_some_and(|point| !state.log.contains(&point)) {
            return Err(status(Code::FailedPrecondition, Reason::OtherLog, "another log", &[]));
        }
        let rows = state.feed.iter().filter(|(position, _)| (after + 1..=until).contains(position));
        let chunks = rows.map(|(position, row)| ListedChunk {
            position: *position,
            chunk_id: row.chunk.as_bytes().to_vec().into(),
            length: row.length,
        });
        Ok(ListChunksResponse { chunks: chunks.collect(), next: until, ..Default::default() })
    }

    fn nodes(&self, _: &ListChunksResponse) -> Result<Self, Status> {
        Ok(self.clone())
    }
}

impl ChunkStore for MemoryCluster {
    async fn fetch(&mut self, chunks: &[ChunkId]) -> Result<BTreeMap<ChunkId, Bytes>, Status> {
        let mut found = self.0.lock().chunks.clone();
        found.retain(|id, _| chunks.contains(id));
        Ok(found)
    }

    async fn store(&mut self, chunks: &[SealedChunk<Bytes>]) -> Result<(), Status> {
        self.0.lock().chunks.extend(chunks.iter().map(|chunk| (chunk.id(), chunk.bytes().clone())));
        Ok(())
    }
}
