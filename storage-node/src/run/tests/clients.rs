//! The client port: tickets, sessions and revocation.

use super::*;

/// A caller without a certificate can put, get and renew with a ticket on the client port, and do nothing else on
/// either port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_port_serves_only_chunk_calls() {
    let cluster = Cluster::new().await;
    let node = open_to_clients(&cluster).await;
    assert_eq!(cluster.report_of(0).client_address, node.client_address);
    let chunks = chunks(0..3);
    let mut ids = ids(&chunks);
    ids.sort_unstable();
    let as_bytes: Vec<Bytes> = ids.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
    let home = InodeId::from_bytes([2; 16]);
    let put = pb::PutChunksRequest {
        ticket: cluster.ticket(Grant::Write { home, bytes_max: 1 << 20 }),
        chunks: bytes(&chunks),
        layout_version: 1,
    };
    let get = pb::GetChunksRequest {
        ticket: cluster.ticket(Grant::Read { chunks: ids.clone() }),
        chunk_ids: as_bytes.clone(),
    };
    let renew =
        pb::RenewReceiptsRequest { ticket: put.ticket.clone(), chunk_ids: as_bytes.clone() };

    // The client port serves what the ticket allows.
    let channel = bare_channel(&cluster, &node.client_address);
    let mut client = ChunkServiceClient::new(channel.clone());
    let stored =
        client.put_chunks(cluster.with_proof(put.clone())).await.unwrap().into_inner().stored;
    let key = |id| cluster.descriptor.node_key(id);
    for stored in &stored {
        Receipt::verify(&stored.receipts[0], &cluster.id, key).unwrap();
    }
    let fetched = client.get_chunks(cluster.with_proof(get.clone())).await.unwrap().into_inner();
    for (fetched, id) in fetched.fetched.into_iter().zip(&ids) {
        SealedChunk::check(*id, fetched.data).unwrap();
    }
    client.renew_receipts(cluster.with_proof(renew)).await.unwrap();
    // Calls without a session or ticket are rejected.
    let rejected = client.put_chunks(put.clone()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Unauthenticated);
    let without_ticket = pb::GetChunksRequest { ticket: Bytes::new(), ..get.clone() };
    let rejected = client.get_chunks(cluster.with_proof(without_ticket)).await.unwrap_err();
    assert_eq!(reason_of(&rejected).unwrap().code, "TICKET_FORGED");
    // The sibling and health services are absent, with or without a certificate.
    let sibling = cluster.channel(&node.client_address, &cluster.peer(1));
    for channel in [channel, sibling] {
        let pull = wire::PullChunksRequest { grant: Bytes::new(), chunk_ids: as_bytes.clone() };
        let rejected = SiblingServiceClient::new(channel.clone()).pull_chunks(pull).await;
        assert_eq!(rejected.unwrap_err().code(), Code::Unimplemented);
        assert!(is_ready(channel).await.is_err());
    }
    // The internal port rejects every connection without a certificate.
    let channel = bare_channel(&cluster, &node.address);
    let rejected = ChunkServiceClient::new(channel).get_chunks(cluster.with_proof(get)).await;
    assert!(reason_of(&rejected.unwrap_err()).is_none(), "it must not even be answered");
    // A node without a client port reports no client address.
    let node_without_client_port = cluster.start(1).await;
    assert_eq!(cluster.report_of(1).client_address, "");
    node_without_client_port.stop().await;
    node.stop().await;
}

