//! The values that callers pass in and get back: options, results, progress and errors.

pub mod error;
pub(crate) mod filter;
pub mod options;
pub mod progress;
pub(crate) mod proxy;
