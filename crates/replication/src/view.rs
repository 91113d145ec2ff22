//! What is known of the storage nodes at one moment: who holds what, and the ways to each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coffer_model::id::{ChunkId, NodeId};
use coffer_model::layout::Layout;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::reason_of;
use tokio::sync::Semaphore;
use tonic::Status;

/// The connections to one node, which take turns: encryption of one connection is the work of one core.
#[derive(Clone, Debug)]
pub struct Connections {
    channels: Arc<[Channel]>,
    next: Arc<AtomicUsize>,
}

impl Connections {
    /// `first`, and others that lead to the same node.
    pub fn new(first: Channel, others: impl IntoIterator<Item = Channel>) -> Self {
        let channels = std::iter::once(first).chain(others).collect();
        Self { channels, next: Arc::default() }
    }

    pub(crate) fn next(&self) -> Channel {
        let at = self.next.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        self.channels[at].clone()
    }
}

/// A storage node that can be called. Clones share what is known of it.
#[derive(Clone, Debug)]
pub struct Node {
    /// Which one.
    pub id: NodeId,
    /// The connections to it.
    pub connections: Connections,
    /// Room for bytes that are under way to it.
    pub in_flight: Arc<Semaphore>,
    /// Whether the members heard from it lately.
    pub reachable: bool,
    broken: Arc<AtomicBool>,
}

impl Node {
    /// A node of which nothing bad is known.
    pub fn new(
        id: NodeId,
        connections: Connections,
        in_flight: Arc<Semaphore>,
        reachable: bool,
    ) -> Self {
        Self { id, connections, in_flight, reachable, broken: Arc::default() }
    }

    /// Whether a call to it broke, rather than being answered, or it gave something else than was asked for.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Notes that it is not to be relied upon.
    pub fn note_broken(&self) {
        self.broken.store(true, Ordering::Relaxed);
    }

    /// Notes whether a call broke: what the node itself says has a reason.
    pub(crate) fn note_if_broken<T>(&self, answer: Result<T, Status>) -> Result<T, Status> {
        if answer.as_ref().is_err_and(|failure| reason_of(failure).is_none()) {
            self.note_broken();
        }
        answer
    }
}

/// The storage side as it was last heard of.
#[derive(Debug)]
pub struct View {
    /// The layout in force.
    layout: Layout,
    /// Those before it that may still be needed to find a chunk, newest first.
    former: Vec<Layout>,
    nodes: BTreeMap<NodeId, Node>,
}

impl View {
    /// The layout in force, those before it that are not retired, newest first, and the nodes.
    pub fn new(layout: Layout, former: Vec<Layout>, nodes: impl IntoIterator<Item = Node>) -> Self {
        let nodes = nodes.into_iter().map(|node| (node.id, node)).collect();
        Self { layout, former, nodes }
    }

    /// Version of the layout in force.
    pub fn layout_version(&self) -> u64 {
        self.layout.version()
    }

    /// A node, if it can be called.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// All nodes that can be called.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// The nodes that are to hold `chunk`, in order, whether or not they can be called.
    pub fn places(&self, chunk: &ChunkId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.nodes_of(chunk)
    }

    /// The nodes that may have `chunk` by any layout, whether or not they can be called.
    pub(crate) fn places_ever(&self, chunk: &ChunkId) -> BTreeSet<NodeId> {
        let layouts = std::iter::once(&self.layout).chain(&self.former);
        layouts.flat_map(|layout| layout.nodes_of(chunk)).collect()
    }

    /// The nodes that are to hold `chunk`, in order, as far as they can be called.
    pub fn holders(&self, chunk: &ChunkId) -> Vec<Node> {
        self.places(chunk).filter_map(|id| self.nodes.get(&id).cloned()).collect()
    }

    /// The nodes to ask for `chunk`, in order: its holders, those the members have heard from first and those
    /// whose calls broke last; then, while a layout takes the place of another, those that held it before.
    pub fn readers(&self, chunk: &ChunkId) -> Vec<Node> {
        let mut nodes = self.holders(chunk);
        nodes.sort_by_key(|node| (node.is_broken(), !node.reachable));
        for layout in &self.former {
            let mut former: Vec<Node> = layout
                .nodes_of(chunk)
                .filter(|id| nodes.iter().all(|node| node.id != *id))
                .filter_map(|id| self.nodes.get(&id).cloned())
                .collect();
            former.sort_by_key(|node| (node.is_broken(), !node.reachable));
            nodes.append(&mut former);
        }
        nodes
    }
}
