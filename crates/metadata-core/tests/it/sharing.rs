//! Shared vaults: random changes by four users and a group, compared with a reference model of permissions. After every
//! step, queries must agree with the model, and nothing may be encrypted with a key that a revoked user knows.

mod continuity;
mod public;
mod lookups;
mod revoke;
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
/// The index that denotes the group on access lists.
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

    /// Alice sets the group's other members, each with an admin flag.
    fn set_team(&mut self, others: &[(usize, bool)]) {
        let role = |is_admin: bool| if is_admin { Role::Admin } else { Role::Writer };
        let mut members = vec![self.member(ALICE, Role::Admin, None)];
        members
            .extend(others.iter().map(|(person, is_admin)| self.member(*person, role(*is_admin), None)));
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

    /// Submits a draft that cites the current access records of these inodes.
    fn submit(
        &mut self,
        person: usize,
        draft: &Draft,
        places: &[InodeId],
    ) -> Result<(), Rejection> {
        let mut cited: Vec<LeafHash> =
            self.vault(self.team.2).iter().map(|state| state.record).collect();
        for place in places {
            cited.extend(self.vaults(*place).iter().map(|(_, state)| state.record));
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

    // Drafts that use the current key generations.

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

    /// An item's new entry, and its previous key if the key is rotated.
    fn renamed(
        &self,
        draft: &mut Draft,
        to: EntryKey,
        old: &EntryLeaf,
        renewed: bool,
    ) -> (Change<EntryKey, EntryLeaf>, Option<FormerKey>) {
        let expected = self.cluster.entry(&to).map(|row| row.hash);
        let mut entry = draft.entry(to, expected, old.inode, old.kind);
        entry.leaf.generation = self.generation(to.directory);
        if old.is_vault_root() {
            entry.leaf.wrap = VAULT_ROOT_WRAP.to_vec();
            return (entry, None);
        }
        let generation = old.key_generation();
        entry.leaf.wrap = Self::wrap(generation + u32::from(renewed));
        (entry, renewed.then(|| FormerKey { generation, sealed: vec![8; 48] }))
    }

    fn moved(&self, draft: &mut Draft, from: EntryKey, to: EntryKey, renewed: bool) {
        let row = self.cluster.entry(&from).unwrap();
        let leaf = EntryLeaf { state: EntryState::Moved { to }, ..row.leaf.clone() };
        let (to, previous) = self.renamed(draft, to, &row.leaf, renewed);
        let from = Change { key: from, expected: Some(row.hash), leaf };
        draft.push(if renewed {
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
        members.extend(others.iter().map(|(person, role, until)| self.member(*person, *role, *until)));
        members.sort_by_key(|member| member.principal);
        let (previous, vaults) = (self.vault(inode), self.vaults(inode));
        let mut above = vaults.iter().filter(|(vault, _)| *vault != inode);
        let above = above.next().filter(|_| !restricted);
        let is_registered = self.cluster.vault(inode);
        let generation = self.generation(inode);
        let leaf = AccessLeaf {
            home: self.home(),
            owner: self.principal_of(ALICE),
            epoch: generation + 1,
            key_commitment: Hash::from_bytes([4; 32]),
            public_key: [5; 32],
            members: draft.blob(encode(&members)),
            keys: draft.blob(encode(&self.keys_for(&members))),
            parent: above.map(|(vault, state)| ParentKey {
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
        let expected =
            previous.map(|state| state.record).or_else(|| is_registered.map(|row| row.hash));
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
    fn refresh(&mut self, person: usize, place: InodeId) {
        let vaults = self.vaults(place);
        for (at, (vault, _)) in vaults.iter().enumerate().rev() {
            let above = vaults.get(at + 1).map(|(above, _)| *above);
            self.rekey(person, *vault, above);
        }
        let root = vaults.first().map_or(self.home(), |(vault, _)| *vault);
        let (mut at, mut names) = (place, Vec::new());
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
        // A rekey is rejected if nobody has lost access, or if the author cannot write there.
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
        places: &[InodeId],
        draft: impl Fn(&Self) -> Draft,
    ) -> Result<(), Rejection> {
        for _ in 0..4 {
            let drafted = draft(self);
            match self.submit(person, &drafted, places) {
                Err(Rejection::KeysStale) => {
                    for place in places {
                        self.refresh(person, *place);
                    }
                }
                outcome => return outcome,
            }
        }
        panic!("keys stay stale");
    }
}

// The reference model.

#[derive(Clone, Debug)]
struct Node {
    inode: InodeId,
    parent: Option<(usize, u8)>,
    kind: Kind,
    is_live: bool,
    list: Option<List>,
}

#[derive(Clone, Debug)]
struct List {
    others: Vec<(usize, Role, Option<LogTime>)>,
    restricted: bool,
}

struct Model {
    nodes: Vec<Node>,
    /// The group's members other than Alice, each with an admin flag.
    team: Vec<(usize, bool)>,
}

impl Model {
    fn role(&self, person: usize, node: usize, now: LogTime) -> Option<Role> {
        let (mut at, mut role) = (node, None);
        loop {
            if let Some(list) = &self.nodes[at].list {
                let most = self
                    .team
                    .iter()
                    .find(|it| it.0 == person)
                    .map(|(_, is_admin)| if *is_admin { Role::Admin } else { Role::Writer });
                let gives = |(listed, role, until): &(usize, Role, Option<LogTime>)| {
                    let is_unexpired = until.is_none_or(|until| until > now);
                    match most {
                        Some(most) if *listed == TEAM && is_unexpired => Some(*role.min(&most)),
                        _ => (*listed == person && is_unexpired).then_some(*role),
                    }
                };
                role = role.max(list.others.iter().filter_map(gives).max());
                if person == ALICE {
                    return Some(Role::Admin);
                }
                if list.restricted {
                    return role;
                }
            }
            match self.nodes[at].parent {
                Some((above, _)) => at = above,
                None => return if person == ALICE { Some(Role::Admin) } else { role },
            }
        }
    }

    fn above(&self, node: usize) -> Vec<usize> {
        let mut above = vec![node];
        while let Some((next, _)) = self.nodes[*above.last().unwrap()].parent {
            above.push(next);
        }
        above
    }

    fn is_live(&self, node: usize) -> bool {
        self.above(node).iter().all(|it| self.nodes[*it].is_live)
    }

    fn is_restricted_in(&self, node: usize) -> bool {
        (0..self.nodes.len()).any(|it| {
            let above = self.above(it);
            let inside = above.iter().position(|it| *it == node);
            inside.is_some_and(|at| above[..at].iter().all(|it| self.nodes[*it].is_live))
                && self.nodes[it].list.as_ref().is_some_and(|list| list.restricted)
        })
    }

    fn has_name(&self, directory: usize, name: u8) -> bool {
        self.nodes.iter().any(|node| node.is_live && node.parent == Some((directory, name)))
    }

    fn vault(&self, node: usize) -> usize {
        let above = self.above(node);
        *above.iter().find(|it| self.nodes[**it].list.is_some()).unwrap_or(&above[above.len() - 1])
    }
}

type Pick = u16;

#[derive(Clone, Debug)]
enum Action {
    Create { directory: Pick, name: u8, is_directory: bool },
    Write(Pick),
    SetAttrs(Pick),
    Move { node: Pick, directory: Pick, name: u8 },
    Remove(Pick),
    Undelete { node: Pick, directory: Pick, name: u8 },
    Share { node: Pick, others: [Option<Role>; 4], ends: bool, restricted: bool },
    Team([Option<bool>; 3]),
    Wait,
}

fn action() -> impl Strategy<Value = Action> {
    let p = any::<Pick>;
    let role = prop_oneof![Just(Role::Reader), Just(Role::Writer), Just(Role::Admin)];
    let others = prop::array::uniform4(prop::option::weighted(0.5, role));
    let name = 0u8..4;
    prop_oneof![
        6 => (p(), name.clone(), any::<bool>())
            .prop_map(|(directory, name, is_directory)| Action::Create { directory, name, is_directory }),
        5 => p().prop_map(Action::Write),
        2 => p().prop_map(Action::SetAttrs),
        5 => (p(), p(), name.clone())
            .prop_map(|(node, directory, name)| Action::Move { node, directory, name }),
        2 => p().prop_map(Action::Remove),
        2 => (p(), p(), name)
            .prop_map(|(node, directory, name)| Action::Undelete { node, directory, name }),
        5 => (p(), others, prop::bool::weighted(0.2), prop::bool::weighted(0.3)).prop_map(
            |(node, others, ends, restricted)| Action::Share { node, others, ends, restricted }
        ),
        3 => prop::array::uniform3(prop::option::of(any::<bool>())).prop_map(Action::Team),
        1 => Just(Action::Wait),
    ]
}

struct Scenario {
    world: World,
    model: Model,
    /// The latest key generation of each inode that each user could ever decrypt.
    known: BTreeMap<(usize, InodeId), u32>,
}

impl Scenario {
    fn new(version: u32) -> Self {
        let world = World::of_version(version);
        let home = world.home();
        let root =
            Node { inode: home, parent: None, kind: Kind::Directory, is_live: true, list: None };
        Self { world, model: Model { nodes: vec![root], team: Vec::new() }, known: BTreeMap::new() }
    }

    fn pick(&self, pick: Pick, good: impl Fn(usize, &Node) -> bool) -> Option<usize> {
        let good: Vec<usize> =
            (0..self.model.nodes.len()).filter(|at| good(*at, &self.model.nodes[*at])).collect();
        good.get(usize::from(pick) % good.len().max(1)).copied()
    }

    fn step(&mut self, person: usize, action: &Action) {
        let now = self.world.cluster.time();
        let (mut sealed, mut outcome, mut expected) = (Vec::new(), Ok(()), Ok(()));
        let model = &self.model;
        let allowed = |node: usize, needed: Role| {
            if model.role(person, node, now) >= Some(needed) { Ok(()) } else { Err(Rejection::Denied) }
        };
        let is_directory =
            |at: usize, node: &Node| node.kind == Kind::Directory && model.is_live(at);
        match action {
            Action::Create { directory, name, is_directory: is_new_directory } => {
                let Some(at) = self.pick(*directory, is_directory) else { return };
                if model.has_name(at, *name) {
                    return;
                }
                expected = allowed(at, Role::Writer);
                let (inode, parent) = (self.world.next_inode(), self.model.nodes[at].inode);
                let kind = if *is_new_directory { Kind::Directory } else { Kind::File };
                let name_key = key(parent, &name.to_string());
                outcome = self.world.submit_with_rotation(person, &[parent], |world| {
                    let mut draft = Draft::new();
                    world.create(&mut draft, name_key, inode, kind);
                    draft
                });
                if outcome.is_ok() {
                    let parent = Some((at, *name));
                    self.model.nodes.push(Node { inode, parent, kind, is_live: true, list: None });
                    sealed.push(at);
                }
            }
            Action::Write(pick) | Action::SetAttrs(pick) => {
                let is_write = matches!(action, Action::Write(_));
                let good = |at: usize, node: &Node| {
                    model.is_live(at) && (!is_write || node.kind == Kind::File)
                };
                let Some(at) = self.pick(*pick, good) else { return };
                expected = allowed(at, Role::Writer);
                let inode = model.nodes[at].inode;
                outcome = self.world.submit_with_rotation(person, &[inode], |world| {
                    let mut draft = Draft::new();
                    if is_write {
                        world.write(&mut draft, inode)
                    } else {
                        world.set_attrs(&mut draft, inode)
                    }
                    draft
                });
                sealed.push(at);
            }
            Action::Move { node, directory, name } => {
                let Some(at) = self.pick(*node, |at, _| at > 0 && model.is_live(at)) else {
                    return;
                };
                let Some(to) = self.pick(*directory, is_directory) else { return };
                if model.has_name(to, *name) || model.above(to).contains(&at) {
                    return;
                }
                let (old, old_name) = model.nodes[at].parent.unwrap();
                expected = allowed(old, Role::Writer).and_then(|()| allowed(to, Role::Writer));
                if expected.is_ok() && person != ALICE && model.is_restricted_in(at) {
                    expected = Err(Rejection::Restricted);
                }
                let (from, into) = (model.nodes[old].inode, model.nodes[to].inode);
                let names = (key(from, &old_name.to_string()), key(into, &name.to_string()));
                let renewed = model.vault(old) != model.vault(to);
                outcome = self.world.submit_with_rotation(person, &[from, into, model.nodes[at].inode], |world| {
                    let mut draft = Draft::new();
                    world.moved(&mut draft, names.0, names.1, renewed);
                    draft
                });
                if outcome.is_ok() {
                    self.model.nodes[at].parent = Some((to, *name));
                    sealed.push(to);
                }
            }
            Action::Remove(pick) => {
                let Some(at) = self.pick(*pick, |at, _| at > 0 && model.is_live(at)) else {
                    return;
                };
                let (above, name) = model.nodes[at].parent.unwrap();
                expected = allowed(above, Role::Writer);
                if expected.is_ok() && person != ALICE && model.is_restricted_in(at) {
                    expected = Err(Rejection::Restricted);
                }
                let directory = model.nodes[above].inode;
                let mut draft = Draft::new();
                draft.remove(&self.world.cluster, key(directory, &name.to_string()), false);
                outcome = self.world.submit(person, &draft, &[directory]);
                if outcome.is_ok() {
                    self.model.nodes[at].is_live = false;
                }
            }
            Action::Undelete { node, directory, name } => {
                // Only Alice restores here. Another test covers items removed before a user joined.
                let is_owner = person == ALICE;
                let Some(at) = self.pick(*node, |_, node| !node.is_live) else { return };
                let Some(to) = self.pick(*directory, is_directory) else { return };
                if !is_owner || model.has_name(to, *name) || model.above(to).contains(&at) {
                    return;
                }
                let (old, _) = model.nodes[at].parent.unwrap();
                let into = model.nodes[to].inode;
                let inode = model.nodes[at].inode;
                let name_key = key(into, &name.to_string());
                let old_name = self.world.state(inode).parent.unwrap();
                let row = self.world.cluster.entry(&old_name).unwrap();
                if row.leaf.inode != inode {
                    return;
                }
                let other_vault = model.vault(old) != model.vault(to);
                // Retry with a rotated key if the current one is exposed.
                outcome = Err(Rejection::KeysStale);
                for renewed in [other_vault, true] {
                    if outcome == Err(Rejection::KeysStale) {
                        self.world.refresh(person, into);
                        let mut draft = Draft::new();
                        let (to, previous) =
                            self.world.renamed(&mut draft, name_key, &row.leaf, renewed);
                        draft.push(if renewed {
                            Op::Move { from: None, to, previous }
                        } else {
                            Op::Undelete { entry: to }
                        });
                        outcome = self.world.submit(person, &draft, &[into, old_name.directory]);
                    }
                }
                if outcome.is_ok() {
                    self.model.nodes[at].parent = Some((to, *name));
                    self.model.nodes[at].is_live = true;
                    sealed.push(to);
                }
            }
            Action::Share { node, others, ends, restricted } => {
                let Some(at) = self.pick(*node, |at, _| model.is_live(at)) else { return };
                let until = ends.then(|| now.plus_ms(30_000));
                let others: Vec<(usize, Role, Option<LogTime>)> = (1..=TEAM)
                    .zip(others)
                    .filter_map(|(person, role)| role.map(|role| (person, role, until)))
                    .collect();
                expected = allowed(at, Role::Admin);
                let inode = model.nodes[at].inode;
                let above = self.world.state(inode).parent.map(|name| name.directory);
                let places: Vec<InodeId> = [inode].into_iter().chain(above).collect();
                let restricted = *restricted && at > 0;
                outcome = self.world.submit_with_rotation(person, &places, |world| {
                    let mut draft = Draft::new();
                    world.share(&mut draft, inode, &others, restricted);
                    draft
                });
                if outcome.is_ok() {
                    self.model.nodes[at].list = Some(List { others, restricted });
                }
            }
            Action::Team(others) => {
                let others: Vec<(usize, bool)> = (1..TEAM)
                    .zip(others)
                    .filter_map(|(person, is_admin)| is_admin.map(|is_admin| (person, is_admin)))
                    .collect();
                self.world.set_team(&others);
                self.model.team = others;
            }
            Action::Wait => self.world.cluster.tick_by(20_000),
        }
        assert_eq!(outcome, expected, "{} does {action:?}", USERS[person]);
        if outcome.is_ok() {
            for at in sealed {
                self.check_key_is_secret(at);
            }
        }
        self.check_readers();
    }

    /// Asserts that no user without read access knows the node's current key.
    fn check_key_is_secret(&self, node: usize) {
        let (inode, now) = (self.model.nodes[node].inode, self.world.cluster.time());
        let vaults = self.world.vaults(inode);
        // A user revoked from an enclosing vault knows its key, and thus the nested vaults' keys, until the next write
        // there. A member of only a nested vault cannot rotate it.
        let above = vaults.iter().take_while(|(_, state)| !state.restricted).count();
        let is_pending = (1..=above).any(|at| {
            let next = vaults.get(at + 1).map(|(above, next)| (*above, next.epoch));
            vaults.get(at).is_some_and(|(_, state)| {
                let has_new_parent = !state.restricted && state.parent != next;
                let was_in_team =
                    state.groups.iter().any(|group| group.epoch != self.world.team_epoch());
                state.next_until.is_some_and(|it| it <= now) || has_new_parent || was_in_team
            })
        });
        if vaults.is_empty() || is_pending {
            return;
        }
        let generation = self.world.generation(inode);
        for (person, name) in USERS.iter().enumerate() {
            if self.model.role(person, node, now).is_none() {
                let known = self.known.get(&(person, inode)).copied().unwrap_or(0);
                assert!(known < generation, "{name} can open generation {generation}");
            }
        }
    }

    /// Whether a user can obtain the nearest vault's root key, from its own list or through enclosing vaults.
    fn can_open(&self, person: usize, inode: InodeId) -> bool {
        let vaults = self.world.vaults(inode);
        for (at, (vault, state)) in vaults.iter().enumerate() {
            let node = self.model.nodes.iter().find(|node| node.inode == *vault).unwrap();
            let list = node.list.as_ref().unwrap();
            let in_team = self.model.team.iter().any(|(it, _)| *it == person);
            let has_key = |listed: usize| listed == person || listed == TEAM && in_team;
            if person == ALICE || list.others.iter().any(|(listed, ..)| has_key(*listed)) {
                return true;
            }
            let above = vaults.get(at + 1).map(|(above, _)| *above);
            if state.parent.map(|(parent, _)| parent) != above {
                return false;
            }
        }
        person == ALICE
    }

    /// Asserts that queries and the model agree on read access, and records the keys that readers learn.
    fn check_readers(&mut self) {
        let now = self.world.cluster.time();
        for node in 0..self.model.nodes.len() {
            if !self.model.is_live(node) {
                continue;
            }
            let inode = self.model.nodes[node].inode;
            for (person, name) in USERS.iter().enumerate() {
                let found = query::object(
                    &self.world.cluster.tables,
                    self.world.principal_of(person),
                    &Object::Attrs(inode),
                );
                let may_read = self.model.role(person, node, now).is_some();
                match found {
                    Ok(Some(_)) => assert!(may_read, "{name} may not read"),
                    Err(QueryError::Denied) => assert!(!may_read, "{name} may read"),
                    other => panic!("{other:?}"),
                }
                if may_read && self.can_open(person, inode) {
                    self.known.insert((person, inode), self.world.generation(inode));
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, max_shrink_iters: 4000, ..ProptestConfig::default() })]

    /// Permissions match the model, and a revoked user cannot decrypt later writes. Users rotate keys only when an op
    /// is rejected for stale keys.
    /// Proves S56, S57, S59 of docs/semantics.md.
    #[test]
    fn who_has_lost_access_opens_nothing_new(
        steps in prop::collection::vec((0usize..4, action()), 1..40),
        version in 6..=CORE_VERSION_MAX,
    ) {
        let mut scenario = Scenario::new(version);
        for (principal_of, action) in steps {
            // Give Alice more share actions, since all sharing starts with her.
            play.step(if principal_of == 3 && matches!(action, Action::Share { .. }) { ALICE } else { principal_of }, &action);
        }
    }
}

// Individual rules.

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
        query::versions(&tables(&world), world.principal_of(person), &file, None, 9).unwrap().0.len()
    };
    assert_eq!((versions(ALICE), versions(BOB), versions(2)), (2, 2, 1));
    let content = |person: usize| {
        query::content(&tables(&world), world.principal_of(person), &file, 1, 0, 0).unwrap().is_some()
    };
    assert_eq!((content(BOB), content(2)), (true, false));
    let want = query::Want::default();
    let trash = |person: usize| {
        query::trash(&tables(&world), world.principal_of(person), &folder, None, 9, &want, true)
            .unwrap()
            .0
            .len()
    };
    assert_eq!((trash(BOB), trash(2)), (1, 0));
    let is_seen =
        |person: usize| query::object(&tables(&world), world.principal_of(person), &Object::Head(removed)).is_ok();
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
    let then = world.cluster.revision();
    world.write_as(ALICE, letter);
    let mut draft = Draft::new();
    world.moved(&mut draft, from, to, true);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    let seen = |world: &World, person: usize| {
        let tables = &world.cluster.tables;
        let versions = query::versions(tables, world.principal_of(person), &letter, None, 9).unwrap().0.len();
        let want = query::Want { head: true, ..query::Want::default() };
        let past = query::list_at(tables, world.principal_of(person), &private, None, 9, &want, then);
        (versions, past.is_ok())
    };
    assert_eq!((seen(&world, ALICE), seen(&world, BOB)), ((3, true), (1, false)));

    // Restrict it to Alice, write, and lift the restriction. Bob sees only the current version.
    for restricted in [true, false] {
        let mut draft = Draft::new();
        world.share(&mut draft, private, &[], restricted);
        world.submit(ALICE, &draft, &[private]).unwrap();
        if restricted {
            world.write_as(ALICE, letter);
            world.write_as(ALICE, letter);
            let found = query::versions(&world.cluster.tables, world.principal_of(BOB), &letter, None, 9);
            assert!(matches!(found, Err(QueryError::Denied)));
        }
    }
    assert_eq!((seen(&world, ALICE).0, seen(&world, BOB).0), (5, 1));
}

/// An expiry in the past requires a key rotation, as removing the member does.
#[test]
fn past_expiry_requires_key_rotation() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let over = LogTime::from_unix_ms(world.cluster.time().unix_ms() - 1000);
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(1, Role::Writer, Some(over))], false);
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
    // An expiry justifies a new key, but not a new list.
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

/// The owner stays a permanent admin, and every member is listed with their own identity.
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

/// A group's members are users without expiry, at least one of them an admin. A list that includes the group must use
/// its current key.
/// Proves S63 of docs/semantics.md.
#[test]
fn invalid_groups_are_rejected() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let home = world.team.2;
    let alice = world.member(ALICE, Role::Admin, None);
    let later = world.cluster.time().plus_ms(60_000);
    let lists = [
        vec![world.member(ALICE, Role::Writer, None)],
        vec![alice.clone(), world.member(BOB, Role::Reader, None)],
        vec![alice.clone(), world.member(BOB, Role::Writer, Some(later))],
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

    // The list was built before the group's key was rotated.
    let mut late = Draft::new();
    world.share(&mut late, folder, &[(TEAM, Role::Writer, None)], false);
    world.set_team(&[]);
    assert_eq!(world.submit(ALICE, &late, &[folder]), Err(Rejection::AccessChanged));
    // A group that is listed as if it were a user.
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
        let void = |person| query::void_tickets(&world.cluster.tables, &world.principal_of(person)).unwrap();
        let now: Vec<u64> = (0..4).map(void).collect();
        let known = std::mem::replace(&mut before, now.clone());
        world.cluster.tick_by(10_000);
        (0..4).filter(|person| now[*person] > known.get(*person).copied().unwrap_or(0)).collect::<Vec<_>>()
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
    // The record expires once all affected tickets have.
    world.cluster.tick_by(1_000_000);
    let void = query::void_tickets(&world.cluster.tables, &world.principal_of(BOB)).unwrap();
    assert_eq!(void, 0);
}

/// After a key rotation, a user stays on lists under their previous identity, and those lists can still be changed.
/// Removing a user with gateway custody forces a check of every member.
/// Proves S65 of docs/semantics.md.
#[test]
fn lists_accept_previous_identities() {
    let (mut world, folder, file) = shared_folder(Role::Writer);
    // A filler user takes the index that `TEAM` reserves.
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
    assert!(world.generation(folder) > seen, "keys that Bob's old identity can decrypt were rotated");
    let alone = list(&world, &[(BOB, Role::Writer, None)], false);
    world.submit(ALICE, &alone, &[folder]).unwrap();
}

/// A group's expiry also applies to members who joined after the grant.
/// Proves S60, S63 of docs/semantics.md.
#[test]
fn late_member_inherits_group_expiry() {
    let (mut world, folder, _) = shared_folder(Role::Writer);
    let end = world.cluster.time().plus_ms(60_000);
    let mut draft = Draft::new();
    world.share(&mut draft, folder, &[(TEAM, Role::Reader, Some(end))], false);
    world.submit(ALICE, &draft, &[folder]).unwrap();
    world.set_team(&[(3, false)]);
    let void = |world: &World| query::void_tickets(&world.cluster.tables, &world.principal_of(3)).unwrap();
    assert_eq!(void(&world), 0);
    world.cluster.tick_by(61_000);
    assert!(void(&world) > end.unix_ms());
}
