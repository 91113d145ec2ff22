//! Startup, restart, removal and shutdown of a node.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_keeps_identity_and_chunks() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..5);
    let node = cluster.start(0).await;
    cluster.put(&node, 0, &chunks).await;
    node.stop().await;
    let (id, key) = init_node(&cluster.volume(0)).unwrap();
    assert_eq!((id, Some(key)), (cluster.nodes[0], cluster.descriptor.node_key(id)));
    let node = cluster.start(0).await;
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    // The running node locks its volume.
    let rejected = open(cluster.config(0, "127.0.0.1:1")).err().unwrap();
    assert!(matches!(rejected, Error::Identity(IdentityError::Locked { .. })), "{rejected}");
    node.stop().await;
}

#[tokio::test]
async fn foreign_volume_is_rejected() {
    let (here, there) = (Cluster::new().await, Cluster::new().await);
    open(here.config(0, "")).unwrap().close();
    let rejected = async |config: Config| {
        // A node that starts by mistake would serve forever.
        tokio::time::timeout(TEST_TIMEOUT, run(config, Shutdown::new())).await.unwrap().unwrap_err()
    };

    let elsewhere = Config { descriptor: there.config(0, "").descriptor, ..here.config(0, "") };
    let error = rejected(elsewhere).await;
    assert!(matches!(error, Error::Identity(IdentityError::ForeignVolume { .. })), "{error}");

    // A fresh volume whose node is not in the descriptor.
    let fresh = Config { data_dir: here.dir.path().join("fresh"), ..here.config(0, "") };
    let error = rejected(fresh).await;
    assert!(matches!(error, Error::NotNamed(_)), "{error}");

    // The segments of one node under the identity of another.
    let mixed = here.config(1, "");
    for folder in ["segments", "index"] {
        coffer_simulation::copy_dir(&here.volume(0).join(folder), &mixed.data_dir.join(folder));
    }
    let error = rejected(mixed).await;
    assert!(matches!(error, Error::Damaged(_)), "{error}");

    // The original volume still opens.
    open(here.config(0, "")).unwrap().close();
}

#[tokio::test]
async fn corrupt_or_missing_descriptor_is_rejected() {
    let cluster = Cluster::new().await;
    let config = cluster.config(0, "");
    let good = std::fs::read(&config.descriptor).unwrap();
    for offset in 0..good.len() {
        let mut bytes = good.clone();
        bytes[offset] ^= 1;
        std::fs::write(&config.descriptor, bytes).unwrap();
        let rejected = open(config.clone()).err().unwrap();
        assert!(
            matches!(rejected, Error::Malformed(_) | Error::Descriptor(_)),
            "byte {offset}: {rejected}"
        );
    }
    std::fs::remove_file(&config.descriptor).unwrap();
    let rejected = open(config).err().unwrap();
    assert!(matches!(rejected, Error::ReadDescriptor { .. }), "{rejected}");
}

