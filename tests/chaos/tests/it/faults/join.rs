//! Automatic replacement of lost volumes under load, by the signed join policy.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use coffer_chaos::{Cluster, coffer_binary, wait_for};
use coffer_client::Session;
use coffer_metadata_core::state::CORE_VERSION_REPLACEMENT;
use coffer_service::tls::ca::BuiltinCa;
use coffer_service::tls::process_id::ProcessId;
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::faults::moving::{
    Worker, WorkerReport, content_of, get, is_proven, path, run_as_operator,
};

/// How long a server must be unreachable before it is replaced.
const REPLACE_AFTER: &str = "5s";

/// A cluster with a join policy, whose processes restart automatically.
fn with_policy() -> Cluster {
    let cluster = Cluster::start_with_env(1, &[("COFFER_STORAGE__REPORT_EVERY", "500ms")]).unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    run_as_operator(&cluster, &["join", "policy", "--silent", REPLACE_AFTER]);
    cluster
}

/// A volume that was moved away to simulate its loss, and its server ID.
struct LostVolume {
    folder: PathBuf,
    id: String,
}

/// Stops a process, moves its volume away and kills it.
fn lose_volume(cluster: &Cluster, name: &str) -> LostVolume {
    let id = id_of(cluster, name);
    let (server_dir, folder) =
        (cluster.cluster_dir().join(name), cluster.work_dir().unwrap().join(name));
    fs::create_dir_all(folder.join("tls")).unwrap();
    for file in fs::read_dir(server_dir.join("tls")).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), folder.join("tls").join(file.file_name())).unwrap();
    }
    cluster.signal(name, Signal::STOP).unwrap();
    fs::rename(server_dir.join("data"), folder.join("data")).unwrap();
    fs::copy(server_dir.join("config.toml"), folder.join("config.toml")).unwrap();
    cluster.kill(name).unwrap();
    LostVolume { folder, id }
}

fn id_of(cluster: &Cluster, name: &str) -> String {
    let cluster_json = fs::read(cluster.cluster_dir().join("cluster.json")).unwrap();
    let cluster_json: Value = serde_json::from_slice(&cluster_json).unwrap();
    let processes = cluster_json["processes"].as_array().unwrap();
    let process = processes.iter().find(|process| process["name"] == name).unwrap();
    process["id"].as_str().unwrap().to_owned()
}

/// A server outside the control of `coffer dev`, killed on drop.
struct UnmanagedServer(Child);

