//! Tests of automatic replacement of lost volumes under the replacement policy.

use coffer_join::volume::init_member;
use coffer_model::descriptor::{DescriptorChain, Replaced, ReplacementPolicy, join_token_hash};
use coffer_model::id::NodeId;
use coffer_model::signing::{Domain, PublicKey, Signer};
use coffer_proto::internal::join_service_client::JoinServiceClient;
use coffer_service::grpc::channel::Channel;

use super::*;
use crate::member::tests::kit::{Key, TestGroup, eventually, member_client, node_id};

/// A minimum downtime before replacement that no test reaches.
const LONG_DOWNTIME_MS: u64 = 3_600_000;

struct JoinFixture {
    group: TestGroup,
    token: JoinToken,
}

/// A storage node with a new volume.
struct NewNode {
    id: NodeId,
    key: Key,
    peer: ProcessId,
}

fn new_node(number: u8) -> NewNode {
    let id = NodeId::from_bytes([0x70 + number; 16]);
    let peer = ProcessId::new("storage", *id.as_bytes()).unwrap();
    NewNode { id, key: Key::of(&format!("new node {number}")), peer }
}

impl JoinFixture {
    /// Three members with audit logs and a replacement policy.
    async fn with_policy(silent_ms_min: u64) -> Self {
        let mut fixture = Self::without_policy().await;
        fixture.set_policy(silent_ms_min).await;
        fixture
    }

    async fn without_policy() -> Self {
        let mut group = TestGroup::prepared(3).await;
        for number in 0..3 {
            let log = group.dir.path().join(format!("audit-{number}"));
            group.configs[number].audit_log = Some(log);
            group.start(number).await.unwrap();
        }
        let channel = group.channel(0);
        eventually(async || {
            let mut client = ClusterServiceClient::new(channel.clone());
            let status = client.get_status(pb::GetStatusRequest {}).await?;
            if status.get_ref().core_version < 3 {
                return Err(Status::unavailable("not all understand it yet"));
            }
            Ok(())
        })
        .await;
        Self { group, token: JoinToken::random().unwrap() }
    }

    async fn set_policy(&mut self, silent_ms_min: u64) {
        let join_token = join_token_hash(&self.token.public_key());
        let policy = ReplacementPolicy { silent_ms_min, join_token };
        let signed = self.group.next_descriptor(|next| next.replacement = Some(policy));
        let channel = self.group.channel(self.group.any());
        eventually(async || {
            let descriptor = signed.clone().into();
            let request = pb::ChangeDescriptorRequest { descriptor };
            AdminServiceClient::new(channel.clone()).change_descriptor(request).await
        })
        .await;
    }

    /// A request by `new` to replace node `lost`, with `change` applied to the descriptor.
    fn request(
        &self,
        lost: usize,
        new: &NewNode,
        token: &JoinToken,
        change: impl FnOnce(&mut Descriptor),
    ) -> internal_pb::JoinRequest {
        let previous = &self.group.latest;
        let lost = previous.nodes[lost].id;
        let mut next = previous.with_node_replaced(lost, new.id, new.key.public_key()).unwrap();
        change(&mut next);
        let descriptor = encode(&next);
        let signature = token.sign(Domain::Replacement, &self.group.id, &descriptor);
        internal_pb::JoinRequest {
            descriptor: descriptor.into(),
            token_key: token.public_key().as_bytes().to_vec().into(),
            token_signature: signature.as_bytes().to_vec().into(),
        }
    }

    async fn join(
        &self,
        peer: &ProcessId,
        request: &internal_pb::JoinRequest,
    ) -> Result<Vec<u8>, Status> {
        let channel = self.group.channel_as(self.group.any(), peer);
        retry_until_leader(async || {
            JoinServiceClient::new(channel.clone()).join(request.clone()).await
        })
        .await
        .map(|answer| answer.descriptor.to_vec())
    }

    async fn find(
        &self,
        peer: &ProcessId,
        request: &internal_pb::FindSeatRequest,
    ) -> Result<String, Status> {
        let channel = self.group.channel_as(self.group.any(), peer);
        retry_until_leader(async || {
            JoinServiceClient::new(channel.clone()).find_seat(request.clone()).await
        })
        .await
        .map(|answer| answer.lost)
    }

