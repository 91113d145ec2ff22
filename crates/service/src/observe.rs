//! Telemetry: logs, metrics, traces and the audit log.

pub mod audit;
pub mod metrics;
pub mod telemetry;
pub mod trace;
