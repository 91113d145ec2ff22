//! Fans chunk calls out to storage nodes according to the layout, and collects the responses. Used by gateways, and by
//! clients that reach the nodes directly.
//!
//! A put returns when every chunk is durable on two nodes. The call to the third continues in the background; if it
//! fails or the node is backlogged, the node repairs the replica itself. A get tries the holders in turn until every
//! chunk is found. Corrupt data counts as not found, so one bad disk or malicious node cannot fail a read. A renewal
//! returns as soon as the remaining responses cannot change the result.
//!
//! A chunk is absent only if the nodes report so. If one did not respond, its presence is unknown.
//!
//! This crate makes no trust decisions: the caller has verified the layouts, and each channel authenticates its node.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coffer_model::chunk::SealedChunk;
use coffer_model::id::{ChunkId, NodeId};
use coffer_model::layout::REPLICAS_DURABLE;
use coffer_model::session::PROOF_HEADER;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::{InPieces, MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::grpc::call::catch_decode_panic;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::pieces::attach;
use coffer_service::grpc::status::{
    Reason, is_retryable, known_reason, reason_of, relayed, status,
};
use coffer_service::process::shutdown::Shutdown;
use tokio::sync::mpsc;
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Request, Status};

use quorum::{Presence, ReceiptCollector, Tally};

mod quorum;
mod view;

pub use view::{Connections, Node, View};

/// One node's response to one call.
type Answer<T> = (NodeId, Result<T, Status>);

#[derive(Debug)]
pub enum Failure {
    /// A newer layout than the view's assigns the chunks to other nodes.
    Moved,
    /// Too few nodes succeeded. Contains the error to report.
    Refused(Box<Status>),
}

/// Who verifies the hashes of fetched chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The replicator verifies each chunk, and tries the next holder after a mismatch.
    Here,
    /// The caller verifies each chunk against its ID before use.
    ByCaller,
}

/// Makes replicated chunk calls for one session.
pub struct Replicator<'a> {
    pub view: &'a View,
    pub proof: &'a BinaryMetadataValue,
}

