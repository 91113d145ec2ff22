//! A storage node: it keeps sealed chunks it cannot read on local disks, and keeps itself complete.
//!
//! A put is acknowledged when it is on disk, with a receipt the node signs. A get is checked against
//! the chunk's id before it leaves. Who may do either is said by tickets, which the node checks by
//! itself. What commits have named and the node lacks, it fetches from its siblings: that one loop
//! brings third copies, catches up after a restart, and replaces what scrubbing or a read has found
//! damaged.

mod callers;
mod catch_up;
mod clock;
mod cluster;
mod compact;
mod compare;
mod complete;
mod config;
mod disk;
mod forget;
mod gather;
mod history;
mod index;
#[cfg(test)]
mod kit;
mod members;
mod record;
mod revocations;
mod run;
mod scrub;
mod serve;
#[cfg(test)]
mod simulation;
mod store;

pub use config::{ClientPort, Config, read_config};
pub use run::{Error, ROLE, run};
