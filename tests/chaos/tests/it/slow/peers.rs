//! Peers: discovery, presence, and authorisation of peer-to-peer transfers.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_chaos::networks::Networks;
use coffer_chaos::{Cluster, WAIT_TIMEOUT, coffer_binary, noise, password, wait_for};
use coffer_model::session::PROOF_HEADER;
use coffer_proto::v1 as pb;
use coffer_proto::v1::chunk_service_client::ChunkServiceClient;
use coffer_proto::v1::chunk_service_server::{ChunkService, ChunkServiceServer};
use coffer_proto::v1::directory_service_client::DirectoryServiceClient;
use coffer_service::grpc::channel::{ChannelOptions, connect};
use coffer_service::grpc::server::{GrpcServer, ServerLimits};
use coffer_service::tls::peer_certificate::{PEER_SERVER_NAME, peer_certificate_into};
use coffer_service::tls::{
    ClientAuth, LiveTls, client_config_without_certificate, read_certificates,
};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};

use crate::api::encrypted::{channel, with_proof};

const MIB: usize = 1 << 20;
/// The time within which a peer's new address must be known (docs/peers.md).
const ADDRESS_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A child process, usually `coffer peer`, that is killed on drop.
struct Peer(Child);

impl Peer {
    fn start(mut command: Command) -> Self {
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let peer = Self(child);
        let online = lines.find(|line| line.as_ref().unwrap().contains("is online")).is_some();
        assert!(online, "it has ended");
        std::thread::spawn(move || lines.for_each(drop));
        peer
    }

