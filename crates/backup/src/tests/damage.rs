//! Runs, verification and restores of a destination that loses files or has a second writer.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use coffer_crypto::backup::BackupKey;
use coffer_model::encoding::decode;
use coffer_model::time::LogTime;
use coffer_service::clock::now_ms;
use coffer_service::observe::metrics::Metrics;
use tokio::time::{Instant, sleep};

use super::cluster::{Feed, MemoryCluster};
use super::{Fixture, secret};
use crate::catalog::{changes_name, state_name};
use crate::file::{Content, WriteContext};
use crate::inventory::Inventory;
use crate::job::{Gauges, Run};
use crate::status::{LEASE_MS, Lease, STATUS, Status};
use crate::upload::restore_to;
use crate::{
    BackupError, BackupStats, Depth, Loss, Options, ROLE, Record, RestorePlan, Target, Until,
};

const LATEST: Target = Target { until: Until::End, set: None };
const WITH_CHUNKS: Target = Target { until: Until::Chunks, set: None };

#[derive(Clone, Copy, Debug)]
enum Damage {
    Deleted,
    Emptied,
    Halved,
    /// One bit of a record, which leaves the size and both ends intact.
    Altered,
}

impl Damage {
    const ALL: [Self; 4] = [Self::Deleted, Self::Emptied, Self::Halved, Self::Altered];

    fn apply(self, file: &Path) {
        let mut bytes = fs::read(file).unwrap();
        let length = bytes.len();
        match self {
            Self::Deleted => return fs::remove_file(file).unwrap(),
            Self::Emptied => bytes.clear(),
            Self::Halved => bytes.truncate(length / 2),
            Self::Altered => bytes[length - 170] ^= 1,
        }
        fs::write(file, bytes).unwrap();
        // The file system's clock may not have advanced since the last run.
        let later = SystemTime::now() + Duration::from_secs(1);
        fs::File::options().write(true).open(file).unwrap().set_modified(later).unwrap();
    }
}

impl Fixture {
    fn options(&self) -> Options {
        let recipients = self.author.recipients.clone();
        Options { recipients, keep: Duration::from_secs(3600), chunks: true }
    }

    /// One run, as by a new process.
    async fn run(&self, cluster: &MemoryCluster) -> Result<BackupStats, BackupError> {
        let inventory = Inventory::new(self.author.clone());
        Run { cluster, inventory: &inventory, options: &self.options() }.once().await
    }

    /// Backs up the files 1 to 4, each in its own run: a snapshot, three change files and four packs.
    async fn with_four_files() -> (Self, MemoryCluster) {
        let (fixture, cluster) = (Self::new(), MemoryCluster::default());
        for file in 1..=4 {
            cluster.put(file);
            fixture.run(&cluster).await.unwrap();
        }
        (fixture, cluster)
    }

    /// The snapshot, the changes and the packs, each in order.
    async fn files(&self) -> Vec<PathBuf> {
        let catalog = self.catalog().await;
        let mut spans: Vec<_> = catalog.spans().collect();
        spans.sort_by_key(|span| (span.written_ms, span.until));
        spans.iter().map(|span| self.dir.path().join(span.file.location.as_ref())).collect()
    }

    async fn problems(&self) -> Vec<BackupError> {
        self.open().await.verify(None).await.unwrap().problems
    }

    /// Restores the metadata and the chunks onto empty nodes. Returns the plan, and the files that can then be read.
    async fn restore_all(
        &self,
        target: Target,
        depth: Depth,
    ) -> Result<(RestorePlan, BTreeSet<u8>), BackupError> {
        let mut backup = self.open().await;
        let mut selection = backup.select(&self.key, target).await?;
        let (mut feed, mut state) = (Feed::new(), None);
        while let Some(record) = selection.next().await? {
            match record {
                Record::State(bytes) | Record::Changes(bytes) => {
                    feed = decode("feed", &bytes).unwrap()
                }
                Record::Verified(point) => state = Some(point),
            }
        }
        // Two rows at a time, to cross the end of a page.
        let rows = |after, _| {
            Ok::<_, BackupError>(feed.iter().filter(|row| row.0 > after).take(2).cloned().collect())
        };
        let plan = selection.plan(state.unwrap(), depth, rows).await?;
        let restored = MemoryCluster::without_chunks(feed);
        let uploaded = restore_to(&self.open().await, &self.key, &restored).await?;
        assert_eq!(uploaded.lost, plan.chunks.missing_chunks, "{plan:?}");
        Ok((plan, restored.readable_files()))
    }

