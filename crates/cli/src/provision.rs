//! Creates the keys, certificates, volumes and configuration of a new cluster.

pub(crate) mod bootstrap;
pub(crate) mod endpoint;
pub(crate) mod machines;
pub(crate) mod ports;
