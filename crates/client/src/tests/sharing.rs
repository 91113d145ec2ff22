//! Sharing: what each role can see and do, and what a revoked user cannot decrypt.

use std::sync::atomic::Ordering;

use coffer_model::object::{Kind, Role};

use super::*;
use crate::namespace::acl::sharing::AccessChange;

/// A cluster with the user Ada, to which tests add other users.
pub(super) struct People {
    pub(super) world: World,
    dir: tempfile::TempDir,
}

impl People {
    pub(super) async fn new() -> Self {
        Self { world: World::new().await, dir: tempfile::tempdir().unwrap() }
    }

    pub(super) async fn join(&self, name: &str) -> Session {
        self.join_on_two_machines(name).await.0
    }

    /// Registers a user and logs in on two machines.
    pub(super) async fn join_on_two_machines(&self, name: &str) -> (Session, Session) {
        let user = self.world.cluster.register(name).await;
        let login = async |machine: String| {
            self.world.cluster.login(&user, &StateDir::at(self.dir.path().join(machine))).await
        };
        (login(name.to_owned()).await, login(format!("{name}-2")).await)
    }

    pub(super) async fn give(&self, actor: &Session, item_path: &str, to: &str, role: Role) {
        let user = to.parse().unwrap();
        let change = AccessChange::Grant { user, role, until: None };
        actor.change_access(&path(item_path), &change).await.unwrap();
    }

    pub(super) async fn take(&self, actor: &Session, item_path: &str, from: &str) {
        let change = AccessChange::Revoke { user: from.parse().unwrap() };
        actor.change_access(&path(item_path), &change).await.unwrap();
    }
}

pub(super) async fn write(session: &Session, to: &str, content: &[u8]) -> Result<(), ClientError> {
    put(session, to, content, &PutOptions::standard()).await.map(|_| ())
}

pub(super) async fn names(session: &Session, item_path: &str) -> Vec<String> {
    let names = session.list(&path(item_path), false).await.unwrap();
    names.into_iter().map(|entry| entry.name.to_string()).collect()
}

pub(super) fn is_denied<T>(result: &Result<T, ClientError>) -> bool {
    matches!(result, Err(ClientError::Denied { .. }))
}

/// Two users work in one folder and see each other's changes, while a third sees nothing.
/// Proves S56, S58, S62 of docs/semantics.md.
#[tokio::test]
async fn two_users_share_folder() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.mkdir(&path("/ada/work/plans/old"), true).await.unwrap();
    let long = noise(3 * MIB, 5);
    write(ada, "/ada/work/plans/a", &long).await.unwrap();
    write(ada, "/ada/work/private", b"mine").await.unwrap();
    assert!(is_denied(&read(&bob, "/ada/work/plans/a").await));
    people.give(ada, "/ada/work/plans", "bob", Role::Writer).await;

    assert_eq!(names(&bob, "/").await, ["ada", "bob"]);
    assert_eq!(names(&bob, "/ada").await, ["work"]);
    assert_eq!(names(&bob, "/ada/work").await, ["plans"]);
    assert_eq!(names(&bob, "/ada/work/plans").await, ["a", "old"]);
    assert!(read(&bob, "/ada/work/plans/a").await.unwrap() == long);
    assert!(is_denied(&read(&bob, "/ada/work/private").await));
    assert!(is_denied(&read(&carol, "/ada/work/plans/a").await));
    assert_eq!(names(&carol, "/").await, ["carol"]);

    write(&bob, "/ada/work/plans/b", b"by bob").await.unwrap();
    write(&bob, "/ada/work/plans/a", &long[1..]).await.unwrap();
    bob.mkdir(&path("/ada/work/plans/new/deep"), true).await.unwrap();
    bob.rename(&path("/ada/work/plans/b"), &path("/ada/work/plans/new/deep/b")).await.unwrap();
    bob.set_mode(&path("/ada/work/plans/new"), 0o700).await.unwrap();
    assert!(read(ada, "/ada/work/plans/new/deep/b").await.unwrap() == b"by bob");
    assert!(read(ada, "/ada/work/plans/a").await.unwrap() == long[1..]);
    write(ada, "/ada/work/plans/new/deep/b", b"by ada").await.unwrap();
    assert!(read(&bob, "/ada/work/plans/new/deep/b").await.unwrap() == b"by ada");
    bob.remove(&path("/ada/work/plans/new"), true).await.unwrap();
    ada.undelete(&path("/ada/work/plans/new")).await.unwrap();
    assert!(read(&bob, "/ada/work/plans/new/deep/b").await.unwrap() == b"by ada");

    let moved = bob.rename(&path("/ada/work/plans"), &path("/ada/work/plans2")).await;
    assert!(moved.is_err(), "a guest cannot rename a share root");
    // The owner can rename it. Bob keeps the old path until she changes the access list.
    ada.rename(&path("/ada/work/plans"), &path("/ada/ideas")).await.unwrap();
    assert!(read(&bob, "/ada/work/plans/a").await.unwrap() == long[1..]);
    people.give(ada, "/ada/ideas", "bob", Role::Writer).await;
    bob.metadata.invalidate_shares();
    assert!(read(&bob, "/ada/ideas/a").await.unwrap() == long[1..]);
}

