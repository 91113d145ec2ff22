//! Up to which change the store is known to be durable, in a file of its own.
//!
//! A write-ahead log that has lost its end cannot be told from one that ends there, and a member that has forgotten
//! what it promised would have others lose what was acknowledged. So the number of the last change is written down
//! after each synced write. The file itself is synced every few seconds: after a power failure it may say a little less
//! than is there, never more.
//!
//! ```text
//!  0  number      8  little-endian
//!  8  complement  8  of the number, so that a damaged file is noticed; it then says nothing
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use coffer_service::files::PRIVATE_FILE;
use parking_lot::Mutex;

use super::{StoreError, damaged};

const BYTES: usize = 16;

/// The file, and what it says.
#[derive(Debug)]
pub(super) struct DurableMark {
    file: Mutex<(File, u64)>,
    found: Option<u64>,
}

impl DurableMark {
    /// Opens the mark of a store; makes one that says nothing where there is none.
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

    /// What it said when it was opened.
    pub(super) const fn durable(&self) -> Option<u64> {
        self.found
    }

    /// Everything up to this change is durable.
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

    /// Makes it durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        // Writers do not wait for it.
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
