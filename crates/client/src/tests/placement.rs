//! Copies, restores and rollbacks around a restricted folder. Bob reads `/ada/p`, but not `/ada/p/hr`.

use bytes::Bytes;
use coffer_model::object::Role;
use futures_util::stream::{self, StreamExt};
use tokio::sync::oneshot;

use super::groups::{add, user};
use super::sharing::{People, is_denied, names, write};
use super::*;
use crate::DirectoryId;
use crate::{
    AccessChange, AccessEffect, CopyOptions, Effects, Guards, Moment, RollbackMode, RollbackReport,
    VersionSelector,
};

struct Fixture {
    people: People,
    ada: Session,
    bob: Session,
}

impl Fixture {
    async fn new() -> Self {
        let people = People::new().await;
        let (ada, bob) = (people.world.session.clone(), people.join("bob").await);
        ada.mkdir(&path("/ada/p/hr"), true).await.unwrap();
        people.give(&ada, "/ada/p", "bob", Role::Reader).await;
        restrict(&ada, "/ada/p/hr").await;
        write(&ada, "/ada/p/hr/pay", b"secret").await.unwrap();
        Self { people, ada, bob }
    }

    async fn rename(&self, from: &str, to: &str) {
        self.ada.rename(&path(from), &path(to)).await.unwrap();
    }

    async fn remove(&self, item_path: &str) {
        self.ada.remove(&path(item_path), true).await.unwrap();
    }

    async fn mkdir(&self, item_path: &str) {
        self.ada.mkdir(&path(item_path), true).await.unwrap();
    }

    async fn id_of(&self, item_path: &str) -> DirectoryId {
        *self.ada.stat(&path(item_path)).await.unwrap().directory.unwrap()
    }

    async fn revision(&self) -> u64 {
        self.ada.as_of(Moment::Revision(u64::MAX)).await.unwrap().revision().unwrap()
    }

    async fn roll_back(&self, to: u64, mode: RollbackMode) -> RollbackReport {
        let (root, moment) = (path("/ada/p"), Moment::Revision(to));
        self.ada.restore_tree(&root, moment, mode, Arc::new(NoProgress)).await.unwrap()
    }

    /// The versions of a path that Bob can read, oldest first.
    async fn bobs_versions(&self, of: &str) -> Vec<String> {
        let mut versions = Vec::new();
        for number in 1..8 {
            let bytes = self.bob.read_range(&path(of), Some(number), 0, u64::MAX).await;
            versions.extend(bytes.map(|bytes| String::from_utf8(bytes).unwrap()));
        }
        versions
    }
}

async fn restrict(session: &Session, item_path: &str) {
    session.change_access(&path(item_path), &AccessChange::Restrict(true)).await.unwrap();
}

/// Copies a tree, after checking that a dry run creates nothing and reports the same effects.
async fn copy(session: &Session, from: &str, to: &str) -> Effects {
    let (from, to) = (path(from), path(to));
    let run = async |dry_run| {
        let options = CopyOptions { recursive: true, guards: Guards::none(), dry_run };
        session.copy_with(&from, &to, &options, &NoProgress).await.unwrap()
    };
    let before = session.stat(&to).await.ok();
    let planned = run(true).await;
    assert_eq!(session.stat(&to).await.ok(), before);
    assert_eq!(run(false).await, planned);
    planned
}

fn gain(item_path: &str, who: &str) -> AccessEffect {
    AccessEffect { path: path(item_path), lost: Vec::new(), gained: vec![user(who)] }
}

