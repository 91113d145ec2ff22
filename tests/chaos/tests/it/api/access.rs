//! Access control matrix: every call of the files and permissions APIs, by every role, inside and outside a shared
//! directory. A new RPC fails the test until it has a row.

mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use coffer_chaos::Cluster;
use coffer_proto::v1 as pb;
use coffer_proto::v1::files_service_client::FilesServiceClient;
use coffer_proto::v1::permissions_service_client::PermissionsServiceClient;
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::reason_of;
use pb::AccessRole::{Admin, Reader, Writer};
use tonic::{Code, Status};

use crate::api::encrypted::channel;
use crate::api::files::{get, list, put, register, with_token};

/// How long to wait for a time-limited grant to expire.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The access matrix: (required role on the path, service, methods).
const ROWS: &[(pb::AccessRole, &str, &[&str])] = &[
    (
        Reader,
        "FilesService",
        &["Copy", "Find", "Get", "GetStream", "List", "ListTrash", "ListVersions", "Stat"],
    ),
    (
        Writer,
        "FilesService",
        &[
            "MakeDirectory",
            "MakeSymlink",
            "Move",
            "Put",
            "PutStream",
            "Remove",
            "Restore",
            "StartUpload",
        ],
    ),
    (Reader, "PermissionsService", &["GetAccess"]),
    (Admin, "PermissionsService", &["Restrict", "Share", "Unshare"]),
];

/// Calls that only a home's owner may make. They are tested in `slow::purge`.
const FOR_OWNERS: &[&str] = &[
    "FilesService/GetHistorySize",
    "FilesService/Purge",
    "FilesService/CancelPurge",
    "FilesService/SetRetentionRule",
];

/// Calls that take no path.
const PATHLESS: &[&str] = &[
    "FilesService/Register",
    "FilesService/Login",
    "FilesService/Logout",
    "FilesService/ChangePassword",
    "FilesService/GetQuota",
    "FilesService/ListRetention",
    "FilesService/WriteUpload",
    "FilesService/FinishUpload",
    "FilesService/AbortUpload",
    "PermissionsService/ListShared",
    "PermissionsService/GetFingerprint",
    "PermissionsService/AcceptKey",
    // Group permissions are tested below.
    "PermissionsService/CreateGroup",
    "PermissionsService/AddMember",
    "PermissionsService/RemoveMember",
    "PermissionsService/ListMembers",
    "PermissionsService/ListGroups",
    "PermissionsService/RotateKeys",
];

struct Caller {
    name: &'static str,
    role: Option<pb::AccessRole>,
    token: String,
}

fn reason(status: &Status) -> String {
    reason_of(status).map_or_else(|| format!("none: {status:?}"), |reason| reason.code)
}

async fn share(
    channel: &Channel,
    token: &str,
    (path, user): (&str, &str),
    role: pb::AccessRole,
    until: Option<SystemTime>,
) -> Result<Vec<pb::AccessGrant>, Status> {
    let (path, user) = (path.to_owned(), user.to_owned());
    let share = pb::ShareRequest {
        keep: false,
        path,
        user,
        role: role.into(),
        until: until.map(Into::into),
    };
    let mut client = PermissionsServiceClient::new(channel.clone());
    Ok(client.share(with_token(token, share)).await?.into_inner().access)
}

async fn unshare(channel: &Channel, token: &str, path: &str, user: &str) -> Result<(), Status> {
    let request = pb::UnshareRequest { path: path.to_owned(), user: user.to_owned() };
    let mut client = PermissionsServiceClient::new(channel.clone());
    client.unshare(with_token(token, request)).await.map(|_| ())
}

