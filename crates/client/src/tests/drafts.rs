//! Open files: random edits against a model, races with other machines, revocation and failures.

use coffer_model::object::Role;
use tonic::Status;

use super::sharing::{People, is_denied, names, write};
use super::*;
use crate::{AttrChange, Draft, MemoryBudget};

/// Opens a file, or creates a draft of a new one if it does not exist.
pub(super) async fn open(session: &Session, file_path: &RemotePath) -> Result<Draft, ClientError> {
    let (lookup, budget) = (session.lookup(file_path, true).await?, MemoryBudget::default());
    if lookup.info.is_some() {
        return session.open_draft(lookup, &budget);
    }
    session.create_draft(lookup.vacancy().unwrap(), Kind::File, false, &budget)
}

async fn draft_with_write(
    session: &Session,
    file_path: &str,
    offset: usize,
    bytes: &[u8],
) -> Draft {
    let mut draft = open(session, &path(file_path)).await.unwrap();
    draft.write(offset as u64, bytes).await.unwrap();
    draft
}

async fn generations(session: &Session, file_path: &str) -> Vec<u32> {
    let (_, content) = session.content(&path(file_path), None).await.unwrap();
    session.chunks_of(&content, 0).await.unwrap().0.iter().map(|(_, it)| it.generation).collect()
}

#[tokio::test]
async fn random_edits_match_a_vector() {
    let world = World::new().await;
    for seed in 0..24 {
        let random = noise(4000, seed);
        let mut random =
            random.chunks(4).map(|it| u32::from_le_bytes(it.try_into().unwrap()) as usize);
        let mut below = |bound: usize| random.next().unwrap() % bound;
        // Sizes near the inline limit, and for small and large slots.
        let size = [9000, 300_000, 3 * MIB + 5][usize::from(seed) % 3];
        let (name, mut model) = (format!("/ada/{seed}"), noise(size * usize::from(seed % 2), seed));
        world.put(&name, &model).await;
        let mut draft = open(&world.session, &path(&name)).await.unwrap();
        for step in 0..40 {
            let boundary = [1, 4096, 65_536, MIB][below(4)];
            let (offset, count) = (below(size) / boundary * boundary, 1 + below(size / 3));
            match below(10) {
                0..4 => {
                    let offset = if below(3) == 0 { model.len().min(size) } else { offset };
                    model.resize(model.len().max(offset + count), 0);
                    model[offset..offset + count].copy_from_slice(&noise(count, step));
                    draft.write(offset as u64, &model[offset..offset + count]).await.unwrap();
                }
                4..6 => {
                    model.resize(offset, 0);
                    draft.set_length(offset as u64).await.unwrap();
                }
                6..8 => {
                    let expected =
                        &model[offset.min(model.len())..(offset + count).min(model.len())];
                    assert!(
                        draft.read(offset as u64, count).await.unwrap() == expected,
                        "{seed} {step}"
                    );
                }
                last => {
                    draft.commit().await.unwrap();
                    assert!(world.get(&name).await.unwrap() == model, "{seed} {step}");
                    if last == 9 {
                        draft = open(&world.session, &path(&name)).await.unwrap();
                    }
                }
            }
        }
    }
}

#[tokio::test]
async fn new_file_commits_in_one_op() {
    let world = World::new().await;
    let before = world.cluster.calls("submit");
    let mut draft = draft_with_write(&world.session, "/ada/file", 0, &noise(9000, 1)).await;
    let change = AttrChange {
        mode: Some(0o600),
        mtime_ns: Some(7),
        owner: Some((5, 6)),
        ..Default::default()
    };
    draft.change_attributes(change).unwrap();
    for _ in 0..2 {
        draft.commit().await.unwrap();
    }
    assert_eq!(world.cluster.calls("submit") - before, 1);
    let stat = world.session.stat(&path("/ada/file")).await.unwrap();
    assert_eq!((stat.version, stat.mode, stat.mtime_ns), (1, 0o600, 7));

    let options = PutOptions { xattrs: Some(Vec::new()), ..PutOptions::standard() };
    world.try_put("/ada/file", b"uploaded", &options).await.unwrap();
    let info = world.session.lookup(&path("/ada/file"), false).await.unwrap().info.unwrap();
    assert_eq!(info.owner, Some((5, 6)), "an upload keeps the owner");
}

