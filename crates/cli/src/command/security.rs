//! Commands for the audit log and attack detection.

pub(crate) mod alerts;
pub(crate) mod assess;
pub(crate) mod audit;
pub(crate) mod detect;
