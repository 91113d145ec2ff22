//! Ransomware detection: readable files that are replaced with encrypted ones raise a warning, and ordinary work does
//! not.

use coffer_model::object::Role;

use super::sharing::{People, write};
use super::syncs::MIRROR;
use super::*;
use crate::file::ransomware::looks_encrypted;
use crate::{GroupChange, Moment, RansomwareWarning, RollbackMode};

const FILES: u8 = 24;

fn text(number: u8) -> Vec<u8> {
    // Some are stored inline, and some in chunks.
    format!("Line {number} of the quarterly report.\n")
        .repeat(20 + 10 * usize::from(number))
        .into_bytes()
}

fn random(number: u8) -> Vec<u8> {
    noise(text(number).len(), number)
}

fn photo(number: u8) -> Vec<u8> {
    [b"\xff\xd8\xff\xe0".to_vec(), random(number)].concat()
}

async fn fill(session: &Session, folder: &str, content: fn(u8) -> Vec<u8>) {
    session.mkdir(&path(folder), true).await.unwrap();
    for number in 0..FILES {
        write(session, &format!("{folder}/{number}"), &content(number)).await.unwrap();
    }
}

/// Runs the command that the warning prints, and checks that the folder is as it was.
async fn undo(
    session: &Session,
    warning: &RansomwareWarning,
    folder: &str,
    content: fn(u8) -> Vec<u8>,
) {
    assert_eq!((warning.files, &warning.directories[..]), (FILES.into(), &[folder.to_owned()][..]));
    let moment = Moment::Revision(warning.revision);
    session
        .restore_tree(&path(folder), moment, RollbackMode::Apply, Arc::new(NoProgress))
        .await
        .unwrap();
    assert_eq!(session.list(&path(folder), false).await.unwrap().len(), usize::from(FILES));
    for number in 0..FILES {
        assert!(read(session, &format!("{folder}/{number}")).await.unwrap() == content(number));
    }
}

fn reported(world: &World) -> Vec<(String, u32)> {
    world.cluster.reports.lock().iter().map(|it| (it.rule.clone(), it.files)).collect()
}

#[test]
fn only_untyped_random_data_looks_encrypted() {
    for seed in 0..=255 {
        assert!(looks_encrypted(&noise(128 + 40 * usize::from(seed), seed)), "{seed}");
    }
    let hex = hex::encode(noise(2000, 1)).into_bytes();
    for content in [text(0), photo(1), hex, vec![0; 5000], noise(100, 1), Vec::new()] {
        assert!(!looks_encrypted(&content));
    }
}

#[tokio::test]
async fn guest_overwrites_are_detected_and_undone() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    fill(ada, "/ada/draft", text).await;
    people.give(ada, "/ada/draft", "bob", Role::Writer).await;
    ada.rename(&path("/ada/draft"), &path("/ada/final")).await.unwrap();
    // Guests keep the path that was shared with them.
    fill(&bob, "/ada/draft", random).await;
    assert_eq!(
        reported(&people.world),
        [("encrypted".to_owned(), 20)],
        "it is reported while it happens"
    );
    let mut warning = bob.ransomware_warning().await.unwrap();
    assert_eq!(warning.directories, ["/ada/draft"]);
    warning.directories = vec!["/ada/final".to_owned()];
    assert_eq!(
        reported(&people.world).iter().map(|(_, files)| files).sum::<u32>(),
        u32::from(FILES)
    );
    people.take(ada, "/ada/final", "bob").await;
    undo(ada, &warning, "/ada/final", text).await;
    assert_eq!(ada.ransomware_warning().await, None);
}

#[tokio::test]
async fn sync_of_locked_copies_is_detected() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    let team = "team".parse().unwrap();
    ada.create_group(&team, None).await.unwrap();
    let change = GroupChange::Add { user: "bob".parse().unwrap(), is_admin: false };
    ada.change_group(&team, &change).await.unwrap();
    fill(ada, "/team/photos", photo).await;
    let local = tempfile::tempdir().unwrap();
    for number in 0..FILES {
        fs::write(local.path().join(format!("{number}.locked")), random(number)).unwrap();
    }
    bob.sync_to_remote(local.path(), &path("/team/photos"), &MIRROR, Arc::new(NoProgress))
        .await
        .unwrap();
    undo(&bob, &bob.ransomware_warning().await.unwrap(), "/team/photos", photo).await;
}

#[tokio::test]
async fn replacement_by_rename_is_detected() {
    let world = World::new().await;
    let session = &world.session;
    fill(session, "/ada/docs", text).await;
    for number in 0..FILES {
        write(session, "/ada/docs/tmp", &random(number)).await.unwrap();
        session
            .rename(&path("/ada/docs/tmp"), &path(&format!("/ada/docs/{number}")))
            .await
            .unwrap();
    }
    undo(session, &session.ransomware_warning().await.unwrap(), "/ada/docs", text).await;
}

#[tokio::test]
async fn ordinary_work_with_random_data_is_not_reported() {
    let world = World::new().await;
    fill(&world.session, "/ada/vault", random).await;
    fill(&world.session, "/ada/docs", text).await;
    let session = world.new_session("later").await;
    // Encrypted files are updated, and old documents are deleted elsewhere.
    fill(&session, "/ada/vault", |number| noise(3000, number + 100)).await;
    assert_eq!(session.ransomware_warning().await, None);
    for number in 0..FILES {
        session.remove(&path(&format!("/ada/docs/{number}")), false).await.unwrap();
    }
    // Text is replaced with a compressed format, and one file is saved again and again.
    fill(&session, "/ada/docs", text).await;
    fill(&session, "/ada/docs", photo).await;
    for number in 0..FILES {
        write(&session, "/ada/docs/0", &random(number)).await.unwrap();
    }
    assert_eq!(session.ransomware_warning().await, None);
    assert_eq!(reported(&world), []);
}

#[tokio::test]
async fn corrupt_chunk_reports_are_rate_limited() {
    let world = World::new().await;
    world.put("/ada/file", &noise(3 * MIB, 1)).await;
    *world.cluster.on_get.lock() = Some(Box::new(|response| {
        response.fetched.iter_mut().for_each(|chunk| chunk.data = vec![7; chunk.data.len()].into());
    }));
    for _ in 0..2 {
        assert!(world.get("/ada/file").await.unwrap_err().is_verification_failure());
    }
    let mut reports = reported(&world);
    reports.sort();
    assert_eq!(reports, [("forged".to_owned(), 0), ("wrong_chunk".to_owned(), 0)]);
}
