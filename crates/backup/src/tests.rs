//! Unit tests of backup files and catalogues. End-to-end backup and restore tests are in `tests/chaos`.

mod cluster;
mod damage;
mod destination;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use coffer_crypto::backup::BackupKey;
use coffer_login::{BackupSecret, new_opaque_setup};
use coffer_model::backup::BackupPoint;
use coffer_model::id::ClusterId;
use coffer_model::time::LogTime;
use coffer_proto::internal::{ListChunksResponse, ListedChunk};
use coffer_service::clock::now_ms;
use coffer_service::files::{PRIVATE_FILE, write_atomically};
use object_store::path::Path;
use tempfile::TempDir;

use crate::catalog::{Catalog, changes_name, pack_name, state_name};
use crate::cluster::merge_chunk_lists;
use crate::file::{Content, WriteContext};
use crate::inventory::Inventory;
use crate::status::Status;
use crate::{Backup, BackupError, Destination, Record, Target, Until, sets};

struct Fixture {
    dir: TempDir,
    author: WriteContext,
    key: BackupKey,
}

fn secret(dir: &TempDir) -> Arc<BackupSecret> {
    let setup = dir.path().join("opaque.setup");
    write_atomically(&setup, &new_opaque_setup(), PRIVATE_FILE).unwrap();
    Arc::new(BackupSecret::read(&setup).unwrap())
}

/// A point whose revision, feed position and time in seconds all equal `index`.
fn point(index: u64) -> BackupPoint {
    let time = LogTime::from_unix_ms(index * 1000);
    BackupPoint {
        leader: (1, 1),
        index,
        revision: index,
        root: [0; 32],
        time,
        feed: index,
        core_version: 10,
    }
}

impl Fixture {
    fn new() -> Self {
        let (dir, key) = (tempfile::tempdir().unwrap(), BackupKey::generate());
        let destination = Destination::open(dir.path().to_str().unwrap(), true).unwrap();
        let recipients = vec![BackupKey::generate().recipient(), key.recipient()];
        let author = WriteContext {
            destination,
            cluster: ClusterId::from_bytes([1; 32]),
            secret: secret(&dir),
            recipients,
        };
        Self { dir, author, key }
    }

    async fn write(&self, name: Path, content: Content, index: u64) -> std::path::PathBuf {
        let written = self.author.write(&name, (content, point(index)), async |writer| {
            writer.record(b"a secret record").await?;
            writer.record(b"another one").await
        });
        written.await.unwrap();
        self.dir.path().join(name.as_ref())
    }

    async fn open(&self) -> Backup {
        Backup::open(self.author.destination.clone(), Some(Arc::clone(&self.author.secret)))
            .await
            .unwrap()
    }

    /// Restores, and returns the Raft index at the end of each file read.
    async fn restore(&self, until: Until) -> Result<Vec<u64>, BackupError> {
        let (mut backup, mut reached) = (self.open().await, Vec::new());
        let mut records = backup.select(&self.key, Target { until, set: None }).await?;
        while let Some(record) = records.next().await? {
            if let Record::Verified(point) = record {
                reached.push(point.index);
            }
        }
        Ok(reached)
    }

    async fn catalog(&self) -> Catalog {
        Catalog::new(self.author.destination.list().await.unwrap(), Status::default())
    }

    async fn expire(&self, keep: Duration, with_chunks: bool) -> Result<bool, BackupError> {
        let inventory = Inventory::new(self.author.clone());
        inventory.claim().await?;
        sets::expire(&inventory, &self.catalog().await, keep, with_chunks).await
    }
}

#[tokio::test]
async fn truncated_or_altered_file_is_rejected() {
    let fixture = Fixture::new();
    let file = fixture.write(state_name(1, 5), Content::State, 5).await;
    let intact = fs::read(&file).unwrap();
    assert!(!intact.windows(6).any(|it| it == b"secret"));
    assert_eq!(fixture.restore(Until::End).await.unwrap(), [5]);
    for at in 0..intact.len() {
        let mut altered = intact.clone();
        altered[at] ^= 0x10;
        for (how, bytes) in [("cut", &intact[..at]), ("altered", &altered)] {
            fs::write(&file, bytes).unwrap();
            assert!(fixture.restore(Until::End).await.is_err(), "{how} at {at}");
            assert_eq!(
                fixture.open().await.verify(None).await.unwrap().problems.len(),
                1,
                "{how} at {at}"
            );
        }
    }
    fs::write(&file, [&intact[..], b"x"].concat()).unwrap();
    assert!(fixture.restore(Until::End).await.is_err());
}

#[tokio::test]
async fn wrong_key_forgery_and_rename_are_rejected() {
    let fixture = Fixture::new();
    let file = fixture.write(state_name(1, 5), Content::State, 5).await;
    let (mut backup, other) = (fixture.open().await, BackupKey::generate());
    let error = backup.select(&other, Target { until: Until::End, set: None }).await.err().unwrap();
    assert!(error.to_string().contains(&fixture.key.recipient().to_string()), "{error}");

    // The forger knows the public key and the cluster's ID.
    let forger = WriteContext { secret: secret(&fixture.dir), ..fixture.author.clone() };
    forger.write(&state_name(2, 9), (Content::State, point(9)), async |_| Ok(())).await.unwrap();
    // The error also names the earlier set, which is usable.
    let cause = async || match fixture.restore(Until::End).await {
        Err(BackupError::Incomplete { set: 1, why, .. }) => *why,
        other => panic!("{other:?}"),
    };
    assert!(matches!(cause().await, BackupError::Foreign(_)));

    fs::copy(file, fixture.dir.path().join(state_name(2, 9).as_ref())).unwrap();
    assert!(matches!(cause().await, BackupError::Damaged { .. }));
}

