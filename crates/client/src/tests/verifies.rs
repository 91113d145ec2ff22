//! `verify` distinguishes removals by users from data lost or hidden by servers.

use coffer_metadata_core::{Overlay, Table, Tables};
use coffer_model::object::Role;
use coffer_model::order::{Decision, RETENTION_MS};
use coffer_model::retention::{DAY_MS, HOLD_MS, PurgeParts};
use tonic::Status;

use super::*;
use crate::{AccessChange, EntryStatus, GroupChange};

/// The changes since the last run, as `PATH STATUS`.
async fn changes(session: &Session, of: &str) -> Vec<String> {
    let report = session.verify(&path(of)).await.unwrap();
    assert!(report.is_confirmed_by_all && report.members == 3, "{report:?}");
    let name = |status: &EntryStatus| match status {
        EntryStatus::Ended(gone) => format!("{:?}", gone.how),
        other => format!("{other:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
    };
    let mut rows: Vec<_> =
        report.changes.iter().map(|(path, status)| format!("{path} {}", name(status))).collect();
    rows.sort();
    rows
}

async fn world() -> World {
    let world = World::signing().await;
    world.session.mkdir(&path("/ada/docs/sub"), true).await.unwrap();
    for name in ["a", "b", "c", "sub/d"] {
        world.put(&format!("/ada/docs/{name}"), b"one").await;
    }
    let report = world.session.verify(&path("/ada/docs")).await.unwrap();
    assert_eq!((report.entries, report.new, report.changes.len()), (6, 6, 0));
    world
}

/// Proves S78 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn user_removals_and_purges_are_explained() {
    let world = world().await;
    let other_session = world.new_session("other").await;
    other_session.rotate_keys(&path("/ada/docs")).await.unwrap();
    other_session.remove(&path("/ada/docs/a"), false).await.unwrap();
    other_session.rename(&path("/ada/docs/b"), &path("/ada/docs/moved")).await.unwrap();
    assert_eq!(changes(&world.session, "/ada").await, ["/ada/docs/a Removed", "/ada/docs/b Moved"]);
    assert!(changes(&world.session, "/ada").await.is_empty());

    other_session.remove(&path("/ada/docs/sub"), true).await.unwrap();
    let trash = PurgeParts::selected(true, false);
    other_session.request_purge(&world.user.unlock(), &path("/ada/docs"), trash).await.unwrap();
    world.cluster.pass(HOLD_MS);
    world.cluster.remove_history();
    let session = world.new_session("state").await;
    assert_eq!(changes(&session, "/ada").await, ["/ada/docs/sub Purged"]);

    session.remove(&path("/ada/docs/c"), false).await.unwrap();
    world.cluster.pass(RETENTION_MS + DAY_MS);
    world.cluster.remove_history();
    assert_eq!(changes(&world.new_session("state").await, "/ada").await, ["/ada/docs/c Expired"]);
}

#[tokio::test(start_paused = true)]
async fn version_purge_explains_replaced_file() {
    let world = world().await;
    let (other_session, file) = (world.new_session("other").await, path("/ada/docs/a"));
    other_session.rename(&path("/ada/docs/b"), &file).await.unwrap();
    let versions = PurgeParts::selected(false, true);
    other_session.request_purge(&world.user.unlock(), &file, versions).await.unwrap();
    world.cluster.pass(HOLD_MS);
    world.cluster.remove_history();
    let session = world.new_session("state").await;
    assert_eq!(changes(&session, "/ada").await, ["/ada/docs/a Purged", "/ada/docs/b Moved"]);
}

