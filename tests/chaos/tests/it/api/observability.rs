//! Observability: metrics on every process, and an audit event for every call.

use std::io::{Read, Write};
use std::net::TcpStream;

use coffer_chaos::{Cluster, wait_for};
use coffer_proto::v1 as pb;
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use serde_json::Value;

use crate::api::encrypted::{channel, with_proof};

pub(crate) fn scrape(address: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let request = "GET /metrics HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response
}

/// The value of a metric, by its name and labels as they are printed.
pub(crate) fn metric(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

fn events(cluster: &Cluster, process: &str) -> Vec<Value> {
    let path = cluster.cluster_dir().join(process).join("audit.jsonl");
    let text = std::fs::read_to_string(path).unwrap();
    // The last line may be partly written.
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[test]
fn every_call_is_counted_and_audited() {
    let cluster = Cluster::start().unwrap();
    let work = cluster.work_dir().unwrap();
    let cluster_json: Value =
        serde_json::from_slice(&std::fs::read(cluster.cluster_dir().join("cluster.json")).unwrap())
            .unwrap();
    let health = |name: &str| {
        let processes = cluster_json["processes"].as_array().unwrap();
        let process = processes.iter().find(|process| process["name"] == name).unwrap();
        process["health"].as_str().unwrap().to_owned()
    };
    // Rejection counters are exported before the first rejection.
    let before = scrape(&health("gateway"));
    let rejections = "coffer_refused_total{reason=\"SESSION_PROOF_INVALID\"}";
    assert_eq!(metric(&before, rejections), Some(0.0));

    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let file = work.join("file");
    std::fs::write(&file, vec![5u8; 3 << 20]).unwrap();
    let by_gateway = ["--path", "gateway"];
    let put = [&by_gateway[..], &["put", file.to_str().unwrap(), "/alice/secret-name-1f"]].concat();
    cluster.coffer("alice", &put).unwrap();
    let cat = [&by_gateway[..], &["cat", "/alice/secret-name-1f"]].concat();
    cluster.coffer("alice", &cat).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut client = DirectoryServiceClient::new(channel(&cluster, &cluster.address));
        let request = with_proof(pb::ReadRequest::default(), b"forged");
        client.read(request).await.unwrap_err();
    });

    let after = scrape(&health("gateway"));
    assert_eq!(metric(&after, rejections), Some(1.0));
    let puts = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"PutChunks\",grpc_service=\"coffer.v1.ChunkService\",grpc_type=\"unary\"}";
    assert!(metric(&after, puts) > Some(0.0), "{after}");
    wait_for("every node to count its chunks", || {
        let counted = ["storage-1", "storage-2", "storage-3"]
            .iter()
            .all(|node| metric(&scrape(&health(node)), "coffer_storage_chunks") == Some(3.0));
        Ok(counted.then_some(()))
    })
    .unwrap();

    // Audit events record the caller, address, object, decision and reason.
    let events_of_method = |process: &str, method: &str| -> Vec<Value> {
        let all = events(&cluster, process).into_iter();
        all.filter(|event| event["method"] == method).collect()
    };
    // Search all nodes, because a slow node may have got its replicas through repair instead of `PutChunks`.
    let stored = || -> Vec<Value> {
        let nodes = ["storage-1", "storage-2", "storage-3"].iter();
        nodes.flat_map(|node| events_of_method(node, "/coffer.v1.ChunkService/PutChunks")).collect()
    };
    wait_for("the audit logs to be written", || {
        let denied = events_of_method("gateway", "/coffer.v1.DirectoryService/Read");
        let denied = denied.iter().any(|event| event["decision"] == "denied");
        Ok((denied && !stored().is_empty()).then_some(()))
    })
    .unwrap();
    let reads = events_of_method("gateway", "/coffer.v1.DirectoryService/Read");
    let denied: Vec<&Value> = reads.iter().filter(|event| event["decision"] == "denied").collect();
    assert_eq!(denied.len(), 1);
    assert!(reads.len() > 1);
    assert_eq!(denied[0]["reason"], "SESSION_PROOF_INVALID");
    // Users sometimes type a password as their name, so the gateway does not log login names.
    let logins = events_of_method("gateway", "/coffer.v1.LoginService/StartLogin");
    assert!(logins.iter().all(|event| event["object"].is_null()) && !logins.is_empty());
    assert!(denied[0]["from"].as_str().unwrap().starts_with("127.0.0.1:"));
    let stored = stored();
    let stored = stored.iter().find(|event| event["decision"] == "allowed").unwrap();
    assert_eq!(stored["principal"].as_str().unwrap().len(), 32, "{stored}");
    assert_eq!(stored["session"].as_str().unwrap().len(), 64, "{stored}");
    assert!(stored["process"].as_str().unwrap().contains("gateway"), "{stored}");
    for process in cluster.processes().unwrap() {
        let path = cluster.cluster_dir().join(&process).join("audit.jsonl");
        let text = std::fs::read_to_string(path).unwrap_or_default();
        assert!(!text.contains("secret-name-1f"), "{process}");
    }
}
