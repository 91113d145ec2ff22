//! Replica repair, scrubbing, rebalancing and garbage collection.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fetches_missed_chunks() {
    let cluster = Cluster::new().await;
    let (first, second) = (cluster.start(0).await, cluster.start(1).await);
    let chunks = chunks(0..20);
    // Some chunks are on both nodes, some on one, and one on neither.
    cluster.put(&first, 0, &chunks[..12]).await;
    cluster.put(&second, 1, &chunks[8..19]).await;
    cluster.members.feed().extend(ids(&chunks));

    let third = cluster.start(2).await;
    cluster.until(|| (0..3).all(|node_index| cluster.reported(node_index) == (19, 1))).await;
    let mut expected = bytes(&chunks);
    expected[19] = Bytes::new();
    assert_eq!(cluster.get(&third, &chunks).await, expected);

    // A chunk that arrives late at one node is replicated to all.
    cluster.put(&second, 1, &chunks[19..]).await;
    cluster.until(|| (0..3).all(|node_index| cluster.reported(node_index) == (20, 0))).await;
    for node in [&first, &second, &third] {
        assert_eq!(cluster.get(node, &chunks).await, bytes(&chunks));
    }
    for node in [first, second, third] {
        node.stop().await;
    }
}

/// One node has every chunk and another returns garbage, which must be neither stored nor retried forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_succeeds_despite_corrupt_sibling() {
    let cluster = Cluster::new().await;
    let honest = cluster.start(0).await;
    let chunks = chunks(0..20);
    cluster.put(&honest, 0, &chunks).await;
    let corrupt = CorruptSibling::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let routes = Routes::new(SiblingServiceServer::new(corrupt.clone()));
    cluster.serve(listener, routes, &cluster.peer(1));
    cluster.members.addresses.lock().insert(cluster.nodes[1], address);
    cluster.members.feed().extend(ids(&chunks));

    let node = cluster.start(2).await;
    cluster.until(|| cluster.reported(2) == (20, 0)).await;
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    assert!(!corrupt.0.lock().is_empty(), "it was asked as well");
    node.stop().await;
    honest.stop().await;
}

/// Corruption is found without a read, never served, reported as missing across a restart, and repaired once a sibling
/// is up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_finds_and_repairs_corruption() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..20);
    let (node, sibling) = (cluster.start_with(0, always_scrubbing).await, cluster.start(1).await);
    cluster.put(&node, 0, &chunks).await;
    cluster.put(&sibling, 1, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.until(|| (0..2).all(|node_index| cluster.reported(node_index) == (20, 0))).await;
    sibling.stop().await;

    damage(&cluster, 0, &chunks[5..8]);
    cluster.until(|| cluster.reported(0) == (20, 3)).await;
    let mut expected = bytes(&chunks);
    expected[5..8].fill(Bytes::new());
    assert_eq!(cluster.get(&node, &chunks).await, expected);
    // The quarantine survives a restart without another scrub.
    node.stop().await;
    cluster.members.reports.lock().clear();
    let node = cluster.start(0).await;
    cluster.until(|| cluster.reported(0) == (20, 3)).await;
    assert_eq!(cluster.get(&node, &chunks).await, expected);

    let sibling = cluster.start(1).await;
    cluster.until(|| cluster.reported(0) == (20, 0)).await;
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    node.stop().await;
    sibling.stop().await;
}

/// Reports are numbered by the clock and stale ones are rejected. A node whose clock was an hour ahead must not appear
/// down for an hour.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_resume_after_clock_correction() {
    let cluster = Cluster::new().await;
    let ahead = now_unix_ms() + 3_600_000;
    cluster.members.numbers.lock().insert(cluster.nodes[0], ahead);
    let node = cluster.start(0).await;
    cluster.until(|| cluster.members.reports.lock().contains_key(&cluster.nodes[0])).await;
    node.stop().await;
}

