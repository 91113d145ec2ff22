//! The direct route to storage nodes. Chunks are placed by the signed layout, as in a gateway, and sent with the
//! session's ticket.
//!
//! The gateway supplies the node addresses, but is not trusted: each node must present a certificate from the cluster's
//! CA with the ID of a node in the verified descriptor.
//!
//! Node discovery runs in the background, starting with the first chunk call, and calls wait for it only briefly. A
//! node whose call fails is excluded until the next discovery, which backs off while failures continue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coffer_model::descriptor::DescriptorChain;
use coffer_model::id::{ChunkId, ClusterId, NodeId};
use coffer_model::layout::REPLICAS_DURABLE;
use coffer_model::text::one_line;
use coffer_proto::v1 as pb;
use coffer_replication::{Check, Connections, Failure, Node, Replicator, View};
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

/// Maximum time a call waits for node discovery before it uses the gateway.
const DISCOVERY_WAIT_MAX: Duration = Duration::from_millis(150);
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting to one node, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeouts for a node's response to start, and for a whole call. A link too slow for these is better served by the
/// gateway.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Discovery interval while all nodes are reachable.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Initial discovery interval while some nodes are unreachable. Doubles after each round that fails to reach them all.
const REDISCOVER_AFTER: Duration = Duration::from_secs(15);
/// Discovery interval while some nodes are unreachable and there is no gateway fallback.
const REDISCOVER_WITHOUT_FALLBACK: Duration = Duration::from_secs(1);
/// Maximum doublings of the discovery backoff.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
const NODES_MAX: usize = 1024;
const CONNECTIONS_PER_NODE: usize = 2;
const NODE_IN_FLIGHT_BYTES: usize = 24 << 20;
/// Maximum wait for background replica writes on exit.
const SETTLE_MAX: Duration = Duration::from_secs(5);
/// The role in a storage node's certificate.
const STORAGE_ROLE: &str = "storage";

/// How long a call waits for node discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitPolicy {
    /// Briefly, because it can fall back to the gateway.
    Short,
    /// Until discovery finishes, because there is no fallback.
    UntilKnown,
}

pub(super) enum DirectOutcome<T> {
    Done(T),
    Failed(Status),
    /// Not attempted, because the required nodes are unreachable.
    Unreachable,
}

/// The result of the latest node discovery.
struct Discovered {
    view: View,
    /// The address of each connected node, so that the next round can reuse its connections.
    addresses: BTreeMap<NodeId, String>,
    /// Nodes that the metadata members report as unreachable.
    unreachable: BTreeSet<NodeId>,
    /// Number of nodes that accept client connections, whether reached or not.
    open: usize,
}

impl Discovered {
    fn is_usable(&self, node: NodeId) -> bool {
        self.view.node(node).is_some_and(|node| !node.is_broken())
    }

    /// Whether a direct put reaches every replica that a gateway could. Without a gateway fallback, the durability
    /// quorum is enough.
    fn can_put(&self, ids: &[ChunkId], policy: WaitPolicy) -> bool {
        ids.iter().all(|id| {
            let (mut usable, mut missed) = (0, 0);
            for node in self.view.places(id) {
                if self.is_usable(node) {
                    usable += 1;
                } else if !self.unreachable.contains(&node) {
                    missed += 1;
                }
            }
            (missed == 0 || policy == WaitPolicy::UntilKnown) && usable >= REPLICAS_DURABLE
        })
    }

    /// Whether each chunk has at least one reachable replica.
    fn can_get(&self, ids: &[ChunkId]) -> bool {
        ids.iter().all(|id| self.view.places(id).any(|node| self.is_usable(node)))
    }

    fn all_reachable(&self) -> bool {
        self.view.nodes().filter(|node| !node.is_broken()).count() == self.open
    }
}

struct State {
    followed: DescriptorChain,
    discovered: Option<Arc<Discovered>>,
    is_discovering: bool,
    /// When the latest discovery round started.
    last_discovery: Option<Instant>,
    /// Consecutive discovery rounds that did not reach every node.
    misses: u32,
}

/// Direct connections to the storage nodes.
pub(super) struct Direct {
    gateway: Arc<GatewayTransport>,
    cluster: ClusterId,
    /// Trusted CA certificates (DER), in addition to the descriptor's.
    authorities: Vec<Vec<u8>>,
    tasks: Shutdown,
    state: Mutex<State>,
    /// Number of completed discovery rounds.
    rounds: watch::Sender<u64>,
    /// Set once a node has returned a corrupt chunk. Chunks are then verified here, where another replica can be tried.
    saw_corrupt_chunk: AtomicBool,
}

