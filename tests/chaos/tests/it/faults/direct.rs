//! Chunk routing: directly to reachable storage nodes, with fallback to the gateway at the start of a transfer or
//! during it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use coffer_chaos::{Cluster, noise, wait_for};
use rustix::process::Signal;
use serde_json::Value;

const MIB: usize = 1 << 20;
const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];

fn founded(cluster: &Cluster) -> Value {
    let text = std::fs::read(cluster.cluster_dir().join("cluster.json")).unwrap();
    serde_json::from_slice(&text).unwrap()
}

/// A process's metric, if it exports one with this name.
fn metric(cluster: &Cluster, process: &str, name: &str) -> Option<u64> {
    let founded = founded(cluster);
    let processes = founded["processes"].as_array().unwrap();
    let process = processes.iter().find(|it| it["name"] == process).unwrap();
    let mut stream = TcpStream::connect(process["health"].as_str().unwrap()).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    Some(line.trim().parse::<f64>().unwrap() as u64)
}

/// Chunk calls that the gateway received, including rejected ones.
fn gateway_calls(cluster: &Cluster) -> u64 {
    let of = |method: &str| {
        let name = format!(
            "grpc_server_started_total{{grpc_method=\"{method}\",grpc_service=\"coffer.v1.ChunkService\",grpc_type=\"unary\"}}"
        );
        metric(cluster, "gateway", &name).unwrap()
    };
    ["PutChunks", "GetChunks", "RenewReceipts"].into_iter().map(of).sum()
}

fn direct_client_bytes(cluster: &Cluster, what: &str) -> u64 {
    let name = format!("coffer_storage_{what}_bytes_total{{caller=\"client\"}}");
    NODES.iter().filter_map(|node| metric(cluster, node, &name)).sum()
}

/// Runs a command, and returns its route statistics.
fn ways(cluster: &Cluster, args: &[&str]) -> Value {
    let args = [&["--verbose", "--json"], args].concat();
    let output = cluster.run("alice", &args).unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{args:?}: {stderr}");
    let last = stderr.lines().rev().find(|line| line.contains("fallen_back")).unwrap();
    serde_json::from_str(last).unwrap()
}

fn calls(routes: &Value, which: &str) -> u64 {
    routes[which]["calls"].as_u64().unwrap()
}

/// Proves S68 of docs/semantics.md.
///
/// Checks the direct, automatic and gateway routes against the servers' metrics.
#[test]
fn chunks_follow_selected_route() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    wait_for("the nodes to be within reach", || {
        let status = cluster.status("alice")?;
        Ok((status["path"]["reached_nodes"] == 3).then_some(()))
    })
    .unwrap();
    // More than the in-flight window, so that later chunks are sent after the nodes have been probed.
    let content = noise(1, 40 * MIB + 77);
    let (file, downloaded) = (work.join("file"), work.join("back"));
    std::fs::write(&file, &content).unwrap();
    let (file, downloaded) = (file.to_str().unwrap(), downloaded.to_str().unwrap());

    // Direct only: the gateway receives no chunk call.
    let put = ways(&cluster, &["--path", "direct", "put", file, "/alice/direct"]);
    let get = ways(&cluster, &["--path", "direct", "get", "-f", "/alice/direct", downloaded]);
    assert_eq!(std::fs::read(downloaded).unwrap(), content);
    assert!(calls(&put, "direct") > 0 && calls(&get, "direct") > 0, "{put} {get}");
    assert_eq!((calls(&put, "gateway"), calls(&get, "gateway")), (0, 0));
    assert_eq!(gateway_calls(&cluster), 0);
    let (put, get) = (direct_client_bytes(&cluster, "put"), direct_client_bytes(&cluster, "get"));
    // The client sends the third replica only if that node keeps up.
    assert!(put >= 2 * content.len() as u64, "each chunk goes to two nodes at least: {put}");
    assert!(get >= content.len() as u64, "{get}");
    cluster.wait_until_healthy("alice").unwrap();

    // The automatic route waits only briefly for the nodes, so retry until it goes direct.
    wait_for("a get by the direct route", || {
        let ways = ways(&cluster, &["get", "-f", "/alice/direct", downloaded]);
        assert_eq!(std::fs::read(downloaded)?, content);
        Ok((calls(&ways, "direct") > 0).then_some(()))
    })
    .unwrap();

    // Only through the gateway.
    let before = direct_client_bytes(&cluster, "get");
    let got = ways(&cluster, &["--path", "gateway", "get", "-f", "/alice/direct", downloaded]);
    assert_eq!(std::fs::read(downloaded).unwrap(), content);
    assert_eq!((calls(&got, "direct"), direct_client_bytes(&cluster, "get")), (0, before));
    assert!(calls(&got, "gateway") > 0 && gateway_calls(&cluster) > 0);
}

