//! Uploads and downloads of directory trees.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{MIB, World, noise, path};
use crate::local::arrival::{Destination, StagedEntry};
use crate::local::dir::LocalDir;
use crate::local::disk::{DiskProfile, simulated};
use crate::local::unfinished::PartialDownload;
use crate::metadata::inode::plain_attrs;
use crate::types::error::ClientError;
use crate::types::filter::TRASH;
use crate::types::options::{GetOptions, PutOptions, PutTreeOptions};
use crate::types::progress::{NoProgress, Progress, TreeReport};

/// The comparable state of a local tree: path, kind and mode, mtime and content. Excludes the sync trash.
pub(super) fn tree_state(root: &Path) -> Vec<(PathBuf, u32, i64, Vec<u8>)> {
    let mut entries = Vec::new();
    let mut pending_dirs = vec![root.to_owned()];
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let entry = entry.unwrap();
            let (path, found) = (entry.path(), entry.metadata().unwrap());
            if entry.file_name() == TRASH {
                continue;
            }
            let content = if found.is_dir() {
                pending_dirs.push(path.clone());
                Vec::new()
            } else if found.is_symlink() {
                fs::read_link(&path).unwrap().as_os_str().as_bytes().to_vec()
            } else {
                blake3::hash(&fs::read(&path).unwrap()).as_bytes().to_vec()
            };
            let path = path.strip_prefix(root).unwrap().to_owned();
            entries.push((path, found.mode(), found.mtime(), content));
        }
    }
    entries.sort();
    entries
}

/// Creates a tree with every kind of entry.
pub(super) fn create_sample_tree(root: &Path) {
    fs::create_dir_all(root.join("empty")).unwrap();
    fs::create_dir_all(root.join("deep/er/and/deeper")).unwrap();
    for number in 0..150 {
        fs::write(root.join(format!("deep/{number}")), noise(number * 41, 1)).unwrap();
    }
    fs::write(root.join("deep/er/large"), noise(3 * MIB + 7, 2)).unwrap();
    fs::write(root.join("deep/er/and/medium"), noise(100_000, 3)).unwrap();
    let sparse = fs::File::create(root.join("sparse")).unwrap();
    sparse.set_len(10 * MIB as u64).unwrap();
    sparse.write_all_at(b"x", 7 * MIB as u64).unwrap();
    symlink("../nowhere/at all", root.join("deep/link")).unwrap();
    symlink("/etc/passwd", root.join("absolute")).unwrap();
    fs::set_permissions(root.join("deep/7"), fs::Permissions::from_mode(0o400)).unwrap();
    let old = fs::FileTimes::new()
        .set_modified(std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(86_400));
    fs::File::open(root.join("deep/9")).unwrap().set_times(old).unwrap();
    fs::set_permissions(root.join("deep/er"), fs::Permissions::from_mode(0o755)).unwrap();
    for dir in ["deep/er/and", "deep/er", "deep", "empty"] {
        fs::File::open(root.join(dir)).unwrap().set_times(old).unwrap();
    }
}

fn assert_clean(report: &TreeReport) {
    assert_eq!(report.failed, 0, "{:?}", report.failures);
}

#[tokio::test]
async fn tree_round_trips() {
    let world = World::new().await;
    let (local, copy) = (world.dir.path().join("local"), world.dir.path().join("copy"));
    create_sample_tree(&local);
    let remote = path("/ada/backups/one");
    let no_progress = Arc::new(NoProgress);
    let options = PutTreeOptions::standard();
    let before = world.cluster.calls("submit");
    let put = world.session.put_tree(&local, &remote, &options, no_progress.clone()).await.unwrap();
    assert_clean(&put);
    assert_eq!((put.files, put.directories, put.symlinks), (153, 5, 2));
    let bundles = world.cluster.calls("submit") - before;
    assert!(bundles < 60, "{bundles} bundles");

    let options = GetOptions::standard();
    let reader = world.new_session("reader").await;
    let download = reader.get_tree(&remote, &copy, &options, no_progress.clone()).await.unwrap();
    assert_clean(&download);
    assert_eq!((download.files, download.directories, download.symlinks), (153, 5, 2));
    assert_eq!(download.bytes, put.bytes);
    assert_eq!(tree_state(&copy), tree_state(&local));

    // A second download fetches what is missing, and overwrites only on request.
    fs::write(copy.join("deep/1"), b"changed").unwrap();
    fs::remove_file(copy.join("deep/2")).unwrap();
    let second_get = reader.get_tree(&remote, &copy, &options, no_progress.clone()).await.unwrap();
    assert_eq!((second_get.files, second_get.failed), (152, 1), "{:?}", second_get.failures);
    assert!(matches!(second_get.failures[0].1, ClientError::Exists { .. }));
    let options = GetOptions { overwrite: true, ..options };
    assert_clean(&reader.get_tree(&remote, &copy, &options, no_progress.clone()).await.unwrap());
    assert_eq!(tree_state(&copy), tree_state(&local));

    // A second upload sends only the changed file.
    fs::write(local.join("deep/1"), b"changed").unwrap();
    let options = PutTreeOptions { skip_unchanged: true, ..PutTreeOptions::standard() };
    let put = world.session.put_tree(&local, &remote, &options, no_progress).await.unwrap();
    assert_clean(&put);
    assert_eq!((put.files, put.files_unchanged), (1, 152));
}