#[tokio::test]
async fn bind_failure_releases_volume() {
    let cluster = Cluster::new().await;
    let occupied_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config =
        Config { listen: occupied_listener.local_addr().unwrap(), ..cluster.config(0, "") };
    let error = run(config, Shutdown::new()).await.unwrap_err();
    assert!(matches!(error, Error::Listen { .. }), "{error}");
    open(cluster.config(0, "")).unwrap().close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn descriptor_updates_survive_restart() {
    let cluster = Cluster::new().await;
    let spare = cluster.nodes[SPARE_NODE_INDEX];
    let pull = async |node: &Running| {
        let mut client = SiblingServiceClient::new(
            cluster.channel(&node.address, &cluster.peer(SPARE_NODE_INDEX)),
        );
        client
            .pull_chunks(wire::PullChunksRequest { grant: Bytes::new(), chunk_ids: Vec::new() })
            .await
    };
    let node = cluster.start(0).await;
    pull(&node).await.unwrap();
    cluster.change_descriptor(|next| next.open_registration = true);
    cluster.change_descriptor(|next| next.nodes.retain(|it| it.id != spare));
    cluster.until(|| cluster.report_of(0).descriptor_number == 2).await;
    assert_eq!(reason_of(&pull(&node).await.unwrap_err()).unwrap().code, "NOT_A_SIBLING");
    node.stop().await;
    cluster.members.reports.lock().clear();
    let node = cluster.start(0).await;
    // The node starts from its stored descriptors.
    cluster.until(|| cluster.report_of(0).descriptor_number == 2).await;
    assert_eq!(reason_of(&pull(&node).await.unwrap_err()).unwrap().code, "NOT_A_SIBLING");
    node.stop().await;
}

/// A removed node that kept running would accept writes that readers never find.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_stops_and_cannot_restart() {
    let cluster = Cluster::new().await;
    let node = cluster.start(0).await;
    let id = cluster.nodes[0];
    cluster.change_descriptor(|next| next.nodes.retain(|it| it.id != id));
    let ended = tokio::time::timeout(TEST_TIMEOUT, node.task).await.unwrap().unwrap();
    assert!(matches!(ended, Err(Error::NotNamed(of)) if of == id), "{ended:?}");
    let rejected = open(cluster.config(0, "")).err().unwrap();
    assert!(matches!(rejected, Error::NotNamed(of) if of == id), "{rejected}");
}

/// A rolling restart must wait for repair: the new node is unready while the only holder is down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_ready_after_catching_up() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..20);
    let first = cluster.start(0).await;
    cluster.put(&first, 0, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    first.stop().await;
    let second = cluster.start(1).await;
    cluster.until(|| cluster.reported(1) == (0, 20)).await;
    let channel = cluster.channel(&second.address, &cluster.peer(0));
    assert!(!is_ready(channel.clone()).await.unwrap());
    let first = cluster.start(0).await;
    let ready = async {
        while !is_ready(channel.clone()).await.unwrap() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, ready).await.unwrap();
    assert_eq!(cluster.get(&second, &chunks).await, bytes(&chunks));
    first.stop().await;
    second.stop().await;
}

/// A long recovery must not fail the liveness probe. A FIFO blocks the open, on a single-threaded runtime.
#[tokio::test]
async fn node_is_live_while_opening_volume() {
    let cluster = Cluster::new().await;
    let pipe = cluster.dir.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let address = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let config = Config {
        health_listen: Some(address),
        descriptor: pipe.clone(),
        ..cluster.config(0, "127.0.0.1:1")
    };
    let opening = tokio::spawn(async move { open_with_liveness(config, &Shutdown::new()).await });
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    let alive = async {
        loop {
            match is_ready(channel.clone().into()).await {
                Ok(is_ready) => return is_ready,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    assert!(
        !tokio::time::timeout(TEST_TIMEOUT, alive).await.unwrap(),
        "it is alive, and not ready"
    );
    let descriptor = std::fs::read(cluster.dir.path().join("descriptor")).unwrap();
    tokio::task::spawn_blocking(move || std::fs::write(pipe, descriptor)).await.unwrap().unwrap();
    opening.await.unwrap().unwrap().unwrap().close();
}

/// Shutdown does not wait for an index rebuild.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_interrupts_index_rebuild() {
    let cluster = Cluster::new().await;
    let node = cluster.start(0).await;
    cluster.put(&node, 0, &chunks(0..6)).await;
    node.stop().await;
    let index = cluster.volume(0).join("index");
    std::fs::remove_dir_all(&index).unwrap();
    let shutdown = Shutdown::new();
    shutdown.cancel();
    run(cluster.config(0, "127.0.0.1:1"), shutdown).await.unwrap();
    assert_eq!(Index::open(&index).unwrap().totals().unwrap().shards, 0, "it went on reading");
    let node = cluster.start(0).await;
    assert_eq!(cluster.get(&node, &chunks(0..6)).await, bytes(&chunks(0..6)));
    node.stop().await;
}
