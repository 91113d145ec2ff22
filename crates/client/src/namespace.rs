//! Paths: resolving, listing, renaming and removing them, and their access lists.

pub(crate) mod acl;
pub(crate) mod effects;
pub(crate) mod entries;
pub(crate) mod find;
pub(crate) mod listing;
pub(crate) mod names;
pub(crate) mod placement;
pub(crate) mod relink;
pub(crate) mod resolve;
pub(crate) mod usage;
pub(crate) mod walk;
pub(crate) mod write;
