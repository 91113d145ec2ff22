//! What a member knows about the other processes: identities, addresses, clocks, liveness and disk space.

pub(crate) mod clock;
pub(crate) mod disk_space;
pub(crate) mod gateways;
pub(crate) mod group;
pub(crate) mod liveness;
pub(crate) mod member_channels;
pub(crate) mod nodes;
pub(crate) mod silence;
pub(crate) mod waiting;
