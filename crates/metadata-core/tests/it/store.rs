//! Store failures must stop the replica with an error. Mistaking one for a result would make the replica diverge
//! silently.

use std::cell::Cell;
use std::collections::BTreeMap;

use coffer_metadata_core::tables::Rows;
use coffer_metadata_core::{
    Command, CoreError, MemoryTables, Overlay, Prepared, Table, TableError, Tables, apply, query,
};
use coffer_model::encoding::{decode, encode};
use coffer_model::manifest::Slot;
use coffer_model::object::{Kind, StagedKey};
use coffer_model::op::{Base, Op};

use crate::kit::{Cluster, Draft, User, chunk, inode, key, manifest_of, write};

/// Tables whose read number `fails_at` fails, or returns corrupt bytes if `garbage` is set.
struct FailingTables<'a> {
    inner: &'a MemoryTables,
    reads: Cell<usize>,
    fails_at: usize,
    garbage: bool,
    failed_in: Cell<Option<Table>>,
}

impl FailingTables<'_> {
    fn fails(&self, table: Table) -> bool {
        self.reads.set(self.reads.get() + 1);
        let fails = self.reads.get() == self.fails_at;
        if fails {
            self.failed_in.set(Some(table));
        }
        fails
    }
}

impl Tables for FailingTables<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, TableError> {
        let value = self.inner.get(table, key)?;
        match (self.fails(table), self.garbage) {
            (false, _) => Ok(value),
            (true, false) => Err(TableError("read failed".to_owned())),
            (true, true) => Ok(value.map(|_| vec![0xff; 7])),
        }
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, TableError> {
        if self.fails(table) && !self.garbage {
            return Err(TableError("scan failed".to_owned()));
        }
        self.inner.scan(table, from, to, limit)
    }
}

/// A cluster, and a bundle with one op of each kind.
fn fixture() -> (Cluster, Command) {
    let mut cluster = Cluster::new();
    let mut alice = User::join(&mut cluster, "alice");
    let mut draft = Draft::new();
    for name in ["docs", "empty", "gone"] {
        draft.create_directory(&cluster, key(alice.home, name), inode(name));
    }
    draft.create_file(&cluster, key(inode("docs"), "a"), inode("a"), &[1, 2, 3]);
    draft.create_file(&cluster, key(inode("docs"), "b"), inode("b"), &[4]);
    let at = StagedKey { inode: inode("b"), write: write("part") };
    draft.stage(inode("docs"), at, &[(0, chunk(7)), (99, chunk(8))].into(), 100);
    alice.act(&mut cluster, &draft);
    let mut draft = Draft::new();
    draft.remove(&cluster, key(alice.home, "gone"), false);
    alice.act(&mut cluster, &draft);
    // Let earlier request results expire, so that the bundle also clears them.
    cluster.tick_by(70_000);

    let mut draft = Draft::new();
    draft.create_file(&cluster, key(alice.home, "new"), inode("new"), &[9]);
    // Only one of three slots changes, so the old manifest page must be read.
    let head = cluster.head(inode("a")).unwrap();
    let content: BTreeMap<_, _> = [(0, chunk(1)), (1, chunk(20)), (2, chunk(3))].into();
    let change = draft.head(inode("a"), Some(head.hash), 2, Base::Version(1), (3, &content));
    draft.slots(vec![(1, Slot::Chunk(chunk(20)))]);
    draft.push(Op::Commit { head: change, attrs: None });
    let head = cluster.head(inode("b")).unwrap();
    let content: BTreeMap<_, _> = [(0, chunk(7)), (50, chunk(30)), (99, chunk(8))].into();
    let mut change = draft.head(inode("b"), Some(head.hash), 2, Base::Staged, (100, &content));
    change.change.leaf.write = write("part");
    draft.slots(vec![(50, Slot::Chunk(chunk(30)))]);
    draft.push(Op::Commit { head: change, attrs: None });
    let at = StagedKey { inode: inode("a"), write: write("next") };
    draft.stage(inode("docs"), at, &[(0, chunk(40))].into(), 1);
    draft.set_attrs(&cluster, inode("a"), "other");
    draft.rename(&cluster, key(alice.home, "empty"), key(inode("docs"), "e"));
    draft.undelete(&cluster, key(alice.home, "gone"), inode("gone"), Kind::Directory);
    draft.remove(&cluster, key(alice.home, "docs"), false);
    let submission = alice.sign(&cluster, &draft);
    (cluster, Command::Submission(encode(&submission)))
}