#[tokio::test]
async fn base_directory_is_followed_but_never_recreated() {
    let fixture = Fixture::new().await;
    let Fixture { people, ada, .. } = &fixture;
    let bound_session = ada.within(&path("/ada/p/hr"), fixture.id_of("/ada/p/hr").await);
    fixture.rename("/ada/p/hr", "/ada/p/people").await;
    fixture.mkdir("/ada/p/hr").await;
    // The next write rotates keys at the new path.
    let cy = people.join("cy").await;
    people.give(ada, "/ada/p/people", "cy", Role::Reader).await;
    ada.mkdir(&path("/ada/p/people/a"), false).await.unwrap();
    people.take(ada, "/ada/p/people", "cy").await;
    bound_session.mkdir(&path("/ada/p/hr/a/b"), true).await.unwrap();
    write(&bound_session, "/ada/p/hr/a/b/f", b"deep").await.unwrap();
    write(&bound_session, "/ada/p/hr/g", b"flat").await.unwrap();
    assert_eq!(read(ada, "/ada/p/people/a/b/f").await.unwrap(), b"deep");
    assert_eq!(names(ada, "/ada/p/people").await, ["a", "g", "pay"]);
    assert!(is_denied(&read(&cy, "/ada/p/people/g").await));

    fixture.mkdir("/ada/tree").await;
    fixture.remove("/ada/p/people").await;
    for result in [
        bound_session.mkdir(&path("/ada/p/hr"), true).await,
        bound_session.mkdir(&path("/ada/p/hr/c/d"), true).await,
        write(&bound_session, "/ada/p/hr/h", b"lost").await,
        bound_session.copy(&path("/ada/tree"), &path("/ada/p/hr/c/d"), true, &NoProgress).await,
    ] {
        assert!(matches!(result, Err(ClientError::NotFound { .. })), "{result:?}");
    }
    assert!(names(ada, "/ada/p/hr").await.is_empty());
}

#[tokio::test]
async fn upload_never_targets_replaced_destination() {
    for (restricted, to) in [("/ada/p/hr", "/ada/p/hr/new"), ("/ada/p/f", "/ada/p/f")] {
        let fixture = Fixture::new().await;
        let Fixture { people, ada, bob } = &fixture;
        write(ada, "/ada/p/f", b"first").await.unwrap();
        restrict(ada, "/ada/p/f").await;
        let _cy = people.join("cy").await;
        people.give(ada, restricted, "cy", Role::Reader).await;
        let ((started, has_started), (resume, is_resumed)) =
            (oneshot::channel(), oneshot::channel());
        let pieces = stream::once(async {
            started.send(()).unwrap();
            is_resumed.await.unwrap();
            Ok(Bytes::from_static(b"secret"))
        });
        let concurrent_change = async {
            has_started.await.unwrap();
            if restricted == to {
                fixture.remove(restricted).await;
            } else {
                fixture.rename(restricted, "/ada/p/people").await;
                fixture.mkdir(restricted).await;
                // The revocation makes the upload resolve its path again.
                people.take(ada, "/ada/p/people", "cy").await;
            }
            resume.send(()).unwrap();
        };
        let (target, options) = (path(to), PutOptions::standard());
        let (put, ()) =
            tokio::join!(ada.put_pieces(pieces.boxed(), &target, &options), concurrent_change);
        assert!(read(bob, to).await.is_err(), "{to}");
        assert_eq!(put.is_ok(), read(ada, "/ada/p/people/new").await.is_ok(), "{put:?}");
        assert_eq!(put.is_ok(), restricted != to);
    }
}

/// Proves S82 of docs/semantics.md.
#[tokio::test]
async fn copy_stays_restricted_or_reports_new_readers() {
    let fixture = Fixture::new().await;
    let Fixture { people, ada, bob } = &fixture;
    fixture.mkdir("/ada/p/d/inner").await;
    for file in ["/ada/p/d/open", "/ada/p/d/own", "/ada/p/d/inner/f"] {
        write(ada, file, b"content").await.unwrap();
    }
    restrict(ada, "/ada/p/d/own").await;
    restrict(ada, "/ada/p/d/inner").await;

    let mut effects = copy(ada, "/ada/p/d", "/ada/p/e").await;
    effects.restricted.sort_by_key(RemotePath::exact);
    let restricted = vec![path("/ada/p/e/inner"), path("/ada/p/e/own")];
    assert_eq!(effects, Effects { restricted, ..Effects::default() });
    assert_eq!(read(bob, "/ada/p/e/open").await.unwrap(), b"content");
    for file in ["/ada/p/e/own", "/ada/p/e/inner/f"] {
        assert_eq!(read(ada, file).await.unwrap(), b"content");
        assert!(is_denied(&read(bob, file).await));
    }

    assert_eq!(copy(ada, "/ada/p/hr/pay", "/ada/p/pay").await.access, [gain("/ada/p/pay", "bob")]);
    // An existing folder keeps its readers.
    assert_eq!(copy(ada, "/ada/p/hr", "/ada/p/e").await.access, [gain("/ada/p/e", "bob")]);
    // A writer cannot restrict.
    let cy = people.join("cy").await;
    people.give(ada, "/ada/p", "cy", Role::Writer).await;
    people.give(ada, "/ada/p/hr", "cy", Role::Reader).await;
    assert_eq!(copy(&cy, "/ada/p/hr", "/ada/p/hr2").await.access, [gain("/ada/p/hr2", "bob")]);

    let mut skipped = copy(bob, "/ada/p/d", "/bob/d").await.skipped;
    skipped.sort_by_key(RemotePath::exact);
    assert_eq!(skipped, [path("/ada/p/d/inner"), path("/ada/p/d/own")]);
    assert_eq!(names(bob, "/bob/d").await, ["open"]);

    ada.create_group(&user("team"), None).await.unwrap();
    add(ada, "team", "bob", true).await.unwrap();
    assert_eq!(copy(ada, "/ada/p/hr", "/team/hr").await.restricted, [path("/team/hr")]);
    assert!(is_denied(&read(bob, "/team/hr/pay").await));
}

