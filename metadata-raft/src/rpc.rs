//! The gRPC services of a member.

pub(crate) mod acts;
pub(crate) mod admin;
pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod directory;
pub(crate) mod join;
pub(crate) mod login;
pub(crate) mod placement;
mod polls;
pub(crate) mod presence;
pub(crate) mod serve;