#[tokio::test]
async fn invalid_names_are_reported_and_skipped() {
    let world = World::new().await;
    let local = world.dir.path().join("local");
    fs::create_dir(&local).unwrap();
    fs::write(local.join("good"), b"good").unwrap();
    fs::write(local.join(OsStr::from_bytes(b"b\xffd")), b"x").unwrap();
    fs::write(local.join("u\u{308}"), b"x").unwrap();
    fs::create_dir(local.join("line\nbreak")).unwrap();
    let pipe = local.join("pipe");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &pipe,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::from_raw_mode(0o600),
        0,
    )
    .unwrap();
    let options = PutTreeOptions::standard();
    let report = world
        .session
        .put_tree(&local, &path("/ada/tree"), &options, Arc::new(NoProgress))
        .await
        .unwrap();
    assert_eq!((report.files, report.failed), (2, 1), "{:?}", report.failures);
    assert_eq!((report.directories, report.special_files), (1, 1));
    let invalid =
        |(_, error): &&(String, ClientError)| matches!(error, ClientError::InvalidName { .. });
    assert_eq!(report.failures.iter().filter(invalid).count(), 1);
    assert!(world.get("/ada/tree/good").await.unwrap() == b"good");
}

#[tokio::test]
async fn links_below_the_target_are_not_followed() {
    let world = World::new().await;
    let outside = world.dir.path().join("outside");
    let copy = world.dir.path().join("copy");
    fs::create_dir(&outside).unwrap();
    fs::create_dir(&copy).unwrap();
    fs::write(outside.join("file"), b"mine").unwrap();
    world.session.mkdir(&path("/ada/t/dir"), true).await.unwrap();
    world.put("/ada/t/dir/inside", b"theirs").await;
    world.put("/ada/t/file", b"theirs").await;
    symlink(&outside, copy.join("dir")).unwrap();
    symlink(outside.join("file"), copy.join("file")).unwrap();
    let options = GetOptions { overwrite: true, ..GetOptions::standard() };
    let download = world
        .session
        .get_tree(&path("/ada/t"), &copy, &options, Arc::new(NoProgress))
        .await
        .unwrap();
    // The directory fails. The file replaces the symlink, not its target.
    assert_eq!((download.files, download.failed), (1, 1), "{:?}", download.failures);
    assert!(fs::read(copy.join("file")).unwrap() == b"theirs");
    assert!(!fs::symlink_metadata(copy.join("file")).unwrap().is_symlink());
    assert!(fs::read(outside.join("file")).unwrap() == b"mine");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);

    // A downloaded symlink is not followed either.
    world.session.mkdir(&path("/ada/u"), false).await.unwrap();
    world.session.symlink(&path("/ada/u/a"), outside.as_os_str().as_bytes()).await.unwrap();
    let two = world.dir.path().join("two");
    let dir = Arc::new(NoProgress);
    world.session.get_tree(&path("/ada/u"), &two, &options, dir.clone()).await.unwrap();
    world.session.remove(&path("/ada/u/a"), false).await.unwrap();
    world.session.mkdir(&path("/ada/u/a"), false).await.unwrap();
    world.put("/ada/u/a/file", b"theirs").await;
    let download = world.session.get_tree(&path("/ada/u"), &two, &options, dir).await.unwrap();
    assert_eq!(download.failed, 1);
    assert!(fs::read(outside.join("file")).unwrap() == b"mine");
}

