//! Makes every RPC on every port without valid credentials. A new RPC fails the test until it has a row.

use std::collections::{BTreeMap, BTreeSet};

use coffer_chaos::Cluster;
use coffer_crypto::sign::SessionKey;
use coffer_model::id::ClusterId;
use coffer_proto::v1 as pb;
use coffer_proto::v1::files_service_client::FilesServiceClient;
use coffer_service::clock::now_ms;
use coffer_service::grpc::channel::Channel;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};

use crate::api::encrypted::{channel, cluster_id, proof, with_proof};
use crate::api::files::{register, with_token};

/// The authentication that a gateway requires for an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Door {
    /// None.
    Open,
    /// A signature or password proof in the message. An empty message has neither.
    Signed,
    /// A proof of an open session.
    Session,
    /// A proof of the session key, and a ticket for the chunks. Storage nodes check that the session is open, but an
    /// empty message does not reach them.
    Ticket,
    /// A bearer token.
    Token,
    /// Not served: the RPC is internal to the cluster.
    Closed,
}

const DOORS: &[(Door, &str, &[&str])] = &[
    (Door::Open, "grpc.health.v1.Health", &["Check"]),
    (Door::Open, "coffer.v1.ClusterService", &["GetDescriptor", "GetStatus", "GetHealth"]),
    (Door::Open, "coffer.v1.AccountService", &["GetLoginOptions"]),
    (Door::Signed, "coffer.v1.AccountService", &["Recover"]),
    (Door::Token, "coffer.v1.AccountService", &["GetAccount", "ListSessions", "EndSession"]),
    // Only `coffer console` implements it.
    (Door::Closed, "coffer.v1.AccountService", &["OpenConsole"]),
    (
        Door::Token,
        "coffer.v1.TransferService",
        &["CreateDownload", "ListTransfers", "CancelTransfer"],
    ),
    (
        Door::Signed,
        "coffer.v1.LoginService",
        &["StartRegistration", "StartLogin", "FinishLogin", "GetKeyring", "GetSealedSession"],
    ),
    (
        Door::Signed,
        "coffer.v1.AdminService",
        &["ChangeDescriptor", "ChangeLayout", "GiveOrder", "FindHome", "ListUsers"],
    ),
    (Door::Signed, "coffer.v1.DirectoryService", &["Submit", "Ask"]),
    (Door::Signed, "coffer.v1.FilesService", &["Register", "Login"]),
    (
        Door::Session,
        "coffer.v1.DirectoryService",
        &["Read", "List", "ListVersions", "IssueWriteTicket"],
    ),
    (
        Door::Session,
        "coffer.v1.AuditService",
        &["ListEvents", "ListFindings", "WatchFile", "ReportFinding"],
    ),
    (Door::Signed, "coffer.v1.AuditService", &["ExpectFinding", "ListWatchedFiles", "UnwatchFile"]),
    (
        Door::Session,
        "coffer.v1.PeersService",
        &["Heartbeat", "ListPeers", "WatchPeers", "FindSources", "CheckSessions", "Notify"],
    ),
    (
        Door::Token,
        "coffer.v1.PeersService",
        &["Publish", "Unpublish", "Search", "SendMessage", "ListMessages", "MarkRead"],
    ),
    (Door::Ticket, "coffer.v1.ChunkService", &["PutChunks", "GetChunks", "RenewReceipts"]),
    (
        Door::Token,
        "coffer.v1.FilesService",
        &[
            "Logout",
            "ChangePassword",
            "Put",
            "Get",
            "StartUpload",
            "WriteUpload",
            "FinishUpload",
            "AbortUpload",
            "PutStream",
            "GetStream",
            "List",
            "Stat",
            "MakeDirectory",
            "MakeSymlink",
            "Move",
            "Copy",
            "Remove",
            "Restore",
            "ListTrash",
            "ListVersions",
            "Find",
            "GetQuota",
            "GetHistorySize",
            "Purge",
            "CancelPurge",
            "SetRetentionRule",
            "ListRetention",
        ],
    ),
    (
        Door::Token,
        "coffer.v1.PermissionsService",
        &[
            "Share",
            "Unshare",
            "Restrict",
            "GetAccess",
            "ListShared",
            "CreateGroup",
            "AddMember",
            "RemoveMember",
            "ListMembers",
            "ListGroups",
            "RotateKeys",
            "GetFingerprint",
            "AcceptKey",
        ],
    ),
    (Door::Closed, "coffer.internal.v1.AuthorityService", &["Enrol"]),
    (Door::Closed, "coffer.internal.v1.SiblingService", &["PullChunks", "RestoreChunks"]),
    (Door::Closed, "coffer.internal.v1.BackupService", &["ReadMetadata", "ListChunks"]),
    (
        Door::Closed,
        "coffer.internal.v1.MemberService",
        &[
            "Append",
            "Vote",
            "InstallSnapshot",
            "ReadClock",
            "ReportNode",
            "ReadFeed",
            "ReadRows",
            "ProveShare",
            "ReleaseChunks",
            "GetReadIndex",
            "GetCoreVersion",
            "GetGuesses",
            "AppendEvents",
            "Greet",
            "VouchReplacement",
            "TakeLead",
        ],
    ),
    (Door::Closed, "coffer.internal.v1.AuditSyncService", &["FlushEvents", "ExchangeRecords"]),
    (Door::Closed, "coffer.internal.v1.JoinService", &["FindSeat", "Join", "Announce"]),
    (Door::Closed, "coffer.internal.v1.NewcomerService", &["Describe"]),
    (Door::Closed, "coffer.internal.v1.SnapshotService", &["StreamSnapshot", "HashState"]),
];

