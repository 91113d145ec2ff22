//! gRPC servers and channels, and the layers that every call passes through.

pub mod call;
pub mod caller;
pub mod channel;
pub(crate) mod deadline;
pub mod moved;
pub mod pace;
pub mod pieces;
pub mod probe;
mod reason;
pub mod retry;
pub mod server;
pub mod slow;
pub mod status;
pub mod watch;
