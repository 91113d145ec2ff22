//! Shared vaults: random changes by four users and a group, compared with a reference model of permissions. After every
//! step, queries must agree with the model, and nothing may be encrypted with a key that a revoked user knows.

mod continuity;
mod lookups;
mod model;
mod public;
mod revoke;
mod rules;
mod steps;

use std::collections::BTreeMap;

use coffer_metadata_core::query::{self, QueryError};
use coffer_metadata_core::state::{CORE_VERSION_MAX, InodeState, VaultState, load};
use coffer_metadata_core::{Reply, Table};
use coffer_model::access::{AccessLeaf, FormerKey, Member, MemberKey, ParentKey};
use coffer_model::encoding::encode;
use coffer_model::hash::{Hash, payload_hash};
use coffer_model::id::{InodeId, PrincipalId};
use coffer_model::name::UserName;
use coffer_model::object::{
    AttrsLeaf, EntryKey, EntryLeaf, EntryState, GroupLeaf, Kind, LeafHash, Object, Role,
    VAULT_ROOT_WRAP,
};
use coffer_model::op::{Change, Op, Rejection, Rule};
use coffer_model::order::Decision;
use coffer_model::signing::{PublicKey, Signer};
use coffer_model::time::LogTime;
use proptest::prelude::*;

use crate::kit::{Cluster, Draft, User, inode, key, submission};
use crate::renewals::Renewal;

/// Alice, who owns the home, and three other users.
const USERS: [&str; 4] = ["alice", "bob", "carol", "dave"];
const ALICE: usize = 0;
const BOB: usize = 1;
const CAROL: usize = 2;
const DAVE: usize = 3;
/// The user index that stands for the group in access lists.
const TEAM: usize = 4;

/// A cluster at core version 6 with four users and a group.
struct World {
    cluster: Cluster,
    users: Vec<User>,
    inode_counter: u32,
    /// The group's ID, its identity on access lists, and its home.
    team: (PrincipalId, PublicKey, InodeId),
}

impl World {
    fn new() -> Self {
        let mut cluster = Cluster::new().at_version_5();
        cluster.system(coffer_model::log::SystemOp::CoreVersion { version: 6 });
        let users = USERS.iter().map(|name| User::join(&mut cluster, name)).collect();
        let id = PrincipalId::from_bytes([9; 16]);
        let team = (id, PublicKey::from_bytes([0; 32]), inode("home of the team"));
        let mut world = Self { cluster, users, inode_counter: 0, team };
        let mut draft = Draft::new();
        world.create_group(&mut draft);
        world.submit_citing(ALICE, &draft, Vec::new()).unwrap();
        let name: UserName = "team".parse().unwrap();
        let group = query::object(&world.cluster.tables, id, &Object::Group(name));
        world.team.1 = group.unwrap().unwrap().hash.as_identity();
        world
    }

    fn create_group(&self, draft: &mut Draft) {
        let (principal, _, home) = self.team;
        let founder = self.member(ALICE, Role::Admin, None);
        let leaf = GroupLeaf {
            principal,
            home,
            founder: founder.principal,
            founder_identity: founder.identity,
            invite: None,
        };
        let vault =
            AccessLeaf { epoch: 1, former_key: None, ..self.team_record(draft, &[founder]) };
        let attrs = AttrsLeaf { payload: draft.blob(b"attributes".to_vec()), generation: 1 };
        draft.push(Op::CreateGroup {
            group: Change { key: "team".parse().unwrap(), expected: None, leaf },
            vault: Change { key: home, expected: None, leaf: vault },
            attrs: Change { key: home, expected: None, leaf: attrs },
        });
    }

    /// An access record for the group's home, with a rotated key.
    fn team_record(&self, draft: &mut Draft, members: &[Member]) -> AccessLeaf {
        let (owner, _, home) = self.team;
        let previous = self.vault(home).map_or(0, |state| state.epoch);
        AccessLeaf {
            home,
            owner,
            epoch: previous + 1,
            key_commitment: Hash::from_bytes([4; 32]),
            public_key: [5; 32],
            members: draft.blob(encode(&members.to_vec())),
            keys: draft.blob(encode(&self.keys_for(members))),
            parent: None,
            restricted: false,
            former_key: Some(FormerKey { generation: previous, sealed: vec![8; 48] }),
            path: Vec::new(),
            gateway_custody: false,
            padding: true,
        }
    }

