//! Base directories, dry runs and effects in the files API. `/alice/p` is shared with Bob, and `/alice/p/hr` is restricted.

use coffer_proto::v1 as pb;
use coffer_proto::v1::permissions_service_client::PermissionsServiceClient;
use coffer_service::grpc::channel::Channel;
use tonic::Status;

use super::{reason, share};
use crate::api::files::{files, get, list, put, with_token};

struct Users<'a> {
    channel: &'a Channel,
    alice: &'a str,
    bob: &'a str,
}

/// Makes a call of the files API as Alice.
macro_rules! call {
    ($users:expr, $method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
        #[allow(clippy::needless_update)]
        let request = pb::$request { $($field: $value.into(),)* ..Default::default() };
        let response = files($users.channel).$method(with_token($users.alice, request)).await;
        response.map(tonic::Response::into_inner)
    }};
}

impl Users<'_> {
    async fn put(&self, path: &str, text: &str) {
        put(self.channel, self.alice, path, text).await.unwrap();
    }

    async fn list(&self, path: &str) -> Vec<String> {
        list(self.channel, self.alice, path).await.unwrap()
    }

    async fn bob_reads(&self, path: &str) -> bool {
        match get(self.channel, self.bob, path).await {
            Ok(_) => true,
            Err(status) if reason(&status) == "NOT_YOURS" => false,
            Err(status) => panic!("{path}: {status:?}"),
        }
    }

    async fn stat(&self, path: &str) -> pb::File {
        call!(self, stat, StatRequest { path: path }).unwrap().file.unwrap()
    }

    async fn base(&self, path: &str) -> pb::BaseDirectory {
        pb::BaseDirectory { path: path.to_owned(), id: self.stat(path).await.id }
    }

    /// Writes below `base` with each RPC that accepts a base directory. Returns the reason codes of those that fail.
    async fn write_below(&self, base: &pb::BaseDirectory) -> Vec<String> {
        let (base, path) = (|| base.clone(), |name| format!("{}/{name}", base.path));
        let content = pb::put_request::Content::Text("secret".to_owned());
        let upload = async {
            let start = call!(
                self,
                start_upload,
                StartUploadRequest { path: path("upload/f"), base: base(), parents: true }
            )?;
            call!(self, finish_upload, FinishUploadRequest { upload_id: start.upload_id })
        };
        let stream = async {
            let start = pb::StartUploadRequest {
                path: path("stream/f"),
                base: Some(base()),
                parents: true,
                ..Default::default()
            };
            let part = Some(pb::put_stream_request::Part::Start(start));
            let parts = futures_util::stream::iter([pb::PutStreamRequest { part }]);
            files(self.channel).put_stream(with_token(self.alice, parts)).await
        };
        let errors: [Option<Status>; 6] = [
            call!(
                self,
                put,
                PutRequest { path: path("put/f"), base: base(), parents: true, content: content }
            )
            .err(),
            upload.await.err(),
            stream.await.err(),
            call!(
                self,
                make_directory,
                MakeDirectoryRequest { path: path("dir/f"), base: base(), parents: true }
            )
            .err(),
            call!(
                self,
                make_symlink,
                MakeSymlinkRequest { path: path("link"), target: "f", base: base() }
            )
            .err(),
            call!(
                self,
                copy,
                CopyRequest { from: "/alice/p/hr/pay", to: path("copy"), base: base() }
            )
            .err(),
        ];
        errors.iter().flatten().map(reason).collect()
    }
}

fn gains(effects: &[pb::AccessEffect]) -> Vec<String> {
    let gains = effects.iter().filter(|it| !it.gained.is_empty());
    gains.map(|it| format!("{}: {}", it.path, it.gained.join(" "))).collect()
}

pub(super) async fn check(channel: &Channel, alice: &str, bob: &str) {
    let users = Users { channel, alice, bob };
    for path in ["/alice/p/hr", "/alice/p/drop"] {
        call!(users, make_directory, MakeDirectoryRequest { path: path, parents: true }).unwrap();
        let request = pb::RestrictRequest { path: path.to_owned(), restricted: true };
        let mut permissions = PermissionsServiceClient::new(channel.clone());
        permissions.restrict(with_token(alice, request)).await.unwrap();
    }
    share(channel, alice, ("/alice/p", "bob"), pb::AccessRole::Writer, None).await.unwrap();
    users.put("/alice/p/hr/pay", "secret").await;
    let listed = call!(users, list, FilesServiceListRequest { path: "/alice/p" }).unwrap().files;
    assert!(listed.iter().all(|it| it.restricted) && !users.stat("/alice/p").await.restricted);

    Box::pin(base_follows_moves_and_is_never_recreated(&users)).await;
    Box::pin(moves_and_copies_report_their_effects(&users)).await;
    Box::pin(undoing_rollback_keeps_later_writes(&users)).await;
    Box::pin(restores_report_their_effects(&users)).await;
}

