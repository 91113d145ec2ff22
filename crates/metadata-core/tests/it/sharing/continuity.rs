//! Key rotation on demand, and the history that stays visible when access lists change or items move. Most tests
//! compare core versions, because members must replay old log entries with the old behaviour.

use super::*;

/// A folder with a file of three versions. Bob joined the folder's access list after the second was written.
fn history(version: u32) -> (World, InodeId, InodeId) {
    let mut world = World::of_version(version);
    let folder = world.make(world.home(), "folder", Kind::Directory);
    let file = world.make(folder, "file", Kind::File);
    world.write_as(ALICE, file);
    world.set_list(folder, &[BOB], false);
    world.write_as(ALICE, file);
    assert_eq!(world.visible_versions(BOB, file), 2);
    (world, folder, file)
}

#[test]
fn current_key_can_be_rotated() {
    for (version, expected) in [(7, Err(Rejection::Invalid(Rule::NothingToRenew))), (8, Ok(()))] {
        let (mut world, folder, file) = history(version);
        let (name, before) = (key(folder, "file"), world.generation(file));
        assert_eq!(world.rotate(CAROL, name), Err(Rejection::Denied));
        assert_eq!(world.rotate(BOB, name), expected);
        let mut draft = Draft::new();
        world.moved(&mut draft, name, key(folder, "other"), true);
        assert_eq!(world.submit(BOB, &draft, &[folder]), expected);
        assert_eq!(world.generation(file) - before, if expected.is_ok() { 2 } else { 0 });
        assert_eq!(world.visible_versions(BOB, file), 2);
    }
}

#[test]
fn joining_list_leaves_visible_history_unchanged() {
    for (version, expected) in [(7, [1, 1]), (8, [2, 1])] {
        let (mut world, _, file) = history(version);
        // Setting the same access list a second time must not change the visible history.
        for _ in 0..2 {
            world.set_list(file, &[BOB, CAROL], true);
            assert_eq!([BOB, CAROL].map(|it| world.visible_versions(it, file)), expected);
        }
    }
}

#[test]
fn intermediate_vault_hides_no_history() {
    for (version, by_rekey, expected) in [(7, true, 1), (7, false, 1), (8, true, 2), (8, false, 2)]
    {
        let (mut world, folder, _) = history(version);
        let middle = world.make(folder, "middle", Kind::Directory);
        let inner = world.make(middle, "inner", Kind::File);
        world.set_list(inner, &[], false);
        world.write_as(ALICE, inner);
        world.set_list(middle, &[CAROL], false);
        if by_rekey {
            world.refresh(ALICE, inner);
        } else {
            world.set_list(inner, &[], false);
        }
        assert_eq!([BOB, CAROL].map(|it| world.visible_versions(it, inner)), [expected, 1]);
    }
}

#[test]
fn foreign_or_restricted_history_stays_hidden() {
    for version in [7, 8, 11] {
        let (mut world, folder, file) = history(version);
        let private = world.make(world.home(), "private", Kind::File);
        world.set_list(private, &[CAROL], false);
        world.write_as(ALICE, private);
        world.relocate(ALICE, private, folder);
        world.refresh(ALICE, private);
        assert_eq!([BOB, CAROL].map(|it| world.visible_versions(it, private)), [1, 2]);

        world.set_list(file, &[], true);
        world.write_as(ALICE, file);
        world.set_list(file, &[BOB], false);
        assert_eq!(world.visible_versions(BOB, file), 1);
    }
}

#[test]
fn zero_expiry_removes_home_access_row() {
    for (version, rows) in [(7, 1), (8, 0)] {
        let mut world = World::of_version(version);
        let home = world.home();
        let mut draft = Draft::new();
        world.share(&mut draft, home, &[(BOB, Role::Writer, Some(LogTime::ZERO))], false);
        world.submit(ALICE, &draft, &[home]).unwrap();
        assert_eq!(
            query::sharers(&world.cluster.tables, &world.principal_of(BOB)).unwrap().len(),
            rows
        );
    }
}

#[test]
fn leaving_adopted_directory_reveals_no_history() {
    // Core version 7 reveals the earlier history, and must keep doing so, because members replay its log entries.
    for (version, expected) in [(7, 2), (8, 1), (11, 1)] {
        let (mut world, folder, _) = history(version);
        let private = world.make(world.home(), "private", Kind::Directory);
        let letter = world.make(private, "letter", Kind::File);
        world.write_as(ALICE, letter);
        world.relocate(ALICE, private, folder);
        world.relocate(BOB, letter, folder);
        assert_eq!(world.visible_versions(BOB, letter), expected);
    }
}

