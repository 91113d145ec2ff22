//! Tests of the client against the real state machine: normal operation, failures and malicious servers. Every forged
//! response must produce a typed error and no plaintext.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use coffer_crypto::random::write_id;
use coffer_model::chunk::ChunkClass;
use coffer_model::descriptor::Descriptor;
use coffer_model::name::RemotePath;
use coffer_model::object::Kind;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::file::input::Source;
use crate::file::upload::{Committed, NewContent, Target};
use crate::local::state_dir::StateDir;
use crate::metadata::inode::{Located, attrs_and_head};
use crate::session::Session;
use crate::testing::{FakeCluster, KEEP_MS, START_MS, TestUser};
use crate::types::error::ClientError;
use crate::types::options::{GetOptions, PutOptions, WriteOptions};
use crate::types::progress::{NoProgress, Report, TransferCounters};

mod appends;
mod attacks;
mod combined;
mod drafts;
mod everyday;
mod fields;
mod groups;
mod growth;
mod history;
mod messages;
mod peers;
mod placement;
mod publishing;
mod questions;
mod ransomware;
mod renewals;
mod retention;
mod revocations;
mod searches;
mod share_moves;
mod sharing;
mod signed;
mod syncs;
mod trees;
mod uploads;
mod verifies;

/// A cluster with one logged-in user.
pub(crate) struct World {
    cluster: Arc<FakeCluster>,
    user: TestUser,
    session: Session,
    dir: TempDir,
}

impl World {
    async fn new() -> Self {
        Self::on(FakeCluster::start()).await
    }

    async fn signing() -> Self {
        Self::on(FakeCluster::start_signing()).await
    }

    async fn on(cluster: Arc<FakeCluster>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let user = cluster.register("ada").await;
        let session = cluster.login(&user, &StateDir::at(dir.path().join("state"))).await;
        Self { cluster, user, session, dir }
    }

    /// Opens another session of the same user, with the state directory `state_name`. The first session uses `"state"`.
    async fn new_session(&self, state_name: &str) -> Session {
        self.cluster.login(&self.user, &StateDir::at(self.dir.path().join(state_name))).await
    }

    async fn put(&self, to: &str, content: &[u8]) -> Report {
        self.try_put(to, content, &PutOptions::standard()).await.unwrap()
    }

    async fn try_put(
        &self,
        to: &str,
        content: &[u8],
        options: &PutOptions,
    ) -> Result<Report, ClientError> {
        put(&self.session, to, content, options).await
    }

    async fn get(&self, from: &str) -> Result<Vec<u8>, ClientError> {
        read(&self.session, from).await
    }
}

async fn put(
    session: &Session,
    to: &str,
    content: &[u8],
    options: &PutOptions,
) -> Result<Report, ClientError> {
    let reader = Box::new(std::io::Cursor::new(content.to_vec()));
    session.put(reader, Path::new("test"), &path(to), options, &NoProgress).await
}

async fn read(session: &Session, from: &str) -> Result<Vec<u8>, ClientError> {
    session.read_range(&path(from), None, 0, u64::MAX).await
}

fn path(text: &str) -> RemotePath {
    text.parse().unwrap()
}

/// Deterministic pseudo-random bytes.
fn noise(length: usize, seed: u8) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new_keyed(&[seed; 32]).finalize_xof().fill(&mut bytes);
    bytes
}

const MIB: usize = 1 << 20;

#[tokio::test]
async fn files_of_all_lengths_round_trip() {
    let world = World::new().await;
    for (seed, length) in (1..).zip([0, 1, 4096, 4097, 65_536, MIB - 1, MIB, MIB + 1, 3 * MIB + 17])
    {
        let content = noise(length, seed);
        let report = world.put("/ada/file", &content).await;
        assert_eq!(report.length, length as u64);
        assert!(world.get("/ada/file").await.unwrap() == content, "{length}");
        let stat = world.session.stat(&path("/ada/file")).await.unwrap();
        assert_eq!((stat.length, stat.version), (length as u64, report.version));
        // Small content is stored inline, without a chunk.
        assert_eq!(
            report.transfer.slots_sent,
            if length > 4096 { length.div_ceil(MIB) as u64 } else { 0 }
        );
    }
}

