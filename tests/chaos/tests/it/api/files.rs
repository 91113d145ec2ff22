//! The files API on a real cluster: file operations in gateway custody, token validity, and what servers store.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use coffer_chaos::{Cluster, coffer_binary};
use coffer_proto::v1::cluster_service_client::ClusterServiceClient;
use coffer_proto::v1::files_service_client::FilesServiceClient;
use coffer_proto::{MESSAGE_BYTES_MAX, v1 as pb};
use coffer_service::grpc::channel::Channel;
use coffer_service::grpc::status::reason_of;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::api::encrypted::channel;

/// Timeout for a gateway to start or respond.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn files(channel: &Channel) -> FilesServiceClient<Channel> {
    FilesServiceClient::new(channel.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn with_token<M>(token: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    let value: MetadataValue<_> = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", value);
    request
}

pub(crate) fn reason(status: &Status) -> String {
    reason_of(status).map_or_else(|| format!("none: {status:?}"), |reason| reason.code)
}

pub(crate) async fn register(channel: &Channel, name: &str) -> String {
    let password = format!("canary-password-of-{name}-31d6");
    let request = pb::RegisterRequest { name: name.to_owned(), password, invite: String::new() };
    let response = files(channel).register(request).await.unwrap().into_inner();
    assert_eq!(response.recovery_code.len(), 44);
    let session = response.session.unwrap();
    assert_eq!(session.idle_timeout.unwrap().seconds, 900);
    session.token
}

pub(crate) async fn login(channel: &Channel, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::LoginRequest { name: name.to_owned(), password: password.to_owned() };
    Ok(files(channel).login(request).await?.into_inner().session.unwrap().token)
}

pub(crate) async fn put(
    channel: &Channel,
    token: &str,
    path: &str,
    text: &str,
) -> Result<u64, Status> {
    let content = Some(pb::put_request::Content::Text(text.to_owned()));
    let request = pb::PutRequest { path: path.to_owned(), content, ..Default::default() };
    let put = files(channel).put(with_token(token, request)).await?;
    Ok(put.into_inner().file.unwrap().version)
}

pub(crate) async fn get(channel: &Channel, token: &str, path: &str) -> Result<String, Status> {
    let request = pb::GetRequest { path: path.to_owned(), as_text: true, ..Default::default() };
    let response = files(channel).get(with_token(token, request)).await?.into_inner();
    match response.content {
        Some(pb::get_response::Content::Text(text)) => Ok(text),
        _ => panic!("no text"),
    }
}

pub(crate) async fn list(
    channel: &Channel,
    token: &str,
    path: &str,
) -> Result<Vec<String>, Status> {
    let request = pb::FilesServiceListRequest { path: path.to_owned(), ..Default::default() };
    let page = files(channel).list(with_token(token, request)).await?.into_inner();
    assert_eq!(page.next_page_token, "");
    Ok(page.files.into_iter().map(|file| file.path).collect())
}

/// An additional gateway, which is killed on drop.
pub(crate) struct Gateway {
    pub(crate) child: Child,
    pub(crate) address: String,
}

impl Gateway {
    fn start(cluster: &Cluster) -> Self {
        Self::start_with_env(cluster, &[])
    }

    /// Starts the gateway with extra environment variables. Its standard error goes to `second-gateway-errors`.
    pub(crate) fn start_with_env(cluster: &Cluster, settings: &[(&str, &str)]) -> Self {
        let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let (address, dir) = (free(), cluster.cluster_dir());
        let child = Command::new(coffer_binary().unwrap())
            .args(["gateway", "--config"])
            .arg(dir.join("gateway/config.toml"))
            .env("COFFER_GATEWAY__LISTEN", &address)
            .env("COFFER_GATEWAY__HEALTH_LISTEN", free())
            .env("COFFER_GATEWAY__AUDIT_LOG", dir.join("second-audit.jsonl"))
            .envs(settings.iter().copied())
            .stdin(Stdio::null())
            .stdout(fs::File::create(dir.join("second-gateway-log")).unwrap())
            .stderr(fs::File::create(dir.join("second-gateway-errors")).unwrap())
            .spawn()
            .unwrap();
        Self { child, address }
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) async fn wait_for_gateway(channel: &Channel) {
    let began = Instant::now();
    let mut client = ClusterServiceClient::new(channel.clone());
    while client.get_status(pb::GetStatusRequest {}).await.is_err() {
        assert!(began.elapsed() < WAIT_TIMEOUT, "the gateway does not serve");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn file_lifecycle_in_gateway_custody() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let token = register(&channel, "alice").await;
        let mut client = files(&channel);

        // Directories and puts.
        let mkdir_request =
            pb::MakeDirectoryRequest { path: "/alice/a/b".to_owned(), parents: true, base: None };
        client.make_directory(with_token(&token, mkdir_request)).await.unwrap();
        assert_eq!(put(&channel, &token, "/alice/a/b/notes", "first").await.unwrap(), 1);
        assert_eq!(put(&channel, &token, "/alice/a/b/notes", "second").await.unwrap(), 2);
        assert_eq!(get(&channel, &token, "/alice/a/b/notes").await.unwrap(), "second");
        let idempotent = pb::PutRequest {
            path: "/alice/a/once".to_owned(),
            content: Some(pb::put_request::Content::Data(Bytes::from_static(&[0xff, 0]))),
            if_version: Some(0),
            request_id: "put-1".to_owned(),
            ..Default::default()
        };
        for _ in 0..2 {
            let put = client.put(with_token(&token, idempotent.clone())).await.unwrap();
            assert_eq!(
                put.into_inner().file.unwrap().version,
                1,
                "a retry returns the same version"
            );
        }
        let stale = pb::PutRequest { if_version: Some(7), request_id: String::new(), ..idempotent };
        let rejected = client.put(with_token(&token, stale)).await.unwrap_err();
        assert_eq!(reason(&rejected), "VERSION_CONFLICT");

        // Versions, deleting, restoring.
        let versions = pb::FilesServiceListVersionsRequest {
            path: "/alice/a/b/notes".to_owned(),
            page_size: 1,
            page_token: String::new(),
        };
        let page = client.list_versions(with_token(&token, versions.clone())).await.unwrap();
        let page = page.into_inner();
        assert_eq!((page.versions.len(), page.versions[0].version), (1, 2));
        let next =
            pb::FilesServiceListVersionsRequest { page_token: page.next_page_token, ..versions };
        let page = client.list_versions(with_token(&token, next.clone())).await.unwrap();
        assert_eq!(page.into_inner().versions[0].version, 1);
        let foreign =
            pb::FilesServiceListVersionsRequest { path: "/alice/a/once".to_owned(), ..next };
        let rejected = client.list_versions(with_token(&token, foreign)).await.unwrap_err();
        assert_eq!(reason(&rejected), "PAGE_TOKEN_INVALID");
        let first = pb::RestoreRequest {
            path: "/alice/a/b/notes".to_owned(),
            version: 1,
            ..pb::RestoreRequest::default()
        };
        let restored = client.restore(with_token(&token, first)).await.unwrap().into_inner();
        assert_eq!(restored.file.unwrap().version, 3);
        assert_eq!(get(&channel, &token, "/alice/a/b/notes").await.unwrap(), "first");
        let request_all = pb::RemoveRequest {
            path: "/alice/a".to_owned(),
            recursive: true,
            ..pb::RemoveRequest::default()
        };
        client.remove(with_token(&token, request_all)).await.unwrap();
        let not_found_error = get(&channel, &token, "/alice/a/b/notes").await.unwrap_err();
        assert_eq!(
            (not_found_error.code(), reason(&not_found_error)),
            (Code::NotFound, "FILE_NOT_FOUND".to_owned())
        );
        let undelete = pb::RestoreRequest {
            path: "/alice/a".to_owned(),
            version: 0,
            ..pb::RestoreRequest::default()
        };
        client.restore(with_token(&token, undelete)).await.unwrap();

        // Move, copy, find, stat and list.
        let (from, to) = ("/alice/a/b".to_owned(), "/alice/moved".to_owned());
        client
            .r#move(with_token(&token, pb::MoveRequest { from, to, ..pb::MoveRequest::default() }))
            .await
            .unwrap();
        let (from, to) = ("/alice/moved".to_owned(), "/alice/copied".to_owned());
        let copy = pb::CopyRequest { from, to, recursive: true, ..pb::CopyRequest::default() };
        client.copy(with_token(&token, copy)).await.unwrap();
        let matching = Some(pb::find_request::Matching::Glob("n?te*".to_owned()));
        let (path, limit) = ("/alice".to_owned(), 1);
        let mut find = pb::FindRequest { path, matching, limit, ..pb::FindRequest::default() };
        let mut paths = Vec::new();
        loop {
            let found = client.find(with_token(&token, find.clone())).await.unwrap().into_inner();
            paths.extend(found.files.into_iter().map(|file| file.path));
            assert_eq!(found.complete, found.next_page_token.is_empty());
            if found.complete {
                break;
            }
            find.page_token = found.next_page_token;
        }
        paths.sort();
        assert_eq!(paths, ["/alice/copied/notes", "/alice/moved/notes"]);
        let stat =
            pb::StatRequest { path: "/alice/moved/notes".to_owned(), ..pb::StatRequest::default() };
        let stat = client.stat(with_token(&token, stat)).await.unwrap().into_inner().file.unwrap();
        assert_eq!((stat.kind(), stat.length, stat.version), (pb::FileKind::File, 5, 3));
        let listed = list(&channel, &token, "/alice").await.unwrap();
        assert_eq!(listed, ["/alice/a", "/alice/copied", "/alice/moved"]);
        let quota = client.get_quota(with_token(&token, pb::GetQuotaRequest {})).await.unwrap();
        let quota = quota.into_inner();
        assert!(quota.used_bytes > 0 && quota.limit_bytes.is_none(), "{quota:?}");
        let mut page = pb::FilesServiceListRequest {
            path: "/alice".to_owned(),
            page_size: 2,
            ..Default::default()
        };
        let first = client.list(with_token(&token, page.clone())).await.unwrap().into_inner();
        page.page_token = first.next_page_token;
        let second = client.list(with_token(&token, page.clone())).await.unwrap().into_inner();
        assert_eq!((first.files.len(), second.files.len()), (2, 1));
        assert_eq!(second.next_page_token, "");
        for other in ["/alice/a", "/"] {
            page.path = other.to_owned();
            let rejected = client.list(with_token(&token, page.clone())).await.unwrap_err();
            assert_eq!(reason(&rejected), "PAGE_TOKEN_INVALID", "{other}");
        }
    });
}

/// Every kind of upload keeps `modified_at` and returns the SHA-256 of the content.
#[test]
fn uploads_keep_mtime_and_return_digest() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        use pb::put_stream_request::Part;
        let channel = channel(&cluster, &cluster.address);
        let token = register(&channel, "alice").await;
        let mut client = files(&channel);
        // SHA-256 of "abc", from FIPS 180-2.
        let digest = hex("ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
        let modified_at = Some((UNIX_EPOCH + Duration::new(981_173_106, 5)).into());
        let abc = || Some(pb::put_request::Content::Text("abc".to_owned()));
        let put = pb::PutRequest {
            path: "/alice/new/below/put".to_owned(),
            content: abc(),
            modified_at,
            parents: true,
            ..Default::default()
        };
        let written = client.put(with_token(&token, put.clone())).await.unwrap().into_inner();
        assert_eq!(written.file.unwrap().sha256, digest);

        let start = |path: &str| pb::StartUploadRequest {
            path: path.to_owned(),
            modified_at,
            parents: true,
            ..Default::default()
        };
        let parts = [
            Part::Start(start("/alice/other/stream")),
            Part::Data("a".into()),
            Part::Data("bc".into()),
        ];
        let parts = parts.map(|part| pb::PutStreamRequest { part: Some(part) });
        let stream = with_token(&token, futures_util::stream::iter(parts));
        let written = client.put_stream(stream).await.unwrap().into_inner();
        assert_eq!(written.file.unwrap().sha256, digest);

        let upload = client.start_upload(with_token(&token, start("/alice/third/pieces"))).await;
        let upload_id = upload.unwrap().into_inner().upload_id;
        for (offset, data) in [(0, "ab"), (2, "c")] {
            let piece =
                pb::WriteUploadRequest { upload_id: upload_id.clone(), offset, data: data.into() };
            client.write_upload(with_token(&token, piece)).await.unwrap();
        }
        let finish = pb::FinishUploadRequest { upload_id, length: Some(3) };
        for _ in 0..2 {
            let written = client.finish_upload(with_token(&token, finish.clone())).await.unwrap();
            assert_eq!(written.into_inner().file.unwrap().sha256, digest);
        }

        for path in ["/alice/new/below/put", "/alice/other/stream", "/alice/third/pieces"] {
            for with_sha256 in [true, false] {
                let stat = pb::StatRequest {
                    path: path.to_owned(),
                    with_sha256,
                    at: None,
                    ..Default::default()
                };
                let stat = client.stat(with_token(&token, stat)).await.unwrap().into_inner();
                let file = stat.file.unwrap();
                assert_eq!(file.modified_at, modified_at, "{path}");
                assert_eq!(file.sha256 == digest, with_sha256, "{path}");
            }
        }

        // A symlink's target is stored verbatim.
        let (path, target) = ("/alice/link".to_owned(), "new/below/put".to_owned());
        let link =
            pb::MakeSymlinkRequest { path: path.clone(), target: target.clone(), base: None };
        client.make_symlink(with_token(&token, link.clone())).await.unwrap();
        let stat = pb::StatRequest { path, ..Default::default() };
        let response =
            client.stat(with_token(&token, stat)).await.unwrap().into_inner().file.unwrap();
        assert_eq!((response.kind(), response.link_target), (pb::FileKind::Symlink, target));
        let rejected = client.make_symlink(with_token(&token, link)).await.unwrap_err();
        assert_eq!(reason(&rejected), "FILE_EXISTS");

        // Errors carry the details needed to retry.
        let stale = pb::PutRequest { if_version: Some(7), ..put.clone() };
        let rejected = client.put(with_token(&token, stale)).await.unwrap_err();
        let details = reason_of(&rejected).unwrap();
        assert_eq!(
            (&*details.code, &*details.metadata["current_version"]),
            ("VERSION_CONFLICT", "1")
        );
        let no_parent =
            pb::PutRequest { path: "/alice/no/file".to_owned(), parents: false, ..put.clone() };
        let rejected = client.put(with_token(&token, no_parent)).await.unwrap_err();
        let details = reason_of(&rejected).unwrap();
        assert_eq!(
            (&*details.code, &*details.metadata["missing"]),
            ("FILE_NOT_FOUND", "directory")
        );
        let bad_mode = pb::PutRequest { mode: Some(99_999), ..put };
        let rejected = client.put(with_token(&token, bad_mode)).await.unwrap_err();
        assert_eq!(reason(&rejected), "ARGUMENT_INVALID");
    });
}