    /// Fetches and verifies the descriptor chain, and returns it with the signed layouts.
    async fn verified_chain(&self) -> (DescriptorChain, Vec<Vec<u8>>) {
        let channel = self.group.channel(self.group.any());
        let answer = eventually(async || {
            let request = pb::GetDescriptorRequest { known_number: 0 };
            ClusterServiceClient::new(channel.clone()).get_descriptor(request).await
        });
        let answer = answer.await.into_inner();
        let mut chain = DescriptorChain::new(self.group.descriptor.clone());
        chain.follow(&self.group.id, &answer.successors).unwrap();
        let layouts = std::iter::once(answer.layout).chain(answer.former_layouts);
        (chain, layouts.map(Into::into).collect())
    }

    /// Stops the group and returns the decision and reason of every audit event for `method`.
    async fn audit_outcomes(mut self, method: &str) -> BTreeSet<(String, String)> {
        self.group.stop_all().await;
        let text: String = (0..3)
            .map(|number| self.group.dir.path().join(format!("audit-{number}")))
            .map(|log| std::fs::read_to_string(log).unwrap())
            .collect();
        let events =
            text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        events
            .filter(|event| event["method"].as_str().unwrap().ends_with(method))
            .map(|event| {
                let field = |name: &str| event[name].as_str().unwrap_or_default().to_owned();
                (field("decision"), field("reason"))
            })
            .collect()
    }
}

/// Retries a call while the group has no leader or is busy.
async fn retry_until_leader<T, F>(call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    eventually(async || match call().await {
        Err(status) if ["NOT_LEADER", "NO_QUORUM", "BUSY"].contains(&&*reason(&status)) => {
            Err(status)
        }
        other => Ok(other.map(tonic::Response::into_inner)),
    })
    .await
}

/// Proves S42 of docs/semantics.md.
///
/// A replacement needs the token, a permitted change, the new server's own certificate and enough downtime. Every
/// rejection is audited.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_violations_are_rejected_and_audited() {
    let mut fixture = JoinFixture::without_policy().await;
    let new = new_node(0);
    let request = fixture.request(0, &new, &fixture.token, |_| {});
    let rejection = |rejection: Result<Vec<u8>, Status>| reason(&rejection.unwrap_err());
    assert_eq!(rejection(fixture.join(&new.peer, &request).await), "NO_POLICY");

    fixture.set_policy(LONG_DOWNTIME_MS).await;
    let request = fixture.request(0, &new, &fixture.token, |_| {});
    let status = fixture.join(&new.peer, &request).await.unwrap_err();
    assert_eq!(reason(&status), "NOT_SILENT");
    let remaining_ms: u64 = reason_of(&status).unwrap().metadata["left_ms"].parse().unwrap();
    assert!((1..=LONG_DOWNTIME_MS).contains(&remaining_ms), "{remaining_ms}");
    assert!(retry_delay(&status).is_some());

    let other_token = JoinToken::random().unwrap();
    let wrong = fixture.request(0, &new, &other_token, |_| {});
    assert_eq!(rejection(fixture.join(&new.peer, &wrong).await), "WRONG_TOKEN");
    // A valid signature over different bytes.
    let another = fixture.request(1, &new, &fixture.token, |_| {});
    let forged =
        internal_pb::JoinRequest { token_signature: another.token_signature, ..request.clone() };
    assert_eq!(rejection(fixture.join(&new.peer, &forged).await), "WRONG_TOKEN");
    let extra_change =
        fixture.request(0, &new, &fixture.token, |next| next.open_registration = false);
    assert_eq!(rejection(fixture.join(&new.peer, &extra_change).await), "NOT_A_REPLACEMENT");
    let changes_zone =
        fixture.request(0, &new, &fixture.token, |next| next.nodes[0].zone = "b".to_owned());
    assert_eq!(rejection(fixture.join(&new.peer, &changes_zone).await), "NOT_A_REPLACEMENT");
    let skips_number = fixture.request(0, &new, &fixture.token, |next| next.number += 1);
    assert_eq!(rejection(fixture.join(&new.peer, &skips_number).await), "NOT_NEXT");
    // A server cannot join on behalf of another.
    assert_eq!(rejection(fixture.join(&new_node(1).peer, &request).await), "NOT_YOURS");
    let gateway = ProcessId::new("gateway", *new.id.as_bytes()).unwrap();
    assert_eq!(rejection(fixture.join(&gateway, &request).await), "NOT_YOURS");
    let (chain, _) = fixture.verified_chain().await;
    assert_eq!(chain.descriptor, fixture.group.latest);

    let audited = fixture.audit_outcomes("JoinService/Join").await;
    for (decision, reason) in [
        ("failed", "NO_POLICY"),
        ("failed", "NOT_SILENT"),
        ("denied", "WRONG_TOKEN"),
        ("denied", "NOT_A_REPLACEMENT"),
        ("denied", "NOT_YOURS"),
    ] {
        assert!(audited.contains(&(decision.to_owned(), reason.to_owned())), "{audited:?}");
    }
    assert!(audited.iter().all(|(decision, _)| decision != "allowed"), "{audited:?}");
}

