//! The access changes that are reported when shares are moved, replaced and restored.

use coffer_model::object::Role;

use super::groups::user;
use super::sharing::{People, is_denied, names, write};
use super::*;
use crate::{AccessChange, AccessEffect};

fn effect(of: &str, lost: &[&str], gained: &[&str]) -> Vec<AccessEffect> {
    let users = |names: &[&str]| names.iter().map(|name| user(name)).collect();
    vec![AccessEffect { path: path(of), lost: users(lost), gained: users(gained) }]
}

#[tokio::test]
async fn moves_and_restores_report_access_changes() {
    let people = People::new().await;
    let (ada, _bob, _cy) =
        (&people.world.session, people.join("bob").await, people.join("cy").await);
    let rename = async |from, to| ada.rename(&path(from), &path(to)).await.unwrap();
    ada.mkdir(&path("/ada/p/k"), true).await.unwrap();
    for file in ["/ada/f", "/ada/new", "/ada/p/k/secret"] {
        write(ada, file, b"1").await.unwrap();
    }
    people.give(ada, "/ada/f", "bob", Role::Reader).await;
    people.give(ada, "/ada/p/k", "cy", Role::Reader).await;
    ada.change_access(&path("/ada/p/k/secret"), &AccessChange::Restrict(true)).await.unwrap();

    assert_eq!(rename("/ada/f", "/ada/g").await, []);
    assert_eq!(rename("/ada/new", "/ada/g").await, effect("/ada/g", &["bob"], &[]));
    assert_eq!(rename("/ada/g", "/ada/p/k/g").await, effect("/ada/p/k/g", &[], &["cy"]));
    assert_eq!(
        rename("/ada/p/k/g", "/ada/p/k/secret").await,
        effect("/ada/p/k/secret", &[], &["cy"])
    );
    for removed in ["/ada/p", "/ada/p/k"] {
        ada.remove(&path(removed), true).await.unwrap();
        assert_eq!(ada.undelete(&path(removed)).await.unwrap(), effect("/ada/p/k", &[], &["cy"]));
    }
    ada.remove(&path("/ada/p/k/secret"), false).await.unwrap();
    assert_eq!(ada.undelete(&path("/ada/p/k/secret")).await.unwrap(), []);
}

#[tokio::test]
async fn sharing_reused_path_reports_clash() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    let (now, archive) = (path("/ada/now"), path("/ada/archive"));
    let share = AccessChange::Update { user: user("bob"), role: None, until: None };
    ada.mkdir(&path("/ada/now/old"), true).await.unwrap();
    assert_eq!(ada.change_access(&now, &share).await.unwrap().clashes, []);
    ada.rename(&now, &archive).await.unwrap();
    ada.mkdir(&path("/ada/now/new"), true).await.unwrap();
    assert_eq!(ada.change_access(&now, &share).await.unwrap().clashes, [path("/ada/archive")]);
    assert!(is_denied(&bob.list(&now, false).await));
    ada.change_access(&archive, &share).await.unwrap();
    assert_eq!(names(&bob, "/ada/archive").await, ["old"]);
    assert_eq!(names(&bob, "/ada/now").await, ["new"]);
}