/// Proves S78 of docs/semantics.md.
#[tokio::test(start_paused = true)]
async fn entry_dropped_by_all_members_is_missing() {
    let world = world().await;
    let docs = world.session.directory(&path("/ada/docs")).await.unwrap();
    let tag = docs.secret.name_tag(&"a".parse().unwrap());
    let mut tables = world.cluster.snapshot();
    let mut overlay = Overlay::new(&tables);
    for table in Table::ALL {
        for (key, _) in tables.scan(table, &[], &[u8::MAX; 100], usize::MAX).unwrap() {
            if key.windows(32).any(|part| part == tag.as_bytes()) {
                overlay.delete(table, &key);
            }
        }
    }
    let removals = overlay.into_changes();
    tables.write(removals);
    world.cluster.restore(&tables);
    for _ in 0..2 {
        assert_eq!(
            changes(&world.new_session("state").await, "/ada").await,
            ["/ada/docs/a Missing"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn early_purge_is_reported() {
    let world = world().await;
    world.session.remove(&path("/ada/docs/a"), false).await.unwrap();
    world.cluster.order(Decision::Retention { ms: DAY_MS });
    world.cluster.pass(2 * DAY_MS);
    world.cluster.remove_history();
    assert_eq!(
        changes(&world.new_session("state").await, "/ada").await,
        ["/ada/docs/a PurgedEarly"]
    );
}

#[tokio::test(start_paused = true)]
async fn inventory_alone_detects_rollback() {
    let world = world().await;
    let before = world.cluster.snapshot();
    world.session.rotate_keys(&path("/ada/docs")).await.unwrap();
    world.put("/ada/docs/a", b"two").await;
    world.put("/ada/docs/new", b"new").await;
    assert!(changes(&world.session, "/ada").await.is_empty());
    world.cluster.restore(&before);
    let dir = StateDir::at(world.dir.path().join("state"));
    drop(world.session);
    let login = world.cluster.login_state(&world.user, &StateDir::in_memory()).await;
    crate::forget_verified_state(&dir, &login, true).unwrap();
    let session = world.cluster.login(&world.user, &dir).await;
    assert_eq!(
        changes(&session, "/ada").await,
        ["/ada/docs/a RolledBack", "/ada/docs/new Missing"]
    );
}

#[tokio::test(start_paused = true)]
async fn verify_detects_hiding_or_unreachable_member() {
    let world = world().await;
    let new = world.new_session("new").await;
    world.cluster.set_gateway(|_, request, forward| {
        if request.member == Some(3) { Err(Status::unavailable("down")) } else { forward(request) }
    });
    assert!(!new.verify(&path("/ada")).await.unwrap().is_confirmed_by_all);
    signed::hide_files(&world);
    let hidden = world.new_session("newer").await.verify(&path("/ada")).await;
    assert!(matches!(hidden, Err(ClientError::Contradicted { .. })), "{hidden:?}");
}

#[tokio::test(start_paused = true)]
async fn guests_and_group_members_verify_what_they_can_read() {
    let world = world().await;
    let (ada, bob) = (&world.session, world.cluster.register("bob").await);
    let (name, team) = (bob.name.clone(), "team".parse().unwrap());
    let bob = world.cluster.login(&bob, &StateDir::at(world.dir.path().join("bob"))).await;
    let give = AccessChange::Grant { user: name.clone(), role: Role::Reader, until: None };
    ada.change_access(&path("/ada/docs"), &give).await.unwrap();
    ada.create_group(&team, None).await.unwrap();
    ada.change_group(&team, &GroupChange::Add { user: name.clone(), is_admin: false })
        .await
        .unwrap();
    world.put("/team/plan", b"plan").await;
    assert!(changes(&bob, "/").await.is_empty());

    ada.remove(&path("/team/plan"), false).await.unwrap();
    ada.remove(&path("/ada/docs/sub/d"), false).await.unwrap();
    assert_eq!(changes(&bob, "/").await, ["/ada/docs/sub/d Removed", "/team/plan Removed"]);
    ada.change_access(&path("/ada/docs"), &AccessChange::Revoke { user: name }).await.unwrap();
    assert!(changes(&bob, "/").await.is_empty());
}
