//! The rules of access lists, groups and suspension, one scenario each.

use super::*;

/// A write that races with a change of the access list is rejected.
#[test]
fn write_citing_stale_list_is_rejected() {
    let (mut world, folder, file) = shared_folder(Role::Writer);
    let seen = world.vault(folder).unwrap().record;
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(1, Role::Reader, None)], false);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    let mut draft = Draft::new();
    world.write(&mut draft, file);
    let user = &mut world.users[BOB];
    let mut header = user.header(&world.cluster);
    header.vaults = vec![seen];
    let bundle = header.sign(&draft.ops, &user.session);
    let reply = world.cluster.submit(&submission(bundle, &draft));
    assert_eq!(reply, Reply::Refused(coffer_model::bundle::BundleRejection::VaultChanged));
    assert_eq!(world.submit_citing(BOB, &draft, Vec::new()), Err(Rejection::Denied));
    let mut again = Draft::new();
    world.share(&mut again, folder, &[(1, Role::Writer, None)], false);
    world.submit(ALICE, &again, &[folder]).unwrap();
    assert_eq!(world.submit_citing(BOB, &draft, Vec::new()), Err(Rejection::AccessChanged));
}

/// A new member cannot see items that were deleted or replaced before they joined.
/// Proves S61 of docs/semantics.md.
#[test]
fn new_members_see_no_earlier_history() {
    let (mut world, folder, file) = shared_folder(Role::Writer);
    let tables = |world: &World| world.cluster.tables.clone();
    world.write_as(ALICE, file);
    let removed = inode("removed");
    let name = key(folder, "removed");
    let mut draft = Draft::new();
    world.create(&mut draft, name, removed, Kind::File);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    let mut draft = Draft::new();
    draft.remove(&world.cluster, name, false);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(1, Role::Writer, None), (2, Role::Writer, None)], false);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    let versions = |person: usize| {
        query::versions(&tables(&world), world.principal_of(person), &file, None, 9)
            .unwrap()
            .0
            .len()
    };
    assert_eq!((versions(ALICE), versions(BOB), versions(2)), (2, 2, 1));
    let content = |person: usize| {
        query::content(&tables(&world), world.principal_of(person), &file, 1, 0, 0)
            .unwrap()
            .is_some()
    };
    assert_eq!((content(BOB), content(2)), (true, false));
    let fields = query::Want::default();
    let trash = |person: usize| {
        query::trash(&tables(&world), world.principal_of(person), &folder, None, 9, &fields, true)
            .unwrap()
            .0
            .len()
    };
    assert_eq!((trash(BOB), trash(2)), (1, 0));
    let is_seen = |person: usize| {
        query::object(&tables(&world), world.principal_of(person), &Object::Head(removed)).is_ok()
    };
    assert_eq!((is_seen(BOB), is_seen(2)), (true, false));
    let row = world.cluster.entry(&name).unwrap();
    let mut draft = Draft::new();
    let (entry, _) = world.renamed(&mut draft, name, &row.leaf, false);
    draft.push(Op::Undelete { entry });
    assert_eq!(world.submit(2, &draft, &[folder]), Err(Rejection::Denied));
}

/// Moving an item into a share, or lifting its restriction, does not reveal its history.
/// Proves S61 of docs/semantics.md.
#[test]
fn moved_in_item_hides_its_history() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let (home, private, letter) = (world.home(), inode("private"), inode("letter"));
    let (from, to) = (key(home, "private"), key(folder, "private"));
    let mut draft = Draft::new();
    world.create(&mut draft, from, private, Kind::Directory);
    world.submit(ALICE, &draft, &[]).unwrap();
    let mut draft = Draft::new();
    world.create(&mut draft, key(private, "letter"), letter, Kind::File);
    world.submit(ALICE, &draft, &[]).unwrap();
    world.write_as(ALICE, letter);
    let earlier_revision = world.cluster.revision();
    world.write_as(ALICE, letter);
    let mut draft = Draft::new();
    world.moved(&mut draft, from, to, true);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    let seen = |world: &World, person: usize| {
        let tables = &world.cluster.tables;
        let versions =
            query::versions(tables, world.principal_of(person), &letter, None, 9).unwrap().0.len();
        let fields = query::Want { head: true, ..query::Want::default() };
        let past = query::list_at(
            tables,
            world.principal_of(person),
            &private,
            None,
            9,
            &fields,
            earlier_revision,
        );
        (versions, past.is_ok())
    };
    assert_eq!((seen(&world, ALICE), seen(&world, BOB)), ((3, true), (1, false)));

    // Restrict the folder to Alice, write, and lift the restriction. Bob sees only the current version.
    for restricted in [true, false] {
        let mut draft = Draft::new();
        world.share(&mut draft, private, &[], restricted);
        world.submit(ALICE, &draft, &[private]).unwrap();
        if restricted {
            world.write_as(ALICE, letter);
            world.write_as(ALICE, letter);
            let found =
                query::versions(&world.cluster.tables, world.principal_of(BOB), &letter, None, 9);
            assert!(matches!(found, Err(QueryError::Denied)));
        }
    }
    assert_eq!((seen(&world, ALICE).0, seen(&world, BOB).0), (5, 1));
}

