//! Peer features: presence, lending disk space, publishing and messages.

mod disclosure;
pub(crate) mod lend;
pub(crate) mod messages;
pub(crate) mod presence;
pub(crate) mod published;
