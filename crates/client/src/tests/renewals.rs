//! Rotation of a user's keys after a suspected compromise.

use coffer_model::object::Role;

use super::sharing::{People, names, write};
use super::*;
use crate::namespace::acl::groups::GroupChange;

/// Bob has his own files, a share with Ada, and access to a folder and a group of hers. After each key rotation he
/// keeps all access, others follow automatically, and his old session is rejected.
/// Proves S65 of docs/semantics.md.
#[tokio::test]
async fn user_key_rotation_keeps_shares() {
    let people = People::new().await;
    let (ada, cluster) = (&people.world.session, &people.world.cluster);
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| StateDir::at(dir.path().join(name));
    let user = cluster.register("bob").await;
    let old = cluster.login(&user, &place("old")).await;
    ada.mkdir(&path("/ada/d"), false).await.unwrap();
    ada.create_group(&"team".parse().unwrap(), None).await.unwrap();
    let add = GroupChange::Add { user: "bob".parse().unwrap(), is_admin: false };
    ada.change_group(&"team".parse().unwrap(), &add).await.unwrap();
    old.mkdir(&path("/bob/e/f"), true).await.unwrap();
    write(&old, "/bob/e/f/own", b"own").await.unwrap();
    people.give(ada, "/ada/d", "bob", Role::Writer).await;
    people.give(&old, "/bob/e", "ada", Role::Writer).await;
    for place in ["/ada/d/1", "/team/1", "/bob/e/1", "/bob/1"] {
        write(&old, place, place.as_bytes()).await.unwrap();
    }
    let old_fingerprint = ada.fingerprint(&"bob".parse().unwrap()).await.unwrap();

    let mut user = user;
    for round in 2..4 {
        user = cluster.renew(user, &place("old")).await;
        assert!(write(&old, "/bob/1", b"by a thief").await.is_err(), "the old session has ended");
        let new = cluster.login(&user, &place("new")).await;
        assert!(read(&new, "/bob/e/f/own").await.unwrap() == b"own");
        for directory in ["/ada/d", "/team", "/bob/e", "/bob"] {
            for number in 1..round {
                let place = format!("{directory}/{number}");
                assert!(read(&new, &place).await.unwrap() == place.as_bytes(), "{place}");
                if directory != "/bob" {
                    assert!(read(ada, &place).await.unwrap() == place.as_bytes(), "{place}");
                }
            }
            let place = format!("{directory}/{round}");
            write(&new, &place, place.as_bytes()).await.unwrap();
        }
        // Ada writes to the shared folder, with keys encrypted to Bob's new ones.
        write(ada, "/ada/d/both", b"by ada").await.unwrap();
        assert!(read(&new, "/ada/d/both").await.unwrap() == b"by ada");
        assert_eq!(new.renew_shares().await.unwrap(), 0);
        let epoch = new.metadata.own_home().generation;
        assert_eq!(epoch, round, "the home has a new root key");
        let vault = ada.directory(&path("/ada/d")).await.unwrap().vault.clone();
        assert!(vault.shared().unwrap().leaf.epoch >= round, "the shared folder has a new key");
    }
    let new_fingerprint = ada.fingerprint(&"bob".parse().unwrap()).await.unwrap();
    assert_ne!(new_fingerprint, old_fingerprint);
    // A user who has never seen Bob verifies Ada's list, which has his first identity.
    let carol = people.join("carol").await;
    people.give(ada, "/ada/d", "carol", Role::Reader).await;
    assert!(read(&carol, "/ada/d/1").await.unwrap() == b"/ada/d/1");
    assert!(read(&carol, "/ada/d/3").await.unwrap() == b"/ada/d/3");
}

/// A new machine verifies access lists that name a user before and after their key rotation.
#[tokio::test]
async fn lists_verify_across_user_key_rotation() {
    let people = People::new().await;
    let cluster = &people.world.cluster;
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| StateDir::at(dir.path().join(name));
    let (carol, mut bob) = (cluster.register("carol").await, cluster.register("bob").await);
    let owner = cluster.login(&carol, &place("carol")).await;
    owner.create_group(&"team".parse().unwrap(), None).await.unwrap();
    for directory in ["/carol/before", "/carol/after"] {
        owner.mkdir(&path(directory), false).await.unwrap();
    }
    people.give(&owner, "/carol/before", "bob", Role::Writer).await;
    let add = GroupChange::Add { user: "bob".parse().unwrap(), is_admin: false };
    owner.change_group(&"team".parse().unwrap(), &add).await.unwrap();
    bob = cluster.renew(bob, &place("bob")).await;
    people.give(&owner, "/carol/after", "bob", Role::Writer).await;
    let new = cluster.login(&bob, &place("bob")).await;
    for directory in ["/carol/before", "/carol/after", "/team"] {
        write(&new, &format!("{directory}/f"), b"by bob").await.unwrap();
    }
    let fresh = cluster.login(&carol, &place("another machine")).await;
    assert_eq!(names(&fresh, "/carol").await, ["after", "before"]);
    for directory in ["/carol/before", "/carol/after", "/team"] {
        assert!(read(&fresh, &format!("{directory}/f")).await.unwrap() == b"by bob");
    }
    assert_eq!(fresh.group_members(&"team".parse().unwrap()).await.unwrap().len(), 2);
    people.take(&fresh, "/carol/before", "bob").await;
    assert!(write(&new, "/carol/before/f", b"again").await.is_err());
}