    /// Replaces the group's members with Alice and `others`, given as (user index, is admin).
    fn set_team(&mut self, others: &[(usize, bool)]) {
        let role = |is_admin: bool| if is_admin { Role::Admin } else { Role::Writer };
        let mut members = vec![self.member(ALICE, Role::Admin, None)];
        members.extend(
            others.iter().map(|(person, is_admin)| self.member(*person, role(*is_admin), None)),
        );
        members.sort_by_key(|member| member.principal);
        let mut draft = Draft::new();
        let (leaf, home) = (self.team_record(&mut draft, &members), self.team.2);
        let expected = self.vault(home).map(|state| state.record);
        draft.push(Op::Share { vault: Change { key: home, expected, leaf }, entry: None });
        self.submit(ALICE, &draft, &[]).unwrap();
    }

    fn home(&self) -> InodeId {
        self.users[ALICE].home
    }

    fn principal_of(&self, person: usize) -> PrincipalId {
        self.users[person].principal
    }

    fn state(&self, inode: InodeId) -> InodeState {
        load(&self.cluster.tables, Table::Inodes, inode.as_bytes()).unwrap().unwrap()
    }

    fn vault(&self, inode: InodeId) -> Option<VaultState> {
        load(&self.cluster.tables, Table::SharedVaults, inode.as_bytes()).unwrap()
    }

    /// All shared vaults that contain an inode, nearest first, ignoring restrictions.
    fn vaults(&self, inode: InodeId) -> Vec<(InodeId, VaultState)> {
        let (mut at, mut vaults) = (Some(inode), Vec::new());
        while let Some(inode) = at {
            vaults.extend(self.vault(inode).map(|state| (inode, state)));
            at = self.state(inode).parent.map(|parent| parent.directory);
        }
        vaults
    }

    fn generation(&self, inode: InodeId) -> u32 {
        match (self.vault(inode), self.state(inode).parent) {
            (Some(state), _) => state.epoch,
            (None, None) => 1,
            (None, Some(name)) => self.cluster.entry(&name).unwrap().leaf.key_generation(),
        }
    }

    fn team_epoch(&self) -> u32 {
        self.vault(self.team.2).map_or(0, |state| state.epoch)
    }

    fn next_inode(&mut self) -> InodeId {
        self.inode_counter += 1;
        inode(&format!("made {}", self.inode_counter))
    }

    /// Submits a draft in a bundle that references the current access records above these inodes.
    fn submit(
        &mut self,
        person: usize,
        draft: &Draft,
        inodes: &[InodeId],
    ) -> Result<(), Rejection> {
        let mut cited: Vec<LeafHash> =
            self.vault(self.team.2).iter().map(|state| state.record).collect();
        for inode_id in inodes {
            cited.extend(self.vaults(*inode_id).iter().map(|(_, state)| state.record));
        }
        cited.sort_unstable();
        cited.dedup();
        self.submit_citing(person, draft, cited)
    }

    fn submit_citing(
        &mut self,
        person: usize,
        draft: &Draft,
        vaults: Vec<LeafHash>,
    ) -> Result<(), Rejection> {
        let user = &mut self.users[person];
        let mut header = user.header(&self.cluster);
        header.vaults = vaults;
        let bundle = header.sign(&draft.ops, &user.session);
        match self.cluster.submit(&submission(bundle, draft)) {
            Reply::Bundle { outcomes, .. } => {
                outcomes.into_iter().find_map(Result::err).map_or(Ok(()), Err)
            }
            other => panic!("{other:?}"),
        }
    }

    fn wrap(generation: u32) -> Vec<u8> {
        let number = if generation > 1 { generation.to_le_bytes().to_vec() } else { Vec::new() };
        [number, vec![7; 48]].concat()
    }

    fn create(&self, draft: &mut Draft, at: EntryKey, inode: InodeId, kind: Kind) {
        match kind {
            Kind::Directory => draft.create_directory(&self.cluster, at, inode),
            _ => draft.create_file(&self.cluster, at, inode, &[]),
        };
        let Some(Op::Create { entry, attrs, head }) = draft.ops.last_mut() else { panic!() };
        entry.leaf.generation = self.generation(at.directory);
        attrs.leaf.generation = 1;
        head.iter_mut().for_each(|head| head.change.leaf.generation = 1);
    }

    fn write(&self, draft: &mut Draft, file: InodeId) {
        draft.commit(&self.cluster, file, &[]);
        let Some(Op::Commit { head, .. }) = draft.ops.last_mut() else { panic!() };
        head.change.leaf.generation = self.generation(file);
    }