#[tokio::test]
async fn small_files_are_copied_in_few_revisions() {
    let fixture = Fixture::new().await;
    let options = PutOptions::standard();
    let files = Vec::from_iter((0..100).map(|number| path(&format!("/ada/p/hr/{number}"))));
    let puts = files.iter().map(|file| fixture.ada.put_bytes(b"x", file, &options));
    futures_util::future::try_join_all(puts).await.unwrap();
    let before = fixture.revision().await;
    copy(&fixture.ada, "/ada/p/hr", "/ada/copy").await;
    assert_eq!(names(&fixture.ada, "/ada/copy").await.len(), 101);
    assert!(fixture.revision().await - before < 25);
}

/// Proves S82 of docs/semantics.md.
#[tokio::test]
async fn restore_never_picks_folder_with_more_readers() {
    let fixture = Fixture::new().await;
    let Fixture { ada, bob, .. } = &fixture;
    fixture.mkdir("/ada/p/hr/2026").await;
    for file in ["/ada/p/hr/2026/bonus", "/ada/p/hr/staff"] {
        write(ada, file, b"secret").await.unwrap();
    }
    fixture.remove("/ada/p/hr").await;
    let restore = async |from: &str, to: &str| {
        let (from, to) = (path(from), path(to));
        let planned = ada.preview_restore(&from, VersionSelector::Last, &to, None).await;
        let done = ada.restore_if(&from, VersionSelector::Last, &to, None).await;
        assert_eq!(planned.is_ok(), done.is_ok());
        done
    };
    let done = restore("/ada/p/hr/2026/bonus", "/ada/p/hr/2026/bonus").await.unwrap();
    assert_eq!((done.restricted, done.access), (vec![path("/ada/p/hr")], vec![]));
    restore("/ada/p/hr/staff", "/ada/p/hr/staff").await.unwrap();
    assert!(is_denied(&bob.list(&path("/ada/p/hr"), false).await));

    fixture.rename("/ada/p/hr", "/ada/p/people").await;
    fixture.mkdir("/ada/p/hr").await;
    let rejected = restore("/ada/p/hr/pay", "/ada/p/hr/pay").await;
    assert!(matches!(rejected, Err(ClientError::InvalidArgument { field: "to", .. })));
    assert!(names(bob, "/ada/p/hr").await.is_empty());
    write(ada, "/ada/p/pay", b"in the way").await.unwrap();
    let done = restore("/ada/p/hr/pay", "/ada/p/pay").await.unwrap();
    assert_eq!(
        (done.access, done.removed),
        (vec![gain("/ada/p/pay", "bob")], vec![path("/ada/p/pay")])
    );
}

#[tokio::test]
async fn restore_hides_later_versions_and_keeps_restriction() {
    let fixture = Fixture::new().await;
    let Fixture { ada, bob, .. } = &fixture;
    write(ada, "/ada/p/f", b"draft").await.unwrap();
    fixture.rename("/ada/p/f", "/ada/p/hr/f").await;
    write(ada, "/ada/p/hr/f", b"secret").await.unwrap();
    fixture.remove("/ada/p/hr/f").await;
    ada.undelete(&path("/ada/p/f")).await.unwrap();
    assert_eq!(read(bob, "/ada/p/f").await.unwrap(), b"draft");
    assert!(!fixture.bobs_versions("/ada/p/f").await.contains(&"secret".to_owned()));

    write(ada, "/ada/p/own", b"secret").await.unwrap();
    restrict(ada, "/ada/p/own").await;
    fixture.rename("/ada/p/own", "/ada/p/renamed").await;
    ada.undelete(&path("/ada/p/own")).await.unwrap();
    assert_eq!(read(ada, "/ada/p/own").await.unwrap(), b"secret");
    assert!(is_denied(&read(bob, "/ada/p/own").await));
}