fn hex(digits: &str) -> Vec<u8> {
    let pairs = (0..digits.len()).step_by(2);
    pairs.map(|position| u8::from_str_radix(&digits[position..position + 2], 16).unwrap()).collect()
}

/// The caller gets a new session, and all earlier ones end.
#[test]
fn password_change_ends_other_sessions() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let token = register(&channel, "alice").await;
        let old_password = "canary-password-of-alice-31d6".to_owned();
        let other_token = login(&channel, "alice", &old_password).await.unwrap();
        put(&channel, &token, "/alice/file", "content").await.unwrap();
        let change = |old_password: &str| pb::ChangePasswordRequest {
            old_password: old_password.to_owned(),
            new_password: "another one".to_owned(),
            keep_sessions: false,
        };
        let rejected = files(&channel).change_password(with_token(&token, change("wrong"))).await;
        assert_eq!(reason(&rejected.unwrap_err()), "WRONG_PASSWORD");
        let change = with_token(&token, change(&old_password));
        let changed = files(&channel).change_password(change).await.unwrap().into_inner();
        let session = changed.session.unwrap();
        assert_eq!(get(&channel, &session.token, "/alice/file").await.unwrap(), "content");
        for ended in [&token, &other_token] {
            let rejected = get(&channel, ended, "/alice/file").await.unwrap_err();
            assert_eq!(rejected.code(), Code::Unauthenticated);
        }
        let rejected = login(&channel, "alice", &old_password).await.unwrap_err();
        assert_eq!(reason(&rejected), "WRONG_PASSWORD");
        login(&channel, "alice", "another one").await.unwrap();
    });
}