#[tokio::test]
async fn restore_stops_at_target_or_gap() {
    let fixture = Fixture::new();
    fixture.write(state_name(10_000, 10), Content::State, 10).await;
    let mut files = Vec::new();
    // The second and third files overlap, as when two backup processes run at once.
    for (after, last) in [(10, 20), (20, 25), (20, 30), (30, 40), (40, 50)] {
        files.push(fixture.write(changes_name(10_000, after, last), Content::Changes, last).await);
    }
    let at = |seconds: u64| Until::Time(LogTime::from_unix_ms(seconds * 1000 + 999));
    assert_eq!(fixture.restore(Until::End).await.unwrap(), [10, 20, 30, 40, 50]);
    assert_eq!(fixture.restore(at(20)).await.unwrap(), [10, 20]);
    assert!(matches!(fixture.restore(at(9)).await, Err(BackupError::NotFound(_))));
    assert!(matches!(fixture.restore(Until::Chunks).await, Err(BackupError::NotFound(_))));
    for range in [(0, 15), (15, 35)] {
        fixture.write(pack_name(10_000, range, 1, 0), Content::Chunks, 50).await;
    }
    assert_eq!(fixture.restore(Until::Chunks).await.unwrap(), [10, 20, 30]);
    // A gap in the packs costs its own chunks, and no later change.
    fixture.write(pack_name(10_000, (45, 50), 1, 0), Content::Chunks, 50).await;
    assert_eq!(fixture.restore(Until::Chunks).await.unwrap(), [10, 20, 30, 40, 50]);

    fs::remove_file(&files[3]).unwrap();
    let error = fixture.restore(Until::End).await.unwrap_err();
    assert!(
        matches!(error, BackupError::Incomplete { usable_until, .. } if usable_until == point(30).time),
        "{error}"
    );
    assert_eq!(fixture.restore(at(30)).await.unwrap(), [10, 20, 30]);
    assert_eq!(
        fixture.open().await.verify(Some(&fixture.key)).await.unwrap().problems.len(),
        2,
        "the changes and the packs have a gap"
    );
}

#[tokio::test]
async fn set_expires_only_after_intact_successor() {
    let (fixture, keep, hour) = (Fixture::new(), Duration::from_secs(7200), 3_600_000);
    let [first, second, third] = [5, 3, 1].map(|hours| now_ms() - hours * hour);
    fixture.write(state_name(first, 1), Content::State, 1).await;
    fixture.write(changes_name(first, 1, 2), Content::Changes, 2).await;
    fixture.write(state_name(third, 9), Content::State, 9).await;
    let foreign = fixture.dir.path().join(format!("metadata/{first}/notes.txt"));
    fs::write(&foreign, "mine").unwrap();
    let remaining = async || fixture.catalog().await.sets.into_keys().collect::<Vec<_>>();
    fixture.expire(keep, false).await.unwrap();
    assert_eq!(remaining().await, [first, third]);

    let state = fixture.write(state_name(second, 5), Content::State, 5).await;
    let intact = fs::read(&state).unwrap();
    fs::write(&state, &intact[..intact.len() - 1]).unwrap();
    fixture.expire(keep, false).await.unwrap_err();
    assert_eq!(remaining().await, [first, second, third]);

    fs::write(&state, intact).unwrap();
    fixture.write(pack_name(first, (0, 2), first, 0), Content::Chunks, 2).await;
    fixture.expire(keep, true).await.unwrap();
    assert_eq!(remaining().await, [first, second, third], "only the first has its chunks");
    fixture.expire(keep, false).await.unwrap();
    assert_eq!(remaining().await, [second, third]);
    assert!(foreign.exists());
}

#[tokio::test]
async fn pack_expires_only_after_complete_replacement() {
    let fixture = Fixture::new();
    fixture.write(state_name(100, 1), Content::State, 1).await;
    let packs = [
        (10, (0, 9), 10, 0), // (series, range, write time, missing); predates a cluster restore
        (50, (0, 4), 50, 0),
        (50, (4, 8), 51, 0),
        (50, (0, 8), 90, 0), // replaces the previous two; written before the set began
        (50, (8, 12), 52, 0),
        (50, (8, 12), 110, 0), // written after the set began, so may lack purged chunks
        (50, (12, 16), 53, 2),
        (50, (12, 16), 91, 1), // not a replacement: a chunk is missing
    ];
    for (series, range, written, missing) in packs {
        fixture.write(pack_name(series, range, written, missing), Content::Chunks, 16).await;
    }
    let expired = async |feed| {
        let mut written: Vec<u64> =
            fixture.catalog().await.expired_packs(feed).iter().map(|it| it.written_ms).collect();
        written.sort_unstable();
        written
    };
    assert_eq!(expired(16).await, [50, 51]);
    fixture.write(pack_name(50, (12, 16), 92, 0), Content::Chunks, 16).await;
    assert_eq!(expired(17).await, [50, 51, 53, 91]);
    assert_eq!(expired(16).await, [10, 50, 51, 53, 91]);
}

#[test]
fn merged_list_includes_chunks_one_member_omits() {
    let chunk = |&(position, id): &(u64, u8)| ListedChunk {
        position,
        chunk_id: vec![id; 32].into(),
        ..Default::default()
    };
    let list = |chunks: &[(u64, u8)], next| ListChunksResponse {
        chunks: chunks.iter().map(chunk).collect(),
        next,
        ..Default::default()
    };
    let honest = list(&[(1, 1), (2, 2)], 2);
    assert_eq!(merge_chunk_lists(list(&[(2, 2), (7, 7)], 9), honest.clone()).unwrap(), honest);
    merge_chunk_lists(list(&[(2, 3)], 2), honest).unwrap_err();
}
