//! Public shares and download counts.

use coffer_model::access::EVERYBODY;
use coffer_model::order::Decision;

use super::*;

/// A directory of Alice's, ready to publish, that holds a file with two versions.
fn published(version: u32) -> (World, InodeId, InodeId) {
    let mut world = World::of_version(version);
    let (public, file) = (inode("public"), inode("file"));
    let home = world.home();
    for (name, new_inode, kind) in
        [(key(home, "public"), public, Kind::Directory), (key(public, "file"), file, Kind::File)]
    {
        let mut draft = Draft::new();
        world.create(&mut draft, name, new_inode, kind);
        world.submit(ALICE, &draft, &[]).unwrap();
    }
    world.write_as(ALICE, file);
    (world, public, file)
}

/// Adds a public grant to a directory's access list, applying `change` to the access record first.
fn publish(
    world: &mut World,
    inode: InodeId,
    everybody: Member,
    change: impl Fn(&mut AccessLeaf),
) -> Result<(), Rejection> {
    let mut draft = Draft::new();
    world.share(&mut draft, inode, &[], true);
    let mut members = vec![world.member(ALICE, Role::Admin, None), everybody];
    members.sort_by_key(|member| member.principal);
    let (list, keys) =
        (draft.blob(encode(&members)), draft.blob(encode(&world.keys_for(&members))));
    let Some(Op::Share { vault, .. }) = draft.ops.last_mut() else { panic!() };
    (vault.leaf.members, vault.leaf.keys, vault.leaf.gateway_custody) = (list, keys, true);
    change(&mut vault.leaf);
    world.submit(ALICE, &draft, &[inode])
}

#[test]
fn publications_are_hidden_while_their_owner_is_suspended() {
    for (version, is_hidden) in [(11, false), (12, true)] {
        let (mut world, public, file) = published(version);
        publish(&mut world, public, Member::everybody(), |_| ()).unwrap();
        let (principal, carol) = (world.principal_of(ALICE), world.principal_of(CAROL));
        for suspended in [true, false] {
            world.cluster.apply_order(Decision::Suspend { principal, suspended });
            let tables = &world.cluster.tables;
            let hidden_from = [
                query::may_read(tables, carol, &file).unwrap().is_none(),
                query::shared_with(tables, carol, &EVERYBODY, None, 9).unwrap().0.is_empty(),
                query::sharers(tables, &EVERYBODY).unwrap().is_empty(),
            ];
            assert_eq!(hidden_from, [suspended && is_hidden; 3]);
        }
    }
}

/// Any logged-in user, here Carol, can read a published file's current version but not its history.
#[test]
fn public_readers_see_only_current_version() {
    let (mut world, public, file) = published(7);
    let may_read = |world: &World, person| {
        query::may_read(&world.cluster.tables, world.principal_of(person), &file).unwrap()
    };
    assert_eq!(may_read(&world, CAROL), None);
    publish(&mut world, public, Member::everybody(), |_| ()).unwrap();
    assert_eq!(may_read(&world, CAROL), Some(query::ReadsAs::Everybody));
    assert_eq!(may_read(&world, ALICE), Some(query::ReadsAs::Member));
    let tables = &world.cluster.tables;
    let content = |version| {
        query::content(tables, world.principal_of(CAROL), &file, version, 0, 0).unwrap().is_some()
    };
    assert_eq!((content(0), content(2), content(1)), (true, true, false));
    let (shared, _) =
        query::shared_with(tables, world.principal_of(CAROL), &EVERYBODY, None, 9).unwrap();
    assert_eq!(shared.iter().map(|it| it.vault.vault).collect::<Vec<_>>(), [public]);
    let keys = shared[0].vault.keys_of(tables, world.principal_of(CAROL)).unwrap();
    assert_eq!((keys.sealed.len(), keys.group), (112, Some((EVERYBODY, 0))));
    // A public grant does not allow writing.
    let mut draft = Draft::new();
    world.write(&mut draft, file);
    assert_eq!(world.submit(CAROL, &draft, &[file]), Err(Rejection::Denied));
}

/// A malformed public grant must not publish anything. Each case has one fault.
#[test]
fn public_grant_must_be_restricted_read_only() {
    let (mut world, public, _) = published(7);
    let writer = Member { role: Role::Writer, ..Member::everybody() };
    let expiring = Member { until: Some(LogTime::from_unix_ms(u64::MAX)), ..Member::everybody() };
    let rejected = Err(Rejection::Invalid(Rule::AccessRecord));
    assert_eq!(publish(&mut world, public, writer, |_| ()), rejected);
    assert_eq!(publish(&mut world, public, expiring, |_| ()), rejected);
    assert_eq!(
        publish(&mut world, public, Member::everybody(), |it| it.gateway_custody = false),
        rejected
    );
    assert_eq!(
        publish(&mut world, public, Member::everybody(), |it| it.restricted = false),
        rejected
    );
    // With any other identity key, the `EVERYBODY` ID is treated as an ordinary user, who does not exist.
    let user = Member { identity: PublicKey::from_bytes([1; 32]), ..Member::everybody() };
    assert_eq!(publish(&mut world, public, user, |_| ()), Err(Rejection::NotFound));
}

#[test]
fn public_grant_requires_version_7() {
    let (mut world, public, _) = published(6);
    assert_eq!(publish(&mut world, public, Member::everybody(), |_| ()), Err(Rejection::NotFound));
}

/// Only logged-in users' downloads of published items are counted.
#[test]
fn download_counts_once_per_user() {
    let (mut world, public, file) = published(7);
    let count = |world: &mut World, person: usize, inode: InodeId| {
        let mut draft = Draft::new();
        draft.push(Op::CountDownload { inode });
        world.submit(person, &draft, &[])
    };
    assert_eq!(count(&mut world, BOB, file), Err(Rejection::Denied), "it is not published yet");
    publish(&mut world, public, Member::everybody(), |_| ()).unwrap();
    for person in [BOB, BOB, CAROL] {
        count(&mut world, person, file).unwrap();
    }
    assert_eq!(count(&mut world, ALICE, file), Err(Rejection::Denied), "it is her own");
    assert_eq!(
        count(&mut world, BOB, public),
        Err(Rejection::Denied),
        "the directory itself is not counted"
    );
    assert_eq!(count(&mut world, BOB, inode("nothing")), Err(Rejection::NotFound));
    assert_eq!(query::downloads(&world.cluster.tables, &file).unwrap(), 2);
}
