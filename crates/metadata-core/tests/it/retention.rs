//! Purge requests and retention rules: who may create them, when they apply, and what they never remove.

use coffer_metadata_core::retention::{Scan, pending_requests, unfinished};
use coffer_metadata_core::{Reply, Table, Tables, query};
use coffer_model::bundle::BundleRejection;
use coffer_model::id::InodeId;
use coffer_model::log::{HistoryRecord, SystemOp};
use coffer_model::object::{Kind, StagedKey};
use coffer_model::op::{Op, Rejection, Rule};
use coffer_model::order::{Decision, RETENTION_MS};
use coffer_model::retention::{DAY_MS, HOLD_MS, PURGES_MAX, PurgeParts, PurgeTarget};

use crate::invariants::Checker;
use crate::kit::{Cluster, Draft, User, chunk, inode, key, write};
use crate::system::check_ignored;

mod random;
mod saves;

const ALL: PurgeParts = PurgeParts::selected(true, true);

struct World {
    cluster: Cluster,
    alice: User,
    home: InodeId,
}

impl World {
    fn of_version(latest: u32) -> Self {
        let mut cluster = Cluster::new().at_version_5();
        (6..=latest).for_each(|version| cluster.system(SystemOp::CoreVersion { version }));
        let alice = User::join(&mut cluster, "alice");
        Self { home: alice.home, cluster, alice }
    }

    /// `/docs/a` has three versions, and `/docs/b` is deleted.
    fn with_history() -> Self {
        let mut world = Self::of_version(9);
        let (home, docs) = (world.home, inode("docs"));
        world.act(|draft, cluster| draft.create_directory(cluster, key(home, "docs"), docs));
        world.act(|draft, cluster| draft.create_file(cluster, key(docs, "a"), inode("a"), &[1]));
        world.act(|draft, cluster| draft.commit(cluster, inode("a"), &[2]));
        world.act(|draft, cluster| draft.commit(cluster, inode("a"), &[3]));
        world.act(|draft, cluster| draft.create_file(cluster, key(docs, "b"), inode("b"), &[4]));
        world.act(|draft, cluster| draft.remove(cluster, key(docs, "b"), false));
        world
    }

    fn act(&mut self, change: impl for<'a> FnOnce(&'a mut Draft, &Cluster) -> &'a mut Draft) {
        let mut draft = Draft::new();
        change(&mut draft, &self.cluster);
        self.alice.act(&mut self.cluster, &draft);
    }

    fn by_identity(&mut self, op: Op) -> Result<(), Rejection> {
        let submission = self.alice.by_identity(&self.cluster, Draft::new().push(op));
        let Reply::Bundle { mut outcomes, .. } = self.cluster.submit(&submission) else { panic!() };
        outcomes.pop().unwrap().map(drop)
    }

    fn request(&mut self, target: PurgeTarget, parts: PurgeParts) {
        self.by_identity(Op::RequestPurge { target, parts }).unwrap();
    }

    fn set_rule(&mut self, directory: InodeId, rule: &str) {
        self.by_identity(Op::SetRetention { directory, rule: Some(rule.parse().unwrap()) })
            .unwrap();
    }

    fn log_in(&mut self) {
        let op = self.alice.login(&self.cluster, self.cluster.revision());
        self.by_identity(op).unwrap();
    }

    /// Advances log time a day at a time, so that it does not count as a clock jump, then runs all due purges.
    fn advance_time(&mut self, mut ms: u64) {
        while ms > 0 {
            self.cluster.tick_by(ms.min(DAY_MS));
            ms -= ms.min(DAY_MS);
        }
        self.log_in();
        self.run_due_purges();
    }

    /// The scans that a leader would start now.
    fn scans(&self) -> Vec<Scan> {
        let (tables, now) = (&self.cluster.tables, self.cluster.time());
        let hold_ms = query::policy(tables).unwrap().hold_ms;
        let requests = pending_requests(tables).unwrap();
        let due = requests.iter().filter(|request| request.due(hold_ms) <= now);
        due.map(Scan::of_request).chain([Scan::of_rules()]).collect()
    }

    /// Runs one round of the leader's retention work, asserting that its proposals make progress. Returns whether work
    /// remains.
    fn round(&mut self, scan: &mut Scan, size: usize) -> bool {
        let ops = scan.advance(&self.cluster.tables, size).unwrap();
        ops.into_iter().for_each(|op| self.cluster.system(op));
        let (ops, before) =
            (unfinished(&self.cluster.tables, size).unwrap(), self.cluster.revision());
        let is_busy = !ops.is_empty();
        ops.into_iter().for_each(|op| self.cluster.system(op));
        assert_eq!(
            is_busy,
            self.cluster.revision() > before,
            "the leader would propose it forever"
        );
        is_busy || !scan.is_done()
    }

    fn run_due_purges(&mut self) {
        let mut before = 0;
        while before != self.cluster.revision() {
            before = self.cluster.revision();
            for mut scan in self.scans() {
                while self.round(&mut scan, 16) {}
            }
        }
        Checker::new(self.cluster.id).check(&self.cluster.tables);
    }

    fn versions(&self, name: &str) -> usize {
        let found =
            query::versions(&self.cluster.tables, self.alice.principal, &inode(name), None, 9999);
        found.map_or(0, |(versions, _)| versions.len())
    }

    /// The number of versions that remain of `a` and of `b`.
    fn version_counts(&self) -> (usize, usize) {
        (self.versions("a"), self.versions("b"))
    }

    fn rows(&self, table: Table) -> usize {
        self.cluster.tables.scan(table, &[], &[u8::MAX; 80], usize::MAX).unwrap().len()
    }

    fn name(&self, name: &str) -> PurgeTarget {
        PurgeTarget { directory: self.home, tag: Some(key(self.home, name).tag) }
    }
}

