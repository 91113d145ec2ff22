//! The Raft log, the state machine's tables and snapshots, in RocksDB.

pub(crate) mod codec;
pub(crate) mod integrity;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod point;
pub(crate) mod recent;
pub(crate) mod snapshot;
pub(crate) mod state_hash;
pub(crate) mod store;
pub(crate) mod truncation;
pub(crate) mod types;
