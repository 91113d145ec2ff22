//! A metadata member. It replicates the directory state machine with Raft, stores log and state in one RocksDB, and
//! serves the directory API, login and the internal cluster RPCs on one mutual TLS port.
//!
//! `coffer-metadata-core` defines what commands do; this crate orders them, makes them durable and responds. Every
//! response is confirmed by a majority at the time of the call, so a deposed leader cannot serve stale data. openraft
//! is confined to this crate.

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
pub use recovery::previous::running_members;
pub use recovery::restore::{
    Replay, Restore, RestoreError, RestoredMember, Summary, restore_volume,
};
pub use storage::integrity::trust_state;