const fn directory_target(directory: InodeId) -> PurgeTarget {
    PurgeTarget { directory, tag: None }
}

/// Proves S73 of docs/semantics.md.
#[test]
fn purge_removes_prior_history_after_hold() {
    let mut world = World::with_history();
    world.request(world.name("docs"), ALL);
    world.act(|draft, cluster| draft.commit(cluster, inode("a"), &[5]));
    world.advance_time(HOLD_MS - 1);
    let request = pending_requests(&world.cluster.tables).unwrap()[0].made.at;
    for op in [
        SystemOp::Purge { inode: inode("b") },
        SystemOp::Prune { inode: inode("a"), records: vec![HistoryRecord::Version(1)] },
        SystemOp::FinishPurge { home: world.home, request: (request.sequence, request.index) },
    ] {
        check_ignored("a leader that does not wait", &mut world.cluster, op);
    }
    assert_eq!(world.version_counts(), (4, 1));
    world.cluster.tick_by(1);
    let records = vec![HistoryRecord::Version(3), HistoryRecord::Version(4)];
    check_ignored(
        "it was current",
        &mut world.cluster,
        SystemOp::Prune { inode: inode("a"), records },
    );
    check_ignored("it has a name", &mut world.cluster, SystemOp::Purge { inode: inode("a") });
    world.run_due_purges();
    assert_eq!(world.version_counts(), (2, 0));
    assert_eq!([Table::Rows, Table::Pages].map(|it| world.rows(it)), [2, 2]);
    assert_eq!(pending_requests(&world.cluster.tables).unwrap(), []);
}

#[test]
fn purge_removes_only_selected_parts() {
    let docs = inode("docs");
    let name = |name| PurgeTarget { directory: docs, tag: Some(key(docs, name).tag) };
    for (target, parts, kept) in [
        (directory_target(docs), PurgeParts::selected(true, false), (3, 0)),
        (directory_target(docs), PurgeParts::selected(false, true), (1, 2)),
        (name("a"), ALL, (1, 2)),
        (name("b"), ALL, (3, 0)),
    ] {
        let mut world = World::with_history();
        world.act(|draft, cluster| draft.undelete(cluster, key(docs, "b"), inode("b"), Kind::File));
        world.act(|draft, cluster| draft.commit(cluster, inode("b"), &[5]));
        world.act(|draft, cluster| draft.remove(cluster, key(docs, "b"), false));
        world.request(target, parts);
        world.advance_time(HOLD_MS);
        assert_eq!(world.version_counts(), kept, "{parts:?}");
    }
}

