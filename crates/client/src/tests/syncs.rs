//! One-way sync, in both directions.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coffer_model::object::Role;
use coffer_proto::v1::answer::Answer;
use parking_lot::Mutex;
use tonic::Status;

use super::sharing::{People, names};
use super::trees::{create_sample_tree, tree_state};
use super::{World, noise, path};
use crate::namespace::acl::sharing::AccessChange;
use crate::session::Session;
use crate::tree::sync::removals::REMOVALS_MAX;
use crate::tree::sync::{EmptiedDirectory, SyncReport};
use crate::types::error::ClientError;
use crate::types::filter::{Selection, TRASH};
use crate::types::options::{GetOptions, PutTreeOptions, SyncOptions};
use crate::types::progress::{Difference, NoProgress, Progress, Step};

mod access;
mod disks;
mod property;
mod races;
mod selection;

/// The two sides of a sync: a local directory and the remote `/ada/t`.
struct Trees {
    people: People,
    ada: Session,
    local: PathBuf,
}

impl Trees {
    /// Creates these files on both sides. Each contains its path.
    async fn with(files: &[&str]) -> Self {
        let people = People::new().await;
        let (ada, local) = (people.world.session.clone(), people.world.dir.path().join("local"));
        fs::create_dir(&local).unwrap();
        let trees = Self { people, ada, local };
        files.iter().for_each(|file| trees.write(file, file));
        assert_eq!(trees.up(&APPLY).await.failed, 0);
        trees
    }

    fn write(&self, file: &str, content: &str) {
        let file = self.local.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.local.join(file)).unwrap()
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.local.join(from), self.local.join(to)).unwrap();
    }

    /// The local files, excluding the sync trash in the root.
    fn files(&self) -> Vec<String> {
        files(&self.local).into_iter().filter(|file| !file.starts_with(TRASH)).collect()
    }

    async fn stored(&self, file: &str) -> String {
        String::from_utf8(self.people.world.get(&format!("/ada/t/{file}")).await.unwrap()).unwrap()
    }

    async fn store(&self, file: &str, content: &str) {
        self.people.world.put(&format!("/ada/t/{file}"), content.as_bytes()).await;
    }

    async fn up(&self, options: &SyncOptions) -> SyncReport {
        self.ada
            .sync_to_remote(&self.local, &path("/ada/t"), options, Arc::new(NoProgress))
            .await
            .unwrap()
    }

    async fn down(&self, options: &SyncOptions) -> SyncReport {
        self.ada
            .sync_to_local(&path("/ada/t"), &self.local, options, Arc::new(NoProgress))
            .await
            .unwrap()
    }
}

fn mirror_without(patterns: &[&str]) -> SyncOptions {
    let patterns: Vec<_> = patterns.iter().map(ToString::to_string).collect();
    SyncOptions { selection: Selection::excluding(&patterns, false).unwrap(), ..MIRROR }
}

/// Checks how many entries were added, changed and deleted, and how many failed.
#[track_caller]
fn assert_numbers(report: &SyncReport, expected: [u64; 4]) {
    assert_eq!(numbers(report), expected, "{report:?}");
}

/// Records the reported differences.
#[derive(Default)]
struct DifferenceLog(Mutex<Vec<String>>);

impl Progress for DifferenceLog {
    fn differs(&self, difference: &Difference) {
        let text = match difference.step {
            Step::Add => format!("+ {}", difference.path),
            Step::Change(why) => format!("~ {} ({why})", difference.path),
            Step::Delete => format!("- {}", difference.path),
        };
        self.0.lock().push(text);
    }
}

impl DifferenceLog {
    fn sorted(&self) -> Vec<String> {
        let mut differences = std::mem::take(&mut *self.0.lock());
        differences.sort();
        differences
    }
}

const PLAN: SyncOptions = SyncOptions::standard();
pub(super) const APPLY: SyncOptions = {
    let mut options = PLAN;
    options.apply = true;
    options
};
pub(super) const MIRROR: SyncOptions = {
    let mut options = APPLY;
    options.delete = true;
    options
};

