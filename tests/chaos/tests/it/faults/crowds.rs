//! Connection floods: users are still served, and memory stays bounded.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use coffer_chaos::Cluster;
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// More connections than `connections_per_address_max` allows from one IP address.
const FLOOD_CONNECTIONS: usize = 1100;
/// Connections per batch. Connecting faster than the process accepts would only test the kernel's backlog.
const CONNECT_BATCH: usize = 50;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens idle connections from one source address.
async fn open_idle_connections(to: SocketAddr, from: Ipv4Addr) -> Vec<TcpStream> {
    let mut streams = Vec::with_capacity(FLOOD_CONNECTIONS);
    while streams.len() < FLOOD_CONNECTIONS {
        let mut batch = Vec::new();
        for _ in 0..CONNECT_BATCH {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((from, 0).into()).unwrap();
            batch.push(tokio::spawn(timeout(CONNECT_TIMEOUT, socket.connect(to))));
        }
        for connecting in batch {
            streams.push(connecting.await.unwrap().unwrap().unwrap());
        }
    }
    streams
}

/// One address holds its maximum of idle connections at every server, while a user registers, puts and gets.
#[test]
fn connection_flood_does_not_block_users() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    let file = work.join("file");
    fs::write(&file, vec![7; 3 << 20]).unwrap();
    let status: Value =
        serde_json::from_str(&cluster.coffer("alice", &["status", "--json"]).unwrap()).unwrap();
    let of = |what: &str| {
        let all = status[what].as_array().unwrap();
        all.iter().map(|it| it["address"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let addresses = [vec![cluster.address.clone()], of("members"), of("nodes")].concat();
    let names = cluster.processes().unwrap();
    let before: Vec<u64> = names.iter().map(|name| cluster.peak_memory(name).unwrap()).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut floods = Vec::new();
    for address in &addresses {
        let from = Ipv4Addr::new(127, 0, 0, 2);
        floods.push(runtime.block_on(open_idle_connections(address.parse().unwrap(), from)));
    }
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/file"]).unwrap();
    let copy = work.join("copy");
    cluster.coffer("alice", &["get", "/alice/file", copy.to_str().unwrap()]).unwrap();
    assert!(fs::read(&copy).unwrap() == fs::read(&file).unwrap());
    for (name, before) in names.iter().zip(before) {
        let grown = cluster.peak_memory(name).unwrap() - before;
        // The bound includes the memory for the user's own calls.
        assert!(grown < 256 << 20, "{name} has grown by {grown} bytes");
    }
    drop(floods);
    cluster.coffer("alice", &["ls", "/alice"]).unwrap();
}
