//! Downloads from peers, publishing, messages and lending.

use std::time::SystemTime;

use coffer_model::object::Role;

use super::sharing::{People, names, write};
use super::*;
use crate::local::cache::ChunkCache;
use crate::peer::lend::{LendOptions, LendReport};
use crate::peer::messages::{Incoming, MessageFilter, Outgoing};
use crate::peer::published::PublishOptions;
use crate::testing::peers::{FakePeer, PeerBehaviour};

/// A stored file, and peers that claim to have it.
struct Network {
    world: World,
    content: Vec<u8>,
    peers: Vec<FakePeer>,
}

impl Network {
    async fn new(behaviours: &[PeerBehaviour]) -> Self {
        Self::with_chunks(8, behaviours).await
    }

    async fn with_chunks(chunks: usize, behaviours: &[PeerBehaviour]) -> Self {
        let world = World::new().await;
        let content = noise(chunks * MIB, 3);
        world.put("/ada/film", &content).await;
        let mut peers = Vec::new();
        for (number, behaviour) in behaviours.iter().enumerate() {
            let dir = world.dir.path().join(format!("peer-{number}"));
            peers.push(FakePeer::start(&world.cluster, &dir, *behaviour).await);
        }
        let sources = peers.iter().map(|peer| peer.source.clone()).collect();
        world.cluster.known_peers.lock().sources = sources;
        Self { world, content, peers }
    }

    /// Downloads the file, and returns how many chunks came from the storage nodes.
    async fn get(&self, session: &Session) -> u64 {
        let before = self.world.cluster.calls("get_chunk");
        let to = self.world.dir.path().join("film");
        let options = GetOptions { overwrite: true, ..GetOptions::standard() };
        let from = path("/ada/film");
        let download = session.get_file(&from, &to, &options, &NoProgress);
        timeout(Duration::from_secs(30), download).await.unwrap().unwrap();
        assert!(fs::read(&to).unwrap() == self.content);
        self.world.cluster.calls("get_chunk") - before
    }
}

#[tokio::test]
async fn downloads_from_peers() {
    let network = Network::new(&[PeerBehaviour::Honest, PeerBehaviour::Honest]).await;
    assert_eq!(network.get(&network.world.session).await, 0);
    let served: Vec<u64> = network.peers.iter().map(FakePeer::served).collect();
    assert_eq!(served.iter().sum::<u64>(), 8, "{served:?}");
    assert_eq!(network.world.session.ways().peers.calls, 8);
}

/// A faulty peer only costs time, and one that sends corrupt data is not asked again. Runs each fault alone and beside
/// an honest peer.
#[tokio::test]
async fn faulty_peer_never_corrupts_download() {
    let faulty_behaviours = [
        PeerBehaviour::Corrupt,
        PeerBehaviour::Stalls,
        PeerBehaviour::Rejects,
        PeerBehaviour::Empty,
        PeerBehaviour::Leaves { after: 2 },
    ];
    // Build all networks first: that work would delay the handshakes, which time out after a second.
    let mut networks = Vec::new();
    for behaviour in faulty_behaviours {
        let alone = Network::new(&[behaviour]).await;
        networks.push((behaviour, alone, Network::new(&[behaviour, PeerBehaviour::Honest]).await));
    }
    let cases = networks.into_iter().map(|(behaviour, alone, network)| async move {
        assert!(alone.get(&alone.world.session).await >= 6, "{behaviour:?}");
        network.get(&network.world.session).await;
        if behaviour == PeerBehaviour::Corrupt {
            let corrupt_chunks_served = network.peers[0].served();
            assert_eq!(
                network.get(&network.world.session).await,
                0,
                "the honest peer serves all chunks"
            );
            assert_eq!(
                network.peers[0].served(),
                corrupt_chunks_served,
                "the liar is not asked again"
            );
        }
        // Random certificates decide which peer is asked for which chunk, so all may go to the faulty peer first.
        assert!(network.peers[1].served() > 0, "{behaviour:?}");
    });
    futures_util::future::join_all(cases).await;
}

/// A brief outage of the metadata members must not move the rest of the download to the storage nodes.
#[tokio::test]
async fn temporarily_unavailable_peer_is_retried() {
    let network = Network::with_chunks(4, &[PeerBehaviour::Pauses]).await;
    assert_eq!(network.get(&network.world.session).await, 0);
}

