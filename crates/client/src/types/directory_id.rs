//! Identifies a directory across renames, moves and key rotations.

use std::fmt;
use std::str::FromStr;

use coffer_model::encoding::{decode, encode};
use coffer_model::hash::Hash;
use coffer_model::id::InodeId;

use crate::types::error::ClientError;

/// A directory's inode, and a commitment to one of its keys. Any writer can sign an entry with any inode ID, but only a user who
/// knew that key can make one whose keys include it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryId {
    pub(crate) inode: InodeId,
    pub(crate) generation: u32,
    pub(crate) commitment: Hash,
}

impl fmt::Display for DirectoryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(encode(&(self.inode, self.generation, self.commitment))))
    }
}

impl FromStr for DirectoryId {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<Self, ClientError> {
        let fields = hex::decode(text).ok().and_then(|bytes| decode("directory ID", &bytes).ok());
        let (inode, generation, commitment) = fields.ok_or(ClientError::InvalidArgument {
            field: "base.id",
            rule: "must be a `File.id`",
        })?;
        Ok(Self { inode, generation, commitment })
    }
}
