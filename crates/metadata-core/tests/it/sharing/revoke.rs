//! The `Revoke` op: leaving a group, and a group admin's control over restricted folders in its home.

use coffer_model::bundle::BundleRejection;

use super::*;

const MALFORMED: Result<(), Rejection> = Err(Rejection::Invalid(Rule::AccessRecord));

/// A restricted folder with a file, in the group's home. Bob is its admin and Carol a writer. Alice, the group's admin,
/// is not on its access list. Dave is not in the group.
pub(super) fn restricted_folder(version: u32) -> (World, InodeId, InodeId) {
    let mut world = World::of_version(version);
    world.set_team(&[(BOB, false), (CAROL, false)]);
    let folder = world.make(world.team.2, "folder", Kind::Directory);
    let file = world.make(folder, "file", Kind::File);
    world.set_group_list(ALICE, folder, &[(BOB, Role::Admin), (CAROL, Role::Writer)], true);
    world.write_as(BOB, file);
    (world, folder, file)
}

impl World {
    fn revocation(&self, vault: InodeId, edit: impl FnOnce(&mut Vec<Member>)) -> Draft {
        let hash = self.vault(vault).unwrap().record;
        let found = query::access_record(&self.cluster.tables, &hash).unwrap().unwrap();
        let mut members = coffer_model::encoding::decode("members", &found.record.payload).unwrap();
        edit(&mut members);
        let mut draft = Draft::new();
        let leaf = AccessLeaf { members: draft.blob(encode(&members)), ..self.record(vault) };
        draft.push(Op::Revoke { vault: Change { key: vault, expected: Some(hash), leaf } });
        draft
    }

    fn with_expiry(&self, vault: InodeId, target: usize, until: Option<LogTime>) -> Draft {
        let principal = self.member(target, Role::Reader, None).principal;
        self.revocation(vault, |members| {
            members.iter_mut().find(|member| member.principal == principal).unwrap().until = until;
        })
    }

    pub(super) fn revoke(
        &mut self,
        author: usize,
        vault: InodeId,
        target: usize,
    ) -> Result<(), Rejection> {
        self.submit(author, &self.with_expiry(vault, target, Some(LogTime::ZERO)), &[vault])
    }

    fn reinstate(&mut self, author: usize, vault: InodeId, target: usize) -> Result<(), Rejection> {
        self.submit(author, &self.with_expiry(vault, target, None), &[vault])
    }

    fn can_read(&self, person: usize, inode: InodeId) -> bool {
        query::may_read(&self.cluster.tables, self.principal_of(person), &inode).unwrap().is_some()
    }

    fn write_without_rotation(&mut self, person: usize, file: InodeId) -> Result<(), Rejection> {
        let mut draft = Draft::new();
        self.write(&mut draft, file);
        self.submit(person, &draft, &[file])
    }
}

#[test]
fn version_7_rejects_revoke_without_logging() {
    let (mut world, ..) = restricted_folder(7);
    let draft = world.with_expiry(world.team.2, BOB, Some(LogTime::ZERO));
    let (revision, signed) =
        (world.cluster.revision(), world.users[BOB].sign(&world.cluster, &draft));
    assert!(matches!(world.cluster.submit(&signed), Reply::Refused(BundleRejection::Malformed(_))));
    assert_eq!(world.cluster.revision(), revision);
}

#[test]
fn leaving_denies_access_and_forces_rotation() {
    let (mut world, ..) = restricted_folder(8);
    let (group, _, home) = world.team;
    let inside = world.make(home, "inside", Kind::File);
    let outside = world.make(world.home(), "outside", Kind::File);
    world.set_list(outside, &[TEAM], false);
    world.cluster.tick_by(20_000);
    assert!(world.can_read(BOB, inside) && world.can_read(BOB, outside));

    world.revoke(BOB, home, BOB).unwrap();
    assert!(query::void_tickets(&world.cluster.tables, &world.principal_of(BOB)).unwrap() > 0);
    assert!(
        !query::users_of(&world.cluster.tables, &group).unwrap().contains(&world.principal_of(BOB))
    );
    assert_eq!(world.reinstate(BOB, home, BOB), MALFORMED);
    assert!(!world.can_read(BOB, inside) && !world.can_read(BOB, outside));
    for file in [inside, outside] {
        assert_eq!(world.write_without_rotation(BOB, file), Err(Rejection::Denied));
        assert_eq!(world.write_without_rotation(CAROL, file), Err(Rejection::KeysStale));
        world.write_as(CAROL, file);
        assert!(!world.can_read(BOB, file));
    }

    world.set_team(&[(BOB, false)]);
    assert_eq!(world.visible_versions(BOB, inside), 1, "he rejoins as a new member");
}

#[test]
fn only_self_revocation_except_last_admin() {
    let (mut world, ..) = restricted_folder(8);
    let home = world.team.2;
    for author in [ALICE, CAROL, DAVE] {
        assert_eq!(world.revoke(author, home, BOB), Err(Rejection::Denied));
    }
    world.set_team(&[(BOB, true)]);
    world.revoke(BOB, home, BOB).unwrap();
    assert_eq!(world.revoke(ALICE, home, ALICE), Err(Rejection::Invalid(Rule::GroupMembers)));

    let principal = world.principal_of(ALICE);
    world.cluster.apply_order(Decision::Suspend { principal, suspended: true });
    assert_eq!(query::groups_without_admin(&world.cluster.tables, &principal).unwrap(), ["team"]);
}