fn numbers(report: &SyncReport) -> [u64; 4] {
    [report.added, report.changed, report.deleted, report.failed]
}

async fn assert_same(world: &World, local: &Path) {
    let copy = world.dir.path().join("compared");
    let options = GetOptions::standard();
    let remote = path("/ada/t");
    world.session.get_tree(&remote, &copy, &options, Arc::new(NoProgress)).await.unwrap();
    assert_eq!(tree_state(&copy), tree_state(local));
    fs::remove_dir_all(&copy).unwrap();
}

/// Changes a tree in every way that a sync must detect.
fn change(tree: &Path) {
    fs::write(tree.join("deep/1"), b"other content").unwrap();
    fs::write(tree.join("new"), b"new").unwrap();
    fs::create_dir_all(tree.join("made/within")).unwrap();
    fs::write(tree.join("made/within/file"), noise(70_000, 9)).unwrap();
    fs::set_permissions(tree.join("deep/2"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::remove_file(tree.join("deep/link")).unwrap();
    symlink("somewhere else", tree.join("deep/link")).unwrap();
    fs::remove_dir_all(tree.join("deep/er/and")).unwrap();
    fs::remove_file(tree.join("deep/3")).unwrap();
    // Replace a file with a directory, and a directory with a file.
    fs::remove_file(tree.join("deep/4")).unwrap();
    fs::create_dir(tree.join("deep/4")).unwrap();
    fs::write(tree.join("deep/4/inside"), b"x").unwrap();
    fs::remove_dir(tree.join("empty")).unwrap();
    fs::write(tree.join("empty"), b"a file now").unwrap();
}

/// The differences that [`change`] produces.
const DIFFERENCES: &[&str] = &[
    "+ deep/4",
    "+ deep/4/inside",
    "+ empty",
    "+ made",
    "+ made/within",
    "+ made/within/file",
    "+ new",
    "- deep/3",
    "- deep/4",
    "- deep/er/and",
    "- empty",
    "~ . (time)",
    "~ deep (time)",
    "~ deep/1 (size)",
    "~ deep/2 (mode)",
    "~ deep/er (time)",
    "~ deep/link (target)",
];

#[tokio::test]
async fn sync_to_remote_mirrors_local_tree() {
    let world = World::new().await;
    let (session, local, remote) = (&world.session, world.dir.path().join("local"), path("/ada/t"));
    create_sample_tree(&local);
    let differences = Arc::new(DifferenceLog::default());
    let sync = async |options: SyncOptions| {
        session.sync_to_remote(&local, &remote, &options, differences.clone()).await.unwrap()
    };

    // The preview changes nothing, and matches what is applied.
    let planned = sync(PLAN).await;
    assert_eq!(numbers(&planned), [161, 0, 0, 0], "{:?}", planned.failures);
    let plan = differences.sorted();
    let missing = session.stat(&remote).await;
    assert!(matches!(missing, Err(ClientError::NotFound { .. })));
    let done = sync(APPLY).await;
    assert_eq!((numbers(&done), done.bytes), (numbers(&planned), planned.bytes));
    assert_eq!(differences.sorted(), plan);
    assert_same(&world, &local).await;
    for options in [PLAN, MIRROR, SyncOptions { compare_content: true, ..MIRROR }] {
        let second_run = sync(options).await;
        assert_eq!(
            (numbers(&second_run), second_run.unchanged),
            ([0; 4], 160),
            "{:?}",
            differences.sorted()
        );
    }

    // Without `delete`, extra entries stay, and entries of another kind are reported as failures.
    change(&local);
    session.mkdir(&path("/ada/t/only/there"), true).await.unwrap();
    let kept = sync(APPLY).await;
    assert_eq!(kept.failed, 2, "{:?}", kept.failures);
    assert!(kept.failures.iter().all(|(_, error)| matches!(error, ClientError::Exists { .. })));
    session.stat(&path("/ada/t/deep/3")).await.unwrap();
    differences.sorted();
    assert_eq!(numbers(&sync(MIRROR).await)[3], 0);
    assert!(differences.sorted().contains(&"- only".to_owned()));
    assert_same(&world, &local).await;
    assert_eq!(numbers(&sync(MIRROR).await), [0; 4], "{:?}", differences.sorted());
    // Deleted entries can be restored.
    session.undelete(&path("/ada/t/only")).await.unwrap();
    session.stat(&path("/ada/t/only/there")).await.unwrap();
    session.undelete(&path("/ada/t/deep/er/and")).await.unwrap();
    assert!(world.get("/ada/t/deep/er/and/medium").await.unwrap() == noise(100_000, 3));
}

#[tokio::test]
async fn sync_to_local_mirrors_remote_tree() {
    let world = World::new().await;
    let (session, source) = (&world.session, world.dir.path().join("source"));
    let (local, remote) = (world.dir.path().join("local"), path("/ada/t"));
    create_sample_tree(&source);
    let options = PutTreeOptions::standard();
    session.put_tree(&source, &remote, &options, Arc::new(NoProgress)).await.unwrap();
    let differences = Arc::new(DifferenceLog::default());
    let sync = async |options: SyncOptions| {
        session.sync_to_local(&remote, &local, &options, differences.clone()).await.unwrap()
    };

    let planned = sync(PLAN).await;
    assert_eq!(numbers(&planned), [161, 0, 0, 0], "{:?}", planned.failures);
    let plan = differences.sorted();
    assert!(!local.exists());
    let done = sync(APPLY).await;
    assert_eq!((numbers(&done), done.bytes), (numbers(&planned), planned.bytes));
    assert_eq!(differences.sorted(), plan);
    assert_eq!(tree_state(&local), tree_state(&source));
    for options in [PLAN, MIRROR, SyncOptions { compare_content: true, ..MIRROR }] {
        let second_run = sync(options).await;
        assert_eq!(
            (numbers(&second_run), second_run.unchanged),
            ([0; 4], 160),
            "{:?}",
            differences.sorted()
        );
    }

    // Change the remote tree in every way, leaving the local one behind.
    change(&source);
    let mirror = MIRROR;
    session.sync_to_remote(&source, &remote, &mirror, Arc::new(NoProgress)).await.unwrap();
    let outside = world.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), b"mine").unwrap();
    let kept = sync(APPLY).await;
    assert_eq!(kept.failed, 2, "{:?}", kept.failures);
    assert!(local.join("deep/er/and/medium").exists());
    differences.sorted();
    symlink(&outside, local.join("way out")).unwrap();
    let planned = sync(SyncOptions { delete: true, ..PLAN }).await;
    let plan = differences.sorted();
    assert!(plan.contains(&"- way out".to_owned()), "{plan:?}");
    assert!(local.join("way out").exists() && local.join("deep/3").exists());
    assert_eq!(numbers(&sync(MIRROR).await), numbers(&planned));
    assert_eq!(differences.sorted(), plan);
    assert_eq!(tree_state(&local), tree_state(&source));
    assert!(fs::read(outside.join("file")).unwrap() == b"mine", "a link is not followed");
    assert_eq!(numbers(&sync(MIRROR).await), [0; 4], "{:?}", differences.sorted());
}

