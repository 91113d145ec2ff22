//! Groups: access to what is shared with a group follows its membership.

use coffer_model::name::UserName;
use coffer_model::object::Role;

use super::sharing::{People, names, write};
use super::*;
use crate::metadata::verify::Vault;
use crate::namespace::acl::groups::GroupChange;
use crate::namespace::acl::sharing::AccessChange;

pub(super) fn user(name: &str) -> UserName {
    name.parse().unwrap()
}

pub(super) async fn add(
    actor: &Session,
    group: &str,
    name: &str,
    is_admin: bool,
) -> Result<(), ClientError> {
    actor
        .change_group(&user(group), &GroupChange::Add { user: user(name), is_admin })
        .await
        .map(drop)
}

pub(super) async fn remove(actor: &Session, group: &str, name: &str) -> Result<(), ClientError> {
    actor.change_group(&user(group), &GroupChange::Remove { user: user(name) }).await.map(drop)
}

pub(super) async fn members(actor: &Session, group: &str) -> Vec<(String, bool)> {
    let members = actor.group_members(&user(group)).await.unwrap();
    members.into_iter().map(|member| (member.user.to_string(), member.is_admin)).collect()
}

/// A folder shared with a group is accessible to exactly its current members, as they join and are removed.
/// Proves S63 of docs/semantics.md.
#[tokio::test]
async fn folder_access_follows_group_membership() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.create_group(&user("team"), None).await.unwrap();
    add(ada, "team", "bob", false).await.unwrap();
    ada.mkdir(&path("/ada/plans"), false).await.unwrap();
    write(ada, "/ada/plans/a", b"by ada").await.unwrap();
    people.give(ada, "/ada/plans", "team", Role::Writer).await;

    assert_eq!(names(&bob, "/").await, ["ada", "bob", "team"]);
    assert!(read(&bob, "/ada/plans/a").await.unwrap() == b"by ada");
    write(&bob, "/ada/plans/b", b"by bob").await.unwrap();
    assert!(read(ada, "/ada/plans/b").await.unwrap() == b"by bob");
    assert!(read(&carol, "/ada/plans/a").await.is_err());

    // Carol reads Bob's file, although they are on no access list together.
    add(ada, "team", "carol", false).await.unwrap();
    assert!(read(&carol, "/ada/plans/b").await.unwrap() == b"by bob");
    let vault = async || ada.directory(&path("/ada/plans")).await.unwrap().vault.clone();
    let epoch = |vault: &Vault| vault.shared().unwrap().leaf.epoch;
    let before = epoch(&*vault().await);
    remove(ada, "team", "bob").await.unwrap();
    assert!(read(&bob, "/ada/plans/a").await.is_err());
    assert!(write(&bob, "/ada/plans/b", b"again").await.is_err());
    let home = |session: &Session| {
        let groups = session.connection().groups.lock();
        groups.values().next().cloned()
    };
    let bobs_group_vault = home(&bob).unwrap();
    write(&carol, "/ada/plans/new", b"not for bob").await.unwrap();
    assert!(read(ada, "/ada/plans/new").await.unwrap() == b"not for bob");
    // The folder has a new key, encrypted to a group key that Bob's machine never had.
    assert_eq!(epoch(&*vault().await), before + 1);
    let current_group_vault = home(&carol).unwrap();
    assert!(
        current_group_vault.key(epoch(&current_group_vault)).is_some()
            && bobs_group_vault.key(epoch(&current_group_vault)).is_none()
    );

    assert_eq!(
        members(&carol, "team").await,
        [("ada".to_owned(), true), ("carol".to_owned(), false)]
    );
    people.take(ada, "/ada/plans", "team").await;
    assert!(read(&carol, "/ada/plans/a").await.is_err());
}

