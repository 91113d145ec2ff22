//! Backups of a running cluster, in a directory or an S3 bucket. The format is in `docs/formats/backup.md`.
//!
//! The metadata is stored in **sets**: a snapshot of the state, and the Raft entries after it. Chunks are stored in **packs**, each
//! for a range of the feed, so a position is all it takes to know what has been copied. A file is never changed, and is removed
//! only after its replacement is stored. The process that writes a backup cannot read it.

mod catalog;
mod cluster;
mod destination;
mod error;
mod file;
mod job;
mod nodes;
mod packs;
mod read;
mod sets;
mod upload;

pub use cluster::{Access, Cluster};
pub use destination::Destination;
pub use error::BackupError;
pub use job::{BackupStats, Job, Options, ROLE};
pub use read::{Backup, Contents, Record, Records, SetSummary, Until};
pub use upload::{Uploaded, restore_chunks};

#[cfg(test)]
mod tests;
