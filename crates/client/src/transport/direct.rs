//! Straight to the storage nodes: chunks are placed by the signed layout, as a gateway places them, and go
//! to the nodes themselves with the ticket the session has anyway.
//!
//! Which nodes take calls of clients, and where, is what the gateway tells. That is believed of nobody: the
//! certificate of whoever answers has to carry the id of a node of the verified descriptor, under the
//! cluster's authority. So a lie leads nowhere.
//!
//! Nodes are looked for in the background, the first time when chunks are first to be carried; calls wait
//! for that only for a moment. A node whose call breaks is left out until it was looked for again, with
//! pauses that grow while calls go on to break.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_model::descriptor::Followed;
use coffer_model::id::{ChunkId, ClusterId, NodeId};
use coffer_model::layout::REPLICAS_DURABLE;
use coffer_model::text::one_line;
use coffer_proto::v1 as pb;
use coffer_replication::{Check, Connections, Failure, Node, Spread, View};
use coffer_service::grpc::channel::{Channel, ChannelOptions, connect, connect_lazy, host_of};
use coffer_service::grpc::status::{Reason, status};
use coffer_service::process::shutdown::Shutdown;
use coffer_service::tls::client_config_without_certificate;
use coffer_service::tls::process_id::ProcessId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::metadata::{BinaryMetadataValue, MetadataValue};
use tonic::{Code, Status};

use crate::transport::gateway::GatewayTransport;
use crate::transport::{Credentials, Reach, Transport, addresses};

/// How long a call waits at most to learn whether nodes are within reach, before it goes through the gateway.
const WAIT_MAX: Duration = Duration::from_millis(150);
/// How long looking for the nodes may take in all.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long who asks which nodes are within reach waits for the answer.
const REACH_MAX: Duration = Duration::from_secs(2);
/// How long connecting to one node and shaking hands may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take until its answer begins, and a call in all. A line that is slower is better used
/// by one copy, to a gateway, than by three.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// What was learnt of the nodes is learnt anew after this time.
const FRESH_FOR: Duration = Duration::from_secs(60);
/// Nodes that could not be reached are looked for again after this time, and after twice that, and so on.
const AGAIN_AFTER: Duration = Duration::from_secs(15);
/// The same where there is no other way.
const AGAIN_AT_ONCE: Duration = Duration::from_secs(1);
/// How often that doubles.
const DOUBLINGS_MAX: u32 = 5;
/// The most nodes of which connections are kept.
const NODES_MAX: usize = 1024;
/// Connections to one node.
const CONNECTIONS: usize = 2;
/// What may be under way to one node.
const NODE_IN_FLIGHT_BYTES: usize = 24 << 20;
/// How long copies behind the caller's back are waited for in the end.
const SETTLE_MAX: Duration = Duration::from_secs(5);
/// The role in a storage node's certificate.
const ROLE: &str = "storage";

/// How long a call may wait until it is known which nodes are within reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    /// For a moment: there is another way.
    Short,
    /// There is none.
    UntilKnown,
}

/// What the direct way came to.
pub(super) enum Tried<T> {
    /// It is done.
    Done(T),
    /// It was tried in vain.
    Failed(Status),
    /// The nodes it takes are not within reach.
    OutOfReach,
}

/// The nodes as they were last found.
struct Found {
    view: View,
    /// Where they were found, so that connections are kept.
    addresses: BTreeMap<NodeId, String>,
    /// Nodes that the members have not heard from: nobody reaches them.
    silent: BTreeSet<NodeId>,
    /// Nodes that take calls of clients, reached or not.
    open: usize,
}

impl Found {
    fn is_usable(&self, node: NodeId) -> bool {
        self.view.node(node).is_some_and(|node| !node.is_broken())
    }

    /// Whether a put comes as far from here as from a gateway: to every holder that anybody reaches. Where
    /// there is no gateway to go to, as many as have to be durable will do.
    fn can_put(&self, ids: &[ChunkId], patience: Patience) -> bool {
        ids.iter().all(|id| {
            let (mut usable, mut missed) = (0, 0);
            for node in self.view.places(id) {
                if self.is_usable(node) {
                    usable += 1;
                } else if !self.silent.contains(&node) {
                    missed += 1;
                }
            }
            (missed == 0 || patience == Patience::UntilKnown) && usable >= REPLICAS_DURABLE
        })
    }