/// Makes `call` on the existing `file` in `directory`.
async fn attempt(
    channel: &Channel,
    caller: &Caller,
    call: &str,
    directory: &str,
    file: &str,
) -> Result<(), Status> {
    let mut files = FilesServiceClient::new(channel.clone());
    let mut permissions = PermissionsServiceClient::new(channel.clone());
    let path = format!("{directory}/{file}");
    let token = &caller.token;
    match call {
        "FilesService/Copy" => {
            let to = format!("/{}/copy", caller.name);
            let request = pb::CopyRequest { from: path, to, ..Default::default() };
            files.copy(with_token(token, request)).await?;
        }
        "FilesService/Find" => {
            let matching = Some(pb::find_request::Matching::Contains(file.to_owned()));
            let path = directory.to_owned();
            let request = pb::FindRequest { path, matching, ..Default::default() };
            let found = files.find(with_token(token, request)).await?.into_inner();
            assert_eq!(found.files.len(), 1, "{call}");
        }
        "FilesService/Get" => {
            let text = get(channel, token, &path).await?;
            assert_eq!(text, "kept", "{call}");
        }
        "FilesService/GetStream" => {
            let request = pb::GetStreamRequest { path, ..Default::default() };
            let mut parts = files.get_stream(with_token(token, request)).await?.into_inner();
            while parts.message().await?.is_some() {}
        }
        "FilesService/List" => {
            let names = list(channel, token, directory).await?;
            assert!(names.contains(&path), "{call}");
        }
        "FilesService/ListTrash" => {
            let path = directory.to_owned();
            let request = pb::ListTrashRequest { path, ..Default::default() };
            files.list_trash(with_token(token, request)).await?;
        }
        "FilesService/ListVersions" => {
            let request = pb::FilesServiceListVersionsRequest { path, ..Default::default() };
            files.list_versions(with_token(token, request)).await?;
        }
        "FilesService/Stat" => {
            let request = pb::StatRequest { path, ..Default::default() };
            files.stat(with_token(token, request)).await?;
        }
        "FilesService/MakeDirectory" => {
            let path = format!("{path}-directory");
            let request = pb::MakeDirectoryRequest { path, parents: false, base: None };
            files.make_directory(with_token(token, request)).await?;
        }
        "FilesService/MakeSymlink" => {
            let (path, target) = (format!("{path}-link"), file.to_owned());
            let request = pb::MakeSymlinkRequest { path, target, base: None };
            files.make_symlink(with_token(token, request)).await?;
        }
        "FilesService/Move" => {
            let to = format!("{path}-moved");
            let request = pb::MoveRequest { from: path, to, ..Default::default() };
            files.r#move(with_token(token, request)).await?;
        }
        "FilesService/Put" => {
            put(channel, token, &path, "changed").await?;
        }
        "FilesService/PutStream" => {
            use pb::put_stream_request::Part;
            let start = pb::StartUploadRequest { path, ..Default::default() };
            let parts = [Part::Start(start), Part::Data("changed".into())];
            let parts = parts.map(|part| pb::PutStreamRequest { part: Some(part) });
            files.put_stream(with_token(token, futures_util::stream::iter(parts))).await?;
        }
        "FilesService/Remove" => {
            let request = pb::RemoveRequest { path, ..Default::default() };
            files.remove(with_token(token, request)).await?;
        }
        "FilesService/Restore" => {
            let to = format!("{path}-back");
            let request = pb::RestoreRequest { path, version: 1, to, ..Default::default() };
            files.restore(with_token(token, request)).await?;
        }
        "FilesService/StartUpload" => {
            let start = pb::StartUploadRequest { path, ..Default::default() };
            let upload_id =
                files.start_upload(with_token(token, start)).await?.into_inner().upload_id;
            let piece = pb::WriteUploadRequest {
                upload_id: upload_id.clone(),
                offset: 0,
                data: "changed".into(),
            };
            files.write_upload(with_token(token, piece)).await?;
            let finish = pb::FinishUploadRequest { upload_id, length: None };
            files.finish_upload(with_token(token, finish)).await?;
        }
        "PermissionsService/GetAccess" => {
            let request = pb::GetAccessRequest { path };
            permissions.get_access(with_token(token, request)).await?;
        }
        "PermissionsService/Restrict" => {
            let request = pb::RestrictRequest { path, restricted: false };
            permissions.restrict(with_token(token, request)).await?;
        }
        "PermissionsService/Share" => {
            share(channel, token, (&path, "guest"), Reader, None).await?;
        }
        "PermissionsService/Unshare" => {
            unshare(channel, token, &path, "host").await?;
        }
        other => panic!("add a case for {other}"),
    }
    Ok(())
}

