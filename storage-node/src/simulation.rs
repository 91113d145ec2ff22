//! Storage nodes, the members they follow and the users they serve in one thread, over a network and disks
//! whose faults come from a seed, in a time that passes as fast as there is nothing to do.
//!
//! What is real: the store with its index (RocksDB on files), the completing loop, comparing, proving and
//! forgetting, the services with their tickets and receipts, gRPC between all of them, the planner of layouts,
//! and the state machine by which members answer. What is simulated: the network (`tests/simulation`), the
//! segments' disk ([`Platter`](crate::store::platter::Platter)), the clock, and how members agree: they
//! have one log, and each has applied as much of it as it has. That members keep their promises about that
//! log is what their own simulation shows (`metadata-raft/src/member/tests/simulation.rs`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coffer_service::grpc::channel::Channel;
use coffer_simulation::{Host, Line, Net};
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
    /// When the simulation on this thread began, while there is one.
    static BEGAN: RefCell<Option<Instant>> = const { RefCell::new(None) };
    /// The node that is being started.
    static STARTING: RefCell<Option<Origin>> = const { RefCell::new(None) };
}

/// Whether a simulation runs on this thread.
pub(crate) fn is_on() -> bool {
    BEGAN.with_borrow(Option::is_some)
}

/// What a simulated clock says.
pub(crate) fn unix_ms() -> Option<u64> {
    let began = BEGAN.with_borrow(|began| *began)?;
    Some(START.unix_ms() + u64::try_from(began.elapsed().as_millis()).ok()?)
}

/// What the writer answers, waited for in its place: no time passes meanwhile.
pub(crate) fn answer_of<T>(mut answer: oneshot::Receiver<T>) -> Option<T> {
    loop {
        match answer.try_recv() {
            Ok(answer) => return Some(answer),
            Err(TryRecvError::Empty) => std::thread::yield_now(),
            Err(TryRecvError::Closed) => return None,
        }
    }
}

/// A simulated node, as the place that its messages come from.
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

    /// The channel to whoever has this address.
    pub(crate) fn channel(&self, address: &str, limit: Duration) -> Channel {
        let mut channels = self.channels.lock();
        let made = channels.entry(address.to_owned()).or_insert_with(|| {
            let line = Line::new(&self.net, self.host, self.alive.clone(), host_at(address));
            let endpoint = Endpoint::from_static("http://somebody");
            line.channel(endpoint.connect_timeout(Duration::from_secs(1)).timeout(limit))
        });
        made.clone()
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