/// Peers stay in use while a new leader does not know them yet.
#[tokio::test]
async fn peers_stay_in_use_after_leader_change() {
    let network = Network::new(&[PeerBehaviour::Honest]).await;
    let World { session, cluster, .. } = &network.world;
    session.limit_bandwidth(4 << 20);
    let clear_sources = async {
        while cluster.calls("find_sources") == 0 {
            tokio::task::yield_now().await;
        }
        cluster.known_peers.lock().sources.clear();
    };
    assert_eq!(tokio::join!(network.get(session), clear_sources).0, 0);
    assert!(cluster.calls("find_sources") > 1);
}

/// A slow peer must not limit the download: the storage nodes are used in parallel.
#[tokio::test]
async fn slow_peer_does_not_stall_download() {
    let network = Network::with_chunks(48, &[PeerBehaviour::Slow]).await;
    let from_servers = network.get(&network.world.session).await;
    assert!(from_servers >= 8, "{from_servers}");
    assert!(network.peers[0].served() >= 4);
}

/// Chunks that the storage nodes have lost come from a peer, even an overloaded one beside a corrupt one.
#[tokio::test]
async fn lost_chunks_are_fetched_from_peers() {
    let network = Network::new(&[PeerBehaviour::Overloaded, PeerBehaviour::Corrupt]).await;
    network.world.cluster.lose_chunks(|_| true);
    network.get(&network.world.session).await;
    assert_eq!(network.peers[0].served(), 8);
}

/// A machine at a peer's address with a different certificate is not used.
#[tokio::test]
async fn peer_must_present_its_certificate() {
    let network = Network::new(&[PeerBehaviour::Honest]).await;
    let source = network.peers[0].source.clone();
    let dir = network.world.dir.path().join("stranger");
    let stranger = FakePeer::start(&network.world.cluster, &dir, PeerBehaviour::Honest).await;
    let addresses = stranger.source.addresses.clone();
    network.world.cluster.known_peers.lock().sources =
        vec![coffer_proto::v1::Source { addresses, ..source }];
    assert_eq!(network.get(&network.world.session).await, 8);
    assert_eq!(stranger.served(), 0);
}

/// The bandwidth limit applies to uploads, and to downloads from any source.
#[tokio::test]
async fn transfers_respect_bandwidth_limit() {
    let network = Network::new(&[PeerBehaviour::Honest]).await;
    network.world.session.limit_bandwidth(2 << 20);
    // The first of the eight chunks starts at once.
    let (minimum, started) = (Duration::from_millis(3500), std::time::Instant::now());
    network.get(&network.world.session).await;
    let fetched = started.elapsed();
    assert!(fetched >= minimum, "{fetched:?}");
    network.world.put("/ada/copy", &network.content).await;
    assert!(started.elapsed() - fetched >= minimum);
}

pub(super) fn about(text: &str) -> PublishOptions {
    PublishOptions { about: Some(text.to_owned()), ..PublishOptions::default() }
}