fn client(channel: Channel) -> ChunkServiceClient<Channel> {
    ChunkServiceClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn id_bytes(id: &ChunkId) -> Bytes {
    Bytes::copy_from_slice(id.as_bytes())
}

impl Replicator<'_> {
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.metadata_mut().insert_bin(PROOF_HEADER, self.proof.clone());
        request
    }

    /// Stores each chunk on all its holders. Calls that outlive the quorum continue in `tasks`, and each keeps `held`
    /// until it ends.
    pub async fn put(
        &self,
        ticket: &Bytes,
        chunks: &[(ChunkId, Bytes)],
        tasks: &Shutdown,
        held: Arc<dyn Any + Send + Sync>,
    ) -> Result<Vec<pb::Stored>, Failure> {
        let batches = group_by_node(self.view, chunks.iter().map(|(id, _)| id));
        let (responses, mut incoming) =
            mpsc::channel::<Answer<Vec<pb::Stored>>>(batches.len().max(1));
        let mut positions_of = BTreeMap::new();
        let mut failures = Vec::new();
        for NodeBatch { node, positions } in batches {
            let bytes: usize = positions.iter().map(|position| chunks[*position].1.len()).sum();
            let permits = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
            // Skip a node with too many bytes in flight. The others may still reach a quorum.
            let Ok(permit) = Arc::clone(&node.in_flight).try_acquire_many_owned(permits) else {
                failures
                    .push(Status::unavailable("too many requests are in flight to a storage node"));
                continue;
            };
            let message = pb::PutChunksRequest {
                ticket: ticket.clone(),
                chunks: positions.iter().map(|position| chunks[*position].1.clone()).collect(),
                layout_version: self.view.layout_version(),
            };
            let pieces = message.in_pieces();
            let mut request = self.request(message);
            attach(request.extensions_mut(), pieces);
            positions_of.insert(node.id, positions);
            let (responses, held) = (responses.clone(), Arc::clone(&held));
            tasks.spawn("put to a storage node", async move {
                let stored =
                    catch_decode_panic(client(node.connections.next()).put_chunks(request)).await;
                drop((permit, held));
                let stored = node.note_if_broken(stored.map(|it| it.into_inner().stored));
                // The receiver is gone once a quorum has responded.
                let _ = responses.send((node.id, stored)).await;
            });
        }
        drop(responses);

        let mut collector = self.new_receipt_collector(chunks.iter().map(|(id, _)| id));
        let mut any_responded = false;
        while !collector.all_durable() {
            match incoming.recv().await {
                Some((node, Ok(stored))) => {
                    any_responded = true;
                    collector.add(&positions_of[&node], stored);
                }
                Some((node, Err(failure))) => {
                    tracing::debug!(%node, code = ?failure.code(), "a storage node took no chunks");
                    failures.push(failure);
                }
                None if failures.iter().any(is_moved) => return Err(Failure::Moved),
                None => return Err(select_failure(failures, any_responded)),
            }
        }
        Ok(stored(chunks.iter().map(|(id, _)| id), collector))
    }

    /// Reads chunks in the order of `ids`. A chunk is empty if every holder reports it absent.
    pub async fn get(
        &self,
        ticket: &Bytes,
        ids: &[ChunkId],
        check: Check,
    ) -> Result<Vec<Bytes>, Failure> {
        let holders: Vec<Vec<Node>> = ids.iter().map(|id| self.view.readers(id)).collect();
        let mut found: Vec<Bytes> = vec![Bytes::new(); ids.len()];
        let mut tallies: Vec<Tally> =
            ids.iter().map(|id| Tally::empty(self.view.nodes_in_any_layout(id).len())).collect();
        let (mut failures, mut any_responded) = (Vec::new(), false);
        for attempt in 0..holders.iter().map(Vec::len).max().unwrap_or(0) {
            let mut round: BTreeMap<NodeId, NodeBatch> = BTreeMap::new();
            for (position, nodes) in holders.iter().enumerate() {
                if found[position].is_empty()
                    && let Some(node) = nodes.get(attempt)
                {
                    let batch = round
                        .entry(node.id)
                        .or_insert_with(|| NodeBatch { node: node.clone(), positions: Vec::new() });
                    batch.positions.push(position);
                }
            }
            let calls = round.into_values().map(|NodeBatch { node, positions }| {
                let request = self.request(pb::GetChunksRequest {
                    ticket: ticket.clone(),
                    chunk_ids: positions.iter().map(|at| id_bytes(&ids[*at])).collect(),
                });
                async move {
                    let response =
                        catch_decode_panic(client(node.connections.next()).get_chunks(request))
                            .await;
                    let fetched = node.note_if_broken(response.map(|it| it.into_inner().fetched));
                    (node, positions, fetched)
                }
            });
            for (node, positions, fetched) in futures_util::future::join_all(calls).await {
                match fetched {
                    Ok(fetched) => {
                        any_responded = true;
                        for (position, _) in positions.iter().zip(&fetched) {
                            tallies[*position].lack += 1;
                        }
                        let corrupt = take(&mut found, ids, &positions, fetched, check);
                        if corrupt > 0 {
                            node.note_broken();
                            let node = node.id;
                            tracing::warn!(%node, wrong = corrupt, "storage node returned a corrupt chunk");
                        }
                    }
                    Err(failure) => failures.push(failure),
                }
            }
            if found.iter().all(|bytes| !bytes.is_empty()) {
                break;
            }
        }
        // Report a chunk as absent only if all its holders responded.
        let is_unknown = |(bytes, tallies): (&Bytes, &Tally)| {
            bytes.is_empty() && tallies.presence(1) == Presence::Unknown
        };
        if found.iter().zip(&tallies).any(is_unknown) {
            return Err(select_failure(failures, any_responded));
        }
        Ok(found)
    }

    /// Renews receipts. Chunks on too few nodes get none. Calls that outlive the quorum continue in `tasks`, and each
    /// keeps `held` until it ends.
    pub async fn renew(
        &self,
        ticket: &Bytes,
        ids: &[ChunkId],
        tasks: &Shutdown,
        held: Arc<dyn Any + Send + Sync>,
    ) -> Result<pb::RenewReceiptsResponse, Failure> {
        let batches = group_by_node(self.view, ids);
        let (responses, mut incoming) =
            mpsc::channel::<Answer<Vec<pb::Stored>>>(batches.len().max(1));
        let mut positions_of = BTreeMap::new();
        for NodeBatch { node, positions } in batches {
            let request = self.request(pb::RenewReceiptsRequest {
                ticket: ticket.clone(),
                chunk_ids: positions.iter().map(|at| id_bytes(&ids[*at])).collect(),
            });
            positions_of.insert(node.id, positions);
            let (responses, held) = (responses.clone(), Arc::clone(&held));
            tasks.spawn("renew at a storage node", async move {
                let response =
                    catch_decode_panic(client(node.connections.next()).renew_receipts(request))
                        .await;
                drop(held);
                let stored = node.note_if_broken(response.map(|it| it.into_inner().stored));
                // The receiver is gone once the outcome is decided.
                let _ = responses.send((node.id, stored)).await;
            });
        }
        drop(responses);

        let mut collector = self.new_receipt_collector(ids);
        let (mut failures, mut any_responded) = (Vec::new(), false);
        while !collector.is_decided() {
            match incoming.recv().await {
                Some((node, Ok(stored))) => {
                    any_responded = true;
                    collector.add(&positions_of[&node], stored);
                }
                Some((node, Err(failure))) => {
                    tracing::debug!(%node, code = ?failure.code(), "a storage node renewed nothing");
                    failures.push(failure);
                }
                None => break,
            }
        }
        let unknown = collector.unknown();
        if !unknown.is_empty() && (!any_responded || failures.iter().any(is_caller_error)) {
            return Err(select_failure(failures, any_responded));
        }
        let unknown = unknown.into_iter().filter_map(|position| u32::try_from(position).ok());
        Ok(pb::RenewReceiptsResponse { unknown: unknown.collect(), stored: stored(ids, collector) })
    }

    fn new_receipt_collector<'a>(
        &self,
        ids: impl IntoIterator<Item = &'a ChunkId>,
    ) -> ReceiptCollector {
        let holder_counts = ids.into_iter().map(|id| self.view.places(id).count());
        ReceiptCollector::new(holder_counts, REPLICAS_DURABLE)
    }
}

