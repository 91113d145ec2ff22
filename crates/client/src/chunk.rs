//! Encrypted chunks in transit to and from storage nodes and peers.

pub(crate) mod manifest;
pub(crate) mod peers;
pub(crate) mod transfer;