#[test]
fn purge_covers_deleted_directories_and_uploads() {
    let mut world = World::with_history();
    let (home, chunks) = (world.home, |number| [(0, chunk(number))].into());
    let upload = |name| StagedKey { inode: inode(name), write: write(name) };
    world.act(|draft, cluster| draft.remove(cluster, key(home, "docs"), false));
    world.act(|draft, cluster| draft.create_file(cluster, key(home, "c"), inode("c"), &[]));
    world.act(|draft, _| draft.stage(home, upload("c"), &chunks(7), 1));
    world.act(|draft, _| draft.stage(home, upload("new"), &chunks(8), 1));
    world.request(directory_target(home), ALL);
    world.act(|draft, _| draft.stage(home, upload("running"), &chunks(9), 1));
    world.cluster.apply_order(Decision::Retention { ms: u64::MAX });
    world.advance_time(HOLD_MS);
    assert_eq!([Table::Inodes, Table::Staged, Table::Rows].map(|it| world.rows(it)), [2, 1, 1]);
    assert!(world.cluster.staged(&upload("running")).is_some());
}

/// Proves S73 of docs/semantics.md.
#[test]
fn owner_identity_requests_and_session_cancels() {
    let mut world = World::with_history();
    let (home, target) = (world.home, directory_target(world.home));
    let ops = [
        Op::RequestPurge { target, parts: ALL },
        Op::SetRetention { directory: home, rule: Some("none".parse().unwrap()) },
    ];
    let mut bob = World {
        alice: User::join(&mut world.cluster, "bob"),
        cluster: world.cluster.clone(),
        home,
    };
    let mut old = World::of_version(8);
    let mut suspended = World::with_history();
    suspended
        .cluster
        .apply_order(Decision::Suspend { principal: suspended.alice.principal, suspended: true });
    for op in ops {
        let mut draft = Draft::new();
        draft.push(op.clone());
        let reply = world.cluster.submit(&world.alice.sign(&world.cluster, &draft));
        assert_eq!(reply, Reply::Refused(BundleRejection::Session));
        assert_eq!(bob.by_identity(op.clone()), Err(Rejection::Denied));
        assert_eq!(suspended.by_identity(op), Err(Rejection::Denied));
        let reply = old.cluster.submit(&old.alice.by_identity(&old.cluster, &draft));
        assert!(matches!(reply, Reply::Refused(BundleRejection::Malformed(_))), "{reply:?}");
    }
    let order = old.cluster.order(Decision::PurgeHold { ms: 0 });
    check_ignored("core version 8", &mut old.cluster, order);

    (0..PURGES_MAX).for_each(|_| world.request(target, ALL));
    assert_eq!(
        world.by_identity(Op::RequestPurge { target, parts: ALL }),
        Err(Rejection::Invalid(Rule::PendingPurges))
    );
    world.act(|draft, _| draft.push(Op::CancelPurge { target }));
    world.advance_time(HOLD_MS);
    assert_eq!(world.version_counts(), (3, 1));
}

#[test]
fn suspension_stops_purges_and_rules() {
    let mut world = World::with_history();
    world.request(directory_target(world.home), ALL);
    world.set_rule(world.home, "none");
    world
        .cluster
        .apply_order(Decision::Suspend { principal: world.alice.principal, suspended: true });
    (0..40).for_each(|_| world.cluster.tick_by(DAY_MS));
    world.run_due_purges();
    assert_eq!(world.version_counts(), (3, 1));
    assert_eq!(pending_requests(&world.cluster.tables).unwrap(), []);
}

#[test]
fn administrators_can_extend_pending_hold() {
    let mut world = World::with_history();
    world.request(directory_target(world.home), ALL);
    world.cluster.apply_order(Decision::PurgeHold { ms: 3 * DAY_MS });
    world.advance_time(3 * DAY_MS - 1);
    assert_eq!(world.version_counts(), (3, 1));
    world.advance_time(1);
    assert_eq!(world.version_counts(), (1, 0));
}

/// Proves S73, S74 of docs/semantics.md.
#[test]
fn moving_files_cannot_shorten_retention() {
    let mut world = World::with_history();
    let (home, tmp) = (world.home, inode("tmp"));
    world.act(|draft, cluster| draft.create_directory(cluster, key(home, "tmp"), tmp));
    world.set_rule(home, "all:forever");
    world.set_rule(tmp, "none");
    world.advance_time(2 * RETENTION_MS);
    world.request(world.name("tmp"), ALL);
    world.act(|draft, cluster| draft.rename(cluster, key(home, "docs"), key(tmp, "docs")));
    world.advance_time(RETENTION_MS);
    assert_eq!(world.version_counts(), (3, 1));
    world.advance_time(1);
    assert_eq!(world.version_counts(), (1, 0));
}

