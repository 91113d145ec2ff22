//! Chunk calls, spread over storage nodes by the layout: fanned out, and gathered. A gateway does this for
//! its callers; a client that reaches the nodes does it for itself.
//!
//! A put is answered when every chunk is durable on two nodes. The call to the third goes on behind
//! the caller's back; where it fails, or the node is too far behind to be sent anything, the node
//! itself fetches what it lacks. A get asks one holder after the other until every chunk is found.
//! Bytes that are not the chunk count as not found, so that one bad disk, or one node that lies, costs
//! nobody a read. A renewal is answered as soon as those that are left could not change the answer.
//!
//! That a chunk is not here is something that nodes have said. Where one did not answer, it is not known ([`heard`]).
//!
//! Nothing here decides whom to trust: who calls has verified the layouts, and the channels accept only the
//! nodes they are for.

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
use coffer_service::grpc::call::contained;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::pieces::attach;
use coffer_service::grpc::status::{
    Reason, is_retryable, known_reason, reason_of, relayed, status,
};
use coffer_service::process::shutdown::Shutdown;
use tokio::sync::mpsc;
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Request, Status};

use heard::{Gathered, Heard, Presence};

mod heard;
mod view;

pub use view::{Connections, Node, View};

/// What one node said to one call.
type Answer<T> = (NodeId, Result<T, Status>);

/// Why a call did not get what it was for.
#[derive(Debug)]
pub enum Failure {
    /// A later layout than the view's places the chunks elsewhere.
    Moved,
    /// Too few nodes did their part; the refusal to report.
    Refused(Box<Status>),
}

/// What gets of a call go by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Bytes that are not the chunk are not taken: the next holder is asked.
    Here,
    /// The caller compares each chunk with its id before it uses it.
    ByCaller,
}

/// A call of one session, by what is known of the nodes.
pub struct Spread<'a> {
    /// Who holds what.
    pub view: &'a View,
    /// The session's proof.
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