/// Stolen, tampered, forged, expired and foreign tickets are rejected on the client port and logged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_tickets_are_rejected_and_audited() {
    let cluster = Cluster::new().await;
    let node = open_to_clients(&cluster).await;
    let chunks = chunks(0..2);
    let ids = ids(&chunks);
    let mut client = ChunkServiceClient::new(bare_channel(&cluster, &node.client_address));
    let home = InodeId::from_bytes([2; 16]);
    let good = Ticket {
        cluster: cluster.id,
        member: MEMBER,
        principal: PrincipalId::from_bytes([1; 16]),
        session: session().public_key(),
        grant: Grant::Write { home, bytes_max: 1500 },
        expires_unix_ms: now_unix_ms() + 60_000,
    };
    let put = |ticket: Bytes, chunks: &[SealedChunk<Bytes>]| {
        cluster.with_proof(pb::PutChunksRequest {
            ticket,
            chunks: bytes(chunks),
            layout_version: 0,
        })
    };
    let get = |ticket: Bytes, id: &ChunkId| {
        let chunk_ids = vec![Bytes::copy_from_slice(id.as_bytes())];
        cluster.with_proof(pb::GetChunksRequest { ticket, chunk_ids })
    };
    let signed = |ticket: &Ticket| Bytes::from(ticket.sign(&member()));
    client.put_chunks(put(signed(&good), &chunks[..1])).await.unwrap();

    let thief = Key::of(0x71);
    let stolen = Ticket { session: thief.public_key(), ..good.clone() };
    let expired = Ticket { expires_unix_ms: now_unix_ms() - 130_000, ..good.clone() };
    let foreign = Ticket { cluster: ClusterId::from_bytes([9; 32]), ..good.clone() };
    let read_ticket = Ticket { grant: Grant::Read { chunks: vec![ids[0]] }, ..good.clone() };
    // A larger allowance with the original signature.
    let wide = Ticket { grant: Grant::Write { home, bytes_max: 1 << 40 }, ..good.clone() };
    let widened = {
        let (_, signature): (Vec<u8>, Signature) = decode("ticket", &signed(&good)).unwrap();
        Bytes::from(encode(&(encode(&wide), signature)))
    };
    let mut responses = vec![
        ("TICKET_FOREIGN", client.put_chunks(put(signed(&stolen), &chunks)).await.err()),
        ("TICKET_EXPIRED", client.put_chunks(put(signed(&expired), &chunks)).await.err()),
        ("TICKET_FOREIGN", client.put_chunks(put(signed(&foreign), &chunks)).await.err()),
        ("TICKET_FORGED", client.put_chunks(put(widened, &chunks)).await.err()),
        ("TICKET_BUDGET", client.put_chunks(put(signed(&good), &chunks[1..])).await.err()),
        ("TICKET_NOT_ALLOWED", client.put_chunks(put(signed(&read_ticket), &chunks)).await.err()),
        ("TICKET_FORGED", client.put_chunks(put(good.sign(&thief).into(), &chunks)).await.err()),
    ];
    responses.push((
        "TICKET_NOT_ALLOWED",
        client.get_chunks(get(signed(&read_ticket), &ids[1])).await.err(),
    ));
    responses
        .push(("TICKET_NOT_ALLOWED", client.get_chunks(get(signed(&good), &ids[0])).await.err()));
    let mut expected = Vec::new();
    for (reason, rejected) in responses {
        let rejected = rejected.unwrap_or_else(|| panic!("{reason} was not refused"));
        assert_eq!(reason_of(&rejected).map(|it| it.code).as_deref(), Some(reason));
        assert_eq!(rejected.code(), Code::PermissionDenied, "{reason}");
        expected.push(reason.to_owned());
    }
    node.stop().await;
    let text = std::fs::read_to_string(cluster.dir.path().join("audit.jsonl")).unwrap();
    let denied: Vec<String> = text
        .lines()
        .filter(|line| line.contains("\"decision\":\"denied\""))
        .map(|line| {
            let reason = line.split("\"reason\":\"").nth(1).unwrap();
            reason.split('"').next().unwrap().to_owned()
        })
        .collect();
    assert_eq!(denied, expected);
}

