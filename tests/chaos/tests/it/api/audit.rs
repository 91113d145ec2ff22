//! Reading the audit log and findings through the API, with a bearer token.

use std::collections::BTreeSet;

use coffer_chaos::{Build, Cluster, noise, wait_for};
use coffer_proto::v1 as pb;
use coffer_proto::v1::audit_service_client::AuditServiceClient;
use coffer_proto::v1::permissions_service_client::PermissionsServiceClient;
use coffer_service::grpc::channel::Channel;
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::Request;

use crate::api::encrypted::channel;
use crate::api::files::{files, get, put, reason, register, with_token};

async fn records(
    gateway: &Channel,
    token: &str,
    mut request: pb::ListEventsRequest,
) -> Vec<pb::AuditRecord> {
    let (mut all, mut lines) = (Vec::new(), BTreeSet::new());
    loop {
        let mut audit = AuditServiceClient::new(gateway.clone());
        let page =
            audit.list_events(with_token(token, request.clone())).await.unwrap().into_inner();
        assert!(page.unreachable_members.is_empty() && page.events.len() == page.records.len());
        assert!(page.events.into_iter().all(|line| lines.insert(line)), "an event came twice");
        all.extend(page.records);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return all;
        }
    }
}

fn request_for_actions(actions: &[&str]) -> pb::ListEventsRequest {
    pb::ListEventsRequest {
        actions: actions.iter().map(ToString::to_string).collect(),
        ..Default::default()
    }
}

async fn findings(gateway: &Channel, token: &str) -> Vec<pb::Finding> {
    let request = with_token(token, pb::ListFindingsRequest::default());
    AuditServiceClient::new(gateway.clone())
        .list_findings(request)
        .await
        .unwrap()
        .into_inner()
        .findings
}

/// Forces a leader change, and restarts the previous leader.
pub(crate) fn change_leader(cluster: &Cluster, user: &str) {
    let leader = cluster.leader(user).unwrap();
    cluster.stop_process(&leader).unwrap();
    wait_for("another leader", || Ok(cluster.leader(user).ok().filter(|it| *it != leader)))
        .unwrap();
    cluster.start_process(&leader, Build::This).unwrap();
    cluster.wait_until_healthy(user).unwrap();
}

#[test]
fn token_reads_merged_audit_log() {
    let (cluster, runtime) = (Cluster::start().unwrap(), Runtime::new().unwrap());
    let bob = |args: &[&str]| cluster.coffer("bob", args).unwrap();
    bob(&["register", "bob"]);
    let gateway = runtime.block_on(async { channel(&cluster, &cluster.address) });
    let alice = runtime.block_on(register(&gateway, "alice"));
    let write = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            runtime.block_on(put(&gateway, &alice, &format!("/alice/{number}"), "text")).unwrap();
        }
    };
    let read = |request| runtime.block_on(records(&gateway, &alice, request));
    write(0..5);
    assert_eq!(read(request_for_actions(&["create"])).len(), 5);
    change_leader(&cluster, "bob");
    write(5..10);
    let created = read(pb::ListEventsRequest { page_size: 3, ..request_for_actions(&["create"]) });
    let paths: Vec<String> = created.iter().flat_map(|record| record.paths.clone()).collect();
    assert_eq!(paths, (0..10).map(|number| format!("/alice/{number}")).collect::<Vec<_>>());
    assert!(
        created.iter().all(|it| (&*it.user, &*it.address) == ("alice", "127.0.0.1")),
        "{created:?}"
    );

    runtime.block_on(get(&gateway, &alice, "/alice/3")).unwrap();
    let file_events = read(pb::ListEventsRequest {
        path: "/alice/3".to_owned(),
        ..request_for_actions(&["read"])
    });
    assert_eq!(file_events.len(), 1, "{file_events:?}");
    assert_eq!(
        file_events[0].address, "127.0.0.1",
        "the caller's address, and not the gateway's connection"
    );
    let share = pb::ShareRequest {
        path: "/alice/3".to_owned(),
        user: "bob".to_owned(),
        role: pb::AccessRole::Reader.into(),
        ..Default::default()
    };
    let mut permissions = PermissionsServiceClient::new(gateway.clone());
    runtime.block_on(permissions.share(with_token(&alice, share))).unwrap();
    let file = cluster.cluster_dir().join("ca.pem");
    assert!(
        !cluster.run("bob", &["put", file.to_str().unwrap(), "/alice/3"]).unwrap().status.success()
    );
    let denied =
        read(pb::ListEventsRequest { decision: "denied".to_owned(), ..Default::default() });
    assert!(
        !denied.is_empty() && denied.iter().all(|it| it.user == "bob" && it.address.is_empty()),
        "{denied:?}"
    );

    let mut audit = AuditServiceClient::new(gateway.clone());
    let with = |change: fn(&mut pb::ListEventsRequest)| {
        let mut request = pb::ListEventsRequest::default();
        change(&mut request);
        request
    };
    for (request, expected) in [
        (with_token(&alice, with(|it| it.decision = "refused".to_owned())), "ARGUMENT_INVALID"),
        (with_token(&alice, with(|it| it.page_token = "x".to_owned())), "PAGE_TOKEN_INVALID"),
        (with_token(&alice, with(|it| it.path = "/alice/none".to_owned())), "FILE_NOT_FOUND"),
        (Request::new(with(|it| it.path = "/alice".to_owned())), "TOKEN_REQUIRED"),
    ] {
        assert_eq!(reason(&runtime.block_on(audit.list_events(request)).unwrap_err()), expected);
    }
    let unsigned =
        runtime.block_on(audit.list_watched_files(with_token(&alice, Default::default())));
    assert_eq!(reason(&unsigned.unwrap_err()), "NOT_AN_ADMINISTRATOR");
}