impl Direct {
    pub(super) fn new(
        gateway: Arc<GatewayTransport>,
        cluster: ClusterId,
        authorities: Vec<Vec<u8>>,
        followed: DescriptorChain,
    ) -> Self {
        let state = State {
            followed,
            discovered: None,
            is_discovering: false,
            last_discovery: None,
            misses: 0,
        };
        Self {
            gateway,
            cluster,
            authorities,
            tasks: Shutdown::new(),
            state: Mutex::new(state),
            rounds: watch::Sender::new(0),
            saw_corrupt_chunk: AtomicBool::new(false),
        }
    }

    /// The error for unreachable nodes when there is no gateway fallback.
    pub(super) fn unreachable_status() -> Status {
        let message = "the storage nodes are unreachable from this machine or do not accept client connections; use \
             --route gateway";
        status(Code::Unavailable, Reason::TooFewNodes, message, &[])
    }

    pub(super) async fn put(
        self: &Arc<Self>,
        session: &Credentials,
        ids: &[ChunkId],
        request: &pb::PutChunksRequest,
        policy: WaitPolicy,
    ) -> DirectOutcome<pb::PutChunksResponse> {
        let discovered = self.discovered(policy).await;
        let Some(discovered) = discovered.filter(|discovered| discovered.can_put(ids, policy))
        else {
            return DirectOutcome::Unreachable;
        };
        let chunks: Vec<(ChunkId, Bytes)> =
            ids.iter().copied().zip(request.chunks.iter().cloned()).collect();
        let proof = proof_of(session);
        let replicator = Replicator { view: &discovered.view, proof: &proof };
        let put = replicator.put(&request.ticket, &chunks, &self.tasks, Arc::new(()));
        let stored = self.outcome(self.with_timeout(put).await);
        stored.map(|stored| pb::PutChunksResponse { stored })
    }

    pub(super) async fn get(
        self: &Arc<Self>,
        session: &Credentials,
        request: &pb::GetChunksRequest,
        policy: WaitPolicy,
    ) -> DirectOutcome<pb::GetChunksResponse> {
        let discovered = self.discovered(policy).await;
        let (Some(discovered), Some(ids)) = (discovered, parse_ids(&request.chunk_ids)) else {
            return DirectOutcome::Unreachable;
        };
        if !discovered.can_get(&ids) {
            return DirectOutcome::Unreachable;
        }
        let must_verify = self.saw_corrupt_chunk.load(Ordering::Relaxed);
        let check = if must_verify { Check::Here } else { Check::ByCaller };
        let proof = proof_of(session);
        let replicator = Replicator { view: &discovered.view, proof: &proof };
        let get = replicator.get(&request.ticket, &ids, check);
        let data = match self.outcome(self.with_timeout(get).await) {
            DirectOutcome::Done(data) => data,
            DirectOutcome::Failed(failure) => return DirectOutcome::Failed(failure),
            DirectOutcome::Unreachable => return DirectOutcome::Unreachable,
        };
        if data.iter().any(Bytes::is_empty) {
            // A newer layout may have moved the chunk.
            self.rediscover();
        }
        // Let the gateway try. Without a fallback, the chunk counts as missing.
        if policy == WaitPolicy::Short && data.iter().any(Bytes::is_empty) {
            let message = "no reachable storage node has the chunk";
            let missing = status(Code::Unavailable, Reason::TooFewNodes, message, &[]);
            return DirectOutcome::Failed(missing);
        }
        let fetched = request.chunk_ids.iter().cloned().zip(data);
        let fetched = fetched.map(|(chunk_id, data)| pb::Fetched { chunk_id, data }).collect();
        DirectOutcome::Done(pb::GetChunksResponse { fetched })
    }

    pub(super) async fn renew(
        self: &Arc<Self>,
        session: &Credentials,
        request: &pb::RenewReceiptsRequest,
        policy: WaitPolicy,
    ) -> DirectOutcome<pb::RenewReceiptsResponse> {
        let discovered = self.discovered(policy).await;
        let (Some(discovered), Some(ids)) = (discovered, parse_ids(&request.chunk_ids)) else {
            return DirectOutcome::Unreachable;
        };
        if !discovered.can_put(&ids, policy) {
            return DirectOutcome::Unreachable;
        }
        let proof = proof_of(session);
        let replicator = Replicator { view: &discovered.view, proof: &proof };
        let renew = replicator.renew(&request.ticket, &ids, &self.tasks, Arc::new(()));
        match self.outcome(self.with_timeout(renew).await) {
            // A gateway may reach the nodes that did not respond.
            DirectOutcome::Done(response)
                if policy == WaitPolicy::Short && !response.unknown.is_empty() =>
            {
                let message = "too few storage nodes confirmed that they hold the chunks";
                DirectOutcome::Failed(status(Code::Unavailable, Reason::TooFewNodes, message, &[]))
            }
            renewed => renewed,
        }
    }