#[test]
fn every_call_requires_its_role() {
    let rows: BTreeMap<String, pb::AccessRole> = ROWS
        .iter()
        .flat_map(|(role, service, calls)| {
            calls.iter().map(move |call| (format!("{service}/{call}"), *role))
        })
        .collect();
    let known: BTreeSet<String> = rows
        .keys()
        .cloned()
        .chain(PATHLESS.iter().chain(FOR_OWNERS).map(|call| (*call).to_owned()))
        .collect();
    let declared: BTreeSet<String> = coffer_proto::methods()
        .iter()
        .filter_map(|(path, _)| path.strip_prefix("/coffer.v1."))
        .filter(|call| call.starts_with("FilesService/") || call.starts_with("PermissionsService/"))
        .map(str::to_owned)
        .collect();
    assert_eq!(known, declared, "add each call's required role to ROWS");

    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let owner = register(&channel, "owner").await;
        let mut callers = Vec::new();
        for (name, role) in [
            ("admin", Some(Admin)),
            ("writer", Some(Writer)),
            ("reader", Some(Reader)),
            ("late", None),
            ("removed", None),
            ("stranger", None),
        ] {
            callers.push(Caller { name, role, token: register(&channel, name).await });
        }
        for name in ["guest", "host"] {
            register(&channel, name).await;
        }
        for directory in ["/owner/team", "/owner/private"] {
            let request =
                pb::MakeDirectoryRequest { path: directory.to_owned(), parents: false, base: None };
            let mut files = FilesServiceClient::new(channel.clone());
            files.make_directory(with_token(&owner, request)).await.unwrap();
        }
        for caller in &callers {
            let Some(role) = caller.role else { continue };
            share(&channel, &owner, ("/owner/team", caller.name), role, None).await.unwrap();
        }
        // One user's access is revoked and another's expires, after both have read a file.
        put(&channel, &owner, "/owner/team/seen", "kept").await.unwrap();
        let end = SystemTime::now() + Duration::from_secs(4);
        share(&channel, &owner, ("/owner/team", "late"), Admin, Some(end)).await.unwrap();
        share(&channel, &owner, ("/owner/team", "removed"), Admin, None).await.unwrap();
        for caller in callers.iter().filter(|caller| ["late", "removed"].contains(&caller.name)) {
            let text = get(&channel, &caller.token, "/owner/team/seen").await.unwrap();
            assert_eq!(text, "kept", "{}", caller.name);
        }
        unshare(&channel, &owner, "/owner/team", "removed").await.unwrap();
        let late = callers.iter().find(|caller| caller.name == "late").unwrap();
        let began = Instant::now();
        while get(&channel, &late.token, "/owner/team/seen").await.is_ok() {
            assert!(began.elapsed() < WAIT_TIMEOUT, "the grant did not expire");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }

        for (call, needed) in &rows {
            for (caller, directory) in
                callers.iter().flat_map(|it| [(it, "/owner/team"), (it, "/owner/private")])
            {
                let file = format!("{}-{}", call.replace('/', "-"), caller.name);
                let path = format!("{directory}/{file}");
                put(&channel, &owner, &path, "kept").await.unwrap();
                if call == "PermissionsService/Unshare" {
                    share(&channel, &owner, (&path, "host"), Reader, None).await.unwrap();
                }
                let role = caller.role.filter(|_| directory == "/owner/team");
                let is_allowed = role.is_some_and(|role| i32::from(role) >= i32::from(*needed));
                let result = attempt(&channel, caller, call, directory, &file).await;
                let what = format!("{call} of {directory} by {}: {result:?}", caller.name);
                if is_allowed {
                    assert!(result.is_ok(), "{what}");
                    continue;
                }
                let rejected = result.expect_err(&what);
                assert_eq!(rejected.code(), Code::PermissionDenied, "{what}");
                assert_eq!(reason(&rejected), "NOT_YOURS", "{what}");
                assert_eq!(get(&channel, &owner, &path).await.unwrap(), "kept", "{what}");
                let names = list(&channel, &owner, directory).await.unwrap();
                assert!(!names.iter().any(|name| name.starts_with(&format!("{path}-"))), "{what}");
            }
        }
    });
}

