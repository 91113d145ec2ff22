//! Revocation and key rotation together with uploads, restores and groups.

use bytes::Bytes;
use coffer_model::object::Role;
use coffer_model::time::LogTime;
use coffer_proto::v1 as pb;
use futures_util::stream::{self, StreamExt};

use super::fields::wire::Message;
use super::groups::{add, members, remove, user};
use super::sharing::{People, is_denied, names, write};
use super::*;
use crate::testing::START_MS;
use crate::{AccessChange, GroupChange, Moment, PutTreeOptions, RollbackMode};

/// The group `team`, with the admins Ada and Bob and the member Cy.
async fn team() -> (People, Session, Session, Session) {
    let people = People::new().await;
    let (ada, bob, cy) =
        (people.world.session.clone(), people.join("bob").await, people.join("cy").await);
    ada.create_group(&user("team"), None).await.unwrap();
    add(&ada, "team", "bob", true).await.unwrap();
    add(&ada, "team", "cy", false).await.unwrap();
    (people, ada, bob, cy)
}

/// The generation of the key that the current version is encrypted with.
async fn generation(session: &Session, item_path: &str) -> u32 {
    let found = session.locate(&path(item_path), attrs_and_head()).await.unwrap().found.unwrap();
    found.head.unwrap().leaf.generation
}

async fn restrict(session: &Session, item_path: &str) {
    session.change_access(&path(item_path), &AccessChange::Restrict(true)).await.unwrap();
}

#[tokio::test]
async fn stream_survives_concurrent_revocation() {
    let (_people, ada, bob, _cy) = team().await;
    // The first round creates the file, and the second a new version of it.
    for seed in [1, 2] {
        add(&ada, "team", "cy", false).await.unwrap();
        let (content, admin) = (Bytes::from(noise(MIB + 9000, seed)), ada.clone());
        let rest = content.slice(MIB..);
        let rest = stream::once(async move { remove(&admin, "team", "cy").await.map(|()| rest) });
        let pieces = stream::iter([Ok(content.slice(..MIB))]).chain(rest).boxed();
        bob.put_pieces(pieces, &path("/team/dump"), &PutOptions::standard()).await.unwrap();
        assert!(read(&ada, "/team/dump").await.unwrap() == content);
        let found = ada.locate(&path("/team/dump"), attrs_and_head()).await.unwrap().found.unwrap();
        assert!(
            found.file_keys().unwrap().generation() > 1,
            "the key was sent under an exposed one"
        );
    }
}

#[tokio::test]
async fn tree_upload_survives_membership_churn() {
    let (people, ada, bob, _cy) = team().await;
    let local = people.world.dir.path().join("tree");
    for number in 0..40 {
        let directory = local.join(format!("{}/{}", number % 4, number % 8));
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(number.to_string()), noise(5000, number)).unwrap();
    }
    let churn = async {
        for _ in 0..8 {
            remove(&ada, "team", "cy").await.unwrap();
            add(&ada, "team", "cy", false).await.unwrap();
        }
    };
    let (remote, options) = (path("/team/t"), PutTreeOptions::standard());
    let (report, ()) =
        tokio::join!(bob.put_tree(&local, &remote, &options, Arc::new(NoProgress)), churn);
    let report = report.unwrap();
    assert_eq!(report.files, 40, "{:?}", report.failures);
    assert!(report.failures.is_empty(), "{:?}", report.failures);
}

/// Nothing is encrypted with an exposed key, not even in an attempt that the servers would reject.
#[tokio::test]
async fn keys_rotate_before_first_attempt() {
    let (people, ada, _bob, _cy) = team().await;
    let (directory, cluster) = (format!("/team{}", "/d".repeat(40)), &people.world.cluster);
    let file = format!("{directory}/f");
    ada.mkdir(&path(&directory), true).await.unwrap();
    write(&ada, &file, b"1").await.unwrap();
    remove(&ada, "team", "cy").await.unwrap();
    let before = cluster.chunk_count();
    ada.append(&path(&file), &noise(9000, 1), &WriteOptions::standard()).await.unwrap();
    assert_eq!((generation(&ada, &file).await, cluster.chunk_count() - before), (2, 1));
}