/// Setting a member's expiry to a past time requires a key rotation, as removing the member does.
#[test]
fn past_expiry_requires_key_rotation() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let past_expiry = LogTime::from_unix_ms(world.cluster.time().unix_ms() - 1000);
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(1, Role::Writer, Some(past_expiry))], false);
    let Some(Op::Share { vault, .. }) = draft.ops.last_mut() else { panic!() };
    let previous = world.record(folder);
    (vault.leaf.epoch, vault.leaf.former_key) = (previous.epoch, None);
    assert_eq!(world.submit(ALICE, &draft, &[folder]), Err(Rejection::Invalid(Rule::NextKey)));
}

/// A writer can neither raise their own role nor force needless rotations.
#[test]
fn writer_cannot_change_access_list() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(1, Role::Admin, None)], false);
    assert_eq!(world.submit(BOB, &draft, &[folder]), Err(Rejection::Denied));
    let Some(Op::Share { vault, .. }) = draft.ops.pop() else { panic!() };
    draft.push(Op::Rekey { vault });
    let rejected = world.submit(BOB, &draft, &[folder]);
    assert_eq!(rejected, Err(Rejection::Invalid(Rule::NothingToRenew)));
    // An expired grant lets a writer rotate the key, but not change the access list.
    let mut draft = Draft::new();
    let until = world.cluster.time().plus_ms(1000);
    world.share(
        &mut draft,
        folder,
        &[(1, Role::Writer, None), (2, Role::Reader, Some(until))],
        false,
    );
    world.submit(ALICE, &draft, &[folder]).unwrap();
    world.cluster.tick_by(2000);
    let mut draft = Draft::new();
    world.share(
        &mut draft,
        folder,
        &[(1, Role::Admin, None), (2, Role::Reader, Some(until))],
        false,
    );
    let Some(Op::Share { vault, .. }) = draft.ops.pop() else { panic!() };
    draft.push(Op::Rekey { vault });
    assert_eq!(world.submit(BOB, &draft, &[folder]), Err(Rejection::Invalid(Rule::AccessRecord)));
}

/// The owner must stay a permanent admin, and each member must be listed with their real identity key.
#[test]
fn list_requires_owner_and_valid_identities() {
    let (mut world, folder, _) = shared_folder(Role::Admin);
    let mut rejected = |change: &dyn Fn(&mut Vec<Member>)| {
        let mut draft = Draft::new();
        world.share(&mut draft, folder, &[(1, Role::Admin, None)], false);
        let mut members =
            vec![world.member(ALICE, Role::Admin, None), world.member(BOB, Role::Admin, None)];
        change(&mut members);
        members.sort_by_key(|member| member.principal);
        let (list, keys) =
            (draft.blob(encode(&members)), draft.blob(encode(&world.keys_for(&members))));
        let Some(Op::Share { vault, .. }) = draft.ops.last_mut() else { panic!() };
        (vault.leaf.members, vault.leaf.keys) = (list, keys);
        world.submit(BOB, &draft, &[folder])
    };
    let record = Err(Rejection::Invalid(Rule::AccessRecord));
    assert_eq!(rejected(&|members| *members = members.split_off(1)), record);
    assert_eq!(rejected(&|members| members[0].role = Role::Writer), record);
    let until = LogTime::from_unix_ms(u64::MAX);
    assert_eq!(rejected(&|members| members[0].until = Some(until)), record);
    let carol = PrincipalId::from_bytes([9; 16]);
    let stranger = |members: &mut Vec<Member>| {
        let identity = members[0].identity;
        members.push(Member { principal: carol, identity, role: Role::Reader, until: None });
    };
    assert_eq!(rejected(&stranger), Err(Rejection::NotFound));
    let swapped = |members: &mut Vec<Member>| members[1].identity = members[0].identity;
    assert_eq!(rejected(&swapped), Err(Rejection::NotFound));
    assert_eq!(rejected(&|_| ()), Ok(()));
}

