//! Table growth: after churn and purging, only the log has grown.

use std::collections::BTreeMap;

use coffer_metadata_core::{Table, query};
use coffer_model::bundle::NOT_AFTER_MS_MAX;
use coffer_model::log::SystemOp;
use coffer_model::object::StagedKey;
use coffer_model::order::Decision;

use crate::kit::{Cluster, Draft, User, chunk, inode, key, write};

const RETENTION_MS: u64 = 1000;

/// The row count and total size of each table.
fn sizes(cluster: &Cluster) -> BTreeMap<Table, (usize, usize)> {
    let mut sizes = BTreeMap::new();
    for (table, key, value) in cluster.tables.rows() {
        let (rows, bytes) = sizes.entry(table).or_default();
        *rows += 1;
        *bytes += key.len() + value.len();
    }
    sizes
}

/// Creates, changes, moves and finally removes files and directories.
fn churn(cluster: &mut Cluster, user: &mut User, round: u64) {
    let name = |what: &str| format!("{what}-{round}");
    let (directory, file) = (name("directory"), name("file"));
    let mut draft = Draft::new();
    draft.create_directory(cluster, key(user.home, &directory), inode(&directory));
    draft.create_file(cluster, key(inode(&directory), "below"), inode(&name("below")), &[round, 2]);
    draft.create_file(cluster, key(user.home, &file), inode(&file), &[round, 3, 4]);
    user.act(cluster, &draft);
    let mut draft = Draft::new();
    draft.commit(cluster, inode(&file), &[round, 5]);
    draft.set_attrs(cluster, inode(&file), "other");
    draft.rename(cluster, key(user.home, &file), key(user.home, &name("moved")));
    user.act(cluster, &draft);
    // An abandoned upload.
    let mut draft = Draft::new();
    let at = StagedKey { inode: inode(&name("never")), write: write(&name("never")) };
    draft.stage(user.home, at, &[(0, chunk(round + 1000))].into(), 1);
    user.act(cluster, &draft);
    let mut draft = Draft::new();
    draft.remove(cluster, key(user.home, &name("moved")), false);
    draft.remove(cluster, key(user.home, &directory), false);
    user.act(cluster, &draft);
}

/// Purges until nothing is due, and expires stored request results.
fn purge_all_due(cluster: &mut Cluster, user: &mut User) {
    loop {
        cluster.tick_by(NOT_AFTER_MS_MAX + RETENTION_MS);
        let due = query::purgeable(&cluster.tables, 1000).unwrap();
        if due.is_empty() {
            break;
        }
        for inode in due {
            cluster.system(SystemOp::Purge { inode });
        }
    }
    // Each bundle clears a few expired request results. A fixed number of bundles leaves the same number of results
    // each time.
    for _ in 0..4 {
        let mut draft = Draft::new();
        draft.set_attrs(cluster, user.home, "same");
        user.act(cluster, &draft);
    }
}

/// Repeats the same churn, purging in between, and compares the table sizes.
///
/// FIXME: a rename's source stays as a tombstone until its directory is purged or the name is reused, because a purge
/// removes only the inode's last name.
#[test]
fn purged_churn_grows_only_log() {
    let mut cluster = Cluster::new();
    let mut alice = User::join(&mut cluster, "alice");
    cluster.apply_order(Decision::Retention { ms: RETENTION_MS });
    churn(&mut cluster, &mut alice, 1);
    purge_all_due(&mut cluster, &mut alice);
    let (mut before, revision) = (sizes(&cluster), cluster.revision());
    let rounds = 2..8;
    for round in rounds.clone() {
        churn(&mut cluster, &mut alice, round);
        purge_all_due(&mut cluster, &mut alice);
    }
    let mut after = sizes(&cluster);
    assert!(cluster.revision() > revision + 40, "the churn was logged");
    for log in [Table::Log, Table::LogOps] {
        assert!(after.remove(&log) > before.remove(&log), "{}", log.name());
    }
    // The log's Merkle frontier holds one hash per set bit of the log size, so `Table::Meta` varies slightly.
    let of_meta = |sizes: &mut BTreeMap<_, _>| sizes.remove(&Table::Meta).unwrap();
    let (meta_before, meta_after): ((usize, usize), _) =
        (of_meta(&mut before), of_meta(&mut after));
    assert_eq!(meta_before.0, meta_after.0);
    assert!(meta_after.1 <= meta_before.1 + 32 * 8, "{meta_before:?} {meta_after:?}");
    let (names_before, names_after) =
        (before.remove(&Table::Entries).unwrap(), after.remove(&Table::Entries).unwrap());
    assert_eq!(names_after.0 - names_before.0, rounds.count(), "one for each rename");
    assert_eq!(before, after);
}
