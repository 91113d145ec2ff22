//! Commands for the audit log, attack detection and verification.

pub(crate) mod alerts;
pub(crate) mod assess;
pub(crate) mod audit;
pub(crate) mod detect;
pub(crate) mod lost;
pub(crate) mod proof;
pub(crate) mod verify;