/// Proves S56 of docs/semantics.md.
#[tokio::test]
async fn reader_cannot_modify() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    write(ada, "/ada/d/f", b"1").await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Reader).await;
    let (f, g) = (path("/ada/d/f"), path("/ada/d/g"));
    assert!(read(&bob, "/ada/d/f").await.unwrap() == b"1");
    assert_eq!(bob.versions(&f).await.unwrap().len(), 1);
    assert!(is_denied(&write(&bob, "/ada/d/f", b"2").await));
    assert!(is_denied(&write(&bob, "/ada/d/g", b"2").await));
    assert!(is_denied(&write(&bob, "/ada/d/g", &vec![7; 3_000_000]).await));
    assert!(is_denied(&bob.mkdir(&g, false).await));
    assert!(is_denied(&bob.rename(&f, &g).await));
    assert!(is_denied(&bob.remove(&f, false).await));
    assert!(is_denied(&bob.set_mode(&f, 0o600).await));
    let user = "carol".parse().unwrap();
    people.join("carol").await;
    let change = AccessChange::Grant { user, role: Role::Reader, until: None };
    assert!(is_denied(&bob.change_access(&path("/ada/d"), &change).await));
    assert!(read(ada, "/ada/d/f").await.unwrap() == b"1");
}

/// A revoked user is denied, and their old keys decrypt nothing written afterwards, even if the servers supply the
/// ciphertext.
/// Proves S59 of docs/semantics.md.
#[tokio::test]
async fn revoked_user_cannot_decrypt_new_data() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.mkdir(&path("/ada/d/sub"), true).await.unwrap();
    write(ada, "/ada/d/sub/f", b"old").await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Writer).await;
    people.give(ada, "/ada/d", "carol", Role::Writer).await;
    let f = path("/ada/d/sub/f");
    let bobs_view = bob.locate(&f, crate::metadata::inode::attrs_and_head()).await.unwrap();
    people.take(ada, "/ada/d", "bob").await;
    bob.metadata.invalidate_shares();
    assert!(is_denied(&read(&bob, "/ada/d/sub/f").await));
    assert!(is_denied(&write(&bob, "/ada/d/sub/f", b"mine").await));

    // Carol's next write rotates the keys that Bob knows.
    write(&carol, "/ada/d/sub/f", b"new").await.unwrap();
    write(&carol, "/ada/d/sub/g", b"new too").await.unwrap();
    assert!(read(ada, "/ada/d/sub/f").await.unwrap() == b"new");
    let carols_view = carol.locate(&f, crate::metadata::inode::attrs_and_head()).await.unwrap();
    let (keys, head) = (bobs_view.found.unwrap(), carols_view.found.unwrap().head.unwrap());
    let cluster = people.world.cluster.cluster;
    let file = keys.file_keys().unwrap();
    assert!(
        crate::metadata::inode::open_version_info(&cluster, keys.inode(), file, &head).is_err()
    );
    let old = keys.head.as_ref().unwrap();
    assert!(crate::metadata::inode::open_version_info(&cluster, keys.inode(), file, old).is_ok());
    let g = carol.locate(&path("/ada/d/sub/g"), crate::metadata::inode::nothing()).await.unwrap();
    let (g, parent) = (g.found.unwrap(), &bobs_view.parent);
    let opened = crate::metadata::inode::child_secret(&cluster, parent, &g.entry);
    assert!(opened.is_err(), "the key of a new file");

    // The remaining users can still read all earlier versions.
    assert_eq!(carol.versions(&f).await.unwrap().len(), 2);
    assert!(carol.read_range(&f, Some(1), 0, 9).await.unwrap() == b"old");
    people.give(ada, "/ada/d", "bob", Role::Reader).await;
    bob.metadata.invalidate_shares();
    assert!(read(&bob, "/ada/d/sub/f").await.unwrap() == b"new");
}

