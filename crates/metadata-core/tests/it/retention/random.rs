//! Applies random ops while a leader prunes, and compares past states with a snapshot of the tree at every revision.

use std::collections::BTreeMap;

use coffer_metadata_core::query::Want;
use coffer_metadata_core::state::{CORE_VERSION_MAX, InodeState, load};
use coffer_model::id::NameTag;
use coffer_model::object::{EntryState, LeafHash};
use coffer_model::time::LogTime;

use super::*;

const SEEDS: u64 = 20;
const STEPS: u64 = 120;
/// The rule keeps every second for 12 seconds, and every fifth second forever.
const RULE: &str = "1s:12s,5s:forever";
const RETENTION: u64 = 1500;

/// Each path's version and attributes.
type Tree = BTreeMap<Vec<NameTag>, (Option<LeafHash>, LeafHash)>;

struct Random(fastrand::Rng);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.u64(..bound)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Picks one of a few possible contents for the file, so that unreferenced pages and chunks are referenced again.
    /// The largest take several steps to garbage collect.
    fn chunks(&mut self, file: InodeId) -> Vec<u64> {
        let first = u64::from(u32::from_le_bytes(*file.as_bytes().first_chunk().unwrap())) << 16;
        let (length, variants) = (self.pick(&[0, 1, 2, 70, 200]), [self.below(2), self.below(2)]);
        (0..length).map(|slot| first + slot * 2 + variants[usize::from(slot > 100)]).collect()
    }
}

impl World {
    fn tree_at(&self, at: u64) -> Tree {
        let (mut tree, mut pending) = (Tree::new(), vec![(Vec::new(), self.home)]);
        let fields = Want { attrs: true, head: true, ..Want::default() };
        while let Some((path, directory)) = pending.pop() {
            let listed = query::list_at(
                &self.cluster.tables,
                self.alice.principal,
                &directory,
                None,
                99,
                &fields,
                at,
            );
            // A directory that is being purged can be listed in its parent, but not opened.
            for entry in listed
                .map(|(entries, _)| entries)
                .unwrap_or_default()
                .into_iter()
                .filter(|entry| !entry.is_purged)
            {
                let path = [&path[..], &[entry.key.tag]].concat();
                if entry.head.is_none() {
                    pending.push((path.clone(), entry.inode));
                }
                tree.insert(path, (entry.head.map(|head| head.hash), entry.attrs.unwrap().hash));
            }
        }
        tree
    }

    /// Applies a random op, which may be rejected.
    fn change(&mut self, random: &mut Random, inodes: &mut Vec<InodeId>) {
        let state = |inode: &InodeId| -> Option<InodeState> {
            load(&self.cluster.tables, Table::Inodes, inode.as_bytes()).unwrap()
        };
        inodes.retain(|inode| state(inode).is_some());
        let directories: Vec<InodeId> = inodes
            .iter()
            .copied()
            .filter(|it| state(it).unwrap().kind == Kind::Directory)
            .collect();
        let name = key(random.pick(&directories), random.pick(&["a", "b", "c"]));
        let (item, new) = (random.pick(inodes), inode(&self.cluster.revision().to_string()));
        let InodeState { kind, parent, .. } = state(&item).unwrap();
        let live_entry = parent.filter(|it| {
            self.cluster.entry(it).is_some_and(|row| row.leaf.state == EntryState::Live)
        });
        let (mut draft, cluster) = (Draft::new(), &self.cluster);
        match (random.below(14), live_entry) {
            (0, _) => draft.create_directory(cluster, name, new),
            (1..=2, _) => draft.create_file(cluster, name, new, &random.chunks(new)),
            (3, Some(live_entry)) => draft.remove(cluster, live_entry, false),
            (4, Some(live_entry)) => draft.rename(cluster, live_entry, name),
            (5, _) => draft.undelete(cluster, name, item, kind),
            (6..=7, _) => draft.set_attrs(cluster, item, &new.to_string()),
            _ if kind == Kind::File => draft.commit(cluster, item, &random.chunks(item)),
            _ => draft.create_file(cluster, name, new, &[]),
        };
        inodes.push(new);
        self.cluster.submit(&self.alice.sign(&self.cluster, &draft));
    }