    fn set_attrs(&self, draft: &mut Draft, inode: InodeId) {
        draft.set_attrs(&self.cluster, inode, &format!("of revision {}", self.cluster.revision()));
        let Some(Op::SetAttrs { attrs }) = draft.ops.last_mut() else { panic!() };
        attrs.leaf.generation = self.generation(inode);
    }

    /// Builds the entry for an item under the name `to`. If `rotate_key`, rotates its key and also returns the previous
    /// one.
    fn renamed(
        &self,
        draft: &mut Draft,
        to: EntryKey,
        old: &EntryLeaf,
        rotate_key: bool,
    ) -> (Change<EntryKey, EntryLeaf>, Option<FormerKey>) {
        let expected = self.cluster.entry(&to).map(|row| row.hash);
        let mut entry = draft.entry(to, expected, old.inode, old.kind);
        entry.leaf.generation = self.generation(to.directory);
        if old.is_vault_root() {
            entry.leaf.wrap = VAULT_ROOT_WRAP.to_vec();
            return (entry, None);
        }
        let generation = old.key_generation();
        entry.leaf.wrap = Self::wrap(generation + u32::from(rotate_key));
        (entry, rotate_key.then(|| FormerKey { generation, sealed: vec![8; 48] }))
    }

    fn moved(&self, draft: &mut Draft, from: EntryKey, to: EntryKey, rotate_key: bool) {
        let row = self.cluster.entry(&from).unwrap();
        let leaf = EntryLeaf { state: EntryState::Moved { to }, ..row.leaf.clone() };
        let (to, previous) = self.renamed(draft, to, &row.leaf, rotate_key);
        let from = Change { key: from, expected: Some(row.hash), leaf };
        draft.push(if rotate_key {
            Op::Move { from: Some(from), to, previous }
        } else {
            Op::Rename { from, to }
        });
    }

    fn member(&self, person: usize, role: Role, until: Option<LogTime>) -> Member {
        if person == TEAM {
            let (principal, identity, _) = self.team;
            return Member { principal, identity, role, until };
        }
        let user = &self.users[person];
        Member { principal: user.principal, identity: user.identity.public_key(), role, until }
    }

    /// Shares an inode with Alice and `others`, and rotates its key.
    fn share(
        &self,
        draft: &mut Draft,
        inode: InodeId,
        others: &[(usize, Role, Option<LogTime>)],
        restricted: bool,
    ) {
        let mut members = vec![self.member(ALICE, Role::Admin, None)];
        members
            .extend(others.iter().map(|(person, role, until)| self.member(*person, *role, *until)));
        members.sort_by_key(|member| member.principal);
        let (previous, vaults) = (self.vault(inode), self.vaults(inode));
        let mut parent_vault = vaults.iter().filter(|(vault, _)| *vault != inode);
        let parent_vault = parent_vault.next().filter(|_| !restricted);
        let home_row = self.cluster.vault(inode);
        let generation = self.generation(inode);
        let leaf = AccessLeaf {
            home: self.home(),
            owner: self.principal_of(ALICE),
            epoch: generation + 1,
            key_commitment: Hash::from_bytes([4; 32]),
            public_key: [5; 32],
            members: draft.blob(encode(&members)),
            keys: draft.blob(encode(&self.keys_for(&members))),
            parent: parent_vault.map(|(vault, state)| ParentKey {
                vault: *vault,
                epoch: state.epoch,
                sealed: vec![6; 80],
            }),
            restricted,
            former_key: Some(FormerKey { generation, sealed: vec![8; 48] }),
            path: Vec::new(),
            gateway_custody: false,
            padding: true,
        };
        let expected = previous.map(|state| state.record).or_else(|| home_row.map(|row| row.hash));
        let entry = (!self.state(inode).vault).then(|| {
            let key = self.state(inode).parent.unwrap();
            let row = self.cluster.entry(&key).unwrap();
            let leaf = EntryLeaf { wrap: VAULT_ROOT_WRAP.to_vec(), ..row.leaf };
            Change { key, expected: Some(row.hash), leaf }
        });
        draft.push(Op::Share { vault: Change { key: inode, expected, leaf }, entry });
    }

    fn keys_for(&self, members: &[Member]) -> Vec<MemberKey> {
        let now = self.cluster.time();
        let is_expired = |member: &Member| member.until.is_some_and(|until| until <= now);
        let sealed = |member: &Member| if is_expired(member) { Vec::new() } else { vec![3; 112] };
        let epoch = |member: &Member| {
            if member.principal == self.team.0 { self.team_epoch() } else { 0 }
        };
        let key = |member| MemberKey { epoch: epoch(member), sealed: sealed(member) };
        members.iter().map(key).collect()
    }