    fn of(cluster: &Cluster, user: &str, args: &[&str]) -> Self {
        let args = [&["peer", "--listen", "127.0.0.1:0", "--no-announce"], args].concat();
        Self::start(cluster.command(user, &args).unwrap())
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a command with `--verbose --json`, and returns the bytes that it got from peers.
fn bytes_from_peers(mut command: Command) -> u64 {
    let output = command.stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");
    let last = stderr.lines().rev().find(|line| line.contains("fallen_back")).unwrap();
    serde_json::from_str::<Value>(last).unwrap()["peers"]["bytes"].as_u64().unwrap()
}

fn users(peers: &str) -> Vec<String> {
    let peers: Value = serde_json::from_str(peers).unwrap();
    let peers = peers["peers"].as_array().unwrap();
    peers.iter().map(|peer| peer["user"].as_str().unwrap().to_owned()).collect()
}

/// The polls of gateways, of a peer, and of nodes that hold purged chunks and have served a session log nothing. A share
/// that expires meanwhile is denied at the next read.
#[test]
fn idle_cluster_logs_no_ticks_and_expires_shares() {
    // Nodes notice purged chunks when they compare their store with the metadata.
    let cluster = Cluster::start_with_env(0, &[("COFFER_STORAGE__COMPARE_EVERY", "1s")]).unwrap();
    let run = |user, line: &str| cluster.coffer(user, &line.split(' ').collect::<Vec<_>>());
    for user in ["alice", "bob"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    let file = cluster.work_dir().unwrap().join("file");
    fs::write(&file, noise(1, 10_000)).unwrap();
    run("alice", &format!("put {} /alice/purged", file.display())).unwrap();
    run("alice", "rm /alice/purged").unwrap();
    let dir = cluster.cluster_dir();
    run("alice", &format!("cluster set retention 0s --dir {}", dir.display())).unwrap();
    let _peer = Peer::of(&cluster, "alice", &[]);
    let status = || cluster.status("alice").unwrap();
    wait_for("the purge", || Ok((status()["nodes"][0]["surplus_chunks"] == 1).then_some(())))
        .unwrap();
    run("alice", "mkdir /alice/shared").unwrap();
    run("alice", "share /alice/shared bob --until 12s").unwrap();
    run("bob", "ls /alice/shared").unwrap();

    let before = status()["revision"].as_u64().unwrap();
    std::thread::sleep(Duration::from_secs(25));
    let logged = status()["revision"].as_u64().unwrap() - before;
    assert!(logged <= 2, "{logged} entries were logged");
    assert!(run("bob", "ls /alice/shared").is_err());
}

/// A peer serves a file to an authorised reader, and stops a rate-limited download when access is revoked. A killed
/// peer soon leaves the list.
#[test]
fn peer_serves_only_authorised_readers() {
    let cluster = Cluster::start().unwrap();
    for user in ["alice", "bob", "carol"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    let alice = Peer::of(&cluster, "alice", &[]);
    let _hidden = Peer::of(&cluster, "carol", &["--hidden"]);
    let work = cluster.work_dir().unwrap();
    let (film, to) = (work.join("film"), work.join("got"));
    let content = noise(1, 64 * MIB);
    fs::write(&film, &content).unwrap();
    cluster.coffer("alice", &["mkdir", "/alice/d"]).unwrap();
    cluster.coffer("alice", &["put", film.to_str().unwrap(), "/alice/d/film"]).unwrap();
    fs::write(&film, &content[..2 * MIB]).unwrap();
    cluster.coffer("alice", &["put", film.to_str().unwrap(), "/alice/d/short"]).unwrap();
    assert_eq!(users(&cluster.coffer("bob", &["peers", "--json"]).unwrap()), [""; 0]);
    cluster.coffer("alice", &["share", "/alice/d", "bob"]).unwrap();
    cluster.coffer("carol", &["mkdir", "/carol/d"]).unwrap();
    cluster.coffer("carol", &["share", "/carol/d", "bob"]).unwrap();
    let shared = Instant::now();
    assert_eq!(users(&cluster.coffer("bob", &["peers", "--json"]).unwrap()), ["alice"]);

    let to = to.to_str().unwrap();
    wait_for("the file to come from alice's machine", || {
        let args = ["--verbose", "--json", "get", "--force", "/alice/d/short", to];
        Ok((bytes_from_peers(cluster.command("bob", &args)?) >= 2 * MIB as u64).then_some(()))
    })
    .unwrap();
    assert!(fs::read(to).unwrap() == content[..2 * MIB]);

    let args = ["get", "--bwlimit", "2M", "--force", "/alice/d/film", to];
    let mut get = cluster.command("bob", &args).unwrap().stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(get.stderr.take().unwrap()).lines().map(Result::unwrap);
    let progress = stderr.find(|line| line.starts_with("get: ")).unwrap();
    assert!(progress.contains("MiB from peers"), "{progress}");
    // A revocation does not void the tickets of a user who had access for less than 10 seconds (S54), so wait that
    // long.
    wait_for("the access to be old enough", || Ok((shared.elapsed().as_secs() > 11).then_some(())))
        .unwrap();
    cluster.coffer("alice", &["unshare", "/alice/d", "bob"]).unwrap();
    let status = wait_for("the transfer to end", || Ok(get.try_wait()?)).unwrap();
    assert!(!status.success(), "the download must fail after the revocation");

    cluster.coffer("alice", &["share", "/alice/d", "bob"]).unwrap();
    drop(alice);
    wait_for("a killed machine to be gone", || {
        Ok(users(&cluster.coffer("bob", &["peers", "--json"])?).is_empty().then_some(()))
    })
    .unwrap();

    let carols = || {
        let peers = cluster.coffer("carol", &["peers", "--json"]).unwrap();
        serde_json::from_str::<Value>(&peers).unwrap()["peers"].as_array().unwrap().clone()
    };
    let before = carols()[0]["id"].clone();
    cluster.coffer("carol", &["logout"]).unwrap();
    cluster.coffer("carol", &["login", "carol"]).unwrap();
    assert!(carols().iter().all(|peer| peer["id"] != before), "a closed session is listed");
}

/// A malicious peer that captures the last session proof, and serves nothing.
#[derive(Clone, Default)]
struct ProofCollector(Arc<Mutex<Option<Call>>>);

/// A session proof and its request.
type Call = (Vec<u8>, pb::GetChunksRequest);

#[tonic::async_trait]
impl ChunkService for ProofCollector {
    async fn put_chunks(
        &self,
        _: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        Err(Status::unimplemented("no"))
    }

    async fn get_chunks(
        &self,
        request: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        let proof = request.metadata().get_bin(PROOF_HEADER).unwrap().to_bytes().unwrap().to_vec();
        *self.0.lock() = Some((proof, request.into_inner()));
        Err(Status::permission_denied("no"))
    }

    async fn renew_receipts(
        &self,
        _: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        Err(Status::unimplemented("no"))
    }
}

/// A proof that a peer has captured is rejected by the gateway, and by another peer that has the file.
#[test]
fn peer_cannot_replay_session_proof() {
    let cluster = Cluster::start().unwrap();
    for user in ["alice", "bob", "carol"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    let film = cluster.work_dir().unwrap().join("film");
    fs::write(&film, noise(1, 4 * MIB)).unwrap();
    cluster.coffer("alice", &["put", film.to_str().unwrap(), "/alice/film"]).unwrap();
    for user in ["bob", "carol"] {
        cluster.coffer("alice", &["share", "/alice/film", user]).unwrap();
    }

    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let carol = cluster.log_in("carol", "collector").await.unwrap();
        let dir = cluster.work_dir().unwrap().join("certificate");
        let files = peer_certificate_into(&dir, &carol.certificate()).unwrap();
        let certificate = read_certificates(&files.certificate).unwrap().swap_remove(0).to_vec();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (collector, stop) = (ProofCollector::default(), CancellationToken::new());
        let tls = LiveTls::load(files, ClientAuth::None).unwrap();
        let routes = Routes::new(ChunkServiceServer::new(collector.clone()));
        let server = GrpcServer::new(tls, ServerLimits::standard());
        tokio::spawn(server.serve(listener, routes, stop.clone()));
        let stat = carol.stat(&"/alice/film".parse().unwrap()).await.unwrap();
        let inode = stat.inode.unwrap().as_bytes().to_vec().into();
        let heartbeat = pb::HeartbeatRequest {
            device: "a trap".to_owned(),
            certificate: certificate.into(),
            addresses: vec![address],
            files_changed: true,
            files: vec![pb::VersionOfFile { inode, version: stat.version }],
            ..Default::default()
        };
        carol.heartbeat(heartbeat.clone()).await.unwrap();
        // A peer certificate is valid only for its own session.
        let bob = cluster.log_in("bob", "thief").await.unwrap();
        bob.heartbeat(heartbeat.clone()).await.unwrap_err();

        // The malicious peer must be the only source, since an honest one could rank first for every chunk.
        let got = cluster.work_dir().unwrap().join("got");
        let get = ["get", "--force", "/alice/film", got.to_str().unwrap()];
        let (proof, request) = block_in_place(|| {
            wait_for("a request to the trap", || {
                runtime.block_on(carol.heartbeat(heartbeat.clone()))?;
                cluster.coffer("bob", &get).expect("a trap costs one chunk");
                Ok(collector.0.lock().take())
            })
        })
        .unwrap();
        let gateway = channel(&cluster, &cluster.address);
        let replayed = with_proof(pb::ReadRequest::default(), &proof);
        let rejected =
            DirectoryServiceClient::new(gateway.clone()).read(replayed).await.unwrap_err();
        assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected:?}");
        let replayed = with_proof(request.clone(), &proof);
        let rejected = ChunkServiceClient::new(gateway).get_chunks(replayed).await.unwrap_err();
        assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected:?}");

        let _honest = Peer::of(&cluster, "alice", &[]);
        cluster.coffer("alice", &get).unwrap();
        let file = heartbeat.files[0].clone();
        let honest = connect_to_honest_peer(&carol, file).await;
        let replayed = with_proof(request, &proof);
        let rejected = ChunkServiceClient::new(honest).get_chunks(replayed).await.unwrap_err();
        assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected:?}");
        stop.cancel();
    });
}

