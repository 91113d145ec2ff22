//! Session proofs, logins, and the identity of other servers.

use super::*;

/// Proves S24 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_proofs_and_bundles_are_rejected() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let mallory = User::registered(&group, 0, "mallory").await;
    let now = unix_ms();

    // Reads require a fresh proof of an open session.
    let valid_proof = alice.proof(now + 50_000);
    let other_key = coffer_model::session::SessionProof {
        key: coffer_model::signing::Signer::public_key(&mallory.session),
        ..valid_proof.clone()
    };
    let other_cluster = coffer_model::session::SessionProof {
        audience: coffer_model::id::ClusterId::from_bytes([1; 32]),
        ..valid_proof.clone()
    };
    let rows = [
        ("forged", valid_proof.sign(&mallory.session), "SESSION_PROOF_INVALID"),
        ("of another session's key", other_key.sign(&mallory.session), "SESSION_CLOSED"),
        ("for another cluster", other_cluster.sign(&alice.session), "SESSION_PROOF_INVALID"),
        (
            "expired",
            alice.proof(now - CLOCK_SKEW_MS_MAX - 1000).sign(&alice.session),
            "SESSION_PROOF_EXPIRED",
        ),
        ("too far ahead", alice.proof(now + 600_000).sign(&alice.session), "SESSION_PROOF_EXPIRED"),
        ("rubbish", vec![1, 2, 3], "SESSION_PROOF_INVALID"),
        ("too long", vec![0; 4096], "SESSION_PROOF_INVALID"),
    ];
    for (what, header, expected) in rows {
        let request = with_header(alice.walk_request("a", 0), &header);
        let error = directory(&channel).read(request).await.unwrap_err();
        assert_eq!(
            (error.code(), reason(&error).as_str()),
            (Code::Unauthenticated, expected),
            "{what}"
        );
    }
    let bare = Request::new(alice.walk_request("a", 0));
    let error = directory(&channel).read(bare).await.unwrap_err();
    assert_eq!(reason(&error), "SESSION_REQUIRED");

    // A bundle that can never apply is rejected with the reason.
    let submit = async |user: &User, submission: Vec<u8>| {
        let request = user.request(pb::SubmitRequest { submission: submission.into() });
        directory(&channel).submit(request).await.unwrap_err()
    };
    let draft = || Draft::default().file(alice.home, "a", &[], 0);
    let mut tampered = alice.submission(draft());
    let middle = tampered.len() / 2;
    tampered[middle] ^= 1;
    assert_eq!(reason(&submit(&alice, tampered).await), "BUNDLE_REJECTED");
    let error = submit(&alice, vec![7; 5 << 20]).await;
    assert!(matches!(rejection(&error), BundleRejection::Malformed(_)));
    assert_eq!(error.code(), Code::FailedPrecondition);
    // A bundle submitted with another user's session proof is rejected.
    let error = submit(&mallory, alice.submission(draft())).await;
    assert_eq!(rejection(&error), BundleRejection::Session);
    assert_eq!(error.code(), Code::Unauthenticated);
    // An expired bundle: the rejection includes the current log time.
    let session = coffer_model::bundle::Author::Session(alice.certificate.hash());
    let log_time = coffer_model::time::LogTime::from_unix_ms(group.log_time().await);
    let past = coffer_model::time::LogTime::from_unix_ms(1000);
    let error = submit(&alice, alice.sign(draft(), session, past)).await;
    assert!(matches!(rejection(&error), BundleRejection::Expired(time) if time >= log_time));
    // None of the rejected bundles was applied.
    let read = alice.walk(&channel, "a").await;
    let Some(pb::answer::Answer::Walk(walk)) = &read.answers[0].answer else { panic!() };
    assert!(walk.steps.is_empty());
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_verifies_password_and_throttles_failures() {
    let mut group = TestGroup::running(3).await;
    let leader = group.leader().await;
    let follower = follower_of(leader);
    let (at_leader, at_follower) = (group.channel(leader), group.channel(follower));
    let alice = User::registered(&group, leader, "alice").await;

    // A login can start at one member and finish at another.
    for channels in [(&at_leader, &at_follower), (&at_follower, &at_leader)] {
        let login = alice.login(channels, b"secret").await.unwrap();
        assert_eq!(login.keyring, "keyring of alice".as_bytes());
        assert!(login.log_time_ms > 0);
        let proof: OpProof = decode("op proof", &login.user_proof).unwrap();
        proof.verify(&group.id, |_, _| false).unwrap();
    }
    let wrong = alice.login((&at_follower, &at_follower), b"guess").await.unwrap_err();
    assert_eq!((wrong.code(), reason(&wrong).as_str()), (Code::Unauthenticated, "WRONG_PASSWORD"));

    // An unknown name is indistinguishable from a wrong password.
    let mut unknown_user = User::registered(&group, leader, "bob").await;
    unknown_user.name = "nobody".parse().unwrap();
    let unknown = unknown_user.login((&at_leader, &at_leader), b"guess").await.unwrap_err();
    assert_eq!((unknown.code(), unknown.message()), (wrong.code(), wrong.message()));
    assert_eq!(unknown.details(), wrong.details());

    // Any member returns an existing user's encrypted keyring without a login.
    let keyring = async |name: &str| {
        coffer_proto::v1::login_service_client::LoginServiceClient::new(at_follower.clone())
            .get_keyring(pb::GetKeyringRequest { name: name.to_owned() })
            .await
    };
    let response = keyring("alice").await.unwrap().into_inner();
    assert_eq!(response.keyring, "keyring of alice".as_bytes());
    let proof: OpProof = decode("op proof", &response.user_proof).unwrap();
    proof.verify(&group.id, |_, _| false).unwrap();
    let unknown = keyring("somebody").await.unwrap_err();
    assert_eq!((unknown.code(), reason(&unknown).as_str()), (Code::NotFound, "USER_UNKNOWN"));

    // Only failed logins count towards the rate limit.
    for _ in 0..12 {
        alice.login((&at_leader, &at_leader), b"secret").await.unwrap();
    }
    let limited = async {
        loop {
            let error = alice.login((&at_leader, &at_leader), b"guess").await.unwrap_err();
            if error.code() == Code::ResourceExhausted {
                return error;
            }
            assert_eq!(reason(&error), "WRONG_PASSWORD");
        }
    };
    let limited = tokio::time::timeout(TEST_TIMEOUT, limited).await.unwrap();
    assert_eq!(reason(&limited), "TOO_MANY_ATTEMPTS");
    // The same limit applies to fetching the keyring.
    assert_eq!(reason(&keyring("alice").await.unwrap_err()), "TOO_MANY_ATTEMPTS");
    assert!(retry_delay(&limited).is_some());

    // An unknown or used attempt ID is rejected.
    let spent = pb::FinishLoginRequest { attempt: vec![0; 24].into(), message: vec![].into() };
    let spent = coffer_proto::v1::login_service_client::LoginServiceClient::new(at_leader)
        .finish_login(spent)
        .await
        .unwrap_err();
    assert_eq!(reason(&spent), "LOGIN_EXPIRED");
    group.stop_all().await;
}