/// Covers the permissions API's results and errors, and the access effects that the files API reports.
#[test]
fn permissions_api_reports_grants_and_errors() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("carol", &["register", "carol"]).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let alice = register(&channel, "alice").await;
        let bob = register(&channel, "bob").await;
        let mut permissions = PermissionsServiceClient::new(channel.clone());
        let plan = "/alice/team/plan";
        let request =
            pb::MakeDirectoryRequest { path: "/alice/team".to_owned(), parents: false, base: None };
        let mut files = FilesServiceClient::new(channel.clone());
        files.make_directory(with_token(&alice, request)).await.unwrap();
        put(&channel, &alice, plan, "kept").await.unwrap();
        share(&channel, &alice, ("/alice/team", "bob"), Writer, None).await.unwrap();
        let access = share(&channel, &alice, (plan, "carol"), Reader, None).await.unwrap();
        let entries = access
            .iter()
            .map(|it| (it.user.as_str(), it.role(), it.through.as_str(), it.owner, it.at_gateway));
        let entries: Vec<_> = entries.collect();
        assert_eq!(
            entries,
            [
                ("alice", Admin, "", true, true),
                ("carol", Reader, "", false, false),
                ("bob", Writer, "/alice/team", false, true),
            ]
        );

        // Bob sees the share, and Alice can list what she shares with Bob.
        for (token, user) in [(&bob, ""), (&alice, "bob")] {
            let request = pb::ListSharedRequest { user: user.to_owned(), ..Default::default() };
            let page = permissions.list_shared(with_token(token, request)).await.unwrap();
            let page = page.into_inner();
            let items: Vec<_> =
                page.items.iter().map(|it| (&it.path[..], &it.owner[..], it.role())).collect();
            assert_eq!(items, [("/alice/team", "alice", Writer)]);
            assert_eq!(page.next_page_token, "");
        }

        // A restricted file has only its own access list.
        let request = pb::RestrictRequest { path: plan.to_owned(), restricted: true };
        let access = permissions.restrict(with_token(&alice, request)).await.unwrap().into_inner();
        let names: Vec<_> = access.access.iter().map(|it| it.user.as_str()).collect();
        assert_eq!(names, ["alice", "carol"]);
        assert_eq!(reason(&get(&channel, &bob, plan).await.unwrap_err()), "NOT_YOURS");

        let expired = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1));
        for (path, user, role, until, expected) in [
            (plan, "nobody", Reader, None, "USER_UNKNOWN"),
            (plan, "No Name", Reader, None, "NAME_INVALID"),
            (plan, "bob", pb::AccessRole::Unspecified, None, "ARGUMENT_INVALID"),
            (plan, "bob", Reader, expired, "ARGUMENT_INVALID"),
            (plan, "alice", Reader, None, "ARGUMENT_INVALID"),
            ("/alice/nothing", "bob", Reader, None, "FILE_NOT_FOUND"),
            ("alice", "bob", Reader, None, "PATH_INVALID"),
        ] {
            let rejected = share(&channel, &alice, (path, user), role, until).await.unwrap_err();
            assert_eq!(reason(&rejected), expected, "{path} {user} {role:?}");
        }
        let rejected = unshare(&channel, &alice, plan, "bob").await.unwrap_err();
        assert_eq!(reason(&rejected), "FILE_NOT_FOUND");

        Box::pin(placement::check(&channel, &alice, &bob)).await;
    });
}