async fn base_follows_moves_and_is_never_recreated(users: &Users<'_>) {
    let base = users.base("/alice/p/drop").await;
    call!(users, r#move, MoveRequest { from: "/alice/p/drop", to: "/alice/p/renamed" }).unwrap();
    assert_eq!(users.write_below(&base).await, [""; 0]);
    assert_eq!(users.list("/alice/p").await, ["/alice/p/hr", "/alice/p/renamed"]);
    assert_eq!(users.list("/alice/p/renamed").await.len(), 6);

    call!(users, remove, RemoveRequest { path: "/alice/p/renamed", recursive: true }).unwrap();
    assert_eq!(users.write_below(&base).await, ["FILE_NOT_FOUND"; 6]);
    assert_eq!(users.list("/alice/p").await, ["/alice/p/hr"]);
    call!(users, make_directory, MakeDirectoryRequest { path: "/alice/p/drop" }).unwrap();
    assert_eq!(users.write_below(&base).await, ["FILE_NOT_FOUND"; 6]);
    assert_eq!(users.list("/alice/p/drop").await, [""; 0]);

    let home = users.base("/alice").await;
    for (path, id, expected) in [
        ("/alice", home.id.as_str(), None),
        ("/alice", "junk", Some("ARGUMENT_INVALID")),
        ("/alice/p", &home.id, Some("ARGUMENT_INVALID")),
        ("/alice/new", &home.id, Some("ARGUMENT_INVALID")),
        ("/", &home.id, Some("ARGUMENT_INVALID")),
        ("", &home.id, Some("PATH_INVALID")),
    ] {
        let base = pb::BaseDirectory { path: path.to_owned(), id: id.to_owned() };
        let result =
            call!(users, make_directory, MakeDirectoryRequest { path: "/alice/new", base: base });
        assert_eq!(result.err().as_ref().map(reason).as_deref(), expected, "{path} {id}");
    }
}

async fn moves_and_copies_report_their_effects(users: &Users<'_>) {
    users.put("/alice/p/out", "ordinary").await;
    let (from, to) = ("/alice/p/hr/pay", "/alice/p/out");
    let moved = call!(users, r#move, MoveRequest { from: from, to: to, dry_run: true }).unwrap();
    assert_eq!(gains(&moved.access), ["/alice/p/out: bob"]);
    assert_eq!(moved.removed, [to]);
    for dry_run in [true, false] {
        assert_eq!(get(users.channel, users.bob, to).await.unwrap(), "ordinary");
        let copied = call!(users, copy, CopyRequest { from: from, to: to, dry_run: dry_run });
        assert_eq!(gains(&copied.unwrap().access), ["/alice/p/out: bob"]);

        assert!(!users.list("/alice/p").await.contains(&"/alice/p/hr2".to_owned()));
        let copied = call!(
            users,
            copy,
            CopyRequest {
                from: "/alice/p/hr",
                to: "/alice/p/hr2",
                recursive: true,
                dry_run: dry_run
            }
        );
        let copied = copied.unwrap();
        assert_eq!(gains(&copied.access), [""; 0]);
        assert_eq!(copied.restricted, ["/alice/p/hr2"]);
    }
    assert!(users.bob_reads(to).await && !users.bob_reads("/alice/p/hr2/pay").await);
}

async fn undoing_rollback_keeps_later_writes(users: &Users<'_>) {
    let path = "/alice/p";
    let now =
        call!(users, restore, RestoreRequest { path: path, at_revision: u64::MAX, dry_run: true });
    let revision = now.unwrap().revision_before;
    call!(users, r#move, MoveRequest { from: "/alice/p/out", to: "/alice/p/hr/in" }).unwrap();
    users.put("/alice/p/extra", "x").await;
    let plan =
        call!(users, restore, RestoreRequest { path: path, at_revision: revision, dry_run: true })
            .unwrap();
    assert_eq!(gains(&plan.access), ["/alice/p/out: bob"]);
    assert!(plan.removed.contains(&"/alice/p/extra".to_owned()), "{plan:?}");
    let rollback =
        call!(users, restore, RestoreRequest { path: path, at_revision: revision }).unwrap();
    assert!(users.bob_reads("/alice/p/out").await);

    put(users.channel, users.bob, "/alice/p/later", "by bob").await.unwrap();
    for dry_run in [true, false] {
        let undone = call!(
            users,
            restore,
            RestoreRequest {
                path: path,
                at_revision: rollback.revision_before,
                dry_run_revision: rollback.revision_after,
                dry_run: dry_run
            }
        );
        let undone = undone.unwrap();
        assert!(!undone.removed.contains(&"/alice/p/later".to_owned()), "{undone:?}");
        assert!(undone.access.iter().any(|it| it.lost == ["bob"]), "{undone:?}");
    }
    assert!(users.bob_reads("/alice/p/later").await && users.bob_reads("/alice/p/extra").await);
    assert!(!users.bob_reads("/alice/p/hr/in").await);
}

async fn restores_report_their_effects(users: &Users<'_>) {
    let (folder, path) = ("/alice/p/hr", "/alice/p/hr/pay");
    call!(users, remove, RemoveRequest { path: folder, recursive: true }).unwrap();
    let elsewhere =
        call!(users, restore, RestoreRequest { path: path, to: "/alice/p/pay", dry_run: true });
    assert_eq!(gains(&elsewhere.unwrap().access), ["/alice/p/pay: bob"]);
    for dry_run in [true, false] {
        assert!(!users.list("/alice/p").await.contains(&folder.to_owned()));
        let restored =
            call!(users, restore, RestoreRequest { path: path, dry_run: dry_run }).unwrap();
        assert_eq!((gains(&restored.access), restored.file.is_none()), (Vec::new(), dry_run));
        assert_eq!(restored.restricted, [folder]);
    }
    assert!(!users.bob_reads(path).await);

    // The rest of the folder stays in the trash, although its name is in use.
    let trash = call!(users, list_trash, ListTrashRequest { path: "/alice/p" }).unwrap().items;
    let row = |path| trash.iter().find(|it| it.file.as_ref().unwrap().path == path).unwrap();
    assert!(row(folder).replaced && !row("/alice/p/renamed").replaced);
    for dry_run in [true, false] {
        assert_eq!(users.list(folder).await, [path]);
        let restored = call!(
            users,
            restore,
            RestoreRequest { path: folder, revision: row(folder).revision, dry_run: dry_run }
        );
        assert_eq!(restored.unwrap().removed, [folder]);
    }
    assert!(users.list(folder).await.contains(&"/alice/p/hr/in".to_owned()));
}