/// Suspension takes effect at once, and lifting it does not revive old sessions.
#[test]
fn suspension_ends_sessions() {
    let (mut world, _, file) = shared_folder(Role::Writer);
    let principal = world.principal_of(BOB);
    world.cluster.apply_order(Decision::Suspend { principal, suspended: true });
    let mut draft = Draft::new();
    world.write(&mut draft, file);
    let mut bob = world.users[BOB].clone();
    let rejected = Reply::Refused(coffer_model::bundle::BundleRejection::Session);
    assert_eq!(world.cluster.submit(&bob.sign(&world.cluster, &draft)), rejected);
    let login = |world: &mut World, bob: &mut User, number: u64| {
        let mut draft = Draft::new();
        draft.push(bob.login(&world.cluster, number));
        crate::kit::applied(&world.cluster.submit(&bob.by_identity(&world.cluster, &draft)))
    };
    world.cluster.tick_by(1000);
    assert_eq!(login(&mut world, &mut bob, 1), 0);
    world.cluster.apply_order(Decision::Suspend { principal, suspended: false });
    assert_eq!(
        world.cluster.submit(&world.users[BOB].clone().sign(&world.cluster, &draft)),
        rejected
    );
    assert_eq!(login(&mut world, &mut bob, 2), 1);
    world.users[BOB] = bob;
    world.write_as(BOB, file);
}

/// A group's members must be users without expiry, at least one of them an admin. An access list that includes the
/// group must use the group's current key.
/// Proves S63 of docs/semantics.md.
#[test]
fn invalid_groups_are_rejected() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let home = world.team.2;
    let alice = world.member(ALICE, Role::Admin, None);
    let expiry = world.cluster.time().plus_ms(60_000);
    let lists = [
        vec![world.member(ALICE, Role::Writer, None)],
        vec![alice.clone(), world.member(BOB, Role::Reader, None)],
        vec![alice.clone(), world.member(BOB, Role::Writer, Some(expiry))],
        vec![alice.clone(), world.member(TEAM, Role::Writer, None)],
    ];
    for mut members in lists {
        members.sort_by_key(|member| member.principal);
        let mut draft = Draft::new();
        let leaf = world.team_record(&mut draft, &members);
        let expected = world.vault(home).map(|state| state.record);
        draft.push(Op::Share { vault: Change { key: home, expected, leaf }, entry: None });
        let rejected = Err(Rejection::Invalid(Rule::GroupMembers));
        assert_eq!(world.submit(ALICE, &draft, &[]), rejected, "{members:?}");
    }

    // Reject an access list that was built before the group's key was rotated.
    let mut stale_draft = Draft::new();
    world.share(&mut stale_draft, folder, &[(TEAM, Role::Writer, None)], false);
    world.set_team(&[]);
    assert_eq!(world.submit(ALICE, &stale_draft, &[folder]), Err(Rejection::AccessChanged));
    // Reject a group that is listed as if it were a user.
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(TEAM, Role::Writer, None)], false);
    let Some(Op::Share { vault, .. }) = draft.ops.last_mut() else { panic!() };
    let mut members = [alice, world.member(TEAM, Role::Writer, None)];
    members.sort_by_key(|member| member.principal);
    let keys = members.iter().map(|_| MemberKey { epoch: 0, sealed: vec![3; 112] });
    vault.leaf.keys = payload_hash(&encode(&keys.clone().collect::<Vec<_>>()));
    draft.blob(encode(&keys.collect::<Vec<_>>()));
    assert_eq!(world.submit(ALICE, &draft, &[folder]), Err(Rejection::NotFound));

    // The group cannot be created again, by its founder or anyone else.
    let mut draft = Draft::new();
    world.create_group(&mut draft);
    assert_eq!(world.submit(ALICE, &draft, &[]), Err(Rejection::NameTaken));
    assert_eq!(world.submit(BOB, &draft, &[]), Err(Rejection::Denied));
}

/// Only a group's admins can change its members, or administer what is shared with it.
/// Proves S64 of docs/semantics.md.
#[test]
fn ordinary_group_members_cannot_administer() {
    let (mut world, folder, file) = shared_folder(Role::Reader);
    world.set_team(&[(BOB, false), (2, true)]);
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(TEAM, Role::Admin, None)], false);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    world.write_as(BOB, file);
    let mut outcomes = Vec::new();
    for person in [BOB, 2] {
        let mut draft = Draft::new();
        world.share(
            &mut draft,
            folder,
            &[(TEAM, Role::Admin, None), (3, Role::Reader, None)],
            false,
        );
        outcomes.push(world.submit(person, &draft, &[folder]));
    }
    assert_eq!(outcomes, [Err(Rejection::Denied), Ok(())]);
    let alone = [world.member(BOB, Role::Admin, None)];
    let mut draft = Draft::new();
    let leaf = world.team_record(&mut draft, &alone);
    let expected = world.vault(world.team.2).map(|state| state.record);
    draft.push(Op::Share { vault: Change { key: world.team.2, expected, leaf }, entry: None });
    assert_eq!(world.submit(BOB, &draft, &[]), Err(Rejection::Denied));
}