    /// Whether some holder of each chunk can be asked.
    fn can_get(&self, ids: &[ChunkId]) -> bool {
        ids.iter().all(|id| self.view.places(id).any(|node| self.is_usable(node)))
    }

    fn is_whole(&self) -> bool {
        self.view.nodes().filter(|node| !node.is_broken()).count() == self.open
    }
}

struct State {
    followed: Followed,
    found: Option<Arc<Found>>,
    looking: bool,
    /// When the nodes were last begun to be looked for.
    looked: Option<Instant>,
    /// How many times in a row somebody was missing.
    misses: u32,
}

/// The ways to the nodes.
pub(super) struct Direct {
    gateway: Arc<GatewayTransport>,
    cluster: ClusterId,
    /// Whose certificates nodes are accepted with, beside the descriptor's authority, DER.
    authorities: Vec<Vec<u8>>,
    tasks: Shutdown,
    state: Mutex<State>,
    /// How many times the nodes were looked for.
    looks: watch::Sender<u64>,
    /// Some node gave something else than was asked for: every chunk is compared while others can be asked.
    doubts: AtomicBool,
}

impl Direct {
    pub(super) fn new(
        gateway: Arc<GatewayTransport>,
        cluster: ClusterId,
        authorities: Vec<Vec<u8>>,
        followed: Followed,
    ) -> Self {
        let state = State { followed, found: None, looking: false, looked: None, misses: 0 };
        Self {
            gateway,
            cluster,
            authorities,
            tasks: Shutdown::new(),
            state: Mutex::new(state),
            looks: watch::Sender::new(0),
            doubts: AtomicBool::new(false),
        }
    }

    /// What a call is told for which there is no other way.
    pub(super) fn out_of_reach() -> Status {
        let message = "the storage nodes are unreachable from this machine or do not accept client connections; use \
             --route gateway";
        status(Code::Unavailable, Reason::TooFewNodes, message, &[])
    }

    pub(super) async fn put(
        self: &Arc<Self>,
        session: &Credentials,
        ids: &[ChunkId],
        request: &pb::PutChunksRequest,
        patience: Patience,
    ) -> Tried<pb::PutChunksResponse> {
        let found = self.found(patience).await;
        let Some(found) = found.filter(|found| found.can_put(ids, patience)) else {
            return Tried::OutOfReach;
        };
        let chunks: Vec<(ChunkId, Bytes)> =
            ids.iter().copied().zip(request.chunks.iter().cloned()).collect();
        let proof = proof_of(session);
        let spread = Spread { view: &found.view, proof: &proof };
        let put = spread.put(&request.ticket, &chunks, &self.tasks, Arc::new(()));
        let stored = self.outcome(self.in_time(put).await);
        stored.map(|stored| pb::PutChunksResponse { stored })
    }

    pub(super) async fn get(
        self: &Arc<Self>,
        session: &Credentials,
        request: &pb::GetChunksRequest,
        patience: Patience,
    ) -> Tried<pb::GetChunksResponse> {
        let found = self.found(patience).await;
        let (Some(found), Some(ids)) = (found, parsed(&request.chunk_ids)) else {
            return Tried::OutOfReach;
        };
        if !found.can_get(&ids) {
            return Tried::OutOfReach;
        }
        let doubts = self.doubts.load(Ordering::Relaxed);
        let check = if doubts { Check::Here } else { Check::ByCaller };
        let proof = proof_of(session);
        let spread = Spread { view: &found.view, proof: &proof };
        let get = spread.get(&request.ticket, &ids, check);
        let data = match self.outcome(self.in_time(get).await) {
            Tried::Done(data) => data,
            Tried::Failed(failure) => return Tried::Failed(failure),
            Tried::OutOfReach => return Tried::OutOfReach,
        };
        if data.iter().any(Bytes::is_empty) {
            // It may lie elsewhere by a layout that is not known here yet.
            self.look_again();
        }
        // Where nobody else can be asked, it counts that every node says it does not have it.
        if patience == Patience::Short && data.iter().any(Bytes::is_empty) {
            let message = "no reachable storage node has the chunk";
            let missing = status(Code::Unavailable, Reason::TooFewNodes, message, &[]);
            return Tried::Failed(missing);
        }
        let fetched = request.chunk_ids.iter().cloned().zip(data);
        let fetched = fetched.map(|(chunk_id, data)| pb::Fetched { chunk_id, data }).collect();
        Tried::Done(pb::GetChunksResponse { fetched })
    }