/// Covers sharing, fingerprints, suspension and revocation.
#[test]
fn cli_shares_and_revokes_access() {
    let cluster = Cluster::start().unwrap();
    for name in ["alice", "bob", "carol"] {
        cluster.coffer(name, &["register", name]).unwrap();
    }
    let coffer = |user: &str, args: &[&str]| cluster.coffer(user, args).unwrap();
    let rejected = |user: &str, args: &[&str]| {
        let output = cluster.run(user, args).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{user} {args:?}");
        (output.status.code(), stderr)
    };
    coffer("alice", &["mkdir", "/alice/team"]);
    coffer("alice", &["share", "/alice/team", "bob", "--role", "writer"]);
    coffer("alice", &["share", "/alice/team", "carol"]);
    assert!(coffer("bob", &["shared"]).contains("writer   /alice/team/"));
    coffer("bob", &["mkdir", "/alice/team/plans"]);
    assert!(coffer("carol", &["ls", "/alice/team"]).contains("plans"));

    // Both users see the same fingerprint.
    for (user, other) in [("alice", "bob"), ("bob", "alice"), ("carol", "alice")] {
        let own = coffer(other, &["fingerprint"]);
        assert_eq!(coffer(user, &["fingerprint", other]), own);
        assert_eq!(own.split_whitespace().count(), 16, "{own}");
    }

    // A reader's write is audited as denied, although the RPC itself succeeded.
    let (code, stderr) = rejected("carol", &["mkdir", "/alice/team/carols"]);
    assert!(code == Some(6) && stderr.contains("permission denied"), "{code:?} {stderr}");
    let is_denied = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        line["method"] == "/coffer.v1.DirectoryService/Submit"
            && line["decision"] == "denied"
            && line["reason"] == "DENIED"
    };
    coffer_chaos::wait_for("the audit log", || {
        let log = std::fs::read_to_string(cluster.cluster_dir().join("gateway/audit.jsonl"))?;
        Ok(log.lines().any(is_denied).then_some(()))
    })
    .unwrap();

    // A suspension ends all sessions, and resuming restores all access.
    let dir = cluster.cluster_dir();
    let order = |what: &str| {
        coffer("operator", &["order", what, "bob", "--dir", dir.to_str().unwrap()]);
    };
    order("suspend");
    rejected("bob", &["ls", "/bob"]);
    rejected("bob", &["ls", "/alice/team"]);
    rejected("bob", &["login", "bob"]);
    order("resume");
    coffer("bob", &["login", "bob"]);
    assert!(coffer("bob", &["ls", "/alice/team"]).contains("plans"));

    coffer("alice", &["unshare", "/alice/team", "bob"]);
    rejected("bob", &["ls", "/alice/team"]);
    assert!(coffer("carol", &["ls", "/alice/team"]).contains("plans"));

    let json = |user: &str, line: &str| -> serde_json::Value {
        let args: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        serde_json::from_str(&coffer(user, &args)).unwrap()
    };
    json("alice", "share /alice/team carol --role writer");
    let kept = json("alice", "share /alice/team carol --until 2w --keep");
    assert_eq!(kept["access"][1]["role"], "writer");
    let reset = json("alice", "share /alice/team carol");
    assert_eq!(reset["previous"], kept["access"][1]);
    assert!(reset["access"][1]["role"] == "reader" && reset["access"][1]["until_ms"].is_null());
    assert_eq!(json("alice", "rotate-keys /alice")["rotated"][0], "/alice/team");
    assert_eq!(json("alice", "mv /alice/team/plans /alice")["access"][0]["lost"][0], "carol");
    for line in ["group create crew", "group add crew bob", "mkdir /crew/d", "share /crew/d bob"] {
        coffer("alice", &line.split(' ').collect::<Vec<_>>());
    }
    assert_eq!(json("bob", "group leave crew")["remaining_access"][0]["path"], "/crew/d");
    rejected("bob", &["mkdir", "/crew/e"]);
}

