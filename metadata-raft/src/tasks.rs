//! Background tasks of a member.

pub(crate) mod audit;
pub(crate) mod comparison;
pub(crate) mod detection;
pub(crate) mod election;
pub(crate) mod erasure;
pub(crate) mod leader_tasks;
pub(crate) mod membership;
pub(crate) mod probe;
mod retention;
pub(crate) mod voting;
