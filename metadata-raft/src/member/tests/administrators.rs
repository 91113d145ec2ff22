//! Tests that invalid descriptors, layouts and orders are rejected before they reach the log.

use coffer_metadata_core::layout;
use coffer_model::id::NodeId;
use coffer_model::layout::Layout;
use coffer_model::order::{Decision, Order};
use coffer_model::signing::Signer;

use super::*;

type Answer = Result<u64, Status>;

struct AdminFixture {
    group: TestGroup,
    client: AdminServiceClient<coffer_service::grpc::channel::Channel>,
}

impl AdminFixture {
    async fn start() -> Self {
        let group = TestGroup::running(1).await;
        group.leader().await;
        super::versions::settled(&group, 0).await;
        let client = AdminServiceClient::new(group.channel(0));
        Self { group, client }
    }

    fn layout(&self) -> Layout {
        let signed = std::fs::read(self.group.dir.path().join("layout")).unwrap();
        let administrators = &self.group.descriptor.administrators;
        Layout::verify(&signed, &self.group.id, administrators).unwrap()
    }

    /// Submits the next descriptor with `change` applied, signed by the original administrator.
    async fn descriptor(&self, change: impl FnOnce(&mut Descriptor)) -> Answer {
        let previous = &self.group.latest;
        let mut next = previous.clone();
        next.number += 1;
        next.previous = Some(previous.hash());
        change(&mut next);
        let signed = SignedDescriptor::next(&self.group.id, &next, &[&Key::of("admin")]);
        let request = pb::ChangeDescriptorRequest { descriptor: encode(&signed).into() };
        Ok(self.client.clone().change_descriptor(request).await?.into_inner().revision)
    }

    async fn layout_change(&self, layout: &Layout, signers: &Key) -> Answer {
        let request =
            pb::ChangeLayoutRequest { layout: layout.sign(&self.group.id, signers).into() };
        Ok(self.client.clone().change_layout(request).await?.into_inner().revision)
    }

    async fn order(&self, number: u64, signers: &[&dyn Signer]) -> Answer {
        self.submit_order(&Order { number, what: Decision::Retention { ms: 60_000 } }, signers)
            .await
    }

    async fn submit_order(&self, order: &Order, signers: &[&dyn Signer]) -> Answer {
        let (order, signatures) = order.sign(&self.group.id, signers);
        let signature = |(key, signature): (_, coffer_model::signing::Signature)| {
            let key: coffer_model::signing::PublicKey = key;
            pb::AdministratorSignature {
                key: key.as_bytes().to_vec().into(),
                signature: signature.as_bytes().to_vec().into(),
            }
        };
        let signatures = signatures.into_iter().map(signature).collect();
        let request = pb::GiveOrderRequest { order: order.into(), signatures };
        Ok(self.client.clone().give_order(request).await?.into_inner().revision)
    }

    /// The number of log entries other than ticks, which any call may cause.
    fn changes(&self) -> usize {
        ticks_and_others(&self.group.running_member(0).store).1
    }

    /// Asserts that one change was logged, and that `revision` is the current one.
    fn assert_applied(&self, before: usize, revision: u64) {
        let (ticks, changes) = ticks_and_others(&self.group.running_member(0).store);
        assert_eq!((changes, revision), (before + 1, (ticks + changes) as u64));
    }

    /// Asserts the error and that nothing was logged.
    async fn assert_rejected(&self, before: usize, answer: Answer, code: Code, expected: &str) {
        let error = answer.unwrap_err();
        assert_eq!((error.code(), reason(&error).as_str()), (code, expected), "{error}");
        assert!(!error.message().is_empty());
        assert_eq!(self.changes(), before, "{expected} went into the log");
    }
}

/// Rejects removing a node that holds data, removing the layout's signer, and adding more members than there are
/// voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_descriptor_changes_are_rejected() {
    let mut fixture = AdminFixture::start().await;
    let before = fixture.changes();
    let answer = fixture.descriptor(|next| drop(next.nodes.remove(0))).await;
    fixture.assert_rejected(before, answer, Code::FailedPrecondition, "NODE_IN_USE").await;
    let successor = Key::of("another administrator").public_key();
    let answer = fixture.descriptor(|next| next.administrators = vec![successor]).await;
    fixture.assert_rejected(before, answer, Code::FailedPrecondition, "LAYOUT_UNSIGNED").await;
    let mut new_members = Vec::new();
    for _ in 0..=fixture.group.latest.members.len() {
        new_members.push(fixture.group.new_member().await);
    }
    let answer = fixture.descriptor(|next| next.members.extend(new_members)).await;
    fixture.assert_rejected(before, answer, Code::Aborted, "CATCHING_UP").await;
    let joined = fixture.descriptor(|next| next.administrators.push(successor)).await.unwrap();
    fixture.assert_applied(before, joined);
    fixture.group.stop_all().await;
}

