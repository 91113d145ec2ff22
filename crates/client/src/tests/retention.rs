//! What users see before and after a purge.

use std::time::Duration;

use coffer_model::retention::{HOLD_MS, PurgeParts};

use super::*;
use crate::testing::TestUser;
use crate::{GroupChange, HistoryBytes, Moment, RollbackMode, VersionSelector};

const ALL: PurgeParts = PurgeParts::selected(true, true);

async fn login(cluster: &Arc<FakeCluster>, user: &TestUser) -> Session {
    cluster.login(user, &StateDir::in_memory()).await
}

async fn put(session: &Session, to: &str, content: &[u8]) {
    session.put_bytes(content, &path(to), &PutOptions::standard()).await.unwrap();
}

async fn size(session: &Session, of: &str) -> HistoryBytes {
    session.history_size(&path(of), Duration::MAX).await.unwrap().total
}

/// Proves S73 of docs/semantics.md.
#[tokio::test]
async fn purge_frees_announced_bytes_and_reports_gaps() {
    let cluster = FakeCluster::start();
    let user = cluster.register("ada").await;
    let ada = login(&cluster, &user).await;
    ada.mkdir(&path("/ada/docs/old"), true).await.unwrap();
    let mut content = noise(3 << 20, 1);
    for name in ["file", "moved", "old/below"] {
        put(&ada, &format!("/ada/docs/{name}"), &content).await;
    }
    let revision_before_changes =
        ada.as_of(Moment::Revision(u64::MAX)).await.unwrap().metadata.at();
    ada.rename(&path("/ada/docs/moved"), &path("/ada/docs/here")).await.unwrap();
    put(&ada, "/ada/docs/here", b"later").await;
    content[0] ^= 1;
    put(&ada, "/ada/docs/file", &content).await;
    ada.remove(&path("/ada/docs/old"), true).await.unwrap();
    let (HistoryBytes { versions, trash }, used) =
        (size(&ada, "/ada").await, ada.usage().await.unwrap().used_bytes);
    assert_eq!((versions >> 20, trash >> 20), (4, 3), "the unchanged chunks of `file` are current");
    ada.request_purge(&user.unlock(), &path("/ada/docs"), ALL).await.unwrap();

    cluster.pass(HOLD_MS);
    cluster.remove_history();
    let ada = login(&cluster, &user).await;
    assert_eq!(size(&ada, "/ada").await, HistoryBytes::default());
    assert_eq!(ada.usage().await.unwrap().used_bytes, used - versions - trash);
    let file = path("/ada/docs/file");
    let listed = ada.versions(&file).await.unwrap();
    assert_eq!(listed.iter().map(|it| it.version).collect::<Vec<_>>(), [2]);
    assert!(matches!(ada.restore_version(&file, 1).await, Err(ClientError::NotFound { .. })));
    assert!(matches!(
        ada.restore(&file, VersionSelector::Revision(revision_before_changes), &file).await,
        Err(ClientError::Purged)
    ));
    assert!(matches!(ada.undelete(&path("/ada/docs/moved")).await, Err(ClientError::Purged)));
    let past = ada.as_of(Moment::Revision(revision_before_changes)).await.unwrap().tolerant();
    assert!(matches!(past.stat(&file).await, Err(ClientError::Purged)));
    assert!(past.list(&path("/ada/docs"), false).await.unwrap().is_empty());
    assert!(matches!(past.skipped()[..], [ClientError::Purged]));
    let (home, moment) = (path("/ada"), Moment::Revision(revision_before_changes));
    let report =
        ada.restore_tree(&home, moment, RollbackMode::Apply, Arc::new(NoProgress)).await.unwrap();
    assert!(
        report.deleted == 0 && matches!(report.failures[0].1, ClientError::Purged),
        "{report:?}"
    );
    assert!(ada.read_range(&file, None, 0, u64::MAX).await.unwrap() == content);
}

#[tokio::test]
async fn group_admin_cancels_purge_after_rename() {
    let cluster = FakeCluster::start();
    let users = [
        cluster.register("ada").await,
        cluster.register("bob").await,
        cluster.register("cy").await,
    ];
    let [ada, bob, cy] = [
        login(&cluster, &users[0]).await,
        login(&cluster, &users[1]).await,
        login(&cluster, &users[2]).await,
    ];
    let team = "team".parse().unwrap();
    ada.create_group(&team, None).await.unwrap();
    for (user, is_admin) in [("bob", true), ("cy", false)] {
        ada.change_group(&team, &GroupChange::Add { user: user.parse().unwrap(), is_admin })
            .await
            .unwrap();
    }
    ada.mkdir(&path("/team/docs"), false).await.unwrap();
    put(&ada, "/team/docs/gone", b"1").await;
    ada.remove(&path("/team/docs/gone"), false).await.unwrap();
    let denied = cy.request_purge(&users[2].unlock(), &path("/team/docs"), ALL).await;
    assert!(matches!(denied, Err(ClientError::Denied { .. })));
    let missing = ada.request_purge(&users[0].unlock(), &path("/team/docs/typo"), ALL).await;
    assert!(matches!(missing, Err(ClientError::NotFound { .. })));
    ada.request_purge(&users[0].unlock(), &path("/team/docs/gone"), ALL).await.unwrap();
    ada.set_retention(&users[0].unlock(), &path("/team/docs"), "daily:1y".parse().ok())
        .await
        .unwrap();
    cy.rename(&path("/team/docs"), &path("/team/new")).await.unwrap();

    let listed = cy.retention(&team).await.unwrap();
    assert_eq!(
        (&listed.rules[0].path, &listed.purges[0].path),
        (&path("/team/new"), &path("/team/new/gone"))
    );
    assert!(matches!(cy.cancel_purges(&path("/team")).await, Err(ClientError::Denied { .. })));
    assert_eq!(bob.cancel_purges(&path("/team")).await.unwrap(), listed.purges);
    cluster.pass(HOLD_MS);
    cluster.remove_history();
    login(&cluster, &users[2]).await.undelete(&path("/team/new/gone")).await.unwrap();
}

#[tokio::test]
async fn rollback_keeps_file_with_purged_predecessor() {
    let cluster = FakeCluster::start();
    let user = cluster.register("ada").await;
    let (ada, home, file) = (login(&cluster, &user).await, path("/ada"), path("/ada/file"));
    let now = async |ada: &Session| {
        Moment::Revision(ada.as_of(Moment::Revision(u64::MAX)).await.unwrap().metadata.at())
    };
    put(&ada, "/ada/file", b"first").await;
    let time_of_first_version = now(&ada).await;
    ada.remove(&file, false).await.unwrap();
    let time_without_file = now(&ada).await;
    put(&ada, "/ada/file", b"second").await;
    ada.request_purge(&user.unlock(), &home, ALL).await.unwrap();
    cluster.pass(HOLD_MS);
    cluster.remove_history();
    let ada = login(&cluster, &user).await;
    // Rolling back to the purged version reports two failures: the directory is incomplete, and the current file is
    // kept.
    for (moment, failed_and_deleted) in
        [(time_of_first_version, (2, 0)), (time_without_file, (0, 1))]
    {
        let report = ada
            .restore_tree(&home, moment, RollbackMode::Apply, Arc::new(NoProgress))
            .await
            .unwrap();
        assert_eq!((report.failed, report.deleted), failed_and_deleted);
    }
}
