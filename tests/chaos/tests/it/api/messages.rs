//! Messages and publications between users of the CLI and of the API, on one cluster.

use std::fs;

use coffer_chaos::Cluster;
use coffer_proto::v1 as pb;
use coffer_proto::v1::peers_service_client::PeersServiceClient;
use coffer_proto::v1::permissions_service_client::PermissionsServiceClient;
use coffer_proto::v1::send_message_request::Content;
use coffer_service::grpc::channel::Channel;

use crate::api::encrypted::channel;
use crate::api::files::{files, get, put, reason, register, with_token};

#[test]
fn cli_and_api_messaging_interoperate() {
    let cluster = Cluster::start().unwrap();
    cluster.coffer("alice", &["register", "alice"]).unwrap();
    let work = cluster.work_dir().unwrap();
    for dir in ["album", "in"] {
        fs::create_dir(work.join(dir)).unwrap();
    }
    for file in ["a.jpg", "b.jpg", "album/c.jpg"] {
        fs::write(work.join(file), file).unwrap();
    }
    let alice = |line: &str, code| {
        let args: Vec<&str> = line.split(' ').collect();
        let output = cluster.command("alice", &args).unwrap().current_dir(&work).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = channel(&cluster, &cluster.address);
        let (bob, carol) = (register(&channel, "bob").await, register(&channel, "carol").await);
        let mut peers = PeersServiceClient::new(channel.clone());

        alice("send bob a.jpg b.jpg", 0);
        alice("send nobody a.jpg b.jpg", 3);
        assert!(alice("send nobody album/typo.jpg", 3).contains("sending as text"));
        alice("send bob a.jpg album", 11);
        assert!(alice("send bob album", 0).contains("is also a directory"));
        alice("send bob --file album", 0);
        alice("group create team", 0);
        alice("group add team bob", 0);
        alice("send team hello", 0);
        let list = pb::ListMessagesRequest { all: true, from: "alice".into(), sent: false };
        let inbox = peers.list_messages(with_token(&bob, list.clone())).await.unwrap().into_inner();
        let listed: Vec<_> = inbox.messages.iter().map(|it| (&*it.name, &*it.group)).collect();
        assert_eq!(listed, [("a.jpg", ""), ("b.jpg", ""), ("", ""), ("album", ""), ("", "team")]);
        assert_eq!(inbox.messages[3].kind(), pb::FileKind::Directory);

        let request =
            pb::MakeDirectoryRequest { path: "/carol/d".into(), parents: false, base: None };
        files(&channel).make_directory(with_token(&carol, request)).await.unwrap();
        put(&channel, &carol, "/carol/d/f", "content").await.unwrap();
        let content = Some(Content::Path("/carol/d".into()));
        let request =
            pb::SendMessageRequest { to: "alice".into(), content, recursive: true, dry_run: false };
        peers.send_message(with_token(&carol, request)).await.unwrap();
        assert!(alice("receive in", 0).contains("receive --from carol"));
        alice("receive in --from carol", 0);
        assert_eq!(fs::read(work.join("in/d/f")).unwrap(), b"content");

        let request =
            pb::PublishRequest { path: "/carol/d".into(), r#move: true, ..Default::default() };
        peers.publish(with_token(&carol, request.clone())).await.unwrap();
        get(&channel, &bob, "/carol/public/d/f").await.unwrap();
        alice("cat /carol/public/d/f", 0);
        assert!(alice("search carol", 0).contains("downloaded by 2"));
        put(&channel, &carol, "/carol/d", "another item").await.unwrap();
        let rejected = peers.publish(with_token(&carol, request.clone())).await.unwrap_err();
        assert_eq!(reason(&rejected), "FILE_EXISTS");
        let replaced = peers
            .publish(with_token(&carol, pb::PublishRequest { replace: true, ..request }))
            .await;
        assert_eq!(
            replaced.unwrap().into_inner().removed,
            ["/carol/public/d", "/carol/public/d/f"]
        );

        // Publishing restricted content prints a warning and needs confirmation.
        for line in ["put -r album /alice/album", "share /alice/album/c.jpg --restricted yes"] {
            alice(line, 0);
        }
        for (line, code) in [("publish /alice/album", 11), ("publish --yes /alice/album", 0)] {
            let output = alice(line, code);
            assert!(output.contains("restricted content:\n  /alice/album/c.jpg"), "{output}");
        }
        put(&channel, &carol, "/carol/pay", "secret").await.unwrap();
        let request = pb::RestrictRequest { path: "/carol/pay".into(), restricted: true };
        let mut permissions = PermissionsServiceClient::new(channel.clone());
        permissions.restrict(with_token(&carol, request)).await.unwrap();
        let request = pb::PublishRequest {
            path: "/carol/pay".into(),
            names_only: true,
            ..Default::default()
        };
        let preview = peers.publish(with_token(&carol, request)).await.unwrap().into_inner();
        assert_eq!(preview.added, ["/carol/public/pay"]);
        assert_eq!(preview.restricted, ["/carol/pay"]);
        let content = Some(Content::Path("/carol/pay".into()));
        let request =
            pb::SendMessageRequest { to: "alice".into(), content, recursive: false, dry_run: true };
        let preview = peers.send_message(with_token(&carol, request)).await.unwrap().into_inner();
        assert_eq!(preview.restricted, ["/carol/pay"]);
        assert!(!alice("inbox --all --from carol", 0).contains("pay"));

        // Bob writes a message in Carol's name, and then gives up his own access.
        let outbox = "/carol/.coffer/messages/alice";
        let role = pb::AccessRole::Admin.into();
        let request = pb::ShareRequest {
            path: outbox.into(),
            user: "bob".into(),
            role,
            ..Default::default()
        };
        permissions.share(with_token(&carol, request)).await.unwrap();
        put(&channel, &bob, &format!("{outbox}/0000000001"), "forged").await.unwrap();
        let request = pb::UnshareRequest { path: outbox.into(), user: "bob".into() };
        permissions.unshare(with_token(&bob, request)).await.unwrap();
        let output = alice("inbox", 10);
        assert!(
            output.contains("[d/")
                && output.contains("not signed by carol")
                && !output.contains("forged"),
            "{output}"
        );
        alice("share /alice/.coffer/messages/bob carol --role writer", 0);
        put(&channel, &carol, "/alice/.coffer/messages/bob/0000000001", "forged").await.unwrap();
        let inbox = peers.list_messages(with_token(&bob, list)).await.unwrap().into_inner();
        assert_eq!((inbox.messages.len(), inbox.verification_failures.len()), (5, 1));

        errors_name_their_cause(&channel, &bob).await;
    });
}