/// A channel to another peer that has the file.
async fn connect_to_honest_peer(
    session: &coffer_client::Session,
    file: pb::VersionOfFile,
) -> coffer_service::grpc::channel::Channel {
    let began = Instant::now();
    loop {
        assert!(began.elapsed() < WAIT_TIMEOUT, "no peer announces the file");
        let request = pb::FindSourcesRequest { files: vec![file.clone()], fetching: false };
        let found = session.find_sources(request).await.unwrap();
        if let Some(source) = found.sources.first() {
            let certificate = CertificateDer::from(source.certificate.to_vec());
            let tls = Arc::new(client_config_without_certificate(&[certificate]).unwrap());
            let options = ChannelOptions::standard();
            return connect(&source.addresses[0], PEER_SERVER_NAME, tls, &options).await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// A user on a host with its own network namespace.
struct HostUser<'a> {
    networks: &'a Networks,
    name: &'a str,
    home: PathBuf,
    /// On tmpfs, for session files.
    runtime: TempDir,
}

impl<'a> HostUser<'a> {
    fn new(networks: &'a Networks, name: &'a str, work: &Path) -> Self {
        let home = work.join(name);
        fs::create_dir_all(&home).unwrap();
        let runtime = tempfile::tempdir_in("/dev/shm").unwrap();
        Self { networks, name, home, runtime }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.networks.command(self.name, coffer_binary().unwrap()).unwrap();
        command.args(args).env("COFFER_PASSWORD", password(self.name));
        command.env("XDG_RUNTIME_DIR", self.runtime.path()).env("XDG_STATE_HOME", &self.home);
        command.current_dir(&self.home);
        command
    }

    fn coffer(&self, args: &[&str]) -> String {
        let output = self.command(args).stdin(Stdio::null()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{}: {args:?}: {stderr}", self.name);
        String::from_utf8(output.stdout).unwrap()
    }
}

/// Starts a cluster on the host `server`, which is killed on drop.
fn cluster_on_server(networks: &Networks, dir: &Path) -> Peer {
    start_cluster(
        networks.command("server", coffer_binary().unwrap()).unwrap(),
        "10.88.0.1:7420",
        dir,
    )
}

fn start_cluster(mut dev: Command, listen: &str, dir: &Path) -> Peer {
    dev.args(["dev", "--listen", listen, "--dir"]).arg(dir);
    let mut dev = dev.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    let dev = Peer(dev);
    assert!(lines.any(|line| line.unwrap().starts_with("ready after")));
    std::thread::spawn(move || lines.for_each(drop));
    dev
}

/// Hosts and containers on one network discover the cluster and each other. A file comes from its owner's peer, or
/// through the gateway when that is unreachable. Only the gateway can reach the storage nodes.
#[test]
fn peers_discover_each_other_on_lan() {
    if !Networks::is_possible().unwrap() {
        return;
    }
    let mut networks = Networks::of(&["server", "alice", "bob"]).unwrap();
    // A host with several interfaces must announce on the right ones.
    networks.add_container("alice", "container").unwrap();
    networks.ip("alice", "link add other type veth peer name unused").unwrap();
    networks.ip("alice", "address add 192.168.99.1/24 dev other").unwrap();
    networks.ip("alice", "link set other up").unwrap();
    let work = tempfile::tempdir().unwrap();
    let cluster = work.path().join("cluster");
    let _dev = cluster_on_server(&networks, &cluster);

    let [alice, bob, container] =
        ["alice", "bob", "container"].map(|name| HostUser::new(&networks, name, work.path()));
    let authority = cluster.join("ca.pem");
    let by_address = ["--server", "10.88.0.1:7420", "--ca", authority.to_str().unwrap()];
    alice.coffer(&[&["register", "alice"][..], &by_address].concat());
    assert_eq!(bob.coffer(&["discover", "--json"]).trim(), "[]");
    let peer = Peer::start(alice.command(&["peer", "--visible"]));
    let found = wait_for("the cluster to be announced", || {
        let found: Value = serde_json::from_str(&bob.coffer(&["discover", "--json"]))?;
        Ok(found[0]["cluster"].as_str().map(str::to_owned))
    });
    let id = found.unwrap();
    for person in [&bob, &container] {
        let found: Value = serde_json::from_str(&person.coffer(&["discover", "--json"])).unwrap();
        assert_eq!(found[0]["cluster"], id, "{}", person.name);
        assert_eq!(found[0]["servers"][0], "10.88.0.1:7420");
    }
    bob.coffer(&["register", "bob", "--cluster", &id]);
    bob.coffer(&["login", "bob"]);
    assert_eq!(users(&bob.coffer(&["peers", "--json"])), ["alice"]);

    let film = work.path().join("film");
    let content = noise(1, 4 * MIB);
    fs::write(&film, &content).unwrap();
    alice.coffer(&["put", film.to_str().unwrap(), "/alice/film"]);
    alice.coffer(&["share", "/alice/film", "bob"]);
    let get = ["--verbose", "--json", "get", "--force", "/alice/film", "film"];
    wait_for("the file to come from alice's machine", || {
        Ok((bytes_from_peers(bob.command(&get)) >= 4 * MIB as u64).then_some(()))
    })
    .unwrap();
    networks.ip("alice", "link set eth0 down").unwrap();
    assert_eq!(bytes_from_peers(bob.command(&get)), 0);
    assert!(fs::read(bob.home.join("film")).unwrap() == content);
    wait_for("a machine without a network to be gone", || {
        Ok(users(&bob.coffer(&["peers", "--json"])).is_empty().then_some(()))
    })
    .unwrap();
    networks.ip("alice", "link set eth0 up").unwrap();
    wait_for("it to come back", || {
        Ok((users(&bob.coffer(&["peers", "--json"])) == ["alice"]).then_some(()))
    })
    .unwrap();

    // The host's address changes, as on another wireless network, and its connections hang.
    networks.ip("alice", "address del 10.88.0.2/24 dev eth0").unwrap();
    networks.ip("alice", "address add 10.88.0.22/24 dev eth0").unwrap();
    let moved = Instant::now();
    wait_for("its new address", || {
        let elapsed = moved.elapsed();
        let is_known = bob.coffer(&["peers"]).contains("10.88.0.22:");
        assert!(is_known || elapsed < ADDRESS_CHANGE_TIMEOUT, "unknown after {elapsed:?}");
        Ok(is_known.then_some(()))
    })
    .unwrap();
    let is_announced = || Ok(bob.coffer(&["discover", "--json"]).contains(&id).then_some(()));
    wait_for("an announcement from the new address", is_announced).unwrap();

    // The peer starts before its host has a network.
    drop(peer);
    networks.ip("alice", "address del 10.88.0.22/24 dev eth0").unwrap();
    let _peer = Peer::start(alice.command(&["peer", "--visible"]));
    networks.ip("alice", "address add 10.88.0.2/24 dev eth0").unwrap();
    wait_for("an announcement once there is a network", is_announced).unwrap();
}

/// The link is too slow to carry the whole file within one call's timeout.
#[test]
fn transfers_complete_over_slow_link() {
    if !Networks::is_possible().unwrap() {
        return;
    }
    let networks = Networks::of(&["server", "alice"]).unwrap();
    let work = tempfile::tempdir().unwrap();
    let _dev = cluster_on_server(&networks, &work.path().join("cluster"));
    let alice = HostUser::new(&networks, "alice", work.path());
    alice.coffer(&["register", "alice", "--server", "10.88.0.1:7420", "--ca", "../cluster/ca.pem"]);
    let content = noise(1, 12 * MIB);
    fs::write(alice.home.join("film"), &content).unwrap();
    networks.limit_bandwidth("alice", "2mbit").unwrap();
    alice.coffer(&["put", "film", "/alice/film"]);
    alice.coffer(&["get", "/alice/film", "back"]);
    assert!(fs::read(alice.home.join("back")).unwrap() == content);
}

#[test]
fn gateway_announces_after_network_comes_up() {
    if !Networks::is_possible().unwrap() {
        return;
    }
    let (networks, work) =
        (Networks::of(&["server", "bob"]).unwrap(), tempfile::tempdir().unwrap());
    networks.ip("server", "address flush dev eth0").unwrap();
    let mut dev = networks.command("server", coffer_binary().unwrap()).unwrap();
    dev.env("COFFER_GATEWAY__ANNOUNCE", "gateway.lan:7420");
    let _dev = start_cluster(dev, "127.0.0.1:7420", &work.path().join("cluster"));
    networks.ip("server", "address add 10.88.0.1/24 dev eth0").unwrap();
    let bob = HostUser::new(&networks, "bob", work.path());
    let found = || Ok(bob.coffer(&["discover"]).contains("gateway.lan:7420").then_some(()));
    wait_for("the announcement", found).unwrap();
}