/// A corrupt chunk is returned as absent, so that the caller tries the next holder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_found_by_read_is_repaired() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..6);
    let node = cluster.start(0).await;
    cluster.put(&node, 0, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.until(|| cluster.reported(0) == (6, 0)).await;
    damage(&cluster, 0, &chunks[..1]);
    let mut expected = bytes(&chunks);
    expected[0] = Bytes::new();
    assert_eq!(cluster.get(&node, &chunks).await, expected);
    cluster.until(|| cluster.reported(0) == (6, 1)).await;
    let sibling = cluster.start(1).await;
    cluster.put(&sibling, 1, &chunks[..1]).await;
    cluster.until(|| cluster.reported(0) == (6, 0)).await;
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    node.stop().await;
    sibling.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_updates_metrics() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..4);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let node = open(always_scrubbing(cluster.config(0, &address))).unwrap();
    let (metrics, shutdown) = (node.watch.metrics(), Shutdown::new());
    let has = |line: &str| metrics.text().unwrap().lines().any(|it| it == line);
    for line in ["coffer_storage_corrupt_total 0", "coffer_storage_scrubbed_bytes 0"] {
        assert!(has(line), "{line} is not there from the start");
    }
    let stop = shutdown.clone();
    let listeners = Listeners { processes: listener, clients: None };
    let task = tokio::spawn(async move { node.serve(listeners, &stop).await });
    let node = Running { address, client_address: String::new(), shutdown, task };
    // The node accepts no writes until it knows log time.
    cluster.until(|| cluster.members.followed.lock().contains(&cluster.nodes[0])).await;
    cluster.put(&node, 0, &chunks).await;
    damage(&cluster, 0, &chunks[..2]);
    cluster.until(|| has("coffer_storage_quarantined_chunks 2")).await;
    cluster.until(|| has("coffer_storage_missing_chunks 2")).await;
    cluster.until(|| has("coffer_storage_corrupt_total 2")).await;
    assert!(!has("coffer_storage_scrubbed_bytes 0"));
    cluster.until(|| has("coffer_storage_scrub_position_percent 100")).await;
    node.stop().await;
}

/// A node at capacity reports that and fetches no new chunks, but still repairs corrupt ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_repairs_only_existing_chunks() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..12);
    let small = |config| Config { capacity_bytes: 10_000, ..config };
    let (node, sibling) = (cluster.start_with(0, small).await, cluster.start(1).await);
    // One more chunk would fit.
    cluster.put(&node, 0, &chunks[..9]).await;
    cluster.put(&sibling, 1, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    let fault = || {
        let reports = cluster.members.reports.lock();
        reports.get(&cluster.nodes[0]).map(|it| it.fault.clone()).unwrap_or_default()
    };
    cluster.until(|| cluster.reported(0) == (9, 3)).await;
    assert_eq!(fault(), "this storage node's capacity is used up");
    damage(&cluster, 0, &chunks[3..4]);
    assert_eq!(cluster.get(&node, &chunks[3..4]).await, [Bytes::new()]);
    // The corrupt chunk is repaired, and no new ones are fetched.
    let mut expected = bytes(&chunks);
    expected[9..].fill(Bytes::new());
    let repaired = async { while cluster.get(&node, &chunks).await != expected {} };
    tokio::time::timeout(TEST_TIMEOUT, repaired).await.unwrap();
    cluster.until(|| cluster.reported(0) == (9, 3)).await;
    node.stop().await;

    let node = cluster.start(0).await;
    cluster.until(|| cluster.reported(0) == (12, 0)).await;
    assert_eq!(fault(), "");
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    node.stop().await;
    sibling.stop().await;
}

/// Some chunks are only on a previous holder, and some on a node that is in no layout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_falls_back_to_non_holders() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..8);
    let (previous, spare) = (cluster.start(2).await, cluster.start(SPARE_NODE_INDEX).await);
    cluster.put(&previous, 2, &chunks[..4]).await;
    cluster.put(&spare, SPARE_NODE_INDEX, &chunks[4..]).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.change_layout(&[0, 1]);
    let (first, second) = (cluster.start(0).await, cluster.start(1).await);
    cluster.until(|| (0..2).all(|node_index| cluster.reported(node_index) == (8, 0))).await;
    assert_eq!(cluster.report_of(0).fetched_chunks, 8);
    assert_eq!(cluster.get(&first, &chunks).await, bytes(&chunks));
    for node in [previous, spare, first, second] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_continues_while_members_are_down() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..3);
    let (node, sibling) = (cluster.start(0).await, cluster.start(1).await);
    cluster.members.feed().extend(ids(&chunks));
    cluster.until(|| (0..2).all(|node_index| cluster.reported(node_index) == (0, 3))).await;
    cluster.servers.request("the test wants it");
    cluster.put(&sibling, 1, &chunks).await;
    let fetched = async { while cluster.get(&node, &chunks).await != bytes(&chunks) {} };
    tokio::time::timeout(TEST_TIMEOUT, fetched).await.unwrap();
    node.stop().await;
    sibling.stop().await;
}

