//! Fetches chunks from the storage nodes and stores them there, under a member's grant.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::layout::{Layout, REPLICAS_DURABLE};
use coffer_proto::internal::sibling_service_client::SiblingServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, internal as pb};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::{Channel, host_of};
use coffer_service::grpc::status::cause_of;
use coffer_service::tls::process_id::ProcessId;
use futures_util::future::join_all;
use tonic::Status;

use crate::cluster::{Cluster, invalid_answer};

/// Chunks fetched per batch. Bounds memory at 33 MiB, even if the listed chunk lengths are wrong.
pub(crate) const BATCH: usize = 32;

pub(crate) trait ChunkStore {
    /// Returns the chunks found on any replica. Fails if a chunk was not found and one of its nodes is unreachable.
    async fn fetch(&mut self, chunks: &[ChunkId]) -> Result<BTreeMap<ChunkId, Bytes>, Status>;

    /// Stores chunks that fit into one call on their nodes. Each must reach two of them; repair makes the third copy.
    async fn store(&mut self, chunks: &[SealedChunk<Bytes>]) -> Result<(), Status>;
}

/// Clients for the storage nodes named in a `ListChunksResponse`.
pub(crate) struct Nodes {
    layouts: Vec<Layout>,
    clients: BTreeMap<NodeId, SiblingServiceClient<Channel>>,
    grant: Bytes,
    /// Failed nodes and their errors. They are not retried.
    failed: BTreeMap<NodeId, String>,
}

pub(crate) fn id_of(chunk: &pb::ListedChunk) -> Result<ChunkId, Status> {
    ChunkId::try_from(&chunk.chunk_id[..]).map_err(invalid_answer)
}

impl Nodes {
    pub(crate) fn of(cluster: &Cluster, list: &pb::ListChunksResponse) -> Result<Self, Status> {
        let layouts = list
            .layouts
            .iter()
            .map(|signed| Layout::decode_trusted(signed).map_err(invalid_answer));
        let client = |node: &pb::ListedNode| {
            let id = NodeId::try_from(&node.node_id[..]).ok()?;
            let process = ProcessId::new("storage", *id.as_bytes()).ok()?;
            let channel =
                cluster.nodes.channel_to(&node.address, host_of(&node.address), &process).ok()?;
            Some((
                id,
                SiblingServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
            ))
        };
        let clients = list.nodes.iter().filter_map(client).collect();
        Ok(Self {
            layouts: layouts.collect::<Result<_, _>>()?,
            clients,
            grant: list.grant.clone(),
            failed: BTreeMap::new(),
        })
    }

    fn holders(&self, chunk: &ChunkId) -> impl Iterator<Item = NodeId> {
        self.layouts
            .iter()
            .flat_map(|layout| layout.nodes_of(chunk))
            .filter(|node| self.clients.contains_key(node))
    }

    async fn pull(
        &self,
        node: NodeId,
        mut chunks: &[ChunkId],
    ) -> Result<Vec<(ChunkId, Bytes)>, Status> {
        let (mut client, mut found) = (self.clients[&node].clone(), Vec::new());
        while !chunks.is_empty() {
            let chunk_ids = chunks.iter().map(|id| id.as_bytes().to_vec().into()).collect();
            let request = pb::PullChunksRequest { chunk_ids, grant: self.grant.clone() };
            let response =
                catch_decode_panic(client.pull_chunks(request)).await?.into_inner().chunks;
            // Chunks after the last returned one either did not fit into the response or are absent.
            let Some(last) = response.iter().rposition(|bytes| !bytes.is_empty()) else { break };
            let intact = chunks
                .iter()
                .zip(response)
                .filter_map(|(id, bytes)| SealedChunk::check(*id, bytes).ok());
            found.extend(intact.map(|chunk| (chunk.id(), chunk.into_bytes())));
            chunks = chunks.get(last + 1..).unwrap_or_default();
        }
        Ok(found)
    }
}

impl ChunkStore for Nodes {
    async fn fetch(&mut self, chunks: &[ChunkId]) -> Result<BTreeMap<ChunkId, Bytes>, Status> {
        let (mut found, mut tried) = (BTreeMap::new(), BTreeSet::new());
        loop {
            let mut calls = BTreeMap::<NodeId, Vec<ChunkId>>::new();
            for chunk in
                chunks.iter().filter(|chunk| !found.contains_key(*chunk)).collect::<BTreeSet<_>>()
            {
                let next = self
                    .holders(chunk)
                    .find(|node| !self.failed.contains_key(node) && tried.insert((*node, *chunk)));
                next.into_iter().for_each(|node| calls.entry(node).or_default().push(*chunk));
            }
            if calls.is_empty() {
                break;
            }
            let responses =
                join_all(calls.iter().map(|(node, chunks)| self.pull(*node, chunks))).await;
            for (node, response) in calls.keys().zip(responses) {
                match response {
                    Ok(chunks) => found.extend(chunks),
                    Err(status) => _ = self.failed.insert(*node, cause_of(&status)),
                }
            }
        }
        let absent = chunks.iter().filter(|chunk| !found.contains_key(*chunk));
        let unreachable = absent
            .flat_map(|chunk| self.holders(chunk))
            .find_map(|node| self.failed.get_key_value(&node));
        match unreachable {
            Some((node, why)) => Err(Status::unavailable(format!(
                "cannot fetch a chunk from storage node {node}: {why}"
            ))),
            None => Ok(found),
        }
    }

    async fn store(&mut self, chunks: &[SealedChunk<Bytes>]) -> Result<(), Status> {
        let layout = self.layouts.first().ok_or_else(|| invalid_answer("no layout"))?;
        let mut calls = BTreeMap::<NodeId, Vec<Bytes>>::new();
        for chunk in chunks {
            let nodes = layout
                .nodes_of(&chunk.id())
                .filter(|node| self.clients.contains_key(node) && !self.failed.contains_key(node));
            nodes.for_each(|node| calls.entry(node).or_default().push(chunk.bytes().clone()));
        }
        let responses = join_all(calls.into_iter().map(|(node, chunks)| {
            let (mut client, grant) = (self.clients[&node].clone(), self.grant.clone());
            async move {
                (
                    node,
                    catch_decode_panic(
                        client.restore_chunks(pb::RestoreChunksRequest { chunks, grant }),
                    )
                    .await,
                )
            }
        }));
        for (node, response) in responses.await {
            self.failed.extend(response.err().map(|status| (node, cause_of(&status))));
        }
        for chunk in chunks {
            let (stored, lacking): (Vec<_>, Vec<_>) =
                layout.nodes_of(&chunk.id()).partition(|node| {
                    self.clients.contains_key(node) && !self.failed.contains_key(node)
                });
            if let Some(node) = lacking.first().filter(|_| stored.len() < REPLICAS_DURABLE) {
                let why = self
                    .failed
                    .get(node)
                    .map_or("it is not running or not in the cluster", String::as_str);
                return Err(Status::unavailable(format!(
                    "cannot store chunks on storage node {node}: {why}; see `coffer status`"
                )));
            }
        }
        Ok(())
    }
}
