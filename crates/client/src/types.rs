//! The values that callers pass in and get back: options, results, progress and errors.

pub(crate) mod clock;
pub(crate) mod directory_id;
pub(crate) mod error;
pub(crate) mod filter;
pub(crate) mod options;
pub(crate) mod progress;
pub(crate) mod proxy;
pub(crate) mod stat;
pub(crate) mod warning;