/// Proves S43 of docs/semantics.md.
///
/// The descriptor and layout list the new node, and the old volume cannot rejoin. The test's nodes never report, so
/// they are all unreachable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_node_cannot_rejoin() {
    let mut fixture = JoinFixture::with_policy(1).await;
    let new = new_node(0);
    let lost = fixture.group.latest.nodes[1].id;
    let request = fixture.request(1, &new, &fixture.token, |_| {});
    let signed = fixture.join(&new.peer, &request).await.unwrap();
    let (chain, layouts) = fixture.verified_chain().await;
    let next: Descriptor = decode("descriptor", &request.descriptor).unwrap();
    assert_eq!(chain.descriptor, next);
    let link = next.check_replacement(&fixture.group.latest);
    assert_eq!(link, Ok(Replaced::Node { lost, new: new.id }));
    let layout = chain.verify_layout(&layouts[0], &fixture.group.id).unwrap();
    assert_eq!((layout.version(), layouts.len()), (2, 2));
    assert!(layout.nodes().contains(&new.id) && !layout.nodes().contains(&lost));
    // A retry returns the same descriptor.
    assert_eq!(fixture.join(&new.peer, &request).await.unwrap(), signed);

    // The new node is now accepted, and the lost one rejected.
    fixture.group.latest = next;
    fixture.group.nodes[1] = new.key;
    let number = fixture.group.any();
    let old = ProcessId::new("storage", *lost.as_bytes()).unwrap();
    let greet = async |peer: &ProcessId| {
        let channel = fixture.group.channel_as(number, peer);
        member_client(channel).greet(internal_pb::GreetRequest::default()).await
    };
    eventually(async || match greet(&new.peer).await {
        // Members adopt the descriptor asynchronously.
        Err(status) if reason(&status) == "NOT_IN_DESCRIPTOR" => Err(Status::unavailable("yet")),
        other => other,
    })
    .await;
    assert_eq!(reason(&greet(&old).await.unwrap_err()), "NOT_IN_DESCRIPTOR");
    // The lost node cannot rejoin with the token, even as a replacement for another.
    let returning = NewNode { id: lost, key: Key::of("node 1"), peer: old };
    let request = fixture.request(0, &returning, &fixture.token, |_| {});
    assert_eq!(reason(&fixture.join(&returning.peer, &request).await.unwrap_err()), "DISMISSED");
    let audited = fixture.audit_outcomes("JoinService/Join").await;
    assert!(audited.contains(&("allowed".to_owned(), String::new())), "{audited:?}");
    assert!(audited.contains(&("denied".to_owned(), "DISMISSED".to_owned())), "{audited:?}");
}