#[tokio::test]
async fn evicted_slots_can_be_read_and_rewritten() {
    let world = World::new().await;
    let mut model = noise(40 * MIB, 1);
    let mut draft = draft_with_write(&world.session, "/ada/large", 0, &model).await;
    assert!(draft.is_new() && world.cluster.chunk_count() > 16, "uploads start before the commit");
    model[5..8].copy_from_slice(b"new");
    draft.write(5, b"new").await.unwrap();
    assert!(draft.read(0, 2 * MIB).await.unwrap() == model[..2 * MIB]);
    draft.commit().await.unwrap();
    assert!(world.get("/ada/large").await.unwrap() == model);
}

#[tokio::test]
async fn small_edits_store_small_chunks() {
    let world = World::new().await;
    let mut draft = draft_with_write(&world.session, "/ada/db", 0, &noise(MIB, 1)).await;
    for round in 0..3 {
        let before = world.cluster.chunk_bytes.load(Ordering::Relaxed);
        draft.write(70_000, &[round]).await.unwrap();
        draft.commit().await.unwrap();
        let stored = world.cluster.chunk_bytes.load(Ordering::Relaxed) - before;
        assert!(round == 0 || stored < 70_000, "{stored}");
    }
}

/// Proves S70 of docs/semantics.md.
#[tokio::test]
async fn last_commit_wins_without_merging() {
    let world = World::new().await;
    let (other_session, original) = (world.new_session("other").await, noise(3 * MIB, 1));
    world.put("/ada/file", &original).await;
    let mut first = draft_with_write(&world.session, "/ada/file", 0, b"first").await;
    let mut second = draft_with_write(&other_session, "/ada/file", 2 * MIB, b"second").await;
    first.commit().await.unwrap();
    second.commit().await.unwrap();
    assert_eq!((first.take_conflict(), second.take_conflict()), (false, true));
    let expected = [&original[..2 * MIB], b"second", &original[2 * MIB + 6..]].concat();
    assert!(world.get("/ada/file").await.unwrap() == expected);
    assert_eq!(
        other_session.read_range(&path("/ada/file"), Some(2), 0, 5).await.unwrap(),
        b"first"
    );

    let mut first = draft_with_write(&world.session, "/ada/new", 0, b"first").await;
    let mut second = draft_with_write(&other_session, "/ada/new", 0, &noise(9000, 2)).await;
    let vacancy = other_session.lookup(&path("/ada/new"), false).await.unwrap().vacancy().unwrap();
    let mut exclusive =
        other_session.create_draft(vacancy, Kind::File, true, &MemoryBudget::default()).unwrap();
    first.commit().await.unwrap();
    second.commit().await.unwrap();
    assert!(matches!(exclusive.commit().await, Err(ClientError::Exists { .. })));
    assert!(world.get("/ada/new").await.unwrap() == noise(9000, 2));
    assert_eq!(other_session.read_range(&path("/ada/new"), Some(1), 0, 5).await.unwrap(), b"first");
    assert_eq!(names(&other_session, "/ada").await, ["file", "new"]);
}