/// Makes a call with an empty message.
async fn call(channel: &Channel, path: &str, request: Request<()>) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path: PathAndQuery = path.parse().map_err(|_| Status::unimplemented("no path"))?;
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    client.unary(request, path, codec).await.map(|_| ())
}

/// The token of a session that was logged out.
async fn closed_token(gateway: &Channel) -> String {
    let token = register(gateway, "carol").await;
    let logout = with_token(&token, pb::LogoutRequest {});
    FilesServiceClient::new(gateway.clone()).logout(logout).await.unwrap();
    token
}

#[test]
fn every_call_at_every_port_is_refused_to_who_has_no_right_to_it() {
    let doors: BTreeMap<String, Door> = DOORS
        .iter()
        .flat_map(|(door, service, methods)| {
            methods.iter().map(move |method| (format!("/{service}/{method}"), *door))
        })
        .collect();
    let methods = coffer_proto::methods();
    let unknown: Vec<_> = methods.iter().filter(|(path, _)| !doors.contains_key(path)).collect();
    assert!(unknown.is_empty(), "add these calls to REQUIRED_AUTH: {unknown:?}");
    assert_eq!(doors.len(), methods.len(), "REQUIRED_AUTH lists unknown calls");

    let cluster = Cluster::start().unwrap();
    let status: serde_json::Value =
        serde_json::from_str(&cluster.coffer("alice", &["status", "--json"]).unwrap()).unwrap();
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let for_clients = text(&status["nodes"][0]["client_address"]);
    let inside = [text(&status["members"][0]["address"]), text(&status["nodes"][0]["address"])];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let gateway = channel(&cluster, &cluster.address);
        let node = channel(&cluster, &for_clients);
        let id = cluster_id(&gateway).await;
        let (key, elsewhere) = (SessionKey::generate(), ClusterId::from_bytes([1; 32]));
        let proofs = [
            ("no proof", None),
            ("rubbish", Some(vec![7; 40])),
            ("the proof of a session nobody opened", Some(proof(&key, id, now_ms() + 50_000))),
            ("a proof for another cluster", Some(proof(&key, elsewhere, now_ms() + 50_000))),
        ];
        let request = |proof: &Option<Vec<u8>>| match proof {
            Some(proof) => with_proof((), proof),
            None => Request::new(()),
        };
        let closed = closed_token(&gateway).await;

        for (path, door) in &doors {
            for (what, proof) in &proofs {
                let answer = call(&gateway, path, request(proof)).await;
                let code = answer.as_ref().err().map_or(Code::Ok, Status::code);
                let fits = match door {
                    Door::Open => code != Code::Unimplemented,
                    Door::Signed => !matches!(code, Code::Ok | Code::Unimplemented),
                    // Request validation may come before authentication.
                    Door::Session => {
                        matches!(code, Code::Unauthenticated | Code::InvalidArgument)
                    }
                    Door::Token => code == Code::Unauthenticated,
                    Door::Ticket => matches!(code, Code::Ok | Code::Unauthenticated),
                    Door::Closed => code == Code::Unimplemented,
                };
                assert!(fits, "{path} at the gateway with {what}: {answer:?}");

                // A storage node's client port serves only chunk calls.
                let answer = call(&node, path, request(proof)).await;
                let code = answer.as_ref().err().map_or(Code::Ok, Status::code);
                let fits = match path.split('/').nth(1) {
                    Some("coffer.v1.ChunkService") => {
                        matches!(code, Code::Unauthenticated | Code::PermissionDenied)
                    }
                    Some("grpc.health.v1.Health") => true,
                    _ => code == Code::Unimplemented,
                };
                assert!(fits, "{path} at a storage node with {what}: {answer:?}");
            }
            if *door == Door::Token {
                for token in ["rubbish", &closed] {
                    let refused = call(&gateway, path, with_token(token, ())).await.unwrap_err();
                    assert_eq!(refused.code(), Code::Unauthenticated, "{path}: {refused:?}");
                }
            }
            // Internal ports reject the TLS handshake without a client certificate.
            for address in &inside {
                let refused = call(&channel(&cluster, address), path, Request::new(())).await;
                let refused = refused.unwrap_err();
                assert!(!matches!(refused.code(), Code::Ok | Code::Unauthenticated), "{refused:?}");
            }
        }

        // Alternative spellings of a method path are not routed.
        for path in [
            "//coffer.v1.DirectoryService/Read",
            "/coffer.v1.DirectoryService//Read",
            "/coffer.v1.DirectoryService/Read/",
            "/coffer.v1.DirectoryService/%52ead",
            "/coffer%2Ev1.DirectoryService/Read",
            "/COFFER.V1.DIRECTORYSERVICE/READ",
            "/coffer.v1.ClusterService/../coffer.v1.DirectoryService/Read",
        ] {
            let refused = call(&gateway, path, Request::new(())).await.unwrap_err();
            assert_eq!(refused.code(), Code::Unimplemented, "{path}: {refused:?}");
        }
    });

    // Every rejection at the gateway is in its audit log.
    let log = cluster.cluster_dir().join("gateway").join("audit.jsonl");
    let refusable = doors.iter().filter(|(_, door)| !matches!(door, Door::Open | Door::Ticket));
    let wanted: BTreeSet<&String> = refusable.map(|(path, _)| path).collect();
    let found = coffer_chaos::wait_for("an audit event for each rejection", || {
        let text = std::fs::read_to_string(&log)?;
        let lines = text.lines().filter_map(|line| serde_json::from_str(line).ok());
        let refused: BTreeSet<String> = lines
            .filter(|line: &serde_json::Value| line["decision"] != "allowed")
            .filter_map(|line| line["method"].as_str().map(str::to_owned))
            .collect();
        Ok(wanted.iter().all(|path| refused.contains(*path)).then_some(()))
    });
    found.unwrap();
}
