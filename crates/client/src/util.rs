//! Mechanisms that know nothing about files: batching, clocks, retries and rate limits.

pub(crate) mod batch;
pub(crate) mod conflict;
pub(crate) mod rate_limit;