/// Every logged-in user can find and read a publication, but nothing else in that home.
/// Proves S66 of docs/semantics.md.
#[tokio::test]
async fn publications_are_readable_by_all_users() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/trips/2024"), true).await.unwrap();
    let photo = noise(2 * MIB, 1);
    write(ada, "/ada/trips/2024/sea.jpg", &photo).await.unwrap();
    write(ada, "/ada/diary", b"mine").await.unwrap();
    assert_eq!(bob.search("").await.unwrap(), []);

    let published_path =
        ada.publish(&path("/ada/trips"), &about("From the North Sea"), &NoProgress).await.unwrap();
    assert_eq!(published_path.to_string(), "/ada/public/trips");
    write(ada, "/ada/poem", b"short").await.unwrap();
    ada.publish(&path("/ada/poem"), &PublishOptions::default(), &NoProgress).await.unwrap();

    let found = bob.search("").await.unwrap();
    let rows: Vec<_> = found
        .iter()
        .map(|it| (it.path.to_string(), it.about.as_str(), it.bytes, it.files))
        .collect();
    let trips = ("/ada/public/trips".to_owned(), "From the North Sea", 2 * MIB as u64, 1);
    assert_eq!(rows, [("/ada/public/poem".to_owned(), "", 5, 1), trips]);
    for (words, count) in [("north TRIPS", 1), ("ada", 2), ("north poem", 0), ("mine", 0)] {
        assert_eq!(bob.search(words).await.unwrap().len(), count, "{words}");
    }
    assert!(read(&bob, "/ada/public/trips/2024/sea.jpg").await.unwrap() == photo);
    for private in ["/ada/diary", "/ada/trips/2024/sea.jpg"] {
        assert!(matches!(read(&bob, private).await, Err(ClientError::Denied { .. })), "{private}");
    }
    assert!(write(&bob, "/ada/public/poem", b"other").await.is_err());
    assert_eq!(names(&bob, "/").await, ["bob"], "what is public is searched, not listed");
    // A user who registers later finds it too.
    let carol = people.join("carol").await;
    assert_eq!(carol.search("poem").await.unwrap().len(), 1);

    // Republishing removes the entries that the source no longer has.
    ada.remove(&path("/ada/trips/2024"), true).await.unwrap();
    ada.publish(&path("/ada/trips"), &PublishOptions::default(), &NoProgress).await.unwrap();
    assert!(read(&bob, "/ada/public/trips/2024/sea.jpg").await.is_err());
    ada.unpublish("poem").await.unwrap();
    assert!(read(&bob, "/ada/public/poem").await.is_err());
    assert_eq!(bob.search("poem").await.unwrap(), []);
    for wrong in ["poem", "../diary", "/ada/diary", "/ada/public", ""] {
        assert!(ada.unpublish(wrong).await.is_err(), "{wrong}");
    }
    for wrong in ["/ada", "/ada/public/trips", "/ada/public", "/ada/nothing"] {
        let rejected = ada.publish(&path(wrong), &PublishOptions::default(), &NoProgress).await;
        assert!(rejected.is_err(), "{wrong}");
    }
    assert!(read(ada, "/ada/diary").await.unwrap() == b"mine");
}

pub(super) fn texts(inbox: &crate::peer::messages::Inbox) -> Vec<String> {
    let text = |message: &crate::peer::messages::Message| match &message.content {
        Incoming::Text(text) => text.clone(),
        Incoming::File { name, bytes, .. } => format!("{name}: {bytes}"),
    };
    inbox.messages.iter().map(text).collect()
}

/// Messages arrive once and in order across a user's machines. Those from unknown senders are only counted.
/// Proves S67 of docs/semantics.md.
#[tokio::test]
async fn messages_arrive_once_in_order() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, second) = people.join_on_two_machines("bob").await;
    let carol = people.join("carol").await;
    let (to_bob, to_ada) = ("bob".parse().unwrap(), "ada".parse().unwrap());
    ada.mkdir(&path("/ada/work"), false).await.unwrap();
    people.give(ada, "/ada/work", "bob", Role::Reader).await;
    bob.mkdir(&path("/bob/work"), false).await.unwrap();
    people.give(&bob, "/bob/work", "ada", Role::Reader).await;
    carol.mkdir(&path("/carol/bait"), false).await.unwrap();
    people.give(&carol, "/carol/bait", "bob", Role::Reader).await;

    let sent: Vec<String> = (1..=12).map(|number| format!("{number}\u{1b}[31m\n")).collect();
    for text in &sent {
        ada.send(&to_bob, Outgoing::Text(text), &NoProgress).await.unwrap();
    }
    assert_eq!(people.world.cluster.known_peers.lock().notified, vec!["bob"; 12]);
    carol.send(&to_bob, Outgoing::Text("buy this"), &NoProgress).await.unwrap();
    let inbox = bob.inbox(&MessageFilter::New).await.unwrap();
    assert_eq!(texts(&inbox), sent);
    assert!(inbox.is_marked_read);
    assert_eq!(inbox.unknown.into_iter().collect::<Vec<_>>(), [("carol".parse().unwrap(), 1)]);
    assert_eq!(texts(&second.inbox(&MessageFilter::New).await.unwrap()), [""; 0]);
    assert_eq!(texts(&second.inbox(&MessageFilter::All).await.unwrap()), sent);
    let from_carol = second.inbox(&MessageFilter::From("carol".parse().unwrap())).await.unwrap();
    assert_eq!(texts(&from_carol), ["buy this"]);

    let photo = noise(2 * MIB, 1);
    let local = people.world.dir.path().join("sea.jpg");
    fs::write(&local, &photo).unwrap();
    bob.send(&to_ada, Outgoing::Local(&local), &NoProgress).await.unwrap();
    write(&bob, "/bob/notes", b"stored").await.unwrap();
    bob.send(&to_ada, Outgoing::Stored(&path("/bob/notes")), &NoProgress).await.unwrap();
    let files = ada.inbox(&MessageFilter::Files).await.unwrap();
    assert_eq!(texts(&files), [format!("sea.jpg: {}", 2 * MIB), "notes: 6".to_owned()]);
    let Incoming::File { path: from, .. } = &files.messages[0].content else { panic!("a file") };
    assert!(ada.read_range(from, None, 0, u64::MAX).await.unwrap() == photo);
    ada.mark_received(&files.messages[0]).await.unwrap();
    assert_eq!(texts(&ada.inbox(&MessageFilter::Files).await.unwrap()), ["notes: 6"]);
    assert_eq!(
        ada.inbox(&MessageFilter::New).await.unwrap().messages.len(),
        2,
        "they are messages too"
    );

    assert!(carol.read_range(from, None, 0, 1).await.is_err(), "nobody else reads them");
    assert_eq!(names(ada, "/ada").await, ["work"], "they are not among the files");
    for (who, text) in [("ada", "to myself"), ("nobody", "hello"), ("bob", "")] {
        let sent = ada.send(&who.parse().unwrap(), Outgoing::Text(text), &NoProgress).await;
        assert!(sent.is_err(), "{who}");
    }
}