fn run(
    cluster: &Cluster,
    command: &Command,
    failing: &FailingTables<'_>,
) -> Result<Outcome, CoreError> {
    let command = decode("command", &encode(command)).unwrap();
    let mut overlay = Overlay::new(failing);
    let reply = apply(&mut overlay, &Prepared::new(&cluster.id, command))?;
    Ok((reply, overlay.into_changes()))
}

type Outcome = (coffer_metadata_core::Reply, coffer_metadata_core::tables::Changes);

#[test]
fn failed_read_aborts_apply() {
    let (cluster, command) = fixture();
    let tables = |fails_at, garbage| FailingTables {
        inner: &cluster.tables,
        reads: Cell::new(0),
        fails_at,
        garbage,
        failed_in: Cell::new(None),
    };
    let healthy = tables(0, false);
    let expected = run(&cluster, &command, &healthy).unwrap();
    assert_eq!(crate::kit::applied(&expected.0), 8, "{:?}", expected.0);
    let reads = healthy.reads.get();
    assert!(reads > 50, "{reads}");
    let mut failed_in = Vec::new();
    for fails_at in 1..=reads {
        let failing = tables(fails_at, false);
        let result = run(&cluster, &command, &failing);
        let table = failing.failed_in.get().unwrap();
        assert!(result.is_err(), "read {fails_at}, of {}: {result:?}", table.name());
        failed_in.push(table);
    }
    for table in [Table::Pages, Table::Heads, Table::Staged, Table::Usage, Table::RepeatsByTime] {
        assert!(failed_in.contains(&table), "{} was not read", table.name());
    }
    // A retry on a healthy store gives the normal result.
    assert_eq!(run(&cluster, &command, &tables(0, false)).unwrap(), expected);
}

/// Fails each read in the purge of a directory and of a file.
#[test]
fn failed_read_aborts_purge() {
    let (mut cluster, _) = fixture();
    let mut alice = User { requests: 100, ..User::unregistered("alice") };
    cluster.apply_order(coffer_model::order::Decision::Retention { ms: 0 });
    let mut draft = Draft::new();
    draft.push(alice.login(&cluster, 1));
    cluster.submit(&alice.by_identity(&cluster, &draft));
    for name in ["docs", "b"] {
        if name == "docs" {
            let mut draft = Draft::new();
            draft.remove(&cluster, key(alice.home, name), false);
            alice.act(&mut cluster, &draft);
            cluster.tick_by(1);
        }
        let op = coffer_model::log::SystemOp::Purge { inode: inode(name) };
        let command = Command::System(op);
        for garbage in [false, true] {
            let tables = |fails_at| FailingTables {
                inner: &cluster.tables,
                reads: Cell::new(0),
                fails_at,
                garbage,
                failed_in: Cell::new(None),
            };
            let healthy = tables(0);
            let expected = run(&cluster, &command, &healthy).unwrap();
            assert!(!expected.1.is_empty(), "{name} is due");
            for fails_at in 1..=healthy.reads.get() {
                let failing = tables(fails_at);
                let result = run(&cluster, &command, &failing);
                let table = failing.failed_in.get().unwrap();
                let harmless = garbage && result.as_ref().is_ok_and(|result| *result == expected);
                assert!(result.is_err() || harmless, "{name}, read {fails_at} of {}", table.name());
            }
        }
        cluster.apply(&command);
    }
}

