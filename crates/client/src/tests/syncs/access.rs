//! A local rename never changes who has access.

use super::*;
use crate::tests::read;
use crate::tests::sharing::is_denied;

/// A tree that Bob can read, except for the restricted `team/private`.
async fn restricted() -> (Trees, Session) {
    let trees = Trees::with(&["notes", "team/private/pay", "team/private/deep/plan"]).await;
    let bob = trees.people.join("bob").await;
    trees.people.give(&trees.ada, "/ada/t", "bob", Role::Reader).await;
    trees
        .ada
        .change_access(&path("/ada/t/team/private"), &AccessChange::Restrict(true))
        .await
        .unwrap();
    (trees, bob)
}

#[track_caller]
fn assert_stopped(report: &SyncReport) {
    assert_eq!((report.added, report.deleted), (0, 0), "{report:?}");
    let suggests = |(_, error): &(String, ClientError)| error.to_string().contains("coffer mv");
    assert!(report.failures.iter().any(suggests), "{report:?}");
}

/// Proves S29 of docs/semantics.md.
#[tokio::test]
async fn renamed_restricted_folder_is_not_uploaded() {
    for (from, to, pay) in
        [("team/private", "hr", "hr/pay"), ("team", "staff", "staff/private/pay")]
    {
        let (trees, bob) = restricted().await;
        trees.rename(from, to);
        trees.write(pay, "edited as well");
        trees.write("notes", "an unrelated change");
        for options in [PLAN, APPLY, MIRROR] {
            assert_stopped(&trees.up(&options).await);
        }
        assert!(!names(&bob, "/ada/t").await.contains(&to.to_owned()));
        assert_eq!(trees.stored("notes").await, "an unrelated change");

        let remote = |below: &str| path(&format!("/ada/t/{below}"));
        trees.ada.rename(&remote(from), &remote(to)).await.unwrap();
        assert_eq!(trees.up(&MIRROR).await.failed, 0);
        assert_eq!(trees.stored(pay).await, "edited as well");
        assert!(is_denied(&read(&bob, &format!("/ada/t/{pay}")).await));
    }
}

#[tokio::test]
async fn files_leaving_restricted_folder_are_not_uploaded() {
    let (trees, _) = restricted().await;
    trees.rename("team/private", "archive");
    fs::create_dir(trees.local.join("team/private")).unwrap();
    trees.write("archive/pay", "edited as well");
    assert_stopped(&trees.up(&MIRROR).await);

    trees.rename("archive/deep/plan", "notes");
    fs::remove_dir_all(trees.local.join("archive")).unwrap();
    assert_stopped(&trees.up(&MIRROR).await);
    assert_eq!(trees.stored("notes").await, "notes");

    // Moves within the restricted folder are allowed.
    trees.rename("notes", "team/private/plan");
    assert_eq!(trees.up(&MIRROR).await.failed, 0);
    assert_eq!(names(&trees.ada, "/ada/t/team/private").await, ["plan"]);
}

#[tokio::test]
async fn renamed_shared_folder_keeps_guests() {
    let trees = Trees::with(&["album/photo"]).await;
    let bob = trees.people.join("bob").await;
    trees.people.give(&trees.ada, "/ada/t/album", "bob", Role::Reader).await;
    trees.rename("album", "holiday");
    assert_stopped(&trees.up(&MIRROR).await);
    // Without `delete` the copy is uploaded, because the guests lose nothing. A later sync still must not delete the
    // original.
    assert_numbers(&trees.up(&APPLY).await, [2, 0, 0, 0]);
    assert_stopped(&trees.up(&MIRROR).await);
    read(&bob, "/ada/t/album/photo").await.unwrap();

    trees.people.take(&trees.ada, "/ada/t/album", "bob").await;
    trees.rename("holiday", "summer");
    assert_eq!(trees.up(&MIRROR).await.failed, 0);
    assert_eq!(names(&trees.ada, "/ada/t").await, ["summer"]);
}

#[tokio::test]
async fn restricted_group_folder_is_protected_unless_excluded() {
    let trees = Trees::with(&["private/pay"]).await;
    trees.ada.create_group(&"team".parse().unwrap(), None).await.unwrap();
    let up = async |options: SyncOptions| {
        trees
            .ada
            .sync_to_remote(&trees.local, &path("/team"), &options, Arc::new(NoProgress))
            .await
            .unwrap()
    };
    up(APPLY).await;
    trees.ada.change_access(&path("/team/private"), &AccessChange::Restrict(true)).await.unwrap();
    trees.rename("private", "hr");
    assert_stopped(&up(MIRROR).await);
    assert_numbers(&up(mirror_without(&["private"])).await, [2, 0, 0, 0]);
}