#[test]
fn abandoned_download_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let local_dir = Arc::new(LocalDir::open(dir.path()).unwrap());
    let file = PartialDownload::create(Arc::clone(&local_dir)).unwrap();
    file.write_at(5, b"x").unwrap();
    drop(file);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

    fs::write(dir.path().join("there"), b"old").unwrap();
    let publish = |compared| {
        let file = Arc::new(PartialDownload::create(Arc::clone(&local_dir)).unwrap());
        file.write_at(0, b"new").unwrap();
        let destination =
            Destination { dir: Arc::clone(&local_dir), name: "there".into(), compared };
        StagedEntry::file(destination, file, 3, &plain_attrs(0o6755, -1))?.publish()
    };
    assert!(matches!(publish(None), Err(ClientError::Exists { .. })));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    publish(Some(local_dir.seen(OsStr::new("there")).unwrap().state)).unwrap();
    let found = fs::metadata(dir.path().join("there")).unwrap();
    assert_eq!((found.mode() & 0o7777, found.mtime()), (0o755, -1), "setuid is not taken over");
    assert!(fs::read(dir.path().join("there")).unwrap() == b"new");
}

/// Proves S10 of docs/semantics.md.
#[tokio::test]
async fn file_download_is_atomic() {
    let world = World::new().await;
    world.put("/ada/file", &noise(2 * MIB, 1)).await;
    let local = world.dir.path().join("got");
    let options = GetOptions::standard();
    let file = path("/ada/file");
    world.session.get_file(&file, &local, &options, &NoProgress).await.unwrap();
    assert!(fs::read(&local).unwrap() == noise(2 * MIB, 1));
    let rejected = world.session.get_file(&file, &local, &options, &NoProgress).await;
    assert!(matches!(rejected, Err(ClientError::Exists { .. })));

    world.put("/ada/file", &noise(3 * MIB, 2)).await;
    world.cluster.lose_chunks(|_| true);
    let options = GetOptions { overwrite: true, ..options };
    let failed = world.session.get_file(&file, &local, &options, &NoProgress).await;
    assert!(matches!(failed, Err(ClientError::DataMissing { .. })), "{failed:?}");
    assert!(fs::read(&local).unwrap() == noise(2 * MIB, 1));
    let names: Vec<_> =
        fs::read_dir(world.dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["got"]);
}

/// On a case-insensitive disk, only one of each group of colliding names is written, even with `overwrite`. The others
/// are reported, and directories are not merged.
/// Proves S10 of docs/semantics.md.
#[tokio::test]
async fn case_collisions_are_reported() {
    let world = World::new().await;
    for name in ["Readme", "README", "readme", "stra\u{df}e", "STRASSE", "\u{c4}", "\u{e4}", "b"] {
        world.put(&format!("/ada/{name}"), name.as_bytes()).await;
    }
    for (dir, file) in [("Dir", "x"), ("dir", "y")] {
        world.session.mkdir(&path(&format!("/ada/{dir}")), false).await.unwrap();
        world.put(&format!("/ada/{dir}/{file}"), b"z").await;
    }
    for (folds_case, overwrite, expected_files, failed) in
        [(false, false, 10, 0), (true, false, 5, 5), (true, true, 5, 5)]
    {
        let copy = tempfile::tempdir().unwrap();
        simulated::mount(copy.path(), DiskProfile { folds_case, ..DiskProfile::POSIX });
        let options = GetOptions { overwrite, ..GetOptions::standard() };
        let no_progress = Arc::new(NoProgress);
        let home = path("/ada");
        let report =
            world.session.get_tree(&home, copy.path(), &options, no_progress).await.unwrap();
        assert_eq!(
            (report.files, report.failed),
            (expected_files, failed),
            "{:?}",
            report.failures
        );
        for (name, error) in &report.failures {
            assert!(matches!(error, ClientError::Exists { .. }), "{name}: {error}");
            assert!(error.to_string().contains("only in case"), "{error}");
        }
        // The entry that wins a collision has only its own content.
        for entry in fs::read_dir(copy.path()).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_dir() {
                assert_eq!(fs::read_dir(entry.path()).unwrap().count(), 1);
            } else {
                assert_eq!(fs::read(entry.path()).unwrap(), entry.file_name().as_bytes());
            }
        }
    }
}

/// Runs a callback after a file is opened and before it is read.
struct BeforeRead<F>(F);

impl<F: Fn() + Send + Sync> Progress for BeforeRead<F> {
    fn found(&self, _files: u64, _bytes: u64) {
        (self.0)();
    }
}