/// Rejects a layout that skips a version, lists an unknown node, has an unknown signer or is outdated. Resubmitting the
/// current one is idempotent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_successor_layouts_are_rejected() {
    let mut fixture = AdminFixture::start().await;
    let before = fixture.changes();
    let (admin, first) = (Key::of("admin"), fixture.layout());
    let nodes = fixture.group.descriptor.nodes.clone();
    let next = layout::next(&first, &nodes).unwrap();
    let after_next = layout::next(&next, &nodes).unwrap();
    let answer = fixture.layout_change(&after_next, &admin).await;
    fixture.assert_rejected(before, answer, Code::FailedPrecondition, "NOT_NEXT").await;

    let mut unknown_nodes = nodes.clone();
    unknown_nodes[0].id = NodeId::from_bytes([9; 16]);
    let with_unknown_node = layout::next(&first, &unknown_nodes).unwrap();
    let answer = fixture.layout_change(&with_unknown_node, &admin).await;
    fixture.assert_rejected(before, answer, Code::FailedPrecondition, "NOT_IN_DESCRIPTOR").await;
    let answer = fixture.layout_change(&next, &Key::of("mallory")).await;
    fixture.assert_rejected(before, answer, Code::InvalidArgument, "RECORD_REFUSED").await;

    let revision = fixture.layout_change(&next, &admin).await.unwrap();
    fixture.assert_applied(before, revision);
    fixture.assert_applied(before, fixture.layout_change(&next, &admin).await.unwrap());
    let answer = fixture.layout_change(&first, &admin).await;
    fixture.assert_rejected(before + 1, answer, Code::FailedPrecondition, "NOT_NEXT").await;
    fixture.group.stop_all().await;
}

/// An order needs an administrator's signature and the next number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsigned_or_misnumbered_orders_are_rejected() {
    let mut fixture = AdminFixture::start().await;
    let before = fixture.changes();
    let (admin, mallory) = (Key::of("admin"), Key::of("mallory"));
    for signers in [&[] as &[&dyn Signer], &[&mallory]] {
        let answer = fixture.order(1, signers).await;
        fixture
            .assert_rejected(before, answer, Code::PermissionDenied, "NOT_AN_ADMINISTRATOR")
            .await;
    }
    for number in [0, 2, u64::MAX] {
        let answer = fixture.order(number, &[&admin]).await;
        fixture.assert_rejected(before, answer, Code::FailedPrecondition, "NOT_NEXT").await;
    }
    let revision = fixture.order(1, &[&admin]).await.unwrap();
    fixture.assert_applied(before, revision);
    let answer = fixture.order(1, &[&admin]).await;
    fixture.assert_rejected(before + 1, answer, Code::FailedPrecondition, "NOT_NEXT").await;
    fixture.order(2, &[&mallory, &admin]).await.unwrap();
    fixture.group.stop_all().await;
}

/// Other callers can resolve a home's ID, which orders need, but do not see its usage or quota.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_usage_is_visible_only_to_owner() {
    let mut fixture = AdminFixture::start().await;
    let channel = fixture.group.channel(0);
    let alice = User::registered(&fixture.group, 0, "alice").await;
    let bob = User::registered(&fixture.group, 0, "bob").await;
    alice.create(&channel, "notes", &[1, 2]).await;
    let quota =
        Order { number: 1, what: Decision::Quota { home: Some(alice.home), bytes: Some(1 << 40) } };
    fixture.submit_order(&quota, &[&Key::of("admin")]).await.unwrap();
    let find = async |request| fixture.client.clone().find_home(request).await;
    let of_alice = || pb::FindHomeRequest { name: "alice".to_owned() };

    let home = alice.home.as_bytes().to_vec().into();
    let principal = alice.principal.as_bytes().to_vec().into();
    // The key custody mode is public, so that a gateway's login page can warn before a password is entered.
    let public_fields =
        pb::FindHomeResponse { home, principal, local_custody: true, ..Default::default() };
    for stranger in [Request::new(of_alice()), bob.request(of_alice())] {
        assert_eq!(find(stranger).await.unwrap().into_inner(), public_fields);
    }
    let response = find(alice.request(of_alice())).await.unwrap().into_inner();
    assert_eq!(response.home, public_fields.home);
    assert_eq!((response.quota_bytes, response.used_rows), (Some(1 << 40), 2));
    assert!(response.used_bytes > 0 && response.used_inodes == 2, "{response:?}");

    alice.close(&channel).await;
    let error = find(alice.request(of_alice())).await.unwrap_err();
    assert_eq!(reason(&error), "SESSION_CLOSED");
    fixture.group.stop_all().await;
}
