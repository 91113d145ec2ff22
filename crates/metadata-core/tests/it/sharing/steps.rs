//! High-level scenario helpers. Alice acts unless another user is given, and keys are rotated as needed.

use coffer_model::log::SystemOp;

use super::*;

impl World {
    pub(super) fn of_version(version: u32) -> Self {
        let mut world = Self::new();
        for version in 7..=version {
            world.cluster.system(SystemOp::CoreVersion { version });
        }
        world
    }

    fn step(&mut self, person: usize, inodes: &[InodeId], fill: impl Fn(&Self, &mut Draft)) {
        let outcome = self.submit_with_rotation(person, inodes, |world| {
            let mut draft = Draft::new();
            fill(world, &mut draft);
            draft
        });
        outcome.unwrap();
    }

    pub(super) fn make(&mut self, directory: InodeId, name: &str, kind: Kind) -> InodeId {
        let new_inode = self.next_inode();
        self.step(ALICE, &[directory], |world, draft| {
            world.create(draft, key(directory, name), new_inode, kind)
        });
        new_inode
    }

    pub(super) fn set_list(&mut self, inode: InodeId, writers: &[usize], restricted: bool) {
        let others: Vec<_> = writers.iter().map(|person| (*person, Role::Writer, None)).collect();
        self.step(ALICE, &[inode], |world, draft| world.share(draft, inode, &others, restricted));
    }

    /// Sets an access list in the group's home. Unlike `set_list`, does not add Alice.
    pub(super) fn set_group_list(
        &mut self,
        author: usize,
        inode: InodeId,
        list: &[(usize, Role)],
        restricted: bool,
    ) {
        let mut members: Vec<_> =
            list.iter().map(|(person, role)| self.member(*person, *role, None)).collect();
        members.sort_by_key(|member| member.principal);
        self.step(author, &[inode], |world, draft| {
            world.share(draft, inode, &[], restricted);
            let lists =
                (draft.blob(encode(&members)), draft.blob(encode(&world.keys_for(&members))));
            let Some(Op::Share { vault, .. }) = draft.ops.last_mut() else { panic!() };
            (vault.leaf.members, vault.leaf.keys) = lists;
            (vault.leaf.owner, _, vault.leaf.home) = world.team;
        });
    }

    pub(super) fn relocate(&mut self, person: usize, inode: InodeId, into: InodeId) {
        let (from, to) = (self.state(inode).parent.unwrap(), key(into, &inode.to_string()));
        let vault = |directory| self.vaults(directory).first().map(|(vault, _)| *vault);
        let crosses_vaults = vault(from.directory) != vault(into);
        self.step(person, &[from.directory, into, inode], |world, draft| {
            world.moved(draft, from, to, crosses_vaults)
        });
    }

    pub(super) fn remove(&mut self, person: usize, inode: InodeId) {
        let name = self.state(inode).parent.unwrap();
        self.step(person, &[name.directory], |world, draft| {
            draft.remove(&world.cluster, name, false);
        });
    }

    pub(super) fn rotate(&mut self, person: usize, name: EntryKey) -> Result<(), Rejection> {
        let row = self.cluster.entry(&name).unwrap();
        let mut draft = Draft::new();
        let (mut entry, previous) = self.renamed(&mut draft, name, &row.leaf, true);
        entry.leaf.state = row.leaf.state;
        entry.leaf.adopted_at = row.leaf.adopted_at;
        draft.push(Op::Renew { entry, previous: previous.unwrap() });
        self.submit(person, &draft, &[name.directory])
    }

    pub(super) fn visible_versions(&self, person: usize, file: InodeId) -> usize {
        query::versions(&self.cluster.tables, self.principal_of(person), &file, None, 9)
            .unwrap()
            .0
            .len()
    }
}