/// Proves S34 of docs/semantics.md: a multipart or streamed upload stores exactly the bytes sent, or nothing.
#[test]
fn multipart_and_streamed_uploads_round_trip() {
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let token = register(&channel, "alice").await;
        let mut client = files(&channel);
        let content: Vec<u8> =
            (0..5_500_000u32).map(|position| (position / 7 % 251) as u8).collect();

        let start =
            pb::StartUploadRequest { path: "/alice/pieces".to_owned(), ..Default::default() };
        let upload = client.start_upload(with_token(&token, start.clone())).await.unwrap();
        let upload_id = upload.into_inner().upload_id;
        let piece = |offset: usize, count: usize| pb::WriteUploadRequest {
            upload_id: upload_id.clone(),
            offset: offset as u64,
            data: Bytes::copy_from_slice(&content[offset..(offset + count).min(content.len())]),
        };
        let mut position = 0;
        while position < content.len() {
            let written = client.write_upload(with_token(&token, piece(position, 1_300_001))).await;
            let repeated =
                client.write_upload(with_token(&token, piece(position, 1_300_001))).await;
            let next = written.unwrap().into_inner().next_offset;
            assert_eq!(
                repeated.unwrap().into_inner().next_offset,
                next,
                "a repeated part is ignored"
            );
            position = next as usize;
        }
        let gap = pb::WriteUploadRequest { offset: content.len() as u64 + 1, ..piece(0, 1) };
        let rejected = client.write_upload(with_token(&token, gap)).await.unwrap_err();
        assert_eq!(reason(&rejected), "UPLOAD_GAP");
        let not_found_error = get(&channel, &token, "/alice/pieces").await.unwrap_err();
        assert_eq!(not_found_error.code(), Code::NotFound, "not there before it is finished");
        let finish = |length: usize| pb::FinishUploadRequest {
            upload_id: upload_id.clone(),
            length: Some(length as u64),
        };
        let incomplete_error =
            client.finish_upload(with_token(&token, finish(17))).await.unwrap_err();
        assert_eq!(reason(&incomplete_error), "UPLOAD_INCOMPLETE");
        for _ in 0..2 {
            let done =
                client.finish_upload(with_token(&token, finish(content.len()))).await.unwrap();
            let done = done.into_inner().file.unwrap();
            assert_eq!((done.version, done.length), (1, content.len() as u64));
        }

        // An aborted upload creates no file.
        let start = pb::StartUploadRequest { path: "/alice/nothing".to_owned(), ..start };
        let upload = client.start_upload(with_token(&token, start.clone())).await.unwrap();
        let upload_id = upload.into_inner().upload_id;
        let write_request = pb::WriteUploadRequest {
            upload_id: upload_id.clone(),
            offset: 0,
            data: Bytes::from_static(b"some"),
        };
        client.write_upload(with_token(&token, write_request.clone())).await.unwrap();
        let abort = pb::AbortUploadRequest { upload_id };
        client.abort_upload(with_token(&token, abort)).await.unwrap();
        let rejected = client.write_upload(with_token(&token, write_request)).await.unwrap_err();
        assert_eq!(reason(&rejected), "UPLOAD_UNKNOWN");

        // Streamed upload and download.
        use pb::put_stream_request::Part;
        let mut parts = vec![pb::PutStreamRequest {
            part: Some(Part::Start(pb::StartUploadRequest {
                path: "/alice/stream".to_owned(),
                ..Default::default()
            })),
        }];
        parts.extend(content.chunks(1_000_003).map(|chunk| pb::PutStreamRequest {
            part: Some(Part::Data(Bytes::copy_from_slice(chunk))),
        }));
        let malformed_parts = [parts.clone(), vec![pb::PutStreamRequest { part: None }]].concat();
        let stream = |parts: Vec<pb::PutStreamRequest>| {
            with_token(&token, futures_util::stream::iter(parts))
        };
        let rejected = client.put_stream(stream(malformed_parts)).await.unwrap_err();
        assert_eq!(reason(&rejected), "STREAM_MALFORMED");
        let put = client.put_stream(stream(parts)).await.unwrap().into_inner().file.unwrap();
        assert_eq!((put.version, put.length), (1, content.len() as u64));
        for (path, offset, length) in [
            ("/alice/stream", 0, 0),
            ("/alice/pieces", 0, 0),
            ("/alice/pieces", 999_999, 2_000_002),
        ] {
            let request = pb::GetStreamRequest {
                path: path.to_owned(),
                version: 0,
                offset,
                length,
                ..pb::GetStreamRequest::default()
            };
            let mut stream =
                client.get_stream(with_token(&token, request)).await.unwrap().into_inner();
            let mut bytes = Vec::new();
            while let Some(message) = stream.message().await.unwrap() {
                match message.part.unwrap() {
                    pb::get_stream_response::Part::Start(start) => {
                        assert_eq!(start.file_length, content.len() as u64);
                    }
                    pb::get_stream_response::Part::Data(piece) => bytes.extend_from_slice(&piece),
                }
            }
            let to = if length == 0 { content.len() } else { (offset + length) as usize };
            assert!(bytes == content[offset as usize..to], "{path} {offset}");
        }
        let request_all = pb::GetRequest { path: "/alice/pieces".to_owned(), ..Default::default() };
        let rejected = client.get(with_token(&token, request_all.clone())).await.unwrap_err();
        assert_eq!(reason(&rejected), "CONTENT_TOO_LARGE");
        let part = pb::GetRequest { offset: 1_048_570, length: 100, ..request_all };
        let response = client.get(with_token(&token, part)).await.unwrap().into_inner();
        let data =
            pb::get_response::Content::Data(Bytes::copy_from_slice(&content[1_048_570..1_048_670]));
        assert!(response.content == Some(data));
    });
}

