//! Network fault injection: a proxy in front of each process identifies the caller, and forwards, delays or blocks its
//! traffic.
//!
//! `faults.c` makes process n connect from 127.0.1.n, and to 127.0.2.1 instead of 127.0.0.1, on the same port. Clients
//! connect to 127.0.2.1 directly, and are number 0. A partition drops no data, like TCP with retransmission: bytes in
//! flight wait until it heals or one side gives up.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

/// The address on which the proxies listen.
pub(crate) const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 2, 1);
/// The source address of the proxies' outbound connections.
const PROXY_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 2, 2);
const PIECE_BYTES: usize = 64 << 10;
/// The latency of a slow link.
const SLOW_LINK_DELAY: Duration = Duration::from_millis(60);

/// The state of one process's network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    Good,
    Slow,
    /// Blocked in both directions.
    Cut,
    /// Inbound connections are blocked, and outbound ones work.
    CutInwards,
}

/// The link states of all processes, by number.
#[derive(Clone)]
pub(crate) struct Net(Arc<watch::Sender<Vec<LinkState>>>);

impl Net {
    /// Starts proxies for these ports of 127.0.0.1, numbered from 1.
    pub(crate) async fn start(ports: &[u16]) -> std::io::Result<Self> {
        let net = Self(Arc::new(watch::Sender::new(vec![LinkState::Good; ports.len() + 1])));
        for (number, port) in ports.iter().enumerate() {
            let listener = TcpListener::bind((PROXY, *port)).await?;
            tokio::spawn(net.clone().listen(listener, number + 1, *port));
        }
        Ok(net)
    }

    pub(crate) fn set(&self, number: usize, state: LinkState) {
        self.0.send_modify(|links| links[number] = state);
    }

    pub(crate) fn heal(&self) {
        self.0.send_modify(|links| links.fill(LinkState::Good));
    }

    async fn listen(self, listener: TcpListener, to: usize, port: u16) {
        loop {
            let Ok((caller, from)) = listener.accept().await else { continue };
            tokio::spawn(self.clone().proxy_connection(caller, number_of(from), to, port));
        }
    }

    async fn proxy_connection(self, caller: TcpStream, from: usize, to: usize, port: u16) {
        let _ = caller.set_nodelay(true);
        self.wait_for_link(from, to).await;
        let Ok(callee) = connect(port).await else { return };
        let _ = callee.set_nodelay(true);
        let ((from_caller, to_caller), (from_callee, to_callee)) =
            (caller.into_split(), callee.into_split());
        let forward = self.clone().pump(from_caller, to_callee, from, to);
        let back = self.clone().pump(from_callee, to_caller, from, to);
        // A half-close is forwarded, and the other direction ends on its own.
        tokio::join!(forward, back);
    }

    async fn pump(self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf, a: usize, b: usize) {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let read = from.read(&mut piece).await.unwrap_or(0);
            self.wait_for_link(a, b).await;
            if read == 0 || to.write_all(&piece[..read]).await.is_err() {
                let _ = to.shutdown().await;
                return;
            }
        }
    }

    /// Waits until traffic can pass between two processes, including any added latency.
    async fn wait_for_link(&self, caller: usize, called: usize) {
        let mut links = self.0.subscribe();
        let is_connected = |links: &Vec<LinkState>| {
            links[caller] != LinkState::Cut
                && !matches!(links[called], LinkState::Cut | LinkState::CutInwards)
        };
        // Cannot fail, because `self` holds the sender.
        let links = links.wait_for(is_connected).await;
        let is_slow = links.is_ok_and(|links| {
            links[caller] == LinkState::Slow || links[called] == LinkState::Slow
        });
        if is_slow {
            tokio::time::sleep(SLOW_LINK_DELAY).await;
        }
    }
}

/// Connects from an address on which nothing listens, so that the source port cannot collide with a server that is
/// about to start.
async fn connect(port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((PROXY_SOURCE, 0).into())?;
    socket.connect((Ipv4Addr::LOCALHOST, port).into()).await
}

/// The process number for a source address; 0 for clients.
fn number_of(from: SocketAddr) -> usize {
    match from.ip() {
        IpAddr::V4(ip) if ip.octets()[..3] == [127, 0, 1] => usize::from(ip.octets()[3]),
        _ => 0,
    }
}
