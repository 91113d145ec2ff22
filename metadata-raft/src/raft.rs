//! This member's use of openraft: the network, proposals, linearizable reads, leadership and voting.

pub(crate) mod appends;
pub(crate) mod confirmations;
pub(crate) mod divergence;
pub(crate) mod last_tick;
pub(crate) mod leadership;
pub(crate) mod network;
pub(crate) mod proposer;
pub(crate) mod read_index;
pub(crate) mod voting;