    pub(super) async fn renew(
        self: &Arc<Self>,
        session: &Credentials,
        request: &pb::RenewReceiptsRequest,
        patience: Patience,
    ) -> Tried<pb::RenewReceiptsResponse> {
        let found = self.found(patience).await;
        let (Some(found), Some(ids)) = (found, parsed(&request.chunk_ids)) else {
            return Tried::OutOfReach;
        };
        if !found.can_put(&ids, patience) {
            return Tried::OutOfReach;
        }
        let proof = proof_of(session);
        let spread = Spread { view: &found.view, proof: &proof };
        let renew = spread.renew(&request.ticket, &ids, &self.tasks, Arc::new(()));
        match self.outcome(self.in_time(renew).await) {
            // A gateway may reach those that did not answer.
            Tried::Done(answer) if patience == Patience::Short && !answer.unknown.is_empty() => {
                let message = "too few storage nodes confirmed that they hold the chunks";
                Tried::Failed(status(Code::Unavailable, Reason::TooFewNodes, message, &[]))
            }
            renewed => renewed,
        }
    }

    pub(super) fn doubt(&self) {
        if !self.doubts.swap(true, Ordering::Relaxed) {
            tracing::warn!("storage node returned a corrupt chunk; trying other nodes");
        }
    }

    /// Waits for copies that are still on their way.
    pub(super) async fn settle(&self) {
        if let Err(error) = self.tasks.drain(SETTLE_MAX).await {
            tracing::debug!(%error, "some third copies are left to the storage nodes");
        }
    }

    /// Looks for the nodes, and says how many were reached.
    pub(super) async fn reach(self: &Arc<Self>) -> Option<Reach> {
        let found = timeout(REACH_MAX, self.found(Patience::UntilKnown)).await.ok()??;
        let reached = found.view.nodes().filter(|node| !node.is_broken()).count();
        Some(Reach { open: found.open, reached })
    }

