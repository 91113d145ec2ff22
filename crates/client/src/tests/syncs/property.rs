//! Random trees with odd names, exclusions and disk profiles. A failure prints its seed, which `COFFER_SEED` replays.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use coffer_model::object::Kind;
use fastrand::Rng;
use unicode_normalization::UnicodeNormalization;

use super::disks::{apply_disk_limits, set_time};
use super::*;
use crate::file::upload::mtime_ns;
use crate::local::disk::{DiskProfile, simulated};
use crate::types::filter::below;

const SEEDS: u64 = 80;
const NAMES: [&[u8]; 11] = [
    b"a",
    b"A",
    b"b",
    b"sub",
    b"x.tmp",
    b"X.TMP",
    "caf\u{e9}".as_bytes(),
    "cafe\u{301}".as_bytes(),
    "CAFE\u{301}".as_bytes(),
    b"caf\xe9.tmp",
    b".env",
];
const PATTERNS: [&str; 5] = ["*.tmp", "cafe\u{301}", "A", ".env", "/sub/b"];
const DISKS: [DiskProfile; 4] = [
    DiskProfile::POSIX,
    DiskProfile::FAT,
    DiskProfile { folds_case: true, ..DiskProfile::POSIX },
    DiskProfile { time_unit_ns: 1_000_000_000, ..DiskProfile::POSIX },
];

/// A file or symbolic link.
#[derive(Clone, Debug, PartialEq, Eq)]
struct File {
    is_link: bool,
    content: Vec<u8>,
    mode: u32,
    mtime_ns: i64,
}

/// Files by path, without Unicode normalisation. Bytes that are not UTF-8 are replaced.
type Files = BTreeMap<String, File>;

fn nfc(text: &str) -> String {
    text.nfc().collect()
}

/// Creates a random tree that is valid for the disk profile.
fn create_random_tree(dir: &Path, random: &mut Rng, disk: DiskProfile, depth: u8) {
    fs::create_dir(dir).unwrap();
    let mut taken = BTreeSet::new();
    for name in NAMES {
        let folded = nfc(&String::from_utf8_lossy(name)).to_lowercase();
        let rarity = if str::from_utf8(name).is_ok() { 3 } else { 12 };
        if random.u8(..rarity) > 0 || disk.folds_case && !taken.insert(folded) {
            continue;
        }
        let (entry_path, variant) = (dir.join(OsStr::from_bytes(name)), random.u8(..3));
        match random.u8(..8) {
            kind if depth < 2 && (kind < 2 || name == b"sub") => {
                create_random_tree(&entry_path, random, disk, depth + 1)
            }
            2 if disk.has_symlinks => symlink(variant.to_string(), entry_path).unwrap(),
            _ => {
                // All contents have the same length. Different contents have mtimes far enough apart that no disk
                // rounds them together.
                fs::write(&entry_path, [variant]).unwrap();
                fs::set_permissions(
                    &entry_path,
                    fs::Permissions::from_mode(0o640 + u32::from(random.u8(..2))),
                )
                .unwrap();
                let seconds = 1_750_000_000 + i64::from(variant) * 4;
                set_time(
                    &entry_path,
                    seconds * 1_000_000_000 + i64::from(random.u8(..3)) * 700_000_001,
                );
            }
        }
    }
}

fn local_files(dir: &Path, above: &str, files: &mut Files) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap).filter(|it| it.file_name() != TRASH)
    {
        let (path, found) =
            (below(above, &entry.file_name().to_string_lossy()), entry.metadata().unwrap());
        let (is_link, mode, mtime_ns) =
            (found.is_symlink(), found.permissions().mode(), mtime_ns(&found));
        if found.is_dir() {
            local_files(&entry.path(), &path, files);
            continue;
        }
        let content = match is_link {
            true => fs::read_link(entry.path()).unwrap().into_os_string().into_encoded_bytes(),
            false => fs::read(entry.path()).unwrap(),
        };
        files.insert(path, File { is_link, content, mode, mtime_ns });
    }
}

async fn remote_files(world: &World, top: &str) -> Files {
    let (_, mut walk) = world.session.walk_tree(&path(top), usize::MAX).await.unwrap();
    let mut files = Files::new();
    while let Some(visit) = walk.next().await.unwrap() {
        let (entry_path, stat) = (visit.path.exact(), visit.stat);
        let content = match stat.kind {
            Kind::Directory => continue,
            Kind::Symlink => stat.target.unwrap(),
            _ => world.get(&entry_path).await.unwrap(),
        };
        let file = File {
            is_link: stat.kind == Kind::Symlink,
            content,
            mode: stat.mode,
            mtime_ns: stat.mtime_ns,
        };
        files.insert(entry_path[top.len() + 1..].to_owned(), file);
    }
    files
}

/// The reference implementation of [`PATTERNS`].
fn is_excluded(patterns: &[&str], path: &str) -> bool {
    let path = nfc(path);
    patterns.iter().any(|pattern| match *pattern {
        "*.tmp" => path.split('/').any(|name| name.ends_with(".tmp")),
        "/sub/b" => path == "sub/b" || path.starts_with("sub/b/"),
        pattern => path.split('/').any(|name| name == nfc(pattern)),
    })
}