impl Spread<'_> {
    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.metadata_mut().insert_bin(PROOF_HEADER, self.proof.clone());
        request
    }

    /// Stores chunks, each on all its holders. Calls that are not waited for any more go on as `tasks`; each
    /// keeps `held` until it has ended.
    pub async fn put(
        &self,
        ticket: &Bytes,
        chunks: &[(ChunkId, Bytes)],
        tasks: &Shutdown,
        held: Arc<dyn Any + Send + Sync>,
    ) -> Result<Vec<pb::Stored>, Failure> {
        let shares = shares(self.view, chunks.iter().map(|(id, _)| id));
        let (answers, mut incoming) = mpsc::channel::<Answer<Vec<pb::Stored>>>(shares.len().max(1));
        let mut positions_of = BTreeMap::new();
        let mut failures = Vec::new();
        for Share { node, positions } in shares {
            let bytes: usize = positions.iter().map(|at| chunks[*at].1.len()).sum();
            let permits = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
            // A node with too much under way is left out; the others decide whether that is enough.
            let Ok(room) = Arc::clone(&node.in_flight).try_acquire_many_owned(permits) else {
                failures
                    .push(Status::unavailable("too many requests are in flight to a storage node"));
                continue;
            };
            let message = pb::PutChunksRequest {
                ticket: ticket.clone(),
                chunks: positions.iter().map(|at| chunks[*at].1.clone()).collect(),
                layout_version: self.view.layout_version(),
            };
            let pieces = message.in_pieces();
            let mut request = self.request(message);
            attach(request.extensions_mut(), pieces);
            positions_of.insert(node.id, positions);
            let (answers, held) = (answers.clone(), Arc::clone(&held));
            tasks.spawn("put to a storage node", async move {
                let stored = contained(client(node.connections.next()).put_chunks(request)).await;
                drop((room, held));
                let stored = node.note_if_broken(stored.map(|it| it.into_inner().stored));
                // Nobody listens any more once enough nodes have answered.
                let _ = answers.send((node.id, stored)).await;
            });
        }
        drop(answers);

        let mut gathered = self.gathered(chunks.iter().map(|(id, _)| id));
        let mut answered = false;
        while !gathered.all_here() {
            match incoming.recv().await {
                Some((node, Ok(stored))) => {
                    answered = true;
                    gathered.add(&positions_of[&node], stored);
                }
                Some((node, Err(failure))) => {
                    tracing::debug!(%node, code = ?failure.code(), "a storage node took no chunks");
                    failures.push(failure);
                }
                None if failures.iter().any(is_moved) => return Err(Failure::Moved),
                None => return Err(worst(failures, answered)),
            }
        }
        Ok(stored(chunks.iter().map(|(id, _)| id), gathered))
    }

    /// Reads chunks, in the order of `ids`; empty is what every holder says it does not have.
    pub async fn get(
        &self,
        ticket: &Bytes,
        ids: &[ChunkId],
        check: Check,
    ) -> Result<Vec<Bytes>, Failure> {
        let holders: Vec<Vec<Node>> = ids.iter().map(|id| self.view.readers(id)).collect();
        let mut found: Vec<Bytes> = vec![Bytes::new(); ids.len()];
        let mut heard: Vec<Heard> =
            ids.iter().map(|id| Heard::nothing_of(self.view.places_ever(id).len())).collect();
        let (mut failures, mut answered) = (Vec::new(), false);
        for turn in 0..holders.iter().map(Vec::len).max().unwrap_or(0) {
            let mut round: BTreeMap<NodeId, Share> = BTreeMap::new();
            for (position, nodes) in holders.iter().enumerate() {
                if found[position].is_empty()
                    && let Some(node) = nodes.get(turn)
                {
                    let share = round
                        .entry(node.id)
                        .or_insert_with(|| Share { node: node.clone(), positions: Vec::new() });
                    share.positions.push(position);
                }
            }
            let calls = round.into_values().map(|Share { node, positions }| {
                let request = self.request(pb::GetChunksRequest {
                    ticket: ticket.clone(),
                    chunk_ids: positions.iter().map(|at| id_bytes(&ids[*at])).collect(),
                });
                async move {
                    let answer =
                        contained(client(node.connections.next()).get_chunks(request)).await;
                    let fetched = node.note_if_broken(answer.map(|it| it.into_inner().fetched));
                    (node, positions, fetched)
                }
            });
            for (node, positions, fetched) in futures_util::future::join_all(calls).await {
                match fetched {
                    Ok(fetched) => {
                        answered = true;
                        for (position, _) in positions.iter().zip(&fetched) {
                            heard[*position].lack += 1;
                        }
                        let wrong = take(&mut found, ids, &positions, fetched, check);
                        if wrong > 0 {
                            node.note_broken();
                            let node = node.id;
                            tracing::warn!(%node, wrong, "storage node returned a corrupt chunk");
                        }
                    }
                    Err(failure) => failures.push(failure),
                }
            }
            if found.iter().all(|bytes| !bytes.is_empty()) {
                break;
            }
        }
        // A chunk that nobody has is reported as such, unless one of its own holders did not answer.
        let is_unknown = |(bytes, heard): (&Bytes, &Heard)| {
            bytes.is_empty() && heard.presence(1) == Presence::Unknown
        };
        if found.iter().zip(&heard).any(is_unknown) {
            return Err(worst(failures, answered));
        }
        Ok(found)
    }

    /// Extends the promise for chunks; those on too few nodes get no receipts. Calls that are not waited for any more
    /// go on as `tasks`; each keeps `held` until it has ended.
    pub async fn renew(
        &self,
        ticket: &Bytes,
        ids: &[ChunkId],
        tasks: &Shutdown,
        held: Arc<dyn Any + Send + Sync>,
    ) -> Result<pb::RenewReceiptsResponse, Failure> {
        let shares = shares(self.view, ids);
        let (answers, mut incoming) = mpsc::channel::<Answer<Vec<pb::Stored>>>(shares.len().max(1));
        let mut positions_of = BTreeMap::new();
        for Share { node, positions } in shares {
            let request = self.request(pb::RenewReceiptsRequest {
                ticket: ticket.clone(),
                chunk_ids: positions.iter().map(|at| id_bytes(&ids[*at])).collect(),
            });
            positions_of.insert(node.id, positions);
            let (answers, held) = (answers.clone(), Arc::clone(&held));
            tasks.spawn("renew at a storage node", async move {
                let answer =
                    contained(client(node.connections.next()).renew_receipts(request)).await;
                drop(held);
                let stored = node.note_if_broken(answer.map(|it| it.into_inner().stored));
                // Nobody listens any more once the rest would change nothing.
                let _ = answers.send((node.id, stored)).await;
            });
        }
        drop(answers);

        let mut gathered = self.gathered(ids);
        let (mut failures, mut answered) = (Vec::new(), false);
        while !gathered.is_decided() {
            match incoming.recv().await {
                Some((node, Ok(stored))) => {
                    answered = true;
                    gathered.add(&positions_of[&node], stored);
                }
                Some((node, Err(failure))) => {
                    tracing::debug!(%node, code = ?failure.code(), "a storage node renewed nothing");
                    failures.push(failure);
                }
                None => break,
            }
        }
        let unknown = gathered.unknown();
        if !unknown.is_empty() && (!answered || failures.iter().any(is_about_the_caller)) {
            return Err(worst(failures, answered));
        }
        let unknown = unknown.into_iter().filter_map(|position| u32::try_from(position).ok());
        Ok(pb::RenewReceiptsResponse { unknown: unknown.collect(), stored: stored(ids, gathered) })
    }

    /// Nothing has come yet of what the holders of these chunks may say.
    fn gathered<'a>(&self, ids: impl IntoIterator<Item = &'a ChunkId>) -> Gathered {
        let places = ids.into_iter().map(|id| self.view.places(id).count());
        Gathered::new(places, REPLICAS_DURABLE)
    }
}

