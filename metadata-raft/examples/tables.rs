//! Prints the row count and size of each table, and of the Raft log, in a stopped member's store.
//!
//! Usage: `cargo run -p coffer-metadata-raft --example tables -- VOLUME/store [--compact]`. The store is opened
//! read-only unless `--compact` is given, which rewrites it to hold only live data: run that on a copy.
#![allow(clippy::print_stdout)]

use std::error::Error;
use std::path::{Path, PathBuf};

use rocksdb::{ColumnFamilyDescriptor, DB, DBCompressionType, IteratorMode, Options};

/// RocksDB properties for the size of SST files and blob files.
const FILE_SIZES: [&str; 2] = ["rocksdb.total-sst-files-size", "rocksdb.live-blob-file-size"];

#[derive(Clone, Copy, Default)]
struct Size {
    rows: u64,
    key_bytes: u64,
    value_bytes: u64,
    file_bytes: u64,
}

impl Size {
    fn plus(self, other: Self) -> Self {
        Self {
            rows: self.rows + other.rows,
            key_bytes: self.key_bytes + other.key_bytes,
            value_bytes: self.value_bytes + other.value_bytes,
            file_bytes: self.file_bytes + other.file_bytes,
        }
    }

    fn print(self, name: &str) {
        let Self { rows, key_bytes, value_bytes, file_bytes } = self;
        println!("{name:<24} {rows:>10} {key_bytes:>14} {value_bytes:>14} {file_bytes:>14}");
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let path: PathBuf = arguments.next().ok_or("name the folder of a member's store")?.into();
    let compact = arguments.next().is_some_and(|argument| argument == "--compact");
    let names = DB::list_cf(&Options::default(), &path)?;
    let db = open(&path, &names, compact)?;
    println!(
        "{:<24} {:>10} {:>14} {:>14} {:>14}",
        "", "rows", "key bytes", "value bytes", "on disk"
    );
    let mut all = Size::default();
    for name in &names {
        let size = size_of(&db, name, compact)?;
        size.print(name);
        all = all.plus(size);
    }
    all.print("all");
    Ok(())
}

fn open(path: &Path, names: &[String], write: bool) -> Result<DB, rocksdb::Error> {
    let options = Options::default();
    if !write {
        return DB::open_cf_for_read_only(&options, path, names, false);
    }
    let mut column = Options::default();
    column.set_compression_type(DBCompressionType::Lz4);
    let columns = names.iter().map(|name| ColumnFamilyDescriptor::new(name, column.clone()));
    DB::open_cf_descriptors(&options, path, columns)
}

fn size_of(db: &DB, name: &str, compact: bool) -> Result<Size, Box<dyn Error>> {
    let column = db.cf_handle(name).ok_or("a column family is gone")?;
    if compact {
        db.flush_cf(column)?;
        db.compact_range_cf(column, None::<&[u8]>, None::<&[u8]>);
    }
    let mut size = Size::default();
    for row in db.iterator_cf(column, IteratorMode::Start) {
        let (key, value) = row?;
        size.rows += 1;
        size.key_bytes += key.len() as u64;
        size.value_bytes += value.len() as u64;
    }
    for property in FILE_SIZES {
        size.file_bytes += db.property_int_value_cf(column, property)?.unwrap_or(0);
    }
    Ok(size)
}