    /// Checks that every visible past state matches its snapshot, and that the retained revisions after the last purge
    /// request are complete.
    fn check_past(&self, past: &BTreeMap<u64, Tree>, purge_revision: u64) {
        let now = self.cluster.time().unix_ms();
        let kept = (now - 99_000..now)
            .filter(|ms| ms % 5000 == 0 || ms % 1000 == 0 && *ms >= now - 12_000);
        let revision =
            |ms| query::revision_at(&self.cluster.tables, LogTime::from_unix_ms(ms)).unwrap();
        let mut retained_revisions: Vec<u64> = kept.map(revision).collect();
        retained_revisions.extend(revision(now - RETENTION)..self.cluster.revision());
        for (at, snapshot) in past {
            let (shown, next) = (self.tree_at(*at), past.range(at + 1..).next());
            if *at > purge_revision
                && retained_revisions
                    .iter()
                    .any(|it| it >= at && next.is_none_or(|(next, _)| it < next))
            {
                assert_eq!(&shown, snapshot, "revision {at}");
            }
            for (path, leaves) in shown {
                assert_eq!(snapshot[&path], leaves, "revision {at}");
            }
        }
    }
}

/// Proves S74 of docs/semantics.md.
#[test]
fn pruning_keeps_retained_states_and_frees_rest() {
    let mut pruned = 0;
    for seed in 0..SEEDS {
        let version = if seed % 4 < 2 { 9 } else { CORE_VERSION_MAX };
        let (mut world, mut random) =
            (World::of_version(version), Random(fastrand::Rng::with_seed(seed)));
        world.cluster.apply_order(Decision::Retention { ms: RETENTION });
        world.cluster.apply_order(Decision::PurgeHold { ms: 700 });
        world.set_rule(world.home, RULE);
        let (mut inodes, mut past, mut purge_revision) = (vec![world.home], BTreeMap::new(), 0);
        let (mut checker, mut scans) = (Checker::new(world.cluster.id), Vec::new());
        for step in 0..STEPS {
            world.cluster.tick_by(1 + random.below(500));
            world.change(&mut random, &mut inodes);
            past.insert(world.cluster.revision(), world.tree_at(world.cluster.revision()));
            if step == STEPS / 2 && seed % 2 == 0 {
                purge_revision = world.cluster.revision();
                world.request(directory_target(world.home), ALL);
            }
            if scans.is_empty() {
                scans = world.scans();
            }
            let size = random.pick(&[1, 1, 40]);
            scans.retain_mut(|scan| world.round(scan, size));
            if step % 4 == 0 {
                checker.check(&world.cluster.tables);
            }
            if step % 40 == 39 {
                world.check_past(&past, purge_revision);
            }
        }
        let before = world.rows(Table::Versions);
        world.advance_time(20_000);
        world.check_past(&past, purge_revision);
        pruned += before - world.rows(Table::Versions);

        let present = world.tree_at(world.cluster.revision());
        world.request(directory_target(world.home), ALL);
        world.advance_time(700);
        assert_eq!(world.tree_at(world.cluster.revision()), present, "seed {seed}");
        assert_eq!(world.rows(Table::Inodes), present.len() + 1, "seed {seed}");
        assert_eq!([Table::Versions, Table::Collections].map(|it| world.rows(it)), [0, 0]);
        crate::invariants::check_no_garbage(&world.cluster.tables);
    }
    assert!(pruned > 20, "the rule removed only {pruned} versions");
}

/// After each step of garbage collection, commits a version that references the unreachable chunks again.
#[test]
fn commit_during_collection_keeps_its_chunks() {
    let content = |variant: u64| (0..400).map(|slot| 1000 + slot * 2 + variant).collect::<Vec<_>>();
    let mut start = World::with_history();
    for variant in [0, 1] {
        start.act(|draft, cluster| draft.commit(cluster, inode("a"), &content(variant)));
    }
    start.cluster.apply_order(Decision::PurgeHold { ms: 0 });
    start.request(directory_target(start.home), ALL);
    let records = (1..5).map(HistoryRecord::Version).collect();
    start.cluster.system(SystemOp::Prune { inode: inode("a"), records });
    let mut steps = 0;
    while start.rows(Table::Collections) > 0 {
        let mut world =
            World { cluster: start.cluster.clone(), alice: start.alice.clone(), home: start.home };
        world.act(|draft, cluster| draft.commit(cluster, inode("a"), &content(0)));
        world.run_due_purges();
        crate::invariants::check_no_garbage(&world.cluster.tables);
        start.cluster.system(SystemOp::Collect { inode: inode("a") });
        steps += 1;
    }
    assert!(steps >= 4, "{steps}");
}
