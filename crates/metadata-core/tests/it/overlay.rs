//! Reading through nested overlays gives the same result as writing their changes.

use coffer_metadata_core::{MemoryTables, Overlay, Table, Tables};
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Change {
    Put(Table, Vec<u8>, u8),
    Delete(Table, Vec<u8>),
}

const TABLES: [Table; 3] = [Table::Entries, Table::Trash, Table::Heads];

fn table() -> impl Strategy<Value = Table> {
    prop::sample::select(&TABLES[..])
}

/// Short keys from a small alphabet, so that they collide. Includes the extreme byte values.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop::sample::select(&[0u8, 1, 2, 0xfe, 0xff][..]);
    prop::collection::vec(byte, 0..4)
}

fn changes() -> impl Strategy<Value = Vec<Change>> {
    let change = prop_oneof![
        2 => (table(), bytes(), any::<u8>()).prop_map(|(table, key, value)| Change::Put(table, key, value)),
        1 => (table(), bytes()).prop_map(|(table, key)| Change::Delete(table, key)),
    ];
    prop::collection::vec(change, 0..25)
}

fn put<T: Tables>(overlay: &mut Overlay<T>, changes: &[Change]) {
    for change in changes {
        match change {
            Change::Put(table, key, value) => overlay.put(*table, key, vec![*value]),
            Change::Delete(table, key) => overlay.delete(*table, key),
        }
    }
}

fn with_changes(mut tables: MemoryTables, changes: &[Change]) -> MemoryTables {
    let mut overlay = Overlay::new(MemoryTables::default());
    put(&mut overlay, changes);
    tables.write(overlay.into_changes());
    tables
}

/// A reference implementation of `scan`.
fn reference_scan(
    tables: &MemoryTables,
    table: Table,
    from: &[u8],
    to: &[u8],
    limit: usize,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    tables
        .rows()
        .filter(|(at, key, _)| *at == table && *key >= from && *key < to)
        .take(limit)
        .map(|(_, key, value)| (key.to_vec(), value.to_vec()))
        .collect()
}

proptest! {
    #[test]
    fn overlay_reads_match_written_tables(
        layers in prop::collection::vec(changes(), 1..4),
        scans in prop::collection::vec((table(), bytes(), bytes(), 0usize..6), 1..12),
        keys in prop::collection::vec((table(), bytes()), 1..12),
    ) {
        let base = with_changes(MemoryTables::default(), &layers[0]);
        let empty = Vec::new();
        let (second, third) = (layers.get(1).unwrap_or(&empty), layers.get(2).unwrap_or(&empty));
        let expected = with_changes(with_changes(base.clone(), second), third);

        let mut lower = Overlay::new(&base);
        put(&mut lower, second);
        let mut upper = Overlay::new(&lower);
        put(&mut upper, third);
        for (table, from, to, limit) in &scans {
            for limit in [*limit, usize::MAX] {
                let rows = reference_scan(&expected, *table, from, to, limit);
                prop_assert_eq!(upper.scan(*table, from, to, limit).unwrap(), rows.clone());
                prop_assert_eq!(expected.scan(*table, from, to, limit).unwrap(), rows);
            }
        }
        for (table, key) in &keys {
            prop_assert_eq!(upper.get(*table, key).unwrap(), expected.get(*table, key).unwrap());
        }
        // Merging into the lower overlay and then writing gives the same tables.
        let changes = upper.into_changes();
        lower.merge(changes);
        let changes = lower.into_changes();
        let mut tables = base.clone();
        tables.write(changes);
        prop_assert_eq!(tables, expected);
    }
}

#[test]
fn dropped_overlay_changes_nothing() {
    let mut tables = MemoryTables::default();
    let mut overlay = Overlay::new(&tables);
    overlay.put(Table::Meta, b"key", vec![1]);
    let changes = overlay.into_changes();
    tables.write(changes);
    let before = tables.clone();
    let mut overlay = Overlay::new(&tables);
    overlay.delete(Table::Meta, b"key");
    assert_eq!(overlay.get(Table::Meta, b"key").unwrap(), None);
    drop(overlay);
    assert_eq!(tables, before);
}

/// Table numbers and names are part of the on-disk format.
#[test]
fn table_numbers_and_names_are_unique() {
    let mut names: Vec<&str> = Table::ALL.iter().map(|table| table.name()).collect();
    for (number, table) in (0u8..).zip(Table::ALL) {
        assert_eq!(table as u8, number);
    }
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), Table::ALL.len());
}