/// Tables whose values are not decoded, only checked for presence.
const OPAQUE: [Table; 3] = [Table::VaultHashes, Table::Principals, Table::RepeatsByTime];

#[test]
fn corrupt_value_aborts_apply() {
    let (cluster, command) = fixture();
    let tables = |fails_at| FailingTables {
        inner: &cluster.tables,
        reads: Cell::new(0),
        fails_at,
        garbage: true,
        failed_in: Cell::new(None),
    };
    let healthy = tables(0);
    let expected = run(&cluster, &command, &healthy).unwrap();
    for fails_at in 1..=healthy.reads.get() {
        let failing = tables(fails_at);
        match run(&cluster, &command, &failing) {
            Err(_) => {}
            // The row was absent, or its value is never decoded.
            Ok(result) => {
                let table = failing.failed_in.get().unwrap();
                assert!(result == expected || OPAQUE.contains(&table), "{}", table.name());
            }
        }
    }
}

/// A query on a failing store returns an error, never a partial result.
#[test]
fn failed_read_aborts_query() {
    let (cluster, _) = fixture();
    let alice = User::unregistered("alice");
    let fields = query::Want { attrs: true, head: true, from_slot: 0, to_slot: 200 };
    let tags = [key(alice.home, "docs").tag, key(inode("docs"), "a").tag];
    type Query<'a> = Box<dyn Fn(&FailingTables<'_>) -> Result<String, String> + 'a>;
    fn debug_result<V: std::fmt::Debug, E: std::fmt::Debug>(
        result: Result<V, E>,
    ) -> Result<String, String> {
        result.map(|value| format!("{value:?}")).map_err(|error| format!("{error:?}"))
    }
    let caller = alice.principal;
    let certificate = User::join(&mut Cluster::new(), "alice").certificate;
    let queries: Vec<Query<'_>> = vec![
        Box::new(|t| debug_result(query::walk(t, caller, &alice.home, &tags, &fields))),
        Box::new(|t| debug_result(query::list(t, caller, &inode("docs"), None, 1, &fields, true))),
        Box::new(|t| debug_result(query::content(t, caller, &inode("a"), 1, 0, 9))),
        Box::new(|t| debug_result(query::versions(t, caller, &inode("a"), None, 9))),
        Box::new(|t| debug_result(query::login_user(t, &alice.name))),
        Box::new(|t| debug_result(query::session(t, &certificate, &cluster.admin_key()))),
        Box::new(|t| debug_result(query::write_home(t, caller, &inode("docs")))),
        Box::new(|t| debug_result(query::revision(t))),
        Box::new(|t| debug_result(query::totals(t))),
        Box::new(|t| debug_result(query::nodes(t))),
        Box::new(|t| debug_result(query::genesis(t))),
        Box::new(|t| debug_result(query::op_proof(t, cluster.head(inode("a")).unwrap().at))),
    ];
    for (number, run_query) in queries.iter().enumerate() {
        let tables = |fails_at| FailingTables {
            inner: &cluster.tables,
            reads: Cell::new(0),
            fails_at,
            garbage: false,
            failed_in: Cell::new(None),
        };
        let healthy = tables(0);
        run_query(&healthy).unwrap_or_else(|error| panic!("query {number}: {error}"));
        assert!(healthy.reads.get() > 0);
        for fails_at in 1..=healthy.reads.get() {
            let result = run_query(&tables(fails_at));
            assert!(result.is_err(), "query {number}, read {fails_at}: {result:?}");
        }
    }
}

#[test]
fn fixture_has_expected_staged_root() {
    let (cluster, _) = fixture();
    let staged = cluster.staged(&StagedKey { inode: inode("b"), write: write("part") }).unwrap();
    let content = [(0, chunk(7)), (99, chunk(8))].into();
    assert_eq!(staged.leaf.root, manifest_of(100, &content).0);
}