/// A member co-signs a replacement only if its own failure detector agrees, whatever the leader claims.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_cosigns_only_on_own_evidence() {
    let mut fixture = JoinFixture::with_policy(LONG_DOWNTIME_MS).await;
    let new = new_node(0);
    let request = fixture.request(0, &new, &fixture.token, |_| {});
    let vouch = async |peer: &ProcessId, request: &internal_pb::JoinRequest| {
        let channel = fixture.group.channel_as(1, peer);
        let request = internal_pb::VouchReplacementRequest {
            descriptor: request.descriptor.clone(),
            token_key: request.token_key.clone(),
            token_signature: request.token_signature.clone(),
        };
        let client = member_client(channel);
        retry_until_caught_up(async || client.clone().vouch_replacement(request.clone()).await)
            .await
    };
    let leader = fixture.group.descriptor.members[0].id;
    let leader = process_of_member(&fixture, leader);
    assert_eq!(reason(&vouch(&leader, &request).await.unwrap_err()), "NOT_SILENT");
    assert_eq!(reason(&vouch(&new.peer, &request).await.unwrap_err()), "NOT_IN_DESCRIPTOR");
    let node = ProcessId::new("storage", *node_id(1).as_bytes()).unwrap();
    assert_eq!(reason(&vouch(&node, &request).await.unwrap_err()), "NOT_A_MEMBER");

    fixture.set_policy(1).await;
    let request = fixture.request(0, &new, &fixture.token, |_| {});
    let vouch = async || {
        let channel = fixture.group.channel_as(1, &leader);
        let request = internal_pb::VouchReplacementRequest {
            descriptor: request.descriptor.clone(),
            token_key: request.token_key.clone(),
            token_signature: request.token_signature.clone(),
        };
        let client = member_client(channel);
        retry_until_caught_up(async || client.clone().vouch_replacement(request.clone()).await)
            .await
    };
    let signature = vouch().await.unwrap().signature;
    let signature = <[u8; 64]>::try_from(&signature[..]).unwrap();
    let key: PublicKey = fixture.group.descriptor.members[1].key;
    let signature = coffer_model::signing::Signature::from_bytes(signature);
    key.verify(Domain::Replacement, &fixture.group.id, &request.descriptor, &signature).unwrap();
    fixture.group.stop_all().await;
}

/// Retries a call while the member's local state is behind.
async fn retry_until_caught_up<T, F>(call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    eventually(async || match call().await {
        Err(status) if ["NO_POLICY", "NOT_NEXT", "CORE_VERSION"].contains(&&*reason(&status)) => {
            Err(Status::unavailable("it is behind"))
        }
        other => Ok(other.map(tonic::Response::into_inner)),
    })
    .await
}

fn process_of_member(fixture: &JoinFixture, member: MemberId) -> ProcessId {
    let config = fixture.group.configs.iter().zip(&fixture.group.descriptor.members);
    let (config, _) = config.into_iter().find(|(_, listed)| listed.id == member).unwrap();
    process_of_certificate(&read_certificates(&config.tls.certificate).unwrap()).unwrap()
}

/// The test's nodes send no heartbeats, so all are unreachable; one has reported an address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_server_is_found_by_id_or_address() {
    let mut fixture = JoinFixture::with_policy(1).await;
    let new = new_node(0);
    let node = |replaces: &str, zone: &str, address: &str| internal_pb::FindSeatRequest {
        kind: internal_pb::SeatKind::Node.into(),
        replaces: replaces.to_owned(),
        zone: zone.to_owned(),
        address: address.to_owned(),
    };
    let named = node_id(2).to_string();
    assert_eq!(fixture.find(&new.peer, &node(&named, "", "")).await.unwrap(), named);
    let rejection = async |request| reason(&fixture.find(&new.peer, &request).await.unwrap_err());
    assert_eq!(rejection(node("0000", "", "")).await, "NO_SUCH_SEAT");
    assert_eq!(rejection(node("", "", "")).await, "AMBIGUOUS_SEAT");
    assert_eq!(rejection(node("", "elsewhere", "")).await, "NO_SUCH_SEAT");
    let member = internal_pb::FindSeatRequest {
        kind: internal_pb::SeatKind::Member.into(),
        replaces: fixture.group.descriptor.members[1].address.clone(),
        ..internal_pb::FindSeatRequest::default()
    };
    assert_eq!(rejection(member.clone()).await, "NOT_YOURS");
    let peer = ProcessId::new("metadata", [0x44; 16]).unwrap();
    let found = fixture.find(&peer, &member).await.unwrap();
    assert_eq!(found, fixture.group.descriptor.members[1].id.to_string());

    let channel = fixture.group.node_channel(fixture.group.any(), 1);
    let report = fixture.group.report(1, 1, "node-1:7400");
    eventually(async || member_client(channel.clone()).report_node(report.clone()).await).await;
    let found = fixture.find(&new.peer, &node("", "", "node-1:7400")).await.unwrap();
    assert_eq!(found, node_id(1).to_string());
    let found = fixture.find(&new.peer, &node("node-1:7400", "", "")).await.unwrap();
    assert_eq!(found, node_id(1).to_string());
    // An unknown address matches nothing, even though other nodes are unreachable.
    assert_eq!(rejection(node("node-9:7400", "", "node-1:7400")).await, "NO_SUCH_SEAT");
    fixture.group.stop_all().await;
}