/// A single file can be shared without revealing the rest of its directory.
/// Proves S56, S58, S62 of docs/semantics.md.
#[tokio::test]
async fn single_file_share_hides_siblings() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    write(ada, "/ada/f", b"one").await.unwrap();
    write(ada, "/ada/g", b"not for bob").await.unwrap();
    people.give(ada, "/ada/f", "bob", Role::Writer).await;
    assert_eq!(names(&bob, "/ada").await, ["f"]);
    let stat = bob.stat(&path("/ada/f")).await.unwrap();
    assert_eq!((stat.kind, stat.length), (Kind::File, 3));
    assert!(read(&bob, "/ada/f").await.unwrap() == b"one");
    write(&bob, "/ada/f", b"by bob").await.unwrap();
    assert!(read(ada, "/ada/f").await.unwrap() == b"by bob");
    assert!(is_denied(&read(&bob, "/ada/g").await));
    assert!(is_denied(&write(&bob, "/ada/h", b"x").await));
    assert!(is_denied(&bob.remove(&path("/ada/f"), false).await));
    // Carol's role is enforced even below an access list that she cannot see.
    let carol = people.join("carol").await;
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    write(ada, "/ada/d/f", b"one").await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Writer).await;
    people.give(ada, "/ada/d/f", "carol", Role::Reader).await;
    assert!(is_denied(&write(&carol, "/ada/d/f", b"by carol").await));
    assert_eq!(bob.versions(&path("/ada/f")).await.unwrap().len(), 2);
    assert_eq!(ada.versions(&path("/ada/f")).await.unwrap().len(), 2);
}

/// A restricted folder is open only to its own list, and `access` reports who has access and why.
/// Proves S57 of docs/semantics.md.
#[tokio::test]
async fn restricted_folder_denies_inherited_access() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.mkdir(&path("/ada/d/secret"), true).await.unwrap();
    write(ada, "/ada/d/secret/f", b"s").await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Admin).await;
    assert!(read(&bob, "/ada/d/secret/f").await.unwrap() == b"s");
    people.give(ada, "/ada/d/secret", "carol", Role::Writer).await;
    ada.change_access(&path("/ada/d/secret"), &AccessChange::Restrict(true)).await.unwrap();
    assert_eq!(names(&bob, "/ada/d").await, ["secret"]);
    assert!(is_denied(&read(&bob, "/ada/d/secret/f").await));
    assert!(is_denied(&bob.remove(&path("/ada/d/secret"), true).await));
    assert!(is_denied(&bob.rename(&path("/ada/d/secret"), &path("/ada/d/s")).await));
    assert!(read(&carol, "/ada/d/secret/f").await.unwrap() == b"s");
    write(&carol, "/ada/d/secret/f", b"t").await.unwrap();
    assert!(read(ada, "/ada/d/secret/f").await.unwrap() == b"t");

    let who = async |item_path: &str| {
        let list = ada.access(&path(item_path)).await.unwrap();
        let mut who: Vec<String> = list
            .iter()
            .map(|it| format!("{} {:?} {}", it.user, it.role, it.through.is_some()))
            .collect();
        who.sort();
        who
    };
    assert_eq!(who("/ada/d/secret/f").await, ["ada Admin false", "carol Writer true"]);
    assert_eq!(who("/ada/d").await, ["ada Admin false", "bob Admin false"]);
    ada.change_access(&path("/ada/d/secret"), &AccessChange::Restrict(false)).await.unwrap();
    assert!(read(&bob, "/ada/d/secret/f").await.unwrap() == b"t");
    assert_eq!(
        who("/ada/d/secret").await,
        ["ada Admin false", "bob Admin true", "carol Writer false"]
    );
}

