//! Authorisation of chunk calls on storage nodes and peers: verifies the session proof and the ticket, and checks that
//! neither is revoked. Only the first call of a session waits for a metadata member.
//!
//! `coffer_model::ticket` defines what a ticket grants. The metadata members report which sessions have ended.

mod authorizer;
mod clock;
mod sessions;

pub use authorizer::{Admitted, Audience, Authorizer, MemberKeys};
pub use clock::Present;
pub use sessions::{Refusal, SessionQuery, Sessions};
