//! Calls every RPC on every port without valid credentials. A new RPC fails the test until it is listed in
//! `REQUIRED_AUTH`.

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
enum RequiredAuth {
    /// No authentication.
    Anonymous,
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
    Internal,
}

const REQUIRED_AUTH: &[(RequiredAuth, &str, &[&str])] = &[
    (RequiredAuth::Anonymous, "grpc.health.v1.Health", &["Check"]),
    (
        RequiredAuth::Anonymous,
        "coffer.v1.ClusterService",
        &["GetDescriptor", "GetStatus", "GetHealth"],
    ),
    (RequiredAuth::Anonymous, "coffer.v1.AccountService", &["GetLoginOptions"]),
    (RequiredAuth::Signed, "coffer.v1.AccountService", &["Recover"]),
    (
        RequiredAuth::Token,
        "coffer.v1.AccountService",
        &["GetAccount", "ListSessions", "EndSession"],
    ),
    // Only `coffer console` implements `OpenConsole`.
    (RequiredAuth::Internal, "coffer.v1.AccountService", &["OpenConsole"]),
    (
        RequiredAuth::Token,
        "coffer.v1.TransferService",
        &["CreateDownload", "ListTransfers", "CancelTransfer"],
    ),
    (
        RequiredAuth::Signed,
        "coffer.v1.LoginService",
        &["StartRegistration", "StartLogin", "FinishLogin", "GetKeyring", "GetSealedSession"],
    ),
    (
        RequiredAuth::Signed,
        "coffer.v1.AdminService",
        &["ChangeDescriptor", "ChangeLayout", "GiveOrder", "FindHome", "ListUsers"],
    ),
    (RequiredAuth::Signed, "coffer.v1.DirectoryService", &["Submit", "Ask"]),
    (RequiredAuth::Signed, "coffer.v1.FilesService", &["Register", "Login"]),
    (
        RequiredAuth::Session,
        "coffer.v1.DirectoryService",
        &["Read", "List", "ListVersions", "IssueWriteTicket"],
    ),
    (
        RequiredAuth::Session,
        "coffer.v1.AuditService",
        &["ListEvents", "ListFindings", "WatchFile", "ReportFinding"],
    ),
    (
        RequiredAuth::Signed,
        "coffer.v1.AuditService",
        &["ExpectFinding", "ListWatchedFiles", "UnwatchFile"],
    ),
    (
        RequiredAuth::Session,
        "coffer.v1.PeersService",
        &["Heartbeat", "ListPeers", "WatchPeers", "FindSources", "CheckSessions", "Notify"],
    ),
    (
        RequiredAuth::Token,
        "coffer.v1.PeersService",
        &["Publish", "Unpublish", "Search", "SendMessage", "ListMessages", "MarkRead"],
    ),
    (RequiredAuth::Ticket, "coffer.v1.ChunkService", &["PutChunks", "GetChunks", "RenewReceipts"]),
    (
        RequiredAuth::Token,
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
        RequiredAuth::Token,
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
    (RequiredAuth::Internal, "coffer.internal.v1.AuthorityService", &["Enrol"]),
    (RequiredAuth::Internal, "coffer.internal.v1.SiblingService", &["PullChunks", "RestoreChunks"]),
    (RequiredAuth::Internal, "coffer.internal.v1.BackupService", &["ReadMetadata", "ListChunks"]),
    (
        RequiredAuth::Internal,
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
    (
        RequiredAuth::Internal,
        "coffer.internal.v1.AuditSyncService",
        &["FlushEvents", "ExchangeRecords"],
    ),
    (RequiredAuth::Internal, "coffer.internal.v1.JoinService", &["FindSeat", "Join", "Announce"]),
    (RequiredAuth::Internal, "coffer.internal.v1.NewcomerService", &["Describe"]),
    (
        RequiredAuth::Internal,
        "coffer.internal.v1.SnapshotService",
        &["StreamSnapshot", "HashState"],
    ),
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
fn every_port_rejects_unauthenticated_calls() {
    let auth_by_path: BTreeMap<String, RequiredAuth> = REQUIRED_AUTH
        .iter()
        .flat_map(|(auth, service, methods)| {
            methods.iter().map(move |method| (format!("/{service}/{method}"), *auth))
        })
        .collect();
    let methods = coffer_proto::methods();
    let unknown: Vec<_> =
        methods.iter().filter(|(path, _)| !auth_by_path.contains_key(path)).collect();
    assert!(unknown.is_empty(), "add these calls to REQUIRED_AUTH: {unknown:?}");
    assert_eq!(auth_by_path.len(), methods.len(), "REQUIRED_AUTH lists unknown calls");

    let cluster = Cluster::start().unwrap();
    let status: serde_json::Value =
        serde_json::from_str(&cluster.coffer("alice", &["status", "--json"]).unwrap()).unwrap();
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let client_address = text(&status["nodes"][0]["client_address"]);
    let internal_addresses =
        [text(&status["members"][0]["address"]), text(&status["nodes"][0]["address"])];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let gateway = channel(&cluster, &cluster.address);
        let node = channel(&cluster, &client_address);
        let id = cluster_id(&gateway).await;
        let (key, other_cluster) = (SessionKey::generate(), ClusterId::from_bytes([1; 32]));
        let proofs = [
            ("no proof", None),
            ("rubbish", Some(vec![7; 40])),
            ("the proof of a session nobody opened", Some(proof(&key, id, now_ms() + 50_000))),
            ("a proof for another cluster", Some(proof(&key, other_cluster, now_ms() + 50_000))),
        ];
        let request = |proof: &Option<Vec<u8>>| match proof {
            Some(proof) => with_proof((), proof),
            None => Request::new(()),
        };
        let logged_out_token = closed_token(&gateway).await;

        for (path, auth) in &auth_by_path {
            for (credential, proof) in &proofs {
                let result = call(&gateway, path, request(proof)).await;
                let code = result.as_ref().err().map_or(Code::Ok, Status::code);
                let is_expected = match auth {
                    RequiredAuth::Anonymous => code != Code::Unimplemented,
                    RequiredAuth::Signed => !matches!(code, Code::Ok | Code::Unimplemented),
                    // Request validation may come before authentication.
                    RequiredAuth::Session => {
                        matches!(code, Code::Unauthenticated | Code::InvalidArgument)
                    }
                    RequiredAuth::Token => code == Code::Unauthenticated,
                    RequiredAuth::Ticket => matches!(code, Code::Ok | Code::Unauthenticated),
                    RequiredAuth::Internal => code == Code::Unimplemented,
                };
                assert!(is_expected, "{path} at the gateway with {credential}: {result:?}");

                // A storage node's client port serves only chunk calls.
                let result = call(&node, path, request(proof)).await;
                let code = result.as_ref().err().map_or(Code::Ok, Status::code);
                let is_expected = match path.split('/').nth(1) {
                    Some("coffer.v1.ChunkService") => {
                        matches!(code, Code::Unauthenticated | Code::PermissionDenied)
                    }
                    Some("grpc.health.v1.Health") => true,
                    _ => code == Code::Unimplemented,
                };
                assert!(is_expected, "{path} at a storage node with {credential}: {result:?}");
            }
            if *auth == RequiredAuth::Token {
                for token in ["rubbish", &logged_out_token] {
                    let rejected = call(&gateway, path, with_token(token, ())).await.unwrap_err();
                    assert_eq!(rejected.code(), Code::Unauthenticated, "{path}: {rejected:?}");
                }
            }
            // Internal ports reject the TLS handshake without a client certificate.
            for address in &internal_addresses {
                let rejected = call(&channel(&cluster, address), path, Request::new(())).await;
                let rejected = rejected.unwrap_err();
                assert!(
                    !matches!(rejected.code(), Code::Ok | Code::Unauthenticated),
                    "{rejected:?}"
                );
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
            let rejected = call(&gateway, path, Request::new(())).await.unwrap_err();
            assert_eq!(rejected.code(), Code::Unimplemented, "{path}: {rejected:?}");
        }
    });

    // Every rejection at the gateway is in its audit log.
    let log = cluster.cluster_dir().join("gateway").join("audit.jsonl");
    let protected = auth_by_path
        .iter()
        .filter(|(_, auth)| !matches!(auth, RequiredAuth::Anonymous | RequiredAuth::Ticket));
    let expected_methods: BTreeSet<&String> = protected.map(|(path, _)| path).collect();
    let found = coffer_chaos::wait_for("an audit event for each rejection", || {
        let text = std::fs::read_to_string(&log)?;
        let lines = text.lines().filter_map(|line| serde_json::from_str(line).ok());
        let rejected: BTreeSet<String> = lines
            .filter(|line: &serde_json::Value| line["decision"] != "allowed")
            .filter_map(|line| line["method"].as_str().map(str::to_owned))
            .collect();
        Ok(expected_methods.iter().all(|path| rejected.contains(*path)).then_some(()))
    });
    found.unwrap();
}