    /// Rotates stale keys as a client does before a write: vault root keys from the top down, then the keys on the
    /// path.
    fn refresh(&mut self, person: usize, inode_id: InodeId) {
        let vaults = self.vaults(inode_id);
        for (at, (vault, _)) in vaults.iter().enumerate().rev() {
            let above = vaults.get(at + 1).map(|(above, _)| *above);
            self.rekey(person, *vault, above);
        }
        let root = vaults.first().map_or(self.home(), |(vault, _)| *vault);
        let (mut at, mut names) = (inode_id, Vec::new());
        while at != root {
            let name = self.state(at).parent.unwrap();
            names.push(name);
            at = name.directory;
        }
        for name in names.into_iter().rev() {
            let row = self.cluster.entry(&name).unwrap();
            if row.leaf.generation < self.generation(name.directory) {
                self.rotate(person, name).unwrap();
            }
        }
    }

    fn rekey(&mut self, person: usize, vault: InodeId, above: Option<InodeId>) {
        let state = self.vault(vault).unwrap();
        let record = query::access_record(&self.cluster.tables, &state.record).unwrap().unwrap();
        let members: Vec<Member> =
            coffer_model::encoding::decode("members", &record.record.payload).unwrap();
        let previous = self.record(vault);
        let above = above.filter(|_| !state.restricted);
        let mut draft = Draft::new();
        let leaf = AccessLeaf {
            epoch: state.epoch + 1,
            keys: draft.blob(encode(&self.keys_for(&members))),
            parent: above.map(|above| ParentKey {
                vault: above,
                epoch: self.vault(above).unwrap().epoch,
                sealed: vec![6; 80],
            }),
            former_key: Some(FormerKey { generation: state.epoch, sealed: vec![8; 48] }),
            ..previous
        };
        let change = Change { key: vault, expected: Some(state.record), leaf };
        draft.push(Op::Rekey { vault: change });
        // `Rekey` is rejected if no user has lost access, or if the author cannot write to the vault.
        let outcome = self.submit(person, &draft, &[vault]);
        let is_expected = matches!(
            outcome,
            Ok(())
                | Err(Rejection::Invalid(Rule::NothingToRenew) | Rejection::Denied)
                | Err(Rejection::KeysStale)
        );
        assert!(is_expected, "{outcome:?}");
    }

    fn record(&self, vault: InodeId) -> AccessLeaf {
        let key = self.vault(vault).unwrap().record;
        let row: coffer_metadata_core::state::AccessRecord =
            load(&self.cluster.tables, Table::AccessRecords, key.as_hash().as_bytes())
                .unwrap()
                .unwrap();
        row.row.leaf
    }

    /// Submits a draft, rotating keys and retrying on `KeysStale` as a client does.
    fn submit_with_rotation(
        &mut self,
        person: usize,
        inodes: &[InodeId],
        draft: impl Fn(&Self) -> Draft,
    ) -> Result<(), Rejection> {
        for _ in 0..4 {
            let drafted = draft(self);
            match self.submit(person, &drafted, inodes) {
                Err(Rejection::KeysStale) => {
                    for inode_id in inodes {
                        self.refresh(person, *inode_id);
                    }
                }
                outcome => return outcome,
            }
        }
        panic!("keys stay stale");
    }
}

/// A folder of Alice's that is shared with Bob, with a file in it.
fn shared_folder(role: Role) -> (World, InodeId, InodeId) {
    let mut world = World::new();
    let (folder, file) = (inode("folder"), inode("file"));
    let home = world.home();
    let mut draft = Draft::new();
    world.create(&mut draft, key(home, "folder"), folder, Kind::Directory);
    world.submit(ALICE, &draft, &[]).unwrap();
    let mut draft = Draft::new();
    world.create(&mut draft, key(folder, "file"), file, Kind::File);
    world.submit(ALICE, &draft, &[]).unwrap();
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(1, role, None)], false);
    world.submit(ALICE, &draft, &[]).unwrap();
    (world, folder, file)
}

impl World {
    fn write_as(&mut self, person: usize, file: InodeId) {
        let written = self.submit_with_rotation(person, &[file], |world| {
            let mut draft = Draft::new();
            world.write(&mut draft, file);
            draft
        });
        written.unwrap();
    }
}
