//! Global and per-address connection limits.

use std::fs;
use std::net::Ipv4Addr;
use std::sync::Arc;

use coffer_service::process::health::PLAIN_CONNECTIONS_MAX;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::raw::*;
use super::*;

/// The number of connections to open, if the file descriptor limit allows.
const CROWD: usize = 10_000;
/// Connections per batch. Connecting faster than the server accepts would only test the listen backlog.
const AT_ONCE: usize = 100;

/// The number of connections for which client and server, both in this process, have file descriptors to spare.
fn crowd() -> usize {
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let descriptors = descriptors.map_or(usize::MAX, |it| usize::try_from(it).unwrap());
    CROWD.min(descriptors.saturating_sub(200) / 2)
}

fn resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap() * 1024
}

/// Opens connections that send nothing. `from` gives each one's source address.
async fn silent(server: &Running, count: usize, from: fn(usize) -> Ipv4Addr) -> Vec<TcpStream> {
    let mut streams = Vec::with_capacity(count);
    while streams.len() < count {
        let wave = (streams.len()..count).take(AT_ONCE).map(|number| async move {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((from(number), 0).into()).unwrap();
            timeout(LONG, socket.connect(server.addr)).await.unwrap().unwrap()
        });
        let wave = join_all(wave).await;
        streams.extend(wave);
    }
    streams
}

/// The server keeps one address's quota of connections, closes the rest immediately and still serves other addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crowd_from_one_address_keeps_nobody_out() {
    let standard = ServerLimits::standard();
    let limits = ServerLimits { handshake_timeout: LONG * 2, ..standard };
    let (server, tls) = open_door(limits).await;
    let before = server.channel(Arc::clone(&tls));
    assert_eq!(check(before.clone()).await.unwrap(), SERVING);
    let crowd = crowd();
    assert!(crowd > 2 * limits.connections_per_address_max, "too few descriptors to test anything");
    let memory = resident_bytes();
    let mut streams = silent(&server, crowd, |_| Ipv4Addr::new(127, 0, 0, 2)).await;

    // Existing and new clients from another address are served.
    assert_eq!(check(before).await.unwrap(), SERVING);
    assert_eq!(check(server.channel(Arc::clone(&tls))).await.unwrap(), SERVING);
    let surplus = u64::try_from(crowd - limits.connections_per_address_max).unwrap();
    assert_eq!(server.stats.connections_refused.load(Ordering::Relaxed), surplus);
    let grown = resident_bytes().saturating_sub(memory);
    assert!(grown < 64 << 20, "{crowd} connections cost {grown} bytes");
    // Surplus connections are closed immediately; the admitted ones are still pending.
    let last = streams.last_mut().unwrap();
    let end = timeout(LONG, last.read(&mut [0])).await.unwrap();
    assert!(matches!(end, Ok(0) | Err(_)));
    assert_eq!(server.handshakes_failed(), 0);
}

/// A full server keeps serving existing clients, and admits new ones after idle handshakes time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crowd_from_everywhere_goes_away_again() {
    let limits = ServerLimits {
        connections_max: 1000,
        handshake_timeout: Duration::from_secs(5),
        ..ServerLimits::standard()
    };
    let (server, tls) = open_door(limits).await;
    let before = server.channel(Arc::clone(&tls));
    assert_eq!(check(before.clone()).await.unwrap(), SERVING);
    let from = |number| Ipv4Addr::new(127, 0, 1, u8::try_from(number % 200).unwrap() + 1);
    let mut streams = Vec::new();
    let shut_out = async {
        // Repeat, in case the first connections time out before the last are open.
        loop {
            streams.extend(silent(&server, limits.connections_max, from).await);
            if check(server.channel(Arc::clone(&tls))).await.is_err() {
                break;
            }
        }
    };
    timeout(LONG, shut_out).await.expect("the server is full");
    assert!(server.stats.connections_refused.load(Ordering::Relaxed) > 0);
    assert_eq!(check(before.clone()).await.unwrap(), SERVING);

    let let_in = async {
        while check(server.channel(Arc::clone(&tls))).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG, let_in).await.unwrap();
    assert_eq!(check(before).await.unwrap(), SERVING);
    drop(streams);
}

/// Fills one address's quota with established connections, then closes one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ready_connections_are_bounded_and_come_back() {
    let limits = ServerLimits { connections_per_address_max: 200, ..ServerLimits::standard() };
    let (server, tls) = open_door(limits).await;
    let memory = resident_bytes();
    let mut raw = Vec::new();
    for _ in 0..limits.connections_per_address_max {
        raw.push(Raw::open(&server, &tls).await);
    }
    let grown = resident_bytes().saturating_sub(memory);
    assert!(grown < 64 << 20, "{} connections cost {grown} bytes", raw.len());
    check_refused(server.channel(Arc::clone(&tls))).await;
    raw.pop();
    let let_in = async {
        while check(server.channel(Arc::clone(&tls))).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG, let_in).await.unwrap();
}

/// Idle connections fill the plaintext port, one more is rejected, and a probe succeeds once they reach the age limit.
#[tokio::test]
async fn the_plain_port_is_bounded() {
    let health = Health::new().await;
    health.set_serving().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let age = Duration::from_secs(1);
    let stop = CancellationToken::new();
    let serving = health.clone();
    tokio::spawn(async move { serving.serve_plain_with(listener, stop, age).await });
    let mut silent = Vec::new();
    for number in 0..PLAIN_CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        // Stall before any bytes, within an HTTP/1 header, or after the HTTP/2 preface.
        let said = [&b""[..], b"GET /metrics HTTP/1.1\r\nHost", PREFACE][number % 3];
        stream.write_all(said).await.unwrap();
        silent.push(stream);
    }
    let mut surplus = TcpStream::connect(addr).await.unwrap();
    let end = timeout(LONG, surplus.read(&mut [0])).await.unwrap();
    assert!(matches!(end, Ok(0) | Err(_)));
    for mut stream in silent {
        let mut rest = Vec::new();
        let _ = timeout(LONG, stream.read_to_end(&mut rest)).await.expect("it is closed");
    }
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    assert_eq!(check(endpoint.connect_lazy().into()).await.unwrap(), SERVING);
}
