//! Verified reads and signed writes of the metadata group.

pub(crate) mod commit;
pub(crate) mod connection;
pub(crate) mod inode;
pub(crate) mod known_keys;
pub(crate) mod shares;
pub(crate) mod verify;
