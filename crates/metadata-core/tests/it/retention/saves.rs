//! A document's history must not depend on how an editor saves it. Core version 10 still treats the files that a save
//! replaces as trash.

use coffer_metadata_core::query::Want;
use coffer_metadata_core::retention::{has_gap, needs_scan};

use super::*;

const TRASH: PurgeParts = PurgeParts::selected(true, false);
const VERSIONS: PurgeParts = PurgeParts::selected(false, true);
const HOUR_MS: u64 = 60 * 60 * 1000;

#[derive(Clone, Copy, Debug)]
enum Editor {
    /// Renames a new file over the old one, as `sed -i` does.
    Renames,
    /// Renames the old file to a backup name and deletes it after saving, as vim does.
    DeletesBackup,
    /// Renames the old file to a backup name, where it stays until the next save replaces it, as Emacs does.
    KeepsBackup,
}

/// The save strategies under which old files become versions of the document itself, not of its backup file.
const EDITORS: [Editor; 2] = [Editor::Renames, Editor::DeletesBackup];

impl World {
    /// A cluster in which `/docs/f` was saved three times, an hour apart. Its successive inodes are `f0` to `f3`.
    fn with_saves(version: u32, editor: Editor) -> Self {
        let mut world = Self::of_version(version);
        let home = world.home;
        world.act(|draft, it| draft.create_directory(it, key(home, "docs"), inode("docs")));
        world.create("f", 0);
        for number in 1..=3 {
            world.advance_time(HOUR_MS);
            match editor {
                Editor::Renames => {
                    world.create("new", number);
                    world.rename("new", "f");
                }
                Editor::DeletesBackup => {
                    world.rename("f", "f~");
                    world.create("f", number);
                    world.remove("f~");
                }
                Editor::KeepsBackup => {
                    world.rename("f", "f~");
                    world.create("f", number);
                }
            }
        }
        world
    }

    fn create(&mut self, name: &str, number: u64) {
        let file = inode(&format!("f{number}"));
        self.act(|draft, it| draft.create_file(it, key(inode("docs"), name), file, &[number + 1]));
    }

    fn rename(&mut self, from: &str, to: &str) {
        self.act(|draft, it| draft.rename(it, key(inode("docs"), from), key(inode("docs"), to)));
    }

    fn remove(&mut self, name: &str) {
        self.act(|draft, it| draft.remove(it, key(inode("docs"), name), false));
    }

    /// The number of versions that remain of `f0` and `f1`, the document's two oldest inodes.
    fn old_version_count(&self) -> usize {
        self.versions("f0") + self.versions("f1")
    }

    fn trash_rows(&self, replaced: bool) -> usize {
        let (tables, caller) = (&self.cluster.tables, self.alice.principal);
        query::trash(tables, caller, &self.home, None, 99, &Want::default(), replaced)
            .unwrap()
            .0
            .len()
    }

    /// The bytes used by previous versions, and by trash.
    fn measure(&self, target: &PurgeTarget) -> (u64, u64) {
        let size = query::history_size(&self.cluster.tables, self.alice.principal, target, &[]);
        size.map(|size| (size.version_bytes, size.trash_bytes)).unwrap()
    }
}

/// Proves S16, S28 of docs/semantics.md.
#[test]
fn saved_versions_survive_expiry_and_trash_purge() {
    for editor in EDITORS.into_iter().chain([Editor::KeepsBackup]) {
        for (version, kept) in [(10, 0), (11, 2)] {
            let mut expiring = World::with_saves(version, editor);
            expiring.advance_time(2 * RETENTION_MS);
            let mut purged = World::with_saves(version, editor);
            purged.request(directory_target(purged.home), TRASH);
            purged.advance_time(HOLD_MS);
            assert_eq!(
                [expiring.old_version_count(), purged.old_version_count()],
                [kept; 2],
                "{editor:?} {version}"
            );
            assert_eq!(query::next_purge(&expiring.cluster.tables).unwrap(), None);
        }
    }
}

#[test]
fn upgrade_protects_earlier_saved_versions() {
    let mut world = World::with_saves(10, Editor::Renames);
    world.cluster.system(SystemOp::CoreVersion { version: 11 });
    world.advance_time(2 * RETENTION_MS);
    check_ignored("it is a version", &mut world.cluster, SystemOp::Purge { inode: inode("f0") });
    assert_eq!(world.old_version_count(), 2);
}

#[test]
fn version_purge_frees_predicted_size() {
    for editor in EDITORS {
        let mut world = World::with_saves(11, editor);
        let (docs, before) = (inode("docs"), world.cluster.revision());
        let target = PurgeTarget { directory: docs, tag: Some(key(docs, "f").tag) };
        assert_eq!((world.trash_rows(false), world.trash_rows(true) >= 2), (0, true));
        let (versions, trash) = world.measure(&target);
        assert_eq!(
            (world.measure(&directory_target(docs)), trash),
            ((versions, 0), 0),
            "{editor:?}"
        );
        let used = |world: &World| query::usage(&world.cluster.tables, &world.home).unwrap().bytes;
        let expected = used(&world) - versions;
        world.request(target, VERSIONS);
        world.advance_time(HOLD_MS);
        assert_eq!(
            (world.old_version_count(), world.versions("f3"), used(&world)),
            (0, 1, expected)
        );
        assert!(has_gap(&world.cluster.tables, &docs, before - 8).unwrap(), "{editor:?}");
    }
}

