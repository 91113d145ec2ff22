//! Deterministic simulation of storage nodes, members and users on one thread, with seeded network and disk faults and
//! virtual time.
//!
//! Real: the store and its RocksDB index, repair, reconciliation, share proofs, garbage collection, the services with
//! tickets and receipts, gRPC, the layout planner and the metadata state machine. Simulated: the network
//! (`tests/simulation`), the segment disk ([`Platter`](crate::store::platter::Platter)), the clock and consensus, which
//! is one shared log of which each member has applied a prefix. `metadata-raft` has its own simulation of consensus.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coffer_service::grpc::channel::Channel;
use coffer_simulation::{Host, Link, Net};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

use crate::kit::START;

mod nodes;
mod play;
mod tests;
mod users;
mod world;

thread_local! {
    /// The start time of the simulation on this thread, if one is running.
    static START_TIME: RefCell<Option<Instant>> = const { RefCell::new(None) };
    /// The node that is being started.
    static STARTING: RefCell<Option<Origin>> = const { RefCell::new(None) };
}

/// Whether a simulation runs on this thread.
pub(crate) fn is_running() -> bool {
    START_TIME.with_borrow(Option::is_some)
}

/// The simulated wall clock, if a simulation is running.
pub(crate) fn unix_ms() -> Option<u64> {
    let began = START_TIME.with_borrow(|began| *began)?;
    Some(START.unix_ms() + u64::try_from(began.elapsed().as_millis()).ok()?)
}

/// Spins until the writer thread replies, so that no virtual time passes.
pub(crate) fn await_reply<T>(mut reply: oneshot::Receiver<T>) -> Option<T> {
    loop {
        match reply.try_recv() {
            Ok(reply) => return Some(reply),
            Err(TryRecvError::Empty) => std::thread::yield_now(),
            Err(TryRecvError::Closed) => return None,
        }
    }
}

/// A simulated host as the source of connections.
#[derive(Clone)]
pub(crate) struct Origin {
    net: Arc<Net>,
    host: Host,
    alive: CancellationToken,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

/// The simulated node that is being started, if one is.
pub(crate) fn starting() -> Option<Origin> {
    STARTING.with_borrow(Clone::clone)
}

impl Origin {
    fn new(net: &Arc<Net>, host: Host, alive: CancellationToken) -> Self {
        Self { net: Arc::clone(net), host, alive, channels: Arc::default() }
    }

    /// The channel to the host at `address`.
    pub(crate) fn channel(&self, address: &str, timeout: Duration) -> Channel {
        let mut channels = self.channels.lock();
        let channel = channels.entry(address.to_owned()).or_insert_with(|| {
            let link = Link::new(&self.net, self.host, self.alive.clone(), host_at(address));
            let endpoint = Endpoint::from_static("http://somebody");
            link.channel(endpoint.connect_timeout(Duration::from_secs(1)).timeout(timeout))
        });
        channel.clone()
    }
}

fn address_of(host: Host) -> String {
    match host {
        Host::Member(number) => format!("member:{number}"),
        Host::Node(number) => format!("node:{number}"),
        Host::Client(number) => format!("client:{number}"),
    }
}

fn host_at(address: &str) -> Host {
    let (kind, number) = address.split_once(':').expect("a simulated address");
    let number = number.parse().expect("a simulated address");
    match kind {
        "member" => Host::Member(number),
        "node" => Host::Node(number),
        _ => Host::Client(number),
    }
}