#[test]
fn expired_member_can_rejoin_with_history() {
    for (version, expected) in [(7, 1), (8, 2)] {
        let (mut world, _, file) = history(version);
        let mut draft = Draft::new();
        world.share(&mut draft, file, &[(BOB, Role::Writer, Some(world.cluster.time()))], false);
        world.submit(ALICE, &draft, &[file]).unwrap();
        world.set_list(file, &[BOB], true);
        assert_eq!(world.visible_versions(BOB, file), expected);
    }
}

/// Proves S61 of docs/semantics.md.
#[test]
fn move_preserves_history_for_continuing_readers() {
    for (version, expected) in [(10, [1, 1, 1]), (11, [2, 1, 1])] {
        let (mut world, folder, file) = history(version);
        let other = world.make(world.home(), "other", Kind::Directory);
        world.set_list(other, &[BOB, CAROL], true);
        world.relocate(ALICE, file, other);
        // Bob keeps his history after leaving the old folder's list. Dave gains none: he had no access at the time of
        // the move.
        world.set_list(folder, &[DAVE], false);
        world.set_list(other, &[BOB, CAROL, DAVE], true);
        assert_eq!([BOB, CAROL, DAVE].map(|it| world.visible_versions(it, file)), expected);
    }
}

#[test]
fn interrupted_access_ends_preserved_history() {
    let interruptions: [fn(&mut World, InodeId, InodeId); 2] = [
        |world, other, _| {
            world.set_list(other, &[], false);
            world.set_list(other, &[BOB], false);
        },
        |world, other, file| {
            world.relocate(ALICE, file, world.home());
            world.relocate(ALICE, file, other);
        },
    ];
    for interrupt in interruptions {
        let (mut world, _, file) = history(11);
        let other = world.make(world.home(), "other", Kind::Directory);
        world.set_list(other, &[BOB], false);
        world.relocate(ALICE, file, other);
        assert_eq!(world.visible_versions(BOB, file), 2);
        interrupt(&mut world, other, file);
        assert_eq!(world.visible_versions(BOB, file), 1);
    }
}

/// Bob gained access to `older` before he gained access to `second`. Moving items into and out of `older` must not
/// change what he or Carol can see.
#[test]
fn moves_through_adopted_directory_preserve_history() {
    let mut world = World::of_version(11);
    let first = world.make(world.home(), "first", Kind::Directory);
    let older = world.make(first, "older", Kind::Directory);
    world.set_list(first, &[BOB], false);
    let second = world.make(world.home(), "second", Kind::Directory);
    let [file, inner] = [second, older].map(|it| world.make(it, "file", Kind::File));
    for _ in 0..2 {
        [file, inner].into_iter().for_each(|it| world.write_as(ALICE, it));
        world.set_list(second, &[BOB, CAROL], false);
    }
    let visible = |world: &World| {
        [(BOB, file), (BOB, inner), (CAROL, file), (CAROL, inner)]
            .map(|(who, it)| world.visible_versions(who, it))
    };
    for (item, into) in [(older, second), (file, older), (inner, second), (inner, older)] {
        world.relocate(ALICE, item, into);
        assert_eq!(visible(&world), [2, 3, 2, 1]);
    }
}

#[test]
fn lifting_restriction_preserves_members_history() {
    for (version, expected) in [(10, [1, 1]), (11, [3, 1])] {
        let (mut world, folder, file) = history(version);
        world.set_list(folder, &[BOB, CAROL], false);
        world.set_list(file, &[BOB], true);
        world.write_as(ALICE, file);
        world.set_list(file, &[], false);
        assert_eq!([BOB, CAROL].map(|it| world.visible_versions(it, file)), expected);
    }
}

/// Proves S61 of docs/semantics.md.
#[test]
fn group_members_keep_history_in_restricted_folder() {
    for (version, expected) in [(10, [1, 1]), (11, [3, 2])] {
        let mut world = World::of_version(version);
        let plans = world.make(world.team.2, "plans", Kind::Directory);
        let file = world.make(plans, "file", Kind::File);
        for _ in 0..2 {
            world.write_as(ALICE, file);
            world.set_team(&[(BOB, false)]);
        }
        let hr = world.make(world.team.2, "hr", Kind::Directory);
        world.set_group_list(ALICE, hr, &[(ALICE, Role::Admin), (BOB, Role::Reader)], true);
        world.relocate(ALICE, plans, hr);
        assert_eq!([ALICE, BOB].map(|it| world.visible_versions(it, file)), expected);
    }
}

#[test]
fn listed_group_keeps_inherited_history() {
    let (mut world, _, file) = history(11);
    world.write_as(ALICE, file);
    world.set_team(&[(BOB, false)]);
    world.set_list(file, &[TEAM], false);
    world.relocate(ALICE, file, world.home());
    assert_eq!(world.visible_versions(BOB, file), 3);
}