    async fn assert_restores(&self, files: &[u8]) {
        let (plan, restored) = self.restore_all(LATEST, Depth::Whole).await.unwrap();
        assert_eq!((plan.losses, Vec::from_iter(restored)), (vec![], files.to_vec()));
    }
}

#[tokio::test]
async fn damage_to_each_file_is_reported_repaired_and_never_restored_silently() {
    for (number, damage) in (0..8).flat_map(|number| Damage::ALL.map(|damage| (number, damage))) {
        let (fixture, cluster) = Fixture::with_four_files().await;
        let files = fixture.files().await;
        assert_eq!(files.len(), 8);
        let (case, is_snapshot) = (format!("{:?} {damage:?}", files[number]), number == 0);
        damage.apply(&files[number]);
        assert_eq!(fixture.problems().await.len(), 1, "{case}");

        let set = fixture.catalog().await.sets.into_keys().next();
        let far_future = Until::Time(LogTime::from_unix_ms(now_ms()));
        let mut restores = vec![(WITH_CHUNKS, Depth::Whole), (LATEST, Depth::Whole)];
        restores.push((Target { until: far_future, set: None }, Depth::Whole));
        restores.push((Target { until: Until::End, set }, Depth::Whole));
        restores.extend((!matches!(damage, Damage::Altered)).then_some((LATEST, Depth::Ends)));
        for (target, depth) in restores {
            match fixture.restore_all(target, depth).await {
                Ok((plan, files)) => {
                    let is_told =
                        plan.losses.iter().any(|it| !matches!(it, Loss::EndsEarly { .. }));
                    assert!(files.len() < 4 && is_told, "{case}: {target:?}: {plan:?}");
                    // A lost pack costs one file; lost changes cost those from there on.
                    assert_eq!(files.len(), number.min(3), "{case}: {target:?}");
                }
                Err(error) => {
                    assert!(is_snapshot || number < 4 && target.set.is_none(), "{case}: {error}");
                    let has_advice = matches!(error, BackupError::Incomplete { .. });
                    assert_eq!(has_advice, !is_snapshot, "{case}: {error}");
                }
            }
        }

        // Only a lost snapshot cannot be replaced: the times that its set covered are gone.
        let stats = fixture.run(&cluster).await.unwrap();
        assert_eq!(
            (stats.repaired_problems.len(), stats.problems.len(), stats.has_new_problem),
            (usize::from(!is_snapshot), usize::from(is_snapshot), is_snapshot),
            "{case}: {stats:?}"
        );
        assert_eq!(stats.chunks, u64::from(number >= 4), "{case}");
        fixture.assert_restores(&[1, 2, 3, 4]).await;
        let stats = fixture.run(&cluster).await.unwrap();
        assert_eq!(
            (stats.chunks, stats.problems.len(), stats.has_new_problem),
            (0, usize::from(is_snapshot), false),
            "{case}: {stats:?}"
        );
        assert_eq!(fixture.problems().await.len(), usize::from(is_snapshot), "{case}");
    }
}

#[tokio::test]
async fn pack_that_cannot_be_copied_again_stays_a_problem() {
    for damage in [Damage::Deleted, Damage::Halved] {
        let (fixture, cluster) = Fixture::with_four_files().await;
        let pack = fixture.files().await.remove(5);
        damage.apply(&pack);
        cluster.purge(2);
        for is_first in [true, false] {
            let stats = fixture.run(&cluster).await.unwrap();
            assert_eq!((stats.has_new_problem, stats.chunks), (is_first, 0), "{stats:?}");
            let problems = fixture.problems().await;
            assert!(matches!(problems.last(), Some(BackupError::LostChunks { chunks: 1, .. })));
        }
        assert_eq!(pack.exists(), matches!(damage, Damage::Halved), "its remains are kept");
        fixture.assert_restores(&[1, 3, 4]).await;
        let before_purge = Target { until: Until::Time(LogTime::from_unix_ms(4999)), set: None };
        for depth in [Depth::Ends, Depth::Whole] {
            let (plan, _) = fixture.restore_all(before_purge, depth).await.unwrap();
            assert!(plan.losses.contains(&Loss::MissingChunks {
                chunks: 1,
                bytes: 6000,
                files: 1
            }));
        }

        // The loss ends with the set that needed the chunk.
        let options = Options { keep: Duration::ZERO, ..fixture.options() };
        for _ in 0..3 {
            let inventory = &Inventory::new(fixture.author.clone());
            Run { cluster: &cluster, inventory, options: &options }.once().await.unwrap();
        }
        assert!(fixture.problems().await.is_empty() && !pack.exists());
        fixture.assert_restores(&[1, 3, 4]).await;
    }
}

