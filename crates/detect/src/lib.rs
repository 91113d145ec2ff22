//! Attack detection from the audit log. [`Event::parse`] classifies a line, and [`Detector::observe`] applies the rules to
//! it. [`assess()`] measures the rules on generated traffic.
//!
//! The crate has no I/O, clock or randomness of its own, and all its state is bounded.

mod alerts;
mod assess;
mod counting;
mod detector;
mod event;
mod profile;
mod record;
mod rule;
mod subject;

pub use alerts::{Alerts, AlertsError, Decoy, Finding, Hit};
pub use assess::{Assessment, AssessmentError, Estimate, Plan, ScenarioResult, assess};
pub use detector::{Detector, Thresholds};
pub use event::{Event, Kind, LineError, marks};
pub use record::{Record, Scope};
pub use rule::{Rule, Severity};
pub use subject::{Id, Network, Subject};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

#[cfg(test)]
mod tests;