/// Runs one round of lending, as `coffer peer` does.
async fn lend(world: &World, cache: &Arc<ChunkCache>, capacity: u64, restores: bool) -> LendReport {
    cache.tidy_lent(capacity, SystemTime::now()).unwrap();
    let options = LendOptions { restores, bytes_per_second: 0 };
    world.session.lend(&[path("/ada")], cache, &options).await.unwrap()
}

/// A full cache causes no downloads, and the replica of a previous version is evicted for the current one.
#[tokio::test]
async fn full_lending_cache_keeps_current_versions() {
    let world = World::new().await;
    world.put("/ada/a", &noise(MIB, 1)).await;
    world.put("/ada/b", &noise(2 * MIB, 2)).await;
    let cache = Arc::new(ChunkCache::at(world.dir.path().join("lent")));
    let _serving = cache.serve().unwrap().unwrap();
    let round = async || {
        let before = world.cluster.calls("get_chunk");
        let lent = lend(&world, &cache, (3 << 20) + 100_000, false).await;
        (lent.files, world.cluster.calls("get_chunk") - before)
    };
    assert_eq!([round().await, round().await], [(2, 3), (2, 0)]);
    world.put("/ada/b", &noise(2 * MIB, 3)).await;
    assert_eq!([round().await, round().await, round().await], [(1, 0), (2, 2), (2, 0)]);

    let kept = || cache.tidy_lent(u64::MAX, SystemTime::now()).unwrap().files.len();
    let options = LendOptions { restores: false, bytes_per_second: 0 };
    world.session.lend(&[path("/ada/mistyped")], &cache, &options).await.unwrap_err();
    assert_eq!(kept(), 2, "a folder that is not found costs no copies");
    let (longer, more) = (path("/ada/b"), noise(MIB, 4));
    world
        .session
        .overwrite_range(&longer, 2 << 20, &more, &WriteOptions::standard())
        .await
        .unwrap();
    assert_eq!(
        (round().await, kept()),
        ((1, 0), 2),
        "the previous version shares most chunks with the current one"
    );
}

/// A lender keeps complete replicas within its space limit, and restores chunks that the storage nodes have lost.
#[tokio::test]
async fn lent_replicas_restore_lost_chunks() {
    let world = World::new().await;
    let content = noise(3 * MIB, 1);
    world.put("/ada/a", &content).await;
    world.put("/ada/note", b"short").await;
    let cache = Arc::new(ChunkCache::at(world.dir.path().join("lent")));
    let _serving = cache.serve().unwrap().unwrap();
    let lend = async |capacity, restores| lend(&world, &cache, capacity, restores).await;
    let fetches = world.cluster.calls("get_chunk");
    assert_eq!(lend(2 << 20, false).await, LendReport { files: 1, missing: 1, restored: 0 });
    assert_eq!(world.cluster.calls("get_chunk"), fetches, "what does not fit is not fetched");
    assert_eq!(lend(10 << 20, false).await, LendReport { files: 2, missing: 0, restored: 0 });

    world.cluster.lose_chunks(|_| true);
    assert!(world.get("/ada/a").await.is_err());
    assert_eq!(lend(10 << 20, true).await, LendReport { files: 2, missing: 0, restored: 3 });
    assert!(world.get("/ada/a").await.unwrap() == content);
}