async fn errors_name_their_cause(channel: &Channel, bob: &str) {
    let mut peers = PeersServiceClient::new(channel.clone());
    let mut permissions = PermissionsServiceClient::new(channel.clone());
    let request = pb::CreateGroupRequest { name: "club".into(), ..Default::default() };
    permissions.create_group(with_token(bob, request)).await.unwrap();
    let text = |to: &str, bytes| {
        let content = Some(Content::Text("x".repeat(bytes)));
        with_token(
            bob,
            pb::SendMessageRequest { to: to.into(), content, recursive: false, dry_run: false },
        )
    };
    let publish =
        pb::PublishRequest { path: "/bob/f".into(), about: "x".repeat(1001), ..Default::default() };
    let leave = pb::RemoveMemberRequest { group: "club".into(), user: "bob".into() };
    let members = pb::ListMembersRequest { group: "nobody".into() };
    let search = pb::SearchRequest { page_token: "junk".into(), ..Default::default() };
    let shared = pb::ListSharedRequest { page_token: "junk".into(), ..Default::default() };
    let online = pb::ListPeersRequest { page_token: "junk".into(), ..Default::default() };
    for (error, expected, detail) in [
        (peers.send_message(text("nobody", 1)).await.err(), "USER_UNKNOWN", ""),
        (permissions.list_members(with_token(bob, members)).await.err(), "USER_UNKNOWN", ""),
        (peers.send_message(text("alice", 4097)).await.err(), "ARGUMENT_INVALID", "4,096"),
        (peers.publish(with_token(bob, publish)).await.err(), "ARGUMENT_INVALID", "`about`"),
        (
            permissions.remove_member(with_token(bob, leave)).await.err(),
            "ARGUMENT_INVALID",
            "last admin",
        ),
        (peers.search(with_token(bob, search)).await.err(), "PAGE_TOKEN_INVALID", ""),
        (permissions.list_shared(with_token(bob, shared)).await.err(), "PAGE_TOKEN_INVALID", ""),
        (peers.list_peers(with_token(bob, online)).await.err(), "PAGE_TOKEN_INVALID", ""),
    ] {
        let error = error.expect(expected);
        assert!(reason(&error) == expected && error.message().contains(detail), "{error:?}");
    }
}