/// Proves S32, S33 of docs/semantics.md.
#[test]
fn token_works_on_any_gateway_until_logout() {
    let mut cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (token, second_token) = runtime.block_on(async {
        let first_gateway = channel(&cluster, &cluster.address);
        let token = register(&first_gateway, "alice").await;
        put(&first_gateway, &token, "/alice/file", "content").await.unwrap();
        let gateway = Gateway::start(&cluster);
        let second_gateway = channel(&cluster, &gateway.address);
        wait_for_gateway(&second_gateway).await;
        assert_eq!(get(&second_gateway, &token, "/alice/file").await.unwrap(), "content");

        // Each login has its own session, and ending one does not affect the other.
        let second_token =
            login(&second_gateway, "alice", "canary-password-of-alice-31d6").await.unwrap();
        assert_ne!(second_token, token);
        assert_eq!(get(&first_gateway, &second_token, "/alice/file").await.unwrap(), "content");
        (token, second_token)
    });
    cluster.stop().unwrap();
    cluster.start_again().unwrap();
    runtime.block_on(async {
        let first_gateway = channel(&cluster, &cluster.address);
        assert_eq!(get(&first_gateway, &token, "/alice/file").await.unwrap(), "content");
        let gateway = Gateway::start(&cluster);
        let second_gateway = channel(&cluster, &gateway.address);
        wait_for_gateway(&second_gateway).await;
        assert_eq!(get(&second_gateway, &token, "/alice/file").await.unwrap(), "content");

        files(&second_gateway).logout(with_token(&token, pb::LogoutRequest {})).await.unwrap();
        // One gateway has evicted the session. The other still caches it, but the cluster rejects it.
        for channel in [&second_gateway, &first_gateway, &first_gateway] {
            let rejected = get(channel, &token, "/alice/file").await.unwrap_err();
            assert_eq!(rejected.code(), Code::Unauthenticated, "{rejected:?}");
            let reason = reason(&rejected);
            assert!(["TOKEN_UNKNOWN", "SESSION_ENDED"].contains(&reason.as_str()), "{reason}");
        }
        assert_eq!(get(&first_gateway, &second_token, "/alice/file").await.unwrap(), "content");
    });
}

