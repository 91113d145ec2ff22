//! Generic utilities: request batching, conflict retries and rate limits.

pub(crate) mod batch;
pub(crate) mod conflict;
pub(crate) mod rate_limit;

/// Makes an `async fn` return a boxed future. Every public one needs this: otherwise its body and all its async callees are
/// compiled again in each crate that calls it.
pub(crate) use async_recursion::async_recursion as boxed;