/// Makes the group calls as an admin, a member and an outsider, and accesses the group's shares.
/// Proves S63, S64 of docs/semantics.md.
#[test]
fn only_group_admins_change_membership() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let mut permissions = PermissionsServiceClient::new(channel.clone());
        let mut tokens = BTreeMap::new();
        for name in ["alice", "bob", "carol", "dave"] {
            tokens.insert(name, register(&channel, name).await);
        }
        let create =
            |name: &str| pb::CreateGroupRequest { name: name.into(), ..Default::default() };
        let response = permissions.create_group(with_token(&tokens["alice"], create("team"))).await;
        assert_eq!(response.unwrap().into_inner().home, "/team");
        for name in ["team", "bob"] {
            let taken = permissions.create_group(with_token(&tokens["carol"], create(name))).await;
            assert_eq!(reason(&taken.unwrap_err()), "NAME_TAKEN");
        }
        let add = |user: &str, admin| pb::AddMemberRequest {
            group: "team".into(),
            user: user.into(),
            admin,
        };
        let remove =
            |user: &str| pb::RemoveMemberRequest { group: "team".into(), user: user.into() };
        let members = permissions.add_member(with_token(&tokens["alice"], add("bob", false))).await;
        let entries: Vec<_> = members
            .unwrap()
            .into_inner()
            .members
            .into_iter()
            .map(|it| (it.user, it.admin, it.at_gateway))
            .collect();
        assert_eq!(entries, [("alice".to_owned(), true, true), ("bob".to_owned(), false, true)]);

        put(&channel, &tokens["alice"], "/alice/plan", "kept").await.unwrap();
        let token = &tokens["alice"];
        share(&channel, token, ("/alice/plan", "team"), Writer, None).await.unwrap();
        put(&channel, &tokens["bob"], "/team/notes", "by bob").await.unwrap();
        assert_eq!(get(&channel, &tokens["alice"], "/team/notes").await.unwrap(), "by bob");
        assert_eq!(get(&channel, &tokens["bob"], "/alice/plan").await.unwrap(), "kept");
        for name in ["bob", "carol"] {
            let token = &tokens[name];
            let rejected = permissions.add_member(with_token(token, add("dave", false))).await;
            assert_eq!(reason(&rejected.unwrap_err()), "NOT_YOURS", "{name}");
            let rejected = permissions.remove_member(with_token(token, remove("alice"))).await;
            assert_eq!(rejected.unwrap_err().code(), Code::PermissionDenied, "{name}");
        }
        for path in ["/alice/plan", "/team/notes"] {
            let rejected = get(&channel, &tokens["carol"], path).await.unwrap_err();
            assert_eq!(reason(&rejected), "NOT_YOURS", "{path}");
        }
        for (name, groups) in [("bob", 1), ("carol", 0)] {
            let request = with_token(&tokens[name], pb::ListGroupsRequest {});
            let found = permissions.list_groups(request).await.unwrap().into_inner().groups;
            assert_eq!(found.len(), groups, "{name}");
        }
        // Non-members may list the members, so that they can decide whether to share.
        let request = pb::ListMembersRequest { group: "team".into() };
        let found = permissions.list_members(with_token(&tokens["carol"], request)).await;
        assert_eq!(found.unwrap().into_inner().members.len(), 2);

        put(&channel, token, "/team/own", "x").await.unwrap();
        share(&channel, token, ("/team/own", "bob"), Writer, None).await.unwrap();
        let keep = pb::ShareRequest {
            path: "/team/own".into(),
            user: "bob".into(),
            keep: true,
            ..Default::default()
        };
        let kept = permissions.share(with_token(token, keep)).await.unwrap().into_inner();
        assert_eq!(kept.previous.unwrap().role(), Writer);
        assert!(
            kept.access
                .iter()
                .any(|it| it.user == "bob" && it.through.is_empty() && it.role() == Writer)
        );
        let rotate =
            |by: &str| with_token(&tokens[by], pb::RotateKeysRequest { path: "/team".into() });
        for name in ["bob", "carol"] {
            assert_eq!(
                reason(&permissions.rotate_keys(rotate(name)).await.unwrap_err()),
                "NOT_YOURS"
            );
        }
        let rotation = permissions.rotate_keys(rotate("alice")).await.unwrap().into_inner();
        assert_eq!(rotation.rotated, ["/team", "/team/own"]);

        put(&channel, token, "/alice/draft", "x").await.unwrap();
        let mut files = crate::api::files::files(&channel);
        let request = pb::MoveRequest {
            from: "/alice/draft".into(),
            to: "/alice/plan".into(),
            ..Default::default()
        };
        let moved = files.r#move(with_token(token, request)).await.unwrap().into_inner();
        assert_eq!(moved.access[0].lost, ["team"]);
        let request =
            pb::RestoreRequest { path: "/alice/plan".into(), version: 1, ..Default::default() };
        let restored = files.restore(with_token(token, request)).await.unwrap().into_inner();
        assert_eq!(restored.access[0].gained, ["team"]);

        let removed = permissions.remove_member(with_token(token, remove("bob"))).await.unwrap();
        assert_eq!(removed.into_inner().remaining_access[0].path, "/team/own");
        for path in ["/alice/plan", "/team/notes"] {
            let rejected = get(&channel, &tokens["bob"], path).await.unwrap_err();
            assert_eq!(reason(&rejected), "NOT_YOURS", "{path}");
        }
    });
}