#[tokio::test]
async fn changes_that_the_log_has_lost_stay_a_problem() {
    let (fixture, cluster) = Fixture::with_four_files().await;
    Damage::Deleted.apply(&fixture.files().await[3]);
    cluster.truncate_log();
    let stats = fixture.run(&cluster).await.unwrap();
    assert!(stats.is_new_set && stats.has_new_problem && stats.chunks == 0, "{stats:?}");
    assert_eq!(fixture.problems().await.len(), 1);
    fixture.assert_restores(&[1, 2, 3, 4]).await;

    // When the new set is lost too, the restore names the earlier one.
    let sets: Vec<u64> = fixture.catalog().await.sets.into_keys().collect();
    Damage::Deleted.apply(&fixture.dir.path().join(state_name(sets[1], 4).as_ref()));
    let error = fixture.restore_all(LATEST, Depth::Whole).await.unwrap_err();
    assert!(matches!(error, BackupError::Incomplete { set, .. } if set == sets[0]), "{error:?}");
}

#[tokio::test]
async fn plan_states_an_early_end_and_packs_for_another_key() {
    let (mut fixture, cluster) = Fixture::with_four_files().await;
    let late = Target { until: Until::Time(LogTime::from_unix_ms(9000)), set: None };
    let (plan, _) = fixture.restore_all(late, Depth::Whole).await.unwrap();
    assert_eq!(plan.losses, [Loss::EndsEarly { requested_ms: 9000 }]);

    // A new key has the metadata, but the run that would copy the chunks for it is without `--chunks`.
    fixture.key = BackupKey::generate();
    fixture.author.recipients = vec![fixture.key.recipient()];
    let (inventory, options) = (Inventory::new(fixture.author.clone()), fixture.options());
    let options = Options { chunks: false, ..options };
    Run { cluster: &cluster, inventory: &inventory, options: &options }.once().await.unwrap();
    let error = fixture.restore_all(WITH_CHUNKS, Depth::Whole).await.unwrap_err();
    assert!(error.to_string().contains("no state with all its chunks"), "{error}");
    assert_eq!(fixture.run(&cluster).await.unwrap().chunks, 4);
    fixture.assert_restores(&[1, 2, 3, 4]).await;
}