/// A valid certificate alone does not grant access to the member service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_service_requires_listed_member() {
    let mut group = TestGroup::running(1).await;
    group.leader().await;
    let member = |id: [u8; 16]| ProcessId::new("metadata", id).unwrap();
    let vote = Vote::new(u64::MAX, group.descriptor.members[0].id.as_u64());
    let request = openraft::raft::VoteRequest::new(vote, None);
    let message = crate::storage::codec::encode_vote_request(&request);
    let ask = async |channel: Channel| {
        let request = internal_pb::VoteRequest { message: message.clone().into() };
        member_client(channel).vote(request).await.unwrap_err()
    };
    let rows = [
        (group.channel_as(0, &member([1; 16])), "NOT_IN_DESCRIPTOR"),
        (group.channel(0), "NOT_IN_DESCRIPTOR"),
        (group.node_channel(0, 0), "NOT_A_MEMBER"),
    ];
    for (channel, expected) in rows {
        let error = ask(channel.clone()).await;
        assert_eq!((error.code(), reason(&error).as_str()), (Code::PermissionDenied, expected));
        let clock = member_client(channel).read_clock(internal_pb::ReadClockRequest {}).await;
        assert_eq!(clock.unwrap_err().code(), Code::PermissionDenied);
    }
    // A certificate from another CA fails the handshake.
    let stranger = BuiltinCa::ephemeral().unwrap();
    let mut files =
        stranger.issue_into(&group.dir.path().join("stranger"), &[], &member([1; 16])).unwrap();
    files.ca = group.configs[0].tls.ca.clone();
    let error = ask(group.channel_with(0, &files)).await;
    assert_ne!(error.code(), Code::PermissionDenied);
    group.stop_all().await;
}

/// A storage node, or a member with another ID, listens at a member's address and must not be called.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channels_verify_member_identity() {
    let group = TestGroup::prepared(2).await;
    let (address, member_id) = (group.configs[1].listen, group.descriptor.members[1].id);
    let opened = Opened::open(&group.configs[0]).unwrap();
    let channels = MemberChannels::new(&opened.group, &opened.tls, &Moved::default()).unwrap();
    let stranger = ProcessId::new("metadata", [1; 16]).unwrap();
    let node = ProcessId::new("storage", *node_id(0).as_bytes()).unwrap();
    let expected_process =
        process_of_certificate(&read_certificates(&group.configs[1].tls.certificate).unwrap());
    for (peer, is_accepted) in [(stranger, false), (node, false), (expected_process.unwrap(), true)]
    {
        let files = group.dir.path().join("answering");
        let files = group.authority.issue_into(&files, &[], &peer).unwrap();
        let server = GrpcServer::new(
            LiveTls::load(files, ClientAuth::Required).unwrap(),
            ServerLimits::standard(),
        );
        let (stop, listener) = (CancellationToken::new(), group.listen_as(1).await);
        assert_eq!(listener.local_addr().unwrap(), address);
        let routes = tonic::service::Routes::new(Health::new().await.service());
        let serving = tokio::spawn(server.serve(listener, routes, stop.clone()));
        let call =
            channels.raft(member_id).unwrap().read_clock(internal_pb::ReadClockRequest {}).await;
        // Only a server with the expected identity receives the call, and answers `Unimplemented`.
        let expected = if is_accepted { Code::Unimplemented } else { Code::Unavailable };
        assert_eq!(call.unwrap_err().code(), expected, "{peer}");
        stop.cancel();
        serving.await.unwrap().unwrap();
    }
}