/// Modifies an inline or chunked file between opening and reading it. The upload must store the original content or
/// fail.
/// Proves S4 of docs/semantics.md.
#[tokio::test]
async fn file_modified_during_upload_stays_consistent() {
    let world = World::new().await;
    let local = world.dir.path().join("file");
    let other = world.dir.path().join("other");
    for (name, length) in [("small", 1000), ("large", 3 * MIB)] {
        let (old, new) = (noise(length, 1), noise(length, 2));
        let target = path(&format!("/ada/{name}"));
        let try_put = async |modify: &(dyn Fn() + Send + Sync)| {
            fs::write(&local, &old).unwrap();
            let options = PutOptions::standard();
            world.session.put_file(&local, &target, &options, &BeforeRead(modify)).await
        };
        // Replaced: the open file is still read to its end.
        let replace = || {
            fs::write(&other, &new).unwrap();
            fs::rename(&other, &local).unwrap();
        };
        assert_eq!(try_put(&replace).await.unwrap().version, 1);
        assert!(world.get(target.to_string().as_str()).await.unwrap() == old);
        // Removed: the open file is still read.
        assert_eq!(try_put(&|| fs::remove_file(&local).unwrap()).await.unwrap().version, 2);
        assert!(world.get(target.to_string().as_str()).await.unwrap() == old);
        // Extended: only the length at the time of opening is uploaded.
        let grow = || fs::write(&local, [&old[..], b"more"].concat()).unwrap();
        assert_eq!(try_put(&grow).await.unwrap().version, 3);
        assert!(world.get(target.to_string().as_str()).await.unwrap() == old);
        // Truncated: the upload fails and creates no version.
        let cut = || fs::write(&local, &old[..length / 2]).unwrap();
        let rejected = try_put(&cut).await.unwrap_err();
        assert!(matches!(rejected, ClientError::SourceChanged { .. }), "{rejected:?}");
        assert_eq!(try_put(&|| ()).await.unwrap().version, 4);
    }
}

/// A folder with mode 0700 is never accessible to others: during a download, over an existing folder with a wider mode,
/// or after a remote copy. A read-only folder can be downloaded again. Modes are checked before each file and at the
/// end.
#[tokio::test]
async fn private_folder_stays_private() {
    let world = World::new().await;
    let (local, copy) = (world.dir.path().join("local"), world.dir.path().join("copy"));
    fs::create_dir_all(local.join("below")).unwrap();
    for file in ["note", "below/note"] {
        fs::write(local.join(file), b"secret").unwrap();
    }
    let set_mode = |path: PathBuf, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    };
    set_mode(local.join("below"), 0o500);
    set_mode(local.clone(), 0o700);
    let (remote, no_progress) = (path("/ada/one"), Arc::new(NoProgress));
    let options = PutTreeOptions::standard();
    assert_clean(&world.session.put_tree(&local, &remote, &options, no_progress).await.unwrap());
    let other = path("/ada/other");
    world.session.copy(&remote, &other, true, &NoProgress).await.unwrap();

    let mode = |path: &Path| fs::metadata(path).map_or(0, |found| found.mode() & 0o777);
    for (remote, exists) in [(&remote, false), (&remote, true), (&other, false)] {
        if exists {
            fs::create_dir_all(copy.join("below")).unwrap();
            set_mode(copy.join("below"), 0o755);
            set_mode(copy.clone(), 0o755);
        }
        for _ in 0..2 {
            let (root, checks) = (copy.clone(), Arc::new(AtomicU64::new(0)));
            let counted = Arc::clone(&checks);
            let check_mode = move || {
                assert_eq!(mode(&root), 0o700, "{root:?} is open to others");
                counted.fetch_add(1, Ordering::Relaxed);
            };
            let options = GetOptions { overwrite: true, ..GetOptions::standard() };
            let download =
                world.session.get_tree(remote, &copy, &options, Arc::new(BeforeRead(check_mode)));
            assert_clean(&download.await.unwrap());
            assert_eq!(checks.load(Ordering::Relaxed), 2);
            assert_eq!((mode(&copy), mode(&copy.join("below"))), (0o700, 0o500));
            assert_eq!(tree_state(&copy), tree_state(&local));
        }
        set_mode(copy.join("below"), 0o700);
        fs::remove_dir_all(&copy).unwrap();
    }
    set_mode(local.join("below"), 0o700);
}