/// The bootstrap member loses its volume. Its replacement joins without forming a new group, votes and survives a
/// restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_new_volume_replaces_old_one() {
    let mut fixture = JoinFixture::with_policy(500).await;
    let lost = fixture.group.descriptor.members[0].clone();
    fixture.group.crash(0).await;
    let data = fixture.group.configs[0].data_dir.clone();
    std::fs::rename(&data, fixture.group.dir.path().join("lost")).unwrap();
    let (new, _) = init_member(&data).unwrap();
    let peer = coffer_service::tls::identity::ProcessIdentity::recorded(&data).unwrap();
    let tls =
        fixture.group.authority.issue_into(&fixture.group.dir.path().join("tls-0"), &[], &peer);
    let token = fixture.group.dir.path().join("token");
    std::fs::write(&token, &*fixture.token.to_text()).unwrap();
    let config = &mut fixture.group.configs[0];
    config.tls = tls.unwrap();
    config.join_token_file = Some(token);
    config.replaces = Some(lost.address.clone());
    assert!(config.bootstrap);

    let config = config.clone();
    assert!(join_if_new(&config, &Shutdown::new()).await.unwrap());
    // Simulates a restart before the member has received any log entries.
    assert!(join_if_new(&config, &Shutdown::new()).await.unwrap());
    fixture.group.start(0).await.unwrap();
    let channel: Channel = fixture.group.channel(1);
    eventually(async || {
        let mut client = ClusterServiceClient::new(channel.clone());
        let status = client.get_status(pb::GetStatusRequest {}).await?.into_inner();
        let id = new.to_string();
        match status.members.iter().find(|member| member.id == id) {
            Some(member) if member.voter && member.behind == 0 => Ok(()),
            _ => Err(Status::unavailable("it does not count yet")),
        }
    })
    .await;
    fixture.group.crash(0).await;
    fixture.group.start(0).await.unwrap();
    // The quorum now needs the new member.
    fixture.group.crash(1).await;
    fixture.group.log_time().await;
    fixture.group.stop_all().await;
}

impl JoinFixture {
    async fn assert_join_is_cancellable(&self, config: &Config) {
        let shutdown = Shutdown::new();
        let waiting = join_if_new(config, &shutdown);
        let stopping = async {
            tokio::task::yield_now().await;
            shutdown.cancel();
        };
        let (joined, ()) = tokio::join!(waiting, stopping);
        assert!(!joined.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_interrupts_waiting_to_join() {
    let mut fixture = JoinFixture::with_policy(LONG_DOWNTIME_MS).await;
    let token = fixture.group.dir.path().join("token");
    std::fs::write(&token, &*fixture.token.to_text()).unwrap();
    fixture.group.new_member().await;
    let address = fixture.group.descriptor.members[2].address.clone();
    let config = fixture.group.configs.last_mut().unwrap();
    config.join_token_file = Some(token);
    config.replaces = Some(address);
    let config = config.clone();
    fixture.assert_join_is_cancellable(&config).await;
    fixture.group.stop_all().await;
}