    /// What a call comes to within its time. Where it takes longer, the nodes are left alone for a while: which
    /// of them it was that did not get on is not known.
    async fn in_time<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| {
            let mut state = self.state.lock();
            (state.found, state.looked) = (None, Some(Instant::now()));
            state.misses = state.misses.saturating_add(1);
            let slow = Status::deadline_exceeded("the storage nodes timed out");
            Err(Failure::Refused(Box::new(slow)))
        })
    }

    /// What a call came to. A layout that nodes know already is looked for at once.
    fn outcome<T>(self: &Arc<Self>, answer: Result<T, Failure>) -> Tried<T> {
        match answer {
            Ok(answer) => Tried::Done(answer),
            Err(Failure::Refused(refusal)) => Tried::Failed(*refusal),
            Err(Failure::Moved) => {
                self.look_again();
                let message = "the storage layout has changed";
                Tried::Failed(status(Code::Unavailable, Reason::LayoutChanged, message, &[]))
            }
        }
    }

    /// The nodes as they were last found. Who is the first to ask waits, but not for longer than it may.
    async fn found(self: &Arc<Self>, patience: Patience) -> Option<Arc<Found>> {
        self.look_if_due(patience);
        let (known, looked) = {
            let state = self.state.lock();
            (state.found.clone(), state.looked)
        };
        let mut looks = self.looks.subscribe();
        if known.is_some() || *looks.borrow() > 0 && patience == Patience::Short {
            return known;
        }
        let wait = match patience {
            Patience::Short => WAIT_MAX.saturating_sub(looked.map_or(WAIT_MAX, |it| it.elapsed())),
            Patience::UntilKnown => LOOK_TIMEOUT,
        };
        let seen = *looks.borrow_and_update();
        if self.state.lock().looking {
            // Whatever this comes to, what is known then is what counts.
            let _ = timeout(wait, looks.wait_for(|count| *count > seen)).await;
        }
        self.state.lock().found.clone()
    }

    /// Begins to look for the nodes, whatever time it is.
    fn look_again(self: &Arc<Self>) {
        self.state.lock().looked = None;
        self.look_if_due(Patience::Short);
    }

    /// Begins to look for the nodes, if it is time to.
    fn look_if_due(self: &Arc<Self>, patience: Patience) {
        let mut state = self.state.lock();
        let pause = match &state.found {
            Some(found) if found.is_whole() => FRESH_FOR,
            _ if patience == Patience::UntilKnown => AGAIN_AT_ONCE,
            _ => AGAIN_AFTER * (1 << state.misses.min(DOUBLINGS_MAX)),
        };
        if state.looking || state.looked.is_some_and(|looked| looked.elapsed() < pause) {
            return;
        }
        (state.looking, state.looked) = (true, Some(Instant::now()));
        let (followed, former) = (state.followed.clone(), state.found.clone());
        drop(state);
        let direct = Arc::clone(self);
        tokio::spawn(async move {
            let looked = timeout(LOOK_TIMEOUT, direct.look(followed, former.as_deref())).await;
            direct.learn(looked.unwrap_or_else(|_| Err("timed out".to_owned())), former);
        });
    }

    /// Takes up what was found.
    fn learn(&self, looked: Result<(Followed, Option<Found>), String>, former: Option<Arc<Found>>) {
        let mut state = self.state.lock();
        state.looking = false;
        let was_broken = former.is_some_and(|former| !former.is_whole());
        match looked {
            Ok((followed, found)) => {
                state.followed = followed;
                state.found = found.map(Arc::new);
            }
            Err(error) => tracing::debug!(error, "the storage nodes could not be looked for"),
        }
        let is_whole = state.found.as_ref().is_some_and(|found| found.is_whole());
        state.misses = if is_whole && !was_broken { 0 } else { state.misses.saturating_add(1) };
        drop(state);
        self.looks.send_modify(|count| *count += 1);
    }

    /// Asks the gateway for layout and addresses, and connects. None where no node takes calls of clients.
    async fn look(
        &self,
        mut followed: Followed,
        former: Option<&Found>,
    ) -> Result<(Followed, Option<Found>), String> {
        let told = self.gateway.get_status(None, pb::GetStatusRequest {}).await;
        let told = told.map_err(|error| one_line(error.message()).into_owned())?;
        if told.nodes.iter().all(|node| node.client_address.is_empty()) {
            return Ok((followed, None));
        }
        let known_number = followed.descriptor.number;
        let request = pb::GetDescriptorRequest { known_number };
        let records = self.gateway.get_descriptor(None, request).await;
        let records = records.map_err(|error| one_line(error.message()).into_owned())?;
        let text = |error: &dyn std::fmt::Display| error.to_string();
        followed.follow(&self.cluster, &records.successors).map_err(|error| text(&error))?;
        let verify = |signed: &[u8]| followed.verify_layout(signed, &self.cluster);
        let layout = verify(&records.layout).map_err(|error| text(&error))?;
        // One that is not good only makes fewer chunks found while the layout changes.
        let formers = records.former_layouts.iter().filter_map(|signed| verify(signed).ok());
        let formers = formers.collect();
        let authorities = self.authorities.iter().chain([&followed.descriptor.authority]);
        let authorities: Vec<CertificateDer<'static>> =
            authorities.map(|der| CertificateDer::from(der.clone())).collect();
        let tls = client_config_without_certificate(&authorities).map_err(|error| text(&error))?;
        let tls = Arc::new(tls);
        let mut silent = BTreeSet::new();
        // One address for each: a gateway cannot have any number of them tried.
        let mut open = BTreeMap::new();
        for node in told.nodes.into_iter().take(NODES_MAX) {
            let Ok(id) = node.id.parse::<NodeId>() else { continue };
            if followed.descriptor.node_key(id).is_none() {
                continue;
            }
            if !node.reachable {
                silent.insert(id);
            } else if !node.client_address.is_empty() {
                open.insert(id, node.client_address);
            }
        }
        let (count, gateway) = (open.len(), self.gateway.address());
        let reached = open.into_iter().map(async |(id, address)| {
            let kept = former
                .filter(|former| former.addresses.get(&id) == Some(&address))
                .and_then(|former| former.view.node(id))
                .filter(|node| !node.is_broken());
            let node = match kept {
                Some(node) => node.clone(),
                None => {
                    let Some(at) = addresses::allowed(gateway, &address).await else {
                        tracing::debug!(node = %id, address = %one_line(&address), "not tried");
                        return None;
                    };
                    reach(id, &address, &at, &tls).await?
                }
            };
            Some((node, address))
        });
        let reached: Vec<(Node, String)> = join_all(reached).await.into_iter().flatten().collect();
        let addresses = reached.iter().map(|(node, address)| (node.id, address.clone())).collect();
        tracing::debug!(open = count, reached = reached.len(), "storage nodes within reach");
        let view = View::new(layout, formers, reached.into_iter().map(|(node, _)| node));
        Ok((followed, Some(Found { view, addresses, silent, open: count })))
    }
}