/// Proves S68 of docs/semantics.md.
///
/// The nodes restart without their client port during a put, which continues through the gateway.
#[test]
fn put_falls_back_to_gateway_midway() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let downloaded = work.join("back");
    let downloaded = downloaded.to_str().unwrap();

    // The test controls standard input, so the put stays in flight as long as needed.
    let args = ["--verbose", "--json", "put", "-", "/alice/cut"];
    let mut put = cluster.spawn_with_stdin("alice", &args).unwrap();
    let mut input = put.stdin.take().unwrap();
    let mut content = Vec::new();
    let mut feed = |content: &mut Vec<u8>, blocks: u64| {
        for _ in 0..blocks {
            let block = noise(content.len() as u64, MIB + 3);
            input.write_all(&block).unwrap();
            content.extend_from_slice(&block);
        }
    };
    wait_for("chunks to come straight to the nodes", || {
        feed(&mut content, 1);
        Ok((direct_client_bytes(&cluster, "put") > 0).then_some(()))
    })
    .unwrap();
    for node in NODES {
        disable_client_port(&cluster, node);
    }
    wait_for("the nodes to be there again", || {
        let status = cluster.status("alice")?;
        let nodes = status["nodes"].as_array().unwrap();
        let has_no_client_port =
            |node: &Value| node["reachable"] == true && node["client_address"] == "";
        Ok(nodes.iter().all(has_no_client_port).then_some(()))
    })
    .unwrap();
    let before = gateway_calls(&cluster);
    feed(&mut content, 12);
    drop(input);
    let output = put.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");
    let last = stderr.lines().rev().find(|line| line.contains("fallen_back")).unwrap();
    let put_routes: Value = serde_json::from_str(last).unwrap();
    assert!(calls(&put_routes, "direct") > 0 && calls(&put_routes, "gateway") > 0, "{stderr}");
    assert!(gateway_calls(&cluster) > before);

    // A new client finds no direct route, and reads the same bytes.
    let got = ways(&cluster, &["get", "-f", "/alice/cut", downloaded]);
    assert_eq!(calls(&got, "direct"), 0, "{got}");
    assert_eq!(std::fs::read(downloaded).unwrap(), content);
    let status = cluster.status("alice").unwrap();
    assert_eq!(status["path"]["taken"], "gateway");
}

/// Restarts a node without its `[clients]` section.
fn disable_client_port(cluster: &Cluster, node: &str) {
    let path = cluster.cluster_dir().join(node).join("config.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    let (head, rest) = text.split_once("[clients]").unwrap();
    let (_, tail) = rest.split_once("\n[tls]").unwrap();
    std::fs::write(&path, format!("{head}[tls]{tail}")).unwrap();
    cluster.stop_process(node).unwrap();
    cluster.start_process(node, coffer_chaos::Build::This).unwrap();
}

/// Proves S68 of docs/semantics.md.
///
/// A download completes although one of the three nodes is stopped during it.
#[test]
fn unresponsive_node_causes_no_error() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let content = noise(3, 40 * MIB);
    let file = work.join("file");
    std::fs::write(&file, &content).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/file"]).unwrap();
    cluster.wait_until_healthy("alice").unwrap();

    // `cat` blocks until its output is read, so the download is still in flight.
    let mut command = cluster.command("alice", &["cat", "/alice/file"]).unwrap();
    let mut cat = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(cat.stdout.take().unwrap());
    let first = output.fill_buf().unwrap().len();
    assert!(first > 0);
    cluster.signal("storage-1", Signal::STOP).unwrap();
    let mut read = Vec::new();
    output.read_to_end(&mut read).unwrap();
    cluster.signal("storage-1", Signal::CONT).unwrap();
    assert!(cat.wait().unwrap().success());
    assert!(read == content, "other bytes");
}

/// Proves S54 of docs/semantics.md.
///
/// After a logout, the nodes reject a running put within seconds, although its tickets are still valid.
#[test]
fn nodes_reject_closed_session() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let mut put = cluster
        .spawn_with_stdin("alice", &["--path", "direct", "put", "-", "/alice/late"])
        .unwrap();
    let mut input = put.stdin.take().unwrap();
    input.write_all(&noise(4, 8 * MIB)).unwrap();
    wait_for("chunks to come straight to the nodes", || {
        Ok((direct_client_bytes(&cluster, "put") > 0).then_some(()))
    })
    .unwrap();
    cluster.coffer("alice", &["logout"]).unwrap();
    let mut sent = 0;
    wait_for("a node to refuse the closed session", || {
        // A broken pipe means that the put has already failed.
        let block = noise(100 + sent, MIB);
        sent += 1;
        let _ = input.write_all(&block);
        let name = "coffer_refused_total{reason=\"SESSION_CLOSED\"}";
        let rejections: u64 = NODES.iter().filter_map(|node| metric(&cluster, node, name)).sum();
        Ok((rejections > 0).then_some(()))
    })
    .unwrap();
    drop(input);
    let output = put.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(8), "{}", String::from_utf8_lossy(&output.stderr));
    wait_for("the audit logs to be written", || {
        let denied = NODES.iter().any(|node| {
            let log = cluster.cluster_dir().join(node).join("audit.jsonl");
            let text = std::fs::read_to_string(log).unwrap();
            text.lines().any(|line| line.contains("SESSION_CLOSED") && line.contains("\"denied\""))
        });
        Ok(denied.then_some(()))
    })
    .unwrap();
}