/// Snapshots the cluster before each write of the rollback. Bob must find no secret in any snapshot.
/// Proves S82 of docs/semantics.md.
#[tokio::test]
async fn rollback_never_exposes_restricted_writes() {
    for is_deleted in [false, true] {
        let fixture = Fixture::new().await;
        let Fixture { people, ada, bob } = &fixture;
        fixture.mkdir("/ada/p/d").await;
        for file in ["/ada/p/f", "/ada/p/d/f", "/ada/p/d/g"] {
            write(ada, file, b"old").await.unwrap();
        }
        let then = fixture.revision().await;
        fixture.rename("/ada/p/f", "/ada/p/hr/f").await;
        fixture.rename("/ada/p/d", "/ada/p/hr/d").await;
        fixture.rename("/ada/p/hr/pay", "/ada/p/hr/d/pay").await;
        fixture.rename("/ada/p/hr/d/g", "/ada/p/hr/d/h").await;
        for file in ["/ada/p/hr/f", "/ada/p/hr/d/f", "/ada/p/hr/d/h", "/ada/p/hr/d/new"] {
            write(ada, file, b"secret").await.unwrap();
        }
        if is_deleted {
            fixture.remove("/ada/p/hr").await;
        }
        let planned = fixture.roll_back(then, RollbackMode::Preview).await;
        assert!(
            ["/ada/p/f", "/ada/p/d"]
                .iter()
                .all(|item_path| planned.access.contains(&gain(item_path, "bob")))
        );
        assert_eq!(planned.removed, [path("/ada/p/d/new")]);

        let cluster = &people.world.cluster;
        let states = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let (kept, servers) = (Arc::clone(&states), Arc::clone(cluster));
        *cluster.on_submit.lock() = Some(Box::new(move || {
            kept.lock().push(servers.snapshot());
            None
        }));
        let done = fixture.roll_back(then, RollbackMode::Apply).await;
        *cluster.on_submit.lock() = None;
        assert!(done.failures.is_empty(), "{:?}", done.failures);
        assert_eq!(names(ada, "/ada/p/hr").await, ["pay"]);
        assert_eq!(names(ada, "/ada/p/d").await, ["f", "g"]);

        let mut states = std::mem::take(&mut *states.lock());
        states.push(cluster.snapshot());
        for state in states {
            cluster.restore(&state);
            for name in ["f", "d/f", "d/g", "d/h", "d/new", "d/pay"] {
                let versions = fixture.bobs_versions(&format!("/ada/p/{name}")).await;
                assert!(versions.iter().all(|it| it == "old"), "{name}: {versions:?}");
            }
        }
        assert_eq!(read(bob, "/ada/p/d/g").await.unwrap(), b"old");
    }
}

/// The rollback parks the file in Ada's private home to revert it. Each of its writes in turn is made to fail.
#[tokio::test]
async fn interrupted_rollback_finds_parked_items() {
    for writes in 0..3 {
        let fixture = Fixture::new().await;
        let Fixture { people, ada, bob } = &fixture;
        write(ada, "/ada/p/f", b"old").await.unwrap();
        let then = fixture.revision().await;
        fixture.mkdir("/ada/p/legal").await;
        restrict(ada, "/ada/p/legal").await;
        fixture.rename("/ada/p/f", "/ada/p/legal/f").await;
        write(ada, "/ada/p/legal/f", b"secret").await.unwrap();
        fixture.remove("/ada/p/legal").await;
        let (cluster, mut seen) = (&people.world.cluster, 0);
        *cluster.on_submit.lock() = Some(Box::new(move || {
            seen += 1;
            (seen > writes).then(|| tonic::Status::invalid_argument("interrupted"))
        }));
        let (root, moment) = (path("/ada/p"), Moment::Revision(then));
        let first =
            ada.restore_tree(&root, moment, RollbackMode::Apply, Arc::new(NoProgress)).await;
        assert!(!first.is_ok_and(|report| report.failed == 0));
        assert_eq!(names(bob, "/ada/p").await, ["hr"]);
        *cluster.on_submit.lock() = None;
        assert_eq!(fixture.roll_back(then, RollbackMode::Apply).await.failed, 0);
        assert_eq!(fixture.bobs_versions("/ada/p/f").await, ["old"]);
        assert_eq!(names(ada, "/ada").await, ["p"]);
    }
}