impl<T> Tried<T> {
    fn map<R>(self, change: impl FnOnce(T) -> R) -> Tried<R> {
        match self {
            Self::Done(answer) => Tried::Done(change(answer)),
            Self::Failed(failure) => Tried::Failed(failure),
            Self::OutOfReach => Tried::OutOfReach,
        }
    }
}

/// Connects to a node, which has to prove that it is this one. It is said to be at `address`, which leads to `at`.
async fn reach(id: NodeId, address: &str, at: &str, tls: &Arc<ClientConfig>) -> Option<Node> {
    let channels = connections(id, address, at, tls).await;
    let (first, others) = channels
        .inspect_err(|error| tracing::debug!(node = %id, address, error, "not within reach"))
        .ok()?;
    let in_flight = Arc::new(Semaphore::new(NODE_IN_FLIGHT_BYTES));
    Some(Node::new(id, Connections::new(first, others), in_flight, true))
}

/// The first connection, and others that are made when they are needed.
async fn connections(
    id: NodeId,
    address: &str,
    at: &str,
    tls: &Arc<ClientConfig>,
) -> Result<(Channel, Vec<Channel>), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let peer = ProcessId::new(ROLE, *id.as_bytes()).map_err(|error| text(&error))?;
    let options = ChannelOptions {
        connect_timeout: CONNECT_TIMEOUT,
        request_timeout: Some(NODE_TIMEOUT),
        expected_process: Some(peer),
        slow: None,
    };
    let host = host_of(address);
    let first = connect(at, host, Arc::clone(tls), &options).await;
    let first = first.map_err(|error| text(&error))?;
    let others = (1..CONNECTIONS).map(|_| connect_lazy(at, host, Arc::clone(tls), &options));
    let others = others.collect::<Result<_, _>>().map_err(|error| text(&error))?;
    Ok((first, others))
}

fn proof_of(session: &Credentials) -> BinaryMetadataValue {
    MetadataValue::from_bytes(&session.proof())
}

fn parsed(ids: &[Bytes]) -> Option<Vec<ChunkId>> {
    ids.iter().map(|id| ChunkId::try_from(id.as_ref()).ok()).collect()
}

#[cfg(test)]
mod tests {

    use coffer_model::layout::Layout;

    use super::*;

    fn node_id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    /// A layout that gives everything to nodes 1, 2 and 3, of which some were reached.
    fn found(reached: &[u8], silent: &[u8]) -> Found {
        let table = (0..3u16 << 10).map(|at| at % 3).collect();
        let nodes = (1..=3).map(node_id).collect();
        let layout = Layout::new(1, 10, 3, nodes, table).unwrap();
        let tls = Arc::new(client_config_without_certificate(&[]).unwrap());
        let nodes = reached.iter().map(|number| {
            let options = ChannelOptions::standard();
            let channel = connect_lazy("127.0.0.1:1", "127.0.0.1", tls.clone(), &options).unwrap();
            let room = Arc::new(Semaphore::new(1));
            Node::new(node_id(*number), Connections::new(channel, []), room, true)
        });
        let silent: BTreeSet<NodeId> = silent.iter().copied().map(node_id).collect();
        let open = 3 - silent.len();
        Found {
            view: View::new(layout, Vec::new(), nodes),
            addresses: BTreeMap::new(),
            silent,
            open,
        }
    }

    #[tokio::test]
    async fn what_is_within_reach_decides_what_goes_directly() {
        let ids = [ChunkId::from_bytes([7; 32]), ChunkId::from_bytes([200; 32])];
        let check = |found: &Found, put: bool, forced: bool, get: bool, what: &str| {
            assert_eq!(found.can_put(&ids, Patience::Short), put, "{what}");
            assert_eq!(found.can_put(&ids, Patience::UntilKnown), forced, "{what}");
            assert_eq!(found.can_get(&ids), get, "{what}");
        };
        let all = found(&[1, 2, 3], &[]);
        check(&all, true, true, true, "all of them");
        assert!(all.is_whole());
        check(&found(&[1, 2], &[]), false, true, true, "one that only a gateway reaches");
        check(&found(&[1, 2], &[3]), true, true, true, "one that nobody reaches");
        check(&found(&[1], &[2, 3]), false, false, true, "too few for two copies");
        check(&found(&[], &[]), false, false, false, "none");
        all.view.node(node_id(2)).unwrap().note_broken();
        check(&all, false, true, true, "one whose call broke");
        assert!(!all.is_whole());
    }
}