    pub(super) fn doubt(&self) {
        if !self.saw_corrupt_chunk.swap(true, Ordering::Relaxed) {
            tracing::warn!("storage node returned a corrupt chunk; trying other nodes");
        }
    }

    /// Waits for background replica writes.
    pub(super) async fn settle(&self) {
        if let Err(error) = self.tasks.drain(SETTLE_MAX).await {
            tracing::debug!(%error, "leaving unfinished third replicas to repair");
        }
    }

    /// Runs discovery if it is due, and reports how many nodes were reached.
    pub(super) async fn reach(self: &Arc<Self>) -> Option<Reach> {
        let discovered =
            timeout(REACHABILITY_TIMEOUT, self.discovered(WaitPolicy::UntilKnown)).await.ok()??;
        let reached = discovered.view.nodes().filter(|node| !node.is_broken()).count();
        Some(Reach { open: discovered.open, reached })
    }

    /// Applies [`CALL_TIMEOUT`]. A timeout suspends the whole direct route for a while, because the slow node is
    /// unknown.
    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| {
            let mut state = self.state.lock();
            (state.discovered, state.last_discovery) = (None, Some(Instant::now()));
            state.misses = state.misses.saturating_add(1);
            let slow = Status::deadline_exceeded("the storage nodes timed out");
            Err(Failure::Refused(Box::new(slow)))
        })
    }

    /// Converts a call's result. A layout change triggers discovery immediately.
    fn outcome<T>(self: &Arc<Self>, response: Result<T, Failure>) -> DirectOutcome<T> {
        match response {
            Ok(response) => DirectOutcome::Done(response),
            Err(Failure::Refused(rejection)) => DirectOutcome::Failed(*rejection),
            Err(Failure::Moved) => {
                self.rediscover();
                let message = "the storage layout has changed";
                DirectOutcome::Failed(status(
                    Code::Unavailable,
                    Reason::LayoutChanged,
                    message,
                    &[],
                ))
            }
        }
    }

    /// Returns the latest discovery result. If there is none, waits as long as the policy allows.
    async fn discovered(self: &Arc<Self>, policy: WaitPolicy) -> Option<Arc<Discovered>> {
        self.discover_if_due(policy);
        let (known, started) = {
            let state = self.state.lock();
            (state.discovered.clone(), state.last_discovery)
        };
        let mut rounds = self.rounds.subscribe();
        if known.is_some() || *rounds.borrow() > 0 && policy == WaitPolicy::Short {
            return known;
        }
        let wait = match policy {
            WaitPolicy::Short => DISCOVERY_WAIT_MAX
                .saturating_sub(started.map_or(DISCOVERY_WAIT_MAX, |it| it.elapsed())),
            WaitPolicy::UntilKnown => DISCOVERY_TIMEOUT,
        };
        let seen = *rounds.borrow_and_update();
        if self.state.lock().is_discovering {
            // After a timeout, continue with whatever is known.
            let _ = timeout(wait, rounds.wait_for(|count| *count > seen)).await;
        }
        self.state.lock().discovered.clone()
    }

    /// Starts a discovery round, ignoring the backoff.
    fn rediscover(self: &Arc<Self>) {
        self.state.lock().last_discovery = None;
        self.discover_if_due(WaitPolicy::Short);
    }

    /// Starts a discovery round if one is due.
    fn discover_if_due(self: &Arc<Self>, policy: WaitPolicy) {
        let mut state = self.state.lock();
        let pause = match &state.discovered {
            Some(discovered) if discovered.all_reachable() => REFRESH_INTERVAL,
            _ if policy == WaitPolicy::UntilKnown => REDISCOVER_WITHOUT_FALLBACK,
            _ => REDISCOVER_AFTER * (1 << state.misses.min(BACKOFF_DOUBLINGS_MAX)),
        };
        if state.is_discovering
            || state.last_discovery.is_some_and(|attempt| attempt.elapsed() < pause)
        {
            return;
        }
        (state.is_discovering, state.last_discovery) = (true, Some(Instant::now()));
        let (followed, previous) = (state.followed.clone(), state.discovered.clone());
        drop(state);
        let direct = Arc::clone(self);
        tokio::spawn(async move {
            let attempt =
                timeout(DISCOVERY_TIMEOUT, direct.discover(followed, previous.as_deref())).await;
            direct
                .store_discovery(attempt.unwrap_or_else(|_| Err("timed out".to_owned())), previous);
        });
    }

    /// Stores the result of a discovery round.
    fn store_discovery(
        &self,
        result: Result<(DescriptorChain, Option<Discovered>), String>,
        previous: Option<Arc<Discovered>>,
    ) {
        let mut state = self.state.lock();
        state.is_discovering = false;
        let was_broken = previous.is_some_and(|previous| !previous.all_reachable());
        match result {
            Ok((followed, discovered)) => {
                state.followed = followed;
                state.discovered = discovered.map(Arc::new);
            }
            Err(error) => tracing::debug!(error, "storage node discovery failed"),
        }
        let all_reachable =
            state.discovered.as_ref().is_some_and(|discovered| discovered.all_reachable());
        state.misses =
            if all_reachable && !was_broken { 0 } else { state.misses.saturating_add(1) };
        drop(state);
        self.rounds.send_modify(|count| *count += 1);
    }

    /// Fetches the layout and node addresses from the gateway, and connects. Yields `None` if no node accepts clients.
    async fn discover(
        &self,
        mut followed: DescriptorChain,
        previous: Option<&Discovered>,
    ) -> Result<(DescriptorChain, Option<Discovered>), String> {
        let cluster_status = self.gateway.get_status(None, pb::GetStatusRequest {}).await;
        let cluster_status =
            cluster_status.map_err(|error| one_line(error.message()).into_owned())?;
        if cluster_status.nodes.iter().all(|node| node.client_address.is_empty()) {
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
        // Ignore an invalid previous layout: at worst, fewer chunks are found during a layout change.
        let previous_layouts =
            records.former_layouts.iter().filter_map(|signed| verify(signed).ok());
        let previous_layouts = previous_layouts.collect();
        let authorities = self.authorities.iter().chain([&followed.descriptor.authority]);
        let authorities: Vec<CertificateDer<'static>> =
            authorities.map(|der| CertificateDer::from(der.clone())).collect();
        let tls = client_config_without_certificate(&authorities).map_err(|error| text(&error))?;
        let tls = Arc::new(tls);
        let mut unreachable = BTreeSet::new();
        // One address per node, so that a gateway cannot make the client dial arbitrarily many.
        let mut client_addresses = BTreeMap::new();
        for node in cluster_status.nodes.into_iter().take(NODES_MAX) {
            let Ok(id) = node.id.parse::<NodeId>() else { continue };
            if followed.descriptor.node_key(id).is_none() {
                continue;
            }
            if !node.reachable {
                unreachable.insert(id);
            } else if !node.client_address.is_empty() {
                client_addresses.insert(id, node.client_address);
            }
        }
        let (count, gateway) = (client_addresses.len(), self.gateway.address());
        let reached = client_addresses.into_iter().map(async |(id, address)| {
            let reusable = previous
                .filter(|previous| previous.addresses.get(&id) == Some(&address))
                .and_then(|previous| previous.view.node(id))
                .filter(|node| !node.is_broken());
            let node = match reusable {
                Some(node) => node.clone(),
                None => {
                    let Some(dial_address) = addresses::allowed(gateway, &address).await else {
                        tracing::debug!(node = %id, address = %one_line(&address), "not tried");
                        return None;
                    };
                    reach(id, &address, &dial_address, &tls).await?
                }
            };
            Some((node, address))
        });
        let reached: Vec<(Node, String)> = join_all(reached).await.into_iter().flatten().collect();
        let addresses = reached.iter().map(|(node, address)| (node.id, address.clone())).collect();
        tracing::debug!(
            client_addresses = count,
            reached = reached.len(),
            "discovered storage nodes"
        );
        let view = View::new(layout, previous_layouts, reached.into_iter().map(|(node, _)| node));
        Ok((followed, Some(Discovered { view, addresses, unreachable, open: count })))
    }
}