/// One of three nodes is replaced after all receipts have expired. The old node deletes its replicas only after the new
/// holders have reported that they store all their chunks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebalance_deletes_old_replica_after_proof() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..20);
    let mut nodes = Vec::new();
    for node_index in 0..=SPARE_NODE_INDEX {
        nodes.push(cluster.start(node_index).await);
    }
    cluster.put(&nodes[0], 0, &chunks).await;
    cluster.put(&nodes[1], 1, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.until(|| (0..3).all(|node_index| cluster.reported(node_index) == (20, 0))).await;
    // Block reconciliation and proofs while the layout and log time change.
    cluster.members.world().is_unavailable = true;
    cluster.change_layout(&[1, 2, SPARE_NODE_INDEX]);
    let begin = cluster.members.world().time.plus_ms(2 * HOLD_MS);
    cluster.members.world().time = begin;
    cluster.members.world().is_unavailable = false;
    let has_proven = |node_index: usize| {
        let world = cluster.members.world();
        world
            .proofs
            .iter()
            .any(|it| (it.node, it.layout, it.position) == (cluster.nodes[node_index], 2, 20))
    };
    cluster.until(|| [1, 2, SPARE_NODE_INDEX].into_iter().all(has_proven)).await;
    cluster.until(|| cluster.reported(SPARE_NODE_INDEX) == (20, 0)).await;
    assert_eq!(cluster.get(&nodes[SPARE_NODE_INDEX], &chunks).await, bytes(&chunks));
    assert_eq!(cluster.reported(0), (20, 0), "by a former layout it is still its own");
    assert!(cluster.members.world().released.is_empty());

    cluster.members.world().layouts.truncate(1);
    // The next reconciliation is hours away, but a restart triggers one.
    nodes.remove(0).stop().await;
    let node = cluster.start(0).await;
    cluster.until(|| cluster.reported(0) == (0, 0)).await;
    cluster.until(|| cluster.report_of(0).surplus_chunks == 0).await;
    assert_eq!(cluster.get(&node, &chunks).await, vec![Bytes::new(); 20]);
    for (node_index, node) in (1..).zip(nodes) {
        assert_eq!(cluster.reported(node_index), (20, 0));
        node.stop().await;
    }
    node.stop().await;
}

/// No proof is sent while a chunk is missing, and a proof is retried until a member accepts it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_is_proven_only_when_complete() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..7);
    let (node, sibling) = (cluster.start(0).await, cluster.start(1).await);
    cluster.put(&sibling, 1, &chunks[..6]).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.change_layout(&[0, 1, 2]);
    cluster.until(|| (0..2).all(|node_index| cluster.reported(node_index) == (6, 1))).await;
    let proofs = |node_index: usize| -> Vec<(u64, u64)> {
        let world = cluster.members.world();
        let node_proofs = world.proofs.iter().filter(|it| it.node == cluster.nodes[node_index]);
        node_proofs.map(|it| (it.layout, it.position)).filter(|it| it.0 == 2).collect()
    };
    // Wait for several polling intervals.
    let before = cluster.report_of(0).report;
    cluster.until(|| cluster.report_of(0).report != before).await;
    assert_eq!(proofs(0), []);
    cluster.members.world().is_unavailable = true;
    cluster.put(&sibling, 1, &chunks[6..]).await;
    cluster.until(|| (0..2).all(|node_index| cluster.reported(node_index) == (7, 0))).await;
    assert_eq!(proofs(0), []);
    cluster.members.world().is_unavailable = false;
    cluster.until(|| proofs(0) == [(2, 7)] && proofs(1) == [(2, 7)]).await;
    // After a restart, the node submits another `ShareProof` only for a later feed position.
    node.stop().await;
    let node = cluster.start_with(0, always_reconciling).await;
    let extra_chunk = chunk(9, 1000);
    cluster.put(&node, 0, std::slice::from_ref(&extra_chunk)).await;
    cluster.members.feed().push(extra_chunk.id());
    cluster.until(|| proofs(0).last() == Some(&(2, 8))).await;
    assert_eq!(proofs(0), [(2, 7), (2, 8)]);
    node.stop().await;
    sibling.stop().await;
}

