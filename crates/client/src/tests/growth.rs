//! Measures what each operation adds to a metadata member, for the table in `docs/scale.md`.

use std::fmt::Write;

use coffer_metadata_core::Table;
use coffer_model::object::Role;
use coffer_model::retention::{HOLD_MS, PurgeParts};

use super::sharing::People;
use super::*;

/// Each figure is the average of this many operations.
const ROUNDS: usize = 20;
/// Tables whose size does not depend on the number of operations.
const BOUNDED_TABLES: [Table; 3] = [Table::Meta, Table::Repeats, Table::RepeatsByTime];

/// Builds the table's rows from the changes in size.
struct Meter<'a> {
    cluster: &'a FakeCluster,
    rows: String,
}

impl Meter<'_> {
    /// The key and value bytes of the state and of the operation log.
    fn bytes(&self) -> [i64; 2] {
        let mut bytes = [0; 2];
        for (table, key, value) in self.cluster.snapshot().rows() {
            if !BOUNDED_TABLES.contains(&table) {
                let is_log = matches!(table, Table::Log | Table::LogOps);
                bytes[usize::from(is_log)] += i64::try_from(key.len() + value.len()).unwrap();
            }
        }
        bytes
    }

    async fn measure(&mut self, label: &str, operation: impl AsyncFn(usize)) {
        let before = self.bytes();
        for round in 0..ROUNDS {
            Box::pin(operation(round)).await;
        }
        let after = self.bytes();
        // Rounded to tens.
        let divisor = 10 * i64::try_from(ROUNDS).unwrap();
        let [state, log] =
            [0, 1].map(|it| (after[it] - before[it] + divisor / 2).div_euclid(divisor) * 10);
        writeln!(self.rows, "| {label} | {state} | {log} |").unwrap();
    }
}

#[tokio::test]
async fn documented_growth_matches_operations() {
    let people = People::new().await;
    let World { cluster, session: ada, user, .. } = &people.world;
    let world = &people.world;
    people.join("bob").await;
    // Paths with 17-character names.
    let name = |kind: char, round: usize| format!("/ada/{kind}{round:016}");
    let mut meter = Meter { cluster, rows: String::new() };
    for (label, kind, bytes) in [
        ("Create a 100-byte file", 'a', 100),
        ("Create a 4,000-byte file", 'b', 4000),
        ("Create a one-chunk file", 'c', 10_000),
        ("Overwrite a 100-byte file", 'a', 101),
    ] {
        let put = async |round| {
            world.put(&name(kind, round), &noise(bytes, 1)).await;
        };
        meter.measure(label, put).await;
    }
    let mkdir = async |round| {
        ada.mkdir(&path(&name('d', round)), false).await.unwrap();
    };
    meter.measure("Create a directory", mkdir).await;
    let rename = async |round| {
        ada.rename(&path(&name('a', round)), &path(&name('e', round))).await.unwrap();
    };
    meter.measure("Rename", rename).await;
    let remove = async |round| {
        ada.remove(&path(&name('e', round)), false).await.unwrap();
    };
    meter.measure("Remove", remove).await;
    let share = async |round| {
        people.give(ada, &name('d', round), "bob", Role::Reader).await;
        people.take(ada, &name('d', round), "bob").await;
    };
    meter.measure("Share a directory with one user, and unshare it", share).await;
    let log_in = async |_| {
        cluster.login(user, &StateDir::in_memory()).await;
    };
    meter.measure("Log in", log_in).await;
    meter.measure("Clock tick, with one member", async |_| cluster.pass(1)).await;
    ada.request_purge(&user.unlock(), &path("/ada"), PurgeParts::selected(true, false))
        .await
        .unwrap();
    cluster.pass(HOLD_MS);
    // The first round purges all files.
    meter
        .measure("Purge that overwritten, renamed and removed file", async |_| {
            cluster.remove_history()
        })
        .await;

    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/scale.md"));
    assert!(page.unwrap().contains(&meter.rows), "docs/scale.md needs these rows:\n{}", meter.rows);
}
