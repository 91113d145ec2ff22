//! What every process of a cluster shares: its identity, TLS, the gRPC server and channels,
//! configuration, telemetry, health, shutdown, and the small bounded tools they are made of.
//!
//! Nothing here knows what the processes serve. The crate holds no global state but the tracing subscriber and the trace of
//! the command that a process runs, and starts no task that its caller did not ask for.

pub mod cache;
pub mod clock;
pub mod config;
pub mod files;
pub mod grpc;
pub mod observe;
pub mod process;
pub mod tcp;
pub mod tls;