/// Uncommitted and purged chunks are deleted once their receipts expire, and no earlier. All others stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreferenced_chunks_are_deleted_after_receipts_expire() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..9);
    let node = cluster.start_with(0, always_reconciling).await;
    cluster.put(&node, 0, &chunks).await;
    cluster.members.feed().extend(ids(&chunks[..6]));
    cluster.members.world().purged.extend(ids(&chunks[4..6]));
    cluster.until(|| cluster.report_of(0).surplus_chunks == 5).await;
    // The node does not ask to delete chunks while their receipts are valid.
    assert!(cluster.members.world().released.is_empty());
    assert_eq!(cluster.reported(0), (9, 0));
    cluster.members.world().time = START.plus_ms(HOLD_MS + 60_000);
    cluster.until(|| cluster.reported(0) == (4, 0)).await;
    cluster.until(|| cluster.report_of(0).surplus_chunks == 0).await;
    let mut expected = bytes(&chunks);
    expected[4..].fill(Bytes::new());
    assert_eq!(cluster.get(&node, &chunks).await, expected);
    assert_eq!(cluster.report_of(0).used_bytes, 4000);
    node.stop().await;
}

/// Compaction frees the space of deleted chunks, and the metrics show it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_chunks_free_disk_space() {
    let cluster = Cluster::new().await;
    let chunks: Vec<_> = (0..24).map(|name| chunk(name, 1 << 20)).collect();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config = always_reconciling(cluster.config(0, &address));
    let config = Config { compact_every: Duration::from_millis(100), ..config };
    let node = open(config).unwrap();
    let (metrics, shutdown) = (node.watch.metrics(), Shutdown::new());
    let has = |line: &str| metrics.text().unwrap().lines().any(|it| it == line);
    for name in ["surplus_chunks", "fetched_total", "dead_bytes", "segments_given_back_total"] {
        assert!(has(&format!("coffer_storage_{name} 0")), "{name} is not there from the start");
    }
    let stop = shutdown.clone();
    let listeners = Listeners { processes: listener, clients: None };
    let task = tokio::spawn(async move { node.serve(listeners, &stop).await });
    let node = Running { address, client_address: String::new(), shutdown, task };
    // The node accepts no writes until it knows log time.
    cluster.until(|| cluster.members.followed.lock().contains(&cluster.nodes[0])).await;
    for chunk in &chunks {
        cluster.put(&node, 0, std::slice::from_ref(chunk)).await;
    }
    cluster.members.feed().extend(ids(&chunks[..4]));
    cluster.until(|| has("coffer_storage_surplus_chunks 20")).await;
    let segments = || std::fs::read_dir(cluster.volume(0).join("segments")).unwrap().count();
    assert_eq!(segments(), 8);
    cluster.members.world().time = START.plus_ms(HOLD_MS + 60_000);
    cluster.until(|| cluster.report_of(0).used_bytes == 4 << 20).await;
    cluster.until(|| segments() <= 3).await;
    cluster.until(|| has("coffer_storage_surplus_chunks 0")).await;
    assert!(!has("coffer_storage_segments_given_back_total 0"));
    assert_eq!(cluster.get(&node, &chunks[..4]).await, bytes(&chunks[..4]));
    node.stop().await;
}