/// Proves S71 of docs/semantics.md.
#[tokio::test]
async fn commit_follows_renames_and_preserves_successor() {
    let world = World::new().await;
    let (session, other_session) = (&world.session, world.new_session("other").await);
    session.mkdir(&path("/ada/old"), false).await.unwrap();
    world.put("/ada/old/log", b"one ").await;
    let mut log = draft_with_write(session, "/ada/old/log", 4, b"two").await;
    let mut new = draft_with_write(session, "/ada/old/new", 0, b"new").await;
    log.commit().await.unwrap();
    other_session.rename(&path("/ada/old"), &path("/ada/dir")).await.unwrap();
    other_session.mkdir(&path("/ada/old"), false).await.unwrap();
    write(&other_session, "/ada/old/log", b"successor").await.unwrap();
    log.write(7, b" three").await.unwrap();
    log.commit().await.unwrap();
    new.commit().await.unwrap();
    assert_eq!(world.get("/ada/dir/log").await.unwrap(), b"one two three");
    assert_eq!(names(&other_session, "/ada/dir").await, ["log", "new"]);

    log.write(0, b"ONE").await.unwrap();
    other_session.rename(&path("/ada/dir/log"), &path("/ada/log")).await.unwrap();
    other_session.rename(&path("/ada/old/log"), &path("/ada/log")).await.unwrap();
    log.commit().await.unwrap();
    assert_eq!(world.get("/ada/log").await.unwrap(), b"successor");
    let copy = log.path().to_string();
    assert!(copy.starts_with("/ada/log.conflict-"), "{copy}");
    assert_eq!(world.get(&copy).await.unwrap(), b"ONE two three");

    new.write(0, b"NEW").await.unwrap();
    other_session.remove(&path("/ada/dir"), true).await.unwrap();
    assert!(matches!(new.commit().await, Err(ClientError::NotFound { .. })));
    assert!(!names(&other_session, "/ada").await.contains(&"dir".to_owned()));
}

#[tokio::test]
async fn commit_encrypts_with_current_keys() {
    let people = People::new().await;
    let (ada, bob, cy) = (&people.world.session, people.join("bob").await, people.join("cy").await);
    ada.mkdir(&path("/ada/team"), false).await.unwrap();
    for guest in ["bob", "cy"] {
        people.give(ada, "/ada/team", guest, Role::Writer).await;
    }
    write(ada, "/ada/team/file", &noise(3 * MIB, 1)).await.unwrap();
    let old = generations(ada, "/ada/team/file").await[0];
    let mut changed = draft_with_write(&bob, "/ada/team/file", MIB + 1, b"secret").await;
    let mut new = draft_with_write(&bob, "/ada/team/new", 0, &noise(3 * MIB, 2)).await;
    let mut revoked = draft_with_write(&cy, "/ada/team/file", 0, b"late").await;
    let mut large = draft_with_write(&bob, "/ada/team/large", 0, &noise(36 * MIB, 3)).await;
    let first_id = new.info().id;
    // A server has seen the keys of the new files, encrypted under the directory's.
    *people.world.cluster.on_submit.lock() = Some(Box::new(|| Some(Status::internal("failed"))));
    assert!(new.commit().await.is_err() && large.commit().await.is_err());
    *people.world.cluster.on_submit.lock() = None;

    people.take(ada, "/ada/team", "cy").await;
    changed.commit().await.unwrap();
    new.commit().await.unwrap();
    assert!(is_denied(&revoked.commit().await));
    assert_eq!(generations(ada, "/ada/team/file").await, [old, old + 1, old]);
    assert_ne!(new.info().id, first_id, "its first key was sent under the exposed one");
    assert!(read(ada, "/ada/team/new").await.unwrap() == noise(3 * MIB, 2));
    large.commit().await.unwrap();
    draft_with_write(ada, "/ada/team/large", 0, b"later").await.commit().await.unwrap();
    assert_eq!(
        generations(ada, "/ada/team/large").await[..2],
        [2, 1],
        "its key is rotated instead"
    );

    let vacancy = ada.lookup(&path("/ada/team/private"), false).await.unwrap().vacancy().unwrap();
    let (_, inner_vacancy) = ada.create_directory(vacancy, 0o755, 0).await.unwrap();
    ada.rename(&path("/ada/team/private"), &path("/ada/private")).await.unwrap();
    let vacancy = inner_vacancy.unwrap().at_any_age(path("/ada/private/secret"));
    let mut secret = ada.create_draft(vacancy, Kind::File, true, &MemoryBudget::default()).unwrap();
    let id = secret.info().id;
    secret.commit().await.unwrap();
    assert_eq!(
        secret.info().id,
        id,
        "nothing is sent under the key of a directory that has left the share"
    );
}

