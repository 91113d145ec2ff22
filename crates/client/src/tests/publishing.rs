//! Updating publications, the right to publish, and search.

use coffer_model::object::Role;

use super::peers::about;
use super::sharing::{People, names, write};
use super::*;
use crate::namespace::acl::groups::GroupChange;
use crate::namespace::acl::sharing::AccessChange;
use crate::peer::published::PublishOptions;

const COPY: PublishOptions = PublishOptions { about: None, moves: false, replace: false };
const MOVE: PublishOptions = PublishOptions { about: None, moves: true, replace: false };
const REPLACE: PublishOptions = PublishOptions { about: None, moves: false, replace: true };

async fn publish(
    session: &Session,
    from: &str,
    options: &PublishOptions,
) -> Result<RemotePath, ClientError> {
    session.publish(&path(from), options, &NoProgress).await
}

/// Creates files and their parents.
async fn create(session: &Session, files: &[&str]) {
    for file in files {
        session.mkdir(&path(file).split().unwrap().0, true).await.unwrap();
        write(session, file, b"x").await.unwrap();
    }
}

#[tokio::test]
async fn republishing_copies_only_changes() {
    for (item, file) in [("d", "d/f"), ("f", "f")] {
        let people = People::new().await;
        let (World { session: ada, cluster, .. }, bob) = (&people.world, people.join("bob").await);
        let (item, source, public) =
            (format!("/ada/{item}"), format!("/ada/{file}"), format!("/ada/public/{file}"));
        create(ada, &[&source]).await;
        write(ada, &source, &noise(9000, 1)).await.unwrap();
        publish(ada, &item, &about("zebra")).await.unwrap();
        let mut reader = bob.open(&path(&public), None).await.unwrap();
        while reader.next().await.unwrap().is_some() {}

        let work = || (cluster.calls("submit"), cluster.calls("get_chunk"));
        let before = work();
        publish(ada, &item, &COPY).await.unwrap();
        assert_eq!(work(), before, "nothing changed");
        // First only the time differs, then only the content.
        let options = PutOptions { mtime_ns: Some(7), ..PutOptions::standard() };
        for (seed, copied) in [(1, 0), (2, 1)] {
            put(ada, &source, &noise(9000, seed), &options).await.unwrap();
            let chunks = cluster.chunk_count();
            publish(ada, &item, &COPY).await.unwrap();
            assert_eq!(cluster.chunk_count() - chunks, copied);
            assert!(read(ada, &public).await.unwrap() == noise(9000, seed));
        }
        publish(ada, &item, &MOVE).await.unwrap();
        assert_eq!(names(ada, "/ada").await, ["public"]);
        let found = bob.search("zebra").await.unwrap();
        assert_eq!((found.len(), found[0].downloads, found[0].bytes), (1, 1, 9000));
    }
}

#[tokio::test]
async fn failed_update_removes_nothing() {
    let World { session: ada, cluster, .. } = &World::new().await;
    create(ada, &["/ada/d/a/inner", "/ada/d/b", "/ada/d/old"]).await;
    publish(ada, "/ada/d", &COPY).await.unwrap();
    ada.remove(&path("/ada/d"), true).await.unwrap();
    create(ada, &["/ada/d/b/inner"]).await;
    write(ada, "/ada/d/a", &noise(9000, 1)).await.unwrap();
    ada.symlink(&path("/ada/d/link"), b"a").await.unwrap();

    *cluster.before_put.lock() =
        Some(Box::new(|| Some(tonic::Status::invalid_argument("rejected"))));
    publish(ada, "/ada/d", &COPY).await.unwrap_err();
    assert_eq!(names(ada, "/ada/public/d").await, ["a", "b", "link", "old"]);
    for kept in ["/ada/public/d/a/inner", "/ada/public/d/b"] {
        assert_eq!(read(ada, kept).await.unwrap(), b"x");
    }
    *cluster.before_put.lock() = None;
    publish(ada, "/ada/d", &COPY).await.unwrap();
    assert_eq!(names(ada, "/ada/public/d").await, ["a", "b", "link"]);
    assert_eq!(names(ada, "/ada/public/d/b").await, ["inner"]);
    assert!(read(ada, "/ada/public/d/a").await.unwrap() == noise(9000, 1));
}