/// A running download stops within 5 seconds of a revocation, before its ticket expires. Covers unsharing and removal
/// from a group.
/// Proves S59 of docs/semantics.md.
#[test]
fn revocation_stops_running_download() {
    const BYTES: usize = 192 << 20;
    let cluster = Cluster::start().unwrap();
    for user in ["alice", "bob", "carol"] {
        cluster.coffer(user, &["register", user]).unwrap();
    }
    let file = cluster.work_dir().unwrap().join("large");
    std::fs::write(&file, vec![7; BYTES]).unwrap();
    cluster.coffer("alice", &["mkdir", "/alice/d"]).unwrap();
    cluster.coffer("alice", &["put", file.to_str().unwrap(), "/alice/d/large"]).unwrap();
    cluster.coffer("alice", &["group", "create", "team"]).unwrap();
    cluster.coffer("alice", &["group", "add", "team", "carol"]).unwrap();
    for user in ["bob", "team"] {
        cluster.coffer("alice", &["share", "/alice/d", user]).unwrap();
    }
    // Wait out the first 10 seconds of access: tickets of a user revoked sooner are not revoked, but left to expire
    // (S54).
    std::thread::sleep(Duration::from_secs(11));
    for (user, revoke_args) in [
        ("bob", &["unshare", "/alice/d", "bob"][..]),
        ("carol", &["group", "remove", "team", "carol"][..]),
    ] {
        let mut reading = cluster.spawn_piped(user, &["cat", "/alice/d/large"]).unwrap();
        let mut content = reading.stdout.take().unwrap();
        let mut first = vec![0; 1 << 20];
        std::io::Read::read_exact(&mut content, &mut first).unwrap();
        cluster.coffer("alice", revoke_args).unwrap();
        // Wait twice the guaranteed time, to allow for a busy machine. The ticket itself is valid for over a minute.
        std::thread::sleep(Duration::from_secs(10));
        let rest = std::io::copy(&mut content, &mut std::io::sink()).unwrap();
        let status = reading.wait().unwrap();
        assert!(!status.success(), "{user} read the whole file after revocation");
        // Up to 24 MiB were in flight, while one ticket covers 64 MiB.
        assert!(rest < 32 << 20, "{user} has got {rest} bytes more");
    }
}