/// An item that moves to another share gets that share's readers.
/// Proves S62 of docs/semantics.md.
#[tokio::test]
async fn move_between_shares_changes_readers() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    for (folder, user) in [("/ada/b", "bob"), ("/ada/c", "carol")] {
        ada.mkdir(&path(folder), false).await.unwrap();
        people.give(ada, folder, user, Role::Writer).await;
    }
    bob.mkdir(&path("/ada/b/d"), false).await.unwrap();
    write(&bob, "/ada/b/d/f", b"by bob").await.unwrap();
    write(&bob, "/ada/b/d/f", b"again").await.unwrap();
    ada.rename(&path("/ada/b/d"), &path("/ada/c/d")).await.unwrap();
    assert!(read(&carol, "/ada/c/d/f").await.unwrap() == b"again");
    assert!(
        !bob.list(&path("/ada/b"), false).await.unwrap().iter().any(|it| it.name.as_str() == "d")
    );
    write(&carol, "/ada/c/d/f", b"by carol").await.unwrap();
    assert!(read(ada, "/ada/c/d/f").await.unwrap() == b"by carol");
    // Move it to Ada's private home.
    ada.rename(&path("/ada/c/d"), &path("/ada/d")).await.unwrap();
    assert!(read(ada, "/ada/d/f").await.unwrap() == b"by carol");
    write(ada, "/ada/d/f", b"by ada").await.unwrap();
    assert_eq!(ada.versions(&path("/ada/d/f")).await.unwrap().len(), 4);
    people.give(ada, "/ada/d", "carol", Role::Reader).await;
    carol.metadata.invalidate_shares();
    assert!(read(&carol, "/ada/d/f").await.unwrap() == b"by ada");
}

/// Proves S60 of docs/semantics.md.
#[tokio::test]
async fn access_expires() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    write(ada, "/ada/d/f", b"1").await.unwrap();
    let start = crate::testing::START_MS;
    let until = Some(coffer_model::time::LogTime::from_unix_ms(start + 3_600_000));
    let give =
        |until| AccessChange::Grant { user: "bob".parse().unwrap(), role: Role::Reader, until };
    ada.change_access(&path("/ada/d"), &give(until)).await.unwrap();
    assert!(read(&bob, "/ada/d/f").await.unwrap() == b"1");
    assert_eq!(bob.shared().await.unwrap()[0].until, until);
    people.world.cluster.tick(start + 3_600_001);
    assert!(read(&bob, "/ada/d/f").await.is_err());
    write(ada, "/ada/d/f", b"2").await.unwrap();
    assert!(read(ada, "/ada/d/f").await.unwrap() == b"2");
    assert_eq!(people.world.cluster.calls("doubt"), 0);
    assert!(people.world.cluster.keep_ms.load(Ordering::Relaxed) > 0);
}

/// Invalid access changes fail with specific errors and change nothing.
#[tokio::test]
async fn invalid_access_changes_are_rejected() {
    let people = People::new().await;
    let ada = &people.world.session;
    people.join("bob").await;
    write(ada, "/ada/f", b"1").await.unwrap();
    let give = |user: &str| AccessChange::Grant {
        user: user.parse().unwrap(),
        role: Role::Reader,
        until: None,
    };
    let f = path("/ada/f");
    let missing = ada.change_access(&f, &give("nobody")).await.unwrap_err();
    assert!(missing.to_string().contains("the user nobody does not exist"), "{missing}");
    let self_share_error = ada.change_access(&f, &give("ada")).await.unwrap_err();
    assert!(self_share_error.to_string().contains("already belongs to ada"), "{self_share_error}");
    let revoke_nonmember = AccessChange::Revoke { user: "bob".parse().unwrap() };
    assert!(matches!(
        ada.change_access(&f, &revoke_nonmember).await,
        Err(ClientError::NotFound { .. })
    ));
    let home = ada.change_access(&path("/ada"), &give("bob")).await.unwrap_err();
    assert!(home.to_string().contains("share a directory in it"), "{home}");
    assert_eq!(ada.access(&f).await.unwrap().len(), 1);
}

/// With one share nested in another, users on either list keep their access as others are added and revoked.
#[tokio::test]
async fn nested_shares_grant_access_independently() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (inner, outer, late) =
        (people.join("ian").await, people.join("olga").await, people.join("lou").await);
    ada.mkdir(&path("/ada/w/in/sub"), true).await.unwrap();
    write(ada, "/ada/w/in/f", b"1").await.unwrap();
    people.give(ada, "/ada/w/in", "ian", Role::Writer).await;
    people.give(ada, "/ada/w", "olga", Role::Writer).await;
    assert!(read(&outer, "/ada/w/in/f").await.unwrap() == b"1");
    write(&inner, "/ada/w/in/f", b"2").await.unwrap();
    write(&inner, "/ada/w/in/sub/g", b"2").await.unwrap();
    assert!(read(&outer, "/ada/w/in/sub/g").await.unwrap() == b"2");
    write(&outer, "/ada/w/in/f", b"3").await.unwrap();
    people.give(ada, "/ada/w", "lou", Role::Writer).await;
    people.take(ada, "/ada/w", "olga").await;
    outer.metadata.invalidate_shares();
    assert!(is_denied(&read(&outer, "/ada/w/in/f").await));
    assert!(read(&late, "/ada/w/in/f").await.unwrap() == b"3");
    write(&inner, "/ada/w/in/f", b"4").await.unwrap();
    assert!(read(&late, "/ada/w/in/f").await.unwrap() == b"4");
    write(&late, "/ada/w/in/sub/g", b"4").await.unwrap();
    assert!(read(&inner, "/ada/w/in/sub/g").await.unwrap() == b"4");
}

