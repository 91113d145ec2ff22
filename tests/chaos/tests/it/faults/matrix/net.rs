//! The network between the processes: in front of each of them a proxy that knows who calls, and passes it on, holds
//! it up, or cuts it off.
//!
//! The processes connect as 127.0.1.n, to 127.0.2.1 instead of 127.0.0.1 (`faults.c`), at the same port. Clients
//! connect to 127.0.2.1 by themselves, and are number 0. A cut loses nothing that TCP would not send again: what is
//! under way waits until the cut is over or somebody gives up.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

/// Where the proxies listen, and where those are who cannot be told from others.
pub(crate) const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 2, 1);
/// Where they connect from.
const OURS: Ipv4Addr = Ipv4Addr::new(127, 0, 2, 2);
const PIECE_BYTES: usize = 64 << 10;
/// How late a slow network delivers.
const LATE: Duration = Duration::from_millis(60);

/// What the network does to one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Line {
    Good,
    Slow,
    /// Nobody hears it, and it hears nobody.
    Cut,
    /// It reaches others, and nobody reaches it.
    CutInwards,
}

/// The lines of all processes, by their numbers.
#[derive(Clone)]
pub(crate) struct Net(Arc<watch::Sender<Vec<Line>>>);

impl Net {
    /// Proxies for processes at these ports of 127.0.0.1; the first one is number 1.
    pub(crate) async fn start(ports: &[u16]) -> std::io::Result<Self> {
        let net = Self(Arc::new(watch::Sender::new(vec![Line::Good; ports.len() + 1])));
        for (number, port) in ports.iter().enumerate() {
            let listener = TcpListener::bind((PROXY, *port)).await?;
            tokio::spawn(net.clone().listen(listener, number + 1, *port));
        }
        Ok(net)
    }

    pub(crate) fn set(&self, number: usize, line: Line) {
        self.0.send_modify(|lines| lines[number] = line);
    }

    pub(crate) fn mend(&self) {
        self.0.send_modify(|lines| lines.fill(Line::Good));
    }

    async fn listen(self, listener: TcpListener, to: usize, port: u16) {
        loop {
            let Ok((caller, from)) = listener.accept().await else { continue };
            tokio::spawn(self.clone().pass(caller, number_of(from), to, port));
        }
    }

    /// Passes one connection on until either side ends it.
    async fn pass(self, caller: TcpStream, from: usize, to: usize, port: u16) {
        let _ = caller.set_nodelay(true);
        self.open(from, to).await;
        let Ok(callee) = connect(port).await else { return };
        let _ = callee.set_nodelay(true);
        let ((from_caller, to_caller), (from_callee, to_callee)) =
            (caller.into_split(), callee.into_split());
        let there = self.clone().pump(from_caller, to_callee, from, to);
        let back = self.clone().pump(from_callee, to_caller, from, to);
        // An end is passed on like anything else; the other direction ends by itself.
        tokio::join!(there, back);
    }

    async fn pump(self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf, a: usize, b: usize) {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let read = from.read(&mut piece).await.unwrap_or(0);
            self.open(a, b).await;
            if read == 0 || to.write_all(&piece[..read]).await.is_err() {
                let _ = to.shutdown().await;
                return;
            }
        }
    }

    /// Waits until something gets through between a caller and who is called.
    async fn open(&self, caller: usize, called: usize) {
        let mut lines = self.0.subscribe();
        let is_through = |lines: &Vec<Line>| {
            lines[caller] != Line::Cut && !matches!(lines[called], Line::Cut | Line::CutInwards)
        };
        // The sender is held by this very value.
        let lines = lines.wait_for(is_through).await;
        let is_slow =
            lines.is_ok_and(|lines| lines[caller] == Line::Slow || lines[called] == Line::Slow);
        if is_slow {
            tokio::time::sleep(LATE).await;
        }
    }
}

/// Connects from an address at which nobody listens, or the connection could take the port of a process that is
/// about to start.
async fn connect(port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((OURS, 0).into())?;
    socket.connect((Ipv4Addr::LOCALHOST, port).into()).await
}

/// Who connects from there.
fn number_of(from: SocketAddr) -> usize {
    match from.ip() {
        IpAddr::V4(ip) if ip.octets()[..3] == [127, 0, 1] => usize::from(ip.octets()[3]),
        _ => 0,
    }
}
