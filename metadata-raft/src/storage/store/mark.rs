//! The durability mark: a separate file with the last sequence number known to be durable.
//!
//! A truncated write-ahead log looks like a shorter one, and a member that has forgotten synced writes could cause
//! acknowledged data to be lost. So the sequence number is recorded after each synced write. The file itself is synced
//! every few seconds: after a power failure it may lag the store, but never lead it.
//!
//! ```text
//! 0  number      8  little-endian
//! 8  complement  8  of the number; on a mismatch the mark is ignored
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use coffer_service::files::PRIVATE_FILE;
use parking_lot::Mutex;

use super::{StoreError, damaged};

const BYTES: usize = 16;

/// The mark file and its current value.
#[derive(Debug)]
pub(super) struct DurableMark {
    file: Mutex<(File, u64)>,
    found: Option<u64>,
}

impl DurableMark {
    /// Opens the mark, creating an empty one if there is none.
    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        let opened = || -> io::Result<(File, Option<u64>)> {
            if let Some(folder) = path.parent() {
                std::fs::create_dir_all(folder)?;
            }
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(false).mode(PRIVATE_FILE);
            let file = options.open(path)?;
            let mut bytes = [0; BYTES];
            let found = match file.read_exact_at(&mut bytes, 0) {
                Ok(()) => parse(bytes),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
                Err(error) => return Err(error),
            };
            Ok((file, found))
        };
        let (file, found) =
            opened().map_err(|error| damaged("the mark of what is durable", error))?;
        Ok(Self { file: Mutex::new((file, found.unwrap_or(0))), found })
    }

    /// The sequence number that the file held when it was opened.
    pub(super) const fn durable(&self) -> Option<u64> {
        self.found
    }

    /// Records that all changes up to `durable` are synced.
    pub(super) fn raise(&self, durable: u64) -> io::Result<()> {
        let mut held = self.file.lock();
        if durable > held.1 {
            let mut bytes = [0; BYTES];
            bytes[..8].copy_from_slice(&durable.to_le_bytes());
            bytes[8..].copy_from_slice(&(!durable).to_le_bytes());
            held.0.write_all_at(&bytes, 0)?;
            held.1 = durable;
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        // Clone the handle, so that writers do not wait for the sync.
        let file = self.file.lock().0.try_clone()?;
        file.sync_data()
    }
}

fn parse(bytes: [u8; BYTES]) -> Option<u64> {
    let (number, complement) = (field(bytes, 0), field(bytes, 8));
    (number == !complement).then_some(number)
}

fn field(bytes: [u8; BYTES], at: usize) -> u64 {
    let mut field = [0; 8];
    field.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(field)
}