#[tokio::test]
async fn both_directions_report_same_differences() {
    let world = World::new().await;
    let (session, old) = (&world.session, world.dir.path().join("old"));
    let (new, remote) = (world.dir.path().join("new"), path("/ada/t"));
    create_sample_tree(&old);
    session.sync_to_remote(&old, &remote, &APPLY, Arc::new(NoProgress)).await.unwrap();
    session.sync_to_local(&remote, &new, &APPLY, Arc::new(NoProgress)).await.unwrap();
    change(&new);
    let differences = Arc::new(DifferenceLog::default());
    let planned = SyncOptions { delete: true, ..PLAN };
    session.sync_to_remote(&new, &remote, &planned, differences.clone()).await.unwrap();
    assert_eq!(differences.sorted(), DIFFERENCES);
    session.sync_to_remote(&new, &remote, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    session.sync_to_local(&remote, &old, &planned, differences.clone()).await.unwrap();
    assert_eq!(differences.sorted(), DIFFERENCES);
}

#[tokio::test]
async fn compares_content_on_request() {
    let world = World::new().await;
    let (session, local) = (&world.session, world.dir.path().join("local"));
    let remote = path("/ada/t");
    fs::create_dir(&local).unwrap();
    for name in ["sly", "touched"] {
        fs::write(local.join(name), noise(50_000, 1)).unwrap();
    }
    session.sync_to_remote(&local, &remote, &APPLY, Arc::new(NoProgress)).await.unwrap();
    // One file has new content with its old mtime, and the other a new mtime with its old content.
    let time = fs::metadata(local.join("sly")).unwrap().modified().unwrap();
    fs::write(local.join("sly"), noise(50_000, 2)).unwrap();
    let file = fs::File::options().write(true).open(local.join("sly")).unwrap();
    file.set_modified(time).unwrap();
    let file = fs::File::options().write(true).open(local.join("touched")).unwrap();
    file.set_modified(time + std::time::Duration::from_secs(5)).unwrap();
    let differences = Arc::new(DifferenceLog::default());
    session.sync_to_remote(&local, &remote, &PLAN, differences.clone()).await.unwrap();
    assert_eq!(differences.sorted(), ["~ touched (time)"]);
    let options = SyncOptions { compare_content: true, ..APPLY };
    let before = world.cluster.chunk_count();
    session.sync_to_remote(&local, &remote, &options, differences.clone()).await.unwrap();
    assert_eq!(differences.sorted(), ["~ sly (content)", "~ touched (time)"]);
    assert_eq!(world.cluster.chunk_count(), before + 1, "only one was sent");
    assert!(world.get("/ada/t/sly").await.unwrap() == noise(50_000, 2));
    let second_run = session.sync_to_remote(&local, &remote, &options, differences).await.unwrap();
    assert_eq!(numbers(&second_run), [0; 4]);
}

#[tokio::test]
async fn files_hidden_by_server_stay_in_trash() {
    let world = World::new().await;
    let (session, source) = (&world.session, world.dir.path().join("source"));
    let (local, home) = (world.dir.path().join("local"), path("/ada"));
    create_sample_tree(&source);
    session.sync_to_remote(&source, &home, &APPLY, Arc::new(NoProgress)).await.unwrap();
    session.sync_to_local(&home, &local, &APPLY, Arc::new(NoProgress)).await.unwrap();
    let before = tree_state(&local);

    // A gateway claims that the home is empty, and that no name exists.
    *world.cluster.on_list.lock() = Some(Box::new(|response| {
        response.entries.clear();
        response.digests.clear();
    }));
    *world.cluster.on_read.lock() = Some(Box::new(|response| {
        for response in &mut response.answers {
            if let Some(Answer::Walk(walk)) = &mut response.answer {
                walk.steps.clear();
            }
        }
    }));
    let plan = SyncOptions { delete: true, ..PLAN };
    let planned = session.sync_to_local(&home, &local, &plan, Arc::new(NoProgress)).await.unwrap();
    let names = u64::try_from(fs::read_dir(&local).unwrap().count()).unwrap();
    let everything = EmptiedDirectory { path: ".".to_owned(), deleted: names, names };
    assert_eq!((planned.emptied, planned.trash), (vec![everything], None));
    let done = session.sync_to_local(&home, &local, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    assert_eq!(numbers(&done), [0, 0, names, 0], "{:?}", done.failures);
    assert_eq!(tree_state(&done.trash.unwrap()), before);
    *world.cluster.on_list.lock() = None;
    *world.cluster.on_read.lock() = None;

    // Neither a sync nor a put treats the trash as user files.
    let done = session.sync_to_local(&home, &local, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    assert_eq!((done.deleted, done.trash), (0, None));
    let second_run =
        session.sync_to_remote(&local, &home, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    assert_eq!(numbers(&second_run), [0; 4]);
    let options = PutTreeOptions::standard();
    session.put_tree(&local, &path("/ada/copy"), &options, Arc::new(NoProgress)).await.unwrap();
    let trash = session.stat(&path("/ada/copy/.coffer-trash")).await;
    assert!(matches!(trash, Err(ClientError::NotFound { .. })));
}

#[tokio::test]
async fn broken_trash_does_not_block_downloads() {
    let world = World::new().await;
    world.put("/ada/file", b"content").await;
    let local = world.dir.path().join("local");
    fs::create_dir(&local).unwrap();
    fs::write(local.join(".coffer-trash"), b"no directory").unwrap();
    let home = path("/ada");
    let synced = world.session.sync_to_local(&home, &local, &APPLY, Arc::new(NoProgress)).await;
    let report = synced.unwrap();
    assert_eq!((report.added, report.failed), (1, 1), "{:?}", report.failures);
    assert_eq!(fs::read(local.join("file")).unwrap(), b"content");
}

/// Creates files that are large enough to be stored as chunks.
fn write_files(root: &Path, files: &[&str]) {
    for file in files {
        let file = root.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, noise(5000, 1)).unwrap();
    }
}

/// The paths of all files in a tree.
fn files(root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir() {
            found.extend(files(&entry.path()).iter().map(|file| format!("{name}/{file}")));
        } else {
            found.push(name);
        }
    }
    found.sort();
    found
}

/// Pairs of a tree's files before and after a change. The moves go in both directions of the traversal order.
const REPLACEMENTS: [(&[&str], &[&str]); 4] = [
    (&["a/x"], &["a/x/inside"]),
    (&["a/x/inside"], &["a/x"]),
    (&["a/moved", "a/x", "z/x"], &["a/x", "z/moved", "z/x"]),
    (&["a/x", "z/moved", "z/x"], &["a/moved", "a/x", "z/x"]),
];

/// Proves S29 of docs/semantics.md.
#[tokio::test]
async fn removals_wait_for_replacements() {
    for (before, after) in REPLACEMENTS {
        let world = World::new().await;
        let (session, remote) = (&world.session, path("/ada/t"));
        let (old, new) = (world.dir.path().join("old"), world.dir.path().join("new"));
        write_files(&old, before);
        write_files(&new, after);
        for kept in before.iter().filter(|file| after.contains(file)) {
            fs::remove_file(new.join(kept)).unwrap();
            fs::hard_link(old.join(kept), new.join(kept)).unwrap();
        }
        let upload = async |from: &Path| {
            session.sync_to_remote(from, &remote, &MIRROR, Arc::new(NoProgress)).await.unwrap()
        };
        let download = async |to: &Path| {
            session.sync_to_local(&remote, to, &MIRROR, Arc::new(NoProgress)).await.unwrap()
        };
        upload(&old).await;
        let names_before = names(session, "/ada/t/a").await;

        let reject = || Some(Status::invalid_argument("rejected"));
        *world.cluster.before_put.lock() = Some(Box::new(reject));
        let failed = upload(&new).await;
        assert_eq!((failed.added, failed.deleted, failed.failed), (0, 0, 2), "{failed:?}");
        assert_eq!(names(session, "/ada/t/a").await, names_before);
        for file in before {
            world.get(&format!("/ada/t/{file}")).await.unwrap();
        }
        *world.cluster.before_put.lock() = None;
        assert_eq!(upload(&new).await.deleted, 1);
        assert_same(&world, &new).await;

        *world.cluster.before_get.lock() = Some(Box::new(reject));
        let failed = download(&old).await;
        assert_eq!((failed.added, failed.deleted, failed.failed), (0, 0, 2), "{failed:?}");
        assert_eq!(files(&old), before);
        assert_eq!(fs::read_dir(old.join("a")).unwrap().count(), names_before.len());
        *world.cluster.before_get.lock() = None;
        assert_eq!(files(&download(&old).await.trash.unwrap()).len(), 1);
        assert_eq!(tree_state(&old), tree_state(&new));
    }
}

#[tokio::test]
async fn removals_beyond_memory_limit_count_once() {
    let world = World::new().await;
    let (session, remote) = (&world.session, path("/ada/t"));
    let (source, copy) = (world.dir.path().join("source"), world.dir.path().join("copy"));
    write_files(&source, &["a/kept"]);
    let extra = || (0..=REMOVALS_MAX).map(|number| source.join(format!("a/{number}")));
    extra().for_each(|file| fs::write(file, b"").unwrap());
    let sync = async |options: SyncOptions| {
        let up = session.sync_to_remote(&source, &remote, &options, Arc::new(NoProgress)).await;
        let down = session.sync_to_local(&remote, &copy, &options, Arc::new(NoProgress)).await;
        [up.unwrap(), down.unwrap()]
            .map(|it| (it.deleted, it.unchanged, it.emptied.len(), it.failed))
    };
    sync(APPLY).await;
    extra().for_each(|file| fs::remove_file(file).unwrap());
    let expected = (u64::try_from(extra().count()).unwrap(), 1, 1, 0);
    assert_eq!(sync(SyncOptions { delete: true, ..PLAN }).await[0], expected);
    assert_eq!(sync(MIRROR).await, [expected; 2]);
    assert_eq!(tree_state(&copy), tree_state(&source));
}

#[tokio::test]
async fn file_renamed_during_sync_is_uploaded() {
    struct SlowUpload(PathBuf);
    impl Progress for SlowUpload {
        fn differs(&self, difference: &Difference) {
            if difference.path == "a/new" {
                std::thread::sleep(std::time::Duration::from_secs(1));
                fs::rename(self.0.join("b/x"), self.0.join("b/y")).unwrap();
            }
        }
    }
    let (world, remote) = (People::new().await.world, path("/ada/t"));
    let (ada, local) = (&world.session, world.dir.path().join("local"));
    write_files(&local, &["a/x", "b/x"]);
    ada.sync_to_remote(&local, &remote, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    write_files(&local, &["a/new"]);
    ada.sync_to_remote(&local, &remote, &MIRROR, Arc::new(SlowUpload(local.clone())))
        .await
        .unwrap();
    assert_eq!(names(ada, "/ada/t/b").await, ["y"]);
}

#[tokio::test]
async fn sync_rotates_exposed_keys() {
    let people = People::new().await;
    let (world, remote) = (&people.world, path("/ada/t"));
    let (ada, local) = (&world.session, world.dir.path().join("local"));
    people.join("bob").await;
    write_files(&local, &["a/removed", "a/replaced"]);
    ada.sync_to_remote(&local, &remote, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    people.give(ada, "/ada/t", "bob", Role::Reader).await;
    people.take(ada, "/ada/t", "bob").await;
    fs::remove_dir_all(local.join("a")).unwrap();
    write_files(&local, &["a/new/deep/file", "a/replaced/file"]);
    let report = ada.sync_to_remote(&local, &remote, &MIRROR, Arc::new(NoProgress)).await.unwrap();
    assert_eq!((report.deleted, report.failed), (2, 0), "{report:?}");
    assert_same(world, &local).await;
}

#[tokio::test]
async fn removed_restricted_name_can_be_reused() {
    let people = People::new().await;
    let (ada, bob) = (&people.world.session, people.join("bob").await);
    let (local, closed) = (people.world.dir.path().join("local"), path("/ada/t/closed"));
    ada.mkdir(&closed, true).await.unwrap();
    people.give(ada, "/ada/t", "bob", Role::Writer).await;
    ada.change_access(&closed, &AccessChange::Restrict(true)).await.unwrap();
    ada.remove(&closed, true).await.unwrap();
    write_files(&local, &["closed/file"]);
    let report =
        bob.sync_to_remote(&local, &path("/ada/t"), &APPLY, Arc::new(NoProgress)).await.unwrap();
    assert_eq!((report.added, report.failed), (2, 0), "{report:?}");
    assert_eq!(names(ada, "/ada/t/closed").await, ["file"]);
}