/// An admin who changes an access list keeps access on all their machines.
/// Proves S56 of docs/semantics.md.
#[tokio::test]
async fn admin_keeps_access_after_list_change() {
    let people = People::new().await;
    let ada = &people.world.session;
    let ((carol, second_machine), dan) =
        (people.join_on_two_machines("carol").await, people.join("dan").await);
    ada.mkdir(&path("/ada/m"), true).await.unwrap();
    write(ada, "/ada/m/f", b"1").await.unwrap();
    people.give(ada, "/ada/m", "carol", Role::Admin).await;
    people.give(&carol, "/ada/m", "dan", Role::Writer).await;
    for machine in [&carol, &second_machine] {
        assert!(read(machine, "/ada/m/f").await.unwrap() == b"1");
    }
    write(&dan, "/ada/m/f", b"2").await.unwrap();
    people.take(&carol, "/ada/m", "dan").await;
    write(&carol, "/ada/m/f", b"3").await.unwrap();
    assert!(read(ada, "/ada/m/f").await.unwrap() == b"3");
    assert!(read(&second_machine, "/ada/m/f").await.unwrap() == b"3");
    assert_eq!(second_machine.shared().await.unwrap().len(), 1);
    // The admin who restricts a subfolder keeps access to it.
    carol.mkdir(&path("/ada/m/own"), false).await.unwrap();
    carol.change_access(&path("/ada/m/own"), &AccessChange::Restrict(true)).await.unwrap();
    write(&carol, "/ada/m/own/f", b"1").await.unwrap();
    assert!(read(ada, "/ada/m/own/f").await.unwrap() == b"1");
}

/// A user who is denied a restricted directory can still read everything around it.
#[tokio::test]
async fn restriction_does_not_affect_siblings() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/w/secret/deep"), true).await.unwrap();
    write(ada, "/ada/w/secret/f", b"1").await.unwrap();
    write(ada, "/ada/w/file", b"1").await.unwrap();
    write(ada, "/ada/w/open", b"1").await.unwrap();
    people.give(ada, "/ada/w", "bob", Role::Writer).await;
    for closed in ["/ada/w/secret", "/ada/w/file"] {
        ada.change_access(&path(closed), &AccessChange::Restrict(true)).await.unwrap();
    }
    for closed in ["/ada/w/secret/f", "/ada/w/secret/deep", "/ada/w/file"] {
        let result = read(&bob, closed).await;
        assert!(is_denied(&result), "{closed}: {result:?}");
    }
    assert!(read(&bob, "/ada/w/open").await.unwrap() == b"1");
    assert_eq!(names(&bob, "/ada/w").await, ["file", "open", "secret"]);

    // Tree operations process the accessible entries.
    let (_, mut walk) = bob.walk_tree(&path("/ada/w"), usize::MAX).await.unwrap();
    let mut seen = Vec::new();
    while let Some(visit) = walk.next().await.unwrap() {
        seen.push(visit.path.to_string());
    }
    assert_eq!(seen, ["/ada/w/file", "/ada/w/open", "/ada/w/secret"]);
    let fetched = people.dir.path().join("fetched");
    let options = crate::GetOptions::standard();
    let report =
        bob.get_tree(&path("/ada/w"), &fetched, &options, Arc::new(NoProgress)).await.unwrap();
    assert_eq!((report.files, report.failed), (1, 2), "{:?}", report.failures);
    assert!(!fetched.join("secret").exists());
    let copied = bob.copy(&path("/ada/w"), &path("/bob/w"), true, &NoProgress).await;
    assert!(is_denied(&copied));
    assert_eq!(names(&bob, "/bob/w").await, ["open"]);
}