#[tokio::test]
async fn holes_and_small_slots_round_trip() {
    let world = World::new().await;
    let mut content = vec![0; 5 * MIB];
    content[2 * MIB + 5] = 1;
    let report = world.put("/ada/sparse", &content).await;
    assert_eq!((report.transfer.slots_sent, report.transfer.holes), (1, 4));
    assert!(world.get("/ada/sparse").await.unwrap() == content);

    let options = PutOptions { class: Some(ChunkClass::Small), ..PutOptions::standard() };
    let report = world.try_put("/ada/small", &noise(200_000, 2), &options).await.unwrap();
    assert_eq!(report.transfer.slots_sent, 4);
    assert!(world.get("/ada/small").await.unwrap() == noise(200_000, 2));
    let all_zero = vec![0; 2 * MIB];
    world.put("/ada/zeros", &all_zero).await;
    assert!(world.get("/ada/zeros").await.unwrap() == all_zero);
}

#[tokio::test]
async fn padding_hides_lengths_within_a_bucket() {
    let world = World::new().await;
    let mut sent = Vec::new();
    for length in [10_001, 10_100] {
        let before = world.cluster.chunk_bytes.load(Ordering::Relaxed);
        world.put("/ada/padded", &noise(length, 1)).await;
        sent.push(world.cluster.chunk_bytes.load(Ordering::Relaxed) - before);
    }
    assert_eq!(sent[0], sent[1]);
}