/// In a group's home, every folder outside the restricted one has more readers, so the file cannot be reverted unseen.
#[tokio::test]
async fn rollback_skips_items_it_cannot_revert_privately() {
    let fixture = Fixture::new().await;
    let Fixture { ada, bob, .. } = &fixture;
    ada.create_group(&user("team"), None).await.unwrap();
    add(ada, "team", "bob", false).await.unwrap();
    write(ada, "/team/f", b"old").await.unwrap();
    let (home, then) = (path("/team"), Moment::Revision(fixture.revision().await));
    let roll_back = || ada.restore_tree(&home, then, RollbackMode::Apply, Arc::new(NoProgress));
    fixture.mkdir("/team/legal").await;
    restrict(ada, "/team/legal").await;
    fixture.rename("/team/f", "/team/legal/f").await;
    write(ada, "/team/legal/f", b"secret").await.unwrap();
    fixture.remove("/team/legal").await;
    assert_eq!(roll_back().await.unwrap().failed, 1);
    assert!(names(bob, "/team").await.is_empty());
    ada.undelete(&path("/team/legal")).await.unwrap();
    assert_eq!(roll_back().await.unwrap().failed, 0);
    assert_eq!(fixture.bobs_versions("/team/f").await, ["old"]);
}

#[tokio::test]
async fn undoing_a_rollback_keeps_later_work() {
    let fixture = Fixture::new().await;
    let Fixture { people, ada, bob } = &fixture;
    people.give(ada, "/ada/p", "bob", Role::Writer).await;
    fixture.mkdir("/ada/p/used/deep").await;
    fixture.mkdir("/ada/p/unused").await;
    let then = fixture.revision().await;
    fixture.remove("/ada/p/used").await;
    fixture.remove("/ada/p/unused").await;
    write(ada, "/ada/p/later", b"later").await.unwrap();
    let done = fixture.roll_back(then, RollbackMode::Apply).await;
    assert_eq!(done.removed, [path("/ada/p/later")]);
    write(bob, "/ada/p/new", b"new").await.unwrap();
    write(bob, "/ada/p/used/deep/new", b"new").await.unwrap();

    let after = done.revision_after;
    for mode in [RollbackMode::PreviewUntil(after), RollbackMode::ApplyPreviewed(after)] {
        let undo = fixture.roll_back(done.revision, mode).await;
        assert_eq!((undo.removed, undo.failed), (vec![path("/ada/p/unused")], 1));
    }
    assert_eq!(names(ada, "/ada/p").await, ["hr", "later", "new", "used"]);
    assert_eq!(read(ada, "/ada/p/used/deep/new").await.unwrap(), b"new");
}

#[tokio::test]
async fn base_rejects_same_inode_with_other_key() {
    let fixture = Fixture::new().await;
    let inode = fixture.id_of("/ada/p").await.inode;
    let id = DirectoryId { inode, ..fixture.id_of("/ada/p/hr").await };
    let bound_session = fixture.ada.within(&path("/ada/p/hr"), id.to_string().parse().unwrap());
    assert!(write(&bound_session, "/ada/p/hr/new", b"secret").await.is_err());
    assert_eq!(names(&fixture.bob, "/ada/p").await, ["hr"]);
}

#[tokio::test]
async fn base_rejects_key_after_seeing_rotation() {
    let Fixture { ada, .. } = &Fixture::new().await;
    let (hr, cluster) = (path("/ada/p/hr"), ada.connection().cluster);
    let before = ada.directory(&hr).await.unwrap();
    let bound_session = ada.within_directory(&hr, &before);
    ada.rotate_keys(&hr).await.unwrap();
    assert!(bound_session.base_of(&hr).unwrap().admits(&cluster, &before));
    write(&bound_session, "/ada/p/hr/new", b"secret").await.unwrap();
    assert!(!bound_session.base_of(&hr).unwrap().admits(&cluster, &before));
}