impl<T> DirectOutcome<T> {
    fn map<R>(self, change: impl FnOnce(T) -> R) -> DirectOutcome<R> {
        match self {
            Self::Done(response) => DirectOutcome::Done(change(response)),
            Self::Failed(failure) => DirectOutcome::Failed(failure),
            Self::Unreachable => DirectOutcome::Unreachable,
        }
    }
}

/// Connects to a node and verifies its ID. `address` is the advertised address, and `dial_address` the one to connect
/// to.
async fn reach(
    id: NodeId,
    address: &str,
    dial_address: &str,
    tls: &Arc<ClientConfig>,
) -> Option<Node> {
    let channels = connections(id, address, dial_address, tls).await;
    let (first, others) = channels
        .inspect_err(
            |error| tracing::debug!(node = %id, address, error, "storage node unreachable"),
        )
        .ok()?;
    let in_flight = Arc::new(Semaphore::new(NODE_IN_FLIGHT_BYTES));
    Some(Node::new(id, Connections::new(first, others), in_flight, true))
}

/// Opens the first connection, and creates the others lazily.
async fn connections(
    id: NodeId,
    address: &str,
    dial_address: &str,
    tls: &Arc<ClientConfig>,
) -> Result<(Channel, Vec<Channel>), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let peer = ProcessId::new(STORAGE_ROLE, *id.as_bytes()).map_err(|error| text(&error))?;
    let options = ChannelOptions {
        connect_timeout: CONNECT_TIMEOUT,
        request_timeout: Some(NODE_TIMEOUT),
        expected_process: Some(peer),
        slow: None,
    };
    let host = host_of(address);
    let first = connect(dial_address, host, Arc::clone(tls), &options).await;
    let first = first.map_err(|error| text(&error))?;
    let others = (1..CONNECTIONS_PER_NODE)
        .map(|_| connect_lazy(dial_address, host, Arc::clone(tls), &options));
    let others = others.collect::<Result<_, _>>().map_err(|error| text(&error))?;
    Ok((first, others))
}