/// Runs and checks the sync for one seed. Returns whether it deleted something without a failure.
async fn check(world: &World, seed: u64) -> bool {
    let mut random = Rng::with_seed(seed);
    let (disk, is_upload) = (DISKS[usize::from(random.u8(..4))], random.u8(..2) == 0);
    let patterns: Vec<_> = PATTERNS.into_iter().filter(|_| random.u8(..3) == 0).collect();
    let options = SyncOptions { delete: random.u8(..4) > 0, ..mirror_without(&patterns) };
    let (session, top) = (&world.session, format!("/ada/{seed}"));
    let [local, origin] =
        ["local", "origin"].map(|name| world.dir.path().join(format!("{name}-{seed}")));
    create_random_tree(&origin, &mut random, DiskProfile::POSIX, 0);
    session
        .put_tree(&origin, &path(&top), &PutTreeOptions::standard(), Arc::new(NoProgress))
        .await
        .unwrap();
    create_random_tree(&local, &mut random, disk, 0);
    simulated::mount(&local, disk);

    let source_and_target = async || {
        apply_disk_limits(&local, disk);
        let (mut local_tree, remote_tree) = (Files::new(), remote_files(world, &top).await);
        local_files(&local, "", &mut local_tree);
        if is_upload { (local_tree, remote_tree) } else { (remote_tree, local_tree) }
    };
    let sync = async || match is_upload {
        true => session
            .sync_to_remote(&local, &path(&top), &options, Arc::new(NoProgress))
            .await
            .unwrap(),
        false => session
            .sync_to_local(&path(&top), &local, &options, Arc::new(NoProgress))
            .await
            .unwrap(),
    };
    let (source, before) = source_and_target().await;
    let report = sync().await;
    let (source_after, after) = source_and_target().await;
    let context = format!(
        "COFFER_SEED={seed}: upload {is_upload}, delete {}, {patterns:?}, {disk:?}\n{report:?}\nsource {:?}\nbefore {:?}\nafter {:?}",
        options.delete,
        source.keys(),
        before.keys(),
        after.keys(),
    );
    assert!(source == source_after, "the source has changed: {context}");
    for (_, error) in &report.failures {
        use ClientError::{Exists, Invalid, InvalidName};
        assert!(matches!(error, Exists { .. } | InvalidName { .. } | Invalid { .. }), "{context}");
    }

    let key = |path: &str| if disk.folds_case { nfc(path).to_lowercase() } else { nfc(path) };
    let matching = |files: &Files, path: &str| -> Vec<File> {
        files.iter().filter(|(it, _)| key(it) == key(path)).map(|(_, file)| file.clone()).collect()
    };
    let is_skipped = |path: &str, file: &File| {
        is_excluded(&patterns, path)
            || path.contains('\u{fffd}')
            || file.is_link && !disk.has_symlinks
    };
    for (path, file) in &before {
        let is_deleted = options.delete && report.failed == 0;
        let is_unselected = is_excluded(&patterns, path) || path.contains('\u{fffd}');
        if is_unselected || !is_deleted && matching(&source, path).is_empty() {
            assert!(matching(&after, path).contains(file), "{path} has changed: {context}");
        }
    }
    for path in after.keys().filter(|path| is_excluded(&patterns, path)) {
        assert!(!matching(&before, path).is_empty(), "{path} was copied: {context}");
    }
    if report.failed == 0 {
        for (path, file) in source.iter().filter(|(path, file)| !is_skipped(path, file)) {
            let is_copied = matching(&after, path).iter().any(|copy| copy.content == file.content);
            assert!(is_copied, "{path} was not copied: {context}");
        }
        // A target name may stay if it collides, on this disk, with an excluded name in the source.
        let folded: Vec<_> = patterns.iter().map(|pattern| key(pattern)).collect();
        let folded: Vec<_> = folded.iter().map(String::as_str).collect();
        let may_stay =
            |path: &str, file| is_skipped(path, file) || is_excluded(&folded, &key(path));
        for (path, file) in after.iter().filter(|_| options.delete && report.skipped == 0) {
            assert!(
                may_stay(path, file) || !matching(&source, path).is_empty(),
                "{path} was not deleted: {context}"
            );
        }
    }

    let second_run = sync().await;
    assert_eq!(numbers(&second_run)[..3], [0; 3], "second run {second_run:?}: {context}");
    assert!(
        source_and_target().await == (source, after),
        "the second run changed files: {context}"
    );
    report.failed == 0 && report.deleted > 0
}

/// Proves S29 of docs/semantics.md.
#[tokio::test]
async fn sync_is_idempotent_and_respects_exclusions() {
    let setting =
        |name| std::env::var(name).ok().map(|value: String| value.parse::<u64>().unwrap());
    let (first, count) = (setting("COFFER_SEED").unwrap_or(0), setting("SEEDS").unwrap_or(SEEDS));
    let (world, mut deleted) = (World::new().await, 0);
    for seed in first..first + count {
        deleted += u64::from(Box::pin(check(&world, seed)).await);
    }
    assert!(deleted >= count / 5, "only {deleted} of {count} runs deleted anything");
}
