//! Only what the user selected is copied or deleted, however its name is spelled.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::*;
use crate::local::disk::{DiskProfile, simulated};

const DECOMPOSED: &str = "Cafe\u{301}";

#[tokio::test]
async fn nfd_names_match_stored_names() {
    let file = format!("{DECOMPOSED}/u\u{308}");
    let trees = Trees::with(&[&file]).await;
    assert_numbers(&trees.up(&MIRROR).await, [0; 4]);
    assert_numbers(&trees.down(&MIRROR).await, [0; 4]);

    let force = GetOptions { overwrite: true, ..GetOptions::standard() };
    trees.store("Café/ü", "second").await;
    trees.ada.get_tree(&path("/ada/t"), &trees.local, &force, Arc::new(NoProgress)).await.unwrap();
    assert_eq!(trees.read(&file), "second");
    trees.store("Café/ü", "third").await;
    let composed = trees.local.join(DECOMPOSED).join("ü");
    trees.ada.get_file(&path("/ada/t/Café/ü"), &composed, &force, &NoProgress).await.unwrap();
    assert_eq!((trees.read(&file), trees.files()), ("third".to_owned(), vec![file.clone()]));

    trees.write(&file, "excluded");
    assert_numbers(&trees.up(&mirror_without(&[DECOMPOSED])).await, [0; 4]);
}

/// Proves S29 of docs/semantics.md.
#[tokio::test]
async fn excluded_files_stay_when_their_folder_is_deleted() {
    let files = ["app/conf/.env", "app/conf/other", "app/src/main.c"];
    let options = mirror_without(&[".env"]);

    let trees = Trees::with(&files).await;
    fs::write(trees.local.join(OsStr::from_bytes(b"app/caf\xe9")), "cannot be stored").unwrap();
    trees.ada.remove(&path("/ada/t/app"), true).await.unwrap();
    assert_numbers(&trees.down(&options).await, [0, 0, 2, 0]);
    assert_eq!(trees.files(), ["app/caf\u{fffd}", "app/conf/.env"]);
    trees.store("app", "a file").await;
    assert_numbers(&trees.down(&options).await, [0, 0, 0, 1]);
    assert_eq!(trees.files(), ["app/caf\u{fffd}", "app/conf/.env"]);

    let trees = Trees::with(&files).await;
    fs::remove_dir_all(trees.local.join("app")).unwrap();
    assert_eq!(trees.up(&options).await.deleted, 2);
    assert_eq!(names(&trees.ada, "/ada/t/app").await, ["conf"]);
    assert_eq!(names(&trees.ada, "/ada/t/app/conf").await, [".env"]);
}

#[tokio::test]
async fn mount_point_is_skipped_or_has_own_trash() {
    let trees = Trees::with(&["mnt/deep/kept", "old/file", "old/mnt/file"]).await;
    for mount in ["mnt", "old/mnt"] {
        simulated::mount(&trees.local.join(mount), DiskProfile::POSIX);
    }
    for removed in ["/ada/t/mnt/deep/kept", "/ada/t/old"] {
        trees.ada.remove(&path(removed), true).await.unwrap();
    }
    let one_disk = SyncOptions { selection: Selection::excluding(&[], true).unwrap(), ..MIRROR };
    let report = trees.down(&one_disk).await;
    assert_eq!((report.deleted, report.skipped, report.failed), (1, 1, 0), "{report:?}");
    assert_eq!(trees.files(), ["mnt/deep/kept", "old/mnt/file"]);

    let trash = trees.down(&MIRROR).await.trash.unwrap();
    assert!(trash.starts_with(trees.local.join("mnt")) && trash.join("deep/kept").exists());
    assert_numbers(&trees.down(&MIRROR).await, [0; 4]);
}

#[tokio::test]
async fn invalid_name_blocks_deletions_unless_excluded() {
    let trees = Trees::with(&["old"]).await;
    let invalid = trees.local.join(OsStr::from_bytes(b"caf\xe9.tmp"));
    fs::rename(trees.local.join("old"), invalid).unwrap();
    let report = trees.up(&MIRROR).await;
    assert_eq!((report.deleted, report.failed), (0, 2));
    let report = trees.up(&mirror_without(&["*.tmp"])).await;
    assert_eq!((report.deleted, report.failed), (1, 0));
    let selection = mirror_without(&["*.tmp"]).selection;
    let options = PutTreeOptions { selection, ..PutTreeOptions::standard() };
    let report =
        trees.ada.put_tree(&trees.local, &path("/ada/t"), &options, Arc::new(NoProgress)).await;
    assert_eq!(report.unwrap().failed, 0);
}

/// Proves S29 of docs/semantics.md.
#[tokio::test]
async fn inaccessible_folder_does_not_block_deletions() {
    let trees = Trees::with(&["1", "2", "dir/3", "dir/private/pay"]).await;
    let (bob, remote) = (trees.people.join("bob").await, path("/ada/t"));
    trees.people.give(&trees.ada, "/ada/t", "bob", Role::Writer).await;
    let private = path("/ada/t/dir/private");
    trees.ada.change_access(&private, &AccessChange::Restrict(true)).await.unwrap();
    let outcome = |report: SyncReport| (report.deleted, report.skipped, report.failures.len());

    trees.ada.remove(&path("/ada/t/1"), false).await.unwrap();
    let report = bob.sync_to_local(&remote, &trees.local, &MIRROR, Arc::new(NoProgress)).await;
    assert_eq!(outcome(report.unwrap()), (1, 1, 0));
    assert_eq!(trees.files(), ["2", "dir/3", "dir/private/pay"]);

    fs::remove_dir_all(trees.local.join("dir")).unwrap();
    let report = bob.sync_to_remote(&trees.local, &remote, &MIRROR, Arc::new(NoProgress)).await;
    assert_eq!(outcome(report.unwrap()), (1, 1, 0));
    assert_eq!(names(&trees.ada, "/ada/t/dir").await, ["private"]);
}