/// Each way of losing access invalidates the earlier tickets of exactly the affected users.
/// Proves S59, S60 of docs/semantics.md.
#[test]
fn losing_access_invalidates_tickets() {
    let (mut world, folder, file) = shared_folder(Role::Writer);
    let mut before: Vec<u64> = Vec::new();
    let mut invalidated = |world: &mut World| {
        let void = |person| {
            query::void_tickets(&world.cluster.tables, &world.principal_of(person)).unwrap()
        };
        let now: Vec<u64> = (0..4).map(void).collect();
        let known = std::mem::replace(&mut before, now.clone());
        world.cluster.tick_by(10_000);
        (0..4)
            .filter(|person| now[*person] > known.get(*person).copied().unwrap_or(0))
            .collect::<Vec<_>>()
    };
    let share =
        |world: &mut World, inode, others: &[(usize, Role, Option<LogTime>)], restricted| {
            let shared = world.submit_with_rotation(ALICE, &[inode], |world| {
                let mut draft = Draft::new();
                world.share(&mut draft, inode, others, restricted);
                draft
            });
            shared.unwrap();
        };
    assert_eq!(invalidated(&mut world), [] as [usize; 0]);
    world.set_team(&[(2, false), (3, false)]);
    let (writer, reader) = (Role::Writer, Role::Reader);
    share(&mut world, folder, &[(BOB, writer, None), (TEAM, writer, None)], false);
    assert_eq!(invalidated(&mut world), [] as [usize; 0], "a grant invalidates no ticket");
    share(&mut world, folder, &[(BOB, reader, None), (TEAM, writer, None)], false);
    assert_eq!(invalidated(&mut world), [BOB]);
    world.set_team(&[(2, false)]);
    assert_eq!(invalidated(&mut world), [3]);
    share(&mut world, file, &[], true);
    assert_eq!(
        invalidated(&mut world),
        [ALICE, BOB, 2],
        "a restriction concerns all on the lists above"
    );
    let end = world.cluster.time().plus_ms(30_000);
    share(&mut world, folder, &[(BOB, reader, Some(end))], false);
    assert_eq!(
        invalidated(&mut world),
        [ALICE, BOB, 2],
        "the group, with Alice in it, and Bob's time is shorter"
    );
    world.cluster.tick_by(20_000);
    assert_eq!(invalidated(&mut world), [BOB], "Bob's access has expired");
    // The record of the lost access is ignored once all affected tickets have expired.
    world.cluster.tick_by(1_000_000);
    let void = query::void_tickets(&world.cluster.tables, &world.principal_of(BOB)).unwrap();
    assert_eq!(void, 0);
}

/// After a key rotation, a user stays on access lists under their previous identity, and those lists can still be
/// changed, even when disallowing gateway custody forces a check of every member.
/// Proves S65 of docs/semantics.md.
#[test]
fn lists_accept_previous_identities() {
    let (mut world, folder, file) = shared_folder(Role::Writer);
    // Add an unused user at index `TEAM`, which is reserved for the group.
    let filler = User::join(&mut world.cluster, "erin");
    let gina = User::join_at_gateway(&mut world.cluster, "gina");
    world.users.extend([filler, gina]);
    let list = |world: &World, others: &[(usize, Role, Option<LogTime>)], at_gateway| {
        let mut draft = Draft::new();
        world.share(&mut draft, folder, others, false);
        let Some(Op::Share { vault, .. }) = draft.ops.last_mut() else { panic!() };
        vault.leaf.gateway_custody = at_gateway;
        draft
    };
    let both = list(&world, &[(BOB, Role::Writer, None), (TEAM + 1, Role::Reader, None)], true);
    world.submit(ALICE, &both, &[folder]).unwrap();
    let mut draft = Draft::new();
    let mut bob = world.users[BOB].clone();
    let op = Renewal::of(&world.cluster, &mut draft, &bob, "new").op(&world.cluster, &bob.identity);
    draft.push(op);
    let renewed = world.cluster.submit(&bob.by_identity(&world.cluster, &draft));
    assert_eq!(crate::kit::applied(&renewed), 1);
    let seen = world.generation(folder);
    world.write_as(ALICE, file);
    assert!(
        world.generation(folder) > seen,
        "keys that Bob's old identity can decrypt were rotated"
    );
    let alone = list(&world, &[(BOB, Role::Writer, None)], false);
    world.submit(ALICE, &alone, &[folder]).unwrap();
}

/// The expiry of a group's grant also applies to members who joined the group later.
/// Proves S60, S63 of docs/semantics.md.
#[test]
fn late_member_inherits_group_expiry() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let end = world.cluster.time().plus_ms(60_000);
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(TEAM, Role::Reader, Some(end))], false);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    world.set_team(&[(3, false)]);
    let void =
        |world: &World| query::void_tickets(&world.cluster.tables, &world.principal_of(3)).unwrap();
    assert_eq!(void(&world), 0);
    world.cluster.tick_by(61_000);
    assert!(void(&world) > end.unix_ms());
}