impl UnmanagedServer {
    /// Starts a server from a copy of another's directory, on different ports and with a join token.
    fn start(cluster: &Cluster, role: &str, folder: &Path, token: &Path) -> Self {
        let name = folder.file_name().unwrap().to_str().unwrap();
        let text = fs::read_to_string(folder.join("config.toml")).unwrap();
        let server_dir = cluster.cluster_dir().join(name);
        // Make the relative paths absolute.
        let text = text.replace("\"../", &format!("\"{}/", cluster.cluster_dir().display()));
        let text = text.replace(server_dir.to_str().unwrap(), folder.to_str().unwrap());
        // Drop `[clients]`, whose port the running server uses.
        let text = match text.split_once("[clients]") {
            Some((head, rest)) => format!("{head}[tls]{}", rest.split_once("[tls]").unwrap().1),
            None => text,
        };
        let token = format!("join_token_file = {:?}\n", token.to_str().unwrap());
        let kept = text.lines().filter(|line| {
            !["join_token_file", "listen", "health_listen"].iter().any(|key| line.starts_with(key))
        });
        let lines: Vec<&str> =
            [token.trim(), "listen = \"127.0.0.1:0\""].into_iter().chain(kept).collect();
        fs::write(folder.join("stray.toml"), lines.join("\n")).unwrap();
        let log = fs::File::create(folder.join("log")).unwrap();
        let child = Command::new(coffer_binary().unwrap())
            .args([role, "--config"])
            .arg(folder.join("stray.toml"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Self(child.unwrap())
    }
}

impl Drop for UnmanagedServer {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The members' audit events that reject process `id` for this reason.
fn rejections(cluster: &Cluster, reason: &str, id: &str) -> Vec<Value> {
    let members = (1..=3).map(|number| format!("metadata-{number}"));
    let logs = members.map(|name| cluster.cluster_dir().join(name).join("audit.jsonl"));
    let text: String = logs.filter_map(|log| fs::read_to_string(log).ok()).collect();
    // The last line may be half written.
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    events
        .filter(|event| {
            event["reason"] == reason
                && event["process"].as_str().is_some_and(|process| process.contains(id))
        })
        .collect()
}

/// The policy's join token, and an invalid one.
fn tokens(cluster: &Cluster) -> (PathBuf, PathBuf) {
    let wrong_token = cluster.work_dir().unwrap().join("other-token");
    let token = coffer_join::token::JoinToken::random().unwrap();
    fs::write(&wrong_token, &*token.to_text()).unwrap();
    (cluster.cluster_dir().join("secret/join-token"), wrong_token)
}

/// Prepares a new volume, a certificate and a copy of the configuration of the server `template`.
fn prepare_new_server(cluster: &Cluster, role: &str, template: &str) -> (PathBuf, String) {
    let folder = cluster.work_dir().unwrap().join("newcomer").join(template);
    fs::create_dir_all(&folder).unwrap();
    let data = folder.join("data");
    let volume =
        cluster.coffer("operator", &["volume", "--role", role, data.to_str().unwrap(), "--json"]);
    let volume: Value = serde_json::from_str(&volume.unwrap()).unwrap();
    let id = volume["id"].as_str().unwrap().to_owned();
    let peer: ProcessId = coffer_service::tls::identity::ProcessIdentity::recorded(&data).unwrap();
    let authority = BuiltinCa::load_or_create(&cluster.cluster_dir().join("secret")).unwrap();
    authority.issue_into(&folder.join("tls"), &[template], &peer).unwrap();
    let config = cluster.cluster_dir().join(template).join("config.toml");
    fs::copy(config, folder.join("config.toml")).unwrap();
    (folder, id)
}

struct Fixture {
    cluster: Cluster,
    runtime: Runtime,
    watcher: Session,
    worker: Worker,
}

impl Fixture {
    fn new() -> Self {
        let cluster = with_policy();
        // Replacement needs this core version, which is activated only while all members are up.
        wait_for("the version of the state machine that has replacements", || {
            let version = cluster.status("alice")?["core_version"].as_u64();
            Ok((version >= Some(u64::from(CORE_VERSION_REPLACEMENT))).then_some(()))
        })
        .unwrap();
        let runtime = Runtime::new().unwrap();
        let session = runtime.block_on(cluster.log_in("alice", "worker")).unwrap();
        let watcher = runtime.block_on(cluster.log_in("alice", "watcher")).unwrap();
        let worker = runtime.block_on(async { Worker::start(session) });
        let file = cluster.work_dir().unwrap().join("file");
        fs::write(&file, content_of(99)).unwrap();
        cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/before"]).unwrap();
        Self { cluster, runtime, watcher, worker }
    }

    fn status(&self) -> coffer_proto::v1::GetStatusResponse {
        self.runtime.block_on(self.watcher.status()).unwrap()
    }

    /// Stops the workload, and checks that nothing failed and all data reads back.
    fn check(self) {
        let Self { cluster, runtime, worker, .. } = self;
        let WorkerReport { failures, content } = runtime.block_on(worker.stop());
        assert_eq!(failures, Vec::<String>::new());
        let session = runtime.block_on(cluster.log_in("alice", "reader")).unwrap();
        for (file, expected) in &content {
            let found = runtime.block_on(session.read_range(&path(*file), None, 0, u64::MAX));
            assert_eq!(&found.unwrap(), expected, "file {file}");
        }
        assert_eq!(get(&cluster, "/alice/before"), content_of(99));
    }
}

/// Proves S40 of docs/semantics.md.
/// Proves S42 of docs/semantics.md.
/// Proves S43 of docs/semantics.md.
///
/// A storage node that restarts on an empty volume takes over its predecessor's partitions without an administrator.
/// The old volume, and a server with a wrong token, are rejected.
#[test]
fn lost_node_is_replaced_under_load() {
    let fixture = Fixture::new();
    let cluster = &fixture.cluster;
    let (token, wrong_token) = tokens(cluster);

    // A server with a wrong token is never admitted.
    let (folder, id) = prepare_new_server(cluster, "storage", "storage-2");
    let unauthorised = UnmanagedServer::start(cluster, "storage", &folder, &wrong_token);
    wait_for("the stranger to be refused", || {
        Ok((!rejections(cluster, "WRONG_TOKEN", &id).is_empty()).then_some(()))
    })
    .unwrap();

    let old = lose_volume(cluster, "storage-2");
    wait_for("the new volume to have proven the share of the old one", || {
        let status = fixture.status();
        let is_new = status.nodes.iter().all(|node| node.id != old.id);
        Ok((is_new && is_proven(&status)).then_some(()))
    })
    .unwrap();
    let status = fixture.status();
    assert_eq!(status.nodes.len(), 3);
    let new = id_of(cluster, "storage-2");
    let node = status.nodes.iter().find(|node| node.id == new).unwrap();
    assert!(node.in_layout && node.chunks > 0, "{node:#?}");
    assert!(status.nodes.iter().all(|node| node.id != id), "the stranger got in");
    drop(unauthorised);
    let log = fs::read_to_string(cluster.cluster_dir().join("storage-2/log")).unwrap();
    assert!(log.contains("this process has the place of a lost volume"), "{log}");

    let _old = UnmanagedServer::start(cluster, "storage", &old.folder, &token);
    wait_for("the old volume to be refused", || {
        Ok((!rejections(cluster, "NOT_IN_DESCRIPTOR", &old.id).is_empty()).then_some(()))
    })
    .unwrap();
    assert!(fixture.status().nodes.iter().all(|node| node.id != old.id));
    fixture.check();
}

/// Proves S41 of docs/semantics.md.
///
/// A leader that loses its volume is replaced, and the old volume is rejected. Stopping another member shows that the
/// new one is part of the quorum.
#[test]
fn lost_leader_is_replaced_under_load() {
    let fixture = Fixture::new();
    let cluster = &fixture.cluster;
    let (token, _) = tokens(cluster);
    let lost = cluster.leader("alice").unwrap();
    let old = lose_volume(cluster, &lost);
    wait_for("the new member to become a voter", || {
        let Ok(status) = fixture.runtime.block_on(fixture.watcher.status()) else {
            return Ok(None);
        };
        let members = &status.members;
        let all_voters = members.iter().all(|it| it.reachable && it.voter && it.id != old.id);
        Ok((members.len() == 3 && all_voters).then_some(()))
    })
    .unwrap();

    let mut old_member = UnmanagedServer::start(cluster, "metadata", &old.folder, &token);
    let ended = wait_for("the old member to end", || Ok(old_member.0.try_wait()?)).unwrap();
    assert!(!ended.success());

    let processes = cluster.processes().unwrap();
    let other = processes.iter().find(|name| name.starts_with("metadata") && **name != lost);
    let other = other.unwrap();
    cluster.signal(other, Signal::STOP).unwrap();
    let file = cluster.work_dir().unwrap().join("file");
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/after"]).unwrap();
    cluster.signal(other, Signal::CONT).unwrap();
    assert_eq!(get(cluster, "/alice/after"), content_of(99));
    fixture.check();
}