/// Proves S14, S15 of docs/semantics.md.
#[tokio::test]
async fn mkdir_list_rename_remove_undelete() {
    let world = World::new().await;
    let session = &world.session;
    session.mkdir(&path("/ada/a/b/c"), true).await.unwrap();
    session.mkdir(&path("/ada/a/b/c"), true).await.unwrap();
    let exists = session.mkdir(&path("/ada/a"), false).await;
    assert!(matches!(exists, Err(ClientError::Exists { .. })));
    let missing = session.mkdir(&path("/ada/x/y"), false).await;
    assert!(matches!(missing, Err(ClientError::NotFound { .. })));

    world.put("/ada/a/b/one", b"one").await;
    world.put("/ada/a/b/two", b"two").await;
    let list = |deleted| async move {
        let entries = session.list(&path("/ada/a/b"), deleted).await.unwrap();
        entries.into_iter().map(|entry| entry.name.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(list(false).await, ["c", "one", "two"]);
    let top = session.list(&path("/"), false).await.unwrap();
    assert_eq!((top.len(), top[0].name.as_str()), (1, "ada"));

    session.rename(&path("/ada/a/b/one"), &path("/ada/a/moved")).await.unwrap();
    assert!(world.get("/ada/a/moved").await.unwrap() == b"one");
    assert!(matches!(world.get("/ada/a/b/one").await, Err(ClientError::NotFound { .. })));
    session.rename(&path("/ada/a/moved"), &path("/ada/a/b/two")).await.unwrap();
    assert!(world.get("/ada/a/b/two").await.unwrap() == b"one");
    // Rename a non-empty directory that is cached under its old name.
    session.rename(&path("/ada/a/b"), &path("/ada/z")).await.unwrap();
    assert!(world.get("/ada/z/two").await.unwrap() == b"one");
    assert!(matches!(world.get("/ada/a/b/two").await, Err(ClientError::NotFound { .. })));
    session.mkdir(&path("/ada/a/b"), false).await.unwrap();
    assert!(matches!(world.get("/ada/a/b/two").await, Err(ClientError::NotFound { .. })));

    for (from, to, expected) in [
        ("/ada/z", "/ada/z/inside", "into itself"),
        ("/ada/z", "/bob/z", "another home"),
        ("/ada/z/two", "/ada/a", "is a directory"),
        ("/ada/a", "/ada/z", "not empty"),
        ("/ada/a", "/ada/z/two", "not a directory"),
    ] {
        let error = session.rename(&path(from), &path(to)).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }

    let rejected = session.remove(&path("/ada/z"), false).await;
    assert!(matches!(rejected, Err(ClientError::IsADirectory { .. })));
    let rejected = session.rmdir(&path("/ada/z")).await;
    assert!(matches!(rejected, Err(ClientError::NotEmpty { .. })));
    let rejected = session.rmdir(&path("/ada/z/two")).await;
    assert!(matches!(rejected, Err(ClientError::NotADirectory { .. })));
    session.remove(&path("/ada/z"), true).await.unwrap();
    assert!(matches!(world.get("/ada/z/two").await, Err(ClientError::NotFound { .. })));
    let with_deleted = session.list(&path("/ada"), true).await.unwrap();
    assert!(with_deleted.iter().any(|entry| entry.deleted && entry.name.as_str() == "z"));
    session.undelete(&path("/ada/z")).await.unwrap();
    assert!(world.get("/ada/z/two").await.unwrap() == b"one");
    session.remove(&path("/ada/z/two"), false).await.unwrap();
    world.put("/ada/z/two", b"again").await;
    // The version is 3 because two earlier files had this name.
    assert_eq!(session.stat(&path("/ada/z/two")).await.unwrap().version, 3);

    let other_home = session.list(&path("/bob"), false).await;
    assert!(matches!(other_home, Err(ClientError::Denied { .. })));
}

#[tokio::test]
async fn cached_path_takes_one_query() {
    let world = World::new().await;
    world.session.mkdir(&path("/ada/a/b/c/d"), true).await.unwrap();
    world.put("/ada/a/b/c/d/file", b"content").await;
    world.get("/ada/a/b/c/d/file").await.unwrap();
    let before = world.cluster.calls("read");
    world.get("/ada/a/b/c/d/file").await.unwrap();
    assert_eq!(world.cluster.calls("read") - before, 1);

    // Another session replaces a directory on the path, which invalidates the cached keys.
    let other_session = world.new_session("other").await;
    other_session.rename(&path("/ada/a/b"), &path("/ada/a/old")).await.unwrap();
    other_session.mkdir(&path("/ada/a/b/c/d"), true).await.unwrap();
    put(&other_session, "/ada/a/b/c/d/file", b"new", &PutOptions::standard()).await.unwrap();
    assert!(world.get("/ada/a/b/c/d/file").await.unwrap() == b"new");
    assert!(world.get("/ada/a/old/c/d/file").await.unwrap() == b"content");
}

/// Proves S9 of docs/semantics.md.
#[tokio::test]
async fn listing_restarts_when_snapshot_expires() {
    let world = World::new().await;
    for number in 0..23 {
        world.put(&format!("/ada/{number:02}"), b"x").await;
    }
    *world.cluster.page_max.lock() = 5;
    world.cluster.snapshots_lost.store(3, Ordering::Relaxed);
    let names: Vec<String> = world
        .session
        .list(&path("/ada"), false)
        .await
        .unwrap()
        .into_iter()
        .map(|entry| entry.name.to_string())
        .collect();
    assert_eq!(names, (0..23).map(|number| format!("{number:02}")).collect::<Vec<_>>());
    world.cluster.snapshots_lost.store(100, Ordering::Relaxed);
    let stopped = world.session.list(&path("/ada"), false).await;
    assert!(matches!(stopped, Err(ClientError::Unavailable { .. })));
}

/// Counts the full entries that the cluster returns in listings from now on.
fn count_entries(world: &World) -> Arc<AtomicU64> {
    let entry_count = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&entry_count);
    *world.cluster.on_list.lock() = Some(Box::new(move |answer| {
        counted.fetch_add(answer.entries.len() as u64, Ordering::Relaxed);
    }));
    entry_count
}

#[tokio::test]
async fn cached_listing_fetches_only_changes() {
    let world = World::new().await;
    for number in 0..90 {
        world.put(&format!("/ada/{number:02}"), b"x").await;
    }
    *world.cluster.page_max.lock() = 40;
    let (home, entry_count) = (path("/ada"), count_entries(&world));
    let first = world.session.list(&home, false).await.unwrap();
    assert_eq!(entry_count.swap(0, Ordering::Relaxed), 90);
    assert_eq!(world.session.list(&home, false).await.unwrap(), first);
    assert_eq!(entry_count.load(Ordering::Relaxed), 0, "nothing has changed");

    // Another session makes a few changes.
    let other_session = world.new_session("other").await;
    put(&other_session, "/ada/07", b"longer", &PutOptions::standard()).await.unwrap();
    put(&other_session, "/ada/new", b"new", &PutOptions::standard()).await.unwrap();
    other_session.set_mode(&path("/ada/08"), 0o600).await.unwrap();
    other_session.rename(&path("/ada/20"), &path("/ada/moved")).await.unwrap();
    other_session.remove(&path("/ada/30"), false).await.unwrap();
    let relisted = world.session.list(&home, false).await.unwrap();
    assert_eq!(
        entry_count.swap(0, Ordering::Relaxed),
        0,
        "changed entries are fetched individually"
    );
    assert_eq!(relisted, other_session.list(&home, false).await.unwrap());
    assert_ne!(relisted, first);
    // A listing with deleted entries is cached separately.
    let with_removed = world.session.list(&home, true).await.unwrap();
    assert_eq!(with_removed, other_session.list(&home, true).await.unwrap());
    assert_eq!(with_removed.len(), relisted.len() + 1);

    // Too many changes for an incremental refresh.
    for number in 0..90 {
        put(&other_session, &format!("/ada/many-{number}"), b"x", &PutOptions::standard())
            .await
            .unwrap();
    }
    entry_count.store(0, Ordering::Relaxed);
    let relisted = world.session.list(&home, false).await.unwrap();
    assert_eq!(entry_count.load(Ordering::Relaxed), 180);
    assert_eq!(relisted, other_session.list(&home, false).await.unwrap());
}

/// Proves S5, S17 of docs/semantics.md.
#[tokio::test]
async fn versions_are_kept_listed_and_restored() {
    let world = World::new().await;
    let contents = [noise(10, 1), noise(2 * MIB, 2), noise(5000, 3)];
    for content in &contents {
        world.put("/ada/file", content).await;
    }
    let session = &world.session;
    *world.cluster.page_max.lock() = 2;
    let versions = session.versions(&path("/ada/file")).await.unwrap();
    assert_eq!(versions.iter().map(|it| it.version).collect::<Vec<_>>(), [3, 2, 1]);
    for (number, content) in (1u64..).zip(&contents) {
        let found = session.read_range(&path("/ada/file"), Some(number), 0, u64::MAX).await;
        assert!(found.unwrap() == *content);
    }
    let missing_version = session.read_range(&path("/ada/file"), Some(9), 0, 1).await;
    assert!(matches!(missing_version, Err(ClientError::NotFound { .. })));
    for (version, new_version) in [(2, 4), (1, 5), (3, 6)] {
        let report = session.restore_version(&path("/ada/file"), version).await.unwrap();
        assert_eq!(report.version, new_version);
        let content = &contents[usize::try_from(version).unwrap() - 1];
        assert!(world.get("/ada/file").await.unwrap() == *content);
    }
    let versions = session.versions(&path("/ada/file")).await.unwrap();
    assert_eq!(versions[0].restored, Some(3));
}

#[tokio::test]
async fn overwrite_append_and_truncate_match_model() {
    let world = World::new().await;
    let (session, file) = (&world.session, path("/ada/file"));
    let options = PutOptions { class: Some(ChunkClass::Small), ..PutOptions::standard() };
    let mut model = noise(300_000, 1);
    world.try_put("/ada/file", &model, &options).await.unwrap();
    let write_options = WriteOptions::standard();
    let check = |model: Vec<u8>| {
        let session = session.clone();
        async move { assert!(read(&session, "/ada/file").await.unwrap() == model) }
    };

    let report = session.overwrite_range(&file, 70_000, b"changed", &write_options).await.unwrap();
    model[70_000..70_007].copy_from_slice(b"changed");
    assert_eq!(report.transfer.slots_sent, 1);
    check(model.clone()).await;

    // Writing past the end leaves holes that read as zeros.
    session.overwrite_range(&file, 1_000_000, b"far", &write_options).await.unwrap();
    model.resize(1_000_000, 0);
    model.extend_from_slice(b"far");
    check(model.clone()).await;

    session.append(&file, &noise(100_000, 2), &write_options).await.unwrap();
    model.extend_from_slice(&noise(100_000, 2));
    check(model.clone()).await;

    for length in [900_000u64, 131_072, 131_073, 140_000, 5_000, 4_096, 100, 100_000, 0, 10] {
        session.truncate(&file, length, &write_options).await.unwrap();
        model.resize(usize::try_from(length).unwrap(), 0);
        check(model.clone()).await;
    }
    session.append(&file, b"tail", &write_options).await.unwrap();
    model.extend_from_slice(b"tail");
    check(model.clone()).await;

    // Appending after a full slot changes no existing slot, but does change the manifest pages above them.
    session.truncate(&file, 2 << 16, &write_options).await.unwrap();
    session.append(&file, &noise(1 << 16, 3), &write_options).await.unwrap();
    model.resize(2 << 16, 0);
    model.extend_from_slice(&noise(1 << 16, 3));
    check(model.clone()).await;

    let current = session.stat(&file).await.unwrap().version;
    let stale = WriteOptions { if_version: Some(current - 1), mtime_ns: None };
    let rejected = session.append(&file, b"x", &stale).await;
    assert!(matches!(rejected, Err(ClientError::Conflict { .. })));
}

#[tokio::test]
async fn attributes_change_and_links_keep_their_target() {
    let world = World::new().await;
    let session = &world.session;
    world.put("/ada/file", &noise(MIB + 1, 1)).await;
    session.mkdir(&path("/ada/dir"), false).await.unwrap();
    session.symlink(&path("/ada/link"), b"../elsewhere").await.unwrap();
    for name in ["/ada/file", "/ada/dir", "/ada"] {
        session.set_mode(&path(name), 0o100_640).await.unwrap();
        session.set_mtime(&path(name), -5).await.unwrap();
        let stat = session.stat(&path(name)).await.unwrap();
        assert_eq!((stat.mode, stat.mtime_ns), (0o640, -5), "{name}");
    }
    assert!(world.get("/ada/file").await.unwrap() == noise(MIB + 1, 1));
    let link = session.stat(&path("/ada/link")).await.unwrap();
    assert_eq!((link.kind, link.target.as_deref()), (Kind::Symlink, Some(&b"../elsewhere"[..])));
    let rejected = world.try_put("/ada/link", b"x", &PutOptions::standard()).await;
    assert!(matches!(rejected, Err(ClientError::NotAFile { .. })));
    let rejected = session.symlink(&path("/ada/file"), b"x").await;
    assert!(matches!(rejected, Err(ClientError::Exists { .. })));

    session.copy(&path("/ada/file"), &path("/ada/dir/copy"), false, &NoProgress).await.unwrap();
    session.copy(&path("/ada/link"), &path("/ada/dir/link"), false, &NoProgress).await.unwrap();
    session.copy(&path("/ada/dir"), &path("/ada/twin"), true, &NoProgress).await.unwrap();
    assert!(world.get("/ada/twin/copy").await.unwrap() == noise(MIB + 1, 1));
    let link = session.stat(&path("/ada/twin/link")).await.unwrap();
    assert_eq!(link.target.as_deref(), Some(&b"../elsewhere"[..]));
}

/// Puts to a location that was resolved before a concurrent write.
async fn put_with_stale_lookup(
    session: &Session,
    to: &str,
    found: Located,
    source: Source,
    if_version: Option<u64>,
) -> Result<Committed, ClientError> {
    let tally = TransferCounters::default();
    let content = NewContent {
        seed: None,
        kind: Kind::File,
        source,
        mode: None,
        xattrs: None,
        mtime_ns: 0,
        mtime_given: true,
        class: None,
        if_version,
        if_etag: None,
        idempotency_key: None,
        write: write_id(),
        resumed: false,
        tally: &tally,
        progress: &NoProgress,
    };
    let target = Target { parent: found.parent, name: &found.name, found: found.found, path: to };
    session.put_content(target, content).await
}

/// A reader that blocks at offset `after` until it is signalled.
struct StallingReader {
    content: std::io::Cursor<Vec<u8>>,
    after: u64,
    resume: std::sync::mpsc::Receiver<()>,
}

impl std::io::Read for StallingReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        if self.content.position() == self.after {
            // If the sender is gone, the test has already failed.
            let _ = self.resume.recv();
            self.after = u64::MAX;
        }
        let remaining = self.after.saturating_sub(self.content.position());
        let read_limit = usize::try_from(remaining).unwrap_or(usize::MAX).min(buffer.len());
        self.content.read(&mut buffer[..read_limit])
    }
}