#[test]
fn files_api_rejects_invalid_requests() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("carol", &["register", "carol"]).unwrap();
    let dir = cluster.cluster_dir();
    let invite = cluster.coffer("carol", &["order", "invite", "--dir", dir.to_str().unwrap()]);
    let invite = invite.unwrap().trim().to_owned();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let alice = register(&channel, "alice").await;
        let bob = register(&channel, "bob").await;
        put(&channel, &alice, "/alice/private", "alice's own").await.unwrap();

        // Wrong, unknown, malformed and missing tokens.
        let mut wrong_key = alice.clone();
        let last = wrong_key.pop().unwrap();
        wrong_key.push(if last == '0' { '1' } else { '0' });
        let unknown = format!("coffer_{}", "00".repeat(64));
        let rows = [
            (wrong_key.as_str(), "TOKEN_WRONG"),
            (unknown.as_str(), "TOKEN_UNKNOWN"),
            ("rubbish", "TOKEN_MALFORMED"),
        ];
        for (token, expected) in rows {
            let rejected = get(&channel, token, "/alice/private").await.unwrap_err();
            assert_eq!(rejected.code(), Code::Unauthenticated);
            assert_eq!(reason(&rejected), expected);
        }
        let request =
            pb::StatRequest { path: "/alice/private".to_owned(), ..pb::StatRequest::default() };
        let rejected = files(&channel).stat(request).await.unwrap_err();
        assert_eq!(reason(&rejected), "TOKEN_REQUIRED");

        // Logins: a wrong password, an unknown user, and a user in local custody.
        for (name, password, expected) in [
            ("alice", "wrong", "WRONG_PASSWORD"),
            ("nobody", "wrong", "WRONG_PASSWORD"),
            ("carol", "wrong", "WRONG_PASSWORD"),
            ("carol", "the password of carol", "LOCAL_CUSTODY"),
            ("Not A Name", "x", "NAME_INVALID"),
        ] {
            let rejected = login(&channel, name, password).await.unwrap_err();
            assert_eq!(reason(&rejected), expected, "{name}");
        }
        let duplicate_registration = pb::RegisterRequest {
            name: "alice".to_owned(),
            password: "another".to_owned(),
            invite: String::new(),
        };
        let rejected = files(&channel).register(duplicate_registration).await.unwrap_err();
        assert_eq!(reason(&rejected), "NAME_TAKEN");

        // Registration is open. An invite is accepted as `coffer order invite` prints it.
        for (name, invite, expected) in
            [("ivy", invite.as_str(), None), ("ivan", "not hexadecimal", Some("INVITE_MALFORMED"))]
        {
            let request = pb::RegisterRequest {
                name: name.to_owned(),
                password: "another".to_owned(),
                invite: invite.to_owned(),
            };
            let rejected = files(&channel).register(request).await.err();
            assert_eq!(rejected.as_ref().map(reason).as_deref(), expected, "{name}");
        }

        // Invalid paths, and paths in other users' homes.
        for (path, expected) in [
            ("/alice/../bob/x", "PATH_INVALID"),
            ("/alice/./x", "PATH_INVALID"),
            ("alice/x", "PATH_INVALID"),
            ("/alice/a\0b", "PATH_INVALID"),
            ("", "PATH_INVALID"),
            ("/bob/x", "NOT_YOURS"),
            ("/carol", "NOT_YOURS"),
        ] {
            let rejected = put(&channel, &alice, path, "x").await.unwrap_err();
            assert_eq!(reason(&rejected), expected, "{path:?}");
            assert!(path.len() < 3 || !rejected.message().contains(path), "{rejected:?}");
        }
        for path in ["/alice/private", "/alice"] {
            let rejected = get(&channel, &bob, path).await.unwrap_err();
            assert_eq!(
                (rejected.code(), reason(&rejected)),
                (Code::PermissionDenied, "NOT_YOURS".to_owned())
            );
            let rejected = list(&channel, &bob, path).await.unwrap_err();
            assert_eq!(reason(&rejected), "NOT_YOURS");
        }
        // Only the session that started an upload can use it.
        let start = pb::StartUploadRequest { path: "/alice/up".to_owned(), ..Default::default() };
        let upload = files(&channel).start_upload(with_token(&alice, start)).await.unwrap();
        let abort = pb::AbortUploadRequest { upload_id: upload.into_inner().upload_id };
        let rejected = files(&channel).abort_upload(with_token(&bob, abort)).await.unwrap_err();
        assert_eq!(reason(&rejected), "UPLOAD_UNKNOWN");
    });
}

