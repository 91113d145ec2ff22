//! A metadata member: it replicates the directory's state machine with Raft, keeps log and state in one
//! RocksDB, and serves the sealed API's directory, the server half of login, and what members and
//! storage nodes ask of each other, all on one port with certificates on both sides.
//!
//! What a command does is decided in `coffer-metadata-core`; here it is only brought into one order,
//! made durable and answered. Everything a caller is told was confirmed by a majority at the time of
//! the call: a member that merely believes to lead answers nothing. openraft stays inside this crate.

mod audit;
mod cluster;
mod config;
mod context;
mod member;
mod raft;
mod recovery;
mod rpc;
mod storage;
mod tasks;
mod threads;

pub use crate::cluster::group::{GroupError, ROLE, known_descriptor, member_id};
pub use crate::storage::store::StoreError;
pub use config::{Config, DetectionConfig, LogLimits, Timing, read_config};
pub use member::{MemberError, run};
pub use recovery::restore::{
    Replay, Restore, RestoreError, RestoredMember, Summary, restore_volume,
};
pub use storage::integrity::trust_state;