/// Once a member reports a session closed, both ports reject its tickets within seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_session_is_rejected() {
    let cluster = Cluster::new().await;
    let node = open_to_clients(&cluster).await;
    let chunks = chunks(0..2);
    let mut client = ChunkServiceClient::new(bare_channel(&cluster, &node.client_address));
    let home = InodeId::from_bytes([2; 16]);
    let put = pb::PutChunksRequest {
        ticket: cluster.ticket(Grant::Write { home, bytes_max: 1 << 20 }),
        chunks: bytes(&chunks),
        layout_version: 0,
    };
    client.put_chunks(cluster.with_proof(put.clone())).await.unwrap();
    let key = Bytes::copy_from_slice(session().public_key().as_bytes());
    cluster.members.world().closed.insert(key);
    let rejected = async {
        loop {
            match client.put_chunks(cluster.with_proof(put.clone())).await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                Err(rejected) => return rejected,
            }
        }
    };
    let rejected = tokio::time::timeout(TEST_TIMEOUT, rejected).await.unwrap();
    let expected = (Code::Unauthenticated, "SESSION_CLOSED".to_owned());
    assert_eq!((rejected.code(), reason_of(&rejected).unwrap().code), expected);
    let through_gateway = cluster.client(&node).put_chunks(cluster.with_proof(put.clone())).await;
    let rejected = through_gateway.unwrap_err();
    assert_eq!((rejected.code(), reason_of(&rejected).unwrap().code), expected);
    node.stop().await;
    let text = std::fs::read_to_string(cluster.dir.path().join("audit.jsonl")).unwrap();
    let last = text.lines().last().unwrap();
    assert!(last.contains("\"decision\":\"denied\"") && last.contains("SESSION_CLOSED"), "{last}");
}

/// A ticket issued before its user lost access stops working within seconds, even at a node that has not seen the
/// session. A later ticket works.
/// Proves S59 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticket_is_revoked_with_access() {
    let cluster = Cluster::new().await;
    let nodes = [cluster.start(0).await, cluster.start(1).await, cluster.start(2).await];
    let chunks = chunks(0..2);
    cluster.put(&nodes[0], 0, &chunks).await;
    let now = now_unix_ms();
    let grant = || Grant::Read { chunks: ids(&chunks) };
    let get = async |node, expires| {
        let ticket = cluster.ticket_until(grant(), expires);
        let chunk_ids = ids(&chunks).iter().map(|id| id.as_bytes().to_vec().into()).collect();
        let request = pb::GetChunksRequest { ticket, chunk_ids };
        cluster.client(node).get_chunks(cluster.with_proof(request)).await
    };
    get(&nodes[0], now + 60_000).await.unwrap();
    cluster.members.world().void_until_ms = now + 60_000;
    let rejected = async {
        loop {
            match get(&nodes[0], now + 60_000).await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                Err(rejected) => return rejected,
            }
        }
    };
    let rejected = tokio::time::timeout(TEST_TIMEOUT, rejected).await.unwrap();
    assert_eq!(reason_of(&rejected).unwrap().code, "TICKET_EXPIRED");
    get(&nodes[0], now + 60_001).await.unwrap();
    let rejected = get(&nodes[2], now + 60_000).await.unwrap_err();
    assert_eq!(reason_of(&rejected).unwrap().code, "TICKET_EXPIRED");
    for node in nodes {
        node.stop().await;
    }
}

/// The members and clients are an hour ahead of the node. It serves them anyway and reports its clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_clock_skew_serves_clients() {
    let cluster = Cluster::new().await;
    let ahead = now_unix_ms() + 3_600_000;
    cluster.members.world().time = LogTime::from_unix_ms(ahead);
    let node = cluster.start(0).await;
    let chunks = chunks(0..1);
    let until = |expires_unix_ms: u64| {
        let home = InodeId::from_bytes([2; 16]);
        let grant = Grant::Write { home, bytes_max: 1 << 20 };
        let ticket = cluster.ticket_until(grant, expires_unix_ms);
        let message = pb::PutChunksRequest { ticket, chunks: bytes(&chunks), layout_version: 0 };
        cluster.with_proof_until(message, expires_unix_ms)
    };
    cluster.client(&node).put_chunks(until(ahead + 60_000)).await.unwrap();
    // The second call uses the cached verification.
    cluster.client(&node).put_chunks(until(ahead + 60_000)).await.unwrap();
    // A proof that is valid by neither clock is rejected.
    for expires in [ahead - 1_800_000, ahead + 3_600_000] {
        let rejected = cluster.client(&node).put_chunks(until(expires)).await.unwrap_err();
        assert_eq!(reason_of(&rejected).unwrap().code, "SESSION_PROOF_EXPIRED");
    }
    let clock_ms = cluster.report_of(0).process.unwrap().clock_ms;
    assert!(clock_ms.abs_diff(now_unix_ms()) < 600_000, "{clock_ms}");
    node.stop().await;
}