/// Pairs the collected receipts with their chunk IDs.
fn stored<'a>(
    ids: impl IntoIterator<Item = &'a ChunkId>,
    collector: ReceiptCollector,
) -> Vec<pb::Stored> {
    let stored = |(id, receipts)| pb::Stored { chunk_id: id_bytes(id), receipts };
    ids.into_iter().zip(collector.receipts()).map(stored).collect()
}

/// Whether a node rejected a chunk because a newer layout assigns it elsewhere.
fn is_moved(failure: &Status) -> bool {
    known_reason(failure) == Some(Reason::NotAHolder)
}

/// A node and the request positions of the chunks to send to it.
struct NodeBatch {
    node: Node,
    positions: Vec<usize>,
}

/// Groups chunk positions by the nodes that hold them.
fn group_by_node<'a>(view: &View, ids: impl IntoIterator<Item = &'a ChunkId>) -> Vec<NodeBatch> {
    let mut by_node: BTreeMap<NodeId, NodeBatch> = BTreeMap::new();
    for (position, id) in ids.into_iter().enumerate() {
        for node in view.holders(id) {
            let batch =
                by_node.entry(node.id).or_insert_with(|| NodeBatch { node, positions: Vec::new() });
            batch.positions.push(position);
        }
    }
    by_node.into_values().collect()
}

/// Copies a node's response for the chunks at `positions` into `found`. Returns the number of corrupt chunks.
fn take(
    found: &mut [Bytes],
    ids: &[ChunkId],
    positions: &[usize],
    fetched: Vec<pb::Fetched>,
    check: Check,
) -> usize {
    let mut corrupt = 0;
    for (position, fetched) in positions.iter().zip(fetched) {
        if fetched.data.is_empty() {
            continue;
        }
        match check {
            Check::ByCaller => found[*position] = fetched.data,
            Check::Here => match SealedChunk::check(ids[*position], fetched.data) {
                Ok(chunk) => found[*position] = chunk.into_bytes(),
                Err(_) => corrupt += 1,
            },
        }
    }
    corrupt
}

/// Whether an error concerns the caller or its ticket, so that every node would return it. An expired proof does not
/// count: the node's clock may be wrong.
fn is_caller_error(failure: &Status) -> bool {
    let Some(reason) = reason_of(failure) else { return false };
    reason.code.starts_with("TICKET_")
        || matches!(failure.code(), Code::Unauthenticated | Code::InvalidArgument)
            && reason.code != Reason::SessionProofExpired
}

/// Chooses the error to report when there is no quorum, preferring permanent errors to transient ones. An expired proof
/// is blamed on the node's clock, unless every node reports it and none responded successfully.
fn select_failure(failures: Vec<Status>, any_responded: bool) -> Failure {
    let is_proof_expired =
        |failure: &Status| known_reason(failure) == Some(Reason::SessionProofExpired);
    let is_proof_valid = any_responded || !failures.iter().all(is_proof_expired);
    let is_node_clock_skew = |failure: &Status| is_proof_valid && is_proof_expired(failure);
    let is_final = |failure: &&Status| {
        !is_retryable(failure) && reason_of(failure).is_some() && !is_node_clock_skew(failure)
    };
    let caller_error = failures.iter().find(|failure| is_caller_error(failure));
    if let Some(error) = caller_error.or_else(|| failures.iter().find(is_final)) {
        return Failure::Refused(Box::new(relayed(error)));
    }
    let cause = match failures.iter().find(|failure| !is_node_clock_skew(failure)) {
        Some(failure) => failure.message(),
        None if failures.is_empty() => "no storage node is reachable",
        None => "a storage node's clock is wrong",
    };
    let message = format!("too few storage nodes responded: {cause}");
    Failure::Refused(Box::new(status(Code::Unavailable, Reason::TooFewNodes, &message, &[])))
}

#[cfg(test)]
mod tests;