#[tokio::test]
async fn name_clash_requires_replace_option() {
    for (first, second) in [
        (Some(COPY), "/ada/b/t"),
        (Some(MOVE), "/ada/b/t"),
        (Some(MOVE), "/ada/a/t"),
        (None, "/ada/b/t"),
    ] {
        let World { session: ada, .. } = &World::new().await;
        create(ada, &["/ada/a/t/one"]).await;
        match first {
            Some(options) => drop(publish(ada, "/ada/a/t", &options).await.unwrap()),
            None => create(ada, &["/ada/public/t/one"]).await,
        }
        create(ada, &[&format!("{second}/two")]).await;
        assert!(matches!(publish(ada, second, &COPY).await, Err(ClientError::Exists { .. })));
        let preview = ada.preview_publish(&path(second), &REPLACE).await.unwrap();
        assert_eq!(Vec::from_iter(preview.removed), ["/ada/public/t/one"]);
        assert_eq!(
            Vec::from_iter(preview.visible),
            ["/ada/public", "/ada/public/t", "/ada/public/t/two"]
        );
        publish(ada, second, &REPLACE).await.unwrap();
        assert_eq!(names(ada, "/ada/public/t").await, ["two"]);

        // A source that was moved is still the same item.
        ada.rename(&path(second), &path("/ada/t")).await.unwrap();
        ada.remove(&path("/ada/t/two"), false).await.unwrap();
        publish(ada, "/ada/t", &COPY).await.unwrap();
        assert!(names(ada, "/ada/public/t").await.is_empty());
    }
}

#[tokio::test]
async fn publishing_needs_the_admin_role() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    let is_allowed = async |from| match publish(&bob, from, &COPY).await {
        Err(ClientError::Denied { .. }) => false,
        result => result.map(|_| true).unwrap(),
    };
    create(ada, &["/ada/d/inner/f", "/ada/single"]).await;
    for role in [Role::Reader, Role::Writer, Role::Admin] {
        for item in ["/ada/d", "/ada/single"] {
            people.give(ada, item, "bob", role).await;
            assert_eq!(is_allowed(item).await, role == Role::Admin, "{item}");
        }
    }
    ada.change_access(&path("/ada/d/inner"), &AccessChange::Restrict(true)).await.unwrap();
    people.give(ada, "/ada/d/inner", "bob", Role::Reader).await;
    assert!(!is_allowed("/ada/d").await);
    people.take(ada, "/ada/d", "bob").await;
    assert!(!is_allowed("/ada/d").await);
    publish(ada, "/ada/d", &COPY).await.unwrap();
    assert_eq!(read(&bob, "/ada/public/d/inner/f").await.unwrap(), b"x");

    let team = "team".parse().unwrap();
    ada.create_group(&team, None).await.unwrap();
    create(ada, &["/team/t/f"]).await;
    for is_admin in [false, true] {
        ada.change_group(&team, &GroupChange::Add { user: bob.name().clone(), is_admin })
            .await
            .unwrap();
        assert_eq!(is_allowed("/team/t").await, is_admin);
    }
    assert!(matches!(publish(&bob, "/team/t", &MOVE).await, Err(ClientError::CrossHome { .. })));
}

#[tokio::test]
async fn search_looks_inside_folders_and_reports_damage() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    create(ada, &["/ada/d/2024/Café.pdf", "/ada/d/2024/q1/Straße", "/ada/d/other"]).await;
    publish(ada, "/ada/d", &about("zebra")).await.unwrap();
    for (words, below, files) in [
        ("cafe", "/2024/Café.pdf", 1),
        ("CAFE\u{301} zebra", "/2024/Café.pdf", 1),
        ("strasse", "/2024/q1/Straße", 1),
        ("2024", "/2024", 2),
        ("zebra", "", 3),
    ] {
        let found = bob.search(words).await.unwrap();
        let found: Vec<_> = found.iter().map(|it| (it.path.exact(), it.files)).collect();
        assert_eq!(found, [(format!("/ada/public/d{below}"), files)]);
    }

    create(&bob, &["/bob/other"]).await;
    publish(&bob, "/bob/other", &COPY).await.unwrap();
    // Reversing listings corrupts only Ada's publication: only she has a directory with two entries.
    *people.world.cluster.on_list.lock() = Some(Box::new(|page| page.entries.reverse()));
    assert!(bob.search("other").await.unwrap_err().is_verification_failure());
    let bob = bob.tolerant();
    assert_eq!(bob.search("other").await.unwrap().len(), 1);
    assert!(bob.skipped()[0].to_string().contains("/ada/public/d"));
}

