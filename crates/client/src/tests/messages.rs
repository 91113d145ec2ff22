//! Sending directories, receiving files, and the identity of senders.

use coffer_model::object::Role;

use super::peers::texts;
use super::sharing::{People, names, write};
use super::*;
use crate::namespace::acl::groups::GroupChange;
use crate::namespace::acl::sharing::AccessChange;
use crate::peer::messages::{MessageFilter, Outgoing};

#[tokio::test]
async fn directory_delivery_is_atomic() {
    let people = People::new().await;
    let (World { session: ada, cluster, dir, .. }, bob) = (&people.world, people.join("bob").await);
    let (local, content) = (dir.path().join("v1.0"), noise(9000, 1));
    fs::create_dir_all(local.join("sub")).unwrap();
    fs::write(local.join("sub/large"), &content).unwrap();
    fs::write(local.join("small"), "x").unwrap();
    let reject = || Some(tonic::Status::invalid_argument("rejected"));
    *cluster.before_put.lock() = Some(Box::new(reject));
    ada.send_directory(bob.name(), &local, Arc::new(NoProgress)).await.unwrap_err();
    assert!(names(ada, "/ada/.coffer/messages/bob").await.is_empty());
    *cluster.before_put.lock() = None;
    ada.send_directory(bob.name(), &local, Arc::new(NoProgress)).await.unwrap();

    assert_eq!(bob.inbox(&MessageFilter::Files).await.unwrap().unknown[ada.name()], 1);
    let inbox = bob.inbox(&MessageFilter::FilesFrom(ada.name().clone())).await.unwrap();
    assert_eq!(texts(&inbox), ["v1.0: 9001"]);
    let receive = || bob.receive(&inbox.messages[0], dir.path(), Arc::new(NoProgress));
    *cluster.before_get.lock() = Some(Box::new(reject));
    receive().await.unwrap_err();
    *cluster.before_get.lock() = None;
    receive().await.unwrap();
    assert!(fs::read(dir.path().join("v1.0 (2)/sub/large")).unwrap() == content);

    ada.send(bob.name(), Outgoing::Local(&local.join("small")), &NoProgress).await.unwrap();
    assert_eq!(
        texts(&bob.inbox(&MessageFilter::Files).await.unwrap()),
        ["small: 1"],
        "Ada is known now"
    );
}

#[tokio::test]
async fn duplicate_name_is_numbered_before_extension() {
    let people = People::new().await;
    let (World { session: ada, dir, .. }, bob) = (&people.world, people.join("bob").await);
    let (long, shortened) = ("é".repeat(125) + ".pdf", "é".repeat(123) + " (2).pdf");
    for (name, second) in [
        ("a.pdf", "a (2).pdf"),
        ("a.tar.gz", "a (2).tar.gz"),
        (".profile", "_profile (2)"),
        (&long, &shortened),
    ] {
        let stored = format!("/ada/{name}");
        write(ada, &stored, b"x").await.unwrap();
        ada.send(bob.name(), Outgoing::Stored(&path(&stored)), &NoProgress).await.unwrap();
        let inbox = bob.inbox(&MessageFilter::FilesFrom(ada.name().clone())).await.unwrap();
        let receive = || bob.receive(&inbox.messages[0], dir.path(), Arc::new(NoProgress));
        receive().await.unwrap();
        assert_eq!(receive().await.unwrap(), dir.path().join(second));
    }
}

#[tokio::test]
async fn message_requires_sender_signature() {
    let people = People::new().await;
    let (ada, bob, eve) =
        (&people.world.session, people.join("bob").await, people.join("eve").await);
    ada.send(bob.name(), Outgoing::Text("genuine"), &NoProgress).await.unwrap();
    let number = ada.send(bob.name(), Outgoing::Text("overwritten"), &NoProgress).await.unwrap();
    people.give(ada, "/ada/.coffer/messages/bob", "eve", Role::Writer).await;
    for number in [number, number + 1] {
        write(&eve, &format!("/ada/.coffer/messages/bob/{number}"), b"forged").await.unwrap();
    }
    let wanted = MessageFilter::From(ada.name().clone());
    assert!(bob.inbox(&wanted).await.unwrap_err().is_verification_failure());
    let bob = bob.tolerant();
    assert_eq!(texts(&bob.inbox(&wanted).await.unwrap()), ["genuine"]);
    assert_eq!(bob.skipped().len(), 2);
}

#[tokio::test]
async fn messages_arrive_after_a_revocation() {
    let people = People::new().await;
    let (ada, bob, eve) =
        (&people.world.session, people.join("bob").await, people.join("eve").await);
    let team = "team".parse().unwrap();
    ada.create_group(&team, None).await.unwrap();
    for user in [bob.name().clone(), eve.name().clone()] {
        ada.change_group(&team, &GroupChange::Add { user, is_admin: false }).await.unwrap();
    }
    for to in [bob.name(), &team] {
        ada.send(to, Outgoing::Text("before"), &NoProgress).await.unwrap();
    }
    people.take(ada, "/ada/.coffer/messages/bob", "bob").await;
    ada.change_group(&team, &GroupChange::Remove { user: eve.name().clone() }).await.unwrap();
    ada.mkdir(&path("/team/d"), false).await.unwrap();
    write(ada, "/team/d/f", b"x").await.unwrap();
    for to in [bob.name(), &team] {
        ada.send(to, Outgoing::StoredTree(&path("/team/d")), &NoProgress).await.unwrap();
    }
    let wanted = MessageFilter::AllFrom(ada.name().clone());
    let inbox = bob.inbox(&wanted).await.unwrap();
    assert_eq!(texts(&inbox), ["before", "d: 1", "before", "d: 1"]);
    let local =
        bob.receive(&inbox.messages[3], people.world.dir.path(), Arc::new(NoProgress)).await;
    assert_eq!(fs::read(local.unwrap().join("f")).unwrap(), b"x");
    assert_eq!(eve.inbox(&wanted).await.unwrap().messages, []);
}

#[tokio::test]
async fn restricted_content_is_previewed_and_then_delivered() {
    let people = People::new().await;
    let (World { session: ada, dir, .. }, bob) = (&people.world, people.join("bob").await);
    ada.mkdir(&path("/ada/p/hr"), true).await.unwrap();
    for file in ["/ada/p/hr/pay", "/ada/p/memo", "/ada/p/open"] {
        write(ada, file, b"x").await.unwrap();
    }
    for item in ["/ada/p/hr", "/ada/p/memo"] {
        ada.change_access(&path(item), &AccessChange::Restrict(true)).await.unwrap();
    }
    for (item, restricted, received) in [
        ("/ada/p", &["/ada/p/hr", "/ada/p/memo"][..], "p/hr/pay"),
        ("/ada/p/hr", &["/ada/p/hr"], "hr/pay"),
        ("/ada/p/hr/pay", &["/ada/p/hr/pay"], "pay"),
        ("/ada/p/memo", &["/ada/p/memo"], "memo"),
        ("/ada/p/open", &[], "open"),
    ] {
        assert_eq!(Vec::from_iter(ada.restricted_content(&path(item)).await.unwrap()), restricted);
        ada.send(bob.name(), Outgoing::StoredTree(&path(item)), &NoProgress).await.unwrap();
        let inbox = bob.inbox(&MessageFilter::FilesFrom(ada.name().clone())).await.unwrap();
        bob.receive(inbox.messages.last().unwrap(), dir.path(), Arc::new(NoProgress))
            .await
            .unwrap();
        assert_eq!(fs::read(dir.path().join(received)).unwrap(), b"x");
    }
}