#[test]
fn group_admin_revokes_without_gaining_access() {
    let (mut world, folder, file) = restricted_folder(8);
    for author in [BOB, CAROL, DAVE] {
        assert_eq!(world.revoke(author, folder, CAROL), Err(Rejection::Denied));
    }
    world.revoke(ALICE, folder, CAROL).unwrap();
    assert_eq!([ALICE, BOB, CAROL].map(|it| world.can_read(it, file)), [false, true, false]);
    assert_eq!(world.write_without_rotation(BOB, file), Err(Rejection::KeysStale));
    world.write_as(BOB, file);
    assert!(!world.can_read(CAROL, file));
}

#[test]
fn revoking_group_denies_its_members() {
    let (mut world, folder, file) = restricted_folder(8);
    world.set_group_list(BOB, folder, &[(ALICE, Role::Admin), (TEAM, Role::Writer)], true);
    assert!(world.can_read(CAROL, file));
    world.revoke(ALICE, folder, TEAM).unwrap();
    assert!(!world.can_read(CAROL, file));
    world.write_as(ALICE, file);
    assert!(!world.can_read(CAROL, file));
}

#[test]
fn revoke_is_denied_in_user_home() {
    let mut world = World::of_version(8);
    for vault in [world.make(world.home(), "folder", Kind::Directory), world.home()] {
        world.set_list(vault, &[BOB], false);
        for author in [ALICE, BOB] {
            assert_eq!(world.revoke(author, vault, BOB), Err(Rejection::Denied));
        }
    }
}

#[test]
fn revoke_may_change_only_one_expiry() {
    const REVOKED: Option<LogTime> = Some(LogTime::ZERO);
    let (mut world, folder, _) = restricted_folder(8);
    let list_edits: [fn(&mut Vec<Member>); 7] = [
        |list| list[0].until = None,
        |list| list[0].until = Some(LogTime::from_unix_ms(1)),
        |list| list[0].role = Role::Reader,
        |list| list[0].identity = PublicKey::from_bytes([1; 32]),
        |list| list[1].until = REVOKED,
        |list| list.truncate(1),
        |list| list.push(Member::everybody()),
    ];
    for (case, edit) in list_edits.into_iter().enumerate() {
        let draft = world.revocation(folder, |list| {
            list[0].until = REVOKED;
            edit(list);
        });
        assert_eq!(world.submit(ALICE, &draft, &[folder]), MALFORMED, "list {case}");
    }
    let record_edits: [fn(&mut AccessLeaf); 5] = [
        |leaf| leaf.restricted = false,
        |leaf| leaf.epoch += 1,
        |leaf| leaf.public_key = [1; 32],
        |leaf| leaf.keys = leaf.members,
        |leaf| leaf.gateway_custody = true,
    ];
    for (case, edit) in record_edits.into_iter().enumerate() {
        let mut draft = world.with_expiry(folder, CAROL, REVOKED);
        let Some(Op::Revoke { vault }) = draft.ops.last_mut() else { panic!() };
        edit(&mut vault.leaf);
        assert_eq!(world.submit(ALICE, &draft, &[folder]), MALFORMED, "record {case}");
    }
}

#[test]
fn revoke_requires_both_current_records() {
    let (mut world, folder, _) = restricted_folder(8);
    let draft = world.with_expiry(folder, CAROL, Some(LogTime::ZERO));
    for only in [folder, world.team.2] {
        let cited = vec![world.vault(only).unwrap().record];
        assert_eq!(world.submit_citing(ALICE, &draft, cited), Err(Rejection::AccessChanged));
    }
    world.revoke(ALICE, folder, BOB).unwrap();
    assert!(matches!(world.submit(ALICE, &draft, &[folder]), Err(Rejection::Conflict { .. })));
}

#[test]
fn last_admin_is_reinstatable_until_rotation() {
    let (mut world, folder, file) = restricted_folder(8);
    world.revoke(ALICE, folder, BOB).unwrap();
    assert_eq!(world.reinstate(BOB, folder, BOB), Err(Rejection::Denied));
    world.reinstate(ALICE, folder, BOB).unwrap();
    assert_eq!(world.visible_versions(BOB, file), 2);
    world.write_as(BOB, file);

    world.revoke(ALICE, folder, BOB).unwrap();
    world.write_as(CAROL, file);
    assert_eq!(world.reinstate(ALICE, folder, BOB), Err(Rejection::Invalid(Rule::SealedKeyLength)));
}

#[test]
fn reinstating_requires_highest_role_and_no_admin() {
    let (mut world, folder, _) = restricted_folder(8);
    world.revoke(ALICE, folder, CAROL).unwrap();
    assert_eq!(world.reinstate(ALICE, folder, CAROL), MALFORMED);
    world.revoke(ALICE, folder, BOB).unwrap();
    assert_eq!(
        world.reinstate(ALICE, folder, CAROL),
        Err(Rejection::Invalid(Rule::SealedKeyLength))
    );
}

#[test]
fn full_quota_does_not_prevent_revoking() {
    let (mut world, folder, _) = restricted_folder(8);
    world.cluster.apply_order(Decision::Quota { home: None, bytes: Some(0) });
    world.revoke(CAROL, world.team.2, CAROL).unwrap();
    world.revoke(ALICE, folder, BOB).unwrap();
    assert_eq!(world.reinstate(ALICE, folder, BOB), Err(Rejection::QuotaExceeded));
}