/// Four users stall their maximum number of downloads. They, and a fifth user, can still read other files.
#[test]
fn slow_downloads_do_not_block_others() {
    use pb::put_stream_request::Part;
    const STREAMS: usize = 16;
    let cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        // A file larger than a connection can buffer, so that an unread download stalls.
        let piece = Bytes::from("slow ".repeat(800_000));
        let parts = |path: &str| {
            let start = pb::StartUploadRequest { path: path.to_owned(), ..Default::default() };
            let data = std::iter::repeat_n(Part::Data(piece.clone()), 4);
            let parts = std::iter::once(Part::Start(start)).chain(data);
            parts.map(|part| pb::PutStreamRequest { part: Some(part) }).collect::<Vec<_>>()
        };
        let (mut tokens, mut stalled_streams) = (Vec::new(), Vec::new());
        for name in ["ann", "ben", "cat", "dan"] {
            let slow = channel(&cluster, &cluster.address);
            let token = register(&slow, name).await;
            let path = format!("/{name}/big");
            let stream = with_token(&token, futures_util::stream::iter(parts(&path)));
            files(&slow).put_stream(stream).await.unwrap();
            put(&slow, &token, &format!("/{name}/small"), "small").await.unwrap();
            for _ in 0..STREAMS {
                let request = pb::GetStreamRequest { path: path.clone(), ..Default::default() };
                // Use a separate connection, because a stalled stream blocks others on the same one.
                let dedicated_channel = channel(&cluster, &cluster.address);
                let stream =
                    files(&dedicated_channel).get_stream(with_token(&token, request)).await;
                let mut stream = stream.unwrap().into_inner();
                stream.message().await.unwrap().unwrap();
                stalled_streams.push(stream);
            }
            let request = pb::GetStreamRequest { path, ..Default::default() };
            let rejected = files(&slow).get_stream(with_token(&token, request)).await.unwrap_err();
            assert_eq!(reason(&rejected), "OVERLOADED");
            tokens.push((name, token));
        }
        let other = channel(&cluster, &cluster.address);
        let eve = register(&other, "eve").await;
        put(&other, &eve, "/eve/small", "small").await.unwrap();
        tokens.push(("eve", eve));
        for (name, token) in &tokens {
            let path = format!("/{name}/small");
            let response = tokio::time::timeout(WAIT_TIMEOUT, get(&other, token, &path)).await;
            assert_eq!(response.expect("the read must not time out").unwrap(), "small");
        }
        drop(stalled_streams);
    });
}