/// Proves S74 of docs/semantics.md.
#[test]
fn rule_survives_ancestor_deletion() {
    let mut world = World::with_history();
    let (home, top) = (world.home, inode("top"));
    world.act(|draft, cluster| draft.create_directory(cluster, key(home, "top"), top));
    world.act(|draft, cluster| draft.create_file(cluster, key(top, "c"), inode("c"), &[9]));
    world.act(|draft, cluster| draft.rename(cluster, key(home, "docs"), key(top, "docs")));
    world.set_rule(inode("docs"), "all:1y");
    world.act(|draft, cluster| draft.remove(cluster, key(home, "top"), false));
    world.advance_time(2 * RETENTION_MS);
    assert_eq!((world.version_counts(), world.versions("c")), ((3, 1), 0));
    assert_eq!(query::next_purge(&world.cluster.tables).unwrap(), None, "nothing is overdue");
    let mut restored = World { cluster: world.cluster.clone(), alice: world.alice.clone(), home };
    restored.act(|draft, cluster| draft.undelete(cluster, key(home, "top"), top, Kind::Directory));
    restored.run_due_purges();
    world.advance_time(365 * DAY_MS);
    assert_eq!(world.rows(Table::Inodes), 1);
}

#[test]
fn rules_pause_for_hold_and_clock_jump() {
    let mut world = World::with_history();
    world.advance_time(2 * RETENTION_MS);
    assert_eq!(world.version_counts(), (3, 0), "without a rule, versions stay");
    world.set_rule(world.home, "none");
    world.advance_time(HOLD_MS - 1);
    assert_eq!(world.version_counts(), (3, 0));
    world.cluster.tick_by(5 * DAY_MS);
    world.advance_time(5 * DAY_MS - 1);
    assert_eq!(world.version_counts(), (3, 0));
    world.advance_time(1);
    assert_eq!(world.version_counts(), (1, 0));
}

#[test]
fn default_rule_applies_without_directory_rule() {
    let mut world = World::with_history();
    let rule = |text: &str| Decision::DefaultRule { rule: text.parse().ok() };
    world.cluster.apply_order(rule("all:1y"));
    world.advance_time(2 * RETENTION_MS);
    assert_eq!(world.version_counts(), (3, 1));
    world.cluster.apply_order(rule("unset"));
    world.advance_time(HOLD_MS - 1);
    assert_eq!(world.version_counts(), (3, 1));
    world.advance_time(1);
    assert_eq!(world.version_counts(), (3, 0));
    world.set_rule(inode("docs"), "all:forever");
    world.cluster.apply_order(rule("none"));
    world.advance_time(HOLD_MS);
    assert_eq!(world.version_counts(), (3, 0));
    world.by_identity(Op::SetRetention { directory: inode("docs"), rule: None }).unwrap();
    world.advance_time(HOLD_MS);
    assert_eq!(world.version_counts(), (1, 0));
}

#[test]
fn long_history_prune_frees_predicted_size() {
    let mut world = World::with_history();
    for number in 0..300 {
        world.act(|draft, cluster| draft.commit(cluster, inode("a"), &[100 + number]));
        world.act(|draft, cluster| draft.set_attrs(cluster, inode("a"), &number.to_string()));
    }
    let measure = |world: &World| {
        let (tables, caller) = (&world.cluster.tables, world.alice.principal);
        let size =
            query::history_size(tables, caller, &directory_target(inode("docs")), &[]).unwrap();
        (size.version_bytes + size.trash_bytes, query::usage(tables, &world.home).unwrap().bytes)
    };
    let (history, used) = measure(&world);
    world.request(directory_target(world.home), ALL);
    world.advance_time(HOLD_MS);
    assert_eq!(measure(&world), (0, used - history));
    assert_eq!([Table::Rows, Table::Pages, Table::Former].map(|it| world.rows(it)), [1, 1, 0]);
}
