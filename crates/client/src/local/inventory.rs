//! The entries that `coffer verify` has seen, one file per directory. Names are stored encrypted with the directory's key.
//!
//! ```text
//! inventory/<inode of the directory> = borsh { format: u8 = 1, Map<name tag, record> }
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use coffer_model::encoding::{decode, encode};
use coffer_model::id::{InodeId, NameTag};
use coffer_model::object::{Kind, LeafHash};
use coffer_service::files::{PRIVATE_FILE, write_atomically};

use crate::local::state_dir::{make_parent, read_if_exists};
use crate::local::watermarks::damaged;
use crate::types::error::ClientError;

pub(crate) const FOLDER: &str = "inventory";
const FORMAT: u8 = 1;

/// A directory entry that existed when it was last verified.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Record {
    pub(crate) inode: InodeId,
    pub(crate) kind: Kind,
    pub(crate) leaf: LeafHash,
    /// The number and leaf hash of a file's current version, if the user could read it.
    pub(crate) version: Option<(u64, LeafHash)>,
    /// The generation of the directory's key, and the name encrypted with it.
    pub(crate) name: (u32, Vec<u8>),
    pub(crate) seen: Observation,
}

/// When an entry was last observed to be current.
#[derive(Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Observation {
    /// Any op that replaces the entry has at least this log sequence.
    pub(crate) revision: u64,
    pub(crate) time_ms: u64,
    /// The cluster's retention period at that time.
    pub(crate) retention_ms: u64,
}

pub(crate) type Records = BTreeMap<NameTag, Record>;

/// The inventory of one user. Without a state directory it is always empty. All methods block.
#[derive(Clone)]
pub(crate) struct Inventory(Option<PathBuf>);

impl Inventory {
    pub(crate) fn of(user_dir: Option<&Path>) -> Self {
        Self(user_dir.map(|dir| dir.join(FOLDER)))
    }

    fn path(&self, directory: InodeId) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(directory.to_string()))
    }

    pub(crate) fn read(&self, directory: InodeId) -> Result<Records, ClientError> {
        let Some(path) = self.path(directory) else { return Ok(Records::new()) };
        match read_if_exists(&path)?.map(|bytes| decode("inventory", &bytes)) {
            None => Ok(Records::new()),
            Some(Ok((FORMAT, records))) => Ok(Vec::into_iter(records).collect()),
            Some(Ok(_)) => Err(damaged(&path, "written by a different version of Coffer")),
            Some(Err(error)) => Err(damaged(&path, error)),
        }
    }

    pub(crate) fn write(&self, directory: InodeId, records: &Records) -> Result<(), ClientError> {
        let Some(path) = self.path(directory) else { return Ok(()) };
        make_parent(&path)?;
        let bytes = encode(&(FORMAT, records.iter().collect::<Vec<_>>()));
        write_atomically(&path, &bytes, PRIVATE_FILE)
            .map_err(|error| ClientError::local("write", &path, error))
    }

    /// Copies the entries that were seen up to `revision`.
    pub(crate) fn copy_until(&self, revision: u64, to: &Self) -> Result<(), ClientError> {
        let files = self.0.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        for directory in files.filter_map(|file| file.file_name().to_str()?.parse().ok()) {
            let mut records = self.read(directory)?;
            records.retain(|_, record| record.seen.revision <= revision);
            to.write(directory, &records)?;
        }
        Ok(())
    }

    /// Forgets a directory and everything below it. Returns whether anything was known.
    pub(crate) fn forget_tree(&self, directory: InodeId) -> Result<bool, ClientError> {
        let (mut pending, mut was_known) = (vec![directory], false);
        while let Some(directory) = pending.pop() {
            let Some(path) = self.path(directory).filter(|path| path.exists()) else { continue };
            let records = self.read(directory)?.into_values();
            pending.extend(records.filter(|it| it.kind == Kind::Directory).map(|it| it.inode));
            std::fs::remove_file(&path)
                .map_err(|error| ClientError::local("remove", &path, error))?;
            was_known = true;
        }
        Ok(was_known)
    }
}
