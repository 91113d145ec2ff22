//! Tests of chunk verification, quorums and error selection.

use coffer_model::layout::Layout;
use coffer_proto::v1::chunk_service_server::{ChunkService, ChunkServiceServer};
use coffer_service::grpc::status::Reason;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tonic::Response;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Endpoint, Server};

use super::*;

fn chunk(content: &'static [u8]) -> (ChunkId, Bytes) {
    let chunk = SealedChunk::hash(Bytes::from_static(content)).unwrap();
    (chunk.id(), chunk.into_bytes())
}

#[test]
fn corrupt_chunks_are_discarded() {
    let (first, second) = (chunk(b"one"), chunk(b"two"));
    let ids = [first.0, second.0];
    let answer = |data: &[&'static [u8]]| {
        let fetched = |data: &&'static [u8]| pb::Fetched {
            chunk_id: Bytes::new(),
            data: Bytes::from_static(data),
        };
        data.iter().map(fetched).collect::<Vec<_>>()
    };
    let mut found = vec![Bytes::new(); 2];
    assert_eq!(take(&mut found, &ids, &[0, 1], answer(&[b"one", b"twx"]), Check::Here), 1);
    assert_eq!(found, [first.1.clone(), Bytes::new()]);
    // The next holder has the chunk. Empty and surplus responses are ignored.
    assert_eq!(take(&mut found, &ids, &[0, 1], answer(&[b""]), Check::Here), 0);
    assert_eq!(take(&mut found, &ids, &[1], answer(&[b"two", b"one"]), Check::Here), 0);
    assert_eq!(found, [first.1, second.1]);
}

#[test]
fn durability_needs_receipts_from_two_nodes() {
    let stored = |receipts: usize| pb::Stored {
        chunk_id: Bytes::new(),
        receipts: vec![Bytes::from_static(b"r"); receipts],
    };
    let mut collector = ReceiptCollector::new([3, 3], REPLICAS_DURABLE);
    // One node that gives two receipts is still one node.
    collector.add(&[0, 1], vec![stored(2), stored(1)]);
    assert_eq!(collector.unknown(), [0, 1]);
    collector.add(&[1], vec![stored(1)]);
    assert_eq!(collector.unknown(), [0]);
    collector.add(&[0, 1], vec![stored(1), stored(1)]);
    assert!(collector.all_durable() && collector.is_decided());
}

/// Covers every count of responses from three nodes.
#[test]
fn missing_response_does_not_count_as_absent() {
    for (have, lack, copy, durable) in [
        (0, 0, Presence::Unknown, Presence::Unknown),
        (0, 1, Presence::Unknown, Presence::Unknown),
        (0, 2, Presence::Unknown, Presence::NotHere),
        (0, 3, Presence::NotHere, Presence::NotHere),
        (1, 0, Presence::Here, Presence::Unknown),
        (1, 1, Presence::Here, Presence::Unknown),
        (1, 2, Presence::Here, Presence::NotHere),
        (2, 0, Presence::Here, Presence::Here),
        (2, 1, Presence::Here, Presence::Here),
        (3, 0, Presence::Here, Presence::Here),
    ] {
        let tally = Tally { possible_holders: 3, have, lack };
        assert_eq!((tally.presence(1), tally.presence(2)), (copy, durable), "{tally:?}");
    }
}

#[test]
fn permanent_errors_outrank_transient_ones() {
    let reported = |failures, answered| match select_failure(failures, answered) {
        Failure::Refused(refusal) => refusal.code(),
        Failure::Moved => panic!("nothing moved"),
    };
    let down = || Status::unavailable("nobody there");
    let refusal = || status(Code::PermissionDenied, Reason::TicketExpired, "it has expired", &[]);
    let full = || status(Code::ResourceExhausted, Reason::DiskFull, "the disk is full", &[]);
    let late =
        || status(Code::Unauthenticated, Reason::SessionProofExpired, "of another time", &[]);
    for (failures, answered, code) in [
        (vec![down(), refusal()], false, Code::PermissionDenied),
        (vec![full(), refusal()], true, Code::PermissionDenied),
        (vec![down(), full()], true, Code::ResourceExhausted),
        (vec![down(), Status::from_error("reset".into())], false, Code::Unavailable),
        (Vec::new(), false, Code::Unavailable),
        // If one node reports an expired proof, its clock is wrong. If all do, the caller's is.
        (vec![late()], true, Code::Unavailable),
        (vec![late(), down()], false, Code::Unavailable),
        (vec![late(), late()], false, Code::Unauthenticated),
    ] {
        assert_eq!(reported(failures.clone(), answered), code, "{failures:?}, {answered}");
    }
}