/// Reconciliation finds chunks that were lost before the feed cursor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_reconciliation_finds_lost_chunks() {
    let cluster = Cluster::new().await;
    let chunks = chunks(0..5);
    let (node, sibling) = (cluster.start(0).await, cluster.start(1).await);
    cluster.put(&node, 0, &chunks).await;
    cluster.put(&sibling, 1, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.until(|| (0..2).all(|node_index| cluster.reported(node_index) == (5, 0))).await;
    node.stop().await;
    // An index that contains only the feed cursor.
    std::fs::remove_dir_all(cluster.volume(0).join("segments")).unwrap();
    std::fs::remove_dir_all(cluster.volume(0).join("index")).unwrap();
    let index = Index::open(&cluster.volume(0).join("index")).unwrap();
    index.note(&crate::index::ChunkUpdates { cursor: Some(5), ..Default::default() }).unwrap();
    drop(index);
    let node = cluster.start(0).await;
    cluster.until(|| cluster.reported(0) == (5, 0)).await;
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    node.stop().await;
    sibling.stop().await;
}

/// Rolled-back members cause no deletion, even after a node restart and after their log outgrows the original. The node
/// reports the divergence and resumes when the log returns. The fake member releases every unknown chunk, as an earlier
/// release would.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_rollback_suspends_garbage_collection() {
    let cluster = Cluster::new().await;
    cluster.members.world().log = vec![[1; 32]; 5];
    let node = cluster.start_with(0, always_reconciling).await;
    let chunks = chunks(0..6);
    cluster.put(&node, 0, &chunks).await;
    cluster.members.feed().extend(ids(&chunks));
    cluster.until(|| cluster.reported(0) == (6, 0) && cluster.report_of(0).mark.is_some()).await;
    assert!(!cluster.report_of(0).other_log);
    node.stop().await;

    cluster.members.feed().clear();
    cluster.members.world().log = vec![[2; 32]; 9];
    cluster.members.world().time = START.plus_ms(HOLD_MS + 60_000);
    for _ in 0..2 {
        let node = cluster.start_with(0, always_reconciling).await;
        cluster.until(|| cluster.report_of(0).other_log).await;
        cluster.until(|| cluster.report_of(0).surplus_chunks == 6).await;
        // Wait for many reconciliation passes.
        let number = |cluster: &Cluster| cluster.members.reads.load(Ordering::Relaxed);
        let before = number(&cluster);
        cluster.until(|| number(&cluster) > before + 30).await;
        assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
        assert!(cluster.members.world().released.is_empty(), "it does not even ask");
        node.stop().await;
    }

    // The members have their newest volumes again, in which one chunk is garbage.
    cluster.members.feed().extend(ids(&chunks));
    cluster.members.world().log = vec![[1; 32]; 6];
    cluster.members.world().purged.extend(ids(&chunks[5..]));
    let node = cluster.start_with(0, always_reconciling).await;
    cluster.until(|| cluster.reported(0) == (5, 0) && !cluster.report_of(0).other_log).await;
    assert_eq!(cluster.get(&node, &chunks[..5]).await, bytes(&chunks[..5]));
    node.stop().await;

    // Without its index, a node accepts any log. This is how to recover if the members' newest volumes are lost.
    cluster.members.feed().truncate(2);
    cluster.members.world().log = vec![[3; 32]; 9];
    std::fs::remove_dir_all(cluster.volume(0).join("index")).unwrap();
    let node = cluster.start_with(0, always_reconciling).await;
    cluster.until(|| cluster.reported(0) == (2, 0)).await;
    assert_eq!(cluster.get(&node, &chunks[..2]).await, bytes(&chunks[..2]));
    node.stop().await;
}

/// Chunks committed after a rollback, at positions before the node's cursor, are replicated at once, even if the
/// members send no mark.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_after_rollback_are_replicated() {
    let cluster = Cluster::new().await;
    let (node, sibling) = (cluster.start(0).await, cluster.start(1).await);
    let chunks = chunks(0..8);
    cluster.put(&node, 0, &chunks[..6]).await;
    cluster.put(&sibling, 1, &chunks).await;
    cluster.members.feed().extend(ids(&chunks[..6]));
    cluster
        .until(|| {
            (0..2).all(|node_index| cluster.members.followed_to(&cluster.nodes[node_index]) == 6)
        })
        .await;
    {
        let mut feed = cluster.members.feed();
        feed.truncate(2);
        feed.extend(ids(&chunks[6..]));
    }
    cluster.until(|| cluster.reported(0) == (8, 0)).await;
    assert_eq!(cluster.get(&node, &chunks).await, bytes(&chunks));
    node.stop().await;
    sibling.stop().await;
}