/// Earlier releases wrote no status file.
#[tokio::test]
async fn backup_without_a_usable_status_is_repaired_and_continued() {
    for damage in [Damage::Deleted, Damage::Halved] {
        let (fixture, cluster) = Fixture::with_four_files().await;
        damage.apply(&fixture.dir.path().join(STATUS));
        let contents = fixture.open().await.verify(None).await.unwrap();
        assert!(!contents.has_status || contents.problems.len() == 1);
        fixture.assert_restores(&[1, 2, 3, 4]).await;
        Damage::Halved.apply(&fixture.files().await[4]);
        cluster.put(5);
        let stats = fixture.run(&cluster).await.unwrap();
        assert!(!stats.is_new_set && stats.chunks == 2 && stats.problems.is_empty(), "{stats:?}");
        fixture.assert_restores(&[1, 2, 3, 4, 5]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn follow_refills_an_emptied_destination() {
    let (fixture, cluster) = Fixture::with_four_files().await;
    let (inventory, options) = (Inventory::new(fixture.author.clone()), fixture.options());
    let gauges = Gauges::new(&Metrics::new(ROLE, [], []).unwrap(), true).unwrap();
    inventory.claim().await.unwrap();
    let run = Run { cluster: &cluster, inventory: &inventory, options: &options };
    let scenario = async {
        sleep(Duration::from_secs(7)).await;
        Damage::Deleted.apply(&fixture.files().await[5]);
        sleep(Duration::from_secs(120)).await;
        fixture.assert_restores(&[1, 2, 3, 4]).await;
        assert_eq!((gauges.problems.get(), fixture.files().await.len()), (0, 8));

        for folder in ["metadata", "chunks"] {
            fs::remove_dir_all(fixture.dir.path().join(folder)).unwrap();
        }
        Damage::Deleted.apply(&fixture.dir.path().join(STATUS));
        cluster.put(5);
        sleep(Duration::from_secs(120)).await;
        let (plan, files) = fixture.restore_all(WITH_CHUNKS, Depth::Whole).await.unwrap();
        assert_eq!((plan.losses, files.len()), (vec![], 5));
        assert_eq!((gauges.problems.get(), fixture.problems().await.len()), (1, 1), "the lost set");
    };
    tokio::select! {
        failed = run.follow(&gauges) => panic!("{failed:?}"),
        () = scenario => {}
    }
}

#[tokio::test(start_paused = true)]
async fn second_writer_is_rejected() {
    let (fixture, cluster) = Fixture::with_four_files().await;
    let first = Inventory::new(fixture.author.clone());
    first.claim().await.unwrap();
    assert!(matches!(fixture.run(&cluster).await, Err(BackupError::InUse(_))));

    // A writer on another machine holds no lock here.
    let renew_elsewhere = async |renewed_ms| {
        let WriteContext { destination, secret, .. } = &fixture.author;
        let status = Status::read(destination, None).await.unwrap().unwrap();
        let lease = Lease { writer: [9; 16], locked_on: None, renewed_ms };
        Status { lease, ..status }.write(destination, secret).await.unwrap();
    };
    renew_elsewhere(now_ms()).await;
    assert!(matches!(first.save().await, Err(BackupError::InUse(_))), "it was replaced");
    drop(first);
    let renewal = async {
        sleep(Duration::from_secs(10)).await;
        renew_elsewhere(now_ms() + 10_000).await;
    };
    let (second, ()) = tokio::join!(fixture.run(&cluster), renewal);
    assert!(matches!(second, Err(BackupError::InUse(_))), "{second:?}");

    // Without a renewal, the lease ends.
    let began = Instant::now();
    fixture.run(&cluster).await.unwrap();
    assert!(began.elapsed() >= Duration::from_millis(LEASE_MS));
}

#[tokio::test]
async fn another_clusters_destination_is_left_alone() {
    let (mut fixture, cluster) = Fixture::with_four_files().await;
    let status = fixture.dir.path().join(STATUS);
    fixture.author.secret = secret(&fixture.dir);
    assert!(matches!(fixture.run(&cluster).await, Err(BackupError::Foreign(_))));
    fs::remove_file(&status).unwrap();
    assert!(matches!(fixture.run(&cluster).await, Err(BackupError::Foreign(_))));
    assert_eq!((status.exists(), fixture.files().await.len()), (false, 8));
}

#[tokio::test]
async fn copy_and_original_that_take_turns_require_a_choice() {
    let (fixture, original) = Fixture::with_four_files().await;
    let copy = original.fork();
    copy.put(8);
    let stats = fixture.run(&copy).await.unwrap();
    assert!(stats.is_new_set && stats.problems.is_empty(), "as after a disaster: {stats:?}");
    original.put(5);
    assert!(fixture.run(&original).await.unwrap().has_new_problem);
    let error = fixture.restore_all(LATEST, Depth::Whole).await.unwrap_err();
    let BackupError::Overlap { earlier, later } = error else { panic!("{error}") };
    for (set, newest_file) in [(earlier, 8), (later, 5)] {
        let target = Target { until: Until::Chunks, set: Some(set) };
        let (plan, files) = fixture.restore_all(target, Depth::Whole).await.unwrap();
        assert_eq!((Vec::from_iter(files), plan.losses.len()), (vec![1, 2, 3, 4, newest_file], 1));
    }
}

/// Earlier releases let the original extend its set while the copy wrote another.
#[tokio::test]
async fn sets_that_overlap_in_time_require_a_choice() {
    let fixture = Fixture::new();
    fixture.write(state_name(10_000, 10), Content::State, 10).await;
    fixture.write(changes_name(10_000, 10, 40), Content::Changes, 40).await;
    fixture.write(state_name(45_000, 30), Content::State, 30).await;
    assert_eq!(fixture.restore(Until::End).await.unwrap(), [30]);
    fixture.write(changes_name(10_000, 40, 66), Content::Changes, 66).await;
    let is_overlap =
        |it: &BackupError| matches!(it, BackupError::Overlap { earlier: 10_000, later: 45_000 });
    assert!(is_overlap(&fixture.restore(Until::End).await.unwrap_err()));
    assert!(fixture.problems().await.iter().any(is_overlap));
}