/// How a fake node responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    /// Has or stores the chunk.
    Has,
    Lacks,
    Fails,
    /// Rejects the caller's proof as expired.
    RejectsAsExpired,
    Hangs,
}

/// Three fake storage nodes with configurable behaviour.
struct Nodes {
    behaviours: Arc<Mutex<[Behaviour; 3]>>,
    view: View,
}

#[derive(Clone)]
struct FakeNode {
    behaviours: Arc<Mutex<[Behaviour; 3]>>,
    number: usize,
}

impl FakeNode {
    async fn has(&self) -> Result<bool, Status> {
        let behaviours = self.behaviours.lock()[self.number];
        match behaviours {
            Behaviour::Has => Ok(true),
            Behaviour::Lacks => Ok(false),
            Behaviour::Fails => Err(Status::unavailable("the node is ill")),
            Behaviour::RejectsAsExpired => Err(status(
                Code::Unauthenticated,
                Reason::SessionProofExpired,
                "of another time",
                &[],
            )),
            Behaviour::Hangs => std::future::pending().await,
        }
    }

    async fn stored(&self, count: usize) -> Result<Vec<pb::Stored>, Status> {
        let receipts = if self.has().await? { vec![Bytes::from_static(b"r")] } else { Vec::new() };
        Ok(vec![pb::Stored { chunk_id: Bytes::new(), receipts }; count])
    }
}

#[tonic::async_trait]
impl ChunkService for FakeNode {
    async fn put_chunks(
        &self,
        request: Request<pb::PutChunksRequest>,
    ) -> Result<Response<pb::PutChunksResponse>, Status> {
        let stored = self.stored(request.get_ref().chunks.len()).await?;
        Ok(Response::new(pb::PutChunksResponse { stored }))
    }

    async fn get_chunks(
        &self,
        request: Request<pb::GetChunksRequest>,
    ) -> Result<Response<pb::GetChunksResponse>, Status> {
        let data = if self.has().await? { Bytes::from_static(b"one") } else { Bytes::new() };
        let fetched = pb::Fetched { chunk_id: Bytes::new(), data };
        let fetched = vec![fetched; request.get_ref().chunk_ids.len()];
        Ok(Response::new(pb::GetChunksResponse { fetched }))
    }

    async fn renew_receipts(
        &self,
        request: Request<pb::RenewReceiptsRequest>,
    ) -> Result<Response<pb::RenewReceiptsResponse>, Status> {
        let stored = self.stored(request.get_ref().chunk_ids.len()).await?;
        Ok(Response::new(pb::RenewReceiptsResponse { stored, unknown: Vec::new() }))
    }
}

impl Nodes {
    async fn start() -> Self {
        let behaviours = Arc::new(Mutex::new([Behaviour::Has; 3]));
        let mut nodes = Vec::new();
        for number in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = format!("http://{}", listener.local_addr().unwrap());
            let service =
                ChunkServiceServer::new(FakeNode { behaviours: Arc::clone(&behaviours), number });
            let incoming = TcpIncoming::from(listener);
            tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
            let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
            let in_flight = Arc::new(Semaphore::new(1 << 20));
            nodes.push(Node::new(
                node_id(number),
                Connections::new(channel.into(), []),
                in_flight,
                true,
            ));
        }
        let table = (0..3u16 << 10).map(|at| at % 3).collect();
        let layout = Layout::new(1, 10, 3, (0..3).map(node_id).collect(), table).unwrap();
        Self { behaviours, view: View::new(layout, Vec::new(), nodes) }
    }

    /// The outcomes of a put, a get and a renewal when the nodes behave as given.
    async fn run_operations(&self, behaviours: [Behaviour; 3]) -> (Put, Get, Renewal) {
        *self.behaviours.lock() = behaviours;
        let proof = BinaryMetadataValue::from_bytes(b"proof");
        let (view, ticket, tasks) = (&self.view, Bytes::new(), Shutdown::new());
        let replicator = Replicator { view, proof: &proof };
        let (id, bytes) = chunk(b"one");
        let unavailable = |failure: Failure| match failure {
            Failure::Refused(refusal) => {
                assert_eq!(refusal.code(), Code::Unavailable, "{behaviours:?}")
            }
            Failure::Moved => panic!("nothing moved"),
        };
        let put = replicator.put(&ticket, &[(id, bytes)], &tasks, Arc::new(())).await;
        let put = put.map_err(unavailable).is_ok();
        let get = match replicator.get(&ticket, &[id], Check::Here).await.map_err(unavailable) {
            Ok(found) if found[0].is_empty() => Get::NotHere,
            Ok(_) => Get::Here,
            Err(()) => Get::Unavailable,
        };
        let renewed = replicator.renew(&ticket, &[id], &tasks, Arc::new(())).await;
        let renewal = match renewed.map_err(unavailable) {
            Ok(answer) if !answer.stored[0].receipts.is_empty() => Renewal::Kept,
            Ok(answer) if answer.unknown == [0] => Renewal::Unknown,
            Ok(_) => Renewal::NotHere,
            Err(()) => Renewal::Unavailable,
        };
        (put, get, renewal)
    }
}