/// Granting and revoking access during a tree upload fails none of its files.
#[tokio::test]
async fn tree_upload_survives_access_changes() {
    let people = People::new().await;
    let ada = &people.world.session;
    let writer = people.join("wim").await;
    let tree = tempfile::tempdir().unwrap();
    for number in 0..60 {
        let directory = tree.path().join(format!("d{}/e", number % 7));
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join(format!("f{number}")), noise(number * 900, 3)).unwrap();
    }
    ada.mkdir(&path("/ada/up"), false).await.unwrap();
    people.give(ada, "/ada/up", "wim", Role::Writer).await;
    let others = ["bea", "cas", "dov"];
    for name in others {
        people.join(name).await;
    }
    for (actor, to) in [(ada, "/ada/up/own"), (&writer, "/ada/up/wim")] {
        let to = path(to);
        let options = crate::PutTreeOptions::standard();
        let put = actor.put_tree(tree.path(), &to, &options, Arc::new(NoProgress));
        let change = async {
            for name in others {
                people.give(ada, "/ada/up", name, Role::Reader).await;
            }
            for name in others {
                people.take(ada, "/ada/up", name).await;
            }
        };
        let (report, ()) = tokio::join!(put, change);
        let report = report.unwrap();
        assert_eq!((report.files, report.failures.len()), (60, 0), "{:?}", report.failures);
    }
}

/// Ops in the user's own home and in a just-revoked share go in one bundle. Only the op in the share fails.
#[tokio::test]
async fn revoked_share_fails_only_its_own_ops() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Writer).await;
    let own_home = bob.directory(&path("/bob")).await.unwrap();
    let shared = bob.directory(&path("/ada/d")).await.unwrap();
    people.take(ada, "/ada/d", "bob").await;
    let mut pending = Vec::new();
    for (directory, name) in [(&own_home, "a"), (&own_home, "b"), (&shared, "c"), (&own_home, "d")]
    {
        let (_, op) = bob.new_directory(directory, &name.parse().unwrap(), None, 0o755, 0);
        pending.push(bob.metadata.changes().unwrap().enqueue(op).await.unwrap());
    }
    let mut applied = Vec::new();
    for pending in pending {
        applied.push(pending.outcome().await.unwrap().is_ok());
    }
    assert_eq!(applied, [true, true, false, true]);
    assert_eq!(names(&bob, "/bob").await, ["a", "b", "d"]);
    assert_eq!(names(ada, "/ada/d").await, Vec::<String>::new());
}

/// A share inside a restricted directory stays accessible to a guest of the outer directory. `sync` skips what it
/// cannot open in both directions, and continues.
#[tokio::test]
async fn share_inside_restricted_directory_stays_accessible() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/h/i"), true).await.unwrap();
    for file in ["/ada/h/f", "/ada/h/i/f", "/ada/h/i/g"] {
        write(ada, file, file.as_bytes()).await.unwrap();
    }
    people.give(ada, "/ada/h", "bob", Role::Writer).await;
    ada.change_access(&path("/ada/h/i"), &AccessChange::Restrict(true)).await.unwrap();
    people.give(ada, "/ada/h/i/f", "bob", Role::Writer).await;
    bob.metadata.invalidate_shares();
    assert!(read(&bob, "/ada/h/i/f").await.unwrap() == b"/ada/h/i/f");
    write(&bob, "/ada/h/i/f", b"by bob").await.unwrap();
    assert!(read(ada, "/ada/h/i/f").await.unwrap() == b"by bob");
    assert!(is_denied(&read(&bob, "/ada/h/i/g").await));

    let local = tempfile::tempdir().unwrap();
    let options = syncs::APPLY;
    let from = (path("/ada/h"), local.path().join("h"));
    let no_progress: Arc<dyn crate::Progress> = Arc::new(crate::NoProgress);
    let report =
        bob.sync_to_local(&from.0, &from.1, &options, Arc::clone(&no_progress)).await.unwrap();
    assert_eq!((report.skipped, report.failed), (1, 0), "{report:?}");
    assert!(from.1.join("f").exists());
    std::fs::create_dir(from.1.join("i")).unwrap();
    std::fs::write(from.1.join("new"), b"new").unwrap();
    let report = bob.sync_to_remote(&from.1, &from.0, &options, no_progress).await.unwrap();
    assert_eq!((report.skipped, report.failed), (1, 0), "{report:?}");
    assert!(read(ada, "/ada/h/new").await.unwrap() == b"new");
}