fn proof_of(session: &Credentials) -> BinaryMetadataValue {
    MetadataValue::from_bytes(&session.proof())
}

fn parse_ids(ids: &[Bytes]) -> Option<Vec<ChunkId>> {
    ids.iter().map(|id| ChunkId::try_from(id.as_ref()).ok()).collect()
}

#[cfg(test)]
mod tests {

    use coffer_model::layout::Layout;

    use super::*;

    fn node_id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    /// A layout that assigns all partitions to nodes 1, 2 and 3, with connections to those in `reached`.
    fn discovered(reached: &[u8], unreachable: &[u8]) -> Discovered {
        let table = (0..3u16 << 10).map(|at| at % 3).collect();
        let nodes = (1..=3).map(node_id).collect();
        let layout = Layout::new(1, 10, 3, nodes, table).unwrap();
        let tls = Arc::new(client_config_without_certificate(&[]).unwrap());
        let nodes = reached.iter().map(|number| {
            let options = ChannelOptions::standard();
            let channel = connect_lazy("127.0.0.1:1", "127.0.0.1", tls.clone(), &options).unwrap();
            let in_flight = Arc::new(Semaphore::new(1));
            Node::new(node_id(*number), Connections::new(channel, []), in_flight, true)
        });
        let unreachable: BTreeSet<NodeId> = unreachable.iter().copied().map(node_id).collect();
        let open = 3 - unreachable.len();
        Discovered {
            view: View::new(layout, Vec::new(), nodes),
            addresses: BTreeMap::new(),
            unreachable,
            open,
        }
    }

    #[tokio::test]
    async fn direct_route_depends_on_reachable_nodes() {
        let ids = [ChunkId::from_bytes([7; 32]), ChunkId::from_bytes([200; 32])];
        let check = |discovered: &Discovered, put: bool, forced: bool, get: bool, what: &str| {
            assert_eq!(discovered.can_put(&ids, WaitPolicy::Short), put, "{what}");
            assert_eq!(discovered.can_put(&ids, WaitPolicy::UntilKnown), forced, "{what}");
            assert_eq!(discovered.can_get(&ids), get, "{what}");
        };
        let all = discovered(&[1, 2, 3], &[]);
        check(&all, true, true, true, "all of them");
        assert!(all.all_reachable());
        check(&discovered(&[1, 2], &[]), false, true, true, "one that only a gateway reaches");
        check(&discovered(&[1, 2], &[3]), true, true, true, "one node is down");
        check(&discovered(&[1], &[2, 3]), false, false, true, "too few for two copies");
        check(&discovered(&[], &[]), false, false, false, "none");
        all.view.node(node_id(2)).unwrap().note_broken();
        check(&all, false, true, true, "one node failed a call");
        assert!(!all.all_reachable());
    }
}
