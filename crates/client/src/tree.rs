//! Recursive operations on directory trees: upload, download, sync, restore, check and verify.

pub(crate) mod check;
mod compare;
mod fetch;
pub(crate) mod get;
mod in_flight;
pub(crate) mod put;
pub(crate) mod restore;
mod scan;
mod store;
pub(crate) mod sync;
pub(crate) mod verify;
