use super::*;

fn session(number: u32) -> CertificateHash {
    CertificateHash::from_hash(Hash::of("a test", &number.to_le_bytes()))
}

fn user(number: u8) -> PrincipalId {
    PrincipalId::from_bytes([number; 16])
}

fn info(certificate: &str) -> PeerInfo {
    PeerInfo { certificate: certificate.into(), ..PeerInfo::default() }
}

const FILE: FileVersion = (InodeId::from_bytes([9; 16]), 3);

fn sessions(peers: &[Peer]) -> Vec<CertificateHash> {
    peers.iter().map(|peer| peer.session).collect()
}

/// A peer expires after three missed heartbeats. A new leader starts empty and reports its list as incomplete.
#[test]
fn peers_expire_without_heartbeats() {
    let (presence, began) = (Presence::default(), Instant::now());
    let at = |seconds: u64| Moment { term: 1, now: began + Duration::from_secs(seconds) };
    let beat = |at: Moment, number: u32, files| {
        presence.heartbeat(at, 7, (session(number), user(1)), info("a"), files).unwrap()
    };
    assert_eq!(beat(at(0), 1, None), (false, HEARTBEAT_MIN), "its files are wanted");
    assert_eq!(beat(at(0), 1, Some(vec![FILE])), (true, HEARTBEAT_MIN));
    assert_eq!(beat(at(4), 1, None), (true, HEARTBEAT_MIN));
    beat(at(4), 2, None);
    beat(at(14), 2, None);
    assert_eq!(presence.all(at(18),).0.len(), 2);
    let complete_sources = |at| sessions(&presence.sources(at, &session(9), FILE, false).whole);
    assert_eq!(complete_sources(at(18)), [session(1)]);
    let (online, incomplete) = presence.all(at(19));
    assert_eq!((sessions(&online), incomplete), (vec![session(2)], false));
    assert!(complete_sources(at(19)).is_empty(), "an expired peer is not a source");
    presence.leave(at(19), &session(2));
    assert!(presence.all(at(19)).0.is_empty());
    beat(at(20), 1, Some(vec![FILE]));
    let next = Moment { term: 2, now: began + Duration::from_secs(21) };
    let (online, incomplete) = presence.all(next);
    assert!(online.is_empty() && incomplete);
    assert!(!beat(next, 1, None).0, "the new leader wants to know its files");
}

#[test]
fn peers_are_limited_per_user() {
    let (presence, at) = (Presence::default(), Moment { term: 1, now: Instant::now() });
    let beat = |number: u32, user_number: u8| {
        let owner = (session(number), user(user_number));
        presence.heartbeat(at, 0, owner, info("a"), None).map(|_| ())
    };
    let limit = u32::try_from(PEERS_PER_USER).unwrap();
    (0..limit).for_each(|number| beat(number, 1).unwrap());
    assert_eq!(beat(limit, 1), Err(TooManyPeers));
    beat(0, 1).unwrap();
    beat(limit, 2).unwrap();
}

/// Peers that fetch one file each learn only of the others in their block.
#[test]
fn concurrent_fetchers_are_grouped_into_blocks() {
    let (presence, began) = (Presence::default(), Instant::now());
    let at = Moment { term: 1, now: began };
    for number in 0..100u32 {
        let owner = (session(number), user(u8::try_from(number).unwrap()));
        presence.heartbeat(at, 0, owner, info("a"), Some(Vec::new())).unwrap();
        presence.sources(at, &session(number), FILE, true);
    }
    let fetchers_seen_by =
        |number: u32| sessions(&presence.sources(at, &session(number), FILE, true).fetching);
    let block: Vec<CertificateHash> = (32..64).map(session).collect();
    for number in [32, 50, 63] {
        let others: Vec<_> = block.iter().copied().filter(|it| *it != session(number)).collect();
        assert_eq!(fetchers_seen_by(number), others);
    }
    // A caller without a peer gets the newest block.
    assert_eq!(
        sessions(&presence.sources(at, &session(500), FILE, true).fetching),
        (96..100).map(session).collect::<Vec<_>>()
    );
    // Fetches expire.
    let later = Moment { term: 1, now: began + FETCH_TTL };
    assert!(presence.sources(later, &session(32), FILE, true).fetching.is_empty());
}
