//! The API for a file system: lookups and listings with all attributes, and open files whose changes are committed as
//! one version.

pub(crate) mod anchor;
pub(crate) mod attributes;
pub(crate) mod budget;
mod cache;
pub(crate) mod draft;
pub(crate) mod guard;
pub(crate) mod listing;
pub(crate) mod lookup;