#[tokio::test]
async fn rotate_keys_replaces_every_key_below_a_path() {
    let (people, ada, bob, _cy) = team().await;
    let files = ["/ada/top", "/ada/d/private/f", "/ada/d/open/f", "/ada/d/open/hr/f"];
    for file in files {
        ada.mkdir(&path(file).split().unwrap().0, true).await.unwrap();
        write(&ada, file, b"old").await.unwrap();
    }
    people.give(&ada, "/ada/d/open", "bob", Role::Writer).await;
    restrict(&ada, "/ada/d/open/hr").await;
    let mut before = Vec::new();
    for file in files {
        write(&ada, file, b"old").await.unwrap();
        before.push(generation(&ada, file).await);
    }
    assert!(is_denied(&bob.rotate_keys(&path("/ada/d/open")).await));
    let rotation = ada.rotate_keys(&path("/ada")).await.unwrap();
    assert_eq!(rotation.rotated, ["/ada/d", "/ada/d/open", "/ada/d/open/hr", "/ada/top"].map(path));
    for (file, before) in files.into_iter().zip(before) {
        write(&ada, file, b"new").await.unwrap();
        assert!(generation(&ada, file).await > before, "{file}");
        assert_eq!(ada.read_range(&path(file), Some(1), 0, 9).await.unwrap(), b"old");
    }
    assert_eq!(read(&bob, "/ada/d/open/f").await.unwrap(), b"new");
}

#[tokio::test]
async fn write_after_member_leaves_rotates_key() {
    let (_people, ada, bob, cy) = team().await;
    write(&cy, "/team/f", b"1").await.unwrap();
    assert!(is_denied(&remove(&cy, "team", "bob").await));
    remove(&cy, "team", "cy").await.unwrap();
    assert!(is_denied(&read(&cy, "/team/f").await));
    assert_eq!(members(&bob, "team").await.len(), 2);
    write(&bob, "/team/f", b"2").await.unwrap();
    assert_eq!(generation(&ada, "/team/f").await, 2);
    add(&ada, "team", "cy", false).await.unwrap();
    assert_eq!(read(&cy, "/team/f").await.unwrap(), b"2");
}

#[tokio::test]
async fn group_admin_revokes_without_read_access() {
    let (people, ada, bob, cy) = team().await;
    let dan = people.join("dan").await;
    bob.mkdir(&path("/team/hr/inner"), true).await.unwrap();
    for file in ["/team/hr/old", "/team/hr/inner/pay"] {
        write(&bob, file, b"1").await.unwrap();
    }
    bob.remove(&path("/team/hr/old"), false).await.unwrap();
    restrict(&bob, "/team/hr").await;
    people.give(&bob, "/team/hr/inner", "dan", Role::Reader).await;
    assert!(
        is_denied(&read(&cy, "/team/hr/inner/pay").await),
        "the inner share opened to the group"
    );

    let remaining =
        ada.change_group(&user("team"), &GroupChange::Remove { user: user("bob") }).await.unwrap();
    assert_eq!(remaining.into_iter().map(|item| item.path).collect::<Vec<_>>(), [path("/team/hr")]);
    let revocation =
        ada.change_access(&path("/team/hr"), &AccessChange::Revoke { user: user("bob") }).await;
    assert!(revocation.unwrap().is_orphaned);
    for session in [&ada, &bob] {
        assert!(is_denied(&read(session, "/team/hr/inner/pay").await));
    }
    assert_eq!(read(&dan, "/team/hr/inner/pay").await.unwrap(), b"1");

    let grant_to_self = AccessChange::Grant { user: user("ada"), role: Role::Admin, until: None };
    assert!(is_denied(&ada.change_access(&path("/team/hr"), &grant_to_self).await));
    let tomorrow = Some(LogTime::from_unix_ms(START_MS + 86_400_000));
    for (role, until) in [(Role::Reader, None), (Role::Admin, tomorrow)] {
        let weaker_grant = AccessChange::Grant { user: user("bob"), role, until };
        assert!(is_denied(&ada.change_access(&path("/team/hr"), &weaker_grant).await));
    }
    people.give(&ada, "/team/hr", "bob", Role::Admin).await;
    bob.undelete(&path("/team/hr/old")).await.unwrap();
    assert_eq!(names(&bob, "/team/hr").await, ["inner", "old"]);
}

/// A group stays usable with more records and keys than fit in one response, and its history is verified only once.
#[tokio::test]
async fn long_group_history_is_verified_once() {
    let (people, ada, _bob, _cy) = team().await;
    let cluster = &people.world.cluster;
    let dan = cluster.register("dan").await;
    add(&ada, "team", "dan", false).await.unwrap();
    write(&ada, "/team/f", b"1").await.unwrap();
    let home = path("/team");
    for _ in 0..1030 {
        let place = ada.place(&home, attrs_and_head()).await.unwrap();
        ada.rotate_share(&place, &home).await.unwrap().unwrap();
    }
    let mut reads = Vec::new();
    for _ in 0..2 {
        let dan = cluster.login(&dan, &StateDir::at(people.world.dir.path().join("dan"))).await;
        let before = cluster.calls("read");
        assert_eq!(read(&dan, "/team/f").await.unwrap(), b"1");
        reads.push(cluster.calls("read") - before);
        dan.save_watermarks().await.unwrap();
    }
    assert!(reads[0] <= 20 && reads[1] <= 10, "{reads:?}");
}

