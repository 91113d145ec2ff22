//! A snapshot of the layouts and of the connections to the storage nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coffer_model::id::{ChunkId, NodeId};
use coffer_model::layout::Layout;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::reason_of;
use tokio::sync::Semaphore;
use tonic::Status;

/// Round-robin connections to one node. One connection's TLS is limited to one core.
#[derive(Clone, Debug)]
pub struct Connections {
    channels: Arc<[Channel]>,
    next: Arc<AtomicUsize>,
}

impl Connections {
    pub fn new(first: Channel, others: impl IntoIterator<Item = Channel>) -> Self {
        let channels = std::iter::once(first).chain(others).collect();
        Self { channels, next: Arc::default() }
    }

    pub(crate) fn next(&self) -> Channel {
        let index = self.next.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        self.channels[index].clone()
    }
}

/// A storage node with a known address. Clones share its state.
#[derive(Clone, Debug)]
pub struct Node {
    pub id: NodeId,
    pub connections: Connections,
    /// Limits the bytes in flight to the node.
    pub in_flight: Arc<Semaphore>,
    /// Whether the members received a recent heartbeat from the node.
    pub reachable: bool,
    broken: Arc<AtomicBool>,
}

impl Node {
    pub fn new(
        id: NodeId,
        connections: Connections,
        in_flight: Arc<Semaphore>,
        reachable: bool,
    ) -> Self {
        Self { id, connections, in_flight, reachable, broken: Arc::default() }
    }

    /// Whether a call to the node failed in transport or returned corrupt data.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Marks the node as unreliable, so that reads try it last.
    pub fn note_broken(&self) {
        self.broken.store(true, Ordering::Relaxed);
    }

    /// Marks the node as broken after a transport error. Errors from the node itself carry a reason code.
    pub(crate) fn note_if_broken<T>(&self, response: Result<T, Status>) -> Result<T, Status> {
        if response.as_ref().is_err_and(|failure| reason_of(failure).is_none()) {
            self.note_broken();
        }
        response
    }
}

/// The last known layouts and storage nodes.
#[derive(Debug)]
pub struct View {
    layout: Layout,
    /// Previous layouts that may still locate a chunk, newest first.
    previous: Vec<Layout>,
    nodes: BTreeMap<NodeId, Node>,
}

impl View {
    /// `previous` contains the previous layouts that are not retired, newest first.
    pub fn new(
        layout: Layout,
        previous: Vec<Layout>,
        nodes: impl IntoIterator<Item = Node>,
    ) -> Self {
        let nodes = nodes.into_iter().map(|node| (node.id, node)).collect();
        Self { layout, previous, nodes }
    }

    pub fn layout_version(&self) -> u64 {
        self.layout.version()
    }

    /// The node with this ID, if its address is known.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// All nodes with a known address.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// The nodes that the current layout assigns `chunk` to, in order, including those without a known address.
    pub fn places(&self, chunk: &ChunkId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.nodes_of(chunk)
    }

    /// The nodes that any layout assigns `chunk` to, including those without a known address.
    pub(crate) fn nodes_in_any_layout(&self, chunk: &ChunkId) -> BTreeSet<NodeId> {
        let layouts = std::iter::once(&self.layout).chain(&self.previous);
        layouts.flat_map(|layout| layout.nodes_of(chunk)).collect()
    }

    /// The nodes that the current layout assigns `chunk` to, in order, if their address is known.
    pub fn holders(&self, chunk: &ChunkId) -> Vec<Node> {
        self.places(chunk).filter_map(|id| self.nodes.get(&id).cloned()).collect()
    }

    /// The nodes to read `chunk` from, in order: current holders, then holders under previous layouts. Within each
    /// group, reachable nodes come first and broken ones last.
    pub fn readers(&self, chunk: &ChunkId) -> Vec<Node> {
        let mut nodes = self.holders(chunk);
        nodes.sort_by_key(|node| (node.is_broken(), !node.reachable));
        for layout in &self.previous {
            let mut previous: Vec<Node> = layout
                .nodes_of(chunk)
                .filter(|id| nodes.iter().all(|node| node.id != *id))
                .filter_map(|id| self.nodes.get(&id).cloned())
                .collect();
            previous.sort_by_key(|node| (node.is_broken(), !node.reachable));
            nodes.append(&mut previous);
        }
        nodes
    }
}
