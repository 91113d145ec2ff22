//! Commands for shares, groups and keys.

pub(crate) mod access;
pub(crate) mod group;
pub(crate) mod rotate_keys;
pub(crate) mod share;
pub(crate) mod shared;
pub(crate) mod unshare;
