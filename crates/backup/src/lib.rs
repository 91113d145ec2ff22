//! Backups of a running cluster, in a directory or an S3 bucket. The format is in `docs/formats/backup.md`.
//!
//! The metadata is stored in **sets**: a snapshot of the state, and the Raft entries after it. Chunks are stored in **packs**, each
//! for a range of the feed, so a position is all it takes to know what has been copied. A file is removed only after its
//! replacement is stored. The process that writes a backup cannot decrypt it.
//!
//! Every restore, and `coffer backup verify`, takes three steps: [`Backup::select`] chooses the files, the caller replays the
//! [`Selection`]'s records, and [`Selection::plan`] returns the [`RestorePlan`].

mod bucket;
mod catalog;
mod cluster;
mod destination;
mod error;
mod file;
mod inspect;
mod inventory;
mod job;
mod lease;
mod nodes;
mod output;
mod packs;
mod plan;
mod read;
mod select;
mod sets;
mod status;
mod upload;
mod wanted;

pub use cluster::{Access, Cluster};
pub use destination::Destination;
pub use error::BackupError;
pub use inspect::Depth;
pub use job::{BackupStats, Job, Options, ROLE};
pub use plan::{ChunkPlan, Loss, RestorePlan, State};
pub use read::{Backup, Contents, SetSummary};
pub use select::{Record, Selection, Target, Until};
pub use upload::{Uploaded, restore_chunks};

#[cfg(test)]
mod tests;
