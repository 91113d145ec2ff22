//! Operations on a directory and everything below it.

pub(crate) mod check;
pub(crate) mod get;
pub(crate) mod put;
pub(crate) mod restore;
pub(crate) mod sync;
pub(crate) mod verify;
