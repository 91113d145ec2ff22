//! Continuing from a backup, or from one member's volume, after the majority is lost.
//!
//! [`restore`] prepares a volume offline. A member that starts on it runs no Raft and serves no user: it only collects the
//! descriptors that it lacks, until administrators sign a recovery ([`waiting`]). It then starts as a group of one, and
//! audits the [`acceptance`]. [`previous`] stops the members of the old group.

pub(crate) mod acceptance;
pub(crate) mod previous;
pub(crate) mod restore;
mod serve;
pub(crate) mod waiting;
