//! The storage node: stores encrypted chunks on a local disk and keeps its replicas complete.
//!
//! A put is acknowledged with a signed receipt once it is synced. A get is verified against the chunk ID before it is
//! returned. Both need a ticket, which the node verifies locally. One repair loop fetches missing committed chunks from
//! other nodes: it creates third replicas, catches up after a restart, and replaces chunks that a scrub or a read found
//! corrupt.

mod callers;
mod catch_up;
mod clock;
mod cluster;
mod compact;
mod config;
mod disk;
mod gather;
mod gc;
mod history;
mod index;
#[cfg(test)]
mod kit;
mod members;
mod reconcile;
mod record;
mod repair;
mod revocations;
mod run;
mod scrub;
mod serve;
#[cfg(test)]
mod simulation;
mod store;

pub use config::{ClientPort, Config, read_config};
pub use run::{Error, ROLE, run};
