//! The gateway: the entry point for clients that cannot reach the cluster's internal network.
//!
//! On the encrypted API it sees only ciphertext. It forwards directory and login calls to the metadata members, and
//! fans chunks out to storage nodes according to the layout. It is stateless, so any number can run side by side and a
//! restart loses nothing.
//!
//! It does not authorise calls: members check sessions and nodes check tickets. It only rejects invalid session proofs
//! early.

mod audit;
mod authenticator;
mod chunks;
mod cluster;
mod config;
mod decode_errors;
mod in_process;
mod members;
mod peers;
mod readiness;
mod serve;
mod status;
mod traffic;

pub use config::{Config, read_config};
pub use serve::{Error, ROLE, run};
