//! Runs server roles: one per process, or a whole development cluster.

pub(crate) mod access;
mod admission;
pub(crate) mod dev;
pub(crate) mod host;
pub(crate) mod roles;
pub(crate) mod supervisor;
