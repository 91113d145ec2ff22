//! The deterministic metadata state machine.
//!
//! [`apply`] applies one replicated [`Command`] at a time to the tables. The same commands in the same order produce
//! the same bytes on every replica. There is no I/O beyond the [`Tables`] trait, no clock (time comes from ticks that
//! members sign), no randomness and no hash map iteration. An invalid command is rejected and never causes a panic.
//! [`query`] reads the same tables.

mod access;
pub mod apply;
pub mod command;
pub mod layout;
pub mod query;
pub mod recovery;
pub mod retention;
pub mod sessions;
pub mod state;
pub mod tables;

pub use apply::{CoreError, apply};
pub use command::{Command, Prepared, Reply};
pub use tables::{MemoryTables, Overlay, Table, TableError, Tables};