#[tokio::test]
async fn incomplete_restore_removes_nothing() {
    let (people, ada, bob, _cy) = team().await;
    ada.mkdir(&path("/ada/p"), false).await.unwrap();
    write(&ada, "/ada/p/a", b"1").await.unwrap();
    people.give(&ada, "/ada/p", "bob", Role::Writer).await;
    let then = Moment::Revision(ada.connection().seen.revision());
    write(&bob, "/ada/p/a.locked", b"junk").await.unwrap();
    bob.remove(&path("/ada/p/a"), false).await.unwrap();
    people.take(&ada, "/ada/p", "bob").await;
    let mut failure = Some(tonic::Status::invalid_argument("rejected"));
    *people.world.cluster.on_submit.lock() = Some(Box::new(move || failure.take()));
    for (failed, remaining_name) in [(2, "a.locked"), (0, "a")] {
        let report = ada
            .restore_tree(&path("/ada/p"), then, RollbackMode::Apply, Arc::new(NoProgress))
            .await;
        assert_eq!(report.unwrap().failed, failed);
        assert_eq!(names(&ada, "/ada/p").await, [remaining_name]);
    }
}

#[tokio::test]
async fn access_update_keeps_unset_fields() {
    let (people, ada, _bob, _cy) = team().await;
    let (file, until) = (path("/ada/f"), Some(LogTime::from_unix_ms(START_MS + KEEP_MS)));
    write(&ada, "/ada/f", b"1").await.unwrap();
    people.give(&ada, "/ada/f", "cy", Role::Writer).await;
    for (role, expiry, expected) in
        [(None, until, Role::Writer), (Some(Role::Admin), None, Role::Admin)]
    {
        let changed = ada
            .change_access(&file, &AccessChange::Update { user: user("cy"), role, until: expiry })
            .await;
        assert_eq!(changed.unwrap().previous.unwrap().role, Role::Writer);
        let grant = ada.access(&file).await.unwrap().pop().unwrap();
        assert_eq!((grant.role, grant.until), (expected, until));
    }
}

/// Makes the gateway deny that any key needs rotation, and report `log_time_ms` as the time.
fn hide_stale_keys(people: &People, log_time_ms: u64) {
    *people.world.cluster.on_read.lock() = Some(Box::new(move |response| {
        let mut altered = Message::of(&*response);
        altered.edit(&mut |vault: &mut pb::Vault| vault.must_renew = false);
        *response = pb::ReadResponse { log_time_ms, ..altered.typed() };
    }));
}

async fn epoch(session: &Session, item_path: &str) -> u32 {
    let found = session.locate(&path(item_path), attrs_and_head()).await.unwrap().found.unwrap();
    found.vault.shared().unwrap().leaf.epoch
}

#[tokio::test]
async fn backdated_log_time_cannot_undo_expiry() {
    let (people, ada, _bob, _cy) = team().await;
    ada.mkdir(&path("/ada/p"), false).await.unwrap();
    let until = Some(LogTime::from_unix_ms(START_MS + 3_600_000));
    let give = AccessChange::Grant { user: user("bob"), role: Role::Reader, until };
    ada.change_access(&path("/ada/p"), &give).await.unwrap();
    let before = epoch(&ada, "/ada/p").await;
    people.world.cluster.tick(START_MS + 7_200_000);
    hide_stale_keys(&people, START_MS + 1000);
    write(&ada, "/ada/p/f", b"1").await.unwrap();
    assert_eq!(epoch(&ada, "/ada/p").await, before + 1);
}

#[tokio::test]
async fn member_removal_rotates_admins_shares() {
    for is_honest in [true, false] {
        let (people, ada, bob, _cy) = team().await;
        ada.mkdir(&path("/ada/p"), false).await.unwrap();
        people.give(&ada, "/ada/p", "team", Role::Reader).await;
        let before = epoch(&ada, "/ada/p").await;
        if !is_honest {
            hide_stale_keys(&people, START_MS);
        }
        remove(&ada, "team", "cy").await.unwrap();
        assert_eq!(epoch(&ada, "/ada/p").await, before + 1);
        write(&ada, "/ada/p/f", b"1").await.unwrap();
        assert_eq!(read(&bob, "/ada/p/f").await.unwrap(), b"1");
    }
}
