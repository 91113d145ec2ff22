//! Disks that fold case, round times or store no modes.

use std::time::{Duration, UNIX_EPOCH};

use super::*;
use crate::local::disk::{DiskProfile, simulated};

/// Rounds the mtimes and resets the modes in a tree, as a disk with this profile would.
pub(super) fn apply_disk_limits(path: &Path, disk: DiskProfile) {
    let found = fs::symlink_metadata(path).unwrap();
    if found.is_symlink() {
        return;
    }
    if found.is_dir() {
        fs::read_dir(path)
            .unwrap()
            .for_each(|entry| apply_disk_limits(&entry.unwrap().path(), disk));
    }
    if !disk.keeps_modes {
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
    }
    let exact = crate::file::upload::mtime_ns(&found);
    set_time(path, exact - exact % disk.time_unit_ns);
}

pub(super) fn set_time(path: &Path, mtime_ns: i64) {
    let time = UNIX_EPOCH + Duration::from_nanos(mtime_ns.unsigned_abs());
    fs::File::open(path).unwrap().set_modified(time).unwrap();
}

#[tokio::test]
async fn case_change_renames_on_case_insensitive_disk() {
    let trees = Trees::with(&["a", "notes/file"]).await;
    simulated::mount(&trees.local, DiskProfile { folds_case: true, ..DiskProfile::POSIX });
    let inode = trees.ada.stat(&path("/ada/t/notes")).await.unwrap().inode;

    trees.ada.rename(&path("/ada/t/notes"), &path("/ada/t/Notes")).await.unwrap();
    assert_numbers(&trees.down(&MIRROR).await, [0, 1, 0, 0]);
    assert_eq!(trees.files(), ["Notes/file", "a"]);

    trees.rename("Notes", "NOTES");
    trees.write("NOTES/file", "edited");
    assert_eq!(trees.up(&MIRROR).await.failed, 0);
    assert_eq!(names(&trees.ada, "/ada/t").await, ["NOTES", "a"]);
    assert_eq!(trees.ada.stat(&path("/ada/t/NOTES")).await.unwrap().inode, inode);
    assert_eq!(trees.stored("NOTES/file").await, "edited");

    // A name that the disk cannot store is reported, and not treated as deleted.
    trees.store("A", "another file").await;
    let report = trees.down(&MIRROR).await;
    assert_eq!((numbers(&report), &*report.failures[0].0), ([0, 0, 0, 1], "A"));
    assert_eq!((trees.read("a"), trees.files().len()), ("a".to_owned(), 2));
    let report = trees.up(&MIRROR).await;
    assert_eq!((numbers(&report), report.skipped), ([0; 4], 1));
}

#[tokio::test]
async fn fat_sync_converges_and_keeps_attributes() {
    let trees = Trees::with(&["dir/file"]).await;
    let file = path("/ada/t/dir/file");
    trees.ada.set_mode(&file, 0o600).await.unwrap();
    trees.ada.symlink(&path("/ada/t/link"), b"dir").await.unwrap();
    fs::remove_dir_all(&trees.local).unwrap();
    simulated::mount(&trees.local, DiskProfile::FAT);
    let report = trees.down(&MIRROR).await;
    assert_eq!((numbers(&report), report.skipped), ([3, 0, 0, 0], 1));
    apply_disk_limits(&trees.local, DiskProfile::FAT);

    assert_numbers(&trees.down(&MIRROR).await, [0; 4]);
    assert_numbers(&trees.up(&MIRROR).await, [0; 4]);
    let (dir, options) = (trees.local.join("dir"), GetOptions::standard());
    let resumed =
        trees.ada.get_tree(&path("/ada/t/dir"), &dir, &options, Arc::new(NoProgress)).await;
    assert_eq!(resumed.unwrap().failed, 0);

    trees.write("dir/file", "edited on the stick");
    apply_disk_limits(&trees.local, DiskProfile::FAT);
    assert_numbers(&trees.up(&MIRROR).await, [0, 1, 0, 0]);
    assert_eq!(trees.ada.stat(&file).await.unwrap().mode, 0o600);
}

#[tokio::test]
async fn close_times_are_decided_by_content() {
    let trees = Trees::with(&["changed", "same"]).await;
    let set_times = |seconds: i64| {
        for file in ["changed", "same"] {
            set_time(&trees.local.join(file), seconds * 1_000_000_000);
        }
    };
    set_times(1_750_000_000);
    trees.up(&APPLY).await;
    trees.write("changed", "CHANGED");
    set_times(1_750_000_001);
    let report = trees.up(&APPLY).await;
    assert_eq!((numbers(&report), report.bytes), ([0, 2, 0, 0], 7));
    assert_eq!(trees.stored("changed").await, "CHANGED");
    assert_numbers(&trees.up(&APPLY).await, [0; 4]);
}

#[tokio::test]
async fn directory_keeps_setgid_bit() {
    let trees = Trees::with(&["team/file"]).await;
    let team = trees.local.join("team");
    let mode = || fs::metadata(&team).unwrap().permissions().mode() & 0o7777;
    fs::set_permissions(&team, fs::Permissions::from_mode(0o2775)).unwrap();
    trees.up(&APPLY).await;
    assert_numbers(&trees.down(&APPLY).await, [0; 4]);
    assert_eq!(mode(), 0o2775);
    trees.ada.set_mode(&path("/ada/t/team"), 0o750).await.unwrap();
    assert_numbers(&trees.down(&APPLY).await, [0, 1, 0, 0]);
    assert_eq!(mode(), 0o2750);
}
