//! Random sharing actions, against a model of who can read and decrypt.

use super::*;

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
                let group_role = self
                    .team
                    .iter()
                    .find(|it| it.0 == person)
                    .map(|(_, is_admin)| if *is_admin { Role::Admin } else { Role::Writer });
                let gives = |(listed, role, until): &(usize, Role, Option<LogTime>)| {
                    let is_unexpired = until.is_none_or(|until| until > now);
                    match group_role {
                        Some(group_role) if *listed == TEAM && is_unexpired => {
                            Some(*role.min(&group_role))
                        }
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

    fn pick(&self, pick: Pick, eligible: impl Fn(usize, &Node) -> bool) -> Option<usize> {
        let eligible: Vec<usize> = (0..self.model.nodes.len())
            .filter(|at| eligible(*at, &self.model.nodes[*at]))
            .collect();
        eligible.get(usize::from(pick) % eligible.len().max(1)).copied()
    }

    fn step(&mut self, person: usize, action: &Action) {
        let now = self.world.cluster.time();
        let (mut written_nodes, mut outcome, mut expected) = (Vec::new(), Ok(()), Ok(()));
        let model = &self.model;
        let allowed = |node: usize, needed: Role| {
            if model.role(person, node, now) >= Some(needed) {
                Ok(())
            } else {
                Err(Rejection::Denied)
            }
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
                    written_nodes.push(at);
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
                written_nodes.push(at);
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
                outcome = self.world.submit_with_rotation(
                    person,
                    &[from, into, model.nodes[at].inode],
                    |world| {
                        let mut draft = Draft::new();
                        world.moved(&mut draft, names.0, names.1, renewed);
                        draft
                    },
                );
                if outcome.is_ok() {
                    self.model.nodes[at].parent = Some((to, *name));
                    written_nodes.push(to);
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
                    written_nodes.push(to);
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
            for at in written_nodes {
                self.check_key_is_secret(at);
            }
        }
        self.check_readers();
    }

    /// Asserts that no user without read access knows the node's current key.
    fn check_key_is_secret(&self, node: usize) {
        let (inode, now) = (self.model.nodes[node].inode, self.world.cluster.time());
        let vaults = self.world.vaults(inode);
        // A user revoked from an enclosing vault can decrypt the nested vaults' keys until the next write to that
        // vault, because members of only a nested vault cannot rotate its key.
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
    fn revoked_user_cannot_decrypt_later_writes(
        steps in prop::collection::vec((0usize..4, action()), 1..40),
        version in 6..=CORE_VERSION_MAX,
    ) {
        let mut scenario = Scenario::new(version);
        for (user, action) in steps {
            // Give Alice more share actions, since all sharing starts with her.
            scenario.step(if user == 3 && matches!(action, Action::Share { .. }) { ALICE } else { user }, &action);
        }
    }
}