/// Whether a chunk was stored.
type Put = bool;

#[derive(Debug, PartialEq, Eq)]
enum Get {
    Here,
    NotHere,
    Unavailable,
}

#[derive(Debug, PartialEq, Eq)]
enum Renewal {
    Kept,
    NotHere,
    Unknown,
    Unavailable,
}

fn node_id(number: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(number).unwrap() + 1; 16])
}

/// For every combination of three nodes' responses: one failed or skewed node does not change the others' result, and
/// never counts as lacking the chunk.
#[tokio::test]
async fn all_response_combinations_distinguish_absent_from_unknown() {
    const ALL: [Behaviour; 4] =
        [Behaviour::Has, Behaviour::Lacks, Behaviour::Fails, Behaviour::RejectsAsExpired];
    let nodes = Nodes::start().await;
    for first in ALL {
        for second in ALL {
            for third in ALL {
                let behaviours = [first, second, third];
                let count = |which: Behaviour| behaviours.iter().filter(|it| **it == which).count();
                let (have, lack) = (count(Behaviour::Has), count(Behaviour::Lacks));
                if count(Behaviour::RejectsAsExpired) == 3 {
                    // This means that the caller's clock is wrong, which another test covers.
                    continue;
                }
                let get = match (have, lack) {
                    (1.., _) => Get::Here,
                    (0, 3) => Get::NotHere,
                    _ => Get::Unavailable,
                };
                let renewal = match (have, lack) {
                    (2.., _) => Renewal::Kept,
                    (_, 2..) => Renewal::NotHere,
                    (0, 0) => Renewal::Unavailable,
                    _ => Renewal::Unknown,
                };
                assert_eq!(
                    nodes.run_operations(behaviours).await,
                    (have >= 2, get, renewal),
                    "{behaviours:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn renewal_does_not_wait_for_hung_node() {
    let nodes = Nodes::start().await;
    let proof = BinaryMetadataValue::from_bytes(b"proof");
    let replicator = Replicator { view: &nodes.view, proof: &proof };
    let (id, tasks) = (chunk(b"one").0, Shutdown::new());
    for (others, is_present) in [(Behaviour::Has, true), (Behaviour::Lacks, false)] {
        for hung_node in 0..3 {
            let mut behaviours = [others; 3];
            behaviours[hung_node] = Behaviour::Hangs;
            *nodes.behaviours.lock() = behaviours;
            let renewed =
                replicator.renew(&Bytes::new(), &[id], &tasks, Arc::new(())).await.unwrap();
            assert_eq!(!renewed.stored[0].receipts.is_empty(), is_present);
            assert!(renewed.unknown.is_empty());
        }
    }
}

/// A holder without a known address counts as unanswered, even if the other two report the chunk absent.
#[tokio::test]
async fn unreachable_holder_counts_as_unknown() {
    let all = Nodes::start().await;
    let known = all.view.nodes().filter(|node| node.id != node_id(2)).cloned();
    let table = (0..3u16 << 10).map(|at| at % 3).collect();
    let layout = Layout::new(1, 10, 3, (0..3).map(node_id).collect(), table).unwrap();
    let nodes = Nodes {
        behaviours: Arc::clone(&all.behaviours),
        view: View::new(layout, Vec::new(), known),
    };
    let answers = nodes.run_operations([Behaviour::Lacks; 3]).await;
    assert_eq!(answers, (false, Get::Unavailable, Renewal::NotHere));
}