/// Proves S28 of docs/semantics.md.
#[test]
fn saved_versions_follow_renames_and_deletion() {
    for editor in EDITORS {
        let mut world = World::with_saves(11, editor);
        world.rename("f", "g");
        world.create("new", 4);
        world.rename("new", "g");
        world.advance_time(2 * RETENTION_MS);
        assert_eq!((world.old_version_count(), world.trash_rows(false)), (2, 0), "{editor:?}");
        world.remove("g");
        assert_eq!(world.trash_rows(false), world.trash_rows(true));
        assert_eq!(world.measure(&directory_target(inode("docs"))).0, 0);
        world.advance_time(RETENTION_MS);
        assert_eq!(world.old_version_count(), 2, "{editor:?}");
        world.advance_time(1);
        assert_eq!((world.old_version_count(), world.trash_rows(true)), (0, 0), "{editor:?}");
        assert!(!needs_scan(&world.cluster.tables).unwrap());
    }
}

#[test]
fn saved_versions_are_purged_with_deleted_item() {
    for (editor, directory) in EDITORS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut world = World::with_saves(11, editor);
        let name = if directory { key(world.home, "docs") } else { key(inode("docs"), "f") };
        world.act(|draft, cluster| draft.remove(cluster, name, false));
        world.request(directory_target(world.home), VERSIONS);
        world.advance_time(HOLD_MS);
        assert_eq!(world.old_version_count(), 2, "{editor:?}");
        world.request(directory_target(world.home), TRASH);
        world.advance_time(HOLD_MS);
        assert_eq!((world.old_version_count(), world.trash_rows(true)), (0, 0), "{editor:?}");
    }
}

/// Proves S74 of docs/semantics.md.
#[test]
fn rule_applies_to_saved_versions() {
    for editor in EDITORS {
        let mut world = World::with_saves(11, editor);
        world.set_rule(inode("docs"), "all:90d");
        world.advance_time(89 * DAY_MS);
        assert_eq!(world.old_version_count(), 2, "{editor:?}");
        world.advance_time(2 * DAY_MS);
        assert_eq!((world.old_version_count(), world.versions("f3")), (0, 1), "{editor:?}");
    }
}

/// Proves S15 of docs/semantics.md.
#[test]
fn deleted_file_stays_trash_after_name_reuse() {
    let scenarios: [fn(&mut World); 3] = [
        |world| {
            world.remove("f");
            world.create("f", 1);
        },
        // The renamed file is deleted too late to count as an editor's backup.
        |world| {
            world.rename("f", "old");
            world.create("f", 1);
            world.advance_time(HOUR_MS);
            world.remove("old");
        },
        // The renamed file was edited, so it is not an editor's backup.
        |world| {
            world.rename("f", "old");
            world.create("f", 1);
            world.act(|draft, cluster| draft.commit(cluster, inode("f0"), &[9]));
            world.remove("old");
        },
    ];
    for (number, scenario) in scenarios.into_iter().enumerate() {
        let mut world = World::of_version(11);
        let home = world.home;
        world.act(|draft, it| draft.create_directory(it, key(home, "docs"), inode("docs")));
        world.create("f", 0);
        scenario(&mut world);
        assert_eq!(world.trash_rows(false), 1, "{number}");
        world.advance_time(RETENTION_MS + 1);
        assert_eq!((world.versions("f0"), world.versions("f1")), (0, 1), "{number}");
    }
}

/// Proves S73 of docs/semantics.md.
#[test]
fn name_reuse_during_hold_keeps_purge_scope() {
    for editor in EDITORS {
        for (parts, restores, kept) in
            [(TRASH, false, 0), (TRASH, true, 2), (VERSIONS, false, 2), (VERSIONS, true, 2)]
        {
            let mut world = World::with_saves(11, editor);
            world.remove("f");
            world.request(directory_target(world.home), parts);
            if restores {
                let name = key(inode("docs"), "f");
                world.act(|draft, it| draft.undelete(it, name, inode("f3"), Kind::File));
            } else {
                world.create("f", 4);
            }
            world.advance_time(HOLD_MS);
            assert_eq!(world.old_version_count(), kept, "{editor:?} {parts:?} {restores}");
        }
    }
}

#[test]
fn purge_finds_versions_of_purged_successors() {
    for (from, to) in [("g", "h"), ("h", "g")] {
        let mut world = World::with_saves(11, Editor::Renames);
        world.create("new", 4);
        world.rename("new", from);
        world.create("new", 5);
        world.rename("new", from);
        world.rename(from, to);
        world.create("new", 6);
        world.rename("new", to);
        world.request(directory_target(world.home), VERSIONS);
        world.advance_time(HOLD_MS);
        assert_eq!(world.trash_rows(true), 0, "{from} to {to}");
    }

    // Create more backup files than fit in one page of the purge scan.
    let mut world = World::with_saves(11, Editor::DeletesBackup);
    for number in 4..270 {
        world.rename("f", "f~");
        world.create("f", number);
        world.remove("f~");
    }
    world.remove("f");
    let docs = inode("docs");
    world.request(PurgeTarget { directory: docs, tag: Some(key(docs, "f").tag) }, TRASH);
    world.advance_time(HOLD_MS);
    assert_eq!(world.trash_rows(true), 0);
}