#[test]
fn gateway_reports_ransomware_and_decoys() {
    let cluster =
        Cluster::start_with_env(0, &[("COFFER_METADATA__DETECTION__AGED_AFTER", "0s")]).unwrap();
    Runtime::new().unwrap().block_on(async {
        let gateway = channel(&cluster, &cluster.address);
        let (alice, bob) = (register(&gateway, "alice").await, register(&gateway, "bob").await);
        for number in 0..20 {
            put(&gateway, &alice, &format!("/alice/{number}"), &"readable text\n".repeat(50))
                .await
                .unwrap();
        }
        let watch = async |token: &str, path: &str| {
            let request = pb::WatchFileRequest { path: path.to_owned(), ..Default::default() };
            AuditServiceClient::new(gateway.clone()).watch_file(with_token(token, request)).await
        };
        put(&gateway, &alice, "/alice/decoy", "passwords").await.unwrap();
        watch(&alice, "/alice/decoy").await.unwrap();
        assert_eq!(reason(&watch(&alice, "/alice").await.unwrap_err()), "NOT_A_FILE");
        assert_eq!(findings(&gateway, &alice).await, []);

        get(&gateway, &alice, "/alice/decoy").await.unwrap();
        for number in 0..20 {
            let content = Some(pb::put_request::Content::Data(noise(number, 700).into()));
            let request =
                pb::PutRequest { path: format!("/alice/{number}"), content, ..Default::default() };
            files(&gateway).put(with_token(&alice, request)).await.unwrap();
        }
        let found = findings(&gateway, &alice).await;
        let rules: Vec<_> =
            found.iter().map(|it| (&*it.rule, &*it.severity, &*it.subject, it.active)).collect();
        assert_eq!(
            rules,
            [
                ("encrypted", "critical", "user alice", true),
                ("watched", "critical", "user alice", true)
            ]
        );
        assert!(found[0].revision > 0 && found[1].paths == ["/alice/decoy"], "{found:?}");
        assert_eq!(findings(&gateway, &bob).await, []);

        // Each event counts the old files that it replaced in `aged`, which the mass-change detection rule needs.
        let request = pb::MoveRequest {
            from: "/alice/0".to_owned(),
            to: "/alice/1".to_owned(),
            ..Default::default()
        };
        files(&gateway).r#move(with_token(&alice, request)).await.unwrap();
        let request = with_token(&alice, request_for_actions(&["commit", "rename"]));
        let events = AuditServiceClient::new(gateway.clone())
            .list_events(request)
            .await
            .unwrap()
            .into_inner()
            .events;
        let aged =
            events.iter().map(|line| serde_json::from_str::<Value>(line).unwrap()["aged"].as_u64());
        assert_eq!(aged.collect::<Vec<_>>(), [Some(1); 21]);
    });
}