#[tokio::test]
async fn page_tokens_are_bound_to_their_listing() {
    let world = World::new().await;
    for number in 0..5 {
        world.put(&format!("/ada/file-{number}"), b"x").await;
        world.put("/ada/versions", &[number]).await;
    }
    world.session.mkdir(&path("/ada/other"), false).await.unwrap();
    let (home, mut names, mut token) = (path("/ada"), Vec::new(), None);
    loop {
        let page = world.session.list_page(&home, false, 3, token.as_deref()).await.unwrap();
        assert!(page.items.len() <= 3);
        names.extend(page.items.into_iter().map(|item| item.name.to_string()));
        let Some(next) = page.next else { break };
        let other_listing =
            world.session.list_page(&path("/ada/other"), false, 3, Some(&next)).await;
        assert!(matches!(other_listing, Err(ClientError::WrongPageToken)), "{other_listing:?}");
        let deleted = world.session.list_page(&home, true, 3, Some(&next)).await;
        assert!(matches!(deleted, Err(ClientError::WrongPageToken)), "{deleted:?}");
        token = Some(next);
    }
    names.sort();
    assert_eq!(names, ["file-0", "file-1", "file-2", "file-3", "file-4", "other", "versions"]);

    let file = path("/ada/versions");
    let first = world.session.versions_page(&file, 2, None).await.unwrap();
    let token = first.next.unwrap();
    let second = world.session.versions_page(&file, 2, Some(&token)).await.unwrap();
    let numbers =
        |items: &[crate::VersionInfo]| items.iter().map(|it| it.version).collect::<Vec<_>>();
    assert_eq!((numbers(&first.items), numbers(&second.items)), (vec![5, 4], vec![3, 2]));
    for wrong in [
        world.session.versions_page(&path("/ada/file-1"), 2, Some(&token)).await,
        world.session.versions_page(&file, 2, Some("rubbish")).await,
    ] {
        assert!(matches!(wrong, Err(ClientError::WrongPageToken)), "{wrong:?}");
    }
    let listing = world.session.list_page(&home, false, 3, Some(&token)).await;
    assert!(matches!(listing, Err(ClientError::WrongPageToken)), "{listing:?}");
}

/// If a concurrent call has already fetched a newer descriptor, a call that used the old one must see it. Otherwise it
/// would reject a new node's receipts as forged.
#[tokio::test]
async fn descriptor_fetched_concurrently_is_seen() {
    let world = World::new().await;
    let connection = world.session.connection();
    let known = connection.descriptors().get();
    assert!(!connection.descriptors().knows_later(known.number).await.unwrap());
    connection
        .descriptors()
        .learn(Descriptor { number: known.number + 1, ..Descriptor::clone(&known) }, Vec::new());
    assert!(connection.descriptors().knows_later(known.number).await.unwrap());
}