/// The receipts that came in, each with the chunk it is for.
fn stored<'a>(ids: impl IntoIterator<Item = &'a ChunkId>, gathered: Gathered) -> Vec<pb::Stored> {
    let stored = |(id, receipts)| pb::Stored { chunk_id: id_bytes(id), receipts };
    ids.into_iter().zip(gathered.receipts()).map(stored).collect()
}

/// Whether a node refused a chunk because by a later layout it is not the node's any more.
fn is_moved(failure: &Status) -> bool {
    known_reason(failure) == Some(Reason::NotAHolder)
}

/// A node with the positions (in the request) of the chunks it is to be asked about.
struct Share {
    node: Node,
    positions: Vec<usize>,
}

/// Who holds what: for each node, the positions of the chunks it holds.
fn shares<'a>(view: &View, ids: impl IntoIterator<Item = &'a ChunkId>) -> Vec<Share> {
    let mut by_node: BTreeMap<NodeId, Share> = BTreeMap::new();
    for (position, id) in ids.into_iter().enumerate() {
        for node in view.holders(id) {
            let share =
                by_node.entry(node.id).or_insert_with(|| Share { node, positions: Vec::new() });
            share.positions.push(position);
        }
    }
    by_node.into_values().collect()
}

/// Takes over what a node gave for the chunks at these positions; gives the number of answers that
/// were something else than the chunk.
fn take(
    found: &mut [Bytes],
    ids: &[ChunkId],
    positions: &[usize],
    fetched: Vec<pb::Fetched>,
    check: Check,
) -> usize {
    let mut wrong = 0;
    for (position, fetched) in positions.iter().zip(fetched) {
        if fetched.data.is_empty() {
            continue;
        }
        match check {
            Check::ByCaller => found[*position] = fetched.data,
            Check::Here => match SealedChunk::check(ids[*position], fetched.data) {
                Ok(chunk) => found[*position] = chunk.into_bytes(),
                Err(_) => wrong += 1,
            },
        }
    }
    wrong
}

/// Whether a refusal is about who calls, or with which ticket, so that all nodes would say it. A proof of another time
/// may as well tell of the node's clock.
fn is_about_the_caller(failure: &Status) -> bool {
    let Some(reason) = reason_of(failure) else { return false };
    reason.code.starts_with("TICKET_")
        || matches!(failure.code(), Code::Unauthenticated | Code::InvalidArgument)
            && reason.code != Reason::SessionProofExpired
}

/// The failure to report when too few nodes did their part: a refusal that will not change comes
/// before one that may. A node that finds the caller's proof of another time has a wrong clock itself, unless all
/// of them say so and none has `answered`.
fn worst(failures: Vec<Status>, answered: bool) -> Failure {
    let is_of_time = |failure: &Status| known_reason(failure) == Some(Reason::SessionProofExpired);
    let takes_the_proof = answered || !failures.iter().all(is_of_time);
    let is_of_its_clock = |failure: &Status| takes_the_proof && is_of_time(failure);
    let is_final = |failure: &&Status| {
        !is_retryable(failure) && reason_of(failure).is_some() && !is_of_its_clock(failure)
    };
    let of_the_caller = failures.iter().find(|failure| is_about_the_caller(failure));
    if let Some(refusal) = of_the_caller.or_else(|| failures.iter().find(is_final)) {
        return Failure::Refused(Box::new(relayed(refusal)));
    }
    let told = match failures.iter().find(|failure| !is_of_its_clock(failure)) {
        Some(failure) => failure.message(),
        None if failures.is_empty() => "no storage node is reachable",
        None => "a storage node's clock is wrong",
    };
    let message = format!("too few storage nodes responded: {told}");
    Failure::Refused(Box::new(status(Code::Unavailable, Reason::TooFewNodes, &message, &[])))
}

#[cfg(test)]
mod tests;