#[tokio::test]
async fn move_keeps_concurrently_changed_source() {
    let World { session: ada, cluster, .. } = &World::new().await;
    create(ada, &["/ada/d/a"]).await;
    publish(ada, "/ada/d", &COPY).await.unwrap();
    write(ada, "/ada/d/a", &noise(9000, 1)).await.unwrap();
    let (copying, mut started) = tokio::sync::mpsc::unbounded_channel();
    *cluster.before_get.lock() = Some(Box::new(move || copying.send(()).ok().and(None)));
    let mut moving = Box::pin(publish(ada, "/ada/d", &MOVE));
    tokio::select! {
        biased;
        _ = started.recv() => write(ada, "/ada/d/late", b"x").await.unwrap(),
        moved = &mut moving => panic!("nothing was copied: {moved:?}"),
    }
    assert!(matches!(moving.await, Err(ClientError::Conflict { .. })));
    assert_eq!(names(ada, "/ada/d").await, ["a", "late"]);
}

#[tokio::test]
async fn new_publication_is_readable_immediately() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    create(ada, &["/ada/f"]).await;
    // The failed read caches Bob's lists of shares and publications.
    read(&bob, "/ada/public/f").await.unwrap_err();
    publish(ada, "/ada/f", &COPY).await.unwrap();
    let snapshot = bob.snapshot(&path("/ada/public/f")).await.unwrap();
    assert_eq!(read(&snapshot, "/ada/public/f").await.unwrap(), b"x");
}

#[tokio::test]
async fn preview_lists_new_and_restricted_content() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    create(ada, &["/ada/public/private", "/ada/album/a", "/ada/p/hr/pay", "/ada/p/hr/tax"]).await;
    ada.change_access(&path("/ada/p/hr"), &AccessChange::Restrict(true)).await.unwrap();
    let preview = async |from| {
        let preview = ada.preview_publish(&path(from), &COPY).await.unwrap();
        let added = preview.added.iter().map(|it| it.replace("/ada/public", "."));
        (Vec::from_iter(added).join(" "), Vec::from_iter(preview.restricted).join(" "))
    };
    // The first publication makes an existing `public` directory readable by all, with everything in it.
    assert_eq!(preview("/ada/album").await, (". ./album ./album/a ./private".into(), "".into()));
    publish(ada, "/ada/album", &COPY).await.unwrap();
    create(ada, &["/ada/album/b"]).await;
    for (from, added, restricted) in [
        ("/ada/album", "./album/b", ""),
        ("/ada/p", "./p ./p/hr ./p/hr/pay ./p/hr/tax", "/ada/p/hr"),
        ("/ada/p/hr/pay", "./pay", "/ada/p/hr/pay"),
    ] {
        assert_eq!(preview(from).await, (added.into(), restricted.into()));
    }

    // A move publishes what the preview names: the restricted folder's content, but none of its history.
    write(ada, "/ada/p/hr/pay", b"redacted").await.unwrap();
    for from in ["/ada/p/hr/pay", "/ada/p"] {
        publish(ada, from, &MOVE).await.unwrap();
    }
    assert_eq!(ada.stat(&path("/ada/public/pay")).await.unwrap().version, 1);
    assert_eq!(read(&bob, "/ada/public/pay").await.unwrap(), b"redacted");
    assert_eq!(read(&bob, "/ada/public/p/hr/tax").await.unwrap(), b"x");
    assert_eq!(names(ada, "/ada").await, ["album", "public"]);
}