/// Members write in the group's home, and its admins control the membership.
/// Proves S63, S64 of docs/semantics.md.
#[tokio::test]
async fn group_home_is_shared_by_members() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.create_group(&user("team"), None).await.unwrap();
    assert!(matches!(
        bob.create_group(&user("team"), None).await,
        Err(ClientError::NameTaken { .. })
    ));
    assert!(bob.create_group(&user("ada"), None).await.is_err());
    add(ada, "team", "bob", false).await.unwrap();
    ada.mkdir(&path("/team/docs"), false).await.unwrap();
    write(&bob, "/team/docs/f", b"by bob").await.unwrap();
    write(ada, "/team/docs/g", b"by ada").await.unwrap();
    assert!(read(ada, "/team/docs/f").await.unwrap() == b"by bob");
    assert!(read(&bob, "/team/docs/g").await.unwrap() == b"by ada");
    assert!(add(&bob, "team", "carol", false).await.is_err());
    assert!(read(&carol, "/team/docs/f").await.is_err());

    // The last admin cannot be removed, but another can take over.
    assert!(matches!(remove(ada, "team", "ada").await, Err(ClientError::Invalid { .. })));
    add(ada, "team", "bob", true).await.unwrap();
    remove(&bob, "team", "ada").await.unwrap();
    assert!(read(ada, "/team/docs/f").await.is_err());
    add(&bob, "team", "carol", false).await.unwrap();
    write(&carol, "/team/docs/f", b"by carol").await.unwrap();
    assert!(read(&bob, "/team/docs/f").await.unwrap() == b"by carol");

    // Share one folder with a non-member, and restrict another to one member.
    people.give(&bob, "/team/docs", "ada", Role::Reader).await;
    assert!(read(ada, "/team/docs/g").await.unwrap() == b"by ada");
    assert!(write(ada, "/team/docs/g", b"2").await.is_err());
    bob.mkdir(&path("/team/pay"), false).await.unwrap();
    bob.change_access(&path("/team/pay"), &AccessChange::Restrict(true)).await.unwrap();
    write(&bob, "/team/pay/f", b"1").await.unwrap();
    assert!(read(&carol, "/team/pay/f").await.is_err());
    assert!(read(&bob, "/team/pay/f").await.unwrap() == b"1");
}

/// Invalid group operations fail with specific errors. Groups cannot be nested.
#[tokio::test]
async fn invalid_group_operations_are_rejected() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.create_group(&user("team"), None).await.unwrap();
    ada.create_group(&user("other"), None).await.unwrap();
    assert!(matches!(add(ada, "team", "other", false).await, Err(ClientError::Invalid { .. })));
    assert!(matches!(
        add(ada, "team", "nobody", false).await,
        Err(ClientError::UnknownUser { .. })
    ));
    assert!(matches!(add(ada, "bob", "ada", false).await, Err(ClientError::NotFound { .. })));
    assert!(matches!(remove(ada, "team", "bob").await, Err(ClientError::NotFound { .. })));
    let change = AccessChange::Grant { user: user("bob"), role: Role::Reader, until: None };
    assert!(matches!(
        ada.change_access(&path("/team"), &change).await,
        Err(ClientError::Invalid { .. })
    ));
    assert!(matches!(bob.group_members(&user("ada")).await, Err(ClientError::NotFound { .. })));
    assert_eq!(members(&bob, "team").await, [("ada".to_owned(), true)]);
    let groups = ada.groups().await.unwrap();
    assert_eq!(groups.iter().map(|it| it.name.as_str()).collect::<Vec<_>>(), ["other", "team"]);
}

/// A guest writes concurrently in the homes of two users who do not know each other. Both can verify the writes.
#[tokio::test]
async fn guest_writes_concurrently_in_unrelated_homes() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    carol.mkdir(&path("/carol/d"), false).await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Writer).await;
    people.give(&carol, "/carol/d", "bob", Role::Writer).await;
    let write = async |to: String| write(&bob, &to, b"by bob").await.unwrap();
    let both = (0..20).flat_map(|n| [format!("/ada/d/{n}"), format!("/carol/d/{n}")]);
    futures_util::future::join_all(both.map(write)).await;
    for n in 0..20 {
        assert!(read(ada, &format!("/ada/d/{n}")).await.unwrap() == b"by bob");
        assert!(read(&carol, &format!("/carol/d/{n}")).await.unwrap() == b"by bob");
    }
}

