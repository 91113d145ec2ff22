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
const CONNECTIONS: usize = 10_000;
/// Connections per batch. Connecting faster than the server accepts would only test the listen backlog.
const BATCH_SIZE: usize = 100;

/// `CONNECTIONS`, capped so that client and server, both in this process, have enough file descriptors.
fn connection_count() -> usize {
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let descriptors = descriptors.map_or(usize::MAX, |it| usize::try_from(it).unwrap());
    CONNECTIONS.min(descriptors.saturating_sub(200) / 2)
}

fn resident_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap() * 1024
}

/// Opens connections that send nothing. `from` gives each one's source address.
async fn open_idle(
    server: &TestServer,
    count: usize,
    from: fn(usize) -> Ipv4Addr,
) -> Vec<TcpStream> {
    let mut streams = Vec::with_capacity(count);
    while streams.len() < count {
        let batch = (streams.len()..count).take(BATCH_SIZE).map(|number| async move {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((from(number), 0).into()).unwrap();
            timeout(LONG, socket.connect(server.addr)).await.unwrap().unwrap()
        });
        let batch = join_all(batch).await;
        streams.extend(batch);
    }
    streams
}

/// The server keeps one address's quota of connections, closes the rest immediately and still serves other addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_address_cannot_exhaust_connections() {
    let standard = ServerLimits::standard();
    let limits = ServerLimits { handshake_timeout: LONG * 2, ..standard };
    let (server, tls) = start_open_server(limits).await;
    let existing_channel = server.channel(Arc::clone(&tls));
    assert_eq!(check(existing_channel.clone()).await.unwrap(), SERVING);
    let total = connection_count();
    assert!(total > 2 * limits.connections_per_address_max, "too few descriptors to test anything");
    let memory_before = resident_bytes();
    let mut streams = open_idle(&server, total, |_| Ipv4Addr::new(127, 0, 0, 2)).await;

    // Existing and new clients from another address are served.
    assert_eq!(check(existing_channel).await.unwrap(), SERVING);
    assert_eq!(check(server.channel(Arc::clone(&tls))).await.unwrap(), SERVING);
    let surplus = u64::try_from(total - limits.connections_per_address_max).unwrap();
    assert_eq!(server.stats.connections_refused.load(Ordering::Relaxed), surplus);
    let memory_growth = resident_bytes().saturating_sub(memory_before);
    assert!(memory_growth < 64 << 20, "{total} connections cost {memory_growth} bytes");
    // Surplus connections are closed immediately; the admitted ones are still pending.
    let last = streams.last_mut().unwrap();
    let end = timeout(LONG, last.read(&mut [0])).await.unwrap();
    assert!(matches!(end, Ok(0) | Err(_)));
    assert_eq!(server.handshakes_failed(), 0);
}

/// A full server keeps serving existing clients, and admits new ones after idle handshakes time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_server_recovers_after_handshake_timeout() {
    let limits = ServerLimits {
        connections_max: 1000,
        handshake_timeout: Duration::from_secs(5),
        ..ServerLimits::standard()
    };
    let (server, tls) = start_open_server(limits).await;
    let existing_channel = server.channel(Arc::clone(&tls));
    assert_eq!(check(existing_channel.clone()).await.unwrap(), SERVING);
    let from = |number| Ipv4Addr::new(127, 0, 1, u8::try_from(number % 200).unwrap() + 1);
    let mut streams = Vec::new();
    let until_full = async {
        // Repeat, in case the first connections time out before the last are open.
        loop {
            streams.extend(open_idle(&server, limits.connections_max, from).await);
            if check(server.channel(Arc::clone(&tls))).await.is_err() {
                break;
            }
        }
    };
    timeout(LONG, until_full).await.expect("the server is full");
    assert!(server.stats.connections_refused.load(Ordering::Relaxed) > 0);
    assert_eq!(check(existing_channel.clone()).await.unwrap(), SERVING);

    let until_admitted = async {
        while check(server.channel(Arc::clone(&tls))).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG, until_admitted).await.unwrap();
    assert_eq!(check(existing_channel).await.unwrap(), SERVING);
    drop(streams);
}

/// Fills one address's quota with established connections, then closes one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn established_connections_are_limited_and_released() {
    let limits = ServerLimits { connections_per_address_max: 200, ..ServerLimits::standard() };
    let (server, tls) = start_open_server(limits).await;
    let memory_before = resident_bytes();
    let mut raw = Vec::new();
    for _ in 0..limits.connections_per_address_max {
        raw.push(RawConnection::open(&server, &tls).await);
    }
    let memory_growth = resident_bytes().saturating_sub(memory_before);
    assert!(memory_growth < 64 << 20, "{} connections cost {memory_growth} bytes", raw.len());
    check_rejected(server.channel(Arc::clone(&tls))).await;
    raw.pop();
    let until_admitted = async {
        while check(server.channel(Arc::clone(&tls))).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG, until_admitted).await.unwrap();
}

/// Idle connections fill the plaintext port, one more is rejected, and a probe succeeds once they reach the age limit.
#[tokio::test]
async fn plaintext_port_limits_connections() {
    let health = Health::new().await;
    health.set_serving().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let age = Duration::from_secs(1);
    let stop = CancellationToken::new();
    let serving = health.clone();
    tokio::spawn(async move { serving.serve_plain_with(listener, stop, age).await });
    let mut idle = Vec::new();
    for number in 0..PLAIN_CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        // Stall before any bytes, within an HTTP/1 header, or after the HTTP/2 preface.
        let prefix = [&b""[..], b"GET /metrics HTTP/1.1\r\nHost", PREFACE][number % 3];
        stream.write_all(prefix).await.unwrap();
        idle.push(stream);
    }
    let mut surplus = TcpStream::connect(addr).await.unwrap();
    let end = timeout(LONG, surplus.read(&mut [0])).await.unwrap();
    assert!(matches!(end, Ok(0) | Err(_)));
    for mut stream in idle {
        let mut rest = Vec::new();
        let _ = timeout(LONG, stream.read_to_end(&mut rest)).await.expect("it is closed");
    }
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{addr}")).unwrap();
    assert_eq!(check(endpoint.connect_lazy().into()).await.unwrap(), SERVING);
}
