//! Queries by inode: paths, vaults below a directory, and earlier keys and access records.

use super::revoke::restricted_folder;
use super::*;

/// Creates `outer/middle/inner/file` in Alice's home, with `outer` shared with Bob and `inner` with Carol.
fn nested() -> (World, [InodeId; 4]) {
    let mut world = World::of_version(8);
    let outer = world.make(world.home(), "outer", Kind::Directory);
    let middle = world.make(outer, "middle", Kind::Directory);
    let inner = world.make(middle, "inner", Kind::Directory);
    let file = world.make(inner, "file", Kind::File);
    world.set_list(outer, &[BOB], false);
    world.set_list(inner, &[CAROL], false);
    (world, [outer, middle, inner, file])
}

/// The result, or `None` if the query is denied.
fn allowed<T>(result: Result<T, QueryError>) -> Option<T> {
    (!matches!(result, Err(QueryError::Denied))).then(|| result.unwrap())
}

/// The inodes on a path, beginning with its root.
fn path(world: &World, person: usize, inode: InodeId) -> Option<Vec<InodeId>> {
    let found = allowed(query::path(&world.cluster.tables, world.principal_of(person), &inode))?;
    Some([found.root].into_iter().chain(found.steps.iter().map(|step| step.inode)).collect())
}

fn below(world: &World, person: usize, inode: InodeId) -> Option<Vec<InodeId>> {
    allowed(query::vaults_below(&world.cluster.tables, world.principal_of(person), &inode))
}

#[test]
fn path_starts_at_outermost_readable_vault() {
    let (mut world, [outer, middle, inner, file]) = nested();
    assert_eq!(path(&world, ALICE, file).unwrap(), [world.home(), outer, middle, inner, file]);
    assert_eq!(path(&world, BOB, file).unwrap(), [outer, middle, inner, file]);
    assert_eq!(path(&world, CAROL, file).unwrap(), [inner, file]);
    assert_eq!((path(&world, CAROL, middle), path(&world, DAVE, file)), (None, None));

    world.set_list(middle, &[], true);
    world.set_list(inner, &[BOB], false);
    assert_eq!(path(&world, BOB, file).unwrap(), [inner, file], "not through a restricted folder");
    world.relocate(ALICE, inner, outer);
    assert_eq!(path(&world, BOB, file).unwrap(), [outer, inner, file]);
}

#[test]
fn removed_inode_keeps_last_path() {
    let (mut world, [outer, middle, _, file]) = nested();
    let ask = |world: &World, person, inode| {
        query::path(&world.cluster.tables, world.principal_of(person), &inode)
    };
    let live = ask(&world, BOB, file).unwrap();
    assert!(live.is_live && live.steps.last().unwrap().head.is_some());
    world.remove(ALICE, middle);
    let removed = ask(&world, BOB, file).unwrap();
    assert!(removed.is_linked && !removed.is_live && !ask(&world, BOB, middle).unwrap().is_linked);
    assert_eq!(path(&world, BOB, middle).unwrap(), [outer, middle]);
    world.set_list(outer, &[BOB, DAVE], false);
    assert!(
        matches!(ask(&world, DAVE, file), Err(QueryError::NotFound)),
        "removed before he joined"
    );
}

#[test]
fn vaults_below_are_linked_readable_and_outermost_first() {
    let (mut world, [outer, middle, inner, file]) = nested();
    world.set_list(file, &[], true);
    assert_eq!(below(&world, ALICE, world.home()).unwrap(), [outer, inner, file]);
    assert_eq!(below(&world, BOB, outer).unwrap(), [inner]);
    assert_eq!(below(&world, CAROL, outer), None);
    world.remove(ALICE, middle);
    assert_eq!(below(&world, ALICE, outer).unwrap(), []);
    assert_eq!(below(&world, ALICE, middle).unwrap(), [inner, file]);
}

#[test]
fn group_admin_sees_restricted_list_only() {
    let (mut world, folder, file) = restricted_folder(8);
    world.set_team(&[(DAVE, false)]);
    let (tables, alice) = (&world.cluster.tables, world.principal_of(ALICE));
    for (person, expected) in [(ALICE, Some(folder)), (DAVE, None)] {
        let vaults = allowed(query::vaults(tables, world.principal_of(person), &folder));
        assert_eq!(vaults.map(|vaults| vaults[0].vault), expected);
        let (shared, _) = query::shared_with(
            tables,
            world.principal_of(person),
            &world.principal_of(CAROL),
            None,
            9,
        )
        .unwrap();
        assert_eq!(shared.first().map(|it| it.vault.vault), expected);
        assert_eq!(path(&world, person, file), expected.map(|folder| vec![world.team.2, folder]));
    }
    let step = query::path(tables, alice, &folder).unwrap().steps.remove(0);
    assert!(step.attrs.is_none() && step.vault.is_none());
    assert_eq!(allowed(query::earlier_keys(tables, alice, &folder, 2)), None);
}

#[test]
fn previous_records_chain_to_first() {
    let mut world = World::of_version(8);
    let home = world.team.2;
    let current = |world: &World| world.vault(home).unwrap().record;
    let mut hashes = vec![current(&world)];
    world.set_team(&[(BOB, false)]);
    hashes.push(current(&world));
    world.revoke(BOB, home, BOB).unwrap();
    hashes.push(current(&world));
    world.refresh(ALICE, home);
    let tables = &world.cluster.tables;
    let mut found = query::access_record(tables, &current(&world)).unwrap().unwrap();
    while let Some(previous) = query::previous_record(tables, &found.record).unwrap() {
        assert_eq!(
            (Some(previous.record.hash), previous.replaced),
            (hashes.pop(), Some(found.record.at))
        );
        found = previous;
    }
    assert_eq!(hashes, []);
}

#[test]
fn earlier_keys_continue_vault_keys() {
    let mut world = World::of_version(8);
    for _ in 0..1027 {
        world.set_team(&[]);
    }
    let (tables, home) = (&world.cluster.tables, world.team.2);
    let mut vault = query::vaults(tables, world.principal_of(ALICE), &home).unwrap().remove(0);
    assert_eq!(vault.former_keys, []);
    vault.load_previous_keys(tables).unwrap();
    let mut keys = vault.former_keys;
    let oldest = keys.last().unwrap().generation;
    assert_eq!(keys.len(), 1024);
    keys.extend(query::earlier_keys(tables, world.principal_of(ALICE), &home, oldest).unwrap());
    assert!(keys.iter().map(|key| key.generation).eq((1..=1027).rev()));
    assert_eq!(allowed(query::earlier_keys(tables, world.principal_of(BOB), &home, oldest)), None);
}

#[test]
fn restricted_group_vaults_are_found_via_admins() {
    let (mut world, folder, file) = restricted_folder(8);
    world.set_group_list(BOB, file, &[(BOB, Role::Admin)], false);
    assert_eq!(below(&world, CAROL, folder).unwrap(), [file]);
    assert_eq!(below(&world, ALICE, world.team.2).unwrap(), []);
}