/// A member's files stay readable after their directory is shared separately or moved into another share.
#[tokio::test]
async fn member_writes_survive_resharing() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.create_group(&user("team"), None).await.unwrap();
    add(ada, "team", "bob", false).await.unwrap();
    for directory in ["/ada/plans/sub", "/ada/plans/moved", "/ada/other"] {
        ada.mkdir(&path(directory), true).await.unwrap();
    }
    people.give(ada, "/ada/plans", "team", Role::Writer).await;
    people.give(ada, "/ada/other", "carol", Role::Reader).await;
    for file in ["/ada/plans/sub/f", "/ada/plans/moved/f"] {
        write(&bob, file, b"by bob").await.unwrap();
    }
    people.give(ada, "/ada/plans/sub", "carol", Role::Reader).await;
    ada.rename(&path("/ada/plans/moved"), &path("/ada/other/moved")).await.unwrap();
    for file in ["/ada/plans/sub/f", "/ada/other/moved/f"] {
        for reader in [ada, &carol] {
            assert!(read(reader, file).await.unwrap() == b"by bob", "{file} for {}", reader.name());
        }
    }
}

/// A user in many groups can write wherever one of them can.
#[tokio::test]
async fn any_group_can_grant_write_access() {
    let people = People::new().await;
    let ada = &people.world.session;
    let bob = people.join("bob").await;
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    for number in 0..10 {
        let name = format!("group{number}");
        ada.create_group(&user(&name), None).await.unwrap();
        add(ada, &name, "bob", false).await.unwrap();
        let role = if number == 9 { Role::Writer } else { Role::Reader };
        people.give(ada, "/ada/d", &name, role).await;
    }
    write(&bob, "/ada/d/f", b"by bob").await.unwrap();
    bob.rename(&path("/ada/d/f"), &path("/ada/d/g")).await.unwrap();
    assert!(read(ada, "/ada/d/g").await.unwrap() == b"by bob");
}

/// The owner can read a shared file that a member writes after another member's removal. Members can rename, remove and
/// restore a nested share in the group's home.
#[tokio::test]
async fn access_continues_after_member_removal() {
    let people = People::new().await;
    let ada = &people.world.session;
    let (bob, carol) = (people.join("bob").await, people.join("carol").await);
    ada.create_group(&user("team"), None).await.unwrap();
    for name in ["bob", "carol"] {
        add(ada, "team", name, false).await.unwrap();
    }
    write(ada, "/ada/f", b"1").await.unwrap();
    people.give(ada, "/ada/f", "team", Role::Writer).await;
    remove(ada, "team", "bob").await.unwrap();
    write(&carol, "/ada/f", b"2").await.unwrap();
    assert_eq!(names(ada, "/ada").await, ["f"]);
    assert!(read(ada, "/ada/f").await.unwrap() == b"2");

    add(ada, "team", "bob", false).await.unwrap();
    bob.mkdir(&path("/team/d"), false).await.unwrap();
    write(&bob, "/team/d/f", b"1").await.unwrap();
    people.join("erin").await;
    people.give(ada, "/team/d", "erin", Role::Reader).await;
    bob.rename(&path("/team/d"), &path("/team/e")).await.unwrap();
    carol.remove(&path("/team/e"), true).await.unwrap();
    // A member is removed while the folder is in the trash.
    remove(ada, "team", "bob").await.unwrap();
    carol.undelete(&path("/team/e")).await.unwrap();
    assert!(read(&carol, "/team/e/f").await.unwrap() == b"1");

    // A restricted folder is open only to its own list, as `access` reports.
    carol.mkdir(&path("/team/pay"), false).await.unwrap();
    write(&carol, "/team/pay/f", b"1").await.unwrap();
    ada.change_access(&path("/team/pay"), &AccessChange::Restrict(true)).await.unwrap();
    assert!(read(&carol, "/team/pay/f").await.is_err());
    let reported = ada.access(&path("/team/pay")).await.unwrap();
    assert_eq!(reported.iter().map(|grant| grant.user.as_str()).collect::<Vec<_>>(), ["ada"]);
    people.give(ada, "/team/pay", "team", Role::Reader).await;
    assert!(read(&carol, "/team/pay/f").await.unwrap() == b"1");

    // Access through a group is reported too.
    let shared = ada.shared_with(&user("carol")).await.unwrap();
    let reported: Vec<String> = shared.iter().map(|item| item.path.to_string()).collect();
    assert!(
        reported.contains(&"/ada/f".to_owned()) && reported.contains(&"/team".to_owned()),
        "{reported:?}"
    );
}