#[tokio::test]
async fn only_writer_stays_pinned_to_its_version() {
    let world = World::new().await;
    let other_session = world.new_session("other").await;
    let mut writer = draft_with_write(&world.session, "/ada/file", 0, b"head").await;
    writer.commit().await.unwrap();
    write(&other_session, "/ada/file", b"something else").await.unwrap();
    writer.revalidate().await.unwrap();
    writer.write(4, b" tail").await.unwrap();
    writer.commit().await.unwrap();
    assert_eq!(world.get("/ada/file").await.unwrap(), b"head tail");

    writer.unpin();
    write(&other_session, "/ada/file", b"newer").await.unwrap();
    writer.change_attributes(AttrChange { mtime_ns: Some(7), ..Default::default() }).unwrap();
    writer.commit().await.unwrap();
    assert_eq!(world.get("/ada/file").await.unwrap(), b"newer");
    assert_eq!(other_session.stat(&path("/ada/file")).await.unwrap().mtime_ns, 7);
}

#[tokio::test]
async fn failed_commit_can_be_retried() {
    let world = World::new().await;
    let mut draft = draft_with_write(&world.session, "/ada/file", 0, &noise(2 * MIB, 1)).await;
    for hook in [&world.cluster.before_put, &world.cluster.on_submit] {
        *hook.lock() = Some(Box::new(|| Some(Status::internal("failed"))));
        assert!(draft.commit().await.is_err() && draft.is_dirty());
        *hook.lock() = None;
    }
    world.cluster.tick(START_MS + 2 * KEEP_MS);
    world.cluster.lose_chunks(|_| true);
    draft.commit().await.unwrap();
    assert!(world.get("/ada/file").await.unwrap() == noise(2 * MIB, 1));
}

#[tokio::test]
async fn continue_as_requires_same_user() {
    let world = World::new().await;
    let dir = StateDir::at(world.dir.path().join("later"));
    let mut draft = draft_with_write(&world.session, "/ada/file", 0, &noise(9000, 1)).await;
    world.session.close().await.unwrap();
    assert!(matches!(draft.commit().await, Err(ClientError::SessionExpired)));
    let bob = world.cluster.register("bob").await;
    assert!(!world.session.continue_as(world.cluster.login_state(&bob, &dir).await));
    assert!(world.session.continue_as(world.cluster.login_state(&world.user, &dir).await));
    draft.commit().await.unwrap();
    assert!(world.get("/ada/file").await.unwrap() == noise(9000, 1));
}

/// Proves S69 of docs/semantics.md.
#[tokio::test]
async fn upload_stores_only_changed_and_lost_chunks() {
    let people = People::new().await;
    let (world, ada) = (&people.world, &people.world.session);
    let mut content = noise(4 * MIB + 9, 1);
    ada.mkdir(&path("/ada/team"), false).await.unwrap();
    world.put("/ada/team/db", &content).await;
    let used = ada.usage().await.unwrap().used_bytes;
    content[MIB] ^= 1;
    content[2 * MIB..3 * MIB].fill(0);
    assert_eq!(world.put("/ada/team/db", &content).await.transfer.slots_sent, 1);
    assert!(ada.usage().await.unwrap().used_bytes - used < 2 * MIB as u64);
    assert!(world.get("/ada/team/db").await.unwrap() == content);

    content.truncate(2 * MIB);
    world.cluster.lose_chunks(|_| true);
    assert_eq!(world.put("/ada/team/db", &content).await.transfer.slots_sent, 2);
    assert!(world.get("/ada/team/db").await.unwrap() == content);

    people.join("bob").await;
    people.give(ada, "/ada/team", "bob", Role::Reader).await;
    people.take(ada, "/ada/team", "bob").await;
    let old = generations(ada, "/ada/team/db").await[0];
    assert_eq!(world.put("/ada/team/db", &content).await.transfer.slots_sent, 2);
    assert!(generations(ada, "/ada/team/db").await.iter().all(|new| *new > old));
}
