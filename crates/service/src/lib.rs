//! Infrastructure shared by all servers: identity, TLS, the gRPC server and channels, configuration, telemetry, health
//! and shutdown.
//!
//! The crate knows nothing of files or chunks. Its only global state is the tracing subscriber and the trace of the
//! current command, and it spawns tasks only on request.

pub mod cache;
pub mod clock;
pub mod config;
pub mod files;
pub mod grpc;
pub mod observe;
pub mod process;
pub mod tcp;
pub mod tls;