fn all_files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { all_files(&path, found) } else { found.push(path) }
    }
}

#[test]
fn servers_store_no_plaintext() {
    let mut cluster = Cluster::start().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let text = "canary-text-2b7e ".repeat(30);
    let large = "canary-large-88c1 ".repeat(70_000);
    let token = runtime.block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let token = register(&channel, "alice").await;
        let directory = pb::MakeDirectoryRequest {
            path: "/alice/canary-folder-07aa".to_owned(),
            parents: false,
            base: None,
        };
        files(&channel).make_directory(with_token(&token, directory)).await.unwrap();
        let path = "/alice/canary-folder-07aa/canary-name-5d1f.txt";
        put(&channel, &token, path, &text).await.unwrap();
        put(&channel, &token, "/alice/canary-big-9e40", &large).await.unwrap();
        assert_eq!(get(&channel, &token, path).await.unwrap(), text);
        // Rejected calls are audited too.
        get(&channel, &token, "/alice/canary-missing-6666").await.unwrap_err();
        login(&channel, "alice", "canary-wrong-password-7777").await.unwrap_err();
        token
    });
    cluster.stop().unwrap();
    let mut found = Vec::new();
    all_files(&cluster.cluster_dir(), &mut found);
    let key = &token[token.len() - 64..];
    let key_bytes: Vec<u8> = (0..64)
        .step_by(2)
        .map(|position| u8::from_str_radix(&key[position..position + 2], 16).unwrap())
        .collect();
    let canaries: [&[u8]; 10] = [
        b"canary-folder-07aa",
        b"canary-name-5d1f",
        b"canary-big-9e40",
        b"canary-text-2b7e",
        b"canary-large-88c1",
        b"canary-missing-6666",
        b"canary-wrong-password-7777",
        b"canary-password-of-alice",
        key.as_bytes(),
        &key_bytes,
    ];
    let mut audited = false;
    for path in found {
        let bytes = fs::read(&path).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |position| position + 1);
        let has = |part: &[u8]| bytes[..end].windows(part.len()).any(|window| window == part);
        audited |= has(b"/coffer.v1.FilesService/Put");
        for canary in canaries {
            let canary_text = String::from_utf8_lossy(canary);
            assert!(!has(canary), "{canary_text} is in plaintext in {}", path.display());
        }
    }
    assert!(audited, "the calls are in an audit log");
}
