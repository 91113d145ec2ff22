//! Black-box tests of the state machine: apply commands, then check the replies and tables.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

mod authority;
mod bytes;
mod growth;
mod history;
mod invariants;
mod kit;
mod listing;
mod orders;
mod overlay;
mod placement;
mod purge;
mod random;
mod rejections;
mod renewals;
mod replacement;
mod retention;
mod scenarios;
mod sealed;
mod sessions;
mod sharing;
mod store;
mod system;
mod tree;
